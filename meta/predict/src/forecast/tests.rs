use std::time::Duration;

use rand::{Rng, SeedableRng, rngs::StdRng};

use super::{hmm::Parameters, seasonal::Season, signal::Signal, *};

fn random(seed: u64) -> StdRng {
    println!("seed {seed}");
    StdRng::seed_from_u64(seed)
}

fn config() -> Config {
    Config { horizons: vec![1, 6], lstm_updates: 0, ..Config::new(Duration::from_secs(1)) }
}

fn feed(engine: &mut Engine, values: impl IntoIterator<Item = f32>) {
    assert!(engine.track(0, [None; INDICATORS]));
    for value in values {
        engine.observe(&|_| Some(value));
        engine.train(&mut || true);
        engine.forecast();
    }
}

fn rhythm(period: usize, steps: usize, seed: u64) -> impl Iterator<Item = f32> {
    let mut random = random(seed);
    let level = move |step| if (10..17).contains(&(step % period)) { 500.0 } else { 20.0 };
    (0..steps).map(move |step| level(step) * random.random_range(0.9..1.1))
}

fn error(engine: &Engine, model: Model, horizon: usize) -> f32 {
    engine.view(0).unwrap().accuracy(model, horizon).unwrap().relative_error
}

#[test]
fn three_periods_are_enough_to_place_the_next_peak() {
    for period in [24, 30, 37] {
        let mut engine = Engine::new(config());
        feed(&mut engine, rhythm(period, 3 * period, period as u64));
        let view = engine.view(0).unwrap();
        assert_eq!(view.period(), Some(period));
        let peak: Vec<_> = (1..period).filter(|&step| view.forecast(step).p50 > 250.0).collect();
        assert_eq!(peak, (11..18).collect::<Vec<_>>(), "period {period}");
    }
}

#[test]
fn finds_a_noisy_day_but_no_period_in_noise_or_a_trend() {
    let period = |shape: fn(f32) -> f32| {
        let mut signal = Signal::new(2048);
        let mut random = random(3);
        for step in 0..900 {
            let value = shape(step as f32) + random.random_range(0.0..1.0);
            signal.push(random.random_bool(0.9).then_some(value));
        }
        signal.rescale();
        Season::detect(&signal, &Config::new(Duration::from_mins(5))).map(|season| season.period)
    };
    assert_eq!(period(|step| 1.0 + (step / 288.0 * std::f32::consts::TAU).sin()), Some(288));
    assert_eq!(period(|_| 1.0), None);
    assert_eq!(period(|step| step / 100.0), None);
}

#[test]
fn abstains_when_nothing_beats_the_last_value() {
    let mut engine = Engine::new(config());
    feed(&mut engine, (0..130).map(|step| if step < 60 { 100.0 } else { 300.0 }));
    assert_eq!(engine.view(0).unwrap().leader(1), Model::Last);
}

#[test]
fn abstains_from_an_unprecedented_load() {
    let mut engine = Engine::new(config());
    feed(&mut engine, rhythm(30, 90, 11));
    assert_ne!(engine.view(0).unwrap().leader(6), Model::Last);
    engine.observe(&|_| Some(900.0));
    engine.forecast();
    assert_eq!(engine.view(0).unwrap().leader(6), Model::Last);
}

#[test]
fn the_upper_quantile_is_calibrated() {
    let mut engine = Engine::new(config());
    let mut random = random(4);
    feed(&mut engine, (0..400).map(|_| random.random_range(0.0..3.0_f32).exp()));
    let view = engine.view(0).unwrap();
    let accuracy = view.accuracy(view.leader(1), 1).unwrap();
    assert!((0.86..0.94).contains(&accuracy.coverage90), "{accuracy:?}");
    assert!(accuracy.relative_error < 0.9, "{accuracy:?}");
}

#[test]
fn the_hmm_recovers_its_generator() {
    let means = [-1.0, 0.5, 3.0];
    let stay = [0.95, 0.9, 0.7];
    let mut random = random(5);
    let mut state = 0;
    let sample = |_| {
        state = (state + usize::from(random.random::<f32>() > stay[state])) % 3;
        let normal = (0..12).map(|_| random.random::<f32>()).sum::<f32>() - 6.0;
        random.random_bool(0.95).then_some(means[state] + 0.3 * normal)
    };
    let found = Parameters::estimate(&(0..4000).map(sample).collect::<Vec<_>>()).unwrap();
    for state in 0..3 {
        assert!((found.means[state] - means[state]).abs() < 0.05, "{found:?}");
        assert!((found.deviations[state] - 0.3).abs() < 0.05, "{found:?}");
        assert!((found.transitions[state][state] - stay[state]).abs() < 0.05, "{found:?}");
        assert!(found.transitions[state][(state + 2) % 3] < 0.02, "{found:?}");
    }
}

