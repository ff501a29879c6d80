use std::{sync::Barrier, thread, time::Instant};

use tidewater_proto::ids::{SessionId, VolumeId};

use super::{slot_file::header, *};
use crate::{
    sharing::Applicant,
    store::{
        RealTime,
        disk::{RealDisk, SimClock, SimDisk},
    },
};

const READER: Applicant =
    Applicant { volume: VolumeId(1), session: SessionId(1), weight: 100, accepts_share: None };
const PIECE: usize = 64 << 10;
const MIB: u64 = 1 << 20;
/// The burst allowance of an idle device, plus rounding.
const SAVED: Duration = Duration::from_millis(51);

fn device(limits: Limits) -> Device {
    open(&SimClock::new(1), Tier::Hdd, limits)
}

fn open(clock: &Arc<SimClock>, tier: Tier, limits: Limits) -> Device {
    open_on(&SimDisk::new(clock, "d"), tier, limits)
}

fn open_on(disk: &dyn Disk, tier: Tier, limits: Limits) -> Device {
    let used = BTreeSet::new();
    let time: Arc<dyn HostTime> = Arc::new(RealTime::default());
    let spec = DeviceSpec {
        name: "d",
        tier,
        id: 1,
        store: [1; 16],
        capacity_bytes: 8 * CHUNK_BYTES,
        limits,
        used: &used,
        time: &time,
        execution: Execution::Inline,
        has_stand_in: false,
    };
    Device::open(disk, &spec).expect("opens")
}

#[test]
fn a_corrupt_header_is_rewritten_and_that_of_another_device_refused() {
    let disk = SimDisk::new(&SimClock::new(1), "d");
    let device = open_on(&disk, Tier::Hdd, Limits::default());
    assert!(SlotFile::open(&disk, "d", 2, [1; 16]).is_err(), "another device");
    assert!(SlotFile::open(&disk, "d", 1, [2; 16]).is_err(), "another store");
    drop(device);
    for at in [0, 9, 25, 39] {
        disk.flip(SLOTS_FILE, at, 5);
        assert!(SlotFile::open(&disk, "d", 1, [1; 16]).is_ok(), "byte {at}");
        drop(open_on(&disk, Tier::Hdd, Limits::default()));
        let mut found = AlignedBuf::zeroed(ALIGN_BYTES);
        let file = disk.open(SLOTS_FILE, Mode::Direct).expect("there");
        file.read_at(0, &mut found).expect("readable");
        assert_eq!(found[..40], header([1; 16], 1), "byte {at}");
    }
}

/// Records the size of each group of concurrent writes.
#[derive(Debug)]
struct Recording(Arc<dyn DiskFile>, Mutex<Vec<usize>>);

impl DiskFile for Recording {
    fn read_at(&self, offset: u64, buf: &mut [u8]) -> Result<(), DiskError> {
        self.0.read_at(offset, buf)
    }

