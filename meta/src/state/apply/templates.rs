#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! Rules for chains of retired templates, in which each template is a clone of the previous one. A whole chain can wait
//! in the trash at once, instead of one generation per day.

use tidewater_proto::ids::VolumeId;

use super::snapshot;
use crate::state::{ClusterState, outcome::Rejected, rows::VolumeRow};

fn is_dead(state: &ClusterState, id: VolumeId) -> bool {
    state.index.trashed.contains(&id) && state.is_chained_template(id)
}

/// The volumes that inherit from `volume`, each before its parent. Fails if there are any, unless `volume` is a
/// retired template and they all are retired templates in the trash.
pub(super) fn dead_descendants(
    state: &ClusterState,
    volume: &VolumeRow,
) -> Result<Vec<VolumeId>, Rejected> {
    let Err(refusal) = snapshot::check_no_clones_of(state, volume) else { return Ok(Vec::new()) };
    let inherits =
        |&id: &VolumeId| state.snapshots.ancestors(id).any(|key| key.volume == volume.id);
    // A clone has a higher id than its parent.
    let descendants: Vec<_> =
        state.snapshots.clones.iter().rev().map(|(&id, _)| id).filter(inherits).collect();
    if state.is_chained_template(volume.id) && descendants.iter().all(|&id| is_dead(state, id)) {
        Ok(descendants)
    } else {
        Err(refusal)
    }
}

/// Fails if `volume` inherits data from templates that are still in the trash. Those templates must be restored first.
pub(super) fn check_restore(state: &ClusterState, volume: VolumeId) -> Result<(), Rejected> {
    let dead = state.snapshots.ancestors(volume).filter(|key| is_dead(state, key.volume));
    let mut ids: Vec<_> = dead.map(|key| key.volume.to_string()).collect();
    if ids.is_empty() {
        return Ok(());
    }
    ids.reverse();
    Err(Rejected::conflict(format!(
        "volume {volume} inherits from templates in the trash; first restore {}",
        ids.join(", then ")
    )))
}
