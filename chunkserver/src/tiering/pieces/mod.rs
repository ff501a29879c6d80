//! Chooses the *pieces* on the fastest tier: clean copies of small parts of slow chunks. See ADR 0031.
//!
//! A read that misses fills its pieces, and a write drops them.
//!
//! | module | responsibility |
//! | --- | --- |
//! | `run` | the addresses of pieces |
//! | `cache` | the resident pieces, and their order of eviction |
//! | `admission` | whether new pieces replace the resident ones |
//! | `counts` | how often each piece has been read, whether resident or not |
//! | `neighbours` | which nearby pieces are worth reading with a miss |
//! | `guesses` | which distant pieces are read next |
//! | `share` | the division of the tier between pieces and chunks |
//! | `scope` | the slots and the chunks that promotions leave to pieces |

mod admission;
mod cache;
mod counts;
mod guesses;
mod neighbours;
mod run;
mod scope;
mod share;

use std::{
    collections::{BTreeSet, VecDeque},
    ops::RangeInclusive,
    time::Duration,
};

use super::{Access, ChunkId, Inventory, SegmentKey, Timing, prediction::Predictor};
use admission::Admission;
use cache::Cache;
use guesses::Guesses;
use neighbours::Neighbours;
pub use run::{CHUNK_PIECES, PIECE_BYTES, PieceId, Run};
pub(super) use scope::PieceScope;
use share::FlashShare;

/// The slots that a shard with default memory may fill with pieces.
pub const PIECE_SLOTS_DEFAULT: u64 = 3_276;
/// Loads that may wait for the disk. The oldest is dropped.
const LOADS_MAX: usize = 32;
/// Weight of the newest sample in the share of hurried reads, and in their length.
const SAMPLE_WEIGHT: f32 = 1.0 / 32.0;

/// Where a read gets its part of one chunk.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Source {
    /// The chunk's own device.
    Chunk,
    /// Resident pieces.
    Pieces,
    /// The slowest tier supplies this run, which then becomes pieces. Resident pieces have the rest of the part.
    Fill(Run),
}

/// The circumstances of a read of one chunk.
pub(super) struct Reader<'a> {
    pub(super) time: Duration,
    /// The time from the start of a load to its first hit.
    pub(super) delay: Duration,
    pub(super) bytes: u64,
    /// Whether the slowest tier would serve the read without pieces.
    pub(super) is_slow: bool,
    /// Whether the read continues a stream.
    pub(super) is_sequential: bool,
    pub(super) inventory: &'a Inventory,
}

/// Pieces to read in the disk's idle time.
#[derive(Debug, PartialEq, Eq)]
enum Load {
    Neighbours(Run),
    Guess(PieceId),
}

impl Load {
    fn chunk(&self) -> ChunkId {
        match self {
            Self::Neighbours(run) => run.first().chunk(),
            Self::Guess(id) => id.chunk(),
        }
    }
}

/// The pieces of one shard.
///
/// While chunks have the whole tier, the pieces are *inactive*: the store holds none, and the cache only simulates a
/// whole tier of them, to notice when the load changes.
#[derive(Debug)]
pub struct PieceCache {
    cache: Cache,
    admission: Admission,
    neighbours: Neighbours,
    guesses: Guesses,
    share: FlashShare,
    timing: Timing,
    /// The segments whose reads this server has served since it last heard from another primary.
    served: BTreeSet<SegmentKey>,
    /// The mean number of pieces in a read that misses. A guess names only the first.
    miss_length: f32,
    loads: VecDeque<Load>,
    /// The newest pieces that must not replace resident ones. They become transient only when the next new piece is read,
    /// because an earlier eviction could send their own read back to the disk.
    next_transient: Vec<PieceId>,
    /// Pieces that the store has yet to free.
    dropped: BTreeSet<PieceId>,
    /// The time of the latest read, if it wanted neighbours.
    cold_at: Option<Duration>,
    /// The share of such reads whose successor arrived before a load could have ended.
    hurried: f32,
    /// The wait of the latest read in misses, until it has been [compared](Self::compare).
    wait: Option<f32>,
}

