//! Drives the production policy as a shard does.

use std::{collections::VecDeque, time::Duration};

use tidewater_chunkserver::tiering::{
    Access, ChunkId, Location, Move, Placement, Room, Rule, SegmentKey, ShardTiering, Source,
    Timing, fit,
};

use super::{Contender, FastTier, Request, Speed, TICK};

const FAST: usize = 0;
const SLOW: usize = 2;
/// Interval between fits of the classes. A server fits more often, which would only slow the replay down.
const FIT_PERIOD: Duration = Duration::from_mins(1);

/// The survey advances at most once in this many requests, so that idle hours cost the replay nothing.
const REQUESTS_PER_TICK: u32 = 32;

/// The trace's chunks, all on the slow tier.
struct Initial<'a> {
    ids: &'a [ChunkId],
    is_listed: bool,
}

impl Placement for Initial<'_> {
    fn list(&self, segment: SegmentKey, into: &mut Vec<Location>) -> bool {
        if !self.is_listed {
            let from = self.ids.partition_point(|id| id.segment < segment);
            let ids = self.ids[from..].iter().take_while(|id| id.segment == segment);
            into.extend(ids.map(|id| Location { chunk: id.chunk, tier: SLOW, draining: false }));
        }
        !self.is_listed
    }

    fn holds(&self, chunk: ChunkId) -> bool {
        self.ids.binary_search(&chunk).is_ok()
    }

    fn tier(&self, _: ChunkId) -> Option<usize> {
        Some(SLOW)
    }

    fn leads(&self, _: SegmentKey) -> bool {
        true
    }
}

pub(super) struct Production<'a> {
    pub(super) policy: ShardTiering,
    initial: Initial<'a>,
    capacity: u64,
    /// Promotions in flight, with the times at which they end and began.
    moving: VecDeque<(Duration, Duration, Move)>,
    /// The time at which the disk finishes the latest guessed promotion. As in a shard, the next guess waits until then.
    guessed_until: Duration,
    tick_due: Duration,
    fit_due: Duration,
    /// Requests since the survey last advanced.
    unsurveyed: u32,
    /// The policy has had nothing to move since the last request.
    is_idle: bool,
}

impl<'a> Production<'a> {
    pub(super) fn new(ids: &'a [ChunkId], capacity: usize, delay: Duration, rule: Rule) -> Self {
        let mut policy = ShardTiering::new(delay);
        let mut initial = Initial { ids, is_listed: false };
        for id in ids {
            policy.inventory.add_segment(id.segment);
        }
        policy.set_rules(|_| rule);
        policy.set_timing(Timing { speed: Speed::HDD, latency: Duration::ZERO });
        while policy.chunks.surveys() == 0 {
            policy.tick(Duration::ZERO, &initial);
        }
        initial.is_listed = true;
        let capacity = capacity as u64;
        let moving = VecDeque::new();
        Self {
            policy,
            initial,
            capacity,
            moving,
            guessed_until: Duration::ZERO,
            tick_due: TICK,
            fit_due: FIT_PERIOD,
            unsurveyed: 0,
            is_idle: false,
        }
    }

    pub(super) fn update(&mut self, now: Duration, tier: &FastTier<'_>) {
        while let Some((end, began, ended)) = self.moving.pop_front_if(|(end, ..)| *end <= now) {
            self.policy.finished(ended, true, end.saturating_sub(began));
        }
        let room = |capacity, spare| Some(Room { capacity, spare, ..Room::default() });
        let chunks = self.initial.ids.len() as u64;
        self.policy.set_rooms([room(self.capacity, tier.free as u64), None, room(chunks, chunks)]);
    }

    fn index(&self, id: ChunkId) -> usize {
        self.initial.ids.partition_point(|other| *other < id)
    }

    /// Passes a request to the policy, and the source of each of its chunks to `routed`.
    pub(super) fn record(
        &mut self,
        request: &Request,
        tier: &FastTier<'_>,
        mut routed: impl FnMut(&Access, ChunkId, Source),
    ) {
        let now = request.time();
        self.update(now, tier);
        for access in request.accesses() {
            self.policy.access_routed(now, &access, &self.initial, |id, source| {
                routed(&access, id, source);
            });
        }
        self.unsurveyed += 1;
        self.is_idle = false;
        if now >= self.tick_due && self.unsurveyed >= REQUESTS_PER_TICK {
            self.tick_due = now + TICK;
            self.unsurveyed = 0;
            self.policy.tick(now, &self.initial);
        }
        if now >= self.fit_due {
            self.fit_due = now + FIT_PERIOD;
            self.policy.inventory.classes = fit(self.policy.chunks.samples().to_vec());
        }
    }
}

impl Contender for Production<'_> {
    fn observe(&mut self, request: &Request, _: &[usize], tier: &mut FastTier<'_>) {
        self.record(request, tier, |_, _, _| ());
    }

    fn act(&mut self, now: Duration, tier: &mut FastTier<'_>) {
        while !self.is_idle && tier.allows_move(now) {
            self.update(now, tier);
            let Some((first, eviction)) = self.policy.choose_move(now, now >= self.guessed_until)
            else {
                self.is_idle = !self.policy.has_queued() && !self.policy.chunks.has_rising();
                return;
            };
            for started in eviction.into_iter().chain([first]) {
                self.policy.started(started);
                let chunk = self.index(started.chunk);
                if started.to == FAST {
                    self.moving.push_back((tier.promote(chunk, now), now, started));
                    self.policy.copies(now, started);
                    if self.policy.prefetcher.is_guessed(started.chunk) {
                        self.guessed_until = tier.arm.free_at;
                    }
                } else {
                    if tier.evict(chunk, now) {
                        self.policy.copies(now, started);
                    }
                    self.policy.finished(started, true, Duration::ZERO);
                }
            }
        }
    }
}
