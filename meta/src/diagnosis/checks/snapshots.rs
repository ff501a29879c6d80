//! Checks snapshots.

use tidewater_proto::ids::VolumeId;

use crate::{
    diagnosis::Problem,
    state::{ClusterState, snapshot::CloneRow},
};

/// The snapshots of `volume` that some of its segments lack.
pub(crate) fn incomplete(state: &ClusterState, volume: VolumeId) -> Vec<Problem> {
    let tables = &state.snapshots;
    let done = tables.of(volume).filter(|(key, _)| !tables.cuts.contains(&key.id));
    let message = "some segments do not have the snapshot, so it cannot be used; delete it";
    let incomplete = done.filter(|(_, row)| !row.is_complete());
    incomplete.map(|(key, _)| (state.snapshot_label(key), message.to_owned())).collect()
}

/// The clones that cannot be attached, because a metadata restore has not found their parent snapshot.
pub(crate) fn lost_parents(state: &ClusterState) -> Vec<Problem> {
    let tables = &state.snapshots;
    let orphans = tables.clones.iter().filter(|(_, clone)| {
        !tables.rows.contains(&clone.parent) && !state.is_origin_unknown(clone.parent.volume)
    });
    let problem = |(id, clone): (&VolumeId, &CloneRow)| {
        let volume = state.volumes.get(id).filter(|volume| volume.trashed.is_none())?;
        let parent = clone.parent.volume;
        let message = format!(
            "the clone cannot be attached: no chunkserver has its snapshot of volume {parent}"
        );
        Some((volume.name.clone(), message))
    };
    orphans.filter_map(problem).collect()
}
