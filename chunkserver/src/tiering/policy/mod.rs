//! The tiering state of a shard, and its reaction to requests.

mod guesses;
mod moves;
mod pieces;

use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use super::{
    CHUNK_BYTES, TIERS,
    classes::{Classes, Features, features},
    heat::{AHEAD, EVACUATE, Heat, MOVING, ON_TRIAL, PASSED, QUEUED, ticks},
    payback::{Payback, Trials},
    pieces::{Pieces, Source},
    prediction::Predictor,
    shadow::Shadows,
    streams::Streams,
    survey::{Findings, LIST_MAX, Pool, Survey, Surveyed, Tiers},
    table::{ChunkId, FORMAT_WITH_HISTORY, Placement, Role, SegmentKey, Table},
    volume::{Census, Rule, Volume},
    waits::Waits,
};

/// Maximum promotions that may wait for the I/O budget. Beyond this, the oldest is dropped.
const QUEUE_MAX: usize = 256;
/// A payback trial compares a missed chunk with an eviction candidate. This many candidates are used in rotation.
const RIVALS: usize = 16;
/// A chunk with at least this many accesses is too hot for erasure coding.
const UNCODED_ACCESSES: f32 = 16.0;

/// A client request, within one segment.
#[derive(Clone, Copy, Debug)]
pub struct Access {
    /// The segment.
    pub segment: SegmentKey,
    /// Offset within the segment.
    pub offset: u64,
    /// Length.
    pub bytes: u64,
    /// Whether the request is a read.
    pub is_read: bool,
}

impl Access {
    fn chunks(&self) -> impl Iterator<Item = ChunkId> + use<> {
        let segment = self.segment;
        let chunks = self.offset / CHUNK_BYTES..(self.offset + self.bytes).div_ceil(CHUNK_BYTES);
        chunks.filter_map(move |chunk| Some(ChunkId { segment, chunk: chunk.try_into().ok()? }))
    }

    /// The disk position and length of the request's part in one of its chunks.
    pub(super) fn part(&self, chunk: u16) -> (u64, u64) {
        let first = u64::from(chunk) * CHUNK_BYTES;
        let start = self.offset.max(first);
        let end = (self.offset + self.bytes).min(first + CHUNK_BYTES);
        (
            ChunkId { segment: self.segment, chunk }.position().wrapping_add(start - first),
            end - start,
        )
    }
}

/// The space of one tier, in chunks, as if the moves in flight had finished.
#[derive(Clone, Copy, Debug, Default)]
pub struct Room {
    /// The size of the tier.
    pub capacity: u64,
    /// Free space beyond the reserve for new writes.
    pub spare: u64,
    /// Chunks to demote to restore the reserve.
    pub excess: u64,
    /// Whether there is no free slot, even in the reserve.
    pub is_full: bool,
    /// Whether evictions cannot make room either. The policy sets this field.
    pub is_exhausted: bool,
}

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
enum Claim {
    Pin,
    /// A miss in a volume with reuse, or read-ahead.
    Recency,
    Frequency,
    /// The order of earlier reads suggests that the chunk is read next.
    Guess,
}

/// The tiering state of one shard.
#[derive(Debug)]
pub struct ShardTiering {
    table: Table,
    volumes: BTreeMap<u64, Volume>,
    classes: Classes,
    streams: Streams,
    shadows: Shadows,
    trials: Trials,
    survey: Survey,
    found: Findings,
    /// Promotions that requests have triggered. The newest, at the back, goes first.
    queue: VecDeque<(ChunkId, Claim)>,
    predictor: Predictor,
    /// `None` if the fastest tier holds only whole chunks, because no tier is slow.
    pieces: Option<Box<Pieces>>,
    waits: Waits,
    /// Guesses that wait for a move. The oldest, at the front, is due first.
    guesses: VecDeque<ChunkId>,
    /// The chunk of the move that was chosen last, if a guess caused it.
    offered_guess: Option<ChunkId>,
    tiers: Tiers,
    /// The time that a promotion takes.
    delay: Duration,
    /// Volumes that exceeded their quota at the last survey.
    over_quota: Vec<u64>,
    /// Each tier's `Room::excess` at the last survey. Any later excess comes from new chunks, which are not yet listed for
    /// eviction, so it must not cause hot chunks to be evicted.
    surveyed_excess: [u64; TIERS],
    residents: [u64; TIERS],
    /// How many candidates of the current promotion list (`found.rising`) have been rejected.
    rejected: usize,
    /// The combined results of all volumes' trials of whether promoting on a miss pays off.
    payback: Payback,
    drain_only: bool,
    is_deferring: bool,
    /// The number of volumes that are being warmed for expected reads.
    warming: usize,
    /// Whether a secondary competes for the fastest tier as its primary does.
    warms_secondaries: bool,
    accesses: [u64; TIERS],
    surveys: u64,
}

