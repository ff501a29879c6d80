//! The rolling backtest of one series at one horizon. It picks a model and calibrates quantiles.
//!
//! A gate for more than [`FIXED_MAX`] steps varies the horizon of the forecasts that it scores. At a
//! fixed horizon that is a multiple of the period, the last value would be unbeatable, and the gate
//! would abstain for all the steps that it judges.

use std::ops::RangeInclusive;

use super::{
    Accuracy, MODELS, Model, Quantiles,
    record::{EVALUATIONS_MIN, Origin, Record},
    samples::Half,
    seasonal::Season,
    signal::Signal,
};

/// A model leads only while its error is below this share of the last value's.
const MARGIN: f32 = 0.97;
/// A model leads only once its forecasts have been scored over this many steps.
const PROOF_STEPS: usize = 24;
/// The blend varies less than a single model, which must beat it by this factor to lead.
const BLEND_ADVANTAGE: f32 = 0.9;
/// A model with 10 % more error than the best has about a seventh of its weight in the blend.
const BLEND_SHARPNESS: i32 = 20;
/// The backtest remembers about this many steps, or two periods if that is more.
const MEMORY: usize = 72;
/// The longest horizon of the planner that is backtested on its own.
pub(super) const FIXED_MAX: usize = 12;
/// The longest horizon of the planner.
const VARIED_MAX: usize = 48;
/// A gate with a varying horizon skips steps so that no more forecasts than this are pending.
const PENDING_MAX: usize = 24;

/// One forecast per model, indexed by [`Model`].
pub(super) type Entries = [Option<Quantiles>; MODELS];

/// A forecast whose outer quantiles are rounded distances from the median, which is NaN if absent.
#[derive(Clone, Copy)]
struct Packed {
    p50: f32,
    below: Half,
    above: Half,
}

impl Packed {
    fn new(forecast: Option<Quantiles>) -> Self {
        let Quantiles { p20, p50, p90 } = forecast.unwrap_or_default();
        let [below, above] = [p50 - p20, p90 - p50].map(Half::away_from_zero);
        Self { p50: forecast.map_or(f32::NAN, |_| p50), below, above }
    }

    fn get(self) -> Option<Quantiles> {
        let Self { p50, below, above } = self;
        (!p50.is_nan()).then(|| Quantiles { p20: p50 - below.get(), p50, p90: p50 + above.get() })
    }
}

/// The forecasts of one step, whose target has not arrived.
struct Pending {
    /// The gate's clock at the target.
    due: u32,
    origin: Origin,
    leader: Model,
    forecasts: [Packed; MODELS],
}

pub(super) struct Gate {
    horizon: usize,
    /// Counts steps, and wraps.
    clock: u32,
    /// Whether the last of `pending` is from this step.
    has_submitted: bool,
    pending: Vec<Pending>,
    records: [Record; MODELS],
    /// The seasonal model's period, and the number of steps on which that period has been scored.
    seasonal: (usize, usize),
    /// The models that keep failing at the shortest horizon, where a change shows first.
    pub(super) barred: [bool; MODELS],
    /// Consecutive scored samples above the leader's 90th percentile.
    pub(super) misses: usize,
}

/// Returns the horizons that the gate for `horizon` scores.
fn span(horizon: usize) -> RangeInclusive<usize> {
    let varies = (FIXED_MAX + 1..=VARIED_MAX).contains(&horizon);
    if varies { (horizon / 2).max(FIXED_MAX) + 1..=horizon } else { horizon..=horizon }
}

/// Returns the number of steps between the forecasts that the gate for `horizon` scores.
fn stride(horizon: usize) -> usize {
    if horizon <= VARIED_MAX { horizon.div_ceil(PENDING_MAX) } else { 1 }
}

/// Returns the number of steps that the long backtest remembers.
pub(super) fn memory(signal: &Signal) -> usize {
    signal.season.map_or(0, |season| 2 * season.period).max(MEMORY)
}

/// Returns the share of its errors that the long backtest retains over `steps`.
fn retention(signal: &Signal, steps: usize) -> f32 {
    1.0 - steps as f32 / memory(signal) as f32
}

impl Gate {
    pub(super) fn new(horizon: usize) -> Self {
        Self {
            horizon,
            clock: 0,
            has_submitted: false,
            pending: Vec::with_capacity(horizon.div_ceil(stride(horizon))),
            records: [Record::default(); MODELS],
            seasonal: (0, 0),
            barred: [false; MODELS],
            misses: 0,
        }
    }

    /// Returns the memory of the gate for `horizon`.
    pub(super) fn bytes(horizon: usize) -> usize {
        size_of::<Self>() + horizon.div_ceil(stride(horizon)) * size_of::<Pending>()
    }

    /// Returns the gate that scores `horizon`, or else the nearest one. `gates` is not empty.
    pub(super) fn judging(gates: &[Self], horizon: usize) -> &Self {
        let distance = |gate: &&Self| {
            let span = span(gate.horizon);
            horizon.abs_diff(horizon.clamp(*span.start(), *span.end()))
        };
        gates.iter().min_by_key(distance).unwrap_or(&gates[0])
    }

    /// Returns the `index`th horizon to score. The golden ratio spreads the horizons evenly, and
    /// never falls into step with a period of the series.
    fn nth_horizon(&self, index: u32) -> usize {
        let width = self.horizon + 1 - span(self.horizon).start();
        self.horizon - ((u64::from(index.wrapping_mul(0x9e37_79b9)) * width as u64) >> 32) as usize
    }

