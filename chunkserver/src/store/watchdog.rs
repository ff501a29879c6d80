//! Finds the disks of a store that hang, keep failing or are full, pauses them, and returns those that work again to service.

use std::{
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
    thread::{self, JoinHandle},
    time::Duration,
};

use tidewater_proto::rpc::SickDisk;

use super::{
    Device, Execution, Store, Tier,
    deadline::{Operations, Timer},
    device::ServiceState,
};

/// A disk counts as hung if it has pending reads, or pending writes or syncs, and completes none of them within this time.
const READ_DEADLINE: Duration = Duration::from_millis(1_500);
const WRITE_DEADLINE: Duration = Duration::from_secs(5);
/// A rotating disk may have to spin up.
const HDD_READ_DEADLINE: Duration = Duration::from_secs(5);
/// The time for which a device that is out of service may keep the journal from being reused.
const HOLD_DEADLINE: Duration = Duration::from_secs(10);
/// If the journal or the catalog has stalled for this long, a hung device may share the cause.
const SHARED_STALL: Duration = Duration::from_secs(1);
/// A device that has completed nothing for this long may have hung.
const DEVICE_STALL: Duration = Duration::from_millis(400);
/// Minimum interval between the tests of a suspect device.
const TEST_INTERVAL: Duration = Duration::from_secs(1);
/// How long a device stays sick after a repaired block could not be read back.
const UNREPAIRABLE_FOR: Duration = Duration::from_secs(10);
/// The probation of a device doubles each time that it fails again within [`RELAPSE`], up to this limit.
const PROBATION_MAX: Duration = Duration::from_hours(1);
const RELAPSE: Duration = Duration::from_hours(24);

/// The operations on a store's data directory, and the watchdog's latest result.
#[derive(Debug, Default)]
pub(crate) struct Watched {
    pub(super) journal: Operations,
    pub(super) catalog: Arc<Operations>,
    /// The holds of replicas whose entries keep a journal from being reused.
    pub(super) holds: Operations,
    has_stalled_device: AtomicBool,
    sick: Mutex<Vec<SickDisk>>,
    paused: Mutex<Vec<SickDisk>>,
    pause_limit_ms: AtomicU64,
}

impl Watched {
    /// Whether a device has stalled, and will be paused if the stall continues. Operations that wait for such a device do
    /// not indicate a slow server.
    pub(crate) fn has_stalled_device(&self) -> bool {
        self.has_stalled_device.load(Relaxed)
    }

