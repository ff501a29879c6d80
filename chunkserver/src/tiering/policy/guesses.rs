//! Turns the predictor's guesses into promotions.

use std::time::Duration;

use super::{Claim, Move, Policy, moves::QUEUE_SECONDS};
use crate::tiering::{
    Benefit,
    heat::{AHEAD, Heat, MOVING, QUEUED, Ticks},
    table::{ChunkId, Placement, SegmentKey},
};

/// Guesses that may wait for a move. The oldest is dropped.
const GUESSES_MAX: usize = 32;

impl Policy {
    /// Passes a read to the predictor, and queues or refreshes the chunks that it expects next.
    pub(super) fn guess_after(&mut self, id: ChunkId, now: Ticks, placement: &dyn Placement) {
        if self.volumes.get(&id.segment.0).is_none_or(|volume| volume.rule.no_prediction) {
            return;
        }
        let (table, fastest) = (&self.table, self.tiers.fastest());
        let stored = table.0.get(&id.segment).map_or(0, |segment| segment.0.len());
        let is_slow = |id| table.get(id).and_then(Heat::tier) > Some(fastest);
        let is_miss = is_slow(id) && !placement.is_buffered(id);
        let wanted = self.predictor.read(id, is_miss, stored, is_slow);
        for id in wanted {
            let Some(heat) = self.table.get_mut(id) else { continue };
            heat.advance(now, 0.0, 0.0);
            if heat.tier() > Some(fastest)
                && !heat.is(MOVING | QUEUED)
                && !self.guesses.contains(&id)
            {
                heat.set(AHEAD, true);
                if self.guesses.len() == GUESSES_MAX {
                    self.guesses.pop_front();
                }
                self.guesses.push_back(id);
            }
        }
    }

    /// The promotion for the most urgent guess, and its eviction.
    pub(super) fn next_guess(&mut self, now: Ticks) -> Option<(Move, Option<Move>)> {
        while let Some(id) = self.guesses.pop_front() {
            // A chunk that has been read since the guess is an ordinary miss.
            let heat = self.table.get(id).filter(|heat| heat.is(AHEAD));
            if heat.is_some_and(|heat| heat.age_seconds(now) < QUEUE_SECONDS)
                && let Some(moves) = self.promote(id, self.tiers.fastest(), Claim::Guess, now)
            {
                self.offered_guess = Some(id);
                return Some(moves);
            }
        }
        None
    }

    /// Whether a trusted guess waits for its promotion.
    pub(crate) fn has_guesses(&self) -> bool {
        !self.guesses.is_empty()
    }

    /// Whether the chunk has been promoted on a guess, or is being promoted, and has not been read since.
    pub(crate) fn is_guessed(&self, id: ChunkId) -> bool {
        self.predictor.is_unread(id)
    }

    /// Whether the segment has had a cold read, here or on another replica.
    pub(crate) fn has_history(&self, segment: SegmentKey) -> bool {
        self.predictor.has_history(segment)
    }

    /// Sets the time that an early read counts as saving.
    pub(crate) fn set_miss_cost(&mut self, cost: Duration) {
        self.predictor.miss_cost = cost;
    }

    /// What guesses have done for the volume.
    pub(crate) fn benefit(&self, volume: u64) -> Benefit {
        self.predictor.benefit(volume)
    }
}
