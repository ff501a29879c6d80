//! Measures the time during which a device has at least one operation in flight.

use std::{
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use super::host_time::HostTime;

/// A device's busy-time counter, shared by all shards under a briefly held lock.
#[derive(Debug)]
pub(crate) struct BusyTime {
    state: Mutex<State>,
    time: Arc<dyn HostTime>,
}

#[derive(Debug, Default)]
struct State {
    in_flight: u32,
    since: Option<Duration>,
    total: Duration,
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
        let mut state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        state.in_flight += 1;
        if state.in_flight == 1 {
            state.since = Some(self.time.now());
        }
    }

    /// Ends an operation started with [`enter`](Self::enter).
    pub(crate) fn leave(&self) {
        let mut state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        state.in_flight -= 1;
        if state.in_flight == 0 {
            let since = state.since.take();
            state.total += self.passed(since);
        }
    }

    /// Total busy time, including operations still in flight.
    pub(crate) fn total(&self) -> Duration {
        let state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        state.total + self.passed(state.since)
    }

    fn passed(&self, since: Option<Duration>) -> Duration {
        since.map_or(Duration::ZERO, |since| self.time.now().saturating_sub(since))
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
    fn time_counts_once_however_many_operations_are_under_way() {
        let time = SimClock::new(1);
        let busy = BusyTime::new(time.clone());
        let ms = Duration::from_millis;
        time.sleep(ms(7));
        assert_eq!(busy.total(), Duration::ZERO);
        let (first, second) = (busy.begin(), busy.begin());
        time.sleep(ms(2));
        drop(first);
        time.sleep(ms(3));
        assert_eq!(busy.total(), ms(5), "the second is under way");
        drop(second);
        time.sleep(ms(9));
        assert_eq!(busy.total(), ms(5), "idle time does not count");
    }
}