#[test]
fn the_lstm_learns_a_pattern_that_smoothing_cannot() {
    // At random times, a small pulse announces a large burst three steps later.
    let mut random = random(6);
    let mut values = Vec::new();
    while values.len() < 600 {
        values.extend(vec![10.0; random.random_range(2..14)]);
        values.extend([30.0, 10.0, 10.0, 100.0, 100.0]);
    }
    let mut engine = Engine::new(Config { horizons: vec![1], lstm_updates: 120, ..config() });
    feed(&mut engine, []);
    for &value in &values[..500] {
        engine.observe(&|_| Some(value));
    }
    feed(&mut engine, values[500..600].iter().copied());
    let lstm = error(&engine, Model::Lstm, 1);
    let smoothing = error(&engine, Model::Smoothing, 1);
    assert!(lstm < 0.4 * smoothing, "LSTM {lstm}, smoothing {smoothing}");
    assert!(lstm < error(&engine, Model::Ridge, 1));
}

#[test]
fn retraining_recovers_from_a_regime_change() {
    let [mut retrained, mut frozen] = [(); 2].map(|()| Engine::new(config()));
    feed(&mut retrained, rhythm(30, 360, 7));
    feed(&mut frozen, rhythm(30, 360, 7));
    assert_eq!(retrained.counts().drifts, 0);
    for value in rhythm(19, 170, 8) {
        feed(&mut retrained, [value]);
        frozen.observe(&|_| Some(value));
        frozen.forecast();
    }
    assert!(retrained.counts().drifts > 0);
    assert_eq!(retrained.view(0).unwrap().period(), Some(19));
    let best = |engine: &Engine| error(engine, engine.view(0).unwrap().leader(6), 6);
    assert!(best(&retrained) < 0.5 * best(&frozen), "{} {}", best(&retrained), best(&frozen));
}

#[test]
fn training_and_memory_stay_within_their_limits() {
    let mut engine = Engine::new(Config { memory_bytes: 5 * config().series_bytes(), ..config() });
    assert_eq!((0..9).filter(|&key| engine.track(key, [None; INDICATORS])).count(), 5);
    feed(&mut engine, rhythm(30, 20, 9));
    assert_eq!(engine.backlog(), 0);
    engine.retrain();
    let mut jobs = 0..2;
    engine.train(&mut || jobs.next().is_some());
    assert_eq!(engine.backlog(), 3);
    engine.forget(0);
    assert!(engine.track(9, [None; INDICATORS]));
}

#[test]
fn invalid_and_extreme_samples_leave_forecasts_finite() {
    let values = [f32::NAN, f32::INFINITY, -5.0, -0.0, 0.0, 1e-30, 1.0, 1e24, f32::MAX];
    let mut engine = Engine::new(Config { lstm_updates: 15, ..config() });
    let mut random = random(10);
    feed(&mut engine, [1.0, f32::NAN, 0.0]);
    assert_eq!(engine.view(0).unwrap().history(9), [Some(1.0), None, Some(0.0)]);
    for _ in 0..90 {
        feed(&mut engine, [values[random.random_range(0..values.len())]]);
        let Quantiles { p20, p50, p90 } = engine.view(0).unwrap().forecast(4);
        assert!(0.0 <= p20 && p20 <= p50 && p50 <= p90 && p90.is_finite());
    }
}

/// Feeds `values` and returns the gated error divided by the last value's, for the forecasts made
/// from step `from` on.
fn relative_errors<const N: usize>(
    engine: &mut Engine,
    values: &[Option<f32>],
    from: usize,
    horizons: [usize; N],
) -> [f32; N] {
    assert!(engine.track(0, [None; INDICATORS]));
    let mut sums = [(0.0, 0.0); N];
    for (step, &value) in values.iter().enumerate() {
        engine.observe(&|_| value);
        engine.train(&mut || true);
        engine.forecast();
        let Some(view) = engine.view(0).filter(|_| step >= from) else { continue };
        for (horizon, (gated, last)) in horizons.into_iter().zip(&mut sums) {
            if let Some(&Some(actual)) = values.get(step + horizon) {
                *gated += (view.forecast(horizon).p50 - actual).abs();
                *last += (view.forecast_of(Model::Last, horizon).unwrap().p50 - actual).abs();
            }
        }
    }
    sums.map(|(gated, last)| gated / last)
}

fn engine_at(minutes: usize) -> Engine {
    Engine::new(Config { lstm_updates: 0, ..Config::new(Duration::from_mins(minutes as u64)) })
}

