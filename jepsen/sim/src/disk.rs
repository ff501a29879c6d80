//! Wraps the store's simulated disks to add lost writes, misdirected writes, corruption and ignored syncs.

use std::{
    collections::VecDeque,
    io::{self, IoSlice},
    ops::Range,
    path::PathBuf,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use bytes::Bytes;
use tidewater_chunkserver::store::{
    Backends, Execution, HostTime as _, Identity, OpenError, Store, StoreConfig,
    catalog::SimCatalog,
    device::Tier,
    disk::{Disk, DiskError, DiskFile, DiskOp, Keep, Mode, SimClock, SimDisk},
    journal::Shape,
};
use tidewater_proto::{
    aligned::{ALIGN_BYTES, AlignedBuf},
    ids::ServerId,
    locations::SLOTS_FILE,
    rpc,
};

use crate::{
    CLUSTER,
    random::Random,
    shards::device,
    sick_disks::{PROBATION, Sickness},
};

/// Size in bytes of a server's device.
pub(crate) const CAPACITY_BYTES: u64 = 32 << 20;
/// The directory of the device in the slower tier.
const LOWER_LABEL: &str = "lower";
/// Overlay of a server: small, so that it is destaged often.
const OVERLAY_BYTES: u64 = 256 << 10;
const JOURNAL: Shape = Shape { files: 4, file_bytes: 128 << 10 };
/// The journal of a run with snapshots or erasure coding, whose entries carry entire chunks.
const LARGE_JOURNAL: Shape = Shape { files: 4, file_bytes: 4 << 20 };
/// An overlay in which a chunk's copy and its overwrite can share a round.
const LARGE_OVERLAY_BYTES: u64 = 4 << 20;

/// The sizes of a server's journal and overlay.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Buffers {
    Small,
    LargeJournal,
    Large,
}

/// A fault applied to one write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum WriteFault {
    /// The write is acknowledged but dropped.
    Lose,
    /// The write lands this many blocks past its offset.
    Misdirect(u64),
}

/// Number of recent writes tracked as candidates for corruption.
const REMEMBERED: usize = 8;

/// Location of a write.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Place {
    name: String,
    offset: u64,
    len: usize,
}

#[derive(Debug, Default)]
struct Faults {
    /// Recent writes at non-zero offsets, oldest first.
    written: VecDeque<Place>,
    next_write: Option<WriteFault>,
    sickness: Option<Sickness>,
    /// The writes that a paused disk has accepted, each with its file and offset.
    late: Vec<(Arc<dyn DiskFile>, u64, AlignedBuf)>,
    /// The file system has no space for growth or for filling holes.
    is_host_full: bool,
    /// The file system is full, and even an overwrite needs new space.
    refuses_overwrites: bool,
    /// Syncs are acknowledged and not done.
    lies: bool,
    /// Set on devices. After an error on one, every disk on this clock fails, so the process exits with its data
    /// intact. A server that carried on would abandon the device's replicas, which only planned damage may cause.
    shared_fate: Option<Arc<SimClock>>,
}

/// A simulated directory with fault injection. The simulation is single-threaded, but the store requires
/// thread-safe disks, hence the mutex.
#[derive(Clone, Debug)]
pub(crate) struct FaultyDisk {
    disk: SimDisk,
    faults: Arc<Mutex<Faults>>,
}

#[derive(Debug)]
struct FaultyFile {
    name: String,
    file: Arc<dyn DiskFile>,
    mode: Mode,
    faults: Arc<Mutex<Faults>>,
}

fn lock(faults: &Mutex<Faults>) -> MutexGuard<'_, Faults> {
    faults.lock().unwrap_or_else(PoisonError::into_inner)
}

impl FaultyDisk {
    fn new(disk: SimDisk) -> Self {
        Self { disk, faults: Arc::default() }
    }

    /// Makes an error on this disk fail all disks on `power`.
    fn sharing_fate(self, power: &Arc<SimClock>) -> Self {
        lock(&self.faults).shared_fate = Some(Arc::clone(power));
        self
    }

    fn after_crash(&self, keep: Keep, power: &Arc<SimClock>) -> Self {
        lock(&self.faults).late.clear();
        Self { disk: self.disk.after_crash(keep, power), faults: Arc::clone(&self.faults) }
    }

