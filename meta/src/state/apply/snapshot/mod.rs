#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! Snapshots: cuts, deletion and schedules.

mod access;
pub(crate) mod group;
mod reconcile;
pub(super) mod rollback;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;

use tidewater_proto::{
    feature_level::RELEASE_0_5,
    ids::VolumeId,
    labels::Labels,
    snapshot::{Cut, SnapshotSet},
};

pub(crate) use self::access::ancestor_attachment;
pub(super) use self::{
    access::{DEPTH_MAX, attach_plain, readable},
    reconcile::begin_restore,
};
use super::{Step, attachments, events::Note, protection, standby::guards, volumes};
use crate::state::{
    ClusterState,
    outcome::{Applied, Outcome, Rejected},
    rows::{EventKind, VolumeRow},
    snapshot::{Begin, CutRow, Op, Ranges, Schedule, SnapshotKey, SnapshotRow},
};

/// Snapshots of admins and schedules per volume.
pub(crate) const SNAPSHOTS_MAX: usize = 256;
/// The most snapshots per volume that programs may own. They are counted separately, so that a program cannot use up
/// `SNAPSHOTS_MAX`. A segment's version table has room for somewhat more than both limits together.
const OWNED_MAX: usize = 32;
/// Prefixes of generated snapshot names. If a program took such a name first, a schedule or a rollback would fail.
const RESERVED_PREFIXES: [&str; 3] = ["auto-", "before-rollback-", "recovered-"];
/// Deleted snapshots per segment whose space is not yet free.
const DELETED_MAX: usize = 1_024;
/// Volumes in one cut.
pub(crate) const GROUP_MAX: usize = 64;
const NAME_BYTES_MAX: usize = 128;
pub(super) const INTERVAL_MS_MIN: u64 = 1_000;
/// Clones named in one refusal.
const CLONES_NAMED: usize = 10;

pub(super) fn apply(step: &mut Step<'_>, op: &Op) -> Outcome {
    match op {
        Op::Begin(args) => begin(step, args, args.hold_ms),
        Op::Prepare(args) => begin(step, args, 0),
        Op::Hold { id, hold_ms } => hold(step, *id, *hold_ms),
        Op::Restart { id } => restart(step, *id),
        Op::Finish { id } => finish(step, *id),
        Op::Abort { id } => Ok(abort(step, *id)),
        Op::Delete { volume, name, actor } => delete(step, volume, name, actor),
        Op::DeleteOwn { volume, name, owner } => delete_own(step, volume, name, owner),
        Op::Release { volume, name } => release(step, volume, name),
        Op::Clone { volume, snapshot, name } => {
            access::clone(step, volume, snapshot, name, None, &Labels::new())
        }
        Op::SizedClone { volume, snapshot, name, size_bytes } => {
            access::clone(step, volume, snapshot, name, Some(*size_bytes), &Labels::new())
        }
        Op::LabelledClone { volume, snapshot, name, size_bytes, labels } => {
            access::clone(step, volume, snapshot, name, *size_bytes, labels)
        }
        Op::Attach { attach, snapshot, roll_back_to } => {
            access::attach(step, attach, snapshot, roll_back_to)
        }
        Op::CloneGroup { clones, labels } => group::clone(step, clones, labels),
        Op::FinishRollback { session } => rollback::finish(step, &[*session]),
        Op::LockGroupRollback(sessions) => rollback::lock(step, sessions),
        Op::FinishGroupRollback(sessions) => rollback::finish(step, sessions),
        Op::FinishFlatten { session } => access::finish_flatten(step, *session),
        Op::SetSchedule { volume, schedule } => set_schedule(step, volume, *schedule),
        Op::Reconcile(reports) => Ok(reconcile::run(step, reports)),
    }
}

fn note(step: &mut Step<'_>, actor: &str, subject: String, detail: impl Into<String>) {
    step.event(EventKind::SnapshotChanged, Note::by(actor, subject, detail));
}

/// Applies `change` to the set of each segment of `volume`, given the segment's index.
pub(super) fn edit_segments(
    step: &mut Step<'_>,
    volume: VolumeId,
    change: impl Fn(u32, &mut SnapshotSet),
) {
    let records: Vec<_> = step.state.segments_of(volume, 0).cloned().collect();
    for before in records {
        let mut record = before.as_ref().clone();
        change(record.segment.index, &mut record.snapshots);
        if record.snapshots != before.snapshots {
            step.put_segment(record);
        }
    }
}

