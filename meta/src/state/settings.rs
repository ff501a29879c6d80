#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! The settings that outlive a cluster in its backup repositories, and the record of what this cluster has restored from
//! others. See docs/internals/backup.md. Table tags 225 to 229 are reserved.
//!
//! To add a kind of setting, add a variant to [`Value`], collect it in [`of_volume`] or [`all`], and apply it in
//! `apply/settings.rs`.

use serde::{Deserialize, Serialize};
use tidewater_proto::{
    erasure::CodingPolicy, ids::VolumeId, labels::Labels, rpc::PolicySettings,
    template::former_name,
};

use super::{
    ClusterState,
    failover::Definition,
    job::Task,
    limits::Limits,
    predict::Choices,
    rows::VolumeRow,
    slo::Slo,
    snapshot::Schedule,
    standby::{Backup, Source},
    table::{Single, tables},
    tiering::TieringPolicy,
};

tables! {
    /// By [`volume_key`]. A row outlasts its volume, so that a repeated restore does not revive a deleted one.
    volumes: String => RestoredVolume = 225,
    /// By [`Subject::key`], and likewise never removed.
    settings: String => Subject = 226,
    /// Describes the steps that a restore has yet to do, by the lost cluster's id.
    unrestored: String => String = 227,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RestoredVolume {
    /// The volume's id in the lost cluster.
    pub(crate) source: u64,
    pub(crate) local: VolumeId,
}

/// Identifies a setting within its cluster. See `Setting` in settings.proto.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Subject {
    pub(crate) kind: String,
    pub(crate) name: String,
    pub(crate) volumes: Vec<u64>,
}

/// Repositories store this type, so its serde names never change, and a new field needs a default.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "kind", content = "value", rename_all = "kebab-case")]
pub(crate) enum Value {
    DefaultReplicas(u8),
    Planner(Choices),
    Tiering(TieringPolicy),
    /// The definition's volumes are those of the [`Subject`].
    Program {
        definition: Box<Definition>,
        paused: bool,
    },
    ProgramSlo(Slo),
    ProgramTiering(TieringPolicy),
    Policy(Box<PolicySettings>),
    VolumePolicy(String),
    VolumeSnapshotSchedule(Schedule),
    VolumeBackupIntervalMs(u64),
    VolumeSlo(Slo),
    VolumeTiering(TieringPolicy),
    VolumeErasure(CodingPolicy),
    VolumeLimits(Limits),
    VolumeLabels(Labels),
    QuotaBytes(u64),
    OvercommitPermille(u64),
}

/// One setting, with the name and the volumes of its [`Subject`].
pub(crate) struct Entry {
    pub(crate) name: String,
    pub(crate) volumes: Vec<VolumeId>,
    pub(crate) value: Value,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Op {
    RecordVolume {
        volume: VolumeId,
        source: Source,
        backup: Backup,
    },
    Apply {
        cluster: String,
        subject: Subject,
        value: Value,
    },
    /// Without `steps`, removes the record of each cluster whose id starts with `cluster`.
    RecordUnrestored {
        cluster: String,
        steps: String,
    },
}

/// The start of the keys of everything that was restored from `cluster`.
pub(crate) fn key_prefix(cluster: &str) -> String {
    format!("{cluster}\n")
}

pub(crate) fn volume_key(cluster: &str, id: u64) -> String {
    format!("{}{id}", key_prefix(cluster))
}

impl Subject {
    pub(crate) fn key(&self, cluster: &str) -> String {
        format!("{}{}\n{}\n{:?}", key_prefix(cluster), self.kind, self.name, self.volumes)
    }
}

/// The volumes that a restore of the cluster should bring back, by name.
pub(crate) fn volumes(state: &ClusterState) -> impl Iterator<Item = &VolumeRow> {
    let rows = state.index.names.values().filter_map(|id| state.volumes.get(id));
    rows.filter(|row| {
        let task = state.jobs.rows.get(&row.id).map(|job| &job.task);
        former_name(&row.name, row.id).is_none()
            && !state.is_iscsi_helper(&row.name)
            && !matches!(task, Some(Task::Import { .. }))
    })
}

fn of_volume(state: &ClusterState, id: VolumeId) -> impl Iterator<Item = Value> {
    let policies = &state.policies;
    // A schedule sets the interval of its volumes by itself.
    let is_scheduled = state.schedules_of(state.volume_name(id), false).next().is_some();
    let expected = policies.backups.rows.get(&id).and_then(|row| row.expected);
    let values = [
        policies.protection.assigned.get(&id).cloned().map(Value::VolumePolicy),
        state.snapshots.schedules.get(&id).copied().map(Value::VolumeSnapshotSchedule),
        expected.filter(|_| !is_scheduled).map(|own| Value::VolumeBackupIntervalMs(own.every_ms)),
        policies.slo.volumes.get(&id).copied().map(Value::VolumeSlo),
        policies.tiering.volumes.get(&id).copied().map(Value::VolumeTiering),
        state.erasure.policies.get(&id).copied().map(Value::VolumeErasure),
        policies.labels.rows.get(&id).cloned().map(Value::VolumeLabels),
        state.settings_of(id).map(|limits| Value::VolumeLimits(limits.into())),
    ];
    values.into_iter().flatten()
}

/// Every setting, in the order in which a restore applies them. Programs precede policies, whose first snapshots must
/// already include all volumes of a program. Limits and quotas come last, because they could obstruct other steps.
pub(crate) fn all(state: &ClusterState) -> Vec<Entry> {
    let policies = &state.policies;
    let named = |name: &str, value| Entry { name: name.to_owned(), volumes: Vec::new(), value };
    let of_cluster = [
        policies.layout.default_replicas.get(&Single).copied().map(Value::DefaultReplicas),
        state.predict.settings.get(&Single).copied().map(Value::Planner),
        policies.tiering.cluster.get(&Single).copied().map(Value::Tiering),
    ];
    let mut all: Vec<_> = of_cluster.into_iter().flatten().map(|value| named("", value)).collect();
    // An iSCSI target cannot be restored without its helper volumes.
    let programs = state.failover.programs.iter();
    for (name, row) in programs.filter(|(name, row)| state.iscsi_target(name, row).is_none()) {
        let definition = Box::new(Definition {
            volumes: Vec::new(),
            tcp_ports: row.tcp_ports.clone(),
            udp_ports: row.udp_ports.clone(),
            policy: row.policy.clone(),
            arguments: row.arguments.clone(),
        });
        let value = Value::Program { definition, paused: row.paused };
        all.push(Entry { name: name.clone(), volumes: row.volumes.clone(), value });
    }
    for (name, &slo) in policies.slo.programs.iter() {
        all.push(named(name, Value::ProgramSlo(slo)));
    }
    for (name, &policy) in policies.tiering.programs.iter() {
        all.push(named(name, Value::ProgramTiering(policy)));
    }
    for (name, row) in policies.protection.rows.iter() {
        all.push(named(name, Value::Policy(Box::new(row.settings.clone()))));
    }
    for row in volumes(state) {
        let entry = |value| Entry { name: String::new(), volumes: vec![row.id], value };
        all.extend(of_volume(state, row.id).map(entry));
    }
    for (prefix, &limit_bytes) in policies.quotas.prefixes.iter() {
        all.push(named(prefix, Value::QuotaBytes(limit_bytes)));
    }
    let overcommit = policies.quotas.overcommit.get(&Single);
    all.extend(overcommit.map(|&permille| named("", Value::OvercommitPermille(permille))));
    all
}
