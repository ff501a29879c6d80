//! Turns a failed step into a pause, or into a refusal of the client requests that wait for it.
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

use std::{collections::BTreeMap, ops::Range, time::Duration};

use tidewater_proto::peer::{Refusal, Reply};

use crate::replica::Time;

/// Pause after a step that failed for a transient reason.
const RETRY: Duration = Duration::from_millis(20);

/// The recent failures of a segment's steps.
#[derive(Debug, Default)]
pub(super) struct Failures {
    /// No step starts before this time.
    paused_until: Option<Time>,
    /// Chunks whose copy has just failed permanently.
    chunks: BTreeMap<u32, Refusal>,
    /// Set if the table has just failed to be created.
    table: Option<Refusal>,
}

impl Failures {
    pub(super) fn is_paused(&self) -> bool {
        self.paused_until.is_some()
    }

    pub(super) fn pause(&mut self, now: Time) {
        self.pause_until(now.after(RETRY));
    }

    pub(super) fn pause_until(&mut self, until: Time) {
        self.paused_until = Some(until);
    }

    pub(super) fn expire_pause(&mut self, now: Time) {
        self.paused_until.take_if(|until| now >= *until);
    }

    /// Passes a permanent refusal on to the requests that wait for `chunk`, and pauses after any other.
    pub(super) fn fail_chunk(&mut self, now: Time, chunk: u32, reply: Reply) {
        if let Reply::Refused(refusal @ (Refusal::NoSpace | Refusal::Corrupt)) = reply {
            self.chunks.insert(chunk, refusal);
        } else {
            self.pause(now);
        }
    }

    pub(super) fn fail_table(&mut self, refusal: Refusal) {
        self.table = Some(refusal);
    }

    pub(super) fn of_chunks(&self, chunks: Range<u32>) -> Option<Refusal> {
        self.chunks.range(chunks).next().map(|(_, refusal)| refusal.clone())
    }

    pub(super) fn of_table(&self) -> Option<Refusal> {
        self.table.clone()
    }

    /// Forgets the refusals, because a later request may find space or a repaired block.
    pub(super) fn end_pass(&mut self) {
        self.chunks.clear();
        self.table = None;
    }
}
