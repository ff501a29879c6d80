//! Each replica's *tail*: entries appended but not yet applied. The journal keeps room to re-append them.
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

use std::collections::{BTreeMap, VecDeque};

use tidewater_proto::{
    entry::{Entry, Payload},
    ids::{ReplicaId, Sequence},
};

/// Capacity, in entries, that an empty tail retains.
const KEPT: usize = 64;

/// An entry and its size in the journal.
#[derive(Debug)]
struct Appended {
    entry: Entry<Payload>,
    bytes: u64,
}

/// The tails of all replicas.
#[derive(Debug, Default)]
pub(super) struct Tails {
    of: BTreeMap<ReplicaId, VecDeque<Appended>>,
    bytes: u64,
}

impl Tails {
    /// Total journal space used by all tails.
    pub(super) fn bytes(&self) -> u64 {
        self.bytes
    }

    pub(super) fn is_empty(&self, replica: ReplicaId) -> bool {
        self.of.get(&replica).is_none_or(VecDeque::is_empty)
    }

    /// Journal space used by one replica's tail.
    pub(super) fn bytes_of(&self, replica: ReplicaId) -> u64 {
        self.of.get(&replica).into_iter().flatten().map(|appended| appended.bytes).sum()
    }

    /// Replicas with a non-empty tail.
    pub(super) fn holders(&self) -> impl Iterator<Item = ReplicaId> {
        self.of.iter().filter(|(_, tail)| !tail.is_empty()).map(|(&replica, _)| replica)
    }

    /// The entries of a replica, oldest first.
    pub(super) fn entries(
        &self,
        replica: ReplicaId,
    ) -> impl DoubleEndedIterator<Item = &Entry<Payload>> + Clone {
        self.of.get(&replica).into_iter().flatten().map(|appended| &appended.entry)
    }

    /// Appends an entry, replacing any entries with the same or a higher sequence.
    pub(super) fn push(&mut self, replica: ReplicaId, entry: Entry<Payload>, bytes: u64) {
        let tail = self.of.entry(replica).or_default();
        let from = entry.position.sequence;
        while let Some(last) = tail.pop_back_if(|last| last.entry.position.sequence >= from) {
            self.bytes -= last.bytes;
        }
        self.bytes += bytes;
        tail.push_back(Appended { entry, bytes });
    }

    /// Removes the entries up to and including `upto`.
    pub(super) fn applied(&mut self, replica: ReplicaId, upto: Sequence) {
        let Some(tail) = self.of.get_mut(&replica) else { return };
        while let Some(first) = tail.pop_front_if(|first| first.entry.position.sequence <= upto) {
            self.bytes -= first.bytes;
        }
        if tail.is_empty() {
            tail.shrink_to(KEPT);
        }
    }

    /// Discards a replica's tail.
    pub(super) fn forget(&mut self, replica: ReplicaId) {
        self.applied(replica, Sequence(u64::MAX));
        self.of.remove(&replica);
    }
}

#[cfg(test)]
mod tests {
    use tidewater_proto::{
        entry::Change,
        ids::{Epoch, Position, Token},
    };

    use super::*;

    fn entry(epoch: u64, sequence: u64) -> Entry<Payload> {
        let position = Position { epoch: Epoch(epoch), sequence: Sequence(sequence) };
        Entry { position, token: Token(1), op: None, lowest_open: 0, change: Change::Activate }
    }

    #[test]
    fn replaced_applied_and_forgotten_entries_use_no_tail_space() {
        let a = ReplicaId(1);
        let b = ReplicaId(2);
        let mut tails = Tails::default();
        for sequence in 1..=4 {
            tails.push(a, entry(1, sequence), 10);
        }
        tails.push(b, entry(1, 1), 1_000);
        assert_eq!(tails.bytes(), 1_040);
        tails.push(a, entry(2, 3), 5);
        let positions = tails.entries(a).map(|e| (e.position.epoch.0, e.position.sequence.0));
        assert!(positions.eq([(1, 1), (1, 2), (2, 3)]));
        assert_eq!(tails.bytes(), 1_025);
        tails.applied(a, Sequence(2));
        assert_eq!((tails.bytes(), tails.is_empty(a)), (1_005, false));
        tails.applied(a, Sequence(3));
        tails.forget(b);
        assert!(tails.bytes() == 0 && tails.is_empty(a) && tails.is_empty(b));
    }
}
