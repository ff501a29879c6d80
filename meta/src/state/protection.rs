#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! Rows and commands of protection policies. See docs/internals/snapshots.md. Table tags 215 to 219 are reserved.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
};

use serde::{Deserialize, Serialize};
use tidewater_proto::{ids::VolumeId, rpc::PolicySettings, template};

use super::{
    ClusterState,
    backup::LastBackup,
    job::Task,
    outcome::Rejected,
    snapshot::{SnapshotKey, SnapshotRow},
    table::tables,
};

tables! {
    rows: String => PolicyRow = 215,
    /// The policy that covers a volume whatever its name is.
    assigned: VolumeId => String = 216,
    /// By policy id.
    records: VolumeId => BTreeMap<u64, Record> = 217,
    /// The repositories that policies have stopped using, each with the revision of that change. Their backups remain.
    former_repositories: String => u64 = 218,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PolicyRow {
    /// The revision that created the policy.
    pub(crate) id: u64,
    pub(crate) name: String,
    pub(crate) revision: u64,
    pub(crate) settings: PolicySettings,
    /// When the policy's schedule last changed. Scheduled times before this do not count as missed.
    pub(crate) timed_ms: u64,
}

/// Identifies the policy that created a snapshot.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Mark {
    pub(crate) id: u64,
    pub(crate) name: String,
    /// The number of volumes in the cut.
    pub(crate) volumes: u32,
    /// The first scheduled time before this snapshot at which no snapshot was taken.
    pub(crate) missed_ms: Option<u64>,
}

/// A policy's snapshot and backup history for one volume. The record outlasts the snapshots, so that the policy does
/// not immediately replace a deleted snapshot.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Record {
    /// The id of the last snapshot.
    pub(crate) cut: u64,
    pub(crate) taken_ms: u64,
    /// The last period in which scheduled snapshots were missed.
    pub(crate) gap: Option<Range<u64>>,
    /// The last backup in the policy's present repository.
    pub(crate) backup: Option<LastBackup>,
    /// Since when a snapshot newer than `backup` has been waiting for a backup.
    pub(crate) unsaved_ms: Option<u64>,
}

/// A change to protection policies. policies.proto documents the operations that correspond to a request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Op {
    Set {
        name: String,
        settings: Box<PolicySettings>,
        revision: u64,
    },
    Delete {
        name: String,
    },
    Assign {
        volume: String,
        policy: Option<String>,
    },
    RecordBackup {
        policy: u64,
        volume: VolumeId,
        location: String,
        backup: LastBackup,
    },
    /// Deletes all snapshots of one cut, or none if the decision has become stale.
    Expire {
        policy: String,
        revision: u64,
        cut: u64,
        volumes: Vec<VolumeId>,
    },
}

impl SnapshotRow {
    /// The id of the policy that created the snapshot, or 0.
    pub(crate) fn policy_id(&self) -> u64 {
        self.policy.as_ref().map_or(0, |mark| mark.id)
    }
}

impl ClusterState {
    pub(crate) fn policy_named(&self, name: &str) -> Result<&PolicyRow, Rejected> {
        let found = self.policies.protection.rows.get(&name.to_owned());
        found.ok_or_else(|| {
            Rejected::not_found(format!("no policy {name:?}; see `tidewater policy list`"))
        })
    }

    pub(crate) fn policy_with_id(&self, id: u64) -> Option<&PolicyRow> {
        self.policies.protection.rows.values().find(|policy| policy.id == id)
    }

    pub(crate) fn policy_record(&self, policy: u64, volume: VolumeId) -> Option<&Record> {
        self.policies.protection.records.get(&volume)?.get(&policy)
    }

    /// The finished snapshots that `policy` took of `volume`, oldest first. Policy id 0 selects the volume's own schedule.
    pub(crate) fn scheduled_snapshots(
        &self,
        policy: u64,
        volume: VolumeId,
    ) -> impl Iterator<Item = (SnapshotKey, &SnapshotRow)> {
        self.snapshots.of(volume).filter(move |(key, row)| {
            row.scheduled && row.policy_id() == policy && !self.snapshots.cuts.contains(&key.id)
        })
    }

    /// The snapshots that a clone or a rollback depends on.
    pub(crate) fn needed_snapshots(&self) -> BTreeSet<SnapshotKey> {
        let parents = self.snapshots.clones.values().map(|clone| clone.parent);
        let rollbacks = self
            .snapshots
            .rollbacks
            .iter()
            .map(|(&volume, row)| SnapshotKey { volume, id: row.snapshot });
        let prepared = self.jobs.rows.iter().filter_map(|(&volume, job)| match job.task {
            Task::PrepareRollback { snapshot, .. } => Some(SnapshotKey { volume, id: snapshot }),
            _ => None,
        });
        parents.chain(rollbacks).chain(prepared).collect()
    }

    pub(crate) fn is_snapshot_read(&self, key: SnapshotKey) -> bool {
        self.attachments_of(key.volume).any(|reader| reader.snapshot == key.id)
    }

