//! Period detection and the seasonal model.
//!
//! The period comes from the autocorrelation. A periodogram of three periods is too coarse: it
//! cannot separate 30 steps from 32, and that error misplaces the next peak.
//!
//! The week is tested separately, by its forecast error. A weekly peak is too small a part of the
//! history to show in the autocorrelation, and working days correlate almost as well as weeks.

use ndarray::aview1;

use super::{
    Config, Context, Forecaster, Quantiles,
    samples::{EXACT_MAX, ROUNDING},
    signal::Signal,
};
use crate::{mean, median};

/// The number of earlier periods that a forecast draws on.
const CYCLES: usize = 7;
/// The correlation at which the samples since a drift override the older history.
const STRONG: f32 = 0.7;
/// The week becomes the period if its absolute error is below this share of every rival's.
const WEEK_MARGIN: f64 = 0.8;
/// The same for the squared error, in which a short peak stands out from noise.
const WEEK_MARGIN_SQUARED: f64 = 0.5;
/// The week stays the period up to this share, so that one holiday does not erase it.
const WEEK_MARGIN_KEPT: f64 = 1.05;

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct Season {
    pub(super) period: usize,
    cycles: usize,
    /// Whether the period is the calendar week, as opposed to the best of many lags.
    is_week: bool,
}

impl Season {
    pub(super) fn new(period: usize) -> Self {
        Self { period, cycles: CYCLES, is_week: false }
    }

    /// Finds the period of `signal`.
    pub(super) fn detect(signal: &Signal, config: &Config) -> Option<Self> {
        let correlated = Self::correlated(signal, config.day);
        let Some((day, week)) = config.day.zip(config.week()) else { return correlated };
        let weekly = Self { is_week: true, ..Self::new(week) };
        let is_week = |season: &Self| season.period.abs_diff(week) <= day / 24;
        if let Some(season) = correlated.filter(is_week) {
            return Some(Self { cycles: season.cycles, ..weekly });
        }
        let rivals = [Self::new(day), Self { cycles: 1, ..Self::new(day) }];
        let rivals =
            rivals.into_iter().chain(correlated.filter(|s| s.period != day && s.period < week));
        if weekly.beats(rivals, signal, day) { Some(weekly) } else { correlated }
    }

    /// Finds a period by autocorrelation. One close to a multiple of `day` steps becomes one day.
    fn correlated(signal: &Signal, day: Option<usize>) -> Option<Self> {
        let snap = |period: usize| match day {
            Some(day) if (1..=3).any(|days| period.abs_diff(days * day) <= day / 24) => day,
            _ => period,
        };
        // The cost is quadratic, so the weeks of a long history are left out.
        let count = signal.len().min(day.map_or(usize::MAX, |day| (3 * day).max(EXACT_MAX)));
        if signal.regime_age < count
            && let Some((period, correlation)) = strongest_period(signal, signal.regime_age)
            && correlation >= STRONG
        {
            let period = snap(period);
            let cycles = (signal.regime_age / period).clamp(1, CYCLES);
            return Some(Self { cycles, ..Self::new(period) });
        }
        strongest_period(signal, count).map(|(period, _)| Self::new(snap(period)))
    }

    /// Whether this season forecast the hourly load of its last two periods better than all `rivals`.
    fn beats(self, mut rivals: impl Iterator<Item = Self>, signal: &Signal, day: usize) -> bool {
        let count = signal.len().saturating_sub(self.period).min(2 * self.period);
        if count < 2 * day {
            return false;
        }
        let error =
            |season: Self, age| Some(season.forecast(signal, age + 1, 1)? - signal.get(age)?);
        let own: Vec<_> = (0..count).map(|age| error(self, age)).collect();
        let hour = (day / 24).max(1);
        let losses = |error: &dyn Fn(usize) -> Option<f32>| {
            let hours = (0..count).step_by(hour).map(|start| start..count.min(start + hour));
            let sums = hours.map(|ages| f64::from(ages.filter_map(error).sum::<f32>()));
            sums.fold((0.0, 0.0), |(absolute, squared), e| (absolute + e.abs(), squared + e * e))
        };
        let (absolute, squared) = losses(&|age| own[age]);
        let is_current = signal.season.is_some_and(|season| season.is_week);
        let margin = if is_current { WEEK_MARGIN_KEPT } else { WEEK_MARGIN };
        rivals.all(|rival| {
            let theirs = losses(&|age| own[age].and(error(rival, age)));
            absolute < margin * theirs.0 || squared < WEEK_MARGIN_SQUARED * theirs.1
        })
    }