    /// Returns the horizon of the forecasts to submit at this step, if any.
    pub(super) fn wanted(&self) -> Option<usize> {
        let stride = stride(self.horizon) as u32;
        self.clock.is_multiple_of(stride).then(|| self.nth_horizon(self.clock / stride))
    }

    /// Advances one step and scores the forecasts of the newest sample. Returns the leader's
    /// scaled error.
    pub(super) fn score(&mut self, signal: &Signal) -> Option<f32> {
        self.clock = self.clock.wrapping_add(1);
        self.has_submitted = false;
        let clock = self.clock;
        let stride = stride(self.horizon);
        let mut led = None;
        let keep = retention(signal, stride);
        for pending in self.pending.extract_if(.., |pending| pending.due == clock) {
            let Some(actual) = signal.get(0) else { continue };
            let forecasts = pending.forecasts.map(Packed::get);
            for (record, forecast) in self.records.iter_mut().zip(forecasts) {
                if let Some(forecast) = forecast {
                    record.score(signal, pending.origin, forecast, actual, keep);
                }
            }
            self.seasonal.1 += forecasts[Model::Seasonal as usize].map_or(0, |_| stride);
            led = forecasts[pending.leader as usize].zip(Some(actual));
        }
        let (led, actual) = led?;
        self.misses = if actual > led.p90 { self.misses + 1 } else { 0 };
        Some(signal.scale.distance(led.p50, actual))
    }

    /// Scores the seasonal model on the history, unless it has been scored on a whole period of
    /// `season`. Otherwise a new or reloaded rhythm would miss one more peak before it could lead.
    pub(super) fn backfill(&mut self, signal: &Signal, season: Season) {
        if self.seasonal.0 != season.period {
            self.seasonal = (season.period, 0);
            // Forecasts from the previous period say nothing about this one.
            for pending in &mut self.pending {
                pending.forecasts[Model::Seasonal as usize] = Packed::new(None);
            }
        }
        if self.seasonal.1 >= season.period + self.horizon {
            return;
        }
        let mut record = Record::default();
        let keep = retention(signal, 1);
        let steps = (season.period + self.horizon).max(MEMORY);
        for target in (0..steps).rev() {
            let horizon = self.nth_horizon(target as u32);
            let forecast = season.hindcast(signal, target + horizon, horizon);
            if let Some((forecast, actual)) = forecast.zip(signal.get(target)) {
                let forecast = record.calibrate(signal, Quantiles::point(forecast));
                record.score(signal, Origin::at(signal, target + horizon), forecast, actual, keep);
            }
        }
        let scored = record.evaluations as usize;
        if record.evaluations >= EVALUATIONS_MIN && scored > self.seasonal.1 {
            (self.records[Model::Seasonal as usize], self.seasonal.1) = (record, scored);
        }
    }

    /// Records this step's uncalibrated forecasts for `horizon`, replacing any earlier ones.
    pub(super) fn submit(&mut self, signal: &Signal, horizon: usize, entries: &Entries) {
        if std::mem::replace(&mut self.has_submitted, true) {
            self.pending.pop();
        }
        let calibrated = |model| entries[model as usize].map(|q| self.calibrate(signal, model, q));
        self.pending.push(Pending {
            due: self.clock.wrapping_add(horizon as u32),
            origin: Origin::at(signal, 0),
            leader: self.leader(signal, entries),
            forecasts: Model::ALL.map(calibrated).map(Packed::new),
        });
    }

    /// Returns the best model whose entry is admitted, or [`Model::Last`].
    pub(super) fn leader(&self, signal: &Signal, entries: &Entries) -> Model {
        if signal.is_unprecedented() {
            return Model::Last;
        }
        let origin = Origin::at(signal, 0);
        let contenders = Model::ALL.into_iter().filter_map(|model| {
            let forecast = entries[model as usize]?;
            let record = &self.records[model as usize];
            let rank = record.rank().filter(|&rank| rank < MARGIN)?;
            let rank = if model == Model::Blend { rank * BLEND_ADVANTAGE } else { rank };
            let is_proven = record.evaluations as usize * stride(self.horizon) >= PROOF_STEPS;
            let is_barred = self.barred[model as usize] || !is_proven;
            (!is_barred && record.admits(signal, origin, forecast.p50)).then_some((model, rank))
        });
        contenders.min_by(|a, b| a.1.total_cmp(&b.1)).map_or(Model::Last, |best| best.0)
    }

    /// Returns the mean of the other models' medians, weighted by their ranks.
    pub(super) fn blend(&self, entries: &Entries) -> Option<Quantiles> {
        let mut sum = 0.0;
        let mut total = 0.0;
        for (entry, record) in entries.iter().zip(&self.records) {
            if let (Some(forecast), Some(rank)) = (entry, record.rank()) {
                let weight = f64::from(rank).powi(-BLEND_SHARPNESS);
                sum += weight * f64::from(forecast.p50);
                total += weight;
            }
        }
        (total > 0.0).then(|| Quantiles::point((sum / total) as f32))
    }

    pub(super) fn calibrate(&self, signal: &Signal, model: Model, raw: Quantiles) -> Quantiles {
        self.records[model as usize].calibrate(signal, raw)
    }

    /// Returns which models have failed for so long that longer horizons should not wait for their own evidence.
    pub(super) fn failing(&self) -> [bool; MODELS] {
        self.records.each_ref().map(Record::keeps_failing)
    }

    /// Discounts the evidence from before a drift.
    pub(super) fn discount(&mut self) {
        self.records.iter_mut().for_each(Record::discount);
    }

    pub(super) fn accuracy(&self, model: Model) -> Option<Accuracy> {
        self.records[model as usize].accuracy()
    }
}
