//! Blocks in mixed slots are readable, yield space to chunks and eventually return to their home slots.

use std::collections::BTreeSet;

use tidewater_proto::{geometry::CHUNK_BYTES, ids::ReplicaId};

use super::{
    driver::{Driver, Op, World},
    faults::completions,
    real::{self, REPLICA, entry},
};
use crate::store::{
    Completion,
    catalog::{
        Catalog as _,
        rows::{CHUNK_PREFIX, ChunkRow},
    },
    disk::Keep,
};

const SECTORS: u64 = 8;

/// Writes a block of a replica and brings it to the slots.
fn write(driver: &mut Driver, replica: u64, block: u64, byte: u8) {
    for op in [
        Op::Write { replica, sector: block * SECTORS, sectors: SECTORS, byte },
        Op::Poll,
        Op::Commit { replica, lag: 0 },
        Op::Freeze,
        Op::Poll,
    ] {
        driver.step(&op);
    }
    assert!(!driver.failed);
}

/// Blocks of all chunks that lie in mixed slots.
fn away(world: &World) -> usize {
    let mut blocks = 0;
    let count = &mut |_: &[u8], row: &[u8]| {
        blocks += ChunkRow::decode(row)?.away.len();
        Ok(())
    };
    world.rows().scan(CHUNK_PREFIX, count).expect("readable");
    blocks
}

/// Two replicas with three blocks each, the last two of each in a mixed slot.
fn scattered(world: &World) -> Driver {
    let mut driver = Driver::new(world.open().expect("opens").0);
    assert!(driver.create(2));
    for replica in [1, 2] {
        write(&mut driver, replica, 0, 1);
        write(&mut driver, replica, 2, 2);
        write(&mut driver, replica, 4, 3);
    }
    assert_eq!(away(world), 4);
    driver
}

fn check(driver: &mut Driver) {
    for replica in [1, 2].map(ReplicaId) {
        let known = &driver.known[&replica];
        let want = known.contents[known.commit as usize].clone();
        assert!(driver.read_hot(replica) == want, "content of {replica}");
    }
}

#[test]
fn single_blocks_share_a_mixed_slot_until_merged_into_their_chunks() {
    let world = World::new();
    let mut driver = scattered(&world);
    check(&mut driver);
    let free = driver.store.accounts.free_chunks(&driver.store.contents);
    driver.step(&Op::Tidy);
    driver.step(&Op::Poll);
    assert_eq!((away(&world), driver.store.destaging.is_scattered()), (0, false));
    assert_eq!(
        driver.store.accounts.free_chunks(&driver.store.contents),
        free,
        "mixed slots are nobody's space"
    );
    check(&mut driver);
    // The slot is free for others.
    let device = &driver.store.contents.devices()[0];
    let (available, slots) = device.room();
    assert_eq!(slots - available, 2, "one slot a chunk");
}

#[test]
fn a_block_that_cannot_be_read_or_is_corrupt_stays_where_it_is() {
    let world = World::new();
    let mut driver = scattered(&world);
    let tidy = |driver: &mut Driver| [Op::Tidy, Op::Poll].iter().for_each(|op| driver.step(op));
    world.device.fail_reads(1_000);
    tidy(&mut driver);
    world.device.fail_reads(0);
    assert_eq!(away(&world), 4, "unreadable blocks stay for a repair or retry");
    check(&mut driver);
    // Corrupt one block. The retry moves the others to their home slots.
    let slot = mixed_slot(&world);
    world.device.flip("slots", (u64::from(slot) + 1) * CHUNK_BYTES + 99, 0);
    write(&mut driver, 1, 5, 7);
    assert_eq!(away(&world), 5, "the new one in a slot of its own");
    tidy(&mut driver);
    tidy(&mut driver);
    assert_eq!(away(&world), 1);
}

/// Returns the only mixed slot in use.
fn mixed_slot(world: &World) -> u32 {
    let mut slots = BTreeSet::new();
    let note = &mut |_: &[u8], row: &[u8]| {
        slots.extend(ChunkRow::decode(row)?.away.iter().map(|(_, spot)| spot.slot));
        Ok(())
    };
    world.rows().scan(CHUNK_PREFIX, note).expect("readable");
    assert_eq!(slots.len(), 1);
    slots.pop_first().expect("one")
}

#[test]
fn block_ownership_in_mixed_slots_survives_a_restart() {
    let world = World::new();
    let driver = scattered(&world);
    let known = driver.known.clone();
    drop(driver);
    let world = world.after_crash(Keep::None, 1);
    let mut driver = Driver::new(world.open().expect("opens").0);
    driver.known = known;
    assert!(driver.store.destaging.is_scattered());
    let chunks = [1, 2].map(|id| driver.store.contents.chunk_count(ReplicaId(id)) as u32);
    assert_eq!(driver.store.contents.devices()[0].used_slots(), chunks[0] + chunks[1]);
    check(&mut driver);
    // Overwrites and deletions leak no slots.
    driver.store.delete(ReplicaId(1));
    let out = completions(&mut driver.store);
    assert!(matches!(out[..], [Completion::Deleted { .. }]), "{out:?}");
    driver.step(&Op::Tidy);
    driver.step(&Op::Poll);
    let (available, slots) = driver.store.contents.devices()[0].room();
    assert_eq!((slots - available, away(&world)), (1, 0));
}

#[test]
fn a_filling_device_reclaims_mixed_slots_for_chunks() {
    let mut world = World::new();
    world.capacity_bytes = 16 * CHUNK_BYTES;
    let mut driver = scattered(&world);
    // Six segments of two chunks leave two slots: too few for mixed ones.
    for replica in 3..=8 {
        let id = ReplicaId(replica);
        driver.store.create(id, super::driver::segment(id)).expect("created");
        driver.known.insert(id, driver.known[&ReplicaId(1)].fresh());
        write(&mut driver, replica, 0, 9);
        write(&mut driver, replica, 8, 9);
    }
    assert_eq!(driver.store.accounts.free_chunks(&driver.store.contents), 2);
    write(&mut driver, 1, 1, 4);
    assert_eq!((away(&world), driver.store.destaging.is_scattered()), (0, false));
    check(&mut driver);
}

/// Disk operations of a round with 86 scattered blocks, while `pending` more blocks arrive.
fn round_operations(pending: u64) -> u64 {
    let world = World::new();
    let (mut store, _) = world.open().expect("opens");
    store.create(REPLICA, real::segment()).expect("created");
    store.apply(REPLICA, &entry(1, 0, CHUNK_BYTES));
    store.freeze(Vec::new());
    completions(&mut store);
    (0..86).for_each(|n| store.apply(REPLICA, &entry(2 + n, 3 * n * 4096, 4096)));
    store.freeze(Vec::new());
    store.apply(REPLICA, &entry(100, CHUNK_BYTES, pending * 4096));
    let before = world.clock.ops();
    completions(&mut store);
    let operations = world.clock.ops() - before;
    assert_eq!(away(&world), 86);
    operations
}

#[test]
fn a_round_writes_larger_pieces_once_the_next_generation_fills() {
    assert_eq!(round_operations(1), round_operations(64) + 1);
}
