//! A journal that nearly fills its ring.

use super::*;

#[test]
fn a_replica_that_never_commits_does_not_stop_the_others() {
    let world = World::new();
    let mut driver = Driver::new(world.open().expect("opens").0);
    assert!(driver.create(2));
    driver.step(&Op::Write { replica: 2, sector: 0, sectors: 8, byte: 7 });
    for i in 0..200_u64 {
        driver.step(&write(i * 8 % 96, i as u8));
        driver.step(&Op::Poll);
        driver.step(&COMMIT);
        if driver.store.freeze_wanted() {
            driver.step(&Op::Freeze);
        }
    }
    driver.poll();
    assert_eq!(driver.known[&ReplicaId(1)].log.len(), 200, "there was always room");
    let (_, found) = world.open().expect("opens");
    let held = found.iter().find(|stored| stored.replica == ReplicaId(2)).expect("found");
    assert_eq!(held.entries, driver.known[&ReplicaId(2)].log, "its entry was carried over");
}

/// Entries from other primaries could fill the ring during a slow round, leaving no room to re-append
/// uncommitted entries and free a file.
#[test]
fn a_ring_filled_during_a_round_has_room_for_reappended_entries() {
    const ENTRIES: u64 = 200;
    let world = World::new();
    let mut driver = Driver::new(world.open().expect("opens").0);
    assert!(driver.create(2));
    let member = ReplicaId(1);
    let away = ReplicaId(2);
    assert!((0..3).all(|i| driver.follow(away, i)));
    let mut taken = 0;
    // Send entries until one is refused, and resend it in the next iteration.
    for _ in 0..ENTRIES {
        if driver.store.freeze_wanted() {
            driver.freeze();
        }
        while taken < ENTRIES && driver.follow(member, taken as u8) {
            taken += 1;
            driver.poll_journal();
            driver.step(&COMMIT);
        }
        driver.poll();
    }
    let known = &driver.known[&member];
    assert_eq!((taken, known.commit), (ENTRIES, ENTRIES), "the ring is stuck");
    let (_, found) = world.open().expect("opens");
    let held = found.iter().find(|stored| stored.replica == away).expect("found");
    assert_eq!(held.entries, driver.known[&away].log);
}

/// Three servers with room for one more entry could each admit a different segment and deadlock.
#[test]
fn a_full_ring_still_admits_the_lowest_waiting_segment() {
    let world = World::new();
    let mut driver = Driver::new(world.open().expect("opens").0);
    assert!(driver.create(100));
    let full = (2..100).map(ReplicaId).find(|&member| !driver.follow(member, 1));
    let full = full.expect("they fill the ring");
    assert!(!driver.follow(ReplicaId(full.0 + 1), 1));
    assert!(driver.follow(ReplicaId(1), 1), "all others wait for it");
}

/// A re-appended tail releases its originals only once fully durable. Here the ring is too full to hold all
/// of it.
#[test]
fn a_tail_that_fills_the_ring_survives_being_carried_over_again_and_again() {
    let mut world = World::new();
    let mut driver = Driver::new(world.open().expect("opens").0);
    assert!(driver.create(2));
    // Without polling, the store does not see the ring fill up.
    for i in 0..60_u64 {
        driver.write_anyway(ReplicaId(1 + i / 4 % 2), 16 + i % 9, i as u8);
    }
    drop(driver);
    let mut logs = None;
    for round in 0..8 {
        world = world.after_crash(Keep::None, round);
        let (mut store, found) = world.open().expect("opens");
        assert!(found.iter().all(|replica| !replica.damaged), "round {round}");
        let now: Vec<_> = found.into_iter().map(|replica| replica.entries).collect();
        let before = logs.get_or_insert_with(|| now.clone());
        assert!(before.iter().all(|log| log.len() > 3) && *before == now, "round {round}");
        store.freeze(Vec::new());
        completions(&mut store);
    }
}

#[test]
fn an_idle_store_requests_no_destage_round() {
    let world = World::new();
    let mut driver = start(&world);
    for i in 0..100_u64 {
        for op in [write(i % 12 * 8, i as u8), Op::Poll, COMMIT] {
            driver.step(&op);
        }
        if driver.store.freeze_wanted() {
            driver.freeze();
            driver.poll();
        }
    }
    for _ in 0..3 {
        driver.freeze();
        driver.poll();
        assert!(!driver.store.freeze_wanted(), "else the shard would turn for nothing");
    }
}

#[test]
fn a_tail_that_was_appended_again_before_each_crash_does_not_fill_the_ring() {
    let mut world = World::new();
    let mut driver = Driver::new(world.open().expect("opens").0);
    assert!(driver.create(2));
    // Never committed.
    driver.step(&Op::Write { replica: 2, sector: 0, sectors: 8, byte: 7 });
    while !driver.store.freeze_wanted() {
        for op in [write(0, 1), Op::Poll, COMMIT] {
            driver.step(&op);
        }
    }
    let known = driver.known.clone();
    drop(driver);
    for seed in 0..30 {
        let mut driver = again(&world, &known);
        driver.freeze();
        // Make the re-appended entry durable while the destager stays stalled.
        driver.store.poll_journal(&mut Vec::new());
        drop(driver);
        world = world.after_crash(Keep::None, seed);
    }
    let mut driver = again(&world, &known);
    for _ in 0..4 {
        driver.freeze();
        driver.poll();
    }
    assert!(driver.store.backpressure().room(), "the ring is stuck");
}
