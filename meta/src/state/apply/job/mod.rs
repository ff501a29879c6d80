#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! Applies the commands of client jobs, and cancellations.

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use tidewater_proto::ids::{SessionId, VolumeId};

use super::{
    Step, attachments, erasure::cancel, events::Note, live, quota, snapshot::rollback, volumes,
};
use crate::state::{
    ClusterState,
    command::{CreateVolume, REPAIR},
    job::{JobRow, JobSize, Op, Task},
    outcome::{Applied, Outcome, Rejected},
    rows::EventKind,
};

pub(super) fn apply(step: &mut Step<'_>, op: &Op) -> Outcome {
    match op {
        Op::BeginRollback { session, snapshot, wants_undo, plan } => {
            rollback::begin(step, *session, snapshot, *wants_undo, plan)
        }
        Op::LockRollback { session } => rollback::lock(step, &[*session]),
        Op::BeginFlatten { session, plan } => begin_flatten(step, *session, plan),
        Op::BeginImport { volume, name, plan } => begin_import(step, volume, name, plan),
        Op::FinishImport { session } => finish_import(step, *session),
        Op::Progress { session, done_bytes } => {
            let (volume, row) = of_session(step.state, *session)?;
            let row = JobRow { session: Some(*session), done_bytes: *done_bytes, ..row.clone() };
            step.state.jobs.rows.insert(volume, row);
            Ok(Applied::Done)
        }
        Op::Abandon { volume, session } => Ok(abandon(step, *volume, *session)),
        Op::Cancel { volume, .. } if step.state.jobs.live.contains(volume) => {
            live::pause(step, *volume);
            Ok(Applied::Done)
        }
        Op::Cancel { volume, force } => cancel_client_job(step, *volume, *force),
        Op::CancelEncode { volume } => cancel::encode(step, *volume),
        Op::CancelThaw { volume } => cancel::thaw(step, *volume),
        Op::Live(op) => live::apply(step, op),
    }
}

/// Drops the jobs of a metadata backup. Each may have finished since, so cleaning up an import, or resuming or undoing
/// a rollback, could destroy later writes. A rollback is unlocked, and stays listed as unverified.
pub(super) fn begin_restore(state: &mut ClusterState) {
    live::begin_restore(state);
    let mut targets = BTreeMap::new();
    for (&volume, row) in state.jobs.rows.iter() {
        // A prepared rollback may have begun to write after the backup.
        if let Task::PrepareRollback { snapshot, .. } = row.task {
            targets.insert(volume, snapshot);
        }
    }
    targets.extend(state.snapshots.rollbacks.iter().map(|(&volume, lock)| (volume, lock.snapshot)));
    state.snapshots.rollbacks.clear();
    state.snapshots.rollback_groups.clear();
    state.jobs.rows.clear();
    for (volume, snapshot) in targets {
        let task = Task::PrepareRollback { snapshot, wants_undo: false };
        let row =
            JobRow { task, session: None, started_ms: 0, done_bytes: 0, plan: JobSize::default() };
        state.jobs.rows.insert(volume, row);
    }
}

pub(super) fn note(step: &mut Step<'_>, actor: &str, volume: VolumeId, detail: String) {
    let subject = step.state.volume_name(volume).to_owned();
    step.event(EventKind::JobChanged, Note::by(actor, subject, detail));
}

fn kind(task: &Task) -> &'static str {
    match task {
        Task::PrepareRollback { .. } | Task::Rollback { .. } => "rollback",
        Task::Flatten => "flatten",
        Task::UpdateStandby => "standby",
        Task::Import { .. } => "restore",
    }
}

/// The job that `session` runs, or the import on its volume that has no session yet.
pub(crate) fn of_session(
    state: &ClusterState,
    session: SessionId,
) -> Result<(VolumeId, &JobRow), Rejected> {
    let volume = attachments::volume_of(state, session)?;
    let row = state.jobs.rows.get(&volume).filter(|row| row.session.is_none_or(|s| s == session));
    Ok((volume, row.ok_or_else(|| Rejected::not_found(format!("{session} runs no job")))?))
}

/// Creates a job row, in place of one that has been abandoned.
pub(super) fn begin(
    step: &mut Step<'_>,
    volume: VolumeId,
    session: Option<SessionId>,
    task: Task,
    plan: &JobSize,
) -> Outcome {
    if let Some(row) = step.state.jobs.rows.get(&volume) {
        if row.session == session && row.task == task {
            return Ok(Applied::Unchanged);
        }
        if !step.state.is_abandoned(row) || matches!(row.task, Task::Import { .. }) {
            let kind = kind(&row.task);
            return Err(Rejected::conflict(format!(
                "a {kind} of the volume is running; wait for it, or end it with `tidewater job \
                 cancel {kind}-{volume}`"
            )));
        }
        rollback::remove_job(step, volume);
    }
    let row = JobRow { task, session, started_ms: step.now_ms, done_bytes: 0, plan: plan.clone() };
    step.state.jobs.rows.insert(volume, row);
    Ok(Applied::Done)
}

