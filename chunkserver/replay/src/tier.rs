//! The simulated fast tier, which imposes the same disk, delay and budget on every policy, and counts its moves.

use std::{collections::VecDeque, time::Duration};

use super::{Arm, CHUNK_BYTES, ChunkId, Request, Setup, Speed, budget::Budget};

/// No move starts while this many wait for the disk, as in a shard with clients.
const QUEUED_MOVES_MAX: usize = 3;

/// The outcome of a request.
pub(super) struct Served {
    /// The number of chunks that the request touches, and how many of them are on the fast tier.
    pub(super) parts: usize,
    pub(super) fast: usize,
    pub(super) done: Duration,
}

#[derive(Clone, Copy, Default)]
struct Chunk {
    /// The time from which the chunk serves hits, if it has a slot.
    ready: Option<Duration>,
    /// Promoted, and not accessed since.
    is_unused: bool,
    /// The slow tier still has the chunk's contents.
    is_kept: bool,
}

pub(super) struct FastTier<'a> {
    ids: &'a [ChunkId],
    chunks: Vec<Chunk>,
    pub(super) free: usize,
    /// The slow tier.
    pub(super) arm: Arm,
    /// The times at which the disk ends the latest moves.
    queued: VecDeque<Duration>,
    /// Bytes that moves have read from or written to the slow tier.
    pub(super) moved: u64,
    /// Promotions whose chunk was evicted before any access.
    pub(super) wasted: u64,
    budget: Budget,
    setup: Setup,
    keeps_copies: bool,
}

impl<'a> FastTier<'a> {
    pub(super) fn new(
        ids: &'a [ChunkId],
        capacity: usize,
        setup: Setup,
        keeps_copies: bool,
    ) -> Self {
        Self {
            ids,
            chunks: vec![Chunk::default(); ids.len()],
            free: capacity,
            arm: Arm::default(),
            queued: VecDeque::new(),
            moved: 0,
            wasted: 0,
            budget: Budget::default(),
            setup,
            keeps_copies,
        }
    }

    pub(super) fn has_slot(&self, chunk: usize) -> bool {
        self.chunks[chunk].ready.is_some()
    }

    pub(super) fn serves(&self, chunk: usize, now: Duration) -> bool {
        self.chunks[chunk].ready.is_some_and(|ready| ready <= now)
    }

    /// Serves a request for these chunks. A read waits for those on the slow tier.
    pub(super) fn serve(&mut self, request: &Request, chunks: &[usize]) -> Served {
        let mut served = Served { parts: chunks.len(), fast: 0, done: request.time() };
        for (&chunk, part) in chunks.iter().zip(request.parts()) {
            self.serve_part(request, chunk, part, &mut served);
        }
        served
    }

    /// Serves the request's part in one chunk, and adds the outcome to `served`.
    pub(super) fn serve_part(
        &mut self,
        request: &Request,
        chunk: usize,
        (at, bytes): (u64, u64),
        served: &mut Served,
    ) {
        let now = request.time();
        self.chunks[chunk].is_unused = false;
        self.chunks[chunk].is_kept &= request.is_read;
        if self.serves(chunk, now) {
            served.fast += 1;
        } else if request.is_read {
            served.done = self.arm.serve(Speed::HDD, now, at, bytes);
        }
    }

    pub(super) fn allows_move(&mut self, now: Duration) -> bool {
        self.queued.retain(|&end| end > now);
        self.queued.len() < QUEUED_MOVES_MAX && self.budget.allows(now, self.setup.bytes_per_second)
    }

    /// The next time after `now` at which the disk ends a move or becomes idle.
    pub(super) fn next_event(&self, now: Duration) -> Option<Duration> {
        self.queued.iter().copied().chain([self.arm.free_at]).find(|&end| end > now)
    }

    /// Starts a promotion, and returns the time at which it ends.
    pub(super) fn promote(&mut self, chunk: usize, now: Duration) -> Duration {
        let ready = self.charge(chunk, now).max(now + self.setup.delay);
        self.place(chunk, ready);
        self.chunks[chunk].is_unused = true;
        self.chunks[chunk].is_kept = self.keeps_copies;
        ready
    }

    /// Starts a load of pieces, with the budget and the delay of a promotion. Returns the time at which it ends.
    pub(super) fn load(&mut self, now: Duration, at: u64, bytes: u64) -> Duration {
        self.budget.charge_bytes(bytes);
        let end = self.copy(now, at, bytes);
        self.queued.push_back(end);
        end.max(now + self.setup.delay)
    }

    pub(super) fn place(&mut self, chunk: usize, ready: Duration) {
        assert!(self.free > 0 && !self.has_slot(chunk), "the policy overfilled the fast tier");
        self.free -= 1;
        self.chunks[chunk].ready = Some(ready);
    }

    /// Returns whether the eviction writes to the slow tier.
    pub(super) fn evict(&mut self, chunk: usize, now: Duration) -> bool {
        let Chunk { ready, is_unused, is_kept } = std::mem::take(&mut self.chunks[chunk]);
        assert!(ready.is_some(), "the policy evicted an absent chunk");
        self.free += 1;
        self.wasted += u64::from(is_unused);
        if !is_kept {
            self.charge(chunk, now);
        }
        !is_kept
    }

    fn charge(&mut self, chunk: usize, now: Duration) -> Duration {
        self.budget.charge();
        let end = self.copy(now, self.ids[chunk].position(), CHUNK_BYTES);
        self.queued.push_back(end);
        end
    }

    /// Queues the slow tier's part of a move, and returns the time at which it ends.
    pub(super) fn copy(&mut self, now: Duration, at: u64, bytes: u64) -> Duration {
        self.moved += bytes;
        self.arm.serve(Speed::HDD, now, at, bytes)
    }
}
