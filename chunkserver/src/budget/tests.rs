use std::time::Duration;

use proptest::{collection::vec, prelude::*};
use tidewater_proto::{background::DEFERRAL_MAX, geometry::CHUNK_BYTES, rpc};

use super::{
    latency::{RATE_MIN, RATE_START},
    *,
};

const MIB: u64 = 1 << 20;
const TICK: Duration = Duration::from_millis(25);
const TICKS_PER_SECOND: u64 = 40;

/// One shard on one device.
struct Model {
    now: Time,
    budget: DeviceBudget,
    allowance: Allowance,
}

impl Model {
    fn new(rebuild: RebuildRate) -> Self {
        let mut allowance = Allowance::new(rebuild);
        allowance.set_cap(Work::Move, 128 * MIB);
        allowance.set_cap(Work::Scrub, 8 * MIB);
        allowance.set_minimum(Work::Scrub, MIB);
        Self { now: Time(1_000_000), budget: DeviceBudget::default(), allowance }
    }

    /// Runs `works` as fast as they are admitted, and returns the MiB/s of each. `latency_us` maps the chunks of the
    /// last tick to the clients' latency, or to `None` if there are no clients.
    fn run<const N: usize>(
        &mut self,
        seconds: u64,
        works: [Work; N],
        mut latency_us: impl FnMut(u64) -> Option<u64>,
    ) -> [f64; N] {
        let mut chunks = [0_u32; N];
        let mut last = 0;
        for _ in 0..seconds * TICKS_PER_SECOND {
            self.now = self.now.after(TICK);
            if let Some(us) = latency_us(std::mem::take(&mut last)) {
                let mut latencies = ClientLatency::default();
                (0..8).for_each(|_| latencies.record(Duration::from_micros(us)));
                self.budget.observe(self.now, latencies);
            }
            for (work, chunks) in works.iter().zip(&mut chunks) {
                // A peer's window bounds the work that has no cap.
                for _ in 0..64 {
                    if !self.allowance.admit(&mut self.budget, self.now, *work, CHUNK_BYTES) {
                        break;
                    }
                    *chunks += 1;
                    last += 1;
                }
            }
        }
        chunks.map(|chunks| f64::from(chunks) / seconds as f64)
    }
}

fn is_near(found: f64, expected: f64) -> bool {
    (found / expected - 1.0).abs() < 0.1
}

#[test]
fn work_on_an_idle_device_runs_at_its_cap() {
    let caps = [(Work::Repair, 400.0), (Work::Verify, 400.0), (Work::Move, 128.0)];
    for (work, cap) in caps.into_iter().chain([(Work::Code, 400.0), (Work::Scrub, 8.0)]) {
        let [rate] = Model::new(RebuildRate::default()).run(10, [work], |_| None);
        assert!(is_near(rate, cap), "{work:?}: {rate}");
    }
}

#[test]
fn repair_holds_back_lower_classes_on_an_idle_device() {
    let works = [Work::Scrub, Work::Move, Work::Copy, Work::Repair];
    let mut model = Model::new(RebuildRate::default());
    // The first tick spends the saved bursts before repair has begun.
    model.run(1, works, |_| None);
    let rates = model.run(10, works, |_| None);
    let expected = [8.0, 8.0, 25.0, 400.0];
    assert!(rates.iter().zip(expected).all(|(rate, cap)| is_near(*rate, cap)), "{rates:?}");
}

#[test]
fn the_budget_goes_to_the_highest_class_in_any_request_order() {
    for works in [[Work::Move, Work::Code], [Work::Code, Work::Move]] {
        let mut model = Model::new(RebuildRate::default());
        model.run(5, [], |_| Some(1_000));
        model.run(30, works, |chunks| Some(1_000 + 400 * chunks));
        let [tiering, coding] = [Class::Tiering, Class::Coding].map(|c| model.budget.spending(c));
        assert!(tiering.bytes > 4 * coding.bytes, "{tiering:?}, {coding:?}");
        assert!(coding.waited > Duration::from_secs(20), "{coding:?}");
    }
}

#[test]
fn migration_yields_only_if_it_delays_clients() {
    let rate = |us_per_chunk: u64, is_urgent| {
        let mut model = Model::new(RebuildRate::default());
        model.allowance.set_urgent(Class::Migration, is_urgent);
        model.run(5, [], |_| Some(1_000));
        model.run(3, [Work::Copy], |chunks| Some(1_000 + us_per_chunk * chunks));
        model.run(5, [Work::Copy], |chunks| Some(1_000 + us_per_chunk * chunks))[0]
    };
    let rates = [rate(0, false), rate(5_000, false), rate(5_000, true)];
    assert!(rates.iter().zip([80.0, 8.0, 20.0]).all(|(a, b)| is_near(*a, b)), "{rates:?}");
}

#[test]
fn latency_that_background_work_does_not_cause_becomes_the_baseline() {
    let mut model = Model::new(RebuildRate::default());
    model.run(5, [], |_| Some(1_000));
    assert_eq!(model.budget.rate(model.now), Some(RATE_START));
    model.run(3, [Work::Copy], |_| Some(9_000));
    assert_eq!(model.budget.rate(model.now), Some(RATE_MIN));
    model.run(30, [Work::Copy], |_| Some(9_000));
    assert!(is_near(model.run(5, [Work::Copy], |_| Some(9_000))[0], 80.0));
}

