//! The descriptions of volumes and snapshots that applications receive.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use tidewater_proto::{labels::Labels, record::Durability, rpc};

use super::limits::Limits;
use crate::Mode;

/// A volume, as [`VolumeRef::info`](crate::VolumeRef::info) and the listings describe it.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct VolumeInfo {
    /// Never reused within a cluster, and unchanged by a rename.
    pub id: u64,
    /// Unique among the volumes outside the trash.
    pub name: String,
    /// The size that writers see. Only the written parts use space.
    pub size_bytes: u64,
    /// The configured number of replicas.
    pub replicas: u8,
    /// When a write is acknowledged.
    pub durability: Durability,
    /// By the clock of the meta leader.
    pub created: SystemTime,
    /// Whether opening the volume needs a [secret](crate::Open::secret).
    pub is_encrypted: bool,
    /// For a clone, the snapshot from which it inherits its data.
    pub parent: Option<SnapshotName>,
    /// The limits that have been set.
    pub limits: Limits,
    /// The application's own keys and values.
    pub labels: Labels,
    /// The clients that have the volume, or one of its snapshots, open.
    pub attachments: Vec<AttachmentInfo>,
}

/// Names a snapshot within a cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct SnapshotName {
    /// The name of the volume.
    pub volume: String,
    /// The name of the snapshot.
    pub snapshot: String,
}

/// A client's hold on a volume.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct AttachmentInfo {
    /// The holder's [`Volume::session`](crate::Volume::session).
    pub session: u64,
    /// The holder's access.
    pub mode: Mode,
    /// The holder's [program](crate::Open::program).
    pub program: String,
    /// The instance of that program.
    pub instance: String,
    /// The holder's host.
    pub host: String,
    /// By the clock of the meta leader.
    pub created: SystemTime,
}

/// A snapshot of one volume.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct SnapshotInfo {
    /// Higher for a later snapshot of the volume. The snapshots of a [group](crate::Cluster::snapshot_group) share it.
    pub id: u64,
    /// The name of the volume.
    pub volume: String,
    /// Unique within the volume.
    pub name: String,
    /// The volume's size when the snapshot was taken.
    pub size_bytes: u64,
    /// By the clock of the meta leader.
    pub created: SystemTime,
    /// Whether the snapshot can be read.
    pub state: SnapshotState,
    /// Whether a schedule or a policy took the snapshot, and will delete it.
    pub is_scheduled: bool,
    /// The volumes that were cloned from the snapshot, including those in the trash.
    pub clones: Vec<String>,
}

/// Whether a snapshot can be read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum SnapshotState {
    /// The snapshot can be opened, cloned and rolled back to.
    Ready,
    /// The snapshot is still being taken.
    Creating,
    /// Some segments lack the snapshot, as after a metadata restore or a forced recovery.
    Incomplete,
}

fn time(unix_ms: u64) -> SystemTime {
    UNIX_EPOCH + Duration::from_millis(unix_ms)
}

impl VolumeInfo {
    pub(super) fn new(volume: rpc::Volume) -> Self {
        // A volume's name may contain the separator, but a snapshot's name may not.
        let parent = volume.parent.rsplit_once('@').map(|(volume, snapshot)| SnapshotName {
            volume: volume.to_owned(),
            snapshot: snapshot.to_owned(),
        });
        Self {
            id: volume.id,
            size_bytes: volume.size_bytes,
            replicas: volume.replicas as u8,
            durability: volume.durability().into(),
            created: time(volume.created_ms),
            is_encrypted: !volume.master_id.is_empty(),
            parent,
            limits: Limits::new(volume.limits.unwrap_or_default()),
            name: volume.name,
            labels: volume.labels,
            attachments: volume.attachments.into_iter().map(AttachmentInfo::new).collect(),
        }
    }
}

impl AttachmentInfo {
    fn new(attachment: rpc::Attachment) -> Self {
        Self {
            session: attachment.session,
            mode: match attachment.mode() {
                rpc::AttachMode::Exclusive => Mode::Exclusive,
                rpc::AttachMode::Shared => Mode::Shared,
                rpc::AttachMode::ReadOnly => Mode::ReadOnly,
            },
            program: attachment.program,
            instance: attachment.instance,
            host: attachment.host,
            created: time(attachment.created_ms),
        }
    }
}

impl SnapshotInfo {
    pub(super) fn list(reply: rpc::ListSnapshotsReply) -> Vec<Self> {
        reply.snapshots.into_iter().map(Self::new).collect()
    }

    fn new(snapshot: rpc::Snapshot) -> Self {
        Self {
            id: snapshot.id,
            size_bytes: snapshot.size_bytes,
            created: time(snapshot.created_ms),
            state: match snapshot.state() {
                rpc::SnapshotState::Ready => SnapshotState::Ready,
                rpc::SnapshotState::Creating => SnapshotState::Creating,
                rpc::SnapshotState::Incomplete => SnapshotState::Incomplete,
            },
            is_scheduled: snapshot.scheduled,
            volume: snapshot.volume,
            name: snapshot.name,
            clones: snapshot.clones,
        }
    }
}
