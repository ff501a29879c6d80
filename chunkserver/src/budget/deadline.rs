//! The rate at which a scrub pass finishes within its interval.

use std::time::Duration;

/// Default time within which every stored chunk is scrubbed.
pub const SCRUB_INTERVAL: Duration = Duration::from_hours(14 * 24);
/// A pass aims to finish within this part of its interval. The rest covers restarts and new data.
const TARGET: f64 = 0.9;
/// The scrub reads one chunk per tick, so no plan counts on more bytes per second than this.
const RATE_MAX: u64 = 32 << 20;
/// A pass waits for troughs only while they can hold its rest at this part of the cap.
const TROUGH_LOAD_MAX: f64 = 0.5;
/// A pass that has time to spare keeps this fraction of the cap, and at least this rate.
const MINIMUM_SHARE: u64 = 16;
const MINIMUM: u64 = 256 << 10;

/// The progress of a scrub pass.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct ScrubPass {
    /// The configured rate in bytes per second.
    pub cap: u64,
    /// The time within which the pass must finish.
    pub interval: Duration,
    /// The time since the pass began.
    pub age: Duration,
    /// Bytes that the pass has yet to read.
    pub remaining_bytes: u64,
}

impl ScrubPass {
    /// A pass that begins now.
    pub fn new(cap: u64, interval: Duration, remaining_bytes: u64) -> Self {
        Self { cap, interval, age: Duration::ZERO, remaining_bytes }
    }

    /// The rate that the pass needs now, or `None` if it can wait for a trough. `trough_share` is the part of the time
    /// that lies in troughs.
    pub fn minimum(&self, is_peak: bool, trough_share: f64) -> Option<u64> {
        let left = self.interval.mul_f64(TARGET).saturating_sub(self.age);
        if left.is_zero() {
            return Some(self.cap);
        }
        let steady = self.remaining_bytes as f64 / left.as_secs_f64();
        let in_troughs = steady / trough_share.max(f64::MIN_POSITIVE);
        let fits = in_troughs <= self.cap.min(RATE_MAX) as f64 * TROUGH_LOAD_MAX;
        let needed = match (is_peak, fits) {
            (true, true) => return None,
            (true, false) => steady,
            (false, _) => in_troughs,
        };
        Some((needed.ceil() as u64).max(self.cap / MINIMUM_SHARE).max(MINIMUM).min(self.cap))
    }

    /// Whether the pass has exceeded its interval, or would do so even at its cap.
    pub fn is_late(&self) -> bool {
        let seconds = self.remaining_bytes as f64 / self.cap.clamp(1, RATE_MAX) as f64;
        self.cap > 0 && self.age.as_secs_f64() + seconds > self.interval.as_secs_f64()
    }
}
