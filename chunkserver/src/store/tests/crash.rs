//! Simulates power loss at every write and sync of a fixed workload.

use std::{
    sync::atomic::{AtomicU64, Ordering::Relaxed},
    thread,
};

use tidewater_proto::{
    entry::{Entry, Payload},
    ids::{Epoch, ReplicaId},
    peer::Past,
};

use super::driver::{Driver, Op, World, table};
use crate::store::{
    Recovered, Ticket, Tier,
    catalog::{Catalog as _, rows::CHUNK_PREFIX},
    disk::{Keep, SimDisk},
};

pub(super) const KEEPS: [Keep; 4] = [Keep::None, Keep::Half, Keep::FirstHalf, Keep::All];
/// Approximate number of writes and syncs in the first round after a restart.
const AGAIN: u64 = 24;

/// Every kind of change, replaced tails, lagging commits, and enough of all to go round the ring.
pub(super) fn workload() -> Vec<Op> {
    let mut ops = Vec::new();
    for i in 0..44_u64 {
        let byte = (i + 1) as u8;
        let replica = 1 + i % 2;
        ops.push(Op::Write { replica, sector: i * 8 % 96, sectors: 8, byte });
        ops.push(Op::Write { replica, sector: (i * 8 + 24) % 96, sectors: 16, byte });
        if i % 3 == 0 {
            ops.push(Op::Write {
                replica,
                sector: i * 5 % 96,
                sectors: 1 + i % 7,
                byte: byte | 128,
            });
        }
        if i % 2 == 1 {
            ops.push(Op::Poll);
            ops.extend([Op::Probe, Op::Poll]);
            ops.push(Op::Commit { replica, lag: i % 3 });
        }
        if i % 7 == 6 {
            ops.push(Op::Zero { replica, sector: i % 96, sectors: 11 });
        }
        if i % 13 == 12 {
            ops.push(Op::Discard { replica, chunk: i % 2 });
        }
        if i % 11 == 4 {
            ops.push(Op::Fill { replica, chunk: i / 2 % 2, byte: byte | 64 });
        }
        if i % 9 == 8 {
            ops.push(Op::Replace { replica });
        }
        if i % 12 == 10 {
            ops.extend([Op::Tidy, Op::Poll]);
        }
        if i % 6 == 5 {
            ops.push(Op::Commit { replica: 1, lag: 1 });
            ops.push(Op::Commit { replica: 2, lag: 0 });
            ops.push(Op::Freeze);
        }
    }
    ops.extend([Op::Poll, Op::Commit { replica: 1, lag: 0 }, Op::Freeze, Op::Poll]);
    ops
}

/// A server whose journal is small enough for the workload to wrap around.
fn world() -> World {
    let mut world = World::new();
    world.shape.file_bytes = 96 << 10;
    world
}

/// Runs the workload until it ends or the power fails.
fn run(world: &World, ops: &[Op]) -> Option<Driver> {
    let (store, found) = world.open().ok()?;
    assert!(found.is_empty());
    let mut driver = Driver::new(store);
    if !driver.create(2) {
        return Some(driver);
    }
    for op in ops {
        driver.step(op);
        if driver.failed {
            break;
        }
    }
    Some(driver)
}

pub(super) fn check(before: &Driver, world: &World, when: &str) {
    let (found, after) = recover(before, world, when);
    go_on(before, &found, after, when);
}

/// Reopens the store after a crash and checks that all durable data survived.
fn recover(before: &Driver, world: &World, when: &str) -> (Vec<Recovered>, Driver) {
    let (store, found) = world.open().unwrap_or_else(|e| panic!("{when}: {e:?}"));
    let mut after = Driver::new(store);
    for stored in &found {
        check_log(before, stored, when);
        for entry in stored.entries.iter().filter(|e| e.position.sequence <= stored.commit) {
            after.store.apply(stored.replica, entry);
        }
        let want = &before.known[&stored.replica].contents[stored.commit.0 as usize];
        assert!(after.read_hot(stored.replica) == *want, "{when}: content of {}", stored.replica);
    }
    for (replica, known) in &before.known {
        let is_found = found.iter().any(|stored| stored.replica == *replica);
        assert!(is_found || !known.created, "{when}: {replica} is lost");
        if is_found {
            after.known.insert(*replica, known.clone());
        }
    }
    for stored in &found {
        let known = after.known.get_mut(&stored.replica).expect("checked");
        known.commit = stored.commit.0;
    }
    (found, after)
}

