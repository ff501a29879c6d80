//! The rolling backtest of one series at one horizon. It picks a model and calibrates quantiles.

use std::collections::VecDeque;

use serde::{Deserialize, Serialize};

use super::{MODELS, Model, Quantiles, signal::Signal};

/// A model needs this many scored forecasts before it may lead.
const EVALUATIONS_MIN: u32 = 8;
/// A model leads only while its error is below this share of the last value's.
const MARGIN: f32 = 0.97;
/// The blend varies less than a single model, which must beat it by this factor to lead.
const BLEND_ADVANTAGE: f32 = 0.9;
/// A model with 10 % more error than the best has about a third of its weight in the blend.
const BLEND_SHARPNESS: i32 = 12;
/// The backtest remembers about this many steps, or two periods if that is more.
const MEMORY: usize = 72;
/// The number of steps in the short backtest, which removes a model that has stopped working.
const SHORT_MEMORY: f32 = 24.0;
const CALIBRATION_RATE: f32 = 0.3;

/// One forecast per model, indexed by [`Model`].
pub(super) type Entries = [Option<Quantiles>; MODELS];

/// A model's recent out-of-sample performance on one series.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct Accuracy {
    /// Absolute error divided by that of the last value on the same steps.
    pub relative_error: f32,
    /// Share of values at or below the forecast 90th percentile.
    pub coverage90: f32,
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
struct Record {
    evaluations: u32,
    long: Loss,
    /// Sums the square roots of the errors, so that one burst does not decide it.
    short: Loss,
    coverage: f32,
    /// Recent absolute error on the scaled series: the unit of the two corrections.
    error: f32,
    lower: f32,
    upper: f32,
}

impl Record {
    fn calibrate(&self, signal: &Signal, raw: Quantiles) -> Quantiles {
        // A point forecast starts with a band that suits roughly normal errors.
        let (lower, upper) = if raw.p90 > raw.p20 { (0.0, 0.0) } else { (-0.8, 1.6) };
        let shift =
            |value, by: f32| signal.scale.invert(signal.scale.apply(value) + by * self.error);
        let (p20, p90) = (shift(raw.p20, lower + self.lower), shift(raw.p90, upper + self.upper));
        Quantiles { p20, p90, ..raw }.bounded(signal.ceiling()).unwrap_or(raw)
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
    fn rank(&self) -> Option<f32> {
        // A share of the long loss keeps a quiet spell from deciding the short backtest.
        let mut recent = self.short;
        recent.add(1.0, (0.02 * self.long.model).sqrt(), (0.02 * self.long.last).sqrt());
        let rank = f32::midpoint(self.long.ratio(), recent.ratio());
        (self.evaluations >= EVALUATIONS_MIN).then_some(rank)
    }
}

pub(super) struct Gate {
    horizon: usize,
    /// Forecasts whose targets have not arrived, oldest first. One entry per step.
    pending: VecDeque<Entries>,
    records: [Record; MODELS],
    leader: Model,
    /// Consecutive samples above the leader's 90th percentile.
    pub(super) misses: usize,
}

impl Gate {
    pub(super) fn new(horizon: usize) -> Self {
        let pending = vec![[None; MODELS]; horizon].into();
        Self {
            horizon,
            pending,
            records: [Record::default(); MODELS],
            leader: Model::Last,
            misses: 0,
        }
    }

    /// Advances one step and scores the forecasts of the newest sample. Returns the leader's
    /// scaled error.
    pub(super) fn score(&mut self, signal: &Signal) -> Option<f32> {
        let entries = self.pending.pop_front()?;
        self.pending.push_back([None; MODELS]);
        let actual = signal.get(0)?;
        let last_error = (entries[Model::Last as usize]?.p50 - actual).abs();
        let memory = signal.season.map_or(0, |season| 2 * season.period).max(MEMORY);
        let scaled = signal.scale.apply(actual);
        let scaled_error = |forecast: Quantiles| (signal.scale.apply(forecast.p50) - scaled).abs();
        for (record, forecast) in self.records.iter_mut().zip(entries) {
            let Some(forecast) = forecast else { continue };
            let error = (forecast.p50 - actual).abs();
            record.evaluations = record.evaluations.saturating_add(1);
            record.long.add(1.0 - 1.0 / memory as f32, error, last_error);
            record.short.add(1.0 - 1.0 / SHORT_MEMORY, error.sqrt(), last_error.sqrt());
            record.track_band(forecast, actual, scaled_error(forecast));
        }
        let led = entries[self.leader as usize]?;
        self.misses = if actual > led.p90 { self.misses + 1 } else { 0 };
        Some(scaled_error(led))
    }

    /// Records this step's forecasts and picks the leader among the models that made one.
    pub(super) fn submit(&mut self, signal: &Signal, entries: &Entries) {
        self.pending[self.horizon - 1] = *entries;
        if signal.is_unprecedented() {
            self.leader = Model::Last;
            return;
        }
        let contenders = Model::ALL.into_iter().filter_map(|model| {
            entries[model as usize]?;
            let rank = self.records[model as usize].rank().filter(|&rank| rank < MARGIN)?;
            Some((model, if model == Model::Blend { rank * BLEND_ADVANTAGE } else { rank }))
        });
        self.leader =
            contenders.min_by(|a, b| a.1.total_cmp(&b.1)).map_or(Model::Last, |best| best.0);
    }

    /// Adds the blend to the models' raw forecasts, and calibrates all of them.
    pub(super) fn complete(&self, signal: &Signal, raw: &Entries) -> Entries {
        let mut entries = raw.map(|entry| entry?.bounded(signal.ceiling()));
        let (mut sum, mut total) = (0.0, 0.0);
        for (entry, record) in entries.iter().zip(&self.records) {
            if let (Some(forecast), Some(rank)) = (entry, record.rank()) {
                let weight = f64::from(rank).powi(-BLEND_SHARPNESS);
                sum += weight * f64::from(forecast.p50);
                total += weight;
            }
        }
        entries[Model::Blend as usize] =
            (total > 0.0).then(|| Quantiles::point((sum / total) as f32));
        std::array::from_fn(|model| Some(self.records[model].calibrate(signal, entries[model]?)))
    }

    /// Discounts the evidence from before a drift.
    pub(super) fn discount(&mut self) {
        for record in &mut self.records {
            record.long.add(0.25, 0.0, 0.0);
        }
    }

    /// Returns this step's forecasts if this gate is for exactly `horizon`.
    pub(super) fn submitted(&self, horizon: usize) -> Option<Entries> {
        self.pending
            .back()
            .filter(|entries| horizon == self.horizon && entries[0].is_some())
            .copied()
    }

    pub(super) fn leader(&self) -> Model {
        self.leader
    }

    pub(super) fn accuracy(&self, model: Model) -> Option<Accuracy> {
        let record = &self.records[model as usize];
        let accuracy =
            Accuracy { relative_error: record.long.ratio(), coverage90: record.coverage };
        record.rank().map(|_| accuracy)
    }
}
