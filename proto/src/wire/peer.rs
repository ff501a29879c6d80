//! Replication messages, client requests and replies. See docs/internals/protocol.md for the rules.

use crate::{
    coded::CodedMap,
    entry::{Entry, Payload},
    geometry::Extent,
    ids::{CopyId, Epoch, OpId, Position, ReplicaId, SegmentId, Sequence, SessionId, Token},
    inherited::{BlockSet, InheritedMap},
    record::Route,
    rpc,
};

/// A message between two replicas of a segment.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Envelope<P> {
    /// The segment being replicated.
    pub segment: SegmentId,
    /// Sending replica.
    pub from: ReplicaId,
    /// Destination replica.
    pub to: ReplicaId,
    /// Epoch the sender is in.
    pub epoch: Epoch,
    /// Message body.
    pub message: PeerMessage<P>,
}

/// Body of an [`Envelope`].
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum PeerMessage<P> {
    /// A message from a current or former primary to another replica.
    Primary(FromPrimary<P>),
    /// A message from a replica to the primary.
    Answer(ToPrimary<P>),
}

/// A message from a primary to a member or learner.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum FromPrimary<P> {
    /// Appends an entry after `previous`.
    Append {
        /// Entry before this one in the primary's log.
        previous: Position,
        /// The entry to append.
        entry: Entry<P>,
        /// The primary's commit point.
        commit: Sequence,
        /// The transfer in progress, or [`CopyId::NONE`] if the receiver is complete.
        copy: CopyId,
    },
    /// Announces the primary's last entry and commit point. Sent when idle and after reconnecting.
    Commit {
        /// Last entry of the primary's log.
        last: Position,
        /// The primary's commit point.
        commit: Sequence,
        /// The transfer in progress, or [`CopyId::NONE`] if the receiver is complete.
        copy: CopyId,
    },
    /// A new primary requests the member's log position. The member replies once all older leases have ended.
    Query,
    /// A new primary requests missing entries from the member with the most advanced log.
    Fetch {
        /// First sequence wanted.
        from: Sequence,
    },
    /// Asks for a lease.
    LeaseAsk {
        /// Number of the request.
        number: u64,
    },
    /// A former primary returns all leases with request numbers up to `number`.
    LeaseReturn {
        /// Request number of the newest lease that is returned.
        number: u64,
    },
    /// Starts a transfer to a learner, which drops any chunks not in `live`.
    ///
    /// Entries after `at` arrive as `Append`, and the chunks in `follow` as `CopyChunk`. An entry that only
    /// affects chunks not yet read is sent as a no-op [`Change::Activate`](crate::entry::Change::Activate).
    /// Its effect is in this transfer's images, but not necessarily in those of another transfer.
    CopyBegin {
        /// Transfer id, carried by every message of the transfer.
        copy: CopyId,
        /// The primary's commit point.
        at: Position,
        /// Sequence up to which the learner reported having data.
        have: Sequence,
        /// Chunks that hold data at the primary.
        live: Vec<u32>,
        /// The live chunks that will be sent because they changed after `have`.
        follow: Vec<u32>,
    },
    /// Transfers one chunk to a learner.
    CopyChunk {
        /// Transfer id.
        copy: CopyId,
        /// Chunk within the segment.
        chunk: u32,
        /// Sequence of the last entry that modified the chunk.
        changed: Sequence,
        /// Commit point that the image reflects.
        at: Sequence,
        /// The chunk's data and checksums, or `None` for a hole. May contain [lost
        /// blocks](crate::entry::Payload::is_lost).
        image: Option<P>,
    },
    /// Ends a transfer: all chunks have been sent, and the learner is complete as of `at`.
    CopyEnd {
        /// Transfer id.
        copy: CopyId,
        /// Log position at which the transferred data is consistent.
        at: Position,
        /// Deduplication state, epoch history and coded map up to `at`.
        applied: Past,
    },
}

