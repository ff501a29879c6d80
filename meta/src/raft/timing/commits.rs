#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! Measures how long entries take to commit, and decides how much longer a wait for a commit may last.

use std::time::Duration;

/// The fixed timeouts already allow for quicker commits.
const SLOW: Duration = Duration::from_millis(400);
/// A request may need two commits in turn, and each may take twice as long as the measured one.
const COMMITS: u32 = 4;
const ALLOWANCE_MAX: Duration = Duration::from_secs(20);
/// How long a finished commit counts.
const LIFETIME: Duration = Duration::from_secs(10);

/// Times one entry at a time. Times are offsets on one monotonic clock.
#[derive(Debug, Default)]
pub(super) struct CommitTimer {
    /// The index of the timed entry, and when the entry was first seen in the log.
    pending: Option<(u64, Duration)>,
    /// How long the previous entry took, and when it was applied.
    latest: (Duration, Duration),
    /// Until when the group counts as having a leader with a quorum.
    led_until: Duration,
}

impl CommitTimer {
    /// Takes the last index of the log and of the state, and how much longer the latest contact with a quorum counts.
    pub(super) fn observe(&mut self, logged: u64, applied: u64, led_for: Duration, now: Duration) {
        // An entry that has waited for an election or a quorum says nothing about the speed of commits.
        let was_led = now < self.led_until;
        self.pending.take_if(|(index, _)| *index > logged || !was_led);
        if let Some((_, since)) = self.pending.take_if(|(index, _)| *index <= applied) {
            self.latest = (now.saturating_sub(since), now);
        }
        if logged > applied {
            self.pending.get_or_insert((logged, now));
        }
        self.led_until = now + led_for;
    }

    /// Zero while commits are quick. Also zero without a quorum, so that the loss of a leader is detected no later.
    pub(super) fn allowance(&self, now: Duration) -> Duration {
        let waited = self.pending.map_or(Duration::ZERO, |(_, since)| now.saturating_sub(since));
        let (took, at) = self.latest;
        let slowest = if now < at + LIFETIME { waited.max(took) } else { waited };
        if slowest < SLOW || now >= self.led_until {
            return Duration::ZERO;
        }
        ALLOWANCE_MAX.min(COMMITS * slowest)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LED_FOR: Duration = Duration::from_secs(1);

    /// Observes the same indices every 100 ms during `span`, and returns the allowance at its end in milliseconds.
    fn observe(
        timer: &mut CommitTimer,
        (logged, applied): (u64, u64),
        span: std::ops::RangeInclusive<u64>,
    ) -> u128 {
        let end = Duration::from_millis(*span.end());
        for now in span.step_by(100) {
            timer.observe(logged, applied, LED_FOR, Duration::from_millis(now));
        }
        timer.allowance(end).as_millis()
    }

    #[test]
    fn the_allowance_follows_the_speed_of_commits() {
        let mut timer = CommitTimer::default();
        assert_eq!(observe(&mut timer, (1, 0), 0..=300), 0);
        assert_eq!(observe(&mut timer, (2, 0), 400..=1_900), 7_600, "grows with the first commit");
        assert_eq!(observe(&mut timer, (2, 2), 2_000..=11_900), 8_000);
        assert_eq!(observe(&mut timer, (2, 2), 12_000..=12_000), 0);
        assert_eq!(observe(&mut timer, (3, 2), 12_100..=90_000), ALLOWANCE_MAX.as_millis());
        observe(&mut timer, (4, 3), 90_100..=90_100);
        assert_eq!(observe(&mut timer, (4, 4), 90_200..=90_200), 0, "one quick commit ends it");
    }

    #[test]
    fn a_lost_quorum_is_not_a_slow_commit() {
        let mut timer = CommitTimer::default();
        assert_eq!(observe(&mut timer, (1, 0), 0..=500), 2_000);
        assert_eq!(timer.allowance(Duration::from_millis(500) + LED_FOR), Duration::ZERO);
        assert_eq!(observe(&mut timer, (1, 1), 60_000..=60_000), 0);
    }
}
