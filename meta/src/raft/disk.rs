//! Times the operations on a meta node's data directory.
//!
//! A system call cannot be cancelled, so an operation that misses its deadline keeps waiting, and the node withdraws
//! from the group instead. Time is counted in ticks that this process has observed: a pause or a lack of CPU does not
//! count against the disk.

use std::{
    fs, io,
    sync::Mutex,
    time::{Duration, Instant},
};

use tidewater_proto::{health::of_process, rpc};
use tokio::{
    runtime::{Handle, RuntimeFlavor},
    sync::watch,
};

use crate::sync::lock;

pub(crate) const TICK: Duration = Duration::from_millis(250);
const DEADLINE: Duration = Duration::from_secs(5);
/// Extra time for work that takes many system calls, such as writing a snapshot.
const BULK_ALLOWANCE: Duration = Duration::from_secs(55);
/// The embedded history stops growing at the same point.
const FREE_BYTES_MIN: u64 = 256 << 20;
/// A disk is slow once every periodic sync has taken this long, for [`SLOW_FOR`] and [`SLOW_SYNCS_MIN`] syncs. Load makes
/// some syncs of a sound disk as slow, but not all.
const SLOW_SYNC: Duration = Duration::from_millis(400);
const SLOW_FOR: Duration = Duration::from_secs(15);
const SLOW_SYNCS_MIN: u32 = 4;
const NAME: &str = "data-dir";

/// The state of a node that has left its work to the others.
#[derive(Clone, Debug, Default)]
pub(crate) struct Withdrawal {
    /// According to the peers, because the node's own Raft state is stale.
    pub(crate) leader: Option<rpc::MetaNode>,
}

#[derive(Default)]
pub(crate) struct DiskMonitor {
    observed: Mutex<Observed>,
    pub(crate) withdrawal: watch::Sender<Option<Withdrawal>>,
}

#[derive(Default)]
struct Observed {
    now: Duration,
    /// For each running operation, the time from which it counts as stalled.
    running: Vec<Duration>,
    free_bytes: Option<u64>,
    /// The duration of the latest periodic sync.
    sync: Duration,
    slow: Option<SlowSyncs>,
}

/// The consecutive slow syncs up to the latest periodic one.
struct SlowSyncs {
    first_at: Duration,
    last_at: Duration,
    count: u32,
    quickest: Duration,
}

impl Observed {
    fn record_sync(&mut self, on_disk: Duration) {
        let now = self.now;
        let first = SlowSyncs { first_at: now, last_at: now, count: 0, quickest: on_disk };
        let slow = self.slow.take().unwrap_or(first);
        self.slow = (on_disk >= SLOW_SYNC).then(|| SlowSyncs {
            last_at: now,
            count: slow.count.saturating_add(1),
            quickest: slow.quickest.min(on_disk),
            ..slow
        });
    }

    /// The quickest sync of a disk that counts as slow.
    fn slow_sync(&self) -> Option<Duration> {
        let slow = self.slow.as_ref()?;
        let has_lasted = slow.count >= SLOW_SYNCS_MIN && slow.last_at >= slow.first_at + SLOW_FOR;
        has_lasted.then_some(slow.quickest)
    }
}

/// How long the current thread has waited for a CPU since it started, or zero if the kernel does not report it.
fn cpu_wait() -> Duration {
    let fields = fs::read_to_string("/proc/thread-self/schedstat").unwrap_or_default();
    Duration::from_nanos(fields.split(' ').nth(1).and_then(|ns| ns.parse().ok()).unwrap_or(0))
}

struct Operation<'a>(&'a DiskMonitor, Duration);

impl Drop for Operation<'_> {
    fn drop(&mut self) {
        let running = &mut lock(&self.0.observed).running;
        if let Some(place) = running.iter().position(|since| *since == self.1) {
            running.swap_remove(place);
        }
    }
}

impl DiskMonitor {
    /// Runs one read, write or sync. Other tasks continue on another thread if it blocks.
    pub(crate) fn run<T>(&self, work: impl FnOnce() -> T) -> T {
        self.run_with(Duration::ZERO, work)
    }

    /// Like [`Self::run`], for work that grows with the state.
    pub(crate) fn run_bulk<T>(&self, work: impl FnOnce() -> T) -> T {
        self.run_with(BULK_ALLOWANCE, work)
    }