    /// Applies a fault to the next write.
    pub(crate) fn fault_next_write(&self, harm: WriteFault) {
        lock(&self.faults).next_write = Some(harm);
    }

    /// Sets whether syncs are acknowledged without being performed.
    pub(crate) fn lie(&self, lies: bool) {
        lock(&self.faults).lies = lies;
    }

    /// Makes all later writes and syncs fail with `errno`.
    pub(crate) fn fail(&self, errno: i32) {
        self.disk.fail(errno);
    }

    pub(crate) fn sickness(&self) -> Option<Sickness> {
        lock(&self.faults).sickness
    }

    pub(crate) fn set_sickness(&self, sickness: Option<Sickness>) {
        let mut faults = lock(&self.faults);
        faults.sickness = sickness;
        for (file, offset, data) in faults.late.drain(..) {
            // The write is lost if the power has failed meanwhile.
            file.write_at(offset, &data).ok();
        }
    }

    /// Flips one bit.
    pub(crate) fn flip(&self, name: &str, offset: u64, bit: u8) {
        self.disk.flip(name, offset, bit);
    }

    /// Flips a bit in a recent write, counting `before_last` back from the newest. Returns the write's index
    /// among the tracked writes.
    pub(crate) fn corrupt_write(&self, before_last: usize, bit: u8) -> Option<usize> {
        let (place, corrupted) = {
            let written = &lock(&self.faults).written;
            let place = written.len().checked_sub(1 + before_last)?;
            (place, written[place].clone())
        };
        self.flip(&corrupted.name, corrupted.offset + corrupted.len as u64 / 2, bit);
        Some(place)
    }

    /// Zeroes the tracked writes from index `place` onwards, imitating a recovery that stops at that write.
    pub(crate) fn forget_writes_from(&self, place: usize) {
        let wiped: Vec<Place> = lock(&self.faults).written.drain(place..).collect();
        for Place { name, offset, len } in wiped {
            let zeroes = AlignedBuf::zeroed(len);
            let file = self.disk.open(&name, Mode::Durable);
            file.and_then(|file| file.write_at(offset, &zeroes)).expect("a disk that works");
        }
    }

    /// Names and lengths of the files.
    pub(crate) fn files(&self) -> Vec<(String, u64)> {
        let names = self.disk.list().unwrap_or_default();
        let bytes = |name: &String| {
            self.disk.open(name, Mode::Direct).and_then(|file| file.bytes()).unwrap_or(0)
        };
        names.iter().map(|name| (name.clone(), bytes(name))).collect()
    }
}

impl Disk for FaultyDisk {
    fn create(&self, name: &str, bytes: u64) -> Result<(), DiskError> {
        self.disk.create(name, bytes)
    }

    fn open(&self, name: &str, mode: Mode) -> Result<Arc<dyn DiskFile>, DiskError> {
        // Open without durability, so that the wrapper can perform or skip each sync itself.
        let file = self.disk.open(name, Mode::Direct)?;
        let name = name.to_owned();
        let faults = Arc::clone(&self.faults);
        Ok(Arc::new(FaultyFile { name, file, mode, faults }))
    }

    fn list(&self) -> Result<Vec<String>, DiskError> {
        self.disk.list()
    }

    fn remove(&self, name: &str) -> Result<(), DiskError> {
        self.disk.remove(name)
    }
}

impl FaultyFile {
    fn check_sickness(&self, op: DiskOp) -> Result<(), DiskError> {
        let sickness = &mut lock(&self.faults).sickness;
        match (*sickness, op == DiskOp::Read) {
            (Some(Sickness::FailsReads), true) | (Some(Sickness::FailsWrites), false) => {
                return Err(DiskError::Io {
                    op,
                    path: self.name.clone().into(),
                    source: io::Error::other("sick"),
                });
            }
            (Some(Sickness::Paused), _) => return Err(DiskError::Abandoned),
            (Some(Sickness::HangsReads), true) => *sickness = Some(Sickness::Hung),
            _ => {}
        }
        Ok(())
    }

    fn spread(&self, result: Result<(), DiskError>) -> Result<(), DiskError> {
        if result.is_err()
            && let Some(power) = &lock(&self.faults).shared_fate
        {
            power.crash_at(power.ops());
        }
        result
    }
}

