//! Large writes reach the disk once, survive any crash, and leave chunks quick to read.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use proptest::prelude::*;
use tidewater_proto::{
    entry::{Change, Payload},
    geometry::{BLOCK_BYTES, CHUNK_BYTES, Extent},
    ids::ReplicaId,
};

use super::{
    crash::KEEPS,
    driver::{Driver, Op, SEGMENT, World, change, read},
    model::restart,
    verify::{look, texts},
};
use crate::store::{
    catalog::{
        Catalog as _,
        rows::{CHUNK_PREFIX, ChunkRow},
    },
    disk::Keep,
    journal::Shape,
};

const ONE: ReplicaId = ReplicaId(1);
const SEGMENT_BLOCKS: u64 = SEGMENT / BLOCK_BYTES;

pub(super) fn world() -> World {
    let shape = Shape { files: 4, file_bytes: 2 << 20 };
    World { shape, overlay_bytes: 8 << 20, ..World::new() }
}

fn start(world: &World) -> Driver {
    let mut driver = Driver::new(world.open().expect("opens").0);
    driver.store.measure(0, 2);
    assert!(driver.create(2));
    driver.poll();
    driver
}

/// Appends a write in which every sector is unique, so that a misplaced block cannot go unnoticed.
fn append(driver: &mut Driver, replica: u64, offset: u64, len: u64) {
    let extent = Extent::new(offset, len.min(SEGMENT - offset), SEGMENT).expect("valid");
    let known = &driver.known[&ReplicaId(replica)];
    let seed = replica << 56 | known.epoch.0 << 48 | (known.log.len() as u64) << 32;
    let mut data = vec![1; extent.len() as usize];
    for (sector, at) in data.chunks_mut(512).zip(offset..) {
        sector[..8].copy_from_slice(&(seed | at).to_le_bytes());
    }
    let data = Payload::new(extent, Bytes::from(data));
    driver.append(ReplicaId(replica), Change::Write { extent, data });
}

/// Writes and commits blocks of the first replica.
pub(super) fn write(driver: &mut Driver, block: u64, blocks: u64) {
    append(driver, 1, block * BLOCK_BYTES, blocks * BLOCK_BYTES);
    driver.poll();
    driver.step(&Op::Commit { replica: 1, lag: 0 });
}

pub(super) fn destage(driver: &mut Driver) {
    driver.freeze();
    driver.poll();
}

/// Destages everything, and compacts as an idle shard does.
pub(super) fn settle(driver: &mut Driver) {
    destage(driver);
    for _ in 0..100 {
        driver.store.destaging.tidy(&driver.store.contents);
        driver.poll();
    }
    assert!(!driver.store.destaging.is_scattered() && !driver.failed);
}

fn check(driver: &mut Driver) {
    for replica in [1, 2].map(ReplicaId) {
        let known = &driver.known[&replica];
        let mut want = vec![0; SEGMENT as usize];
        known.log[..known.commit as usize].iter().for_each(|entry| change(&mut want, entry));
        assert!(read(&mut driver.store, replica, 0, SEGMENT) == want, "content of {replica}");
    }
}

fn rows(world: &World) -> Vec<ChunkRow> {
    let mut rows = Vec::new();
    let add = &mut |_: &[u8], row: &[u8]| {
        rows.push(ChunkRow::decode(row)?);
        Ok(())
    };
    world.rows().scan(CHUNK_PREFIX, add).expect("readable");
    rows
}

fn away(world: &World) -> usize {
    rows(world).iter().map(|row| row.away.len()).sum()
}

pub(super) fn allocated(driver: &Driver) -> u32 {
    let (available, slots) = driver.store.contents.devices()[0].room();
    slots - available
}

/// Bytes that `work` reads from and writes to the device.
pub(super) fn device_bytes(driver: &mut Driver, work: impl FnOnce(&mut Driver)) -> u64 {
    let before = driver.store.contents.devices()[0].totals().bytes;
    work(driver);
    driver.store.contents.devices()[0].totals().bytes - before
}

/// The first replica with both chunks in their own slots.
pub(super) fn filled(world: &World) -> Driver {
    let mut driver = start(world);
    write(&mut driver, 0, 256);
    write(&mut driver, 256, 256);
    settle(&mut driver);
    driver
}

