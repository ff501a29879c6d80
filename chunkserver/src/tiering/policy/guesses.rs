//! Turns the predictor's guesses into promotions.

use std::time::Duration;

use super::{Claim, Move, ShardTiering, moves::QUEUE_SECONDS};
use crate::tiering::{
    Benefit, Timing,
    heat::{AHEAD, Heat, MOVING, QUEUED, Ticks},
    table::{ChunkId, Placement, SegmentKey},
};

/// Maximum guesses that may wait for a move. Beyond this, the oldest guess is dropped.
const GUESSES_MAX: usize = 32;

impl ShardTiering {
    /// Records a read in the timing model of the slowest tier. If a guessed promotion delayed the read, charges the delay
    /// to that guess.
    pub(super) fn time_read(
        &mut self,
        time: Duration,
        (at, bytes): (u64, u64),
        id: ChunkId,
        is_slow: bool,
    ) {
        self.waits.read(time, id, is_slow || self.predictor.is_unread(id));
        if is_slow {
            let (volume, delay) = self.waits.slow_read(time, at, bytes);
            self.predictor.delayed(volume, delay);
        }
    }

    /// Like [`time_read`](Self::time_read), for a read that waits for its chunk's promotion and costs the device nothing.
    pub(super) fn time_joined_read(&mut self, time: Duration, id: ChunkId) {
        self.waits.read(time, id, true);
        self.waits.joined_read(time);
        if self.predictor.is_unread(id) {
            self.predictor.overtaken(id.segment.0, self.waits.take_guess_delay(time));
        }
    }

    /// Records that a started move copies its chunk. An eviction does not, if the slower tier has kept the chunk's data.
    pub(crate) fn copies(&mut self, time: Duration, started: Move) {
        if started.from.max(started.to) == self.tiers.slowest() {
            let is_guess = started.to < started.from && self.is_guessed(started.chunk);
            self.waits.copy(time, started.chunk, is_guess, started.to > started.from);
        }
    }

    /// Passes a read to the predictor, and queues or refreshes the chunks that it expects next.
    pub(super) fn guess_after(&mut self, id: ChunkId, now: Ticks, placement: &dyn Placement) {
        let volume = self.volumes.get(&id.segment.0);
        let Some(volume) = volume.filter(|volume| !volume.rule.no_prediction) else { return };
        let terms = self.waits.terms(self.promotes_on_miss(volume), self.fast_capacity());
        let table = &self.table;
        let fastest = self.tiers.fastest();
        let stored = table.0.get(&id.segment).map_or(0, |segment| segment.0.len());
        let is_slow = |id| table.get(id).and_then(Heat::tier) > Some(fastest);
        let is_miss = is_slow(id) && !placement.is_buffered(id);
        let wanted = self.predictor.read(id, is_miss, stored, terms, is_slow);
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
                // Charge the eviction to the guess only if the volume does not promote on a miss. Otherwise the miss would
                // have evicted the same chunk.
                if let Some(eviction) = moves.1
                    && self
                        .volumes
                        .get(&id.segment.0)
                        .is_some_and(|own| !self.promotes_on_miss(own))
                {
                    self.predictor.displaces(id.segment.0, eviction.chunk);
                }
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
            || self.pieces.as_ref().is_some_and(|pieces| pieces.predictor().has_history(segment))
    }

    /// Sets the timing of the slowest tier, which determines the cost of a move and the time saved by a correct guess.
    pub(crate) fn set_timing(&mut self, timing: Timing) {
        self.waits.timing = timing;
        self.predictor.miss_cost = self.waits.miss();
    }

    /// What guesses have done for the volume.
    pub(crate) fn benefit(&self, volume: u64) -> Benefit {
        let chunks = self.predictor.benefit(volume);
        let Some(pieces) = &self.pieces else { return chunks };
        let pieces = pieces.predictor().benefit(volume);
        Benefit {
            promotions: chunks.promotions + pieces.promotions,
            early_reads: chunks.early_reads + pieces.early_reads,
            wasted: chunks.wasted + pieces.wasted,
            saved: chunks.saved + pieces.saved,
        }
    }
}