#[test]
fn a_transfer_that_clients_wait_for_does_not_yield() {
    let mut model = Model::new(RebuildRate::default());
    model.allowance.set_awaited(true);
    assert!(is_near(model.run(5, [Work::Repair], |chunks| Some(1_000 * chunks))[0], 400.0));
}

fn order(troughs: &[(u64, u64)], horizon_ms: u64) -> rpc::BackgroundOrder {
    let troughs = troughs.iter().map(|&(start_ms, end_ms)| rpc::Trough { start_ms, end_ms });
    rpc::BackgroundOrder { troughs: troughs.collect(), horizon_ms, urgent_migration: false }
}

#[test]
fn work_is_deferred_outside_troughs_until_the_forecast_expires() {
    let mut troughs = Troughs::default();
    assert!(!troughs.defers(Time(0)));
    troughs.set(Time(0), &order(&[(10, 20)], 40));
    assert!(is_near(troughs.share(Time(0)), 0.25) && is_near(troughs.share(Time(15_000)), 0.2));
    let deferred = [9, 10, 19, 20, 39, 40].map(|ms| troughs.defers(Time(ms * 1_000)));
    assert_eq!(deferred, [true, false, false, true, true, false]);
}

#[test]
fn a_peak_that_never_ends_stops_deferring() {
    let mut troughs = Troughs::default();
    let deferred = [Time(0), Time(0).after(DEFERRAL_MAX)].map(|now| {
        troughs.set(now, &order(&[(u64::MAX, 0)], u64::MAX));
        troughs.defers(now)
    });
    assert_eq!(deferred, [true, false]);
}

#[test]
fn a_pass_is_late_as_soon_as_its_cap_cannot_finish_it() {
    let pass = |cap, mib| ScrubPass::new(cap, Duration::from_secs(100), mib * MIB);
    assert!(!pass(MIB, 100).is_late() && pass(MIB, 101).is_late() && !pass(0, 101).is_late());
    assert!(ScrubPass { age: Duration::from_secs(101), ..pass(MIB, 0) }.is_late());
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(32))]

    #[test]
    fn every_rate_stays_between_its_minimum_and_its_cap(
        limit in 1..200_u64,
        floor in 1..50_u64,
        latencies in vec(proptest::option::weighted(0.99, 1..100_000_u64), 1..200),
        works in Just(Work::ALL).prop_shuffle(),
    ) {
        let mut model = Model::new(RebuildRate { limit: limit * MIB, floor: floor * MIB });
        let mut latencies = latencies.iter().flat_map(|&us| [us; 7]).cycle();
        let rates = model.run(20, works, |_| latencies.next().flatten());
        for (work, rate) in works.into_iter().zip(rates) {
            let (least, most) = match work {
                Work::Repair => (floor.min(limit), limit),
                Work::Copy | Work::Verify => (floor.min(limit).min(8), limit),
                Work::Receive | Work::ReadBack => (floor.min(limit).min(8), u64::MAX),
                Work::Move => (2, 128),
                Work::MovePiece => (limit.min(2), limit),
                Work::Code => (1, limit),
                Work::Scrub => (1, 8),
            };
            prop_assert!(rate >= 0.94 * least as f64, "{work:?}: {rate}");
            prop_assert!(rate <= 1.02 * most as f64 + 0.1, "{work:?}: {rate}");
        }
    }

    /// The pass gets only its minimum, and the forecast share has nothing to do with the peaks that occur.
    #[test]
    fn a_pass_that_fits_its_interval_finishes_whatever_the_forecast(
        cap in 1..64_u64,
        load in 0.0..0.85_f64,
        steps in vec((any::<bool>(), 0.0..=1.0_f64), 1..40),
        step_seconds in 1..500_usize,
    ) {
        let interval = Duration::from_secs(2_000);
        let bytes = (cap.min(32) * MIB) as f64 * interval.as_secs_f64() * load;
        let mut pass = ScrubPass::new(cap * MIB, interval, bytes as u64);
        let mut steps = steps.iter().flat_map(|&step| std::iter::repeat_n(step, step_seconds)).cycle();
        while pass.remaining_bytes > 0 {
            prop_assert!(!pass.is_late(), "{pass:?}");
            let (is_peak, share) = steps.next().expect("a cycle");
            let rate = pass.minimum(is_peak, share).unwrap_or(0);
            prop_assert!(rate <= pass.cap);
            pass.remaining_bytes = pass.remaining_bytes.saturating_sub(rate.min(32 * MIB));
            pass.age += Duration::from_secs(1);
        }
    }
}

#[test]
fn idle_time_moves_ignore_client_latency_but_obey_the_rate_cap() {
    let mut model = Model::new(RebuildRate::default());
    let [paced] = model.run(10, [Work::Move], |chunks| Some(100 + 10_000 * chunks));
    let mut admitted = 0_u32;
    for _ in 0..10 * TICKS_PER_SECOND {
        model.now = model.now.after(TICK);
        model.budget.observe(model.now, ClientLatency::default());
        while model.allowance.admit_idle_move(&mut model.budget, model.now) {
            admitted += 1;
        }
    }
    assert!(paced <= 70.0 && (1_250..=1_320).contains(&admitted), "{paced} {admitted}");
}
