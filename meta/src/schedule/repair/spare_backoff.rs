#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! Backoff for spare servers on which an earlier attempt to build a segment's replica failed.

use std::collections::BTreeMap;

use tidewater_proto::{
    ids::{SegmentId, ServerId},
    numeric::Backoff,
};

use crate::health::detector::Millis;

/// Initial delay before retrying a server. Doubles with each attempt, up to [`PAUSE_MAX`].
const PAUSE_MIN: Millis = 2_000;
const PAUSE_MAX: Millis = 16_000;
/// How long a segment avoids a server that ran out of space for it.
const NO_SPACE_FOR: Millis = 60 * 60 * 1_000;
/// How long an entry is retained after its backoff expires.
const FORGOTTEN_AFTER: Millis = 10 * 60 * 1_000;

#[derive(Clone, Copy, Debug, Default)]
struct Pause {
    until: Millis,
    lasts: Millis,
}

/// Backoff state per segment and server.
#[derive(Clone, Debug, Default)]
pub(super) struct SpareBackoff(BTreeMap<(SegmentId, ServerId), Pause>);

impl SpareBackoff {
    /// Records an attempt to build a replica. Without backoff, a server that can reach meta but not the
    /// primary would be chosen repeatedly.
    pub(super) fn begun(&mut self, segment: SegmentId, server: ServerId, now: Millis) {
        let pause = self.0.entry((segment, server)).or_default();
        pause.lasts = Backoff::new(PAUSE_MIN, PAUSE_MAX).after(pause.lasts);
        pause.until = pause.until.max(now + pause.lasts);
    }

    /// Records that a replica was abandoned for lack of space. Deleting it frees space, so without backoff it
    /// would bounce between servers that are too small.
    pub(super) fn had_no_space(&mut self, segment: SegmentId, server: ServerId, now: Millis) {
        self.0.entry((segment, server)).or_default().until = now + NO_SPACE_FOR;
    }

    /// Whether the segment must avoid the server. While another learner is `copying`, expired entries also
    /// count, because each new learner restarts that transfer.
    pub(super) fn holds(&self, key: (SegmentId, ServerId), copying: bool, now: Millis) -> bool {
        self.0.get(&key).is_some_and(|pause| copying || now < pause.until)
    }

    pub(super) fn forget(&mut self, now: Millis) {
        self.0.retain(|_, pause| now < pause.until + FORGOTTEN_AFTER);
    }
}
