//! Failing disks, full disks, corrupt bits and a full journal.

mod corruption;
mod full;
mod outage;
mod ring;

use std::{collections::BTreeMap, sync::Arc};

use tidewater_proto::{
    geometry::{BLOCK_BYTES, CHUNK_BYTES, Extent},
    ids::{Epoch, Position, ReplicaId, Sequence, Token},
};

use super::driver::{Driver, Known, Op, SEGMENT, World, read};
use crate::store::{
    Completion, DeviceConfig, Failure, Fault, LimitsConfig, OpenError, ReadError, Recovered,
    Salvage, ShardStore, Store, Tier,
    catalog::{
        Catalog as _,
        rows::{ChunkRow, Owner, ReplicaRow, chunk_key, replica_key},
    },
    device::{DeviceError, DeviceOpenError},
    directory::check_names,
    disk::{Disk, DiskError, DiskFile, DiskOp, Keep, Mode, SimDisk},
};

const EIO: i32 = 5;

fn write(sector: u64, byte: u8) -> Op {
    Op::Write { replica: 1, sector, sectors: 8, byte }
}

const COMMIT: Op = Op::Commit { replica: 1, lag: 0 };

fn start(world: &World) -> Driver {
    let mut driver = Driver::new(world.open().expect("opens").0);
    assert!(driver.create(1));
    driver
}

/// Reopens the store and applies each log as far as before.
fn again(world: &World, known: &BTreeMap<ReplicaId, Known>) -> Driver {
    let (store, found) = world.open().expect("opens");
    let mut driver = Driver { known: known.clone(), ..Driver::new(store) };
    for stored in found {
        let commit = known[&stored.replica].commit;
        for entry in stored.entries.iter().filter(|e| e.position.sequence.0 <= commit) {
            driver.store.apply(stored.replica, entry);
        }
    }
    driver
}

pub(super) fn completions(store: &mut ShardStore) -> Vec<Completion> {
    let mut out = Vec::new();
    store.poll(&mut out);
    out
}

#[test]
fn a_failed_journal_write_is_reported_once_and_nothing_is_durable_after_it() {
    let world = World::new();
    let mut driver = start(&world);
    driver.step(&write(0, 1));
    world.clock.fail_at(world.clock.ops() + 1, EIO);
    let first = completions(&mut driver.store);
    assert!(matches!(first[..], [Completion::DeviceFailed(Failure::Journal(_))]), "{first:?}");
    driver.write_anyway(ReplicaId(1), 8, 2);
    assert!(completions(&mut driver.store).is_empty());
    assert!(!driver.store.backpressure().room());
}

#[test]
fn a_read_that_would_wait_for_a_failed_store_is_refused() {
    let world = World::new();
    let mut driver = start(&world);
    for op in [write(0, 1), Op::Poll, COMMIT, Op::Freeze, Op::Poll] {
        driver.step(&op);
    }
    assert_eq!(driver.destaged, 1);
    // The overlay sector belongs to the indexed version; the catalog has a newer one that is not yet
    // reported.
    for op in [Op::Write { replica: 1, sector: 0, sectors: 1, byte: 2 }, Op::Poll, COMMIT] {
        driver.step(&op);
    }
    let key = chunk_key(ReplicaId(1), 0, Owner::Volume);
    let row = world.rows().get(&key).expect("readable").expect("destaged");
    let newer = ChunkRow { changed: Sequence(9), ..ChunkRow::decode(&row).expect("a row") };
    world.catalog.write(vec![(key, Some(newer.encode()))]).expect("written");
    world.clock.fail_at(world.clock.ops() + 1, EIO);
    driver.write_anyway(ReplicaId(1), 8, 2);
    let failed = completions(&mut driver.store);
    assert!(matches!(failed[..], [Completion::DeviceFailed(_)]), "{failed:?}");

    let extent = Extent::new(0, BLOCK_BYTES, SEGMENT).expect("a block");
    assert!(driver.store.reader().read(ReplicaId(1), extent, false, 77).is_none());
    let out = completions(&mut driver.store);
    let refused =
        matches!(out[..], [Completion::Read { tag: 77, result: Err(ReadError::OutOfService) }]);
    assert!(refused, "{out:?}");
}

