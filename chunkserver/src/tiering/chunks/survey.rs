//! The periodic pass over all chunks. It refreshes locations, classifies, and lists the chunks to move and to evict.

use std::{
    collections::{BTreeMap, VecDeque},
    ops::Bound,
    time::Duration,
};

use crate::tiering::{
    TIERS,
    classes::{COLD, Classes, Features, HOT, features},
    heat::{EVACUATE, Heat, MOVING, Ticks, ticks},
    inventory::Inventory,
    pieces::PieceScope,
    table::{ChunkId, Location, Placement, Role, SegmentKey},
    tiers::Tiers,
    volume::{Ranking, Volume},
};

/// Chunks surveyed per step, which bounds the pause of the event loop.
const STEP_CHUNKS: usize = 2_048;
/// Fixed cost of a segment, in chunks.
const SEGMENT_COST: usize = 16;
/// Shortest time between the starts of two passes.
const PERIOD: Duration = Duration::from_secs(1);
/// Length of each list that a pass produces.
pub(super) const LIST_MAX: usize = 2_048;
/// A pass keeps between this many samples and twice as many.
const SAMPLES: usize = 128;
/// Share of a quota that a chunk attracts, by class.
const DEMAND: [f64; 3] = [1.0, 0.25, 1.0 / 64.0];
/// Idle time after which a chunk that is only in memory should be destaged.
const DESTAGE_SECONDS: f32 = 3.0;

/// A set of chunks that compete for the same space.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Pool {
    Tier(usize),
    /// The chunks on the fastest tier of a volume with a quota.
    Quota(u64),
}

/// Keeps the [`LIST_MAX`] items with the lowest keys.
#[derive(Debug)]
struct Lowest<T> {
    items: Vec<(f32, T)>,
    bound: f32,
}

impl<T> Default for Lowest<T> {
    fn default() -> Self {
        Self { items: Vec::new(), bound: f32::INFINITY }
    }
}

impl<T> Lowest<T> {
    fn offer(&mut self, key: f32, item: T) {
        if key < self.bound {
            self.items.push((key, item));
        }
        if self.items.len() == 2 * LIST_MAX {
            self.bound =
                self.items.select_nth_unstable_by(LIST_MAX, |a, b| a.0.total_cmp(&b.0)).1.0;
            self.items.truncate(LIST_MAX);
        }
    }

    fn sorted(mut self) -> VecDeque<T> {
        self.items.sort_by(|a, b| a.0.total_cmp(&b.0));
        self.items.into_iter().take(LIST_MAX).map(|(_, item)| item).collect()
    }
}

/// The result of a pass.
#[derive(Debug, Default)]
pub(super) struct Findings {
    /// Eviction candidates, lowest priority first.
    pub(super) victims: BTreeMap<Pool, VecDeque<ChunkId>>,
    /// The total number of evictable chunks on each tier. `victims` lists at most [`LIST_MAX`] of them.
    pub(super) evictable: [u64; TIERS],
    /// The combined working set, in chunks, of the volumes that are being prewarmed.
    pub(super) due: u64,
    /// Chunks that a rule or a drain requires to move.
    pub(super) required: VecDeque<ChunkId>,
    /// Chunks whose class entitles them to join a pool, highest priority first.
    pub(super) rising: BTreeMap<Pool, VecDeque<ChunkId>>,
    pub(super) samples: Vec<Features>,
    /// Some idle chunk has no location, because it has not been destaged.
    pub(super) wants_destage: bool,
}

#[derive(Debug, Default)]
struct Pass {
    /// Chunks that have passed their cold-after time stay where they are.
    is_deferring: bool,
    after: Option<SegmentKey>,
    victims: BTreeMap<Pool, Lowest<ChunkId>>,
    rising: BTreeMap<Pool, Lowest<ChunkId>>,
    findings: Findings,
    reused: usize,
    /// Every `2^stride_log`th reused chunk is sampled.
    stride_log: u32,
}

#[derive(Debug, Default)]
pub(super) struct Survey {
    pass: Option<Pass>,
    due: Duration,
    locations: Vec<Location>,
}