    /// Whether `policy` protects `volume`. A policy that selects one volume of a supervised program covers all its
    /// volumes, because a snapshot of only one is useless.
    pub(crate) fn covers(&self, policy: &PolicyRow, volume: VolumeId) -> bool {
        self.covers_as(policy, volume, self.volume_name(volume))
    }

    /// Whether the policy would cover the volume under `name`.
    pub(crate) fn covers_as(&self, policy: &PolicyRow, volume: VolumeId, name: &str) -> bool {
        let mut siblings =
            self.failover.owner(volume).into_iter().flat_map(|(_, program)| &program.volumes);
        self.selects_as(policy, volume, name)
            || !self.is_iscsi_helper(name)
                && siblings.any(|&sibling| sibling != volume && self.selects(policy, sibling))
    }

    /// The volumes for which [`Self::covers`] holds. Does not scan all volumes.
    pub(crate) fn covered(&self, policy: &PolicyRow) -> BTreeSet<VolumeId> {
        let PolicySettings { volumes, prefixes, groups, .. } = &policy.settings;
        let named = volumes.iter().filter_map(|name| self.index.names.get(name).copied());
        let prefixed = prefixes.iter().chain(groups).flat_map(|prefix| self.volumes_under(prefix));
        let assigned =
            self.policies.protection.assigned.iter().filter(|(_, name)| **name == policy.name);
        let candidates = named.chain(prefixed).chain(assigned.map(|(&id, _)| id));
        let mut covered: BTreeSet<_> = candidates.filter(|&id| self.selects(policy, id)).collect();
        for program in self.failover.programs.values() {
            if program.volumes.iter().any(|id| covered.contains(id)) {
                let siblings = program.volumes.iter();
                covered.extend(siblings.filter(|&&id| !self.is_iscsi_helper(self.volume_name(id))));
            }
        }
        covered
    }

    /// The first `limit` covered volumes by name after `after`. Does not scan the other volumes under the policy's prefixes.
    pub(crate) fn covered_after(
        &self,
        policy: &PolicyRow,
        after: &str,
        limit: usize,
        is_visible: impl Fn(&str) -> bool,
    ) -> Vec<VolumeId> {
        let PolicySettings { volumes, prefixes, groups, .. } = &policy.settings;
        let is_listed = |&(name, id): &(&str, VolumeId)| {
            name > after && is_visible(name) && self.covers_as(policy, id, name)
        };
        let mut page = BTreeMap::new();
        for prefix in prefixes.iter().chain(groups) {
            let names = self.index.names.range(prefix.as_str().max(after).to_owned()..);
            let under = names
                .map(|(name, &id)| (name.as_str(), id))
                .take_while(|(name, _)| name.starts_with(prefix));
            page.extend(under.filter(is_listed).take(limit));
        }
        let named = volumes.iter().filter_map(|name| self.index.names.get(name));
        let assigned =
            self.policies.protection.assigned.iter().filter(|(_, name)| **name == policy.name);
        let supervised = self.failover.programs.values().flat_map(|program| &program.volumes);
        let others = named.chain(assigned.map(|(id, _)| id)).chain(supervised);
        let mut others: Vec<_> = others
            .map(|&id| (self.volume_name(id), id))
            .filter(|&(name, _)| name > after)
            .collect();
        others.sort_unstable();
        others.dedup();
        page.extend(others.into_iter().filter(is_listed).take(limit));
        page.into_values().take(limit).collect()
    }

    /// Changes with every table on which the lists of policies and their volumes depend.
    pub(crate) fn protection_hash(&self) -> u64 {
        let Tables { rows, assigned, records, .. } = &self.policies.protection;
        rows.hash()
            ^ assigned.hash()
            ^ records.hash()
            ^ self.volumes.hash()
            ^ self.snapshots.rows.hash()
            ^ self.failover.programs.hash()
            ^ self.policies.standbys.rows.hash()
    }

    pub(crate) fn volumes_under(&self, prefix: &str) -> impl Iterator<Item = VolumeId> {
        let from_prefix = self.index.names.range(prefix.to_owned()..);
        from_prefix.take_while(move |(name, _)| name.starts_with(prefix)).map(|(_, &id)| id)
    }

    fn selects(&self, policy: &PolicyRow, id: VolumeId) -> bool {
        self.selects_as(policy, id, self.volume_name(id))
    }

    fn selects_as(&self, policy: &PolicyRow, id: VolumeId, name: &str) -> bool {
        if self.volumes.get(&id).is_none_or(|row| row.trashed.is_some()) {
            return false;
        }
        let is_import =
            self.jobs.rows.get(&id).is_some_and(|job| matches!(job.task, Task::Import { .. }));
        if is_import || template::former_name(name, id).is_some() || self.is_iscsi_helper(name) {
            return false;
        }
        let PolicySettings { volumes, prefixes, groups, .. } = &policy.settings;
        volumes.binary_search_by_key(&name, String::as_str).is_ok()
            || prefixes.iter().chain(groups).any(|prefix| name.starts_with(prefix))
            || self.policies.protection.assigned.get(&id) == Some(&policy.name)
    }
}
