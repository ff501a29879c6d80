//! Job and result types exchanged between a shard and its destager.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, atomic::AtomicBool},
};

use bytes::Bytes;
use tidewater_proto::{
    entry::{Entry, Payload},
    ids::{Epoch, Position, ReplicaId, Sequence, Token},
    peer::Past,
};

use super::{BlockRepair, Census, Checkpoint, ChunkCounts, Progress, RepairOutcome, Staged};
use crate::store::{
    catalog::{Batch, CatalogError},
    device::{DeviceError, Reclaim},
    overlay::Generation,
    read::row::CachedRow,
};

/// A replica's applied state at the start of a destage round.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Freeze {
    /// Replica id.
    pub replica: ReplicaId,
    /// Commit point; everything up to it has been applied.
    pub at: Position,
    /// Operations applied, as of `at`.
    pub applied: Past,
    /// Entries up to this sequence are committed and durable in the local journal. A learner may have applied
    /// later entries that are not, and a restart may find different entries in their place.
    pub committed: Sequence,
}

/// A request to complete a transfer.
#[derive(Clone, Debug)]
pub(crate) struct End {
    pub(crate) replica: ReplicaId,
    pub(crate) at: Position,
    pub(crate) applied: Past,
    /// Chunks to keep, or `None` to keep all.
    pub(crate) keep: Option<BTreeSet<u32>>,
    pub(crate) tag: u64,
}

/// A request to write a frozen overlay to slots.
#[derive(Debug)]
pub(crate) struct Round {
    pub(crate) frozen: Arc<Generation>,
    pub(crate) points: Vec<Freeze>,
    pub(crate) promises: BTreeMap<ReplicaId, (Epoch, Token)>,
    pub(crate) ends: Vec<End>,
    /// Replicas whose scattered blocks are written in place.
    pub(crate) primaries: BTreeSet<ReplicaId>,
    /// Maximum number of mixed slots that the free space allows.
    pub(crate) mixed_max: usize,
    /// Set by the shard once client writes are about to wait for this round.
    pub(crate) urgent: Arc<AtomicBool>,
}

/// Work for the destager, executed in order.
#[derive(Debug)]
pub(crate) enum Job {
    Round(Round),
    BeginCopy {
        replica: ReplicaId,
        have: Sequence,
        own: Generation,
        /// The replica's new checkpoint, if it advances.
        point: Option<Freeze>,
    },
    PutChunks(Vec<Put>),
    /// Replace the description of a fragment.
    Describe {
        replica: ReplicaId,
        row: Vec<u8>,
        tag: u64,
    },
    Repair {
        repair: BlockRepair,
        tag: u64,
    },
    Delete {
        replica: ReplicaId,
    },
    /// Empty one mixed slot while the shard is idle.
    Tidy,
    /// Write these blocks to their chunks' own slots.
    Defragment(Vec<Fragmented>),
    /// Complete tier moves.
    Switch(Vec<Staged>),
    /// Return free space to the host.
    Reclaim(Reclaim),
    /// Write the deferred catalog updates, and the rows of this batch.
    Write(Batch),
    /// Record in the catalog that recovery starts at batch `from`, the first of `pass`.
    Release {
        pass: u64,
        from: u64,
    },
    /// Report the replicas on devices that are out of service as `Lost`.
    Hold,
    /// Durably mark these held replicas as lacking their logs.
    Rewind(Vec<ReplicaId>),
    /// Store a held replica's log outside the journal.
    Evict(Eviction),
    /// Read the checkpoint of a held replica, whose devices have returned.
    Reload(ReplicaId),
    /// Durably mark these replicas, which were reported as `Lost`.
    Abandon(Vec<ReplicaId>),
    /// Retry the job that reported `Starved`. This job is not queued.
    Resume,
    /// Save the last known state of a lost replica.
    NoteLost {
        replica: ReplicaId,
        promised: (Epoch, Token),
        last: Position,
    },
}

/// The log of a held replica, which is to leave the journal.
#[derive(Debug)]
pub(crate) struct Eviction {
    pub(crate) replica: ReplicaId,
    /// All entries above the checkpoint.
    pub(crate) entries: Vec<Entry<Payload>>,
    pub(crate) commit: Sequence,
    /// A journal batch that follows all of the replica's records.
    pub(crate) since: u64,
}

