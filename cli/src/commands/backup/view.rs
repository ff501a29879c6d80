//! The output of the backup commands.

use serde::Serialize;
use tidewater_backup::{Backup, Pruned, Verified};

use crate::output::{Item, Sizes, time};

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
    /// The volumes that were backed up together.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    group: Vec<String>,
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
            group: manifest.source.group.into_values().collect(),
            cluster: manifest.source.cluster,
            volume: manifest.source.volume,
            volume_id: manifest.source.volume_id,
            snapshot: manifest.source.snapshot,
        }
    }
}

impl Item for BackupView {
    const KIND: &'static str = "Backup";
    const COLUMNS: &'static [&'static str] =
        &["ID", "VOLUME", "SNAPSHOT", "TAKEN", "SIZE", "DATA", "ADDED", "VOLUME ID"];

    fn name(&self) -> String {
        self.id.clone()
    }

    fn cells(&self, sizes: Sizes) -> Vec<String> {
        let texts =
            [&self.id, &self.volume, &self.snapshot, &self.snapshot_time].map(String::clone);
        let bytes = [self.size_bytes, self.data_bytes, self.added_bytes].map(|b| sizes.show(b));
        texts.into_iter().chain(bytes).chain([self.volume_id.to_string()]).collect()
    }
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct RestoreView {
    pub(super) backup: String,
    pub(super) volume: String,
    pub(super) size_bytes: u64,
    pub(super) data_bytes: u64,
}

impl Item for RestoreView {
    const KIND: &'static str = "BackupRestore";
    const COLUMNS: &'static [&'static str] = &["BACKUP", "VOLUME", "SIZE", "DATA"];

    fn name(&self) -> String {
        self.volume.clone()
    }

    fn cells(&self, sizes: Sizes) -> Vec<String> {
        vec![
            self.backup.clone(),
            self.name(),
            sizes.show(self.size_bytes),
            sizes.show(self.data_bytes),
        ]
    }
}

impl Item for Verified {
    const KIND: &'static str = "BackupVerification";
    const COLUMNS: &'static [&'static str] = &["BACKUPS", "CHUNKS", "DAMAGED"];

    fn name(&self) -> String {
        self.damaged.iter().map(|damage| damage.object.as_str()).collect::<Vec<_>>().join("\n")
    }

    fn cells(&self, _: Sizes) -> Vec<String> {
        [self.backups, self.chunks, self.damaged.len()].map(|count| count.to_string()).into()
    }
}

impl Item for Pruned {
    const KIND: &'static str = "BackupPrune";
    const COLUMNS: &'static [&'static str] =
        &["DRY RUN", "REMOVED BACKUPS", "KEPT BACKUPS", "REMOVED OBJECTS", "FREED"];

    fn name(&self) -> String {
        self.removed_backups.join("\n")
    }

    fn cells(&self, sizes: Sizes) -> Vec<String> {
        let removed = self.removed_backups.join(", ");
        vec![
            if self.dry_run { "yes" } else { "no" }.to_owned(),
            if removed.is_empty() { "-".to_owned() } else { removed },
            self.kept_backups.to_string(),
            self.removed_objects.to_string(),
            sizes.show(self.freed_bytes),
        ]
    }
}
