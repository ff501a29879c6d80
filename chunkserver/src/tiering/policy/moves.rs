//! Chooses the next move.
//!
//! In order of precedence: demotions that restore free space, the share of pieces or a quota, moves that a rule or a drain requires,
//! promotions of misses and read-ahead, guesses, and promotions of chunks that are below the tier of their class.

use std::time::Duration;

use super::{Claim, Move, ShardTiering};
use crate::tiering::{
    TIERS,
    classes::features,
    heat::{AHEAD, EVACUATE, FREQUENT_ACCESSES, Heat, MOVING, QUEUED, Ticks, ticks},
    survey::Pool,
    table::ChunkId,
    volume::{Ranking, Volume, is_clearly_more_frequent},
};

/// A waiting promotion is dropped after this time.
pub(super) const QUEUE_SECONDS: f32 = 5.0;
/// Number of eviction candidates that are scored again for each eviction.
const VICTIMS_COMPARED: usize = 16;
/// Candidates that one call of [`ShardTiering::choose_move`] may reject.
const ATTEMPTS: usize = 32;
/// A miss may evict a chunk of up to this many times its priority, because further accesses usually follow.
const RECENCY_BONUS: f32 = 2.0;
/// A volume with this many times the weight of another keeps its hot chunks unless they are clearly less frequent.
const OUTRANKING_WEIGHT: f32 = 1.5;

impl ShardTiering {
    /// Returns the next move, and the eviction that must start with it. Guesses keep waiting unless `may_guess`. The
    /// caller must first refresh the free space of each tier.
    pub(crate) fn choose_move(
        &mut self,
        time: Duration,
        may_guess: bool,
    ) -> Option<(Move, Option<Move>)> {
        let now = ticks(time);
        self.offered_guess = None;
        if !self.drain_only
            && let Some(demotion) = self.next_demotion(now)
        {
            return Some((demotion, None));
        }
        for _ in 0..ATTEMPTS {
            let moves = if let Some(id) = self.found.required.pop_front() {
                self.enforce(id, now)
            } else if let Some((id, claim)) = self.queue.pop_back() {
                self.table.set(id, QUEUED, false);
                let is_fresh = |heat: Heat| heat.age_seconds(now) < QUEUE_SECONDS;
                let is_fresh = self.table.get(id).is_some_and(is_fresh);
                is_fresh.then(|| self.promote(id, self.tiers.fastest(), claim, now)).flatten()
            } else if !self.guesses.is_empty() {
                // While guesses wait, start no promotion by class, because it would keep the device busy and delay them.
                may_guess.then(|| self.next_guess(now))?
            } else if self.warming == 0 && self.waits.is_busy(time) {
                // No reader has asked for the remaining promotions, so they wait for a pause.
                return None;
            } else {
                let mut list = self.found.rising.first_entry()?;
                let pool = *list.key();
                let next = list.get_mut().pop_front();
                let to = if let Pool::Tier(tier) = pool { tier } else { self.tiers.fastest() };
                let moves = next.and_then(|id| self.promote(id, to, Claim::Frequency, now));
                self.rejected += usize::from(moves.is_none());
                // The rest of the list is colder still.
                if next.is_none() || self.rejected >= ATTEMPTS {
                    self.found.rising.remove(&pool);
                    self.rejected = 0;
                }
                moves
            };
            if moves.is_some() {
                return moves;
            }
        }
        None
    }

    /// Whether chunks below the tier of their class wait for their promotion.
    pub(in crate::tiering) fn has_rising(&self) -> bool {
        !self.found.rising.is_empty()
    }

    fn next_demotion(&mut self, now: Ticks) -> Option<Move> {
        for tier in self.tiers.present() {
            if self.tiers.0[tier].is_some_and(|room| room.excess > 0)
                && let Some(victim) = self.victim(Pool::Tier(tier), now)
                && (self.surveyed_excess[tier] > 0 || !self.is_protected(victim, now))
                && let Some(demotion) = self.demotion(victim, now)
            {
                self.surveyed_excess[tier] = self.surveyed_excess[tier].saturating_sub(1);
                return Some(demotion);
            }
        }
        let fastest = self.tiers.fastest();
        if self.spare(fastest) < self.reserved(fastest)
            && let Some(victim) = self.victim(Pool::Tier(fastest), now)
            && let Some(demotion) = self.demotion(victim, now)
        {
            return Some(demotion);
        }
        while let Some(&id) = self.over_quota.last() {
            if self.volumes.get(&id).and_then(Volume::quota_room).is_some_and(|room| room < 0)
                && let Some(victim) = self.victim(Pool::Quota(id), now)
            {
                return self.demotion(victim, now);
            }
            self.over_quota.pop();
        }
        None
    }

    fn is_protected(&self, id: ChunkId, now: Ticks) -> bool {
        let found = self.volumes.get(&id.segment.0).zip(self.table.get(id));
        found.is_some_and(|(volume, heat)| volume.protects(heat, now))
    }

    /// Moves a chunk to the tier that its rule requires, or off a draining device.
    fn enforce(&mut self, id: ChunkId, now: Ticks) -> Option<(Move, Option<Move>)> {
        let heat = self.table.get(id).filter(|heat| !heat.is(MOVING))?;
        let from = heat.tier()?;
        let volume = self.volumes.get(&id.segment.0)?;
        let required = self.tiers.required(volume, heat, now).filter(|&to| to != from);
        if let Some(moves) = required.and_then(|to| self.promote(id, to, Claim::Pin, now)) {
            return Some(moves);
        }
        let mut tiers = (from..TIERS).chain((0..from).rev());
        let to = tiers.clone().find(|&tier| self.spare(tier) > 0);
        let to = to.or_else(|| tiers.find(|&tier| self.tiers.0[tier].is_some_and(|r| !r.is_full)));
        Some((Move { chunk: id, from, to: to.filter(|_| heat.is(EVACUATE))? }, None))
    }

