//! The bounded history of one series, and the inputs that models derive from it.
//!
//! Samples are addressed by age: 0 is the newest.

use tidewater_proto::numeric::{Rank, percentile};

use super::{Config, INDICATORS, math::asinh, samples::Samples, seasonal::Season};
use crate::{RATE_MAX, mean};

/// The number of recent samples that the per-series models are fitted to.
pub(super) const FIT_WINDOW: usize = 576;
/// A new level stays unprecedented for this many steps, until forecasts made at it have been scored.
const UNTESTED_STEPS: usize = 16;
const SCALED_MAX: f32 = 9.0;

/// A transform that is linear near the median and logarithmic in the tails. It keeps bursts from
/// dominating a fit, and because it is increasing, quantiles map back exactly.
#[derive(Clone, Copy, Debug)]
pub(super) struct Scale {
    centre: f32,
    spread: f32,
}

impl Scale {
    pub(super) fn apply(self, value: f32) -> f32 {
        asinh((value - self.centre) / self.spread).clamp(-SCALED_MAX, SCALED_MAX)
    }

    pub(super) fn invert(self, scaled: f32) -> f32 {
        self.centre + scaled.clamp(-SCALED_MAX, SCALED_MAX).sinh() * self.spread
    }

    pub(super) fn distance(self, a: f32, b: f32) -> f32 {
        (self.apply(a) - self.apply(b)).abs()
    }
}

pub(super) struct Signal {
    /// Newest first. A gap repeats the preceding value with its sign bit set.
    samples: Samples,
    peak: f32,
    /// The lowest and the highest sample at the time of the last fit, but for the untested ones.
    fitted: (f32, f32),
    pub(super) scale: Scale,
    pub(super) season: Option<Season>,
    /// Steps since the last detected drift, or since the first sample.
    pub(super) regime_age: usize,
    /// Steps since the last measured value.
    pub(super) gap: usize,
}

impl Signal {
    pub(super) fn new(limit: usize) -> Self {
        let scale = Scale { centre: 0.0, spread: 1.0 };
        let samples = Samples::new(limit);
        Self { samples, peak: 0.0, fitted: (0.0, 0.0), scale, season: None, regime_age: 0, gap: 0 }
    }

    /// Appends a sample. An invalid value is a gap, and gaps before the first value are dropped.
    pub(super) fn push(&mut self, value: Option<f32>) {
        let sample = match value.filter(|value| (0.0..=RATE_MAX).contains(value)) {
            Some(value) => value.abs(),
            None if self.len() == 0 => return,
            None => -self.filled(0),
        };
        self.samples.push(sample);
        self.peak = self.peak.max(sample);
        self.regime_age += 1;
        self.gap = if sample.is_sign_positive() { 0 } else { self.gap + 1 };
    }

    pub(super) fn len(&self) -> usize {
        self.samples.len()
    }

    /// Returns a measured value, or `None` for a gap.
    pub(super) fn get(&self, age: usize) -> Option<f32> {
        self.samples.get(age).filter(|sample| sample.is_sign_positive())
    }

    /// Returns the last value known at `age`. This is a model input, never a training target.
    pub(super) fn filled(&self, age: usize) -> f32 {
        self.samples.get(age.min(self.len().saturating_sub(1))).map_or(0.0, f32::abs)
    }

    pub(super) fn scaled(&self, age: usize) -> f32 {
        self.scale.apply(self.filled(age))
    }

    /// Returns up to `count` recent scaled samples, oldest first.
    pub(super) fn window(&self, count: usize) -> Vec<Option<f32>> {
        let ages = (0..count.min(self.len())).rev();
        ages.map(|age| self.get(age).map(|value| self.scale.apply(value))).collect()
    }

    pub(super) fn peak(&self) -> f32 {
        self.peak
    }

    /// Returns the limit on forecasts, which contains a model that diverges.
    pub(super) fn ceiling(&self) -> f32 {
        1.5 * self.peak
    }

    /// Whether the newest value is well outside all that the models were fitted to. Their record says
    /// nothing about such a load.
    pub(super) fn is_unprecedented(&self) -> bool {
        let (low, high) = self.fitted;
        let margin = 0.25 * (high - low);
        !((low - margin).max(0.5 * low)..=high + margin).contains(&self.filled(0))
    }

    pub(super) fn rescale(&mut self) {
        let range = |ages: std::ops::Range<usize>| {
            let values = ages.map(|age| self.filled(age));
            values.fold((RATE_MAX, 0.0), |(low, high), v| (v.min(low), v.max(high)))
        };
        let recent = (self.len() / 4).min(UNTESTED_STEPS);
        let newer = range(0..recent);
        let older = range(recent..self.len());
        self.fitted = older;
        self.peak = f32::max(newer.1, older.1);
        let mut values: Vec<_> =
            (0..self.len()).filter_map(|age| self.get(age)).take(FIT_WINDOW).collect();
        let Some(centre) = percentile(&mut values, 50.0, Rank::Closest) else { return };
        let deviation = mean(values.iter().map(|value| (value - centre).abs()));
        self.scale = Scale { centre, spread: (0.5 * deviation).max(self.peak * 3e-4).max(1e-9) };
    }
}

/// Everything a model may read.
pub(super) struct Context<'a> {
    pub(super) signal: &'a Signal,
    pub(super) indicators: [Option<&'a Signal>; INDICATORS],
    pub(super) config: &'a Config,
}

impl Context<'_> {
    /// Returns the detected season, or else the day.
    pub(super) fn season(&self) -> Option<Season> {
        self.signal.season.or(self.config.day.map(Season::new))
    }

    /// Returns the scaled seasonal forecast made at `age`, or the series median if there is none.
    pub(super) fn seasonal(&self, season: Option<Season>, age: usize, horizon: usize) -> f32 {
        let value = season.and_then(|season| season.forecast(self.signal, age, horizon));
        value.map_or(0.0, |value| self.signal.scale.apply(value))
    }
}
