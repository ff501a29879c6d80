//! Corruption in slots and in the journal.

use tidewater_proto::entry::Payload;

use super::*;
use crate::store::{RepairOutcome, tests::verify::batches};

#[test]
fn a_corrupt_block_is_never_returned_and_stays_corrupt_when_its_chunk_moves() {
    let world = World::new();
    let mut driver = start(&world);
    for op in [write(0, 1), write(8, 2), Op::Poll, COMMIT, Op::Freeze, Op::Poll] {
        driver.step(&op);
    }
    assert_eq!(driver.destaged, 1);
    // Slot 0 starts one chunk into the file, after the header.
    world.device.flip("slots", CHUNK_BYTES + 100, 3);
    let corrupt = |store: &mut ShardStore, len: u64| {
        let extent = Extent::new(0, len, SEGMENT).expect("valid");
        assert!(store.reader().read(ReplicaId(1), extent, false, 5).is_none());
        let out = completions(store);
        matches!(&out[..], [Completion::Read { tag: 5, result: Err(ReadError::Corrupt) }])
    };
    assert!(corrupt(&mut driver.store, BLOCK_BYTES), "INV-SUM: a corrupt block was returned");
    let good = read(&mut driver.store, ReplicaId(1), BLOCK_BYTES, BLOCK_BYTES);
    assert!(good.iter().all(|&b| b == 2), "its neighbour is well");

    // A part of the corrupt block is overwritten: the chunk moves to a fresh slot.
    for op in [
        Op::Write { replica: 1, sector: 1, sectors: 2, byte: 3 },
        Op::Poll,
        COMMIT,
        Op::Freeze,
        Op::Poll,
    ] {
        driver.step(&op);
    }
    assert_eq!(driver.destaged, 2);
    assert!(corrupt(&mut driver.store, BLOCK_BYTES), "merging must not hide the corruption");
    // Overwriting the full block clears the corruption.
    for op in [write(0, 9), Op::Poll, COMMIT, Op::Freeze, Op::Poll] {
        driver.step(&op);
    }
    let good = read(&mut driver.store, ReplicaId(1), 0, BLOCK_BYTES);
    assert!(good.iter().all(|&b| b == 9));
}

#[test]
fn an_uncached_or_long_read_finds_corruption_under_a_cached_block() {
    let world = World::new();
    let mut driver = start(&world);
    for op in [write(0, 1), Op::Poll, COMMIT, Op::Freeze, Op::Poll] {
        driver.step(&op);
    }
    let intact = read(&mut driver.store, ReplicaId(1), 0, BLOCK_BYTES);
    world.device.flip("slots", CHUNK_BYTES + 100, 3);
    assert_eq!(
        read(&mut driver.store, ReplicaId(1), 0, BLOCK_BYTES),
        intact,
        "served from the cache"
    );
    for (len, is_uncached) in [(BLOCK_BYTES, true), (CHUNK_BYTES, true), (CHUNK_BYTES, false)] {
        let extent = Extent::new(0, len, SEGMENT).expect("valid");
        let found = if is_uncached {
            driver.store.reader().read_uncached(ReplicaId(1), extent, true, 5)
        } else {
            driver.store.reader().read(ReplicaId(1), extent, false, 5)
        };
        assert!(found.is_none(), "{len} bytes were served from the cache");
        let out = completions(&mut driver.store);
        assert!(matches!(&out[..], [Completion::Read { tag: 5, result: Err(ReadError::Corrupt) }]));
    }
}