#[test]
fn a_failed_write_takes_the_device_out_of_service_and_keeps_the_journal() {
    let world = World::new();
    let mut driver = start(&world);
    for op in [write(0, 1), Op::Poll, COMMIT] {
        driver.step(&op);
    }
    let base = world.clock.ops();
    driver.freeze();
    driver.store.submit();
    // The commit record is written; growing the file and writing the chunk come next.
    world.clock.fail_at(base + 3, EIO);
    let out = completions(&mut driver.store);
    let failed = |c: &Completion| {
        matches!(
            c,
            Completion::DeviceFailed(Failure::Destage(Fault::Device(DeviceError::Failed { .. })))
        )
    };
    assert!(out.iter().any(failed), "{out:?}");
    assert!(!driver.store.freeze_wanted(), "a broken store does not destage");
    let want = driver.known[&ReplicaId(1)].contents[1].clone();
    assert!(driver.read_hot(ReplicaId(1)) == want, "memory still has it");

    let world = world.after_crash(Keep::None, 1);
    let (_, found) = world.open().expect("opens");
    assert_eq!(found[0].entries.len(), 1);
}

/// Replica 1 has its chunk on the first device, which has one slot; replica 2 on the second.
pub(super) fn on_two_devices(world: &mut World) -> Driver {
    world.capacity_bytes = CHUNK_BYTES;
    world.second = Some(SimDisk::new(&world.clock, "second"));
    let mut driver = Driver::new(world.open().expect("opens").0);
    assert!(driver.create(2));
    for replica in [1, 2] {
        driver.step(&Op::Write { replica, sector: 0, sectors: 8, byte: replica as u8 });
        driver.step(&Op::Poll);
        driver.step(&Op::Commit { replica, lag: 0 });
        driver.step(&Op::Freeze);
        driver.step(&Op::Poll);
    }
    assert_eq!(driver.destaged, 2);
    driver
}

pub(super) fn lost(out: &[Completion]) -> Vec<u64> {
    let replica = |c: &Completion| match c {
        Completion::Lost { replica } => Some(replica.0),
        _ => None,
    };
    out.iter().filter_map(replica).collect()
}

#[test]
fn a_server_starts_without_a_failed_device_once_its_replicas_are_abandoned() {
    let mut world = World::new();
    let mut driver = on_two_devices(&mut world);
    world.device.fail(5);
    assert!(driver.store.fail_a_device());
    assert_eq!(lost(&completions(&mut driver.store)), [1]);
    drop(driver);
    world.device = SimDisk::new(&world.clock, "new");
    let (mut store, found) = world.open().expect("the other device is well");
    let whole: Vec<_> = found.iter().map(|stored| (stored.replica.0, !stored.damaged)).collect();
    assert_eq!(whole, [(1, false), (2, true)]);
    assert_eq!(read(&mut store, ReplicaId(2), 0, 512), [2; 512]);
}

/// A restored metadata cluster needs the lost replica's log position.
#[test]
fn the_position_of_a_lost_replica_outlives_its_journal_entries() {
    let mut world = World::new();
    let mut driver = on_two_devices(&mut world);
    for op in [write(8, 7), Op::Poll, COMMIT] {
        driver.step(&op);
    }
    world.device.fail(5);
    assert!(driver.store.fail_a_device());
    assert_eq!(lost(&completions(&mut driver.store)), [1]);
    let last = Position { epoch: Epoch(1), sequence: Sequence(2) };
    driver.store.note_lost(ReplicaId(1), (Epoch(3), Token(4)), last);
    for round in 0..100 {
        driver.step(&Op::Write { replica: 2, sector: 0, sectors: 64, byte: round });
        for op in [Op::Poll, Op::Commit { replica: 2, lag: 0 }, Op::Freeze, Op::Poll] {
            driver.step(&op);
        }
    }
    drop(driver);
    for _ in 0..2 {
        let (_, found) = world.open().expect("the other device is well");
        let copy = &found[0];
        assert_eq!((copy.damaged, copy.epoch, copy.token), (true, Epoch(3), Token(4)));
        assert_eq!((copy.base, copy.commit), (last, last.sequence));
    }
}

