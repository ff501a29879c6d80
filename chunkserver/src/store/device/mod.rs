//! A storage device: its slot file, allocator, rate limits and failure state.

mod busy_time;
mod condition;
mod dead;
mod direct;
mod growth;
pub(super) mod host_time;
mod io_threads;
mod kept;
mod leases;
pub mod limits;
mod quarantine;
mod read_priority;
mod reclaim;
mod service;
mod sharing;
mod slot_file;
pub mod slots;
mod syncs;
#[cfg(test)]
mod tests;

use std::{
    collections::BTreeSet,
    io::{self, IoSlice},
    os::fd::{AsRawFd, RawFd},
    sync::{
        Arc, Mutex, MutexGuard,
        atomic::{AtomicBool, AtomicU32, Ordering},
        mpsc::{Receiver, RecvTimeoutError},
    },
    time::Duration,
};

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use tidewater_proto::{
    aligned::{ALIGN_BYTES, AlignedBuf},
    geometry::{BLOCK_BYTES, CHUNK_BYTES},
    locations::SLOTS_FILE,
    rpc,
};

use super::{
    Execution,
    deadline::Begun,
    disk::{Disk, DiskError, DiskFile, DiskOp, Mode, Part},
};
use crate::{
    arm::Arm,
    budget::DeviceBudget,
    sharing::{BLOCK_COST, cost},
};
use busy_time::BusyTime;
pub(crate) use busy_time::Totals;
use condition::Condition;
pub(crate) use dead::is_dead;
use growth::Growth;
pub(super) use growth::LOW_BYTES;
use host_time::HostTime;
use io_threads::IoThreads;
use limits::{Bucket, Limits};
use read_priority::ReadPriority;
pub(crate) use reclaim::Reclaim;
pub(crate) use service::ServiceState;
use service::{InFlight, Service};
use sharing::SharedScheduler;
pub(crate) use slot_file::SlotFile;
use slot_file::check_header;
use slots::{NoSpace, Slots};
use syncs::Syncs;
pub(crate) use syncs::Writing;
pub(crate) use tidewater_proto::locations::slot_offset;

/// How fast a device is, fastest first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Tier {
    /// NVMe flash.
    Nvme,
    /// SATA flash.
    Ssd,
    /// Rotating disk.
    Hdd,
}

impl Tier {
    pub(crate) const ALL: [Self; 3] = [Self::Nvme, Self::Ssd, Self::Hdd];
}

/// Interval at which a caller that waits for a system call checks whether the device has left service.
const ABANDON_CHECK: Duration = Duration::from_millis(50);

/// Maximum size of one background I/O. Larger ones delay clients' synchronous writes; smaller ones cost more
/// CPU.
const PIECE_BYTES: usize = 256 << 10;

