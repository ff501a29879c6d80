//! Continuously reads all stored chunks at a low rate, to find corruption while other replicas can still
//! repair it.
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

use std::{collections::VecDeque, sync::atomic::Ordering::Relaxed, time::Duration};

use tidewater_proto::{geometry::CHUNK_BYTES, ids::ReplicaId};

use super::Context;
use crate::{
    budget::{ScrubPass, Work},
    replica::Time,
    shard::{Purpose, ReadJob, ShardCounters},
    store::{catalog::rows::ScrubRow, chunk_extent},
};

/// Default scrub rate per shard while clients are idle.
pub const SCRUB_BYTES_PER_SECOND: u64 = 8 << 20;
/// Divisor of the rate while blocks are scattered. They cost one read each, and will soon be compacted.
const SCATTERED_SHARE: u64 = 4;
/// The scrub recounts its chunks and saves its position this many times per scrub interval, and at least once per
/// `CHECKPOINT_PERIOD_MAX`.
const CHECKPOINTS: u32 = 32;
const CHECKPOINT_PERIOD_MAX: Duration = Duration::from_secs(30);

/// Delay before retrying a chunk that could not be repaired.
const RETRY_DELAY: Duration = Duration::from_mins(5);
/// Maximum chunks queued for retry. Others wait for the next pass.
const FAILED_MAX: usize = 64;

type Chunk = (ReplicaId, u32);

/// Position and schedule of the scrub, which reads one chunk at a time.
#[derive(Debug, Default)]
pub(in crate::shard) struct Scrub {
    /// The schedule of the current pass. A rate cap of 0 disables scrubbing.
    pass: ScrubPass,
    /// The time up to which `pass.age` is counted.
    aged_at: Option<Time>,
    /// The last chunk read in order.
    last: Option<Chunk>,
    /// Whether this pass began at the first chunk, and so counts as a full pass.
    is_full_pass: bool,
    /// The age of the pass at its last checkpoint, or `None` before its chunks have been counted.
    checkpoint: Option<Duration>,
    /// Whether the catalog has a saved scrub position.
    is_saved: bool,
    reading: Option<Chunk>,
    /// Chunks whose repair failed. They are retried because an intact replica may have been offline.
    failed: VecDeque<Chunk>,
    again_at: Time,
}

impl Scrub {
    pub(in crate::shard) fn new(rate: u64) -> Self {
        Self {
            pass: ScrubPass::new(rate, Duration::ZERO, 0),
            is_full_pass: true,
            ..Self::default()
        }
    }

    /// Continues the saved pass, or starts after replica `fallback` if there is none. The caller varies `fallback`, so
    /// that all replicas are covered even if the server keeps restarting before it can save a position.
    pub(in crate::shard) fn resume(
        &mut self,
        saved: Option<ScrubRow>,
        fallback: Option<ReplicaId>,
    ) {
        if let Some(row) = saved {
            self.last = Some(row.last);
            self.is_full_pass = row.is_full_pass;
            self.is_saved = true;
            self.pass.age = Duration::from_millis(row.age_ms);
            // The clock starts at boot, so the age includes the downtime of a process restart, but is too low after a reboot.
            self.aged_at = Some(Time(row.saved_at_us));
        } else if let Some(replica) = fallback {
            self.last = Some((replica, u32::MAX));
            self.is_full_pass = false;
        }
    }

    /// The first chunk of the retry queue, once the retry delay has passed.
    fn next_failed(&self, now: Time) -> Option<Chunk> {
        self.failed.front().copied().filter(|_| now >= self.again_at)
    }

    /// Queues the current chunk for retry.
    pub(in crate::shard) fn fail(&mut self, now: Time) {
        let new = self.reading.filter(|chunk| !self.failed.contains(chunk));
        if self.failed.len() < FAILED_MAX {
            self.failed.extend(new);
        }
        self.again_at = now.after(RETRY_DELAY);
    }

