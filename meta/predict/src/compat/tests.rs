use std::time::Duration;

use proptest::prelude::*;
use rand::{Rng, SeedableRng, rngs::StdRng};

use super::*;
use crate::{
    affinity::Affinity,
    forecast::{Config, Engine, Quantiles},
};

const SIZE: u64 = 1000;
const SLOW: [usize; 3] = [0, 1, 2];
const FAST: [usize; 3] = [3, 4, 5];

/// Moving three replicas takes three steps.
fn policy() -> Policy {
    Policy {
        step_seconds: 1.0,
        horizon: 24,
        payback_steps: 6,
        margin_steps: 2,
        bytes_per_second: 1500.0,
        probation_seconds: 1.0,
        cooldown_seconds: 5,
        budget_bytes: 100 * SIZE,
        moves: 4,
        react_only: false,
    }
}

fn server(index: usize) -> Server {
    let capacity = if SLOW.contains(&index) { 100.0 } else { 2000.0 };
    let name = format!("s{index}");
    let host = index as u32;
    Server { name, host, capacity, free_bytes: 10 * SIZE, accepting: true, ..Server::default() }
}

/// A quiet volume with a forecast peak of 400 requests/s that starts at `peak`.
fn volume(servers: &[usize], peak: usize) -> Volume {
    let load = |step| Quantiles::point(if (peak..peak + 8).contains(&step) { 400.0 } else { 5.0 });
    Volume {
        name: format!("peak-{peak}"),
        bytes: SIZE,
        replicas: servers.len(),
        shares: Share::whole(servers),
        demand: Demand { latest: 5.0, sustained: 5.0, forecast: (1..=24).map(load).collect() },
        write_fraction: 0.6,
        affinity: Affinity { heat: 0.5, fit: 1.0, ..Affinity::default() },
        ..Volume::default()
    }
}

fn cluster(volumes: Vec<Volume>) -> Cluster {
    Cluster { servers: (0..6).map(server).collect(), volumes }
}

fn set_fast_space(cluster: &mut Cluster, bytes: u64) {
    for server in FAST {
        cluster.servers[server].free_bytes = bytes;
    }
}

fn moves(cluster: &Cluster) -> Vec<(usize, Vec<usize>, Reason)> {
    plan(cluster, &policy())
        .proposals
        .into_iter()
        .map(|p| (p.volume, p.targets, p.reason))
        .collect()
}

#[test]
fn starts_in_time_to_finish_before_the_peak() {
    assert_eq!(plan(&cluster(vec![volume(&SLOW, 6)]), &policy()).held, [(0, Hold::TooEarly)]);
    let due = cluster(vec![volume(&SLOW, 5)]);
    assert_eq!(moves(&due), [(0, FAST.into(), Reason::Predicted)]);
    assert_eq!(plan(&due, &Policy { react_only: true, ..policy() }), Plan::default());
}

#[test]
fn reacts_to_sustained_overload_only() {
    let mut cluster = cluster(vec![volume(&SLOW, 0)]);
    cluster.volumes[0].demand = Demand { latest: 400.0, sustained: 5.0, forecast: Vec::new() };
    assert_eq!(moves(&cluster), []);
    cluster.volumes[0].demand.sustained = 400.0;
    assert_eq!(moves(&cluster), [(0, FAST.into(), Reason::Reactive)]);
    cluster.volumes[0].objective = Some(Objective { p99: Some(1.0), met: true });
    assert_eq!(moves(&cluster), [], "a steady load within its SLO stays");
}

#[test]
fn leaves_an_unsaturated_server_that_is_too_slow_for_the_slo() {
    let mut cluster = cluster(vec![volume(&SLOW, 4)]);
    for server in &mut cluster.servers[..3] {
        server.capacity = 50_000.0;
        server.latency = 0.02;
    }
    assert_eq!(moves(&cluster), []);
    cluster.volumes[0].objective = Some(Objective { p99: Some(0.005), met: false });
    assert_eq!(moves(&cluster), [(0, FAST.into(), Reason::Predicted)]);
}

#[test]
fn moves_only_the_primary_when_that_is_enough() {
    let reader = Volume { write_fraction: 0.05, ..volume(&[0, 1, 4], 2) };
    let proposal = &plan(&cluster(vec![reader]), &policy()).proposals[0];
    assert_eq!((&proposal.targets[..], proposal.bytes), (&[4, 0, 1][..], 0));
}

