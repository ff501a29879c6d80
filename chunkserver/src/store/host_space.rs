//! Follows the free space of the host's file systems, which other programs may take at any time.
//!
//! Capacity that a file system cannot provide does not count for admission. Writes that were admitted before the space
//! disappeared use the [`Ballast`], and then wait in the journal. On a copy-on-write file system, overwrites wait too.

use std::{
    collections::{BTreeMap, BTreeSet},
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

use tidewater_proto::{file_system::CopyOnWrite, geometry::CHUNK_BYTES, rpc::LowFileSystem};

use super::{
    Ballast, Store, StoreConfig, catalog::CatalogError, device::LOW_BYTES,
    disk::overwrites_need_space, full_disks::FullDisks,
};

/// New chunks leave this much of the data directory's file system to the catalog, plus 1/[`CATALOG_SHARE`] of the
/// slot files for its compactions.
const CATALOG_BYTES: u64 = 64 << 20;
const CATALOG_SHARE: u64 = 256;
/// If overwrites of the journal need space, clients' writes wait with less than this left. Otherwise they would be stuck in
/// the log, where reads of their blocks wait for them. The rest of the space is for changes of epoch.
const JOURNAL_RESERVE_BYTES: u64 = 16 << 20;
const PERIOD: Duration = Duration::from_millis(100);
const PERIODS_PER_REFILL: u64 = 50;
/// How long the catalog may refuse writes although there is space, before it is reopened. RocksDB looks for space every 5 s.
const REOPEN_AFTER: Duration = Duration::from_secs(7);

/// The default is for simulated disks: each device has a file system of its own, and there is no ballast.
#[derive(Debug, Default)]
pub(crate) struct HostSpace {
    ballast: Option<Ballast>,
    catalog_file_system: Option<u64>,
    /// By device name.
    file_systems: BTreeMap<String, u64>,
    /// The devices on copy-on-write file systems, and "journal" if the data directory is on one.
    copy_on_write: BTreeSet<String>,
    shortfall: AtomicU64,
    /// The free space of the data directory's file system at the last measurement.
    journal_free_bytes: AtomicU64,
    /// See [`JOURNAL_RESERVE_BYTES`].
    is_journal_at_reserve: AtomicBool,
    pub(crate) full: FullDisks,
    /// Whether [`watch`](Self::watch) runs. Start-up and shutdown must not wait for space.
    is_watched: AtomicBool,
}

impl HostSpace {
    pub(super) fn new(config: &StoreConfig) -> Arc<Self> {
        let of = |path: &Path| fs::metadata(path).ok().map(|found| found.dev());
        let devices = config.devices.iter();
        let disks = devices.clone().map(|d| (&*d.name, &d.path)).chain([("journal", &config.dir)]);
        let copy_on_write = disks.filter(|(_, path)| CopyOnWrite::of(path).is_some());
        Arc::new(Self {
            copy_on_write: copy_on_write.map(|(name, _)| name.to_owned()).collect(),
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

    /// Whether clients' writes must wait, because the journal's file system is about to refuse overwrites.
    pub(super) fn is_journal_at_reserve(&self) -> bool {
        self.is_journal_at_reserve.load(Relaxed)
    }

    fn check_journal_reserve(&self, store: &Store, ballast: &Ballast) {
        let is_low = || ballast.free_bytes().is_some_and(|free| free < JOURNAL_RESERVE_BYTES);
        let is_at_reserve = self.is_copy_on_write("journal")
            && is_low()
            && overwrites_need_space(&store.config.dir.join("journal"));
        if is_at_reserve {
            ballast.release_for_slots();
        }
        let is_at_reserve = is_at_reserve && is_low();
        self.is_journal_at_reserve.store(is_at_reserve, Relaxed);
        if is_at_reserve {
            self.full.note("journal");
        }
    }

    pub(crate) fn is_copy_on_write(&self, disk: &str) -> bool {
        self.copy_on_write.contains(disk)
    }

    /// The file systems that may soon be unable to take the server's writes.
    pub(crate) fn low_file_systems(&self, store: &Store) -> Vec<LowFileSystem> {
        let devices = store.in_service().filter_map(|device| {
            Some((device.name(), device.host_shortage(self.is_copy_on_write(device.name()))?))
        });
        let journal = Some(("journal", self.journal_free_bytes.load(Relaxed)));
        let journal =
            journal.filter(|&(name, free)| self.is_copy_on_write(name) && free < LOW_BYTES);
        let low =
            |(name, free_bytes): (&str, u64)| LowFileSystem { device: name.to_owned(), free_bytes };
        devices.chain(journal).map(low).collect()
    }

    pub(super) fn measure(&self, store: &Store) {
        if self.is_copy_on_write("journal") {
            let free = self.ballast.as_ref().and_then(Ballast::free_bytes);
            self.journal_free_bytes.store(free.unwrap_or(u64::MAX), Relaxed);
        }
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
            if store.is_host_full() || !self.full.is_empty() {
                ballast.release_for_slots();
            }
            self.check_journal_reserve(store, ballast);
            self.measure(store);
            thread::sleep(PERIOD);
        }
        self.is_watched.store(false, Relaxed);
    }

    /// Repeats a catalog write for as long as it lacks space. RocksDB recovers by itself only from ENOSPC, and not from an
    /// exceeded quota, so a lasting refusal leads to a call of `reopen`.
    pub(super) fn retry(
        &self,
        write: impl Fn() -> Result<(), CatalogError>,
        reopen: impl Fn() -> Result<(), CatalogError>,
    ) -> Result<(), CatalogError> {
        let lacks_space = |result: &Result<(), CatalogError>| {
            result.as_ref().is_err_and(CatalogError::lacks_space)
        };
        let mut result = write();
        let Some(ballast) = self.ballast.as_ref().filter(|_| lacks_space(&result)) else {
            return result;
        };
        let mut with_space = Duration::ZERO;
        ballast.release();
        while lacks_space(&result) && self.is_watched.load(Relaxed) {
            self.full.note("catalog");
            thread::sleep(PERIOD);
            with_space = if ballast.is_needed() { Duration::ZERO } else { with_space + PERIOD };
            result = write();
            if lacks_space(&result) && with_space >= REOPEN_AFTER {
                with_space = Duration::ZERO;
                result = reopen().and_then(|()| write());
            }
        }
        result
    }
}