/// Returns the volumes of a cut, or the reason why it cannot begin.
pub(crate) fn check_begin(state: &ClusterState, args: &Begin) -> Result<Vec<VolumeRow>, Rejected> {
    let name = &args.name;
    if !volumes::is_name(name) || name.len() > NAME_BYTES_MAX || name.contains(['@', '/']) {
        return Err(Rejected::invalid(format!(
            "a snapshot name must have 1 to {NAME_BYTES_MAX} bytes, without @, / or control characters"
        )));
    }
    let names: BTreeSet<&String> = args.volumes.iter().collect();
    if !(1..=GROUP_MAX).contains(&names.len()) {
        return Err(Rejected::invalid(format!("a snapshot takes 1 to {GROUP_MAX} volumes")));
    }
    let check = |volume: &String| {
        let row = volumes::named(state, volume)?;
        let snapshots = &state.snapshots;
        let existing = snapshots.named(row.id, name);
        if existing.is_some_and(|(key, _)| !snapshots.cuts.contains(&key.id)) {
            return Err(Rejected::SnapshotExists { name: format!("{volume}@{name}") });
        }
        rollback::check_unlocked(state, &row)?;
        state.check_restored(row.id, "snapshotted or backed up")?;
        guards::check_snapshot(state, row.id, &args.followers)?;
        let mut sets = state.segments_of(row.id, 0).map(|record| &record.snapshots);
        // An undo snapshot or a standby's next backup may exceed the limit by one, so the limit blocks neither.
        let is_undo = state.jobs.pending_undo(row.id).is_some_and(|undo| undo == *name);
        let is_owned = !args.owner.is_empty();
        let (most, deleted_most, whose) = if is_owned {
            (OWNED_MAX, DELETED_MAX / 2, " that programs created")
        } else {
            (SNAPSHOTS_MAX, DELETED_MAX, "")
        };
        let alike = snapshots.of(row.id).filter(|(_, other)| other.owner.is_empty() != is_owned);
        let reserved = RESERVED_PREFIXES.into_iter().find(|&prefix| name.starts_with(prefix));
        if let Some(prefix) = reserved.filter(|_| is_owned && !is_undo) {
            Err(Rejected::invalid(format!(
                "snapshot names that start with {prefix:?} need the role admin; choose another name"
            )))
        } else if alike.count() >= most + usize::from(is_undo || !args.followers.is_empty()) {
            let limit = format!("volume {volume:?} has {most} snapshots{whose}; delete one first");
            Err(Rejected::conflict(limit))
        } else if sets.any(|set| set.deleted.len() >= deleted_most) {
            Err(Rejected::conflict(format!("volume {volume:?} is still freeing deleted snapshots")))
        } else {
            Ok(row)
        }
    };
    names.into_iter().map(check).collect()
}

fn begin(step: &mut Step<'_>, args: &Begin, hold_ms: u32) -> Outcome {
    let volumes = check_begin(step.state, args)?;
    if volumes.iter().any(|volume| step.state.snapshots.cut_of(volume.id).is_some()) {
        return Err(Rejected::NotReady);
    }
    let is_counted = volumes.len() > 1 && step.state.feature_level() >= RELEASE_0_5;
    let row = SnapshotRow {
        name: args.name.clone(),
        size_bytes: 0,
        created_ms: 0,
        segments: Ranges::default(),
        expected: 0,
        scheduled: args.scheduled,
        request: args.request,
        temporary: args.temporary,
        owner: args.owner.clone(),
        policy: args.policy.clone(),
        cut_volumes: if is_counted { volumes.len() as u32 } else { 0 },
    };
    Ok(put_cut(step, step.revision.0, &volumes, &row, hold_ms))
}

/// The volumes of a cut in progress, and the row of one of them.
fn open_cut(state: &ClusterState, id: u64) -> Result<(Vec<VolumeRow>, SnapshotRow), Rejected> {
    let cut = state.snapshots.cuts.get(&id).ok_or(Rejected::NotReady)?;
    let volumes = cut.volumes.iter().map(|volume| state.volumes.get(volume).cloned());
    let row = cut
        .volumes
        .first()
        .and_then(|&volume| state.snapshots.rows.get(&SnapshotKey { volume, id }));
    volumes.collect::<Option<_>>().zip(row.cloned()).ok_or(Rejected::NotReady)
}

fn hold(step: &mut Step<'_>, id: u64, hold_ms: u32) -> Outcome {
    let (volumes, row) = open_cut(step.state, id)?;
    if hold_ms == 0 || step.state.snapshots.cuts.get(&id).is_some_and(|cut| cut.hold_ms > 0) {
        return Err(Rejected::NotReady);
    }
    // A rollback may have begun during the preparation.
    for volume in &volumes {
        rollback::check_unlocked(step.state, volume)?;
    }
    Ok(put_cut(step, id, &volumes, &row, hold_ms))
}

fn restart(step: &mut Step<'_>, id: u64) -> Outcome {
    let (volumes, row) = open_cut(step.state, id)?;
    abort(step, id);
    Ok(put_cut(step, step.revision.0, &volumes, &row, 0))
}

