//! Checks snapshots.

use tidewater_proto::ids::VolumeId;

use crate::{diagnosis::Problem, state::ClusterState};

/// The snapshots of `volume` that some of its segments lack.
pub(crate) fn incomplete(state: &ClusterState, volume: VolumeId) -> Vec<Problem> {
    let tables = &state.snapshots;
    let done = tables.of(volume).filter(|(key, _)| !tables.cuts.contains(&key.id));
    let message = "some segments do not have the snapshot, so it cannot be used; delete it";
    let incomplete = done.filter(|(_, row)| !row.is_complete());
    incomplete.map(|(key, _)| (state.snapshot_label(key), message.to_owned())).collect()
}