impl Default for ShardTiering {
    /// Expects a promotion to take 50 ms until one has been measured.
    fn default() -> Self {
        Self::new(Duration::from_millis(50))
    }
}

impl ShardTiering {
    /// Creates a policy that expects a promotion to take `delay`.
    pub fn new(delay: Duration) -> Self {
        Self {
            table: Table::default(),
            volumes: BTreeMap::new(),
            classes: Classes::default(),
            streams: Streams::default(),
            shadows: Shadows::default(),
            trials: Trials::default(),
            survey: Survey::default(),
            found: Findings::default(),
            queue: VecDeque::new(),
            predictor: Predictor::default(),
            pieces: None,
            waits: Waits::default(),
            guesses: VecDeque::new(),
            offered_guess: None,
            tiers: Tiers::default(),
            delay,
            over_quota: Vec::new(),
            surveyed_excess: [0; TIERS],
            residents: [0; TIERS],
            rejected: 0,
            payback: Payback::default(),
            drain_only: false,
            is_deferring: false,
            warming: 0,
            warms_secondaries: false,
            accesses: [0; TIERS],
            surveys: 0,
        }
    }

    /// Starts tracking a segment.
    pub fn add_segment(&mut self, segment: SegmentKey) {
        self.table.0.entry(segment).or_default();
        self.volumes.entry(segment.0).or_default();
    }

    /// Forgets a segment, and its volume if it was the last one.
    pub fn remove_segment(&mut self, segment: SegmentKey) {
        self.table.0.remove(&segment);
        self.predictor.remove_segment(segment);
        if let Some(pieces) = &mut self.pieces {
            pieces.remove_segment(segment);
        }
        if self.table.0.range((segment.0, 0)..=(segment.0, u32::MAX)).next().is_none() {
            self.volumes.remove(&segment.0);
            self.predictor.remove_volume(segment.0);
            if let Some(pieces) = &mut self.pieces {
                pieces.predictor_mut().remove_volume(segment.0);
            }
        }
    }

    /// Replaces the rule of every volume.
    pub fn set_rules(&mut self, rule: impl Fn(u64) -> Rule) {
        for (&id, volume) in &mut self.volumes {
            volume.set_rule(rule(id));
        }
        self.warming = self.volumes.values().filter(|volume| volume.rule.prewarm).count();
        self.drop_forbidden_pieces();
    }

    /// Replaces the class boundaries.
    pub fn set_classes(&mut self, classes: Classes) {
        self.classes = classes;
    }

    /// Suspends or resumes all moves other than those that a rule or a drain requires.
    pub fn set_drain_only(&mut self, drain_only: bool) {
        self.drain_only = drain_only;
    }

    /// Suspends or resumes the demotion of chunks that have passed their cold-after time, from the next survey.
    pub(crate) fn set_deferring(&mut self, is_deferring: bool) {
        self.is_deferring = is_deferring;
    }

    /// Lets the reads of a segment count on its secondaries as on its primary, from the next survey.
    pub(crate) fn set_warms_secondaries(&mut self, warms_secondaries: bool) {
        self.warms_secondaries = warms_secondaries;
    }

    /// Updates the space of each tier. A tier without a usable device is `None`.
    pub fn set_rooms(&mut self, rooms: [Option<Room>; TIERS]) {
        self.tiers = Tiers(rooms);
        for tier in 0..TIERS {
            let is_stuck = !self.can_demote(tier);
            if let Some(room) = &mut self.tiers.0[tier] {
                room.is_exhausted = room.spare == 0 && is_stuck;
            }
        }
        self.update_piece_room(self.can_demote(self.tiers.fastest()));
    }

    /// Whether a tier has a listed victim, and a slower tier has room for it.
    fn can_demote(&self, tier: usize) -> bool {
        let victims = self.found.victims.get(&Pool::Tier(tier));
        self.lower_tier(tier, tier).is_some() && victims.is_some_and(|victims| !victims.is_empty())
    }