#[test]
fn hands_over_when_the_budget_covers_no_copy() {
    let cluster = cluster(vec![Volume { write_fraction: 0.15, ..volume(&[0, 1, 4], 2) }]);
    let targets = |budget_bytes| {
        plan(&cluster, &Policy { budget_bytes, ..policy() }).proposals.remove(0).targets
    };
    assert_eq!(targets(2 * SIZE), [4, 3, 5]);
    assert_eq!(targets(0), [4, 0, 1]);
}

#[test]
fn the_highest_score_gets_scarce_space() {
    let mut cluster = cluster(vec![volume(&SLOW, 4), volume(&SLOW, 4)]);
    set_fast_space(&mut cluster, SIZE);
    cluster.volumes[1].affinity.resources = 1.0;
    assert_eq!(moves(&cluster), [(1, FAST.into(), Reason::Predicted)]);
}

#[test]
fn makes_room_only_with_a_quiet_volume_that_frees_enough() {
    let mut cluster = cluster(vec![volume(&SLOW, 8), volume(&FAST, 20)]);
    set_fast_space(&mut cluster, 0);
    assert_eq!(moves(&cluster), [(1, SLOW.into(), Reason::MakeRoom)]);
    cluster.volumes[1].bytes = SIZE / 2;
    assert_eq!(moves(&cluster), []);
    cluster.volumes[1] = volume(&FAST, 10);
    assert_eq!(moves(&cluster), []);
}

#[test]
fn explains_why_each_destination_lost() {
    let verdicts = |cluster: &Cluster| -> Vec<_> {
        let mut all = plan(cluster, &policy()).proposals.remove(0).explanation.destinations;
        all.sort_by_key(|destination| destination.server.clone());
        all[2..].iter().map(|destination| destination.verdict).collect()
    };
    let mut cluster =
        Cluster { servers: (0..8).map(server).collect(), volumes: vec![volume(&[0], 3)] };
    cluster.volumes[0].round_trips = vec![(5, 0.02), (6, 0.0001), (7, 0.0001)];
    cluster.servers[3].accepting = false;
    cluster.servers[4].free_bytes = 0;
    cluster.servers[6].capacity = 1000.0;
    let excluded = [Verdict::NoHeadroom, Verdict::Unavailable, Verdict::NoSpace];
    let ranked = [Verdict::Farther, Verdict::LessHeadroom, Verdict::Primary];
    assert_eq!(verdicts(&cluster), [excluded, ranked].concat());

    cluster = Cluster { servers: (0..7).map(server).collect(), volumes: vec![volume(&[0, 1], 3)] };
    cluster.servers[4].host = 3;
    cluster.servers[6].domains = [0, 0, 1];
    let expected = [Verdict::Primary, Verdict::SameHost, Verdict::SharedDomain, Verdict::Secondary];
    assert_eq!(verdicts(&cluster)[1..], expected);
}

#[test]
fn backs_off_after_an_ineffective_move() {
    let mut before = cluster(vec![Volume { rested_seconds: Some(7), ..volume(&SLOW, 4) }]);
    let promise = plan(&before, &policy()).proposals.remove(0).explanation;
    let paid = |load| {
        let mut after = cluster(vec![volume(&FAST, 4)]);
        let mut outcome = Outcome::default();
        after.volumes[0].demand.latest = load;
        for step in 0..promise.forecast.len() {
            outcome.record(step, &after, &policy(), 0, &Share::whole(&SLOW));
        }
        outcome.paid(&promise)
    };
    assert_eq!((paid(400.0), paid(5.0)), (Some(true), Some(false)));
    before.volumes[0].strikes = 1;
    assert_eq!(plan(&before, &policy()).held, [(0, Hold::Cooldown)]);
}

fn engine() -> Engine {
    Engine::new(Config { lstm_updates: 0, ..Config::new(Duration::from_secs(1)) })
}

fn advance(engine: &mut Engine, samples: [f32; 2]) {
    engine.observe(&|key| Some(samples[key as usize]));
    engine.train(&mut || true);
    engine.forecast();
}

