//! Devices that leave service and return while the store stays open (INV-HELD, INV-LATE).

use std::{
    collections::BTreeSet,
    io::{self, IoSlice},
    sync::{
        Arc,
        atomic::{AtomicI64, Ordering::Relaxed},
    },
    time::Duration,
};

use tidewater_proto::{
    feature_level::{RELEASE_0_4, RELEASE_0_5},
    ids::{ReplicaId, Token},
};

use super::{
    crash,
    driver::{Driver, Op, World, read},
    faults::on_two_devices,
    verify::look,
};
use crate::store::{
    Recovered, Salvage, ShardStore, Store, Watchdog,
    device::ServiceState,
    disk::{Disk, DiskError, DiskFile, DiskOp, Keep, Mode, SimDisk},
    verify::CopyState,
};

const ONE: ReplicaId = ReplicaId(1);
const SECOND: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, Debug)]
enum Interruption {
    /// The caller stops waiting, and the operation takes effect.
    LandsLate,
    Fails,
}

/// A disk or a file that interrupts the write or sync at which `countdown` reaches zero.
#[derive(Debug)]
struct Interrupted<T: ?Sized> {
    inner: Arc<T>,
    countdown: Arc<AtomicI64>,
    interruption: Interruption,
}

impl Disk for Interrupted<dyn Disk> {
    fn create(&self, name: &str, bytes: u64) -> Result<(), DiskError> {
        self.inner.create(name, bytes)
    }

    fn open(&self, name: &str, mode: Mode) -> Result<Arc<dyn DiskFile>, DiskError> {
        let inner = self.inner.open(name, mode)?;
        let countdown = Arc::clone(&self.countdown);
        Ok(Arc::new(Interrupted { inner, countdown, interruption: self.interruption }))
    }

    fn list(&self) -> Result<Vec<String>, DiskError> {
        self.inner.list()
    }

    fn remove(&self, name: &str) -> Result<(), DiskError> {
        self.inner.remove(name)
    }
}

impl Interrupted<dyn DiskFile> {
    fn run(&self, operation: impl FnOnce() -> Result<(), DiskError>) -> Result<(), DiskError> {
        if self.countdown.fetch_sub(1, Relaxed) != 0 {
            return operation();
        }
        match self.interruption {
            Interruption::LandsLate => operation().and(Err(DiskError::Abandoned)),
            Interruption::Fails => Err(DiskError::Io {
                op: DiskOp::Write,
                path: "slots".into(),
                source: io::Error::other("injected"),
            }),
        }
    }
}

impl DiskFile for Interrupted<dyn DiskFile> {
    fn read_at(&self, offset: u64, buf: &mut [u8]) -> Result<(), DiskError> {
        self.inner.read_at(offset, buf)
    }

