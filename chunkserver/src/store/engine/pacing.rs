//! Slows journal appends gradually while a destage round falls behind, so that writers do not run into the overlay's
//! or the journal's limit and stall until the round ends.
//!
//! The remaining room is spread over the time that the round is expected to need. The previous round provides that
//! estimate if it fell behind too. Otherwise a round is assumed to last as long again as it has lasted so far, and a
//! steady writer notices nothing until it has used half of the room. Delaying the journal, rather than admission, also
//! slows the primaries on other servers, which wait for this one's acknowledgements. The journal's delay is limited, so
//! the writes of the shard's own clients also wait for admission if the schedule needs more.
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

use std::time::Duration;

/// Longest delay of a batch. A record may also queue behind one delayed batch, and must stay below the replication timeouts.
const DELAY_MAX: Duration = Duration::from_millis(250);
/// Shorter delays are carried over to later records, because a sleep would overshoot them.
const DELAY_MIN: Duration = Duration::from_millis(1);
/// A round is expected to last at most this many times as long as the previous one. The duration of a small round says
/// little about the device's rate.
const GROWTH_MAX: f64 = 2.0;

/// A finished destage round that fell behind the writers.
#[derive(Clone, Copy, Debug)]
pub(super) struct Backlog {
    bytes: u64,
    took: Duration,
    ended: Duration,
}

impl Backlog {
    /// Whether the round ended no longer ago than it lasted, so that the write overload probably persists.
    pub(super) fn is_recent(&self, now: Duration) -> bool {
        now <= self.ended + self.took
    }

    /// Estimates the time to destage `bytes`, from the rate that this round achieved.
    pub(super) fn time_for(&self, bytes: u64) -> Duration {
        self.took.mul_f64((bytes as f64 / self.bytes.max(1) as f64).min(GROWTH_MAX))
    }
}

/// The append schedule of one destage round.
#[derive(Debug)]
pub(super) struct Pacer {
    started: Duration,
    /// The destage round's expected duration, or zero if it is unknown.
    expected: Duration,
    /// Earliest time for the next append.
    due: Duration,
}

impl Pacer {
    pub(super) fn new(now: Duration, expected: Duration) -> Self {
        Self { started: now, expected, due: now }
    }

    /// Time since the round started.
    pub(super) fn age(&self, now: Duration) -> Duration {
        now.saturating_sub(self.started)
    }

    /// Schedules an append of `bytes` with `room` bytes left. Returns its start time if it must wait.
    pub(super) fn schedule(&mut self, now: Duration, bytes: u64, room: u64) -> Option<Duration> {
        let start = self.due.clamp(now, now + DELAY_MAX);
        let share = bytes as f64 / room.max(bytes).max(1) as f64;
        self.due = self.due.max(now) + self.remaining(now).mul_f64(share);
        (start >= now + DELAY_MIN).then_some(start)
    }

    /// Whether the writers are further ahead of the schedule than the journal may delay them.
    pub(super) fn is_overdrawn(&self, now: Duration) -> bool {
        self.due > now + DELAY_MAX
    }

    /// The time to spread the room over. It never reaches zero, so some room is left if the round overruns.
    fn remaining(&self, now: Duration) -> Duration {
        let age = self.age(now);
        let planned = (self.expected + self.expected / 4).saturating_sub(age);
        planned.max(age.saturating_sub(self.expected / 2))
    }

    /// Records the size and duration of a destage round that fell behind the writers.
    pub(super) fn finish(self, now: Duration, bytes: u64) -> Backlog {
        Backlog { bytes, took: self.age(now), ended: now }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ROOM: u64 = 128 << 20;
    const WRITE: u64 = 128 << 10;
    const SERVICE: Duration = Duration::from_micros(250);

    /// Simulates one writer during a destage round. Returns each write's latency and the free bytes at the end.
    fn run(round: Duration, expected: Duration) -> (Vec<Duration>, u64) {
        let mut now = Duration::ZERO;
        let mut room = ROOM;
        let mut latencies = Vec::new();
        let mut pacer = Pacer::new(now, expected);
        while now < round && room >= WRITE {
            let done = pacer.schedule(now, WRITE, room).unwrap_or(now) + SERVICE;
            latencies.push(done.saturating_sub(now));
            now = done;
            room -= WRITE;
        }
        (latencies, room)
    }

    #[test]
    fn a_destage_round_that_uses_under_half_of_the_headroom_delays_no_write() {
        let (latencies, room) = run(SERVICE * 512, Duration::ZERO);
        assert!(room == ROOM / 2 && latencies.iter().all(|&latency| latency == SERVICE));
    }

    #[test]
    fn a_slow_round_slows_the_writer_gradually_and_leaves_room() {
        // Without pacing, the room would last for 256 ms.
        let (latencies, room) = run(Duration::from_millis(1_500), Duration::ZERO);
        assert!(room >= WRITE, "the writer stalled");
        let step = latencies.windows(2).map(|pair| pair[1].saturating_sub(pair[0])).max();
        // The largest step is a delay that was carried over, on top of the write's own.
        assert!(step < Some(3 * DELAY_MIN), "{step:?}");
    }

    #[test]
    fn a_round_of_roughly_the_expected_length_keeps_the_writer_near_the_rate_of_the_device() {
        let expected = Duration::from_secs(16);
        let device_time = expected / (ROOM / WRITE) as u32;
        for percent in [70, 100, 120] {
            let (latencies, room) = run(expected * percent / 100, expected);
            let slowest = latencies.into_iter().max().expect("some writes");
            assert!(
                room >= ROOM / 8 && slowest < 5 * device_time,
                "{percent} %: {room}, {slowest:?}"
            );
        }
    }

    #[test]
    fn a_deep_queue_waits_for_admission_instead_of_using_up_the_room() {
        const BATCH: u64 = 8 << 20;
        let round = Duration::from_secs(16);
        let mut now = Duration::ZERO;
        let mut room = ROOM;
        let mut pacer = Pacer::new(now, round);
        while now < round {
            if pacer.is_overdrawn(now) {
                now += Duration::from_millis(25);
                continue;
            }
            assert!(room >= 2 * BATCH, "the writer stalled at {now:?}");
            now = pacer.schedule(now, BATCH, room).unwrap_or(now) + SERVICE;
            room -= BATCH;
        }
        assert!(room <= ROOM / 2, "the writer was held back too much");
    }

    #[test]
    fn the_previous_round_predicts_the_next_within_limits() {
        let seconds = Duration::from_secs;
        let backlog = Pacer::new(seconds(10), Duration::ZERO).finish(seconds(14), 100);
        assert_eq!([50, 150, 10_000].map(|bytes| backlog.time_for(bytes)), [2, 6, 8].map(seconds));
        assert!(backlog.is_recent(seconds(18)) && !backlog.is_recent(seconds(19)));
    }

    #[test]
    fn no_record_waits_longer_than_the_limit() {
        let (latencies, _) = run(Duration::from_mins(2), Duration::ZERO);
        assert_eq!(latencies.into_iter().max(), Some(DELAY_MAX + SERVICE));
    }
}