/// A failed device operation.
#[derive(Debug, thiserror::Error)]
pub enum DeviceError {
    /// No free slot; nothing was changed.
    #[error(transparent)]
    NoSpace(#[from] NoSpace),
    /// The file system has refused a write or a sync for lack of space. The device stays in service, and the caller must
    /// repeat all its writes since its last successful sync.
    #[error("device {device}: no space left on the file system")]
    Full {
        /// Name of the device.
        device: String,
    },
    /// A read failed. Other locations on the device may still be readable.
    #[error("read from device {device} failed")]
    Unreadable {
        /// Name of the device.
        device: String,
        /// The underlying disk error.
        #[source]
        source: DiskError,
    },
    /// The device is out of service, because it is paused, or a write or sync has failed.
    #[error("device {device} failed")]
    Failed {
        /// Name of the device.
        device: String,
        /// The disk error, or `None` if the device had already failed.
        #[source]
        source: Option<DiskError>,
    },
}

/// Why a device's slot file could not be opened.
#[derive(Debug, thiserror::Error)]
pub enum DeviceOpenError {
    /// The disk failed.
    #[error(transparent)]
    Disk(#[from] DiskError),
    /// The file belongs to another store or device.
    #[error("device {device}: slot file belongs to another store or device")]
    Foreign {
        /// Name in the configuration.
        device: String,
    },
    /// The catalog refers to the device, but its slot file is missing.
    #[error("device {device}: slot file is missing")]
    Missing {
        /// Name in the configuration.
        device: String,
    },
}

/// An open device, shared by the shards.
#[derive(Debug)]
pub struct Device {
    pub(crate) name: String,
    pub(crate) tier: Tier,
    /// Device id in the catalog.
    pub(crate) id: u16,
    file: Arc<dyn DiskFile>,
    /// `None` if no other process can open the file.
    file_name: Option<rpc::SlotFileName>,
    /// Shared by the destagers of all shards, one short step at a time.
    slots: Mutex<Slots>,
    /// How many of the allocated slots are mixed slots.
    mixed: AtomicU32,
    /// How many of the allocated slots hold pieces, which are cached parts of chunks on slow devices.
    piece_slots: AtomicU32,
    /// Held while the slot file is being extended, or a hole is being punched or filled.
    growing: Mutex<Option<Growth>>,
    syncs: Arc<Syncs>,
    threads: IoThreads,
    /// Whether every system call runs on `threads`, so that the server can continue without the device if it hangs.
    is_isolated: bool,
    /// The results of the [overdue](Self::has_overdue_writes) direct writes.
    overdue: Mutex<Vec<Receiver<Result<(), DiskError>>>>,
    scheduler: SharedScheduler,
    limits: Limits,
    bucket: Mutex<Bucket>,
    /// Emulates a disk arm. It is used instead of `bucket` if the limits have a seek time.
    arm: Mutex<Arm>,
    budget: Mutex<DeviceBudget>,
    pub(super) time: Arc<dyn HostTime>,
    pub(super) service: Arc<Service>,
    pub(super) condition: Condition,
    draining: AtomicBool,
    /// Cleared once the file system has refused to punch a hole.
    punches: AtomicBool,
    /// While clients are active, no hole is punched before this time.
    cooldown_end: Mutex<Duration>,
    /// Whether the file system refused the last attempt to grow.
    is_host_full: AtomicBool,
    busy: BusyTime,
    read_priority: ReadPriority,
}

/// Whether a disk has been used as a device.
pub(crate) fn is_there(disk: &dyn Disk) -> Result<bool, DiskError> {
    Ok(disk.list()?.iter().any(|name| name == SLOTS_FILE))
}

/// How to open a device.
#[derive(Debug)]
pub(crate) struct DeviceSpec<'a> {
    pub(crate) name: &'a str,
    pub(crate) tier: Tier,
    pub(crate) id: u16,
    pub(crate) store: [u8; 16],
    pub(crate) capacity_bytes: u64,
    pub(crate) limits: Limits,
    /// Slots the catalog refers to.
    pub(crate) used: &'a BTreeSet<u32>,
    pub(crate) time: &'a Arc<dyn HostTime>,
    pub(crate) execution: Execution,
    /// Whether another device, of the same tier or a slower one, could take over if this one hangs.
    pub(crate) has_stand_in: bool,
}

impl Device {
    pub(crate) fn open(disk: &dyn Disk, spec: &DeviceSpec<'_>) -> Result<Self, DeviceOpenError> {
        let exists = is_there(disk)?;
        if !exists && !spec.used.is_empty() {
            return Err(DeviceOpenError::Missing { device: spec.name.to_string() });
        }
        if !exists {
            disk.create(SLOTS_FILE, CHUNK_BYTES)?;
        }
        let file = disk.open(SLOTS_FILE, Mode::Direct)?;
        check_header(&*file, spec)?;
        let grown = ((file.bytes()? / CHUNK_BYTES).saturating_sub(1)) as u32;
        file.check_host()?;
        let mut slots = Slots::new(spec.capacity_bytes, grown, spec.used);
        if file.is_sparse() {
            slots.retire_all();
        }
        Ok(Self::new(file, slots, spec))
    }

