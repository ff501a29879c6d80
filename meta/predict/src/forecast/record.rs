//! One model's results in one backtest: its rank, its calibration, and which of its forecasts to trust.
//!
//! Average errors adapt too slowly when a series goes idle or flat, because the last value's error
//! then falls by orders of magnitude. The checks in [`Record::admits`] do not depend on the scale
//! of past errors, so they take effect within a few steps.

use serde::{Deserialize, Serialize};

use super::{Quantiles, signal::Signal};

/// A model needs this many scored forecasts for a rank.
pub(super) const EVALUATIONS_MIN: u32 = 8;
/// The number of forecasts in the short backtest, which removes a model that has stopped working.
const SHORT_MEMORY: f32 = 24.0;
const CALIBRATION_RATE: f32 = 0.3;
/// The number of samples whose range measures how much a series is moving.
const RANGE_SAMPLES: usize = 4;
/// The number of steps within which those samples are sought.
const RANGE_STEPS: usize = 12;
/// A forecast is a jump if it differs from the last value by more than this many recent ranges.
const JUMP_RANGES: f32 = 4.0;
/// Jumps are judged in three sizes, which these shares of the series' peak separate.
const JUMP_SIZES: [f32; 2] = [1.0 / 64.0, 1.0 / 8.0];
const JUMP_RATE: f32 = 0.25;
const DRIFT_RATE: f32 = 0.1;
/// Forecasts within the recent movement are refused once they lose this share of their distance.
const LOSS_MAX: f32 = 0.4;
/// A forecast fails if its error exceeds this multiple of the last value's.
const FAILURE_RATIO: f32 = 8.0;
/// A model is refused after this many consecutive failures, until a forecast does not fail.
const FAILURES_MAX: u8 = 3;
/// After this many, the model is refused at longer horizons too.
const FAILURES_LASTING: u8 = 5;

/// A model's recent out-of-sample performance on one series.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct Accuracy {
    /// Absolute error divided by that of the last value on the same steps.
    pub relative_error: f32,
    /// Share of values at or below the forecast 90th percentile.
    pub coverage90: f32,
}

/// The state of a series at the step from which a forecast is made.
#[derive(Clone, Copy)]
pub(super) struct Origin {
    last: f32,
    range: f32,
}

impl Origin {
    pub(super) fn at(signal: &Signal, age: usize) -> Self {
        let last = signal.filled(age);
        let recent = (age..age + RANGE_STEPS).filter_map(|age| signal.get(age)).take(RANGE_SAMPLES);
        let (low, high) = recent.fold((last, last), |(low, high), v| (low.min(v), high.max(v)));
        Self { last, range: high - low }
    }

    /// Returns the class of `forecast`, by size and direction, if it is a jump.
    fn jump(self, signal: &Signal, forecast: f32) -> Option<usize> {
        let distance = (forecast - self.last).abs();
        let size = || JUMP_SIZES.iter().filter(|&share| distance > share * signal.peak()).count();
        (distance > JUMP_RANGES * self.range)
            .then(|| 2 * size() + usize::from(forecast > self.last))
    }
}

/// Decayed absolute errors of a model and of the last value over the same steps.
#[derive(Clone, Copy, Default)]
struct Loss {
    model: f32,
    last: f32,
}

impl Loss {
    fn add(&mut self, keep: f32, model: f32, last: f32) {
        *self = Self { model: self.model * keep + model, last: self.last * keep + last };
    }

    fn ratio(self) -> f32 {
        ((self.model + 1e-12) / (self.last + 1e-12)).clamp(1e-3, 1e3)
    }
}

#[derive(Clone, Copy, Default)]
pub(super) struct Record {
    pub(super) evaluations: u32,
    long: Loss,
    /// Sums the square roots of the errors, so that one burst does not decide it.
    short: Loss,
    coverage: f32,
    /// Recent absolute error on the scaled series: the unit of the two corrections.
    error: f32,
    lower: f32,
    upper: f32,
    /// The recent gain of jumps by class. A gain is the error saved, divided by the forecast's
    /// distance from the last value, so it lies between -1 and 1.
    jump_gains: [f32; 2 * (JUMP_SIZES.len() + 1)],
    /// The recent gain of all other forecasts.
    gain: f32,
    failures: u8,
}

