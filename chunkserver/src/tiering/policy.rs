//! Passes a shard's requests and moves to the parts of the policy, and orders the moves that they propose.

use std::time::Duration;

use super::{
    Access, Benefit, Room, TIERS, Timing,
    chunks::{ChunkPolicy, Claim, Move},
    fallback::Fallback,
    heat::{AHEAD, EVACUATE, Heat, MOVING, ON_TRIAL, Ticks, ticks},
    inventory::Inventory,
    pieces::{PieceCache, PieceScope, Reader, Run, Source},
    plain::Sampled,
    prediction::Predictor,
    prefetcher::Prefetcher,
    shadow::Shadows,
    table::{ChunkId, FORMAT_WITH_HISTORY, FORMAT_WITH_PIECES, Placement, Role, SegmentKey},
    tiers::Tiers,
    volume::{Ranking, Rule, Volume},
    waits::Waits,
};

/// Candidates that one call of [`ShardTiering::choose_move`] may reject.
const ATTEMPTS: usize = 32;

/// The state that [`ChunkPolicy`] and [`Prefetcher`] borrow for one decision.
pub(super) struct Context<'a> {
    pub(super) inventory: &'a mut Inventory,
    pub(super) pieces: PieceScope<'a>,
    pub(super) shadows: &'a Shadows,
    pub(super) waits: &'a Waits,
    pub(super) ranking: Ranking,
    pub(super) time: Duration,
    pub(super) now: Ticks,
}