fn repair(
    store: &mut ShardStore,
    blocks: u64,
    bytes: &[u8],
    of: Option<Sequence>,
) -> RepairOutcome {
    let extent = Extent::new(0, blocks * BLOCK_BYTES, SEGMENT).expect("valid");
    let image = Payload::new(extent, bytes.to_vec().into());
    store.destaging.repair_blocks(
        &store.contents,
        &mut store.reads,
        (ReplicaId(1), extent),
        image,
        of,
        8,
    );
    match &completions(store)[..] {
        [Completion::Mended { tag: 8, outcome }] => outcome.clone(),
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_corrupt_block_is_repaired_only_with_matching_data() {
    let world = World::new();
    let mut driver = start(&world);
    for op in [write(0, 1), write(8, 2), Op::Poll, COMMIT, Op::Freeze, Op::Poll] {
        driver.step(&op);
    }
    world.device.flip("slots", CHUNK_BYTES + 100, 3);
    let block = BLOCK_BYTES as usize;
    // Offer a different version of both blocks. The intact block must not change.
    let outcome = repair(&mut driver.store, 2, &vec![9; 2 * block], None);
    assert_eq!(outcome, RepairOutcome { right: 0, wrong: vec![0] });
    let both = [vec![1; block], vec![9; block]].concat();
    assert_eq!(
        repair(&mut driver.store, 2, &both, None),
        RepairOutcome { right: 1, wrong: Vec::new() }
    );
    assert_eq!(
        repair(&mut driver.store, 2, &both, None),
        RepairOutcome::default(),
        "nothing is left"
    );
    for (at, byte) in [(0, 1), (BLOCK_BYTES, 2)] {
        let good = read(&mut driver.store, ReplicaId(1), at, BLOCK_BYTES);
        assert!(good.iter().all(|&b| b == byte));
    }
    // The repair survives a crash that drops all unsynced data.
    let (store, _) = world.after_crash(Keep::None, 1).open().expect("opens");
    let mut driver = Driver::new(store);
    let good = read(&mut driver.store, ReplicaId(1), 0, BLOCK_BYTES);
    assert!(good.iter().all(|&b| b == 1));
}

#[test]
fn a_block_merged_while_corrupt_is_repaired_from_an_image_of_the_same_change() {
    let world = World::new();
    let mut driver = start(&world);
    for op in [write(0, 1), Op::Poll, COMMIT, Op::Freeze, Op::Poll] {
        driver.step(&op);
    }
    world.device.flip("slots", CHUNK_BYTES + 3_000, 3);
    let part = Op::Write { replica: 1, sector: 1, sectors: 2, byte: 3 };
    for op in [part, Op::Poll, COMMIT, Op::Freeze, Op::Poll] {
        driver.step(&op);
    }
    let mut right = vec![1; BLOCK_BYTES as usize];
    right[512..1536].fill(3);
    // A change of another block that is not destaged yet.
    for op in [write(64, 2), Op::Poll, COMMIT] {
        driver.step(&op);
    }
    let last = driver.store.contents.last_change(ReplicaId(1), 0).expect("it was written");
    let older = Some(Sequence(last.0 - 1));
    for of in [None, older] {
        assert_eq!(
            repair(&mut driver.store, 1, &right, of),
            RepairOutcome { right: 0, wrong: vec![0] }
        );
    }
    assert_eq!(
        repair(&mut driver.store, 1, &right, Some(last)),
        RepairOutcome { right: 1, wrong: Vec::new() }
    );
    assert_eq!(read(&mut driver.store, ReplicaId(1), 0, BLOCK_BYTES), right);
    let (store, _) = world.after_crash(Keep::None, 1).open().expect("opens");
    let mut driver = Driver::new(store);
    assert_eq!(read(&mut driver.store, ReplicaId(1), 0, BLOCK_BYTES), right);
}

/// An in-flight read holds overlay sectors that belong to the block's old version.
#[test]
fn a_block_repaired_with_newer_data_is_not_overwritten_by_older_sectors() {
    let world = World::new();
    let mut driver = start(&world);
    for op in [write(0, 1), Op::Poll, COMMIT, Op::Freeze, Op::Poll] {
        driver.step(&op);
    }
    world.device.flip("slots", CHUNK_BYTES + 3_000, 3);
    let part = |sectors, byte| Op::Write { replica: 1, sector: 1, sectors, byte };
    for op in [part(1, 3), part(2, 4), Op::Poll, Op::Commit { replica: 1, lag: 1 }] {
        driver.step(&op);
    }
    let extent = Extent::new(0, BLOCK_BYTES, SEGMENT).expect("valid");
    assert!(
        driver.store.reader().read(ReplicaId(1), extent, true, 5).is_none(),
        "it is on the device"
    );
    driver.step(&COMMIT);
    let mut right = vec![1; BLOCK_BYTES as usize];
    right[512..1536].fill(4);
    let last = driver.store.contents.last_change(ReplicaId(1), 0);
    driver.store.destaging.repair_blocks(
        &driver.store.contents,
        &mut driver.store.reads,
        (ReplicaId(1), extent),
        Payload::new(extent, right.clone().into()),
        last,
        8,
    );
    let mut out = Vec::new();
    let mut found = None;
    while found.is_none() {
        driver.store.poll(&mut out);
        assert!(!out.is_empty(), "the read has ended");
        found = out.drain(..).find_map(|completion| match completion {
            Completion::Read { tag: 5, result } => Some(result.expect("readable")),
            _ => None,
        });
    }
    assert_eq!(found.expect("it ended").data, right);
}

#[test]
fn the_scrub_visits_every_stored_chunk_once_per_pass() {
    let world = World::new();
    let mut driver = start(&world);
    for op in [write(0, 1), write(64, 2), Op::Poll, COMMIT, Op::Freeze, Op::Poll] {
        driver.step(&op);
    }
    let mut seen = Vec::new();
    while let Some(next) = driver.store.contents.chunk_after(seen.last().copied()) {
        seen.push(next);
    }
    let table = driver.store.contents.chunk_table(ReplicaId(1));
    assert!(table.len() > 1, "{table:?}");
    let all: Vec<_> = table.into_iter().map(|(chunk, _)| (ReplicaId(1), chunk)).collect();
    assert_eq!(seen, all);
}

/// Partially overwrites a stored block while the first `count` reads fail. Returns its content if readable.
fn moved_while_reads_fail(count: u32) -> Option<u8> {
    let world = World::new();
    let mut driver = start(&world);
    for op in [write(0, 1), Op::Poll, COMMIT, Op::Freeze, Op::Poll] {
        driver.step(&op);
    }
    let part = Op::Write { replica: 1, sector: 1, sectors: 2, byte: 3 };
    for op in [part, Op::Poll, COMMIT] {
        driver.step(&op);
    }
    world.device.fail_reads(count);
    driver.step(&Op::Freeze);
    driver.step(&Op::Poll);
    world.device.fail_reads(0);
    assert_eq!(driver.destaged, 2);
    let extent = Extent::new(0, BLOCK_BYTES, SEGMENT).expect("valid");
    assert!(driver.store.reader().read(ReplicaId(1), extent, false, 5).is_none());
    match &completions(&mut driver.store)[..] {
        [Completion::Read { tag: 5, result: Ok(found) }] => found.data.first().copied(),
        [Completion::Read { tag: 5, result: Err(ReadError::Corrupt) }] => None,
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_transient_read_error_during_a_chunk_move_loses_no_block() {
    assert_eq!(moved_while_reads_fail(0), Some(1));
    assert_eq!(moved_while_reads_fail(5), Some(1), "its chunk moved, and the old slot is free");
    assert_eq!(
        moved_while_reads_fail(100),
        None,
        "one that stays unreadable is as good as corrupt"
    );
}

#[test]
fn a_corrupt_entry_below_a_later_batch_marks_the_replica_damaged() {
    let world = World::new();
    let mut driver = start(&world);
    for i in 0..4 {
        driver.step(&write(i * 8, i as u8 + 1));
        driver.step(&Op::Poll);
    }
    drop(driver);
    // Batches of two blocks each: the second one's payload is block 4.
    world.journal.flip("journal-0-0", 4 * BLOCK_BYTES + 9, 1);
    let (_, found) = world.open().expect("opens");
    assert!(found[0].damaged);
    assert_eq!(found[0].entries.len(), 1, "what is before it is good");
}

#[test]
fn an_entry_of_an_older_epoch_than_its_predecessor_marks_the_replica_damaged() {
    let world = World::new();
    let mut driver = start(&world);
    for epoch in [2, 1] {
        driver.known.get_mut(&ReplicaId(1)).expect("created").epoch = Epoch(epoch);
        driver.step(&write(0, 1));
        driver.step(&Op::Poll);
    }
    drop(driver);
    let (_, found) = world.open().expect("opens");
    assert_eq!((found[0].damaged, found[0].entries.len()), (true, 1));
}

#[test]
fn corrupt_batches_lose_no_later_entries() {
    let world = World::new();
    let mut driver = start(&world);
    for i in 0..5 {
        driver.step(&write(i * 8, i as u8 + 1));
        driver.step(&Op::Poll);
    }
    drop(driver);
    for block in [3, 5] {
        world.journal.flip("journal-0-0", block * BLOCK_BYTES + 9, 1);
    }
    let (store, found) = world.open().expect("opens");
    assert!(found[0].damaged, "nobody tells what two in a row held");
    let mut driver = Driver::new(store);
    assert!(driver.create(2));
    driver.step(&Op::Write { replica: 2, sector: 0, sectors: 8, byte: 7 });
    for op in [Op::Poll, Op::Freeze, Op::Poll] {
        driver.step(&op);
    }
    drop(driver);
    let (_, found) = world.open().expect("opens");
    let created = found.iter().find(|stored| stored.replica == ReplicaId(2)).expect("found");
    assert_eq!((created.damaged, created.entries.len()), (false, 1));
}

#[test]
fn a_slot_corrupted_before_it_has_a_row_damages_its_replica() {
    let world = World::new();
    let mut driver = start(&world);
    for op in [fill(0, 7), Op::Poll] {
        driver.step(&op);
    }
    drop(driver);
    let sound = world.after_crash(Keep::None, 1);
    assert!(!sound.open().expect("opens").1[0].damaged);
    world.device.flip("slots", CHUNK_BYTES + 5_000, 3);
    let (_, found) = world.open().expect("opens");
    assert!(found[0].damaged, "wrong bytes are never an entry's");
}

#[test]
fn an_entry_revived_by_corruption_does_not_take_the_slot_of_another_replica() {
    let world = World::new();
    let mut driver = Driver::new(world.open().expect("opens").0);
    assert!(driver.create(2));
    for op in [fill(0, 7), Op::Poll, Op::Replace { replica: 1 }, Op::Poll] {
        driver.step(&op);
    }
    let replaced = batches(&world).len() - 1;
    let known = driver.known.clone();
    drop(driver);
    // After a restart the slot is free, and the other replica allocates it.
    let world = world.after_crash(Keep::None, 1);
    let mut driver = Driver { known, ..Driver::new(world.open().expect("opens").0) };
    for op in [Op::Fill { replica: 2, chunk: 0, byte: 9 }, Op::Poll] {
        driver.step(&op);
    }
    assert_eq!(
        (driver.store.accounts.reserved_slots(), driver.store.contents.devices()[0].room().0),
        (1, 255)
    );
    drop(driver);
    world.journal.flip("journal-0-0", batches(&world)[replaced].0 + 100, 0);
    let (_, found) = world.open().expect("opens");
    assert!(found.iter().map(|stored| stored.damaged).eq([true, false]), "{found:?}");
}