impl PieceCache {
    pub(super) fn new(slots: u64, timing: Timing) -> Self {
        Self {
            cache: Cache::new(slots as usize * CHUNK_PIECES as usize),
            admission: Admission::default(),
            neighbours: Neighbours::default(),
            guesses: Guesses::new(timing.miss()),
            share: FlashShare::new(slots),
            timing,
            served: BTreeSet::new(),
            miss_length: 1.0,
            loads: VecDeque::new(),
            next_transient: Vec::new(),
            dropped: BTreeSet::new(),
            cold_at: None,
            hurried: 1.0,
            wait: None,
        }
    }

    fn is_active(&self) -> bool {
        self.share.pieces_lead()
    }

    pub(super) fn share_mut(&mut self) -> &mut FlashShare {
        &mut self.share
    }

    /// The slots that the store's pieces may occupy.
    pub(crate) fn room(&self) -> u64 {
        self.share.room()
    }

    /// Call this after the free space of the tiers has changed. `can_demote` applies to the fastest tier.
    pub(super) fn update_room(&mut self, inventory: &Inventory, can_demote: bool) {
        let fastest = inventory.tiers.fastest();
        let has_flash = !inventory.drain_only && fastest < inventory.tiers.slowest();
        let spare = if has_flash { inventory.tiers.spare(fastest) } else { 0 };
        self.share.set_room(spare, can_demote && inventory.is_flash_scarce(), self.cache.len());
        self.evict_excess();
    }

    /// Whether pieces serve a slow chunk's readers at least as well as its promotion to a tier of `capacity` slots would.
    fn suffice_for(&self, chunk: ChunkId, capacity: u64) -> bool {
        // Each cached piece needs an index entry in memory. If that index fills up before the flash
        // does, only whole chunks can use the remaining flash.
        let is_out_of_memory = self.share.slots_max() < capacity && self.cache.is_nearly_full();
        // A whole chunk takes the same space, but needs less memory and survives a restart.
        let is_complete = || Run::of_chunk(chunk).ids().all(|id| self.cache.is_read(id));
        self.is_active()
            && self.served.contains(&chunk.segment)
            && !is_out_of_memory
            && !is_complete()
    }

    pub(super) fn predictor(&self) -> &Predictor {
        &self.guesses.predictor
    }

    pub(super) fn predictor_mut(&mut self) -> &mut Predictor {
        &mut self.guesses.predictor
    }

    /// Records that another server serves the segment's reads. Only chunks can keep this replica warm.
    pub(super) fn follow(&mut self, segment: SegmentKey) {
        self.served.remove(&segment);
    }

    /// Records the part of a read in one chunk, and returns its source.
    pub(super) fn read(&mut self, access: &Access, chunk: ChunkId, reader: &Reader<'_>) -> Source {
        let Some(volume) = reader.inventory.volumes.get(&chunk.segment.0) else {
            return Source::Chunk;
        };
        if !volume.is_automatic() || !reader.inventory.is_flash_scarce() {
            return Source::Chunk;
        }
        let run = &Run::of_access(access, chunk);
        if let Some(cold_at) = self.cold_at.take_if(|at| *at < reader.time) {
            let is_hurried = reader.time < cold_at + reader.delay;
            self.hurried += SAMPLE_WEIGHT * (f32::from(is_hurried) - self.hurried);
        }
        self.served.insert(run.segment);
        self.neighbours.read(run);
        self.admission.read(run, self.cache.missing(run).is_some());
        self.wait = Some(0.0);
        if self.is_active() && !reader.is_slow {
            return Source::Chunk;
        }
        // A scan of whole chunks would replace every piece, and has no next read that a fill could serve.
        let is_scan = reader.is_sequential && run.pieces.len() == CHUNK_PIECES as usize;
        if is_scan && self.cache.missing(run).is_some() {
            self.wait = Some(1.0);
            return Source::Chunk;
        }
        let source = self.choose_source(run, reader);
        if self.is_active() && !volume.rule.no_prediction {
            self.guess_after(run, reader);
        }
        match &source {
            Source::Pieces => {}
            Source::Chunk => self.wait = Some(1.0),
            Source::Fill(fill) => {
                let time = |bytes| self.timing.speed.random(bytes) + self.timing.latency;
                let miss = time(reader.bytes).max(Duration::from_nanos(1));
                self.wait = Some(time(fill.extent().1).div_duration_f32(miss));
                self.insert(fill);
            }
        }
        self.record_use(run, &source);
        if self.is_active() { source } else { Source::Chunk }
    }