impl Survey {
    /// Surveys the next few segments. Returns the findings at the end of a pass.
    pub(super) fn step(
        &mut self,
        now: Duration,
        inventory: &mut Inventory,
        ranking: Ranking,
        pieces: PieceScope<'_>,
        placement: &dyn Placement,
    ) -> Option<Findings> {
        if self.pass.is_none() && now >= self.due {
            self.pass = Some(Pass::default());
            self.due = now + PERIOD;
        }
        let pass = self.pass.as_mut()?;
        let now = ticks(now);
        pass.is_deferring = inventory.is_deferring;
        let after = pass.after.map_or(Bound::Unbounded, Bound::Excluded);
        let mut spent = 0;
        for (&key, segment) in inventory.table.0.range_mut((after, Bound::Unbounded)) {
            if spent >= STEP_CHUNKS {
                return None;
            }
            self.locations.clear();
            if placement.list(key, &mut self.locations) {
                let held = |chunk| placement.holds(ChunkId { segment: key, chunk });
                segment.sync(&self.locations, held, now);
            }
            let volume = inventory.volumes.entry(key.0).or_default();
            let leads = placement.leads(key);
            let serves = leads || volume.rule.prewarm || inventory.warms_secondaries;
            segment.1 = if serves { Role::Serving } else { Role::Standby };
            for &heat in &segment.0 {
                let class = pass.classify(heat, &inventory.classes, now);
                count(volume, heat, class, leads, now);
                let id = ChunkId { segment: key, chunk: heat.chunk };
                pass.list(
                    id,
                    (segment.1.ranked(heat), segment.1),
                    class,
                    volume,
                    (&inventory.tiers, ranking, now),
                    pieces,
                );
            }
            spent += SEGMENT_COST + segment.0.len();
            pass.after = Some(key);
        }
        let Pass { victims, rising, findings, .. } = self.pass.take()?;
        let sorted = |lists: BTreeMap<Pool, Lowest<ChunkId>>| {
            lists.into_iter().map(|(pool, list)| (pool, list.sorted())).collect()
        };
        Some(Findings { victims: sorted(victims), rising: sorted(rising), ..findings })
    }
}

fn count(volume: &mut Volume, heat: Heat, class: usize, leads: bool, now: Ticks) {
    let census = &mut volume.counting;
    census.demand += DEMAND[class];
    if let Some(tier) = heat.tier() {
        census.tiers[tier] += 1;
    }
    if leads {
        let accesses = heat.accesses(now);
        census.classes[class] += 1;
        census.accesses += f64::from(accesses);
        census.reads += f64::from(accesses * heat.read_share());
        census.sequential += f64::from(accesses * heat.sequential_share());
    }
}

impl Pass {
    fn classify(&mut self, heat: Heat, classes: &Classes, now: Ticks) -> usize {
        let Some(features) = features(heat, now) else { return COLD };
        let samples = &mut self.findings.samples;
        if self.reused.trailing_zeros() >= self.stride_log {
            samples.push(features);
        }
        self.reused += 1;
        if samples.len() == 2 * SAMPLES {
            *samples = samples.iter().copied().step_by(2).collect();
            self.stride_log += 1;
        }
        classes.of(Some(&features))
    }

    fn list(
        &mut self,
        id: ChunkId,
        (heat, role): (Heat, Role),
        class: usize,
        volume: &mut Volume,
        (tiers, ranking, now): (&Tiers, Ranking, Ticks),
        pieces: PieceScope<'_>,
    ) {
        let Some(tier) = heat.tier() else {
            self.findings.wants_destage |= heat.age_seconds(now) >= DESTAGE_SECONDS;
            return;
        };
        let required = tiers.required(volume, heat, now);
        let mut must_move = heat.is(EVACUATE);
        if let Some(target) = required.filter(|&target| target != tier) {
            let room = tiers.0[target];
            volume.counting.misplaced += 1;
            volume.counting.blocked += u64::from(room.is_none_or(|room| room.is_exhausted));
            must_move |= room.is_some() && (volume.rule.pin.is_some() || !self.is_deferring);
        }
        if must_move && !heat.is(MOVING) && self.findings.required.len() < LIST_MAX {
            self.findings.required.push_back(id);
        }
        if must_move || required == Some(tier) {
            return;
        }
        let priority = || volume.priority(heat, role, now, ranking);
        if tier < tiers.slowest() {
            self.findings.evictable[tier] += 1;
            self.victims.entry(Pool::Tier(tier)).or_default().offer(priority(), id);
            if tier == tiers.fastest() && volume.rule.quota_ratio.is_some() {
                self.victims.entry(Pool::Quota(id.segment.0)).or_default().offer(priority(), id);
            }
        }
        let is_due = volume.is_due(heat, now);
        self.findings.due += u64::from(is_due);
        let target = tiers.of_class(if is_due { HOT } else { class });
        // A hot chunk that loses the fastest tier may still get the middle one.
        for to in (target..tier).filter(|&to| tiers.0[to].is_some()) {
            // Skip chunks that are cached as pieces. They would sort first and be rejected, and repeated
            // rejections make the policy discard the rest of the list.
            if to == tiers.fastest() && pieces.includes(volume, id, heat) {
                continue;
            }
            let has_quota = to == tiers.fastest() && volume.rule.quota_ratio.is_some();
            let pool = if has_quota { Pool::Quota(id.segment.0) } else { Pool::Tier(to) };
            self.rising.entry(pool).or_default().offer(-priority(), id);
        }
    }
}