impl DiskFile for FaultyFile {
    fn directory(&self) -> Option<PathBuf> {
        self.file.directory()
    }

    fn read_at(&self, offset: u64, buf: &mut [u8]) -> Result<(), DiskError> {
        self.check_sickness(DiskOp::Read)?;
        self.file.read_at(offset, buf)
    }

    fn write_pieces_at(&self, offset: u64, pieces: &[IoSlice<'_>]) -> Result<(), DiskError> {
        let len: usize = pieces.iter().map(|piece| piece.len()).sum();
        if lock(&self.faults).refuses_overwrites {
            return Err(DiskError::Full { path: self.name.clone().into() });
        }
        let accepted = self.check_sickness(DiskOp::Write);
        if matches!(accepted, Err(DiskError::Abandoned)) {
            let mut data = AlignedBuf::zeroed(len);
            data.copy_from_slice(
                &pieces.iter().map(|piece| &piece[..]).collect::<Vec<_>>().concat(),
            );
            lock(&self.faults).late.push((Arc::clone(&self.file), offset, data));
        }
        accepted?;
        let harm = lock(&self.faults).next_write.take();
        if offset > 0 {
            let mut faults = lock(&self.faults);
            if faults.written.len() >= REMEMBERED {
                faults.written.pop_front();
            }
            faults.written.push_back(Place { name: self.name.clone(), offset, len });
        }
        let there = |blocks: u64| {
            let bytes = self.file.bytes().unwrap_or(0);
            let step = ALIGN_BYTES as u64;
            let places = bytes.saturating_sub(len as u64) / step + 1;
            (offset / step + blocks) % places * step
        };
        match harm {
            Some(WriteFault::Lose) => {}
            Some(WriteFault::Misdirect(blocks)) => {
                self.spread(self.file.write_pieces_at(there(blocks), pieces))?;
            }
            None => self.spread(self.file.write_pieces_at(offset, pieces))?,
        }
        if self.mode == Mode::Durable { self.sync() } else { Ok(()) }
    }

    fn sync(&self) -> Result<(), DiskError> {
        self.check_sickness(DiskOp::Sync)?;
        let lies = lock(&self.faults).lies;
        if lies { Ok(()) } else { self.spread(self.file.sync()) }
    }

    fn bytes(&self) -> Result<u64, DiskError> {
        self.file.bytes()
    }

    fn grow(&self, bytes: u64) -> Result<(), DiskError> {
        self.reserve(0..bytes)?;
        self.spread(self.file.grow(bytes))
    }

    fn reserve(&self, _: Range<u64>) -> Result<(), DiskError> {
        if lock(&self.faults).is_host_full {
            Err(DiskError::Full { path: self.name.clone().into() })
        } else {
            Ok(())
        }
    }

    fn free_bytes(&self) -> Option<u64> {
        lock(&self.faults).is_host_full.then_some(0)
    }

    /// The worst case for a start on a full file system: every free slot is a hole.
    fn is_sparse(&self) -> bool {
        lock(&self.faults).is_host_full
    }
}

/// A server's persistent state.
#[derive(Debug)]
pub(crate) struct Disks {
    power: Arc<SimClock>,
    /// Number of the disk operation during which the power fails.
    power_goes_at: Option<u64>,
    /// Disk that holds the journal.
    pub(crate) journal: FaultyDisk,
    /// Disk that holds the chunk slots.
    pub(crate) device: FaultyDisk,
    /// Disk of the slower tier.
    pub(crate) lower: FaultyDisk,
    catalog: Arc<SimCatalog>,
    /// Incremented each time the server's disks are replaced.
    generation: u8,
}

impl Disks {
    /// Creates empty disks.
    pub(crate) fn new(generation: u8) -> Self {
        let power = SimClock::new(1);
        Self {
            journal: FaultyDisk::new(SimDisk::new(&power, "journal")),
            device: FaultyDisk::new(SimDisk::new(&power, "device")).sharing_fate(&power),
            lower: FaultyDisk::new(SimDisk::new(&power, LOWER_LABEL)).sharing_fate(&power),
            catalog: Arc::new(SimCatalog::new(&power)),
            power,
            power_goes_at: None,
            generation,
        }
    }

