//! Request errors and their gRPC status codes and reason codes.

use tidewater_proto::{ids::ServerId, reason::Reason};
use tonic::{Code, Status, metadata::MetadataValue};

use crate::{
    schedule::roster::Unplaced,
    state::outcome::{Applied, RefusalKind, Rejected},
};

/// Metadata key set when a follower rejects a request without effect. Holds the leader's address, or is empty
/// if unknown.
pub(crate) const LEADER: &str = "tidewater-leader";

/// The result of a request, or of one of its steps.
pub(crate) type Reply<T> = Result<T, Failure>;

/// An error returned by a request handler.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Failure {
    #[error("this meta node is not the leader")]
    NotLeader { leader: Option<String> },
    #[error("no quorum within {limit_ms} ms; the request may still take effect")]
    NoQuorum { limit_ms: u64 },
    #[error(
        "no quorum: the leader cannot reach a majority of the meta nodes; `tidewater health` shows which are down"
    )]
    NoMajority,
    #[error(
        "this meta node is far behind the chunkserver, so the metadata has been restored from a backup since it last ran; \
         stop the old meta nodes, or restore the metadata again if they are the only ones; if a restore ran with a wrong \
         clock, delete revision.json in the chunkserver's directory, and restart it"
    )]
    Superseded,
    #[error("raft: {0}")]
    Raft(String),
    #[error("timed out after {limit_ms} ms waiting for {what}; the operation continues")]
    Waiting { what: &'static str, limit_ms: u64 },
    #[error(
        "timed out after {limit_ms} ms waiting for {place}, which has the only current replica of segment {index}; start \
         its chunkserver, or see `tidewater segment force` if it is lost for good"
    )]
    AwaitingOnlyReplica { place: String, index: u32, limit_ms: u64 },
    #[error("the cluster serves no requests until its upgrade to feature level 5: {cause}")]
    AwaitingRaise { cause: String },
    #[error("this meta node is shutting down")]
    Stopping,
    #[error(transparent)]
    Rejected(#[from] Rejected),
    #[error(transparent)]
    Unplaced(#[from] Unplaced),
    #[error("server belongs to cluster {claimed}, this is {actual}")]
    OtherCluster { claimed: String, actual: String },
    #[error(
        "meta node {id} is already a voter at another address; use `cluster set-addresses` if it has moved, or a new id for a new node"
    )]
    OtherAddress { id: u64 },
    #[error("cannot use {address} as new meta node {id}: {why}")]
    NoNewNode { id: u64, address: String, why: String },
    #[error("there is no meta node {id}")]
    NoMember { id: u64 },
    #[error("cannot remove the only voting meta node")]
    LastVoter,
    #[error("{field} is malformed: {reason}")]
    Invalid { field: &'static str, reason: &'static str },
    #[error("{0}")]
    Malformed(#[from] tidewater_proto::convert::Malformed),
    #[error("all other members of the segment are alive and it is active; force is not needed")]
    AllAlive,
    #[error(
        "removing node {id} would lose the quorum because node {silent} is not responding; remove node {silent} first"
    )]
    NoQuorumLeft { id: u64, silent: u64 },
    #[error(
        "the replica on {better} is alive and has all acknowledged writes; keep that replica instead"
    )]
    BetterReplica { better: ServerId },
    #[error(
        "the replica on {kept} did not activate and may be lost; keep a former member, or salvage this replica with \
         --damaged"
    )]
    KeptIsLost { kept: ServerId },
    #[error(
        "the attachment has ended, but not every primary has acknowledged that within {limit_ms} ms: until then its holder may \
         still write"
    )]
    NotFenced { limit_ms: u64 },
    #[error("the attachment ended before the request completed")]
    AttachmentEnded,
    #[error("internal error: unexpected command result {applied:?}")]
    Unexpected { applied: Applied },
}

impl Failure {
    pub(crate) fn reason(&self) -> Reason {
        match self {
            Self::Rejected(rejected) => rejected.reason(),
            Self::AwaitingRaise { .. } => Reason::AwaitingRaise,
            Self::NoNewNode { .. } => Reason::UnusableMetaNode,
            Self::NotFenced { .. } => Reason::NotFenced,
            _ => Reason::Other,
        }
    }

