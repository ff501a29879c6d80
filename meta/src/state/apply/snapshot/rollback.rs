#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! The lock and the undo snapshot of a rollback.
//!
//! ```text
//! (none) -> prepared -> locked -> (none)
//!           prepared -----------> (none)
//! ```
//!
//! A volume is locked before its first chunk is overwritten. It is unlocked only when it equals a snapshot, or by
//! force (INV-JOB). The volumes of a group are locked in one step, and unlocked in one step.

use tidewater_proto::ids::{SessionId, VolumeId};

use super::{Step, access::readable_named, attachments, guards, note};
use crate::state::{
    ClusterState,
    apply::job,
    command::Attach,
    job::{JobRow, JobSize, Task},
    outcome::{Applied, Outcome, Rejected},
    rows::{AttachMode, VolumeRow},
    snapshot::{RollbackRow, SnapshotKey},
};

pub(super) fn check_unlocked(state: &ClusterState, volume: &VolumeRow) -> Result<(), Rejected> {
    let Some(rollback) = state.snapshots.rollbacks.get(&volume.id) else { return Ok(()) };
    let label = state.snapshot_label(SnapshotKey { volume: volume.id, id: rollback.snapshot });
    let flag = if state.snapshots.rollback_groups.contains(&volume.id) { " --group" } else { "" };
    Err(Rejected::conflict(format!(
        "the rollback to {label:?} is unfinished; wait for it, resume it with `tidewater snapshot \
         rollback{flag}`, or end it with `tidewater job cancel rollback-{}`",
        volume.id
    )))
}

/// Fails if a session other than `own` uses the live volume.
fn check_unused(
    state: &ClusterState,
    volume: VolumeId,
    own: Option<SessionId>,
) -> Result<(), Rejected> {
    let mut rows = state.attachments_of(volume);
    let user = rows.find(|row| row.snapshot == 0 && !row.is_probe() && Some(row.session) != own);
    user.map_or(Ok(()), |user| Err(attachments::held_by(user)))
}

fn take_lock(step: &mut Step<'_>, key: SnapshotKey, session: SessionId) {
    step.state.snapshots.rollbacks.insert(key.volume, RollbackRow { snapshot: key.id, session });
    note(step, "operator", step.state.snapshot_label(key), "rollback started");
    crate::state::apply::clients::invalidate(step.state, key.volume);
}

/// Attaches the volume and takes its rollback lock in one step. This resumes a rollback, or begins one without an undo snapshot.
pub(super) fn attach(step: &mut Step<'_>, args: &Attach, key: SnapshotKey) -> Outcome {
    guards::refuse(step.state, key.volume, "rolled back")?;
    let earlier = step.state.snapshots.rollbacks.get(&key.volume).map(|row| row.session);
    check_unused(step.state, key.volume, earlier)?;
    // Fence an earlier attempt, which may still be running.
    let writer = Attach { mode: AttachMode::Exclusive, take_over: true, ..args.clone() };
    let applied = attachments::attach(step, &writer, 0)?;
    if let Applied::Session(session) = applied {
        take_lock(step, key, session);
    }
    Ok(applied)
}

pub(in crate::state::apply) fn begin(
    step: &mut Step<'_>,
    session: SessionId,
    snapshot: &str,
    wants_undo: bool,
    plan: &JobSize,
) -> Outcome {
    let state = &*step.state;
    let volume = attachments::volume_of(state, session)?;
    guards::refuse(state, volume, "rolled back")?;
    if state.attachments.get(&session).is_none_or(|row| row.mode != AttachMode::Exclusive) {
        return Err(Rejected::invalid("a rollback needs an exclusive attachment"));
    }
    let name = state.volume_name(volume);
    let key = readable_named(state, name, snapshot)?;
    check_unused(state, volume, Some(session))?;
    if state.snapshots.rollbacks.get(&volume).is_none_or(|lock| lock.session != session) {
        let task = Task::PrepareRollback { snapshot: key.id, wants_undo };
        return job::begin(step, volume, Some(session), task, plan);
    }
    let task = Task::Rollback { undo: state.jobs.undo(volume) };
    let started_ms = state.jobs.rows.get(&volume).map_or(step.now_ms, |row| row.started_ms);
    let row =
        JobRow { task, session: Some(session), started_ms, done_bytes: 0, plan: plan.clone() };
    step.state.jobs.rows.insert(volume, row);
    Ok(Applied::Done)
}

/// Fails if `volumes` include only a part of a group that is being rolled back.
fn check_entire_groups(state: &ClusterState, volumes: &[VolumeId]) -> Result<(), Rejected> {
    let mut members = volumes.iter().flat_map(|&volume| state.rollback_group(volume));
    members.find(|member| !volumes.contains(member)).map_or(Ok(()), |member| {
        Err(Rejected::conflict(format!(
            "volume {:?} is part of the same rollback; repeat `tidewater snapshot rollback` with --group",
            state.volume_name(member)
        )))
    })
}

