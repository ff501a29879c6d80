//! Replicas whose devices are paused, and servers that have been slow for a short time.

use super::*;
use crate::schedule::world::BLOCKING_PAUSE_MAX;

type Changed = Vec<(ServerId, ServerStatus)>;

fn plan_with(record: &SegmentRecord, changed: &Changed) -> Vec<Command> {
    let mut log = Log::new(6);
    log.state.put_segment(record.clone());
    let servers = servers(&[]);
    let spares = spares(&servers);
    let mut world = world(&log.state, &servers, &spares, NOW);
    world.servers.0.extend(changed.iter().cloned());
    Planner::default().plan(&world)
}

fn paused(replicas: &[u64], duration: Millis) -> Changed {
    let pause = |&id: &u64| {
        let mut status = ServerStatus::default();
        status.disks.paused.insert(ReplicaId(id), NOW - duration);
        (ServerId(id), status)
    };
    replicas.iter().map(pause).collect()
}

fn slow_for(time: Millis) -> Changed {
    let mut status = ServerStatus::default();
    status.speed.slow_for = Some(time);
    vec![(ServerId(3), status)]
}

#[test]
fn paused_replicas_are_removed_down_to_the_floor_and_not_replaced() {
    let three = record(&[1, 2, 3]);
    let to = ReplicaId(2);
    for (case, record, replicas, expected) in [
        ("a member", &three, &[3][..], Some(SetChange::Remove { replica: ReplicaId(3) })),
        ("the primary", &three, &[1], Some(SetChange::Replace { to })),
        ("the primary and a member", &three, &[1, 3], Some(SetChange::Handover { to })),
        ("all", &three, &[1, 2, 3], None),
        ("a former member", &short(), &[3], None),
        ("a member at the floor", &short(), &[2, 3], None),
    ] {
        let commands = plan_with(record, &paused(replicas, 1_000));
        assert_eq!(changes(&commands), expected.as_slice(), "{case}");
        assert_eq!(learners(&commands), [], "{case}");
    }
}

#[test]
fn a_spare_is_added_only_if_a_device_pause_keeps_blocking_the_set() {
    assert_eq!(plan_with(&short(), &paused(&[3], 20_000)), []);
    let blocked = plan_with(&short(), &paused(&[2, 3], BLOCKING_PAUSE_MAX));
    assert_eq!(learners(&blocked), [LearnerSource::Spare(ServerId(4))]);
}

#[test]
fn a_replica_on_a_slow_server_stays_a_learner_until_the_repair_delay_ends() {
    let brief = slow_for(TIMEOUTS.repair_delay - 1);
    assert_eq!(learners(&plan_with(&short(), &brief)), [LearnerSource::Slow(ReplicaId(3))]);
    let following = SegmentRecord {
        former: vec![],
        learners: vec![member(3)],
        aside: vec![ReplicaId(3)],
        ..short()
    };
    assert_eq!(plan_with(&following, &brief), []);
    let commands = plan_with(&following, &slow_for(TIMEOUTS.repair_delay));
    assert_eq!(learners(&commands), [LearnerSource::Spare(ServerId(4))]);
}