    fn code(&self) -> Code {
        match self {
            Self::NotLeader { .. }
            | Self::NoQuorum { .. }
            | Self::NoMajority
            | Self::Superseded
            | Self::Raft(_)
            | Self::AwaitingRaise { .. }
            | Self::Stopping => Code::Unavailable,
            // Clients retry on this code.
            Self::Waiting { .. }
            | Self::AwaitingOnlyReplica { .. }
            | Self::Unplaced(Unplaced::ServersDown(_)) => Code::DeadlineExceeded,
            Self::NoMember { .. } => Code::NotFound,
            Self::Unexpected { .. } => Code::Internal,
            Self::Rejected(rejected) => code_of(rejected),
            Self::Unplaced(Unplaced::NoRoom(_)) => Code::ResourceExhausted,
            Self::OtherCluster { .. }
            | Self::OtherAddress { .. }
            | Self::NoNewNode { .. }
            | Self::LastVoter
            | Self::NotFenced { .. }
            | Self::AllAlive
            | Self::NoQuorumLeft { .. }
            | Self::BetterReplica { .. }
            | Self::KeptIsLost { .. }
            | Self::AttachmentEnded => Code::FailedPrecondition,
            Self::Invalid { .. } | Self::Malformed(_) => Code::InvalidArgument,
        }
    }
}

fn code_of(rejected: &Rejected) -> Code {
    match rejected {
        Rejected::Other { kind, .. } => match kind {
            RefusalKind::Invalid => Code::InvalidArgument,
            RefusalKind::NotFound => Code::NotFound,
            RefusalKind::Conflict => Code::FailedPrecondition,
        },
        Rejected::UnknownServer { .. }
        | Rejected::UnknownVolume { .. }
        | Rejected::UnknownVolumeId { .. }
        | Rejected::NotInTrash { .. }
        | Rejected::UnknownProgram { .. }
        | Rejected::UnknownInstance { .. }
        | Rejected::UnknownSession { .. }
        | Rejected::UnknownSegment { .. } => Code::NotFound,
        Rejected::ClusterExists { .. }
        | Rejected::VolumeExists { .. }
        | Rejected::SnapshotExists { .. } => Code::AlreadyExists,
        Rejected::BadSegmentBytes { .. }
        | Rejected::BadServer
        | Rejected::BadName
        | Rejected::BadSize { .. }
        | Rejected::Shrink { .. }
        | Rejected::BadReplicas { .. }
        | Rejected::BadPlacement { .. }
        | Rejected::PastEnd { .. } => Code::InvalidArgument,
        Rejected::LimitReached { .. }
        | Rejected::QuotaExceeded { .. }
        | Rejected::NoSpaceForSnapshot { .. } => Code::ResourceExhausted,
        // Clients retry on this code.
        Rejected::Restoring | Rejected::OriginUnknown { .. } => Code::Unavailable,
        Rejected::ServersAwaited { .. }
        | Rejected::NoCluster
        | Rejected::StoreMismatch { .. }
        | Rejected::UnknownStore { .. }
        | Rejected::ServerHoldsCopies { .. }
        | Rejected::Attached { .. }
        | Rejected::OtherDeletion { .. }
        | Rejected::RequestEnded
        | Rejected::NotReady
        | Rejected::StaleEpoch { .. }
        | Rejected::NotPrimary { .. }
        | Rejected::BelowFloor { .. }
        | Rejected::LastMember
        | Rejected::SetFull { .. }
        | Rejected::WrongRole { .. }
        | Rejected::ServerTaken { .. } => Code::FailedPrecondition,
    }
}

impl From<Failure> for Status {
    fn from(failure: Failure) -> Self {
        let mut status = Self::new(failure.code(), failure.to_string());
        if let Failure::NotLeader { leader } = &failure
            && let Ok(leader) = MetadataValue::try_from(leader.as_deref().unwrap_or_default())
        {
            status.metadata_mut().insert(LEADER, leader);
        }
        failure.reason().attach_to(status)
    }
}

#[cfg(test)]
mod tests {
    use tidewater_proto::meta_client::{MetaCode, MetaError};

    use super::*;

    #[test]
    fn clients_receive_the_reason_whatever_the_message() {
        let received = |rejected| MetaError::from(&Status::from(Failure::Rejected(rejected)));
        let full = received(Rejected::conflict("too full").because(Reason::NotEnoughSpace));
        assert_eq!((full.code, full.reason), (MetaCode::Conflict, Reason::NotEnoughSpace));
        let other = received(Rejected::conflict("volume \"attached\" is a clone"));
        assert_eq!(other.reason, Reason::Other);
    }
}
