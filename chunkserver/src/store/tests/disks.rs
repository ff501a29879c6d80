//! Several devices in one tier, and disks that are slow.

use std::{
    collections::BTreeSet,
    io::IoSlice,
    sync::{Arc, Condvar, Mutex, mpsc},
    thread,
    time::Duration,
};

use tidewater_proto::{
    aligned::AlignedBuf,
    entry::{Change, Entry, Payload},
    geometry::{CHUNK_BYTES, Extent},
    ids::{Epoch, ReplicaId, Sequence, Token},
    peer::Past,
};

use super::{
    driver::{Driver, Op, World, read, segment},
    real::{durable, entry, wait},
};
use crate::store::{
    Backends, Completion, DeviceConfig, Execution, Freeze, HostTime, Record, ShardStore, Store,
    StoreConfig, Tier, Watchdog,
    destage::{Job, Put},
    disk::{Disk, DiskError, DiskFile, Mode, SimDisk},
    journal::Shape,
};

const ONE: ReplicaId = ReplicaId(1);
const DEADLINE: Duration = Duration::from_secs(20);

/// A server whose devices can change between starts.
struct Server {
    world: World,
    devices: Vec<(Tier, u64, SimDisk)>,
}

impl Server {
    fn new(tiers: &[Tier], slots: u64) -> Self {
        let mut server = Self { world: World::new(), devices: Vec::new() };
        for &tier in tiers {
            server.add(tier, slots);
        }
        server
    }

    fn add(&mut self, tier: Tier, slots: u64) {
        let disk = SimDisk::new(&self.world.clock, &format!("d{}", self.devices.len()));
        self.devices.push((tier, slots, disk));
    }

    fn open_with(&self, change: impl FnOnce(&mut StoreConfig, &mut Backends)) -> ShardStore {
        let (mut config, mut backends) = self.world.backends();
        let template = config.devices.remove(0);
        backends.devices.clear();
        for (index, (tier, slots, disk)) in self.devices.iter().enumerate() {
            let name = format!("d{index}");
            let tier = *tier;
            let capacity_bytes = slots * CHUNK_BYTES;
            config.devices.push(DeviceConfig { name, tier, capacity_bytes, ..template.clone() });
            backends.devices.push(Arc::new(disk.clone()));
        }
        change(&mut config, &mut backends);
        let store = Store::open_on(config, &World::identity(), backends).expect("opens");
        ShardStore::open(&store, 0).expect("opens").0
    }

    fn open(&self) -> ShardStore {
        self.open_with(|_, _| ())
    }

    /// Opens the store, and stores both chunks of each of `replicas`.
    fn filled(&self, replicas: u64) -> Driver {
        let mut driver = Driver::new(self.open());
        assert!(driver.create(replicas));
        for replica in 1..=replicas {
            // This range crosses the border between the chunks.
            let write = Op::Write { replica, sector: 56, sectors: 16, byte: replica as u8 };
            for op in [write, Op::Poll, Op::Commit { replica, lag: 0 }, Op::Freeze, Op::Poll] {
                driver.step(&op);
            }
            assert_eq!(driver.store.contents.chunk_devices(ReplicaId(replica), 0).count(), 2);
        }
        driver
    }
}

fn used(store: &ShardStore) -> Vec<u32> {
    store.contents.devices().iter().map(|device| device.room().1 - device.room().0).collect()
}

/// The number of replicas that have chunks on more than one device.
fn scattered(driver: &Driver) -> usize {
    let devices =
        |id: ReplicaId| driver.store.contents.chunk_devices(id, 0).map(|(_, device)| device);
    driver.known.keys().filter(|&&id| devices(id).collect::<BTreeSet<_>>().len() > 1).count()
}

fn move_chunk(driver: &mut Driver, replica: ReplicaId, chunk: u32, to: Tier) {
    assert!(driver.start_move(replica, chunk, to, 7));
    driver.poll();
    assert_eq!(driver.store.moves.take_moved(), [(7, true)]);
}

