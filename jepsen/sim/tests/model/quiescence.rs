//! Histories that begin with a quiescent segment whose leases have lapsed.

use stateright::Property;

use super::{
    Histories, NONE,
    state::{A, B, Budget, C, Late, State},
    three, walk,
};

pub(crate) fn properties() -> Vec<Property<Histories>> {
    vec![
        Property::always("no request waits at a quiescent replica", |_, state: &State| {
            !state.open.values().any(|&id| state.is_quiescent(id))
        }),
        Property::always("waking needs no tick and no record", |model, state: &State| {
            !is_calm(model, state) || state.open.is_empty() && !state.refused
        }),
        Property::always("followers learn the last commit", |model, state: &State| {
            let knows = |id| state.nodes[&id].applied == state.nodes[&A].applied;
            !(is_calm(model, state) && state.is_quiescent(A)) || knows(B) && knows(C)
        }),
        Property::sometimes("a read returns a write", |_, state: &State| state.read_a_write),
    ]
}

/// Whether the history has had no fault so far, and nothing is in flight.
fn is_calm(model: &Histories, state: &State) -> bool {
    let faults = |b: &Budget| (b.hand_overs, b.crashes, b.lapses, b.lost);
    faults(&model.budget) == faults(&state.budget)
        && state.links.is_empty()
        && !state.ids().any(|id| state.has_queued(id))
}

const IDLE: Budget = Budget { idle: true, writes: 1, reads: 1, ..NONE };

#[test]
fn an_idle_segment_wakes_without_the_metadata_cluster() {
    let budget = Budget { ticks: 1, lost: 1, ..IDLE };
    walk(three(budget, Late { disks: &[B], notified: &[], crash: &[] }));
}

#[test]
fn a_primary_that_was_replaced_while_idle_serves_no_stale_read() {
    for leaves in [false, true] {
        let budget = Budget { hand_overs: 1, leaves, lapses: 1, ..IDLE };
        let late = Late { disks: &[], notified: &[A], crash: &[] };
        walk(Histories { slow: Some(&[(A, B), (B, A), (C, A)]), ..three(budget, late) });
    }
}

#[test]
fn a_member_restarts_while_its_segment_wakes() {
    let budget = Budget { hand_overs: 1, leaves: true, crashes: 1, restarts: 1, lapses: 1, ..IDLE };
    let late = Late { disks: &[], notified: &[A], crash: &[B, C] };
    walk(Histories { slow: Some(&[(B, A)]), ..three(budget, late) });
}
