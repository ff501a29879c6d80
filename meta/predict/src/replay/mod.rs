//! Runs the production forecasters and planner over a recorded trace, without look-ahead.

mod cells;
mod demand;
mod grid;
mod reader;
mod simulation;
#[cfg(test)]
mod tests;

pub use demand::{DemandRow, Plot};
pub use grid::{Series, Trace};
pub use reader::{ReadError, read};
use serde::Serialize;
pub use simulation::PolicyRow;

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
    /// The migration simulation by policy. Empty unless two comparable series overlap in time.
    pub migration: Vec<PolicyRow>,
    /// Forecast against outcome for a sample of the series.
    #[serde(skip)]
    pub plots: Vec<Plot>,
}

/// Replays `trace`. `seed` initialises the LSTM, and `progress` receives the fraction completed.
pub fn replay(trace: &Trace, seed: u64, progress: &mut dyn FnMut(f64)) -> Report {
    let mut recording = simulation::Recording::new(trace);
    let scores = demand::evaluate(trace, seed, &mut |step, engine| {
        recording.capture(step, engine);
        progress(0.9 * step as f64 / trace.steps() as f64);
    });
    Report {
        series: trace.series.len(),
        series_scored: scores.series,
        step_seconds: trace.seconds(1),
        demand: scores.rows,
        migration: recording.simulate(&mut |done| progress(0.9 + 0.1 * done)),
        plots: scores.plots,
    }
}

/// Returns how many of `steps` only train the models. The remaining 40 % are scored.
fn training_steps(steps: usize) -> usize {
    steps * 3 / 5
}