/// Reviews every replica and moves its strays, as the shard does. Returns the number of moves.
fn regroup(driver: &mut Driver) -> usize {
    let mut last = None;
    let mut moves = 0;
    while let Some(review) = driver.store.contents.review_after(last) {
        last = Some(review.replica);
        for chunk in review.strays {
            if let Some(device) = driver.store.contents.movable_stray(review.replica, chunk) {
                let tier = device.tier();
                move_chunk(driver, review.replica, chunk, tier);
                moves += 1;
            }
        }
    }
    moves
}

fn assert_intact(driver: &mut Driver) {
    for id in driver.known.keys().copied().collect::<Vec<_>>() {
        assert!(Some(&driver.read_hot(id)) == driver.known[&id].contents.last(), "{id}");
    }
}

#[test]
fn replicas_keep_to_one_device_per_tier_and_a_failure_costs_only_its_share() {
    let server = Server::new(&[[Tier::Nvme; 4], [Tier::Hdd; 4]].concat(), 32);
    let mut driver = server.filled(8);
    assert_eq!((used(&driver.store), scattered(&driver)), (vec![4, 4, 4, 4, 0, 0, 0, 0], 0));
    for (replica, chunk) in (1..=8).flat_map(|replica| [(replica, 0), (replica, 1)]) {
        move_chunk(&mut driver, ReplicaId(replica), chunk, Tier::Hdd);
    }
    assert_eq!((used(&driver.store), scattered(&driver)), (vec![0, 0, 0, 0, 4, 4, 4, 4], 0));
    assert_eq!(regroup(&mut driver), 0);
    assert_intact(&mut driver);

    driver.store.contents.devices()[5].service.fail("test");
    let mut out = Vec::new();
    driver.store.poll(&mut out);
    assert_eq!(out.iter().filter(|done| matches!(done, Completion::Lost { .. })).count(), 2);
}

#[test]
fn a_replica_spills_only_from_a_full_device_and_returns_when_it_has_room() {
    let server = Server::new(&[Tier::Nvme; 2], 16);
    let mut driver = Driver::new(server.open());
    assert!(driver.create(1));
    let store = Arc::clone(&driver.store.contents.store);
    let home = store.home(ONE, Tier::Nvme).expect("a home");
    let taken: Vec<_> = (0..15).map(|_| home.allocate().expect("room")).collect();
    let write = Op::Write { replica: 1, sector: 56, sectors: 16, byte: 1 };
    for op in [write, Op::Poll, Op::Commit { replica: 1, lag: 0 }, Op::Freeze, Op::Poll] {
        driver.step(&op);
    }
    assert_eq!(used(&driver.store), [16, 1]);
    assert_eq!(regroup(&mut driver), 0, "the home is full");
    for slot in taken {
        home.release(slot);
    }
    assert_eq!((regroup(&mut driver), used(&driver.store)), (1, vec![2, 0]));
    assert_intact(&mut driver);
}

#[test]
fn an_added_device_takes_its_share() {
    let mut server = Server::new(&[Tier::Ssd; 2], 32);
    let mut driver = server.filled(12);
    server.add(Tier::Ssd, 32);
    driver.store = server.open();
    assert_eq!(used(&driver.store), [12, 12, 0]);
    assert_eq!([regroup(&mut driver), regroup(&mut driver)], [8, 0]);
    assert_eq!((used(&driver.store), scattered(&driver)), (vec![8, 8, 8], 0));
    assert_intact(&mut driver);
}

#[test]
fn a_scattered_directory_is_regrouped() {
    // Separate tiers let the test put each replica's chunks on two devices.
    let mut server = Server::new(&Tier::ALL, 32);
    let mut driver = server.filled(9);
    for replica in 1..=9 {
        move_chunk(&mut driver, ReplicaId(replica), 1, Tier::ALL[1 + replica as usize % 2]);
    }
    server.devices.iter_mut().for_each(|(tier, ..)| *tier = Tier::Hdd);
    driver.store = server.open();
    assert_eq!(scattered(&driver), 9);
    assert!((0..4).any(|_| regroup(&mut driver) == 0));
    assert_eq!((used(&driver.store), scattered(&driver)), (vec![6, 6, 6], 0));
    assert_intact(&mut driver);
}

