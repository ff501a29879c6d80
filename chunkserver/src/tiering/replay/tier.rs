//! The simulated fast tier, which imposes the same delay and budget on every policy, and counts its moves.

use std::time::Duration;

use super::{super::Budget, Setup};

#[derive(Clone, Copy, Default)]
struct Chunk {
    /// The time from which the chunk serves hits, if it has a slot.
    ready: Option<Duration>,
    /// Promoted, and not accessed since.
    is_unused: bool,
    /// The slow tier still has the chunk's contents.
    is_kept: bool,
}

pub(super) struct FastTier {
    chunks: Vec<Chunk>,
    pub(super) free: usize,
    /// Chunks read from or written to the slow tier.
    pub(super) moves: u64,
    /// Promotions whose chunk was evicted before any access.
    pub(super) wasted: u64,
    budget: Budget,
    setup: Setup,
    keeps_copies: bool,
}

impl FastTier {
    pub(super) fn new(chunks: usize, capacity: usize, setup: Setup, keeps_copies: bool) -> Self {
        Self {
            chunks: vec![Chunk::default(); chunks],
            free: capacity,
            moves: 0,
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

    /// Records an access, and returns whether this tier serves it.
    pub(super) fn access(&mut self, chunk: usize, is_read: bool, now: Duration) -> bool {
        self.chunks[chunk].is_unused = false;
        self.chunks[chunk].is_kept &= is_read;
        self.serves(chunk, now)
    }

    pub(super) fn allows_move(&mut self, now: Duration) -> bool {
        self.budget.allows(now, self.setup.bytes_per_second)
    }

    /// Starts a promotion, and returns the time at which it ends.
    pub(super) fn promote(&mut self, chunk: usize, now: Duration) -> Duration {
        self.place(chunk, now + self.setup.delay);
        (self.chunks[chunk].is_unused, self.chunks[chunk].is_kept) = (true, self.keeps_copies);
        self.charge();
        now + self.setup.delay
    }

    pub(super) fn place(&mut self, chunk: usize, ready: Duration) {
        assert!(self.free > 0 && !self.has_slot(chunk), "the policy overfilled the fast tier");
        self.free -= 1;
        self.chunks[chunk].ready = Some(ready);
    }

    pub(super) fn evict(&mut self, chunk: usize) {
        let Chunk { ready, is_unused, is_kept } = std::mem::take(&mut self.chunks[chunk]);
        assert!(ready.is_some(), "the policy evicted an absent chunk");
        self.free += 1;
        self.wasted += u64::from(is_unused);
        if !is_kept {
            self.charge();
        }
    }

    fn charge(&mut self) {
        self.budget.charge();
        self.moves += 1;
    }
}