/// Four weeks of load with a peak from 09:00 to 12:00 on the days for which `is_busy` holds.
fn calendar(minutes: usize, noise: f32, is_busy: fn(usize) -> bool) -> Vec<Option<f32>> {
    let mut random = random(minutes as u64);
    let sample = |minute: usize| {
        let is_peak = is_busy(minute / 1440 % 7) && (9..12).contains(&(minute / 60 % 24));
        Some(if is_peak { 1003.0 } else { 101.3 } * (1.0 + noise * random.random_range(-1.0..1.0)))
    };
    (0..28 * 1440).step_by(minutes).map(sample).collect()
}

#[test]
fn forecasts_the_third_week_of_a_weekly_cycle() {
    type IsBusy = fn(usize) -> bool;
    let shapes: [(IsBusy, usize); 3] = [(|_| true, 1), (|day| day == 3, 7), (|day| day < 5, 7)];
    for minutes in [5, 30, 60] {
        for (shape, (is_busy, days)) in shapes.into_iter().enumerate() {
            let mut engine = engine_at(minutes);
            let day = 1440 / minutes;
            let values = calendar(minutes, 0.0, is_busy);
            let errors = relative_errors(&mut engine, &values[..21 * day], 14 * day, [3, 12, 40]);
            assert_eq!(engine.view(0).unwrap().period(), Some(days * day));
            assert!(errors.iter().all(|&e| e < 0.01), "{minutes} min, shape {shape}: {errors:?}");
        }
    }
}

#[test]
fn a_reloaded_history_forecasts_the_next_weekly_peak() {
    let mut engine = engine_at(5);
    let values = calendar(5, 0.1, |day| day == 3);
    let (loaded, live) = values.split_at(24 * 288);
    feed(&mut engine, []);
    for &value in loaded {
        engine.observe(&|_| value);
    }
    // The peak starts 109 steps after the last loaded one.
    feed(&mut engine, live[..80].iter().flatten().copied());
    let view = engine.view(0).unwrap();
    let peak: Vec<_> = (1..=48).filter(|&step| view.forecast(step).p50 > 800.0).collect();
    assert_eq!(peak, (29..=48).collect::<Vec<_>>());

    let history = view.history(3 * view.period().unwrap());
    assert_eq!(history.len(), 21 * 288);
    for (kept, original) in history.iter().rev().zip(values[..24 * 288 + 80].iter().rev()) {
        assert!((kept.unwrap() / original.unwrap() - 1.0).abs() < 0.004);
    }
}

#[test]
fn rounded_samples_keep_their_gaps() {
    let mut signal = Signal::new(3000);
    let value = |step: usize| (!step.is_multiple_of(7)).then_some((step % 200) as f32);
    (1..=4000).for_each(|step| signal.push(value(step)));
    assert_eq!(signal.len(), 3000);
    assert!((0..3000).all(|age| signal.get(age) == value(4000 - age)));
}

#[test]
fn the_default_memory_holds_seven_series_for_1000_volumes() {
    let config = Config::new(Duration::from_mins(5));
    assert!(config.memory_bytes / config.series_bytes() >= 7000, "{}", config.series_bytes());
}

#[test]
fn three_jittered_periods_place_the_peaks_of_48_steps() {
    for period in 30..=60 {
        let mut random = random(period as u64);
        let start = random.random_range(2..period - 12);
        let is_peak = |step: usize, [rise, fall]: [usize; 2]| {
            (start + rise..start + 8 + fall).contains(&(step % period))
        };
        // A shift of the whole first or last peak would fit the adjacent period equally well.
        let (late, delays) = [(0, [1, 0]), (1, [1, 1]), (2, [0, 1])][period % 3];
        let sample = |step| {
            let delays = if step / period == late { delays } else { [0, 0] };
            random.random_range(0.9..1.1) * if is_peak(step, delays) { 500.0 } else { 20.0 }
        };
        let mut engine =
            Engine::new(Config { lstm_updates: 0, ..Config::new(Duration::from_secs(1)) });
        feed(&mut engine, (0..3 * period).map(sample));
        let view = engine.view(0).unwrap();
        assert_eq!(view.period(), Some(period), "start {start}, late {late}");
        for horizon in 4..=48 {
            let expected = [0, 1].map(|shift| is_peak(3 * period + horizon - 1, [shift; 2]));
            let is_high = view.forecast(horizon).p50 > 250.0;
            assert!(
                expected.contains(&is_high),
                "period {period}, start {start}, horizon {horizon}"
            );
        }
    }
}

#[test]
fn peaks_are_forecast_at_a_horizon_equal_to_the_period() {
    let mut engine = engine_at(60);
    feed(&mut engine, (0..200).map(|step| if step % 24 < 4 { 500.0 } else { 20.0 }));
    let view = engine.view(0).unwrap();
    for horizon in 13..=48 {
        assert_eq!(view.forecast(horizon).p50 > 250.0, (199 + horizon) % 24 < 4, "{horizon}");
    }
}

