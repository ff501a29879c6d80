//! Which results of probes count as faults. `schedule/tests/partitions` tests the decisions that follow.

use rand::{Rng as _, SeedableRng as _, rngs::StdRng};
use tidewater_proto::rpc::PathFault;

use super::*;
use crate::{
    fleet::{Detector, Heartbeat, latencies::Sample},
    testing::World,
};

/// Servers that report the results of their probes in the next heartbeat.
struct Servers {
    world: World,
    paths: Paths,
    now: Millis,
    ordered: BTreeMap<ServerId, Vec<ServerId>>,
}

const FAULTY: ServerId = ServerId(1);

impl Servers {
    fn new() -> Self {
        Self::in_world(World::new(3))
    }

    fn in_world(world: World) -> Self {
        let mut servers = Self { world, paths: Paths::default(), now: 0, ordered: BTreeMap::new() };
        servers.run(10, &rpc::PathReport::default(), || false);
        servers
    }

    /// Runs `rounds` of heartbeats, in which [`FAULTY`] sends `own`, and `fails` decides each probe of it.
    fn run(&mut self, rounds: usize, own: &rpc::PathReport, mut fails: impl FnMut() -> bool) {
        self.run_by_prober(rounds, own, |_| fails());
    }

    /// Like [`Self::run`], but `fails` receives the probing server.
    fn run_by_prober(
        &mut self,
        rounds: usize,
        own: &rpc::PathReport,
        mut fails: impl FnMut(ServerId) -> bool,
    ) {
        let live: BTreeSet<_> = self.world.state.servers.keys().copied().collect();
        for _ in 0..rounds {
            self.now += 200;
            for &server in &live {
                let mut report =
                    if server == FAULTY { own.clone() } else { rpc::PathReport::default() };
                for target in self.ordered.remove(&server).unwrap_or_default() {
                    let is_failed = target == FAULTY && fails(server);
                    let fault = if is_failed { PathFault::NoReply } else { PathFault::None };
                    report.results.push(rpc::ProbeResult {
                        server: target.0,
                        fault: fault.into(),
                        port: 1,
                    });
                }
                self.paths.heard(server, false, self.now);
                self.ordered.insert(server, self.paths.exchange(server, &report, self.now));
            }
            self.paths.review(&self.world.state, &live, self.now);
        }
    }
}

#[test]
fn a_server_loses_the_blame_when_its_probes_succeed_again() {
    let mut servers = Servers::new();
    servers.run(25, &rpc::PathReport::default(), || true);
    assert_eq!(servers.paths.picture().affected(), [FAULTY].into());
    assert!(servers.paths.picture().is_cut(FAULTY, ServerId(2)));
    servers.run(10, &rpc::PathReport::default(), || false);
    assert!(servers.paths.picture().is_clear());
}

#[test]
fn latency_on_a_path_with_failed_probes_is_not_evidence_of_a_slow_server() {
    let mut servers = Servers::new();
    servers.run(25, &rpc::PathReport::default(), || true);
    servers.run(10, &rpc::PathReport::default(), || false);
    assert!(servers.paths.picture().is_clear(), "the paths work again, but have had no clean run");

    let mut detector = Detector::new(1_000, 0);
    let sample = Sample { subject: ServerId(2), micros: 400_000, deducted_us: 0 };
    for observer in [FAULTY, ServerId(3)] {
        detector.heard(observer, 0, Heartbeat { latencies: vec![sample], ..Heartbeat::default() });
    }
    detector.paths = servers.paths;
    let observers: Vec<_> = detector.edges(0, 10).iter().map(|edge| edge.observer).collect();
    assert_eq!(observers, [ServerId(3)]);
}

#[test]
fn probes_of_a_stalled_or_saturated_server_are_not_held_against_the_network() {
    let stalled = rpc::PathReport { stalled: true, ..Default::default() };
    let saturated = rpc::PathReport { saturated: true, ..Default::default() };
    for own in [stalled, saturated] {
        let mut servers = Servers::new();
        servers.run(1, &own, || false);
        for _ in 0..50 {
            servers.run(1, &own, || true);
            assert!(servers.paths.picture().is_clear(), "{own:?}");
        }
    }
}

#[test]
fn a_lossy_server_is_blamed_although_most_probes_reach_it() {
    for seed in 0..20 {
        let mut random = StdRng::seed_from_u64(seed);
        let mut servers = Servers::new();
        servers.run(200, &rpc::PathReport::default(), || random.random_bool(0.22));
        let mut blamed = 0;
        for _ in 0..200 {
            servers.run(1, &rpc::PathReport::default(), || random.random_bool(0.22));
            blamed += usize::from(servers.paths.picture().affected().contains(&FAULTY));
        }
        assert!(blamed >= 180, "seed {seed}: a fault was known in {blamed} of 200 rounds");
        servers.run(60, &rpc::PathReport::default(), || false);
        assert!(servers.paths.picture().is_clear(), "seed {seed}");
    }
}

#[test]
fn a_lossy_server_stays_blamed_when_it_returns_from_a_short_silence() {
    let mut random = StdRng::seed_from_u64(1);
    let mut servers = Servers::new();
    servers.run(200, &rpc::PathReport::default(), || random.random_bool(0.4));
    servers.paths.heard(FAULTY, true, servers.now);
    servers.run(5, &rpc::PathReport::default(), || false);
    assert!(servers.paths.picture().is_isolated(FAULTY));
    servers.run(75, &rpc::PathReport::default(), || false);
    assert!(servers.paths.picture().is_clear());
}

#[test]
fn a_lossy_server_stays_isolated_until_one_of_its_paths_has_a_clean_run() {
    let mut random = StdRng::seed_from_u64(1);
    let mut servers = Servers::in_world(World::new(4));
    let mut is_isolated_after = |rounds, is_last_broken| {
        let fails =
            |prober| if prober == ServerId(4) { is_last_broken } else { random.random_bool(0.4) };
        servers.run_by_prober(rounds, &rpc::PathReport::default(), fails);
        servers.paths.picture().is_isolated(FAULTY)
    };
    assert!(is_isolated_after(200, true));
    assert!(is_isolated_after(10, false));
    assert!(!is_isolated_after(30, false));
}

/// The rounds of heartbeats until a waiting primary may have its member removed.
fn rounds_until_verdict(servers: &mut Servers, mut fails: impl FnMut() -> bool) -> Option<usize> {
    let member = ServerId(2);
    let waiting = rpc::PathReport { silent: vec![member.0], ..Default::default() };
    (0..50).find(|_| {
        servers.run(1, &waiting, &mut fails);
        servers.paths.verdict(FAULTY, member, servers.now) != PathVerdict::Doubtful
    })
}

#[test]
fn a_waiting_primary_gets_a_verdict_only_from_a_run_of_probes_that_follow_its_report() {
    let rounds = rounds_until_verdict(&mut Servers::new(), || false);
    assert_eq!(rounds, Some(VERDICT_PROBES.into()));
}

#[test]
fn a_primary_that_fails_every_third_probe_gets_no_verdict() {
    let mut outcomes = [false, false, true].into_iter().cycle();
    assert_eq!(rounds_until_verdict(&mut Servers::new(), || outcomes.next() == Some(true)), None);
}
