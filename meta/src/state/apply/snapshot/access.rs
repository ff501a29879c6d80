#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! Using snapshots: attachments, clones and flattening.

use tidewater_proto::{
    ids::{SessionId, VolumeId},
    labels::Labels,
    snapshot::Origin,
};

use super::{Step, attachments, edit_segments, guards, note, rollback, volumes};
use crate::state::{
    ClusterState,
    command::{Attach, CreateVolume},
    outcome::{Applied, Outcome, Rejected},
    rows::{AttachMode, AttachState, AttachmentRow, VolumeRow},
    snapshot::{CloneRow, SnapshotKey, SnapshotRow},
};

/// Ancestors of a clone. A read may visit each of them.
pub(in crate::state::apply) const DEPTH_MAX: usize = 8;

pub(in crate::state::apply) fn readable(
    state: &ClusterState,
    key: SnapshotKey,
) -> Result<&SnapshotRow, Rejected> {
    let problem = match state.snapshots.rows.get(&key) {
        Some(_) if state.snapshots.cuts.contains(&key.id) => "is still being created",
        Some(row) if row.is_complete() => return Ok(row),
        Some(_) => "is incomplete: some segments do not have it",
        None => "is unknown",
    };
    Err(Rejected::conflict(format!("snapshot {:?} {problem}", state.snapshot_label(key))))
}

/// The read-only attachment of `volume` that a clone's session implies. It is never stored: the clone already
/// keeps its ancestors from being deleted, and a derived attachment cannot outlive its session or a flatten.
pub(crate) fn ancestor_attachment(
    state: &ClusterState,
    session: SessionId,
    volume: VolumeId,
) -> Result<AttachmentRow, Rejected> {
    let row = state.attachments.get(&session).ok_or(Rejected::UnknownSession { session })?;
    let key = state.snapshots.ancestors(row.volume).find(|key| key.volume == volume);
    let key = key.ok_or_else(|| {
        Rejected::not_found(format!("volume {} does not inherit from volume {volume}", row.volume))
    })?;
    readable(state, key)?;
    let token = state.volumes.get(&volume).ok_or(Rejected::UnknownVolumeId { id: volume })?.token;
    let mode = AttachMode::ReadOnly;
    let ready = AttachState::Ready;
    Ok(AttachmentRow { volume, mode, token, state: ready, snapshot: key.id, ..row.clone() })
}

pub(super) fn readable_named(
    state: &ClusterState,
    volume: &str,
    name: &str,
) -> Result<SnapshotKey, Rejected> {
    let (key, _) = state.snapshot_named(volume, name)?;
    readable(state, key).map(|_| key)
}

fn is_retry(state: &ClusterState, args: &Attach) -> bool {
    state.index.requests.contains_key(&args.request)
}

/// Attaches for a client that would read zeroes in place of a clone's inherited data.
pub(in crate::state::apply) fn attach_plain(step: &mut Step<'_>, args: &Attach) -> Outcome {
    if let Some(volume) =
        step.state.volume_named(&args.volume).filter(|_| !is_retry(step.state, args))
    {
        rollback::check_unlocked(step.state, volume)?;
        guards::refuse(step.state, volume.id, "attached by a client that predates snapshots")?;
        if step.state.snapshots.clones.contains(&volume.id) {
            let name = &volume.name;
            return Err(Rejected::conflict(format!(
                "volume {name:?} is a clone, which this client cannot read; upgrade the client or \
                 flatten the volume"
            )));
        }
    }
    attachments::attach(step, args, 0)
}

/// Refuses while rebuilt metadata may lack a parent, because the client would read zeroes in place of inherited data.
fn check_ancestry_known(state: &ClusterState, volume: VolumeId) -> Result<(), Rejected> {
    let ancestors = state.snapshots.ancestors(volume).map(|key| key.volume);
    match std::iter::once(volume).chain(ancestors).find(|&id| state.is_origin_unknown(id)) {
        Some(id) => Err(Rejected::OriginUnknown { name: state.volume_name(id).to_owned() }),
        None => Ok(()),
    }
}