#[test]
fn long_horizons_are_judged_by_their_own_errors() {
    // On a ramp, the seasonal error is constant, while the last value's grows with the horizon.
    let mut engine = engine_at(60);
    feed(&mut engine, (0..48).map(|step| step as f32));
    assert!(engine.view(0).unwrap().accuracy(Model::Last, 12).is_some());
    assert!(engine.view(0).unwrap().accuracy(Model::Last, 25).is_none());
    feed(&mut engine, (48..400).map(|step| step as f32));
    let errors = [6, 12, 13].map(|horizon| error(&engine, Model::Seasonal, horizon));
    assert!(errors[0] > 1.5 * errors[1] && errors[1] > 1.3 * errors[2], "{errors:?}");
}

/// Varied load that turns into `after` at step 200. `after` receives noise from -1 to 1.
fn changing(seed: u64, after: fn(usize, f32) -> Option<f32>) -> Vec<Option<f32>> {
    let mut random = random(seed);
    let mut is_burst = false;
    let sample = |step: usize| {
        let noise = random.random_range(-1.0..1.0);
        is_burst ^= random.random_bool(if is_burst { 0.3 } else { 0.08 });
        let before = match seed % 3 {
            0 => 100.0 + 50.0 * noise,
            1 => 100.0 + 80.0 * (step as f32 / 48.0 * std::f32::consts::TAU).sin() + 10.0 * noise,
            _ => (1.0 + 0.3 * noise) * if is_burst { 900.0 } else { 50.0 },
        };
        if step < 200 { Some(before) } else { after(step, noise) }
    };
    (0..360).map(sample).collect()
}

#[test]
fn a_series_that_goes_quiet_is_forecast_about_as_well_as_by_its_last_value() {
    type Shape = fn(usize, f32) -> Option<f32>;
    let shapes: [(&str, Shape); 6] = [
        ("idle", |step, _| Some(if step % 50 == 49 { 0.1 } else { 0.0 })),
        ("flat", |step, _| Some(if step % 50 == 49 { 70.1 } else { 70.0 })),
        ("lower", |_, noise| Some(2.0 + noise)),
        ("higher", |_, noise| Some(2000.0 + noise)),
        ("gaps", |step, noise| (step % 40 < 20).then_some(5.0 + noise)),
        ("spikes", |_, noise| Some(if noise > 0.97 { 500.0 } else { 10.0 + 0.01 * noise })),
    ];
    for (name, after) in shapes {
        for seed in 0..6 {
            let errors = relative_errors(&mut engine_at(30), &changing(seed, after), 216, [1, 2]);
            assert!(errors.iter().all(|&error| error <= 1.5), "{name}, seed {seed}: {errors:?}");
        }
    }
}

#[test]
fn two_bursts_do_not_predict_a_third() {
    let level =
        |step| if (70..75).contains(&step) || (130..135).contains(&step) { 500.0 } else { 10.0 };
    let mut engine = Engine::new(config());
    feed(&mut engine, (0..186).map(level));
    let view = engine.view(0).unwrap();
    assert_eq!(view.period(), Some(60));
    assert!((1..30).all(|horizon| view.forecast(horizon).p50 < 20.0));
}

#[test]
fn a_new_load_level_remains_unprecedented_after_a_refit() {
    let mut engine = Engine::new(config());
    feed(&mut engine, rhythm(30, 120, 13));
    for _ in 0..12 {
        engine.retrain();
        feed(&mut engine, [2000.0]);
        assert_eq!(engine.view(0).unwrap().leader(6), Model::Last);
    }
}

/// Noise around a constant, which any average forecasts better than the last value.
fn noise(steps: usize, seed: u64) -> impl Iterator<Item = f32> {
    let mut random = random(seed);
    (0..steps).map(move |_| random.random_range(80.0..120.0))
}

/// The number of samples after which a model first leads.
fn samples_until_a_model_leads(engine: &mut Engine) -> Option<usize> {
    noise(200, 2).position(|value| {
        feed(engine, [value]);
        engine.view(0).unwrap().leader(1) != Model::Last
    })
}

#[test]
fn no_model_is_selected_without_enough_scored_samples() {
    let samples = samples_until_a_model_leads(&mut Engine::new(config()));
    assert!(samples >= Some(24), "{samples:?}");
}

#[test]
fn models_are_forgotten_after_a_long_gap_and_kept_after_a_short_one() {
    for (gap, expected) in [(10, 0..5), (500, 24..100)] {
        let mut engine = Engine::new(config());
        feed(&mut engine, noise(300, 1));
        feed(&mut engine, std::iter::repeat_n(f32::NAN, gap));
        let samples = samples_until_a_model_leads(&mut engine);
        assert!(samples.is_some_and(|samples| expected.contains(&samples)), "{gap}: {samples:?}");
    }
}
