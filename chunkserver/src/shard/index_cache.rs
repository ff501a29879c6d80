//! Decides which block indexes a shard keeps in memory. An index is charged before it is read (INV-BOUND), and a
//! segment whose index does not fit waits until others have been evicted.
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

use std::{collections::BTreeMap, time::Duration};

use tidewater_proto::ids::SegmentId;

use crate::{
    replica::Time,
    sharing::{Holdings, Rotation, SharedBudget},
    snapshot::{IndexState, RECORDS_MAX},
};

/// The memory of a record, with its entries in the look-up tables.
const RECORD_BYTES: u64 = 32;
/// An index that is in use stays this long, so that competing segments do not spend all their time loading.
const RESIDENCE: Duration = Duration::from_secs(1);
/// After this many grants to clients, a deletion joins their queue.
const URGENT_STREAK_MAX: u32 = 8;

/// The budget, in records, of a shard whose block cache has `cache_bytes`. Each part fits the largest index.
pub(super) fn budget(cache_bytes: u64) -> SharedBudget {
    let largest = RECORDS_MAX as usize;
    let common = largest + (cache_bytes / RECORD_BYTES) as usize;
    SharedBudget { common, reserve: largest, modest: largest / 8 }
}

/// What the shard last saw of a segment.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Observation {
    pub(super) index: IndexState,
    /// Client requests wait for the segment's snapshot state machine, or are being served by it.
    pub(super) has_requests: bool,
    pub(super) is_stalled: bool,
}

impl Observation {
    fn is_in_use(self) -> bool {
        self.has_requests || !self.index.is_readable || self.index.is_freeing
    }
}

/// An index that is in memory, or may be loaded.
struct Resident {
    records: usize,
    seen: Observation,
    readable_since: Option<Time>,
    used_at: Time,
    is_leaving: bool,
}

#[derive(Default)]
pub(super) struct IndexCache {
    held: Holdings,
    residents: BTreeMap<SegmentId, Resident>,
    /// The records that each waiting segment needs.
    claims: BTreeMap<SegmentId, usize>,
    /// The claims for which clients wait. They precede `background`, which are those of deletions.
    urgent: Rotation,
    background: Rotation,
    urgent_streak: u32,
    /// No claim can advance until the next observation or tick.
    is_blocked: bool,
    /// An index that is in use takes a while to leave. Only one is asked per tick, because one may be enough.
    has_preempted: bool,
}

impl IndexCache {
    /// The records that a segment may load.
    pub(super) fn granted(&self, segment: SegmentId) -> usize {
        self.residents.get(&segment).map_or(0, |resident| resident.records)
    }

    /// Whether the segment must evict its index as soon as it can.
    pub(super) fn is_leaving(&self, segment: SegmentId) -> bool {
        self.residents.get(&segment).is_some_and(|resident| resident.is_leaving)
    }

    pub(super) fn tick(&mut self) {
        self.is_blocked = false;
        self.has_preempted = false;
    }

    /// Brings a segment's charge and its claim up to date.
    pub(super) fn observe(
        &mut self,
        budget: SharedBudget,
        now: Time,
        segment: SegmentId,
        seen: Observation,
    ) {
        let IndexState { cached, wanted, .. } = seen.index;
        let granted = self.granted(segment);
        let keeps_grant = wanted <= granted && !self.is_leaving(segment);
        let records = if keeps_grant { cached.max(wanted) } else { cached };
        // Writes must not wait for memory, and need only the end of the index. One that outgrows the budget leaves.
        let has_outgrown =
            records > granted && !budget.admits(&self.held, segment.volume, records - granted);
        if let Some(resident) = self.charge(now, segment, records) {
            resident.seen = seen;
            resident.is_leaving |= has_outgrown;
            if seen.index.is_readable {
                resident.readable_since.get_or_insert(now);
            }
            if seen.is_in_use() {
                resident.used_at = now;
            }
        }
        self.is_blocked &= records >= granted;
        // A stalled segment evicts nothing, since it could not read its index. It asks again on the next tick.
        if wanted <= records || seen.is_stalled && !budget.admits_anyone(&self.held, wanted) {
            self.withdraw(segment);
        } else {
            self.is_blocked &= self.claims.insert(segment, wanted).is_some();
            let queue = if seen.has_requests { &mut self.urgent } else { &mut self.background };
            queue.insert(segment);
        }
    }

    /// Whether [`arbitrate`](Self::arbitrate) may have something to decide.
    pub(super) fn has_decision_due(&self) -> bool {
        !self.is_blocked && !self.claims.is_empty()
    }

    /// Grants one claim, or asks one index to leave. Returns the segment that must act on the decision.
    pub(super) fn arbitrate(&mut self, budget: SharedBudget, now: Time) -> Option<SegmentId> {
        let fits = |of: SegmentId| budget.admits(&self.held, of.volume, self.claims[&of]);
        // A deletion must not take the room that is being cleared for a client.
        let is_urgent = self.urgent.heads().next().is_some();
        let queue = if is_urgent { &mut self.urgent } else { &mut self.background };
        if let Some(segment) = queue.pop_if(fits) {
            self.charge(now, segment, self.claims[&segment]);
            self.withdraw(segment);
            self.urgent_streak = if is_urgent { self.urgent_streak + 1 } else { 0 };
            if self.urgent_streak == URGENT_STREAK_MAX {
                self.urgent_streak = 0;
                if let Some(deletion) = self.background.pop() {
                    self.urgent.insert(deletion);
                }
            }
            return Some(segment);
        }
        let queue = if is_urgent { &self.urgent } else { &self.background };
        let victim = queue.heads().find_map(|claim| self.victim(budget, now, claim, is_urgent));
        self.is_blocked = victim.is_none();
        let resident = self.residents.get_mut(&victim?)?;
        resident.is_leaving = true;
        self.has_preempted |= resident.seen.is_in_use();
        victim
    }

