//! Tests of the commands planned for each segment condition.

mod capacity;
mod convergence;
mod eviction;
mod links;
mod load;
mod marked;
mod partitions;
mod paused;
mod probation;
mod restarts;
mod scale;
mod sizes;
mod spread;
mod trash;
mod unstable;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::LazyLock,
};

use tidewater_proto::{
    ids::{Epoch, ReplicaId, RunId, SegmentId, Token, VolumeId},
    record::Member,
};

use super::{
    placement::Candidate,
    repair::{learners::LOW_SPACE_DELAYS, spares::LEARNERS_PER_SERVER_MAX, suspects},
    trash::TRASH_RECORD_MS,
    *,
};
use crate::{
    fleet::{
        Liveness, Millis, ServerStatus, Statuses,
        paths::{Picture, clients::Links, sides::Sides},
        slowness::Limits,
    },
    health::{
        headroom::{Headroom, Heat},
        readers::Readers,
    },
    state::{
        apply::segments::LEARNERS_MAX,
        command::{RegisterServer, UpdateServer},
        index::ReplicaCount,
        rows::Topology,
    },
    testing::{World as Log, member, record, register, segment},
};

const TIMEOUTS: Timeouts = Timeouts {
    dead_after: 1_000,
    repair_delay: 30_000,
    activation: 5_000,
    prefers_redundancy: false,
    slow: SLOW,
};
const SLOW: Limits = Limits { factor: 10, floor_us: 20_000, after: 1_500, hold: 30_000 };
const NOW: Millis = 100_000;
static NO_LINKS: LazyLock<Links> = LazyLock::new(Links::default);
static NO_SEGMENTS: BTreeSet<SegmentId> = BTreeSet::new();
static NO_FAULTS: LazyLock<Picture> = LazyLock::new(Picture::default);
static NO_SIDES: LazyLock<Sides> = LazyLock::new(Sides::default);
static NO_READERS: LazyLock<Readers> = LazyLock::new(Readers::default);
static NO_FORECAST: LazyLock<Headroom> = LazyLock::new(Headroom::default);

/// Liveness of servers 1 to 6. `dead` lists server ids with their downtime.
fn servers(dead: &[(u64, Millis)]) -> BTreeMap<ServerId, Liveness> {
    let mut all: BTreeMap<_, _> = (1..=6).map(|id| (ServerId(id), Liveness::Alive)).collect();
    for &(id, ago) in dead {
        all.insert(ServerId(id), Liveness::Dead { since: NOW - ago });
    }
    all
}

fn spares(servers: &BTreeMap<ServerId, Liveness>) -> Vec<Candidate> {
    let alive = servers.iter().filter(|(_, liveness)| **liveness == Liveness::Alive);
    alive
        .map(|(&server, _)| Candidate {
            server,
            topology: Topology { host: format!("host-{}", server.0), ..Topology::default() },
            free_bytes: 1 << 40,
            capacity_bytes: 1 << 40,
            copies: ReplicaCount::default(),
            load_percent: 0,
            heat: Heat::Cool,
            primary_heat: Heat::Cool,
            filling: false,
            slow: false,
            unstable: false,
            low: false,
        })
        .collect()
}

/// A server that `state` marks as slow has been so for a long time.
pub(super) fn statuses(state: &ClusterState, servers: &BTreeMap<ServerId, Liveness>) -> Statuses {
    let statuses = servers.iter().map(|(&id, &liveness)| {
        let mut status = ServerStatus { liveness, ..ServerStatus::default() };
        status.speed.slow_for = state.servers.get(&id).filter(|row| row.slow).map(|_| Millis::MAX);
        (id, status)
    });
    Statuses(statuses.collect())
}

impl World<'_> {
    fn with(mut self, servers: &BTreeSet<ServerId>, change: impl Fn(&mut ServerStatus)) -> Self {
        for server in servers {
            change(self.servers.0.get_mut(server).expect("a known server"));
        }
        self
    }
}