    /// Starts tracking a chunk that a replicated write has reached, without counting an access.
    pub fn discover(&mut self, id: ChunkId, time: Duration, placement: &dyn Placement) {
        if let Some(records) = self.table.0.get_mut(&id.segment)
            && let Err(at) = records.find(id.chunk)
        {
            records.insert(at, Heat::new(id.chunk, placement.tier(id), ticks(time)));
        }
    }

    /// Records a client request.
    pub fn access(&mut self, time: Duration, access: &Access, placement: &dyn Placement) {
        self.access_routed(time, access, placement, |_, _| ());
    }

    /// Like [`access`](Self::access), and passes the source of each destaged chunk to `routed`.
    pub(crate) fn access_routed(
        &mut self,
        time: Duration,
        access: &Access,
        placement: &dyn Placement,
        mut routed: impl FnMut(ChunkId, Source),
    ) {
        let now = ticks(time);
        let segment = access.segment;
        let fastest = self.tiers.fastest();
        let capacity = self.fast_capacity();
        let is_tiered = fastest < self.tiers.slowest();
        let seen = self.streams.observe(time, access, self.delay, capacity);
        let id = |chunk: u64| Some(ChunkId { segment, chunk: chunk.try_into().ok()? });
        for id in access.chunks() {
            let Some(records) = self.table.0.get_mut(&segment) else { return };
            let at = match records.find(id.chunk) {
                Ok(at) => at,
                Err(_) if access.is_read && !placement.holds(id) => continue,
                Err(at) => {
                    records.insert(at, Heat::new(id.chunk, placement.tier(id), now));
                    at
                }
            };
            // Set the role now, so that a new primary need not wait for the next survey.
            records.1 = Role::Serving;
            let heat = &mut records.0[at];
            heat.record(now, access.is_read, seen.is_sequential);
            if access.is_read && heat.is(ON_TRIAL) {
                let is_open = self.trials.accessed(id, time, |volume, won| {
                    self.payback.end(won);
                    self.volumes.entry(volume).and_modify(|volume| volume.payback.end(won));
                });
                heat.set(ON_TRIAL, is_open);
            }
            let (heat, Some(tier)) = (*heat, heat.tier()) else { continue };
            let mut source = Source::Chunk;
            if is_tiered && access.is_read {
                source = self.read(time, access, id, heat, seen.is_sequential, placement);
            } else if is_tiered {
                self.write_pieces(access, id);
                // Writes are acknowledged from the journal, so no request waits for this promotion.
                if heat.is_frequent(now) && !self.waits.is_contended(time) {
                    self.enqueue(id, Claim::Frequency);
                }
            }
            self.accesses[if source == Source::Pieces { fastest } else { tier }] += 1;
            routed(id, source);
        }
        if !is_tiered {
            return;
        }
        for id in seen.ahead.rev().filter_map(id) {
            let Some(heat) = self.table.get_mut(id) else { continue };
            heat.advance(now, 0.0, 0.0);
            heat.set(AHEAD, true);
            self.enqueue(id, Claim::Recency);
        }
        // A chunk that a sequential scan has finished reading is evicted first, unless it is reused.
        if let Some(id) = seen.passed.and_then(id)
            && let Some(heat) = self.table.get_mut(id)
        {
            heat.set(AHEAD, false);
            heat.set(PASSED, true);
            if !heat.is_reused(now) {
                self.list_victim(id, true);
            }
        }
    }

    /// Handles a read of a destaged chunk, and returns whether the chunk or its cached pieces serve the read.
    fn read(
        &mut self,
        time: Duration,
        access: &Access,
        id: ChunkId,
        heat: Heat,
        is_sequential: bool,
        placement: &dyn Placement,
    ) -> Source {
        let now = ticks(time);
        let is_waiting = heat.tier() == Some(self.tiers.slowest()) && !placement.is_buffered(id);
        let joins_promotion = is_waiting && placement.is_being_promoted(id);
        let is_slow = is_waiting && !joins_promotion;
        let source = self.read_pieces(time, access, id, is_slow, is_sequential);
        match &source {
            Source::Chunk if joins_promotion => self.time_joined_read(time, id),
            Source::Chunk => self.time_read(time, access.part(id.chunk), id, is_slow),
            Source::Fill(run) => self.time_read(time, run.extent(), id, is_slow),
            Source::Pieces => {}
        }
        let capacity = self.fast_capacity();
        let move_cost = self.waits.move_cost();
        let lfu_wait =
            self.shadows.access(id, heat.accesses(now), time, self.delay, capacity, move_cost);
        if let Some(pieces) = &mut self.pieces {
            pieces.compare(lfu_wait);
        }
        if source != Source::Pieces && !self.is_left_to_pieces(id, heat) {
            if heat.tier() > Some(self.tiers.fastest()) && !heat.is(MOVING) {
                self.missed(time, id, heat);
            }
            self.guess_after(id, now, placement);
        }
        source
    }

