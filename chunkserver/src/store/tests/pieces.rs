//! Pieces of slow chunks on flash (INV-PIECE).

use proptest::{collection::vec, prelude::*};
use tidewater_proto::{
    geometry::{CHUNK_BYTES, Extent},
    ids::ReplicaId,
};

use super::driver::{Driver, Op, SEGMENT, World, read, segment};
use crate::{
    store::{
        Completion, PieceEvent, Tier,
        disk::{Keep, SimDisk},
    },
    tiering::{PIECE_BYTES, PieceId, Run},
};

const ONE: ReplicaId = ReplicaId(1);
const BLOCK: u64 = 4_096;
const FLASH_SLOTS: u32 = 16;
const BYTE: u8 = 7;

fn run(pieces: std::ops::Range<u32>) -> Run {
    let segment = segment(ONE);
    Run { segment: (segment.volume.0, segment.index), pieces }
}

fn piece(number: u32) -> PieceId {
    run(number..number + 1).first()
}

fn commit(driver: &mut Driver, change: Op) {
    for op in [change, Op::Poll, Op::Commit { replica: 1, lag: 0 }, Op::Freeze, Op::Poll] {
        driver.step(&op);
    }
}

/// A replica whose two chunks are on the hard disk.
fn slow_replica() -> (World, Driver) {
    let mut world = World::new();
    world.capacity_bytes = u64::from(FLASH_SLOTS) * CHUNK_BYTES;
    world.second = Some(SimDisk::new(&world.clock, "second"));
    let mut driver = Driver::new(world.open().expect("opens").0);
    assert!(driver.create(2));
    for chunk in 0..2 {
        commit(&mut driver, Op::Fill { replica: 1, chunk, byte: BYTE });
        assert!(driver.start_move(ONE, chunk as u32, Tier::Hdd, 7));
        driver.poll();
        assert_eq!(driver.store.moves.take_moved(), [(7, true)]);
    }
    (world, driver)
}

/// The same, with its first two pieces on flash.
fn with_pieces() -> (World, Driver) {
    let (world, mut driver) = slow_replica();
    driver.store.reads.pieces.want(&run(0..2));
    assert_eq!(slow_reads(&mut driver, 0, BLOCK), 1);
    let ready = [0, 1].map(|number| PieceEvent::Ready(piece(number)));
    assert_eq!(driver.store.reads.pieces.take_events(), ready);
    (world, driver)
}

fn slow_operations(driver: &Driver) -> u64 {
    driver.store.contents.devices()[1].totals().operations
}

/// Reads past the block cache, checks the data, and returns the hard disk's operations.
fn slow_reads(driver: &mut Driver, offset: u64, bytes: u64) -> u64 {
    let before = slow_operations(driver);
    driver.store.reads.evict(ONE, Extent::new(offset, bytes, SEGMENT).expect("valid"));
    assert!(read(&mut driver.store, ONE, offset, bytes).iter().all(|&byte| byte == BYTE));
    slow_operations(driver) - before
}

fn flash_slots(driver: &Driver) -> u32 {
    FLASH_SLOTS - driver.store.contents.devices()[0].room().0
}

#[test]
fn one_disk_operation_fills_the_wanted_pieces_which_then_serve_their_reads() {
    let (_world, mut driver) = with_pieces();
    assert_eq!(slow_reads(&mut driver, 512, 2 * PIECE_BYTES - 512), 0);
    assert_eq!(slow_reads(&mut driver, PIECE_BYTES, PIECE_BYTES + BLOCK), 1, "piece 2 is absent");
    assert_eq!(flash_slots(&driver), 1);
    assert_eq!(driver.store.contents.devices()[0].used_slots(), 0);
    let extent = Extent::new(BLOCK, BLOCK, SEGMENT).expect("valid");
    assert_eq!(driver.store.reads.piece_device(&driver.store.contents, ONE, extent), Some(0));
    for number in 0..2 {
        driver.store.reads.pieces.remove(piece(number));
    }
    driver.poll();
    assert_eq!(flash_slots(&driver), 0);
}

#[test]
fn a_read_that_overtakes_a_load_waits_for_it() {
    let (_world, mut driver) = slow_replica();
    driver.store.reads.pieces.want(&run(3..5));
    driver.store.reads.load_pieces(&driver.store.contents, ONE, 0);
    assert_eq!(slow_reads(&mut driver, 4 * PIECE_BYTES, BLOCK), 1);
}

#[test]
fn a_stale_piece_is_a_miss() {
    let (_world, mut driver) = with_pieces();
    commit(&mut driver, Op::Write { replica: 1, sector: 8, sectors: 8, byte: 9 });
    assert_eq!(read(&mut driver.store, ONE, BLOCK, BLOCK), [9; BLOCK as usize]);
    assert_eq!(driver.store.reads.pieces.take_events(), [PieceEvent::Lost(piece(0))]);
}