    /// Forecasts from the sample at `age` as evidence for this season, which was chosen later.
    ///
    /// Any two bursts repeat at some lag. Unless the period is the week, the nearest cycle is
    /// therefore left out, and only a third occurrence counts.
    pub(super) fn hindcast(self, signal: &Signal, age: usize, horizon: usize) -> Option<f32> {
        let skipped = usize::from(!self.is_week && horizon <= self.period);
        let earlier = Self { cycles: (self.cycles - skipped).max(1), ..self };
        let value = earlier.forecast(signal, age + skipped * self.period, horizon)?;
        Some(unrounded(value, signal.filled(age)))
    }

    /// Forecasts `horizon` steps after the sample at `age`, from that sample and older ones.
    pub(super) fn forecast(self, signal: &Signal, age: usize, horizon: usize) -> Option<f32> {
        let first = horizon.div_ceil(self.period).max(1);
        let mut values = [0.0; CYCLES];
        let mut count = 0;
        for cycle in first..first + self.cycles {
            if let Some(value) = signal.get(age + cycle * self.period - horizon) {
                values[count] = value;
                count += 1;
            }
        }
        median(&mut values[..count])
    }
}

/// Returns the period of the last `count` samples and its autocorrelation.
fn strongest_period(signal: &Signal, count: usize) -> Option<(usize, f32)> {
    let window = signal.window(count);
    let centre = mean(window.iter().flatten().copied());
    let values: Vec<_> = window.iter().map(|value| value.map_or(0.0, |v| v - centre)).collect();
    let mut energy = vec![0.0];
    for (index, value) in values.iter().enumerate() {
        energy.push(energy[index] + value * value);
    }
    let overlap = |lag: usize| {
        let product = aview1(&values[lag..]).dot(&aview1(&values[..count - lag]));
        (product, ((energy[count] - energy[lag]) * energy[count - lag]).sqrt().max(1e-3))
    };
    let curve: Vec<f32> =
        (0..count * 3 / 5).map(overlap).map(|(product, norm)| product / norm).collect();

    // A trend correlates at every lag, so a peak counts only if it rises out of a trough.
    let mut trough = 1.0_f32;
    let mut peaks = Vec::new();
    for lag in 2..curve.len().saturating_sub(1) {
        trough = trough.min(curve[lag - 1]);
        let noise = (3.5 / ((count - lag) as f32).sqrt()).max(0.15);
        let reach = (lag / 4).max(1);
        let nearby = &curve[lag - reach..curve.len().min(lag + reach + 1)];
        if curve[lag] - trough.max(0.0) > noise && nearby.iter().all(|&other| other <= curve[lag]) {
            peaks.push((lag, curve[lag]));
        }
    }
    // Multiples of the period correlate about as well as the period itself.
    let best = peaks.iter().fold(0.0, |best, peak| peak.1.max(best));
    let (lag, strength) = peaks.into_iter().find(|peak| peak.1 >= 0.85 * best)?;

    // One late peak favours the adjacent lags as much as the period, but not their multiples.
    let pooled = |period: usize| {
        let multiples = (1..=CYCLES).take_while(|cycle| cycle * (lag + 1) < count);
        let sums = multiples.map(|cycle| overlap(cycle * period));
        let (product, norm) = sums.fold((0.0, 0.0), |a, b| (a.0 + b.0, a.1 + b.1));
        product / norm
    };
    let adjacent = [lag - 1, lag + 1, lag].into_iter().filter(|&period| period > 1);
    let period = adjacent.max_by(|&a, &b| f32::total_cmp(&pooled(a), &pooled(b)))?;
    Some((period, strength))
}

/// Returns `last` if `value` may differ from it only through the rounding of old samples.
fn unrounded(value: f32, last: f32) -> f32 {
    if (value - last).abs() <= ROUNDING * last { last } else { value }
}

/// Repeats the detected period, or the day if no period stands out.
pub(super) struct Seasonal;

impl Forecaster for Seasonal {
    fn forecast(&self, context: &Context<'_>, horizon: usize) -> Option<Quantiles> {
        let value = context.season()?.forecast(context.signal, 0, horizon)?;
        Some(Quantiles::point(unrounded(value, context.signal.filled(0))))
    }
}
