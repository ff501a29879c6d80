//! Recovery from one member (rule 11): the survivor activates alone, fills C, and serves again at the floor.

use stateright::Property;

use super::{
    Histories, NONE, histories, refutes,
    state::{A, ALL, B, Broken, Budget, Late, State},
    walk,
};

pub(crate) fn properties() -> Vec<Property<Histories>> {
    vec![
        Property::always("INV-FLOOR", |_, state: &State| !state.revealed_below_floor),
        Property::sometimes("the recovered set commits a write", |_, state: &State| {
            let record = &state.record.0;
            state.budget.survivor.is_none()
                && !record.is_recovering()
                && state.acked.iter().any(|(_, at)| at.epoch == record.epoch)
        }),
    ]
}

#[test]
fn a_set_recovers_from_one_member_and_reveals_nothing_below_its_floor() {
    let budget = Budget { writes: 2, reads: 1, additions: 1, ..NONE };
    // The primary survives with a write that B may lack.
    let late = Late { disks: &[B], notified: &[A], crash: &[] };
    walk(Histories {
        slow: Some(&[(A, B), (B, A)]),
        ..histories(&[A, B], Budget { survivor: Some(A), ..budget }, late)
    });
    // The old primary hears of the recovery late, while its leases lapse, and an absent replica returns as the learner.
    let late = Late { disks: &[], notified: &[A], crash: &[] };
    walk(Histories {
        slow: Some(&[(A, B)]),
        ..histories(&ALL, Budget { survivor: Some(B), lapses: 1, ..budget }, late)
    });
}

#[test]
fn the_model_checker_catches_a_survivor_unaware_of_its_recovery() {
    let budget = Budget { writes: 1, survivor: Some(A), ..NONE };
    let late = Late { disks: &[], notified: &[], crash: &[] };
    refutes(Broken::UnflaggedRecovery, "INV-FLOOR", budget, late);
}
