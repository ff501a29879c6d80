//! Servers that are slow or drained.

use super::*;
use crate::{
    fleet::{Heartbeat, latencies::Sample},
    state::rows::EventKind,
};

/// Plans for one record where servers are slow.
fn plan_with_slow(record: &SegmentRecord, slow: &[u64]) -> Vec<Command> {
    plan_with(record, slow, &[])
}

/// Plans for one record with the given slow and draining servers.
fn plan_with(record: &SegmentRecord, slow: &[u64], drained: &[u64]) -> Vec<Command> {
    let mut log = Log::new(6);
    log.state.put_segment(record.clone());
    let of = |server: &u64| UpdateServer::of(ServerId(*server));
    let marks = slow.iter().map(|server| UpdateServer { slow: Some(true), ..of(server) });
    let drains = drained.iter().map(|server| UpdateServer { draining: Some(true), ..of(server) });
    for update in marks.chain(drains) {
        log.run(Command::UpdateServer(update)).expect("marked");
    }
    let servers = servers(&[]);
    let mut spares = spares(&servers);
    spares.retain(|spare| !drained.contains(&spare.server.0));
    for spare in &mut spares {
        spare.slow = slow.contains(&spare.server.0);
    }
    let state = &log.state;
    let spares = spares.as_slice();
    let world = self::world(state, &servers, spares, NOW);
    Planner::default().plan(&world)
}

#[test]
fn a_slow_server_loses_its_primaries_and_leaves_sets_with_two_other_members() {
    let remove = |id| SetChange::Remove { replica: ReplicaId(id) };
    let to = ReplicaId;
    let three = record(&[1, 2, 3]);
    let with_learner = SegmentRecord { learners: vec![member(4)], ..record(&[1, 2, 3]) };
    let inactive = SegmentRecord { active: None, ..record(&[1, 2, 3]) };
    for (case, record, slow, expected) in [
        ("a member", &three, vec![3], vec![remove(3)]),
        ("the primary", &three, vec![1], vec![SetChange::Replace { to: to(2) }]),
        ("the primary and another", &three, vec![1, 2], vec![SetChange::Replace { to: to(3) }]),
        ("all", &three, vec![1, 2, 3], vec![]),
        ("none of its own", &three, vec![4], vec![]),
        ("a learner", &with_learner, vec![4], vec![remove(4)]),
        ("before it is active", &inactive, vec![3], vec![]),
        ("one of two", &record(&[1, 2]), vec![2], vec![]),
        ("the primary of two", &record(&[1, 2]), vec![1], vec![SetChange::Handover { to: to(2) }]),
    ] {
        assert_eq!(changes(&plan_with_slow(record, &slow)), expected, "{case}");
    }
}

#[test]
fn primaries_of_a_slow_or_dead_server_are_spread_over_the_other_servers() {
    let mut log = Log::new(6);
    for index in 0..10 {
        log.state.put_segment(SegmentRecord { segment: segment(index), ..record(&[1, 2, 3]) });
    }
    let servers = servers(&[(1, 1_000)]);
    let plan = Planner::default().plan(&world(&log.state, &servers, &spares(&servers), NOW));
    let to = |successor| SetChange::Replace { to: ReplicaId(successor) };
    let successors = changes(&plan);
    let count = |successor| successors.iter().filter(|change| **change == to(successor)).count();
    assert_eq!((successors.len(), count(2), count(3)), (10, 5, 5));
}

#[test]
fn the_replicas_of_a_server_that_stays_slow_go_to_spares() {
    let spares = |record: &SegmentRecord, slow: &[u64]| learners(&plan_with_slow(record, slow));
    // Replica 3 was removed. Its server is alive, so it rejoins once it is no longer slow.
    assert_eq!(spares(&short(), &[3]), [LearnerSource::Spare(ServerId(4))]);
    assert_eq!(spares(&short(), &[]), [LearnerSource::Former(ReplicaId(3))]);
    let slow = LearnerSource::Slow(ReplicaId(3));
    assert_eq!(spares(&short(), &[3, 4, 5, 6]), [slow], "no spare is fast");
    // In a set of two, the slow member stays until a spare has caught up.
    assert_eq!(spares(&record(&[1, 2]), &[2]), [LearnerSource::Spare(ServerId(3))]);
    let filled = SegmentRecord { replicas: 2, floor: 1, ..record(&[1, 2, 3]) };
    let only = SegmentRecord { replicas: 1, floor: 1, ..record(&[1]) };
    assert_eq!(spares(&only, &[1]), [LearnerSource::Spare(ServerId(2))]);
    let twice = SegmentRecord { replicas: 1, floor: 1, ..record(&[1, 2]) };
    assert_eq!(changes(&plan_with_slow(&twice, &[1])), [SetChange::Replace { to: ReplicaId(2) }]);
    assert_eq!(
        changes(&plan_with_slow(&filled, &[2])),
        [SetChange::Remove { replica: ReplicaId(2) }]
    );
}