/// The tiering state of one shard.
#[derive(Debug)]
pub struct ShardTiering {
    /// The chunks, volumes and tiers.
    pub inventory: Inventory,
    /// Decides about whole chunks.
    pub chunks: ChunkPolicy,
    /// Decides about pieces. `None` if the fastest tier holds only whole chunks, because no tier is slow.
    pub pieces: Option<Box<PieceCache>>,
    /// Decides which chunks are promoted before they are read.
    pub prefetcher: Prefetcher,
    fallback: Fallback,
    shadows: Shadows,
    waits: Waits,
    /// Whether a volume is being warmed for expected reads.
    is_warming: bool,
    accesses: [u64; TIERS],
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
            inventory: Inventory::default(),
            chunks: ChunkPolicy::default(),
            pieces: None,
            prefetcher: Prefetcher::default(),
            fallback: Fallback::default(),
            shadows: Shadows::default(),
            waits: Waits::new(delay),
            is_warming: false,
            accesses: [0; TIERS],
        }
    }

    fn parts(&mut self, time: Duration) -> (Context<'_>, &mut ChunkPolicy, &mut Prefetcher) {
        // The simulated LRU and LFU tiers ignore guesses, so also rank by recency while guesses are frequent. Ranked by
        // frequency, each guess would evict the chunk that its reader has just reached.
        let by_recency = self.shadows.recency_leads || self.prefetcher.predictor().leads();
        let plain = self.fallback.followed().filter(|_| self.may_fall_back());
        let cx = Context {
            pieces: PieceScope::new(self.pieces.as_deref(), &self.inventory),
            inventory: &mut self.inventory,
            shadows: &self.shadows,
            waits: &self.waits,
            ranking: Ranking { plain, by_recency, delay_seconds: self.waits.delay.as_secs_f32() },
            time,
            now: ticks(time),
        };
        (cx, &mut self.chunks, &mut self.prefetcher)
    }

    /// Lets pieces use up to `slots` chunk slots of the fastest tier, which also bounds their memory. This also enables the
    /// fallback to plain policies.
    ///
    /// The caller must then record requests with [`access_routed`](Self::access_routed), count the slots of pieces as spare in
    /// [`set_rooms`](Self::set_rooms), and free the [dropped](PieceCache::take_dropped) pieces after each request, move and load.
    pub fn enable_pieces(&mut self, slots: u64) {
        self.pieces = Some(Box::new(PieceCache::new(slots, self.waits.timing)));
    }

    /// Forgets a segment, and its volume if it was the last one.
    pub fn remove_segment(&mut self, segment: SegmentKey) {
        let Inventory { table, volumes, .. } = &mut self.inventory;
        table.0.remove(&segment);
        self.prefetcher.predictor_mut().remove_segment(segment);
        if let Some(pieces) = &mut self.pieces {
            pieces.remove_segment(segment);
        }
        if table.0.range((segment.0, 0)..=(segment.0, u32::MAX)).next().is_none() {
            volumes.remove(&segment.0);
            self.prefetcher.predictor_mut().remove_volume(segment.0);
            if let Some(pieces) = &mut self.pieces {
                pieces.predictor_mut().remove_volume(segment.0);
            }
        }
    }

    /// Replaces the rule of every volume.
    pub fn set_rules(&mut self, rule: impl Fn(u64) -> Rule) {
        for (&id, volume) in &mut self.inventory.volumes {
            volume.set_rule(rule(id));
            if let Some(pieces) = self.pieces.as_mut().filter(|_| !volume.is_automatic()) {
                pieces.drop_segments((id, 0)..=(id, u32::MAX));
            }
        }
        self.is_warming = self.inventory.volumes.values().any(|volume| volume.rule.prewarm);
    }

    /// Sets the timing of the slowest tier, which determines the cost of a move and the time saved by a correct guess.
    pub fn set_timing(&mut self, timing: Timing) {
        self.waits.timing = timing;
        self.prefetcher.predictor_mut().miss_cost = timing.miss();
    }

    /// Updates the space of each tier. A tier without a usable device is `None`.
    pub fn set_rooms(&mut self, rooms: [Option<Room>; TIERS]) {
        self.inventory.tiers = Tiers(rooms);
        for tier in 0..TIERS {
            let is_stuck = !self.chunks.can_demote(&self.inventory, tier);
            if let Some(room) = &mut self.inventory.tiers.0[tier] {
                room.is_exhausted = room.spare == 0 && is_stuck;
            }
        }
        if let Some(pieces) = &mut self.pieces {
            let can_demote =
                self.chunks.can_demote(&self.inventory, self.inventory.tiers.fastest());
            pieces.update_room(&self.inventory, can_demote);
        }
    }

    /// Records a client request.
    pub fn access(&mut self, time: Duration, access: &Access, placement: &dyn Placement) {
        self.access_routed(time, access, placement, |_, _| ());
    }

    /// Like [`access`](Self::access), and passes the source of each destaged chunk to `routed`.
    pub fn access_routed(
        &mut self,
        time: Duration,
        access: &Access,
        placement: &dyn Placement,
        mut routed: impl FnMut(ChunkId, Source),
    ) {
        let now = ticks(time);
        let fastest = self.inventory.tiers.fastest();
        let is_tiered = fastest < self.inventory.tiers.slowest();
        let (cx, _, prefetcher) = self.parts(time);
        let seen = prefetcher.observe(&cx, access);
        self.fallback.begin_request(time, self.waits.answered());
        for id in access.chunks() {
            let Some(records) = self.inventory.table.0.get_mut(&id.segment) else { return };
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
            records.0[at].record(now, access.is_read, seen.is_sequential);
            let mut heat = records.0[at];
            if access.is_read && heat.is(ON_TRIAL) {
                heat.set(ON_TRIAL, self.chunks.end_trials(&mut self.inventory, id, time));
            }
            let Some(tier) = heat.tier() else { continue };
            let mut source = Source::Chunk;
            if is_tiered {
                let answered = self.waits.answered().max(time);
                if access.is_read {
                    source = self.read(time, access, id, heat, seen.is_sequential, placement);
                } else {
                    self.write(time, access, id, heat);
                }
                let read = access.is_read.then(|| access.part(id.chunk));
                self.fall_back(
                    Sampled { id, heat, read },
                    self.waits.answered().saturating_sub(answered),
                );
            }
            self.accesses[if source == Source::Pieces { fastest } else { tier }] += 1;
            routed(id, source);
        }
        if is_tiered {
            let (mut cx, chunks, _) = self.parts(time);
            if cx.ranking.plain.is_none() {
                Prefetcher::read_ahead(&mut cx, chunks, access.segment, seen);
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
        let tiers = self.inventory.tiers;
        let is_waiting = heat.tier() == Some(tiers.slowest()) && !placement.is_buffered(id);
        let joins_promotion = is_waiting && placement.is_being_promoted(id);
        let is_slow = is_waiting && !joins_promotion;
        let reader = Reader {
            time,
            delay: self.waits.delay,
            bytes: access.part(id.chunk).1,
            is_slow,
            is_sequential,
            inventory: &self.inventory,
        };
        let source =
            self.pieces.as_mut().map_or(Source::Chunk, |pieces| pieces.read(access, id, &reader));
        match &source {
            Source::Chunk if joins_promotion => self.time_joined_read(time, id),
            Source::Chunk => self.time_read(time, access.part(id.chunk), id, is_slow),
            Source::Fill(run) => self.time_read(time, run.extent(), id, is_slow),
            Source::Pieces => {}
        }
        let lfu_wait = self.shadows.access(
            id,
            heat.accesses(ticks(time)),
            time,
            self.waits.delay,
            tiers.fast_capacity(),
            self.waits.move_cost(),
        );
        if let Some(pieces) = &mut self.pieces {
            // The simulated tier has no read-ahead, whose hits are not the merit of pieces either.
            pieces.compare(lfu_wait.filter(|_| !(is_sequential && heat.is(AHEAD))));
        }
        let (mut cx, chunks, prefetcher) = self.parts(time);
        let volume = cx.inventory.volumes.get(&id.segment.0);
        if cx.ranking.plain.is_none()
            && source != Source::Pieces
            && !volume.is_some_and(|own| cx.pieces.includes(own, id, heat))
        {
            if heat.tier() > Some(tiers.fastest()) && !heat.is(MOVING) {
                chunks.missed(&mut cx, id, heat);
            }
            prefetcher.guess_after(&mut cx, chunks, id, placement);
        }
        source
    }

    fn write(&mut self, time: Duration, access: &Access, id: ChunkId, heat: Heat) {
        if let Some(pieces) = &mut self.pieces {
            pieces.write(access, id, self.inventory.stays_slow(id));
        }
        let (mut cx, chunks, _) = self.parts(time);
        if cx.ranking.plain.is_none() {
            chunks.written(&mut cx, id, heat);
        }
    }

    /// Whether chunks and pieces compete for too little flash. A forecast peak takes precedence, because the plain policies
    /// would evict its working set.
    fn may_fall_back(&self) -> bool {
        self.pieces.is_some() && self.inventory.is_flash_scarce() && !self.is_warming
    }

    /// Compares the wait of an access with its wait under the plain policies, and applies the one that the shard follows.
    fn fall_back(&mut self, access: Sampled, waited: Duration) {
        if !self.may_fall_back() {
            return;
        }
        let Sampled { id, heat, read } = access;
        // The simulations know no rules, so they would always beat a pin or a quota.
        if self.inventory.volumes.get(&id.segment.0).is_some_and(Volume::is_automatic) {
            self.fallback.access(access, waited, self.waits.timing);
        }
        let Some(plain) = self.fallback.followed() else { return };
        if let Some(pieces) = &mut self.pieces {
            pieces.concede();
        }
        if plain.wants(heat, read.is_some(), heat.last) {
            self.chunks.enqueue(&mut self.inventory, id, Claim::Recency);
        }
    }

    /// Records a read in the timing model of the slowest tier. If a guessed promotion delayed the read, charges the delay
    /// to that guess.
    fn time_read(&mut self, time: Duration, (at, bytes): (u64, u64), id: ChunkId, is_slow: bool) {
        self.waits.read(time, id, is_slow || self.prefetcher.is_guessed(id));
        if is_slow {
            let (volume, delay) = self.waits.slow_read(time, at, bytes);
            self.prefetcher.predictor_mut().delayed(volume, delay);
        }
    }

    /// Like [`time_read`](Self::time_read), for a read that waits for its chunk's promotion and costs the device nothing.
    fn time_joined_read(&mut self, time: Duration, id: ChunkId) {
        self.waits.read(time, id, true);
        self.waits.joined_read(time);
        if self.prefetcher.is_guessed(id) {
            let wait = self.waits.take_guess_delay(time);
            self.prefetcher.predictor_mut().overtaken(id.segment.0, wait);
        }
    }

    /// Continues the survey. Call it every 25 ms.
    pub fn tick(&mut self, time: Duration, placement: &dyn Placement) {
        let (mut cx, chunks, _) = self.parts(time);
        if !chunks.survey(&mut cx, placement) {
            return;
        }
        let (usable, due) = self.chunks.usable_and_due(&self.inventory);
        self.fallback.set_slots(self.inventory.tiers.fast_capacity(), usable);
        if let Some(pieces) = &mut self.pieces {
            pieces.share_mut().set_usable(usable, due);
        }
    }

    /// Whether requests have triggered promotions.
    pub fn has_queued(&self) -> bool {
        self.chunks.has_queued() || self.prefetcher.has_guesses()
    }

    /// Returns the next move, and the eviction that must start with it. Guesses keep waiting unless `may_guess`. The
    /// caller must first refresh the free space of each tier.
    pub fn choose_move(&mut self, time: Duration, may_guess: bool) -> Option<(Move, Option<Move>)> {
        let is_warming = self.is_warming;
        let (mut cx, chunks, prefetcher) = self.parts(time);
        prefetcher.withdraw_offer();
        if !cx.inventory.drain_only
            && let Some(demotion) = chunks.next_demotion(&cx)
        {
            return Some((demotion, None));
        }
        for _ in 0..ATTEMPTS {
            let swap = if chunks.has_urgent() {
                chunks.next_urgent(&mut cx)
            } else if prefetcher.has_guesses() {
                // While guesses wait, start no promotion by class, because it would keep the device busy and delay them.
                may_guess.then(|| prefetcher.next_guess(&cx, chunks))?
            } else if chunks.has_rising() && (is_warming || !cx.waits.is_busy(time)) {
                // No reader has asked for these promotions, so they wait for a pause.
                chunks.next_rising(&cx)
            } else {
                return None;
            };
            if swap.is_some() {
                return swap;
            }
        }
        None
    }

    /// Starts the next load of pieces. Call it only while the slowest tier is idle.
    pub fn next_load(&mut self, time: Duration) -> Option<Run> {
        let run = self.pieces.as_mut()?.next_load(time, &self.inventory)?;
        self.waits.load(time, run.extent());
        Some(run)
    }

    /// Records that a move has started.
    pub fn started(&mut self, started: Move) {
        self.inventory.table.set(started.chunk, MOVING, true);
        self.count_move(started, 1);
        self.prefetcher.started(started);
    }

    /// Records that a started move copies its chunk. An eviction does not, if the slower tier has kept the chunk's data.
    pub fn copies(&mut self, time: Duration, started: Move) {
        if started.from.max(started.to) == self.inventory.tiers.slowest() {
            let is_guess = started.to < started.from && self.prefetcher.is_guessed(started.chunk);
            self.waits.copy(time, started.chunk, is_guess, started.to > started.from);
        }
    }

    /// Records the end of a move that ran for `took`.
    pub fn finished(&mut self, ended: Move, moved: bool, took: Duration) {
        let Some(heat) = self.inventory.table.get_mut(ended.chunk) else { return };
        heat.set(MOVING, false);
        if moved == (ended.to > ended.from) {
            self.prefetcher.predictor_mut().evicted(ended.chunk);
        }
        if !moved {
            return self.count_move(ended, -1);
        }
        heat.place(Some(ended.to));
        heat.set(EVACUATE, false);
        if ended.to < ended.from {
            self.waits.delay = (self.waits.delay * 7 + took) / 8;
        }
        if let Some(pieces) = &mut self.pieces {
            pieces.chunk_moved(ended.chunk, ended.to == self.inventory.tiers.slowest());
        }
        if ended.to == self.inventory.tiers.fastest() {
            self.chunks.list_victim(&self.inventory, ended.chunk, false);
        }
    }

    fn count_move(&mut self, counted: Move, sign: i64) {
        let fastest = self.inventory.tiers.fastest();
        if let Some(volume) = self.inventory.volumes.get_mut(&counted.chunk.segment.0) {
            volume.fast_chunks +=
                sign * (i64::from(counted.to == fastest) - i64::from(counted.from == fastest));
        }
    }

    /// Encodes a segment's heat, and the order of its reads, for the disk or for another replica.
    pub fn export(&self, segment: SegmentKey, time: Duration) -> Option<Vec<u8>> {
        let pieces = self.pieces.as_ref().and_then(|pieces| pieces.predictor().encode(segment));
        let chunks = self.prefetcher.predictor().encode(segment);
        let mut bytes = Vec::new();
        for (format, history) in [(FORMAT_WITH_PIECES, pieces), (FORMAT_WITH_HISTORY, chunks)] {
            if let Some(history) = history {
                bytes.push(format);
                bytes.extend(history);
            }
        }
        bytes.extend(self.inventory.table.0.get(&segment)?.encode(ticks(time)));
        Some(bytes)
    }

    /// Merges the result of [`export`](Self::export).
    pub fn import(
        &mut self,
        segment: SegmentKey,
        mut bytes: &[u8],
        time: Duration,
        placement: &dyn Placement,
    ) {
        let Some(records) = self.inventory.table.0.get_mut(&segment) else { return };
        if let Some(pieces) = &mut self.pieces {
            pieces.follow(segment);
        }
        if let [FORMAT_WITH_PIECES, rest @ ..] = bytes {
            // A server without pieces must still parse their read history, to find where the rest starts.
            let mut unused = Predictor::default();
            let predictor =
                self.pieces.as_deref_mut().map_or(&mut unused, PieceCache::predictor_mut);
            bytes = predictor.merge(segment, rest).unwrap_or(&[]);
        }
        if let [FORMAT_WITH_HISTORY, rest @ ..] = bytes {
            bytes = self.prefetcher.predictor_mut().merge(segment, rest).unwrap_or(&[]);
        }
        records.merge(bytes, |chunk| placement.holds(ChunkId { segment, chunk }), ticks(time));
    }

    /// Whether the segment has had a cold read, here or on another replica.
    pub(crate) fn has_history(&self, segment: SegmentKey) -> bool {
        self.prefetcher.predictor().has_history(segment)
            || self.pieces.as_ref().is_some_and(|pieces| pieces.predictor().has_history(segment))
    }

    /// What guesses have done for the volume.
    pub(crate) fn benefit(&self, volume: u64) -> Benefit {
        let chunks = self.prefetcher.predictor().benefit(volume);
        let Some(pieces) = &self.pieces else { return chunks };
        let pieces = pieces.predictor().benefit(volume);
        Benefit {
            promotions: chunks.promotions + pieces.promotions,
            early_reads: chunks.early_reads + pieces.early_reads,
            wasted: chunks.wasted + pieces.wasted,
            saved: chunks.saved + pieces.saved,
        }
    }

    /// Chunk accesses by the tier that served them.
    pub fn accesses(&self) -> [u64; TIERS] {
        self.accesses
    }

    /// Memory that grows with the stored data.
    pub fn memory_bytes(&self) -> usize {
        self.inventory.table.memory_bytes() + self.prefetcher.predictor().memory_bytes()
    }
}