#[test]
fn a_hard_disk_admits_writes_by_its_time_rather_than_their_size() {
    let admitted = |tier, stride: u64| {
        let server = Server::new(&[tier], 1_024);
        let mut store = server.open_with(|config, _| {
            config.overlay_bytes = 64 << 20;
            config.devices[0].limits.iops = Some(100);
        });
        let is_full = |&number: &u64| {
            let replica = ReplicaId(number * stride / CHUNK_BYTES);
            let at = number * stride % CHUNK_BYTES;
            store.create(replica, segment(replica)).expect("created");
            store.apply(replica, &entry(number + 1, at, 512));
            !store.backpressure().room()
        };
        (0..300).find(is_full).map(|number| number + 1)
    };
    assert_eq!(admitted(Tier::Hdd, CHUNK_BYTES), Some(200), "two seconds of seeks");
    assert_eq!([admitted(Tier::Hdd, 512), admitted(Tier::Nvme, CHUNK_BYTES)], [None, None]);
}

fn record(replica: ReplicaId, entry: Entry<Payload>) -> Record {
    let segment = segment(replica);
    let commit = Sequence(0);
    Record::Entry { replica, segment, entry, commit, slot: None, block: 0 }
}

/// The journal takes whole chunks.
const LARGE_JOURNAL: Shape = Shape { files: 4, file_bytes: 8 << 20 };

/// Applies one entry of each replica, and starts a destage round.
fn apply_and_freeze(store: &mut ShardStore, entries: &[(ReplicaId, Entry<Payload>)]) {
    let mut points = Vec::new();
    for (replica, entry) in entries {
        store.apply(*replica, entry);
        let replica = *replica;
        let at = entry.position;
        points.push(Freeze { replica, at, applied: Past::default(), committed: at.sequence });
    }
    store.freeze(points);
}

/// Diverting the first payload to the journal makes room in the batch for another slot's.
#[test]
fn a_device_that_fails_under_a_batch_leaves_no_slot_of_another_unwritten() {
    let server = Server::new(&[Tier::Nvme; 2], 128);
    let mut store = server.open_with(|_, backends| backends.shape = LARGE_JOURNAL);
    let entries: Vec<_> = (1..=9).map(|id| (ReplicaId(id), entry(1, 0, CHUNK_BYTES))).collect();
    for (replica, entry) in &entries {
        store.contents.devices()[0].set_draining(*replica != ONE);
        store.contents.devices()[1].set_draining(*replica == ONE);
        store.create(*replica, segment(*replica)).expect("created");
        store.append(record(*replica, entry.clone()));
    }
    assert_eq!(used(&store), [1, 8]);
    server.devices[0].2.fail(5);
    store.poll(&mut Vec::new());
    apply_and_freeze(&mut store, &entries);
    store.poll(&mut Vec::new());
    for (replica, _) in entries {
        assert_eq!(read(&mut store, replica, 0, 4096), [1; 4096], "{replica}");
    }
}

/// A disk or a file whose next write waits until the sender of `gate` is dropped.
#[derive(Debug)]
struct Hanging<T: ?Sized> {
    inner: Arc<T>,
    gate: Arc<Mutex<Option<mpsc::Receiver<()>>>>,
}

impl Disk for Hanging<dyn Disk> {
    fn create(&self, name: &str, bytes: u64) -> Result<(), DiskError> {
        self.inner.create(name, bytes)
    }

    fn open(&self, name: &str, mode: Mode) -> Result<Arc<dyn DiskFile>, DiskError> {
        Ok(Arc::new(Hanging { inner: self.inner.open(name, mode)?, gate: self.gate.clone() }))
    }

    fn list(&self) -> Result<Vec<String>, DiskError> {
        self.inner.list()
    }

    fn remove(&self, name: &str) -> Result<(), DiskError> {
        self.inner.remove(name)
    }
}

impl DiskFile for Hanging<dyn DiskFile> {
    fn read_at(&self, offset: u64, buf: &mut [u8]) -> Result<(), DiskError> {
        self.inner.read_at(offset, buf)
    }

