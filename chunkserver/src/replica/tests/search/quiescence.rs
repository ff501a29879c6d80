//! Histories that begin with a quiescent segment whose leases have expired.

use super::{
    interleaved::InterleavedHistory,
    scenario::{Budget, Goal, ONE_WRITE, Scenario},
};
use crate::replica::tests::world::{A, B, C};

const REQUESTS: Budget = Budget { reads: 1, ..ONE_WRITE };
const WOKEN: &[Goal] = &[("a read returns a write", |state| state.observer.has_read_a_write)];

fn verify_from_idle(scenario: Scenario) {
    Scenario { starts_idle: true, ..scenario }.verify_with(WOKEN, check_waking);
}

fn check_waking(state: &InterleavedHistory) {
    let InterleavedHistory { world, observer, .. } = state;
    for (request, &id) in &observer.open {
        assert!(!world.is_quiescent(id), "{request:?} waits at {id}, which gets no ticks");
    }
    if !has_settled_without_faults(state) {
        return;
    }
    assert!(observer.open.is_empty(), "a request waits for a tick or a record\n{world:?}");
    assert!(!observer.has_refusal, "a request was refused\n{world:?}");
    if world.is_quiescent(A) {
        for id in [B, C] {
            assert_eq!(world.node(id).shelf, world.node(A).shelf, "{id} misses the last commit");
        }
    }
}

fn has_settled_without_faults(state: &InterleavedHistory) -> bool {
    let faults = |budget: &Budget| (budget.handovers, budget.crashes, budget.lapses, budget.lost);
    let world = &state.world;
    faults(&state.budget) == faults(&state.scenario.budget)
        && world.links.is_empty()
        && !world.running().any(|id| world.has_queued(id))
}

#[test]
fn every_history_wakes_an_idle_segment_without_meta() {
    let budget = Budget { ticks: 1, lost: 1, ..REQUESTS };
    verify_from_idle(Scenario { slow_disks: &[B], slow_records: &[], ..Scenario::new(budget) });
}

#[test]
fn every_history_of_a_primary_replaced_while_idle_keeps_the_invariants() {
    for leaves in [false, true] {
        let replaced = Scenario::new(Budget { handovers: 1, leaves, lapses: 1, ..REQUESTS });
        verify_from_idle(Scenario { slow_links: Some(&[(A, B), (B, A), (C, A)]), ..replaced });
    }
}

#[test]
fn every_history_of_a_restart_while_a_segment_wakes_keeps_the_invariants() {
    let budget =
        Budget { handovers: 1, leaves: true, crashes: 1, restarts: 1, lapses: 1, ..REQUESTS };
    let restart = Scenario::new(budget);
    verify_from_idle(Scenario { may_crash: &[B, C], slow_links: Some(&[(B, A)]), ..restart });
}
