//! The timing of a disk with one arm, which serves one operation at a time, in order of arrival.
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

use std::time::Duration;

/// How long a disk's operations take. The default takes no time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Speed {
    /// The seek time, which a sequential operation does not incur.
    pub seek: Duration,
    /// `None` if transfers take no time.
    pub bytes_per_second: Option<u64>,
}

impl Speed {
    /// A typical hard disk.
    pub const HDD: Self =
        Self { seek: Duration::from_millis(8), bytes_per_second: Some(150_000_000) };

    fn transfer(self, bytes: u64) -> Duration {
        let nanos = |rate: u64| bytes.saturating_mul(1_000_000_000) / rate.max(1);
        Duration::from_nanos(self.bytes_per_second.map_or(0, nanos))
    }

    /// The time of an operation that has to seek.
    pub fn random(self, bytes: u64) -> Duration {
        self.seek + self.transfer(bytes)
    }
}

/// A disk's position and queue. Times are relative to any fixed origin.
#[derive(Clone, Copy, Debug, Default)]
pub struct Arm {
    head: Option<u64>,
    /// The end of the last queued operation.
    pub free_at: Duration,
    /// The total time of all operations.
    pub busy: Duration,
}

impl Arm {
    /// Queues an operation, and returns its completion time. An operation of zero bytes only waits for the queue.
    pub fn serve(&mut self, speed: Speed, now: Duration, at: u64, bytes: u64) -> Duration {
        self.free_at = self.free_at.max(now);
        if bytes > 0 {
            let seeks = self.head.replace(at.wrapping_add(bytes)) != Some(at);
            let time = if seeks { speed.random(bytes) } else { speed.transfer(bytes) };
            self.free_at += time;
            self.busy += time;
        }
        self.free_at
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn operations_queue_and_only_nonsequential_access_costs_a_seek() {
        let ms = Duration::from_millis;
        let speed = Speed { seek: ms(8), bytes_per_second: Some(1_000) };
        let mut arm = Arm::default();
        assert_eq!(arm.serve(speed, ms(0), 100, 7), ms(15));
        assert_eq!(arm.serve(speed, ms(1), 107, 2), ms(17));
        assert_eq!(arm.serve(speed, ms(1), 0, 0), ms(17), "a sync leaves the arm in place");
        assert_eq!(arm.serve(speed, ms(50), 109, 1), ms(51));
        assert_eq!(arm.serve(speed, ms(50), 100, 1), ms(60), "idle time is not saved up");
        assert_eq!(arm.busy, ms(27));
    }
}