fn world<'a>(
    state: &'a ClusterState,
    servers: &BTreeMap<ServerId, Liveness>,
    spares: &'a [Candidate],
    now: Millis,
) -> World<'a> {
    World {
        state,
        servers: statuses(state, servers),
        links: &NO_LINKS,
        picture: &NO_FAULTS,
        sides: &NO_SIDES,
        unreadable: &NO_SEGMENTS,
        spares,
        now,
        timeouts: TIMEOUTS,
        activations: &[],
        headroom: &NO_FORECAST,
        readers: &NO_READERS,
        sizes: &|_| None,
    }
}

/// Plans for one record in a cluster of six servers.
fn plan(record: &SegmentRecord, dead: &[(u64, Millis)], stuck: bool) -> Vec<Command> {
    let mut log = Log::new(6);
    log.state.put_segment(record.clone());
    let servers = servers(dead);
    let spares = spares(&servers);
    let state = &log.state;
    let world = self::world(state, &servers, &spares, NOW);
    let mut planner = Planner::default();
    if stuck {
        let since = NOW - TIMEOUTS.activation;
        // Start the activation timer without affecting the other repair state.
        planner
            .repair
            .start_activation_timer(record, &self::world(state, &servers, &spares, since));
    }
    planner.plan(&world)
}

fn changes(commands: &[Command]) -> Vec<SetChange> {
    let change = |c: &Command| match c {
        Command::ChangeSet(args) => Some(args.change),
        _ => None,
    };
    commands.iter().filter_map(change).collect()
}

fn learners(commands: &[Command]) -> Vec<LearnerSource> {
    let source = |c: &Command| match c {
        Command::AddLearner(args) => Some(args.source),
        _ => None,
    };
    commands.iter().filter_map(source).collect()
}

/// Members 1 (primary) and 2; 3 was removed.
fn short() -> SegmentRecord {
    SegmentRecord { replicas: 3, floor: 2, former: vec![member(3)], ..record(&[1, 2]) }
}

#[test]
fn a_settled_segment_needs_nothing() {
    assert_eq!(plan(&record(&[1, 2, 3]), &[], false), []);
    assert_eq!(plan(&record(&[1, 2, 3]), &[(4, 90_000)], false), []);
}

#[test]
fn a_dead_primary_is_replaced_by_a_live_member() {
    let to = |id| ReplicaId(id);
    let three = record(&[1, 2, 3]);
    let two = short();
    for (case, record, dead, expected) in [
        ("primary dead", &three, vec![(1, 1_000)], vec![SetChange::Replace { to: to(2) }]),
        (
            "and one member: whoever comes back first is enough",
            &three,
            vec![(1, 1_000), (2, 1_000)],
            vec![SetChange::Handover { to: to(3) }],
        ),
        ("all dead", &three, vec![(1, 1_000), (2, 1_000), (3, 1_000)], vec![]),
        ("at the floor", &two, vec![(1, 1_000)], vec![SetChange::Handover { to: to(2) }]),
    ] {
        assert_eq!(changes(&plan(record, &dead, false)), expected, "{case}");
    }
}

/// Two servers that lose power together may be declared dead at different times.
#[test]
fn a_dead_primary_stays_a_member_while_another_member_is_late() {
    let mut log = Log::new(6);
    log.state.put_segment(record(&[1, 2, 3]));
    let mut servers = servers(&[(1, 1_000)]);
    servers.insert(ServerId(2), Liveness::Suspect);
    let spares = spares(&servers);
    let plan = Planner::default().plan(&world(&log.state, &servers, &spares, NOW));
    assert_eq!(changes(&plan), [SetChange::Handover { to: ReplicaId(3) }]);
}

