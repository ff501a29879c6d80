//! Replicas whose devices are paused, and servers that have been slow for a short time.

use super::*;
use crate::schedule::pauses::BLOCKING_PAUSE_MAX;

fn plan_with(record: &SegmentRecord, pauses: &Pauses) -> Vec<Command> {
    let mut log = Log::new(6);
    log.state.put_segment(record.clone());
    for &server in pauses.slow_for.keys() {
        let mark = UpdateServer { slow: Some(true), ..UpdateServer::of(server) };
        log.run(Command::UpdateServer(mark)).expect("marked");
    }
    let servers = servers(&[]);
    Planner::default()
        .plan(&World { pauses, ..world(&log.state, &servers, &spares(&servers), NOW) })
}

fn paused(replicas: &[u64], duration: Millis) -> Pauses {
    let mut pauses = Pauses::default();
    for now in [NOW - duration, NOW] {
        pauses.update(replicas.iter().map(|&id| (ServerId(id), ReplicaId(id))), now);
    }
    pauses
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
    let slow_for = |time| Pauses { slow_for: [(ServerId(3), time)].into(), ..Pauses::default() };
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
