//! Placement and rebalancing by bytes, on modelled servers whose use is the sum of their replicas.

use rand::{Rng as _, SeedableRng as _, rngs::StdRng};

use tidewater_proto::ids::SegmentId;

use super::*;
use crate::{
    fleet::Heartbeat,
    schedule::{
        Overview,
        migration::request::{self, Destination},
        placement::NEARLY_FULL,
        rebalance::Goal,
    },
    state::{command::CreateVolume, migration::Home},
    testing::{MIB, volume},
};

pub(super) const GOALS: [Goal; 3] = [Goal::Shed, Goal::Spread, Goal::EvenOut];
pub(super) const SEGMENT_MIB: u64 = 64;

pub(super) struct Cluster {
    pub(super) log: Log,
    pub(super) overview: Overview,
    /// The size of each segment in MiB.
    sizes: Vec<u64>,
}

impl Cluster {
    /// One server for each capacity in MiB.
    pub(super) fn new(capacities: &[u64]) -> Self {
        let mut log = Log { state: ClusterState::default(), revision: 0 };
        log.run(Command::init("test".to_owned(), SEGMENT_MIB * MIB)).unwrap();
        let mut overview = Overview::new(1_000, 0);
        for (id, mib) in (1..).zip(capacities) {
            let mut server = register(id, id);
            server.devices[0].capacity_bytes = mib * MIB;
            log.run(Command::RegisterServer(server)).unwrap();
            overview.detector.heard(ServerId(id), 0, Heartbeat::default());
        }
        let volume = CreateVolume { size_bytes: 1 << 40, ..volume("v", 3) };
        log.run(Command::CreateVolume(volume)).unwrap();
        Self { log, overview, sizes: Vec::new() }
    }

    pub(super) fn row(&mut self, id: u64) -> &mut crate::state::rows::ServerRow {
        self.log.state.servers.get_mut(&ServerId(id)).unwrap()
    }

    pub(super) fn holders(&self, index: u32) -> Vec<u64> {
        self.log.record(index).members.iter().map(|member| member.server.0).collect()
    }

    fn put(&mut self, index: u32, servers: &[u64]) {
        self.log.state.put_segment(SegmentRecord { segment: segment(index), ..record(servers) });
    }

    fn resize(&mut self, index: u32, mib: u64) {
        let before = std::mem::replace(&mut self.sizes[index as usize], mib);
        for id in self.holders(index) {
            let used = &mut self.row(id).devices[0].used_bytes;
            *used = *used + mib * MIB - before * MIB;
        }
    }

    pub(super) fn add(&mut self, servers: &[u64], mib: u64) {
        let index = self.sizes.len() as u32;
        self.sizes.push(0);
        self.put(index, servers);
        self.resize(index, mib);
    }

    /// Adds an empty segment where placement wants it.
    fn place(&mut self) {
        let next = segment(self.sizes.len() as u32);
        let placed = roster::place(&self.log.state, &self.overview, 0, next, 3, true, false);
        self.add(&placed.unwrap().iter().map(|server| server.0).collect::<Vec<_>>(), 0);
    }

    fn fills(&self) -> Vec<f64> {
        roster::if_all_were_up(&self.log.state, &self.overview).iter().map(|c| c.fill(0)).collect()
    }

    /// Carries out migrations until no goal wants one, and returns the number of replicas moved.
    pub(super) fn settle(&mut self, goals: &[Goal]) -> usize {
        let mut moved = 0;
        for _ in 0..500 {
            let state = &self.log.state;
            let overview = &self.overview;
            let sizes = |segment: SegmentId| Some(self.sizes[segment.index as usize] * MIB);
            let plan = |&goal| rebalance::plan(state, overview, 0, goal, &sizes);
            let Some(request) = goals.iter().find_map(plan) else { return moved };
            let start = request::plan(state, overview, 0, &request, &sizes).unwrap();
            crate::state::apply::migration::prepare(state, &start).expect("it is admitted");
            let Destination::Exact(targets) = request.destination else { panic!("inexact") };
            for (index, target) in targets {
                let mib = self.sizes[index as usize];
                self.resize(index, 0);
                self.put(index, &target.iter().map(|server| server.0).collect::<Vec<_>>());
                self.resize(index, mib);
                moved += 1;
            }
        }
        panic!("rebalancing does not converge: {:?}", self.fills());
    }
}

