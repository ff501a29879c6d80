//! Changes of the replica set: a new member, a recovery from one member (rule 11), and a migration.

use super::{
    interleaved::InterleavedHistory,
    scenario::{Budget, Goal, Move, ONE_WRITE, Scenario},
};
use crate::replica::tests::world::{A, B, C, D};

const ADDED: &[Goal] = &[("three members serve", |state| {
    let record = state.world.record();
    record.members.len() == 3 && state.world.serves(A) == Some(record.epoch)
})];

const RECOVERED: &[Goal] = &[("the recovered set commits a write", |state| {
    state.budget.survivor.is_none()
        && !state.world.record().is_recovering()
        && commits_in_current_epoch(state)
})];

const MIGRATED: &[Goal] = &[
    ("the source and the target commit a write together", |state| {
        state.world.record().members.len() == 4 && commits_in_current_epoch(state)
    }),
    ("the final set commits a write", |state| {
        state.budget.migration.is_empty() && commits_in_current_epoch(state)
    }),
];

pub(super) fn commits_in_current_epoch(state: &InterleavedHistory) -> bool {
    state.world.acked.iter().any(|(_, at)| at.epoch == state.world.record().epoch)
}

fn two_members(budget: Budget) -> Scenario {
    Scenario { members: &[A, B], ..Scenario::new(budget) }
}

#[test]
fn every_history_of_an_added_member_and_a_crash_keeps_the_invariants() {
    let addition = two_members(Budget { learner: Some(C), crashes: 1, ..ONE_WRITE });
    let learner_crashes = Scenario { may_crash: &[C], slow_disks: &[C], ..addition };
    let member_crashes = Scenario { may_crash: &[B], ..addition };
    let states = learner_crashes.verify(ADDED) + member_crashes.verify(ADDED);
    assert!(states >= 10_000, "only {states} states");
}

#[test]
fn every_history_of_a_recovery_from_one_member_keeps_the_invariants() {
    let budgets = [
        Budget { survivor: Some(A), writes: 2, ..ONE_WRITE },
        Budget { survivor: Some(B), writes: 2, lapses: 1, ..ONE_WRITE },
        Budget { survivor: Some(B), crashes: 1, lapses: 1, ..ONE_WRITE },
    ];
    let states: usize =
        budgets.into_iter().map(|budget| Scenario::all_slow(budget).verify(&[])).sum();
    assert!(states >= 10_000, "only {states} states");
}

#[test]
fn every_history_of_a_recovery_with_a_learner_reveals_nothing_below_the_floor() {
    let budget = Budget { writes: 2, reads: 1, learner: Some(C), ..ONE_WRITE };
    // The primary survives with a write that B may lack.
    let primary = two_members(Budget { survivor: Some(A), ..budget });
    Scenario { slow_disks: &[B], slow_links: Some(&[(A, B), (B, A)]), ..primary }.verify(RECOVERED);
    // The old primary learns of the recovery late, while its leases expire, and an absent replica returns as the learner.
    let follower = Scenario::new(Budget { survivor: Some(B), lapses: 1, ..budget });
    Scenario { slow_links: Some(&[(A, B)]), ..follower }.verify(RECOVERED);
}

#[test]
fn every_history_of_a_migration_keeps_the_invariants() {
    let migration = &[Move::Add(C), Move::Add(D), Move::HandOver(C), Move::Release([A, B])];
    // The old primary learns of its removal late, while its leases expire.
    let expiry = two_members(Budget { migration, writes: 2, reads: 1, lapses: 1, ..ONE_WRITE });
    Scenario { slow_links: Some(&[]), ..expiry }.verify(MIGRATED);
    // The new primary still waits for members that have left.
    let crash = two_members(Budget { migration, crashes: 1, ..ONE_WRITE });
    Scenario { slow_disks: &[D], slow_records: &[C], slow_links: Some(&[(C, A), (D, C)]), ..crash }
        .verify(MIGRATED);
}

#[test]
fn every_history_of_a_rollback_during_a_promotion_keeps_the_invariants() {
    let migration = &[Move::Add(C), Move::Add(D), Move::Release([C, D])];
    let rollback = two_members(Budget { migration, writes: 2, crashes: 1, ..ONE_WRITE });
    Scenario { may_crash: &[D], slow_disks: &[B], slow_links: Some(&[(D, A)]), ..rollback }
        .verify(MIGRATED);
}