    /// Starts the next read if one is due. Its end must be passed to [`Self::finish`].
    pub(in crate::shard) fn tick(&mut self, cx: &mut Context<'_>) {
        if self.pass.cap == 0 {
            return;
        }
        let now = cx.local.now();
        self.track(cx, now);
        if self.reading.is_some() {
            return;
        }
        self.failed.retain(|(replica, _)| cx.replicas.has(*replica));
        let retry = self.next_failed(now);
        let Some((replica, chunk)) = retry.or_else(|| cx.contents.chunk_after(self.last)) else {
            return self.end_pass(cx);
        };
        if !self.admit(cx, now, (replica, chunk)) {
            return;
        }
        self.reading = Some((replica, chunk));
        if retry.is_some() {
            self.failed.pop_front();
        } else {
            self.last = self.reading;
            self.pass.remaining_bytes = self.pass.remaining_bytes.saturating_sub(CHUNK_BYTES);
        }
        let extent = chunk_extent(chunk, cx.local.segment_bytes).expect("a chunk of the segment");
        cx.events.read(ReadJob::new(replica, extent, Purpose::Scrub));
    }

    fn admit(&self, cx: &mut Context<'_>, now: Time, (replica, chunk): Chunk) -> bool {
        let share = cx.pace.trough_share(now);
        let Some(minimum) = self.pass.minimum(cx.pace.is_deferring(), share) else { return false };
        let cap = if cx.pace.is_deferring() {
            minimum
        } else if cx.destaging.is_scattered() && !cx.pace.has_clients(now) {
            minimum.max(self.pass.cap / SCATTERED_SHARE)
        } else {
            self.pass.cap
        };
        cx.pace.allowance.set_cap(Work::Scrub, cap);
        cx.pace.allowance.set_minimum(Work::Scrub, minimum);
        cx.pace.admit(cx.contents.device_for(replica, chunk), now, Work::Scrub)
    }

    /// Updates the age and the remaining bytes of the pass, and saves its position.
    fn track(&mut self, cx: &mut Context<'_>, now: Time) {
        let pass = &mut self.pass;
        pass.interval = cx.contents.store.config.scrub_interval;
        pass.age += self.aged_at.replace(now).map_or(Duration::ZERO, |at| now.since(at));
        let period = (pass.interval / CHECKPOINTS).min(CHECKPOINT_PERIOD_MAX);
        if self.checkpoint.is_none_or(|age| pass.age >= age + period) {
            self.checkpoint = Some(pass.age);
            pass.remaining_bytes = cx.contents.chunks_after(self.last) * CHUNK_BYTES;
            if let Some(last) = self.last {
                let is_full_pass = self.is_full_pass;
                let age_ms = pass.age.as_millis() as u64;
                let row = ScrubRow { last, is_full_pass, age_ms, saved_at_us: now.0 };
                cx.destaging.save_scrub(cx.local.index, Some(row));
                self.is_saved = true;
            }
        }
        cx.local.counters.background.set_scrub_pass(*pass);
    }

    fn end_pass(&mut self, cx: &mut Context<'_>) {
        if self.last.take().is_some() {
            cx.local.counters.scrub_rounds.fetch_add(self.is_full_pass.into(), Relaxed);
            self.checkpoint = None;
        }
        self.is_full_pass = true;
        self.pass.age = Duration::ZERO;
        if std::mem::take(&mut self.is_saved) {
            cx.destaging.save_scrub(cx.local.index, None);
        }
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
    fn an_unrepaired_chunk_is_tried_again_before_the_next_round() {
        let mut scrub = Scrub::new(CHUNK_BYTES);
        let chunk = (ReplicaId(1), 7);
        scrub.reading = Some(chunk);
        for _ in 0..2 {
            scrub.fail(Time(5));
            assert_eq!(scrub.next_failed(Time(6)), None);
        }
        assert_eq!(scrub.next_failed(Time(5).after(RETRY_DELAY)), Some(chunk));
        assert_eq!(scrub.failed.len(), 1);
    }
}