#[test]
fn a_device_failure_loses_only_the_replicas_on_that_device() {
    let mut world = World::new();
    let mut driver = on_two_devices(&mut world);
    for replica in [1, 2] {
        driver.step(&Op::Write { replica, sector: 8, sectors: 8, byte: 7 });
    }
    driver.step(&Op::Poll);
    for replica in [1, 2] {
        driver.step(&Op::Commit { replica, lag: 0 });
    }
    world.device.fail(EIO);
    driver.freeze();
    let out = completions(&mut driver.store);
    assert_eq!(lost(&out), [1], "{out:?}");
    let moved = |c: &Completion| matches!(c, Completion::Destaged(points) if points.iter().all(|p| p.0 == ReplicaId(2)));
    assert!(out.iter().any(moved), "the round went on: {out:?}");

    // The other replica reads, writes and survives a restart; the lost one stays lost, though its device works.
    driver.known.remove(&ReplicaId(1));
    for op in [
        Op::Write { replica: 2, sector: 16, sectors: 8, byte: 9 },
        Op::Poll,
        Op::Commit { replica: 2, lag: 0 },
        Op::Freeze,
        Op::Poll,
    ] {
        driver.step(&op);
    }
    assert!(!driver.failed && driver.store.backpressure().room());
    let want = driver.known[&ReplicaId(2)].contents[3].clone();
    assert!(driver.read_hot(ReplicaId(2)) == want);
    let world = world.after_crash(Keep::None, 1);
    let (mut store, found) = world.open().expect("opens");
    let damaged: Vec<_> = found.iter().map(|stored| (stored.replica.0, stored.damaged)).collect();
    assert_eq!(damaged, [(1, true), (2, false)]);
    store.delete(ReplicaId(1));
    let out = completions(&mut store);
    assert!(matches!(out[..], [Completion::Deleted { replica: ReplicaId(1) }]), "{out:?}");
}

#[derive(Debug)]
struct DeadDisk;

impl DeadDisk {
    fn error(op: DiskOp) -> DiskError {
        DiskError::Io { op, path: "dead".into(), source: std::io::Error::from_raw_os_error(EIO) }
    }
}

impl Disk for DeadDisk {
    fn create(&self, _: &str, _: u64) -> Result<(), DiskError> {
        Err(Self::error(DiskOp::Create))
    }

    fn open(&self, _: &str, _: Mode) -> Result<Arc<dyn DiskFile>, DiskError> {
        Err(Self::error(DiskOp::Open))
    }

    fn list(&self) -> Result<Vec<String>, DiskError> {
        Err(Self::error(DiskOp::Folder))
    }

    fn remove(&self, _: &str) -> Result<(), DiskError> {
        Err(Self::error(DiskOp::Folder))
    }
}

#[test]
fn a_dead_disk_blocks_startup_only_while_it_holds_replicas() {
    let mut world = World::new();
    drop(on_two_devices(&mut world));
    let open = |world: &World| {
        let (config, mut backends) = world.backends();
        backends.devices[0] = Arc::new(DeadDisk);
        ShardStore::open(&Store::open_on(config, &World::identity(), backends)?, 0)
    };
    let refused = open(&world).expect_err("the disk may work again");
    assert!(matches!(refused, OpenError::Device(DeviceOpenError::Disk(_))), "{refused}");
    for given_up in [vec!["d1".to_owned()], Vec::new()] {
        world.given_up = given_up;
        let (mut store, found) = open(&world).expect("the other device works");
        let damaged: Vec<_> = found.iter().map(|stored| stored.damaged).collect();
        assert_eq!(damaged, [true, false]);
        assert_eq!(store.contents.devices().iter().filter(|device| device.has_failed()).count(), 1);
        assert_eq!(read(&mut store, ReplicaId(2), 0, 4096), [2; 4096]);
    }
}

#[test]
fn a_missing_device_blocks_startup_until_its_replicas_are_abandoned() {
    let mut world = World::new();
    drop(on_two_devices(&mut world));
    let there = std::mem::replace(&mut world.device, SimDisk::new(&world.clock, "new"));
    let refused = world.open().expect_err("nobody has said that it is gone for good");
    assert!(matches!(refused, OpenError::Device(DeviceOpenError::Missing { .. })), "{refused}");
    world.given_up.push("d1".to_owned());
    let new = std::mem::replace(&mut world.device, there);
    let damaged = |found: Vec<Recovered>| -> Vec<_> {
        found.iter().map(|stored| (stored.replica.0, stored.damaged)).collect()
    };
    let (_, found) = world.open().expect("it is there after all");
    assert_eq!(damaged(found), [(1, false), (2, false)]);
    let old = std::mem::replace(&mut world.device, new);
    for _ in 0..2 {
        let (mut store, found) = world.open().expect("the other device is well");
        assert_eq!(found[0].commit, Sequence(1), "how far it was is known");
        assert_eq!(damaged(found), [(1, true), (2, false)]);
        assert_eq!(read(&mut store, ReplicaId(2), 0, 4096), [2; 4096]);
    }
    world.device = old;
    let refused = world.open().expect_err("the old slot file does not match the catalog");
    assert!(matches!(refused, OpenError::Device(DeviceOpenError::Foreign { .. })), "{refused}");
}

