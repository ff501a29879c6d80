//! The state that a replica keeps in every role: its log entries, its promised epoch, and its durable and commit points.
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

use std::collections::VecDeque;

use tidewater_proto::{
    entry::{Change, Entry},
    ids::{Epoch, Position, ReplicaId, SegmentId, Sequence, Token},
    peer::{Envelope, PeerMessage, Refusal, Reply},
};

use super::{Effect, FreezePoint, Persist, RequestId, Restored, applied::Applied, log::Log};

/// A sequenced write whose client is waiting for the reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct Waiter {
    pub(super) at: Position,
    pub(super) id: RequestId,
}

/// A journal record that is not yet durable.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Pending {
    Entry(Position),
    Promise(Epoch, Token),
}

/// One replica's log, with the promised epoch that rejects older primaries, and the writes that wait for a commit.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct ReplicatedLog<P> {
    pub(super) id: ReplicaId,
    pub(super) segment: SegmentId,
    /// Highest epoch seen. It must be durable before anything in that epoch is acknowledged.
    pub(super) promised: Epoch,
    pub(super) promised_durable: Epoch,
    pub(super) token_durable: Token,
    pub(super) entries: Log<P>,
    /// All entries up to this position are destaged. The log may retain earlier ones for learners.
    pub(super) destaged: Position,
    /// Entries up to this sequence are durable in the local journal.
    pub(super) durable: Sequence,
    /// Highest sequence known to be committed.
    pub(super) commit: Sequence,
    pub(super) applied: Applied,
    /// The last committed entry that may have freed a chunk. After a restart, it is at least the checkpoint's sequence.
    pub(super) freed: Sequence,
    pub(super) waiters: VecDeque<Waiter>,
    persists: u64,
    pending: VecDeque<(u64, Pending)>,
}

impl<P: Clone> ReplicatedLog<P> {
    /// Restores the log, and emits the effects that apply its committed entries.
    pub(super) fn restore(found: Restored<P>, out: &mut Vec<Effect<P>>) -> Self {
        let entries = Log::new(found.base, found.entries);
        // An entry proves that its epoch has begun, even if a damaged journal has lost the promise.
        let promised = found.promised.max(entries.last().epoch);
        let mut log = Self {
            id: found.id,
            segment: found.segment,
            promised,
            promised_durable: promised,
            token_durable: found.token,
            durable: entries.last().sequence,
            entries,
            destaged: found.base,
            commit: found.base.sequence,
            applied: Applied::load(found.applied, found.base),
            freed: found.base.sequence,
            waiters: VecDeque::new(),
            persists: 0,
            pending: VecDeque::new(),
        };
        // Salvaged entries count as durable only once they have been written again.
        if found.salvaged {
            log.durable = found.base.sequence;
            for entry in log.uncommitted().cloned().collect::<Vec<_>>() {
                log.persist_entry(entry, out);
            }
        }
        // Committing comes last, because it applies entries of the log that has just been restored.
        log.advance_commit(found.commit, out);
        log
    }

    /// A peer cannot trip these assertions, because its positions enter the log only after the checks in `adopt` and at
    /// the start of an incoming transfer.
    pub(super) fn assert_invariants(&self) {
        let log_start = self.entries.start();
        let last = self.entries.last();
        assert!(
            log_start.sequence.max(self.destaged.sequence) <= self.commit,
            "INV-LOG: only committed entries are destaged or dropped from memory"
        );
        assert!(self.commit <= last.sequence, "INV-LOG: the log reaches the commit point");
        assert!(
            self.durable <= last.sequence,
            "INV-ACK: a dropped entry does not count as durable"
        );
        assert!(last.epoch <= self.promised, "INV-EPOCH: the epoch of every entry is promised");
    }

    /// The last committed entry.
    pub(super) fn committed(&self) -> Position {
        self.entries.position(self.commit).unwrap_or(self.entries.start())
    }

    /// The checkpoint that a destage round starting now must store with the chunks.
    pub(super) fn freeze_point(&self) -> FreezePoint {
        let at = self.committed();
        let committed = self.commit.min(self.durable);
        FreezePoint { at, applied: self.applied.save(), committed }
    }

    /// Entries not known to be committed, oldest first.
    pub(super) fn uncommitted(&self) -> impl DoubleEndedIterator<Item = &Entry<P>> {
        self.entries.above(self.commit)
    }

    /// Returns the effect that sends `message` in the promised epoch.
    pub(super) fn message(&self, to: ReplicaId, message: impl Into<PeerMessage<P>>) -> Effect<P> {
        let message = message.into();
        Effect::Send(Envelope {
            segment: self.segment,
            from: self.id,
            to,
            epoch: self.promised,
            message,
        })
    }

    /// Persists a promise to reject epochs older than `epoch`.
    pub(super) fn promise(&mut self, epoch: Epoch, token: Token, out: &mut Vec<Effect<P>>) {
        assert!(epoch >= self.promised, "INV-EPOCH: a promise is never taken back");
        self.promised = epoch;
        self.persist(Pending::Promise(epoch, token), Persist::Promise { epoch, token }, out);
    }

    fn persist(&mut self, pending: Pending, record: Persist<P>, out: &mut Vec<Effect<P>>) {
        self.persists += 1;
        self.pending.push_back((self.persists, pending));
        out.push(Effect::Persist(record));
    }

