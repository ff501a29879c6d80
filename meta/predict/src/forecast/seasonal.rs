//! Period detection and the seasonal model.
//!
//! The period comes from the autocorrelation. A periodogram of three periods is too coarse: it
//! cannot separate 30 steps from 32, and that error misplaces the next peak.

use ndarray::aview1;

use super::{Context, Forecaster, Quantiles, signal::Signal};
use crate::{mean, median};

/// The number of earlier periods that a forecast draws on.
const CYCLES: usize = 7;
/// The correlation at which the samples since a drift override the older history.
const STRONG: f32 = 0.7;

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct Season {
    pub(super) period: usize,
    cycles: usize,
}

impl Season {
    pub(super) fn new(period: usize) -> Self {
        Self { period, cycles: CYCLES }
    }

    /// Finds the period of `signal`. A period close to a multiple of `day` steps becomes one day.
    pub(super) fn detect(signal: &Signal, day: Option<usize>) -> Option<Self> {
        let snap = |period: usize| match day {
            Some(day) if (1..=3).any(|days| period.abs_diff(days * day) <= day / 24) => day,
            _ => period,
        };
        let overall = strongest_period(signal, signal.len()).map(|(period, _)| snap(period));
        if signal.regime_age < signal.len()
            && let Some((period, correlation)) = strongest_period(signal, signal.regime_age)
            && correlation >= STRONG
        {
            let period = snap(period);
            return Some(Self { period, cycles: (signal.regime_age / period).clamp(1, CYCLES) });
        }
        overall.map(Self::new)
    }

    /// Forecasts `horizon` steps after the sample at `age`, from that sample and older ones.
    pub(super) fn forecast(self, signal: &Signal, age: usize, horizon: usize) -> Option<f32> {
        let first = horizon.div_ceil(self.period).max(1);
        let (mut values, mut count) = ([0.0; CYCLES], 0);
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
    let correlation = |lag: usize| {
        let product = aview1(&values[lag..]).dot(&aview1(&values[..count - lag]));
        product / ((energy[count] - energy[lag]) * energy[count - lag]).sqrt().max(1e-3)
    };
    let curve: Vec<f32> = (0..count * 3 / 5).map(correlation).collect();

    // A trend correlates at every lag, so a peak counts only if it rises out of a trough.
    let (mut trough, mut peaks) = (1.0_f32, Vec::new());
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
    peaks.into_iter().find(|peak| peak.1 >= 0.85 * best)
}

/// Repeats the detected period, or the day if no period stands out.
pub(super) struct Seasonal;

impl Forecaster for Seasonal {
    fn forecast(&self, context: &Context<'_>, horizon: usize) -> Option<Quantiles> {
        let season = context.signal.season.or(context.config.day.map(Season::new))?;
        season.forecast(context.signal, 0, horizon).map(Quantiles::point)
    }
}
