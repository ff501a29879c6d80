#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! Rows of the state's tables. Stored as JSON: a field added later needs a serde default.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use tidewater_proto::{
    ids::{Revision, RunId, ServerId, SessionId, Token, VolumeId},
    record::{CopyReport, Durability, ServerAddress},
};

use super::{handover::Handover, named::named};

/// The cluster's constants.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ClusterRow {
    pub(crate) uuid: String,
    pub(crate) segment_bytes: u64,
    pub(crate) created_ms: u64,
}

/// The last id issued of each kind. Ids are never reused.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Counters {
    pub(crate) server: u64,
    pub(crate) volume: u64,
    pub(crate) replica: u64,
    pub(crate) session: u64,
    pub(crate) event: u64,
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) migration: u64,
}

/// Location labels of a server or client. Unknown labels are empty.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Topology {
    pub(crate) region: String,
    pub(crate) zone: String,
    pub(crate) rack: String,
    pub(crate) host: String,
}

/// Speed class of a device.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Tier {
    Nvme,
    Ssd,
    Hdd,
}

/// One directory, file or disk of a chunkserver.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Device {
    pub(crate) name: String,
    pub(crate) tier: Tier,
    pub(crate) capacity_bytes: u64,
    pub(crate) used_bytes: u64,
    pub(crate) failed: bool,
}

/// A chunkserver.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ServerRow {
    pub(crate) id: ServerId,
    /// Identity of its data directory.
    pub(crate) store: String,
    pub(crate) run: RunId,
    pub(crate) topology: Topology,
    pub(crate) address: ServerAddress,
    pub(crate) devices: Vec<Device>,
    /// The server receives no new replicas.
    pub(crate) cordoned: bool,
    /// The server's replicas are being moved elsewhere. Implies `cordoned`.
    #[serde(default)]
    pub(crate) draining: bool,
    /// Far slower than its peers.
    #[serde(default)]
    pub(crate) slow: bool,
}

impl ServerRow {
    /// The tier of the server's fastest working device.
    pub(crate) fn tier(&self) -> Option<Tier> {
        self.devices.iter().filter(|device| !device.failed).map(|device| device.tier).min()
    }

    /// Whether the server's replicas should be moved elsewhere.
    pub(crate) fn gives_away(&self) -> bool {
        self.slow || self.draining
    }
}

/// A volume's trash state. Expiry depends on elapsed time measured by leaders on their monotonic clocks. The
/// two timestamps come from the wall clock of the leader that handled the delete, and are for display.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Trashed {
    pub(crate) deleted_ms: u64,
    /// `deleted_ms` plus the retention period.
    pub(crate) purge_ms: u64,
    /// Log index of the delete, which distinguishes repeated deletions of one volume.
    #[serde(default)]
    pub(crate) deletion: Revision,
    /// Elapsed time in the trash, as last recorded by a leader.
    #[serde(default)]
    pub(crate) waited_ms: u64,
}

impl Trashed {
    /// How long the volume is kept.
    pub(crate) fn keep_ms(&self) -> u64 {
        self.purge_ms.saturating_sub(self.deleted_ms)
    }
}

/// A volume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct VolumeRow {
    pub(crate) id: VolumeId,
    pub(crate) name: String,
    pub(crate) size_bytes: u64,
    pub(crate) replicas: u8,
    pub(crate) durability: Durability,
    pub(crate) token: Token,
    pub(crate) created_ms: u64,
    pub(crate) trashed: Option<Trashed>,
    /// Whether the last writer to attach was exclusive. If so, the next shared writer raises the fencing token.
    pub(crate) exclusive_last: bool,
    /// Idempotency keys of ended attachments, newest last, so that a delayed retry cannot attach again.
    pub(crate) ended: Vec<String>,
    /// The volume's recent sizes, ending with the current size. Empty until the volume is created or resized at feature
    /// level 3 or above.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) sizes: Vec<u64>,
    /// Idempotency keys of the last relative resizes, newest last.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) grown_by: Vec<u64>,
    /// The id of the period during which the current writer has held the volume, or 0 if that writer does not track this period.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) tenure: u64,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) handover: Option<Box<Handover>>,
}