    fn fast_capacity(&self) -> u64 {
        self.tiers.0[self.tiers.fastest()].map_or(0, |room| room.capacity)
    }

    fn promotes_on_miss(&self, volume: &Volume) -> bool {
        let payback = if volume.payback.is_new() { self.payback } else { volume.payback };
        payback.pays() && !self.shadows.frequency_leads
            || self.shadows.recency_leads && payback.has_reuse()
    }

    fn missed(&mut self, time: Duration, id: ChunkId, heat: Heat) {
        let pays = self.volumes.get(&id.segment.0).is_some_and(|own| self.promotes_on_miss(own));
        let fastest = self.tiers.fastest();
        let has_room = self.spare(fastest) > self.reserved(fastest);
        let Some(volume) = self.volumes.get_mut(&id.segment.0) else { return };
        let victims = self.found.victims.get(&Pool::Tier(fastest)).filter(|_| !has_room);
        let rival = victims.and_then(|victims| {
            victims.get(self.trials.begun % victims.len().clamp(1, RIVALS)).copied()
        });
        if !heat.is(ON_TRIAL) && (has_room || rival.is_some()) {
            volume.payback.begin();
            self.payback.begin();
            self.trials.begin(id, rival, time + self.delay);
            for chunk in [id].into_iter().chain(rival) {
                self.table.set(chunk, ON_TRIAL, true);
            }
        }
        if pays || heat.is_frequent(ticks(time)) {
            self.enqueue(id, if pays { Claim::Recency } else { Claim::Frequency });
        }
    }

    fn enqueue(&mut self, id: ChunkId, claim: Claim) {
        let is_below = |heat: Heat| heat.tier().is_some_and(|tier| tier > self.tiers.fastest());
        if !self.table.get(id).is_some_and(|heat| is_below(heat) && !heat.is(QUEUED | MOVING)) {
            return;
        }
        if self.queue.len() == QUEUE_MAX
            && let Some((oldest, _)) = self.queue.pop_front()
        {
            self.table.set(oldest, QUEUED, false);
        }
        self.table.set(id, QUEUED, true);
        self.queue.push_back((id, claim));
    }

    /// Adds a chunk on the fastest tier to the eviction candidates, without waiting for the next survey.
    fn list_victim(&mut self, id: ChunkId, first: bool) {
        let has_quota = self.volumes.get(&id.segment.0).and_then(Volume::quota_room).is_some();
        let quota = has_quota.then_some(Pool::Quota(id.segment.0));
        for pool in [Pool::Tier(self.tiers.fastest())].into_iter().chain(quota) {
            let victims = self.found.victims.entry(pool).or_default();
            victims.truncate(LIST_MAX);
            if first { victims.push_front(id) } else { victims.push_back(id) }
        }
    }

    /// Continues the survey. Call it every 25 ms.
    pub fn tick(&mut self, time: Duration, placement: &dyn Placement) {
        let pieces = self.piece_scope().zip(self.pieces.as_deref());
        let is_left_to_pieces = |volume: &Volume, id, heat| {
            pieces.is_some_and(|(scope, pieces)| scope.includes(pieces, volume, id, heat))
        };
        let mut state = Surveyed {
            is_left_to_pieces: &is_left_to_pieces,
            ranking: self.ranking(),
            table: &mut self.table,
            volumes: &mut self.volumes,
            classes: &self.classes,
            tiers: self.tiers,
            is_deferring: self.is_deferring,
            warms_secondaries: self.warms_secondaries,
        };
        let Some(found) = self.survey.step(time, &mut state, placement) else { return };
        self.found = found;
        self.surveys += 1;
        self.surveyed_excess = self.tiers.0.map(|room| room.map_or(0, |room| room.excess));
        self.over_quota.clear();
        self.residents = [0; TIERS];
        let fastest = self.tiers.fastest();
        let can_demote = self.lower_tier(fastest, fastest).is_some();
        for (&id, volume) in &mut self.volumes {
            volume.census = std::mem::take(&mut volume.counting);
            self.residents.iter_mut().zip(volume.census.tiers).for_each(|(sum, own)| *sum += own);
            volume.fast_chunks = volume.census.tiers[fastest].cast_signed();
            if let Some(room @ ..0) = volume.quota_room() {
                volume.census.misplaced += room.unsigned_abs();
                volume.census.blocked += if can_demote { 0 } else { room.unsigned_abs() };
                self.over_quota.push(id);
            }
        }
        self.update_piece_limit();
    }

