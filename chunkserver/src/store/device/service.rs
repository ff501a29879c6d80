//! Whether a device is in service, and the operations that may still reach its disk.

use std::sync::{
    Arc,
    atomic::{AtomicU8, AtomicU32, AtomicU64, AtomicUsize, Ordering::SeqCst},
};

use crate::store::disk::DiskError;

/// The states of a device, best first. A slow device is still in service.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum ServiceState {
    InService,
    /// The disk does not respond. Its replicas keep their data.
    Paused,
    /// A write has failed, or a pause has lasted too long. Its replicas are rebuilt.
    Failed,
}

/// The state of one device, shared with the threads that may outlive their callers.
#[derive(Debug, Default)]
pub(crate) struct Service {
    device: String,
    state: AtomicU8,
    changes: AtomicU64,
    in_flight: AtomicUsize,
    /// The consecutive tests that the device has passed in its present state.
    pub(super) passed_tests: AtomicU32,
}

/// Guard for an operation in flight. While it exists, a device that has left service cannot return to service (INV-LATE).
#[derive(Debug)]
pub(crate) struct InFlight(Arc<Service>);

impl Drop for InFlight {
    fn drop(&mut self) {
        self.0.in_flight.fetch_sub(1, SeqCst);
    }
}

impl Service {
    pub(super) fn new(device: &str) -> Arc<Self> {
        Arc::new(Self { device: device.to_owned(), ..Self::default() })
    }

    pub(crate) fn state(&self) -> ServiceState {
        [ServiceState::InService, ServiceState::Paused, ServiceState::Failed]
            [usize::from(self.state.load(SeqCst))]
    }

    /// Counts the changes of state, so that an observer also notices an outage that is already over.
    pub(crate) fn changes(&self) -> u64 {
        self.changes.load(SeqCst)
    }

    pub(crate) fn passed_tests(&self) -> u32 {
        self.passed_tests.load(SeqCst)
    }

    /// Admits an operation, unless the device is out of service.
    pub(super) fn admit(self: &Arc<Self>) -> Result<InFlight, DiskError> {
        // Increment before checking the state, so that a health test that starts after a pause always sees this operation.
        self.in_flight.fetch_add(1, SeqCst);
        let admitted = InFlight(Arc::clone(self));
        if self.state() == ServiceState::InService {
            Ok(admitted)
        } else {
            Err(DiskError::Abandoned)
        }
    }

    pub(super) fn is_drained(&self) -> bool {
        self.in_flight.load(SeqCst) == 0
    }

    pub(crate) fn pause(&self, reason: &str) {
        if self.worsen(ServiceState::Paused) {
            tracing::warn!(device = %self.device, reason, "device is paused");
        }
    }

    pub(crate) fn fail(&self, reason: &str) {
        if self.worsen(ServiceState::Failed) {
            tracing::error!(device = %self.device, reason, "device is out of service");
        }
    }

    /// Takes the device out of service after a write or sync has returned `error`, unless its file system is only full.
    pub(super) fn write_failed(&self, error: &DiskError) {
        if matches!(error, DiskError::Abandoned) {
            self.pause("an operation has not returned");
        } else if !error.lacks_space() && self.worsen(ServiceState::Failed) {
            let error = error as &dyn std::error::Error;
            tracing::error!(device = %self.device, error, "device is out of service");
        }
    }

    fn worsen(&self, state: ServiceState) -> bool {
        let is_worse = self.state.fetch_max(state as u8, SeqCst) < state as u8;
        if is_worse {
            self.passed_tests.store(0, SeqCst);
            self.changes.fetch_add(1, SeqCst);
        }
        is_worse
    }

    /// Returns the device to service, unless it has left the state in which it was `tested`. No test may be running.
    pub(crate) fn resume(&self, tested: ServiceState) {
        self.passed_tests.store(0, SeqCst);
        if self
            .state
            .compare_exchange(tested as u8, ServiceState::InService as u8, SeqCst, SeqCst)
            .is_ok()
        {
            self.changes.fetch_add(1, SeqCst);
            tracing::warn!(device = %self.device, "device is back in service");
        }
    }
}