    /// Appends an entry and asks for it to be made durable.
    pub(super) fn append(&mut self, entry: Entry<P>, out: &mut Vec<Effect<P>>) {
        self.entries.push(entry.clone());
        self.persist_entry(entry, out);
    }

    /// Takes a peer's entry into the log, in place of a conflicting entry and its successors. Returns false, and changes
    /// nothing, if the entry contradicts the committed log or the order of epochs (INV-LOG).
    pub(super) fn adopt(&mut self, entry: Entry<P>, out: &mut Vec<Effect<P>>) -> bool {
        let at = entry.position;
        // A matching entry may be committed, and rewriting it would leave it briefly non-durable.
        if self.entries.agrees(at) {
            return true;
        }
        let previous = Sequence(at.sequence.0.saturating_sub(1));
        let is_ordered = |previous: Position| (previous.epoch..=self.promised).contains(&at.epoch);
        if at.sequence <= self.commit || !self.entries.position(previous).is_some_and(is_ordered) {
            tracing::error!(replica = %self.id, segment = %self.segment, %at, commit = %self.commit, "refusing a peer's entry that contradicts the log");
            return false;
        }
        self.truncate(previous, out);
        self.append(entry, out);
        true
    }

    fn persist_entry(&mut self, entry: Entry<P>, out: &mut Vec<Effect<P>>) {
        let position = entry.position;
        let record = Persist::Entry { entry, commit: self.commit };
        self.persist(Pending::Entry(position), record, out);
    }

    /// Whether the entry sequenced at `at` is still in the log or was applied.
    pub(super) fn keeps(&self, at: Position) -> bool {
        match self.entries.position(at.sequence) {
            Some(position) => position == at,
            None => at.sequence < self.entries.start().sequence && self.applied.contains(at),
        }
    }

    /// Drops the log above `sequence`, never below the commit point (INV-LOG).
    fn truncate(&mut self, sequence: Sequence, out: &mut Vec<Effect<P>>) {
        assert!(sequence >= self.commit, "INV-LOG: a committed entry is never dropped");
        self.entries.truncate(sequence);
        self.durable = self.durable.min(sequence);
        self.fail_waiters(sequence, out);
    }

    /// Records that the first `count` journal records are durable.
    pub(super) fn persisted(&mut self, count: u64) {
        while let Some(&(number, pending)) = self.pending.front().filter(|(n, _)| *n <= count) {
            debug_assert!(number <= self.persists);
            self.pending.pop_front();
            match pending {
                Pending::Promise(epoch, token) => {
                    self.promised_durable = self.promised_durable.max(epoch);
                    self.token_durable = self.token_durable.max(token);
                }
                // Ignore the completion if the entry has since been replaced.
                Pending::Entry(at) if self.entries.position(at.sequence) == Some(at) => {
                    self.durable = self.durable.max(at.sequence);
                }
                Pending::Entry(_) => {}
            }
        }
    }

    /// Raises the commit point as far as the log reaches; every entry passed is applied once, in order.
    pub(super) fn advance_commit(&mut self, commit: Sequence, out: &mut Vec<Effect<P>>) {
        let commit = commit.min(self.entries.last().sequence);
        while self.commit < commit {
            self.commit = self.commit.next();
            let entry = self.entries.get(self.commit).cloned();
            let entry = entry.expect("INV-LOG: the log holds every uncommitted entry");
            self.applied.take(&entry);
            if let Change::Zero { extent, .. } | Change::Code { extent, .. } = entry.change
                && !extent.whole_chunks().is_empty()
            {
                self.freed = self.commit;
            }
            self.settle_waiters(entry.position.sequence, out);
            out.push(Effect::Apply(entry));
        }
    }

    /// Replies to the writes sequenced up to `sequence`. A write whose entry was replaced fails, and the
    /// client must retry to learn the outcome.
    pub(super) fn settle_waiters(&mut self, sequence: Sequence, out: &mut Vec<Effect<P>>) {
        while let Some(&Waiter { at, id }) =
            self.waiters.front().filter(|w| w.at.sequence <= sequence)
        {
            self.waiters.pop_front();
            let kept = self.entries.position(at.sequence) == Some(at);
            let reply = if kept { Reply::Done(at) } else { Reply::Refused(Refusal::Failed) };
            out.push(Effect::Reply(id, reply));
        }
    }

    /// Fails the waiting writes after `sequence`, whose outcome this replica will not learn.
    pub(super) fn fail_waiters(&mut self, sequence: Sequence, out: &mut Vec<Effect<P>>) {
        let first = self.waiters.partition_point(|w| w.at.sequence <= sequence);
        for Waiter { id, .. } in self.waiters.drain(first..) {
            out.push(Effect::Reply(id, Reply::Refused(Refusal::Failed)));
        }
    }

    /// Empties the log and restarts it at `at`, for an incoming transfer.
    pub(super) fn reset(&mut self, at: Position, out: &mut Vec<Effect<P>>) {
        self.fail_waiters(Sequence(0), out);
        self.entries.reset(at);
        self.destaged = at;
        self.commit = at.sequence;
        self.durable = at.sequence;
    }
}
