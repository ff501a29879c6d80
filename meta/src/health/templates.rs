#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! Finds the retired templates that nothing uses any longer.

use std::{cell::LazyCell, cmp::Reverse, collections::BTreeSet};

use tidewater_proto::{ids::VolumeId, template::former_name};

use crate::state::{ClusterState, command::Command};

/// Time in the trash, as after `volume delete`.
const KEEP_MS: u64 = 24 * 3_600_000;

/// Returns the commands that delete unused retired templates, with each clone before its parent.
/// A command is rejected if its volume has been renamed, cloned or attached meanwhile.
pub(crate) fn unused(state: &ClusterState) -> Vec<Command> {
    // Restored metadata may not know all clones yet.
    if state.restoring().is_some() {
        return Vec::new();
    }
    let is_idle = |id: VolumeId| {
        state.attachments_of(id).next().is_none()
            && state.failover.owner(id).is_none()
            && state.template_anchor(id).is_none()
    };
    let needed: LazyCell<BTreeSet<_>, _> = LazyCell::new(|| {
        let clones = state.snapshots.clones.iter().map(|(&id, _)| id);
        let users = clones.filter(|&id| !(state.is_chained_template(id) && is_idle(id)));
        users.flat_map(|id| state.snapshots.ancestors(id)).map(|key| key.volume).collect()
    });
    let retired = state.index.names.iter().filter(|&(name, &id)| former_name(name, id).is_some());
    let mut unused: Vec<_> =
        retired.filter(|&(_, &id)| !needed.contains(&id) && is_idle(id)).collect();
    unused.sort_by_key(|&(_, id)| Reverse(id));
    unused
        .into_iter()
        .map(|(name, _)| Command::DeleteVolume { name: name.clone(), keep_ms: KEEP_MS })
        .collect()
}

#[cfg(test)]
mod tests {
    use tidewater_proto::{
        feature_level::{RELEASE_0_3, RELEASE_0_4},
        template::retired_name,
    };

    use super::*;
    use crate::{
        state::snapshot::{Begin, Op},
        testing::{World, volume},
    };

    /// Retires v1 to v3, each the parent of the next, and purges their last user.
    fn dead_chain(level: u32) -> World {
        let mut world = World::at_level(level, 1);
        world.run(Command::CreateVolume(volume("g1", 1))).unwrap();
        for id in 1..=3 {
            let name = format!("g{id}");
            let begin = Begin {
                volumes: vec![name.clone()],
                name: "s".into(),
                hold_ms: 1_000,
                ..Begin::default()
            };
            world.run(Command::Snapshot(Op::Begin(begin))).unwrap();
            world.run(Command::Snapshot(Op::Finish { id: world.revision })).unwrap();
            let clone = Op::Clone {
                volume: name.clone(),
                snapshot: "s".into(),
                name: format!("g{}", id + 1),
            };
            world.run(Command::Snapshot(clone)).unwrap();
            let to = retired_name(&name, VolumeId(id));
            world.run(Command::RenameVolume { name, to }).unwrap();
        }
        world.run(Command::DeleteVolume { name: "g4".into(), keep_ms: 1 }).unwrap();
        assert!(
            unused(&world.state).is_empty(),
            "an ordinary volume in the trash holds its templates"
        );
        world.run(Command::PurgeVolume { id: VolumeId(4), deletion: None }).unwrap();
        for command in unused(&world.state) {
            world.run(command).unwrap();
        }
        world
    }

    #[test]
    fn a_dead_chain_enters_the_trash_at_once_and_only_an_operator_purges_it_from_the_root() {
        let mut world = dead_chain(RELEASE_0_4);
        assert_eq!(world.state.index.trashed.len(), 3);
        let id = VolumeId(1);
        let deletion = world.state.volumes.get(&id).unwrap().trashed.map(|stay| stay.deletion);
        world.run(Command::PurgeVolume { id, deletion }).unwrap_err();
        world.run(Command::PurgeVolume { id, deletion: None }).unwrap();
        assert_eq!(world.state.volumes.len(), 0);
    }

    #[test]
    fn a_dead_chain_is_restored_from_the_root() {
        let mut world = dead_chain(RELEASE_0_4);
        let restore = |id| Command::RestoreVolume { id: VolumeId(id), name: format!("g{id}") };
        let refusal = world.run(restore(3)).unwrap_err().to_string();
        assert!(refusal.contains("first restore v1, then v2"), "{refusal}");
        for id in 1..=3 {
            world.run(restore(id)).unwrap();
        }
    }

    #[test]
    fn a_dead_chain_of_level_4_keeps_the_released_rules() {
        let mut world = dead_chain(RELEASE_0_3);
        assert_eq!(world.state.index.trashed.len(), 1);
        let name = retired_name("g2", VolumeId(2));
        world.run(Command::DeleteVolume { name, keep_ms: 1 }).unwrap_err();
    }
}
