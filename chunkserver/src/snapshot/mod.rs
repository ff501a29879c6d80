//! Snapshots and clones of one segment, as a pure state machine at its primary. See
//! docs/internals/snapshots.md.
//!
//! Before data changes, the primary copies it to the replica's snapshot area: a whole chunk as a *version*, which the
//! version table lists, and single blocks into *packs*, which the block index lists. Table and index live in the same
//! area. All of these are ordinary chunks that the segment's log writes, so replication, recovery, catch-up, scrub and
//! tier moves need no knowledge of snapshots.
//!
//! | module | responsibility |
//! | --- | --- |
//! | `segment` | owns the parts below, routes requests and replies to them, and orders their work |
//! | `gate` | decides when a client's change may proceed, and what must be preserved first |
//! | `view` | answers reads, maps and the usage |
//! | `cut` | lists a new snapshot, and holds writes |
//! | `copies` | preserves whole chunks |
//! | `blocks` | preserves and frees single blocks |
//! | `inherit` | installs a clone's inherited map, and copies up blocks |
//! | `whole_chunks` | ends the inheritance of whole chunks, in a clone's segment that has no inherited map |
//! | `report` | reports cuts and tables to the metadata cluster |
//! | `table_store` | loads and saves the version table |
//! | `allocator` | allocates and frees the snapshot area |
//! | `failures` | pauses or refuses after a failed step |
//! | `table`, `index` | the version table, the block index and their encodings |
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

mod allocator;
mod blocks;
mod copies;
mod cut;
mod failures;
mod gate;
mod index;
mod inherit;
mod report;
mod segment;
mod table;
mod table_store;
#[cfg(test)]
pub(crate) mod tests;
mod view;
mod whole_chunks;

use tidewater_proto::{
    entry::Payload,
    erasure::ChunkSet,
    geometry::{CHUNK_BLOCKS, Extent},
    inherited::InheritedMap,
    peer::Action,
    rpc,
};

use allocator::Allocator;
use blocks::BlockStep;
pub(crate) use blocks::IndexState;
use failures::Failures;
pub(crate) use gate::GateDecision;
pub(crate) use index::{INDEX_CHUNKS, Index, PACK_CHUNKS, RECORDS_MAX};
pub(crate) use segment::SegmentSnapshots;
pub(crate) use table::{TABLE_CHUNK, Table};
use table_store::TableStore;
pub(crate) use view::Probe;

/// Blocks per chunk.
const BLOCKS: u32 = CHUNK_BLOCKS as u32;

/// The state of the primary's replica.
pub(crate) trait Stored {
    /// Whether the chunk has data, or an uncommitted entry writes or copies to it.
    fn holds(&self, chunk: u32) -> bool;
    /// All chunks that have committed data.
    fn chunks(&self) -> Vec<u32>;
    /// Whether every entry of the log is committed.
    fn is_current(&self) -> bool;
    /// The inherited map as of the last entry of the log.
    fn inherited(&self) -> &InheritedMap;
    /// The inherited map as of the commit point.
    fn committed_inherited(&self) -> &InheritedMap;
    fn is_on_hard_disk(&self, chunk: u32) -> bool;
}

/// The state that all other parts need to change the snapshot area. [`SegmentSnapshots`] lends it for one call.
#[derive(Debug, Default)]
struct Area {
    store: TableStore,
    allocator: Allocator,
    failures: Failures,
}

