//! Liveness under a leader that lacks CPU time.

use rand::{Rng as _, SeedableRng as _, rngs::StdRng};
use tidewater_proto::{
    ids::ServerId,
    rpc::{CpuShortage, PathFault, PathReport, ProbeResult},
};

use crate::{
    fleet::{Detector, Heartbeat, Liveness, Millis, probation::Probation},
    testing::World,
};

const DEAD_AFTER: Millis = 1_000;
const KILLED: ServerId = ServerId(1);

/// The leader runs in short bursts, and handles each server's heartbeat after a delay of several failure timeouts.
#[test]
fn a_starved_leader_blames_no_sound_server_and_still_finds_a_dead_one() {
    for seed in 0..100 {
        let mut random = StdRng::seed_from_u64(seed);
        let pause_max = random.random_range(100..3_000);
        let delay = random.random_range(200..4_000);
        let killed_at = random.random_range(0..60_000);
        let mut due = vec![0; random.random_range(3..20)];
        let mut detector = Detector::new(DEAD_AFTER, 0);
        detector.heartbeats.pulse(CpuShortage::Brief, 0);
        let mut found_at = None;
        let mut now = 0;
        while now < 240_000 {
            now += random.random_range(50..=pause_max);
            let assert_sound = |detector: &Detector, servers: usize| {
                for id in 2..=servers as u64 {
                    assert_eq!(
                        detector.judge(ServerId(id), now),
                        Liveness::Alive,
                        "seed {seed}: s{id} at {now}"
                    );
                }
            };
            // A request may be handled before the leader has noticed its pause.
            assert_sound(&detector, due.len());
            detector.heartbeats.pulse(CpuShortage::Brief, now);
            for (id, due) in (1..).map(ServerId).zip(&mut due) {
                if now >= *due && (id != KILLED || now < killed_at) {
                    detector.heard(id, now, Heartbeat::default());
                    *due = now + random.random_range(delay..2 * delay);
                }
            }
            assert_sound(&detector, due.len());
            let is_dead = detector.judge(KILLED, now).is_dead();
            assert!(is_dead || found_at.is_none(), "seed {seed}: a pause revived it at {now}");
            found_at = found_at.or(is_dead.then_some(now));
        }
        // The two other servers of the smallest cluster each send 15 of the heartbeats.
        let bound = 8 * DEAD_AFTER + 16 * (2 * delay + pause_max);
        let found_after = found_at.and_then(|at| at.checked_sub(killed_at));
        assert!(found_after.is_some_and(|time| time <= bound), "seed {seed}: {found_after:?}");
    }
}

/// How long a leader that is always slow takes to declare [`KILLED`] dead. `probe` is the result of each server's probes of it.
fn detection_time(probe: impl Fn(ServerId) -> PathFault) -> Millis {
    const SILENT_FROM: Millis = 10_000;
    let world = World::new(3);
    let mut detector = Detector::new(5_000, 0);
    let mut probation = Probation::default();
    let mut reports = vec![PathReport::default(); 3];
    let found_at = (0..100_000).step_by(200).find(|&now| {
        detector.heartbeats.pulse(CpuShortage::Brief, now);
        let is_silent = |server| server == KILLED && now >= SILENT_FROM;
        for (server, report) in (1..).map(ServerId).zip(&mut reports) {
            if is_silent(server) {
                continue;
            }
            detector.heard(server, now, Heartbeat::default());
            let orders = detector.paths.exchange(server, report, now);
            let results = orders.into_iter().map(|target| {
                let fault = if is_silent(target) { probe(server) } else { PathFault::None };
                ProbeResult { server: target.0, fault: fault.into(), port: 1 }
            });
            report.results = results.collect();
        }
        detector.review(&world.state, &mut probation, now);
        detector.judge(KILLED, now).is_dead()
    });
    found_at.unwrap() - SILENT_FROM
}

#[test]
fn a_slow_leader_does_not_excuse_a_server_that_refuses_connections() {
    assert!(detection_time(|_| PathFault::Refused) <= 8_000);
    assert!(detection_time(|_| PathFault::NoReply) >= 25_000);
    let one_firewall =
        |server| if server == ServerId(2) { PathFault::Refused } else { PathFault::None };
    assert!(detection_time(one_firewall) >= 25_000);
}

#[test]
fn a_slow_leader_that_hears_no_server_excuses_them_for_two_minutes() {
    let mut detector = Detector::new(DEAD_AFTER, 0);
    let found_at = (0..200_000).step_by(100).find(|&now| {
        detector.heartbeats.pulse(CpuShortage::Lasting, now);
        detector.judge(KILLED, now).is_dead()
    });
    assert_eq!(found_at, Some(120_900));
}

#[test]
fn a_brief_shortage_delays_detection_only_by_its_length() {
    let mut detector = Detector::new(DEAD_AFTER, 0);
    let found_at = (0..10_000).step_by(100).find(|&now| {
        let shortage =
            if (400..700).contains(&now) { CpuShortage::Brief } else { CpuShortage::None };
        detector.heartbeats.pulse(shortage, now);
        detector.judge(KILLED, now).is_dead()
    });
    assert_eq!(found_at, Some(DEAD_AFTER + 300));
}
