//! Turns the candidates into moves, each with its victim.

use super::{ChunkPolicy, Claim, Move, survey::Pool};
use crate::tiering::{
    TIERS,
    classes::features,
    heat::{AHEAD, EVACUATE, FREQUENT_ACCESSES, MOVING, QUEUED},
    inventory::Inventory,
    policy::Context,
    table::ChunkId,
    volume::{Volume, is_clearly_more_frequent},
};

/// A waiting promotion is dropped after this time.
pub(in crate::tiering) const QUEUE_SECONDS: f32 = 5.0;
/// Number of eviction candidates that are scored again for each eviction.
const VICTIMS_COMPARED: usize = 16;
/// A list of promotions by class is dropped after this many rejections.
const REJECTIONS_MAX: usize = 32;
/// A miss may evict a chunk of up to this many times its priority, because further accesses usually follow.
const RECENCY_BONUS: f32 = 2.0;
/// A volume with this many times the weight of another keeps its hot chunks unless they are clearly less frequent.
const OUTRANKING_WEIGHT: f32 = 1.5;

/// A move, and the eviction that must start with it.
pub(in crate::tiering) type Swap = (Move, Option<Move>);

impl ChunkPolicy {
    /// Whether a rule, a drain or a request waits for a move.
    pub(in crate::tiering) fn has_urgent(&self) -> bool {
        !self.found.required.is_empty() || self.has_queued()
    }

    /// Takes the next candidate that a rule, a drain or a request has named. Returns `None` if it is rejected.
    pub(in crate::tiering) fn next_urgent(&mut self, cx: &mut Context<'_>) -> Option<Swap> {
        if let Some(id) = self.found.required.pop_front() {
            return self.enforce(cx, id);
        }
        let (id, claim) = self.queue.pop_back()?;
        cx.inventory.table.set(id, QUEUED, false);
        let is_fresh = cx.inventory.table.get(id)?.age_seconds(cx.now) < QUEUE_SECONDS;
        is_fresh.then(|| self.promote(cx, id, cx.inventory.tiers.fastest(), claim))?
    }

    /// Takes the next chunk that is below the tier of its class. Returns `None` if it is rejected.
    pub(in crate::tiering) fn next_rising(&mut self, cx: &Context<'_>) -> Option<Swap> {
        let mut list = self.found.rising.first_entry()?;
        let pool = *list.key();
        let next = list.get_mut().pop_front();
        let to = if let Pool::Tier(tier) = pool { tier } else { cx.inventory.tiers.fastest() };
        let swap = next.and_then(|id| self.promote(cx, id, to, Claim::Frequency));
        self.rejected += usize::from(swap.is_none());
        // The rest of the list is colder still.
        if next.is_none() || self.rejected >= REJECTIONS_MAX {
            self.found.rising.remove(&pool);
            self.rejected = 0;
        }
        swap
    }

    /// A demotion that restores a tier's free space, the share of pieces or a quota.
    pub(in crate::tiering) fn next_demotion(&mut self, cx: &Context<'_>) -> Option<Move> {
        let Inventory { tiers, volumes, .. } = &*cx.inventory;
        for tier in tiers.present() {
            if tiers.0[tier].is_some_and(|room| room.excess > 0)
                && let Some(victim) = self.victim(cx, Pool::Tier(tier))
                && (self.surveyed_excess[tier] > 0 || !is_protected(cx, victim))
                && let Some(demotion) = demotion(cx, victim)
            {
                self.surveyed_excess[tier] = self.surveyed_excess[tier].saturating_sub(1);
                return Some(demotion);
            }
        }
        let fastest = tiers.fastest();
        if tiers.spare(fastest) < cx.pieces.slots()
            && let Some(victim) = self.victim(cx, Pool::Tier(fastest))
            && let Some(demotion) = demotion(cx, victim)
        {
            return Some(demotion);
        }
        while let Some(&id) = self.over_quota.last() {
            if volumes.get(&id).and_then(Volume::quota_room).is_some_and(|room| room < 0)
                && let Some(victim) = self.victim(cx, Pool::Quota(id))
            {
                return demotion(cx, victim);
            }
            self.over_quota.pop();
        }
        None
    }