#[test]
fn a_drained_or_slow_server_holds_a_replica_as_a_last_resort() {
    let back = [LearnerSource::Former(ReplicaId(3))];
    let all = [3, 4, 5, 6];
    assert_eq!(learners(&plan_with(&short(), &[], &all)), back, "there is no spare");
    assert_eq!(learners(&plan_with(&short(), &[], &[3])), [LearnerSource::Spare(ServerId(4))]);
    let learns = SegmentRecord { learners: vec![member(3)], former: Vec::new(), ..short() };
    assert_eq!(plan_with(&learns, &[], &all), [], "the learner stays until a spare exists");
    assert_eq!(
        changes(&plan_with(&learns, &[], &[3])),
        [SetChange::Remove { replica: ReplicaId(3) }]
    );
    // A slow replica rejoins as a member only if fewer than two others remain.
    let alone = SegmentRecord { replicas: 3, floor: 2, former: vec![member(3)], ..record(&[1]) };
    assert_eq!(learners(&plan_with(&alone, &[2, 3, 4, 5, 6], &[])), back);
    let aside = [LearnerSource::Slow(ReplicaId(3))];
    assert_eq!(
        learners(&plan_with(&short(), &[2, 3, 4, 5, 6], &[])),
        aside,
        "with two members it is a passive learner"
    );
    // With two draining servers and one spare, the former member is not re-added.
    let one_spare = plan_with(&short(), &[], &[2, 3, 5, 6]);
    assert_eq!(learners(&one_spare), [LearnerSource::Spare(ServerId(4))]);
}

#[test]
fn a_set_below_its_floor_fills_a_slow_spare_if_there_is_no_other() {
    let alone = SegmentRecord { replicas: 2, floor: 2, ..record(&[1]) };
    let spare = |id| [LearnerSource::Spare(ServerId(id))];
    assert_eq!(learners(&plan_with_slow(&alone, &[2, 3, 4, 5])), spare(6));
    let all = [2, 3, 4, 5, 6];
    assert_eq!(learners(&plan_with_slow(&alone, &all)), spare(2));
    let filling = SegmentRecord { learners: vec![Member { fresh: true, ..member(2) }], ..alone };
    assert_eq!(plan_with_slow(&filling, &all), [], "the learner is neither removed nor doubled");
}

#[test]
fn a_slow_server_without_a_spare_stays_a_learner_until_fast_or_needed() {
    let follows = |members: &[u64]| SegmentRecord {
        replicas: 3,
        floor: 2,
        learners: vec![member(3)],
        aside: vec![ReplicaId(3)],
        ..record(members)
    };
    let two = follows(&[1, 2]);
    assert_eq!(plan_with_slow(&two, &[3, 4, 5, 6]), []);
    let joins = [LearnerSource::Former(ReplicaId(3))];
    assert_eq!(learners(&plan_with_slow(&two, &[4, 5, 6])), joins, "it is fast");
    let needed = learners(&plan_with_slow(&follows(&[1]), &[2, 3]));
    assert!(needed.contains(&joins[0]), "it is needed, whatever spares there are: {needed:?}");
    let leaves = [SetChange::Remove { replica: ReplicaId(3) }];
    let spare = plan_with_slow(&two, &[3, 5, 6]);
    assert_eq!(
        (changes(&spare), learners(&spare)),
        (vec![], vec![LearnerSource::Spare(ServerId(4))])
    );
    assert_eq!(changes(&plan_with(&two, &[3, 4, 5, 6], &[3])), leaves, "it is drained");
    assert_eq!(changes(&plan(&two, &[(3, 30_000)], false)), leaves, "it is gone");
    // Passive learners do not use up learner slots, and resume joining only as slots allow.
    let five = SegmentRecord {
        replicas: 5,
        former: vec![member(5)],
        learners: vec![member(3), member(4)],
        aside: vec![ReplicaId(3), ReplicaId(4)],
        ..two
    };
    let back = [LearnerSource::Former(ReplicaId(5))];
    assert_eq!(learners(&plan_with_slow(&five, &[3, 4, 6])), back);
    let three =
        SegmentRecord { learners: [member(6)].into_iter().chain(five.learners).collect(), ..five };
    assert_eq!(learners(&plan_with_slow(&three, &[])).len(), 1, "there is room for one more");
}

