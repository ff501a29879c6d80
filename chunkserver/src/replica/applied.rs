//! Deduplication table for committed client operations (rule 9), the first position of each epoch, and the maps of coded
//! chunks and inherited blocks. Derived only from the committed log, so all replicas agree on it.
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

use std::collections::{BTreeMap, VecDeque};

use tidewater_proto::{
    coded::CodedMap,
    entry::Entry,
    ids::{Epoch, OpId, Position, Sequence, SessionId, Token},
    inherited::InheritedMap,
    peer::{AppliedSession, Past},
};

/// Maximum sessions tracked. The least recently active session is evicted first.
const SESSIONS_MAX: usize = 1_024;
/// Maximum operations tracked per session. The client's `lowest_open` normally keeps the count far lower.
const OPS_MAX: usize = 65_536;
/// Maximum operations tracked in total. The table must fit in one message to a learner, at up to 30 bytes per
/// operation.
const OPS_IN_ALL_MAX: usize = 131_072;
/// Maximum epochs tracked.
const EPOCHS_MAX: usize = 64;

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct Session {
    token: Token,
    lowest_open: u64,
    applied: BTreeMap<u64, Position>,
}

/// Result of looking up an operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Seen {
    /// Not in the committed log.
    New,
    /// Applied at this position.
    At(Position),
    /// No longer tracked, so the outcome is unknown.
    Forgotten,
}

/// Recent operations and epochs of the committed log.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct Applied {
    sessions: BTreeMap<SessionId, Session>,
    /// Total number of operations in `sessions`.
    ops: usize,
    /// The first entry of each epoch.
    epochs: VecDeque<Position>,
    pub(super) coded: CodedMap,
    pub(super) inherited: InheritedMap,
}

impl Applied {
    /// Restores a table that was saved at position `last`.
    pub(crate) fn load(saved: Past, last: Position) -> Self {
        let session = |s: AppliedSession| {
            let applied = s.applied.into_iter().collect();
            (s.session, Session { token: s.token, lowest_open: s.lowest_open, applied })
        };
        let sessions: BTreeMap<_, Session> = saved.sessions.into_iter().map(session).collect();
        let ops = sessions.values().map(|session| session.applied.len()).sum();
        let mut epochs = VecDeque::from(saved.epochs);
        if epochs.is_empty() && last.sequence > Sequence(0) {
            // Older formats stored no epochs. Entries of the last epoch are contiguous up to `last`.
            epochs.push_back(Position { epoch: last.epoch, sequence: Sequence(0) });
        }
        Self { sessions, ops, epochs, coded: saved.coded, inherited: saved.inherited }
    }

    /// Exports the table for the catalog or a learner.
    pub(crate) fn save(&self) -> Past {
        let session = |(&session, s): (&SessionId, &Session)| AppliedSession {
            session,
            token: s.token,
            lowest_open: s.lowest_open,
            applied: s.applied.iter().map(|(&n, &at)| (n, at)).collect(),
        };
        let sessions = self.sessions.iter().map(session).collect();
        let coded = self.coded.clone();
        let inherited = self.inherited.clone();
        Past { sessions, epochs: self.epochs.iter().copied().collect(), coded, inherited }
    }

    /// Whether the entry applied at `at.sequence` has `at.epoch`. The sequence must already be applied.
    /// Returns false if its epoch is no longer tracked.
    pub(crate) fn contains(&self, at: Position) -> bool {
        let first = self.epochs.iter().rev().find(|first| first.sequence <= at.sequence);
        first.is_some_and(|first| first.epoch == at.epoch)
    }

    /// The last sequence before `epoch`, once an entry of that epoch or a later one has been applied.
    pub(crate) fn end_before(&self, epoch: Epoch) -> Option<Sequence> {
        let first = self.epochs.iter().find(|first| first.epoch >= epoch)?;
        Some(Sequence(first.sequence.0.saturating_sub(1)))
    }

    /// Looks up whether `op` has been applied.
    pub(crate) fn seen(&self, op: OpId) -> Seen {
        let Some(session) = self.sessions.get(&op.session) else {
            return Seen::New;
        };
        if op.number < session.lowest_open {
            return Seen::Forgotten;
        }
        session.applied.get(&op.number).map_or(Seen::New, |&at| Seen::At(at))
    }

