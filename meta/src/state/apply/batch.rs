#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! Packs the repair commands of many segments into one log entry.

use super::{Step, apply};
use crate::state::{
    command::{Command, Proposal},
    erasure,
    outcome::{Applied, Outcome, Rejected},
};

/// Maximum commands per batch, which bounds the entry's size and the time that it holds the state lock.
pub(crate) const BATCH_MAX: usize = 256;

fn is_batchable(command: &Command) -> bool {
    matches!(
        command,
        Command::ChangeSet(_)
            | Command::AddLearner(_)
            | Command::Retire { .. }
            | Command::Erasure(erasure::Op::Segment { .. })
    )
}

/// Merges adjacent repair commands into batches, and keeps their order.
pub(crate) fn pack(commands: &[Command]) -> Vec<Command> {
    let runs = commands.chunk_by(|a, b| is_batchable(a) && is_batchable(b));
    let entry = |run: &[Command]| match run {
        [single] => single.clone(),
        many => Command::Batch(many.to_vec()),
    };
    runs.flat_map(|run| run.chunks(BATCH_MAX)).map(entry).collect()
}

/// Applies each command on its own: one that is stale does not affect the others.
pub(super) fn run(step: &mut Step<'_>, commands: &[Command]) -> Outcome {
    if !commands.iter().all(is_batchable) {
        return Err(Rejected::invalid("a batch may hold only replica set commands"));
    }
    let mut applied = Applied::Unchanged;
    for command in commands {
        let proposal = Proposal { now_ms: step.now_ms, command: command.clone() };
        if apply(step.state, step.revision, &proposal).is_ok() {
            applied = Applied::Done;
        }
    }
    Ok(applied)
}

#[cfg(test)]
mod tests {
    use tidewater_proto::{
        feature_level::RELEASE_0_4,
        ids::{Epoch, ReplicaId},
        record::{SegmentRecord, SetChange},
    };

    use super::*;
    use crate::{
        state::{command::ChangeSet, rows::EventKind, table::Single},
        testing::{World, record, segment, volume},
    };

    const SEGMENTS: u32 = 600;

    fn placed() -> World {
        let mut world = World::at_level(RELEASE_0_4, 3);
        for index in 0..SEGMENTS {
            world
                .state
                .put_segment(SegmentRecord { segment: segment(index), ..record(&[1, 2, 3]) });
        }
        world
    }

    fn remove(index: u32) -> Command {
        Command::ChangeSet(ChangeSet {
            segment: segment(index),
            expected_epoch: Epoch(1),
            change: SetChange::Remove { replica: ReplicaId(3) },
            proposer: None,
            actor: format!("s{}", index % 2),
            reason: "silent".to_owned(),
        })
    }

    /// Removes a member of every segment. Returns the number of log entries and the subjects of the events.
    fn fail_over(world: &mut World) -> (usize, Vec<String>) {
        let entries = pack(&(0..SEGMENTS).map(remove).collect::<Vec<_>>());
        for entry in &entries {
            assert_eq!(world.run(entry.clone()), Ok(Applied::Done));
        }
        assert!((0..SEGMENTS).all(|index| world.record(index).members.len() == 2));
        let events = world.state.events.iter().filter(|(_, e)| e.kind == EventKind::MemberRemoved);
        (entries.len(), events.map(|(_, event)| event.subject.clone()).collect())
    }

    #[test]
    fn a_mass_failover_takes_few_entries_and_few_events() {
        let mut world = placed();
        let (entries, subjects) = fail_over(&mut world);
        assert_eq!(entries, 3);
        assert_eq!(subjects[63..], ["v1.63", "536 segments"]);

        // The test clock counts one millisecond per revision.
        world.revision += 60_000;
        world.state.put_segment(record(&[1, 2, 3]));
        world.run(remove(0)).expect("accepted");
        let newest: Vec<_> = world.state.events.iter().rev().map(|(_, event)| event).collect();
        assert_eq!((&*newest[0].subject, &*newest[1].actor), ("v1.0", "several"));
    }

    #[test]
    fn feature_level_0_has_no_batches_and_no_summaries() {
        let mut world = placed();
        world.state.header.level.remove(&Single);
        world.run(Command::Batch(vec![remove(0)])).expect_err("not upgraded");
        for index in 0..SEGMENTS {
            assert_eq!(world.run(remove(index)), Ok(Applied::Done));
        }
        let events = world.state.events.values().filter(|e| e.kind == EventKind::MemberRemoved);
        assert_eq!(events.count(), SEGMENTS as usize);
    }

    #[test]
    fn a_stale_command_does_not_affect_the_rest_of_its_batch() {
        let mut world = placed();
        let batch = Command::Batch([0, 0, SEGMENTS, 1].map(remove).into());
        assert_eq!(world.run(batch.clone()), Ok(Applied::Done));
        assert_eq!(world.run(batch), Ok(Applied::Unchanged));
        assert_eq!([0, 1, 2].map(|index| world.record(index).epoch.0), [2, 2, 1]);
    }

    #[test]
    fn other_commands_stay_outside_batches_and_in_order() {
        let mut world = placed();
        let other = Command::CreateVolume(volume("v", 1));
        let mixed = vec![remove(0), remove(1), other.clone(), remove(2)];
        let expected = [Command::Batch(mixed[..2].to_vec()), other, remove(2)];
        assert_eq!(pack(&mixed), expected);
        world.run(Command::Batch(mixed)).expect_err("not batchable");
        assert_eq!(world.record(0).epoch, Epoch(1));
    }
}