    /// The least recently used index that must give way to a claim.
    fn victim(
        &self,
        budget: SharedBudget,
        now: Time,
        claim: SegmentId,
        is_urgent: bool,
    ) -> Option<SegmentId> {
        let is_modest = budget.is_modest(&self.held, claim.volume);
        let gives_way = |segment: SegmentId, resident: &Resident| {
            // A volume that already holds much replaces its own indexes, and those that nobody reads.
            let is_exposed = is_modest
                || segment.volume == claim.volume
                || now.since(resident.used_at) >= RESIDENCE;
            let has_had_turn = resident.readable_since.is_some_and(|at| now.since(at) >= RESIDENCE);
            let may_preempt = has_had_turn
                && !self.has_preempted
                && (is_urgent || !resident.seen.index.is_freeing);
            resident.seen.is_stalled || is_exposed && (may_preempt || !resident.seen.is_in_use())
        };
        let staying = self.residents.iter().filter(|(_, resident)| !resident.is_leaving);
        let candidates = staying.filter(|(segment, resident)| gives_way(**segment, resident));
        candidates.min_by_key(|(_, resident)| resident.used_at).map(|(&segment, _)| segment)
    }

    /// Replaces a segment's charge. A segment without one is forgotten.
    fn charge(&mut self, now: Time, segment: SegmentId, records: usize) -> Option<&mut Resident> {
        let before = self.granted(segment);
        if before != records {
            self.held.release(segment.volume, before);
            self.held.take(segment.volume, records);
        }
        if records == 0 {
            self.residents.remove(&segment);
            return None;
        }
        let resident = self.residents.entry(segment).or_insert(Resident {
            records,
            seen: Observation::default(),
            readable_since: None,
            used_at: now,
            is_leaving: false,
        });
        resident.records = records;
        Some(resident)
    }

    fn withdraw(&mut self, segment: SegmentId) {
        if self.claims.remove(&segment).is_some() {
            self.urgent.remove(segment);
            self.background.remove(segment);
            self.is_blocked = false;
        }
    }
}

#[cfg(test)]
mod tests {
    use tidewater_proto::ids::VolumeId;

    use super::*;

    const BUDGET: SharedBudget = SharedBudget { common: 100, reserve: 100, modest: 10 };

    fn segment(volume: u64, index: u32) -> SegmentId {
        SegmentId { volume: VolumeId(volume), index }
    }

    fn wanting(has_requests: bool) -> Observation {
        let index = IndexState { wanted: 100, ..IndexState::default() };
        Observation { index, has_requests, is_stalled: false }
    }

    fn reading() -> Observation {
        let index = IndexState { cached: 100, is_readable: true, ..IndexState::default() };
        Observation { index, has_requests: true, is_stalled: false }
    }

    fn decisions(cache: &mut IndexCache, now: Time) -> Vec<SegmentId> {
        cache.tick();
        std::iter::from_fn(|| cache.arbitrate(BUDGET, now)).collect()
    }

    #[test]
    fn a_deletion_loads_indexes_within_the_budget_and_leaves_the_reserve_free() {
        let mut cache = IndexCache::default();
        (0..8).for_each(|index| cache.observe(BUDGET, Time(0), segment(1, index), wanting(false)));
        cache.observe(BUDGET, Time(0), segment(1, 5), wanting(true));
        assert_eq!(decisions(&mut cache, Time(0)), [segment(1, 5)]);
        cache.observe(BUDGET, Time(0), segment(2, 0), wanting(true));
        assert_eq!(decisions(&mut cache, Time(0)), [segment(2, 0)]);
        assert_eq!(cache.held.total(), BUDGET.limit());
    }

    #[test]
    fn an_index_in_use_is_evicted_after_its_time_slice_or_if_its_segment_stalls() {
        for (now, is_stalled) in [(Time(0).after(RESIDENCE), false), (Time(0), true)] {
            let mut cache = IndexCache::default();
            cache.observe(BUDGET, Time(0), segment(1, 0), reading());
            cache.observe(BUDGET, Time(0), segment(2, 0), reading());
            cache.observe(BUDGET, Time(0), segment(3, 0), wanting(true));
            assert_eq!(decisions(&mut cache, Time(0)), []);
            cache.observe(BUDGET, Time(0), segment(1, 0), Observation { is_stalled, ..reading() });
            assert_eq!(decisions(&mut cache, now), [segment(1, 0)]);
            assert!(cache.is_leaving(segment(1, 0)));
            cache.observe(BUDGET, now, segment(1, 0), Observation::default());
            assert_eq!(decisions(&mut cache, now), [segment(3, 0)]);
            assert_eq!(cache.granted(segment(3, 0)), 100);
        }
    }

    #[test]
    fn readers_that_always_wait_do_not_starve_a_deletion() {
        let mut cache = IndexCache::default();
        cache.observe(BUDGET, Time(0), segment(1, 0), wanting(false));
        for index in 1..=URGENT_STREAK_MAX {
            cache.observe(BUDGET, Time(0), segment(1, index), wanting(true));
            assert_eq!(decisions(&mut cache, Time(0)), [segment(1, index)]);
            cache.observe(BUDGET, Time(0), segment(1, index), Observation::default());
        }
        cache.observe(BUDGET, Time(0), segment(1, 1), wanting(true));
        assert_eq!(decisions(&mut cache, Time(0)), [segment(1, 0)]);
    }
}