/// How a volume is attached.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum AttachMode {
    Exclusive,
    Shared,
    ReadOnly,
}

/// The identity of the client that holds an attachment.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Holder {
    pub(crate) program: String,
    pub(crate) instance: String,
    pub(crate) host: String,
    pub(crate) topology: Topology,
    /// The program and instance that attached, while the attachment is attributed to another program.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) attached_as: Option<Box<(String, String)>>,
}

impl Holder {
    /// The program and instance that attached.
    pub(crate) fn own_names(&self) -> (&String, &String) {
        self.attached_as.as_deref().map_or((&self.program, &self.instance), |own| (&own.0, &own.1))
    }

    /// The programs whose SLOs and policies apply, the more specific one first.
    pub(crate) fn programs(&self) -> impl Iterator<Item = &String> {
        std::iter::once(&self.program).chain(self.attached_as.as_deref().map(|own| &own.0))
    }

    /// Whether `other` is the same program instance on the same host, possibly restarted.
    pub(crate) fn is_same(&self, other: &Self) -> bool {
        self.own_names() == other.own_names() && self.host == other.host
    }
}

/// The process that holds an attachment; see `ProcessId` in the protocol.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Process {
    pub(crate) machine: String,
    pub(crate) scope: String,
    pub(crate) key: String,
}

impl Process {
    /// The process's id and command, unless its client is of release 0.4.0.
    pub(crate) fn description(&self) -> Option<&str> {
        Some(self.key.split_once(' ')?.1)
    }
}

/// `Fencing -> Ready`, once every segment's primary has acknowledged the token.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum AttachState {
    /// The destination of a handover, which only reads until the lock moves.
    Incoming,
    Fencing,
    Ready,
}

/// What happens when an attachment's holder stops sending heartbeats. Always `Unmonitored` below feature level 2.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Liveness {
    /// The holder promised no heartbeats.
    #[default]
    Unmonitored,
    /// The silent holder is reported, but keeps the attachment.
    Monitored,
    /// The attachment ends.
    Expiring,
}

/// A client session's attachment to a volume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct AttachmentRow {
    pub(crate) session: SessionId,
    pub(crate) volume: VolumeId,
    pub(crate) mode: AttachMode,
    pub(crate) holder: Holder,
    pub(crate) token: Token,
    pub(crate) state: AttachState,
    /// Idempotency key chosen by the client, or empty.
    pub(crate) request: String,
    pub(crate) created_ms: u64,
    /// The snapshot that the session reads, or 0 for the live volume.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) snapshot: u64,
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) liveness: Liveness,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) process: Option<Box<Process>>,
    /// Set for a reader that caches the live volume, and so conflicts with writers.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) excludes_writers: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) standby_role: Option<super::standby::Role>,
}

/// A running instance of a program.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Instance {
    pub(crate) host: String,
    pub(crate) topology: Topology,
}

/// An application that uses volumes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ProgramRow {
    pub(crate) created_ms: u64,
    pub(crate) instances: BTreeMap<String, Instance>,
}

/// A replica of a purged segment whose server has not yet reported it deleted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RetiredRow {
    pub(crate) retired_ms: u64,
}

/// Progress of a restore that is waiting for chunkservers to report their replicas.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RestoreRow {
    /// Number of chunkservers to expect, as given by the operator.
    pub(crate) servers: u32,
    /// Servers that have finished reporting, with the reporting run.
    pub(crate) reported: BTreeMap<ServerId, RunId>,
    /// Servers mentioned in the reports.
    pub(crate) named: BTreeSet<ServerId>,
    /// Whether any server's file of key slots is intact. `None` until a server reports such a file.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) keys_intact: Option<bool>,
}

impl RestoreRow {
    /// Whether all reported files of key slots are damaged. Encrypted volumes could then be mistaken for unencrypted
    /// ones, so only an operator may finish the restore.
    pub(crate) fn are_keys_damaged(&self) -> bool {
        self.keys_intact == Some(false)
    }
}

