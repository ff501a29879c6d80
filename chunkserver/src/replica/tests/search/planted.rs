//! Deliberate bugs in the replicas' environment, which prove that the checks can fail.

use super::{
    interleaved::InterleavedHistory,
    observer::check_readers_are_current,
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
}

fn assert_found(bug: Bug, budget: Budget, invariant: &str, check: fn(&InterleavedHistory)) {
    let scenario = Scenario { bug: Some(bug), slow_records: ALL, ..Scenario::new(budget) };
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
