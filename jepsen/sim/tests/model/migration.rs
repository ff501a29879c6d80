//! A migration from A and B to C and D. The set grows to their union, and one epoch then drops either side.

use stateright::Property;
use tidewater_proto::ids::ReplicaId;

use super::{
    Histories, NONE, histories,
    state::{A, B, Budget, C, D, Late, State},
    walk,
};

/// A command of the migration's reconciler.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Move {
    Add(ReplicaId),
    HandOver(ReplicaId),
    /// Removes members and learners in one epoch.
    Release([ReplicaId; 2]),
}

const CUT_OVER: &[Move] = &[Move::Add(C), Move::Add(D), Move::HandOver(C), Move::Release([A, B])];
/// The release may come at any point of D's promotion.
const ROLL_BACK: &[Move] = &[Move::Add(C), Move::Add(D), Move::Release([C, D])];

impl Move {
    pub(crate) fn is_allowed(self, state: &State) -> bool {
        let record = &state.record.0;
        match self {
            Self::Add(_) | Self::HandOver(_) => record.is_served() && record.learners.is_empty(),
            Self::Release(_) => record.is_served(),
        }
    }

    pub(crate) fn commit(self, state: &mut State) {
        match self {
            Self::Add(id) => state.add_learner(id),
            Self::HandOver(id) => state.hand_over(id),
            Self::Release(ids) => state.commit(|r| {
                r.epoch = r.epoch.next();
                r.members.retain(|m| !ids.contains(&m.replica));
                r.learners.retain(|m| !ids.contains(&m.replica));
            }),
        }
    }
}

pub(crate) fn properties() -> Vec<Property<Histories>> {
    vec![
        Property::sometimes("the union commits a write", |_, state: &State| {
            state.record.0.members.len() == 4 && commits_in_current_epoch(state)
        }),
        Property::sometimes("the final set commits a write", |_, state: &State| {
            state.budget.moves.is_empty() && commits_in_current_epoch(state)
        }),
    ]
}

fn commits_in_current_epoch(state: &State) -> bool {
    state.acked.iter().any(|(_, at)| at.epoch == state.record.0.epoch)
}

#[test]
fn a_set_grows_to_the_union_and_drops_the_source_in_one_epoch() {
    let budget = Budget { writes: 1, moves: CUT_OVER, ..NONE };
    // The old primary hears of its removal late, while its leases lapse.
    let late = Late { disks: &[], notified: &[A], crash: &[] };
    walk(Histories {
        slow: Some(&[]),
        ..histories(&[A, B], Budget { writes: 2, reads: 1, lapses: 1, ..budget }, late)
    });
    // The new primary still waits for members that have left.
    let late = Late { disks: &[D], notified: &[C], crash: &[A] };
    walk(Histories {
        slow: Some(&[(C, A), (D, C)]),
        ..histories(&[A, B], Budget { crashes: 1, ..budget }, late)
    });
}

#[test]
fn a_rollback_drops_the_target_while_a_promotion_is_in_flight() {
    let budget = Budget { writes: 2, crashes: 1, moves: ROLL_BACK, ..NONE };
    let late = Late { disks: &[B], notified: &[A], crash: &[D] };
    walk(Histories { slow: Some(&[(D, A)]), ..histories(&[A, B], budget, late) });
}
