use std::ops::RangeInclusive;

use rand::{Rng, SeedableRng, rngs::StdRng};

use super::*;
use crate::{telemetry::DeviceLoad, testing::World};

/// One second of a server's activity.
#[derive(Clone, Default)]
struct Second {
    requests: Requests,
    device: DeviceLoad,
    threads: f64,
}

/// Reads of `size` bytes, of which a device without known limits serves `in_flight` at a time within `latency`.
fn reads(rate: f64, size: f64, latency: f64, in_flight: f64) -> Second {
    let device = DeviceLoad {
        iops: rate,
        bytes: rate * size,
        latency_us: latency * 1e6,
        utilization: (rate * latency / in_flight).min(1.0),
        ..DeviceLoad::default()
    };
    let requests = Requests { reads: rate, writes: 0.0, bytes: rate * size };
    Second { requests, device, threads: 0.0 }
}

/// Reads of which `iops` reach a device that is limited to 100 operations per second.
fn limited(rate: f64, iops: f64) -> Second {
    let device = DeviceLoad { iops, iops_limit: Some(100.0), ..DeviceLoad::default() };
    Second { device, ..reads(rate, 0.0, 0.0, 1.0) }
}

/// The estimates of identical servers after these seconds.
fn estimates<const N: usize>(history: impl Iterator<Item = [Second; N]>) -> [Estimate; N] {
    let world = World::new(N.try_into().unwrap());
    let mut capacities = Capacities::default();
    for seconds in history {
        let loads = seconds.clone().map(|second| ServerLoad {
            devices: vec![DeviceLoad { name: "d".to_owned(), ..second.device }],
            thread_utilization: second.threads,
            ..ServerLoad::default()
        });
        let servers = world.state.servers.iter().zip(&loads).zip(&seconds);
        let servers = servers.map(|(((_, row), load), second)| Observation {
            row,
            load: Some(load),
            requests: Some(second.requests),
        });
        capacities.observe(servers, 1.0);
    }
    std::array::from_fn(|index| capacities.estimate(ServerId(index as u64 + 1)))
}

/// The estimates of a server and of its idle twin, after phases of a given number of seconds.
fn learned(phases: &[(Second, usize)]) -> [Estimate; 2] {
    estimates(phases.iter().flat_map(|(second, count)| {
        let idle = DeviceLoad { iops_limit: second.device.iops_limit, ..DeviceLoad::default() };
        std::iter::repeat_n([second.clone(), Second { device: idle, ..Second::default() }], *count)
    }))
}

#[track_caller]
fn assert_capacity(estimate: Estimate, size: f32, expected: RangeInclusive<f32>) {
    let capacity = 1.0 / estimate.cost.of_read(size);
    assert!(expected.contains(&capacity), "{capacity} is not in {expected:?}: {estimate:?}");
}

#[test]
fn a_slow_device_is_measured_at_a_tenth_of_its_capacity() {
    assert_eq!(learned(&[(Second::default(), 5)])[0].basis, Basis::Assumed);
    let [server, twin] = learned(&[(reads(10.0, 4_096.0, 0.01, 1.0), 10)]);
    assert_eq!(server.basis, Basis::Measured);
    assert_capacity(server, 4_096.0, 85.0..=120.0);
    assert_capacity(twin, 4_096.0, 85.0..=120.0);
}

#[test]
fn requests_and_bytes_have_separate_costs() {
    let of_size = |size: f64| (reads(5.0, size, 0.01 + size * 1e-8, 1.0), 20);
    let [server, _] = learned(&[of_size(4_096.0), of_size(1e6), of_size(4_096.0)]);
    assert_capacity(server, 4_096.0, 80.0..=120.0);
    assert_capacity(server, 1e6, 40.0..=60.0);
}

#[test]
fn a_busy_device_that_does_not_queue_is_not_saturated() {
    let [flash, _] = learned(&[(reads(9_900.0, 4_096.0, 0.000_1, 1.0), 20)]);
    assert!(flash.utilisation < Some(0.2) && !flash.is_saturated, "{flash:?}");
    let [parallel, _] = learned(&[
        (reads(50.0, 4_096.0, 0.002, 1.0), 20),
        (reads(1_500.0, 4_096.0, 0.002, 3.0), 20),
    ]);
    assert!(parallel.utilisation < Some(0.8), "{parallel:?}");
}

