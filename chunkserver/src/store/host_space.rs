//! Follows the free space of the host's file systems, which other programs may take at any time.
//!
//! Capacity that a file system cannot provide does not count for admission. Writes that were admitted before the space
//! disappeared use the [`Ballast`], and then wait in the journal.

use std::{
    collections::BTreeMap,
    fs,
    os::unix::fs::MetadataExt as _,
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
    thread,
    time::Duration,
};

use tidewater_proto::geometry::CHUNK_BYTES;

use super::{Ballast, Store, StoreConfig};

/// New chunks leave this much of the data directory's file system to the catalog, plus 1/[`CATALOG_SHARE`] of the
/// slot files for its compactions.
const CATALOG_BYTES: u64 = 64 << 20;
const CATALOG_SHARE: u64 = 256;
const PERIOD: Duration = Duration::from_millis(100);
const PERIODS_PER_REFILL: u64 = 50;
/// How long the catalog may report ENOSPC although there is space. RocksDB looks for space every 5 s.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(30);

/// The default is for simulated disks: each device has a file system of its own, and there is no ballast.
#[derive(Debug, Default)]
pub(crate) struct HostSpace {
    ballast: Option<Ballast>,
    catalog_file_system: Option<u64>,
    /// By device name.
    file_systems: BTreeMap<String, u64>,
    shortfall: AtomicU64,
    /// Whether [`watch`](Self::watch) runs. Start-up and shutdown must not wait for space.
    is_watched: AtomicBool,
}

impl HostSpace {
    pub(super) fn new(config: &StoreConfig) -> Arc<Self> {
        let of = |path: &Path| fs::metadata(path).ok().map(|found| found.dev());
        let devices = config.devices.iter();
        Arc::new(Self {
            ballast: Some(Ballast::of(&config.dir)),
            catalog_file_system: of(&config.dir),
            file_systems: devices.filter_map(|d| Some((d.name.clone(), of(&d.path)?))).collect(),
            ..Self::default()
        })
    }

    /// The slots of configured capacity for which the file systems had no space at the last measurement.
    pub(super) fn shortfall(&self) -> u64 {
        self.shortfall.load(Relaxed)
    }

    pub(super) fn measure(&self, store: &Store) {
        let stored: u64 = store.in_service().map(|d| u64::from(d.used_slots())).sum();
        let for_catalog = CATALOG_BYTES / CHUNK_BYTES + stored / CATALOG_SHARE;
        // The free slots of each file system that the catalog or an earlier device counts on.
        let mut promised: BTreeMap<_, _> =
            self.catalog_file_system.map(|id| (id, for_catalog)).into_iter().collect();
        let mut shortfall = 0;
        for device in store.in_service() {
            let Some(free_bytes) = device.host_free_bytes() else { continue };
            // A growing file has taken space that its slots do not show yet.
            let Some(wanted) = device.unbacked_slots() else { return };
            let id = self.file_systems.get(device.name()).copied().unwrap_or(device.id.into());
            let promised = promised.entry(id).or_default();
            shortfall +=
                wanted.saturating_sub((free_bytes / CHUNK_BYTES).saturating_sub(*promised));
            *promised += wanted;
        }
        self.shortfall.store(shortfall, Relaxed);
    }

    /// Measures the space and maintains the ballast until `is_stopped`. This needs a thread of its own, because a file
    /// system may hang.
    pub(crate) fn watch(&self, store: &Store, is_stopped: impl Fn() -> bool) {
        let Some(ballast) = &self.ballast else { return };
        self.is_watched.store(true, Relaxed);
        for period in (0..u64::MAX).take_while(|_| !is_stopped()) {
            if period.is_multiple_of(PERIODS_PER_REFILL)
                && let Err(error) = ballast.refill()
            {
                tracing::debug!(%error, "cannot allocate the ballast file");
            }
            if store.is_host_full() {
                ballast.release_for_slots();
            }
            self.measure(store);
            thread::sleep(PERIOD);
        }
        self.is_watched.store(false, Relaxed);
    }

    /// Repeats a catalog write for as long as its result `lacks_space`.
    pub(super) fn retry<T>(&self, write: impl Fn() -> T, lacks_space: impl Fn(&T) -> bool) -> T {
        let mut result = write();
        let Some(ballast) = self.ballast.as_ref().filter(|_| lacks_space(&result)) else {
            return result;
        };
        tracing::warn!("no space left on the file system; catalog writes wait");
        let mut with_space = Duration::ZERO;
        ballast.release();
        while lacks_space(&result) && with_space < RECOVERY_TIMEOUT && self.is_watched.load(Relaxed)
        {
            thread::sleep(PERIOD);
            with_space = if ballast.is_needed() { Duration::ZERO } else { with_space + PERIOD };
            result = write();
        }
        result
    }
}
