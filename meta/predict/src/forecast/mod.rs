#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! Quantile forecasts of non-negative series sampled on a common grid.
//!
//! Time is counted in steps. At each step every model forecasts every series, and the gate scores
//! those forecasts once their targets arrive, so a model is only ever judged on unseen data.

mod baseline;
mod drift;
mod engine;
mod gate;
mod hmm;
mod lstm;
mod math;
mod record;
mod recurrent;
mod ridge;
mod samples;
mod seasonal;
mod signal;
#[cfg(test)]
mod tests;

pub use engine::{Config, Engine, SeriesKey, TrainingCounts, View};
pub use hmm::Regimes;
pub use record::Accuracy;
use serde::{Deserialize, Serialize};
use signal::Context;

/// The number of leading indicators of a series: its program's CPU, memory and network use.
pub const INDICATORS: usize = 3;

/// A forecast of one value.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Quantiles {
    /// The 20th percentile.
    pub p20: f32,
    /// The median.
    pub p50: f32,
    /// The 90th percentile.
    pub p90: f32,
}

impl Quantiles {
    /// A forecast without uncertainty.
    pub fn point(value: f32) -> Self {
        Self { p20: value, p50: value, p90: value }
    }

    /// Applies an increasing function to each quantile.
    #[must_use]
    pub fn map(self, f: impl Fn(f32) -> f32) -> Self {
        Self { p20: f(self.p20), p50: f(self.p50), p90: f(self.p90) }
    }

    /// Adds two forecasts, assuming that they err in the same direction.
    #[must_use]
    pub fn plus(self, other: Self) -> Self {
        Self { p20: self.p20 + other.p20, p50: self.p50 + other.p50, p90: self.p90 + other.p90 }
    }

    /// Orders the quantiles and limits them to `0..=ceiling`. Rejects NaN and infinity.
    fn bounded(self, ceiling: f32) -> Option<Self> {
        let Self { p20, p50, p90 } = self;
        let ordered = Self { p20: p20.min(p50), p50, p90: p90.max(p50) };
        (p20 + p50 + p90).is_finite().then(|| ordered.map(|value| value.clamp(0.0, ceiling)))
    }
}

/// A competitor in the backtest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
#[non_exhaustive]
pub enum Model {
    /// The last value. The gate abstains by choosing this model.
    Last,
    /// Simple exponential smoothing.
    Smoothing,
    /// The median of the same phase in earlier periods.
    Seasonal,
    /// Ridge regression on lags, seasonal values and leading indicators.
    Ridge,
    /// A three-state Gaussian hidden Markov model.
    Hmm,
    /// One LSTM shared by all series.
    Lstm,
    /// The mean of the other models, weighted by their recent accuracy.
    Blend,
}

const MODELS: usize = 7;

impl Model {
    /// Every model, in declaration order.
    pub const ALL: [Self; MODELS] = [
        Self::Last,
        Self::Smoothing,
        Self::Seasonal,
        Self::Ridge,
        Self::Hmm,
        Self::Lstm,
        Self::Blend,
    ];

    /// Returns the name used in reports.
    pub fn name(self) -> &'static str {
        match self {
            Self::Last => "last",
            Self::Smoothing => "smoothing",
            Self::Seasonal => "seasonal",
            Self::Ridge => "ridge",
            Self::Hmm => "hmm",
            Self::Lstm => "lstm",
            Self::Blend => "blend",
        }
    }
}

/// A model of one series.
trait Forecaster {
    /// Estimates the parameters from the history.
    fn fit(&mut self, _context: &Context<'_>) {}

    /// Advances the model's state by the newest sample.
    fn observe(&mut self, _context: &Context<'_>) {}

    /// Forecasts the value `horizon` steps after the newest sample, or `None` before training.
    ///
    /// The gate calibrates the outer quantiles, so a model may return a point.
    fn forecast(&self, context: &Context<'_>, horizon: usize) -> Option<Quantiles>;
}
