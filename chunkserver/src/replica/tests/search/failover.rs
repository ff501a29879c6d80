//! Handovers, crashes, restarts and fencing in a set of three.

use super::scenario::{Budget, ONE_WRITE, Scenario};
use crate::replica::tests::world::{A, B, C};

const HANDOVER: Budget = Budget { handovers: 1, ..ONE_WRITE };

/// Verifies each scenario. Fewer than `states_min` states in all mean that some kind of step is no longer taken.
fn verify_all(scenarios: &[Scenario], states_min: usize) {
    let states: usize = scenarios.iter().map(|scenario| scenario.verify(&[])).sum();
    assert!(states >= states_min, "only {states} states");
}

#[test]
fn every_history_with_one_fault_keeps_the_invariants() {
    let failover = Budget { leaves: true, ..HANDOVER };
    let budgets = [
        Budget { lapses: 1, ..failover },
        HANDOVER,
        Budget { writes: 2, ..failover },
        Budget { crashes: 1, ..failover },
        Budget { lost: 1, ..failover },
        Budget { reordered: 1, ..failover },
        Budget { crashes: 1, lapses: 1, ..failover },
        Budget { crashes: 1, restarts: 1, ..ONE_WRITE },
        Budget { lost: 1, reordered: 1, ..failover },
    ];
    verify_all(&budgets.map(Scenario::all_slow), 900_000);
}

#[test]
fn every_history_of_two_writes_a_crash_and_a_hand_over_keeps_the_invariants() {
    verify_all(&[Scenario::all_slow(Budget { writes: 2, crashes: 1, ..HANDOVER })], 900_000);
}

#[test]
fn every_history_of_a_hand_over_with_group_commits_keeps_the_invariants() {
    let crash = Budget { writes: 2, crashes: 1, ..HANDOVER };
    let expiry = Budget { lapses: 1, ..crash };
    let scenarios = [
        Scenario::new(expiry),
        Scenario { slow_disks: &[B], slow_records: &[A, B], ..Scenario::new(crash) },
        Scenario { may_crash: &[A, C], ..Scenario::new(Budget { leaves: true, ..expiry }) },
        // The incoming primary crashes.
        Scenario { may_crash: &[B], ..Scenario::new(crash) },
    ];
    verify_all(&scenarios, 100_000);
}

#[test]
fn every_history_lets_a_restarted_primary_serve_only_a_newer_epoch() {
    let restart = Budget { crashes: 1, restarts: 1, lapses: 1, ..ONE_WRITE };
    let same_epoch = Budget { writes: 2, ..restart };
    let new_epoch = Budget { handovers: 1, ..restart };
    let scenarios = [
        Scenario { slow_disks: &[A, B], slow_records: &[A, B], ..Scenario::new(same_epoch) },
        Scenario { slow_disks: &[A], slow_records: &[A, B], ..Scenario::new(new_epoch) },
    ];
    verify_all(&scenarios, 10_000);
}

#[test]
fn every_history_of_an_attachment_fences_the_old_token() {
    let faults = Budget { writes: 2, attaches: 1, lost: 1, crashes: 1, ..ONE_WRITE };
    let scenarios = [
        Scenario::new(Budget { attaches: 1, ..HANDOVER }),
        Scenario {
            may_crash: &[A, C],
            slow_disks: &[A],
            slow_records: &[A, B],
            ..Scenario::new(faults)
        },
    ];
    verify_all(&scenarios, 10_000);
}
