//! Finds the disks of a store that hang or keep failing, and tests whether failed devices work again.

use std::{
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    thread::{self, JoinHandle},
    time::Duration,
};

use tidewater_proto::rpc::SickDisk;

use super::{
    Device, Execution, Store, Tier,
    deadline::{Operations, Timer},
};

/// The time within which some read, or some write or sync, must complete.
const READ_DEADLINE: Duration = Duration::from_millis(1_500);
const WRITE_DEADLINE: Duration = Duration::from_secs(5);
/// A rotating disk may have to spin up.
const HDD_READ_DEADLINE: Duration = Duration::from_secs(5);
/// The time for which a failed device may keep the journal from being reused.
const HOLD_DEADLINE: Duration = Duration::from_secs(10);
/// If the journal or the catalog has stalled for this long, a hung device may share the cause.
const SHARED_STALL: Duration = Duration::from_secs(1);
/// A device that has completed nothing for this long may have hung.
const DEVICE_STALL: Duration = Duration::from_millis(400);
/// Minimum interval between the tests of a suspect device.
const TEST_INTERVAL: Duration = Duration::from_secs(1);
/// How long a device stays sick after a repaired block could not be read back.
const UNREPAIRABLE_FOR: Duration = Duration::from_secs(10);

/// The operations on a store's data directory, and the watchdog's latest result.
#[derive(Debug, Default)]
pub(crate) struct Watched {
    pub(super) journal: Operations,
    pub(super) catalog: Arc<Operations>,
    /// The holds of replicas whose entries keep a journal from being reused.
    pub(super) holds: Operations,
    has_stalled_device: AtomicBool,
    sick: Mutex<Vec<SickDisk>>,
}

impl Watched {
    /// Whether a device has stalled that will be taken out of service if it stays so. The operations that wait for it
    /// are no evidence of a slow server.
    pub(crate) fn has_stalled_device(&self) -> bool {
        self.has_stalled_device.load(Relaxed)
    }

    pub(crate) fn sick(&self) -> Vec<SickDisk> {
        self.sick.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }
}

/// Watches the disks of one store. It never waits for a disk, except when it is dropped.
#[derive(Debug)]
pub struct Watchdog {
    store: Arc<Store>,
    journal: Timer,
    catalog: Timer,
    holds: Timer,
    devices: Vec<DeviceWatch>,
}

#[derive(Debug, Default)]
struct DeviceWatch {
    reads: Timer,
    writes: Timer,
    unrepairable_for: Duration,
    next_test_in: Duration,
    test: Option<JoinHandle<()>>,
}

impl Watchdog {
    /// Starts watching. A store may have only one watchdog.
    pub fn new(store: Arc<Store>) -> Self {
        let devices = store.devices().iter().map(|_| DeviceWatch::default()).collect();
        let (journal, catalog, holds) = Default::default();
        Self { store, journal, catalog, holds, devices }
    }

    /// Advances the deadlines by `elapsed`, and returns whether any disk is sick.
    pub fn tick(&mut self, elapsed: Duration) -> bool {
        let watched = &self.store.watched;
        let deadline = WRITE_DEADLINE + watched.journal.allowance();
        let held = |_| {
            "the server waits for a failed device, which may hold the last replica of a segment"
                .to_owned()
        };
        let mut found = vec![
            (
                "journal",
                self.journal.overdue(&watched.journal, elapsed, deadline).map(hung("a write")),
            ),
            (
                "catalog",
                self.catalog.overdue(&watched.catalog, elapsed, deadline).map(hung("an operation")),
            ),
        ];
        let hold = self.holds.overdue(&watched.holds, elapsed, HOLD_DEADLINE).map(held);
        for (index, (device, watch)) in
            self.store.devices().iter().zip(&mut self.devices).enumerate()
        {
            watch.start_test(&self.store, index, elapsed);
            let reason =
                if device.has_failed() { hold.clone() } else { watch.judge(device, elapsed) };
            found.push((device.name(), reason));
        }
        let may_isolate = self.journal.stalled().max(self.catalog.stalled()) < SHARED_STALL;
        if may_isolate {
            self.isolate(&mut found[2..]);
        }
        watched.has_stalled_device.store(may_isolate && self.has_stalled_device(), Relaxed);
        let sick = found.into_iter().filter_map(|(name, reason)| {
            reason.map(|reason| SickDisk { name: name.to_owned(), reason })
        });
        let sick: Vec<_> = sick.collect();
        let mut known = watched.sick.lock().unwrap_or_else(PoisonError::into_inner);
        for new in sick.iter().filter(|new| known.iter().all(|old| old.name != new.name)) {
            tracing::error!(disk = %new.name, reason = %new.reason, "disk is sick");
        }
        *known = sick;
        !known.is_empty()
    }