    fn run_with<T>(&self, allowance: Duration, work: impl FnOnce() -> T) -> T {
        let now = lock(&self.observed).now;
        lock(&self.observed).running.push(now + allowance);
        let _operation = Operation(self, now + allowance);
        let has_workers = Handle::try_current()
            .is_ok_and(|runtime| runtime.runtime_flavor() == RuntimeFlavor::MultiThread);
        // Start-up precedes the first tick. It may run in a `LocalSet`, where `block_in_place` panics.
        if has_workers && !now.is_zero() { tokio::task::block_in_place(work) } else { work() }
    }

    pub(crate) fn tick(&self) {
        lock(&self.observed).now += TICK;
    }

    pub(super) fn set_free_bytes(&self, free_bytes: Option<u64>) {
        lock(&self.observed).free_bytes = free_bytes;
    }

    /// Runs the periodic sync, and records its duration.
    pub(super) fn time_sync(&self, sync: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
        let waited_before = cpu_wait();
        let began = Instant::now();
        sync()?;
        let took = began.elapsed();
        let on_disk = took.saturating_sub(cpu_wait().saturating_sub(waited_before));
        let mut observed = lock(&self.observed);
        observed.sync = took;
        observed.record_sync(on_disk);
        Ok(())
    }

    fn stall(&self) -> Duration {
        let observed = lock(&self.observed);
        let oldest = observed.running.iter().min();
        oldest.map_or(Duration::ZERO, |since| observed.now.saturating_sub(*since))
    }

    pub(crate) fn is_hung(&self) -> bool {
        self.stall() >= DEADLINE
    }

    /// The node's report about itself. It does not touch the disk.
    pub(crate) fn health(&self) -> rpc::ProcessHealth {
        let stall = self.stall();
        let mut health =
            rpc::ProcessHealth { disk_stall_ms: stall.as_millis() as u64, ..of_process() };
        health.disk_sync_ms = lock(&self.observed).sync.as_millis() as u64;
        health.slow_sync_ms =
            lock(&self.observed).slow_sync().unwrap_or_default().as_millis() as u64;
        if stall >= DEADLINE {
            let state = format!("its disk has not answered for {} s", stall.as_secs());
            let reason = format!("{state}; repair the disk, or replace the node");
            health.sick_disks.push(rpc::SickDisk { name: NAME.to_owned(), reason });
        }
        if let Some(free_bytes @ ..FREE_BYTES_MIN) = lock(&self.observed).free_bytes {
            health
                .low_file_systems
                .push(rpc::LowFileSystem { device: NAME.to_owned(), free_bytes });
        }
        health
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_disk_is_hung_only_while_one_operation_is_past_its_deadline() {
        let disk = DiskMonitor::default();
        let is_hung_after = |seconds: u128| {
            (0..seconds * 1_000 / TICK.as_millis()).for_each(|_| disk.tick());
            disk.is_hung()
        };
        disk.run_bulk(|| {
            assert!((0..10).all(|_| !disk.run(|| is_hung_after(4))));
            assert!(disk.run(|| is_hung_after(5)));
            assert!(!is_hung_after(14) && is_hung_after(1));
        });
        assert!(!is_hung_after(100));
    }

    #[test]
    fn a_disk_is_slow_only_while_all_of_its_recent_syncs_are() {
        let slow_sync_after = |syncs_ms: &[u64]| {
            let mut observed = Observed::default();
            for &ms in syncs_ms {
                observed.now += Duration::from_millis(2_000 + ms);
                observed.record_sync(Duration::from_millis(ms));
            }
            observed.slow_sync().map(|quickest| quickest.as_millis())
        };
        assert_eq!(slow_sync_after(&[450; 8]), Some(450));
        assert_eq!(slow_sync_after(&[3_000, 2_000, 3_000, 3_000, 3_000]), Some(2_000));
        assert_eq!(slow_sync_after(&[450; 7]), None);
        assert_eq!(slow_sync_after(&[399; 100]), None);
        assert_eq!(slow_sync_after(&[60_000; 3]), None);
        assert_eq!(slow_sync_after(&[2_000, 2_000, 5, 2_000, 2_000].repeat(20)), None);
    }
}