    pub(crate) fn paused(&self) -> Vec<SickDisk> {
        self.paused.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Sets how long a device may stay paused before it counts as failed. The limit is zero until the meta leader sends one.
    pub(crate) fn set_pause_limit(&self, limit: Duration) {
        self.pause_limit_ms.store(limit.as_millis() as u64, Relaxed);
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
    paused_for: Duration,
    /// The time in service since the last failure. `last_probation` is the probation that the device had to pass after that
    /// failure.
    sound_for: Duration,
    last_probation: Duration,
}

impl Watchdog {
    /// Starts watching. A store may have only one watchdog.
    pub fn new(store: Arc<Store>) -> Self {
        let devices = store.devices().iter().map(|_| DeviceWatch::default()).collect();
        let (journal, catalog, holds) = Default::default();
        Self { store, journal, catalog, holds, devices }
    }

    /// Sets the time after which a paused device has failed. The simulator has no control loop to do so.
    pub fn set_pause_limit(&self, limit: Duration) {
        self.store.watched.set_pause_limit(limit);
    }

    /// Advances the deadlines by `elapsed`, and returns whether any disk is sick.
    pub fn tick(&mut self, elapsed: Duration) -> bool {
        let watched = &self.store.watched;
        let deadline = WRITE_DEADLINE + watched.journal.allowance();
        let held = |_| {
            "the server waits for this device, which may hold the last replica of a segment"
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
            watch.resume_if_sound(device, self.store.config.probation);
            watch.start_test(&self.store, index, elapsed);
            let reason =
                if device.is_in_service() { watch.judge(device, elapsed) } else { hold.clone() };
            found.push((device.name(), reason));
        }
        let may_isolate = self.journal.stalled().max(self.catalog.stalled()) < SHARED_STALL;
        if may_isolate {
            self.isolate(&mut found[2..]);
        }
        // A full device is not paused, because it still serves reads.
        self.report_full(&mut found, elapsed);
        let limit = Duration::from_millis(watched.pause_limit_ms.load(Relaxed));
        let devices = self.store.devices().iter().zip(&mut self.devices);
        let paused = devices.filter_map(|(device, watch)| watch.time_pause(device, elapsed, limit));
        *watched.paused.lock().unwrap_or_else(PoisonError::into_inner) = paused.collect();
        watched.has_stalled_device.store(may_isolate && self.has_stalled_device(), Relaxed);
        let sick = found.into_iter().filter_map(|(name, reason)| {
            reason.map(|reason| SickDisk { name: name.to_owned(), reason })
        });
        let sick: Vec<_> = sick.collect();
        let mut known = watched.sick.lock().unwrap_or_else(PoisonError::into_inner);
        for new in sick.iter().filter(|new| known.iter().all(|old| old.name != new.name)) {
            tracing::error!(disk = %new.name, reason = %new.reason, "a disk hangs or keeps failing");
        }
        *known = sick;
        !known.is_empty()
    }

    /// Replaces the findings for the disks on which writes wait for space.
    fn report_full(&self, found: &mut [(&str, Option<String>)], elapsed: Duration) {
        let config = &self.store.config;
        self.store.host.full.advance(elapsed);
        let full = self.store.host.full.names();
        for (name, reason) in found.iter_mut().filter(|(name, _)| full.iter().any(|f| f == name)) {
            let device = config.devices.iter().find(|device| device.name == *name);
            let path = device.map_or(&config.dir, |device| &device.path).display();
            *reason = Some(format!("the file system of {path} is full, so writes wait"));
        }
    }

    fn has_stalled_device(&self) -> bool {
        let devices = self.store.devices().iter().zip(&self.devices);
        let devices = devices.filter(|(device, _)| device.is_in_service());
        let (stalled, sound): (Vec<_>, Vec<_>) = devices.partition(|(_, watch)| {
            watch.reads.stalled().max(watch.writes.stalled()) >= DEVICE_STALL
        });
        stalled.iter().any(|(device, _)| {
            device.is_isolated() && sound.iter().any(|(other, _)| other.tier() >= device.tier())
        })
    }

    /// Pauses each sick device if its tier or a slower one has a healthy device. A pause affects only that device's
    /// replicas, whereas reporting a sick disk removes all of the server's replicas from their replica sets. `found` has the
    /// finding for each device.
    fn isolate(&self, found: &mut [(&str, Option<String>)]) {
        let devices = self.store.devices();
        for (index, (device, watch)) in devices.iter().zip(&self.devices).enumerate() {
            let is_sound = |(other, (_, reason)): (&Device, &(_, Option<_>))| {
                other.tier() >= device.tier() && other.is_in_service() && reason.is_none()
            };
            // A few bad blocks are no reason to stop using the rest.
            if device.is_isolated()
                && device.is_in_service()
                && watch.unrepairable_for.is_zero()
                && devices.iter().zip(&*found).any(is_sound)
                && let Some(reason) = found[index].1.take()
            {
                device.service.pause(&reason);
            }
        }
    }

    /// Whether there are failed devices, and all have passed their tests for `probation`.
    pub fn has_recovered(&self, probation: Duration) -> bool {
        let failed = self.store.devices().iter().filter(|device| device.has_failed());
        let passed = failed.map(|device| device.service.passed_tests()).min();
        passed.is_some_and(|passed| TEST_INTERVAL * passed > probation)
    }
}

fn hung(what: &str) -> impl Fn(Duration) -> String {
    move |waited| format!("{what} has not returned for {} s", waited.as_secs())
}

impl DeviceWatch {
    fn judge(&mut self, device: &Device, elapsed: Duration) -> Option<String> {
        self.sound_for += elapsed;
        let condition = &device.condition;
        // Reads queue behind writes, so they get the same extra time as writes.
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

    /// Marks the device as failed once it has been paused for `limit`. Until then, returns its report for `health`.
    fn time_pause(
        &mut self,
        device: &Device,
        elapsed: Duration,
        limit: Duration,
    ) -> Option<SickDisk> {
        if device.service.state() != ServiceState::Paused {
            self.paused_for = Duration::ZERO;
            return None;
        }
        let paused_for = self.paused_for;
        self.paused_for += elapsed;
        let fault =
            if device.fails_reads() { "every read fails" } else { "the disk does not respond" };
        if paused_for >= limit {
            device.service.fail(fault);
            return None;
        }
        let reason = format!(
            "{fault}; the device is paused and keeps its replicas, which are rebuilt if the pause lasts {} s",
            limit.as_secs()
        );
        Some(SickDisk { name: device.name().to_owned(), reason })
    }

    /// Returns a paused device to service after one test, and a failed one after its probation.
    fn resume_if_sound(&mut self, device: &Device, first_probation: Option<Duration>) {
        let state = device.service.state();
        let probation = match (state, first_probation) {
            (ServiceState::InService, _) | (ServiceState::Failed, None) => return,
            (ServiceState::Paused, _) => Duration::ZERO,
            (ServiceState::Failed, Some(first)) if self.sound_for >= RELAPSE => first,
            (ServiceState::Failed, Some(first)) => {
                (2 * self.last_probation).min(PROBATION_MAX).max(first)
            }
        };
        // Wait for a running test to finish, because its result would otherwise be counted towards the next outage.
        if self.is_testing() || TEST_INTERVAL * device.service.passed_tests() <= probation {
            return;
        }
        if state == ServiceState::Failed {
            self.last_probation = probation;
            self.sound_for = Duration::ZERO;
        }
        self.reads = Timer::default();
        self.writes = Timer::default();
        device.service.resume(state);
    }

    fn is_testing(&self) -> bool {
        self.test.as_ref().is_some_and(|test| !test.is_finished())
    }

    fn start_test(&mut self, store: &Arc<Store>, index: usize, elapsed: Duration) {
        self.next_test_in = self.next_test_in.saturating_sub(elapsed);
        let is_due = self.next_test_in.is_zero() && !self.is_testing();
        if !is_due || !store.devices()[index].needs_test() {
            return;
        }
        self.next_test_in = TEST_INTERVAL;
        let execution = store.execution;
        let store = Arc::clone(store);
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
    /// Waits for the test thread, which would otherwise keep the store open and its directory locked.
    fn drop(&mut self) {
        drop(self.test.take().map(JoinHandle::join));
    }
}
