//! Finds the smallest number of requests in flight that keeps a device busy.
//!
//! A larger window moves the queue into the device, where weights do not apply. A smaller one wastes capacity. The
//! right size depends on the device and the load, so the window tries its neighbours and compares their throughput.

use std::{mem, time::Duration};

use tidewater_proto::numeric::Backoff;

use crate::replica::Time;

pub(super) const SIZE_MIN: usize = 4;
const SIZE_MAX: usize = 4_096;
/// A sample lasts at least this long. On a slow device, it continues until it has enough requests or is too old.
const SAMPLE_MIN: Duration = Duration::from_millis(200);
const SAMPLE_MAX: Duration = Duration::from_secs(5);
/// Clients learn of a new size, and report their direct reads, up to 100 ms late. A shorter sample would blur a trial.
const HELD_BACK_SAMPLE_MIN: Duration = Duration::from_secs(1);
/// Requests tend to complete a window at a time, so a sample of fewer windows would be too coarse.
const SAMPLE_WINDOWS: usize = 12;
/// The ratios of throughput at which a larger and a smaller window are kept. The gap prevents oscillation.
const KEEP_LARGER: f64 = 1.08;
const KEEP_SMALLER: f64 = 0.96;
/// Samples between trials that fail.
const PAUSES: Backoff<u64> = Backoff::new(1, 8);
/// Samples without a trial after a shard was blocked.
const BLOCKED_PAUSE: u64 = 25;

#[derive(Debug, Default)]
struct Sample {
    arrivals: u64,
    /// Arrivals that found at least [`SIZE_MIN`] requests in flight or waiting.
    crowded: u64,
    served: usize,
    cost: u64,
    peak: usize,
    /// A shard was short of room, so the window did not determine the throughput.
    was_blocked: bool,
    /// Whether direct reads have filled the window, so that clients had to queue further reads.
    was_held_back: bool,
}

/// The size and throughput before a trial.
#[derive(Clone, Copy, Debug)]
struct Baseline {
    size: usize,
    rate: f64,
}

#[derive(Debug, Default)]
pub(super) struct Window {
    size: usize,
    initial: usize,
    sample: Sample,
    sampled_at: Time,
    trial: Option<Baseline>,
    /// Direction of the next trial.
    grows: bool,
    /// Samples until the next trial, and the length of the last such pause.
    pause: u64,
    last_pause: u64,
}

impl Window {
    pub(super) fn new(initial: usize) -> Self {
        Self { size: initial, initial, grows: true, ..Self::default() }
    }

    pub(super) fn size(&self) -> usize {
        self.size
    }

    /// Records a request that arrives behind `others`.
    pub(super) fn arrived(&mut self, others: usize) {
        self.sample.arrivals += 1;
        self.sample.crowded += u64::from(others >= SIZE_MIN);
    }

    /// Records whether a shard has run short of room for writes.
    pub(super) fn note_blocked(&mut self, is_blocked: bool) {
        self.sample.was_blocked |= is_blocked;
    }

    /// Records that direct reads fill the window.
    pub(super) fn note_held_back(&mut self) {
        self.sample.was_held_back = true;
        self.size = self.size.max(self.initial);
        self.started(self.size);
    }

    pub(super) fn started(&mut self, in_flight: usize) {
        self.sample.peak = self.sample.peak.max(in_flight);
    }

    pub(super) fn served(&mut self, cost: u64) {
        self.sample.served += 1;
        self.sample.cost += cost;
    }

    pub(super) fn tick(&mut self, now: Time) {
        let elapsed = now.since(self.sampled_at);
        let has_enough = self.sample.served >= SAMPLE_WINDOWS * self.size;
        let shortest = if self.sample.was_held_back { HELD_BACK_SAMPLE_MIN } else { SAMPLE_MIN };
        if elapsed < if has_enough { shortest } else { SAMPLE_MAX } {
            return;
        }
        self.sampled_at = now;
        let sample = mem::take(&mut self.sample);
        let trial = self.trial.take();
        let rate = sample.cost as f64 / elapsed.as_secs_f64();
        let settled = trial.map_or(self.size, |baseline| baseline.size);
        // Each direct reader may have one read in flight, so the shares of a small window could not follow the weights.
        let smallest = if sample.was_held_back { self.initial } else { SIZE_MIN };
        if sample.was_blocked {
            // Destaging sets the pace. Between its rounds a larger window is faster, but only until the next block.
            self.size = (settled * 2 / 3).max(settled.min(self.initial));
            self.pause = BLOCKED_PAUSE;
        } else if 2 * sample.crowded <= sample.arrivals && !sample.was_held_back {
            // Any size serves a light load, and a small one would be slow to open for the next heavy load.
            self.size = settled.max(self.initial);
            self.grows = true;
            self.pause = 0;
            self.last_pause = 0;
        } else if let Some(baseline) = trial {
            self.end_trial(baseline, sample.peak, rate, smallest);
        } else if self.pause > 0 {
            self.pause -= 1;
        } else {
            self.begin_trial(sample.peak, rate, smallest);
        }
    }

    fn begin_trial(&mut self, peak: usize, rate: f64, smallest: usize) {
        let was_full = peak >= self.size;
        self.grows = was_full && (self.grows || self.size <= smallest) && self.size < SIZE_MAX;
        let size = if self.grows { self.size * 3 / 2 } else { self.size.min(peak) * 2 / 3 };
        self.trial = Some(Baseline { size: self.size, rate });
        self.size = size.clamp(smallest, SIZE_MAX);
    }

    fn end_trial(&mut self, baseline: Baseline, peak: usize, rate: f64, smallest: usize) {
        if rate >= baseline.rate * if self.grows { KEEP_LARGER } else { KEEP_SMALLER } {
            self.last_pause = 0;
            return self.begin_trial(peak, rate, smallest);
        }
        self.size = baseline.size;
        self.grows = !self.grows;
        self.pause = self.last_pause;
        self.last_pause = PAUSES.after(self.last_pause);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs 100 samples in which throughput is proportional to the window, and returns the largest size.
    fn largest_size(is_blocked: impl Fn(u64) -> bool) -> usize {
        let mut window = Window::new(8);
        let size_after = |sample: u64| {
            for _ in 0..SAMPLE_WINDOWS * window.size() {
                window.arrived(SIZE_MAX);
                window.started(window.size());
                window.served(1);
            }
            window.note_blocked(is_blocked(sample));
            window.tick(Time((sample + 1) * SAMPLE_MIN.as_micros() as u64));
            window.size()
        };
        (0..100).map(size_after).max().expect("100 samples")
    }

    #[test]
    fn the_window_does_not_grow_in_the_bursts_between_destage_rounds() {
        assert_eq!(largest_size(|_| false), SIZE_MAX);
        assert_eq!(largest_size(|sample| sample % 10 == 0), 8);
    }
}
