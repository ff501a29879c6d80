//! Tier moves, spilling, draining and the isolation of slow devices.

use std::{
    sync::{Arc, RwLock},
    time::Duration,
};

use tidewater_proto::{
    geometry::{CHUNK_BYTES, Extent},
    ids::{ReplicaId, Sequence},
};

use super::{
    driver::{Driver, Op, SEGMENT, World, read},
    real::{durable, entry, wait},
};
use crate::store::{
    ChunkImage, Completion, Execution, Freeze, HostTime, Record, ShardStore, Store, Tier,
    catalog::rows::heat_key,
    disk::{Keep, SimDisk},
};

const ONE: ReplicaId = ReplicaId(1);
const TWO: ReplicaId = ReplicaId(2);

fn two_tiers(fast_slots: u64) -> (World, Driver) {
    let mut world = World::new();
    world.capacity_bytes = fast_slots * CHUNK_BYTES;
    world.second = Some(SimDisk::new(&world.clock, "second"));
    let mut driver = Driver::new(world.open().expect("opens").0);
    assert!(driver.create(2));
    write(&mut driver, 1, 1);
    (world, driver)
}

/// Writes one block of a replica's first chunk and queues a destage round.
fn freeze_write(driver: &mut Driver, replica: u64, byte: u8) {
    let write = Op::Write { replica, sector: u64::from(byte) * 8, sectors: 8, byte };
    for op in [write, Op::Poll, Op::Commit { replica, lag: 0 }, Op::Freeze] {
        driver.step(&op);
    }
}

fn write(driver: &mut Driver, replica: u64, byte: u8) {
    freeze_write(driver, replica, byte);
    driver.poll();
}

fn finish(driver: &mut Driver) -> bool {
    driver.poll();
    let [(7, moved)] = driver.store.moves.take_moved()[..] else { panic!("expected one outcome") };
    moved
}

fn move_to(driver: &mut Driver, tier: Tier) -> bool {
    assert!(driver.start_move(ONE, 0, tier, 7));
    finish(driver)
}

fn used(driver: &Driver) -> Vec<u32> {
    driver.store.contents.devices().iter().map(|device| device.room().1 - device.room().0).collect()
}

fn assert_intact(driver: &mut Driver) {
    driver.store.reads.evict(ONE, Extent::new(0, SEGMENT, SEGMENT).expect("valid"));
    assert!(Some(&driver.read_hot(ONE)) == driver.known[&ONE].contents.last());
}

#[test]
fn a_move_keeps_content_and_sequence_and_a_rewrite_keeps_the_tier() {
    let (world, mut driver) = two_tiers(16);
    let table = driver.store.contents.chunk_table(ONE);
    assert!(!driver.start_move(ONE, 1, Tier::Hdd, 7), "a hole");
    assert!(!driver.start_move(ONE, 0, Tier::Ssd, 7), "no such tier");
    assert!(move_to(&mut driver, Tier::Hdd));
    assert_eq!((driver.store.contents.chunk_table(ONE), used(&driver)), (table, vec![0, 1]));
    write(&mut driver, 1, 3);
    assert_intact(&mut driver);
    let (reopened, _) = world.after_crash(Keep::None, 1).open().expect("opens");
    assert!(reopened.contents.chunk_devices(ONE, 0).eq([(0, 1)]));
    assert!(move_to(&mut driver, Tier::Nvme));
    assert_eq!(used(&driver), [1, 0]);
    assert_intact(&mut driver);
}

/// A chunk that has been promoted from the slow device.
fn promoted() -> (World, Driver) {
    let (world, mut driver) = two_tiers(16);
    assert!(move_to(&mut driver, Tier::Hdd) && move_to(&mut driver, Tier::Nvme));
    (world, driver)
}

fn operations(driver: &Driver) -> Vec<u64> {
    driver.store.contents.devices().iter().map(|device| device.totals().operations).collect()
}

