#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! Volumes: create, grow, rename, trash, purge.

use tidewater_proto::{
    geometry::{BLOCK_BYTES, SEGMENT_BYTES, VOLUME_BYTES_MAX},
    ids::{Revision, Token, VolumeId},
    labels::Labels,
};

use super::{
    Step, erasure, events::Note, failover, keys, labels, live, migration, old_logs::records_sizes,
    predict, quota, sets, snapshot, standby::guards, templates,
};
use crate::state::{
    ClusterState,
    command::{CreateVolume, REPAIR},
    job::Task,
    outcome::{Applied, Limit, Outcome, Rejected},
    rows::{EventKind, RetiredRow, Trashed, VolumeRow},
    table::RetiredKey,
};

const NAME_BYTES_MAX: usize = 255;
const REPLICAS_MAX: u8 = 5;
const VOLUMES_MAX: usize = 100_000;
/// Maximum segments per volume. The attach reply must fit all their records in one message.
const SEGMENTS_MAX: usize = 65_536;

/// Maximum length of a volume's size history, from which a mount can detect that its file system has missed a resize.
const SIZES_MAX: usize = 32;
/// Number of request ids of relative resizes that a volume keeps, so that a retry does not grow the volume twice.
const GROWN_BY_MAX: usize = 128;

pub(super) fn is_name(name: &str) -> bool {
    (1..=NAME_BYTES_MAX).contains(&name.len()) && !name.chars().any(char::is_control)
}

fn check_size(state: &ClusterState, size_bytes: u64) -> Result<(), Rejected> {
    let valid =
        size_bytes.is_multiple_of(BLOCK_BYTES) && (1..=VOLUME_BYTES_MAX).contains(&size_bytes);
    if !valid {
        return Err(Rejected::BadSize { size_bytes });
    }
    let segment_bytes = state.cluster().map_or(SEGMENT_BYTES, |cluster| cluster.segment_bytes);
    if size_bytes.div_ceil(segment_bytes) > SEGMENTS_MAX as u64 {
        return Err(Rejected::LimitReached { what: Limit::Segments, limit: SEGMENTS_MAX });
    }
    Ok(())
}

pub(super) fn check_free_name(state: &ClusterState, name: &str) -> Result<(), Rejected> {
    if !is_name(name) {
        return Err(Rejected::BadName);
    }
    if state.index.names.contains_key(name) {
        return Err(Rejected::VolumeExists { name: name.to_owned() });
    }
    Ok(())
}

/// The volume outside the trash that has this name.
pub(super) fn named(state: &ClusterState, name: &str) -> Result<VolumeRow, Rejected> {
    state
        .volume_named(name)
        .cloned()
        .ok_or_else(|| Rejected::UnknownVolume { name: name.to_owned() })
}

fn note(volume: &VolumeRow, detail: String) -> Note<'static> {
    Note::by("operator", volume.name.clone(), detail)
}

/// Checks that all of `volumes`, whose names differ, can be created.
pub(super) fn check_all_new(
    state: &ClusterState,
    volumes: &[CreateVolume],
) -> Result<(), Rejected> {
    for args in volumes {
        check_free_name(state, &args.name)?;
        check_size(state, args.size_bytes)?;
        check_replicas(args.replicas)?;
    }
    if state.volumes.len() + volumes.len() > VOLUMES_MAX {
        return Err(Rejected::LimitReached { what: Limit::Volumes, limit: VOLUMES_MAX });
    }
    labels::check(state, volumes.iter().map(|args| &args.labels), &Labels::new())?;
    quota::check_new(state, volumes, None)
}

pub(super) fn create(step: &mut Step<'_>, args: &CreateVolume) -> Outcome {
    check_all_new(step.state, std::slice::from_ref(args))?;
    Ok(Applied::Volume(insert(step, args)))
}

/// Creates a volume without any check.
pub(super) fn insert(step: &mut Step<'_>, args: &CreateVolume) -> VolumeId {
    let id = VolumeId(step.draw(|c| &mut c.volume));
    let volume = VolumeRow {
        id,
        name: args.name.clone(),
        size_bytes: args.size_bytes,
        replicas: args.replicas,
        durability: args.durability,
        token: Token(0),
        created_ms: step.now_ms,
        trashed: None,
        exclusive_last: false,
        ended: Vec::new(),
        grown_by: Vec::new(),
        sizes: records_sizes(step.state).then_some(args.size_bytes).into_iter().collect(),
        tenure: 0,
        handover: None,
    };
    let detail = format!("{id}, {} bytes, {} replicas", args.size_bytes, args.replicas);
    step.event(EventKind::VolumeCreated, note(&volume, detail));
    step.state.index.names.insert(args.name.clone(), id);
    step.state.volumes.insert(id, volume);
    keys::put(step, id, args.keys.clone());
    labels::put(step, id, args.labels.clone());
    id
}

