#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! Creates standbys, and moves them from one complete backup to the next (INV-STANDBY).

pub(super) mod guards;
mod promote;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;

use tidewater_proto::ids::{SessionId, VolumeId};

use super::{Step, attachments, events::Note, job, keys, snapshot, volumes};
use crate::state::{
    ClusterState,
    command::CreateVolume,
    job::{JobSize, Task},
    outcome::{Applied, Outcome, Rejected},
    rows::EventKind,
    snapshot::{Begin, SnapshotKey},
    standby::{Backup, Commit, Held, Op, Phase, Role, SNAPSHOT_ALIAS, Source, StandbyRow},
};

const INTERVAL_MS_MIN: u64 = 1_000;
const LINEAGE_BYTES_MAX: usize = 4_096;

pub(super) fn apply(step: &mut Step<'_>, op: &Op) -> Outcome {
    match op {
        Op::Prepare { volume, source, may_create } => prepare(step, volume, source, *may_create),
        Op::Expect { volume, every_ms } => expect(step, volume, *every_ms),
        Op::BeginUpdate { session, plan } => begin_update(step, *session, plan),
        Op::Commit { commits, snapshot } => commit(step, commits, *snapshot),
        Op::Promote { volumes, force } => promote::run(step, volumes, *force),
    }
}

fn note(step: &mut Step<'_>, volume: VolumeId, detail: String) {
    let subject = step.state.volume_name(volume).to_owned();
    step.event(EventKind::StandbyChanged, Note::by("operator", subject, detail));
}

fn label(Source { cluster, volume_id, volume }: &Source) -> String {
    format!("{volume:?} (volume {volume_id} in cluster {cluster})")
}

pub(super) fn validate_backup(backup: &Backup) -> Result<(), Rejected> {
    let is_valid = (backup.id.is_empty() || volumes::is_name(&backup.id))
        && backup.group.len() <= snapshot::GROUP_MAX
        && backup.lineage.len() <= LINEAGE_BYTES_MAX;
    let invalid = || Rejected::invalid("the backup's id, group or lineage is invalid or too long");
    is_valid.then_some(()).ok_or_else(invalid)
}

pub(super) fn validate(source: &Source) -> Result<(), Rejected> {
    let is_valid = volumes::is_name(&source.cluster) && volumes::is_name(&source.volume);
    is_valid.then_some(()).ok_or_else(|| Rejected::invalid("the standby's source is invalid"))
}

fn check_follows(state: &ClusterState, volume: VolumeId, source: &Source) -> Result<(), Rejected> {
    let own = &guards::following(state, volume)?.source;
    if own.is_same(source) {
        return Ok(());
    }
    let name = state.volume_name(volume);
    let own = label(own);
    let other = label(source);
    Err(Rejected::conflict(format!("standby {name:?} follows {own}, not {other}")))
}

fn prepare(step: &mut Step<'_>, args: &CreateVolume, source: &Source, may_create: bool) -> Outcome {
    validate(source)?;
    if may_create && step.state.volume_named(&args.name).is_none() {
        return create(step, args, source);
    }
    let volume = volumes::named(step.state, &args.name)?;
    check_follows(step.state, volume.id, source)?;
    if args.size_bytes > volume.size_bytes {
        // Growing the volume during an update would make the update's snapshot larger than its backup.
        if let Some(follower) = step.state.lock_holder(volume.id) {
            return Err(attachments::held_by(follower));
        }
        volumes::set_size(step, &args.name, args.size_bytes)?;
        mark_dirty(step, volume.id);
    }
    Ok(Applied::Volume(volume.id))
}

fn create(step: &mut Step<'_>, args: &CreateVolume, source: &Source) -> Outcome {
    let applied = volumes::create(step, args)?;
    if let Applied::Volume(id) = applied {
        note(step, id, format!("follows {}", label(source)));
        let source = source.clone();
        let changed_ms = step.now_ms;
        let row =
            StandbyRow { source, phase: Phase::Dirty, held: None, changed_ms, every_ms: None };
        step.state.policies.standbys.rows.insert(id, row);
    }
    Ok(applied)
}

fn expect(step: &mut Step<'_>, name: &str, every_ms: Option<u64>) -> Outcome {
    let id = volumes::named(step.state, name)?.id;
    let row = StandbyRow { every_ms, ..guards::following(step.state, id)?.clone() };
    if every_ms.is_some_and(|every_ms| every_ms < INTERVAL_MS_MIN) {
        return Err(Rejected::invalid("the interval between updates must be at least 1s"));
    }
    if !step.state.policies.standbys.rows.set(id, Some(row)) {
        return Ok(Applied::Unchanged);
    }
    let when = every_ms.map_or_else(|| "never".to_owned(), |ms| format!("every {ms} ms"));
    note(step, id, format!("updates expected {when}"));
    Ok(Applied::Done)
}

fn mark_dirty(step: &mut Step<'_>, volume: VolumeId) {
    // An unfinished snapshot could include the coming writes.
    snapshot::abort_cut_of(step, volume);
    if let Some(row) = step.state.policies.standbys.rows.get_mut(&volume) {
        row.phase = Phase::Dirty;
    }
}

