//! Grows the volume while clients write, zero and discard up to a chunk at a time. Each chunk has a single
//! owner thread, so zeroes can be checked although they are not unique.

use std::{
    sync::atomic::{AtomicU64, Ordering},
    thread,
    time::Duration,
};

use rand::{Rng as _, SeedableRng as _, rngs::StdRng};
use tidewater_client::{Cluster, Open, blocking::Disk, rpc};

use super::{MIB, Registers, RunContext, VOLUME, device::Device, open, worker::perform};
use crate::{
    content::Layout,
    history::{Op, UNWRITTEN, Value},
    recorder::{Call, ProcessLog},
};

const THREADS: u64 = 6;
/// Registers of a chunk.
const CHUNK: u64 = MIB / 4096;
/// The most registers in one read or write. A zero or a discard may cover a whole chunk.
const SPAN_MAX: u64 = 16;
/// Bytes that the volume grows by.
const STEP: u64 = 4 * MIB;
/// Interval between resize attempts.
const BETWEEN: Duration = Duration::from_secs(2);
/// Interval between checks for the end of the run.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Pause after a failure.
const PAUSE: Duration = Duration::from_millis(50);

/// Runs until the run ends; the volume grows to `bytes_max`.
pub(super) fn run(context: &RunContext<'_>, layout: Layout, bytes_max: u64) -> anyhow::Result<()> {
    let volume = open(context.endpoints, Open::exclusive())?;
    let chunks = AtomicU64::new(Disk::new(volume.clone())?.info().size_bytes / MIB);
    let chunks = &chunks;
    thread::scope(|scope| {
        for number in 0..THREADS {
            let mut device = Device::new(Disk::new(volume.clone())?, layout);
            scope.spawn(move || work(context, &mut device, chunks, number));
        }
        let growing = Disk::new(volume.clone())?;
        scope
            .spawn(move || grow(context, &growing, chunks, bytes_max))
            .join()
            .map_err(|_| anyhow::anyhow!("the resize thread panicked"))?
    })
}

/// Grows the volume step by step. Clients use the new chunks once the attachment has learned the new size.
fn grow<D: tidewater_client::BlockDevice>(
    context: &RunContext<'_>,
    disk: &Disk<D>,
    chunks: &AtomicU64,
    bytes_max: u64,
) -> anyhow::Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let cluster = runtime.block_on(Cluster::connect(context.endpoints))?;
    while !context.is_over() {
        let size_bytes = (disk.info().size_bytes + STEP).min(bytes_max);
        let size = Some(rpc::resize_volume_request::Size::TotalBytes(size_bytes));
        let request = rpc::ResizeVolumeRequest { name: VOLUME.to_owned(), size };
        // A failed resize has an unknown outcome and is retried in the next round.
        let done = runtime.block_on(cluster.resize_volume(request));
        for _ in 0..BETWEEN.as_millis() / POLL_INTERVAL.as_millis() {
            chunks.store(disk.info().size_bytes / MIB, Ordering::SeqCst);
            if context.is_over() || (done.is_ok() && size_bytes == bytes_max) {
                break;
            }
            thread::sleep(POLL_INTERVAL);
        }
        if disk.info().size_bytes == bytes_max {
            return Ok(());
        }
    }
    Ok(())
}

fn work(context: &RunContext<'_>, device: &mut impl Registers, chunks: &AtomicU64, number: u64) {
    let mut random = StdRng::seed_from_u64(context.seed ^ (number << 32));
    let mut log = ProcessLog::new(context.recorder, None);
    while !context.is_over() {
        let own = (chunks.load(Ordering::SeqCst) - number).div_ceil(THREADS);
        // Half of the operations go to the thread's newest chunk.
        let at = if random.random() { own - 1 } else { random.random_range(0..own) };
        let first = (at * THREADS + number) * CHUNK;
        let call = next(&mut random, &mut log, first);
        match perform(&mut log, device, &call) {
            Ok(_) => {}
            Err(failure) if failure.fenced => return context.lose_volume(),
            Err(_) => thread::sleep(PAUSE),
        }
    }
}

/// An operation within the chunk whose first register is `first`.
fn next(random: &mut StdRng, log: &mut ProcessLog<'_>, first: u64) -> Call {
    let op = match random.random_range(0..10) {
        0..4 => Op::Read,
        4..8 => Op::Write,
        8 => Op::Zero,
        _ => Op::Discard,
    };
    let clears = matches!(op, Op::Zero | Op::Discard);
    let whole = clears && random.random_bool(0.2);
    let span = if whole { CHUNK } else { random.random_range(1..=SPAN_MAX) };
    let block = Some(first + random.random_range(0..=CHUNK - span));
    let value = match op {
        Op::Read => Value::None,
        _ if clears => Value::One(UNWRITTEN),
        _ => Value::One(log.fresh()),
    };
    Call { op, block, span: span as u32, value }
}
