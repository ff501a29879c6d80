#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! Commands stored in the Raft log. The proposer supplies timestamps and random ids. A command that depends
//! on observed state carries the expected epoch, so that `apply` rejects it if stale.

use std::fmt;

use serde::{Deserialize, Serialize};
use tidewater_proto::{
    erasure::FragmentDescription,
    feature_level::SUPPORTED,
    ids::{Epoch, ReplicaId, Revision, RunId, SegmentId, ServerId, SessionId, Token, VolumeId},
    labels::Labels,
    record::{CopyReport, Durability, SegmentRecord, SetChange},
    rpc,
};

use super::{
    backup, erasure, failover, handover, hosts, job, join, layout, limits, migration,
    precondition::Precondition,
    predict, protection, quota,
    revocations::Publish,
    rows::{AttachMode, Device, Holder, Instance, Liveness, Process, Topology, is_default},
    slo, snapshot, standby, tiering,
};

/// The audit trail's actor name for changes initiated by the leader.
pub(crate) const REPAIR: &str = "repair";

/// One entry of the log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Proposal {
    /// Unix time on the proposer's clock. For display, and for the expiry of join tokens and announcements.
    pub(crate) now_ms: u64,
    pub(crate) command: Command,
}

/// A change of the state.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Command {
    InitCluster(InitCluster),
    RegisterServer(RegisterServer),
    UpdateServer(UpdateServer),
    RemoveServer {
        server: ServerId,
    },
    CreateVolume(CreateVolume),
    ResizeVolume {
        name: String,
        size_bytes: u64,
    },
    GrowVolume {
        name: String,
        added_bytes: u64,
        request: u64,
    },
    RenameVolume {
        name: String,
        to: String,
    },
    DeleteVolume {
        name: String,
        keep_ms: u64,
    },
    RestoreVolume {
        id: VolumeId,
        name: String,
    },
    AgeTrash {
        id: VolumeId,
        deletion: Revision,
        waited_ms: u64,
    },
    PurgeVolume {
        id: VolumeId,
        deletion: Option<Revision>,
    },
    RegisterProgram {
        name: String,
        instances: Vec<(String, Instance)>,
    },
    RemoveProgram {
        name: String,
        instance: Option<String>,
    },
    Attach(Attach),
    AttachReady {
        session: SessionId,
        token: Token,
    },
    Detach {
        session: SessionId,
        force: bool,
    },
    AttributeAttachment {
        session: SessionId,
        /// The program and instance to attribute the attachment to, or `None` for those that attached.
        to: Option<(String, String)>,
    },
    ExpireAttachments {
        sessions: Vec<SessionId>,
    },
    ResumeAttachment {
        request: String,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        process: Option<Box<Process>>,
    },
    CreateSegment(CreateSegment),
    ChangeSet(ChangeSet),
    AddLearner(AddLearner),
    Retire {
        segment: SegmentId,
        replica: ReplicaId,
        expected_epoch: Epoch,
        reason: String,
    },
    ReportActive {
        server: ServerId,
        reports: Vec<Active>,
    },
    /// Reports log positions, which show whether a replica that a recovery left out has diverged from its replica set.
    ReportLogs {
        server: ServerId,
        reports: Vec<super::apply::recovery::LogReport>,
    },
    ReportDeleted {
        server: ServerId,
        copies: Vec<(SegmentId, ReplicaId)>,
    },
    ReportCopies(ReportCopies),
    FinishRestore {
        without: Vec<ServerId>,
    },
    RaiseFeatureLevel {
        level: u32,
    },
    SetReplicas {
        name: String,
        replicas: u8,
    },
    ChangeLabels(super::labels::ChangeLabels),
    SetKeys(rpc::VolumeKeys),
    PublishRevocations(Publish),
    Certificates(super::certificates::Op),
    Clients(super::clients::Op),
    /// Adds an event to the audit trail, and changes nothing else.
    RecordConsoleAction {
        actor: String,
        subject: String,
        command: String,
    },
    Batch(Vec<Command>),
    By {
        actor: String,
        command: Box<Command>,
    },
    /// Applies `command` only if all preconditions hold.
    Guarded {
        preconditions: Vec<Precondition>,
        command: Box<Command>,
    },
    Job(job::Op),
    Backup(backup::Op),
    Protection(protection::Op),
    Join(join::Op),
    Limits(limits::Op),
    Quota(quota::Op),
    Layout(layout::Op),
    Migration(migration::Op),
    Snapshot(snapshot::Op),
    Slo(slo::Op),
    Predict(predict::Op),
    Tiering(tiering::Op),
    Erasure(erasure::Op),
    Failover(failover::Op),
    Handover(handover::Op),
    Host(hosts::Op),
    Standby(standby::Op),
    Webhooks(super::webhooks::Op),
    Inventory(super::inventory::Op),
    Settings(super::settings::Op),
    Trail(super::trail::Op),
}

