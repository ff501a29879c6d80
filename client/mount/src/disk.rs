//! A volume behind a block device.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::{Duration, Instant},
};

use tidewater_client::{BlockDevice, BlockError, DeviceInfo, Io, IoDone, Volume};

/// A volume that tracks the age of its operations. The kernel bounds their number.
#[derive(Clone)]
pub(crate) struct Disk {
    pub(crate) volume: Volume,
    in_flight: Arc<Mutex<BTreeMap<u64, Instant>>>,
}

impl Disk {
    pub(crate) fn new(volume: Volume) -> Self {
        Self { volume, in_flight: Arc::default() }
    }

    pub(crate) fn info(&self) -> DeviceInfo {
        self.volume.info()
    }

    fn in_flight(&self) -> MutexGuard<'_, BTreeMap<u64, Instant>> {
        self.in_flight.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) async fn submit(self, io: Io) -> Result<IoDone, BlockError> {
        let id = {
            let mut in_flight = self.in_flight();
            let id = in_flight.last_key_value().map_or(0, |(id, _)| id + 1);
            in_flight.insert(id, Instant::now());
            id
        };
        let done = self.volume.submit(io).await;
        self.in_flight().remove(&id);
        done
    }

    /// Age of the oldest operation in flight.
    pub(crate) fn stall(&self) -> Duration {
        self.in_flight().first_key_value().map_or(Duration::ZERO, |(_, since)| since.elapsed())
    }
}
