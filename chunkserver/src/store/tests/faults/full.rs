//! File systems that refuse overwrites and syncs for lack of space (INV-FULL).

use std::{io::IoSlice, sync::Mutex, time::Duration};

use tidewater_proto::aligned::AlignedBuf;

use super::*;
use crate::store::{Watchdog, tests::crash};

/// The file system under a journal and a device.
#[derive(Debug, Default)]
struct FileSystem {
    /// The writes and syncs that succeed before it is full. `None` means no limit.
    operations_left: Option<u64>,
    refusals: u64,
    /// Whether a refused write still reaches the disk.
    do_writes_land: bool,
}

#[derive(Debug)]
struct Filling<T: ?Sized> {
    inner: Arc<T>,
    file_system: Arc<Mutex<FileSystem>>,
    /// What the unsynced writes have replaced, and a refused sync brings back. `None` if writes are durable at once.
    replaced: Option<Mutex<Vec<(u64, AlignedBuf)>>>,
}

impl Disk for Filling<dyn Disk> {
    fn create(&self, name: &str, bytes: u64) -> Result<(), DiskError> {
        self.inner.create(name, bytes)
    }

    fn open(&self, name: &str, mode: Mode) -> Result<Arc<dyn DiskFile>, DiskError> {
        Ok(Arc::new(Filling {
            inner: self.inner.open(name, mode)?,
            file_system: Arc::clone(&self.file_system),
            replaced: (mode == Mode::Direct).then(Mutex::default),
        }))
    }

    fn list(&self) -> Result<Vec<String>, DiskError> {
        self.inner.list()
    }

    fn remove(&self, name: &str) -> Result<(), DiskError> {
        self.inner.remove(name)
    }
}

impl Filling<dyn DiskFile> {
    fn take_space(&self) -> Result<(), DiskError> {
        let mut file_system = self.file_system.lock().unwrap();
        if file_system.operations_left == Some(0) {
            file_system.refusals += 1;
            return Err(DiskError::Full { path: "test".into() });
        }
        file_system.operations_left = file_system.operations_left.map(|left| left - 1);
        Ok(())
    }
}

impl DiskFile for Filling<dyn DiskFile> {
    fn read_at(&self, offset: u64, buf: &mut [u8]) -> Result<(), DiskError> {
        self.inner.read_at(offset, buf)
    }

    fn write_pieces_at(&self, offset: u64, pieces: &[IoSlice<'_>]) -> Result<(), DiskError> {
        let result = self.take_space();
        if result.is_ok() || self.file_system.lock().unwrap().do_writes_land {
            if let Some(replaced) = &self.replaced {
                let mut old = AlignedBuf::zeroed(pieces.iter().map(|piece| piece.len()).sum());
                self.inner.read_at(offset, &mut old)?;
                replaced.lock().unwrap().push((offset, old));
            }
            self.inner.write_pieces_at(offset, pieces)?;
        }
        result
    }

    fn sync(&self) -> Result<(), DiskError> {
        let result = self.take_space();
        let replaced = self.replaced.as_ref().map(|all| std::mem::take(&mut *all.lock().unwrap()));
        for (offset, old) in replaced.iter().flatten().rev().filter(|_| result.is_err()) {
            self.inner.write_at(*offset, old)?;
        }
        self.inner.sync().and(result)
    }

    fn bytes(&self) -> Result<u64, DiskError> {
        self.inner.bytes()
    }

    fn grow(&self, bytes: u64) -> Result<(), DiskError> {
        self.inner.grow(bytes)
    }
}

struct Scene {
    world: World,
    driver: Driver,
    file_system: Arc<Mutex<FileSystem>>,
}

impl Scene {
    fn new() -> Self {
        let mut world = World::new();
        // A refused write of a whole chunk goes to the journal instead.
        world.shape.file_bytes = 2 << 20;
        let file_system = Arc::<Mutex<FileSystem>>::default();
        let (config, mut backends) = world.backends();
        for disk in [&mut backends.journal, &mut backends.devices[0]] {
            let inner = Arc::clone(disk);
            *disk = Arc::new(Filling { inner, file_system: file_system.clone(), replaced: None });
        }
        let store = Store::open_on(config, &World::identity(), backends).expect("opens");
        let mut driver = Driver::new(ShardStore::open(&store, 0).expect("opens").0);
        assert!(driver.create(2));
        Self { world, driver, file_system }
    }