    fn write_pieces_at(&self, offset: u64, pieces: &[IoSlice<'_>]) -> Result<(), DiskError> {
        self.run(|| self.inner.write_pieces_at(offset, pieces))
    }

    fn sync(&self) -> Result<(), DiskError> {
        self.run(|| self.inner.sync())
    }

    fn bytes(&self) -> Result<u64, DiskError> {
        self.inner.bytes()
    }

    fn grow(&self, bytes: u64) -> Result<(), DiskError> {
        self.run(|| self.inner.grow(bytes))
    }
}

/// Gives the store the logs of the replicas that it has begun to hold, as the shard does.
fn hand_over_logs(driver: &mut Driver) -> Vec<ReplicaId> {
    driver.poll();
    let held: Vec<_> = driver.store.held().collect();
    for &replica in &held {
        let known = &driver.known[&replica];
        driver.store.carry_held(replica, (known.epoch, Token(known.epoch.0)), known.log.iter());
    }
    held
}

fn resume_devices(driver: &Driver) {
    let store = &driver.store.contents.store;
    let mut watchdog = Watchdog::new(Arc::clone(store));
    watchdog.set_pause_limit(60 * SECOND);
    for _ in 0..3 {
        watchdog.tick(SECOND);
    }
    assert!(store.out_of_service().is_empty());
}

fn end_hold(driver: &mut Driver, replica: ReplicaId) -> Recovered {
    assert_eq!(driver.store.return_held(replica), None, "the checkpoint is read in the background");
    driver.poll();
    let found = driver.store.return_held(replica).expect("the hold ends");
    for entry in found.entries.iter().filter(|entry| entry.position.sequence <= found.commit) {
        driver.store.apply(replica, entry);
    }
    found
}

fn assert_contents(driver: &mut Driver, when: &str) {
    // A read would discard the other completions.
    driver.poll();
    for replica in [ONE, ReplicaId(2)] {
        let known = &driver.known[&replica];
        let expected = known.contents[known.commit as usize].clone();
        assert!(driver.read_hot(replica) == expected, "INV-HELD: {replica} differs, {when}");
    }
}

/// Returns the number of replicas that were held, or `None` if the workload ends before the interruption.
fn interrupt_at(point: i64, interruption: Interruption) -> Option<usize> {
    let when = format!("{interruption:?} at operation {point}");
    let mut world = World::new();
    // An interrupted write of a whole chunk goes to the journal instead.
    world.shape.file_bytes = 2 << 20;
    world.second = Some(SimDisk::new(&world.clock, "second"));
    let countdown = Arc::new(AtomicI64::new(-1));
    let (mut config, mut backends) = world.backends();
    config.probation = Some(Duration::ZERO);
    let inner = Arc::clone(&backends.devices[0]);
    backends.devices[0] =
        Arc::new(Interrupted { inner, countdown: Arc::clone(&countdown), interruption });
    let store = Store::open_on(config, &World::identity(), backends).expect("opens");
    let mut driver = Driver::new(ShardStore::open(&store, 0).expect("opens").0);
    driver.store.enable_holds();
    assert!(driver.create(2));
    countdown.store(point, Relaxed);
    let mut returned = None;
    for op in crash::workload() {
        driver.step(&op);
        if !store.out_of_service().is_empty() {
            let held = hand_over_logs(&mut driver);
            resume_devices(&driver);
            for &replica in &held {
                let found = end_hold(&mut driver, replica);
                assert_eq!(found.commit.0, driver.known[&replica].commit, "{when}");
            }
            returned = Some(held.len());
            assert_contents(&mut driver, &when);
        } else if matches!(op, Op::Poll) && returned.is_none() {
            // These reads fill the caches, whose rows the interruption makes stale.
            assert_contents(&mut driver, &when);
        }
    }
    countdown.store(-1, Relaxed);
    assert_contents(&mut driver, &when);
    crash::check(&driver, &world.after_crash(Keep::None, 1), &when);
    for replica in [ONE, ReplicaId(2)] {
        driver.store.delete(replica);
    }
    driver.poll();
    assert!(store.devices().iter().all(|device| device.used_slots() == 0), "INV-SLOT: {when}");
    returned
}

#[test]
fn replicas_return_intact_after_an_outage_at_any_operation() {
    for interruption in [Interruption::LandsLate, Interruption::Fails] {
        let returned: usize = (0..).map_while(|point| interrupt_at(point, interruption)).sum();
        assert!(returned > 50, "{interruption:?}: only {returned} replicas were held");
    }
}

/// Pauses the device of replica 1 with an undestaged log that is too large for the journal to re-append.
fn pause_under_writes(world: &mut World) -> Driver {
    let mut driver = on_two_devices(world);
    driver.store.enable_holds();
    for byte in 10..12 {
        driver.step(&Op::Write { replica: 1, sector: 0, sectors: 32, byte });
    }
    driver.poll();
    driver.step(&Op::Commit { replica: 1, lag: 0 });
    driver.store.contents.devices()[0].service.pause("test");
    assert_eq!(hand_over_logs(&mut driver), [ONE]);
    driver
}

#[test]
fn a_long_log_is_kept_while_nothing_needs_the_journal() {
    let mut driver = pause_under_writes(&mut World::new());
    driver.poll();
    driver.store.rewind_held(|_| true);
    resume_devices(&driver);
    assert!(!end_hold(&mut driver, ONE).damaged);
    assert_contents(&mut driver, "after the pause");
}

#[test]
fn a_replica_whose_log_blocks_the_journal_keeps_its_checkpoint() {
    let mut world = World::new();
    let mut driver = pause_under_writes(&mut world);
    for byte in 0..100 {
        driver.step(&Op::Write { replica: 2, sector: 0, sectors: 16, byte });
        for op in [Op::Poll, Op::Commit { replica: 2, lag: 0 }, Op::Freeze, Op::Poll] {
            driver.step(&op);
        }
        driver.store.rewind_held(|_| true);
    }
    assert_eq!(driver.known[&ReplicaId(2)].log.len(), 101, "the other device's writes had to wait");
    let (_, after_crash) = world.after_crash(Keep::None, 1).open().expect("opens");
    resume_devices(&driver);
    for found in [&end_hold(&mut driver, ONE), &after_crash[0]] {
        assert!(found.damaged, "INV-HELD: a replica without its log counts as complete");
        assert_eq!(found.left.map(|left| left.0), Some(1));
    }
    assert!(driver.store.take_up(ONE, Salvage::IsFilled).expect("written").is_some());
    assert_eq!(read(&mut driver.store, ONE, 0, 4096), [1; 4096]);
}

/// Offers replica 2 this many writes while replica 1 may not be rewound, and returns how many were admitted.
fn write_beside_the_last_replica(driver: &mut Driver, writes: u8) -> usize {
    let before = driver.known[&ReplicaId(2)].log.len();
    for byte in 0..writes {
        driver.step(&Op::Write { replica: 2, sector: 0, sectors: 16, byte });
        for op in [Op::Poll, Op::Commit { replica: 2, lag: 0 }, Op::Freeze, Op::Poll] {
            driver.step(&op);
        }
        driver.store.evict_held();
        driver.poll();
    }
    driver.known[&ReplicaId(2)].log.len() - before
}

fn evicted_logs(world: &World) -> Vec<String> {
    let names = world.journal.list().expect("listed");
    names.into_iter().filter(|name| name.starts_with("evicted-")).collect()
}

#[test]
fn the_log_of_a_last_replica_leaves_the_journal_only_from_level_6() {
    let mut world = World::new();
    let mut driver = pause_under_writes(&mut world);
    driver.store.contents.store.set_feature_level(RELEASE_0_4);
    assert!(write_beside_the_last_replica(&mut driver, 50) < 20);
    assert_eq!(evicted_logs(&world), [""; 0]);

    driver.store.contents.store.set_feature_level(RELEASE_0_5);
    write_beside_the_last_replica(&mut driver, 1);
    assert_eq!(write_beside_the_last_replica(&mut driver, 50), 50);
    let seen = look(&world).copies.remove(0);
    assert_eq!((seen.state, seen.last.sequence.0, seen.commit.0), (CopyState::Whole, 3, 3));

    // A replica that has become spare keeps its log too, because the log no longer blocks anything.
    driver.store.rewind_held(|_| true);
    resume_devices(&driver);
    assert!(!end_hold(&mut driver, ONE).damaged);
    assert_contents(&mut driver, "after the pause");
    assert_eq!(evicted_logs(&world).len(), 1);
    driver.freeze();
    assert_contents(&mut driver, "after destaging");
    assert_eq!(evicted_logs(&world), [""; 0]);
}

#[test]
fn a_replica_whose_evicted_log_is_corrupt_or_missing_is_damaged() {
    let mut world = World::new();
    let mut driver = pause_under_writes(&mut world);
    driver.store.contents.store.set_feature_level(RELEASE_0_5);
    write_beside_the_last_replica(&mut driver, 30);
    let name = evicted_logs(&world).remove(0);
    // The offsets are those of the batch's header, its first payload and its last.
    for offset in [Some(4_200), Some(8_192), Some(40_000), None] {
        let world = world.after_crash(Keep::None, 1);
        match offset {
            Some(offset) => world.journal.flip(&name, offset, 0),
            None => world.journal.remove(&name).expect("removed"),
        }
        assert_eq!(look(&world).copies[0].state, CopyState::Incomplete, "{offset:?}");
        let (_, found) = world.open().expect("opens");
        let left = found[0].left.map(|left| left.0);
        assert_eq!((found[0].damaged, left), (true, Some(1)), "INV-HELD: {offset:?}");
        assert!(!found[1].damaged);
    }
}

/// Evicts the log of replica 1 twice, with a return in between that replaces its last entry, and then destages it. Stops at
/// a power failure.
fn evict_twice(driver: &mut Driver) -> Option<()> {
    let is_on = |driver: &Driver| (!driver.failed).then_some(());
    for round in 0..2 {
        write_beside_the_last_replica(driver, 24);
        is_on(driver)?;
        driver.store.contents.devices()[0].service.resume(ServiceState::Paused);
        driver.poll();
        driver.store.return_held(ONE);
        driver.poll();
        let found = driver.store.return_held(ONE)?;
        for entry in found.entries.iter().filter(|entry| entry.position.sequence <= found.commit) {
            driver.store.apply(ONE, entry);
        }
        if round == 0 {
            driver.write_anyway(ONE, 8, 20);
            driver.step(&Op::Poll);
            driver.step(&Op::Replace { replica: 1 });
            driver.step(&Op::Poll);
            driver.store.contents.devices()[0].service.pause("test");
            hand_over_logs(driver);
        }
    }
    for op in [Op::Commit { replica: 1, lag: 0 }, Op::Freeze, Op::Poll] {
        driver.step(&op);
    }
    is_on(driver)
}

#[test]
fn an_evicted_log_loses_nothing_at_any_crash() {
    let mut names = BTreeSet::new();
    for step in 1.. {
        let mut world = World::new();
        let mut driver = pause_under_writes(&mut world);
        driver.store.contents.store.set_feature_level(RELEASE_0_5);
        world.clock.crash_at(world.clock.ops() + step);
        let is_finished = evict_twice(&mut driver).is_some();
        names.extend(evicted_logs(&world));
        let keep = crash::KEEPS[step as usize % crash::KEEPS.len()];
        for keep in [Keep::None, keep] {
            crash::check(&driver, &world.after_crash(keep, step), &format!("{keep:?} at {step}"));
        }
        if is_finished && evicted_logs(&world).is_empty() {
            break;
        }
        assert!(step < 1_000, "the workload never finishes");
    }
    assert_eq!(names.len(), 2, "{names:?}");
}