fn begin_update(step: &mut Step<'_>, session: SessionId, plan: &JobSize) -> Outcome {
    let follower = attachments::find(step.state, session)?;
    let volume = follower.volume;
    if follower.standby_role != Some(Role::Follow) {
        return Err(Rejected::invalid("only a follower's attachment can update a standby"));
    }
    guards::following(step.state, volume)?;
    let applied = job::begin(step, volume, Some(session), Task::UpdateStandby, plan)?;
    mark_dirty(step, volume);
    Ok(applied)
}

/// Returns the snapshot to take for `commits`, or `None` if they have already been applied.
pub(crate) fn check_commit(
    state: &ClusterState,
    commits: &[Commit],
) -> Result<Option<Begin>, Rejected> {
    let ids: BTreeSet<_> = commits.iter().map(|commit| commit.volume).collect();
    if ids.len() != commits.len() || !(1..=snapshot::GROUP_MAX).contains(&ids.len()) {
        let most = snapshot::GROUP_MAX;
        return Err(Rejected::invalid(format!("a commit takes 1 to {most} distinct standbys")));
    }
    if commits.iter().all(|commit| state.is_committed_by(commit.volume, commit.session)) {
        return Ok(None);
    }
    commits.iter().try_for_each(|commit| check_member(state, commit))?;
    check_group(state, commits, &ids)?;
    let request = commits[0].session.0;
    Ok(Some(Begin {
        volumes: ids.iter().map(|&id| state.volume_name(id).to_owned()).collect(),
        name: format!("{SNAPSHOT_ALIAS}-{request}"),
        request,
        // The leader deletes the snapshot if the commit does not follow.
        temporary: true,
        followers: commits.iter().map(|commit| commit.session).collect(),
        ..Begin::default()
    }))
}

fn check_member(state: &ClusterState, commit: &Commit) -> Result<(), Rejected> {
    let Commit { volume, session, source, backup, keys } = commit;
    validate(source)?;
    validate_backup(backup)?;
    let attachment = attachments::find(state, *session)?;
    // Only a standby that awaits its first backup has no data of its own. An unverified standby may have been promoted.
    let is_empty =
        state.standby(*volume).is_some_and(|row| row.phase == Phase::Dirty && row.held.is_none());
    if !is_empty {
        keys::check_same_master(state, *volume, keys.as_ref())?;
    }
    match attachment.standby_role.filter(|_| attachment.volume == *volume) {
        Some(Role::Follow) => check_follows(state, *volume, source),
        Some(Role::Demote) => guards::check_role(state, *volume, Role::Demote),
        None => Err(Rejected::invalid(format!("{session} does not follow volume {volume}"))),
    }
}

/// Fails if `commits` omit a standby of their group, unless the source's group no longer includes that standby's source volume.
fn check_group(
    state: &ClusterState,
    commits: &[Commit],
    ids: &BTreeSet<VolumeId>,
) -> Result<(), Rejected> {
    if commits.iter().all(|commit| commit.backup.group.is_empty()) {
        return Ok(());
    }
    for &id in state.with_standby_groups(ids.clone()).difference(ids) {
        let Ok(StandbyRow { source, .. }) = guards::following(state, id) else { continue };
        let lists = |commit: &Commit| {
            commit.source.cluster == source.cluster
                && commit.backup.group.contains(&source.volume_id)
        };
        if commits.iter().any(lists) {
            return Err(Rejected::conflict(format!(
                "standby {:?} belongs to the same group; update all its members together",
                state.volume_name(id)
            )));
        }
    }
    Ok(())
}

fn commit(step: &mut Step<'_>, commits: &[Commit], id: u64) -> Outcome {
    let Some(cut) = check_commit(step.state, commits)? else { return Ok(Applied::Unchanged) };
    for &Commit { volume, .. } in commits {
        if snapshot::readable(step.state, SnapshotKey { volume, id })?.request != cut.request {
            return Err(Rejected::invalid("the snapshot belongs to another update"));
        }
    }
    for Commit { volume, session, source, backup, keys } in commits.iter().cloned() {
        keys::put(step, volume, keys);
        let before = step.state.standby(volume);
        let superseded = step.state.held_snapshot(volume);
        let every_ms = before.and_then(|row| row.every_ms);
        if check_follows(step.state, volume, &source).is_err() {
            note(step, volume, format!("demoted; follows {}", label(&source)));
            // A demoted volume is no longer backed up, so its backups must not be reported as overdue.
            step.state.policies.backups.rows.remove(&volume);
        }
        let held = Some(Held { backup, snapshot: id, session });
        let changed_ms = step.now_ms;
        let row = StandbyRow { source, phase: Phase::Clean, held, changed_ms, every_ms };
        step.state.policies.standbys.rows.insert(volume, row);
        if let Some(row) = step.state.snapshots.rows.get_mut(&SnapshotKey { volume, id }) {
            row.temporary = false;
        }
        if let Some(key) = superseded {
            snapshot::delete_when_unused(step, key);
        }
        step.state.jobs.rows.remove(&volume);
        drop(attachments::detach(step, session, false));
    }
    Ok(Applied::Done)
}

/// Marks every standby as unverified, so that no follower overwrites it. A standby may have been promoted and written
/// since the metadata was backed up.
pub(super) fn begin_restore(state: &mut ClusterState) {
    let rows = &mut state.policies.standbys.rows;
    for id in rows.keys().copied().collect::<Vec<_>>() {
        if let Some(row) = rows.get_mut(&id).filter(|row| row.phase != Phase::Promoted) {
            row.phase = Phase::Unverified;
        }
    }
}