    fn new(file: Arc<dyn DiskFile>, slots: Slots, spec: &DeviceSpec<'_>) -> Self {
        Self {
            name: spec.name.to_string(),
            tier: spec.tier,
            id: spec.id,
            file_name: leases::file_name(&*file, spec),
            file,
            slots: Mutex::new(slots),
            mixed: AtomicU32::new(0),
            piece_slots: AtomicU32::new(0),
            growing: Mutex::default(),
            syncs: Arc::default(),
            threads: IoThreads::new(spec.execution),
            is_isolated: spec.has_stand_in && spec.execution == Execution::Threads,
            overdue: Mutex::default(),
            scheduler: SharedScheduler::new(spec.limits.is_unlimited() && spec.tier != Tier::Hdd),
            limits: spec.limits,
            bucket: Mutex::default(),
            arm: Mutex::default(),
            budget: Mutex::default(),
            time: Arc::clone(spec.time),
            service: Service::new(spec.name),
            condition: Condition::default(),
            draining: AtomicBool::new(false),
            punches: AtomicBool::new(true),
            cooldown_end: Mutex::default(),
            is_host_full: AtomicBool::new(false),
            busy: BusyTime::new(Arc::clone(spec.time)),
            read_priority: ReadPriority::default(),
        }
    }

    /// Name of the device.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// The device's speed class.
    pub fn tier(&self) -> Tier {
        self.tier
    }

    /// The budget that the background work of all shards shares.
    pub(crate) fn budget(&self) -> MutexGuard<'_, DeviceBudget> {
        self.budget.lock().expect("lock is not poisoned")
    }

    /// Starts or stops a drain, until the next restart. A draining device receives chunks only if all others are full.
    pub fn set_draining(&self, draining: bool) {
        self.draining.store(draining, Ordering::Relaxed);
    }

    /// Whether the device is being drained.
    pub fn is_draining(&self) -> bool {
        self.draining.load(Ordering::Relaxed)
    }

    /// Whether the device accepts new chunks while others have room.
    pub(crate) fn is_usable(&self) -> bool {
        self.is_in_service() && !self.is_draining()
    }

    /// Whether system calls run on separate threads, so that callers can stop waiting once a hung device is paused.
    pub(super) fn is_isolated(&self) -> bool {
        self.is_isolated
    }

    /// Whether the device is neither rotational nor rate-limited.
    pub(crate) fn is_quick(&self) -> bool {
        self.is_unlimited() && self.tier != Tier::Hdd
    }

    /// Frees a slot.
    pub(crate) fn release(&self, slot: u32) {
        self.slots().release(slot);
    }

