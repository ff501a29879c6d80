//! Load forecasting, and the planner that moves segments ahead of their load.
//!
//! | module | job |
//! | --- | --- |
//! | [`forecast`] | the models, the backtest gate and retraining |
//! | [`affinity`] | the Data Affinity Score |
//! | [`balancer`] | plans handovers and copies of segments |
//! | [`planner`] | demands and explanations |
//! | [`replay`] | evaluates the forecasters and the planner on a recorded trace |
//!
//! These modules are deterministic and independent of the replicated state.

pub mod affinity;
pub mod balancer;
pub mod forecast;
pub mod planner;
pub mod replay;

use tidewater_proto::numeric::{Rank, percentile};

/// The largest rate accepted from telemetry or a model. Sums of squares of it fit in an `f64`.
const RATE_MAX: f32 = 1e24;

/// Returns the median of `values`, which it reorders.
fn median(values: &mut [f32]) -> Option<f32> {
    percentile(values, 50.0, Rank::Interpolated)
}

/// Returns the mean of `values`, or zero if there are none.
fn mean(values: impl IntoIterator<Item = f32>) -> f32 {
    let (sum, count) = values.into_iter().fold((0.0, 0), |(s, n), v| (s + f64::from(v), n + 1));
    (sum / f64::from(count.max(1))) as f32
}
