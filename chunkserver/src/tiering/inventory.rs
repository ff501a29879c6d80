//! The facts on which all parts of the policy decide: each chunk's heat and tier, each volume's rule, and each tier's space.

use std::{collections::BTreeMap, time::Duration};

use super::{
    TIERS,
    classes::{Classes, features},
    heat::{Heat, MOVING, ticks},
    table::{ChunkId, Placement, SegmentKey, Table},
    tiers::Tiers,
    volume::{Census, Volume},
};

/// A chunk with at least this many accesses is too hot for erasure coding.
const UNCODED_ACCESSES: f32 = 16.0;

/// The chunks, volumes and tiers of one shard.
#[derive(Debug, Default)]
pub struct Inventory {
    pub(super) table: Table,
    pub(super) volumes: BTreeMap<u64, Volume>,
    pub(super) tiers: Tiers,
    /// Chunks on each tier at the last survey.
    pub(crate) residents: [u64; TIERS],
    /// The class boundaries.
    pub classes: Classes,
    /// Suspends all moves other than those that a rule or a drain requires.
    pub(crate) drain_only: bool,
    /// Suspends the demotion of chunks that have passed their cold-after time, from the next survey.
    pub(crate) is_deferring: bool,
    /// Lets the reads of a segment count on its secondaries as on its primary, from the next survey.
    pub(crate) warms_secondaries: bool,
}

impl Inventory {
    /// Starts tracking a segment.
    pub fn add_segment(&mut self, segment: SegmentKey) {
        self.table.0.entry(segment).or_default();
        self.volumes.entry(segment.0).or_default();
    }

    /// Starts tracking a chunk that a replicated write has reached, without counting an access.
    pub fn discover(&mut self, id: ChunkId, time: Duration, placement: &dyn Placement) {
        if let Some(records) = self.table.0.get_mut(&id.segment)
            && let Err(at) = records.find(id.chunk)
        {
            records.insert(at, Heat::new(id.chunk, placement.tier(id), ticks(time)));
        }
    }

    /// Whether the slowest tier holds more chunks than the fastest tier has room for.
    pub(super) fn is_flash_scarce(&self) -> bool {
        let fastest = self.tiers.fastest();
        let slowest = self.tiers.slowest();
        !self.drain_only && fastest < slowest && self.residents[slowest] > self.tiers.spare(fastest)
    }

    /// Whether a chunk is on the slowest tier, and not about to leave it.
    pub(super) fn stays_slow(&self, id: ChunkId) -> bool {
        let slowest = Some(self.tiers.slowest());
        self.table.get(id).is_some_and(|heat| heat.tier() == slowest && !heat.is(MOVING))
    }

    /// The tier on which a volume's new chunks should start, if not the fastest.
    pub fn home_tier(&self, volume: u64) -> Option<usize> {
        let volume = self.volumes.get(&volume)?;
        let at_quota = volume.quota_room().is_some_and(|room| room <= 0);
        volume.rule.pin.or_else(|| self.tiers.present().nth(1).filter(|_| at_quota))
    }

    /// The number, decayed accesses, tier and class (hot is 0) of every `stride`th chunk of a segment.
    pub fn chunks(
        &self,
        segment: SegmentKey,
        stride: usize,
        time: Duration,
    ) -> impl Iterator<Item = (u16, f32, Option<usize>, usize)> {
        let records = self.table.0.get(&segment).map_or(&[][..], |s| &s.0);
        let now = ticks(time);
        records.iter().step_by(stride).map(move |&heat| {
            let class = self.classes.of(features(heat, now).as_ref());
            (heat.chunk, heat.accesses(now), heat.tier(), class)
        })
    }

    /// The chunks of a segment that are accessed often and not merely scanned, and were accessed `within` this time.
    pub fn frequent(
        &self,
        segment: SegmentKey,
        time: Duration,
        within: Duration,
    ) -> impl Iterator<Item = u16> {
        let records = self.table.0.get(&segment).map_or(&[][..], |s| &s.0);
        let now = ticks(time);
        let is_frequent = move |heat: &&Heat| {
            heat.age_seconds(now) < within.as_secs_f32()
                && heat.accesses(now) >= UNCODED_ACCESSES
                && !heat.is_scanned(now)
        };
        records.iter().filter(is_frequent).map(|heat| heat.chunk)
    }

    /// Each visited chunk of a segment, and its decayed visits in sixteenths.
    pub fn visits(&self, segment: SegmentKey, time: Duration) -> impl Iterator<Item = (u16, u16)> {
        let records = self.table.0.get(&segment).map_or(&[][..], |s| &s.0);
        let count = move |mut heat: Heat| {
            heat.advance(ticks(time), 0.0, 0.0);
            (heat.chunk, heat.visits)
        };
        records.iter().copied().map(count).filter(|&(_, visits)| visits > 0)
    }

    /// Each volume's summary as of the last survey.
    pub fn census(&self) -> impl Iterator<Item = (u64, &Census)> {
        self.volumes.iter().map(|(&id, volume)| (id, &volume.census))
    }
}
