//! Continuously reads all stored chunks at a low rate, to find corruption while other replicas can still
//! repair it.
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

use std::{collections::VecDeque, sync::atomic::Ordering::Relaxed};

use tidewater_proto::{geometry::CHUNK_BYTES, ids::ReplicaId};

use super::Context;
use crate::{
    replica::Time,
    shard::{Purpose, ReadJob, ShardCounters},
    store::{ShardStore, chunk_extent},
};

/// Default scrub rate per shard while clients are idle.
pub const SCRUB_BYTES_PER_SECOND: u64 = 8 << 20;
/// Divisor applied to the scrub rate while the shard is busy.
const BUSY_SHARE: u64 = 4;

/// Delay before retrying a chunk that could not be repaired, in microseconds.
const RETRY_DELAY_US: u64 = 5 * 60 * 1_000_000;
/// Maximum chunks queued for retry. Others wait for the next pass.
const FAILED_MAX: usize = 64;

type Chunk = (ReplicaId, u32);

/// Position and schedule of the scrub, which reads one chunk at a time.
#[derive(Debug, Default)]
pub(in crate::shard) struct Scrub {
    /// Bytes per second. 0 disables scrubbing.
    rate: u64,
    /// The last chunk read in order.
    last: Option<Chunk>,
    /// Whether this pass began at the first chunk, and so counts as a full pass.
    is_full_pass: bool,
    /// Earliest time of the next read.
    due: Time,
    reading: Option<Chunk>,
    /// Chunks whose repair failed. They are retried because an intact replica may have been offline.
    failed: VecDeque<Chunk>,
    again_at: Time,
}

impl Scrub {
    pub(in crate::shard) fn new(rate: u64) -> Self {
        Self { rate, is_full_pass: true, ..Self::default() }
    }

    /// Starts the first pass after `replica`. A varying start lets a frequently restarted server cover all
    /// replicas.
    pub(in crate::shard) fn start_after(&mut self, replica: ReplicaId) {
        (self.last, self.is_full_pass) = (Some((replica, u32::MAX)), false);
    }

    fn is_due(&self, now: Time) -> bool {
        self.rate > 0 && self.reading.is_none() && self.due <= now
    }

    /// Takes a chunk from the retry queue once the retry delay has passed.
    fn next_failed(&mut self, now: Time) -> Option<Chunk> {
        if now < self.again_at { None } else { self.failed.pop_front() }
    }

    /// Marks `chunk` as being read and schedules the next read. A late start does not shift the schedule.
    fn begin(&mut self, chunk: Chunk, now: Time, busy: bool) {
        let rate = if busy { (self.rate / BUSY_SHARE).max(1) } else { self.rate };
        let cost = CHUNK_BYTES * 1_000_000 / rate;
        self.reading = Some(chunk);
        self.due = Time(self.due.0.max(now.0.saturating_sub(cost)) + cost);
    }

    /// Queues the current chunk for retry.
    pub(in crate::shard) fn fail(&mut self, now: Time) {
        let new = self.reading.filter(|chunk| !self.failed.contains(chunk));
        if self.failed.len() < FAILED_MAX {
            self.failed.extend(new);
        }
        self.again_at = Time(now.0 + RETRY_DELAY_US);
    }

    /// Starts the next read if one is due. Its end must be passed to [`Self::finish`].
    pub(in crate::shard) fn tick(&mut self, cx: &mut Context<'_>) {
        let now = cx.local.now();
        if !self.is_due(now) {
            return;
        }
        let retry = self.next_failed(now).filter(|(replica, _)| cx.replicas.has(*replica));
        let next = retry.or_else(|| self.advance(cx.store, &cx.local.counters));
        let Some((replica, chunk)) = next else { return };
        // Scattered blocks cost one read each and will soon be compacted, so slow down for them too.
        self.begin((replica, chunk), now, cx.pace.is_yielding() || cx.store.is_scattered());
        let extent = chunk_extent(chunk, cx.local.segment_bytes).expect("a chunk of the segment");
        cx.events.read(ReadJob::new(replica, extent, Purpose::Scrub));
    }

    /// Moves to the next stored chunk. Returns `None` at the end of a pass.
    fn advance(&mut self, store: &ShardStore, counters: &ShardCounters) -> Option<Chunk> {
        let next = store.chunk_after(self.last);
        if next.is_none() {
            let ended = self.last.is_some() && self.is_full_pass;
            counters.scrub_rounds.fetch_add(ended.into(), Relaxed);
            self.is_full_pass = true;
        }
        self.last = next;
        next
    }

    /// Records that the current read, including any repair, has ended.
    pub(in crate::shard) fn finish(&mut self, counters: &ShardCounters) {
        self.reading = None;
        counters.scrubbed_bytes.fetch_add(CHUNK_BYTES, Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_chunk_is_due_when_the_one_before_is_read_and_paid_for() {
        let chunk = (ReplicaId(1), 0);
        let second = |rate: u64, busy| {
            let mut scrub = Scrub::new(rate);
            assert!(scrub.is_due(Time(5)));
            scrub.due = Time(5);
            scrub.begin(chunk, Time(5), busy);
            assert!(!scrub.is_due(Time(u64::MAX)), "one at a time");
            scrub.reading = None;
            assert!(!scrub.is_due(Time(scrub.due.0 - 1)));
            assert!(scrub.is_due(scrub.due));
            scrub.due.0 - 5
        };
        assert_eq!(second(CHUNK_BYTES, false), 1_000_000);
        assert_eq!(second(CHUNK_BYTES, true), 4_000_000, "clients go first");
        assert!(!Scrub::new(0).is_due(Time(9)), "none at rate 0");
    }

    #[test]
    fn a_chunk_that_comes_late_does_not_slow_down_the_others() {
        let mut scrub = Scrub::new(CHUNK_BYTES);
        for late in [0, 25_000, 50_000] {
            let now = scrub.due.0.max(10_000_000) + late;
            scrub.begin((ReplicaId(1), 0), Time(now), false);
            scrub.reading = None;
        }
        assert_eq!(scrub.due, Time(12_000_000));
    }

    #[test]
    fn an_unrepaired_chunk_is_tried_again_before_the_next_round() {
        let (mut scrub, chunk) = (Scrub::new(CHUNK_BYTES), (ReplicaId(1), 7));
        for _ in 0..2 {
            scrub.begin(chunk, Time(0), false);
            scrub.fail(Time(5));
            assert_eq!(scrub.next_failed(Time(6)), None);
        }
        assert_eq!(scrub.next_failed(Time(5 + RETRY_DELAY_US)), Some(chunk));
        assert_eq!(scrub.next_failed(Time(5 + RETRY_DELAY_US)), None);
    }
}
