//! Inputs and outputs of the replica state machine.

use tidewater_proto::{
    entry::Entry,
    erasure::ChunkSet,
    geometry::Extent,
    ids::{CopyId, Epoch, Position, ReplicaId, Sequence, Token},
    peer::{Envelope, Past, Reply, Request, Room},
    record::{SegmentRecord, SetChange},
};

use super::{CodingEffect, CodingEvent, Time};

/// Identifies an open client request. Assigned by the driver and never reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RequestId(pub u64);

/// A property of a request. It is stored in the request's id, and so passes through every queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Mark {
    /// The write may use the metadata reserve.
    UsesReserve = 61,
    /// The write copies up inherited blocks. It is answered with `Differs` unless all of them are still inherited.
    CopiesUp = 59,
    /// The reply to the read grants a lease on inherited blocks or on locations.
    GrantsLease = 58,
}

impl RequestId {
    /// Returns this id with the bit of `mark` set if `is_set` is true, and unchanged otherwise.
    pub(crate) fn marked(self, mark: Mark, is_set: bool) -> Self {
        Self(self.0 | u64::from(is_set) << mark as u32)
    }

    pub(crate) fn without(self, mark: Mark) -> Self {
        Self(self.0 & !(1 << mark as u32))
    }

    pub(crate) fn has(self, mark: Mark) -> bool {
        self.0 >> mark as u32 & 1 == 1
    }
}

/// A replica's checkpoint state, stored with its chunks when they are destaged.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FreezePoint {
    /// The commit point.
    pub at: Position,
    /// The state derived from the log entries up to `at`.
    pub applied: Past,
    /// Highest sequence up to which all entries are both committed and durable in the local journal.
    pub committed: Sequence,
}

/// An input to a replica. Any event may be delayed or duplicated.
#[derive(Clone, Debug, PartialEq, Eq)]
#[allow(clippy::large_enum_variant)] // boxing the record would change a released variant
pub enum Event<P> {
    /// The server's latest version of the segment's Raft record.
    Configure(SegmentRecord),
    /// A message from another replica.
    Message(Envelope<P>),
    /// The first `n` records requested by [`Effect::Persist`] are durable.
    Persisted(u64),
    /// A client request.
    Request {
        /// Identifies the request in its reply.
        id: RequestId,
        /// The operation, with its epoch and fencing token.
        request: Request<P>,
        /// Chunks that the request writes to and that are unallocated in the applied state.
        fresh: Vec<u32>,
    },
    /// The number of new chunks that the local server allows in flight to this replica.
    Room(Room),
    /// The comparison asked for with [`Effect::Compare`] is done.
    Compared {
        /// The compare-and-write request.
        id: RequestId,
        /// Whether the block matched the expected data.
        equal: bool,
    },
    /// A connection to the given replica's server was established. Earlier messages may have been lost.
    Connected(ReplicaId),
    /// The given replica's server refused a connection.
    Refused(ReplicaId),
    /// The periodic timer fired.
    Tick,
    /// The driver's event loop stalled, so peer messages may be waiting unread.
    StoodStill,
    /// The link to a peer is saturated, so requests and replies may be queued behind data.
    Saturated {
        /// The replica at the other end.
        peer: ReplicaId,
        /// When the link last made progress while the peer's shard was running.
        progress_at: Time,
    },
    /// All entries up to this position have been written to the chunks.
    Destaged(Position),
    /// Answer to [`Effect::AwaitTurn`].
    Turn {
        /// The learner that may be sent more data.
        learner: ReplicaId,
    },
    /// Answer to [`Effect::PlanCopy`]: live chunks and their last changes as of the commit point.
    CopyPlan {
        /// The learner receiving the transfer.
        learner: ReplicaId,
        /// Each allocated chunk, with the sequence of its last change.
        chunks: Vec<(u32, Sequence)>,
    },
    /// Answer to [`Effect::ReadChunk`].
    CopyRead {
        /// The learner receiving the transfer.
        learner: ReplicaId,
        /// Transfer id.
        copy: CopyId,
        /// Chunk within the segment.
        chunk: u32,
        /// Sequence of the chunk's last change when the read began.
        changed: Sequence,
        /// The chunk's data, or `None` for a hole.
        image: Option<P>,
    },
    /// Answer to [`Effect::ReadChunk`]: the read failed.
    CopyUnread {
        /// The learner receiving the transfer.
        learner: ReplicaId,
        /// Transfer id.
        copy: CopyId,
        /// Chunk within the segment.
        chunk: u32,
    },
    /// Answer to [`Effect::TakeChunk`]: the chunk is durable.
    ChunkTaken {
        /// Transfer id.
        copy: CopyId,
        /// Chunk within the segment.
        chunk: u32,
    },
    /// Answer to [`Effect::EndCopy`]: the end of the transfer is durable.
    CopyEnded(Position),
    /// A step in coding or thawing chunks.
    Coding(CodingEvent<P>),
    /// Makes an active primary replace the inherited map with these chunks.
    Inherit(Box<ChunkSet>),
}

/// A record that the driver must make durable, in request order.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Persist<P> {
    /// A log entry.
    Entry {
        /// The entry to append.
        entry: Entry<P>,
        /// The commit point when the entry was appended.
        commit: Sequence,
    },
    /// A promise to reject older epochs and fencing tokens.
    Promise {
        /// Lowest accepted epoch.
        epoch: Epoch,
        /// Lowest accepted fencing token.
        token: Token,
    },
}