/// All records that were durable are there, and none that never was appended.
fn check_log(before: &Driver, copy: &Recovered, when: &str) {
    let known = &before.known[&copy.replica];
    let base = copy.base.sequence;
    let log: Vec<_> = copy.entries.iter().map(|entry| entry.position).collect();
    let durable = known.history.iter().rposition(|(t, ..)| *t <= before.durable);
    let start = [(Ticket::default(), Vec::new(), Epoch::default())];
    let states = match durable {
        Some(index) => known.history[index..].iter(),
        None => start[..].iter(),
    };
    let later = if durable.is_none() { &known.history[..] } else { &[] };
    let fits = states.chain(later).any(|(_, want, epoch)| {
        want.iter().filter(|p| p.sequence > base).eq(&log) && copy.epoch == *epoch
    });
    let is_appended = |entry: &Entry<Payload>| {
        known.log.iter().all(|other| other.position != entry.position || other == entry)
    };
    assert!(copy.entries.iter().all(is_appended), "{when}: an entry has changed");
    assert!(fits, "{when}: {} recovered {:?} + {log:?}, {}", copy.replica, copy.base, copy.epoch);
    assert!(!copy.damaged && copy.copying.is_none(), "{when}: {copy:?}");
    assert!(base <= copy.commit && copy.commit.0 <= known.commit, "{when}: commit {}", copy.commit);
    let applied = if base.0 == 0 { Past::default() } else { table(&known.log[..base.0 as usize]) };
    assert_eq!(copy.applied, applied, "{when}");
}

/// Checks that recovered data can be destaged and read back.
fn go_on(before: &Driver, found: &[Recovered], mut after: Driver, when: &str) {
    after.freeze();
    after.poll();
    assert!(!after.failed && after.destaged == 1, "{when}: cannot destage what was recovered");
    for stored in found {
        let want = &before.known[&stored.replica].contents[stored.commit.0 as usize];
        assert!(
            after.read_hot(stored.replica) == *want,
            "{when}: {} after destaging",
            stored.replica
        );
    }
}

#[test]
fn nothing_durable_is_lost_and_nothing_uncommitted_is_applied_at_any_crash() {
    let ops = workload();
    let world = world();
    let whole = run(&world, &ops).expect("opens");
    let points = world.clock.ops();
    assert!(!whole.failed && whole.destaged > 4, "the workload runs through");
    assert!(whole.known.values().all(|known| known.commit > 20), "and commits");
    assert!(whole.store.accounts.adopted_slots() > 0, "a whole chunk stayed in its slot");
    assert!(
        whole.store.destaging.is_scattered() && whole.store.destaging.tidied() > 0,
        "blocks went to mixed slots, and home"
    );
    println!("{points} crash points, {} ways each", KEEPS.len());
    let next = AtomicU64::new(1);
    let lane = || {
        while let Some(point) = Some(next.fetch_add(1, Relaxed)).filter(|&point| point <= points) {
            crash_at(&self::world(), point, &ops);
        }
    };
    thread::scope(|scope| {
        let lanes = [scope.spawn(lane), scope.spawn(lane)];
        for lane in lanes {
            lane.join().expect("every crash is survived");
        }
    });
}

#[test]
fn splitting_and_patching_chunk_rows_loses_nothing_at_any_crash() {
    let mut ops = workload();
    ops.truncate(ops.len() * 2 / 3);
    let unsplit = ops.len() / 4;
    ops.insert(unsplit, Op::Unsplit);
    let unconverted = world();
    drop(run(&unconverted, &ops[..=unsplit]));
    let whole = world();
    assert!(!run(&whole, &ops).expect("opens").failed);
    let has_body = |world: &World| {
        let mut versions = Vec::new();
        let scanned = world.catalog.scan(CHUNK_PREFIX, &mut |_, row| {
            versions.push(row[0]);
            Ok(())
        });
        assert!(scanned.is_ok() && !versions.is_empty());
        versions.contains(&3)
    };
    assert_eq!([&unconverted, &whole].map(has_body), [false, true]);
    println!("{} crash points", whole.clock.ops() - unconverted.clock.ops());
    for point in unconverted.clock.ops() + 1..=whole.clock.ops() {
        crash_at(&world(), point, &ops);
    }
}

#[test]
fn tier_moves_lose_nothing_at_any_crash() {
    crash_during_tier_moves(false);
}

#[test]
fn tier_moves_of_unsplit_rows_lose_nothing_at_any_crash() {
    crash_during_tier_moves(true);
}