/// A replica reported during a restore.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ReplicaRow {
    pub(crate) server: ServerId,
    pub(crate) copy: CopyReport,
}

named! {
    /// The type of an audit event.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
    #[serde(rename_all = "kebab-case")]
    pub(crate) enum EventKind {
        ClusterCreated = "cluster-created",
        ClusterRestored = "cluster-restored",
        ServerRegistered = "server-registered",
        ServerRestarted = "server-restarted",
        ServerDown = "server-down",
        ServerUp = "server-up",
        ServerCordoned = "server-cordoned",
        ServerUncordoned = "server-uncordoned",
        ServerDrained = "server-drained",
        ServerDrainEnded = "server-drain-ended",
        ServerSlow = "server-slow",
        ServerWell = "server-well",
        ServerRemoved = "server-removed",
        HostChanged = "host-changed",
        DeviceChanged = "device-changed",
        VolumeCreated = "volume-created",
        VolumeResized = "volume-resized",
        VolumeRenamed = "volume-renamed",
        VolumeDeleted = "volume-deleted",
        VolumeRestored = "volume-restored",
        VolumePurged = "volume-purged",
        VolumeUnpinned = "volume-unpinned",
        Attached = "attached",
        Detached = "detached",
        HandoverChanged = "handover-changed",
        SegmentPlaced = "segment-placed",
        MemberRemoved = "member-removed",
        MemberLost = "member-lost",
        MemberDamaged = "member-damaged",
        MemberPromoted = "member-promoted",
        PromotionWithdrawn = "promotion-withdrawn",
        PrimaryMoved = "primary-moved",
        PrimaryReplaced = "primary-replaced",
        SetForced = "set-forced",
        SetRecovering = "set-recovering",
        SetReturned = "set-returned",
        ReplicaCompared = "replica-compared",
        LearnerAdded = "learner-added",
        CopyRetired = "copy-retired",
        FeatureLevelRaised = "feature-level-raised",
        ReplicasChanged = "replicas-changed",
        JobChanged = "job-changed",
        BackupChanged = "backup-changed",
        StandbyChanged = "standby-changed",
        JoinTokenChanged = "join-token-changed",
        LimitsChanged = "limits-changed",
        LabelsChanged = "labels-changed",
        KeysChanged = "keys-changed",
        QuotaChanged = "quota-changed",
        LayoutChanged = "layout-changed",
        MigrationChanged = "migration-changed",
        SnapshotChanged = "snapshot-changed",
        PolicyChanged = "policy-changed",
        PolicyRan = "policy-ran",
        SloChanged = "slo-changed",
        RevocationsPublished = "revocations-published",
        CertificateAdded = "certificate-added",
        ConsoleAction = "console-action",
        PredictChanged = "predict-changed",
        DecisionChanged = "decision-changed",
        TierPolicyChanged = "tier-policy-changed",
        CodingChanged = "coding-changed",
        BaseChanged = "base-changed",
        FragmentChanged = "fragment-changed",
        ProgramChanged = "program-changed",
        WebhookChanged = "webhook-changed",
    }
}

/// One line of the audit trail.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct EventRow {
    pub(crate) revision: u64,
    pub(crate) time_ms: u64,
    pub(crate) kind: EventKind,
    pub(crate) actor: String,
    pub(crate) reason: String,
    pub(crate) subject: String,
    pub(crate) detail: String,
    /// Number of changes that this event summarises, or 0 for an ordinary event.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) summarised: u64,
}

/// The cluster's [feature level](tidewater_proto::feature_level).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct LevelRow {
    pub(crate) level: u32,
    /// The cluster was created at level 0, which had no planner. Such a cluster gets more cautious defaults.
    pub(crate) upgraded: bool,
}

/// For `skip_serializing_if`. Omitting an unused new field keeps rows, and so state hashes, equal to those of an
/// older release during a rolling upgrade.
pub(crate) fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}