/// An action for the driver to execute. Any effect other than `Persist` may be lost in a crash.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Effect<P> {
    /// Make a record durable. Answered by [`Event::Persisted`] with the cumulative record count.
    Persist(Persist<P>),
    /// Send a message to another replica.
    Send(Envelope<P>),
    /// Apply a committed entry to the store, in effect order.
    Apply(Entry<P>),
    /// Answer a client.
    Reply(RequestId, Reply),
    /// Answer a client's read from the current applied state.
    Read(RequestId, Extent),
    /// Answer a client's extent query from the current applied state.
    Extents(RequestId, Extent),
    /// Read or thaw coded chunks.
    Coding(CodingEffect),
    /// Compare a block of the applied state with `expect`. Answered by [`Event::Compared`].
    Compare {
        /// The compare-and-write request.
        id: RequestId,
        /// The block to compare.
        extent: Extent,
        /// The expected data.
        expect: P,
    },
    /// Propose a replica set change to the metadata cluster.
    Propose {
        /// The change applies only if the segment is still in this epoch.
        epoch: Epoch,
        /// The proposed change.
        change: SetChange,
        /// The reason recorded in the audit trail.
        reason: Reason,
    },
    /// Report to the metadata cluster that this epoch and token are active and durable.
    Active {
        /// The epoch being served.
        epoch: Epoch,
        /// The durable fencing token. All writes accepted with older tokens are committed.
        token: Token,
    },
    /// Ask the rate limiter for a turn to send about one chunk of catch-up data. Answered by [`Event::Turn`].
    AwaitTurn {
        /// The learner that is catching up.
        learner: ReplicaId,
    },
    /// List the allocated chunks synchronously. Answered by [`Event::CopyPlan`].
    PlanCopy {
        /// The learner receiving the transfer.
        learner: ReplicaId,
    },
    /// Start reading a chunk's current applied state immediately. Answered by [`Event::CopyRead`] or
    /// [`Event::CopyUnread`].
    ReadChunk {
        /// The learner receiving the transfer.
        learner: ReplicaId,
        /// Transfer id.
        copy: CopyId,
        /// Chunk within the segment.
        chunk: u32,
        /// Time of the first failed read of this chunk, if any.
        since: Option<Time>,
    },
    /// Start an incoming transfer: persist that this replica is complete only up to `have`, and drop the
    /// chunks that are not `live`.
    BeginCopy {
        /// Log replication resumes after this position.
        at: Position,
        /// This replica has the data up to this sequence.
        have: Sequence,
        /// Chunks allocated on the primary.
        live: Vec<u32>,
        /// The live chunks that will be sent. All others are already complete, so writes to them may be
        /// destaged.
        follow: Vec<u32>,
        /// The replica's checkpoint before the transfer, or `None` if an interrupted transfer already stored
        /// it.
        own: Option<FreezePoint>,
    },
    /// Store a chunk durably; answered by [`Event::ChunkTaken`].
    TakeChunk {
        /// Transfer id.
        copy: CopyId,
        /// Chunk within the segment.
        chunk: u32,
        /// Sequence of the chunk's last change.
        changed: Sequence,
        /// Commit point at which the image was read.
        at: Sequence,
        /// The chunk's data, or `None` for a hole.
        image: Option<P>,
    },
    /// Persist that the replica is complete as of `at`. Answered by [`Event::CopyEnded`].
    EndCopy {
        /// Last entry that the transfer covers.
        at: Position,
        /// The state derived from the log entries up to `at`.
        applied: Past,
    },
}

/// Why a primary proposes a replica set change.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Reason {
    /// The replica's server does not respond.
    Silent,
    /// The replica's server has no space for an in-flight entry.
    NoSpace,
    /// The replica is missing, or has lost entries that it acknowledged.
    CopyLost,
    /// The replica has lost part of its data.
    CopyDamaged,
    /// The learner has caught up.
    CaughtUp,
    /// The primary's device has returned to service, so the primary needs a new epoch.
    Resumed,
    /// A write waits for space on the replica's server, and the other members have ample room. The replica may be the
    /// primary's own.
    Full,
}

impl Reason {
    /// Returns the reason for a partial or total loss of a replica.
    pub fn of_loss(partly: bool) -> Self {
        if partly { Self::CopyDamaged } else { Self::CopyLost }
    }

    /// Returns the set change to propose for `replica`.
    pub fn change(self, replica: ReplicaId) -> SetChange {
        match self {
            Self::Silent | Self::NoSpace | Self::Full => SetChange::Remove { replica },
            Self::CopyLost => SetChange::Lost { replica },
            Self::CopyDamaged => SetChange::Damaged { replica },
            Self::CaughtUp => SetChange::Promote { replica },
            Self::Resumed => SetChange::Withdraw,
        }
    }

    /// The name recorded in the audit trail.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Silent => "silent",
            Self::NoSpace => "no-space",
            Self::CopyLost => "copy-lost",
            Self::CopyDamaged => "copy-damaged",
            Self::Resumed => "device-resumed",
            Self::CaughtUp => "caught-up",
            Self::Full => "full",
        }
    }
}