fn begin_flatten(step: &mut Step<'_>, session: SessionId, plan: &JobSize) -> Outcome {
    let volume = attachments::volume_of(step.state, session)?;
    step.state.check_restored(volume, "flattened")?;
    if !step.state.snapshots.clones.contains(&volume) {
        return Err(Rejected::conflict("the volume is not a clone"));
    }
    begin(step, volume, Some(session), Task::Flatten, plan)
}

fn begin_import(step: &mut Step<'_>, args: &CreateVolume, name: &str, plan: &JobSize) -> Outcome {
    let task = Task::Import { temporary: args.name.clone(), name: name.to_owned() };
    if let Some(id) = step.state.volume_named(&args.name).map(|row| row.id)
        && step.state.jobs.rows.get(&id).is_some_and(|row| row.task == task)
    {
        return Ok(Applied::Volume(id));
    }
    volumes::check_free_name(step.state, name)?;
    quota::check_new(step.state, std::slice::from_ref(args), Some(name))?;
    let applied = volumes::create(step, args)?;
    if let Applied::Volume(id) = applied {
        begin(step, id, None, task, plan)?;
    }
    Ok(applied)
}

/// Gives an imported volume its final name. The volume is complete, so it is kept even if the rename fails.
fn finish_import(step: &mut Step<'_>, session: SessionId) -> Outcome {
    let volume = attachments::volume_of(step.state, session)?;
    if let Ok((_, JobRow { task: Task::Import { name, .. }, .. })) = of_session(step.state, session)
    {
        let name = name.clone();
        let current = step.state.volume_name(volume).to_owned();
        // Rename before removing the job, because the job reserves the volume's space in the quotas that cover `name`.
        drop(volumes::rename(step, &current, &name));
        step.state.jobs.rows.remove(&volume);
    }
    Ok(Applied::Volume(volume))
}

fn abandon(step: &mut Step<'_>, volume: VolumeId, session: Option<SessionId>) -> Applied {
    let row = step.state.jobs.rows.get(&volume).filter(|row| row.session == session);
    let Some(row) = row.filter(|row| session.is_none() || step.state.is_abandoned(row)) else {
        return Applied::Unchanged;
    };
    let task = row.task.clone();
    note(step, REPAIR, volume, format!("{} abandoned by its client", kind(&task)));
    clean_up(step, volume, &task);
    Applied::Done
}

fn cancel_client_job(step: &mut Step<'_>, volume: VolumeId, force: bool) -> Outcome {
    if step.state.snapshots.rollbacks.contains(&volume) {
        if force {
            rollback::force_unlock(step, volume);
            return Ok(Applied::Done);
        }
        return Err(Rejected::conflict(if step.state.jobs.undo(volume).is_some() {
            "the rollback has begun to write, so it must be undone; run `tidewater job cancel` again".to_owned()
        } else {
            format!(
                "the rollback has overwritten part of the volume and has no undo snapshot; finish it with \
             `tidewater snapshot rollback`, which accepts any snapshot, or unlock the volume as it is \
             with `tidewater job cancel --force rollback-{volume}`"
            )
        }));
    }
    let row = step.state.jobs.rows.get(&volume).cloned();
    let row = row.ok_or_else(|| Rejected::not_found("the job has ended"))?;
    note(step, "operator", volume, format!("{} cancelled", kind(&row.task)));
    if let Some(session) = row.session {
        // A flatten only reads, so it needs no fencing. The session is unknown if it has already ended.
        drop(attachments::detach(step, session, row.task != Task::Flatten));
    }
    clean_up(step, volume, &row.task);
    Ok(Applied::Done)
}

/// Removes an unfinished job that holds no lock, and whatever it created.
fn clean_up(step: &mut Step<'_>, volume: VolumeId, task: &Task) {
    rollback::remove_job(step, volume);
    // A volume that someone has renamed, attached or cloned is in use, and is kept.
    if let Task::Import { temporary, .. } = task
        && step.state.volume_named(temporary).is_some_and(|row| row.id == volume)
        && volumes::delete(step, temporary, 0).is_ok()
    {
        drop(volumes::purge(step, volume, None));
    }
}
