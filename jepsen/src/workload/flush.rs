//! Repeats writes followed by a flush. Flushed data must survive a power cut; later writes may.

use std::{thread, time::Duration};

use rand::{Rng as _, SeedableRng as _, rngs::StdRng};
use tidewater_client::{Open, blocking::Disk};

use super::{Failure, Registers, RunContext, device::Device, open, worker::perform};
use crate::{
    content::Layout,
    history::{Op, Value},
    recorder::{Call, ProcessLog},
};

const THREADS: u64 = 6;
/// Writes before a flush, at most.
const WRITES_MAX: u32 = 8;
/// Reads after each flush, before new writes can hide a loss.
const READS: u32 = 6;
/// Pause after a failure.
const PAUSE: Duration = Duration::from_millis(50);

pub(super) fn run(context: &RunContext<'_>, layout: Layout, registers: u64) -> anyhow::Result<()> {
    // Share one attachment, because a flush covers the writes acknowledged through it.
    let volume = open(context.endpoints, Open::exclusive())?;
    thread::scope(|scope| {
        for number in 0..THREADS {
            let mut device = Device::new(Disk::new(volume.clone())?, layout);
            scope.spawn(move || work(context, &mut device, registers, number));
        }
        Ok(())
    })
}

fn work(context: &RunContext<'_>, device: &mut impl Registers, registers: u64, number: u64) {
    let mut random = StdRng::seed_from_u64(context.seed ^ (number << 32));
    let mut log = ProcessLog::new(context.recorder, None);
    while !context.is_over() {
        let mut round = || -> Result<(), Failure> {
            for _ in 0..random.random_range(1..=WRITES_MAX) {
                let value = Value::One(log.fresh());
                let block = Some(random.random_range(0..registers));
                perform(&mut log, device, &Call { op: Op::Write, block, span: 1, value })?;
            }
            let flush = Call { op: Op::Flush, block: None, span: 1, value: Value::None };
            perform(&mut log, device, &flush)?;
            for _ in 0..READS {
                let block = Some(random.random_range(0..registers));
                let call = Call { op: Op::Read, block, span: 1, value: Value::None };
                perform(&mut log, device, &call)?;
            }
            Ok(())
        };
        match round() {
            Ok(()) => {}
            Err(failure) if failure.fenced => return context.lose_volume(),
            Err(_) => thread::sleep(PAUSE),
        }
    }
}
