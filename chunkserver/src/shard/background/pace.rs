//! Rate limiter for learner catch-up: a token bucket that slows down under client load and recovers when
//! clients are idle.
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

use std::{collections::VecDeque, time::Duration};

use tidewater_proto::{geometry::CHUNK_BYTES, ids::ReplicaId, numeric::Pacer};

use crate::replica::Time;

/// Interval between rate adjustments.
const INTERVAL: Duration = Duration::from_millis(100);
/// Each adjustment adds at most `limit / RISES`, so that a brief client pause does not unleash a full-speed
/// rebuild.
const RISES: u64 = 10;
/// Fixed cost of a client request, added to its payload size.
const REQUEST_BYTES: u64 = 16 << 10;
/// Percentage of its uncontended throughput that a rebuild gets while any client is active. Rebuild writes
/// delay even a light client load.
const BESIDE_CLIENTS: u64 = 20;
/// Until measured, uncontended throughput is assumed to be the limit divided by this value.
const ALONE_AT_FIRST: u64 = 2;
/// Measurement window for uncontended throughput.
const ALONE: Duration = Duration::from_secs(1);
/// The throughput estimate falls by at most `1 / FADES` per window, because a low reading may only mean that
/// a rebuild is ending.
const FADES: u64 = 64;
/// Rebuild bytes given up per client byte. Client writes go to every member and are sensitive to latency.
const YIELD: u64 = 4;
/// With this many open client requests, the rate drops to the floor.
const OPEN_BUSY: usize = 64;
/// Background I/O keeps low priority for this long after client I/O.
const LATELY: Duration = Duration::from_secs(1);
/// Optional housekeeping waits this long after client I/O. A sequential reader or writer leaves each server alone
/// for seconds, and then needs its disk and its free slots again.
const IDLE_AFTER: Duration = Duration::from_secs(5);
/// If no request succeeds for this long, clients may be waiting for the rebuild itself, so it stops yielding.
const STARVED_AFTER: Duration = Duration::from_secs(1);
/// Maximum burst credit. Two ticks, because an idle shard grants turns only when it ticks.
const SAVED: Duration = Duration::from_millis(50);

/// Rebuild rate limits, in bytes per second.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RebuildRate {
    /// Maximum rate, used while clients are idle.
    pub limit: u64,
    /// Minimum rate under any client load.
    pub floor: u64,
}

impl Default for RebuildRate {
    fn default() -> Self {
        Self { limit: 400 << 20, floor: 20 << 20 }
    }
}

/// A learner that waits for its turn.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::shard) struct Wanted {
    pub(in crate::shard) replica: ReplicaId,
    pub(in crate::shard) learner: ReplicaId,
}

/// Client load since the last rate adjustment.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(in crate::shard) struct Clients {
    pub(in crate::shard) requests: u64,
    /// Bytes read or written.
    pub(in crate::shard) bytes: u64,
}

/// Grants turns to waiting learners in FIFO order. A turn permits sending about one chunk.
#[derive(Debug, Default)]
pub(in crate::shard) struct Pace {
    bounds: RebuildRate,
    rate: u64,
    set_at: Time,
    /// Measured uncontended throughput in bytes per second, if known.
    alone: Option<u64>,
    /// Start of the current uncontended measurement, and the bytes sent since.
    sent: Option<(Time, u64)>,
    clients: Clients,
    /// Time of the last client I/O, including writes replicated from other servers.
    served: Option<Time>,
    /// Last time that a client request succeeded or none was open.
    answered: Time,
    pacer: Pacer,
    queue: VecDeque<Wanted>,
}

impl Pace {
    pub(in crate::shard) fn new(bounds: RebuildRate) -> Self {
        let limit = bounds.limit.max(1);
        let bounds = RebuildRate { limit, floor: bounds.floor.clamp(1, limit) };
        Self { bounds, rate: limit, ..Self::default() }
    }

    /// Current rate in bytes per second.
    pub(in crate::shard) fn rate(&self) -> u64 {
        self.rate
    }

    /// Whether client load holds the rate below the limit.
    pub(in crate::shard) fn is_yielding(&self) -> bool {
        self.rate < self.bounds.limit
    }

    /// Records client I/O on this shard's disks.
    pub(in crate::shard) fn serve(&mut self, now: Time) {
        self.served = Some(now);
    }

    /// Whether the shard has recently done client I/O.
    pub(in crate::shard) fn has_clients(&self, now: Time) -> bool {
        self.served.is_some_and(|at| now.since(at) < LATELY)
    }

    /// Whether clients have been away long enough to compact mixed slots and punch holes.
    pub(in crate::shard) fn is_idle(&self, now: Time) -> bool {
        self.served.is_none_or(|at| now.since(at) >= IDLE_AFTER)
    }

