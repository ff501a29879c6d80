//! A set of segments that await the same work.

use std::{collections::BTreeSet, time::Duration};

use tidewater_proto::ids::SegmentId;

/// Hands out segments in rounds, so that a busy segment comes up once per round and cannot starve the others.
#[derive(Debug, Default)]
pub(super) struct Backlog {
    waiting: BTreeSet<SegmentId>,
    round: BTreeSet<SegmentId>,
    next_round: Duration,
}

impl Backlog {
    pub(super) fn insert(&mut self, segment: SegmentId) {
        self.waiting.insert(segment);
    }

    /// The next segment. Rounds start at least `period` apart.
    pub(super) fn next(&mut self, now: Duration, period: Duration) -> Option<SegmentId> {
        if self.round.is_empty() && now >= self.next_round {
            self.round = std::mem::take(&mut self.waiting);
            self.next_round = now + period;
        }
        self.round.pop_first()
    }
}
