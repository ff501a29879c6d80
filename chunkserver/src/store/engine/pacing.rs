//! Slows journal appends gradually while a destage round falls behind, so that writers do not run into the overlay's
//! or the journal's limit and stall until the round ends.
//!
//! A round is assumed to last as long again as it has lasted so far, and the remaining room is spread over that time.
//! A steady writer therefore notices nothing until it has used half of the room. Delaying the journal, rather than
//! admission, also slows the primaries on other servers, which wait for this one's acknowledgements.
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

use std::time::Duration;

/// Longest delay of a record. It stays far below the replication timeouts.
const DELAY_MAX: Duration = Duration::from_millis(100);
/// Shorter delays are carried over to later records, because a sleep would overshoot them.
const DELAY_MIN: Duration = Duration::from_millis(1);

/// The append schedule of one destage round.
#[derive(Debug)]
pub(super) struct Pacer {
    started: Duration,
    /// Earliest time for the next append.
    due: Duration,
}

impl Pacer {
    pub(super) fn new(now: Duration) -> Self {
        Self { started: now, due: now }
    }

    /// Schedules an append of `bytes` with `room` bytes left. Returns its start time if it must wait.
    pub(super) fn schedule(&mut self, now: Duration, bytes: u64, room: u64) -> Option<Duration> {
        let start = self.due.clamp(now, now + DELAY_MAX);
        let share = bytes as f64 / room.max(bytes).max(1) as f64;
        self.due = start + now.saturating_sub(self.started).mul_f64(share);
        (start >= now + DELAY_MIN).then_some(start)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ROOM: u64 = 128 << 20;
    const WRITE: u64 = 128 << 10;
    const SERVICE: Duration = Duration::from_micros(250);

    /// Simulates one writer during a destage round. Returns each write's latency and the free bytes at the end.
    fn run(round: Duration) -> (Vec<Duration>, u64) {
        let (mut now, mut room, mut latencies) = (Duration::ZERO, ROOM, Vec::new());
        let mut pacer = Pacer::new(now);
        while now < round && room >= WRITE {
            let done = pacer.schedule(now, WRITE, room).unwrap_or(now) + SERVICE;
            latencies.push(done.saturating_sub(now));
            (now, room) = (done, room - WRITE);
        }
        (latencies, room)
    }

    #[test]
    fn a_round_that_ends_within_half_of_the_room_delays_nothing() {
        let (latencies, room) = run(SERVICE * 512);
        assert!(room == ROOM / 2 && latencies.iter().all(|&latency| latency == SERVICE));
    }

    #[test]
    fn a_slow_round_slows_the_writer_gradually_and_leaves_room() {
        // Without pacing, the room would last for 256 ms.
        let (latencies, room) = run(Duration::from_millis(1_500));
        assert!(room >= WRITE, "the writer stalled");
        let step = latencies.windows(2).map(|pair| pair[1].saturating_sub(pair[0])).max();
        // The largest step is a delay that was carried over, on top of the write's own.
        assert!(step < Some(3 * DELAY_MIN), "{step:?}");
    }

    #[test]
    fn no_record_waits_longer_than_the_limit() {
        let (latencies, _) = run(Duration::from_mins(1));
        assert_eq!(latencies.into_iter().max(), Some(DELAY_MAX + SERVICE));
    }
}