#[test]
fn evicting_an_unchanged_chunk_does_no_device_io() {
    let (world, mut driver) = promoted();
    let before = operations(&driver);
    assert!(move_to(&mut driver, Tier::Hdd));
    assert_eq!((operations(&driver), used(&driver)), (before, vec![0, 1]));
    assert_intact(&mut driver);
    let (reopened, _) = world.after_crash(Keep::None, 1).open().expect("opens");
    assert!(reopened.contents.chunk_devices(ONE, 0).eq([(0, 1)]));
}

#[test]
fn eviction_after_a_write_does_not_use_the_stale_copy() {
    let (_world, mut driver) = promoted();
    write(&mut driver, 1, 3);
    let before = operations(&driver)[1];
    assert!(move_to(&mut driver, Tier::Hdd));
    assert!(operations(&driver)[1] > before, "INV-KEPT: the chunk went back to its old contents");
    assert_eq!(used(&driver)[1], 1);
    assert_intact(&mut driver);
}

#[test]
fn kept_copy_counts_as_free_and_is_overwritten_last() {
    let (_world, driver) = promoted();
    let slow = &driver.store.contents.devices()[1];
    assert_eq!(slow.room(), (16, 16));
    for _ in 0..16 {
        assert!(slow.keeps((ONE, 0)));
        slow.allocate().expect("room");
    }
    assert!(!slow.keeps((ONE, 0)) && slow.allocate().is_err());
}

#[test]
fn deleting_a_replica_drops_its_kept_copies() {
    let (_world, mut driver) = promoted();
    driver.store.delete(ONE);
    driver.poll();
    assert!(!driver.store.contents.devices()[1].keeps((ONE, 0)));
    assert_eq!(used(&driver), [0, 0]);
}

#[test]
fn promotion_serves_reads_before_its_switch() {
    let (_world, mut driver) = two_tiers(16);
    assert!(move_to(&mut driver, Tier::Hdd));
    assert!(driver.start_move(ONE, 0, Tier::Nvme, 7));
    assert!(!driver.store.moves.is_buffered(ONE, 0));
    driver.store.stage_moves();
    driver.store.handle_mover_report();
    driver.store.handle_mover_report();
    assert!(driver.store.moves.is_buffered(ONE, 0));
    let before = operations(&driver)[1];
    assert_intact(&mut driver);
    assert_eq!(operations(&driver)[1], before, "the read went to the slow device");
    assert!(finish(&mut driver) && !driver.store.moves.is_buffered(ONE, 0));
}

/// Starts a promotion of chunk 0, and delivers only its first report, so that the shard sees the read as in progress.
fn begin_promotion(driver: &mut Driver) {
    assert!(driver.start_move(ONE, 0, Tier::Nvme, 7));
    driver.store.stage_moves();
    driver.store.handle_mover_report();
    assert!(driver.store.moves.is_reading(ONE, 0));
}

#[test]
fn a_read_waits_for_the_promotion_that_is_reading_its_chunk() {
    let (_world, mut driver) = two_tiers(16);
    assert!(move_to(&mut driver, Tier::Hdd));
    begin_promotion(&mut driver);
    let before = operations(&driver)[1];
    assert_eq!(read(&mut driver.store, ONE, 4096, 4096), [1; 4096]);
    assert_eq!(operations(&driver)[1], before, "the read went to the slow device");
    assert!(finish(&mut driver));
}

#[test]
fn a_read_uses_the_device_if_the_awaited_promotion_fails() {
    let (world, mut driver) = two_tiers(16);
    write(&mut driver, 1, 3);
    assert!(move_to(&mut driver, Tier::Hdd));
    // Corrupt block 3, so that the promotion fails. The client reads block 1, which is intact.
    world.second.as_ref().expect("two devices").flip("slots", CHUNK_BYTES + 3 * 4096, 0);
    begin_promotion(&mut driver);
    assert_eq!(read(&mut driver.store, ONE, 4096, 4096), [1; 4096]);
    assert!(!finish(&mut driver));
}