/// Records the cut `id` of the volumes as they are now. `like` gives the snapshot's name and requester.
fn put_cut(
    step: &mut Step<'_>,
    id: u64,
    volumes: &[VolumeRow],
    like: &SnapshotRow,
    hold_ms: u32,
) -> Applied {
    for volume in volumes {
        let placed = step.state.segments_of(volume.id, 0).map(|record| record.segment.index);
        let segments = Ranges::of(placed);
        let expected = segments.iter().count() as u32;
        let size_bytes = volume.size_bytes;
        let created_ms = step.now_ms;
        let row = SnapshotRow { size_bytes, created_ms, segments, expected, ..like.clone() };
        step.state.snapshots.rows.insert(SnapshotKey { volume: volume.id, id }, row);
        let cut = Cut { id, segments: expected, hold_ms };
        edit_segments(step, volume.id, |_, set| {
            set.live.extend((!cut.is_preparing()).then_some(id));
            set.cut = Some(cut);
        });
    }
    let volumes = volumes.iter().map(|volume| volume.id).collect();
    step.state.snapshots.cuts.insert(id, CutRow { volumes, hold_ms });
    Applied::Id(id)
}

fn finish(step: &mut Step<'_>, id: u64) -> Outcome {
    // A return could replace the log in which a provisional primary has found its marker (INV-RETURN).
    let is_provisional = |&volume: &VolumeId| {
        step.state.segments_of(volume, 0).any(|record| record.is_provisional())
    };
    let is_unfinished = |cut: &CutRow| cut.hold_ms == 0 || cut.volumes.iter().any(is_provisional);
    if step.state.snapshots.cuts.get(&id).is_some_and(is_unfinished) {
        return Err(Rejected::NotReady);
    }
    let cut = step.state.snapshots.cuts.remove(&id).ok_or(Rejected::NotReady)?;
    for volume in cut.volumes {
        edit_segments(step, volume, |_, set| set.cut = None);
        let key = SnapshotKey { volume, id };
        let row = step.state.snapshots.rows.get(&key).cloned();
        if let Some(SnapshotRow { policy: Some(mark), created_ms, .. }) = &row {
            protection::record_snapshot(step, key, mark, *created_ms);
            continue;
        }
        let scheduled = row.is_some_and(|row| row.scheduled);
        let label = step.state.snapshot_label(key);
        note(step, if scheduled { "schedule" } else { "operator" }, label, "created");
    }
    Ok(Applied::Id(id))
}

fn abort(step: &mut Step<'_>, id: u64) -> Applied {
    let Some(cut) = step.state.snapshots.cuts.remove(&id) else { return Applied::Unchanged };
    for volume in cut.volumes {
        remove(step, SnapshotKey { volume, id });
    }
    Applied::Done
}

pub(super) fn abort_cut_of(step: &mut Step<'_>, volume: VolumeId) {
    if let Some((id, _)) = step.state.snapshots.cut_of(volume) {
        abort(step, id);
    }
}

/// Deletes a snapshot now, or leaves it to the leader to delete after its last reader and clone.
pub(super) fn delete_when_unused(step: &mut Step<'_>, key: SnapshotKey) {
    let is_used = step.state.attachments_of(key.volume).any(|row| row.snapshot == key.id)
        || step.state.snapshots.clones.values().any(|clone| clone.parent == key);
    if !is_used {
        remove(step, key);
    } else if let Some(row) = step.state.snapshots.rows.get_mut(&key) {
        row.temporary = true;
    }
}

/// Removes a snapshot's row, and orders the primaries to free its space.
pub(super) fn remove(step: &mut Step<'_>, key: SnapshotKey) {
    step.state.snapshots.rows.remove(&key);
    edit_segments(step, key.volume, |_, set| {
        let prepared = set.cut.take_if(|cut| cut.id == key.id).filter(|cut| cut.is_preparing());
        set.deleted.extend(prepared.map(|cut| cut.id));
        set.deleted.extend(set.live.extract_if(.., |id| *id == key.id));
    });
}

fn delete(step: &mut Step<'_>, volume: &str, name: &str, actor: &str) -> Outcome {
    let (key, _) = step.state.snapshot_named(volume, name)?;
    delete_key(step, key, actor)
}

fn delete_own(step: &mut Step<'_>, volume: &str, name: &str, owner: &str) -> Outcome {
    let (key, row) = step.state.snapshot_named(volume, name)?;
    if row.owner != owner {
        let label = step.state.snapshot_label(key);
        return Err(Rejected::conflict(format!(
            "program {owner:?} did not create snapshot {label:?}; deleting it needs the role admin"
        )));
    }
    delete_key(step, key, owner)
}