#[test]
fn a_stopping_server_leaves_its_sets_at_once_and_gets_the_repair_delay() {
    let plan = |record: &SegmentRecord, leaving: u64| {
        let mut log = Log::new(6);
        log.state.put_segment(record.clone());
        let mut servers = servers(&[]);
        servers.insert(ServerId(leaving), Liveness::Leaving);
        let spares = spares(&servers);
        let commands = Planner::default().plan(&world(&log.state, &servers, &spares, NOW));
        assert_eq!(learners(&commands), [], "no spare before the repair delay");
        changes(&commands)
    };
    let three = record(&[1, 2, 3]);
    assert_eq!(plan(&three, 1), [SetChange::Replace { to: ReplicaId(2) }]);
    assert_eq!(plan(&three, 3), [SetChange::Remove { replica: ReplicaId(3) }]);
    assert_eq!(plan(&short(), 3), [], "it has left");
    let at_floor = SegmentRecord { floor: 2, ..record(&[1, 2]) };
    assert_eq!(plan(&at_floor, 1), [SetChange::Handover { to: ReplicaId(2) }]);
    assert_eq!(plan(&at_floor, 2), [], "writes need it");
}

#[test]
fn a_live_primary_that_does_not_activate_hands_over_but_stays_a_member() {
    let record = SegmentRecord { active: None, ..record(&[1, 2, 3]) };
    assert_eq!(plan(&record, &[], false), []);
    let handover = SetChange::Handover { to: ReplicaId(2) };
    assert_eq!(changes(&plan(&record, &[], true)), [handover]);
}

#[test]
fn the_activation_timeout_restarts_with_each_epoch() {
    let mut log = Log::new(6);
    let record = SegmentRecord { active: None, ..record(&[1, 2, 3]) };
    let mut planner = Planner::default();
    let servers = servers(&[]);
    let mut at = |epoch: u64, now| {
        log.state.put_segment(SegmentRecord { epoch: Epoch(epoch), ..record.clone() });
        let state = &log.state;
        let spares = &[][..];
        let world = self::world(state, &servers, spares, now);
        planner.plan(&world).len()
    };
    assert_eq!([at(1, 0), at(1, 4_999), at(1, 5_000)], [0, 0, 1]);
    assert_eq!([at(2, 5_000), at(2, 9_999), at(2, 10_000)], [0, 0, 1]);
}

#[test]
fn an_activation_is_restarted_only_when_it_stalls() {
    let mut log = Log::new(6);
    log.state.put_segment(SegmentRecord { active: None, ..record(&[1, 2, 3]) });
    // Returns the second at which the primary is replaced, if `server` reports `steps(second)` for `epoch`.
    let replaced_at = |server, epoch, steps: fn(u64) -> u64, dead: &[(u64, Millis)]| {
        let mut planner = Planner::default();
        let servers = servers(dead);
        (0..60).find(|&second| {
            let steps = 1 + steps(second);
            let progress =
                tidewater_proto::rpc::ActivationProgress { volume: 1, index: 0, epoch, steps };
            let world = world(&log.state, &servers, &[], NOW + second * 1_000);
            !planner
                .plan(&World { activations: &[(ServerId(server), progress)], ..world })
                .is_empty()
        })
    };
    assert_eq!(replaced_at(1, 1, |second| second, &[]), None);
    assert_eq!(replaced_at(1, 1, |second| second.min(20), &[]), Some(25));
    assert_eq!(replaced_at(1, 1, |_| 7, &[]), Some(5), "no progress");
    assert_eq!(replaced_at(1, 1, |second| second % 4, &[]), Some(8), "it keeps starting again");
    assert_eq!(replaced_at(2, 1, |second| second, &[]), Some(5), "another server");
    assert_eq!(replaced_at(1, 0, |second| second, &[]), Some(5), "another epoch");
    assert_eq!(replaced_at(1, 1, |second| second, &[(1, 1_000)]), Some(0), "it is dead");
}

#[test]
fn a_dead_member_is_removed_after_a_grace_period_and_never_below_the_floor() {
    let remove = SetChange::Remove { replica: ReplicaId(3) };
    let set = record(&[1, 2, 3]);
    assert_eq!(changes(&plan(&set, &[(3, 2_999)], false)), []);
    assert_eq!(changes(&plan(&set, &[(3, 3_000)], false)), [remove]);
    assert_eq!(changes(&plan(&short(), &[(2, 9_000), (3, 9_000)], false)), []);
}

