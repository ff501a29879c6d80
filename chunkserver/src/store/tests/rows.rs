//! Corrupt catalog rows affect only the replicas that they belong to.

use std::{
    fs::{self, OpenOptions},
    os::unix::fs::FileExt as _,
    path::{Path, PathBuf},
};

use tidewater_proto::{
    geometry::{BLOCK_BYTES, CHUNK_BLOCKS, CHUNK_BYTES},
    ids::{ReplicaId, SegmentId, Sequence, VolumeId},
};

use super::{
    driver::{Driver, Op, World, read},
    faults::{completions, lost, on_two_devices},
    real::config,
};
use crate::store::{
    Completion, Recovered, ShardStore, Store,
    catalog::{
        Batch, Catalog as _, RocksCatalog,
        rows::{ChunkRow, Owner, Place, ReplicaRow, chunk_key, replica_key},
    },
    disk::Keep,
};

fn spoil(world: &World, key: Vec<u8>) {
    world.catalog.write(vec![(key, Some(b"?".to_vec()))]).expect("written");
}

fn damaged(found: &[Recovered]) -> Vec<(u64, bool)> {
    found.iter().map(|stored| (stored.replica.0, stored.damaged)).collect()
}

#[test]
fn a_malformed_row_damages_only_its_own_replica() {
    let world = World::new();
    let mut driver = Driver::new(world.open().expect("opens").0);
    assert!(driver.create(3));
    for replica in 1..=3 {
        driver.step(&Op::Write { replica, sector: 0, sectors: 8, byte: replica as u8 });
        driver.step(&Op::Poll);
        driver.step(&Op::Commit { replica, lag: 0 });
    }
    driver.step(&Op::Freeze);
    driver.step(&Op::Poll);
    let free = driver.store.accounts.free_chunks(&driver.store.contents);
    spoil(&world, chunk_key(ReplicaId(1), 0, Owner::Volume));
    spoil(&world, replica_key(ReplicaId(2)));

    let (mut store, found) = world.after_crash(Keep::None, 1).open().expect("opens");
    // The second replica's segment is unknown, so it is not listed.
    assert_eq!(damaged(&found), [(1, true), (3, false)]);
    assert_eq!([1, 2, 3].map(|id| store.damaged.has_given_up(ReplicaId(id))), [true, true, false]);
    assert_eq!(
        store.accounts.free_chunks(&store.contents),
        free + 1,
        "the second has its slot until it is deleted"
    );
    assert_eq!(read(&mut store, ReplicaId(3), 0, BLOCK_BYTES), [3; BLOCK_BYTES as usize]);
    for replica in [1, 2].map(ReplicaId) {
        store.delete(replica);
        let out = completions(&mut store);
        let deleted = matches!(out[..], [Completion::Deleted { replica: id }] if id == replica);
        assert!(deleted && !store.damaged.has_given_up(replica), "{out:?}");
    }
    assert_eq!(store.accounts.free_chunks(&store.contents), free + 2);
}

#[test]
fn malformed_rows_do_not_increase_the_loss_from_a_device_failure() {
    let mut world = World::new();
    drop(on_two_devices(&mut world));
    let spoilt = ReplicaId(9);
    spoil(&world, replica_key(spoilt));
    spoil(&world, chunk_key(spoilt, 0, Owner::Volume));
    let (mut store, _) = world.open().expect("opens");
    world.device.fail(5);
    assert!(store.fail_a_device());
    assert_eq!(lost(&completions(&mut store)), [1]);
}

const COPIES: u64 = 12;
const CHUNKS: u32 = 4;

/// Creates a directory whose catalog names chunks of many replicas.
fn fill(directory: &Path) {
    let rows = chunk_rows();
    open(directory);
    RocksCatalog::open(&directory.join("catalog")).expect("opens").write(rows).expect("written");
}

/// Like [`fill`], but writes the rows as the store does: each as an index row and a body.
fn fill_with_bodies(directory: &Path) {
    let store = Store::open(config(directory, 1), &World::identity()).expect("opens");
    store.catalog.write(chunk_rows()).expect("written");
    let stored = store.chunk_rows.0.get(&chunk_key(ReplicaId(1), 0, Owner::Volume));
    assert_eq!(stored.expect("readable").expect("stored")[0], 3, "a body");
}

fn chunk_rows() -> Batch {
    let mut batch = Vec::new();
    for replica in (1..=COPIES).map(ReplicaId) {
        let segment = SegmentId { volume: VolumeId(1), index: replica.0 as u32 };
        batch.push((replica_key(replica), Some(ReplicaRow::empty(segment).encode())));
        for chunk in 0..CHUNKS {
            let slot = replica.0 as u32 * CHUNKS + chunk;
            let mut row = ChunkRow::hole(Sequence(1));
            row.place = Some(Place { device: 1, slot });
            row.references = 1;
            // Use incompressible checksums, like real ones.
            let sum = |block| u64::from(slot * CHUNK_BLOCKS as u32 + block + 1);
            row.sums = (0..CHUNK_BLOCKS as u32)
                .map(|block| Some(sum(block).wrapping_mul(0x9e37_79b9_7f4a_7c15)))
                .collect();
            batch.push((chunk_key(replica, chunk, Owner::Volume), Some(row.encode())));
        }
    }
    batch
}

/// The table file to which a restart flushed all rows.
fn table(directory: &Path) -> PathBuf {
    let files = fs::read_dir(directory.join("catalog")).expect("a directory");
    let files = files.map(|file| file.expect("a file").path());
    let mut tables = files.filter(|path| path.extension().is_some_and(|kind| kind == "sst"));
    let table = tables.next().expect("a table");
    assert_eq!(tables.next(), None, "all others are merged with it");
    table
}

