//! A design that servers do not implement: flash as a cache of clean 256 KiB pieces. See ADR 0021.

use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use tidewater_chunkserver::tiering::{ChunkId, Predictor, Streams, Terms};

use super::{CHUNK_BYTES, Contender, FastTier, Request, SEGMENT_CHUNKS, Served, Speed};

const PIECE_BYTES: u64 = 256 << 10;
const CHUNK_PIECES: u64 = CHUNK_BYTES / PIECE_BYTES;
const SEGMENT_PIECES: u64 = SEGMENT_CHUNKS * CHUNK_PIECES;
const GUESSES_MAX: usize = 32;

/// A read that misses fetches its whole pieces, guesses and read-ahead use the idle disk, a write drops its pieces, and the least
/// recently used piece is evicted. A [`ChunkId`] names a piece here.
#[derive(Default)]
pub(super) struct Pieces {
    capacity: usize,
    /// The last use of each piece, and the time from which it serves hits.
    residents: BTreeMap<ChunkId, (u64, Duration)>,
    by_use: BTreeMap<u64, ChunkId>,
    clock: u64,
    predictor: Predictor,
    streams: Streams,
    guesses: VecDeque<ChunkId>,
}

impl Pieces {
    pub(super) fn new(bytes: u64) -> Self {
        Self { capacity: (bytes / PIECE_BYTES) as usize, ..Self::default() }
    }

    fn remove(&mut self, id: ChunkId) -> Option<Duration> {
        let (used, ready) = self.residents.remove(&id)?;
        self.by_use.remove(&used);
        Some(ready)
    }

    /// Refreshes or fetches a piece, and returns the time from which it serves hits.
    fn load(&mut self, id: ChunkId, now: Duration, tier: &mut FastTier<'_>) -> Duration {
        let ready = self.remove(id).unwrap_or_else(|| {
            let at = ChunkId { chunk: 0, ..id }.position() + u64::from(id.chunk) * PIECE_BYTES;
            tier.copy(now, at, PIECE_BYTES)
        });
        if self.residents.len() >= self.capacity
            && let Some((_, victim)) = self.by_use.pop_first()
        {
            self.residents.remove(&victim);
            tier.wasted += u64::from(self.predictor.is_unread(victim));
            self.predictor.evicted(victim);
        }
        self.clock += 1;
        self.residents.insert(id, (self.clock, ready));
        self.by_use.insert(self.clock, id);
        ready
    }
}

impl Contender for Pieces {
    fn serve(&mut self, request: &Request, _: &[usize], tier: &mut FastTier<'_>) -> Served {
        let now = request.time();
        let end = request.offset + u64::from(request.bytes);
        let mut served = Served { fast: 0, parts: 0, done: now };
        for piece in request.offset / PIECE_BYTES..end.div_ceil(PIECE_BYTES) {
            let segment = (request.volume.into(), (piece / SEGMENT_PIECES) as u32);
            let id = ChunkId { segment, chunk: (piece % SEGMENT_PIECES) as u16 };
            served.parts += 1;
            if !request.is_read {
                self.remove(id);
                self.predictor.evicted(id);
                continue;
            }
            let is_miss = !self.residents.contains_key(&id);
            let ready = self.load(id, now, tier);
            served.fast += usize::from(ready <= now);
            served.done = served.done.max(ready);
            let is_slow = |id| !self.residents.contains_key(&id);
            for id in
                self.predictor.read(id, is_miss, SEGMENT_PIECES as usize, Terms::FREE, is_slow)
            {
                if self.residents.contains_key(&id) {
                    self.load(id, now, tier);
                } else if !self.guesses.contains(&id) {
                    self.guesses.push_back(id);
                }
            }
        }
        served
    }

    fn observe(&mut self, request: &Request, _: &[usize], _: &mut FastTier<'_>) {
        let delay = Speed::HDD.random(CHUNK_BYTES);
        let chunks = self.capacity as u64 / CHUNK_PIECES;
        for access in request.accesses() {
            let ahead = self.streams.observe(request.time(), &access, delay, chunks).ahead;
            let first = (ahead.start * CHUNK_PIECES).max(access.offset / PIECE_BYTES);
            let id = |piece| ChunkId { segment: access.segment, chunk: piece as u16 };
            self.guesses.extend((first..ahead.end * CHUNK_PIECES).map(id));
        }
        self.guesses.drain(..self.guesses.len().saturating_sub(GUESSES_MAX));
    }

    fn act(&mut self, now: Duration, tier: &mut FastTier<'_>) {
        while tier.arm.free_at <= now
            && let Some(id) = self.guesses.pop_front()
        {
            if !self.residents.contains_key(&id) {
                self.load(id, now, tier);
                self.predictor.promoted(id);
            }
        }
    }
}