    fn write_pieces_at(&self, offset: u64, pieces: &[IoSlice<'_>]) -> Result<(), DiskError> {
        self.write_all_at(&[(offset, pieces.to_vec())])
    }

    fn write_all_at(&self, parts: &[Part<'_>]) -> Result<(), DiskError> {
        let bytes = parts.iter().flat_map(|(_, pieces)| pieces).map(|piece| piece.len()).sum();
        self.1.lock().expect("not poisoned").push(bytes);
        self.0.write_all_at(parts)
    }

    fn sync(&self) -> Result<(), DiskError> {
        self.0.sync()
    }

    fn bytes(&self) -> Result<u64, DiskError> {
        self.0.bytes()
    }

    fn grow(&self, bytes: u64) -> Result<(), DiskError> {
        self.0.grow(bytes)
    }

    fn direct(&self) -> Option<std::os::fd::BorrowedFd<'_>> {
        self.0.direct()
    }
}

#[test]
fn a_small_read_splits_the_next_writes_on_flash_only() {
    for (tier, after_read) in [(Tier::Nvme, vec![256 << 10; 8]), (Tier::Hdd, vec![2 << 20])] {
        let directory = tempfile::tempdir().expect("a directory");
        let disk = RealDisk::open(directory.path()).expect("opens");
        let mut device = open_on(&disk, tier, Limits::default());
        let file = Arc::new(Recording(Arc::clone(&device.file), Mutex::default()));
        device.file = file.clone();
        let slots = [0; 2].map(|_| device.allocate().expect("room"));
        let write_both = |seed: usize| {
            let mut data = AlignedBuf::zeroed(2 * MIB as usize);
            data.iter_mut().enumerate().for_each(|(at, b)| *b = ((at + seed) % 251) as u8);
            let mut second = data.freeze();
            let chunks = [[second.split_to(MIB as usize)], [second]];
            device.write(&[(slots[0], 0, &chunks[0]), (slots[1], 0, &chunks[1])]).expect("fits");
            for (slot, [chunk]) in slots.into_iter().zip(chunks) {
                let mut back = AlignedBuf::zeroed(MIB as usize);
                device.read(slot, 0, &mut back).expect("read");
                assert!(back[..] == chunk[..]);
            }
            std::mem::take(&mut *file.1.lock().expect("not poisoned"))
        };
        assert_eq!(write_both(1), [2 << 20]);
        device.note_client_read(ALIGN_BYTES);
        assert_eq!(write_both(2), after_read, "{tier:?}");
    }
}

/// A file in which punching a hole takes 30 ms of simulated time per slot.
#[derive(Debug)]
struct Fragmented(Arc<SimClock>);

impl DiskFile for Fragmented {
    fn read_at(&self, _: u64, _: &mut [u8]) -> Result<(), DiskError> {
        unreachable!()
    }

    fn write_pieces_at(&self, _: u64, _: &[IoSlice<'_>]) -> Result<(), DiskError> {
        unreachable!()
    }

    fn sync(&self) -> Result<(), DiskError> {
        unreachable!()
    }

    fn bytes(&self) -> Result<u64, DiskError> {
        unreachable!()
    }

    fn grow(&self, _: u64) -> Result<(), DiskError> {
        unreachable!()
    }

    fn punch(&self, range: std::ops::Range<u64>) -> Result<(), DiskError> {
        self.0.sleep(Duration::from_millis(30 * (range.end - range.start) / MIB));
        Ok(())
    }
}

#[test]
fn reclaiming_fragmented_slots_blocks_the_file_only_briefly() {
    for has_restarted in [false, true] {
        let clock = SimClock::new(1);
        let mut device = device(Limits::default());
        (device.file, device.time) = (Arc::new(Fragmented(clock.clone())), clock.clone());
        *device.slots() = Slots::new(2_048 * MIB, 2_048, &BTreeSet::new());
        if has_restarted {
            device.slots().retire_all();
        }
        let blocked_by = |step| {
            let before = clock.now();
            device.reclaim(step);
            let blocked = clock.now().saturating_sub(before);
            assert!(blocked <= Duration::from_millis(250), "{step:?} took {blocked:?}");
            clock.sleep(Duration::from_millis(200));
            blocked
        };
        let mut blocked: Duration = (0..120).map(|_| blocked_by(Reclaim::BUSY)).sum();
        let share = blocked.div_duration_f64(clock.now());
        assert!((0.05..=0.1).contains(&share), "clients were blocked for {share} of the time");
        while device.can_reclaim(Reclaim::IDLE) {
            blocked += blocked_by(Reclaim::IDLE);
        }
        let returned = if has_restarted { 2_048 } else { 2_048 - 64 };
        assert_eq!(blocked, Duration::from_millis(30 * returned));
    }
}

fn write(device: &Device, slot: u32, at: usize) {
    let mut piece = AlignedBuf::zeroed(PIECE);
    piece.fill(7);
    let piece = piece.freeze();
    let parts: &[(u32, u64, &[Bytes])] = &[(slot, at as u64, &[piece])];
    device.write(parts).expect("written");
}

fn read(device: &Device, slot: u32) {
    let mut back = AlignedBuf::zeroed(PIECE);
    device.read(slot, 0, &mut back).expect("read");
    assert!(back.iter().all(|byte| *byte == 7));
}

/// Times `operations` reads, writes and syncs, each kind on its own thread.
fn took(limits: Limits, operations: usize) -> Duration {
    let device = device(limits);
    let [slot, other] = [0; 2].map(|_| device.allocate().expect("room"));
    write(&device, other, 0);
    let begun = Instant::now();
    thread::scope(|scope| {
        scope.spawn(|| (0..operations).for_each(|_| read(&device, other)));
        scope.spawn(|| (0..operations).for_each(|n| write(&device, slot, n % 16 * PIECE)));
        scope.spawn(|| (0..operations).for_each(|_| device.sync().expect("durable")));
    });
    begun.elapsed()
}

/// Wraps a disk or file so that `grow` waits at a barrier before and after growing.
#[derive(Clone, Debug)]
struct Watched<T>(T, Arc<Barrier>);

impl Disk for Watched<SimDisk> {
    fn create(&self, name: &str, bytes: u64) -> Result<(), DiskError> {
        self.0.create(name, bytes)
    }

