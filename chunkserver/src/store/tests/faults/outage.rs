//! Devices that fail and then work again.

use super::*;

/// Fails the device of replica 1 while only the journal has its second write.
fn fail_under_a_write(world: &mut World, holds: bool) -> Driver {
    let mut driver = on_two_devices(world);
    if holds {
        driver.store.enable_holds();
    }
    for op in [write(8, 7), Op::Poll, COMMIT] {
        driver.step(&op);
    }
    world.device.fail(EIO);
    driver.freeze();
    assert_eq!(lost(&completions(&mut driver.store)), [1]);
    let last = Position { epoch: Epoch(1), sequence: Sequence(2) };
    driver.store.note_lost(ReplicaId(1), (Epoch(1), Token(0)), last);
    driver.poll();
    driver
}

fn assert_has_both_writes(store: &mut ShardStore, found: &Recovered) {
    assert!(!found.damaged, "INV-HELD: the replica was abandoned");
    for entry in &found.entries {
        store.apply(found.replica, entry);
    }
    let has_both = read(store, ReplicaId(1), 0, 8192) == [[1; 4096], [7; 4096]].concat();
    assert!(has_both, "INV-HELD: the replica has lost a write");
}

/// Offers replica 2 writes of many times the journal's size, and returns how many were admitted.
fn write_to_the_other_device(driver: &mut Driver) -> usize {
    let before = driver.known[&ReplicaId(2)].log.len();
    for byte in 0..100 {
        driver.step(&Op::Write { replica: 2, sector: 0, sectors: 16, byte });
        for op in [Op::Poll, Op::Commit { replica: 2, lag: 0 }, Op::Freeze, Op::Poll] {
            driver.step(&op);
        }
    }
    driver.known[&ReplicaId(2)].log.len() - before
}

#[test]
fn held_replica_is_recovered_although_others_fill_the_journal() {
    // Without its log, the replica's entries cannot be re-appended.
    for has_log in [true, false] {
        let mut world = World::new();
        let mut driver = fail_under_a_write(&mut world, true);
        let log = driver.known[&ReplicaId(1)].log.clone();
        let promised = (Epoch(5), Token(6));
        driver.store.carry_held(ReplicaId(1), promised, log.iter().filter(|_| has_log));
        assert_eq!(write_to_the_other_device(&mut driver) == 100, has_log);
        let (mut store, found) = world.after_crash(Keep::None, 1).open().expect("opens");
        assert_has_both_writes(&mut store, &found[0]);
        assert_eq!((found[0].epoch, found[0].token), promised);
        let mut watchdog = crate::store::Watchdog::new(driver.store.contents.store.clone());
        let is_sick = (0..3).any(|_| watchdog.tick(std::time::Duration::from_secs(10)));
        assert_eq!(is_sick, !has_log);

        assert!(driver.store.has_left(ReplicaId(1)) && !driver.store.destaging.is_running());
        driver.store.release_held(|_| true);
        driver.poll();
        assert!(!driver.store.has_left(ReplicaId(1)));
        assert_eq!(write_to_the_other_device(&mut driver), 100);
        assert!(world.after_crash(Keep::None, 1).open().expect("opens").1[0].damaged);
    }
}

#[test]
fn held_replica_survives_a_crash_at_any_step_of_re_appending_its_entries() {
    for step in 1..120 {
        let mut world = World::new();
        let mut driver = fail_under_a_write(&mut world, true);
        let log = driver.known[&ReplicaId(1)].log.clone();
        driver.store.carry_held(ReplicaId(1), (Epoch(1), Token(0)), log.iter());
        world.clock.crash_at(world.clock.ops() + step);
        write_to_the_other_device(&mut driver);
        assert!(driver.failed, "the workload ends before step {step}");
        let (mut store, found) = world.after_crash(Keep::Half, step).open().expect("opens");
        assert_has_both_writes(&mut store, &found[0]);
    }
}

/// Without holds, the store writes the same rows as the releases before 0.2.0.
#[test]
fn abandoned_replica_is_salvaged_with_its_journal_entries() {
    let mut world = World::new();
    drop(fail_under_a_write(&mut world, false));
    let world = world.after_crash(Keep::None, 1);
    drop(world.open().expect("a restart changes nothing"));
    let (mut store, _) = world.open().expect("opens");
    assert!(store.take_up(ReplicaId(1), Salvage::IsFilled).expect("no I/O").is_none());
    let found = store.take_up(ReplicaId(1), Salvage::IsAll).expect("written").expect("salvaged");
    assert_has_both_writes(&mut store, &found);
}
