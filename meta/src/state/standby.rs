#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! Rows and commands of standby volumes. See docs/internals/standby.md.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use tidewater_proto::{
    ids::{SessionId, VolumeId},
    rpc,
    template::former_name,
};

use super::{
    ClusterState,
    command::CreateVolume,
    job::JobSize,
    snapshot::{SnapshotKey, SnapshotRow},
    table::tables,
};

/// An alias for the snapshot that contains a standby's current backup. The snapshot's real name is this alias followed
/// by a number.
pub(crate) const SNAPSHOT_ALIAS: &str = "standby";

tables! {
    rows: VolumeId => StandbyRow = 150,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct StandbyRow {
    pub(crate) source: Source,
    pub(crate) phase: Phase,
    /// `None` until the first commit.
    pub(crate) held: Option<Held>,
    /// Unix time of the creation, the last commit or the promotion.
    pub(crate) changed_ms: u64,
    pub(crate) every_ms: Option<u64>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Phase {
    /// The live volume equals the held snapshot.
    Clean,
    /// The live volume may contain part of the next backup.
    Dirty,
    /// The row comes from a metadata backup, so nothing is known about the live volume.
    Unverified,
    /// The standby has become an ordinary volume. The row remains as a record of the volume's source.
    Promoted,
}

/// The volume that a standby follows.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Source {
    pub(crate) cluster: String,
    pub(crate) volume_id: u64,
    pub(crate) volume: String,
}

impl Source {
    /// Whether both refer to the same source volume. Ignores the volume's name, which may change between backups.
    pub(crate) fn is_same(&self, other: &Self) -> bool {
        self.cluster == other.cluster && self.volume_id == other.volume_id
    }
}

/// See `StandbyBackup` in standby.proto.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Backup {
    pub(crate) id: String,
    pub(crate) snapshot_id: u64,
    pub(crate) snapshot_ms: u64,
    pub(crate) group: Vec<u64>,
    pub(crate) lineage: String,
}

/// A complete backup in a local snapshot.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Held {
    pub(crate) backup: Backup,
    /// The local snapshot's id. All standbys of a group have the same id, because one cut created their snapshots.
    pub(crate) snapshot: u64,
    /// The session that committed the backup, by which a repeated request is recognised.
    pub(crate) session: SessionId,
}

/// The purpose of an exclusive attachment that may end in a [`Commit`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Role {
    Follow,
    Demote,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Commit {
    pub(crate) volume: VolumeId,
    pub(crate) session: SessionId,
    pub(crate) source: Source,
    pub(crate) backup: Backup,
    /// The key slots of an encrypted backup.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) keys: Option<rpc::KeySlots>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Op {
    Prepare { volume: CreateVolume, source: Source, may_create: bool },
    Expect { volume: String, every_ms: Option<u64> },
    BeginUpdate { session: SessionId, plan: JobSize },
    Commit { commits: Vec<Commit>, snapshot: u64 },
    Promote { volumes: Vec<String>, force: bool },
}

impl SnapshotRow {
    /// Whether the snapshot held a standby's backup until an update or a promotion.
    pub(crate) fn is_former_backup(&self) -> bool {
        self.temporary && self.name.starts_with(SNAPSHOT_ALIAS)
    }
}

impl ClusterState {
    /// The row of a standby that has not been promoted.
    pub(crate) fn standby(&self, volume: VolumeId) -> Option<&StandbyRow> {
        self.policies.standbys.rows.get(&volume).filter(|row| row.phase != Phase::Promoted)
    }

    pub(crate) fn is_dirty_standby(&self, volume: VolumeId) -> bool {
        self.standby(volume).is_some_and(|row| row.phase == Phase::Dirty)
    }

    pub(crate) fn is_committed_by(&self, volume: VolumeId, session: SessionId) -> bool {
        let held = self.policies.standbys.rows.get(&volume).and_then(|row| row.held.as_ref());
        held.is_some_and(|held| held.session == session)
    }

    /// The snapshot in which a standby holds its backup.
    pub(crate) fn held_snapshot(&self, volume: VolumeId) -> Option<SnapshotKey> {
        Some(SnapshotKey { volume, id: self.standby(volume)?.held.as_ref()?.snapshot })
    }

    /// For a former standby that a promotion retired as a template, returns the snapshot of its last backup. That
    /// snapshot keeps the template out of the trash, and is the only evidence that no operator retired it. Returns
    /// `None` unless the volume also has snapshots that are not temporary.
    pub(crate) fn template_anchor(&self, volume: VolumeId) -> Option<SnapshotKey> {
        let row = self.volumes.get(&volume).filter(|row| row.trashed.is_none())?;
        former_name(&row.name, volume)?;
        self.snapshots.of(volume).find(|(_, row)| !row.temporary)?;
        let held = self.snapshots.of(volume).filter(|(_, row)| row.is_former_backup());
        held.last().map(|(key, _)| key)
    }

    /// `volumes`, and the volumes outside the trash that were last committed together with one of them.
    pub(crate) fn with_standby_groups(
        &self,
        mut volumes: BTreeSet<VolumeId>,
    ) -> BTreeSet<VolumeId> {
        let rows = &self.policies.standbys.rows;
        let groups: BTreeSet<_> =
            volumes.iter().filter_map(|id| Some(rows.get(id)?.held.as_ref()?.snapshot)).collect();
        let members = rows.iter().filter(|&(id, row)| {
            row.held.as_ref().is_some_and(|held| groups.contains(&held.snapshot))
                && !self.index.trashed.contains(id)
        });
        volumes.extend(members.map(|(&id, _)| id));
        volumes
    }
}