    /// Records the next committed entry.
    pub(crate) fn take<P>(&mut self, entry: &Entry<P>) {
        if self.epochs.back().is_none_or(|first| first.epoch < entry.position.epoch) {
            self.epochs.push_back(entry.position);
            if self.epochs.len() > EPOCHS_MAX {
                self.epochs.pop_front();
            }
        }
        self.coded.apply(&entry.change);
        self.inherited.apply(&entry.change);
        let Some(op) = entry.op else { return };
        let session = self.sessions.entry(op.session).or_default();
        let before = session.applied.len();
        session.token = session.token.max(entry.token);
        session.applied.insert(op.number, entry.position);
        if session.applied.len() > OPS_MAX {
            let lowest = *session.applied.keys().next().expect("not empty");
            session.lowest_open = session.lowest_open.max(lowest + 1);
        }
        if entry.lowest_open > session.lowest_open {
            session.lowest_open = entry.lowest_open;
        }
        while session.applied.first_key_value().is_some_and(|(n, _)| *n < session.lowest_open) {
            session.applied.pop_first();
        }
        self.ops = self.ops + session.applied.len() - before;
        self.bound();
    }

    fn bound(&mut self) {
        let last = |session: &Session| session.applied.last_key_value().map(|(_, at)| at.sequence);
        while self.sessions.len() > SESSIONS_MAX {
            let idlest = self.sessions.iter().min_by_key(|(_, s)| last(s)).map(|(id, _)| *id);
            let Some(session) = idlest.and_then(|id| self.sessions.remove(&id)) else { return };
            self.ops -= session.applied.len();
        }
        while self.ops > OPS_IN_ALL_MAX {
            let busy = self.sessions.values_mut().filter(|session| !session.applied.is_empty());
            let Some(idlest) = busy.min_by_key(|session| last(session)) else { return };
            // Raise `lowest_open` so that retries of evicted operations are refused, not applied twice.
            let (number, _) = idlest.applied.pop_last().expect("not empty");
            idlest.lowest_open = number.saturating_add(1);
            self.ops -= idlest.applied.len() + 1;
            idlest.applied.clear();
        }
    }
}

#[cfg(test)]
mod tests {
    use tidewater_proto::{entry::Change, ids::Epoch};

    use super::*;

    fn entry(epoch: u64, sequence: u64, session: u64, number: u64) -> Entry<()> {
        Entry {
            position: Position { epoch: Epoch(epoch), sequence: Sequence(sequence) },
            token: Token(1),
            op: Some(OpId { session: SessionId(session), number }),
            lowest_open: number,
            change: Change::Activate,
        }
    }

    /// INV-BOUND: the table sent to a learner at the end of a transfer fits in one frame.
    #[test]
    fn the_deduplication_table_of_many_busy_sessions_fits_in_one_message() {
        let mut applied = Applied::default();
        let mut sequence = 0;
        for session in 1..=64 {
            for number in 1..=4_096 {
                sequence += 1;
                applied.take(&Entry { lowest_open: 0, ..entry(1, sequence, session, number) });
            }
        }
        let saved = applied.save();
        let ops: usize = saved.sessions.iter().map(|s| s.applied.len()).sum();
        assert_eq!((ops, applied.ops), (OPS_IN_ALL_MAX, OPS_IN_ALL_MAX));
        let op = |session, number| OpId { session: SessionId(session), number };
        assert_eq!(
            applied.seen(op(1, 1)),
            Seen::Forgotten,
            "an evicted operation must not be applied twice"
        );
        assert_eq!(applied.seen(op(1, 4_097)), Seen::New);
        assert!(matches!(applied.seen(op(64, 1)), Seen::At(_)));
        const { assert!(OPS_IN_ALL_MAX * 30 + SESSIONS_MAX * 64 + 1_028 * 34 < 4 << 20) }
    }

    #[test]
    fn an_active_session_is_never_evicted_by_newer_sessions() {
        let mut applied = Applied::default();
        for round in 1..=2 * SESSIONS_MAX as u64 {
            applied.take(&entry(1, 2 * round, 1, round));
            applied.take(&entry(1, 2 * round + 1, 1 + round, 1));
            let last = OpId { session: SessionId(1), number: round };
            assert!(matches!(applied.seen(last), Seen::At(_)), "round {round}");
        }
        assert_eq!(applied.sessions.len(), SESSIONS_MAX);
    }

    #[test]
    fn the_epoch_identifies_the_entry_applied_at_a_sequence() {
        let mut applied = Applied::default();
        for (epoch, sequence) in [(2, 1), (2, 2), (2, 3), (5, 4), (5, 5)] {
            applied.take(&entry(epoch, sequence, 1, sequence));
        }
        let applied = Applied::load(applied.save(), entry(5, 5, 1, 5).position);
        let contains = |epoch, sequence| applied.contains(entry(epoch, sequence, 1, 1).position);
        assert!(contains(2, 1) && contains(2, 3) && contains(5, 4) && contains(5, 5));
        assert!(!contains(1, 1) && !contains(2, 4) && !contains(3, 4) && !contains(5, 3));
    }
}