    pub(super) fn promote(
        &mut self,
        id: ChunkId,
        to: usize,
        claim: Claim,
        now: Ticks,
    ) -> Option<(Move, Option<Move>)> {
        let heat = self.table.get(id).filter(|heat| !heat.is(MOVING))?;
        let from = heat.tier()?;
        let volume = self.volumes.get(&id.segment.0)?;
        let is_free = to < from && self.tiers.required(volume, heat, now).is_none();
        if claim != Claim::Pin && (self.drain_only || !is_free) || self.tiers.0[to]?.is_full {
            return None;
        }
        if claim != Claim::Pin && to == self.tiers.fastest() && self.is_left_to_pieces(id, heat) {
            return None;
        }
        let reserved = if claim == Claim::Pin { 0 } else { self.reserved(to) };
        let promotion = Move { chunk: id, from, to };
        let at_quota = to == self.tiers.fastest() && volume.quota_room().is_some_and(|r| r <= 0);
        if !at_quota && self.spare(to) > reserved {
            return Some((promotion, None));
        }
        let pool = if at_quota { Pool::Quota(id.segment.0) } else { Pool::Tier(to) };
        let victim = self.victim(pool, now)?;
        let demotion = self.demotion(victim, now)?;
        self.displaces(id, victim, claim, now)?.then_some((promotion, Some(demotion)))
    }

    fn displaces(&self, id: ChunkId, victim: ChunkId, claim: Claim, now: Ticks) -> Option<bool> {
        let both = |id: ChunkId| Some((self.volumes.get(&id.segment.0)?, self.table.ranked(id)?));
        let (ours, new) = both(id)?;
        let (theirs, old) = both(victim)?;
        let ranking = self.ranking();
        let bonus =
            if claim != Claim::Frequency && ranking.by_recency { RECENCY_BONUS } else { 1.0 };
        let is_better =
            bonus * ours.priority(new, now, ranking) > theirs.priority(old, now, ranking);
        let is_for_readers = new.is_read() || new.is(AHEAD);
        let bar = if is_for_readers && !old.is_read() { 0.0 } else { theirs.frequency(old, now) };
        let is_more_frequent = is_clearly_more_frequent(ours.frequency(new, now), bar, ours.weight);
        let is_protected = old.is_read() && theirs.protects(old, now);
        let is_due = ours.is_due(new, now) && !theirs.is_due(old, now);
        // A one-off read may not evict a protected chunk. A slow scan that reads a chunk often may, and later reuses that slot.
        let is_one_off = !new.is_reused(now) && new.accesses(now) < FREQUENT_ACCESSES;
        let is_outranked = theirs.weight > OUTRANKING_WEIGHT * ours.weight;
        Some(match claim {
            Claim::Pin => true,
            _ if !is_for_readers && theirs.is_needed(old, now) => false,
            _ if is_protected && (is_one_off || is_outranked && !is_more_frequent) => false,
            Claim::Recency | Claim::Guess => is_better,
            Claim::Frequency => is_better && (is_more_frequent || is_due),
        })
    }

    /// The eviction candidate with the lowest priority in `pool`.
    fn victim(&mut self, pool: Pool, now: Ticks) -> Option<ChunkId> {
        let tier = if let Pool::Tier(tier) = pool { tier } else { self.tiers.fastest() };
        let ranking = self.ranking();
        let victims = self.found.victims.get_mut(&pool)?;
        let mut scored = Vec::with_capacity(VICTIMS_COMPARED);
        while scored.len() < VICTIMS_COMPARED
            && let Some(id) = victims.pop_front()
        {
            if let (Some(volume), Some(heat)) =
                (self.volumes.get(&id.segment.0), self.table.ranked(id))
                && heat.tier() == Some(tier)
                && !heat.is(MOVING)
                && volume.rule.pin != Some(tier)
            {
                scored.push((volume.priority(heat, now, ranking), id));
            }
        }
        scored.sort_by(|a, b| a.0.total_cmp(&b.0));
        // The candidate with the highest priority goes to the back, so that chunks that have become hot cannot block the list.
        if scored.len() == VICTIMS_COMPARED {
            victims.extend(scored.pop().map(|(_, id)| id));
        }
        scored.iter().rev().for_each(|&(_, id)| victims.push_front(id));
        scored.first().map(|&(_, id)| id)
    }

    fn demotion(&self, id: ChunkId, now: Ticks) -> Option<Move> {
        let heat = self.table.get(id)?;
        let from = heat.tier()?;
        let class = self.classes.of(features(heat, now).as_ref());
        Some(Move { chunk: id, from, to: self.lower_tier(from, self.tiers.of_class(class))? })
    }

    /// The tier below `from` with spare room that is closest to `preferred`.
    pub(super) fn lower_tier(&self, from: usize, preferred: usize) -> Option<usize> {
        let lower = (from + 1..TIERS).filter(|&tier| self.spare(tier) > 0);
        lower.min_by_key(|tier| tier.abs_diff(preferred))
    }

    pub(super) fn ranking(&self) -> Ranking {
        // The simulated LRU and LFU tiers ignore guesses, so also rank by recency while guesses are frequent. Ranked by
        // frequency, each guess would evict the chunk that its reader has just reached.
        let by_recency = self.shadows.recency_leads || self.predictor.leads();
        Ranking { by_recency, delay_seconds: self.delay.as_secs_f32() }
    }

    pub(super) fn spare(&self, tier: usize) -> u64 {
        self.tiers.0[tier].map_or(0, |room| room.spare)
    }
}
