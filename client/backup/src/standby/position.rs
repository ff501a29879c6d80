//! The backup that a standby holds, as its cluster records it.

use tidewater_proto::rpc;

use super::Contents;
use crate::{Backup, Origin};

/// A standby's place among its source's backups. It stays meaningful after the backup has been pruned.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Position {
    /// The backup's id, or empty for contents that equal no backup.
    pub backup: String,
    /// Snapshot ids are comparable only within a generation.
    pub generation: u64,
    /// The source's snapshot, or 0 for the contents of a demoted volume, which any backup replaces.
    pub snapshot_id: u64,
    /// Unix milliseconds.
    pub snapshot_ms: u64,
    /// The ids of the source's volumes that were backed up together.
    pub group: Vec<u64>,
    /// See [`Contents::fingerprint`].
    pub fingerprint: String,
    /// The slots of an encrypted backup, which a commit gives to the standby.
    pub keys: Option<rpc::KeySlots>,
}

impl Position {
    /// The position of a standby that holds `backup`.
    pub fn at(backup: &Backup) -> Self {
        let source = &backup.manifest.source;
        Self {
            backup: backup.id.clone(),
            generation: backup.manifest.generation,
            snapshot_id: source.snapshot_id,
            snapshot_ms: source.snapshot_ms,
            group: source.group.keys().copied().collect(),
            fingerprint: Contents::of(backup).fingerprint(),
            keys: source.keys.clone(),
        }
    }

    /// Returns `None` until the standby's first backup is complete.
    pub fn of(standby: &rpc::Standby) -> Option<Self> {
        let held = standby.backup.as_ref()?;
        let (generation, fingerprint) = held.lineage.split_once(' ').unwrap_or_default();
        Some(Self {
            backup: held.id.clone(),
            generation: generation.parse().unwrap_or_default(),
            snapshot_id: held.snapshot_id,
            snapshot_ms: held.snapshot_ms,
            group: held.group.clone(),
            fingerprint: fingerprint.to_owned(),
            keys: held.keys.clone(),
        })
    }

    /// Whether `backup`, of the same volume, is of this snapshot or a later one.
    pub fn admits(&self, Backup { manifest, .. }: &Backup) -> bool {
        manifest.generation == self.generation && manifest.source.snapshot_id >= self.snapshot_id
    }
}

impl From<Position> for rpc::StandbyBackup {
    fn from(position: Position) -> Self {
        Self {
            id: position.backup,
            snapshot_id: position.snapshot_id,
            snapshot_ms: position.snapshot_ms,
            group: position.group,
            lineage: format!("{} {}", position.generation, position.fingerprint),
            keys: position.keys,
        }
    }
}

impl Origin {
    /// Returns `None` unless the standby has been promoted.
    pub fn of(standby: &rpc::Standby) -> Option<Self> {
        let source = standby.source.as_ref()?;
        let held = Position::of(standby)?;
        (standby.state() == rpc::StandbyState::Promoted).then(|| Self {
            cluster: source.cluster.clone(),
            volume_id: source.volume_id,
            backup: held.backup,
            snapshot_ms: held.snapshot_ms,
            fingerprint: held.fingerprint,
        })
    }
}