/// A message from a member or learner to the primary.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum ToPrimary<P> {
    /// Acknowledges `Append` or `Commit` with the end of the sender's contiguous log.
    Appended {
        /// Highest sequence held in memory.
        received: Sequence,
        /// Highest sequence persisted in the journal.
        durable: Sequence,
        /// Number of new chunks that entries after `received` may allocate.
        room: Room,
        /// During a transfer, the sequence at which the replica's data ended before the transfer began. While this is
        /// set, `received` does not imply that earlier data is present.
        filling: Option<Sequence>,
    },
    /// Rejects an `Append` or `Commit` because of a gap, or a conflicting entry at `previous`.
    Mismatch {
        /// Last entry the sender holds.
        last: Position,
        /// Commit point the sender knows.
        commit: Sequence,
        /// Transfer id of the rejected message or, after reconnecting, of the last transfer started.
        copy: CopyId,
    },
    /// Replies to `Query` with the sender's log position.
    Answer {
        /// Last entry held durably.
        last: Position,
        /// Commit point known.
        commit: Sequence,
    },
    /// Replies to `Fetch` with one log entry.
    Tail {
        /// The fetched entry.
        entry: Entry<P>,
        /// Last entry of the sender's log.
        last: Position,
    },
    /// Rejects a message from an older epoch. The envelope carries the newer epoch.
    Stale,
    /// The addressed replica is lost or never existed on this server.
    Lost {
        /// Only some data is lost, and the replica can catch up from the remainder.
        partly: bool,
    },
    /// Grants the lease requested by `LeaseAsk`.
    LeaseGrant {
        /// Number of the request.
        number: u64,
    },
    /// A learner requests a transfer of the chunks that changed after `have`.
    CopyAsk {
        /// Sequence up to which the learner has data.
        have: Sequence,
        /// Inclusive ranges of chunks that the learner needs even if they are unchanged.
        lacks: Vec<(u32, u32)>,
        /// Transfer id of the rejected message or, after reconnecting, of the last transfer started.
        copy: CopyId,
        /// Set if the transfer is in progress and only the log entries after this position need resending.
        behind: Option<Position>,
    },
    /// Acknowledges that a transferred chunk is durable.
    CopyTaken {
        /// Transfer id.
        copy: CopyId,
        /// Chunk within the segment.
        chunk: u32,
    },
    /// Acknowledges that the end of the transfer is durable.
    CopyEnded {
        /// Transfer id.
        copy: CopyId,
        /// The position from the acknowledged `CopyEnd`.
        at: Position,
    },
}

/// Number of new chunks that in-flight entries may allocate on a replica. This credit keeps a primary from
/// overrunning a server that is low on space.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Room(pub u32);

impl Room {
    /// No new chunks: the server is low on space.
    pub const NONE: Self = Self(0);
    /// No limit.
    pub const ANY: Self = Self(u32::MAX);
    /// One new chunk, and only for a request marked with [`USES_RESERVE`].
    pub const RESERVE: Self = Self(u32::MAX - 1);

    /// Whether ordinary writes to new chunks are refused.
    #[must_use]
    pub fn is_low(self) -> bool {
        matches!(self, Self::NONE | Self::RESERVE)
    }
}

/// The bit of a client's request number that lets a write use the metadata reserve.
pub const USES_RESERVE: u64 = 1 << 31;

/// The id of an unsolicited reply. The server sends this notice while a saturated link prevents it from reading the
/// client's connection.
pub const HELD_NOTICE: u64 = u64::MAX;

impl<P> ToPrimary<P> {
    /// A keepalive, encoded as a grant of lease 0. Lease requests are numbered from 1, so every version ignores the grant.
    pub const KEEPALIVE: Self = Self::LeaseGrant { number: 0 };
}

impl<P> PeerMessage<P> {
    /// Returns whether the primary sends this message as part of a transfer to a learner.
    pub fn fills_a_copy(&self) -> bool {
        let Self::Primary(message) = self else { return false };
        match message {
            FromPrimary::Append { copy, .. } | FromPrimary::Commit { copy, .. } => {
                *copy != CopyId::NONE
            }
            FromPrimary::CopyBegin { .. }
            | FromPrimary::CopyChunk { .. }
            | FromPrimary::CopyEnd { .. } => true,
            FromPrimary::Query
            | FromPrimary::Fetch { .. }
            | FromPrimary::LeaseAsk { .. }
            | FromPrimary::LeaseReturn { .. } => false,
        }
    }
}

impl<P> From<FromPrimary<P>> for PeerMessage<P> {
    fn from(message: FromPrimary<P>) -> Self {
        Self::Primary(message)
    }
}