#[test]
fn a_dead_learner_is_dropped() {
    let record = SegmentRecord { learners: vec![member(4)], ..short() };
    let remove = SetChange::Remove { replica: ReplicaId(4) };
    assert_eq!(changes(&plan(&record, &[(4, 1_000)], false)), [remove]);
}

#[test]
fn a_returning_member_becomes_a_learner_at_once_and_a_spare_after_the_delay() {
    let former = LearnerSource::Former(ReplicaId(3));
    assert_eq!(learners(&plan(&short(), &[], false)), [former]);
    assert_eq!(learners(&plan(&short(), &[(3, 29_999)], false)), []);
    let spare = LearnerSource::Spare(ServerId(4));
    assert_eq!(learners(&plan(&short(), &[(3, 30_000)], false)), [spare]);
    let lost = SegmentRecord { former: vec![], ..short() };
    assert_eq!(learners(&plan(&lost, &[], false)), [LearnerSource::Spare(ServerId(3))]);
}

#[test]
fn a_spare_may_be_on_the_host_of_a_replica_that_leaves() {
    let mut log = Log::new(3);
    let beside = Topology { host: "host-1".to_owned(), ..Topology::default() };
    let fourth = RegisterServer { topology: beside.clone(), ..register(4, 4) };
    log.run(Command::RegisterServer(fourth)).expect("registered");
    let drain = UpdateServer { draining: Some(true), ..UpdateServer::of(ServerId(1)) };
    log.run(Command::UpdateServer(drain)).expect("accepted");
    log.state.put_segment(record(&[1, 2, 3]));
    let servers = servers(&[]);
    let mut spares = spares(&servers);
    spares.retain(|candidate| candidate.server == ServerId(4));
    spares[0].topology = beside;
    let state = &log.state;
    let spares = spares.as_slice();
    let world = self::world(state, &servers, spares, NOW);
    assert_eq!(learners(&Planner::default().plan(&world)), [LearnerSource::Spare(ServerId(4))]);
}

#[test]
fn maintenance_postpones_a_rebuild_for_a_limited_time() {
    let mut log = Log::new(4);
    log.state.put_segment(short());
    let purpose = crate::state::hosts::Purpose::Maintenance { rebuild_after_ms: 40_000 };
    log.run(crate::testing::withdrawal(3, purpose)).expect("accepted");
    for (away, rebuilds) in [(39_999, 0), (40_000, 1)] {
        let servers = servers(&[(3, away)]);
        let spares = spares(&servers);
        let commands = Planner::default().plan(&world(&log.state, &servers, &spares, NOW));
        assert_eq!(learners(&commands).len(), rebuilds, "after {away} ms");
    }
}

#[test]
fn a_spare_avoids_the_host_of_a_briefly_absent_member() {
    let mut log = Log::new(3);
    let beside = Topology { host: "host-2".to_owned(), ..Topology::default() };
    let fourth = RegisterServer { topology: beside.clone(), ..register(4, 4) };
    log.run(Command::RegisterServer(fourth)).expect("registered");
    log.state.put_segment(short());
    let spare_after = |away| {
        let servers = servers(&[(2, away), (3, 90_000)]);
        let mut spares = spares(&servers);
        spares.retain(|candidate| [4, 5].contains(&candidate.server.0));
        spares[0].topology = beside.clone();
        learners(&Planner::default().plan(&world(&log.state, &servers, &spares, NOW)))
    };
    assert_eq!(spare_after(2_000), [LearnerSource::Spare(ServerId(5))]);
    let both = [4, 5].map(|id| LearnerSource::Spare(ServerId(id)));
    assert_eq!(
        spare_after(TIMEOUTS.repair_delay),
        both[..1],
        "its host is reusable after the delay"
    );
}

#[test]
fn a_spare_uses_a_separate_host_even_without_a_repair_delay() {
    let mut log = Log::new(4);
    log.state.put_segment(short());
    let servers = servers(&[(3, 5_000)]);
    let mut spares = spares(&servers);
    spares.retain(|candidate| [4, 5].contains(&candidate.server.0));
    spares[0].topology = Topology { host: "host-1".to_owned(), ..Topology::default() };
    let timeouts = Timeouts { repair_delay: 0, ..TIMEOUTS };
    let world = World { timeouts, ..world(&log.state, &servers, &spares, NOW) };
    assert_eq!(learners(&Planner::default().plan(&world)), [LearnerSource::Spare(ServerId(5))]);
}