fn open(directory: &Path) -> (ShardStore, Vec<Recovered>) {
    let store = Store::open(config(directory, 1), &World::identity()).expect("opens");
    ShardStore::open(&store, 0).expect("opens")
}

/// Corrupts the byte at `offset`.
fn flip_byte(path: &Path, offset: u64) {
    let file = OpenOptions::new().read(true).write(true).open(path).expect("a file");
    let mut byte = [0];
    file.read_exact_at(&mut byte, offset).expect("read");
    file.write_all_at(&[!byte[0]], offset).expect("written");
}

#[tokio::test]
async fn a_corrupt_recent_row_hides_no_others() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    fill(directory.path());
    // Add enough replica rows that the last ones are far from the store-wide rows.
    let row = |replica: u64| {
        let segment = SegmentId { volume: VolumeId(2), index: replica as u32 };
        ReplicaRow::empty(segment).encode()
    };
    let last = 200;
    let mut young: Vec<_> =
        (COPIES + 1..=last).map(|id| (replica_key(ReplicaId(id)), Some(row(id)))).collect();
    let mut chunk = ChunkRow::hole(Sequence(1));
    chunk.place = Some(Place { device: 1, slot: 60 });
    chunk.references = 1;
    young.push((chunk_key(ReplicaId(last), 0, Owner::Volume), Some(chunk.encode())));
    let path = directory.path().join("catalog");
    RocksCatalog::open(&path).expect("opens").write(young).expect("written");
    // As if all of its slots had been used.
    let slots = OpenOptions::new().write(true).open(directory.path().join("d1/slots"));
    slots.and_then(|file| file.set_len(65 * CHUNK_BYTES)).expect("grown");
    let taken = COPIES as u32 * CHUNKS;
    assert_eq!(open(directory.path()).0.contents.devices()[0].room(), (63 - taken, 64));
    let table = table(directory.path());
    let row = row(last);
    let bytes = fs::read(&table).expect("readable");
    flip_byte(&table, bytes.windows(row.len()).position(|at| at == row).expect("its row") as u64);
    let (store, found) = open(directory.path());
    let whole = |id: u64| found.iter().any(|c| c.replica == ReplicaId(id) && !c.damaged);
    for id in 1..=COPIES {
        assert!(whole(id), "replica {id}");
        assert_eq!(store.contents.chunk_table(ReplicaId(id)).len(), CHUNKS as usize);
    }
    assert!(!whole(last) && found.len() > 100, "{}", found.len());
    assert_eq!(
        store.contents.devices()[0].room(),
        (64 - taken, 64),
        "a removed replica leaks no slots"
    );
}

#[tokio::test]
async fn a_corrupt_table_damages_the_replicas_with_rows_in_it() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    fill(directory.path());
    corrupt_the_table(&directory);
}

#[test]
fn a_corrupt_table_of_bodies_damages_the_replicas_with_rows_in_it() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    fill_with_bodies(directory.path());
    corrupt_the_table(&directory);
}

fn corrupt_the_table(directory: &tempfile::TempDir) {
    let sound = open(directory.path()).1;
    assert_eq!(damaged(&sound), (1..=COPIES).map(|id| (id, false)).collect::<Vec<_>>());

    let table = table(directory.path());
    flip_byte(&table, fs::metadata(&table).expect("a file").len() / 2);
    for start in ["the first", "the second"] {
        let (store, found) = open(directory.path());
        let lost: Vec<_> = found.iter().filter(|stored| stored.damaged).collect();
        assert!((1..=3).contains(&lost.len()), "{start} start loses {lost:?}");
        assert_eq!(found.len() as u64, COPIES);
        for stored in found.iter().filter(|stored| !stored.damaged) {
            assert_eq!(
                store.contents.chunk_table(stored.replica).len(),
                CHUNKS as usize,
                "{start} start"
            );
        }
        for stored in lost {
            assert!(stored.left.is_some(), "{start} start: {stored:?}");
            let directory = directory.path().join("catalog");
            let rows = RocksCatalog::open_read_only(&directory).expect("opens");
            for chunk in 0..CHUNKS {
                let key = chunk_key(stored.replica, chunk, Owner::Volume);
                let is_there = rows.get(&key).expect("readable").is_some();
                let lacks = stored.lacks.iter().any(|(a, b)| (*a..=*b).contains(&chunk));
                assert!(is_there || lacks, "{start} start: a hole at {chunk} of {stored:?}");
            }
        }
    }
}

#[test]
fn corruption_in_a_large_catalog_is_salvaged_at_the_start_after_it_is_read() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    fill_with_bodies(directory.path());
    open(directory.path());
    let table = table(directory.path());
    let path = directory.path().join("catalog");
    let padding = (0..65).map(|n| (vec![b'z', n], Some(vec![0; 1 << 20]))).collect();
    RocksCatalog::open(&path).expect("opens").write(padding).expect("written");
    flip_byte(&table, fs::metadata(&table).expect("a file").len() / 2);
    let lost = || open(directory.path()).1.iter().filter(|replica| replica.damaged).count();
    assert_eq!(lost(), 0, "start-up reads no block checksums");
    assert!(RocksCatalog::open(&path).expect("opens").scan(b"c", &mut |_, _| Ok(())).is_err());
    assert!((1..=3).contains(&lost()));
    assert!(!RocksCatalog::open(&path).expect("opens").needs_audit());
}
