//! Decides which whole chunks are promoted, and which are evicted for them.

mod moves;
mod survey;

use std::{collections::VecDeque, time::Duration};

use super::{
    TIERS,
    classes::Features,
    heat::{Heat, MOVING, ON_TRIAL, QUEUED},
    inventory::Inventory,
    payback::{Payback, Trials},
    policy::Context,
    table::{ChunkId, Placement},
    volume::Volume,
};
pub(super) use moves::{QUEUE_SECONDS, Swap};
use survey::{Findings, LIST_MAX, Pool, Survey};

/// Maximum promotions that may wait for the I/O budget. Beyond this, the oldest is dropped.
const QUEUE_MAX: usize = 256;
/// A payback trial compares a missed chunk with an eviction candidate. This many candidates are used in rotation.
const RIVALS: usize = 16;

/// A move of one chunk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Move {
    /// The chunk.
    pub chunk: ChunkId,
    /// Its tier.
    pub from: usize,
    /// The target tier, which equals `from` only in a drain.
    pub to: usize,
}

/// The reason for a promotion, which determines what it may evict.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Claim {
    Pin,
    /// A miss in a volume with reuse or under a plain policy, or read-ahead.
    Recency,
    Frequency,
    /// The order of earlier reads suggests that the chunk is read next.
    Guess,
}

/// The candidates for promotion and eviction on one shard.
#[derive(Debug, Default)]
pub struct ChunkPolicy {
    survey: Survey,
    found: Findings,
    surveys: u64,
    /// Promotions that requests have triggered. The newest, at the back, goes first.
    queue: VecDeque<(ChunkId, Claim)>,
    trials: Trials,
    /// The combined results of all volumes' trials of whether promoting on a miss pays off.
    payback: Payback,
    /// Volumes that exceeded their quota at the last survey.
    over_quota: Vec<u64>,
    /// Each tier's `Room::excess` at the last survey. Any later excess comes from new chunks, which are not yet listed for
    /// eviction, so it must not cause hot chunks to be evicted.
    surveyed_excess: [u64; TIERS],
    /// How many candidates of the current promotion list (`found.rising`) have been rejected.
    rejected: usize,
}

impl ChunkPolicy {
    /// Whether a tier has a listed victim, and a slower tier has room for it.
    pub(super) fn can_demote(&self, inventory: &Inventory, tier: usize) -> bool {
        let victims = self.found.victims.get(&Pool::Tier(tier));
        inventory.tiers.lower(tier, tier).is_some() && victims.is_some_and(|list| !list.is_empty())
    }

    pub(super) fn promotes_on_miss(&self, cx: &Context<'_>, volume: u64) -> bool {
        let Some(volume) = cx.inventory.volumes.get(&volume) else { return false };
        let payback = if volume.payback.is_new() { self.payback } else { volume.payback };
        payback.pays() && !cx.shadows.frequency_leads
            || cx.shadows.recency_leads && payback.has_reuse()
    }

    /// Ends the payback trials that a read decides. Returns whether the chunk is still on trial.
    pub(super) fn end_trials(
        &mut self,
        inventory: &mut Inventory,
        id: ChunkId,
        time: Duration,
    ) -> bool {
        let is_open = self.trials.accessed(id, time, |volume, won| {
            self.payback.end(won);
            inventory.volumes.entry(volume).and_modify(|volume| volume.payback.end(won));
        });
        inventory.table.set(id, ON_TRIAL, is_open);
        is_open
    }

    /// Handles a read of a chunk below the fastest tier.
    pub(super) fn missed(&mut self, cx: &mut Context<'_>, id: ChunkId, heat: Heat) {
        let pays = self.promotes_on_miss(cx, id.segment.0);
        let fastest = cx.inventory.tiers.fastest();
        let has_room = cx.inventory.tiers.spare(fastest) > cx.pieces.slots();
        let Some(volume) = cx.inventory.volumes.get_mut(&id.segment.0) else { return };
        let victims = self.found.victims.get(&Pool::Tier(fastest)).filter(|_| !has_room);
        let rival = victims.and_then(|victims| {
            victims.get(self.trials.begun % victims.len().clamp(1, RIVALS)).copied()
        });
        if !heat.is(ON_TRIAL) && (has_room || rival.is_some()) {
            volume.payback.begin();
            self.payback.begin();
            self.trials.begin(id, rival, cx.time + cx.waits.delay);
            for chunk in [id].into_iter().chain(rival) {
                cx.inventory.table.set(chunk, ON_TRIAL, true);
            }
        }
        if pays || heat.is_frequent(cx.now) {
            self.enqueue(cx.inventory, id, if pays { Claim::Recency } else { Claim::Frequency });
        }
    }

