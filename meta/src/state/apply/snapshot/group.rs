#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! The snapshots of one cut, which are cloned and rolled back together.

use std::collections::BTreeSet;

use tidewater_proto::labels::Labels;

use super::{Step, access, volumes};
use crate::state::{
    ClusterState,
    outcome::{Applied, Outcome, Rejected},
    snapshot::SnapshotKey,
};

/// The snapshots that were cut together with `key`, including itself. Fails unless all of them are still readable.
pub(crate) fn members(
    state: &ClusterState,
    key: SnapshotKey,
) -> Result<Vec<SnapshotKey>, Rejected> {
    let row = access::readable(state, key)?;
    let expected = row.policy.as_ref().map_or(row.cut_volumes, |mark| mark.volumes) as usize;
    let of_cut = state.snapshots.rows.keys().copied().filter(|other| other.id == key.id);
    let (trashed, found): (Vec<_>, Vec<_>) =
        of_cut.partition(|other| state.index.trashed.contains(&other.volume));
    let problem = match trashed.first() {
        Some(other) => format!("volume {:?} is in the trash", state.volume_name(other.volume)),
        None if found.len() < expected => {
            format!("only {} of its {expected} snapshots still exist", found.len())
        }
        None => {
            found.iter().try_for_each(|&member| access::readable(state, member).map(drop))?;
            return Ok(found);
        }
    };
    let label = state.snapshot_label(key);
    Err(Rejected::conflict(format!("the group of snapshot {label:?} is incomplete: {problem}")))
}

/// Creates all of the clones, or none.
pub(super) fn clone(
    step: &mut Step<'_>,
    clones: &[(SnapshotKey, String)],
    labels: &Labels,
) -> Outcome {
    let state = &*step.state;
    let is_created = |(parent, name): &(SnapshotKey, String)| {
        let Some(id) = state.volume_named(name).map(|row| row.id) else { return false };
        state.snapshots.clones.get(&id).is_some_and(|row| row.parent == *parent)
            && labels.iter().all(|(key, value)| state.labels_of(id).get(key) == Some(value))
    };
    if clones.iter().all(is_created) {
        return Ok(Applied::Unchanged);
    }
    if clones.iter().map(|(_, name)| name).collect::<BTreeSet<_>>().len() < clones.len() {
        return Err(Rejected::invalid("each clone needs a name of its own"));
    }
    let planned = clones
        .iter()
        .map(|(parent, name)| access::plan_clone(state, *parent, name, None, labels.clone()));
    let planned: Vec<_> = planned.collect::<Result<_, _>>()?;
    volumes::check_all_new(state, &planned)?;
    for ((parent, _), args) in clones.iter().zip(&planned) {
        access::create_clone(step, *parent, args)?;
    }
    Ok(Applied::Done)
}