/// The deleted chunk rows would otherwise read as holes.
#[test]
fn a_damaged_replica_on_a_missing_device_has_nothing_to_salvage() {
    let mut world = World::new();
    drop(on_two_devices(&mut world));
    let key = replica_key(ReplicaId(1));
    let row = world.catalog.get(&key).expect("readable").expect("there");
    let mut row = ReplicaRow::decode(&row).expect("valid");
    row.lose_rows(vec![(9, 9)]);
    world.catalog.write(vec![(key, Some(row.encode()))]).expect("written");
    let (_, found) = world.open().expect("opens");
    assert_eq!((found[0].damaged, found[0].left), (true, Some(found[0].base.sequence)));
    world.device = SimDisk::new(&world.clock, "new");
    for _ in 0..2 {
        let (mut store, found) = world.open().expect("no other replica had chunks there");
        assert_eq!((found[0].damaged, found[0].left), (true, None));
        assert!(store.take_up(ReplicaId(1), Salvage::IsAll).expect("written").is_none());
    }
}

#[test]
fn a_device_failure_found_by_one_shard_fails_the_replicas_of_other_shards() {
    let mut world = World::new();
    let mut driver = on_two_devices(&mut world);
    world.device.fail(EIO);
    let failed = driver.store.fail_a_device();
    assert!(failed, "a sync of the first device fails");
    assert_eq!(lost(&completions(&mut driver.store)), [1]);
    assert!(completions(&mut driver.store).is_empty(), "told once");
    assert_eq!(
        driver.store.accounts.free_chunks(&driver.store.contents),
        15,
        "what is lost takes no space on the other"
    );
}

/// The round must read the rest of the chunk, and must not treat a failed read as data.
#[test]
fn a_device_failure_before_a_destage_read_marks_the_replica_lost() {
    let mut world = World::new();
    let mut driver = on_two_devices(&mut world);
    driver.step(&Op::Write { replica: 1, sector: 1, sectors: 3, byte: 7 });
    driver.step(&Op::Poll);
    driver.step(&COMMIT);
    world.device.fail(EIO);
    driver.freeze();
    assert!(driver.store.fail_a_device());
    assert_eq!(lost(&completions(&mut driver.store)), [1]);
}

#[test]
fn a_full_device_accepts_new_chunks_if_the_same_round_frees_others() {
    let mut world = World::new();
    world.capacity_bytes = CHUNK_BYTES;
    let mut driver = start(&world);
    for op in [write(64, 2), Op::Poll, COMMIT, Op::Freeze, Op::Poll] {
        driver.step(&op);
    }
    assert_eq!(driver.store.accounts.free_chunks(&driver.store.contents), 0);
    for op in [Op::Discard { replica: 1, chunk: 1 }, write(0, 1), Op::Poll, COMMIT] {
        driver.step(&op);
    }
    driver.freeze();
    let out = completions(&mut driver.store);
    assert!(out.iter().any(|c| matches!(c, Completion::Destaged(_))), "{out:?}");
    assert_eq!(read(&mut driver.store, ReplicaId(1), 0, 4096), [1; 4096]);
}

#[test]
fn a_chunk_whose_only_block_is_zeroed_in_parts_takes_no_space() {
    let world = World::new();
    let mut driver = start(&world);
    let free = driver.store.accounts.free_chunks(&driver.store.contents);
    let zero = |sector| Op::Zero { replica: 1, sector, sectors: 4 };
    for (op, left) in [(write(0, 7), free - 1), (zero(0), free - 1), (zero(4), free)] {
        for op in [op, Op::Poll, COMMIT, Op::Freeze, Op::Poll] {
            driver.step(&op);
        }
        assert_eq!(driver.store.accounts.free_chunks(&driver.store.contents), left);
    }
}

