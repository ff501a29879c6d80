//! The clock behind device rate limits, retry pauses and busy time.

use std::{
    fmt, thread,
    time::{Duration, Instant},
};

/// A monotonic clock. `sleep` advances it by at least the given duration.
pub trait HostTime: Send + Sync + fmt::Debug {
    /// Time since an arbitrary fixed origin.
    fn now(&self) -> Duration;

    /// Blocks for `duration`.
    fn sleep(&self, duration: Duration);
}

/// The machine's monotonic clock.
#[derive(Debug)]
pub struct RealTime(Instant);

impl Default for RealTime {
    fn default() -> Self {
        Self(Instant::now())
    }
}

impl HostTime for RealTime {
    fn now(&self) -> Duration {
        self.0.elapsed()
    }

    fn sleep(&self, duration: Duration) {
        thread::sleep(duration);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::disk::SimClock;

    fn contract(time: &dyn HostTime) {
        let begun = time.now();
        let mut last = begun;
        for _ in 0..3 {
            time.sleep(Duration::from_millis(2));
            let now = time.now();
            assert!(now >= last + Duration::from_millis(2), "{last:?}, then {now:?}");
            last = now;
        }
    }

    #[test]
    fn the_host_clock_keeps_the_contract() {
        contract(&RealTime::default());
    }

    #[test]
    fn simulated_time_keeps_the_contract() {
        contract(&*SimClock::new(1));
    }
}
