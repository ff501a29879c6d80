#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! Results of applying a command.

use serde::{Deserialize, Serialize};
use tidewater_proto::{
    ids::{Epoch, ReplicaId, SegmentId, ServerId, SessionId, VolumeId},
    reason::Reason,
    units::counted,
};

pub(crate) type Outcome = Result<Applied, Rejected>;

/// The advice at the end of every error that refuses a process because its release is too old.
pub(crate) const UPGRADE_REMEDY: &str = "upgrade it to this release; a cluster older than 0.4.0 upgrades with all its processes stopped";

/// The result of an accepted command, with the id of the affected object where needed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Applied {
    /// The command changed the state.
    Done,
    /// The state already matched the request.
    Unchanged,
    Server(ServerId),
    Volume(VolumeId),
    Session(SessionId),
    /// The id of a new row, such as a migration.
    Id(u64),
}

/// The reason for rejecting a command. The state is unchanged.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Rejected {
    #[error("the cluster is not initialised")]
    NoCluster,
    #[error("the cluster is already initialised as {uuid}")]
    ClusterExists { uuid: String },
    #[error("the cluster is being restored and waits for its chunkservers")]
    Restoring,
    #[error(
        "the metadata of volume {name:?} was rebuilt, and no chunkserver has yet reported whether it is a clone"
    )]
    OriginUnknown { name: String },
    #[error("the replicas of {} are not yet reported", counted(.missing, "chunkserver"))]
    ServersAwaited { missing: usize },
    #[error("segments of {segment_bytes} bytes: must be a multiple of 1 MiB, at most 1 GiB")]
    BadSegmentBytes { segment_bytes: u64 },

    #[error("no server {server}")]
    UnknownServer { server: ServerId },
    #[error("data directory belongs to {owner}, not to {claimed}")]
    StoreMismatch { owner: ServerId, claimed: ServerId },
    #[error("{server} is not registered with this data directory; it may have been removed")]
    UnknownStore { server: ServerId },
    #[error("server has no shards or no data directory identity")]
    BadServer,
    #[error("{server} still holds {}", counted(.copies, "replica"))]
    ServerHoldsCopies { server: ServerId, copies: u32 },

    #[error("no volume {name:?}")]
    UnknownVolume { name: String },
    #[error("no volume {id}")]
    UnknownVolumeId { id: VolumeId },
    #[error("volume {name:?} exists")]
    VolumeExists { name: String },
    #[error("a name must have 1 to 255 bytes and no control characters")]
    BadName,
    #[error("size {size_bytes} bytes: must be a positive multiple of 4096, at most 64 TiB")]
    BadSize { size_bytes: u64 },
    #[error("volume has {size_bytes} bytes; it can only grow")]
    Shrink { size_bytes: u64 },
    #[error("{replicas} replicas: must be 1 to 5")]
    BadReplicas { replicas: u8 },
    #[error(
        "volume is attached in session {} by program {program:?}, instance {instance:?}, \
         host {host:?}",
        .session.0
    )]
    Attached { session: SessionId, program: String, instance: String, host: String },
    #[error("volume {id} is not in the trash")]
    NotInTrash { id: VolumeId },
    #[error("volume {id} was restored and deleted again")]
    OtherDeletion { id: VolumeId },
    #[error("limit reached: {limit} {what}")]
    LimitReached { what: Limit, limit: usize },
    #[error("quota exceeded for {scope}: {figures}")]
    QuotaExceeded { scope: String, figures: String },
    #[error("snapshot {name:?} exists")]
    SnapshotExists { name: String },
    #[error("no snapshot was taken, because a server of segment {segment} is out of space")]
    NoSpaceForSnapshot { segment: SegmentId },

    #[error("no program {name:?}")]
    UnknownProgram { name: String },
    #[error("program {name:?} has no instance {instance:?}")]
    UnknownInstance { name: String, instance: String },
    #[error("no session {}", .session.0)]
    UnknownSession { session: SessionId },
    #[error("the attachment of this request has ended")]
    RequestEnded,
    #[error("some primary has not acknowledged the token")]
    NotReady,

    #[error("no segment {segment}")]
    UnknownSegment { segment: SegmentId },
    #[error("segment {segment} is past the end of the volume, which has {segments}")]
    PastEnd { segment: SegmentId, segments: u32 },
    #[error("segment needs {wanted} distinct registered servers")]
    BadPlacement { wanted: u8 },
    #[error("segment is at {actual}, not {expected}")]
    StaleEpoch { expected: Epoch, actual: Epoch },
    #[error("{server} does not hold the primary")]
    NotPrimary { server: ServerId },
    #[error("set would shrink below {}", counted(.floor, "member"))]
    BelowFloor { floor: u8 },
    #[error("no other member is left")]
    LastMember,
    #[error("set has {} already", counted(.members, "member"))]
    SetFull { members: usize },
    #[error("replica {replica} has the wrong role for this change")]
    WrongRole { replica: ReplicaId },
    #[error("{server} already holds a replica of the segment")]
    ServerTaken { server: ServerId },

    /// A refusal that callers distinguish only by its kind and reason.
    #[error("{message}")]
    Other {
        kind: RefusalKind,
        #[serde(skip)]
        reason: Reason,
        message: String,
    },
}

/// Selects the gRPC status of [`Rejected::Other`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum RefusalKind {
    Invalid,
    NotFound,
    Conflict,
}

impl Rejected {
    pub(crate) fn invalid(message: impl Into<String>) -> Self {
        Self::Other { kind: RefusalKind::Invalid, reason: Reason::Other, message: message.into() }
    }

    pub(crate) fn not_found(message: impl Into<String>) -> Self {
        Self::Other { kind: RefusalKind::NotFound, reason: Reason::Other, message: message.into() }
    }

    pub(crate) fn conflict(message: impl Into<String>) -> Self {
        Self::Other { kind: RefusalKind::Conflict, reason: Reason::Other, message: message.into() }
    }

    /// Sets the reason code of an [`Other`](Self::Other) refusal.
    pub(crate) fn because(mut self, cause: Reason) -> Self {
        if let Self::Other { reason, .. } = &mut self {
            *reason = cause;
        }
        self
    }

    pub(crate) fn reason(&self) -> Reason {
        match self {
            Self::Attached { .. } => Reason::Attached,
            Self::LimitReached { .. } => Reason::LimitReached,
            Self::QuotaExceeded { .. } => Reason::QuotaExceeded,
            Self::Other { reason, .. } => *reason,
            _ => Reason::Other,
        }
    }
}

/// A resource with a fixed maximum count.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Limit {
    Servers,
    Volumes,
    Programs,
    Instances,
    Attachments,
    Learners,
    Segments,
    Quotas,
}

impl std::fmt::Display for Limit {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::Servers => "servers",
            Self::Volumes => "volumes",
            Self::Programs => "programs",
            Self::Instances => "instances of a program",
            Self::Attachments => "attachments of a volume",
            Self::Learners => "learners of a segment",
            Self::Segments => "segments of a volume",
            Self::Quotas => "quotas",
        })
    }
}
