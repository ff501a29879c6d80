//! Compares `assess` with what randomly failing servers have reported.

use std::collections::BTreeMap;

use rand::{Rng as _, SeedableRng as _, rngs::StdRng};
use tidewater_proto::{
    ids::{ReplicaId, RunId, ServerId},
    rpc::{self, CpuShortage},
};

use crate::{
    fleet::{Detector, Heartbeat, Liveness, Millis, Statuses, probation::Probation},
    testing::World,
};

const DEAD_AFTER: Millis = 1_000;
/// The other three servers never fail.
const FAILING: u64 = 2;

#[derive(Default)]
struct Server {
    beat: Heartbeat,
    heard_at: Millis,
    silent_until: Millis,
    failures: usize,
}

impl Server {
    fn change(&mut self, random: &mut StdRng, now: Millis) {
        let Heartbeat { run, low, health, .. } = &mut self.beat;
        match random.random_range(0..60) {
            0 => {
                *run = RunId(run.0 + 1);
                self.failures += 1;
            }
            1 => {
                self.silent_until = now + random.random_range(0..12_000);
                self.failures += 1;
            }
            2 => *low = !*low,
            3 => health.sick_disks = vec![rpc::SickDisk::default(); random.random_range(0..2)],
            4 => health.paused_replicas = (0..random.random_range(0..3)).collect(),
            5 => health.cpu_shortage = random.random_range(0..3),
            _ => {}
        }
    }
}

#[test]
fn a_status_reflects_only_its_own_servers_heartbeats() {
    let state = World::new(5).state;
    let mut was_unstable = false;
    for seed in 0..20 {
        let mut random = StdRng::seed_from_u64(seed);
        let mut detector = Detector::new(DEAD_AFTER, 0);
        let mut probation = Probation::default();
        let mut servers: BTreeMap<_, _> =
            state.servers.keys().map(|&id| (id, Server::default())).collect();
        for now in (0..60_000).step_by(200) {
            for (&id, server) in servers.iter_mut().filter(|(_, server)| now >= server.silent_until)
            {
                if id.0 <= FAILING {
                    server.change(&mut random, now);
                }
                detector.heard(id, now, server.beat.clone());
                server.heard_at = now;
            }
            detector.review(&state, &mut probation, now);
            let statuses = Statuses::of_all(&state, &detector, now);
            for (&id, Server { beat, heard_at, failures, .. }) in &servers {
                let case = (seed, id, now);
                let status = &statuses[id];
                let silence = now - heard_at;
                let is_up = silence < DEAD_AFTER;
                assert_eq!(status.is_usable(), is_up, "{case:?}");
                assert_eq!(
                    status.liveness == Liveness::Alive,
                    silence < DEAD_AFTER / 2,
                    "{case:?}"
                );
                assert_eq!(status.disks.is_low, beat.low, "{case:?}");
                assert_eq!(
                    status.disks.is_sick,
                    is_up && !beat.health.sick_disks.is_empty(),
                    "{case:?}"
                );
                let paused =
                    beat.health.paused_replicas.iter().filter(|_| is_up).map(|&id| ReplicaId(id));
                assert!(status.disks.paused.keys().copied().eq(paused), "{case:?}");
                let shortage =
                    if silence < 10_000 { beat.health.cpu_shortage() } else { CpuShortage::None };
                assert_eq!(status.speed.cpu_shortage, shortage, "{case:?}");
                assert!(*failures >= 3 || !status.probation.is_unstable(), "{case:?}");
                was_unstable |= status.probation.is_unstable();
            }
            assert!(statuses[ServerId(6)].liveness.is_dead(), "it is not registered");
        }
    }
    assert!(was_unstable);
}