    /// Returns empty replacement disks.
    #[must_use]
    pub(crate) fn replaced(&self) -> Self {
        Self::new(self.generation.wrapping_add(1))
    }

    /// Returns the disks as a restart would find them after a crash.
    #[must_use]
    pub(crate) fn after_crash(&self, keep: Keep, random: &mut Random) -> Self {
        let power = SimClock::new(random.bits());
        Self {
            journal: self.journal.after_crash(keep, &power),
            device: self.device.after_crash(keep, &power).sharing_fate(&power),
            lower: self.lower.after_crash(keep, &power).sharing_fate(&power),
            catalog: Arc::new(self.catalog.after_crash(keep, &power)),
            power,
            power_goes_at: None,
            generation: self.generation,
        }
    }

    /// Schedules a power failure `operations` disk operations from now.
    pub(crate) fn lose_power_in(&mut self, operations: u64) {
        let at = self.power.ops() + operations.max(1);
        self.power_goes_at = Some(at);
        self.power.crash_at(at);
    }

    /// Fills or frees the devices' file systems. The journal is preallocated.
    pub(crate) fn set_host_full(&self, is_full: bool) {
        for disk in [&self.device, &self.lower] {
            lock(&disk.faults).is_host_full = is_full;
        }
    }

    /// Fills copy-on-write file systems under the journal and the devices. The catalog keeps its space.
    pub(crate) fn fill_copy_on_write(&self) {
        for disk in [&self.journal, &self.device, &self.lower] {
            let mut faults = lock(&disk.faults);
            faults.is_host_full = true;
            faults.refuses_overwrites = true;
        }
    }

    pub(crate) fn refuse_overwrites(&self) -> bool {
        lock(&self.journal.faults).refuses_overwrites
    }

    pub(crate) fn free_space(&self) {
        for disk in [&self.journal, &self.device, &self.lower] {
            let mut faults = lock(&disk.faults);
            faults.is_host_full = false;
            faults.refuses_overwrites = false;
        }
    }

    /// Whether the power has gone.
    pub(crate) fn are_off(&self) -> bool {
        self.power_goes_at.is_some_and(|at| self.power.ops() >= at)
    }

    /// Schedules a single I/O error `operations` disk operations from now.
    pub(crate) fn fail_in(&self, operations: u64, errno: i32) {
        self.power.fail_at(self.power.ops() + operations.max(1), errno);
    }

    /// Cancels scheduled faults that have not fired yet.
    pub(crate) fn cancel_faults(&mut self) {
        if !self.are_off() {
            self.power_goes_at = None;
            self.power.crash_at(u64::MAX);
            self.power.fail_at(u64::MAX, 0);
        }
    }

    /// Advances the store's clock to `now`. Otherwise that clock moves only while the store sleeps.
    pub(crate) fn advance_clock(&self, now: Duration) {
        self.power.sleep(now.saturating_sub(self.power.now()));
    }

    /// Reads a slot file on behalf of a client.
    pub(crate) fn read_slots(
        &self,
        name: &rpc::SlotFileName,
        offset: u64,
        len: usize,
    ) -> io::Result<Bytes> {
        let disk = if name.directory == LOWER_LABEL { &self.lower } else { &self.device };
        let file = disk.open(SLOTS_FILE, Mode::Direct).map_err(io::Error::other)?;
        let mut data = AlignedBuf::zeroed(len);
        file.read_at(offset, &mut data).map_err(io::Error::other)?;
        Ok(data.freeze())
    }

