#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! The highest values of a measurement in the last intervals and in the last period.

use std::collections::VecDeque;

/// A period is kept as this many maxima.
const PARTS: u64 = 16;

#[derive(Clone, Debug, Default)]
pub(super) struct Highs {
    /// The last values with their times, newest first.
    recent: [(u64, f32); 3],
    /// The start and the maximum of each part of the period, oldest first.
    parts: VecDeque<(u64, f32)>,
}

impl Highs {
    pub(super) fn record(&mut self, time_ms: u64, value: f32, period_ms: u64) {
        self.recent.rotate_right(1);
        self.recent[0] = (time_ms, value);
        match self.parts.back_mut() {
            Some((start, high)) if time_ms.abs_diff(*start) < period_ms / PARTS => {
                *high = high.max(value);
            }
            _ => self.parts.push_back((time_ms, value)),
        }
        self.parts.retain(|&(start, _)| time_ms.abs_diff(start) <= period_ms + period_ms / PARTS);
    }

    /// The highest of the last three values that are not older than `since_ms`.
    pub(super) fn recent(&self, since_ms: u64) -> Option<f32> {
        let values = self.recent.iter().filter(|&&(time, _)| time >= since_ms.max(1));
        values.map(|&(_, value)| value).reduce(f32::max)
    }

    pub(super) fn in_period(&self) -> Option<f32> {
        self.parts.iter().map(|&(_, high)| high).reduce(f32::max)
    }
}
