//! Scores every model on the last 40 % of each series, from a rolling origin.

use serde::Serialize;

use super::{Series, Trace, grid::SAMPLES_MIN, training_steps};
use crate::{
    forecast::{Config, Engine, INDICATORS, Model, Quantiles, SeriesKey, View},
    mean, median,
};

const PLOTS_MAX: usize = 12;
const PLOT_POINTS_MAX: usize = 600;
/// The column of the gate's choice, after those of the models.
const GATED: usize = Model::ALL.len();

/// The accuracy of one model at one horizon, over all scored series.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct DemandRow {
    /// How far ahead the forecasts were made.
    pub horizon_seconds: serde_json::Number,
    /// A model's name, or `gated` for the gate's choice at each step. `without-lstm` and `without-hmm` are `gated`
    /// in an engine that lacks that model.
    pub model: &'static str,
    /// The median of the mean absolute error, divided by the last value's error on the first 60 %.
    pub mase_median: f32,
    /// The mean of the same ratio.
    pub mase_mean: f32,
    /// The highest ratio of the model's error to the last value's error on the same samples.
    pub worst_ratio: f32,
    /// The share of samples at or below the forecast 90th percentile.
    pub coverage90: f32,
}

/// The gated forecast of one series at the long horizon.
#[derive(Clone, Debug, PartialEq)]
pub struct Plot {
    /// The program and metric.
    pub name: String,
    /// The outcome and the forecast at consecutive steps.
    pub points: Vec<(Option<f32>, Quantiles)>,
}

pub(super) struct Scores {
    pub(super) series: usize,
    pub(super) rows: Vec<DemandRow>,
    pub(super) plots: Vec<Plot>,
}

/// The sums for one series at one horizon.
#[derive(Default)]
struct Tally {
    scale: f64,
    samples: usize,
    errors: [f64; GATED + 1],
    covered: [usize; GATED + 1],
}

impl Tally {
    fn new(series: &Series, horizon: usize) -> Self {
        let training = &series.values[..training_steps(series.values.len())];
        let mut last = None;
        let errors = training.iter().zip(training.iter().skip(horizon)).filter_map(|(from, to)| {
            last = from.or(last);
            Some((last? - (*to)?).abs())
        });
        let scale = if series.values.len() < SAMPLES_MIN { 0.0 } else { mean(errors).into() };
        Self { scale, ..Self::default() }
    }

    /// A model without a forecast is scored as the last value.
    fn add(&mut self, view: &View<'_>, horizon: usize, actual: f32) {
        self.samples += 1;
        for (column, model) in Model::ALL.into_iter().chain([view.leader(horizon)]).enumerate() {
            let last = || view.forecast_of(Model::Last, horizon).unwrap_or_default();
            let forecast = view.forecast_of(model, horizon).unwrap_or_else(last);
            self.errors[column] += f64::from((forecast.p50 - actual).abs());
            self.covered[column] += usize::from(actual <= forecast.p90);
        }
    }
}

/// Finds the resource series of the same program. The order of the series breaks ties, never their names.
fn indicators(trace: &Trace, own: &Series) -> [Option<SeriesKey>; INDICATORS] {
    ["cpu", "mem", "net"].map(|resource| {
        let leads = |other: &Series| {
            other.program == own.program
                && other.metric != own.metric
                && other.metric.contains(resource)
        };
        trace.series.iter().position(leads).map(|index| index as SeriesKey)
    })
}

/// Feeds the trace to an engine, calling `after_step` with each step's forecasts. A series' key is its index.
pub(super) fn evaluate(
    trace: &Trace,
    seed: u64,
    after_step: &mut dyn FnMut(usize, &Engine),
) -> Scores {
    evaluate_without(trace, seed, None, after_step)
}

