//! Tracks acknowledged but unflushed writes on volumes with durability `flush`.
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use tidewater_proto::ids::{Epoch, Position, Sequence};

/// Maximum number of epochs tracked per segment.
const EPOCHS_MAX: usize = 64;
/// A sequence that no log contains, used to force a flush to fail.
const NEVER: Sequence = Sequence(u64::MAX);

/// The highest acknowledged sequence for each segment and epoch. A flush must confirm every epoch, because a
/// newer epoch may have started without the last entries of an older one.
#[derive(Debug, Default)]
pub(super) struct Unflushed {
    highest: BTreeMap<(u32, Epoch), Sequence>,
    /// Set, from any thread, when a `Lost` error did not reach its caller. The next flush reports it again.
    pub(super) unreported_loss: Arc<AtomicBool>,
}

impl Unflushed {
    pub(super) fn is_empty(&self) -> bool {
        self.highest.is_empty() && !self.unreported_loss.load(Ordering::Acquire)
    }

    pub(super) fn acknowledged(&mut self, segment: u32, at: Position) {
        let highest = self.highest.entry((segment, at.epoch)).or_insert(at.sequence);
        *highest = at.sequence.max(*highest);
        let mut epochs = self.highest.range((segment, Epoch(0))..=(segment, Epoch(u64::MAX)));
        let (Some((&oldest, _)), Some((&second, _))) = (epochs.next(), epochs.next()) else {
            return;
        };
        if epochs.count() + 2 > EPOCHS_MAX {
            // Merge the two oldest epochs. Their writes can no longer be confirmed, so they count as lost.
            self.highest.remove(&oldest);
            self.highest.insert(second, NEVER);
        }
    }

    /// Returns the segment positions that a flush must confirm.
    pub(super) fn owed(&self) -> Vec<(u32, Position)> {
        let position = |(&(segment, epoch), &sequence)| (segment, Position { epoch, sequence });
        self.highest.iter().map(position).collect()
    }

    /// Records a final flush result up to `at`. Newer writes remain tracked.
    pub(super) fn settled(&mut self, segment: u32, at: Position) {
        if self.highest.get(&(segment, at.epoch)).is_some_and(|&highest| highest <= at.sequence) {
            self.highest.remove(&(segment, at.epoch));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(epoch: u64, sequence: u64) -> Position {
        Position { epoch: Epoch(epoch), sequence: Sequence(sequence) }
    }

    #[test]
    fn the_highest_position_of_each_epoch_is_tracked_until_synced() {
        let mut unflushed = Unflushed::default();
        for (segment, position) in [(0, at(1, 9)), (0, at(1, 8)), (0, at(2, 5)), (1, at(1, 3))] {
            unflushed.acknowledged(segment, position);
        }
        assert_eq!(unflushed.owed(), [(0, at(1, 9)), (0, at(2, 5)), (1, at(1, 3))]);
        unflushed.settled(0, at(2, 5));
        assert_eq!(unflushed.owed(), [(0, at(1, 9)), (1, at(1, 3))], "it covers no other epoch");
        unflushed.acknowledged(1, at(1, 4));
        unflushed.settled(1, at(1, 3));
        unflushed.settled(0, at(1, 9));
        assert_eq!(unflushed.owed(), [(1, at(1, 4))], "acknowledged while it was flushed");
        unflushed.settled(1, at(1, 4));
        assert!(unflushed.is_empty());
    }

    #[test]
    fn more_epochs_than_can_be_tracked_count_as_lost() {
        let mut unflushed = Unflushed::default();
        for epoch in 1..=EPOCHS_MAX as u64 + 2 {
            unflushed.acknowledged(0, at(epoch, 7));
            unflushed.acknowledged(1, at(1, 7));
        }
        let owed = unflushed.owed();
        assert_eq!(owed.len(), EPOCHS_MAX + 1);
        assert_eq!(owed[..2], [(0, Position { epoch: Epoch(3), sequence: NEVER }), (0, at(4, 7))]);
    }
}
