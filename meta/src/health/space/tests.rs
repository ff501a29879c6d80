//! The forecast and the rebalancer together, on modelled servers whose use is the sum of their replicas.

use tidewater_proto::record::SegmentRecord;

use super::{
    tracker::{Level, Tracker},
    *,
};
use crate::{
    diagnosis::checks::space::{cluster_filling, filling_tiers},
    health::headroom::tests::load_map,
    schedule::{
        migration::{request, tests::Model},
        rebalance::{self, Goal},
    },
    state::{
        command::Command,
        migration::{Home, Op, member_on, placement_of},
    },
    testing::{record, segment},
};

const HOUR_MS: u64 = 3_600_000;
const SMALL: ServerId = ServerId(1);

struct Cluster {
    model: Model,
    tracker: Tracker,
    hour: u64,
    capacities: Vec<u64>,
    /// The size of each segment, and its growth per hour.
    segments: Vec<(u64, u64)>,
    /// The segment and the receiver of every replica that has moved.
    moves: Vec<(u32, ServerId)>,
}

impl Cluster {
    /// All segments start on servers 1 to 3.
    fn new(capacities: &[u64], segments: &[(u64, u64)]) -> Self {
        let mut model = Model::new(capacities.len() as u64, segments.len() as u32);
        (0..3).for_each(|_| model.tick());
        let capacities = capacities.to_vec();
        let segments = segments.to_vec();
        Self {
            model,
            tracker: Tracker::new(HOUR_MS),
            hour: 0,
            capacities,
            segments,
            moves: Vec::new(),
        }
    }

    /// Server 1 is 60% used and has about 150 hours left, because of segments 0 and 1.
    fn with_small_server() -> Self {
        let mut segments = [(10_000, 0); 6];
        segments[..2].fill((10_000, 100));
        Self::new(&[100_000, 900_000, 900_000, 900_000], &segments)
    }

    fn map(&self) -> &SpaceMap {
        &self.model.overview.forecasts.space
    }

    fn pass(&mut self, hours: u64) {
        for _ in 0..hours {
            self.hour += 1;
            self.segments.iter_mut().for_each(|(bytes, growth)| *bytes += *growth);
            let records = self.model.records();
            let level = |(id, &capacity_bytes): (u64, &u64)| {
                let held = records.iter().filter(|r| member_on(r, ServerId(id)).is_some());
                let used_bytes = held.map(|r| self.segments[r.segment.index as usize].0).sum();
                (ServerId(id), Level { used_bytes, capacity_bytes })
            };
            let levels = (1..).zip(&self.capacities).map(level).collect();
            let sizes = |segment: SegmentId| Some(self.segments[segment.index as usize].0);
            let map =
                self.tracker.observe(&self.model.log.state, self.hour * HOUR_MS, &levels, &sizes);
            self.model.overview.forecasts.space = map;
        }
    }

    /// Runs the migration that `goal` wants, if any.
    fn rebalance(&mut self, goal: Goal) {
        let state = &self.model.log.state;
        let overview = &self.model.overview;
        let now = self.model.now;
        let sizes = |segment: SegmentId| Some(self.segments[segment.index as usize].0);
        let Some(request) = rebalance::plan(state, overview, now, goal, &sizes) else { return };
        let start = request::plan(state, overview, now, &request, &sizes).unwrap();
        for planned in &start.moves {
            let source = placement_of(state.segment(segment(planned.index)).unwrap());
            let incoming = planned.target.iter().filter(|server| !source.contains(server));
            self.moves.extend(incoming.map(|&server| (planned.index, server)));
        }
        self.model.log.run(Command::Migration(Op::Start(start))).unwrap();
        (0..25).for_each(|_| self.model.tick());
    }

    fn blocked(&self) -> Vec<(String, String)> {
        let Model { log, overview, now, .. } = &self.model;
        let sizes = |segment: SegmentId| Some(self.segments[segment.index as usize].0);
        rebalance::filling::blocked(&log.state, overview, *now, &sizes)
    }
}

