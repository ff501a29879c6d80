//! Tests the workload and checkers together on in-memory devices: correct, with unknown outcomes, and buggy.

use std::{
    collections::{BTreeMap, BTreeSet},
    future::Future,
    path::Path,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use clap::ValueEnum as _;
use tidewater_client::{
    BlockDevice, BlockError, DeviceInfo, FaultyDevice, Io, IoDone, MemDevice, blocking::Disk,
};
use tidewater_launcher::wait_until;

use super::{Device, Mix, RESHAPED_BYTES, RunContext, Worker, Workload, perform};
use crate::{
    checker::{Rank, durable, linear},
    clients::Clients,
    history::{Event, Op, Stage, Value, write_edn},
    recorder::{Call, ProcessLog, Recorder},
};

const SEED: u64 = 11;
const THREADS: u64 = 4;
const EVENTS: usize = 8000;
/// A buggy device misbehaves once in this many operations.
const EVERY: u64 = 40;
/// Minimum number of faulty operations per history, as a single one may go unobserved.
const WRONGS: u64 = 20;

/// The bug of a device.
#[derive(Clone, Copy, Debug)]
enum Wrong {
    /// Acknowledges a write and does nothing.
    Forgets,
    /// Writes a part and acknowledges all.
    Tears,
    /// Writes to another register.
    Misplaces,
    /// Reads what was there before the last write.
    ReadsStale,
    /// Performs a compare-and-write without comparing.
    DoesNotCompare,
}

/// Passes operations on, and does some of them wrong.
#[derive(Clone)]
struct Broken {
    inner: MemDevice,
    wrong: Wrong,
    count: Arc<AtomicU64>,
    /// Operations done wrong.
    wrongs: Arc<AtomicU64>,
    /// What each write replaced, by offset.
    before: Arc<Mutex<BTreeMap<u64, Bytes>>>,
}

impl Broken {
    fn new(inner: MemDevice, wrong: Wrong) -> Self {
        let count = Arc::default();
        let wrongs = Arc::default();
        let before = Arc::default();
        Self { inner, wrong, count, wrongs, before }
    }

    /// Whether to trigger the bug: on every `EVERY`-th operation, and on every mismatching compare, as those
    /// are rare.
    async fn is_time(&self, io: &Io) -> Result<bool, BlockError> {
        let Io::CompareWrite { offset, expect, .. } = io else {
            let count = self.count.fetch_add(1, Ordering::Relaxed) + 1;
            return Ok(count.is_multiple_of(EVERY));
        };
        let len = expect.len() as u32;
        let found = self.inner.submit(Io::Read { offset: *offset, len }).await?;
        Ok(!matches!(found, IoDone::Data(found) if found == *expect))
    }

    fn changed(&self, io: Io) -> Result<Io, IoDone> {
        let fits = match self.wrong {
            Wrong::Forgets | Wrong::Tears | Wrong::Misplaces => matches!(io, Io::Write { .. }),
            Wrong::ReadsStale => matches!(io, Io::Read { .. }),
            Wrong::DoesNotCompare => matches!(io, Io::CompareWrite { .. }),
        };
        self.wrongs.fetch_add(u64::from(fits), Ordering::Relaxed);
        match (self.wrong, io) {
            (Wrong::Forgets, Io::Write { .. }) => Err(IoDone::Done),
            (Wrong::Tears, Io::Write { offset, data, fua }) => {
                Ok(Io::Write { offset, data: data.slice(..data.len() / 2), fua })
            }
            (Wrong::Misplaces, Io::Write { offset, data, fua }) => {
                let stride = Workload::Registers.layout(SEED).stride * 512;
                Ok(Io::Write { offset: (offset + stride) % self.info().size_bytes, data, fua })
            }
            (Wrong::ReadsStale, Io::Read { offset, len }) => {
                let before = self.before.lock().expect("no panic").get(&offset).cloned();
                before.map_or(Ok(Io::Read { offset, len }), |data| Err(IoDone::Data(data)))
            }
            (Wrong::DoesNotCompare, Io::CompareWrite { offset, data, .. }) => {
                Ok(Io::Write { offset, data, fua: false })
            }
            (_, io) => Ok(io),
        }
    }
}

impl BlockDevice for Broken {
    fn info(&self) -> DeviceInfo {
        self.inner.info()
    }

    fn submit(&self, io: Io) -> impl Future<Output = Result<IoDone, BlockError>> + Send + 'static {
        let device = self.clone();
        async move {
            if let Io::Write { offset, data, .. } = &io {
                let len = data.len() as u32;
                let old = device.inner.submit(Io::Read { offset: *offset, len }).await?;
                if let IoDone::Data(old) = old {
                    device.before.lock().expect("no panic").insert(*offset, old);
                }
            }
            let io = if device.is_time(&io).await? { device.changed(io) } else { Ok(io) };
            match io {
                Ok(io) => device.inner.submit(io).await,
                Err(done) => Ok(done),
            }
        }
    }
}

