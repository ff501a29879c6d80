#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! Promotes standbys without any I/O, so that neither their size nor a full disk matters.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Serialize, de::DeserializeOwned};
use tidewater_proto::{ids::VolumeId, labels::Labels, template::retired_name};

use super::{Step, attachments, guards, note, snapshot, volumes};
use crate::state::{
    ClusterState,
    apply::{labels, old_logs, predict::update_standing},
    command::CreateVolume,
    outcome::{Applied, Outcome, Rejected},
    snapshot::{CloneRow, SnapshotKey},
    standby::{Phase, StandbyRow},
    table::Table,
};

/// Maximum number of standby names in one promotion request.
const NAMES_MAX: usize = 1_024;

pub(super) fn run(step: &mut Step<'_>, names: &[String], force: bool) -> Outcome {
    if !(1..=NAMES_MAX).contains(&names.len()) {
        return Err(Rejected::invalid(format!("a promotion takes 1 to {NAMES_MAX} standbys")));
    }
    let state = &*step.state;
    let named = names.iter().map(|name| volumes::named(state, name).map(|row| row.id));
    let ids = state.with_standby_groups(named.collect::<Result<_, _>>()?);
    ids.iter().try_for_each(|&id| check(state, id, force))?;
    check_same_time(state, &ids)?;
    let mut applied = Applied::Unchanged;
    for id in ids {
        if let Some(row) = step.state.standby(id).cloned() {
            promote(step, id, row);
            applied = Applied::Done;
        }
    }
    Ok(applied)
}

fn check(state: &ClusterState, id: VolumeId, force: bool) -> Result<(), Rejected> {
    match state.policies.standbys.rows.get(&id).map(|row| row.phase) {
        Some(Phase::Promoted | Phase::Clean) => Ok(()),
        Some(Phase::Unverified) if force => Ok(()),
        Some(Phase::Dirty | Phase::Unverified) | None => {
            guards::complete(state, id)?;
            let name = retired_name(state.volume_name(id), id);
            state.volume_named(&name).map_or(Ok(()), |_| Err(Rejected::VolumeExists { name }))
        }
    }
}

/// Fails if standbys of one source group hold different points in time. This can happen if one standby was in the
/// trash, or was created separately.
fn check_same_time(state: &ClusterState, ids: &BTreeSet<VolumeId>) -> Result<(), Rejected> {
    let held = ids.iter().filter_map(|&id| {
        let StandbyRow { source, held, .. } = state.standby(id)?;
        Some(((&source.cluster, source.volume_id), (id, &held.as_ref()?.backup)))
    });
    let held: BTreeMap<_, _> = held.collect();
    for (&(cluster, _), &(id, backup)) in &held {
        let mut members = backup.group.iter().filter_map(|&member| held.get(&(cluster, member)));
        if let Some(&(other, _)) = members.find(|(_, b)| b.snapshot_id != backup.snapshot_id) {
            return Err(Rejected::conflict(format!(
                "standbys {:?} and {:?} belong to one group, but hold different points in time; update them, or \
                 promote them separately",
                state.volume_name(id),
                state.volume_name(other)
            )));
        }
    }
    Ok(())
}

fn promote(step: &mut Step<'_>, id: VolumeId, row: StandbyRow) {
    if let Some(session) = step.state.lock_holder(id).map(|follower| follower.session) {
        drop(attachments::detach(step, session, true));
    }
    // An unverified standby keeps its snapshot, in case the operator wants to roll back to it.
    let key = step.state.held_snapshot(id).filter(|_| row.phase != Phase::Unverified);
    step.state.jobs.rows.remove(&id);
    step.state.policies.standbys.rows.remove(&id);
    let clone =
        key.filter(|_| row.phase == Phase::Dirty).and_then(|key| replace_with_clone(step, key));
    if let Some(key) = key {
        snapshot::delete_when_unused(step, key);
    }
    let id = clone.unwrap_or(id);
    let detail = match key.and(row.held.as_ref()) {
        Some(held) => format!("promoted at backup {:?}", held.backup.id),
        None => "promoted by force".to_owned(),
    };
    note(step, id, detail);
    let row = StandbyRow { phase: Phase::Promoted, changed_ms: step.now_ms, every_ms: None, ..row };
    step.state.policies.standbys.rows.insert(id, row);
}

/// Renames the volume of `parent` as retired, and gives its name and settings to a new clone of `parent`. Skips the
/// quota checks, because a quota must not prevent a promotion.
fn replace_with_clone(step: &mut Step<'_>, parent: SnapshotKey) -> Option<VolumeId> {
    let old = parent.volume;
    let size_bytes = step.state.snapshots.rows.get(&parent)?.size_bytes;
    let keys = step.state.key_slots(old).cloned();
    let labels = labels::replace(step.state, old, Labels::new());
    let row = step.state.volumes.get_mut(&old)?;
    let retired = retired_name(&row.name, old);
    let name = std::mem::replace(&mut row.name, retired.clone());
    let args = CreateVolume {
        name,
        size_bytes,
        replicas: row.replicas,
        durability: row.durability,
        keys,
        labels,
    };
    step.state.index.names.insert(retired, old);
    snapshot::abort_cut_of(step, old);
    let probes = step.state.attachments_of(old).filter(|row| row.is_probe());
    for session in probes.map(|row| row.session).collect::<Vec<_>>() {
        drop(attachments::detach(step, session, true));
    }
    let new = volumes::insert(step, &args);
    if old_logs::promotion_keeps_following(step.state) && step.state.standing(old).stays {
        update_standing(step, new, |standing| standing.stays = true);
    }
    let ClusterState { snapshots, policies, erasure, migrations, failover, .. } = &mut *step.state;
    snapshots.clones.insert(new, CloneRow { parent, restored: false });
    // The retired volume still stores the data, so the settings that control data placement are copied instead of moved.
    copy_row(&mut policies.limits.rows, old, new);
    copy_row(&mut policies.tiering.volumes, old, new);
    copy_row(&mut policies.tiering.owners, old, new);
    copy_row(&mut erasure.policies, old, new);
    copy_row(&mut migrations.homes, old, new);
    move_row(&mut policies.slo.volumes, old, new);
    move_row(&mut policies.backups.rows, old, new);
    move_row(&mut snapshots.schedules, old, new);
    move_row(&mut policies.protection.assigned, old, new);
    let program = failover.owner(old).map(|(name, _)| name.clone());
    if let Some(program) = program.and_then(|name| failover.programs.get_mut(&name)) {
        program.volumes.iter_mut().filter(|id| **id == old).for_each(|id| *id = new);
    }
    Some(new)
}

fn copy_row<V>(table: &mut Table<VolumeId, V>, from: VolumeId, to: VolumeId)
where
    V: Clone + Serialize + DeserializeOwned,
{
    if let Some(row) = table.get(&from).cloned() {
        table.insert(to, row);
    }
}

fn move_row<V>(table: &mut Table<VolumeId, V>, from: VolumeId, to: VolumeId)
where
    V: Serialize + DeserializeOwned,
{
    if let Some(row) = table.remove(&from) {
        table.insert(to, row);
    }
}