/// Six equal servers with equally many replicas. Those on the first three hold `mib` each.
fn lopsided(mib: u64) -> Cluster {
    let mut cluster = Cluster::new(&[1_024; 6]);
    for _ in 0..14 {
        cluster.add(&[1, 2, 3], mib);
        cluster.add(&[4, 5, 6], 0);
    }
    cluster
}

#[test]
fn nearly_full_servers_shed_without_a_forecast() {
    assert_eq!(lopsided(56).settle(&[Goal::Shed]), 0);
    let mut cluster = lopsided(64);
    assert_eq!(cluster.settle(&[Goal::Shed]), 9, "three replicas of each");
    assert!(cluster.fills().iter().all(|&fill| fill <= 0.75), "{:?}", cluster.fills());
}

#[test]
fn rebalancing_equalizes_stored_bytes() {
    let mut cluster = lopsided(56);
    cluster.settle(&[Goal::EvenOut]);
    assert!(cluster.fills().iter().all(|&fill| fill <= 0.6), "{:?}", cluster.fills());
}

#[test]
fn a_cordon_or_a_degraded_segment_does_not_stop_shedding() {
    let mut cluster = lopsided(64);
    cluster.row(1).cordoned = true;
    cluster.log.state.put_segment(short());
    cluster.settle(&GOALS);
    assert!(cluster.log.state.index.load(ServerId(1)).copies <= 11);
    assert_eq!(cluster.log.record(0), short());
}

#[test]
fn shedding_keeps_to_zones_and_pins() {
    let mut cluster = lopsided(64);
    cluster.row(1).topology.zone = "own".to_owned();
    let home = Home::Servers([1, 2, 3, 5].map(ServerId).into());
    cluster.log.state.migrations.homes.insert(VolumeId(1), home);
    cluster.settle(&[Goal::Shed]);
    let counts = [1, 2, 3, 4, 5, 6].map(|id| cluster.log.state.index.load(ServerId(id)).copies);
    assert_eq!(counts, [14, 11, 11, 14, 20, 14]);
}

#[test]
fn unequal_servers_fill_together() {
    for seed in 0..5 {
        let mut random = StdRng::seed_from_u64(seed);
        let capacities = [512, 1_024, 2_048, 2_048, 4_096, 4_096, 4_096];
        let mut cluster = Cluster::new(&capacities);
        // Thin segments are placed first, and then grow unevenly.
        (0..100).for_each(|_| cluster.place());
        while cluster.fills().iter().all(|&fill| fill < 1.0) {
            let index = random.random_range(0..100).min(random.random_range(0..100));
            cluster.resize(index, SEGMENT_MIB.min(cluster.sizes[index as usize] + 16));
            cluster.settle(&[Goal::Shed]);
        }
        let used = 3 * cluster.sizes.iter().sum::<u64>();
        let usable = capacities.iter().sum::<u64>() * 15 / 16;
        assert!(used as f64 >= NEARLY_FULL * usable as f64, "seed {seed}: {used} of {usable}");
    }
}

#[test]
fn rebalancing_goals_never_undo_each_other() {
    for seed in 0..100 {
        let mut random = StdRng::seed_from_u64(seed);
        let capacities: Vec<_> = (0..7).map(|_| 256 << random.random_range(0..4)).collect();
        let mut cluster = Cluster::new(&capacities);
        for id in 1..=7 {
            cluster.row(id).topology.zone = random.random_range(0..1 + seed % 4).to_string();
        }
        for _ in 0..random.random_range(5..60) {
            let servers = rand::seq::index::sample(&mut random, 7, 3);
            let servers: Vec<_> = servers.iter().map(|at| at as u64 + 1).collect();
            let fills = cluster.fills();
            let mib = random.random_range(0..=SEGMENT_MIB);
            let fits = servers.iter().all(|&id| fills[id as usize - 1] < 0.8);
            cluster.add(&servers, if fits { mib } else { 0 });
        }
        println!("seed {seed}");
        let replicas = 3 * cluster.sizes.len();
        assert!(cluster.settle(&GOALS) <= replicas);
    }
}