#[test]
fn a_server_low_on_space_is_not_chosen_as_a_spare() {
    let mut log = Log::new(6);
    log.state.put_segment(short());
    let servers = servers(&[(3, 31_000)]);
    let taken = |low: &[u64]| {
        let mut spares = spares(&servers);
        for spare in &mut spares {
            spare.low = low.contains(&spare.server.0);
        }
        learners(&Planner::default().plan(&world(&log.state, &servers, &spares, NOW)))
    };
    assert_eq!(taken(&[4]), [LearnerSource::Spare(ServerId(5))]);
    assert_eq!(taken(&[4, 5, 6]), []);
}

#[test]
fn a_replica_that_fits_on_no_server_does_not_go_back_and_forth() {
    let mut log = Log::new(4);
    let delay = TIMEOUTS.repair_delay;
    let mut planner = Planner::default();
    let servers = servers(&[]);
    // Only the server that currently holds the learner is low on space.
    let mut removed = |replica, server: u64, epoch, now| {
        let learner = Member { replica: ReplicaId(replica), server: ServerId(server), fresh: true };
        log.state.put_segment(SegmentRecord {
            epoch: Epoch(epoch),
            active: Some((Epoch(epoch), Token(0))),
            former: Vec::new(),
            learners: vec![learner],
            ..short()
        });
        let mut spares = spares(&servers);
        spares.retain(|candidate| [3, 4].contains(&candidate.server.0));
        let low = BTreeSet::from([ServerId(server)]);
        let world = world(&log.state, &servers, &spares, now)
            .with(&low, |status| status.disks.is_low = true);
        changes(&planner.plan(&world)).len()
    };
    assert_eq!([removed(10, 3, 1, NOW), removed(10, 3, 1, NOW + delay)], [0, 1]);
    let later = NOW + delay + 100;
    assert_eq!([removed(11, 4, 2, later), removed(11, 4, 2, later + delay)], [0, 0]);
}

/// The spare can reach meta but not the primary.
#[test]
fn a_failing_spare_is_retried_with_backoff_and_yields_to_other_learners() {
    let mut log = Log::new(4);
    let mut planner = Planner::default();
    let servers = servers(&[(3, 90_000)]);
    let mut begun = |following: &[u64], now| {
        let following = following.iter().map(|&id| member(id)).collect();
        let record = SegmentRecord { learners: following, former: Vec::new(), ..short() };
        log.state.put_segment(SegmentRecord { replicas: 4, ..record });
        let mut spares = spares(&servers);
        spares.retain(|candidate| candidate.server == ServerId(4));
        learners(&planner.plan(&world(&log.state, &servers, &spares, now))).len()
    };
    let times = (0..60_000).step_by(700).filter(|at| begun(&[], NOW + at) > 0).count();
    assert!((4..8).contains(&times), "{times} times in a minute");
    assert_eq!(begun(&[5], NOW + 120_000), 0, "another copy is being filled");
    assert_eq!(begun(&[], NOW + 120_000), 1);
}

#[test]
fn a_surplus_member_is_removed_even_without_a_drain() {
    let four = SegmentRecord { replicas: 3, ..record(&[1, 2, 3, 4]) };
    assert_eq!(changes(&plan(&four, &[], false)), [SetChange::Remove { replica: ReplicaId(4) }]);
}

