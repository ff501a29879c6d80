//! Returns of a recovering set to its former members (rule 11, INV-RETURN). The survivor keeps running, as if it were
//! only partitioned.

use super::{
    membership::commits_in_current_epoch,
    scenario::{Budget, Goal, ONE_WRITE, Scenario},
};
use crate::replica::tests::world::{A, B, C, D};

const RETURNED: &[Goal] = &[
    ("the set has returned and commits a write", |state| {
        state.budget.returns.is_empty() && commits_in_current_epoch(state)
    }),
    ("a discarded replica has committed an entry of the recovery", |state| {
        let world = &state.world;
        let mut discarded = world.running().filter(|&id| world.record().recovery.is_discarded(id));
        discarded.any(|id| world.replica(id).committed().epoch.0 == 2)
    }),
];

/// B survives without a write of the old primary A, which may learn of the recovery only with the return.
fn follower_survives(budget: Budget) -> Scenario {
    let budget = Budget { survivor: Some(B), lapses: 1, ..budget };
    Scenario { slow_links: Some(&[(A, B)]), ..Scenario::new(budget) }
}

const BOTH: Budget = Budget { returns: &[A, C], ..ONE_WRITE };

/// A spare may be promoted before the return.
pub(super) fn with_a_spare() -> Scenario {
    follower_survives(Budget { learner: Some(D), ..BOTH })
}

/// C may become a learner before the return.
pub(super) fn with_a_former_member_as_learner() -> Scenario {
    follower_survives(Budget { learner: Some(C), ..BOTH })
}

/// An attachment may begin at any time.
pub(super) fn with_an_attachment() -> Scenario {
    let scenario = follower_survives(Budget { attaches: 1, ..BOTH });
    // The survivor waits first for the old primary's lease, and then for that of the old holder.
    Scenario { budget: Budget { lapses: 2, ..scenario.budget }, ..scenario }
}

/// The survivor's server comes back and asks to rejoin.
pub(super) fn with_the_survivor_as_learner() -> Scenario {
    follower_survives(Budget { learner: Some(B), ..BOTH })
}

/// A returns alone, and C may follow as a learner.
pub(super) fn to_one_member() -> Scenario {
    follower_survives(Budget { returns: &[A], learner: Some(C), ..ONE_WRITE })
}

fn with_more_requests(scenario: Scenario) -> Scenario {
    Scenario { budget: Budget { writes: 2, reads: 1, ..scenario.budget }, ..scenario }
}

#[test]
fn every_history_of_a_return_to_two_members_keeps_the_invariants() {
    with_more_requests(with_a_spare()).verify(RETURNED);
    with_more_requests(with_a_former_member_as_learner()).verify(RETURNED);
    with_the_survivor_as_learner().verify(RETURNED);
    with_an_attachment().verify(RETURNED);
}

#[test]
fn every_history_of_a_return_to_one_member_reveals_nothing_below_the_floor() {
    with_more_requests(to_one_member()).verify(RETURNED);
}

#[test]
fn every_history_of_a_return_from_the_old_primary_keeps_the_invariants() {
    // A commits its tail alone, or serves its old epoch until it learns of the return.
    let budget = Budget { survivor: Some(A), returns: &[B, C], lapses: 1, ..ONE_WRITE };
    let primary = Scenario { slow_links: Some(&[(A, B), (A, C)]), ..Scenario::new(budget) };
    with_more_requests(primary).verify(RETURNED);
    // A returning member loses what its disk has not stored.
    let budget = Budget { crashes: 1, restarts: 1, ..budget };
    Scenario { budget, may_crash: &[C], slow_disks: &[C], slow_links: Some(&[(A, B)]), ..primary }
        .verify(RETURNED);
}