#[test]
fn a_corrupt_or_unreadable_piece_is_a_miss() {
    let (world, mut driver) = with_pieces();
    driver.store.contents.devices()[0].sync().expect("synced");
    for slot in 1..=2 {
        world.device.flip("slots", slot * CHUNK_BYTES, 0);
    }
    assert_eq!(slow_reads(&mut driver, 0, BLOCK), 1);
    world.device.fail_reads(1);
    assert_eq!(slow_reads(&mut driver, PIECE_BYTES, BLOCK), 1);
    let lost = [0, 1].map(|number| PieceEvent::Lost(piece(number)));
    assert_eq!(driver.store.reads.pieces.take_events(), lost);
}

#[test]
fn a_check_finds_the_corruption_that_a_piece_hides_from_clients() {
    let (world, mut driver) = with_pieces();
    world.second.as_ref().expect("two devices").flip("slots", CHUNK_BYTES, 0);
    assert_eq!(slow_reads(&mut driver, 0, BLOCK), 0);
    let extent = Extent::new(0, BLOCK, SEGMENT).expect("valid");
    assert!(driver.store.reader().read_uncached(ONE, extent, false, 1).is_none());
    let mut out = Vec::new();
    driver.store.poll(&mut out);
    assert!(matches!(out[..], [Completion::Read { result: Err(_), .. }]), "{out:?}");
}

#[test]
fn losing_the_flash_with_all_pieces_keeps_the_replica_in_service() {
    let (world, mut driver) = with_pieces();
    world.device.fail(5);
    assert!(driver.store.fail_a_device());
    driver.poll();
    assert_eq!(slow_reads(&mut driver, 0, BLOCK), 1);
    driver.store.reads.pieces.limit(u64::MAX);
    driver.poll();
    assert_eq!(driver.store.contents.devices()[0].piece_bytes(), 0);
    assert!(!driver.failed && !driver.store.has_left(ONE));
}

#[test]
fn a_restart_a_drain_and_a_smaller_room_each_free_the_slots() {
    let (world, driver) = with_pieces();
    assert_eq!(flash_slots(&driver), 1);
    let reopened = Driver::new(world.after_crash(Keep::All, 1).open().expect("opens").0);
    assert_eq!(flash_slots(&reopened), 0);
    for (is_draining, room, slots) in [(false, 1, 1), (true, 1, 0), (false, 0, 0)] {
        let (_world, mut driver) = with_pieces();
        driver.store.contents.devices()[0].set_draining(is_draining);
        driver.store.reads.pieces.limit(room);
        driver.poll();
        assert_eq!(flash_slots(&driver), slots);
    }
}

#[test]
fn destaging_takes_the_last_slot_back_from_pieces() {
    let (_world, mut driver) = with_pieces();
    for device in driver.store.contents.devices() {
        while device.allocate().is_ok() {}
    }
    // The new chunk has the same bytes as the piece, so only the slot's release can cause the miss.
    let write = Op::Write { replica: 2, sector: 0, sectors: 8, byte: BYTE };
    for op in [write, Op::Poll, Op::Commit { replica: 2, lag: 0 }, Op::Freeze, Op::Poll] {
        driver.step(&op);
    }
    assert_eq!(driver.store.contents.device_of(ReplicaId(2), 0), Some(0));
    assert_eq!(slow_reads(&mut driver, 0, BLOCK), 1);
    assert!(!driver.failed);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]

    /// No write drops a piece here, so only the checksums keep reads current.
    #[test]
    fn reads_are_current_whatever_pieces_exist(
        steps in vec((0..8_u8, 0..32_u32, 0..40_u64, 1..255_u8), 0..40),
    ) {
        let (_world, mut driver) = slow_replica();
        for (kind, number, sector, byte) in steps {
            let chunk = number / 16;
            match kind {
                0 => commit(&mut driver, Op::Write { replica: 1, sector, sectors: 5, byte }),
                1 => commit(&mut driver, Op::Zero { replica: 1, sector, sectors: 8 }),
                2 => driver.store.reads.pieces.remove(piece(number)),
                3 => driver.store.reads.pieces.limit(sector % 2),
                4 => driver.store.reads.load_pieces(&driver.store.contents, ONE, chunk),
                _ => driver.store.reads.pieces.want(&run(chunk * 16..(chunk + 1) * 16)),
            }
            if byte % 2 == 0 {
                driver.store.reads.evict(ONE, Extent::new(0, SEGMENT, SEGMENT).expect("valid"));
                let found = driver.read_hot(ONE);
                prop_assert!(Some(&found) == driver.known[&ONE].contents.last());
            }
        }
        driver.poll();
        driver.store.reads.pieces.limit(0);
        driver.poll();
        prop_assert_eq!(driver.store.contents.devices()[0].piece_bytes(), 0);
    }
}
