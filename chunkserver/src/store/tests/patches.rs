//! Chunk rows that are split into a body and a head: the conversion, and the loss of a half.

use tidewater_proto::ids::{ReplicaId, Sequence};

use super::{
    driver::{Driver, Op, World},
    verify::{look, texts},
};
use crate::store::{
    Completion, ReadError,
    catalog::{
        Catalog as _, Indexed, index,
        rows::{ChunkRow, Owner, chunk_key},
    },
    chunk_extent,
    disk::Keep,
};

const ONE: ReplicaId = ReplicaId(1);
/// The first sector of chunk 1, numbered within the hot ranges.
const SECOND_CHUNK: u64 = 64;

fn write(driver: &mut Driver, sector: u64, byte: u8) {
    let write = Op::Write { replica: 1, sector, sectors: 8, byte };
    for op in [write, Op::Poll, Op::Commit { replica: 1, lag: 0 }, Op::Freeze, Op::Poll] {
        driver.step(&op);
    }
}

/// Stores two chunks with unsplit rows. The first has a block in a mixed slot.
fn unsplit(world: &World) -> Driver {
    let mut driver = Driver::new(world.open().expect("opens").0);
    assert!(driver.create(1));
    for (sector, byte) in [(0, 1), (16, 2), (SECOND_CHUNK, 3)] {
        write(&mut driver, sector, byte);
    }
    driver.step(&Op::Unsplit);
    driver
}

/// Writes to the first chunk of [`unsplit`], so that the chunk's row has a body and a patched head.
fn patched(world: &World) -> Driver {
    let mut driver = unsplit(world);
    write(&mut driver, 8, 4);
    write(&mut driver, 24, 5);
    driver
}

/// The keys of a chunk's body and head.
fn keys(chunk: u32) -> [Vec<u8>; 2] {
    let body = chunk_key(ONE, chunk, Owner::Volume);
    let head = [b"x", &body[1..]].concat();
    [body, head]
}

fn halves(world: &World, chunk: u32) -> [Vec<u8>; 2] {
    keys(chunk).map(|key| world.catalog.get(&key).expect("readable").expect("stored"))
}

fn versions(world: &World, chunk: u32) -> [u8; 2] {
    halves(world, chunk).map(|row| row[0])
}

#[test]
fn a_chunk_converts_at_its_next_change_and_then_keeps_its_body_until_the_patch_is_full() {
    let world = World::new();
    let mut driver = unsplit(&world);
    assert_eq!([versions(&world, 0), versions(&world, 1)], [[2, 1], [1, 1]]);
    write(&mut driver, 8, 4);
    assert_eq!([versions(&world, 0), versions(&world, 1)], [[3, 2], [1, 1]]);
    let [body, _] = halves(&world, 0);
    for block in 0..4 {
        write(&mut driver, block * 8, 9);
        assert_eq!(halves(&world, 0)[0] == body, block < 3, "after block {block}");
        let mut restarted = Driver::new(world.after_crash(Keep::None, 1).open().expect("opens").0);
        assert!(restarted.read_hot(ONE) == *driver.known[&ONE].contents.last().expect("written"));
    }
    assert!(!index::survey(&*world.catalog).expect("readable").is_stale);
    assert_eq!(texts(&look(&world)), [""; 0]);
}

#[test]
fn a_batch_may_replace_a_body_and_then_write_the_chunk_again() {
    let world = World::new();
    drop(patched(&world));
    let catalog = Indexed(world.catalog.clone());
    let [key, _] = keys(0);
    let row = catalog.read(ONE, 0, None).expect("readable").expect("stored");
    let later = ChunkRow { changed: Sequence(99), ..row.clone() };
    for first in [Some(ChunkRow { references: 2, ..row }.encode()), None] {
        let batch = vec![(key.clone(), first), (key.clone(), Some(later.encode()))];
        let catalog = Indexed(world.after_crash(Keep::All, 1).catalog);
        catalog.write(batch).expect("written");
        assert_eq!(catalog.read(ONE, 0, None).expect("readable"), Some(later.clone()));
    }
}

#[test]
fn a_missing_or_mismatched_row_half_is_damage_and_never_a_hole() {
    let [body, head] = keys(0);
    let donor = World::new();
    let mut driver = patched(&donor);
    (0..4).for_each(|block| write(&mut driver, block * 8, 9));
    let [other_body, other_head] = halves(&donor, 0).map(Some);
    for damage in [(&body, None), (&head, None), (&body, other_body), (&head, other_head)] {
        let world = World::new();
        drop(patched(&world));
        let (mut store, _) = world.open().expect("opens");
        world.catalog.write(vec![(damage.0.clone(), damage.1.clone())]).expect("written");
        let findings = texts(&look(&world));
        assert!(findings.iter().any(|text| text.contains("malformed")), "{damage:?}: {findings:?}");

        let extent = chunk_extent(0, 2 << 20).expect("a chunk");
        assert!(store.reader().read(ONE, extent, false, 1).is_none());
        let mut out = Vec::new();
        store.poll(&mut out);
        let has_failed = |done: &Completion| {
            matches!(done, Completion::Read { result: Err(ReadError::OutOfService), .. })
        };
        assert!(out.iter().any(has_failed), "{damage:?}: {out:?}");

        for point in 1..=4 {
            let world = world.after_crash(Keep::All, 1);
            world.clock.crash_at(point);
            drop(world.open());
            let (store, found) = world.after_crash(Keep::None, 1).open().expect("opens");
            assert!(found[0].damaged && found[0].left.is_some(), "{damage:?}: {found:?}");
            assert_eq!(found[0].lacks, [(0, 0)], "only the first chunk is fetched again");
            let (free, slots) = store.contents.devices()[0].room();
            assert_eq!(slots - free, 1, "only the second chunk has a slot");
        }
    }
}