    /// Ranks the pieces of a read, and makes room for those that it fills.
    fn record_use(&mut self, run: &Run, source: &Source) {
        let new: Vec<_> = run.ids().filter(|&id| self.cache.is_unread(id)).collect();
        run.ids().for_each(|id| self.cache.read(id));
        let replaces_resident = matches!(source, Source::Fill(_)) && self.replace_oldest(run);
        if !new.is_empty() {
            let is_transient = self.admission.protects_residents() && !replaces_resident;
            let next = if is_transient { new } else { Vec::new() };
            for id in std::mem::replace(&mut self.next_transient, next) {
                self.cache.make_transient(id);
            }
        }
        self.evict_excess();
    }

    /// After a fill of a full cache, evicts the oldest retained piece if it is unread or on trial. Returns whether it does.
    fn replace_oldest(&mut self, run: &Run) -> bool {
        let residents = self.cache.len();
        let victim = self.cache.oldest_retained().filter(|_| residents > self.share.piece_room());
        let Some(victim) = victim else { return false };
        let is_replaced = self.cache.is_unread(victim)
            || self.admission.starts_trial(run.first(), victim, residents);
        if is_replaced {
            self.evict(victim);
        }
        is_replaced
    }

    /// Also queues the neighbours that the read does not fill itself.
    fn choose_source(&mut self, run: &Run, reader: &Reader<'_>) -> Source {
        // A reader that would overtake a load gets its neighbours with the miss, and waits for their transfer.
        let is_hurried = self.hurried > 0.5 || !self.is_active();
        let missing = self.cache.missing(run);
        let mut wanted = run.clone();
        if missing.is_some() || !is_hurried && run.ids().any(|id| self.cache.is_unread(id)) {
            self.cold_at = Some(reader.time);
            self.neighbours.begin_trial(run, &self.cache);
            let window = self.neighbours.window(run, &self.cache);
            let chunk = run.first().chunk();
            if is_hurried {
                wanted = Run::within(chunk, window);
            } else {
                // The pieces ahead go first, because the disk reaches them without a seek.
                let next = ChunkId { chunk: chunk.chunk.saturating_add(1), ..chunk };
                self.queue(Load::Neighbours(Run::within(chunk, run.pieces.end..window.end)));
                self.queue(Load::Neighbours(Run::within(next, run.pieces.end..window.end)));
                self.queue(Load::Neighbours(Run::within(chunk, window.start..run.pieces.start)));
            }
        }
        if run.ids().any(|id| self.cache.is_loading(id)) {
            return Source::Chunk;
        }
        let Some(missing) = missing else { return Source::Pieces };
        self.share.missed(missing.first());
        self.miss_length += SAMPLE_WEIGHT * (run.pieces.len() as f32 - self.miss_length);
        Source::Fill(self.cache.missing(&wanted).unwrap_or(missing))
    }

    fn guess_after(&mut self, run: &Run, reader: &Reader<'_>) {
        let cache = &self.cache;
        let missed = run.ids().find(|&id| !cache.contains(id) || cache.is_loading(id));
        let is_absent = |id| !cache.contains(id) && reader.inventory.stays_slow(id.chunk());
        for id in self.guesses.read(reader.time, run, missed, is_absent) {
            if self.cache.contains(id) {
                self.cache.refresh(id);
            } else if reader.inventory.stays_slow(id.chunk()) {
                self.queue(Load::Guess(id));
            }
        }
    }

    /// Compares the wait of the latest read with its wait in a tier of the most frequently read chunks.
    pub(super) fn compare(&mut self, lfu_wait: Option<f32>) {
        let Some((wait, lfu_wait)) = self.wait.take().zip(lfu_wait) else { return };
        if self.share.compare(lfu_wait - wait) {
            self.change_sides();
        }
    }

    /// Gives chunks the whole tier, until the simulated pieces lead again.
    pub(super) fn concede(&mut self) {
        if self.share.concede() {
            self.change_sides();
        }
    }

    fn change_sides(&mut self) {
        self.loads.clear();
        for id in self.cache.ids(..) {
            if self.is_active() {
                // The store does not have the simulated pieces.
                self.cache.remove(id);
            } else {
                self.guesses.dropped(id);
                self.dropped.insert(id);
                self.cache.loaded(id);
            }
        }
    }