#[test]
fn a_drained_replica_does_not_rejoin_if_it_is_surplus_or_spares_are_only_busy() {
    let whole = SegmentRecord { former: vec![member(4)], ..record(&[1, 2, 3]) };
    assert_eq!(learners(&plan_with(&whole, &[], &[3, 4, 5, 6])), []);
    let mut log = Log::new(6);
    log.state.put_segment(short());
    let drain = UpdateServer { draining: Some(true), ..UpdateServer::of(ServerId(3)) };
    log.run(Command::UpdateServer(drain)).expect("accepted");
    let servers = servers(&[]);
    let mut spares = spares(&servers);
    for spare in &mut spares {
        spare.copies.learners = LEARNERS_PER_SERVER_MAX;
    }
    let plan = Planner::default().plan(&world(&log.state, &servers, &spares, NOW));
    assert_eq!(plan, [], "the segment waits for a free learner slot");
}

#[test]
fn a_drained_server_drops_each_replica_once_it_is_replaced() {
    let remove = |id| SetChange::Remove { replica: ReplicaId(id) };
    let replace = |id| SetChange::Replace { to: ReplicaId(id) };
    let three = record(&[1, 2, 3]);
    let four = SegmentRecord { replicas: 3, ..record(&[1, 2, 3, 4]) };
    let learns = SegmentRecord { learners: vec![member(4)], ..three.clone() };
    let inactive = SegmentRecord { active: None, ..four.clone() };
    let only = SegmentRecord { replicas: 1, floor: 1, ..record(&[1]) };
    let spare = |id| vec![LearnerSource::Spare(ServerId(id))];
    for (case, record, drained, sources, expected) in [
        ("a member", &three, vec![3], spare(4), vec![]),
        ("the primary", &three, vec![1], spare(4), vec![]),
        ("two of three", &three, vec![1, 2], [spare(4), spare(5)].concat(), vec![]),
        ("while its replacement catches up", &learns, vec![3], vec![], vec![]),
        ("whose successor is drained, too", &learns, vec![3, 4], vec![], vec![remove(4)]),
        ("once there is another", &four, vec![3], vec![], vec![remove(3)]),
        ("that leads, once there is another", &four, vec![1], vec![], vec![replace(2)]),
        ("two of four", &four, vec![2, 3], vec![], vec![remove(2)]),
        ("before the set is active", &inactive, vec![3], vec![], vec![]),
        ("with no server for it", &three, vec![3, 4, 5, 6], vec![], vec![]),
        ("with the only copy", &only, vec![1], spare(2), vec![]),
    ] {
        let plan = plan_with(record, &[], &drained);
        assert_eq!((learners(&plan), changes(&plan)), (sources, expected), "{case}");
    }
    // A former member on a draining server is not re-added, even though it is alive.
    assert_eq!(learners(&plan_with(&short(), &[], &[3])), spare(4));
}

/// Plans every 100 ms, after a heartbeat of each server. Returns the times at which a mark changes.
fn mark_changes(
    log: &mut Log,
    duration: Millis,
    beat: impl Fn(ServerId, Millis) -> Heartbeat,
) -> Vec<Millis> {
    let mut planner = Planner::default();
    let mut overview = Overview::new(TIMEOUTS.dead_after, 0);
    let mut changed = Vec::new();
    for now in (0..duration).step_by(100) {
        for &id in log.state.servers.keys() {
            overview.detector.heard(id, now, beat(id, now));
        }
        for command in plan::plan(&mut planner, &log.state, &mut overview, now, TIMEOUTS, &|_| None)
        {
            log.run(command).expect("applied");
            changed.push(now);
        }
    }
    changed
}