#[test]
fn random_large_writes_reach_the_disk_once_and_reuse_their_space() {
    // A batch with a payload of 64 KiB would not fit into these journal files.
    let world = World { shape: Shape { files: 16, file_bytes: 64 << 10 }, ..world() };
    let mut driver = filled(&world);
    let bytes = device_bytes(&mut driver, |driver| {
        for n in 0..256 {
            // No write starts a chunk, where it could pass for a stream.
            let piece = n * 11 % 30;
            write(driver, piece / 15 * 256 + (1 + piece % 15) * 16, 16);
            if n % 8 == 7 {
                destage(driver);
            }
        }
    });
    assert_eq!((driver.known[&ONE].commit, bytes), (2 + 256, 256 * (64 << 10)));
    assert!(allocated(&driver) <= 2 + 4, "{} slots for 16 MiB of overwrites", allocated(&driver));
    assert!(device_bytes(&mut driver, settle) <= CHUNK_BYTES * 5 / 4, "one sparse slot at most");
    assert!(away(&world) >= 30 * 16 - 64, "idle compaction leaves the extents alone");
    check(&mut driver);
}

#[test]
fn a_sequential_stream_ends_in_the_chunks_own_slots() {
    let world = world();
    let mut driver = start(&world);
    for pass in ["new chunks", "overwrites"] {
        let bytes = device_bytes(&mut driver, |driver| {
            // The second chunk begins with a small write, as the rest of an unaligned large one does.
            for (block, blocks) in [(0, 100), (100, 100), (200, 56), (256, 4), (260, 252)] {
                write(driver, block, blocks);
                if block == 100 {
                    destage(driver);
                }
            }
            settle(driver);
        });
        assert_eq!((bytes, away(&world), allocated(&driver)), (SEGMENT, 0, 2), "{pass}");
        assert_eq!(driver.store.contents.devices()[0].used_slots(), 2, "{pass}");
        check(&mut driver);
    }
}

#[test]
fn allocation_reclaims_slots_used_by_extents() {
    let world = World { capacity_bytes: 32 * CHUNK_BYTES, ..world() };
    let mut driver = filled(&world);
    write(&mut driver, 100, 128);
    settle(&mut driver);
    assert_eq!(away(&world), 128);
    for replica in 3..=16 {
        let id = ReplicaId(replica);
        driver.store.create(id, super::driver::segment(id)).expect("created");
        driver.known.insert(id, driver.known[&ONE].fresh());
        append(&mut driver, replica, CHUNK_BYTES - BLOCK_BYTES, 2 * BLOCK_BYTES);
        driver.poll();
        driver.step(&Op::Commit { replica, lag: 0 });
        destage(&mut driver);
    }
    assert_eq!((away(&world), allocated(&driver), driver.failed), (0, 30, false));
    check(&mut driver);
}

#[test]
fn small_writes_leave_a_primary_contiguous() {
    let world = world();
    let mut driver = filled(&world);
    driver.primaries.insert(ONE);
    write(&mut driver, 64, 128);
    destage(&mut driver);
    (0..40).for_each(|n| write(&mut driver, n * 12, 1));
    destage(&mut driver);
    let runs = rows(&world).iter().map(|row| row.away_runs().count()).sum::<usize>();
    assert_eq!((away(&world), runs), (128, 1), "only the extent is outside the chunks' own slots");
    check(&mut driver);
}

#[test]
fn a_large_read_defragments_its_range() {
    let world = world();
    let mut driver = filled(&world);
    (0..32).for_each(|n| write(&mut driver, n * 16, 1));
    destage(&mut driver);
    read(&mut driver.store, ONE, 0, 15 * BLOCK_BYTES);
    assert_eq!(away(&world), 32, "a small read moves nothing");
    read(&mut driver.store, ONE, 0, CHUNK_BYTES);
    assert_eq!(away(&world), 16);
    check(&mut driver);
    assert_eq!(away(&world), 0);
    check(&mut driver);
}

#[test]
fn a_corrupt_extent_that_recovery_needs_damages_its_replica() {
    let world = world();
    let mut driver = filled(&world);
    write(&mut driver, 100, 16);
    write(&mut driver, 300, 16);
    let world = world.after_crash(Keep::None, 1);
    assert_eq!(texts(&look(&world)), [""; 0]);
    // The third slot holds both payloads.
    world.device.flip("slots", 3 * CHUNK_BYTES + 20 * BLOCK_BYTES, 0);
    assert_eq!(texts(&look(&world)).len(), 1);
    assert!(world.open().expect("opens").1.iter().map(|found| found.damaged).eq([true, false]));
}