pub(super) fn attach(
    step: &mut Step<'_>,
    args: &Attach,
    snapshot: &str,
    roll_back_to: &str,
) -> Outcome {
    if is_retry(step.state, args) {
        return attachments::attach(step, args, 0);
    }
    let state = &*step.state;
    let is_label = snapshot.is_empty() && state.volume_named(&args.volume).is_none();
    let label = args.volume.rsplit_once('@').filter(|(volume, name)| {
        is_label && !name.is_empty() && state.volume_named(volume).is_some()
    });
    let (name, snapshot) = label.unwrap_or((&args.volume, snapshot));
    let volume = volumes::named(state, name)?;
    check_ancestry_known(state, volume.id)?;
    if let Some(clone) = state.snapshots.clones.get(&volume.id) {
        readable(state, clone.parent)?;
    }
    if !snapshot.is_empty() {
        let key = readable_named(state, name, snapshot)?;
        let reader = Attach { volume: volume.name, mode: AttachMode::ReadOnly, ..args.clone() };
        return attachments::attach(step, &reader, key.id);
    }
    if roll_back_to.is_empty() {
        rollback::check_unlocked(state, &volume)?;
        return attachments::attach(step, args, 0);
    }
    let key = readable_named(state, name, roll_back_to)?;
    rollback::attach(step, args, key)
}

pub(super) fn clone(
    step: &mut Step<'_>,
    volume: &str,
    snapshot: &str,
    name: &str,
    size_bytes: Option<u64>,
    labels: &Labels,
) -> Outcome {
    let parent = readable_named(step.state, volume, snapshot)?;
    let args = plan_clone(step.state, parent, name, size_bytes, labels.clone())?;
    create_clone(step, parent, &args)
}

/// Describes a clone of `parent`. Does not check that the volume can be created.
pub(super) fn plan_clone(
    state: &ClusterState,
    parent: SnapshotKey,
    name: &str,
    size_bytes: Option<u64>,
    labels: Labels,
) -> Result<CreateVolume, Rejected> {
    let clones = &state.snapshots.clones;
    let up = |volume: &VolumeId| clones.get(volume).map(|row| row.parent.volume);
    if std::iter::successors(Some(parent.volume), up).nth(DEPTH_MAX).is_some() {
        let message = format!("a clone may have {DEPTH_MAX} ancestors; flatten one of them first");
        return Err(Rejected::conflict(message));
    }
    let id = parent.volume;
    let row = state.volumes.get(&id).filter(|row| row.trashed.is_none());
    let &VolumeRow { replicas, durability, .. } = row.ok_or(Rejected::UnknownVolumeId { id })?;
    let inherited = readable(state, parent)?.size_bytes;
    let size_bytes = size_bytes.unwrap_or(inherited);
    if size_bytes < inherited {
        let message = format!("a clone cannot be smaller than its snapshot of {inherited} bytes");
        return Err(Rejected::invalid(message));
    }
    let keys = state.key_slots(id).cloned();
    Ok(CreateVolume { name: name.to_owned(), size_bytes, replicas, durability, keys, labels })
}

pub(super) fn create_clone(
    step: &mut Step<'_>,
    parent: SnapshotKey,
    args: &CreateVolume,
) -> Outcome {
    let &CreateVolume { ref name, size_bytes, .. } = args;
    let inherited = readable(step.state, parent)?.size_bytes;
    let history = step.state.volumes.get(&parent.volume).map(|row| row.sizes.clone());
    let mut sizes = history.unwrap_or_default();
    let applied = volumes::create(step, args)?;
    if let Applied::Volume(id) = applied {
        step.state.snapshots.clones.insert(id, CloneRow { parent, restored: false });
        // The clone inherits the size history up to the snapshot's size, because its file system may still have an
        // earlier size. If the history lacks the snapshot's size, the clone inherits none of it.
        sizes.truncate(sizes.iter().position(|&size| size == inherited).map_or(0, |at| at + 1));
        if size_bytes > inherited {
            sizes.extend([inherited, size_bytes]);
            sizes.dedup();
        }
        if let Some(row) = step.state.volumes.get_mut(&id) {
            row.sizes = sizes;
        }
        note(step, "operator", step.state.snapshot_label(parent), format!("cloned as {name:?}"));
    }
    Ok(applied)
}

pub(super) fn finish_flatten(step: &mut Step<'_>, session: SessionId) -> Outcome {
    let volume = attachments::volume_of(step.state, session)?;
    step.state.check_restored(volume, "flattened")?;
    if !step.state.snapshots.clones.contains(&volume) {
        return Ok(Applied::Unchanged);
    }
    // A snapshot reads from the parent every segment that was placed after the snapshot, so it would lose that data.
    if step.state.snapshots.of(volume).next().is_some() {
        return Err(Rejected::conflict("a clone with snapshots cannot be flattened"));
    }
    flatten(step, volume, "operator");
    step.state.jobs.rows.remove(&volume);
    Ok(Applied::Done)
}

pub(super) fn flatten(step: &mut Step<'_>, volume: VolumeId, actor: &str) {
    step.state.snapshots.clones.remove(&volume);
    edit_segments(step, volume, |_, set| set.origin = Origin::Flattened);
    let name = step.state.volume_name(volume).to_owned();
    note(step, actor, name, "flattened");
}