    fn has_stalled_device(&self) -> bool {
        let devices = self.store.devices().iter().zip(&self.devices);
        let devices = devices.filter(|(device, _)| device.is_isolated() && !device.has_failed());
        let (stalled, sound): (Vec<_>, Vec<_>) = devices.partition(|(_, watch)| {
            watch.reads.stalled().max(watch.writes.stalled()) >= DEVICE_STALL
        });
        stalled
            .iter()
            .any(|(device, _)| sound.iter().any(|(other, _)| other.tier() == device.tier()))
    }

    /// Takes each sick device out of service whose tier has a sound one. That costs the device's replicas, whereas a sick
    /// disk makes all of the server's replicas leave their sets. `found` has the finding for each device.
    fn isolate(&self, found: &mut [(&str, Option<String>)]) {
        let devices = self.store.devices();
        for (index, (device, watch)) in devices.iter().zip(&self.devices).enumerate() {
            let is_sound = |(other, (_, reason)): (&Device, &(_, Option<_>))| {
                other.tier() == device.tier() && !other.has_failed() && reason.is_none()
            };
            // A few bad blocks are no reason to give up the rest.
            if device.is_isolated()
                && !device.has_failed()
                && watch.unrepairable_for.is_zero()
                && devices.iter().zip(&*found).any(is_sound)
                && let Some(reason) = found[index].1.take()
            {
                device.abandon(&reason);
            }
        }
    }

    /// Whether there are failed devices, and all have passed their tests for `probation`. They return to service when
    /// the store is reopened, because only recovery rewrites what a failed sync may have lost.
    pub fn has_recovered(&self, probation: Duration) -> bool {
        let failed = self.store.devices().iter().filter(|device| device.has_failed());
        let passed = failed.map(|device| device.condition.passed_tests()).min();
        passed.is_some_and(|passed| TEST_INTERVAL * passed > probation)
    }
}

fn hung(what: &str) -> impl Fn(Duration) -> String {
    move |waited| format!("{what} has not returned for {} s", waited.as_secs())
}

impl DeviceWatch {
    fn judge(&mut self, device: &Device, elapsed: Duration) -> Option<String> {
        let condition = &device.condition;
        // Reads queue behind writes.
        let allowance = condition.writes.allowance();
        let deadline = if device.tier() == Tier::Hdd { HDD_READ_DEADLINE } else { READ_DEADLINE };
        let read = self.reads.overdue(&condition.reads, elapsed, deadline + allowance);
        let write = self.writes.overdue(&condition.writes, elapsed, WRITE_DEADLINE + allowance);
        self.unrepairable_for = if condition.take_unrepairable() {
            UNREPAIRABLE_FOR
        } else {
            self.unrepairable_for.saturating_sub(elapsed)
        };
        if device.fails_reads() {
            Some("every read fails".to_owned())
        } else if !self.unrepairable_for.is_zero() {
            Some("blocks stay unreadable after they are rewritten".to_owned())
        } else {
            read.map(hung("a read")).or(write.map(hung("a write")))
        }
    }

    fn start_test(&mut self, store: &Arc<Store>, index: usize, elapsed: Duration) {
        self.next_test_in = self.next_test_in.saturating_sub(elapsed);
        let is_due =
            self.next_test_in.is_zero() && self.test.as_ref().is_none_or(JoinHandle::is_finished);
        if !is_due || !store.devices()[index].needs_test() {
            return;
        }
        self.next_test_in = TEST_INTERVAL;
        let (execution, store) = (store.execution, Arc::clone(store));
        let test = move || store.devices()[index].test();
        match execution {
            Execution::Inline => test(),
            // If no thread can be started, the next interval tries again.
            Execution::Threads => {
                self.test = thread::Builder::new().name("device-test".to_owned()).spawn(test).ok();
            }
        }
    }
}

impl Drop for DeviceWatch {
    /// The thread keeps the store, and so its lock, alive.
    fn drop(&mut self) {
        drop(self.test.take().map(JoinHandle::join));
    }
}