#[test]
fn a_read_that_waits_for_a_promotion_includes_newer_writes() {
    let (_world, mut driver) = two_tiers(16);
    assert!(move_to(&mut driver, Tier::Hdd));
    let write = Op::Write { replica: 1, sector: 8, sectors: 1, byte: 9 };
    for op in [write, Op::Poll, Op::Commit { replica: 1, lag: 0 }] {
        driver.step(&op);
    }
    begin_promotion(&mut driver);
    assert_intact(&mut driver);
}

#[test]
fn a_write_or_a_deletion_during_the_copy_cancels_the_move() {
    let (_world, mut driver) = two_tiers(16);
    freeze_write(&mut driver, 1, 2);
    assert!(driver.start_move(ONE, 0, Tier::Hdd, 7));
    assert!(!driver.start_move(ONE, 0, Tier::Hdd, 8), "already moving");
    driver.store.stage_moves();
    assert_eq!(used(&driver)[1], 1);
    assert!(!finish(&mut driver));
    assert_intact(&mut driver);
    assert!(driver.start_move(ONE, 0, Tier::Hdd, 7));
    driver.store.stage_moves();
    driver.store.delete(ONE);
    assert!(!finish(&mut driver));
    assert_eq!(used(&driver)[1], 0);
}

#[test]
fn corruption_or_a_failed_target_leaves_the_chunk_in_place() {
    let (world, mut driver) = two_tiers(16);
    world.device.flip("slots", CHUNK_BYTES + 4096, 0);
    assert!(!move_to(&mut driver, Tier::Hdd));
    world.device.flip("slots", CHUNK_BYTES + 4096, 0);
    world.second.as_ref().expect("two devices").fail(5);
    assert!(!move_to(&mut driver, Tier::Hdd));
    assert_intact(&mut driver);
    assert!(!driver.failed);
}

#[test]
fn destaging_takes_the_last_slot_back_from_a_move() {
    let (_world, mut driver) = two_tiers(1);
    for _ in 0..15 {
        driver.store.contents.devices()[1].allocate().expect("room");
    }
    freeze_write(&mut driver, 2, 2);
    assert!(driver.start_move(ONE, 0, Tier::Hdd, 7));
    driver.store.stage_moves();
    assert_eq!(used(&driver), [1, 16]);
    assert!(!finish(&mut driver) && !driver.failed);
    assert_eq!(driver.store.contents.device_of(TWO, 0), Some(1), "spilled to the next tier");
    assert_intact(&mut driver);
}

#[test]
fn a_drain_empties_a_device_including_its_mixed_slots() {
    let (_world, mut driver) = two_tiers(16);
    write(&mut driver, 1, 3);
    assert!(driver.store.destaging.is_scattered());
    driver.store.contents.devices()[0].set_draining(true);
    write(&mut driver, 2, 2);
    assert!(!driver.start_move(TWO, 0, Tier::Nvme, 7));
    assert!(move_to(&mut driver, Tier::Hdd));
    assert_eq!(used(&driver), [0, 2]);
    assert_intact(&mut driver);
}

#[test]
fn a_nearly_full_fast_tier_still_uses_mixed_slots() {
    let (_world, mut driver) = two_tiers(32);
    while driver.store.contents.devices()[0].room().0 > driver.store.contents.store.reserve_slots(0)
    {
        driver.store.contents.devices()[0].allocate().expect("room");
    }
    assert_eq!(used(&driver)[0], 28);
    write(&mut driver, 1, 3);
    assert!(driver.store.destaging.is_scattered());
}

#[test]
fn written_and_transferred_chunks_start_at_the_home_tier() {
    let (_world, mut driver) = two_tiers(16);
    driver.store.contents.set_home_tier(TWO, Some(Tier::Hdd));
    write(&mut driver, 2, 2);
    let extent = Extent::new(CHUNK_BYTES, CHUNK_BYTES, SEGMENT).expect("valid");
    let image = driver.store.reader().read(ONE, extent, false, 0);
    driver.store.transfers().begin_copy(TWO, Sequence(1));
    driver.store.transfers().put_chunk(
        TWO,
        ChunkImage { chunk: 1, changed: Sequence(2), image },
        false,
        0,
    );
    driver.poll();
    assert!(driver.store.contents.chunk_devices(TWO, 0).eq([(0, 1), (1, 1)]));
}

