//! Promotes chunks before they are read: ahead of sequential readers, and on the predictor's guesses.

use std::collections::VecDeque;

use super::{
    Access,
    chunks::{ChunkPolicy, Claim, Move, QUEUE_SECONDS, Swap},
    heat::{AHEAD, Heat, MOVING, PASSED, QUEUED},
    inventory::Inventory,
    policy::Context,
    prediction::Predictor,
    streams::{Seen, Streams},
    table::{ChunkId, Placement, SegmentKey},
};

/// Maximum guesses that may wait for a move. Beyond this, the oldest guess is dropped.
const GUESSES_MAX: usize = 32;

/// The streams and guesses of one shard.
#[derive(Debug, Default)]
pub struct Prefetcher {
    streams: Streams,
    predictor: Predictor,
    /// Guesses that wait for a move. The oldest, at the front, is due first.
    guesses: VecDeque<ChunkId>,
    /// The chunk of the move that was chosen last, if a guess caused it.
    offered: Option<ChunkId>,
}

impl Prefetcher {
    pub(super) fn predictor(&self) -> &Predictor {
        &self.predictor
    }

    pub(super) fn predictor_mut(&mut self) -> &mut Predictor {
        &mut self.predictor
    }

    /// See [`Streams::observe`].
    pub(super) fn observe(&mut self, cx: &Context<'_>, access: &Access) -> Seen {
        self.streams.observe(cx.time, access, cx.waits.delay, cx.inventory.tiers.fast_capacity())
    }

    /// Queues the chunks ahead of a stream, and offers the chunk behind it for eviction.
    pub(super) fn read_ahead(
        cx: &mut Context<'_>,
        chunks: &mut ChunkPolicy,
        segment: SegmentKey,
        seen: Seen,
    ) {
        let id = |chunk: u64| Some(ChunkId { segment, chunk: chunk.try_into().ok()? });
        for id in seen.ahead.rev().filter_map(id) {
            let Some(heat) = cx.inventory.table.get_mut(id) else { continue };
            heat.advance(cx.now, 0.0, 0.0);
            heat.set(AHEAD, true);
            chunks.enqueue(cx.inventory, id, Claim::Recency);
        }
        // A chunk that a sequential scan has finished reading is evicted first, unless it is reused.
        if let Some(id) = seen.passed.and_then(id)
            && let Some(heat) = cx.inventory.table.get_mut(id)
        {
            heat.set(AHEAD, false);
            heat.set(PASSED, true);
            if !heat.is_reused(cx.now) {
                chunks.list_victim(cx.inventory, id, true);
            }
        }
    }

    /// Passes a read to the predictor, and queues or refreshes the chunks that it expects next.
    pub(super) fn guess_after(
        &mut self,
        cx: &mut Context<'_>,
        chunks: &ChunkPolicy,
        id: ChunkId,
        placement: &dyn Placement,
    ) {
        let promotes_on_miss = chunks.promotes_on_miss(cx, id.segment.0);
        let Inventory { table, tiers, volumes, .. } = &mut *cx.inventory;
        if volumes.get(&id.segment.0).is_none_or(|volume| volume.rule.no_prediction) {
            return;
        }
        let terms = cx.waits.terms(promotes_on_miss, tiers.fast_capacity());
        let fastest = tiers.fastest();
        let stored = table.0.get(&id.segment).map_or(0, |segment| segment.0.len());
        let is_slow = |id| table.get(id).and_then(Heat::tier) > Some(fastest);
        let is_miss = is_slow(id) && !placement.is_buffered(id);
        let wanted = self.predictor.read(id, is_miss, stored, terms, is_slow);
        for id in wanted {
            let Some(heat) = table.get_mut(id) else { continue };
            heat.advance(cx.now, 0.0, 0.0);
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
    pub(super) fn next_guess(
        &mut self,
        cx: &Context<'_>,
        chunks: &mut ChunkPolicy,
    ) -> Option<Swap> {
        while let Some(id) = self.guesses.pop_front() {
            // A chunk that has been read since the guess is an ordinary miss.
            let heat = cx.inventory.table.get(id).filter(|heat| heat.is(AHEAD));
            if heat.is_some_and(|heat| heat.age_seconds(cx.now) < QUEUE_SECONDS)
                && let Some(swap) =
                    chunks.promote(cx, id, cx.inventory.tiers.fastest(), Claim::Guess)
            {
                self.offered = Some(id);
                // Charge the eviction to the guess only if the volume does not promote on a miss. Otherwise the miss would
                // have evicted the same chunk.
                if let Some(eviction) = swap.1
                    && !chunks.promotes_on_miss(cx, id.segment.0)
                {
                    self.predictor.displaces(id.segment.0, eviction.chunk);
                }
                return Some(swap);
            }
        }
        None
    }

    /// Forgets the last offer, whose move the caller may not have started.
    pub(super) fn withdraw_offer(&mut self) {
        self.offered = None;
    }

    pub(super) fn started(&mut self, started: Move) {
        if self.offered.take_if(|id| *id == started.chunk).is_some() {
            self.predictor.promoted(started.chunk);
        }
    }

    /// Whether a trusted guess waits for its promotion.
    pub(crate) fn has_guesses(&self) -> bool {
        !self.guesses.is_empty()
    }

    /// Whether the chunk has been promoted on a guess, or is being promoted, and has not been read since.
    pub fn is_guessed(&self, id: ChunkId) -> bool {
        self.predictor.is_unread(id)
    }
}
