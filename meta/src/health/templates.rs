#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! Finds the retired templates that nothing uses any longer.

use std::{cell::LazyCell, collections::BTreeSet};

use tidewater_proto::{feature_level::RELEASE_0_2, template::former_name};

use crate::state::{State, command::Command};

/// Time in the trash, as after `volume delete`.
const KEEP_MS: u64 = 24 * 3_600_000;

/// The deletions that are due. Each is rejected if its volume has been renamed, cloned or attached meanwhile.
pub(crate) fn unused(state: &State) -> Vec<Command> {
    // Restored metadata may not know all clones yet.
    if state.feature_level() < RELEASE_0_2 || state.restoring().is_some() {
        return Vec::new();
    }
    let parents: LazyCell<BTreeSet<_>, _> =
        LazyCell::new(|| state.snapshots.clones.values().map(|row| row.parent.volume).collect());
    let unused = state.index.names.iter().filter(|&(name, &id)| {
        former_name(name, id).is_some()
            && !parents.contains(&id)
            && state.attachments_of(id).next().is_none()
            && state.failover.owner(id).is_none()
    });
    unused.map(|(name, _)| Command::DeleteVolume { name: name.clone(), keep_ms: KEEP_MS }).collect()
}