/// Data that a client read fetched from mixed slots, to be rewritten to the chunk's own slot.
#[derive(Debug)]
pub(crate) struct Fragmented {
    pub(crate) replica: ReplicaId,
    pub(crate) chunk: u32,
    pub(crate) blocks: BTreeMap<u8, Bytes>,
}

/// A chunk from a peer.
#[derive(Debug)]
pub(crate) struct Put {
    pub(crate) replica: ReplicaId,
    pub(crate) chunk: u32,
    pub(crate) changed: Sequence,
    pub(crate) image: Option<Payload>,
    /// The checks of a parity piece.
    pub(crate) checks: Option<Bytes>,
    /// Write at background priority.
    pub(crate) aside: bool,
    pub(crate) tag: u64,
}

/// A chunk's state after a destager job.
#[derive(Clone, Debug)]
pub(crate) struct Changed {
    pub(crate) replica: ReplicaId,
    pub(crate) chunk: u32,
    /// Sequence of the chunk's last change.
    pub(crate) at: Sequence,
    /// `None` if the row was deleted.
    pub(crate) row: Option<Arc<CachedRow>>,
}

/// The result of a destager job.
#[derive(Debug)]
pub(crate) enum Report {
    Round {
        changed: Vec<Changed>,
        points: Vec<(ReplicaId, Position)>,
        promises: BTreeMap<ReplicaId, (Epoch, Token)>,
        ended: Vec<(ReplicaId, u64)>,
        mixed: Census,
    },
    /// Mixed slots were emptied. `tidied` is set if a `Tidy` job requested it.
    Emptied {
        changed: Vec<Changed>,
        mixed: Census,
        tidied: bool,
    },
    /// This many `reads` of `Defragment` jobs have been handled.
    Defragmented {
        reads: usize,
        changed: Vec<Changed>,
        mixed: Census,
    },
    CopyBegun {
        replica: ReplicaId,
        changed: Vec<Changed>,
        /// The replica's new checkpoint, if it changed.
        checkpoint: Option<Position>,
    },
    /// Replica, chunk and tag of each image that is now durable, and the new rows.
    ChunksPut(Vec<(ReplicaId, u32, u64)>, Vec<Changed>),
    /// A promotion has started or finished reading its chunk from the source device.
    Promoting {
        tag: u64,
        progress: Progress,
    },
    /// A mover has copied a chunk.
    Staged(Staged),
    /// A mover has abandoned a move.
    NotMoved {
        tag: u64,
    },
    /// Tier moves have ended. `outcomes` holds each tag and whether the chunk moved.
    Switched {
        outcomes: Vec<(u64, bool)>,
        changed: Vec<Changed>,
        mixed: Census,
    },
    Reclaimed,
    Repaired {
        tag: u64,
        outcome: RepairOutcome,
        changed: Vec<Changed>,
    },
    Deleted {
        replica: ReplicaId,
    },
    /// Passes of the journal below this one may be overwritten.
    Released(u64),
    /// These replicas have chunks on a device that is out of service. Later jobs skip them.
    Lost(Vec<(ReplicaId, ChunkCounts)>),
    /// The answer to `Evict`. If `is_stored`, recovery no longer needs the replica's records in the journal.
    Evicted {
        replica: ReplicaId,
        is_stored: bool,
    },
    /// The answer to `Reload`: the checkpoint of a held replica, or `None` if the replica must stay held.
    Reloaded(ReplicaId, Option<Box<Checkpoint>>),
    Written,
    /// The next job found no free slot, an unreadable device or a full file system. No job runs until `Resume`.
    Starved,
    Failed(Fault),
}

/// A storage failure that interrupts destaging or a read.
#[derive(Debug, thiserror::Error)]
pub enum Fault {
    /// A device operation failed.
    #[error(transparent)]
    Device(#[from] DeviceError),
    /// A catalog operation failed.
    #[error(transparent)]
    Catalog(#[from] CatalogError),
}
