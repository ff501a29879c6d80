//! The state of a shard's background work that heartbeats and metrics read.

use std::sync::{
    Mutex, PoisonError,
    atomic::{AtomicBool, AtomicU64},
};

use crate::budget::ScrubPass;

/// Written by the shard, and read by other threads.
#[derive(Debug, Default)]
pub struct BackgroundCounters {
    /// Whether deferrable work is waiting for a forecast trough.
    pub is_deferring: AtomicBool,
    /// Chunks that the last review found away from their replica's home device.
    pub stray_chunks: AtomicU64,
    scrub_pass: Mutex<ScrubPass>,
}

impl BackgroundCounters {
    /// The progress of the current scrub pass.
    pub fn scrub_pass(&self) -> ScrubPass {
        *self.scrub_pass.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(in crate::shard) fn set_scrub_pass(&self, pass: ScrubPass) {
        *self.scrub_pass.lock().unwrap_or_else(PoisonError::into_inner) = pass;
    }
}