/// Like [`evaluate`], with an engine that never trains the `excluded` model.
pub(super) fn evaluate_without(
    trace: &Trace,
    seed: u64,
    excluded: Option<Model>,
    after_step: &mut dyn FnMut(usize, &Engine),
) -> Scores {
    let lead = trace.lead_steps();
    let scored = if lead > 1 { vec![1, lead] } else { vec![1] };
    let mut config = Config { seed, memory_bytes: usize::MAX, ..Config::new(trace.step) };
    if let Err(index) = config.horizons.binary_search(&lead) {
        config.horizons.insert(index, lead);
    }
    let mut engine = Engine::without(config, excluded);
    let tallies_at = |&horizon| trace.series.iter().map(|s| Tally::new(s, horizon)).collect();
    let mut tallies: Vec<Vec<Tally>> = scored.iter().map(tallies_at).collect();
    let stride = trace.series.len().div_ceil(PLOTS_MAX).max(1);
    let plot =
        |s: &Series| Plot { name: format!("{} {}", s.program, s.metric), points: Vec::new() };
    let mut plots: Vec<_> = trace.series.iter().step_by(stride).map(plot).collect();

    for step in 0..trace.steps() {
        for (key, series) in (0..).zip(&trace.series) {
            if step == series.start {
                engine.track(key, indicators(trace, series));
            } else if step == series.start + series.values.len() {
                engine.forget(key);
            }
        }
        engine.observe(&|key| trace.series[key as usize].at(step));
        engine.train(&mut || true);
        engine.forecast();
        for (index, series) in trace.series.iter().enumerate() {
            let testing = step + 1 >= series.start + training_steps(series.values.len());
            let Some(view) = engine.view(index as SeriesKey).filter(|_| testing) else { continue };
            for (&horizon, tallies) in scored.iter().zip(&mut tallies) {
                if let Some(actual) = series.at(step + horizon) {
                    tallies[index].add(&view, horizon, actual);
                }
            }
            let points = &mut plots[index / stride].points;
            if index % stride == 0 && points.len() < PLOT_POINTS_MAX {
                points.push((series.at(step + lead), view.forecast(lead)));
            }
        }
        after_step(step, &engine);
    }

    let mut rows = Vec::new();
    for (&horizon, tallies) in scored.iter().zip(&mut tallies) {
        tallies.retain(|tally| tally.scale > 0.0 && tally.samples > 0);
        rows.extend((0..=GATED).filter_map(|column| row(tallies, column, trace.seconds(horizon))));
    }
    Scores { series: tallies[0].len(), rows, plots }
}

fn row(tallies: &[Tally], column: usize, horizon_seconds: serde_json::Number) -> Option<DemandRow> {
    let mase = |tally: &Tally| (tally.errors[column] / tally.samples as f64 / tally.scale) as f32;
    let last = Model::Last as usize;
    let ratios =
        tallies.iter().filter(|t| t.errors[last] > 0.0).map(|t| t.errors[column] / t.errors[last]);
    let covered: usize = tallies.iter().map(|tally| tally.covered[column]).sum();
    Some(DemandRow {
        horizon_seconds,
        model: Model::ALL.get(column).map_or("gated", |model| model.name()),
        mase_median: median(&mut tallies.iter().map(mase).collect::<Vec<_>>())?,
        mase_mean: mean(tallies.iter().map(mase)),
        worst_ratio: ratios.reduce(f64::max).unwrap_or(1.0) as f32,
        coverage90: covered as f32
            / tallies.iter().map(|tally| tally.samples).sum::<usize>() as f32,
    })
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use rand::{Rng, SeedableRng, rngs::StdRng};

    use super::*;

    #[test]
    fn scores_do_not_depend_on_names() {
        let scores = |programs: [&str; 2], metrics: [&str; 2]| {
            let mut random = StdRng::seed_from_u64(1);
            let series = (0..4).map(|index| Series {
                program: programs[index / 2].into(),
                metric: metrics[index % 2].into(),
                start: 0,
                values: (0..60).map(|_| Some(random.random_range(0.0..100.0))).collect(),
            });
            let trace = Trace { step: Duration::from_mins(30), series: series.collect() };
            evaluate(&trace, 1, &mut |_, _| ()).rows
        };
        let rows = scores(["a", "b"], ["cpu", "ops"]);
        assert!(!rows.is_empty());
        assert_eq!(rows, scores(["z", "y"], ["used_cpu", "iops"]));
    }
}