/// Returns the target and the job row with which a prepared rollback takes its lock, or `None` if it has the lock.
fn plan_lock(
    state: &ClusterState,
    session: SessionId,
) -> Result<Option<(SnapshotKey, JobRow)>, Rejected> {
    let (volume, row) = job::of_session(state, session)?;
    if matches!(row.task, Task::Rollback { .. }) {
        return Ok(None);
    }
    let Task::PrepareRollback { snapshot: id, .. } = row.task else {
        return Err(Rejected::invalid("the session's job is not a rollback"));
    };
    let key = SnapshotKey { volume, id };
    if !state.snapshots.rows.contains(&key) {
        return Err(Rejected::not_found("the snapshot to roll back to has been deleted"));
    }
    check_unused(state, volume, Some(session))?;
    let name = state.volume_name(volume);
    let undo = state.jobs.pending_undo(volume).map(|undo| readable_named(state, name, &undo));
    let task = Task::Rollback { undo: undo.transpose()?.map(|undo| undo.id) };
    Ok(Some((key, JobRow { task, done_bytes: 0, ..row.clone() })))
}

fn volumes_of(state: &ClusterState, sessions: &[SessionId]) -> Result<Vec<VolumeId>, Rejected> {
    sessions.iter().map(|&session| attachments::volume_of(state, session)).collect()
}

/// Locks the volumes of all `sessions`, or none. Several volumes become a group.
pub(in crate::state::apply) fn lock(step: &mut Step<'_>, sessions: &[SessionId]) -> Outcome {
    let volumes = volumes_of(step.state, sessions)?;
    check_entire_groups(step.state, &volumes)?;
    let planned = sessions.iter().map(|&session| plan_lock(step.state, session));
    let planned: Vec<_> = planned.collect::<Result<_, _>>()?;
    let mut applied = Applied::Unchanged;
    for (&session, plan) in sessions.iter().zip(planned) {
        if let Some((key, row)) = plan {
            step.state.jobs.rows.insert(key.volume, row);
            take_lock(step, key, session);
            applied = Applied::Done;
        }
    }
    if volumes.len() > 1 {
        for volume in volumes {
            step.state.snapshots.rollback_groups.insert(volume, step.revision.0);
        }
        applied = Applied::Done;
    }
    Ok(applied)
}

/// Unlocks the volumes whose locks `sessions` hold.
pub(super) fn finish(step: &mut Step<'_>, sessions: &[SessionId]) -> Outcome {
    let state = &*step.state;
    let mut volumes = volumes_of(state, sessions)?;
    volumes.retain(|volume| {
        state.snapshots.rollbacks.get(volume).is_some_and(|row| sessions.contains(&row.session))
    });
    check_entire_groups(state, &volumes)?;
    for &volume in &volumes {
        let Some(rollback) = unlock(step, volume) else { continue };
        let label = step.state.snapshot_label(SnapshotKey { volume, id: rollback.snapshot });
        let is_undone = step.state.jobs.undo(volume) == Some(rollback.snapshot);
        let detail = if is_undone { "rollback undone" } else { "rollback finished" };
        note(step, "operator", label, detail);
        remove_job(step, volume);
    }
    Ok(if volumes.is_empty() { Applied::Unchanged } else { Applied::Done })
}

fn unlock(step: &mut Step<'_>, volume: VolumeId) -> Option<RollbackRow> {
    step.state.snapshots.rollback_groups.remove(&volume);
    step.state.snapshots.rollbacks.remove(&volume)
}

/// Removes the job row of a volume that is not locked, and its undo snapshot.
pub(in crate::state::apply) fn remove_job(step: &mut Step<'_>, volume: VolumeId) {
    let jobs = &step.state.jobs;
    let snapshots = &step.state.snapshots;
    let pending = || Some(snapshots.named(volume, &jobs.pending_undo(volume)?)?.0.id);
    let undo = jobs.undo(volume).or_else(pending);
    step.state.jobs.rows.remove(&volume);
    let Some(id) = undo else { return };
    if super::abort(step, id) == Applied::Unchanged {
        // An undo snapshot that has been cloned stays as an ordinary one.
        drop(super::delete_key(step, SnapshotKey { volume, id }, "rollback"));
    }
}

/// Unlocks a volume even if it is partly overwritten, and fences the rollback's session. The undo snapshot becomes an
/// ordinary snapshot.
pub(in crate::state::apply) fn force_unlock(step: &mut Step<'_>, volume: VolumeId) {
    let Some(lock) = unlock(step, volume) else { return };
    step.state.jobs.rows.remove(&volume);
    // Ignore the error: detaching fails if the session has already ended.
    drop(attachments::detach(step, lock.session, true));
    let label = step.state.snapshot_label(SnapshotKey { volume, id: lock.snapshot });
    note(step, "operator", label, "rollback ended by force; the volume may be partly overwritten");
}
