//! Detects stalled operations without keeping a start time for each.

use std::{
    sync::{
        Mutex, PoisonError,
        atomic::{AtomicU32, AtomicUsize, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

/// Counts operations in two alternating groups. New operations join the current group, and the groups swap once
/// the other is empty, so every operation left in the other group predates the last swap.
#[derive(Default)]
pub(crate) struct InFlight {
    groups: [AtomicU32; 2],
    current: AtomicUsize,
    swapped: Mutex<Option<Instant>>,
}

/// Counts one operation until it is dropped.
pub(crate) struct Entered<'a>(&'a AtomicU32);

impl InFlight {
    pub(crate) fn enter(&self) -> Entered<'_> {
        let group = &self.groups[self.current.load(Relaxed)];
        group.fetch_add(1, Relaxed);
        Entered(group)
    }

    /// Returns a lower bound on the age of the oldest operation. It is close if the caller polls often.
    pub(crate) fn oldest_age(&self, now: Instant) -> Duration {
        let mut swapped = self.swapped.lock().unwrap_or_else(PoisonError::into_inner);
        let other = 1 - self.current.load(Relaxed);
        if self.groups[other].load(Relaxed) == 0 {
            self.current.store(other, Relaxed);
            *swapped = Some(now);
        }
        swapped.map_or(Duration::ZERO, |at| now.saturating_duration_since(at))
    }
}

impl Drop for Entered<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stalled_operation_ages_while_others_complete() {
        let in_flight = InFlight::default();
        let start = Instant::now();
        let age = |seconds| in_flight.oldest_age(start + Duration::from_secs(seconds)).as_secs();
        let stalled = in_flight.enter();
        for seconds in 0..5 {
            let _brief = in_flight.enter();
            assert_eq!(age(seconds), seconds);
        }
        drop(stalled);
        for seconds in 5..10 {
            let _brief = in_flight.enter();
            assert_eq!(age(seconds), 0);
        }
    }
}