    /// Moves a chunk to the tier that its rule requires, or off a draining device.
    fn enforce(&mut self, cx: &Context<'_>, id: ChunkId) -> Option<Swap> {
        let Inventory { table, tiers, volumes, .. } = &*cx.inventory;
        let heat = table.get(id).filter(|heat| !heat.is(MOVING))?;
        let from = heat.tier()?;
        let volume = volumes.get(&id.segment.0)?;
        let required = tiers.required(volume, heat, cx.now).filter(|&to| to != from);
        if let Some(moves) = required.and_then(|to| self.promote(cx, id, to, Claim::Pin)) {
            return Some(moves);
        }
        let mut nearest = (from..TIERS).chain((0..from).rev());
        let to = nearest.clone().find(|&tier| tiers.spare(tier) > 0);
        let to = to.or_else(|| nearest.find(|&tier| tiers.0[tier].is_some_and(|r| !r.is_full)));
        Some((Move { chunk: id, from, to: to.filter(|_| heat.is(EVACUATE))? }, None))
    }

    /// The promotion of a chunk, if its `claim` is good enough for a free slot or against a victim.
    pub(in crate::tiering) fn promote(
        &mut self,
        cx: &Context<'_>,
        id: ChunkId,
        to: usize,
        claim: Claim,
    ) -> Option<Swap> {
        let Inventory { table, tiers, volumes, drain_only, .. } = &*cx.inventory;
        let heat = table.get(id).filter(|heat| !heat.is(MOVING))?;
        let from = heat.tier()?;
        let volume = volumes.get(&id.segment.0)?;
        let is_free = to < from && tiers.required(volume, heat, cx.now).is_none();
        if claim != Claim::Pin && (*drain_only || !is_free) || tiers.0[to]?.is_full {
            return None;
        }
        let yields_to_pieces = claim != Claim::Pin && to == tiers.fastest();
        if yields_to_pieces && cx.pieces.includes(volume, id, heat) {
            return None;
        }
        let reserved = if yields_to_pieces { cx.pieces.slots() } else { 0 };
        let promotion = Move { chunk: id, from, to };
        let at_quota = to == tiers.fastest() && volume.quota_room().is_some_and(|r| r <= 0);
        if !at_quota && tiers.spare(to) > reserved {
            return Some((promotion, None));
        }
        let pool = if at_quota { Pool::Quota(id.segment.0) } else { Pool::Tier(to) };
        let victim = self.victim(cx, pool)?;
        let demotion = demotion(cx, victim)?;
        displaces(cx, id, victim, claim)?.then_some((promotion, Some(demotion)))
    }

    /// The eviction candidate with the lowest priority in `pool`.
    fn victim(&mut self, cx: &Context<'_>, pool: Pool) -> Option<ChunkId> {
        let Inventory { table, tiers, volumes, .. } = &*cx.inventory;
        let tier = if let Pool::Tier(tier) = pool { tier } else { tiers.fastest() };
        let victims = self.found.victims.get_mut(&pool)?;
        let mut scored = Vec::with_capacity(VICTIMS_COMPARED);
        while scored.len() < VICTIMS_COMPARED
            && let Some(id) = victims.pop_front()
        {
            if let (Some(volume), Some((heat, role))) =
                (volumes.get(&id.segment.0), table.ranked(id))
                && heat.tier() == Some(tier)
                && !heat.is(MOVING)
                && volume.rule.pin != Some(tier)
            {
                scored.push((volume.priority(heat, role, cx.now, cx.ranking), id));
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
}

fn is_protected(cx: &Context<'_>, id: ChunkId) -> bool {
    let found = cx.inventory.volumes.get(&id.segment.0).zip(cx.inventory.table.get(id));
    found.is_some_and(|(volume, heat)| volume.protects(heat, cx.now))
}

fn displaces(cx: &Context<'_>, id: ChunkId, victim: ChunkId, claim: Claim) -> Option<bool> {
    let Context { now, ranking, .. } = *cx;
    let Inventory { table, volumes, .. } = &*cx.inventory;
    let both = |id: ChunkId| Some((volumes.get(&id.segment.0)?, table.ranked(id)?));
    let (ours, (new, new_role)) = both(id)?;
    let (theirs, (old, old_role)) = both(victim)?;
    let gained = ours.priority(new, new_role, now, ranking);
    let lost = theirs.priority(old, old_role, now, ranking);
    if let Some(plain) = ranking.plain.filter(|_| claim != Claim::Pin) {
        // Without a request, two equal chunks would keep replacing each other.
        return Some(plain.displaces(gained, lost) && (claim == Claim::Recency || gained > lost));
    }
    let bonus = if claim != Claim::Frequency && ranking.by_recency { RECENCY_BONUS } else { 1.0 };
    let is_better = bonus * gained > lost;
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

fn demotion(cx: &Context<'_>, id: ChunkId) -> Option<Move> {
    let Inventory { table, tiers, classes, .. } = &*cx.inventory;
    let heat = table.get(id)?;
    let from = heat.tier()?;
    let class = classes.of(features(heat, cx.now).as_ref());
    Some(Move { chunk: id, from, to: tiers.lower(from, tiers.of_class(class))? })
}