impl Record {
    pub(super) fn calibrate(&self, signal: &Signal, raw: Quantiles) -> Quantiles {
        // A point forecast starts with a band that suits roughly normal errors.
        let (lower, upper) = if raw.p90 > raw.p20 { (0.0, 0.0) } else { (-0.8, 1.6) };
        let shift =
            |value, by: f32| signal.scale.invert(signal.scale.apply(value) + by * self.error);
        let p20 = shift(raw.p20, lower + self.lower);
        let p90 = shift(raw.p90, upper + self.upper);
        Quantiles { p20, p90, ..raw }.bounded(signal.ceiling()).unwrap_or(raw)
    }

    /// Scores a calibrated forecast. The long backtest retains the share `keep` of its earlier errors.
    pub(super) fn score(
        &mut self,
        signal: &Signal,
        origin: Origin,
        forecast: Quantiles,
        actual: f32,
        keep: f32,
    ) {
        let error = (forecast.p50 - actual).abs();
        let last_error = (origin.last - actual).abs();
        self.evaluations = self.evaluations.saturating_add(1);
        self.long.add(keep, error, last_error);
        self.short.add(1.0 - 1.0 / SHORT_MEMORY, error.sqrt(), last_error.sqrt());
        self.track_band(forecast, actual, signal.scale.distance(forecast.p50, actual));

        let failed = error > FAILURE_RATIO * last_error;
        self.failures = if failed { self.failures.saturating_add(1) } else { 0 };
        let distance = (forecast.p50 - origin.last).abs();
        if distance > 0.0 {
            let (mean, rate) = match origin.jump(signal, forecast.p50) {
                Some(class) => (&mut self.jump_gains[class], JUMP_RATE),
                None => (&mut self.gain, DRIFT_RATE),
            };
            *mean += rate * (((last_error - error) / distance).clamp(-1.0, 1.0) - *mean);
        }
    }

    /// Moves each outer quantile towards its nominal coverage.
    fn track_band(&mut self, forecast: Quantiles, actual: f32, scaled_error: f32) {
        let covered = f32::from(actual <= forecast.p90);
        let below = f32::from(actual < forecast.p20);
        self.coverage += (covered - self.coverage) / self.evaluations.min(200) as f32;
        self.error += (scaled_error - self.error) / self.evaluations.min(24) as f32;
        self.upper = (self.upper + CALIBRATION_RATE * (0.9 - covered)).clamp(-2.0, 8.0);
        self.lower = (self.lower + CALIBRATION_RATE * (0.2 - below)).clamp(-8.0, 2.0);
    }

    /// Returns the relative error that ranks this model, once it has enough evaluations.
    pub(super) fn rank(&self) -> Option<f32> {
        // A share of the long loss keeps a quiet spell from deciding the short backtest.
        let mut recent = self.short;
        recent.add(1.0, (0.02 * self.long.model).sqrt(), (0.02 * self.long.last).sqrt());
        let rank = f32::midpoint(self.long.ratio(), recent.ratio());
        (self.evaluations >= EVALUATIONS_MIN).then_some(rank)
    }

    /// Whether the model's recent forecasts of the same kind justify the median `forecast`.
    pub(super) fn admits(&self, signal: &Signal, origin: Origin, forecast: f32) -> bool {
        self.failures < FAILURES_MAX
            && match origin.jump(signal, forecast) {
                Some(class) => self.jump_gains[class] > 0.0,
                None => self.gain > -LOSS_MAX || (forecast - origin.last).abs() <= 0.0,
            }
    }

    pub(super) fn keeps_failing(&self) -> bool {
        self.failures >= FAILURES_LASTING
    }

    /// Discounts the evidence from before a drift.
    pub(super) fn discount(&mut self) {
        self.long.add(0.25, 0.0, 0.0);
    }

    pub(super) fn accuracy(&self) -> Option<Accuracy> {
        let accuracy = Accuracy { relative_error: self.long.ratio(), coverage90: self.coverage };
        self.rank().map(|_| accuracy)
    }
}
