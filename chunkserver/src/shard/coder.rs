//! The worker that hashes, compresses and erasure-codes chunks away from the shard's thread.

use std::collections::VecDeque;

use crate::store::executor::Worker;

/// A computation that owns its input.
type Job<R> = Box<dyn FnOnce() -> R + Send>;

/// Runs computations in order, and reports their results.
pub(super) struct Coder<R> {
    jobs: VecDeque<Job<R>>,
    is_background: bool,
}

impl<R> Coder<R> {
    pub(super) fn new(is_background: bool) -> Self {
        Self { jobs: VecDeque::new(), is_background }
    }
}

impl<R: Send + 'static> Worker for Coder<R> {
    type Job = Job<R>;
    type Report = R;

    fn is_background(&self) -> bool {
        self.is_background
    }

    fn take(&mut self, job: Job<R>) {
        self.jobs.push_back(job);
    }

    fn step(&mut self) -> Option<R> {
        self.jobs.pop_front().map(|job| job())
    }
}
