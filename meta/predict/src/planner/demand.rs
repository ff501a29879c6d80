//! A volume's load and its SLO. Rates are in requests per second, and times in seconds.

use crate::{
    RATE_MAX,
    forecast::{Model, Quantiles, View},
};

/// After this many consecutive samples above its 90th percentile, a forecast is not believed.
const MISSES_MAX: usize = 3;

/// Measured and forecast load.
#[derive(Clone, Debug, Default)]
pub struct Demand {
    /// The newest sample.
    pub latest: f32,
    /// The lowest of the last few samples. It stands in for a missing forecast.
    pub sustained: f32,
    /// The forecast for step 1 onwards.
    pub forecast: Vec<Quantiles>,
}

impl Demand {
    /// Reads a series. Wherever the gate abstains, or the load keeps exceeding its forecast, the
    /// level sustained over the last `sustain` samples takes the forecast's place.
    pub fn of(view: &View<'_>, horizon: usize, sustain: usize) -> Self {
        let lowest = |count| {
            let samples = view.history(count);
            let start = if samples.len() < count { 0.0 } else { RATE_MAX };
            samples.iter().fold(start, |low, sample| sample.unwrap_or(0.0).min(low))
        };
        let sustained = lowest(sustain);
        let at = |step| match view.leader(step) {
            Model::Last => Quantiles::point(sustained),
            _ if view.misses(step) >= MISSES_MAX => {
                let floor = lowest(MISSES_MAX);
                view.forecast(step).map(|value| value.max(floor))
            }
            _ => view.forecast(step),
        };
        Self { latest: lowest(1), sustained, forecast: (1..=horizon).map(at).collect() }
    }

    /// Returns the load at `step`, where 0 is now. The result is finite, ordered and not negative.
    pub fn at(&self, step: usize) -> Quantiles {
        let valid = |value: f32| (0.0..=RATE_MAX).contains(&value);
        let measured = |value| Quantiles::point(if valid(value) { value } else { 0.0 });
        let Some(index) = step.checked_sub(1) else { return measured(self.latest) };
        match self.forecast.get(index) {
            Some(&q) if valid(q.p20) && valid(q.p90) && q.p20 <= q.p50 && q.p50 <= q.p90 => q,
            _ => measured(self.sustained),
        }
    }

    /// Returns the highest median from now to the end of the forecast.
    pub fn peak(&self) -> f32 {
        (0..=self.forecast.len()).map(|step| self.at(step).p50).fold(0.0, f32::max)
    }

    /// Returns the sum of two loads, multiplied by `factor`.
    #[must_use]
    pub fn combined(&self, other: &Self, factor: f32) -> Self {
        let steps = 1..=self.forecast.len().max(other.forecast.len());
        Self {
            latest: (self.latest + other.latest) * factor,
            sustained: (self.sustained + other.sustained) * factor,
            forecast: steps.map(|i| self.at(i).plus(other.at(i)).map(|v| v * factor)).collect(),
        }
    }
}

/// A volume's service level objective.
#[derive(Clone, Copy, Debug, Default)]
pub struct Objective {
    /// The latency target.
    pub p99: Option<f64>,
    /// Whether the objective is met under the present load.
    pub met: bool,
}
