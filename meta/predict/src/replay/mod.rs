//! Runs the production forecasters and planner over a recorded trace, without look-ahead.

mod demand;
mod fleet;
mod grid;
mod input;
mod order;
mod placement;
mod simulation;
mod strategy;
#[cfg(test)]
mod tests;
pub mod text;
mod workload;

pub use demand::{DemandRow, Plot};
pub use grid::{Series, Trace};
pub use input::{DateOrder, Input, ReadError, ReadOptions, read, read_with};
use serde::Serialize;
pub use simulation::{FleetRow, FleetSetup, PolicyRow};
use simulation::{Results, simulate};
use workload::Workload;

use crate::forecast::Model;

/// The results of a replay.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Report {
    /// The number of series in the trace.
    pub series: usize,
    /// The number of series that are long and varied enough to be scored.
    pub series_scored: usize,
    /// The sampling interval.
    pub step_seconds: serde_json::Number,
    /// Forecast accuracy by horizon and model.
    pub demand: Vec<DemandRow>,
    /// The fleet simulation by policy. Empty unless two programs overlap in time.
    pub migration: Vec<PolicyRow>,
    /// Forecast against outcome for a sample of the series.
    #[serde(skip)]
    pub plots: Vec<Plot>,
}

/// A [`Report`] with the full results of the fleet simulation.
#[derive(Clone, Debug, PartialEq, Serialize)]
#[non_exhaustive]
pub struct Evaluation {
    /// The forecast scores.
    #[serde(flatten)]
    pub report: Report,
    /// The results by policy. Empty if nothing was simulated.
    pub fleet: Vec<FleetRow>,
    /// The results of placing new volumes by space and by load, without later moves.
    pub placement: Vec<FleetRow>,
    /// What was simulated.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub fleet_setup: Option<FleetSetup>,
    /// Why nothing was simulated.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub fleet_skipped: Option<String>,
}

impl Evaluation {
    /// Adds the scores of the gated forecast without the LSTM and without the HMM, each after the `gated` row of its
    /// horizon. `trace` and `seed` must be those of the evaluation.
    pub fn add_ablations(&mut self, trace: &Trace, seed: u64, progress: &mut dyn FnMut(f64)) {
        let trace = &order::by_content(trace);
        let rows = &mut self.report.demand;
        for (done, excluded, model) in
            [(0.0, Model::Lstm, "without-lstm"), (0.5, Model::Hmm, "without-hmm")]
        {
            let scores = demand::evaluate_without(trace, seed, Some(excluded), &mut |step, _| {
                progress(done + 0.5 * step as f64 / trace.steps() as f64);
            });
            for row in scores.rows.into_iter().filter(|row| row.model == "gated") {
                let last = rows.iter().rposition(|own| own.horizon_seconds == row.horizon_seconds);
                rows.insert(last.map_or(rows.len(), |at| at + 1), DemandRow { model, ..row });
            }
        }
    }
}

/// Returns the [`Report`] of [`evaluate`].
pub fn replay(trace: &Trace, seed: u64, progress: &mut dyn FnMut(f64)) -> Report {
    evaluate(trace, seed, progress).report
}

/// Replays `trace`. `seed` initialises the LSTM and chooses the simulated layouts, and `progress`
/// receives the fraction completed. Program names and the order of the series affect no figure.
pub fn evaluate(trace: &Trace, seed: u64, progress: &mut dyn FnMut(f64)) -> Evaluation {
    evaluate_with(trace, seed, false, progress)
}

/// Like [`evaluate`]. `with_proximity` adds the policy `proximity`, which is `predictive` with volumes that follow their
/// programs.
pub fn evaluate_with(
    trace: &Trace,
    seed: u64,
    with_proximity: bool,
    progress: &mut dyn FnMut(f64),
) -> Evaluation {
    let trace = &order::by_content(trace);
    let steps = trace.steps() as f64;
    let scores = demand::evaluate(trace, seed, &mut |step, _| progress(0.5 * step as f64 / steps));
    let report = Report {
        series: trace.series.len(),
        series_scored: scores.series,
        step_seconds: trace.seconds(1),
        demand: scores.rows,
        migration: Vec::new(),
        plots: scores.plots,
    };
    match Workload::new(trace) {
        Ok(workload) => {
            let Results { setup, fleet, migration, placement } =
                simulate(&workload, seed, with_proximity, &mut |done| progress(0.5 + 0.5 * done));
            let report = Report { migration, ..report };
            Evaluation { report, fleet, placement, fleet_setup: Some(setup), fleet_skipped: None }
        }
        Err(cause) => {
            let fleet = Vec::new();
            let placement = Vec::new();
            Evaluation { report, fleet, placement, fleet_setup: None, fleet_skipped: Some(cause) }
        }
    }
}

/// Returns how many of `steps` only train the models. The remaining 40 % are scored.
fn training_steps(steps: usize) -> usize {
    steps * 3 / 5
}