#[test]
fn heat_survives_a_restart_and_is_deleted_with_the_replica() {
    let (world, mut driver) = two_tiers(16);
    driver.store.destaging.save_heat(&driver.store.contents, ONE, vec![1, 2]);
    driver.poll();
    let (mut store, _) = world.after_crash(Keep::None, 1).open().expect("opens");
    let stored_heat =
        |store: &ShardStore| store.contents.store.catalog.get(&heat_key(ONE)).unwrap();
    assert_eq!(stored_heat(&store), Some(vec![1, 2]));
    store.delete(ONE);
    store.poll(&mut Vec::new());
    assert_eq!(stored_heat(&store), None);
}

/// A clock on which rate-limited devices hang while the lock is held.
#[derive(Debug, Default)]
struct Gate(RwLock<()>);

impl HostTime for Gate {
    fn now(&self) -> Duration {
        Duration::ZERO
    }

    fn sleep(&self, _: Duration) {
        drop(self.0.read());
    }
}

#[tokio::test]
async fn reads_and_moves_on_a_hung_hdd_do_not_stall_the_fast_tier() {
    let (world, mut driver) = two_tiers(16);
    assert!(move_to(&mut driver, Tier::Hdd));
    let (mut config, mut backends) = world.backends();
    let gate = Arc::new(Gate::default());
    config.devices[1].limits.latency_us = 1;
    (backends.crew, backends.time) = (Execution::Threads, gate.clone());
    let store = Store::open_on(config, &World::identity(), backends).expect("opens");
    let (mut store, _) = ShardStore::open(&store, 0).expect("opens");
    let hung = gate.0.write();
    let extent = Extent::new(0, 32 << 10, SEGMENT).expect("valid");
    for tag in 0..16 {
        assert!(store.reader().read(ONE, extent, false, tag).is_none());
    }
    assert!(store.moves.move_chunk(&store.contents, &store.destaging, ONE, 0, Tier::Nvme, 7));

    let entry = entry(1, 0, 4096);
    let segment = super::driver::segment(TWO);
    let record = Record::Entry {
        replica: TWO,
        segment,
        entry: entry.clone(),
        commit: Sequence(0),
        slot: None,
        block: 0,
    };
    let ticket = store.append(record);
    durable(&mut store, ticket).await;
    store.apply(TWO, &entry);
    let applied = super::driver::table(&[]);
    store.freeze(vec![Freeze {
        replica: TWO,
        at: entry.position,
        applied,
        committed: Sequence(1),
    }]);
    wait(&mut store, |c| matches!(c, Completion::Destaged(_)).then_some(())).await;
    assert!(store.reader().read(TWO, extent, false, 99).is_none());
    wait(&mut store, |c| matches!(c, Completion::Read { tag: 99, result: Ok(_) }).then_some(()))
        .await;
    assert!(store.moves.take_moved().is_empty());
    drop(hung);
    wait(&mut store, |c| matches!(c, Completion::Read { tag: 15, result: Ok(_) }).then_some(()))
        .await;
}

#[test]
fn a_backlog_on_the_hdd_delays_only_writes_to_the_hdd() {
    let (_world, mut driver) = two_tiers(16);
    assert!(move_to(&mut driver, Tier::Hdd));
    let store = &mut driver.store;
    let extent = Extent::new(0, 512, SEGMENT).expect("valid");
    for sequence in 2..258 {
        assert!(!store.contents.delays_write(ONE, extent) && !store.freeze_wanted());
        store.apply(ONE, &entry(sequence, 0, 512));
    }
    assert!(store.contents.delays_write(ONE, extent) && store.freeze_wanted());
    assert!(store.backpressure().room() && !store.contents.delays_write(TWO, extent));
    store.freeze(Vec::new());
    assert!(!store.contents.delays_write(ONE, extent));
}