/// With `is_converted`, the last moves find the rows as a newly converted directory has them.
fn crash_during_tier_moves(is_converted: bool) {
    let world = || {
        let mut world = world();
        world.second = Some(SimDisk::new(&world.clock, "second"));
        world
    };
    let mut ops = vec![Op::Fill { replica: 1, chunk: 1, byte: 99 }];
    for i in 0..9 {
        for (sector, sectors) in [(i * 16 % 48, 8), (56 + i * 3, 11)] {
            ops.push(Op::Write { replica: 1, sector, sectors, byte: i as u8 + 1 });
        }
        ops.extend([Op::Poll, Op::Commit { replica: 1, lag: i % 2 }]);
        // Some moves happen while the journal still holds changes to the chunk.
        if i % 4 != 3 {
            ops.push(Op::Freeze);
        }
        if i % 2 == 1 {
            let to = if i % 4 == 1 { Tier::Hdd } else { Tier::Nvme };
            ops.extend([0, 1].map(|chunk| Op::Move { replica: 1, chunk, to }));
        }
        ops.push(Op::Poll);
    }
    ops.extend(is_converted.then_some(Op::Unsplit));
    // Chunk 1 returns to the copy that its promotion kept, and chunk 0 has been written since.
    ops.extend([0, 1].map(|chunk| Op::Move { replica: 1, chunk, to: Tier::Hdd }));
    ops.push(Op::Poll);
    let whole = world();
    let moves = run(&whole, &ops).expect("opens").store.moves.take_moved();
    assert_eq!(moves.iter().filter(|(_, moved)| *moved).count(), 10);
    println!("{} crash points", whole.clock.ops());
    for point in 1..=whole.clock.ops() {
        crash_at(&world(), point, &ops);
    }
}

#[test]
fn a_chunk_is_in_its_slot_or_in_the_coded_map_at_any_crash() {
    let world = || World { overlay_bytes: 8 << 20, ..world() };
    let replica = 1;
    let mut ops = Vec::new();
    for base in 1..=4 {
        let chunk = base % 2;
        for op in [Op::Fill { replica, chunk, byte: base as u8 }, Op::Code { replica, chunk, base }]
        {
            ops.extend([op, Op::Poll, Op::Commit { replica, lag: 0 }]);
            // The last chunk is coded before its slot has been recorded.
            if base < 4 {
                ops.extend([Op::Freeze, Op::Poll]);
            }
        }
    }
    ops.extend([Op::Freeze, Op::Poll]);
    let whole = world();
    drop(run(&whole, &ops));
    let points = whole.clock.ops();
    let (store, found) = whole.open().expect("opens again");
    let bases: Vec<_> = found[0].applied.coded.bases().map(|(base, _)| base.0).collect();
    assert_eq!((bases, store.contents.chunk_count(ReplicaId(replica))), (vec![3, 4], 0));
    for point in 1..=points {
        crash_at(&world(), point, &ops);
    }
}

fn crash_at(world: &World, point: u64, ops: &[Op]) {
    world.clock.crash_at(point);
    let driver = run(world, ops);
    for keep in KEEPS {
        let when = format!("crash at {point} keeping {keep:?}");
        let found = world.after_crash(keep, point);
        match &driver {
            Some(driver) => check(driver, &found, &when),
            None => assert!(found.open().is_ok(), "{when}: the directory was being made"),
        }
    }
    if let Some(driver) = &driver {
        let keep = KEEPS[point as usize % KEEPS.len()];
        crash_again(driver, &world.after_crash(keep, point), point);
    }
}

/// The power fails once more while what was recovered is being destaged.
fn crash_again(before: &Driver, world: &World, point: u64) {
    let when = format!("crash at {point}, and again");
    let (_, mut after) = recover(before, world, &when);
    world.clock.crash_at(world.clock.ops() + 1 + point * 5 % AGAIN);
    after.freeze();
    after.poll();
    let keep = KEEPS[(point / 4) as usize % KEEPS.len()];
    check(before, &world.after_crash(keep, point), &when);
}

#[test]
fn the_same_workload_produces_identical_disk_contents() {
    let ops = workload();
    let image = || {
        let world = world();
        let driver = run(&world, &ops).expect("opens");
        let mut after = Driver::new(world.open().expect("opens again").0);
        (world.clock.ops(), driver.durable, after.read_hot(ReplicaId(1)))
    };
    assert!(image() == image());
}