    fn write_pieces_at(&self, offset: u64, pieces: &[IoSlice<'_>]) -> Result<(), DiskError> {
        let gate = self.gate.lock().unwrap().take();
        if let Some(gate) = gate {
            gate.recv().expect_err("nothing is sent");
        }
        self.inner.write_pieces_at(offset, pieces)
    }

    fn sync(&self) -> Result<(), DiskError> {
        self.inner.sync()
    }

    fn bytes(&self) -> Result<u64, DiskError> {
        self.inner.bytes()
    }

    fn grow(&self, bytes: u64) -> Result<(), DiskError> {
        self.inner.grow(bytes)
    }
}

#[tokio::test]
async fn a_hung_direct_write_goes_to_the_journal_and_keeps_its_slot_until_it_returns() {
    for fails_late in [false, true] {
        let server = Server::new(&[Tier::Nvme; 2], 64);
        let gate = Arc::<Mutex<_>>::default();
        let mut store = server.open_with(|_, backends| {
            backends.crew = Execution::Threads;
            backends.shape = LARGE_JOURNAL;
            let inner = backends.devices[0].clone();
            backends.devices[0] = Arc::new(Hanging { inner, gate: Arc::clone(&gate) });
        });
        let shared = Arc::clone(&store.contents.store);
        let device = &shared.devices()[0];
        let mut watchdog = Watchdog::new(Arc::clone(&shared));
        // With a free slot at hand, the reservation does not depend on how fast the file grows.
        device.release(device.allocate().expect("room"));
        shared.devices()[1].set_draining(true);
        store.create(ONE, segment(ONE)).expect("created");
        let (resume, hang) = mpsc::channel();
        *gate.lock().unwrap() = Some(hang);

        let written = entry(1, 0, CHUNK_BYTES);
        let ticket = store.append(record(ONE, written.clone()));
        durable(&mut store, ticket).await;
        while gate.lock().unwrap().is_some() {
            thread::yield_now();
        }
        assert!((0..3).all(|_| !watchdog.tick(Duration::from_millis(200))));
        assert!(shared.watched.has_stalled_device());
        apply_and_freeze(&mut store, &[(ONE, written)]);
        wait(&mut store, |done| matches!(done, Completion::Destaged(_)).then_some(())).await;
        assert_eq!(used(&store), [2, 0], "the reserved slot was adopted or freed");

        if fails_late {
            server.devices[0].2.fail(5);
        }
        drop(resume);
        while device.has_overdue_writes() {
            thread::yield_now();
        }
        assert_eq!(device.has_failed(), fails_late);
        assert!(store.journal.probe(&store.contents, &mut store.destaging));
        wait(&mut store, |done| matches!(done, Completion::Probed).then_some(())).await;
        assert_eq!(used(&store), [1, 0]);
    }
}

/// A clock on which a sleeper waits until `parties` threads have begun to sleep.
#[derive(Debug)]
struct Meeting {
    parties: usize,
    arrived: Mutex<usize>,
    changed: Condvar,
}

impl HostTime for Meeting {
    fn now(&self) -> Duration {
        Duration::ZERO
    }

    fn sleep(&self, _: Duration) {
        let mut arrived = self.arrived.lock().unwrap();
        *arrived += 1;
        let all = arrived.next_multiple_of(self.parties);
        self.changed.notify_all();
        let waited = self.changed.wait_timeout_while(arrived, DEADLINE, |now| *now < all);
        assert!(!waited.unwrap().1.timed_out(), "the devices work one after another");
    }
}

#[tokio::test]
async fn a_round_writes_and_syncs_all_devices_at_once() {
    let meeting = Arc::new(Meeting { parties: 3, arrived: 0.into(), changed: Condvar::new() });
    let server = Server::new(&[Tier::Ssd; 3], 16);
    let mut store = server.open_with(|config, backends| {
        config.devices.iter_mut().for_each(|device| device.limits.latency_us = 1);
        (backends.crew, backends.time) = (Execution::Threads, meeting.clone());
    });
    // Tests commit after each changed chunk, but images share a commit.
    let images = (1..=3).map(ReplicaId).map(|replica| {
        store.create(replica, segment(replica)).expect("created");
        let Change::Write { data, .. } = entry(1, 0, CHUNK_BYTES).change else { unreachable!() };
        let changed = Sequence(1);
        let image = Some(data);
        Put { replica, chunk: 0, changed, image, checks: None, aside: false, tag: replica.0 }
    });
    let job = Job::PutChunks(images.collect());
    store.give_to_destager(job);
    wait(&mut store, |done| matches!(done, Completion::ChunkPut { .. }).then_some(())).await;
    assert_eq!((used(&store), *meeting.arrived.lock().unwrap()), (vec![1, 1, 1], 6));
}

/// A clock that advances by `step` at every reading. Sleeping does not advance it, so a delay lasts until it is cut short.
#[derive(Debug, Default)]
struct Stepping {
    step: Duration,
    readers: Mutex<Vec<thread::ThreadId>>,
}

impl HostTime for Stepping {
    fn now(&self) -> Duration {
        let mut readers = self.readers.lock().unwrap();
        readers.push(thread::current().id());
        self.step * readers.len() as u32
    }