    fn leave(&self, operations: Option<u64>) {
        self.file_system.lock().unwrap().operations_left = operations;
    }

    fn take_refusals(&self) -> u64 {
        std::mem::take(&mut self.file_system.lock().unwrap().refusals)
    }

    fn resume(&mut self) {
        self.driver.store.resume();
        self.driver.poll();
    }

    fn assert_contents(&mut self, when: &str) {
        for (replica, known) in self.driver.known.clone() {
            let is_same = self.driver.read_hot(replica) == known.contents[known.commit as usize];
            assert!(is_same, "INV-FULL: {replica} differs {when}");
        }
    }
}

/// Returns false if the workload ends before the file system is full.
fn fill_at(point: u64) -> bool {
    let when = format!("when full at operation {point}");
    let mut scene = Scene::new();
    scene.file_system.lock().unwrap().do_writes_land = point.is_multiple_of(2);
    scene.leave(Some(point));
    let mut was_full = false;
    let ops = crash::workload();
    for op in &ops[..ops.len() / 2] {
        scene.driver.step(op);
        if scene.take_refusals() > 0 {
            was_full = true;
            scene.driver.poll();
            scene.resume();
            crash::check(&scene.driver, &scene.world.after_crash(Keep::Half, point), &when);
            scene.leave(None);
            scene.take_refusals();
            scene.resume();
        }
    }
    scene.leave(None);
    scene.driver.poll();
    let Driver { store, failed, .. } = &scene.driver;
    assert!(!failed && store.contents.store.out_of_service().is_empty(), "{when}");
    assert!(store.journal.is_durable(store.journal.last_ticket()), "{when}");
    assert!(!store.destaging.is_running(), "{when}");
    scene.assert_contents(&when);
    crash::check(&scene.driver, &scene.world.after_crash(Keep::None, 1), &when);
    was_full
}

#[test]
fn a_file_system_that_fills_at_any_operation_only_delays_writes() {
    let points = (0..10_000).take_while(|&point| fill_at(point)).count();
    assert!(points > 50, "only {points} operations");
}

#[test]
fn full_disks_serve_reads_and_are_sick_until_they_have_space() {
    let mut scene = Scene::new();
    let store = Arc::clone(&scene.driver.store.contents.store);
    let mut watchdog = Watchdog::new(Arc::clone(&store));
    for op in [write(0, 1), Op::Poll, COMMIT, Op::Freeze, Op::Poll, write(8, 2), Op::Poll, COMMIT] {
        scene.driver.step(&op);
    }
    let durable = scene.driver.durable;
    scene.leave(Some(0));
    for op in [Op::Freeze, write(16, 3), Op::Poll] {
        scene.driver.step(&op);
    }
    for _ in 0..20 {
        scene.resume();
        assert!(watchdog.tick(Duration::from_secs(1)));
    }
    assert_eq!((scene.driver.durable, scene.driver.destaged), (durable, 1));
    assert_eq!(store.host.full.names(), ["d1", "journal"]);
    scene.assert_contents("while the file system is full");

    scene.leave(None);
    scene.resume();
    assert!(scene.driver.durable > durable && scene.driver.destaged == 2);
    assert!((0..10).any(|_| !watchdog.tick(Duration::from_secs(1))));
}

#[test]
fn a_writer_learns_that_the_sync_of_another_has_dropped_its_writes() {
    let scene = Scene::new();
    let device = &scene.driver.store.contents.devices()[0];
    let slot = device.allocate().expect("room");
    let writing = device.begin_writes().expect("in service");
    device.write(&[(slot, 0, &[AlignedBuf::zeroed(4096).freeze()])]).expect("written");
    scene.leave(Some(0));
    assert!(matches!(device.sync(), Err(DeviceError::Full { .. })));
    scene.leave(None);
    assert!(matches!(device.sync_writes(&writing), Err(DeviceError::Full { .. })), "INV-FULL");
    device.sync_writes(&device.begin_writes().expect("in service")).expect("nothing was dropped");
}
