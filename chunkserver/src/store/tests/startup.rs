//! The start-up index, deferred replica rows, and space returned to the host.

use std::{fs, os::unix::fs::MetadataExt as _, sync::Arc};

use tidewater_proto::{
    aligned::AlignedBuf,
    ids::{Epoch, ReplicaId, Token},
};

use super::{
    driver::{Driver, Op, World, segment},
    real::config,
};
use crate::store::{
    Record, ShardStore, Store,
    catalog::{Batch, Catalog, CatalogError, EachRow, SimCatalog, index, rows},
    device::Reclaim,
    disk::Keep,
};

const ONE: ReplicaId = ReplicaId(1);

/// Behaves like a catalog too large to audit at every start.
#[derive(Debug)]
struct Large {
    rows: Arc<SimCatalog>,
    may_scan_chunks: bool,
}

impl Catalog for Large {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, CatalogError> {
        self.rows.get(key)
    }

    fn scan(&self, prefix: &[u8], each: EachRow<'_>) -> Result<(), CatalogError> {
        self.rows.scan(prefix, &mut |key, row| {
            assert!(self.may_scan_chunks || !key.starts_with(rows::CHUNK_PREFIX));
            each(key, row)
        })
    }

    fn write(&self, batch: Batch) -> Result<(), CatalogError> {
        self.rows.write(batch)
    }

    fn needs_audit(&self) -> bool {
        false
    }
}

fn open_large(world: &World, may_scan_chunks: bool) -> Driver {
    let (config, mut backends) = world.backends();
    backends.catalog = Arc::new(Large { rows: world.catalog.clone(), may_scan_chunks });
    let store = Store::open_on(config, &World::identity(), backends).expect("opens");
    Driver::new(ShardStore::open(&store, 0).expect("opens").0)
}

/// Stores one chunk with a block in a mixed slot.
fn fill(world: &World) -> Driver {
    let mut driver = Driver::new(world.open().expect("opens").0);
    assert!(driver.create(1));
    for byte in [1, 3] {
        let write = Op::Write { replica: 1, sector: u64::from(byte) * 8, sectors: 8, byte };
        for op in [write, Op::Poll, Op::Commit { replica: 1, lag: 0 }, Op::Freeze, Op::Poll] {
            driver.step(&op);
        }
    }
    driver
}

fn assert_same(before: &mut Driver, mut after: Driver) {
    assert_eq!(after.store.contents.chunk_table(ONE), before.store.contents.chunk_table(ONE));
    assert_eq!(after.store.contents.devices()[0].room(), before.store.contents.devices()[0].room());
    assert!(after.store.destaging.is_scattered() && after.read_hot(ONE) == before.read_hot(ONE));
}

#[test]
fn at_feature_level_1_start_up_scans_no_chunk_row() {
    let world = World::new();
    let mut driver = fill(&world);
    for (level, version) in [(0, 5), (1, 6), (0, 6)] {
        driver.store.set_feature_level(level);
        driver.poll();
        assert_eq!(world.store().expect("opens").marker.version, version);
    }
    assert!(!index::survey(&*world.catalog).expect("readable").is_stale);
    assert_same(&mut driver, open_large(&world, false));
}

#[test]
fn a_stale_index_of_version_5_is_rebuilt_despite_crashes() {
    let world = World::new();
    let mut driver = fill(&world);
    // A binary without the index has created chunk 0 and removed chunk 1.
    let key = |chunk: u32| [&index::prefix(ONE)[..], &chunk.to_be_bytes(), &[0; 8]].concat();
    let row = world.catalog.get(&key(0)).expect("readable").expect("indexed");
    assert_eq!(
        row,
        [1, 1, 1, 0, 0, 0, 0, 0, 2, 0, 0, 0, 0, 0, 0, 0, 1, 0, 0, 0],
        "a stored format"
    );
    world.catalog.write(vec![(key(0), None), (key(1), Some(row))]).expect("written");
    for (point, keep) in [(1, Keep::None), (1, Keep::All), (2, Keep::All)] {
        let world = world.after_crash(Keep::All, 1);
        world.clock.crash_at(point);
        assert!(world.open().is_err());
        assert_same(&mut driver, open_large(&world.after_crash(keep, 1), true));
    }
}

#[test]
fn new_replicas_share_one_sync_that_precedes_their_first_record() {
    let world = World::new();
    let (mut store, _) = world.open().expect("opens");
    let before = world.clock.ops();
    for id in (1..=100).map(ReplicaId) {
        store.destaging.create_deferred(&mut store.contents, id, segment(id));
    }
    assert_eq!(world.clock.ops(), before);
    store.append(Record::Promise {
        replica: ONE,
        segment: segment(ONE),
        epoch: Epoch(4),
        token: Token(1),
    });
    store.poll_journal(&mut Vec::new());
    assert_eq!(world.clock.ops(), before + 2);
    let (_, found) = world.after_crash(Keep::None, 1).open().expect("opens");
    assert_eq!((found.len(), found[0].epoch), (100, Epoch(4)));
}

#[test]
fn free_slots_return_to_the_host_and_are_allocated_again_before_reuse() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let mut config = config(dir.path(), 1);
    config.devices[0].capacity_bytes = 192 << 20;
    let open = || Store::open(config.clone(), &World::identity()).expect("opens");
    let slots_on_host =
        || fs::metadata(dir.path().join("d1/slots")).expect("exists").blocks() / 2048 - 1;
    let store = open();
    let device = &store.devices()[0];
    while device.allocate().is_ok() {}
    let mut data = AlignedBuf::zeroed(1 << 20);
    data.fill(7);
    let data = [data.freeze()];
    device.write(&[(100, 0, &data)]).expect("written");
    (0..192).filter(|&slot| slot != 100).for_each(|slot| device.release(slot));
    device.reclaim(Reclaim::BUSY);
    assert_eq!(slots_on_host(), 192);
    while device.can_reclaim(Reclaim::IDLE) {
        device.reclaim(Reclaim::IDLE);
    }
    assert_eq!((slots_on_host(), device.room().0), (65, 191));
    let mut found = AlignedBuf::zeroed(1 << 20);
    device.read(100, 0, &mut found).expect("readable");
    assert!(found[..] == data[0][..]);
    drop(store);

    let store = open();
    assert_eq!(std::iter::from_fn(|| store.devices()[0].allocate().ok()).count(), 192);
    assert_eq!(slots_on_host(), 192);
}
