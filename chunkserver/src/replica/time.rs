//! Time and the durations the protocol depends on.

use std::time::Duration;

/// A reading of the lease clock (`CLOCK_BOOTTIME`): microseconds, comparable on one machine only.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Time(pub u64);

impl Time {
    /// Returns this time plus `duration`, saturating on overflow.
    #[must_use]
    pub fn after(self, duration: Duration) -> Self {
        Self(self.0.saturating_add(duration.as_micros() as u64))
    }

    /// Returns the time elapsed since `earlier`, or zero if `earlier` is later.
    #[must_use]
    pub fn since(self, earlier: Self) -> Duration {
        Duration::from_micros(self.0.saturating_sub(earlier.0))
    }
}

/// Replication timeouts. Must be the same on every server of a cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Timing {
    /// Lease duration, as measured by the granter.
    pub lease: Duration,
    /// Interval between lease renewals.
    pub renew: Duration,
    /// A peer that leaves a request unanswered for this long is considered failed.
    pub silence: Duration,
    /// A peer that refuses connections for this long is considered failed.
    pub refused: Duration,
    /// Retry interval for unanswered requests and proposals.
    pub repeat: Duration,
}

impl Default for Timing {
    fn default() -> Self {
        Self {
            lease: Duration::from_secs(1),
            renew: Duration::from_millis(250),
            silence: Duration::from_millis(600),
            refused: Duration::from_millis(200),
            repeat: Duration::from_millis(100),
        }
    }
}

/// Percent by which two lease clocks may differ in rate; the holder deducts it.
const DRIFT_PERCENT: u32 = 5;

impl Timing {
    /// Returns the start time at which a timeout of `duration` would have one retry interval left at `now`.
    #[must_use]
    pub fn nearly(&self, duration: Duration, now: Time) -> Time {
        let lasted = duration.saturating_sub(self.repeat);
        Time(now.0.saturating_sub(lasted.as_micros() as u64))
    }

    /// Removal timeout when all members are unresponsive. The primary itself may be isolated, so this gives
    /// the metadata cluster time to collect heartbeats and replace it.
    #[must_use]
    pub fn alone(&self) -> Duration {
        self.silence * 5 / 2
    }

    /// Removal timeout for a member that has no space and accepts no entries. Long enough for a destage round
    /// to empty a full journal.
    #[must_use]
    pub fn crowded(&self) -> Duration {
        self.silence * 100
    }

    /// How long a request sent at `asked` has gone unanswered, not counting the time up to `progress_at`, when its
    /// saturated link last made progress. That allowance is bounded, because a shard of an earlier release does not
    /// report that it lacks a replica.
    pub(super) fn unanswered(&self, asked: Time, progress_at: Time, now: Time) -> Duration {
        now.since(progress_at.clamp(asked, asked.after(self.silence * 20)))
    }

    /// How long a request may wait for its epoch to become active. Shorter than a client's attempt timeout.
    pub(super) fn early_hold(&self) -> Duration {
        self.repeat * 4
    }

    /// How long writes to new chunks wait for an oversized set to drop a member that is out of space, or for
    /// other sets to make room on it.
    pub(super) fn shortage_hold(&self) -> Duration {
        self.lease * 5
    }

    /// How long a primary may rely on a lease, counted from before it sent the request.
    #[must_use]
    pub fn holder_lease(&self) -> Duration {
        self.lease * (100 - DRIFT_PERCENT) / 100
    }
}
