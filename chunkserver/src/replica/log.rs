//! The part of a segment's log that is in memory: everything above the destaged point.
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

use std::collections::VecDeque;

use tidewater_proto::{
    entry::Entry,
    ids::{Position, Sequence},
};

/// The buffer never shrinks below twice this many entries.
const KEPT_MIN: usize = 64;

/// The contiguous entries after `start`.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Log<P> {
    /// The position before the first entry. It lags the checkpoint while destaged entries are kept for a learner.
    start: Position,
    entries: VecDeque<Entry<P>>,
}

impl<P> Log<P> {
    /// `entries` follow `start` without a gap.
    pub(crate) fn new(start: Position, entries: Vec<Entry<P>>) -> Self {
        let mut log = Self { start, entries: VecDeque::new() };
        for entry in entries {
            log.push(entry);
        }
        log
    }

    /// Position just before the first in-memory entry. All entries up to it are destaged.
    pub(crate) fn start(&self) -> Position {
        self.start
    }

    /// Position of the last entry, or the start if the log is empty.
    pub(crate) fn last(&self) -> Position {
        self.entries.back().map_or(self.start, |e| e.position)
    }

    /// The entry at `sequence`, if it is in memory.
    pub(crate) fn get(&self, sequence: Sequence) -> Option<&Entry<P>> {
        let index = sequence.0.checked_sub(self.start.sequence.0 + 1)?;
        self.entries.get(usize::try_from(index).ok()?)
    }

    /// The position at `sequence`, if it is in memory or the start.
    pub(crate) fn position(&self, sequence: Sequence) -> Option<Position> {
        if sequence == self.start.sequence {
            return Some(self.start);
        }
        self.get(sequence).map(|e| e.position)
    }

    /// Whether this log contains position `at`. Positions below the start always match, because they are
    /// committed.
    pub(crate) fn agrees(&self, at: Position) -> bool {
        at.sequence < self.start.sequence || self.position(at.sequence) == Some(at)
    }

    /// Appends the next entry.
    pub(crate) fn push(&mut self, entry: Entry<P>) {
        assert_eq!(
            entry.position.sequence,
            self.last().sequence.next(),
            "INV-LOG: the log is contiguous"
        );
        assert!(entry.position.epoch >= self.last().epoch, "INV-LOG: epochs never decrease");
        self.entries.push_back(entry);
    }

    /// Drops the entries after `sequence`.
    pub(crate) fn truncate(&mut self, sequence: Sequence) {
        assert!(sequence >= self.start.sequence, "INV-LOG: a destaged entry is never dropped");
        self.entries.truncate((sequence.0 - self.start.sequence.0) as usize);
    }

    /// Drops the entries up to `start`, which have been destaged.
    pub(crate) fn advance_start(&mut self, start: Position) {
        while self.entries.front().is_some_and(|e| e.position.sequence <= start.sequence) {
            self.entries.pop_front();
        }
        if start.sequence > self.start.sequence {
            self.start = start;
        }
        // Shrink after a burst, or thousands of segments would each keep their peak allocation.
        let kept = 2 * self.entries.len().max(KEPT_MIN);
        if self.entries.capacity() > 2 * kept {
            self.entries.shrink_to(kept);
        }
    }

    /// Empties the log and restarts it at `start`, for an incoming transfer.
    pub(crate) fn reset(&mut self, start: Position) {
        *self = Self { start, entries: VecDeque::new() };
    }

    /// Entries above `sequence`, oldest first.
    pub(crate) fn above(&self, sequence: Sequence) -> impl DoubleEndedIterator<Item = &Entry<P>> {
        let skip = sequence.0.saturating_sub(self.start.sequence.0) as usize;
        self.entries.range(skip.min(self.entries.len())..)
    }
}

#[cfg(test)]
mod tests {
    use tidewater_proto::{
        entry::Change,
        ids::{Epoch, Token},
    };

    use super::*;

    fn at(sequence: u64) -> Position {
        Position { epoch: Epoch(1), sequence: Sequence(sequence) }
    }

    #[test]
    fn a_log_frees_its_spare_capacity_after_shrinking() {
        let entry = |sequence| Entry::<()> {
            position: at(sequence),
            token: Token(1),
            op: None,
            lowest_open: 0,
            change: Change::Activate,
        };
        let mut log = Log::new(at(0), (1..=10_000).map(entry).collect());
        log.advance_start(at(9_999));
        assert_eq!((log.start(), log.last()), (at(9_999), at(10_000)));
        assert!(log.entries.capacity() <= 4 * KEPT_MIN, "{}", log.entries.capacity());
    }
}