#[test]
fn a_learner_on_a_full_server_is_replaced_by_a_spare_after_the_delay() {
    let record = SegmentRecord { former: Vec::new(), learners: vec![member(3)], ..short() };
    let mut log = Log::new(6);
    log.state.put_segment(record);
    let servers = servers(&[]);
    let low = [3, 4].map(ServerId).into();
    // A cordoned server is not a spare, but still reports low space.
    let mut spares = spares(&servers);
    spares.retain(|candidate| candidate.server != ServerId(3));
    spares[2].low = true;
    let mut planner = Planner::default();
    let mut plan = |state: &ClusterState, now| {
        let spares = spares.as_slice();
        let world =
            world(state, &servers, spares, now).with(&low, |status| status.disks.is_low = true);
        planner.plan(&world)
    };
    assert_eq!(plan(&log.state, NOW), []);
    assert_eq!(plan(&log.state, NOW + TIMEOUTS.repair_delay - 1), []);
    let given_up = plan(&log.state, NOW + TIMEOUTS.repair_delay);
    assert_eq!(changes(&given_up), [SetChange::Remove { replica: ReplicaId(3) }]);
    // The former member could rejoin, but spares now take priority.
    log.state.put_segment(SegmentRecord {
        epoch: Epoch(2),
        active: Some((Epoch(2), Token(0))),
        ..short()
    });
    let next = plan(&log.state, NOW + TIMEOUTS.repair_delay + 100);
    assert_eq!(learners(&next), [LearnerSource::Spare(ServerId(5))], "4 has no space either");
}

#[test]
fn stalled_learners_do_not_block_a_servers_other_replicas_indefinitely() {
    let mut log = Log::new(3);
    let crowded = SegmentRecord { former: Vec::new(), learners: vec![member(3)], ..short() };
    for index in 0..LEARNERS_PER_SERVER_MAX {
        log.state.put_segment(SegmentRecord { segment: segment(index), ..crowded.clone() });
    }
    log.state.put_segment(SegmentRecord { segment: segment(LEARNERS_PER_SERVER_MAX), ..short() });
    let mut servers = servers(&[]);
    let low = BTreeSet::from([ServerId(3)]);
    servers.retain(|server, _| server.0 <= 3);
    let mut planner = Planner::default();
    let mut plan = |now| {
        let world =
            world(&log.state, &servers, &[], now).with(&low, |status| status.disks.is_low = true);
        planner.plan(&world)
    };
    assert_eq!(plan(NOW), []);
    assert_eq!(plan(NOW + LOW_SPACE_DELAYS * TIMEOUTS.repair_delay - 1), []);
    let given_up = changes(&plan(NOW + LOW_SPACE_DELAYS * TIMEOUTS.repair_delay));
    assert_eq!(given_up.len(), 1, "one at a time: {given_up:?}");
}

#[test]
fn learners_never_outnumber_missing_members() {
    let following = SegmentRecord { learners: vec![member(4)], ..short() };
    assert_eq!(plan(&following, &[], false), []);
    assert_eq!(plan(&following, &[(3, 90_000)], false), []);
}

#[test]
fn a_returning_member_does_not_wait_for_a_spare_to_catch_up() {
    let begun = Member { fresh: true, ..member(4) };
    let filling = SegmentRecord { learners: vec![begun], ..short() };
    let both = SegmentRecord { learners: vec![begun, member(3)], former: Vec::new(), ..short() };
    let mut log = Log::new(6);
    let mut planner = Planner::default();
    let mut added = |record: &SegmentRecord, dead: &[(u64, Millis)]| {
        log.state.put_segment(record.clone());
        learners(&planner.plan(&world(&log.state, &servers(dead), &[], NOW)))
    };
    assert_eq!(added(&filling, &[]), [], "it left though its server lives");
    assert_eq!(added(&filling, &[(3, 40_000)]), []);
    assert_eq!(added(&filling, &[]), [LearnerSource::Former(ReplicaId(3))]);
    assert_eq!(added(&both, &[]), []);
    let inactive = SegmentRecord { active: None, ..filling.clone() };
    assert_eq!(added(&inactive, &[(3, 1_000)]), []);
    assert_eq!(added(&filling, &[(3, 40_000)]), []);
    assert_eq!(added(&filling, &[]), [], "it left again, and the spare would begin anew");
}

