//! The output of `tidewater policy`.

use serde::Serialize;
use tidewater_proto::rpc;

use crate::output::{item, or_dash, time};

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct PolicyView {
    id: u64,
    name: String,
    volumes: Vec<String>,
    prefixes: Vec<String>,
    groups: Vec<String>,
    together: bool,
    /// The interval or the times of day, in words.
    schedule: String,
    every_ms: Option<u64>,
    at: Vec<String>,
    time_zone: String,
    keep: rpc::KeepRules,
    repository: Option<String>,
    /// `None` if `keep` also applies to backups.
    backup_keep: Option<rpc::KeepRules>,
    covered_volumes: u32,
    missing_volumes: Vec<String>,
    next: String,
    /// Only in `policy show`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) covered: Option<Vec<CoveredView>>,
    /// The copies that a change expires.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) expiring: Option<Vec<ExpiringView>>,
}

impl From<rpc::ProtectionPolicy> for PolicyView {
    fn from(policy: rpc::ProtectionPolicy) -> Self {
        let settings = policy.settings.unwrap_or_default();
        Self {
            id: policy.id,
            name: policy.name,
            schedule: settings.timing(),
            volumes: settings.volumes,
            prefixes: settings.prefixes,
            groups: settings.groups,
            together: settings.together,
            every_ms: (settings.every_ms > 0).then_some(settings.every_ms),
            at: settings
                .at_minutes
                .iter()
                .map(|at| format!("{:02}:{:02}", at / 60, at % 60))
                .collect(),
            time_zone: settings.time_zone,
            keep: settings.keep.unwrap_or_default(),
            repository: Some(settings.repository).filter(|address| !address.is_empty()),
            backup_keep: settings.backup_keep,
            covered_volumes: policy.covered_volumes,
            missing_volumes: policy.missing_volumes,
            next: time(policy.next_ms),
            covered: None,
            expiring: None,
        }
    }
}

impl PolicyView {
    fn selectors(&self) -> String {
        let prefixes = self.prefixes.iter().map(|prefix| format!("{prefix}*"));
        let groups = self.groups.iter().map(|prefix| format!("group {prefix}*"));
        let all: Vec<_> = prefixes.chain(groups).chain(self.volumes.iter().cloned()).collect();
        let list = or_dash(Some(all.join(", ")));
        if self.together { format!("{list} (together)") } else { list }
    }

    fn backups(&self) -> Option<String> {
        Some(format!("{} in {}", self.backup_keep.unwrap_or(self.keep), self.repository.as_ref()?))
    }
}

item! {
    "Policy" for PolicyView, |self, _|
    name: self.name;
    "NAME" => self.name,
    "COVERS" => self.selectors(),
    "VOLUMES" => self.covered_volumes,
    "SCHEDULE" => self.schedule,
    "ZONE" => self.time_zone,
    "SNAPSHOTS" => self.keep,
    "BACKUPS" => or_dash(self.backups()),
    "NEXT" => self.next,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct CoveredView {
    volume: String,
    snapshots: u32,
    newest_snapshot: Option<String>,
    /// The number of volumes that share the newest snapshot's instant.
    group_volumes: u32,
    last_backup: Option<String>,
}

impl From<rpc::PolicyVolume> for CoveredView {
    fn from(volume: rpc::PolicyVolume) -> Self {
        Self {
            volume: volume.name,
            snapshots: volume.snapshots,
            newest_snapshot: volume.newest.map(|snapshot| snapshot.name),
            group_volumes: volume.cut_volumes,
            last_backup: Some(volume.backup).filter(|id| !id.is_empty()),
        }
    }
}

item! {
    "PolicyVolume" for CoveredView, |self, _|
    name: self.volume;
    "VOLUME" => self.volume,
    "SNAPSHOTS" => self.snapshots,
    "NEWEST" => or_dash(self.newest_snapshot.as_ref()),
    "GROUP" => or_dash((self.group_volumes > 1).then(|| format!("{} volumes", self.group_volumes))),
    "BACKUP" => or_dash(self.last_backup.as_ref()),
}

#[derive(Serialize)]
pub(super) struct ExpiringView {
    /// `snapshot` or `backup`.
    pub(super) kind: &'static str,
    pub(super) name: String,
}

item! {
    "ExpiringCopy" for ExpiringView, |self, _|
    name: self.name;
    "EXPIRES" => self.kind,
    "NAME" => self.name,
}