    /// The journal writer counts the steps of its delay, so each must take real time. No test waits for them to pass.
    fn sleep(&self, duration: Duration) {
        thread::sleep(duration);
    }
}

fn with_clock(step: Duration) -> (ShardStore, Arc<Stepping>) {
    let clock = Arc::new(Stepping { step, ..Stepping::default() });
    let mut store = Server::new(&[Tier::Nvme], 16).open_with(|_, backends| {
        (backends.crew, backends.time) = (Execution::Threads, clock.clone());
    });
    store.create(ONE, segment(ONE)).expect("created");
    (store, clock)
}

impl Stepping {
    /// Whether only the calling thread has read the clock since the last call.
    fn take_is_alone(&self) -> bool {
        let readers = std::mem::take(&mut *self.readers.lock().unwrap());
        readers.iter().all(|reader| *reader == thread::current().id())
    }
}

#[tokio::test]
async fn the_shards_thread_waits_for_a_slow_disk_only_once() {
    for (step, expected) in [(0, [true; 3]), (8, [true, false, false])] {
        let (mut store, clock) = with_clock(Duration::from_millis(step));
        let mut is_inline = Vec::new();
        for sequence in 1..=3 {
            let entry = entry(sequence, 0, 4096);
            let ticket = store.append(record(ONE, entry.clone()));
            durable(&mut store, ticket).await;
            store.apply(ONE, &entry);
            is_inline.push(clock.take_is_alone());
        }
        assert_eq!(is_inline, expected, "journal writes of {step} ms");

        let at = entry(3, 0, 512).position;
        let committed = Sequence(3);
        store.freeze(vec![Freeze { replica: ONE, at, applied: Past::default(), committed }]);
        wait(&mut store, |done| matches!(done, Completion::Destaged(_)).then_some(())).await;
        clock.take_is_alone();
        is_inline.clear();
        for _ in 0..3 {
            let extent = Extent::new(0, 4096, CHUNK_BYTES).expect("valid");
            assert!(store.reader().read_uncached(ONE, extent, false, 1).is_none());
            wait(&mut store, |done| matches!(done, Completion::Read { .. }).then_some(())).await;
            is_inline.push(clock.take_is_alone());
        }
        assert_eq!(is_inline, expected, "reads of {step} ms");
    }
}

#[tokio::test]
async fn a_reader_moves_appends_to_the_journals_thread_unless_the_disk_is_instant() {
    for (step_us, is_instant) in [(0, true), (100, false)] {
        let (mut store, clock) = with_clock(Duration::from_micros(step_us));
        // Both disks are prompt. Twelve appends are enough to recognise an instant one.
        for sequence in 1..=13 {
            let has_reader = sequence == 13;
            if has_reader {
                store.reads.note_client_read(store.journal.last_ticket());
            }
            let ticket = store.append(record(ONE, entry(sequence, 0, 4096)));
            durable(&mut store, ticket).await;
            let is_inline = clock.take_is_alone();
            assert_eq!(is_inline, is_instant || !has_reader, "append {sequence} of {step_us} µs");
        }
    }
}

#[tokio::test]
async fn a_promise_or_an_activation_ends_the_delay_of_the_journal() {
    let epoch = Epoch(1);
    let token = Token(1);
    let promise = Record::Promise { replica: ONE, segment: segment(ONE), epoch, token };
    let activation = record(ONE, Entry { change: Change::Activate, ..entry(2, 0, 512) });
    for urgent in [promise, activation] {
        let (mut store, clock) = with_clock(Duration::ZERO);
        store.delay_journal(4 * DEADLINE);
        let write = store.append(record(ONE, entry(1, 0, 4096)));
        store.submit();
        while clock.take_is_alone() {
            thread::yield_now();
        }
        store.poll(&mut Vec::new());
        assert!(!store.journal.is_durable(write));
        let ticket = store.append(urgent);
        durable(&mut store, ticket).await;
    }
}

#[test]
fn a_paused_device_returns_only_after_its_late_write_also_beside_a_dead_one() {
    const SECOND: Duration = Duration::from_secs(1);
    for fails_late in [false, true] {
        let server = Server::new(&[Tier::Nvme; 3], 64);
        let gate = Arc::<Mutex<_>>::default();
        let shard = server.open_with(|_, backends| {
            backends.crew = Execution::Threads;
            let inner = backends.devices[0].clone();
            backends.devices[0] = Arc::new(Hanging { inner, gate: Arc::clone(&gate) });
        });
        let store = &shard.contents.store;
        let mut watchdog = Watchdog::new(Arc::clone(store));
        watchdog.set_pause_limit(Duration::from_hours(1_000));
        let mut tick_until = |is_reached: &dyn Fn() -> bool| {
            let reached = (0..DEADLINE.as_millis()).any(|_| {
                thread::sleep(Duration::from_millis(1));
                watchdog.tick(SECOND);
                is_reached()
            });
            assert!(reached);
        };
        server.devices[2].2.fail(5);
        assert!(store.devices()[2].sync().is_err());
        let device = &store.devices()[0];
        let slot = device.allocate().expect("room");
        let write = || device.write(&[(slot, 0, &[AlignedBuf::zeroed(4096).freeze()])]);
        let (resume, hang) = mpsc::channel();
        *gate.lock().unwrap() = Some(hang);
        thread::scope(|scope| {
            let writer = scope.spawn(write);
            while gate.lock().unwrap().is_some() {
                thread::yield_now();
            }
            tick_until(&|| !device.is_in_service());
            device.test();
            let passed = device.service.passed_tests();
            assert!(writer.join().expect("no panic").is_err());
            assert_eq!(passed, 0, "INV-LATE: the write is outstanding");
        });
        assert!(write().is_err() && !device.has_failed());

        if fails_late {
            server.devices[0].2.fail(5);
        }
        drop(resume);
        tick_until(&|| device.is_in_service() || device.has_failed());
        assert_eq!(write().is_err(), fails_late);
    }
}

#[test]
fn a_hung_device_pauses_alone_unless_it_is_the_last_of_the_slowest_tier() {
    for (hung, pauses) in [(0, true), (1, false)] {
        let server = Server::new(&[Tier::Nvme, Tier::Hdd], 64);
        let shard = server.open_with(|_, backends| backends.crew = Execution::Threads);
        let device = &shard.contents.devices()[hung];
        let mut watchdog = Watchdog::new(Arc::clone(&shard.contents.store));
        watchdog.set_pause_limit(Duration::from_secs(20));
        let _read = device.read_begun(4096);
        let is_sick = (0..40).any(|_| watchdog.tick(Duration::from_secs(1)));
        assert_eq!((device.has_failed(), is_sick), (pauses, !pauses), "device {hung}");
    }
}

#[test]
fn a_pause_becomes_a_failure_at_its_limit() {
    let server = Server::new(&[Tier::Nvme; 2], 64);
    let shard = server.open();
    let device = &shard.contents.devices()[0];
    let mut watchdog = Watchdog::new(Arc::clone(&shard.contents.store));
    watchdog.set_pause_limit(Duration::from_secs(30));
    let _outstanding = device.begin_writes().expect("in service");
    device.service.pause("test");
    let failed_after = (0..60).find(|_| {
        assert!(!watchdog.tick(Duration::from_secs(1)), "the whole server counts as sick");
        device.has_failed()
    });
    assert_eq!(failed_after, Some(30));
}
