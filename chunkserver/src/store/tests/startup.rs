//! The start-up index, deferred replica rows, and space returned to the host.

use std::{collections::BTreeSet, fs, os::unix::fs::MetadataExt as _, sync::Arc};

use tidewater_proto::{
    aligned::AlignedBuf,
    ids::{Epoch, ReplicaId, Token},
};

use super::{
    crash::KEEPS,
    driver::{Driver, Op, World, segment},
    real::config,
};
use crate::store::{
    OpenError, Record, ShardStore, Store,
    catalog::{Batch, Catalog, CatalogError, EachRow, SimCatalog, index, rows},
    device::Reclaim,
    disk::Keep,
    is_current_format,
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

fn large_store(world: &World, may_scan_chunks: bool) -> Result<Arc<Store>, OpenError> {
    let (config, mut backends) = world.backends();
    backends.catalog = Arc::new(Large { rows: world.catalog.clone(), may_scan_chunks });
    Store::open_on(config, &World::identity(), backends)
}

/// Opens the store without letting it scan the chunk rows.
fn open_large(world: &World) -> Driver {
    let store = large_store(world, false).expect("opens");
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
fn start_up_scans_no_chunk_row() {
    let world = World::new();
    let mut driver = fill(&world);
    assert_eq!(world.version(), rows::FORMAT_VERSION);
    assert!(!index::survey(&*world.catalog).expect("readable").is_stale);
    assert_same(&mut driver, open_large(&world));
}

#[test]
fn every_older_version_is_converted_at_open() {
    for version in rows::FORMAT_VERSION_MIN..rows::FORMAT_VERSION {
        let world = World::new();
        let mut driver = fill(&world);
        world.downgrade(version);
        convert(&world).expect("converts");
        assert_eq!(world.version(), rows::FORMAT_VERSION, "from version {version}");
        assert_same(&mut driver, open_large(&world));
    }
}

#[test]
fn checking_the_format_converts_nothing() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let open = || Store::open(config(dir.path(), 1), &World::identity()).expect("opens");
    assert!(!is_current_format(dir.path()), "the directory is new");
    let store = open();
    let old = rows::Marker { version: 8, ..store.marker.clone() };
    store.catalog.write(vec![(rows::MARKER_KEY.to_vec(), Some(old.encode()))]).expect("written");
    drop(store);
    for _ in 0..2 {
        assert!(!is_current_format(dir.path()));
    }
    drop(open());
    assert!(is_current_format(dir.path()));
}

fn index_key(chunk: u32) -> Vec<u8> {
    [&index::prefix(ONE)[..], &chunk.to_be_bytes(), &[0; 8]].concat()
}

/// Rewrites the catalog of [`fill`] as a binary without the index leaves it. The stale index lacks both slots of chunk 0,
/// and lists a removed chunk 1 in slot 7.
fn downgrade_to_stale_version_5(world: &World) {
    world.downgrade(5);
    assert_eq!(
        world.catalog.get(&index_key(0)).expect("readable").expect("indexed"),
        [1, 1, 1, 0, 0, 0, 0, 0, 2, 0, 0, 0, 0, 0, 0, 0, 1, 0, 0, 0],
        "a stored format"
    );
    let removed = vec![1, 1, 1, 0, 7, 0, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0];
    let stale = vec![(index_key(0), None), (index_key(1), Some(removed))];
    world.catalog.write(stale).expect("written");
    assert!(index::survey(&*world.catalog).expect("readable").is_stale);
}

/// Opens the directory, and converts it to the current version.
fn convert(world: &World) -> Result<(), OpenError> {
    let store = large_store(world, true)?;
    ShardStore::open(&store, 0).map(drop)
}

/// Start-up trusts the index above version 5. If the version rose before the rebuild had finished, a crash would
/// leave a directory whose live slots count as free.
#[test]
fn converting_version_5_with_a_stale_index_frees_no_live_slot_at_any_crash() {
    let old = World::new();
    let mut driver = fill(&old);
    downgrade_to_stale_version_5(&old);
    let uninterrupted = old.after_crash(Keep::All, 1);
    convert(&uninterrupted).expect("converts");
    let points = uninterrupted.clock.ops();
    println!("{points} crash points, {} ways each", KEEPS.len());
    assert!(points >= 3, "the conversion clears the index, refills it and writes the marker");

    let mut versions_after_crashes = BTreeSet::new();
    for point in 1..=points {
        for keep in KEEPS {
            let when = format!("crash at {point} keeping {keep:?}");
            let crashed = old.after_crash(Keep::All, point);
            crashed.clock.crash_at(point);
            assert!(convert(&crashed).is_err(), "{when}");

            let world = crashed.after_crash(keep, point);
            versions_after_crashes.insert(world.version());
            convert(&world).unwrap_or_else(|error| panic!("{when}: {error:?}"));
            assert_eq!(world.version(), rows::FORMAT_VERSION, "{when}");
            assert!(!index::survey(&*world.catalog).expect("readable").is_stale, "{when}");
            assert_same(&mut driver, open_large(&world));
        }
    }
    assert_eq!(versions_after_crashes, BTreeSet::from([5, rows::FORMAT_VERSION]));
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
