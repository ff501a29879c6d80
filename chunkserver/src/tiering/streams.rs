//! Detects sequential access, and chooses the chunks to promote ahead of a reader.

use std::{ops::Range, time::Duration};

use tidewater_proto::geometry::SNAPSHOT_AREA;

use super::{Access, CHUNK_BYTES, table::SegmentKey};

/// Streams followed per shard.
const STREAMS: usize = 32;
/// A request continues a stream if it starts this close to the stream's end. Parallel requests arrive out of order.
const SLACK_BYTES: u64 = 256 << 10;
/// Length from which a run counts as a stream.
const RUN_BYTES_MIN: u64 = 256 << 10;
/// A move costs the slow device one operation, so it pays only if it saves several.
const REQUEST_BYTES_MAX: u64 = CHUNK_BYTES / 4;
/// Read-ahead is at most this many times the length of the run so far.
const RAMP: u64 = 4;
/// A stream reads ahead by at most this share of the fastest tier, and this many chunks.
const AHEAD_SHARE: u64 = 8;
const AHEAD_MAX: u64 = 128;

#[derive(Clone, Copy, Debug, Default)]
struct Stream {
    segment: SegmentKey,
    is_read: bool,
    start: u64,
    end: u64,
    began: Duration,
    used: Duration,
    /// The first chunk that has not been requested.
    ahead: u64,
}

/// What an access revealed.
#[derive(Debug, Default)]
pub struct Seen {
    pub(super) is_sequential: bool,
    /// Chunks to promote now.
    pub ahead: Range<u64>,
    /// The chunk that the stream has just left.
    pub(super) passed: Option<u64>,
}

/// The sequential readers and writers of one shard.
#[derive(Debug, Default)]
pub struct Streams {
    all: [Stream; STREAMS],
    hand: usize,
}

impl Streams {
    /// Reads ahead far enough to cover a move that takes `delay`, for a fastest tier of `capacity` chunks.
    pub fn observe(
        &mut self,
        now: Duration,
        access: &Access,
        delay: Duration,
        capacity: u64,
    ) -> Seen {
        let depth_max = (capacity / AHEAD_SHARE).clamp(1, AHEAD_MAX);
        let segment = access.segment;
        let start = access.offset;
        let end = access.offset + access.bytes;
        let is_read = access.is_read;
        let fresh = Stream { segment, is_read, start, end, began: now, used: now, ahead: 0 };
        let continues = |stream: &&mut Stream| {
            stream.end.abs_diff(start) <= SLACK_BYTES
                && stream.end > 0
                && (stream.segment, stream.is_read) == (segment, is_read)
        };
        let Some(stream) = self.all.iter_mut().find(continues) else {
            self.hand = (self.hand + 1) % STREAMS;
            // Random requests must not displace a live stream.
            let old = &mut self.all[self.hand];
            if old.end - old.start < RUN_BYTES_MIN || now > old.used + Duration::from_secs(10) {
                *old = fresh;
            }
            return Seen::default();
        };
        let before = stream.end;
        let is_adjacent = stream.end == start;
        if !is_adjacent && before - stream.start < RUN_BYTES_MIN {
            // Nearby random requests are not a run.
            *stream = fresh;
            return Seen::default();
        }
        stream.end = before.max(end);
        stream.used = now;
        let run = stream.end - stream.start;
        let mut seen = Seen { is_sequential: end > before, ..Seen::default() };
        if run < RUN_BYTES_MIN {
            return seen;
        }
        let left = (before - 1) / CHUNK_BYTES;
        let current = (stream.end - 1) / CHUNK_BYTES;
        seen.passed = (current > left).then_some(left);
        if access.is_read && access.bytes <= REQUEST_BYTES_MAX {
            let elapsed = now.saturating_sub(stream.began).as_secs_f64().max(1e-3);
            let in_flight = (run as f64 / elapsed * 2.0 * delay.as_secs_f64()) as u64;
            let bytes = in_flight.saturating_add(CHUNK_BYTES / 2).min(run * RAMP);
            let until = ((stream.end + bytes) / CHUNK_BYTES).min(current + depth_max) + 1;
            // A reader continues in the next segment, not in this one's snapshot area.
            let until = until.min(u64::from(SNAPSHOT_AREA.start));
            seen.ahead = stream.ahead.max(current)..until;
            stream.ahead = stream.ahead.max(until);
        }
        seen
    }
}
