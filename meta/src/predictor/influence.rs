#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! Finds out what the affinity scores changed in a round, by planning it again without them.

use tidewater_predict::{affinity::Affinity, balancer::Proposal, planner::ScoreEffect};

use super::input::Input;

/// Records in each proposal how it differs from those that `replan` makes if every volume has the score 50.
pub(super) fn mark<'a>(
    input: &mut Input,
    proposals: impl Iterator<Item = &'a mut Proposal>,
    replan: impl FnOnce(&Input) -> Vec<Proposal>,
) {
    let mut proposals = proposals.peekable();
    if proposals.peek().is_none() {
        return;
    }
    // The scores are swapped in place, because the input of a large cluster is too big to copy.
    let volumes = input.cluster.volumes.iter_mut();
    let scores: Vec<_> =
        volumes.map(|volume| std::mem::replace(&mut volume.affinity, Affinity::NEUTRAL)).collect();
    let neutral = replan(input);
    for (volume, score) in input.cluster.volumes.iter_mut().zip(scores) {
        volume.affinity = score;
    }
    for proposal in proposals {
        let is_counterpart = |other: &&Proposal| {
            other.volume == proposal.volume && (other.bytes > 0) == (proposal.bytes > 0)
        };
        let effect = match neutral.iter().find(is_counterpart) {
            Some(other) if other.moves == proposal.moves => ScoreEffect::Unchanged,
            Some(_) => ScoreEffect::Altered,
            None => ScoreEffect::Decisive,
        };
        proposal.explanation.score_effect = Some(effect);
    }
}