    /// Records the arrival of a client request.
    pub(in crate::shard) fn client(&mut self, bytes: u64) {
        self.clients.requests += 1;
        self.clients.bytes += bytes;
    }

    /// Records the success of a client request.
    pub(in crate::shard) fn answer(&mut self, now: Time) {
        self.answered = now;
    }

    /// Adjusts the rate to recent client load. `open` is the number of unanswered requests.
    pub(in crate::shard) fn adjust(&mut self, now: Time, open: usize) {
        let passed = now.since(self.set_at).as_micros() as u64;
        if u128::from(passed) < INTERVAL.as_micros() {
            return;
        }
        self.set_at = now;
        let clients = std::mem::take(&mut self.clients);
        if open == 0 {
            self.answered = now;
        }
        let starved = now.since(self.answered) >= STARVED_AFTER;
        let (Clients { requests, bytes }, open) =
            if starved { Default::default() } else { (clients, open) };
        let done = (bytes + requests * REQUEST_BYTES).saturating_mul(1_000_000) / passed;
        let RebuildRate { limit, floor } = self.bounds;
        let has_clients = requests > 0 || open > 0;
        self.measure(now, has_clients);
        let alone = self.alone.unwrap_or(limit / ALONE_AT_FIRST);
        let most = if has_clients { alone * BESIDE_CLIENTS / 100 } else { limit };
        let left = if open >= OPEN_BUSY { 0 } else { limit.saturating_sub(done * YIELD).min(most) };
        let risen = self.rate + (limit / RISES).max(1);
        self.rate = left.clamp(floor, limit).min(risen);
    }

    /// Updates the estimate of uncontended throughput.
    fn measure(&mut self, now: Time, has_clients: bool) {
        if has_clients || self.is_yielding() {
            self.sent = None;
            return;
        }
        let (since, sent) = *self.sent.get_or_insert((now, 0));
        let passed = now.since(since);
        if passed < ALONE {
            return;
        }
        let rate = sent.saturating_mul(1_000_000) / passed.as_micros() as u64;
        // A rate below the floor only shows that there was little to rebuild.
        if rate >= self.bounds.floor {
            self.alone = Some(self.alone.map_or(rate, |alone| rate.max(alone - alone / FADES)));
        }
        self.sent = Some((now, 0));
    }

    pub(in crate::shard) fn push(&mut self, wanted: Wanted) {
        self.queue.push_back(wanted);
    }

    /// Lowers the cost of the turn just taken to `bytes`. A returning server may have missed only a few
    /// entries in each of thousands of segments.
    pub(in crate::shard) fn charge_only(&mut self, bytes: u64) {
        let unused = CHUNK_BYTES.saturating_sub(bytes + REQUEST_BYTES);
        self.pacer.refund(Duration::from_micros(unused * 1_000_000 / self.rate));
        if let Some((_, sent)) = &mut self.sent {
            *sent = sent.saturating_sub(unused);
        }
    }

    /// Returns the next waiting learner if the rate allows another chunk.
    pub(in crate::shard) fn take(&mut self, now: Time) -> Option<Wanted> {
        if !self.is_due(now) {
            return None;
        }
        let wanted = self.queue.pop_front()?;
        self.admit(now).then_some(wanted)
    }

    /// Takes the turn for one chunk if the rate allows it.
    pub(in crate::shard) fn admit(&mut self, now: Time) -> bool {
        if !self.is_due(now) {
            return false;
        }
        if let Some((_, sent)) = &mut self.sent {
            *sent += CHUNK_BYTES;
        }
        let cost = Duration::from_micros(CHUNK_BYTES * 1_000_000 / self.rate);
        self.pacer.charge(now.since(Time(0)), cost, SAVED);
        true
    }