    /// Drops the pieces that a write touches in one chunk. More space could have held a chunk that `is_slow`.
    pub(crate) fn write(&mut self, access: &Access, chunk: ChunkId, is_slow: bool) {
        Run::of_access(access, chunk).ids().for_each(|id| self.remove(id));
        if is_slow {
            self.share.chunk_wanted(chunk);
        }
    }

    pub(super) fn chunk_moved(&mut self, chunk: ChunkId, is_slow: bool) {
        if is_slow {
            self.share.chunk_wanted(chunk);
        } else if self.is_active() {
            for id in Run::of_chunk(chunk).ids() {
                self.remove(id);
                self.share.piece_placed(id);
            }
        }
    }

    pub(super) fn remove_segment(&mut self, segment: SegmentKey) {
        self.drop_segments(segment..=segment);
        self.served.remove(&segment);
        self.guesses.predictor.remove_segment(segment);
    }

    /// Drops the pieces of some segments, with their loads and their claim to space.
    pub(super) fn drop_segments(&mut self, segments: RangeInclusive<SegmentKey>) {
        let first = PieceId { segment: *segments.start(), piece: 0 };
        let last = PieceId { segment: *segments.end(), piece: u32::MAX };
        for id in self.cache.ids(first..=last) {
            self.remove(id);
        }
        self.share.forget_pieces(first..=last);
        self.loads.retain(|load| !segments.contains(&load.chunk().segment));
    }

    fn queue(&mut self, load: Load) {
        let is_empty = matches!(&load, Load::Neighbours(run) if run.pieces.is_empty());
        if is_empty || self.loads.contains(&load) {
            return;
        }
        if self.loads.len() == LOADS_MAX {
            self.loads.pop_front();
        }
        self.loads.push_back(load);
    }

    /// The chunk whose pieces are next in line to be prefetched.
    pub fn next_loaded_chunk(&self) -> Option<ChunkId> {
        self.loads.front().map(Load::chunk)
    }

    pub(super) fn next_load(&mut self, time: Duration, inventory: &Inventory) -> Option<Run> {
        while let Some(load) = self.loads.pop_front() {
            let wanted = match &load {
                Load::Neighbours(run) => run.clone(),
                Load::Guess(id) if self.cache.contains(*id) => continue,
                Load::Guess(id) => {
                    let end = id.piece + self.miss_length.round() as u32;
                    let run = Run { segment: id.segment, pieces: id.piece..end };
                    Run::within(id.chunk(), self.neighbours.window(&run, &self.cache))
                }
            };
            let missing = self.cache.missing(&wanted);
            let Some(run) = missing.filter(|run| inventory.stays_slow(run.first().chunk())) else {
                continue;
            };
            if let Load::Guess(id) = load {
                self.guesses.followed(id, time + self.timing.speed.random(run.extent().1));
            }
            self.insert(&run);
            self.evict_excess();
            return Some(run);
        }
        None
    }

    /// Records that a piece has been read from the slow device and can now serve reads. It must not have been dropped meanwhile.
    pub fn loaded(&mut self, id: PieceId) {
        self.cache.loaded(id);
    }

    /// Records that the store no longer has a piece, or has failed to fill it.
    pub(crate) fn lost(&mut self, id: PieceId) {
        // Inactive pieces are simulated, and the store cannot lose them.
        if self.is_active() {
            self.remove(id);
        }
    }

    /// The pieces that have been dropped since the last call. They may include pieces of the latest fill or load.
    pub fn take_dropped(&mut self) -> BTreeSet<PieceId> {
        std::mem::take(&mut self.dropped)
    }

    fn insert(&mut self, run: &Run) {
        for id in run.ids() {
            self.cache.insert(id);
            self.share.piece_placed(id);
            if self.is_active() {
                // An earlier part of the same request may have evicted the piece.
                self.dropped.remove(&id);
            } else {
                self.cache.loaded(id);
            }
        }
    }

    fn evict_excess(&mut self) {
        while let Some(victim) = self.cache.victim(self.share.piece_room()) {
            self.evict(victim);
        }
    }

    fn evict(&mut self, victim: PieceId) {
        self.remove(victim);
        self.share.piece_evicted(victim, self.admission.protects_residents());
    }

    fn remove(&mut self, id: PieceId) {
        if self.cache.remove(id) && self.is_active() {
            self.guesses.dropped(id);
            self.dropped.insert(id);
        }
    }
}
