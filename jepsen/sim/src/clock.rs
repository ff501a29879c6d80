//! Lease clocks that differ from true time in offset and rate.

use tidewater_chunkserver::{Clock, replica::Time};

use crate::queue::TrueTime;

/// A machine's clock.
#[derive(Clone, Debug)]
pub(crate) struct DriftingClock {
    time: TrueTime,
    offset_us: u64,
    /// Drift from true time in parts per million. Positive means fast.
    drift_ppm: i64,
}

impl DriftingClock {
    /// A clock that shows `offset_us` at the beginning.
    pub(crate) fn new(time: TrueTime, offset_us: u64, drift_ppm: i64) -> Self {
        Self { time, offset_us, drift_ppm }
    }
}

impl Clock for DriftingClock {
    fn now(&self) -> Time {
        let time = i128::from(self.time.get());
        let shown = time * i128::from(1_000_000 + self.drift_ppm) / 1_000_000;
        Time(self.offset_us + shown as u64)
    }
}

#[cfg(test)]
mod tests {
    use std::{cell::Cell, rc::Rc};

    use super::*;

    #[test]
    fn a_clock_drifts_by_its_rate() {
        let time: TrueTime = Rc::new(Cell::new(0));
        let clock = DriftingClock::new(Rc::clone(&time), 7, -25_000);
        assert_eq!(clock.now(), Time(7));
        time.set(1_000_000);
        assert_eq!(clock.now(), Time(975_007));
    }
}