    /// Counts an allocated slot as a mixed slot.
    pub(crate) fn count_mixed(&self) {
        self.mixed.fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn uncount_mixed(&self) {
        self.mixed.fetch_sub(1, Ordering::Relaxed);
    }

    pub(super) fn count_piece_slot(&self) {
        self.piece_slots.fetch_add(1, Ordering::Relaxed);
    }

    pub(super) fn uncount_piece_slot(&self) {
        self.piece_slots.fetch_sub(1, Ordering::Relaxed);
    }

    /// The space used to cache parts of chunks from slower devices. It does not count as used.
    pub(crate) fn piece_bytes(&self) -> u64 {
        u64::from(self.piece_slots.load(Ordering::Relaxed)) * CHUNK_BYTES
    }

    /// Returns the available and total slot counts.
    pub fn room(&self) -> (u32, u32) {
        let slots = self.slots();
        (slots.available(), slots.capacity())
    }

    /// Number of allocated slots, excluding mixed slots and piece slots, which are freed when new chunks need the space.
    pub(crate) fn used_slots(&self) -> u32 {
        let (available, capacity) = self.room();
        let mixed = self.mixed.load(Ordering::Relaxed);
        (capacity - available).saturating_sub(mixed + self.piece_slots.load(Ordering::Relaxed))
    }

    /// Total time with an operation in flight since the device was opened.
    pub fn busy(&self) -> Duration {
        self.busy.total()
    }

    /// Whether no operation is in flight.
    pub(crate) fn is_idle(&self) -> bool {
        self.busy.is_idle()
    }

    /// Cumulative activity since the device was opened.
    pub(crate) fn totals(&self) -> Totals {
        self.busy.totals()
    }

    /// The configured rate limits and added latency.
    pub(crate) fn limits(&self) -> Limits {
        self.limits
    }

    /// Decides the order of contending volumes' requests.
    pub(crate) fn scheduler(&self) -> &SharedScheduler {
        &self.scheduler
    }

    /// The scheduling cost of an operation of `bytes`. Under rate limits, it is proportional to the device time.
    pub(crate) fn cost(&self, bytes: u64) -> u64 {
        let block = self.limits.time_for(BLOCK_BYTES);
        if block.is_zero() {
            return cost(bytes);
        }
        (self.limits.time_for(bytes).div_duration_f64(block) * BLOCK_COST as f64) as u64
    }

    /// Times a read of the header block, under the same limits as a client's read.
    pub(crate) fn time_read(&self) -> Duration {
        let _busy = self.busy.begin();
        let start = self.time.now();
        if let Err(error) = self.enter(0, ALIGN_BYTES).and_then(|()| self.probe()) {
            tracing::debug!(%error, "probe read failed");
        }
        self.time.now().saturating_sub(start)
    }

    /// Whether the device has no rate limits.
    pub(crate) fn is_unlimited(&self) -> bool {
        self.limits.is_unlimited()
    }

    /// Whether a write or sync has failed, or a pause has lasted too long, and the device has not recovered since.
    pub fn has_failed(&self) -> bool {
        self.service.state() == ServiceState::Failed
    }

    /// Whether the device is neither paused nor failed.
    pub(crate) fn is_in_service(&self) -> bool {
        self.service.state() == ServiceState::InService
    }

    /// Returns a guard that the caller must hold from a write until [its sync](Self::sync_writes), so that the sync fails if
    /// another has failed in between. The kernel reports a lost write only to the first sync.
    pub(crate) fn begin_writes(&self) -> Result<Writing, DeviceError> {
        let in_flight = self.service.admit().map_err(|error| self.out_of_service(error))?;
        Ok(Writing { _in_flight: in_flight, refusals: self.syncs.refusals() })
    }

    /// The slot file's descriptor for `io_uring` reads. `None` if the device is rate-limited or out of service.
    pub(crate) fn direct(&self) -> Option<RawFd> {
        let usable = self.limits.is_unlimited() && self.is_in_service();
        let file = self.file.direct().filter(|_| usable)?;
        Some(file.as_raw_fd())
    }

    /// Wraps the error of an `io_uring` read.
    pub(crate) fn unreadable(&self, source: io::Error) -> DeviceError {
        self.read_failed(DiskError::Io { op: DiskOp::Read, path: SLOTS_FILE.into(), source })
    }

    fn read_failed(&self, source: DiskError) -> DeviceError {
        if matches!(source, DiskError::Abandoned) {
            self.service.pause("a read has not returned");
        }
        if !self.is_in_service() {
            return self.out_of_service(source);
        }
        self.condition.is_suspect.store(true, Ordering::Relaxed);
        DeviceError::Unreadable { device: self.name.clone(), source }
    }

    /// Records a client read, which gives further reads priority over writes. Rotating and rate-limited devices
    /// are excluded because each extra operation is costly there, and simulated disks because they have no queue.
    pub(crate) fn note_client_read(&self, bytes: usize) {
        if self.is_quick() && self.file.direct().is_some() {
            self.read_priority.note_read(bytes);
        }
    }

    /// Starts counting an `io_uring` read as busy time.
    pub(crate) fn read_begun(&self, bytes: usize) -> Begun {
        self.busy.count(bytes);
        self.busy.enter();
        self.condition.reads.begin()
    }

    /// Stops counting an `io_uring` read as busy time.
    pub(crate) fn read_ended(&self, begun: Begun) {
        self.condition.reads.end(begun);
        self.busy.leave();
    }

    /// Reads from a slot.
    pub(crate) fn read(&self, slot: u32, offset: u64, buf: &mut [u8]) -> Result<(), DeviceError> {
        self.read_by(usize::MAX, false, slot, offset, buf)
    }

    /// Reads from a slot, ahead of the operations that wait for the rate limits.
    pub(crate) fn read_with_priority(
        &self,
        slot: u32,
        offset: u64,
        buf: &mut [u8],
    ) -> Result<(), DeviceError> {
        self.read_by(usize::MAX, true, slot, offset, buf)
    }

    /// Reads the header block as a latency probe.
    pub(crate) fn probe(&self) -> Result<(), DeviceError> {
        let _busy = self.busy.begin();
        self.read_file(0, &mut AlignedBuf::stale(ALIGN_BYTES))
    }

    fn read_file(&self, offset: u64, buf: &mut [u8]) -> Result<(), DeviceError> {
        let read = || {
            if !self.is_isolated {
                return self.file.read_at(offset, buf);
            }
            // Read into a separate buffer, because an abandoned read may continue after the caller has freed `buf`.
            let mut own = AlignedBuf::stale(buf.len());
            let own = self.call(move |file| file.read_at(offset, &mut own).map(|()| own))?;
            buf.copy_from_slice(&own);
            Ok(())
        };
        self.condition.reads.run(read).map_err(|e| self.read_failed(e))
    }

    /// Reads from a slot in small pieces, so that client I/O can interleave.
    pub(crate) fn read_background(
        &self,
        slot: u32,
        offset: u64,
        buf: &mut [u8],
    ) -> Result<(), DeviceError> {
        self.read_by(self.background_bytes(), false, slot, offset, buf)
    }

    fn read_by(
        &self,
        piece_bytes: usize,
        has_priority: bool,
        slot: u32,
        offset: u64,
        buf: &mut [u8],
    ) -> Result<(), DeviceError> {
        let _busy = self.busy.begin();
        let mut at = slot_offset(slot) + offset;
        self.enter_as(has_priority, at, buf.len())?;
        for piece in buf.chunks_mut(piece_bytes) {
            self.read_file(at, piece)?;
            at += piece.len() as u64;
        }
        Ok(())
    }

    /// Writes to a slot in small pieces, so that client I/O can interleave.
    pub(crate) fn write_background(
        &self,
        slot: u32,
        offset: u64,
        data: &[Bytes],
    ) -> Result<(), DeviceError> {
        self.await_readers([slot]);
        let _busy = self.busy.begin();
        let mut at = slot_offset(slot) + offset;
        self.enter(at, data.iter().map(Bytes::len).sum())?;
        for data in data {
            for piece in data.chunks(self.background_bytes()).map(|piece| data.slice_ref(piece)) {
                let len = piece.len() as u64;
                let write = || self.call_write(move |file| file.write_at(at, &piece));
                self.condition.writes.run(write)?;
                at += len;
            }
        }
        Ok(())
    }

    /// Size of a background I/O. Chunks are not split where each piece would cost a seek or count against a
    /// limit.
    fn background_bytes(&self) -> usize {
        let whole = self.tier == Tier::Hdd || !self.is_unlimited();
        if whole { CHUNK_BYTES as usize } else { PIECE_BYTES }
    }

    /// Writes each part, which is given as a slot, an offset within that slot, and the data.
    pub(crate) fn write(&self, parts: &[(u32, u64, &[Bytes])]) -> Result<(), DeviceError> {
        self.await_readers(parts.iter().map(|&(slot, ..)| slot));
        let _busy = self.busy.begin();
        self.call_write(self.prepare_write(parts)?)
    }

    /// Waits for the rate limits, and returns the operation that writes `parts` to the slot file.
    fn prepare_write(
        &self,
        parts: &[(u32, u64, &[Bytes])],
    ) -> Result<impl FnOnce(&dyn DiskFile) -> Result<(), DiskError> + Send + use<>, DeviceError>
    {
        let mut total = 0;
        for (slot, offset, pieces) in parts {
            let bytes = pieces.iter().map(Bytes::len).sum();
            let has_priority = !self.is_unlimited()
                && self.scheduler.with(None, |s| s.charge_destage(self.cost(bytes as u64)));
            self.enter_as(has_priority, slot_offset(*slot) + offset, bytes)?;
            total += bytes;
        }
        let own =
            |(slot, at, pieces): &(u32, u64, &[Bytes])| (slot_offset(*slot) + at, pieces.to_vec());
        let parts: Vec<(u64, Vec<Bytes>)> = parts.iter().map(own).collect();
        let in_windows = self.read_priority.note_write(total);
        let watched = self.condition.writes.clone();
        Ok(move |file: &dyn DiskFile| {
            let writes = parts
                .iter()
                .map(|(at, pieces)| (*at, pieces.iter().map(|p| IoSlice::new(p)).collect()));
            let writes: Vec<Part<'_>> = writes.collect();
            let write = |parts: &[Part<'_>]| {
                watched.run_large(total, parts.len(), |completed| {
                    file.write_all_with_progress(parts, completed)
                })
            };
            if in_windows {
                let windows = read_priority::windows(&writes, read_priority::WINDOW_BYTES);
                windows.iter().try_for_each(|window| write(window))
            } else {
                write(&writes)
            }
        })
    }

    /// Syncs the slot file on behalf of no writer.
    pub(crate) fn sync(&self) -> Result<(), DeviceError> {
        self.sync_since(self.syncs.refusals())
    }

    /// Makes the writes since the start of `writing` durable.
    pub(crate) fn sync_writes(&self, writing: &Writing) -> Result<(), DeviceError> {
        self.sync_since(writing.refusals)
    }

    fn sync_since(&self, refusals: u64) -> Result<(), DeviceError> {
        let _busy = self.busy.begin();
        self.enter(0, 0)?;
        let syncs = Arc::clone(&self.syncs);
        self.condition.writes.run(|| self.call_write(move |file| syncs.sync(file, refusals)))
    }

    /// Runs an operation whose error fails the device, even if the caller has stopped waiting. Lack of space does not.
    fn call_write(
        &self,
        operation: impl FnOnce(&dyn DiskFile) -> Result<(), DiskError> + Send + 'static,
    ) -> Result<(), DeviceError> {
        let service = Arc::clone(&self.service);
        self.call(move |file| operation(file).inspect_err(|error| service.write_failed(error)))
            .map_err(|error| self.write_error(error))
    }

    fn write_error(&self, error: DiskError) -> DeviceError {
        if error.lacks_space() {
            DeviceError::Full { device: self.name.clone() }
        } else {
            self.out_of_service(error)
        }
    }

    /// Runs an operation on the slot file. If the device is isolated, the wait ends when it leaves service.
    fn call<T: Send + 'static>(
        &self,
        operation: impl FnOnce(&dyn DiskFile) -> Result<T, DiskError> + Send + 'static,
    ) -> Result<T, DiskError> {
        if self.is_isolated {
            return self.wait(&self.start(operation)?);
        }
        let _in_flight = self.service.admit()?;
        operation(&*self.file)
    }

