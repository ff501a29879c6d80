//! The simulated fast tier, which imposes the same delay and budget on every policy.

use std::time::Duration;

use super::{super::Budget, Setup};

pub(super) struct FastTier {
    /// For each chunk that has a slot, the time from which it serves hits.
    ready: Vec<Option<Duration>>,
    pub(super) free: usize,
    pub(super) moves: u64,
    budget: Budget,
    setup: Setup,
}

impl FastTier {
    pub(super) fn new(chunks: usize, capacity: usize, setup: Setup) -> Self {
        Self {
            ready: vec![None; chunks],
            free: capacity,
            moves: 0,
            budget: Budget::default(),
            setup,
        }
    }

    pub(super) fn has_slot(&self, chunk: usize) -> bool {
        self.ready[chunk].is_some()
    }

    pub(super) fn serves(&self, chunk: usize, now: Duration) -> bool {
        self.ready[chunk].is_some_and(|ready| ready <= now)
    }

    pub(super) fn allows_move(&mut self, now: Duration) -> bool {
        self.budget.allows(now, self.setup.bytes_per_second)
    }

    /// Starts a promotion, and returns the time at which it ends.
    pub(super) fn promote(&mut self, chunk: usize, now: Duration) -> Duration {
        self.place(chunk, now + self.setup.delay);
        self.charge();
        now + self.setup.delay
    }

    pub(super) fn place(&mut self, chunk: usize, ready: Duration) {
        assert!(self.free > 0 && !self.has_slot(chunk), "the policy overfilled the fast tier");
        self.free -= 1;
        self.ready[chunk] = Some(ready);
    }

    pub(super) fn evict(&mut self, chunk: usize) {
        assert!(self.ready[chunk].take().is_some(), "the policy evicted an absent chunk");
        self.free += 1;
        self.charge();
    }

    fn charge(&mut self) {
        self.budget.charge();
        self.moves += 1;
    }
}
