use std::time::Duration;

use proptest::prelude::*;
use rand::{Rng, SeedableRng, rngs::StdRng, seq::SliceRandom};

use super::{
    strategy::{Basis, Observer, Strategy},
    *,
};

/// Six programs that peak every 12 steps, in different phases.
fn rhythms() -> Trace {
    let series = |program: usize| {
        let load = |step: usize| if (step + 2 * program) % 12 < 3 { 100 } else { 10 + step % 5 };
        let values = (0..70).map(|step| Some(load(step) as f32)).collect();
        Series { program: program.to_string(), metric: "ops".into(), start: 0, values }
    };
    Trace { step: Duration::from_mins(30), series: (0..6).map(series).collect() }
}

#[test]
fn predictive_balancing_beats_reactive_balancing_on_periodic_load() {
    let report = replay(&rhythms(), 1, &mut |_| ());
    let mase = |model| report.demand.iter().rfind(|row| row.model == model).unwrap().mase_median;
    assert!((0.8..1.2).contains(&mase("last")) && mase("gated") < 0.2, "{:?}", report.demand);
    let minutes: Vec<_> =
        report.migration.iter().map(|row| row.violation_minutes_per_day).collect();
    assert!(minutes[2] < minutes[0].min(minutes[1]), "{:?}", report.migration);
}

#[test]
fn proximity_adds_a_policy_that_copies_and_leaves_the_others_unchanged() {
    let [plain, mut rows] =
        [false, true].map(|with| evaluate_with(&rhythms(), 1, with, &mut |_| ()).fleet);
    let proximity = rows.pop().unwrap();
    assert_eq!((proximity.policy, &rows), ("proximity", &plain));
    assert_ne!(FleetRow { policy: "predictive", ..proximity }, plain[2]);
}

#[test]
fn an_excluded_model_never_forecasts() {
    let forecasting = |excluded| {
        let mut found = [false; 2];
        demand::evaluate_without(&rhythms(), 1, excluded, &mut |_, engine| {
            let view = engine.view(0).unwrap();
            found = [Model::Lstm, Model::Hmm].map(|model| view.forecast_of(model, 1).is_some());
        });
        found
    };
    assert_eq!(forecasting(None), [true, true]);
    assert_eq!(forecasting(Some(Model::Lstm)), [false, true]);
    assert_eq!(forecasting(Some(Model::Hmm)), [true, false]);
}

#[test]
fn forecasts_do_not_depend_on_later_samples() {
    let forecasts = |trace: &Trace| {
        let mut all = Vec::new();
        demand::evaluate(trace, 1, &mut |_, engine| all.push(engine.view(0).unwrap().forecast(2)));
        all
    };
    let mut changed = rhythms();
    for series in &mut changed.series {
        series.values[62..].fill(Some(5000.0));
    }
    let original = forecasts(&rhythms());
    let changed = forecasts(&changed);
    assert_eq!(original[..62], changed[..62]);
    assert_ne!(original[62], changed[62]);
}

#[test]
fn only_the_oracle_depends_on_later_samples() {
    let mut changed = rhythms();
    for series in &mut changed.series {
        series.values[50..].fill(Some(5000.0));
    }
    let observers = [rhythms(), changed].map(|trace| {
        let mut observer = Observer::new(&Workload::new(&trace).unwrap(), 1);
        (0..50).for_each(|_| observer.observe());
        observer
    });
    let is_same = |strategy| {
        let [original, changed] =
            observers.each_ref().map(|o| format!("{:?}", o.outlook(strategy)));
        original == changed
    };
    assert!(Basis::ALL.map(Strategy::Reactive).into_iter().all(is_same));
    assert!(is_same(Strategy::Predictive) && !is_same(Strategy::Oracle));
}

#[test]
fn servers_are_sized_by_the_training_part() {
    let mut grown = rhythms();
    for series in &mut grown.series {
        series.values[42..].fill(Some(5000.0));
    }
    let fleet = evaluate(&grown, 1, &mut |_| ()).fleet;
    assert!(fleet.iter().all(|row| row.overload_share > 0.99), "{fleet:?}");
}

/// Programs of unequal length and magnitude with gaps, which all cover steps 10 to 35. The first runs far longer.
fn ragged(random: &mut StdRng) -> Trace {
    let mut series = Vec::new();
    for program in 0..random.random_range(2..6) {
        let start = random.random_range(0..10);
        let end = if program == 0 { 120 } else { random.random_range(36..50) };
        let scale = random.random_range(1.0..100.0_f32);
        for metric in ["read_ops", "write_ops"] {
            let mut sample = || random.random_bool(0.9).then(|| scale * random.random::<f32>());
            let values = (start..end).map(|_| sample()).collect();
            series.push(Series {
                program: program.to_string(),
                metric: metric.into(),
                start,
                values,
            });
        }
    }
    Trace { step: Duration::from_mins(30), series }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 3, max_shrink_iters: 0, ..ProptestConfig::default() })]

    #[test]
    fn ragged_series_give_the_same_figures_under_any_names_and_order(seed: u64) {
        let mut random = StdRng::seed_from_u64(seed);
        let mut trace = ragged(&mut random);
        let figures = |trace: &Trace| serde_json::to_value(evaluate(trace, 1, &mut |_| ())).unwrap();
        let original = figures(&trace);
        prop_assert_eq!(original["fleet"].as_array().unwrap().len(), 4);
        prop_assert_eq!(&original["fleet_setup"]["volumes"], trace.series.len() / 2);
        trace.series.shuffle(&mut random);
        for series in &mut trace.series {
            series.program = (9 - series.program.parse::<u8>().unwrap()).to_string();
        }
        prop_assert_eq!(figures(&trace), original);
    }
}
