#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! Estimates the growth of used space from hourly samples.
//!
//! The estimate is the median change over 24 hours, so a daily saw-tooth cancels out, and a single large write or
//! trim is outvoted. A median of a week reacts slowly, so growth that has exceeded its usual daily pattern for most
//! of the last 12 hours is added to it.

use std::collections::VecDeque;

use tidewater_proto::numeric::{Rank, percentile};

pub(crate) const DAY: usize = 24;
/// The hours that are kept.
pub(crate) const WINDOW: usize = 7 * DAY;
/// Less evidence cannot distinguish growth from a daily pattern.
pub(crate) const EVIDENCE_MIN: usize = DAY + 6;
/// From here on, one event affects fewer than half of the 24-hour changes.
const MATURE: usize = 3 * DAY;
const SURGE: usize = 12;
/// Growth has stopped if use has not risen for this long.
const STOPPED: usize = DAY + 12;

#[derive(Clone, Debug, Default)]
pub(crate) struct Trend {
    /// The change of used bytes in each hour, oldest first.
    changes: VecDeque<f64>,
    /// The hour and the level of the newest sample.
    last: Option<(u64, f64)>,
}

/// Returns zero if there are no values.
fn interpolated(values: impl Iterator<Item = f64>, percent: f64) -> f64 {
    percentile(&mut values.collect::<Vec<_>>(), percent, Rank::Interpolated).unwrap_or(0.0)
}

impl Trend {
    /// Adds the level at the start of `hour`, and returns the change since the previous sample. A gap of up to a
    /// day is interpolated. After a longer one, or if the clock was set back, the evidence is discarded.
    pub(crate) fn push(&mut self, hour: u64, level: f64) -> f64 {
        let Some((last_hour, last_level)) = self.last.replace((hour, level)) else { return 0.0 };
        let hours = hour.saturating_sub(last_hour);
        if !(1..=DAY as u64).contains(&hours) {
            self.changes.clear();
            return 0.0;
        }
        let change = level - last_level;
        self.changes.extend(std::iter::repeat_n(change / hours as f64, hours as usize));
        self.changes.drain(..self.changes.len().saturating_sub(WINDOW));
        change
    }

    /// Rewrites the past as if use had always grown by `bytes_per_hour` more.
    pub(crate) fn add_growth(&mut self, bytes_per_hour: f64) {
        for change in &mut self.changes {
            *change += bytes_per_hour;
        }
    }

    pub(crate) fn hours(&self) -> usize {
        self.changes.len()
    }

    /// Bytes per hour, which are negative if use falls. `None` if the evidence is too short.
    pub(crate) fn growth(&self) -> Option<f64> {
        let hours = self.hours();
        if hours < EVIDENCE_MIN {
            return None;
        }
        let changes = || self.changes.iter().copied();
        // In a short history a large write cannot be outvoted, so it is cut to an ordinary hour's size.
        let largest = if hours < MATURE { interpolated(changes(), 90.0) } else { f64::INFINITY };
        let clipped: Vec<_> = changes().map(|change| change.min(largest)).collect();
        let daily = interpolated(clipped.windows(DAY).map(|day| day.iter().sum()), 50.0);
        let growth = daily / DAY as f64 + self.surge();
        let has_stopped = changes().rev().take(STOPPED).all(|change| change <= 0.0);
        Some(if has_stopped { growth.min(0.0) } else { growth })
    }

    /// The amount by which three quarters of the recent hours exceed the same hours of earlier days.
    fn surge(&self) -> f64 {
        let hours = self.hours();
        if hours < DAY + SURGE {
            return 0.0;
        }
        let excess = |hour: usize| {
            let earlier = (1..=hour / DAY).map(|days| self.changes[hour - days * DAY]);
            self.changes[hour] - interpolated(earlier, 50.0)
        };
        interpolated((hours - SURGE..hours).map(excess), 25.0).max(0.0)
    }
}

#[cfg(test)]
mod tests {
    use rand::{Rng, SeedableRng, rngs::StdRng};

    use super::*;

    /// The estimate after each of 400 hours.
    fn estimates(mut level: impl FnMut(u64) -> f64) -> Vec<Option<f64>> {
        let mut trend = Trend::default();
        let estimate = |hour| {
            trend.push(hour, level(hour));
            trend.growth()
        };
        (0..400).map(estimate).collect()
    }

    fn step(hour: u64, at: u64, size: f64) -> f64 {
        if hour >= at { size } else { 0.0 }
    }

    fn saw_tooth(hour: u64) -> f64 {
        (hour % 24) as f64 * 100.0
    }

    #[track_caller]
    fn assert_within(estimates: &[Option<f64>], low: f64, high: f64, case: &str) {
        let outlier = estimates.iter().position(|e| !e.is_some_and(|e| (low..=high).contains(&e)));
        assert_eq!(outlier.map(|at| (at, estimates[at])), None, "{case}");
    }

    #[test]
    fn steady_growth_is_estimated_once_evidence_suffices() {
        let found = estimates(|hour| 10.0 * hour as f64);
        assert_eq!(found[..EVIDENCE_MIN], [None; EVIDENCE_MIN]);
        assert_within(&found[EVIDENCE_MIN..], 9.99, 10.01, "steady");
    }

    #[test]
    fn one_large_write_and_a_daily_saw_tooth_are_not_growth() {
        for at in (1..200).step_by(5) {
            for teeth in [0.0, 1.0] {
                let found =
                    estimates(|hour| teeth * saw_tooth(hour + at * 7) + step(hour, at, 1e6));
                // The write may hide one of the few trims in a short history.
                let first = if (at * 8) % 24 == 0 { MATURE } else { EVIDENCE_MIN };
                assert_within(&found[first..], -0.01, 0.01, &format!("write at {at}"));
            }
        }
    }

    #[test]
    fn growth_is_found_under_noise_a_saw_tooth_and_one_event() {
        for seed in 0..50 {
            let mut random = StdRng::seed_from_u64(seed);
            let at = random.random_range(1..300);
            let size = random.random_range(-1e6..1e6);
            let found = estimates(|hour| {
                let noise = random.random_range(-10.0..10.0);
                10.0 * hour as f64 + saw_tooth(hour) + step(hour, at, size) + noise
            });
            assert_within(&found[MATURE..], 8.0, 14.0, &format!("seed {seed}"));
        }
    }

    #[test]
    fn nightly_batch_is_growth() {
        assert_within(&estimates(|hour| (hour / 24) as f64 * 240.0)[MATURE..], 9.9, 10.1, "batch");
    }

    #[test]
    fn start_and_end_of_growth_are_noticed() {
        let started = estimates(|hour| 10.0 * hour.saturating_sub(200) as f64);
        assert_within(&started[EVIDENCE_MIN..=204], 0.0, 0.0, "before");
        assert_within(&started[200 + SURGE..], 5.0, 20.0, "after");
        let stopped = estimates(|hour| 10.0 * hour.min(200) as f64);
        assert_within(&stopped[200 + STOPPED..], 0.0, 0.0, "stopped");
    }

    #[test]
    fn short_gap_is_interpolated_and_long_gap_or_clock_change_discards_evidence() {
        let mut trend = Trend::default();
        for hour in (0..=48).step_by(6) {
            trend.push(hour, 10.0 * hour as f64);
        }
        assert_eq!((trend.hours(), trend.growth()), (48, Some(10.0)));
        for hour in [20, 100] {
            let mut trend = trend.clone();
            trend.push(hour, 0.0);
            assert_eq!(trend.growth(), None);
        }
    }
}
