#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! Restores the settings of a lost cluster through the commands that an operator would use, each at most once.

use tidewater_proto::ids::{SessionId, VolumeId};

use super::{Step, events::Note, volumes::is_name};
use crate::state::{
    ClusterState, backup,
    command::{Command, Proposal},
    erasure,
    failover::{self, Definition},
    labels::ChangeLabels,
    layout, limits,
    outcome::{Applied, Outcome, Rejected},
    predict, protection, quota,
    rows::{EventKind, VolumeRow},
    settings::{Op, RestoredVolume, Subject, Value, volume_key},
    slo, snapshot,
    standby::{Backup, Held, Phase, Source, StandbyRow},
    tiering::{self, Scope},
};

pub(super) fn apply(step: &mut Step<'_>, op: &Op) -> Outcome {
    match op {
        Op::RecordVolume { volume, source, backup } => record_volume(step, *volume, source, backup),
        Op::Apply { cluster, subject, value } => restore(step, cluster, subject, value),
        Op::RecordUnrestored { cluster, steps } => record_unrestored(step.state, cluster, steps),
    }
}

fn record_unrestored(state: &mut ClusterState, cluster: &str, steps: &str) -> Outcome {
    let rows = &mut state.policies.restored.unrestored;
    if steps.is_empty() {
        let ended: Vec<_> = rows.keys().filter(|id| id.starts_with(cluster)).cloned().collect();
        for id in &ended {
            rows.remove(id);
        }
        return Ok(if ended.is_empty() { Applied::Unchanged } else { Applied::Done });
    }
    if !is_name(cluster) {
        return Err(Rejected::BadName);
    }
    let has_changed = rows.set(cluster.to_owned(), Some(steps.to_owned()));
    Ok(if has_changed { Applied::Done } else { Applied::Unchanged })
}

/// Records the volume as a promoted standby of its source, so that its backups name that source as their origin.
fn record_volume(step: &mut Step<'_>, id: VolumeId, source: &Source, backup: &Backup) -> Outcome {
    super::standby::validate(source)?;
    super::standby::validate_backup(backup)?;
    let key = volume_key(&source.cluster, source.volume_id);
    let name = step.state.volumes.get(&id).ok_or(Rejected::UnknownVolumeId { id })?.name.clone();
    if step.state.policies.restored.volumes.get(&key).is_some_and(|row| row.local == id) {
        return Ok(Applied::Unchanged);
    }
    if step.state.policies.standbys.rows.contains(&id) {
        return Err(Rejected::conflict(format!("volume {name:?} already has another source")));
    }
    // No snapshot holds the backup. A unique id keeps the volume out of every group of standbys.
    let held = Held { backup: backup.clone(), snapshot: step.revision.0, session: SessionId(0) };
    let row = StandbyRow {
        source: source.clone(),
        phase: Phase::Promoted,
        held: Some(held),
        changed_ms: step.now_ms,
        every_ms: None,
    };
    let policies = &mut step.state.policies;
    policies.standbys.rows.insert(id, row);
    policies.restored.volumes.insert(key, RestoredVolume { source: source.volume_id, local: id });
    let detail = format!("restored from backup {} of cluster {}", backup.id, source.cluster);
    step.event(EventKind::BackupChanged, Note::by("operator", name, detail));
    Ok(Applied::Done)
}

fn restore(step: &mut Step<'_>, cluster: &str, subject: &Subject, value: &Value) -> Outcome {
    if !is_name(cluster) {
        return Err(Rejected::BadName);
    }
    let key = subject.key(cluster);
    if step.state.policies.restored.settings.contains(&key) {
        return Ok(Applied::Unchanged);
    }
    let volumes = subject.volumes.iter().map(|&id| successor(step.state, cluster, id));
    let volumes: Vec<_> = volumes.collect::<Result<_, _>>()?;
    for command in commands(step.state, &subject.name, &volumes, value.clone())? {
        super::apply(step.state, step.revision, &Proposal { now_ms: step.now_ms, command })?;
    }
    step.state.policies.restored.settings.insert(key, subject.clone());
    Ok(Applied::Done)
}

