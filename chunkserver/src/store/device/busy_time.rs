//! Measures a device's operations, their latency, and the time during which at least one is in flight.

use std::{
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use super::host_time::HostTime;

/// Upper bound of `BusyCounters::reported`. The durations of concurrent reads add up to more than the time that has passed.
const REPORTED_MAX: Duration = Duration::from_millis(200);

/// A device's busy-time counter, shared by all shards under a briefly held lock.
#[derive(Debug)]
pub(crate) struct BusyTime {
    state: Mutex<BusyCounters>,
    time: Arc<dyn HostTime>,
}

/// A device's cumulative activity since it was opened.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Totals {
    pub(crate) operations: u64,
    pub(crate) bytes: u64,
    /// Time with at least one operation in flight.
    pub(crate) busy: Duration,
    /// The sum of the operations' durations.
    pub(crate) latency: Duration,
}

#[derive(Debug, Default)]
struct BusyCounters {
    in_flight: u32,
    /// The time up to which `totals` is complete.
    updated: Duration,
    /// The time that clients have reported for their direct reads, and that has not yet been counted as busy time.
    reported: Duration,
    totals: Totals,
}

/// Guard that counts as an in-flight operation until dropped.
pub(crate) struct Operation<'a>(&'a BusyTime);

impl BusyTime {
    pub(crate) fn new(time: Arc<dyn HostTime>) -> Self {
        Self { state: Mutex::default(), time }
    }

    pub(crate) fn begin(&self) -> Operation<'_> {
        self.enter();
        Operation(self)
    }

    /// An operation is in flight until [`leave`](Self::leave).
    pub(crate) fn enter(&self) {
        self.advance().in_flight += 1;
    }

    /// Ends an operation started with [`enter`](Self::enter).
    pub(crate) fn leave(&self) {
        self.advance().in_flight -= 1;
    }

    pub(crate) fn is_idle(&self) -> bool {
        self.state.lock().unwrap_or_else(PoisonError::into_inner).in_flight == 0
    }

    /// Counts one operation of `bytes`.
    pub(crate) fn count(&self, bytes: usize) {
        let mut state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        state.totals.operations += 1;
        state.totals.bytes += bytes as u64;
    }

    /// Counts a finished operation of another process.
    pub(super) fn count_reported(&self, bytes: u64, took: Duration) {
        let mut state = self.advance();
        state.totals.operations += 1;
        state.totals.bytes += bytes;
        state.totals.latency += took;
        state.reported = (state.reported + took).min(REPORTED_MAX);
    }

    /// Total busy time, including operations still in flight.
    pub(crate) fn total(&self) -> Duration {
        self.totals().busy
    }

    pub(crate) fn totals(&self) -> Totals {
        self.advance().totals
    }

    fn advance(&self) -> MutexGuard<'_, BusyCounters> {
        let mut state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        let now = self.time.now();
        let passed = now.saturating_sub(state.updated);
        let in_flight = state.in_flight;
        state.updated = now;
        let reported = state.reported.min(passed);
        state.reported -= reported;
        state.totals.busy += if in_flight > 0 { passed } else { reported };
        state.totals.latency += passed * in_flight;
        state
    }
}

impl Drop for Operation<'_> {
    fn drop(&mut self) {
        self.0.leave();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::disk::SimClock;

    #[test]
    fn busy_time_counts_overlapping_operations_once() {
        let time = SimClock::new(1);
        let busy = BusyTime::new(time.clone());
        let ms = Duration::from_millis;
        time.sleep(ms(7));
        assert_eq!(busy.total(), Duration::ZERO);
        let first = busy.begin();
        let second = busy.begin();
        time.sleep(ms(2));
        drop(first);
        time.sleep(ms(3));
        assert_eq!(busy.total(), ms(5), "the second is under way");
        drop(second);
        time.sleep(ms(9));
        assert_eq!(busy.total(), ms(5), "idle time does not count");
        assert_eq!(busy.totals().latency, ms(2 + 5));
    }
}
