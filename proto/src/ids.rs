//! Identifiers and counters. Newtypes, so that a server cannot be passed for a segment.

use std::fmt;

use serde::{Deserialize, Serialize};

macro_rules! id {
    ($(#[$doc:meta])* $name:ident, $prefix:literal) => {
        $(#[$doc])*
        #[derive(
            Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
        )]
        #[serde(transparent)]
        pub struct $name(pub u64);

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, concat!($prefix, "{}"), self.0)
            }
        }
    };
}

id!(
    /// Identifies a meta node: a voter or learner of the Raft group.
    MetaId, "m"
);
id!(
    /// Identifies a chunkserver. Never reused.
    ServerId, "s"
);
id!(
    /// Identifies one run of a chunkserver process; chosen randomly at startup. Only one run may serve an
    /// epoch.
    RunId, "r"
);
id!(
    /// Identifies a volume. Never reused.
    VolumeId, "v"
);
id!(
    /// Identifies a replica of a segment on one chunkserver. Never reused.
    ReplicaId, "c"
);
id!(
    /// Identifies an erasure-coded base of a segment. Never reused.
    BaseId, "b"
);
id!(
    /// Number of a segment's replica-set configuration; only a committed Raft command raises it.
    Epoch, "e"
);
id!(
    /// Position of an entry in a segment's log; assigned by the primary, contiguous from 1.
    Sequence, "#"
);
id!(
    /// Fencing token. Increases with each exclusive attachment of a volume and accompanies every write.
    Token, "t"
);
id!(
    /// Identifies a client's attachment to a volume. Assigned through Raft, so unique in the cluster.
    SessionId, "o"
);
id!(
    /// Identifies a transfer from a primary to a learner. Unique within a segment; 0 means none.
    CopyId, "y"
);
id!(
    /// Index of the last Raft entry that changed something; watches resume from it.
    Revision, "@"
);

impl Sequence {
    /// The next position.
    #[must_use]
    pub fn next(self) -> Self {
        Self(self.0 + 1)
    }
}

impl CopyId {
    /// Marks a message that is not part of a transfer.
    pub const NONE: Self = Self(0);

    /// Returns the transfer id after `last` for a primary that has led since epoch `since`. The epoch sets
    /// the high bits, so that successive primaries use different ids.
    #[must_use]
    pub fn after(last: Self, since: Epoch) -> Self {
        Self((last.0 + 1).max(since.0 << 24))
    }
}

impl Epoch {
    /// The next configuration.
    #[must_use]
    pub fn next(self) -> Self {
        Self(self.0 + 1)
    }
}

/// One segment: a fixed-size piece of a volume's address space.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct SegmentId {
    /// The volume that contains the segment.
    pub volume: VolumeId,
    /// Offset in the volume, in segments.
    pub index: u32,
}

impl SegmentId {
    /// Which of a server's `shards` owns this segment. Clients and servers must agree on it.
    ///
    /// # Panics
    ///
    /// If `shards` is zero.
    pub fn shard(self, shards: usize) -> usize {
        let mixed = (self.volume.0 ^ u64::from(self.index).rotate_left(32))
            .wrapping_mul(0x9e37_79b9_7f4a_7c15);
        ((mixed >> 32) as usize) % shards
    }
}

impl fmt::Display for SegmentId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.volume, self.index)
    }
}

/// Identity of one client operation; a retry carries the same one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct OpId {
    /// Session that issued it.
    pub session: SessionId,
    /// Number within the session, from 1.
    pub number: u64,
}

impl OpId {
    /// Marks a request that a primary makes to itself. It is never retried, so its entry has no operation.
    pub const INTERNAL: Self = Self { session: SessionId(0), number: u64::MAX };
}

impl fmt::Display for OpId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.session, self.number)
    }
}

/// Identity of an entry: the epoch it was first given and its sequence. Ordered by epoch, then
/// sequence, which is how activation ranks tails.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct Position {
    /// Epoch in which the entry was first appended.
    pub epoch: Epoch,
    /// Index of the entry in the log.
    pub sequence: Sequence,
}

impl fmt::Display for Position {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}{}", self.epoch, self.sequence)
    }
}