impl<P> From<ToPrimary<P>> for PeerMessage<P> {
    fn from(message: ToPrimary<P>) -> Self {
        Self::Answer(message)
    }
}

/// A message for repairing corrupt blocks from another replica. The requester validates the reply against its
/// own checksums, so it may ask any replica at any time.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RepairMessage {
    /// The segment being repaired.
    pub segment: SegmentId,
    /// Sending replica.
    pub from: ReplicaId,
    /// Destination replica.
    pub to: ReplicaId,
    /// Block-aligned range within one chunk.
    pub extent: Extent,
    /// Message body.
    pub message: RepairBody,
}

impl RepairMessage {
    /// Replaces the message body, keeping the addressing and extent.
    #[must_use]
    pub fn with(self, message: RepairBody) -> Self {
        Self { message, ..self }
    }
}

/// Body of a [`RepairMessage`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RepairBody {
    /// Requests the contents of the extent.
    Ask,
    /// Returns the requested blocks.
    Blocks {
        /// The bytes, with the checksum of each block.
        image: Payload,
        /// Sequence of the chunk's last change, if the entire chunk reflects exactly that change.
        changed: Option<Sequence>,
    },
    /// The chunk is unallocated as of `upto`: it reads as zeroes and has no last-change sequence.
    Hole {
        /// Commit point of the responding replica.
        upto: Sequence,
    },
    /// The responding replica cannot read the extent.
    Nothing,
}

/// State that is derived from the committed log and kept after the entries are destaged.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Past {
    /// Operations applied, by session.
    pub sessions: Vec<AppliedSession>,
    /// The first entry of each epoch that appended any, oldest first; the oldest may be forgotten.
    pub epochs: Vec<Position>,
    /// The erasure-coded chunks.
    pub coded: CodedMap,
    /// The blocks that a clone inherits.
    pub inherited: InheritedMap,
}

/// The applied operations of one session, as of some sequence.
#[derive(
    Clone,
    Debug,
    Default,
    PartialEq,
    Eq,
    Hash,
    PartialOrd,
    Ord,
    serde::Serialize,
    serde::Deserialize,
)]
pub struct AppliedSession {
    /// The client session.
    pub session: SessionId,
    /// Fencing token of the session's last operation.
    pub token: Token,
    /// Lowest operation number that is still tracked.
    pub lowest_open: u64,
    /// Applied operation numbers and their log positions.
    pub applied: Vec<(u64, Position)>,
}

/// A request of a client to a segment's primary.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Request<P> {
    /// Target segment.
    pub segment: SegmentId,
    /// Epoch of the client's cached route.
    pub epoch: Epoch,
    /// Token of the client's attachment.
    pub token: Token,
    /// Operation id for deduplicating retries. The ids of reads and flushes are not recorded.
    pub op: OpId,
    /// The session's lowest outstanding operation number.
    pub lowest_open: u64,
    /// The operation to perform.
    pub action: Action<P>,
}