/// Runs the register workload until `wrongs` reaches its minimum, then does the final reads.
fn history(device: &(impl BlockDevice + Clone), wrongs: &AtomicU64) -> Vec<Event> {
    history_of(Workload::Registers, 1, device, wrongs)
}

/// Operations on the registers of a workload, on up to `span_max` at a time.
fn history_of(
    workload: Workload,
    span_max: u32,
    device: &(impl BlockDevice + Clone),
    wrongs: &AtomicU64,
) -> Vec<Event> {
    let recorder = Recorder::new(tempfile::tempfile().expect("a temporary file"));
    let stop = AtomicBool::new(false);
    let context = RunContext {
        has_idle_windows: false,
        favours_reads: false,
        recorder: &recorder,
        endpoints: &[],
        gateways: &[],
        clients: &Clients::default(),
        directory: Path::new(""),
        seed: SEED,
        stop: &stop,
        fenced: &AtomicUsize::new(0),
    };
    let layout = workload.layout(SEED);
    let registers = workload.registers();
    // Compare-and-write supports only a single register.
    let mix = if span_max == 1 { Mix::ALL } else { Mix::READ_WRITE };
    std::thread::scope(|threads| {
        for number in 0..THREADS {
            let worker = Worker { layout, registers, mix, span_max, seed: SEED, number };
            let disk = Disk::new(device.clone()).expect("a runtime");
            let context = &context;
            threads.spawn(move || {
                worker.run(context, &mut Device::new(disk, layout));
            });
        }
        let enough = wait_until("operations", Duration::from_mins(3), || {
            let events = recorder.len();
            let wrongs = wrongs.load(Ordering::Relaxed);
            let enough = events >= EVENTS && wrongs >= WRONGS;
            if enough { Ok(()) } else { Err(format!("{events} events, {wrongs} wrong")) }
        });
        stop.store(true, Ordering::Relaxed);
        enough.expect("the workload makes progress");
    });
    recorder.nemesis(Op::Stage, Stage::Final.name());
    let mut log = ProcessLog::new(&recorder, None);
    let mut last = Device::new(Disk::new(device.clone()).expect("a runtime"), layout);
    for block in 0..registers {
        let call = Call { op: Op::Read, block: Some(block), span: 1, value: Value::None };
        // A read that fails is in the history.
        drop(perform(&mut log, &mut last, &call));
    }
    recorder.finish().expect("written")
}

fn memory() -> MemDevice {
    MemDevice::new(Workload::Registers.volume_bytes())
}

#[test]
fn a_correct_device_passes_the_checker() {
    let events = history(&memory(), &AtomicU64::new(WRONGS));
    assert_eq!((linear(&events).rank(), durable(&events).rank()), (Rank::Valid, Rank::Valid));
}

#[test]
fn a_device_that_returns_unknown_outcomes_is_never_judged_invalid() {
    let events = history(&FaultyDevice::new(memory(), 50), &AtomicU64::new(WRONGS));
    assert_eq!(linear(&events).rank(), Rank::Valid);
    assert_ne!(durable(&events).rank(), Rank::Invalid);
}

#[test]
fn every_kind_of_device_bug_is_caught() {
    for wrong in
        [Wrong::Forgets, Wrong::Tears, Wrong::Misplaces, Wrong::ReadsStale, Wrong::DoesNotCompare]
    {
        let device = Broken::new(memory(), wrong);
        let events = history(&device, &device.wrongs);
        assert_eq!(linear(&events).rank(), Rank::Invalid, "{wrong:?}");
    }
}

/// The first EDN line that invokes on a busy process or completes on an idle one.
fn unpaired(edn: &str) -> Option<&str> {
    let mut open = BTreeSet::new();
    edn.lines().find(|line| {
        let field = |name| line.split_once(name).and_then(|(_, rest)| rest.split(',').next());
        match (field(":type "), field(":process ")) {
            (_, Some(":nemesis")) => false,
            (Some(":invoke"), Some(process)) => !open.insert(process),
            (_, Some(process)) => !open.remove(process),
            (_, None) => true,
        }
    })
}

#[test]
fn no_process_of_an_exported_history_starts_an_operation_before_it_has_ended_the_last() {
    // Skip the ledger workloads, whose operations are never split across processes.
    let all = Workload::value_variants().iter().filter(|workload| workload.ledger().is_none());
    for &workload in all {
        let layout = workload.layout(SEED);
        let span_max = if layout.stride == layout.sectors { 12 } else { 1 };
        let memory = MemDevice::new(workload.volume_bytes().max(RESHAPED_BYTES));
        // Keep failures rare, because workers pause after each.
        let device = FaultyDevice::new(memory, 500);
        let events = history_of(workload, span_max, &device, &AtomicU64::new(WRONGS));
        for block in [None, Some(7)] {
            let mut edn = Vec::new();
            write_edn(&mut edn, &events, block).expect("a vector");
            let edn = String::from_utf8(edn).expect("text");
            assert_eq!(unpaired(&edn), None, "{workload:?}");
        }
    }
}
