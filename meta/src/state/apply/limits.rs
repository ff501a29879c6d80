#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! Applies changes to the settings of a volume.

use tidewater_proto::ids::VolumeId;

use super::{Step, events::Note, predict, volumes};
use crate::state::{
    limits::{Change, Limits, Op, Setting},
    outcome::{Applied, Outcome},
    rows::EventKind,
};

pub(super) fn apply(step: &mut Step<'_>, op: &Op) -> Outcome {
    match op {
        Op::Set { volume, changes } => set(step, volume, changes),
        Op::Create { volume, changes } => {
            volumes::create(step, volume)?;
            set(step, &volume.name, changes)
        }
    }
}

fn set(step: &mut Step<'_>, name: &str, changes: &[Change]) -> Outcome {
    let volume = volumes::named(step.state, name)?;
    let before = step.state.policies.limits.rows.get(&volume.id).copied().unwrap_or_default();
    let mut after = before;
    for change in changes {
        match *change {
            // The released `SetFollowing` command stores this flag in the planner's table, so both commands use that row.
            (Setting::FollowProgram, value) => {
                predict::set_following(step, name, value != Some(0), "operator")?;
            }
            _ => after = after.with(change),
        }
    }
    if after != before {
        if after == Limits::default() {
            forget_volume(step, volume.id);
        } else {
            step.state.policies.limits.rows.insert(volume.id, after);
        }
        let detail = after.to_string();
        let note = Note { actor: "operator", reason: "", subject: volume.name, detail };
        step.event(EventKind::LimitsChanged, note);
    }
    Ok(Applied::Volume(volume.id))
}

pub(super) fn forget_volume(step: &mut Step<'_>, volume: VolumeId) {
    step.state.policies.limits.rows.remove(&volume);
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        state::{command::Command, predict::Op::SetFollowing, rows::LevelRow, table::Single},
        testing::{World, volume},
    };

    const ID: VolumeId = VolumeId(1);

    fn create(changes: &[Change]) -> Command {
        Command::Limits(Op::Create { volume: volume("v", 1), changes: changes.to_vec() })
    }

    fn change(changes: &[Change]) -> Command {
        Command::Limits(Op::Set { volume: "v".into(), changes: changes.to_vec() })
    }

    fn shown(world: &World) -> Option<String> {
        world.state.policies.limits.rows.get(&ID).map(Limits::to_string)
    }

    #[test]
    fn settings_change_singly_and_last_until_the_volume_is_purged() {
        let mut world = World::new(1);
        world.run(create(&[(Setting::Iops, Some(5)), (Setting::Burst, Some(20))])).unwrap();
        world.run(create(&[(Setting::Iops, Some(9))])).expect_err("the name is taken");
        assert_eq!((world.state.weight_of(ID), world.state.weights().count()), (100, 0));
        world.run(change(&[(Setting::Weight, Some(7)), (Setting::Burst, None)])).unwrap();
        assert_eq!(shown(&world).unwrap(), "5 IOPS, weight 7");
        assert_eq!(world.state.weights().collect::<Vec<_>>(), [(ID, world.state.weight_of(ID))]);

        let events = world.state.events.len();
        world.run(change(&[(Setting::Weight, Some(7))])).unwrap();
        assert_eq!(world.state.events.len(), events, "a repeated change is not an event");
        world.run(change(&[(Setting::Weight, None), (Setting::Iops, None)])).unwrap();
        assert_eq!(shown(&world), None);

        world.run(change(&[(Setting::Bandwidth, Some(65_536))])).unwrap();
        world.run(Command::DeleteVolume { name: "v".into(), keep_ms: 1 }).unwrap();
        assert_eq!(shown(&world).unwrap(), "65536 B/s");
        world.run(Command::PurgeVolume { id: ID, deletion: None }).unwrap();
        assert_eq!(shown(&world), None);
    }

    fn set_following(follows: bool) -> Command {
        Command::Predict(SetFollowing { volume: "v".into(), follows, actor: String::new() })
    }

    #[test]
    fn follow_program_and_the_released_command_change_the_same_flag() {
        let mut world = World::new(1);
        let flag = |world: &World| world.state.settings_of(ID).unwrap().follow_program;
        world.run(create(&[(Setting::FollowProgram, Some(0)), (Setting::Iops, Some(5))])).unwrap();
        assert!(world.state.standing(ID).stays);
        assert_eq!(shown(&world).unwrap(), "5 IOPS");
        world.run(set_following(true)).unwrap();
        assert_eq!(flag(&world), None);
        for on in [Some(1), None] {
            world.run(set_following(false)).unwrap();
            world.run(change(&[(Setting::Weight, on)])).unwrap();
            assert_eq!(flag(&world), Some(0));
            world.run(change(&[(Setting::FollowProgram, on)])).unwrap();
            assert_eq!(flag(&world), None);
        }
    }

    #[test]
    fn only_the_released_command_opts_out_at_feature_level_4() {
        let mut world = World::at_level(4, 1);
        world.run(create(&[])).unwrap();
        let refusal = world.run(change(&[(Setting::FollowProgram, Some(0))])).unwrap_err();
        assert!(refusal.to_string().contains("feature level 5"), "{refusal}");
        assert_eq!(world.state.settings_of(ID), None);
        world.run(set_following(false)).unwrap();
        assert_eq!(world.state.settings_of(ID).unwrap().follow_program, Some(0));
    }

    #[test]
    fn a_limited_volume_is_not_created_below_feature_level_2() {
        let mut world = World::new(1);
        world.state.header.level.insert(Single, LevelRow { level: 1, upgraded: false });
        let refusal = world.run(create(&[(Setting::Iops, Some(5))])).unwrap_err();
        assert!(refusal.to_string().contains("feature level 2"), "{refusal}");
        assert_eq!(world.state.volumes.len(), 0);
    }
}