/// Creates the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct InitCluster {
    pub(crate) uuid: String,
    pub(crate) segment_bytes: u64,
    /// The highest feature level that all initial meta nodes support.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) level: u32,
}

/// Registers a chunkserver at start-up. Safe to repeat.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RegisterServer {
    /// The server's stored id, or `None` on its first start.
    pub(crate) server: Option<ServerId>,
    /// Identity of its data directory.
    pub(crate) store: String,
    pub(crate) run: RunId,
    pub(crate) topology: Topology,
    /// gRPC control port, `host:port`.
    pub(crate) control: std::net::SocketAddr,
    /// Data-plane addresses, one per shard. Never empty.
    pub(crate) shards: Vec<std::net::SocketAddr>,
    pub(crate) devices: Vec<Device>,
    /// The data directory was not checked against the previous run, so it may be an older copy.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) is_unverified: bool,
}

/// Updates a registered server. Only the fields that are set are requested to change.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct UpdateServer {
    pub(crate) server: ServerId,
    pub(crate) cordoned: Option<bool>,
    pub(crate) devices: Option<Vec<Device>>,
    #[serde(default)]
    pub(crate) slow: Option<bool>,
    #[serde(default)]
    pub(crate) draining: Option<bool>,
}

impl UpdateServer {
    /// An empty update for `server`.
    pub(crate) fn of(server: ServerId) -> Self {
        Self { server, cordoned: None, devices: None, slow: None, draining: None }
    }
}

/// Creates a volume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct CreateVolume {
    pub(crate) name: String,
    pub(crate) size_bytes: u64,
    pub(crate) replicas: u8,
    pub(crate) durability: Durability,
    /// Set for an encrypted volume.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) keys: Option<rpc::KeySlots>,
    #[serde(default, skip_serializing_if = "Labels::is_empty")]
    pub(crate) labels: Labels,
}

/// Attaches a volume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Attach {
    pub(crate) volume: String,
    pub(crate) mode: AttachMode,
    pub(crate) holder: Holder,
    /// Forcibly detach conflicting attachments.
    pub(crate) take_over: bool,
    /// Forcibly detach earlier attachments of the same holder.
    #[serde(default)]
    pub(crate) take_over_own: bool,
    /// Idempotency key chosen by the client, or empty.
    pub(crate) request: String,
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) liveness: Liveness,
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) terms: Terms,
}

/// Additional options of an [`Attach`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Terms {
    pub(crate) process: Option<Box<Process>>,
    /// If set, `take_over_own` applies only to these sessions, whose processes the leader has found to be gone.
    pub(crate) replaces: Option<Vec<SessionId>>,
    pub(crate) excludes_writers: bool,
    /// The tenure (see `VolumeRow::tenure`) that an exclusive writer asks to continue. Applies only if it is still the
    /// volume's tenure.
    pub(crate) tenure: Option<u64>,
    /// Other holders that may be replaced, because the leader has found them silent.
    #[serde(default)]
    pub(crate) silent: Vec<SessionId>,
    #[serde(default)]
    pub(crate) accepts_handover: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) standby_role: Option<standby::Role>,
}

/// Places a segment for the first time.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct CreateSegment {
    pub(crate) segment: SegmentId,
    /// Chosen by placement; the first is the primary.
    pub(crate) servers: Vec<ServerId>,
}

/// Changes a segment's replica set.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ChangeSet {
    pub(crate) segment: SegmentId,
    pub(crate) expected_epoch: Epoch,
    pub(crate) change: SetChange,
    /// The requesting server, which must hold the primary. `None` for the leader or an operator.
    pub(crate) proposer: Option<ServerId>,
    pub(crate) actor: String,
    pub(crate) reason: String,
}

impl ChangeSet {
    /// A change by the leader or an operator, which is rejected if the segment has left the epoch of `record`.
    pub(crate) fn of(record: &SegmentRecord, change: SetChange, actor: &str, reason: &str) -> Self {
        let segment = record.segment;
        let expected_epoch = record.epoch;
        let actor = actor.to_owned();
        let reason = reason.to_owned();
        Self { segment, expected_epoch, change, proposer: None, actor, reason }
    }
}

/// Adds a learner: a replica that receives writes but is not yet a member.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct AddLearner {
    pub(crate) segment: SegmentId,
    pub(crate) expected_epoch: Epoch,
    pub(crate) source: LearnerSource,
    pub(crate) reason: String,
}

/// Which replica becomes a learner.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum LearnerSource {
    /// A former member or a `Slow` learner, which catches up on the writes that it missed.
    Former(ReplicaId),
    /// A former member on a slow server. It follows on a best-effort basis, and commits do not wait for it.
    Slow(ReplicaId),
    /// A new replica on a server that has none.
    Spare(ServerId),
}