/// The volume that was restored from the volume `id` of `cluster`, whatever its name is now.
fn successor<'a>(
    state: &'a ClusterState,
    cluster: &str,
    id: u64,
) -> Result<&'a VolumeRow, Rejected> {
    let restored = state.policies.restored.volumes.get(&volume_key(cluster, id));
    let row = restored.and_then(|restored| state.volumes.get(&restored.local));
    row.filter(|row| row.trashed.is_none()).ok_or_else(|| {
        Rejected::not_found(format!("volume {id} of cluster {cluster} has no restored volume here"))
    })
}

/// The commands that apply a setting. Only the first can be rejected, so a rejected setting changes nothing.
fn commands(
    state: &ClusterState,
    name: &str,
    volumes: &[&VolumeRow],
    value: Value,
) -> Result<Vec<Command>, Rejected> {
    let name = name.to_owned();
    let actor = "operator".to_owned();
    let own = || volumes.first().ok_or_else(|| Rejected::invalid("the setting names no volume"));
    let volume = || own().map(|row| row.name.clone());
    let set_tiering = |scope, policy, actor| {
        Command::Tiering(tiering::Op::SetPolicy { scope, policy: Some(policy), actor })
    };
    let command = match value {
        Value::Program { definition, paused } => {
            let volumes = volumes.iter().map(|row| row.name.clone()).collect();
            return define_stopped(state, name, Definition { volumes, ..*definition }, paused);
        }
        Value::DefaultReplicas(replicas) => {
            Command::Layout(layout::Op::DefaultReplicas { replicas: Some(replicas) })
        }
        Value::Planner(choices) => Command::Predict(predict::Op::Set { choices, actor }),
        Value::Tiering(policy) => set_tiering(Scope::Cluster, policy, actor),
        Value::ProgramTiering(policy) => set_tiering(Scope::Program(name), policy, actor),
        Value::VolumeTiering(policy) => set_tiering(Scope::Volume(own()?.id), policy, actor),
        Value::ProgramSlo(slo) => {
            Command::Slo(slo::Op::Set { subject: slo::Subject::Program(name), slo, actor })
        }
        Value::VolumeSlo(slo) => {
            Command::Slo(slo::Op::Set { subject: slo::Subject::Volume(volume()?), slo, actor })
        }
        Value::Policy(settings) => {
            Command::Protection(protection::Op::Set { name, settings, revision: 0 })
        }
        Value::VolumePolicy(policy) => {
            Command::Protection(protection::Op::Assign { volume: volume()?, policy: Some(policy) })
        }
        Value::VolumeSnapshotSchedule(schedule) => Command::Snapshot(snapshot::Op::SetSchedule {
            volume: volume()?,
            schedule: Some(schedule),
        }),
        Value::VolumeBackupIntervalMs(every_ms) => {
            Command::Backup(backup::Op::Expect { volume: volume()?, every_ms: Some(every_ms) })
        }
        Value::VolumeErasure(policy) => {
            Command::Erasure(erasure::Op::SetPolicy { volume: volume()?, policy: Some(policy) })
        }
        Value::VolumeLimits(limits) => {
            Command::Limits(limits::Op::Set { volume: volume()?, changes: limits.changes() })
        }
        Value::VolumeLabels(set) => {
            Command::ChangeLabels(ChangeLabels { volume: volume()?, set, remove: Vec::new() })
        }
        Value::QuotaBytes(limit_bytes) => {
            Command::Quota(quota::Op::Prefix { prefix: name, limit_bytes: Some(limit_bytes) })
        }
        Value::OvercommitPermille(permille) => {
            Command::Quota(quota::Op::Cluster { permille: Some(permille) })
        }
    };
    Ok(vec![command])
}

/// Nothing fences the lost cluster, where the program may still run, so no agent may start it before an operator does.
fn define_stopped(
    state: &ClusterState,
    name: String,
    definition: Definition,
    paused: bool,
) -> Result<Vec<Command>, Rejected> {
    if state.failover.programs.contains(&name) {
        return Err(Rejected::conflict(format!("program {name:?} already exists")));
    }
    let mut ops = vec![
        failover::Op::Define { name: name.clone(), definition },
        failover::Op::SetEnabled { name: name.clone(), enabled: false },
    ];
    ops.extend(paused.then_some(failover::Op::SetPaused { name, paused }));
    Ok(ops.into_iter().map(Command::Failover).collect())
}
