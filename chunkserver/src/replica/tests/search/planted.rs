//! Deliberate bugs in the replicas' environment, which prove that the checks can fail.

use super::{
    interleaved::InterleavedHistory,
    observer::check_readers_are_current,
    returns,
    scenario::{ALL, Budget, ONE_WRITE, Scenario},
    walk::walk,
};
use crate::replica::tests::world::A;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Bug {
    /// C's disk reports writes as durable without storing them.
    LyingDisk,
    /// The clock of the first primary stops while it leads.
    StoppedClock,
    /// A restarted process reuses its run id.
    ReusedRun,
    /// An attachment completes before the primary has acknowledged its token.
    EarlyFence,
    /// The records that replicas receive never show that the set is recovering.
    UnflaggedRecovery,
    /// A set returns although a promotion has ended its recovery.
    ReturnAfterPromotion,
    /// A set returns to a replica that has been a learner of the survivor.
    ReturnToLearner,
    /// An attachment completes on the report of a survivor, although the set may still return.
    SurvivorFences,
    /// A discarded survivor becomes a learner.
    SurvivorRejoins,
    /// A set that has returned to one member serves requests.
    UnheldReturn,
}

fn assert_found(bug: Bug, budget: Budget, invariant: &str, check: fn(&InterleavedHistory)) {
    assert_found_in(Scenario { slow_records: ALL, ..Scenario::new(budget) }, bug, invariant, check);
}

fn assert_found_in(scenario: Scenario, bug: Bug, invariant: &str, check: fn(&InterleavedHistory)) {
    let scenario = Scenario { bug: Some(bug), ..scenario };
    let violation =
        walk(InterleavedHistory::new(scenario), check).expect_err("the search must find the bug");
    assert!(violation.message.contains(invariant), "not {invariant}: {violation}");
}

#[test]
fn the_search_finds_a_disk_that_acknowledges_unstored_writes() {
    assert_found(Bug::LyingDisk, ONE_WRITE, "INV-ACK", InterleavedHistory::check);
}

#[test]
fn the_search_finds_a_primary_whose_clock_has_stopped() {
    let bug = Bug::StoppedClock;
    let budget = Budget { handovers: 1, leaves: true, lapses: 1, ..ONE_WRITE };
    assert_found(bug, Budget { writes: 0, ..budget }, "INV-EPOCH", InterleavedHistory::check);
    // With all checks, the second primary would end the search before any data is stale.
    assert_found(bug, budget, "INV-LIN", |state| check_readers_are_current(&state.world));
    assert_found(bug, Budget { reads: 1, ..budget }, "INV-LIN", |_| {});
}

#[test]
fn the_search_finds_a_reused_run_id() {
    let budget = Budget { crashes: 1, restarts: 1, lapses: 1, ..ONE_WRITE };
    assert_found(Bug::ReusedRun, budget, "INV-EPOCH", InterleavedHistory::check);
}

#[test]
fn the_search_finds_an_attachment_that_completes_early() {
    assert_found(
        Bug::EarlyFence,
        Budget { attaches: 1, ..ONE_WRITE },
        "INV-FENCE",
        InterleavedHistory::check,
    );
}

#[test]
fn the_search_finds_a_survivor_unaware_of_its_recovery() {
    let budget = Budget { survivor: Some(A), ..ONE_WRITE };
    assert_found(Bug::UnflaggedRecovery, budget, "INV-FLOOR", InterleavedHistory::check);
}

#[test]
fn the_search_finds_a_return_after_the_set_has_served() {
    assert_found_in(returns::with_a_spare(), Bug::ReturnAfterPromotion, "INV-ACK", |state| {
        state.world.check_acked_is_everywhere();
    });
}

#[test]
fn the_search_finds_a_return_to_a_learner_of_the_survivor() {
    let scenario = returns::with_a_former_member_as_learner();
    // The learner's commit point makes the old primary acknowledge a write that only its own disk has.
    assert_found_in(scenario, Bug::ReturnToLearner, "INV-FLOOR", InterleavedHistory::check);
}

#[test]
fn the_search_finds_an_attachment_that_relies_on_the_survivor() {
    let scenario = returns::with_an_attachment();
    assert_found_in(scenario, Bug::SurvivorFences, "INV-FENCE", InterleavedHistory::check);
}

#[test]
fn the_search_finds_a_survivor_that_rejoins_after_a_return() {
    let scenario = returns::with_the_survivor_as_learner();
    assert_found_in(scenario, Bug::SurvivorRejoins, "INV-LOG", InterleavedHistory::check);
}

#[test]
fn the_search_finds_a_return_that_serves_below_the_floor() {
    let scenario = returns::to_one_member();
    assert_found_in(scenario, Bug::UnheldReturn, "INV-FLOOR", InterleavedHistory::check);
}