#[test]
fn two_periodic_loads_alternate_on_the_fast_servers() {
    let mut engine = engine();
    let mut random = StdRng::seed_from_u64(1);
    assert!(engine.track(0, [None; 3]) && engine.track(1, [None; 3]));
    let mut observe = |step: usize| {
        let load = |phase| if (step + phase) % 34 < 7 { 400.0 } else { 5.0 };
        advance(&mut engine, [20, 3].map(|phase| load(phase) * random.random_range(0.9..1.1)));
        [0, 1].map(|key| Demand::of(&engine.view(key).unwrap(), 24, 3))
    };
    let demands: Vec<_> = (0..7 * 34).map(&mut observe).collect();
    let violations = |react_only| {
        let mut cluster = cluster(vec![volume(&SLOW, 0), volume(&SLOW, 0)]);
        let mut running = None::<(usize, Proposal)>;
        let mut violations = 0;
        // Planning starts in the first lull after three periods.
        for (step, demands) in demands.iter().enumerate().skip(3 * 34 + 4) {
            if let Some((_, done)) = running.take_if(|(end, _)| *end == step) {
                cluster.volumes[done.volume].shares = Share::whole(&done.targets);
            }
            set_fast_space(&mut cluster, SIZE);
            for (volume, demand) in cluster.volumes.iter_mut().zip(demands) {
                volume.demand = demand.clone();
                let slow = volume.shares.iter().any(|share| SLOW.contains(&share.server));
                violations += usize::from(slow && demand.latest > 100.0);
                for share in volume.shares.iter().filter(|share| FAST.contains(&share.server)) {
                    cluster.servers[share.server].free_bytes -= SIZE;
                }
            }
            let next =
                || plan(&cluster, &Policy { react_only, moves: 1, ..policy() }).proposals.pop();
            running = running.or_else(|| Some((step + 3, next()?)));
        }
        violations
    };
    assert_eq!(violations(false), 0);
    assert!(violations(true) >= 20);
}

#[test]
fn a_cpu_rise_before_an_aperiodic_burst_triggers_an_early_move() {
    let early_moves = |cpu| {
        let mut engine = engine();
        let mut random = StdRng::seed_from_u64(2);
        assert!(engine.track(0, [cpu, None, None]) && engine.track(1, [None; 3]));
        let mut cluster = cluster(vec![volume(&SLOW, 0)]);
        let mut early = 0;
        for burst in 0..11 {
            let rise = random.random_range(5..50);
            let mut moved = false;
            for step in 0..rise + 12 {
                let io = if step >= rise + 6 { 400.0 } else { 5.0 };
                let cores = if (rise..rise + 6).contains(&step) { 3.0 } else { 0.2 };
                advance(&mut engine, [io, cores].map(|v| v * random.random_range(0.9..1.1)));
                if burst >= 7 && (3..=rise + 3).contains(&step) {
                    cluster.volumes[0].demand = Demand::of(&engine.view(0).unwrap(), 24, 3);
                    let predicted = moves(&cluster).iter().any(|m| m.2 == Reason::Predicted);
                    assert!(!predicted || step >= rise || cpu.is_none(), "false alarm at {step}");
                    moved |= predicted && step >= rise;
                }
            }
            early += usize::from(moved);
        }
        early
    };
    assert_eq!(early_moves(Some(1)), 4);
    assert!(early_moves(None) <= 1);
}

proptest! {
    #[test]
    fn budget_and_cooldown_hold_for_any_forecast(seed: u64, budget_bytes in 0..8 * SIZE) {
        let mut random = StdRng::seed_from_u64(seed);
        let values = [f32::NAN, f32::INFINITY, f32::MAX, -1.0, 0.0, 1e20, 5.0, 400.0, 400.0];
        let mut cluster = cluster([SLOW, SLOW, SLOW, FAST, FAST].map(|on| volume(&on, 3)).into());
        set_fast_space(&mut cluster, random.random_range(0..3 * SIZE));
        for volume in &mut cluster.volumes {
            volume.rested_seconds = Some(random.random_range(0..15));
            let mut value = || values[random.random_range(0..values.len())];
            let mut forecast = vec![Quantiles::point(value()); 24];
            forecast[1] = Quantiles { p20: value(), p50: value(), p90: value() };
            volume.demand = Demand { latest: value(), sustained: value(), forecast };
            volume.affinity.heat = value();
        }
        let proposals = plan(&cluster, &Policy { budget_bytes, moves: 2, ..policy() }).proposals;
        prop_assert!(proposals.len() <= 2);
        prop_assert!(proposals.iter().map(|proposal| proposal.bytes).sum::<u64>() <= budget_bytes);
        for proposal in proposals {
            prop_assert!(cluster.volumes[proposal.volume].rested_seconds >= Some(5));
            prop_assert!(proposal.explanation.promised_gain_seconds.is_finite());
        }
    }
}