    fn is_due(&self, now: Time) -> bool {
        self.pacer.delay(now.since(Time(0))).is_zero()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;
    const BOUNDS: RebuildRate = RebuildRate { limit: 400 * MIB, floor: 20 * MIB };
    const WANTED: Wanted = Wanted { replica: ReplicaId(1), learner: ReplicaId(2) };

    fn ms(n: u64) -> Time {
        Time(n * 1_000)
    }

    /// Returns the rate in MiB/s after each of `tenths` intervals under the given client load.
    fn rates(pace: &mut Pace, tenths: usize, requests: u64, bytes: u64) -> Vec<u64> {
        let rate = |_| {
            for _ in 0..requests {
                pace.client(bytes);
            }
            pace.adjust(pace.set_at.after(INTERVAL), 0);
            pace.rate() / MIB
        };
        (0..tenths).map(rate).collect()
    }

    fn taken(pace: &mut Pace, from: u64, upto: u64, step: u64) -> u64 {
        let mut taken = 0;
        for at in (from..upto).step_by(step as usize) {
            while pace.take(ms(at)).is_some() {
                pace.push(WANTED);
                taken += 1;
            }
        }
        taken
    }

    #[test]
    fn turns_keep_the_rate_however_seldom_they_are_asked_for() {
        for step in [1, 5, 25] {
            let mut pace = Pace::new(RebuildRate { limit: 40 * MIB, floor: 1 });
            pace.push(WANTED);
            let taken = taken(&mut pace, 10_000, 20_000, step);
            assert!((400..=403).contains(&taken), "{taken} chunks in ten seconds, every {step} ms");
        }
    }

    #[test]
    fn clients_count_for_a_second_after_they_were_served() {
        let mut pace = Pace::new(BOUNDS);
        assert!(!pace.has_clients(ms(0)));
        pace.serve(ms(10));
        assert!(pace.has_clients(ms(1_009)) && !pace.has_clients(ms(1_010)));
        assert!(!pace.is_idle(ms(5_009)) && pace.is_idle(ms(5_010)));
    }

    #[test]
    fn idle_time_is_not_saved_up() {
        let mut pace = Pace::new(RebuildRate { limit: 10 * MIB, floor: 1 });
        pace.push(WANTED);
        assert_eq!(taken(&mut pace, 0, 1, 1), 1);
        assert_eq!(taken(&mut pace, 60_000, 60_001, 1), 1, "a minute later");
    }

    #[test]
    fn the_rate_falls_to_the_floor_at_once_and_rises_to_the_limit_in_a_second() {
        let mut pace = Pace::new(BOUNDS);
        assert_eq!(rates(&mut pace, 3, 0, 0), [400, 400, 400]);
        // 100 MiB/s of client traffic pushes the rebuild down to its floor.
        assert_eq!(rates(&mut pace, 2, 10, MIB), [20, 20]);
        assert_eq!(rates(&mut pace, 10, 0, 0), [60, 100, 140, 180, 220, 260, 300, 340, 380, 400]);
    }

    #[test]
    fn little_work_leaves_a_part_of_the_rate_and_small_requests_count_too() {
        let mut pace = Pace::new(BOUNDS);
        assert_eq!(rates(&mut pace, 1, 1, 512), [40]);
        assert_eq!(rates(&mut pace, 1, 9, MIB), [34]);
        let mut pace = Pace::new(BOUNDS);
        assert_eq!(rates(&mut pace, 1, 600, 4096), [20], "6,000 requests a second");
    }

    #[test]
    fn clients_leave_it_a_fifth_of_what_it_did_alone() {
        let beside_after = |chunks_a_second: u64| {
            let mut pace = Pace::new(BOUNDS);
            for at in 0..50 {
                pace.adjust(ms(100 * at), 0);
                let chunks = chunks_a_second / 10;
                for chunk in 0..chunks {
                    pace.push(WANTED);
                    pace.take(ms(100 * at + 100 * chunk / chunks)).expect("below the limit");
                }
            }
            rates(&mut pace, 1, 1, 512)[0]
        };
        assert_eq!(beside_after(240), 48);
        assert_eq!(beside_after(50), 20, "never less than the floor");
        assert_eq!(beside_after(10), 40, "nothing is known");
    }

    #[test]
    fn clients_that_wait_bring_the_rate_to_the_floor() {
        let mut pace = Pace::new(BOUNDS);
        pace.adjust(ms(500), OPEN_BUSY);
        assert_eq!(pace.rate(), BOUNDS.floor);
    }

    /// Models a replica set that cannot commit until the learner replaces a missing member.
    #[test]
    fn clients_that_are_answered_nothing_do_not_slow_down_what_they_wait_for() {
        let mut pace = Pace::new(BOUNDS);
        let mut rate = |at, answered: bool| {
            pace.client(4096);
            if answered {
                pace.answer(ms(at));
            }
            pace.adjust(ms(at), OPEN_BUSY);
            pace.rate() / MIB
        };
        assert_eq!([rate(100, true), rate(1_000, false)], [20, 20]);
        assert_eq!([rate(1_100, false), rate(1_200, false)], [60, 100]);
        assert_eq!(rate(1_300, true), 20);
    }

    #[test]
    fn a_floor_above_the_limit_is_the_limit() {
        let mut pace = Pace::new(RebuildRate { limit: 5 * MIB, floor: 50 * MIB });
        pace.adjust(ms(500), OPEN_BUSY);
        assert_eq!(pace.rate(), 5 * MIB);
    }
}