#[test]
fn growing_replica_leaves_a_filling_server_and_does_not_return() {
    let mut cluster = Cluster::with_small_server();
    cluster.pass(30);
    assert_eq!(cluster.map().time_to_full(cluster.map().usage(Scope::Server(SMALL))), None);
    cluster.pass(2);
    let left = cluster.map().usage(Scope::Server(SMALL)).hours_left();
    assert!((left - (93_750.0 - 66_400.0) / 200.0).abs() < 0.1, "{left}");
    assert_eq!(cluster.map().filling, BTreeSet::from([SMALL]));
    assert_eq!((cluster.blocked(), cluster_filling(cluster.map())), (Vec::new(), None));

    cluster.rebalance(Goal::FreeSpace);
    assert_eq!(cluster.moves, [(0, ServerId(4))], "one move is enough");
    cluster.pass(1);
    for (server, growth) in [(1, 100.0), (2, 200.0), (4, 100.0)] {
        let found = cluster.map().usage(Scope::Server(ServerId(server))).growth.unwrap();
        assert!((found - growth).abs() < 5.0, "server {server} grows by {found}");
    }
    assert_eq!(cluster.map().filling, BTreeSet::new());

    // By replica counts the small server is as large as the others, and it holds the fewest.
    let mut last_move = 0;
    for hour in 0..600 {
        let moves = cluster.moves.len();
        cluster.rebalance(Goal::FreeSpace);
        cluster.rebalance(Goal::EvenOut);
        if cluster.moves.len() > moves {
            last_move = hour;
        }
        cluster.pass(1);
        assert!(cluster.map().usage(Scope::Server(SMALL)).hours_left() > 100.0);
    }
    let distinct: BTreeSet<_> = cluster.moves.iter().collect();
    assert_eq!(distinct.len(), cluster.moves.len(), "{:?}", cluster.moves);
    assert!(!distinct.contains(&(0, SMALL)) && !distinct.contains(&(1, SMALL)), "{distinct:?}");
    assert!(last_move < 400, "moves end once both growing replicas have left");
}

#[test]
fn space_rebalancing_does_not_fill_a_server() {
    for (capacity, growth, moves) in [(900_000, 100, 3), (30_000, 100, 0), (30_000, 0, 1)] {
        let mut cluster =
            Cluster::new(&[900_000, 900_000, 900_000, capacity], &[(10_000, growth); 4]);
        cluster.pass(40);
        cluster.rebalance(Goal::EvenOut);
        assert_eq!(cluster.moves.len(), moves, "capacity {capacity}, growth {growth}");
    }
}

#[test]
fn filling_server_is_reported_if_nothing_can_move() {
    let obstacles: [fn(&mut Model); 4] = [
        |model| model.log.state.migrations.homes.insert(segment(0).volume, Home::Anywhere),
        |model| {
            model.log.state.servers.get_mut(&ServerId(4)).unwrap().topology.host = "host-2".into();
        },
        |model| model.log.state.servers.get_mut(&SMALL).unwrap().topology.zone = "own".into(),
        |model| {
            model
                .overview
                .forecasts
                .headroom
                .set_map(Arc::new(load_map(&[0.45; 4], &[[0.0, 0.1]; 6])));
        },
    ];
    for (case, obstruct) in obstacles.into_iter().enumerate() {
        let mut cluster = Cluster::with_small_server();
        obstruct(&mut cluster.model);
        cluster.pass(32);
        cluster.rebalance(Goal::FreeSpace);
        assert_eq!(cluster.moves, [], "case {case}");
        let [(subject, message)] = &cluster.blocked()[..] else { panic!("case {case}") };
        assert!(subject == "s1" && message.contains("66% used and will be full in about 5 days"));
    }
}

#[test]
fn cluster_and_tier_are_reported_if_all_their_servers_fill() {
    let mut cluster = Cluster::new(&[100_000; 3], &[(60_000, 100)]);
    cluster.pass(32);
    assert_eq!((cluster.map().filling.len(), filling_tiers(cluster.map())), (0, Vec::new()));
    let (_, message) = cluster_filling(cluster.map()).unwrap();
    assert!(message.contains("full in about 12 days"), "{message}");

    let mut cluster = Cluster::new(&[100_000, 100_000, 100_000, 900_000], &[(60_000, 100)]);
    cluster.model.log.state.servers.get_mut(&ServerId(4)).unwrap().devices[0].tier = Tier::Hdd;
    cluster.pass(32);
    let tiers: Vec<_> = filling_tiers(cluster.map()).into_iter().map(|(tier, _)| tier).collect();
    assert_eq!((tiers, cluster_filling(cluster.map())), (vec!["ssd".to_owned()], None));
}

#[test]
fn moved_replicas_are_not_growth() {
    let mut cluster = Cluster::new(&[100_000; 4], &[(1_000, 0); 60]);
    for index in 0..60 {
        cluster.pass(1);
        let moved = SegmentRecord { segment: segment(index), ..record(&[1, 2, 4]) };
        cluster.model.log.state.put_segment(moved);
    }
    cluster.pass(1);
    assert_eq!(cluster.map().usage(Scope::Server(ServerId(4))).used_bytes, 60_000);
    for (scope, usage) in &cluster.map().usages {
        assert_eq!(usage.growth, Some(0.0), "{scope:?}");
    }
}

#[test]
fn many_thin_replicas_bring_the_time_to_full_forward() {
    const MIB: u64 = 1 << 20;
    let hours_left = |replicas| {
        let mut cluster = Cluster::new(&[320 * MIB; 3], &vec![(0, 0); replicas]);
        cluster.segments[0].1 = MIB;
        cluster.pass(100);
        cluster.map().usage(Scope::Server(SMALL)).hours_left().round() as u64
    };
    assert_eq!([hours_left(10), hours_left(60)], [200, 150]);
}
