//! The server's forecast troughs, outside which deferrable work waits.

use std::{ops::Range, time::Duration};

use tidewater_proto::{background::DEFERRAL_MAX, rpc};

use crate::replica::Time;

/// The last forecast from the meta leader. It expires at its horizon, so work never depends on a leader.
#[derive(Debug, Default)]
pub struct Troughs {
    ranges: Vec<Range<Time>>,
    horizon: Time,
    /// The start of the peak that is under way.
    peak_since: Option<Time>,
}

impl Troughs {
    /// Replaces the forecast with one that was received at `now`.
    pub fn set(&mut self, now: Time, order: &rpc::BackgroundOrder) {
        let at = |ms: u64| Time(now.0.saturating_add(ms.saturating_mul(1_000)));
        self.ranges = order.troughs.iter().map(|t| at(t.start_ms)..at(t.end_ms)).collect();
        self.horizon = at(order.horizon_ms);
    }

    /// Whether deferrable work should wait. Call it regularly: a peak counts from the first call within it.
    pub fn defers(&mut self, now: Time) -> bool {
        if now >= self.horizon || self.ranges.iter().any(|trough| trough.contains(&now)) {
            self.peak_since = None;
            return false;
        }
        now.since(*self.peak_since.get_or_insert(now)) < DEFERRAL_MAX
    }

    /// The part of the remaining forecast that lies in troughs, or 1 without a forecast.
    pub fn share(&self, now: Time) -> f64 {
        if now >= self.horizon {
            return 1.0;
        }
        let length = |trough: &Range<Time>| trough.end.since(trough.start.max(now));
        let quiet = self.ranges.iter().map(length).fold(Duration::ZERO, Duration::saturating_add);
        quiet.div_duration_f64(self.horizon.since(now)).min(1.0)
    }
}
