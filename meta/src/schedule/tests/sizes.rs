//! Repair and drains choose servers by the reported size of a replica.

use super::*;

const GIB: u64 = 1 << 30;

/// The spares that repair chooses for `segments` short segments of `bytes`, given the free GiB of servers 4 to 6.
fn chosen(log: &mut Log, segments: u32, bytes: Option<u64>, free: [u64; 3]) -> Vec<u64> {
    for index in 0..segments {
        log.state.put_segment(SegmentRecord { segment: segment(index), ..short() });
    }
    let servers = servers(&[(3, 31_000)]);
    let mut spares = spares(&servers);
    for (spare, (copies, free)) in spares[2..].iter_mut().zip((0..).zip(free)) {
        spare.free_bytes = free * GIB;
        spare.copies.copies = copies;
        spare.copies.learners = log.state.index.load(spare.server).learners;
    }
    let world = World { sizes: &|_| bytes, ..world(&log.state, &servers, &spares, NOW) };
    let server = |source| match source {
        LearnerSource::Spare(server) => server.0,
        other => panic!("{other:?}"),
    };
    learners(&Planner::default().plan(&world)).into_iter().map(server).collect()
}

#[test]
fn repair_chooses_a_spare_with_room_for_the_snapshots() {
    let chosen = |segments, bytes, free| chosen(&mut Log::new(6), segments, bytes, free);
    // Of each server's 1 TiB, 128 GiB are for its reserve and for writes.
    assert_eq!(chosen(1, None, [130, 2, 2]), [4]);
    assert_eq!(chosen(1, None, [130, 150, 500]), [6], "the emptiest is preferred");
    assert_eq!(chosen(1, Some(40 * GIB), [130, 150, 500]), [6]);
    assert_eq!(chosen(1, Some(40 * GIB), [2, 168, 2]), [5]);
    assert_eq!(chosen(1, Some(40 * GIB), [2, 167, 2]), [0_u64; 0]);
    assert_eq!(chosen(3, Some(40 * GIB), [2, 218, 2]), [5, 5], "earlier choices count");
}

#[test]
fn only_a_drain_or_a_last_replica_may_take_the_room_for_writes() {
    let applies = |replicas, floor, live| {
        let record = SegmentRecord { replicas, floor, ..short() };
        [false, true]
            .map(|prefers| crate::schedule::repair::write_room::applies(&record, live, prefers))
    };
    assert_eq!(applies(3, 2, 3), [false, false]);
    assert_eq!(applies(3, 2, 2), [true, true]);
    assert_eq!(applies(3, 2, 1), [false, false], "the set accepts no writes");
    assert_eq!(applies(2, 1, 1), [true, false]);
}

#[test]
fn repair_counts_the_learners_that_are_catching_up() {
    let mut log = Log::new(6);
    let learners = vec![tidewater_proto::record::Member { fresh: true, ..member(5) }];
    log.state.put_segment(SegmentRecord { segment: segment(9), learners, ..short() });
    assert_eq!(chosen(&mut log, 2, Some(40 * GIB), [2, 218, 2]), [5]);
}

#[test]
fn repair_counts_a_promoted_replica_until_its_server_has_reported() {
    let servers = servers(&[(3, 31_000)]);
    // The leader may or may not plan again while the replica is a learner.
    for plans_during_copy in [false, true] {
        let mut log = Log::new(6);
        let mut planner = Planner::default();
        // Server 5 keeps reporting room for one replica.
        let mut plan = |state: &ClusterState, now| {
            let free_bytes = 168 * GIB;
            let copies = state.index.load(ServerId(5));
            let spare = [Candidate { free_bytes, copies, ..spares(&servers)[3].clone() }];
            let world = World { sizes: &|_| Some(40 * GIB), ..world(state, &servers, &spare, now) };
            learners(&planner.plan(&world)).len()
        };
        for index in 0..2 {
            log.state.put_segment(SegmentRecord { segment: segment(index), ..short() });
        }
        assert_eq!(plan(&log.state, NOW), 1);
        if plans_during_copy {
            let learners = vec![tidewater_proto::record::Member { fresh: true, ..member(5) }];
            log.state.put_segment(SegmentRecord { segment: segment(0), learners, ..short() });
            assert_eq!(plan(&log.state, NOW + 10), 0);
        }
        log.state.put_segment(SegmentRecord { segment: segment(0), ..record(&[1, 2, 5]) });
        let promoted = NOW + 60_000;
        let timeout = TIMEOUTS.dead_after;
        let added = [0, timeout - 1, timeout].map(|after| plan(&log.state, promoted + after));
        assert_eq!(added, [0, 0, 1], "plans during the copy: {plans_during_copy}");
    }
}

#[test]
fn a_drain_is_blocked_by_a_replica_that_fits_nowhere() {
    let mut log = Log::new(4);
    log.state.put_segment(record(&[1, 2, 3]));
    let drain = UpdateServer { draining: Some(true), ..UpdateServer::of(ServerId(3)) };
    log.run(Command::UpdateServer(drain)).expect("accepted");
    // A drain leaves a tenth of the spare's 1 TiB.
    let spare = Candidate { free_bytes: 113 * GIB, ..spares(&servers(&[]))[3].clone() };
    let blocked = |gib: u64| {
        rebalance::blocked_drains(&log.state, std::slice::from_ref(&spare), &|_| Some(gib * GIB))
    };
    assert_eq!([blocked(10).len(), blocked(11).len()], [0, 1]);
    let added = |gib: u64| {
        let servers = servers(&[]);
        let sizes = |_| Some(gib * GIB);
        let world = world(&log.state, &servers, std::slice::from_ref(&spare), NOW);
        learners(&Planner::default().plan(&World { sizes: &sizes, ..world })).len()
    };
    assert_eq!([added(10), added(11)], [1, 0]);
}

#[test]
fn a_drain_leaves_room_above_the_reserve_and_lets_a_pair_grow() {
    let needs = placement::Needs { bytes: 0, own_host: true, segment_bytes: GIB };
    let fits = |free_gib: u64, held, replicas| {
        let mut spare = spares(&servers(&[])).remove(0);
        spare.take(held, (1_024 - free_gib) * GIB);
        repair::write_room::fits_drain(&spare, GIB, replicas, needs)
    };
    assert!(!fits(135, 102_400, 3), "so many replicas have a reserve of 132 GiB");
    assert!(fits(170, 102_400, 3));
    assert!(fits(200, 1_000, 3), "a third replica can be evicted");
    assert!(!fits(200, 1_000, 2));
    assert!(fits(200, 900, 2), "every replica can fill its segment");
    assert!(fits(330, 9_000, 2), "an overcommitted cluster can still drain");
}