    /// Handles a write. Writes are acknowledged from the journal, so no request waits for this promotion.
    pub(super) fn written(&mut self, cx: &mut Context<'_>, id: ChunkId, heat: Heat) {
        if heat.is_frequent(cx.now) && !cx.waits.is_contended(cx.time) {
            self.enqueue(cx.inventory, id, Claim::Frequency);
        }
    }

    pub(super) fn enqueue(&mut self, inventory: &mut Inventory, id: ChunkId, claim: Claim) {
        let is_below =
            |heat: Heat| heat.tier().is_some_and(|tier| tier > inventory.tiers.fastest());
        if !inventory.table.get(id).is_some_and(|heat| is_below(heat) && !heat.is(QUEUED | MOVING))
        {
            return;
        }
        if self.queue.len() == QUEUE_MAX
            && let Some((oldest, _)) = self.queue.pop_front()
        {
            inventory.table.set(oldest, QUEUED, false);
        }
        inventory.table.set(id, QUEUED, true);
        self.queue.push_back((id, claim));
    }

    /// Adds a chunk on the fastest tier to the eviction candidates, without waiting for the next survey.
    pub(super) fn list_victim(&mut self, inventory: &Inventory, id: ChunkId, first: bool) {
        let has_quota = inventory.volumes.get(&id.segment.0).and_then(Volume::quota_room).is_some();
        let quota = has_quota.then_some(Pool::Quota(id.segment.0));
        for pool in [Pool::Tier(inventory.tiers.fastest())].into_iter().chain(quota) {
            let victims = self.found.victims.entry(pool).or_default();
            victims.truncate(LIST_MAX);
            if first { victims.push_front(id) } else { victims.push_back(id) }
        }
    }

    /// Continues the survey, and returns whether a pass has ended.
    pub(super) fn survey(&mut self, cx: &mut Context<'_>, placement: &dyn Placement) -> bool {
        let found = self.survey.step(cx.time, cx.inventory, cx.ranking, cx.pieces, placement);
        let Some(found) = found else { return false };
        let Inventory { volumes, tiers, residents, .. } = &mut *cx.inventory;
        self.found = found;
        self.surveys += 1;
        self.surveyed_excess = tiers.0.map(|room| room.map_or(0, |room| room.excess));
        self.over_quota.clear();
        *residents = [0; TIERS];
        let fastest = tiers.fastest();
        let can_demote = tiers.lower(fastest, fastest).is_some();
        for (&id, volume) in volumes {
            volume.census = std::mem::take(&mut volume.counting);
            residents.iter_mut().zip(volume.census.tiers).for_each(|(sum, own)| *sum += own);
            volume.fast_chunks = volume.census.tiers[fastest].cast_signed();
            if let Some(room @ ..0) = volume.quota_room() {
                volume.census.misplaced += room.unsigned_abs();
                volume.census.blocked += if can_demote { 0 } else { room.unsigned_abs() };
                self.over_quota.push(id);
            }
        }
        true
    }

    /// The slots of the fastest tier that are free or evictable, and the number of chunks to prewarm.
    pub(super) fn usable_and_due(&self, inventory: &Inventory) -> (u64, u64) {
        let fastest = inventory.tiers.fastest();
        let usable = inventory.tiers.spare(fastest) + self.found.evictable[fastest];
        (usable.saturating_sub(self.surveyed_excess[fastest]), self.found.due)
    }

    pub(super) fn has_queued(&self) -> bool {
        !self.queue.is_empty()
    }

    /// Whether chunks below the tier of their class wait for their promotion.
    pub fn has_rising(&self) -> bool {
        !self.found.rising.is_empty()
    }

    /// A sample of the reused chunks, for [`fit`](crate::tiering::fit).
    pub fn samples(&self) -> &[Features] {
        &self.found.samples
    }

    /// Whether the last survey found idle chunks that are not yet destaged.
    pub fn wants_destage(&self) -> bool {
        self.found.wants_destage
    }

    /// Completed surveys.
    pub fn surveys(&self) -> u64 {
        self.surveys
    }
}
