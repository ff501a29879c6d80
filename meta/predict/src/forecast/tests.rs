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
        let (mut signal, mut random) = (Signal::new(2048), random(3));
        for step in 0..900 {
            let value = shape(step as f32) + random.random_range(0.0..1.0);
            signal.push(random.random_bool(0.9).then_some(value));
        }
        signal.rescale();
        Season::detect(&signal, Some(288)).map(|season| season.period)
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
    let (mut engine, mut random) = (Engine::new(config()), random(4));
    feed(&mut engine, (0..400).map(|_| random.random_range(0.0..3.0_f32).exp()));
    let view = engine.view(0).unwrap();
    let accuracy = view.accuracy(view.leader(1), 1).unwrap();
    assert!((0.86..0.94).contains(&accuracy.coverage90), "{accuracy:?}");
    assert!(accuracy.relative_error < 0.9, "{accuracy:?}");
}

#[test]
fn the_hmm_recovers_its_generator() {
    let (means, stay) = ([-1.0, 0.5, 3.0], [0.95, 0.9, 0.7]);
    let (mut random, mut state) = (random(5), 0);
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
    let (mut random, mut values) = (random(6), Vec::new());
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
    let (lstm, smoothing) = (error(&engine, Model::Lstm, 1), error(&engine, Model::Smoothing, 1));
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
    let (mut engine, mut random) =
        (Engine::new(Config { lstm_updates: 15, ..config() }), random(10));
    feed(&mut engine, [1.0, f32::NAN, 0.0]);
    assert_eq!(engine.view(0).unwrap().history(9), [Some(1.0), None, Some(0.0)]);
    for _ in 0..90 {
        feed(&mut engine, [values[random.random_range(0..values.len())]]);
        let Quantiles { p20, p50, p90 } = engine.view(0).unwrap().forecast(4);
        assert!(0.0 <= p20 && p20 <= p50 && p50 <= p90 && p90.is_finite());
    }
}
