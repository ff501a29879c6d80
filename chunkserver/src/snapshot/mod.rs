//! Snapshots and clones of one segment, as a pure state machine at its primary. See
//! docs/internals/snapshots.md.
//!
//! Before a chunk changes, the primary copies it to the replica's snapshot area and records the copy in the
//! version table, which lives in the same area. Both are ordinary writes in the segment's log, so replication,
//! recovery, catch-up, scrub and tier moves need no knowledge of snapshots.
//!
//! | module | responsibility |
//! | --- | --- |
//! | `table` | the version table and its encoding |
//! | `keeper` | loads and saves the table, follows the segment record, frees deleted versions |
//! | `gate` | decides when a client request may proceed, and preserves the chunks that it would change |
//! | `replace` | overwrites and clears whole chunks that a clone inherits, without copying them up |
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

mod gate;
mod keeper;
mod replace;
mod table;
#[cfg(test)]
mod tests;

use tidewater_proto::{
    entry::Payload,
    geometry::{CHUNK_BYTES, Extent},
    peer::Action,
    rpc,
};

pub(crate) use gate::{Probe, Verdict};
pub(crate) use keeper::Keeper;
pub(crate) use table::{TABLE_CHUNK, Table};

/// The committed state of the primary's replica.
pub(crate) trait Stored {
    /// Whether the chunk has data.
    fn holds(&self, chunk: u32) -> bool;
    /// All chunks that have data.
    fn chunks(&self) -> Vec<u32>;
    /// Whether every entry of the log is committed.
    fn is_current(&self) -> bool;
}

/// The purpose of a request that the keeper makes to its own replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Step {
    /// Reads the version table.
    Load,
    /// Writes one block of the table, or drops the table.
    Save,
    /// Waits for a save to commit, with durability `flush`.
    Flush,
    /// Frees unreferenced chunks of the snapshot area.
    Sweep,
    /// Reads a chunk that must be preserved.
    Read { chunk: u32 },
    /// Writes a chunk's old contents to the chunk `to` of the snapshot area.
    Preserve { chunk: u32, to: u32 },
    /// Writes a clone's inherited contents to the chunk itself.
    CopyUp { chunk: u32 },
    /// Writes a client's data over an inherited chunk.
    Overwrite { chunk: u32 },
    /// Writes the header that commits a client's zeroing of inherited chunks.
    Clear,
    /// Zeroes the cleared chunks that the clone had stored.
    Zero,
}

impl Step {
    /// Whether the step holds a chunk in memory, and so counts against the shard's budget.
    pub(crate) fn is_large(self) -> bool {
        matches!(self, Self::Load | Self::Read { .. } | Self::Preserve { .. } | Self::CopyUp { .. })
    }
}

/// The keeper's view of its shard during one call, and the effects that the call requests.
pub(crate) struct Context<'a> {
    pub(crate) stored: &'a dyn Stored,
    /// Number of [large](Step::is_large) steps that may still start.
    pub(crate) budget: usize,
    /// The store can take a client's write now.
    pub(crate) has_room: bool,
    /// The shard allows another segment to prepare a cut.
    pub(crate) may_prepare: bool,
    /// The feature level allows the table formats that replacing an inherited chunk needs.
    pub(crate) may_replace: bool,
    /// Requests to submit to the replica. Each reply goes to [`Keeper::done`].
    pub(crate) requests: Vec<(Step, Action<Payload>)>,
    pub(crate) report: Option<rpc::SnapshotReport>,
}

impl<'a> Context<'a> {
    pub(crate) fn new(stored: &'a dyn Stored, budget: usize) -> Self {
        Self {
            stored,
            budget,
            has_room: true,
            may_prepare: true,
            may_replace: true,
            requests: Vec::new(),
            report: None,
        }
    }

    fn submit(&mut self, step: Step, action: Action<Payload>) {
        self.budget = self.budget.saturating_sub(step.is_large().into());
        self.requests.push((step, action));
    }
}

/// The extent of `count` chunks.
fn chunks_extent(first: u32, count: u32) -> Extent {
    Extent::stored(u64::from(first) * CHUNK_BYTES, u64::from(count) * CHUNK_BYTES)
        .expect("the chunks are within a replica")
}
