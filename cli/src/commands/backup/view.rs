//! The output of the backup commands.

use serde::Serialize;
use tidewater_backup::{Backup, Integrity, Pruned, Verified};
use tidewater_proto::labels::Labels;

use crate::output::{item, or_dash, time};

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct BackupView {
    id: String,
    cluster: String,
    volume: String,
    volume_id: u64,
    snapshot: String,
    snapshot_time: String,
    created: String,
    size_bytes: u64,
    data_bytes: u64,
    read_bytes: u64,
    added_bytes: u64,
    /// When the backup was last known to be intact. Null if that is unknown, or if it is damaged.
    verified: Option<String>,
    damaged: bool,
    /// The volumes that were backed up together.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    group: Vec<String>,
    #[serde(skip_serializing_if = "Labels::is_empty")]
    labels: Labels,
    /// The volume is encrypted, whether or not the repository is.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    encrypted: bool,
    /// The policy that created the backup, which may have been deleted since.
    #[serde(skip_serializing_if = "Option::is_none")]
    policy: Option<String>,
}

impl From<Backup> for BackupView {
    fn from(Backup { id, manifest, .. }: Backup) -> Self {
        Self {
            id,
            snapshot_time: time(manifest.source.snapshot_ms),
            created: time(manifest.created_ms),
            size_bytes: manifest.size_bytes,
            data_bytes: manifest.data_bytes(),
            read_bytes: manifest.read_bytes,
            added_bytes: manifest.added_bytes,
            verified: manifest.verified_ms.map(time),
            damaged: false,
            encrypted: manifest.source.keys.is_some(),
            policy: manifest.source.policy.map(|policy| policy.name),
            group: manifest.source.group.into_values().collect(),
            labels: manifest.source.labels,
            cluster: manifest.source.cluster,
            volume: manifest.source.volume,
            volume_id: manifest.source.volume_id,
            snapshot: manifest.source.snapshot,
        }
    }
}

impl BackupView {
    pub(super) fn with_integrity(self, integrity: Integrity) -> Self {
        let verified = if let Integrity::Verified(ms) = integrity { Some(time(ms)) } else { None };
        Self { verified, damaged: integrity == Integrity::Damaged, ..self }
    }
}

item! {
    "Backup" for BackupView, |self, sizes|
    name: self.id;
    "ID" => self.id,
    "VOLUME" => self.volume,
    "SNAPSHOT" => self.snapshot,
    "TAKEN" => self.snapshot_time,
    "SIZE" => sizes.show(self.size_bytes),
    "DATA" => sizes.show(self.data_bytes),
    "ADDED" => sizes.show(self.added_bytes),
    "VOLUME ID" => self.volume_id,
    "POLICY" => or_dash(self.policy.as_ref()),
    "CLUSTER" => self.cluster,
    "VERIFIED" => if self.damaged { "damaged".to_owned() } else { or_dash(self.verified.as_ref()) },
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct RestoreView {
    pub(super) backup: String,
    pub(super) volume: String,
    pub(super) size_bytes: u64,
    pub(super) data_bytes: u64,
}

impl RestoreView {
    pub(super) fn new(backup: &Backup, volume: String) -> Self {
        let size_bytes = backup.manifest.size_bytes;
        let data_bytes = backup.manifest.data_bytes();
        Self { backup: backup.id.clone(), volume, size_bytes, data_bytes }
    }
}

item! {
    "BackupRestore" for RestoreView, |self, sizes|
    name: self.volume;
    "BACKUP" => self.backup,
    "VOLUME" => self.volume,
    "SIZE" => sizes.show(self.size_bytes),
    "DATA" => sizes.show(self.data_bytes),
}

item! {
    "BackupVerification" for Verified, |self, _|
    name: self.damaged.iter().map(|damage| damage.object.as_str()).collect::<Vec<_>>().join("\n");
    "BACKUPS" => self.backups,
    "CHUNKS" => self.chunks,
    "DAMAGED" => self.damaged.len(),
}

item! {
    "BackupPrune" for Pruned, |self, sizes|
    name: self.removed_backups.join("\n");
    let removed = self.removed_backups.join(", ");
    "DRY RUN" => if self.dry_run { "yes" } else { "no" },
    "REMOVED BACKUPS" => if removed.is_empty() { "-".to_owned() } else { removed },
    "KEPT BACKUPS" => self.kept_backups,
    "REMOVED OBJECTS" => self.removed_objects,
    "FREED" => sizes.show(self.freed_bytes),
}