#[derive(Clone, Debug)]
enum Step {
    /// Replica, first block and number of blocks.
    Write(u64, u64, u64),
    /// Continues the replica's last write with this many blocks.
    Continue(u64, u64),
    /// Appends, commits and destages a write.
    Settle(u64, u64, u64),
    Lead(u64),
    Op(Op),
    Restart(Keep, u64),
    Check,
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let replica = 1..3_u64;
    let block = prop_oneof![0..SEGMENT_BLOCKS, (0..16_u64).prop_map(|n| n * 32)];
    let blocks = prop_oneof![1 => 1..16_u64, 3 => 16..130_u64];
    let op = prop_oneof![
        1 => (replica.clone(), 0..96_u64, 1..24_u64).prop_map(
            |(replica, sector, sectors)| Op::Write { replica, sector, sectors, byte: 9 }),
        1 => (replica.clone(), 0..96_u64, 1..24_u64).prop_map(
            |(replica, sector, sectors)| Op::Zero { replica, sector, sectors }),
        1 => (replica.clone(), 0..2_u64).prop_map(|(replica, chunk)| Op::Discard { replica, chunk }),
        1 => (replica.clone(), 0..2_u64).prop_map(|(replica, chunk)| Op::Fill { replica, chunk, byte: 7 }),
        1 => replica.clone().prop_map(|replica| Op::Replace { replica }),
        6 => (replica.clone(), 0..2_u64).prop_map(|(replica, lag)| Op::Commit { replica, lag }),
        4 => Just(Op::Freeze),
        6 => Just(Op::Poll),
        2 => Just(Op::Tidy),
    ];
    let write = (replica.clone(), block, blocks.clone());
    let step = prop_oneof![
        6 => write.clone().prop_map(|(replica, block, blocks)| Step::Write(replica, block, blocks)),
        4 => write.prop_map(|(replica, block, blocks)| Step::Settle(replica, block, blocks)),
        4 => (replica.clone(), blocks).prop_map(|(replica, blocks)| Step::Continue(replica, blocks)),
        1 => replica.prop_map(Step::Lead),
        16 => op.prop_map(Step::Op),
        2 => (prop::sample::select(&KEEPS), 1..12_u64).prop_map(|(keep, at)| Step::Restart(keep, at)),
        1 => Just(Step::Check),
    ];
    prop::collection::vec(step, 1..100)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(96))]

    #[test]
    fn large_writes_read_back_and_leak_no_slot_through_crashes(steps in steps()) {
        let mut world = world();
        let mut driver = start(&world);
        let mut ends = BTreeMap::new();
        for step in steps {
            let mut append = |replica: u64, block: Option<u64>, blocks: u64| {
                let block = block.unwrap_or(ends.get(&replica).copied().unwrap_or(0));
                let blocks = blocks.min(256 - block % 256);
                ends.insert(replica, (block + blocks) % SEGMENT_BLOCKS);
                append(&mut driver, replica, block * BLOCK_BYTES, blocks * BLOCK_BYTES);
            };
            match step {
                Step::Write(replica, block, blocks) => append(replica, Some(block), blocks),
                Step::Continue(replica, blocks) => append(replica, None, blocks),
                Step::Settle(replica, block, blocks) => {
                    append(replica, Some(block), blocks);
                    driver.poll();
                    driver.step(&Op::Commit { replica, lag: 0 });
                    destage(&mut driver);
                }
                Step::Lead(replica) => driver.primaries = BTreeSet::from([ReplicaId(replica)]),
                Step::Op(op) => driver.step(&op),
                Step::Restart(keep, at) => {
                    (world, driver) = restart(&world, driver, keep, at);
                    prop_assert_eq!(texts(&look(&world)), [""; 0]);
                }
                Step::Check => check(&mut driver),
            }
            prop_assert!(!driver.failed);
        }
        driver.poll();
        settle(&mut driver);
        check(&mut driver);
        prop_assert_eq!(texts(&look(&world)), [""; 0]);
        for replica in [1, 2] {
            driver.store.delete(ReplicaId(replica));
        }
        driver.poll();
        settle(&mut driver);
        prop_assert_eq!((allocated(&driver), driver.store.accounts.reserved_slots()), (0, 0));
    }
}
