#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! Decides how far to believe a wall clock: by its own progress, and by comparison with the other hosts' clocks.

use std::collections::BTreeSet;

use tidewater_proto::clock::EARLIEST_SECONDS;

use crate::fleet::Millis;

/// A smaller step or difference is ignored. It is far above the age of a report.
pub(crate) const TOLERANCE_MS: u64 = 5 * 60 * 1_000;

/// Follows this node's wall clock, so that a step of that clock causes nothing irreversible (INV-CLOCK).
///
/// A deadline that passes while the clock runs steadily has passed. One that a step or a restart has skipped counts
/// only after the clock has run steadily for the caller's `delay`, which gives an operator or NTP time to correct it.
#[derive(Clone, Copy, Debug)]
pub struct SteadyClock {
    /// The latest readings of the monotonic and the wall clock.
    now: Millis,
    wall_ms: u64,
    /// The monotonic time of the last step, or of the first reading.
    steady_since: Millis,
    /// The first reading of the wall clock, until that clock steps.
    started_ms: Option<u64>,
}

impl SteadyClock {
    /// Starts with a first reading of both clocks.
    pub fn new(now: Millis, wall_ms: u64) -> Self {
        Self { now, wall_ms, steady_since: now, started_ms: Some(wall_ms) }
    }

    /// Takes the next reading. Followers must do so too, because they may become the leader.
    pub fn observe(&mut self, now: Millis, wall_ms: u64) {
        let expected_ms = self.wall_ms.saturating_add(now.saturating_sub(self.now));
        if wall_ms.abs_diff(expected_ms) > TOLERANCE_MS {
            self.steady_since = now;
            self.started_ms = None;
        }
        self.now = now;
        self.wall_ms = wall_ms;
    }

    /// Whether it is safe to act on the passing of `deadline_ms`.
    pub fn has_passed(&self, deadline_ms: u64, delay: Millis) -> bool {
        let was_watched =
            self.started_ms.is_some_and(|ms| ms <= deadline_ms.saturating_add(TOLERANCE_MS));
        deadline_ms <= self.wall_ms && (was_watched || self.is_steady_for(delay))
    }

    /// Whether `deadline_ms` is more than `lifetime_max_ms` away, so that a clock that was ahead must have set it.
    pub fn is_misdated(&self, deadline_ms: u64, lifetime_max_ms: u64, delay: Millis) -> bool {
        deadline_ms.saturating_sub(self.wall_ms) > lifetime_max_ms + TOLERANCE_MS
            && self.is_steady_for(delay)
    }

    fn is_steady_for(&self, delay: Millis) -> bool {
        self.now.saturating_sub(self.steady_since) >= delay
    }
}

/// The wall clock of one process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Reading<'a> {
    /// The process's host.
    pub host: &'a str,
    /// Unix time.
    pub wall_ms: u64,
}

impl Reading<'_> {
    /// Whether the reading is not certainly wrong.
    pub fn is_plausible(self) -> bool {
        self.wall_ms / 1_000 >= EARLIEST_SECONDS.unsigned_abs()
    }

    /// Whether the two clocks show about the same time.
    pub fn agrees_with(self, other: Self) -> bool {
        self.wall_ms.abs_diff(other.wall_ms) <= TOLERANCE_MS
    }
}

/// The plausible reading with which most hosts agree, and then most processes. Of equals, the last is chosen.
pub fn reference<'a>(readings: &[Reading<'a>]) -> Option<Reading<'a>> {
    let support = |candidate: &Reading<'_>| {
        let agreeing = || {
            readings
                .iter()
                .filter(|other| other.wall_ms.abs_diff(candidate.wall_ms) <= TOLERANCE_MS)
        };
        (agreeing().map(|other| other.host).collect::<BTreeSet<_>>().len(), agreeing().count())
    };
    let plausible = || readings.iter().copied().filter(|reading| reading.is_plausible());
    // Normally all clocks agree, which needs no comparison of every pair.
    let last = plausible().next_back()?;
    if plausible().all(|other| other.agrees_with(last)) {
        return Some(last);
    }
    plausible().max_by_key(support)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const MINUTE: u64 = 60_000;
    const HOUR: u64 = 60 * MINUTE;
    const TODAY: u64 = 21_000 * 24 * HOUR;

    #[test]
    fn deadline_counts_at_once_only_if_the_node_saw_it_pass() {
        let mut clock = SteadyClock::new(0, TODAY);
        assert!(!clock.has_passed(TODAY + MINUTE, HOUR) && !clock.has_passed(TODAY - HOUR, HOUR));
        clock.observe(MINUTE, TODAY + MINUTE);
        assert!(clock.has_passed(TODAY + MINUTE, HOUR) && !clock.has_passed(TODAY - HOUR, HOUR));
        assert!(!clock.is_misdated(TODAY + 9 * HOUR, HOUR, HOUR));
        clock.observe(HOUR, TODAY + HOUR);
        assert!(
            clock.has_passed(TODAY - HOUR, HOUR) && clock.is_misdated(TODAY + 9 * HOUR, HOUR, HOUR)
        );
        assert!(!clock.is_misdated(TODAY + 2 * HOUR, HOUR, HOUR));
    }

    proptest! {
        /// Each episode is a clock error in hours, and its duration in minutes.
        #[test]
        fn passing_clock_errors_neither_hasten_nor_block_a_deadline(
            episodes in prop::collection::vec((-9_000..9_000_i64, 1..60_u64), 1..10),
            lifetime in 1..600_u64,
        ) {
            let deadline_ms = TODAY + lifetime * MINUTE;
            let mut clock = SteadyClock::new(0, TODAY);
            let mut now = 0;
            let with_corrections = episodes.into_iter().flat_map(|episode| [episode, (0, 1)]);
            for (hours, minutes) in with_corrections.chain([(0, 661)]) {
                for _ in 0..minutes {
                    now += MINUTE;
                    clock.observe(now, (TODAY + now).saturating_add_signed(hours * HOUR.cast_signed()));
                    prop_assert!(!clock.has_passed(deadline_ms, HOUR) || TODAY + now >= deadline_ms, "INV-CLOCK: a deadline passed early");
                    prop_assert!(!clock.is_misdated(deadline_ms, 10 * HOUR, HOUR));
                }
            }
            prop_assert!(clock.has_passed(deadline_ms, HOUR));
        }
    }
}
