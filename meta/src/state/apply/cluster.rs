#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! Cluster initialisation and feature levels.

use tidewater_proto::{
    feature_level::{OLDEST, SEGMENT_PLANNING},
    geometry::{CHUNK_BYTES, SEGMENT_BYTES},
    ids::Revision,
};

use super::{Step, events::Note, pins, predict};
use crate::state::{
    ClusterState,
    command::InitCluster,
    decision::Expiry,
    outcome::{Applied, Outcome, Rejected},
    rows::{ClusterRow, EventKind, LevelRow},
    table::Single,
};

pub(super) fn init(step: &mut Step<'_>, args: &InitCluster) -> Outcome {
    let uuid = args.uuid.as_str();
    let segment_bytes = args.segment_bytes;
    if let Some(cluster) = step.state.cluster() {
        return Err(Rejected::ClusterExists { uuid: cluster.uuid.clone() });
    }
    let valid = (CHUNK_BYTES..=SEGMENT_BYTES).contains(&segment_bytes);
    if !valid || !segment_bytes.is_multiple_of(CHUNK_BYTES) {
        return Err(Rejected::BadSegmentBytes { segment_bytes });
    }
    let row = ClusterRow { uuid: uuid.to_owned(), segment_bytes, created_ms: step.now_ms };
    step.state.header.cluster.insert(Single, row);
    if args.level > step.state.feature_level() {
        store_level(step, LevelRow { level: args.level, upgraded: false });
    }
    step.event(EventKind::ClusterCreated, Note::by("operator", uuid, ""));
    Ok(Applied::Done)
}

/// Raises the feature level. The proposer has checked that every live server supports it.
pub(super) fn raise_level(step: &mut Step<'_>, level: u32) -> Applied {
    let before = step.state.feature_level();
    if level <= before {
        return Applied::Unchanged;
    }
    let upgraded = step.state.header.level.get(&Single).is_none_or(|row| row.upgraded);
    store_level(step, LevelRow { level, upgraded });
    let subject = "cluster".to_owned();
    let detail = format!("level {level}");
    let note = Note { actor: "operator", reason: "upgrade finalized", subject, detail };
    step.event(EventKind::FeatureLevelRaised, note);
    if before < SEGMENT_PLANNING && level >= SEGMENT_PLANNING {
        // Earlier decisions move whole volumes.
        predict::expire_pending(step, Expiry::Upgraded, |_| true);
        pins::lift_planner_pins(step);
    }
    Applied::Done
}

/// Raises the state of a backup to the oldest level that this build serves. A restoring cluster rejects the command
/// that would do so. Only a restore may bypass the log, because its node is the only one that has this state.
pub(crate) fn raise_offline(state: &mut ClusterState, revision: Revision, now_ms: u64) {
    raise_level(&mut Step { state, revision, now_ms }, OLDEST);
}

fn store_level(step: &mut Step<'_>, row: LevelRow) {
    step.state.header.level.insert(Single, row);
    if row.level >= SEGMENT_PLANNING {
        step.state.header.level_guard.insert(Single, row.level);
    }
}

#[cfg(test)]
mod tests {
    use tidewater_proto::feature_level::{BASE, DATA_SERVICES, SUPPORTED};

    use super::*;
    use crate::{
        state::{
            command::Command,
            predict::{Mode, Status},
        },
        testing::{World, level_1_decision},
    };

    fn raise(world: &mut World, level: u32) -> Outcome {
        world.run(Command::RaiseFeatureLevel { level })
    }

    #[test]
    fn raising_the_level_keeps_the_default_planner_mode() {
        let paths: [(u32, &[u32], Mode); 3] =
            [(0, &[2], Mode::Shadow), (0, &[1, 2], Mode::Shadow), (1, &[2], Mode::Auto)];
        for (created_at, levels, mode) in paths {
            let mut world = World::at_level(created_at, 0);
            for &level in levels {
                assert_eq!(raise(&mut world, level), Ok(Applied::Done));
                assert_eq!(world.state.predict_settings().mode, mode, "{created_at} to {level}");
            }
            assert_eq!(raise(&mut world, DATA_SERVICES), Ok(Applied::Unchanged));
            assert_eq!(world.state.feature_level(), SEGMENT_PLANNING);
        }
    }

    #[test]
    fn a_backup_is_raised_to_the_oldest_level_and_no_further() {
        for level in BASE..=SUPPORTED {
            let mut world = World::at_level(level, 1);
            assert_eq!(world.state.awaits_raise(), level < OLDEST);
            raise_offline(&mut world.state, Revision(world.revision), 0);
            assert_eq!(world.state.feature_level(), level.max(OLDEST));
        }
    }

    #[test]
    fn level_2_expires_pending_decisions() {
        let mut world = World::at_level(DATA_SERVICES, 0);
        for (id, status) in [(1, "pending"), (2, "started")] {
            world.state.predict.decisions.insert(id, level_1_decision(id, status, None));
        }
        raise(&mut world, SEGMENT_PLANNING).unwrap();
        let found: Vec<_> =
            world.state.predict.decisions.iter().map(|(_, row)| row.status).collect();
        assert_eq!(found, [Status::Expired, Status::Started]);
    }

    #[test]
    fn state_above_the_supported_level_does_not_load() {
        for level in BASE..=SUPPORTED + 1 {
            let mut state = ClusterState::default();
            let step = &mut Step { state: &mut state, revision: Revision(1), now_ms: 0 };
            raise_level(step, level);
            assert_eq!(state.header.level_guard.contains(&Single), level >= SEGMENT_PLANNING);
            let rows = state.drain_changes().into_iter().map(|(key, row)| (key, row.unwrap()));
            assert_eq!(ClusterState::load(rows).is_ok(), level <= SUPPORTED, "level {level}");
        }
    }
}