/// An operation that a client can request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action<P> {
    /// Reads an extent.
    Read {
        /// Range to read.
        extent: Extent,
    },
    /// Writes an extent.
    Write {
        /// Range to write.
        extent: Extent,
        /// Data to write.
        data: P,
    },
    /// Zeroes an extent and frees the chunks that it fully covers.
    Zero {
        /// Range to zero.
        extent: Extent,
        /// Whether the client requested a discard.
        discard: bool,
    },
    /// Replace one block if it has the expected checksum and bytes.
    Compare {
        /// The block to compare and write.
        extent: Extent,
        /// Expected current contents.
        expect: P,
        /// New contents.
        data: P,
    },
    /// Waits until `acked` is committed. Fails with [`Refusal::Lost`] if that entry is no longer in the log.
    Flush {
        /// Highest (epoch, sequence) acknowledged to this client.
        acked: Position,
    },
    /// Reports which chunks are allocated.
    Extents {
        /// Range to query.
        extent: Extent,
    },
    /// Reads from a snapshot.
    ReadSnapshot {
        /// Snapshot id.
        snapshot: u64,
        /// Range to read, within one chunk.
        extent: Extent,
    },
    /// Reports which chunks a snapshot has allocated, or which may differ from another snapshot.
    MapSnapshot {
        /// Snapshot id, or [`LIVE`](crate::snapshot::LIVE).
        snapshot: u64,
        /// The snapshot to compare with, or [`UNPLACED`](crate::snapshot::UNPLACED).
        since: Option<u64>,
        /// Range to query.
        extent: Extent,
    },
    /// Gives a clone its own copy of those blocks of a chunk that it still inherits.
    CopyUp {
        /// The entire chunk or, if the parent has a hole there, any part of it. If the client has announced
        /// `block_maps`, an extent of whole blocks copies up only those blocks.
        extent: Extent,
        /// The contents in the parent snapshot.
        data: P,
    },
    /// Appends a [`Change::Copy`](crate::entry::Change::Copy). The reply is [`Reply::Differs`] if some replica might
    /// not have the source in its store. Only a primary sends this request, to its own replica. It never arrives over
    /// the network.
    Copy {
        /// A live chunk.
        from: u32,
        /// A chunk of the snapshot area.
        to: u32,
    },
    /// Asks a local primary where blocks lie on its disks, and for a lease on those locations. Only for servers that
    /// have announced [`FEATURE_LOCATE`](crate::header::FEATURE_LOCATE).
    Locate(Box<rpc::LocateRequest>),
    /// Asks how often each chunk of the segment has been visited. Only in a cluster that has reached
    /// [`RELEASE_0_5`](crate::feature_level::RELEASE_0_5), because an earlier server would close the connection.
    Visits,
}

/// Answer to a [`Request`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Reply {
    /// Written, zeroed, compared equal and written, or flushed. The position is the entry's, or the
    /// commit point for a flush.
    Done(Position),
    /// Bytes and checksums of a read.
    Data(Payload),
    /// The comparison failed, and nothing was written.
    Differs,
    /// Runs of `(length in bytes, allocated)` that cover the requested extent.
    Extents(Vec<(u32, bool)>),
    /// The clone inherits this chunk, and nothing was written. The client reads the parent snapshot or, to
    /// write, sends [`Action::CopyUp`] first.
    Inherited,
    /// The clone inherits a block that the request would compare, or change only in part, and nothing was written.
    /// The client copies up those blocks first. Only for clients that have announced `block_maps`.
    InheritedEdges,
    /// The data of a read, without the given blocks of its chunk. Those are inherited, and their bytes here are
    /// meaningless. Only for clients that have announced `block_maps`.
    PartlyInherited(Box<(BlockSet, Payload)>),
    /// The server rejected the request or failed to complete it.
    Refused(Refusal),
    /// The answer to [`Action::Locate`].
    Located(Box<rpc::LocateReply>),
    /// The answer to [`Action::Visits`]: each visited chunk, and its decayed visits in sixteenths.
    Visits(Vec<(u16, u16)>),
}

/// The reason a request failed. Except for `Lost` and `Failed`, this attempt was not applied. An earlier
/// attempt of the same operation may still have been.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    /// The client's route has the wrong epoch or primary. Carries the route known to the server.
    #[error("segment is at epoch {}, led by {}", .0.epoch, .0.primary)]
    WrongEpoch(Route),
    /// The server is not the segment's primary and has no route to offer.
    #[error("server does not lead this segment")]
    NotPrimary,
    /// A newer exclusive attachment exists.
    #[error("fenced: the volume was attached again with token {0}")]
    Fenced(Token),
    /// The operation's number is below the session's lowest open one.
    #[error("operation is older than the session's deduplication window")]
    Old,
    /// Too much is queued; try again after a pause.
    #[error("server is busy")]
    Busy,
    /// The payload does not match its checksums.
    #[error("payload does not match its checksum")]
    BadSum,
    /// Malformed or out of range.
    #[error("request is malformed or out of range")]
    Invalid,
    /// No space for the write.
    #[error("no space left on the server's devices")]
    NoSpace,
    /// Stored data does not match its checksum, and no intact replica was found.
    #[error("stored data does not match its checksum")]
    Corrupt,
    /// The log did not keep an acknowledged write (durability `flush` only).
    #[error("an acknowledged write was lost before it was flushed")]
    Lost,
    /// The device failed. The operation may still take effect.
    #[error("device failed")]
    Failed,
}

/// A peer message as it goes over the wire.
pub type Wire = Envelope<Payload>;