#[test]
fn capacity_follows_limits_caching_and_lasting_saturation() {
    for (phase, basis) in
        [(limited(0.0, 0.0), Basis::Configured), (limited(50.0, 50.0), Basis::Measured)]
    {
        let estimates = learned(&[(phase, 9)]);
        assert_eq!(estimates[0].basis, basis);
        for estimate in estimates {
            assert_capacity(estimate, 0.0, 98.0..=102.0);
        }
    }
    let journalled = Requests { writes: 12.0, ..Requests::default() };
    let [secondary, _] = learned(&[(Second { requests: journalled, ..limited(0.0, 0.0) }, 200)]);
    assert!((secondary.cost.write - 0.01).abs() < 1e-4, "{secondary:?}");

    let cached = (limited(500.0, 10.0), 50);
    let [busy, twin] = learned(std::slice::from_ref(&cached));
    assert_capacity(busy, 0.0, 1_500.0..=6_000.0);
    assert_capacity(twin, 0.0, 98.0..=102.0);
    let [saturated, _] = learned(&[cached, (limited(110.0, 100.0), 4)]);
    assert_eq!(saturated.basis, Basis::Saturated);
    assert_capacity(saturated, 0.0, 100.0..=120.0);
}

#[test]
fn an_unknown_rate_limit_is_learned_at_saturation_but_a_stall_is_ignored() {
    let light = (reads(100.0, 4_096.0, 0.000_1, 1.0), 5);
    let queueing = reads(900.0, 4_096.0, 0.02, 18.0);
    assert_capacity(learned(&[light.clone(), (queueing.clone(), 2)])[0], 4_096.0, 2e4..=2e5);
    for estimate in learned(&[light.clone(), (queueing.clone(), 6)]) {
        assert_capacity(estimate, 4_096.0, 850.0..=1_050.0);
    }
    let background =
        Second { requests: Requests { reads: 2.0, ..Requests::default() }, ..queueing };
    assert_capacity(learned(&[light, (background, 9)])[0], 4_096.0, 2e4..=2e5);
}

#[test]
fn cpu_time_limits_a_fast_device_before_it_saturates() {
    let [server, _] =
        learned(&[(Second { threads: 0.4, ..reads(4_000.0, 4_096.0, 0.000_1, 1.0) }, 20)]);
    assert_capacity(server, 4_096.0, 9_000.0..=12_000.0);
}

#[test]
fn nearly_idle_twins_share_one_assumed_capacity_despite_noise_and_stalls() {
    for seed in 0..20 {
        let mut random = StdRng::seed_from_u64(seed);
        let history = (0..200).map(|second| {
            [0.001_1, 0.000_8, 0.000_13, 0.000_08].map(|latency| {
                if second % 50 == 49 && random.random_bool(0.5) {
                    return Second { threads: 0.6, ..reads(250.0, 4_096.0, 0.003, 1.0) };
                }
                let latency = latency * random.random_range(0.5..2.0);
                reads(random.random_range(1.0..100.0), 4_096.0, latency, 1.0)
            })
        });
        let found = estimates(history);
        for estimate in found {
            assert_eq!(estimate.basis, Basis::Assumed, "seed {seed}");
            assert_eq!(estimate.cost, found[0].cost, "seed {seed}");
            assert_eq!(estimate.latency.to_bits(), found[0].latency.to_bits(), "seed {seed}");
            assert_capacity(estimate, 4_096.0, 2e4..=2e5);
        }
    }
}

#[test]
fn loaded_twins_differ_only_by_more_than_noise() {
    let second = [0.009_5, 0.01, 0.010_5, 0.04].map(|latency| reads(15.0, 4_096.0, latency, 1.0));
    let [first, second, third, slow] = estimates(std::iter::repeat_n(second, 60));
    assert_eq!(first.basis, Basis::Measured);
    assert_eq!([first.cost, second.cost], [third.cost; 2]);
    assert_capacity(first, 4_096.0, 85.0..=120.0);
    assert_capacity(slow, 4_096.0, 20.0..=30.0);
}

#[test]
fn a_measurement_from_a_disturbance_is_dropped() {
    let disturbed = (reads(10.0, 4_096.0, 0.015, 1.0), 10);
    let [server, _] = learned(&[disturbed, (reads(10.0, 4_096.0, 0.000_1, 1.0), 30)]);
    assert_eq!(server.basis, Basis::Assumed);
    assert_capacity(server, 4_096.0, 2e4..=2e5);
}
