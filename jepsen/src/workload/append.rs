//! Appends blocks to a new volume, so that segments are placed during faults, and wraps around at the end.
//! Readers follow the log.

use std::{
    sync::atomic::{AtomicU64, Ordering},
    thread,
    time::Duration,
};

use rand::{Rng as _, SeedableRng as _, rngs::StdRng};
use tidewater_client::{Open, blocking::Disk};

use super::{RunContext, device::Device, open, worker::perform};
use crate::{
    content::Layout,
    history::{Op, Value},
    recorder::{Call, ProcessLog},
};

const WRITERS: u64 = 5;
const READERS: u64 = 2;
/// Pause of a reader while there is nothing to read, and after a failure.
const PAUSE: Duration = Duration::from_millis(20);

pub(super) fn run(context: &RunContext<'_>, layout: Layout, registers: u64) -> anyhow::Result<()> {
    let volume = open(context.endpoints, Open::exclusive())?;
    let tail = AtomicU64::new(0);
    thread::scope(|scope| {
        for number in 0..WRITERS + READERS {
            let mut device = Device::new(Disk::new(volume.clone())?, layout);
            let tail = &tail;
            scope.spawn(move || {
                if number < WRITERS {
                    append(context, &mut device, tail, registers);
                } else {
                    follow(context, &mut device, tail, registers, number);
                }
            });
        }
        Ok(())
    })
}

fn append(
    context: &RunContext<'_>,
    device: &mut impl super::Registers,
    tail: &AtomicU64,
    registers: u64,
) {
    let mut log = ProcessLog::new(context.recorder, None);
    while !context.is_over() {
        let block = tail.fetch_add(1, Ordering::Relaxed) % registers;
        let value = Value::One(log.fresh());
        let call = Call { op: Op::Write, block: Some(block), span: 1, value };
        if perform(&mut log, device, &call).is_err() {
            thread::sleep(PAUSE);
        }
    }
}

fn follow(
    context: &RunContext<'_>,
    device: &mut impl super::Registers,
    tail: &AtomicU64,
    registers: u64,
    number: u64,
) {
    let mut random = StdRng::seed_from_u64(context.seed ^ (number << 32));
    let mut log = ProcessLog::new(context.recorder, None);
    while !context.is_over() {
        let end = tail.load(Ordering::Relaxed);
        if end == 0 {
            thread::sleep(PAUSE);
            continue;
        }
        // Favour the end of the log, where writes are in flight.
        let near = end.min(16);
        let from = if random.random_bool(0.5) { end - near } else { end.saturating_sub(registers) };
        let block = Some(random.random_range(from..end) % registers);
        let call = Call { op: Op::Read, block, span: 1, value: Value::None };
        if perform(&mut log, device, &call).is_err() {
            thread::sleep(PAUSE);
        }
    }
}