#[test]
fn a_full_device_is_reported_and_loses_nothing() {
    let mut world = World::new();
    world.capacity_bytes = CHUNK_BYTES;
    let mut driver = start(&world);
    assert_eq!(driver.store.accounts.free_chunks(&driver.store.contents), 1);
    // Sector 48 is in the second range, whose first half ends chunk 0; sector 64 is in chunk 1.
    for op in [write(0, 1), write(64, 2), Op::Poll, COMMIT] {
        driver.step(&op);
    }
    assert_eq!(
        driver.store.accounts.free_chunks(&driver.store.contents),
        0,
        "what is in memory counts"
    );
    driver.freeze();
    let out = completions(&mut driver.store);
    let full = |c: &Completion| {
        matches!(
            c,
            Completion::DeviceFailed(Failure::Destage(Fault::Device(DeviceError::NoSpace(_))))
        )
    };
    assert!(out.iter().any(full), "{out:?}");

    let mut world = world.after_crash(Keep::All, 1);
    world.capacity_bytes = 4 * CHUNK_BYTES;
    let (_, found) = world.open().expect("opens with more space");
    assert_eq!(found[0].entries.len(), 2);
}

#[test]
fn replaced_entries_do_not_reappear_above_the_checkpoint() {
    let world = World::new();
    let mut driver = start(&world);
    (0..3).for_each(|i| driver.step(&write(i * 8, 1)));
    for op in [Op::Poll, Op::Replace { replica: 1 }, Op::Poll, COMMIT, Op::Freeze, Op::Poll] {
        driver.step(&op);
    }
    drop(driver);
    let (_, found) = world.open().expect("opens");
    let copy = &found[0];
    assert_eq!((copy.base.sequence.0, copy.entries.len(), copy.damaged), (2, 0, false));
}

#[test]
fn a_deleted_replica_gives_its_slots_back() {
    let world = World::new();
    let mut driver = start(&world);
    let free = driver.store.accounts.free_chunks(&driver.store.contents);
    for op in [write(0, 1), Op::Poll, COMMIT, Op::Freeze, Op::Poll] {
        driver.step(&op);
    }
    assert_eq!(driver.store.accounts.free_chunks(&driver.store.contents), free - 1);
    driver.store.delete(ReplicaId(1));
    let out = completions(&mut driver.store);
    assert!(matches!(out[..], [Completion::Deleted { replica: ReplicaId(1) }]), "{out:?}");
    assert_eq!(driver.store.accounts.free_chunks(&driver.store.contents), free);
    assert!(world.open().expect("opens").1.is_empty());
}

/// A missing row reads as a hole, and deletion removes rows while reads may be in flight.
#[test]
fn a_read_of_a_replica_that_is_deleted_meanwhile_finds_no_zeroes() {
    let world = World::new();
    let mut driver = start(&world);
    for op in [write(0, 7), Op::Poll, COMMIT, Op::Freeze, Op::Poll] {
        driver.step(&op);
    }
    let extent = Extent::new(0, BLOCK_BYTES, SEGMENT).expect("valid");
    assert!(
        driver.store.reader().read(ReplicaId(1), extent, true, 5).is_none(),
        "it is on the device"
    );
    driver.store.delete(ReplicaId(1));
    let out = completions(&mut driver.store);
    let gone =
        |c: &Completion| matches!(c, Completion::Read { tag: 5, result: Err(ReadError::Gone) });
    assert!(out.iter().any(gone), "{out:?}");
}

#[test]
fn lowering_capacity_keeps_entries_stored_in_slots_beyond_the_new_end() {
    let world = World::new();
    let mut driver = start(&world);
    for op in [fill(0, 1), fill(1, 2), Op::Poll] {
        driver.step(&op);
    }
    drop(driver);
    let mut world = world.after_crash(Keep::None, 1);
    world.capacity_bytes = CHUNK_BYTES;
    let (_, found) = world.open().expect("opens");
    assert_eq!((found[0].damaged, found[0].entries.len()), (false, 2));
}