    /// Starts an operation on another thread.
    fn start<T: Send + 'static>(
        &self,
        operation: impl FnOnce(&dyn DiskFile) -> T + Send + 'static,
    ) -> Result<Receiver<T>, DiskError> {
        let in_flight = self.service.admit()?;
        let file = Arc::clone(&self.file);
        Ok(self.threads.start(move || {
            let _in_flight = in_flight;
            operation(&*file)
        }))
    }

    fn wait<T>(&self, result: &Receiver<Result<T, DiskError>>) -> Result<T, DiskError> {
        loop {
            match result.recv_timeout(ABANDON_CHECK) {
                Ok(result) => return result,
                Err(RecvTimeoutError::Timeout) if self.is_in_service() => {}
                Err(RecvTimeoutError::Timeout) => return Err(DiskError::Abandoned),
                Err(RecvTimeoutError::Disconnected) => {
                    self.service.fail("an I/O thread has panicked");
                    return Err(DiskError::Abandoned);
                }
            }
        }
    }

    fn enter(&self, at: u64, bytes: usize) -> Result<(), DeviceError> {
        self.enter_as(false, at, bytes)
    }

    /// Waits for the limits before an operation at the offset `at` of the slot file.
    fn enter_as(&self, has_priority: bool, at: u64, bytes: usize) -> Result<(), DeviceError> {
        if !self.is_in_service() {
            return Err(DeviceError::Failed { device: self.name.clone(), source: None });
        }
        self.busy.count(bytes);
        if let Some(speed) = self.limits.arm() {
            let now = self.time.now();
            let end =
                self.arm.lock().expect("lock is not poisoned").serve(speed, now, at, bytes as u64);
            self.time.sleep(end.saturating_sub(now) + self.limits.latency);
        } else if !self.limits.is_unlimited() {
            let mut bucket = self.bucket.lock().expect("lock is not poisoned");
            let take = if has_priority { Bucket::take_priority } else { Bucket::take };
            let wait = take(&mut bucket, &self.limits, self.time.now(), bytes as u64);
            drop(bucket);
            if wait > Duration::ZERO {
                self.time.sleep(wait);
            }
        }
        Ok(())
    }

    fn out_of_service(&self, error: DiskError) -> DeviceError {
        DeviceError::Failed { device: self.name.clone(), source: Some(error) }
    }

    /// Locks the slot allocator.
    pub(super) fn slots(&self) -> MutexGuard<'_, Slots> {
        self.slots.lock().expect("lock is not poisoned")
    }
}