    /// Opens the store on these disks.
    ///
    /// # Errors
    ///
    /// [`OpenError`].
    pub(crate) fn open(&self, server: ServerId, buffers: Buffers) -> Result<Arc<Store>, OpenError> {
        let mut config = StoreConfig::new("simulated", 1);
        config.overlay_bytes =
            if buffers == Buffers::Large { LARGE_OVERLAY_BYTES } else { OVERLAY_BYTES };
        config.probation = Some(PROBATION);
        config.devices.push(device("d1", Tier::Nvme, CAPACITY_BYTES));
        config.devices.push(device("d2", Tier::Ssd, CAPACITY_BYTES));
        let backends = Backends {
            journal: Arc::new(self.journal.clone()),
            devices: vec![Arc::new(self.device.clone()), Arc::new(self.lower.clone())],
            catalog: self.catalog.clone(),
            crew: Execution::Inline,
            time: self.power.clone(),
            new_store: [self.generation ^ (server.0 as u8).rotate_left(4); 16],
            shape: if buffers == Buffers::Small { JOURNAL } else { LARGE_JOURNAL },
        };
        Store::open_on(config, &Identity { cluster: CLUSTER.to_owned(), server }, backends)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A disk with one file of four pages, the first of which is written with ones.
    fn disk() -> Result<(FaultyDisk, Arc<dyn DiskFile>), DiskError> {
        let disk = FaultyDisk::new(SimDisk::new(&SimClock::new(1), "disk"));
        disk.create("a", 16_384)?;
        let file = disk.open("a", Mode::Durable)?;
        file.write_at(0, &page(1))?;
        Ok((disk, file))
    }

    fn page(byte: u8) -> AlignedBuf {
        let mut page = AlignedBuf::zeroed(4_096);
        page.fill(byte);
        page
    }

    /// First byte of each page.
    fn found(disk: &FaultyDisk) -> Result<Vec<u8>, DiskError> {
        let mut all = AlignedBuf::zeroed(16_384);
        disk.open("a", Mode::Direct)?.read_at(0, &mut all)?;
        Ok(all.chunks(4_096).map(|page| page[0]).collect())
    }

    #[test]
    fn a_write_is_lost_or_misdirected_once_and_the_next_one_is_not() -> Result<(), DiskError> {
        let (disk, file) = disk()?;
        disk.fault_next_write(WriteFault::Lose);
        file.write_at(0, &page(2))?;
        assert_eq!(found(&disk)?, [1, 0, 0, 0]);
        disk.fault_next_write(WriteFault::Misdirect(2));
        file.write_at(4_096, &page(3))?;
        assert_eq!(found(&disk)?, [1, 0, 0, 3]);
        file.write_at(4_096, &page(4))?;
        assert_eq!(found(&disk)?, [1, 4, 0, 3]);
        Ok(())
    }

    #[test]
    fn an_earlier_write_can_be_corrupted_and_later_ones_wiped() -> Result<(), DiskError> {
        let (disk, file) = disk()?;
        for number in 1..4 {
            file.write_at(u64::from(number) * 4_096, &page(number))?;
        }
        assert_eq!(disk.corrupt_write(1, 0), Some(1));
        let mut all = AlignedBuf::zeroed(16_384);
        disk.open("a", Mode::Direct)?.read_at(0, &mut all)?;
        assert_eq!(all.iter().filter(|byte| **byte == 2).count(), 4_095, "one byte of the second");
        disk.forget_writes_from(1);
        assert_eq!(found(&disk)?, [1, 1, 0, 0]);
        assert_eq!(disk.corrupt_write(1, 0), None, "only one is remembered now");
        Ok(())
    }

    #[test]
    fn a_disk_that_ignores_syncs_loses_acknowledged_writes_on_power_loss() -> Result<(), DiskError>
    {
        let (disk, file) = disk()?;
        disk.lie(true);
        file.write_at(4_096, &page(2))?;
        file.sync()?;
        assert_eq!(found(&disk)?, [1, 2, 0, 0], "while the power lasts");
        let after = disk.after_crash(Keep::None, &SimClock::new(1));
        assert_eq!(found(&after)?, [1, 0, 0, 0]);
        Ok(())
    }

    #[test]
    fn power_fails_at_the_chosen_operation_and_new_disks_form_a_new_store() {
        let mut disks = Disks::new(1);
        disks.lose_power_in(3);
        assert!(disks.open(ServerId(1), Buffers::Small).is_err() && disks.are_off());
        let next = disks.after_crash(Keep::All, &mut Random::new(1));
        let opened = next.open(ServerId(1), Buffers::Small).expect("opens");
        drop(opened);
        assert!(next.open(ServerId(2), Buffers::Small).is_err(), "of another server");
        assert!(next.replaced().open(ServerId(2), Buffers::Small).is_ok());
    }
}
