//! The backing store of a block device: either a volume or a backup.

use std::{
    collections::BTreeMap,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use tidewater_client::{BlockDevice, BlockError, DeviceInfo, Io, IoDone, Kind, Volume};
use tokio::time::sleep;

use crate::{
    backup::BackupDevice,
    handover,
    metadata::Metadata,
    overlay::Overlay,
    partition::{LogicalVolume, Partition},
    registry::{Entry, file},
    target::Usage,
};

/// Time between attempts of a write that lacks space.
const SPACE_PAUSE: Duration = Duration::from_secs(1);

/// A volume that tracks the age of its operations. The kernel bounds their number.
#[derive(Clone, Default)]
pub(crate) struct Disk {
    /// `None` for a backup, and once the attachment is lost, when all I/O fails.
    pub(crate) volume: Option<Volume>,
    backup: Option<BackupDevice>,
    /// The only part that the block device shows.
    partition: Option<Partition>,
    /// Likewise, but only on a read-only volume.
    logical_volume: Option<Arc<LogicalVolume>>,
    /// Changes to a read-only volume.
    overlay: Option<Arc<Overlay>>,
    accepts_overlay_writes: bool,
    /// Where a failed write is recorded.
    entry: Option<Arc<Entry>>,
    /// Set if the disk holds a mounted file system.
    metadata: Option<Arc<Metadata>>,
    is_movable: bool,
    waits_for_space: bool,
    requests: Arc<AtomicU64>,
    in_flight: Arc<Mutex<BTreeMap<u64, Instant>>>,
}

impl Disk {
    pub(crate) fn new(volume: Option<Volume>) -> Self {
        Self { volume, ..Self::default() }
    }

    pub(crate) fn of_backup(backup: Option<BackupDevice>) -> Self {
        Self { backup, ..Self::default() }
    }

    pub(crate) fn with_overlay(self, overlay: Option<Overlay>) -> Self {
        Self { overlay: overlay.map(Arc::new), ..self }
    }

    pub(crate) fn within(self, usage: &Usage) -> Self {
        let logical_volume = usage.logical_volume.clone().map(Arc::new);
        Self { partition: usage.partition, logical_volume, ..self }
    }

    pub(crate) fn recording_failures_in(self, entry: &Entry) -> Self {
        Self { entry: Some(Arc::new(entry.clone())), ..self }
    }

    pub(crate) fn tracking(self, metadata: Arc<Metadata>) -> Self {
        Self { metadata: Some(metadata), ..self }
    }

    pub(crate) fn movable_if(self, is_movable: bool) -> Self {
        Self { is_movable, ..self }
    }

    pub(crate) fn waiting_for_space_if(self, waits_for_space: bool) -> Self {
        Self { waits_for_space, ..self }
    }

    /// The same disk, but writable if it has an overlay.
    pub(crate) fn writing_to_overlay(&self) -> Self {
        Self { accepts_overlay_writes: self.overlay.is_some(), ..self.clone() }
    }

    pub(crate) fn info(&self) -> DeviceInfo {
        // The kernel must not take any read of a lost disk for one beyond its end, which it would fill with zeroes.
        let lost = DeviceInfo { size_bytes: 1 << 50, read_only: true, fast_zero: false };
        let info = match (&self.volume, &self.backup) {
            (Some(volume), _) => volume.info(),
            (None, Some(backup)) => backup.info(),
            (None, None) => lost,
        };
        let size_bytes = self.partition.map_or(info.size_bytes, |partition| partition.size_bytes);
        let size_bytes =
            self.logical_volume.as_deref().map_or(size_bytes, LogicalVolume::size_bytes);
        DeviceInfo { size_bytes, read_only: info.read_only && !self.accepts_overlay_writes, ..info }
    }

    fn in_flight(&self) -> MutexGuard<'_, BTreeMap<u64, Instant>> {
        self.in_flight.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns an errno on failure.
    pub(crate) async fn submit(self, io: Io) -> Result<IoDone, i32> {
        self.requests.fetch_add(1, Ordering::Relaxed);
        if let Some(logical) = &self.logical_volume {
            return Box::pin(logical.submit(io, |io| self.submit_to_volume(io))).await;
        }
        let io = match self.partition {
            Some(partition) => partition.translate(io)?,
            None => io,
        };
        self.submit_to_volume(io).await
    }

    async fn submit_to_volume(&self, io: Io) -> Result<IoDone, i32> {
        let uses_overlay = self.accepts_overlay_writes || matches!(io, Io::Read { .. });
        let overlay = self.overlay.as_ref().filter(|_| uses_overlay);
        if let Some(backup) = &self.backup {
            return match overlay {
                Some(overlay) => Box::pin(overlay.submit(backup, io)).await,
                None => Box::pin(backup.submit(io)).await.map_err(|error| error.errno()),
            };
        }
        let volume = self.volume.as_ref().ok_or(libc::EIO)?;
        if let Some(overlay) = overlay {
            return Box::pin(overlay.submit(volume, io)).await;
        }
        let id = {
            let mut in_flight = self.in_flight();
            let id = in_flight.last_key_value().map_or(0, |(id, _)| id + 1);
            in_flight.insert(id, Instant::now());
            id
        };
        let read_at = if let Io::Read { offset, .. } = io { Some(offset) } else { None };
        if let (Some(metadata), Io::Write { offset, data, .. }) = (&self.metadata, &io) {
            metadata.observe(*offset, data);
        }
        let done = self.perform(volume, io).await;
        if let (Some(metadata), Some(offset), Ok(IoDone::Data(data))) =
            (&self.metadata, read_at, &done)
        {
            metadata.observe(offset, data);
        }
        if let (Err(error), Some(entry), None) = (&done, &self.entry, read_at) {
            drop(entry.overwrite(file::WRITE_FAILED, &error.to_string()));
            drop(entry.overwrite(file::WRITE_ERRNO, &error.errno().to_string()));
        }
        self.in_flight().remove(&id);
        done.map_err(|error| error.errno())
    }

    async fn perform(&self, volume: &Volume, io: Io) -> Result<IoDone, BlockError> {
        loop {
            match volume.submit(io.clone()).await {
                Err(error) if error.kind == Kind::NoSpace && self.waits_for_space => {
                    sleep(SPACE_PAUSE).await;
                }
                // The source of a handover flushes once more when it closes its disks, and has nothing left to write.
                Err(error)
                    if error.kind == Kind::Fenced && io == Io::Flush && self.is_handed_over() =>
                {
                    return Ok(IoDone::Done);
                }
                done => return done,
            }
        }
    }

    /// Whether a fenced volume has gone to another host in a handover that this device expected.
    pub(crate) fn is_handed_over(&self) -> bool {
        self.is_movable && self.volume.as_ref().is_some_and(handover::is_claimed)
    }

    /// The number of operations so far.
    pub(crate) fn requests(&self) -> u64 {
        self.requests.load(Ordering::Relaxed)
    }

    /// Whether operations mostly wait for the volume's limits. The caller must poll often.
    pub(crate) fn is_throttled(&self) -> bool {
        self.volume.as_ref().is_some_and(|volume| volume.stats().is_held_by_limits())
    }

    /// Age of the oldest operation in flight.
    pub(crate) fn stall(&self) -> Duration {
        self.in_flight().first_key_value().map_or(Duration::ZERO, |(_, since)| since.elapsed())
    }
}