fn measuring(latencies: &[(u64, u64)]) -> Heartbeat {
    let sample =
        |&(id, micros): &(u64, u64)| Sample { subject: ServerId(id), micros, deducted_us: 0 };
    Heartbeat { latencies: latencies.iter().map(sample).collect(), ..Heartbeat::default() }
}

#[test]
fn a_server_far_slower_than_its_peers_is_marked_slow() {
    let mut log = Log::new(6);
    let beat = |id: ServerId, _| {
        measuring(if id.0 == 1 { &[(1, 900), (2, 1_500), (3, 200_000)] } else { &[] })
    };
    assert_eq!(mark_changes(&mut log, 4_000, beat), [1_500], "once");
    assert!(log.state.servers.get(&ServerId(3)).expect("registered").slow);
    let reported = log.state.events.iter().last().map(|(_, event)| event.kind);
    assert_eq!(reported, Some(EventKind::ServerSlow));
}

#[test]
fn learners_per_segment_are_limited() {
    assert_eq!(learners(&plan_with(&record(&[1, 2, 3]), &[], &[1, 2, 3])).len(), LEARNERS_MAX);
}

#[test]
fn sick_server_is_marked_at_once_and_cleared_after_the_hold() {
    for (count, sick, expected) in [(6, 1, true), (2, 1, true), (2, 2, false)] {
        let hold = TIMEOUTS.slow.hold;
        let changed = mark_changes(&mut Log::new(count), 4 * hold, |id, now| {
            // The journals are always fast.
            let mut beat = measuring(&[(id.0, 900)]);
            if id.0 <= sick && now <= 2 * hold {
                beat.health.sick_disks.push(tidewater_proto::rpc::SickDisk::default());
            }
            beat
        });
        assert_eq!(changed, if expected { vec![0, 3 * hold] } else { vec![] }, "{sick} of {count}");
    }
}

#[test]
fn a_server_stays_marked_while_it_lacks_cpu_time_unless_half_of_the_servers_do() {
    use tidewater_proto::rpc::CpuShortage::{Brief, Lasting};
    for (starved, shortage, expected) in
        [(1, Lasting, true), (1, Brief, false), (2, Lasting, false)]
    {
        let hold = TIMEOUTS.slow.hold;
        let changed = mark_changes(&mut Log::new(4), 4 * hold, |id, now| {
            let mut beat = measuring(&[(id.0, 900)]);
            if id.0 <= starved && now <= 2 * hold {
                beat.health.set_cpu_shortage(shortage);
            }
            beat
        });
        assert_eq!(
            changed,
            if expected { vec![0, 3 * hold] } else { vec![] },
            "{starved}: {shortage:?}"
        );
    }
}

/// The changes to an inactive set of three, over two activation timeouts, while the given servers have sick disks.
fn changes_while_inactive(sick: &[u64]) -> Vec<SetChange> {
    let mut log = Log::new(3);
    log.state.put_segment(SegmentRecord { active: None, ..record(&[1, 2, 3]) });
    let mut planner = Planner::default();
    let mut overview = Overview::new(TIMEOUTS.dead_after, 0);
    for now in (0..2 * TIMEOUTS.activation).step_by(100) {
        for &id in log.state.servers.keys() {
            let mut beat = Heartbeat::default();
            if sick.contains(&id.0) {
                beat.health.sick_disks.push(tidewater_proto::rpc::SickDisk::default());
            }
            overview.detector.heard(id, now, beat);
        }
        let plan = plan::plan(&mut planner, &log.state, &mut overview, now, TIMEOUTS, &|_| None);
        let changes = changes(&plan);
        if !changes.is_empty() {
            return changes;
        }
        for command in plan {
            log.run(command).expect("applied");
        }
    }
    Vec::new()
}

#[test]
fn a_sick_member_leaves_a_set_whose_activation_it_blocks() {
    assert_eq!(changes_while_inactive(&[3]), [SetChange::Remove { replica: ReplicaId(3) }]);
    assert_eq!(changes_while_inactive(&[1]), [SetChange::Replace { to: ReplicaId(2) }]);
    assert_eq!(changes_while_inactive(&[1, 2, 3]), [], "no other primary could activate");
}