/// A primary has activated an epoch and made a token durable.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Active {
    pub(crate) segment: SegmentId,
    pub(crate) epoch: Epoch,
    pub(crate) token: Token,
}

/// A server's replica inventory, reported during a restore.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ReportCopies {
    pub(crate) server: ServerId,
    pub(crate) run: RunId,
    pub(crate) copies: Vec<CopyReport>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) fragments: Vec<FragmentDescription>,
    /// The key slots that the server has stored. They are accepted at any feature level, because the restored backup
    /// may predate the level that introduced key slots.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) keys: Vec<rpc::VolumeKeys>,
    /// Whether the server's file of key slots is intact, if this part reports on that file.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) keys_intact: Option<bool>,
    /// All servers known to the reporting server.
    pub(crate) servers: Vec<ServerId>,
    /// Whether this is the final part of the report.
    pub(crate) last: bool,
}

impl Command {
    /// Creates a cluster at the highest feature level.
    pub(crate) fn init(uuid: String, segment_bytes: u64) -> Self {
        Self::InitCluster(InitCluster { uuid, segment_bytes, level: SUPPORTED })
    }

    /// The command without its [`By`](Self::By) wrapper, which names an authenticated actor.
    pub(crate) fn unattributed(&self) -> &Self {
        if let Self::By { command, .. } = self { command } else { self }
    }

    /// Whether the command is allowed while a restore is collecting reports.
    pub(crate) fn collects(&self) -> bool {
        matches!(
            self,
            Self::RegisterServer(_)
                | Self::UpdateServer(_)
                | Self::ReportCopies(_)
                | Self::FinishRestore { .. }
                | Self::PublishRevocations(_)
        )
    }

    fn name(&self) -> &'static str {
        match self {
            Self::InitCluster { .. } => "init-cluster",
            Self::RegisterServer(_) => "register-server",
            Self::UpdateServer(_) => "update-server",
            Self::RemoveServer { .. } => "remove-server",
            Self::CreateVolume(_) => "create-volume",
            Self::ResizeVolume { .. } => "resize-volume",
            Self::GrowVolume { .. } => "grow-volume",
            Self::RenameVolume { .. } => "rename-volume",
            Self::DeleteVolume { .. } => "delete-volume",
            Self::RestoreVolume { .. } => "restore-volume",
            Self::AgeTrash { .. } => "age-trash",
            Self::PurgeVolume { .. } => "purge-volume",
            Self::RegisterProgram { .. } => "register-program",
            Self::RemoveProgram { .. } => "remove-program",
            Self::Attach(_) => "attach",
            Self::AttachReady { .. } => "attach-ready",
            Self::AttributeAttachment { .. } => "attribute-attachment",
            Self::Detach { .. } => "detach",
            Self::ExpireAttachments { .. } => "expire-attachments",
            Self::ResumeAttachment { .. } => "resume-attachment",
            Self::CreateSegment(_) => "create-segment",
            Self::ChangeSet(_) => "change-set",
            Self::AddLearner(_) => "add-learner",
            Self::Retire { .. } => "retire",
            Self::ReportActive { .. } => "report-active",
            Self::ReportLogs { .. } => "report-logs",
            Self::ReportDeleted { .. } => "report-deleted",
            Self::ReportCopies(_) => "report-copies",
            Self::FinishRestore { .. } => "finish-restore",
            Self::RaiseFeatureLevel { .. } => "raise-feature-level",
            Self::SetReplicas { .. } => "set-replicas",
            Self::ChangeLabels(_) => "change-labels",
            Self::SetKeys(_) => "set-keys",
            Self::PublishRevocations(_) => "publish-revocations",
            Self::Certificates(_) => "certificates",
            Self::Clients(_) => "clients",
            Self::RecordConsoleAction { .. } => "record-console-action",
            Self::Batch(_) => "batch",
            Self::By { command, .. } | Self::Guarded { command, .. } => command.name(),
            Self::Job(_) => "job",
            Self::Backup(_) => "backup",
            Self::Protection(_) => "protection",
            Self::Join(_) => "join",
            Self::Limits(_) => "limits",
            Self::Layout(_) => "layout",
            Self::Quota(_) => "quota",
            Self::Migration(_) => "migration",
            Self::Snapshot(_) => "snapshot",
            Self::Slo(_) => "slo",
            Self::Predict(_) => "predict",
            Self::Tiering(_) => "tiering",
            Self::Erasure(_) => "erasure",
            Self::Failover(_) => "failover",
            Self::Handover(_) => "handover",
            Self::Host(_) => "host",
            Self::Standby(_) => "standby",
            Self::Webhooks(_) => "webhooks",
            Self::Inventory(_) => "inventory",
            Self::Settings(_) => "settings",
            Self::Trail(_) => "trail",
        }
    }
}

impl fmt::Display for Proposal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.command.name())
    }
}