    /// Whether requests have triggered promotions.
    pub fn has_queued(&self) -> bool {
        !self.queue.is_empty() || !self.guesses.is_empty()
    }

    /// Records that a move has started.
    pub fn started(&mut self, started: Move) {
        self.table.set(started.chunk, MOVING, true);
        self.count_move(started, 1);
        if self.offered_guess.take_if(|id| *id == started.chunk).is_some() {
            self.predictor.promoted(started.chunk);
        }
    }

    /// Records the end of a move that ran for `took`.
    pub fn finished(&mut self, ended: Move, moved: bool, took: Duration) {
        let Some(heat) = self.table.get_mut(ended.chunk) else { return };
        heat.set(MOVING, false);
        if moved == (ended.to > ended.from) {
            self.predictor.evicted(ended.chunk);
        }
        if !moved {
            return self.count_move(ended, -1);
        }
        heat.place(Some(ended.to));
        heat.set(EVACUATE, false);
        if ended.to < ended.from {
            self.delay = (self.delay * 7 + took) / 8;
        }
        if let Some(pieces) = &mut self.pieces {
            pieces.chunk_moved(ended.chunk, ended.to == self.tiers.slowest());
        }
        if ended.to == self.tiers.fastest() {
            self.list_victim(ended.chunk, false);
        }
    }

    fn count_move(&mut self, counted: Move, sign: i64) {
        let fastest = self.tiers.fastest();
        if let Some(volume) = self.volumes.get_mut(&counted.chunk.segment.0) {
            volume.fast_chunks +=
                sign * (i64::from(counted.to == fastest) - i64::from(counted.from == fastest));
        }
    }

    /// The tier on which a volume's new chunks should start, if not the fastest.
    pub fn home_tier(&self, volume: u64) -> Option<usize> {
        let volume = self.volumes.get(&volume)?;
        let at_quota = volume.quota_room().is_some_and(|room| room <= 0);
        volume.rule.pin.or_else(|| self.tiers.present().nth(1).filter(|_| at_quota))
    }

    /// Encodes a segment's heat for the disk or for another replica.
    pub fn export(&self, segment: SegmentKey, time: Duration) -> Option<Vec<u8>> {
        Some(self.table.0.get(&segment)?.encode(ticks(time)))
    }

    /// Like [`export`](Self::export), but also includes the segment's read history, from which reads are predicted.
    pub(crate) fn export_with_history(
        &self,
        segment: SegmentKey,
        time: Duration,
    ) -> Option<Vec<u8>> {
        let records = self.export(segment, time)?;
        let Some(history) = self.predictor.encode(segment) else { return Some(records) };
        Some([&[FORMAT_WITH_HISTORY][..], &history, &records].concat())
    }

    /// Merges the result of [`export`](Self::export) or of one of its variants that include read history.
    pub fn import(
        &mut self,
        segment: SegmentKey,
        bytes: &[u8],
        time: Duration,
        placement: &dyn Placement,
    ) {
        if !self.table.0.contains_key(&segment) {
            return;
        }
        let bytes = self.import_pieces(segment, bytes);
        let Some(records) = self.table.0.get_mut(&segment) else { return };
        let bytes = match bytes {
            [FORMAT_WITH_HISTORY, rest @ ..] => self.predictor.merge(segment, rest).unwrap_or(&[]),
            _ => bytes,
        };
        records.merge(bytes, |chunk| placement.holds(ChunkId { segment, chunk }), ticks(time));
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

    /// A sample of the reused chunks, for [`fit`](super::fit).
    pub fn samples(&self) -> &[Features] {
        &self.found.samples
    }

    /// Whether the last survey found idle chunks that are not yet destaged.
    pub fn wants_destage(&self) -> bool {
        self.found.wants_destage
    }

    /// Chunks on each tier at the last survey.
    pub fn residents(&self) -> [u64; TIERS] {
        self.residents
    }

    /// Chunk accesses by the tier that served them.
    pub fn accesses(&self) -> [u64; TIERS] {
        self.accesses
    }

    /// Completed surveys.
    pub fn surveys(&self) -> u64 {
        self.surveys
    }

    /// Memory that grows with the stored data.
    pub fn memory_bytes(&self) -> usize {
        self.table.memory_bytes() + self.predictor.memory_bytes()
    }
}
