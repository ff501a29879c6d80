//! Waits for stores to finish their deferred work, and measures that work.
//!
//! A store counts as working while its processes write to the disk or keep a good part of a core busy. This needs
//! no knowledge of the store, so it applies equally to Ceph and to any Tidewater build.

use std::{thread, time::Duration};

use anyhow::ensure;
use tidewater_launcher::{ClusterError, is_interrupted};

use super::usage::{Meter, Usage};

const WINDOW: Duration = Duration::from_millis(100);
/// A store that writes less than this, and uses less CPU, is quiet. Heartbeats stay well below both.
const QUIET_BYTES_PER_SECOND: f64 = 2e6;
const QUIET_CORES: f64 = 0.35;
/// The tables mark a store that was still working after this time.
const LIMIT_SECONDS: f64 = 300.0;

/// When to stop waiting.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Until {
    /// The shortest wait.
    least_seconds: f64,
    /// How long the store must have been quiet.
    quiet_seconds: f64,
}

impl Until {
    /// The work that continues straight after a job is done.
    pub(crate) const DRAINED: Self = Self { least_seconds: 0.0, quiet_seconds: 0.4 };
    /// The space of a deleted snapshot or volume is reclaimed. Servers learn of a deletion only after a delay.
    pub(crate) const RECLAIMED: Self = Self { least_seconds: 3.0, quiet_seconds: 1.5 };
    /// The work that waits for an idle store is done too. Tidewater starts compacting after 5 s without client
    /// I/O, and `BlueStore` submits its last deferred writes after 3 s.
    pub(crate) const IDLE: Self = Self { least_seconds: 7.0, quiet_seconds: 1.5 };
}

/// The work of one store while the benchmark waited for it.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Drain {
    /// The sum of the windows in which the store worked.
    pub(crate) work: Usage,
    /// Whether the store was still working at the time limit.
    pub(crate) is_unfinished: bool,
    waited_seconds: f64,
    quiet_seconds: f64,
}

impl Drain {
    /// The time until the store last worked. Includes pauses in the work, but not the final quiet period.
    pub(crate) fn seconds_until_idle(&self) -> f64 {
        self.waited_seconds - self.quiet_seconds
    }

    /// Adds a window, and returns whether the wait is over.
    fn add(&mut self, window: Usage, until: Until) -> bool {
        self.waited_seconds += window.seconds;
        if window.written_bytes >= QUIET_BYTES_PER_SECOND * window.seconds
            || window.cpu_seconds >= QUIET_CORES * window.seconds
        {
            self.work += window;
            self.quiet_seconds = 0.0;
        } else {
            self.quiet_seconds += window.seconds;
        }
        let is_done =
            self.waited_seconds >= until.least_seconds && self.quiet_seconds >= until.quiet_seconds;
        self.is_unfinished = !is_done && self.waited_seconds >= LIMIT_SECONDS;
        is_done || self.is_unfinished
    }
}

/// Waits for the stores behind `meters`, all at once, and returns the work of each since its meter's last lap.
pub(crate) fn wait(meters: &mut [Meter], until: Until) -> anyhow::Result<Vec<Drain>> {
    let mut drains = vec![Drain::default(); meters.len()];
    let mut done = vec![false; meters.len()];
    while done.contains(&false) {
        ensure!(!is_interrupted(), ClusterError::Interrupted);
        thread::sleep(WINDOW);
        for ((meter, drain), is_done) in meters.iter_mut().zip(&mut drains).zip(&mut done) {
            *is_done = *is_done || drain.add(meter.lap()?, until);
        }
    }
    Ok(drains)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Feeds windows of 1 s, each with the given megabytes written, until the wait is over.
    fn drained(megabytes: impl IntoIterator<Item = u32>, until: Until) -> (u64, u64, bool) {
        let mut drain = Drain::default();
        let is_over = megabytes.into_iter().any(|written| {
            let written_bytes = f64::from(written) * 1e6;
            drain.add(Usage { seconds: 1.0, written_bytes, ..Usage::default() }, until)
        });
        assert!(is_over, "{drain:?}");
        (drain.work.seconds as u64, (drain.work.written_bytes / 1e6) as u64, drain.is_unfinished)
    }

    #[test]
    fn work_that_starts_after_a_pause_is_found_by_the_idle_wait() {
        let compaction = [90, 0, 0, 0, 0, 60, 60, 0, 60, 1, 0];
        assert_eq!(drained(compaction, Until::DRAINED), (1, 90, false));
        assert_eq!(drained(compaction, Until::IDLE), (4, 270, false));
    }

    #[test]
    fn store_that_never_goes_quiet_is_reported() {
        assert_eq!(drained(std::iter::repeat(10), Until::IDLE), (300, 3_000, true));
    }

    #[test]
    fn time_until_idle_includes_pauses_but_not_the_final_quiet_period() {
        let mut drain = Drain::default();
        let is_over = [0.0, 0.0, 9e6, 0.0, 9e6, 0.0, 0.0].into_iter().any(|written_bytes| {
            drain.add(Usage { seconds: 1.0, written_bytes, ..Usage::default() }, Until::RECLAIMED)
        });
        assert!(is_over);
        assert_eq!(drain.seconds_until_idle() as u64, 5);
    }

    #[test]
    fn cpu_alone_counts_as_work() {
        let window = Usage { seconds: 1.0, cpu_seconds: 0.5, ..Usage::default() };
        assert!(!Drain::default().add(window, Until::DRAINED));
    }
}