pub(super) fn resize(step: &mut Step<'_>, name: &str, size_bytes: u64) -> Outcome {
    if let Some(volume) = step.state.volume_named(name) {
        guards::refuse(step.state, volume.id, "resized")?;
    }
    set_size(step, name, size_bytes)
}

pub(super) fn set_size(step: &mut Step<'_>, name: &str, size_bytes: u64) -> Outcome {
    check_size(step.state, size_bytes)?;
    let mut volume = named(step.state, name)?;
    if size_bytes < volume.size_bytes {
        return Err(Rejected::Shrink { size_bytes: volume.size_bytes });
    }
    let id = volume.id;
    if records_sizes(step.state) {
        volume.sizes.extend([volume.size_bytes, size_bytes]);
        volume.sizes.dedup();
        volume.sizes.drain(..volume.sizes.len().saturating_sub(SIZES_MAX));
    }
    volume.size_bytes = size_bytes;
    quota::check_change(step.state, &volume)?;
    // An import from a pipe grows in thousands of steps, which would displace all other events.
    let task = step.state.jobs.rows.get(&id).map(|row| &row.task);
    if !(records_sizes(step.state) && matches!(task, Some(Task::Import { .. }))) {
        step.event(EventKind::VolumeResized, note(&volume, format!("{size_bytes} bytes")));
    }
    step.state.volumes.insert(id, volume);
    Ok(Applied::Volume(id))
}

pub(super) fn grow(step: &mut Step<'_>, name: &str, added_bytes: u64, request: u64) -> Outcome {
    let VolumeRow { id, size_bytes, grown_by, .. } = named(step.state, name)?;
    if !grown_by.contains(&request) {
        resize(step, name, size_bytes.saturating_add(added_bytes))?;
        if let Some(VolumeRow { grown_by, .. }) = step.state.volumes.get_mut(&id) {
            grown_by.push(request);
            grown_by.drain(..grown_by.len().saturating_sub(GROWN_BY_MAX));
        }
    }
    Ok(Applied::Volume(id))
}

pub(super) fn rename(step: &mut Step<'_>, name: &str, to: &str) -> Outcome {
    let mut volume = named(step.state, name)?;
    check_free_name(step.state, to)?;
    let id = volume.id;
    failover::check_rename(step.state, id)?;
    quota::check_change(step.state, &VolumeRow { name: to.to_owned(), ..volume.clone() })?;
    step.event(EventKind::VolumeRenamed, note(&volume, format!("to {to:?}")));
    step.state.index.names.remove(name);
    step.state.index.names.insert(to.to_owned(), id);
    to.clone_into(&mut volume.name);
    step.state.volumes.insert(id, volume);
    Ok(Applied::Volume(id))
}

pub(super) fn delete(step: &mut Step<'_>, name: &str, keep_ms: u64) -> Outcome {
    let mut volume = named(step.state, name)?;
    let id = volume.id;
    templates::dead_descendants(step.state, &volume)?;
    failover::check_delete(step.state, id)?;
    let job = live::job_session(step.state, id);
    if let Some(held) = step.state.attachments_of(id).find(|held| Some(held.session) != job) {
        return Err(super::attachments::held_by(held));
    }
    live::end_job(step, id);
    let purge_ms = step.now_ms.saturating_add(keep_ms);
    let deleted_ms = step.now_ms;
    let deletion = step.revision;
    volume.trashed = Some(Trashed { deleted_ms, purge_ms, deletion, waited_ms: 0 });
    step.event(EventKind::VolumeDeleted, note(&volume, id.to_string()));
    step.state.index.names.remove(name);
    step.state.index.trashed.insert(id);
    step.state.volumes.insert(id, volume);
    Ok(Applied::Volume(id))
}

fn trashed(state: &ClusterState, id: VolumeId) -> Result<(VolumeRow, Trashed), Rejected> {
    let volume = state.volumes.get(&id).ok_or(Rejected::UnknownVolumeId { id })?;
    let stay = volume.trashed.ok_or(Rejected::NotInTrash { id })?;
    Ok((volume.clone(), stay))
}

/// Returns the trashed volume, unless it has been restored and deleted again since `deletion`.
fn trashed_since(
    state: &ClusterState,
    id: VolumeId,
    deletion: Revision,
) -> Result<(VolumeRow, Trashed), Rejected> {
    let (volume, stay) = trashed(state, id)?;
    if stay.deletion != deletion {
        return Err(Rejected::OtherDeletion { id });
    }
    Ok((volume, stay))
}

/// Records a volume's elapsed time in the trash, from which the next leader resumes counting.
pub(super) fn age(
    step: &mut Step<'_>,
    id: VolumeId,
    deletion: Revision,
    waited_ms: u64,
) -> Outcome {
    let (mut volume, stay) = trashed_since(step.state, id, deletion)?;
    if waited_ms <= stay.waited_ms {
        return Ok(Applied::Unchanged);
    }
    volume.trashed = Some(Trashed { waited_ms, ..stay });
    step.state.volumes.insert(id, volume);
    Ok(Applied::Done)
}