/// The purpose of a request that the state machine makes to its own replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Step {
    /// Reads the version table.
    Load,
    /// Writes one block of the table, or drops the table.
    Save,
    /// Writes one block of the table, in a round that records only the results of [`Copy`](Self::Copy).
    Record,
    /// Waits for a save to commit, with durability `flush`.
    Flush,
    /// Frees unreferenced chunks of the snapshot area.
    Sweep,
    /// Reads a chunk that must be preserved for the snapshots up to `upto`.
    Read { chunk: u32, upto: u64 },
    /// Writes a chunk's old contents to the chunk `to` of the snapshot area.
    Preserve { chunk: u32, upto: u64, to: u32 },
    /// Does the work of `Read` and `Preserve` in one entry without payload.
    Copy { chunk: u32, upto: u64, to: u32 },
    /// Reads or writes this many blocks, as part of preserving or freeing individual blocks.
    Blocks(BlockStep, u32),
    /// Copies up consecutive blocks of a chunk, unless one of them is no longer inherited when it is sequenced.
    Fill { chunk: u32, blocks: u32 },
    /// Writes a clone's inherited contents to the chunk itself.
    CopyUp { chunk: u32 },
    /// Zeroes the chunks that a previous primary had begun to clear, but that still have data.
    Zero,
}

impl Step {
    /// The blocks that the step holds in memory, which count against the shard's budget.
    pub(crate) fn blocks(self) -> usize {
        match self {
            Self::Load | Self::Read { .. } | Self::Preserve { .. } | Self::CopyUp { .. } => {
                CHUNK_BLOCKS
            }
            Self::Blocks(_, blocks) | Self::Fill { blocks, .. } => blocks as usize,
            _ => 0,
        }
    }

    /// Whether the step's write counts as done once it is sequenced, before it commits. This is safe because the
    /// dependent writes come later in the log, and a failover keeps a prefix of the log.
    pub(crate) fn ends_when_sequenced(self) -> bool {
        match self {
            // The rewrite of a large index waits for each chunk, so that it does not flood the journal.
            Self::Blocks(BlockStep::Index, BLOCKS) => false,
            Self::Blocks(..) | Self::Fill { .. } | Self::Copy { .. } | Self::Record => true,
            _ => false,
        }
    }
}

/// The state machine's view of its shard during one call, and the effects that the call requests.
#[allow(clippy::struct_excessive_bools)] // independent conditions
pub(crate) struct Context<'a> {
    pub(crate) stored: &'a dyn Stored,
    /// The [blocks](Step::blocks) that further steps may hold. The last step to start may exceed it.
    pub(crate) budget: usize,
    /// The number of block index records that the shard allows this segment to load.
    pub(crate) granted_records: usize,
    /// The shard waits to evict the block index, so no further pack may be emptied.
    pub(crate) is_evicting: bool,
    /// The call may prune a slice of the block index.
    pub(crate) may_prune: bool,
    /// The number of table and index blocks that the call has decoded, pruned or encoded.
    pub(crate) work: usize,
    /// The store can take a client's write now.
    pub(crate) has_room: bool,
    /// The shard allows another segment to prepare a cut.
    pub(crate) may_prepare: bool,
    /// Chunks with which the replica must replace its inherited map, before the next call.
    pub(crate) inherit: Option<ChunkSet>,
    /// Requests to submit to the replica. Each reply goes to [`SegmentSnapshots::done`].
    pub(crate) requests: Vec<(Step, Action<Payload>)>,
    pub(crate) report: Option<rpc::SnapshotReport>,
}

impl<'a> Context<'a> {
    pub(crate) fn new(stored: &'a dyn Stored, budget: usize) -> Self {
        Self {
            stored,
            budget,
            granted_records: usize::MAX,
            is_evicting: false,
            may_prune: true,
            work: 0,
            has_room: true,
            may_prepare: true,
            inherit: None,
            requests: Vec::new(),
            report: None,
        }
    }

    fn submit(&mut self, step: Step, action: Action<Payload>) {
        self.budget = self.budget.saturating_sub(step.blocks());
        self.requests.push((step, action));
    }
}

/// The extent of `count` chunks.
fn chunks_extent(first: u32, count: u32) -> Extent {
    Extent::of_blocks(first * BLOCKS..(first + count) * BLOCKS)
}

fn is_zero(payload: &Payload) -> bool {
    payload.data.chunks(4096).all(|block| block.iter().fold(0, |any, byte| any | byte) == 0)
}
