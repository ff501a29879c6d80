//! Server utilisation from 0 to 1, reported in heartbeats for placement.
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

use std::{collections::VecDeque, time::Duration};

use crate::replica::Time;

/// Period over which utilisation is averaged.
const WINDOW: Duration = Duration::from_secs(5);

/// Cumulative busy times since start-up.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Busy {
    /// One value per shard thread.
    pub(crate) threads: Vec<Duration>,
    /// One value per device.
    pub(crate) devices: Vec<Duration>,
}

/// Readings within the last [`WINDOW`]. The heartbeat rate bounds their number.
#[derive(Debug, Default)]
pub(crate) struct LoadMeter {
    readings: VecDeque<(Time, Busy)>,
}

impl LoadMeter {
    /// Adds a reading and returns the mean thread utilisation or the mean device utilisation, whichever is
    /// higher. Returns 0 until there are two readings.
    pub(crate) fn read(&mut self, now: Time, busy: Busy) -> f64 {
        self.readings.push_back((now, busy));
        // Keep the last reading at or before the start of the window.
        while self.readings.get(1).is_some_and(|(at, _)| now.since(*at) >= WINDOW) {
            self.readings.pop_front();
        }
        let (Some((from, before)), Some((_, after))) =
            (self.readings.front(), self.readings.back())
        else {
            return 0.0;
        };
        let passed = now.since(*from);
        let threads = mean_share(&before.threads, &after.threads, passed);
        threads.max(mean_share(&before.devices, &after.devices, passed))
    }
}

fn mean_share(before: &[Duration], after: &[Duration], passed: Duration) -> f64 {
    if passed.is_zero() || after.is_empty() {
        return 0.0;
    }
    let share = |(before, after): (&Duration, &Duration)| {
        (after.saturating_sub(*before).as_secs_f64() / passed.as_secs_f64()).min(1.0)
    };
    before.iter().zip(after).map(share).sum::<f64>() / after.len() as f64
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Feeds the meter a reading every 200 ms at the given utilisations.
    fn load(
        meter: &mut LoadMeter,
        from: u64,
        seconds: u64,
        threads: &[f64],
        devices: &[f64],
    ) -> f64 {
        let mut last = 0.0;
        for step in 1..=seconds * 5 {
            let spent = Duration::from_millis(step * 200);
            let of = |shares: &[f64]| shares.iter().map(|share| spent.mul_f64(*share)).collect();
            let busy = Busy { threads: of(threads), devices: of(devices) };
            last = meter.read(Time((from + step * 200) * 1_000), busy);
        }
        last
    }

    fn close(found: f64, want: f64) {
        assert!((found - want).abs() < 0.001, "{found}, not {want}");
    }

    #[test]
    fn load_is_the_higher_of_mean_thread_and_mean_device_utilization() {
        close(load(&mut LoadMeter::default(), 0, 10, &[0.0, 0.0], &[0.0]), 0.0);
        close(load(&mut LoadMeter::default(), 0, 10, &[1.0, 0.2], &[0.1]), 0.6);
        close(load(&mut LoadMeter::default(), 0, 10, &[0.1, 0.1], &[0.9, 0.5]), 0.7);
        // Busy time is published late, so it can grow by more than the elapsed time.
        close(load(&mut LoadMeter::default(), 0, 10, &[1.5], &[]), 1.0);
    }

    #[test]
    fn load_ignores_old_readings() {
        let mut meter = LoadMeter::default();
        close(load(&mut meter, 0, 10, &[0.8], &[]), 0.8);
        let idle = Busy { threads: vec![Duration::from_secs(8)], devices: Vec::new() };
        let later = |seconds: u64| Time(10_000_000 + seconds * 1_000_000);
        let after_two = meter.read(later(2), idle.clone());
        assert!(after_two > 0.4 && after_two < 0.6, "{after_two}");
        for seconds in 3..=8 {
            meter.read(later(seconds), idle.clone());
        }
        close(meter.read(later(9), idle), 0.0);
    }

    #[test]
    fn a_single_reading_gives_no_load() {
        let busy = Busy { threads: vec![Duration::from_secs(3)], devices: Vec::new() };
        close(LoadMeter::default().read(Time(0), busy), 0.0);
    }
}