/// Restores a volume from the trash, renaming it if `name` is not empty.
pub(super) fn restore(step: &mut Step<'_>, id: VolumeId, name: &str) -> Outcome {
    let (mut volume, _) = trashed(step.state, id)?;
    if !name.is_empty() {
        name.clone_into(&mut volume.name);
    }
    check_free_name(step.state, &volume.name)?;
    templates::check_restore(step.state, id)?;
    volume.trashed = None;
    quota::check_change(step.state, &volume)?;
    step.state.index.trashed.remove(&id);
    step.event(EventKind::VolumeRestored, note(&volume, id.to_string()));
    step.state.index.names.insert(volume.name.clone(), id);
    step.state.volumes.insert(id, volume);
    Ok(Applied::Volume(id))
}

/// Purges a trashed volume, removing its records and retiring its replicas. If given, `deletion` must match
/// the volume's latest deletion.
pub(super) fn purge(step: &mut Step<'_>, id: VolumeId, deletion: Option<Revision>) -> Outcome {
    let ((volume, _), actor, reason) = match deletion {
        Some(deletion) => {
            (trashed_since(step.state, id, deletion)?, REPAIR, "its time in the trash is over")
        }
        None => (trashed(step.state, id)?, "operator", "asked to purge"),
    };
    // Only an operator's purge also purges the retired templates that inherit from this volume, which ends their time
    // in the trash early.
    if deletion.is_none() {
        for descendant in templates::dead_descendants(step.state, &volume)? {
            purge(step, descendant, None)?;
        }
    }
    // After a metadata restore, the primaries' reports may reveal clones of a volume in the trash.
    snapshot::check_no_clones_of(step.state, &volume)?;
    snapshot::forget_volume(step, id);
    step.state.jobs.rows.remove(&id);
    step.state.jobs.cancelled.remove(&id);
    step.state.jobs.live.remove(&id);
    step.state.policies.backups.rows.remove(&id);
    step.state.policies.standbys.rows.remove(&id);
    super::limits::forget_volume(step, id);
    keys::put(step, id, None);
    labels::replace(step.state, id, Labels::new());
    migration::cancel(step, id, "the volume was purged");
    step.state.migrations.homes.remove(&id);
    step.state.policies.slo.volumes.remove(&id);
    predict::forget_volume(step, id);
    step.state.policies.tiering.volumes.remove(&id);
    step.state.policies.tiering.owners.remove(&id);
    erasure::forget_volume(step, id);
    let segments: Vec<_> = step.state.segments_of(id, 0).map(|r| r.segment).collect();
    for &segment in &segments {
        let Some(record) = step.state.remove_segment(segment) else { continue };
        let replicas = record.copies().map(|member| (member.server, member.replica));
        let fragments = record.coding.locations().map(|fragment| (fragment.server, fragment.id));
        for (server, replica) in replicas.chain(fragments) {
            let key = RetiredKey { server, segment, replica };
            step.state.retired.insert(key, RetiredRow { retired_ms: step.now_ms });
        }
    }
    let detail = format!("{id}, {} segments", segments.len());
    step.event(EventKind::VolumePurged, Note { actor, reason, ..note(&volume, detail) });
    step.state.index.trashed.remove(&id);
    step.state.volumes.remove(&id);
    Ok(Applied::Done)
}

/// Changes the replication factor. Repair then grows or shrinks each replica set.
pub(super) fn set_replicas(step: &mut Step<'_>, name: &str, replicas: u8) -> Outcome {
    let volume = named(step.state, name)?;
    check_replicas(replicas)?;
    if replicas == volume.replicas {
        return Ok(Applied::Unchanged);
    }
    migration::check_idle(step.state, volume.id)?;
    if replicas > volume.replicas {
        erasure::check_replicas(step.state, volume.id, replicas)?;
        quota::check_change(step.state, &VolumeRow { replicas, ..volume.clone() })?;
    }
    for mut record in step.records_of(volume.id) {
        record.replicas = replicas;
        sets::adjust_floor(&mut record);
        super::recovery::retire_discarded(step, &mut record);
        step.put_segment(record);
    }
    let detail = format!("from {} to {replicas} replicas", volume.replicas);
    step.event(EventKind::ReplicasChanged, note(&volume, detail));
    step.state.volumes.insert(volume.id, VolumeRow { replicas, ..volume });
    Ok(Applied::Done)
}

pub(super) fn check_replicas(replicas: u8) -> Result<(), Rejected> {
    if !(1..=REPLICAS_MAX).contains(&replicas) {
        return Err(Rejected::BadReplicas { replicas });
    }
    Ok(())
}