    fn open(&self, name: &str, mode: Mode) -> Result<Arc<dyn DiskFile>, DiskError> {
        Ok(Arc::new(Watched(self.0.open(name, mode)?, Arc::clone(&self.1))))
    }

    fn list(&self) -> Result<Vec<String>, DiskError> {
        self.0.list()
    }

    fn remove(&self, name: &str) -> Result<(), DiskError> {
        self.0.remove(name)
    }
}

impl DiskFile for Watched<Arc<dyn DiskFile>> {
    fn read_at(&self, offset: u64, buf: &mut [u8]) -> Result<(), DiskError> {
        self.0.read_at(offset, buf)
    }

    fn write_pieces_at(&self, offset: u64, data: &[IoSlice<'_>]) -> Result<(), DiskError> {
        self.0.write_pieces_at(offset, data)
    }

    fn sync(&self) -> Result<(), DiskError> {
        self.0.sync()
    }

    fn bytes(&self) -> Result<u64, DiskError> {
        self.0.bytes()
    }

    fn grow(&self, bytes: u64) -> Result<(), DiskError> {
        self.1.wait();
        let grown = self.0.grow(bytes);
        self.1.wait();
        grown
    }
}

#[test]
fn file_growth_blocks_only_the_allocation_that_needs_it() {
    let barrier = Arc::new(Barrier::new(2));
    let disk = Watched(SimDisk::new(&SimClock::new(1), "d"), Arc::clone(&barrier));
    let device = open_on(&disk, Tier::Nvme, Limits::default());
    thread::scope(|scope| {
        let grower = scope.spawn(|| device.allocate().expect("room"));
        barrier.wait();
        // The grower is blocked until the second wait, so a call that waited for it would deadlock.
        assert_eq!(device.room(), (8, 8));
        assert_eq!(device.try_allocate(), None);
        barrier.wait();
        assert_eq!(grower.join().expect("no panic"), 0);
    });
    assert_eq!((device.try_allocate(), device.room()), (Some(1), (6, 8)));
}

#[test]
fn background_io_is_split_only_on_fast_unlimited_devices() {
    let limited = Limits { iops: Some(1_000), ..Limits::default() };
    let cases = [
        (Tier::Nvme, Limits::default(), (CHUNK_BYTES as usize / PIECE_BYTES) as u64),
        (Tier::Nvme, limited, 1),
        (Tier::Hdd, Limits::default(), 1),
    ];
    for (tier, limits, writes) in cases {
        let clock = SimClock::new(1);
        let device = open(&clock, tier, limits);
        let slot = device.allocate().expect("room");
        let mut chunk = AlignedBuf::zeroed(CHUNK_BYTES as usize);
        chunk.chunks_mut(PIECE).zip(1..).for_each(|(piece, n)| piece.fill(n));
        let chunk = chunk.freeze();
        let before = clock.ops();
        device.write_background(slot, 0, std::slice::from_ref(&chunk)).expect("written");
        assert_eq!(clock.ops() - before, writes, "{tier:?}, {limits:?}");
        let mut back = AlignedBuf::zeroed(CHUNK_BYTES as usize);
        device.read_background(slot, 0, &mut back).expect("read");
        assert!(back[..] == chunk[..], "{tier:?}");
    }
}

// These tests assert only lower bounds on time, so a slow machine cannot fail them.

#[test]
fn reads_writes_and_syncs_share_the_iops_limit() {
    let limits = Limits { iops: Some(200), ..Limits::default() };
    let took = took(limits, 20);
    let least = Duration::from_millis(3 * 20 * 1_000 / 200).saturating_sub(SAVED);
    assert!(took >= least, "60 operations at 200 a second took {took:?}, less than {least:?}");
}

#[test]
fn reads_and_writes_share_the_bandwidth_limit() {
    let limits = Limits { bytes_per_second: Some(8 * MIB), ..Limits::default() };
    let took = took(limits, 20);
    let bytes = 2 * 20 * PIECE as u64;
    let least = Duration::from_millis(bytes * 1_000 / (8 * MIB)).saturating_sub(SAVED);
    assert!(took >= least, "{bytes} bytes at 8 MiB/s took {took:?}, less than {least:?}");
}

#[test]
fn every_operation_takes_the_added_latency() {
    let latency = Duration::from_millis(10);
    let took = took(Limits { latency, ..Limits::default() }, 20);
    assert!(took >= 20 * latency, "20 operations one after the other took {took:?}");
}

#[test]
fn operations_of_different_threads_share_one_emulated_disk_arm() {
    let seek = Duration::from_millis(5);
    let device = device(Limits { seek, ..Limits::default() });
    let begun = Instant::now();
    thread::scope(|scope| {
        for _ in 0..8 {
            scope.spawn(|| device.time_read());
        }
    });
    assert!(begun.elapsed() >= 8 * seek, "8 parallel reads took {:?}", begun.elapsed());
}

#[test]
fn no_read_bypasses_the_device_limits() {
    let limits = [
        Limits { iops: Some(1), ..Limits::default() },
        Limits { bytes_per_second: Some(1), ..Limits::default() },
        Limits { latency: Duration::from_millis(1), ..Limits::default() },
        Limits { seek: Duration::from_millis(1), ..Limits::default() },
    ];
    for limits in limits {
        let device = device(limits);
        assert!(!device.is_unlimited() && device.direct().is_none(), "{limits:?}");
    }
    assert!(device(Limits::default()).is_unlimited());
}

#[test]
fn only_unlimited_flash_in_service_is_read_directly() {
    let open = |tier, limits| open(&SimClock::new(1), tier, limits);
    let delayed = Limits { latency: Duration::from_millis(1), ..Limits::default() };
    assert!(open(Tier::Hdd, Limits::default()).lease(READER, None).is_none());
    assert!(open(Tier::Nvme, delayed).lease(READER, None).is_none());
    let flash = open(Tier::Ssd, Limits::default());
    assert!(flash.lease(READER, None).is_some());
    flash.service.pause("the test pauses it");
    assert!(flash.lease(READER, None).is_none());
}

#[test]
fn a_full_device_waits_for_the_lease_on_its_last_slot_and_then_grants_no_more() {
    let releases: [fn(&Device); 2] =
        [|device| device.release(3), |device| device.slots().keep(Default::default(), 3, 0)];
    for release in releases {
        let clock = SimClock::new(1);
        let mut device = open(&clock, Tier::Ssd, Limits::default());
        device.time = clock;
        while device.allocate().is_ok() {}
        let leased_until = device.time.now() + tidewater_proto::locations::LEASE;
        device.lease(READER, None).unwrap();
        release(&device);
        assert_eq!(device.room().0, 1, "the slot counts as free");
        assert_eq!(device.try_allocate(), None, "INV-LOCATION");
        assert_eq!(device.allocate().unwrap(), 3);
        assert!(device.time.now() >= leased_until, "INV-LOCATION");
        assert!(device.lease(READER, None).is_none());
    }
}

#[test]
fn a_restarted_device_allocates_no_slot_for_the_length_of_a_lease() {
    let clock = SimClock::new(1);
    let mut device = open(&clock, Tier::Ssd, Limits::default());
    device.time = clock;
    let leased_until = device.time.now() + tidewater_proto::locations::LEASE;
    device.assume_lease();
    assert_eq!(device.try_allocate(), None, "INV-LOCATION");
    device.allocate().unwrap();
    assert!(device.time.now() >= leased_until, "INV-LOCATION");
    assert!(device.try_allocate().is_some());
}
