//! Random workloads, with restarts, against flat arrays.

use proptest::prelude::*;
use tidewater_proto::ids::ReplicaId;

use super::{
    crash::KEEPS,
    driver::{Driver, Known, Op, World},
};
use crate::store::disk::Keep;

#[derive(Clone, Debug)]
enum Step {
    Op(Op),
    /// Loses power after the given number of writes and syncs, then restarts.
    Restart(Keep, u64),
    Check,
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let replica = 1..3_u64;
    let op = prop_oneof![
        8 => (replica.clone(), 0..96_u64, 1..24_u64, 1..255_u8).prop_map(
            |(replica, sector, sectors, byte)| Op::Write { replica, sector, sectors, byte }),
        2 => (replica.clone(), 0..96_u64, 1..24_u64).prop_map(
            |(replica, sector, sectors)| Op::Zero { replica, sector, sectors }),
        1 => (replica.clone(), 0..2_u64).prop_map(
            |(replica, chunk)| Op::Discard { replica, chunk }),
        1 => (replica.clone(), 0..2_u64, 1..255_u8).prop_map(
            |(replica, chunk, byte)| Op::Fill { replica, chunk, byte }),
        1 => (replica.clone(), 0..2_u64, 1..3_u64).prop_map(
            |(replica, chunk, base)| Op::Code { replica, chunk, base }),
        1 => replica.clone().prop_map(|replica| Op::Replace { replica }),
        4 => (replica, 0..3_u64).prop_map(|(replica, lag)| Op::Commit { replica, lag }),
        2 => Just(Op::Freeze),
        4 => Just(Op::Poll),
        1 => Just(Op::Probe),
        1 => Just(Op::Tidy),
    ];
    let step = prop_oneof![
        20 => op.prop_map(Step::Op),
        1 => (prop::sample::select(&KEEPS), 1..12_u64).prop_map(|(keep, at)| Step::Restart(keep, at)),
        1 => Just(Step::Check),
    ];
    prop::collection::vec(step, 1..120)
}

/// Restarts the store and adopts the recovered log as the expected one.
pub(super) fn restart(world: &World, mut driver: Driver, keep: Keep, at: u64) -> (World, Driver) {
    world.clock.crash_at(world.clock.ops() + at);
    driver.freeze();
    driver.poll();
    let world = world.after_crash(keep, at);
    let known = driver.known;
    let (store, found) = world.open().expect("opens");
    let mut after = Driver::new(store);
    for stored in found {
        assert!(!stored.damaged, "{}: nothing is damaged by a crash", stored.replica);
        let before = &known[&stored.replica];
        let mut now: Known = before.clone();
        now.log.truncate(stored.base.sequence.0 as usize);
        now.log.extend(stored.entries.iter().cloned());
        now.history = Vec::new();
        now.epoch = stored.epoch;
        assert!(now.log.len() as u64 >= before.commit, "a committed entry is lost");
        // Everything kept is committed, as after an activation.
        for entry in stored.entries.iter().filter(|e| e.position.sequence.0 <= before.commit) {
            after.store.apply(stored.replica, entry);
        }
        let positions = now.log.iter().map(|entry| entry.position).collect();
        now.history.push((after.durable, positions, now.epoch));
        after.known.insert(stored.replica, now);
    }
    (world, after)
}

fn check(driver: &mut Driver) -> Result<(), TestCaseError> {
    for replica in [1, 2].map(ReplicaId) {
        let known = &driver.known[&replica];
        let want = known.contents[known.commit as usize].clone();
        prop_assert!(driver.read_hot(replica) == want, "content of {replica}");
    }
    Ok(())
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(96))]

    #[test]
    fn a_store_matches_an_array_model_across_restarts(mut steps in steps(), unsplit in 0..60_usize) {
        steps.insert(unsplit.min(steps.len()), Step::Op(Op::Unsplit));
        let mut world = World::new();
        let mut driver = Driver::new(world.open().expect("opens").0);
        prop_assert!(driver.create(2));
        for step in steps {
            match step {
                Step::Op(op) => driver.step(&op),
                Step::Restart(keep, at) => (world, driver) = restart(&world, driver, keep, at),
                Step::Check => check(&mut driver)?,
            }
            prop_assert!(!driver.failed);
        }
        check(&mut driver)?;
        driver.poll();
        driver.freeze();
        driver.poll();
        check(&mut driver)?;
    }
}
