//! Sets the rate of a device's budget from the latency that clients see.
//!
//! The measure is the root mean square, because it follows the tail and can be summed over shards. It is compared with
//! its value while background work is absent or minimal, so it needs neither a target nor a model of the device.

use std::time::Duration;

use crate::replica::Time;

/// The rate with which background work starts beside clients, in bytes per second.
pub(super) const RATE_START: u64 = 32 << 20;
/// The lowest rate, and the smallest increase.
pub(super) const RATE_MIN: u64 = 1 << 20;
const RATE_MAX: u64 = 1 << 40;
/// A window ends once it is this long and has this many samples, or at [`WINDOW_MAX`].
const WINDOW_MIN: Duration = Duration::from_millis(250);
const SAMPLES_MIN: u64 = 32;
const WINDOW_MAX: Duration = Duration::from_secs(2);
/// Clients are delayed if their latency exceeds the baseline by this factor plus this many microseconds.
const TOLERANCE: f64 = 1.25;
const SLACK_US: f64 = 50.0;
/// The weight of a window in the baseline, without background work and at the lowest rate. Latency that persists at
/// the lowest rate has another cause, such as a new workload, and must not hold the rate down for ever.
const QUIET_WEIGHT: f64 = 1.0 / 8.0;
const MINIMAL_WEIGHT: f64 = 1.0 / 32.0;

/// A set of latency samples.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct ClientLatency {
    count: u64,
    squares_us: f64,
}

impl ClientLatency {
    /// Adds one sample.
    pub fn record(&mut self, latency: Duration) {
        let us = latency.as_micros() as f64;
        self.count += 1;
        self.squares_us += us * us;
    }

    fn rms_us(self) -> Option<f64> {
        (self.count > 0).then(|| (self.squares_us / self.count as f64).sqrt())
    }
}

/// Halves the rate after a window in which clients were delayed, and raises it by an eighth after any other.
#[derive(Debug)]
pub(super) struct Controller {
    rate: u64,
    baseline_us: Option<f64>,
    window: Window,
}

#[derive(Debug, Default)]
pub(super) struct Window {
    start: Time,
    latencies: ClientLatency,
    /// Work other than the scrub has run. The scrub never ends, so it is part of the baseline.
    pub(super) has_work: bool,
    /// The rate has held work back.
    pub(super) has_refusals: bool,
}

impl Default for Controller {
    fn default() -> Self {
        Self { rate: RATE_START, baseline_us: None, window: Window::default() }
    }
}

impl Controller {
    pub(super) fn rate(&self) -> u64 {
        self.rate
    }

    pub(super) fn window(&mut self) -> &mut Window {
        &mut self.window
    }

    /// Starts again after a time without clients. The baseline stays, because the same clients usually return.
    pub(super) fn resume(&mut self, now: Time) {
        self.rate = self.rate.min(RATE_START);
        self.window = Window { start: now, ..Window::default() };
    }

    pub(super) fn observe(&mut self, now: Time, latencies: ClientLatency) {
        let window = &mut self.window;
        window.latencies.count += latencies.count;
        window.latencies.squares_us += latencies.squares_us;
        let length = now.since(window.start);
        if length >= WINDOW_MAX || length >= WINDOW_MIN && window.latencies.count >= SAMPLES_MIN {
            let ended = std::mem::replace(window, Window { start: now, ..Window::default() });
            self.adjust(&ended);
        }
    }

    fn adjust(&mut self, window: &Window) {
        let Some(latency) = window.latencies.rms_us() else { return };
        // Work that began before the clients must slow down once, or there would never be a baseline.
        let is_delayed = self
            .baseline_us
            .map_or(window.has_work, |baseline| latency > baseline * TOLERANCE + SLACK_US);
        if !window.has_work || self.rate == RATE_MIN {
            let weight = if window.has_work { MINIMAL_WEIGHT } else { QUIET_WEIGHT };
            let baseline = self.baseline_us.unwrap_or(latency);
            self.baseline_us = Some(baseline + weight * (latency - baseline));
        }
        let rate = if is_delayed {
            self.rate / 2
        } else if window.has_refusals {
            self.rate + (self.rate / 8).max(RATE_MIN)
        } else if window.has_work {
            self.rate
        } else {
            RATE_START
        };
        self.rate = rate.clamp(RATE_MIN, RATE_MAX);
    }
}