fn release(step: &mut Step<'_>, volume: &str, name: &str) -> Outcome {
    let (key, row) = step.state.snapshot_named(volume, name)?;
    guards::check_not_held(step.state, key)?;
    if !step.state.snapshots.clones.iter().any(|(_, clone)| clone.parent == key) {
        return delete_key(step, key, "operator");
    }
    let name = format!(".released-{}", key.id);
    let label = step.state.snapshot_label(key);
    if step.state.snapshots.named(key.volume, &name).is_some_and(|(other, _)| other != key) {
        return Err(Rejected::SnapshotExists { name: format!("{volume}@{name}") });
    }
    let detail = format!("released as {name:?}");
    let row = SnapshotRow { name, temporary: true, scheduled: false, ..row.clone() };
    step.state.snapshots.rows.insert(key, row);
    note(step, "operator", label, detail);
    Ok(Applied::Done)
}

fn delete_key(step: &mut Step<'_>, key: SnapshotKey, actor: &str) -> Outcome {
    guards::check_not_held(step.state, key)?;
    let label = step.state.snapshot_label(key);
    if step.state.snapshots.cuts.contains(&key.id) {
        return Err(Rejected::conflict(format!("snapshot {label:?} is still being created")));
    }
    if step.state.snapshots.rollbacks.get(&key.volume).is_some_and(|row| row.snapshot == key.id) {
        return Err(Rejected::conflict(format!("a rollback to {label:?} is unfinished")));
    }
    if step.state.jobs.undo(key.volume) == Some(key.id) {
        return Err(Rejected::conflict(format!(
            "snapshot {label:?} is needed to undo an unfinished rollback; see `tidewater job list`"
        )));
    }
    check_no_clones(step.state, &format!("snapshot {label:?}"), |parent| parent == key)?;
    let readers = step.state.attachments_of(key.volume).filter(|row| row.snapshot == key.id);
    for reader in readers.cloned().collect::<Vec<_>>() {
        attachments::end(step, &reader, "the snapshot was deleted");
    }
    remove(step, key);
    note(step, actor, label, "deleted");
    Ok(Applied::Done)
}

fn check_no_clones(
    state: &ClusterState,
    what: &str,
    is_parent: impl Fn(SnapshotKey) -> bool,
) -> Result<(), Rejected> {
    let names = state.clone_names(is_parent);
    if names.is_empty() {
        return Ok(());
    }
    let listed: Vec<_> = names.iter().take(CLONES_NAMED).map(|name| format!("{name:?}")).collect();
    let more = if names.len() > CLONES_NAMED { " and others" } else { "" };
    Err(Rejected::conflict(format!(
        "{what} has the clones {}{more}; flatten them, or delete them and purge them from the trash; \
         `tidewater volume retire` instead deletes the entire volume once its last clone is gone",
        listed.join(", ")
    )))
}

/// Fails if any clone inherits from `volume`.
pub(super) fn check_no_clones_of(state: &ClusterState, volume: &VolumeRow) -> Result<(), Rejected> {
    let what = format!("volume {:?}", volume.name);
    check_no_clones(state, &what, |parent| parent.volume == volume.id)
}

fn set_schedule(step: &mut Step<'_>, name: &str, schedule: Option<Schedule>) -> Outcome {
    let volume = volumes::named(step.state, name)?;
    let detail = if let Some(schedule @ Schedule { every_ms, keep }) = schedule {
        // Old snapshots are deleted only after the new one exists, so `keep` must leave room for one more.
        if every_ms < INTERVAL_MS_MIN || !(1..SNAPSHOTS_MAX).contains(&(keep as usize)) {
            let most = SNAPSHOTS_MAX - 1;
            return Err(Rejected::invalid(format!(
                "a schedule needs an interval of at least 1s and must keep 1 to {most} snapshots"
            )));
        }
        step.state.snapshots.schedules.insert(volume.id, schedule);
        format!("scheduled every {every_ms} ms, keeping {keep}")
    } else if step.state.snapshots.schedules.remove(&volume.id).is_some() {
        "schedule removed".to_owned()
    } else {
        return Ok(Applied::Unchanged);
    };
    note(step, "operator", volume.name, detail);
    Ok(Applied::Done)
}

/// Removes the rows of a volume that is being purged.
pub(super) fn forget_volume(step: &mut Step<'_>, volume: VolumeId) {
    abort_cut_of(step, volume);
    let tables = &mut step.state.snapshots;
    for key in tables.of(volume).map(|(key, _)| key).collect::<Vec<_>>() {
        tables.rows.remove(&key);
    }
    tables.clones.remove(&volume);
    tables.rollbacks.remove(&volume);
    tables.rollback_groups.remove(&volume);
    tables.schedules.remove(&volume);
    step.state.policies.protection.assigned.remove(&volume);
    step.state.policies.protection.records.remove(&volume);
}