#[test]
fn a_device_filled_beyond_its_lowered_capacity_allows_overwrites() {
    let mut world = World::new();
    let mut driver = start(&world);
    for op in [fill(0, 1), fill(1, 2), Op::Poll, COMMIT, Op::Freeze, Op::Poll] {
        driver.step(&op);
    }
    let known = driver.known.clone();
    drop(driver);
    world.capacity_bytes = 2 * CHUNK_BYTES;
    let mut driver = again(&world, &known);
    for op in [write(0, 3), Op::Poll, COMMIT, Op::Freeze, Op::Poll] {
        driver.step(&op);
    }
    assert_eq!((driver.failed, driver.destaged), (false, 1));
    assert_eq!(start_of(&mut driver, 0), 3);
}

/// The catalog would confuse the two devices' slots.
#[test]
fn two_devices_of_one_name_are_refused() {
    let device = |name: &str| DeviceConfig {
        name: name.to_owned(),
        path: name.into(),
        tier: Tier::Ssd,
        capacity_bytes: CHUNK_BYTES,
        limits: LimitsConfig::default(),
    };
    check_names(&["a", "b", "c"].map(device)).expect("all are different");
    let refused = check_names(&["a", "b", "a"].map(device)).expect_err("the last is the first");
    assert!(matches!(&refused, OpenError::SameName { device } if device == "a"), "{refused}");
}

fn fill(chunk: u64, byte: u8) -> Op {
    Op::Fill { replica: 1, chunk, byte }
}

/// Reads the first byte of a chunk.
fn start_of(driver: &mut Driver, chunk: u64) -> u8 {
    let at = chunk * CHUNK_BYTES;
    read(&mut driver.store, ReplicaId(1), at, BLOCK_BYTES)[0]
}

#[test]
fn a_whole_chunk_whose_device_fails_goes_to_the_journal() {
    let mut world = World::new();
    world.shape.file_bytes = 4 << 20;
    world.second = Some(SimDisk::new(&world.clock, "second"));
    let mut driver = start(&world);
    driver.step(&fill(0, 7));
    assert_eq!(driver.store.accounts.reserved_slots(), 1);
    world.device.fail(EIO);
    for op in [Op::Poll, COMMIT, Op::Freeze, Op::Poll] {
        driver.step(&op);
    }
    assert_eq!((driver.durable.0, driver.failed, driver.destaged), (1, false, 1));
    assert_eq!(driver.store.accounts.adopted_slots(), 0, "it is not where it was to go");
    assert_eq!(start_of(&mut driver, 0), 7);
}

#[test]
fn slots_of_entries_that_are_overwritten_before_a_round_are_free_after_it() {
    let world = World::new();
    let mut driver = start(&world);
    let free = driver.store.accounts.free_chunks(&driver.store.contents);
    for op in [fill(0, 1), fill(0, 2), fill(1, 3), write(0, 4), Op::Poll, COMMIT] {
        driver.step(&op);
    }
    assert_eq!(driver.store.accounts.reserved_slots(), 3);
    assert_eq!(
        driver.store.accounts.free_chunks(&driver.store.contents),
        free - 4,
        "three slots, and one for what is laid over chunk 0"
    );
    assert!(driver.store.accounts.has_slots_to_settle(&driver.store.contents));
    for op in [Op::Freeze, Op::Poll] {
        driver.step(&op);
    }
    assert!(
        !driver.store.accounts.has_slots_to_settle(&driver.store.contents),
        "else the shard would turn for nothing"
    );
    let reserved = driver.store.accounts.reserved_slots();
    assert_eq!(
        (driver.store.accounts.adopted_slots(), reserved),
        (1, 0),
        "chunk 1 alone is as it came"
    );
    assert_eq!(driver.store.accounts.free_chunks(&driver.store.contents), free - 2);
    assert_eq!((start_of(&mut driver, 0), start_of(&mut driver, 1)), (4, 3));
}

/// Full-chunk writes barely use the journal, so only the overlay limit bounds them on a slow disk.
#[test]
fn entries_from_peers_wait_while_memory_is_full() {
    let mut world = World::new();
    world.overlay_bytes = CHUNK_BYTES / 2;
    let mut driver = start(&world);
    for op in [fill(0, 7), Op::Poll, COMMIT] {
        assert!(driver.store.backpressure().takes_entry(ReplicaId(1)));
        driver.step(&op);
    }
    assert!(!driver.store.backpressure().takes_entry(ReplicaId(1)));
    for op in [Op::Freeze, Op::Poll] {
        driver.step(&op);
    }
    assert!(driver.store.backpressure().takes_entry(ReplicaId(1)), "it is in its slot");
}
