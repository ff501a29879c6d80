//! Raises the weight of a volume while it misses its SLO.

use std::{mem, time::Duration};

use tidewater_proto::rpc::VolumeShare;

/// The weight is multiplied by `1 + boost / STEPS`.
const STEPS: u32 = 4;
/// At most four times the weight, so that an SLO that cannot be met takes a bounded share.
const BOOST_MAX: u32 = 3 * STEPS;

#[derive(Debug, Default)]
struct Period {
    requests: u64,
    bytes: u64,
    /// Requests that exceeded the latency target.
    late: u64,
    was_delayed: bool,
}

/// One volume's service on one shard.
#[derive(Debug, Default)]
pub(crate) struct Objective {
    boost: u32,
    period: Period,
}

impl Objective {
    pub(crate) fn weight(&self, configured: u32) -> u32 {
        configured * (STEPS + self.boost) / STEPS
    }

    pub(crate) fn is_favoured(&self) -> bool {
        self.boost > 0
    }

    pub(crate) fn answered(&mut self, share: &VolumeShare, bytes: u64, took: Duration) {
        self.period.requests += 1;
        self.period.bytes += bytes;
        let is_late = share.p99_us.is_some_and(|target| took > Duration::from_micros(target));
        self.period.late += u64::from(is_late);
    }

    /// Records that a request had to wait for other volumes.
    pub(crate) fn delayed(&mut self) {
        self.period.was_delayed = true;
    }

    /// Ends a period of length `elapsed`. A miss doubles the weight, and any other period lowers it by one step.
    ///
    /// Only a volume that had to wait can miss: otherwise more weight would not help, and a low rate is the client's.
    /// Returns whether the volume is still worth tracking.
    pub(crate) fn review(&mut self, share: &VolumeShare, elapsed: Duration) -> bool {
        let Period { requests, bytes, late, was_delayed } = mem::take(&mut self.period);
        let is_below = |floor: Option<u64>, count: u64| {
            floor.is_some_and(|floor| (count as f64) < floor as f64 * elapsed.as_secs_f64())
        };
        let misses = 100 * late > requests
            || is_below(share.iops, requests)
            || is_below(share.bytes_per_second, bytes);
        self.boost = if misses && was_delayed {
            (2 * self.boost + STEPS).min(BOOST_MAX)
        } else {
            self.boost.saturating_sub(1)
        };
        was_delayed || self.is_favoured()
    }
}