/// Servers 1 to 3 hold 24 segments, all with their primary on server 1. Primary counts are sampled every
/// second.
#[test]
fn a_server_without_primaries_regains_them_gradually_after_a_stable_period() {
    let mut log = Log::new(3);
    for index in 0..24 {
        log.state.put_segment(SegmentRecord { segment: segment(index), ..record(&[1, 2, 3]) });
    }
    let mut servers = servers(&[]);
    let mut planner = Planner::default();
    servers.retain(|server, _| server.0 <= 3);
    let lead = |log: &Log| [1, 2, 3].map(|id| log.state.index.load(ServerId(id)).primaries);
    let mut after = Vec::new();
    for second in 0..200 {
        let late = if second == 20 { Liveness::Suspect } else { Liveness::Alive };
        servers.insert(ServerId(2), late);
        for command in planner.plan(&world(&log.state, &servers, &[], second * 1_000)) {
            let Command::ChangeSet(change) = &command else { panic!("{command:?}") };
            let moved = change.segment;
            log.run(command).expect("moved");
            let mut record = log.state.segment(moved).expect("placed").as_ref().clone();
            record.active = Some((record.epoch, record.token));
            log.state.put_segment(record);
        }
        after.push(lead(&log));
    }
    assert_eq!((after[80], after[81]), ([24, 0, 0], [23, 1, 0]), "a minute after one was late");
    assert!(after.windows(2).all(|pair| pair[0][0] - pair[1][0] <= 1), "one at a time");
    let last = after[199];
    assert!(last.iter().max() < last.iter().min().map(|least| least + 4).as_ref(), "{last:?}");
    assert_eq!(after[150], last, "balancing converges");
}

#[test]
fn a_server_that_holds_a_replica_is_never_its_segments_spare() {
    let retired = vec![member(4), member(5)];
    let record = SegmentRecord { retired, ..short() };
    let spare = LearnerSource::Spare(ServerId(6));
    assert_eq!(learners(&plan(&record, &[(3, 30_000)], false)), [spare]);
}

#[test]
fn leftover_replicas_are_retired_once_the_full_set_is_active() {
    let full =
        SegmentRecord { former: vec![member(4)], learners: vec![member(5)], ..record(&[1, 2, 3]) };
    let inactive = SegmentRecord { active: None, ..full.clone() };
    assert_eq!(plan(&inactive, &[], false), []);
    let retired: Vec<_> = plan(&full, &[], false)
        .into_iter()
        .map(|c| match c {
            Command::Retire { replica, .. } => replica.0,
            other => panic!("{other:?}"),
        })
        .collect();
    assert_eq!(retired, [4, 5]);
}

/// The last member that has to acknowledge a new token is dead, and the set at its floor.
#[test]
fn a_segment_awaiting_a_token_acknowledgement_still_gets_learners() {
    let record = SegmentRecord { token: Token(1), ..short() };
    for stuck in [false, true] {
        let plan = plan(&record, &[(2, 5_000)], stuck);
        assert_eq!(learners(&plan), [LearnerSource::Former(ReplicaId(3))], "{stuck}");
    }
}

#[test]
fn learners_per_server_are_limited() {
    let mut log = Log::new(6);
    for index in 0..2 * LEARNERS_PER_SERVER_MAX {
        log.state.put_segment(SegmentRecord { segment: segment(index), ..short() });
    }
    let servers = servers(&[]);
    let state = &log.state;
    let spares = &[][..];
    let world = self::world(state, &servers, spares, NOW);
    let commands = Planner::default().plan(&world);
    assert_eq!(learners(&commands).len(), LEARNERS_PER_SERVER_MAX as usize);
}

#[test]
fn a_plan_is_bounded() {
    let mut log = Log::new(6);
    for index in 0..2_000 {
        log.state.put_segment(SegmentRecord { segment: segment(index), ..record(&[1, 2, 3]) });
    }
    let servers = servers(&[(1, 2_000)]);
    let state = &log.state;
    let spares = &[][..];
    let world = self::world(state, &servers, spares, NOW);
    assert_eq!(Planner::default().plan(&world).len(), COMMANDS_MAX, "INV-BOUND: commands per plan");
}
