//! Software rate limits, which let a fast disk emulate a slow tier.
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

use std::time::Duration;

use tidewater_proto::numeric::Pacer;

use crate::arm::Speed;

/// Longest burst that an idle device may save up.
const BURST: Duration = Duration::from_millis(50);

/// A device's rate limits and added latency.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Limits {
    /// Operations per second, or `None` for unlimited.
    pub iops: Option<u64>,
    /// Bytes per second, or `None` for unlimited.
    pub bytes_per_second: Option<u64>,
    /// Added to every operation.
    pub latency: Duration,
    /// If positive, the device has one arm: it serves one operation at a time, and each that does not continue the
    /// last one takes this time before its transfer. `iops` then does not apply.
    pub seek: Duration,
}

impl Limits {
    /// Whether no limit or added latency is set.
    pub fn is_unlimited(&self) -> bool {
        *self == Self::default()
    }

    /// The seek time and transfer rate of an emulated hard disk. `None` if no seek time is configured.
    pub(crate) fn arm(&self) -> Option<Speed> {
        let Self { seek, bytes_per_second, .. } = *self;
        (!seek.is_zero()).then_some(Speed { seek, bytes_per_second })
    }

    /// The most random operations per second.
    pub(crate) fn iops_max(&self) -> Option<u64> {
        self.arm().map(|arm| arm.seek.as_secs_f64().recip().ceil() as u64).or(self.iops)
    }

    /// The device time that one operation of `bytes` uses up.
    pub(crate) fn time_for(&self, bytes: u64) -> Duration {
        if let Some(arm) = self.arm() {
            return arm.random(bytes);
        }
        let per = |count: u64, rate: Option<u64>| {
            rate.map_or(Duration::ZERO, |rate| {
                Duration::from_nanos((count as f64 * 1e9 / rate.max(1) as f64) as u64)
            })
        };
        per(1, self.iops).max(per(bytes, self.bytes_per_second))
    }
}

/// Paces a device's operations. Times are relative to any fixed origin.
#[derive(Clone, Copy, Debug, Default)]
pub struct Bucket {
    all: Pacer,
    priority: Pacer,
}

impl Bucket {
    /// Takes one operation of `bytes` at time `now`; returns how long it must wait.
    pub fn take(&mut self, limits: &Limits, now: Duration, bytes: u64) -> Duration {
        self.all.charge(now, limits.time_for(bytes), BURST);
        self.all.delay(now) + limits.latency
    }

    /// Like [`take`](Self::take), but the operation waits only for others with priority. Later operations without
    /// priority wait that much longer, so the limit still holds for all together.
    pub(super) fn take_priority(&mut self, limits: &Limits, now: Duration, bytes: u64) -> Duration {
        self.take(limits, now, bytes);
        self.priority.charge(now, limits.time_for(bytes), BURST);
        self.priority.delay(now) + limits.latency
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn operations_per_second_are_bounded_by_the_limit_plus_one_burst() {
        let limits = Limits { iops: Some(1000), ..Limits::default() };
        let mut bucket = Bucket::default();
        let mut now = Duration::from_secs(9);
        let mut done = 0;
        while now < Duration::from_secs(10) {
            now += bucket.take(&limits, now, 4096);
            done += 1;
        }
        assert!((1000..=1051).contains(&done), "{done}");
    }

    #[test]
    fn priority_operations_do_not_wait_and_count_towards_the_limit() {
        let limits = Limits { iops: Some(100), ..Limits::default() };
        let mut bucket = Bucket::default();
        let mut now = Duration::from_secs(10);
        let mut done = 0;
        while now < Duration::from_secs(20) {
            assert_eq!(bucket.take_priority(&limits, now, 4096), Duration::ZERO);
            now += bucket.take(&limits, now, 4096);
            done += 2;
        }
        assert!((1000..=1008).contains(&done), "{done}");
    }

    #[test]
    fn bytes_and_latency_add_up() {
        let latency = Duration::from_millis(3);
        let limits = Limits { bytes_per_second: Some(1 << 20), latency, ..Limits::default() };
        let now = Duration::from_secs(1);
        let mut bucket = Bucket::default();
        let wait = bucket.take(&limits, now, 1 << 20);
        assert_eq!(wait, Duration::from_millis(1000 - 50 + 3));
        assert_eq!(Bucket::default().take(&Limits::default(), now, 1 << 20), Duration::ZERO);
    }
}
