//! The follower role, used by non-primary members and by learners (rules 3, 5 and 6).
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

use tidewater_proto::{
    entry::Entry,
    ids::{CopyId, Position, ReplicaId, Sequence},
    peer::{FromPrimary, Room, ToPrimary},
    record::Durability,
};

use super::{
    Effect, RecordView, Time, Timing,
    incoming::{IncomingTransfer, IncomingTransferHandler},
    lease::Granter,
    replicated_log::ReplicatedLog,
};

/// State of a follower that lasts as long as the epoch.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Following {
    /// The primary, learned from the record or from the epoch's first message.
    pub(super) primary: ReplicaId,
    /// The log matches the primary's up to this sequence, and always up to the commit point. Later entries
    /// may be from an older epoch and are not acknowledged.
    pub(super) matched: Sequence,
    /// A mismatch was reported and no message has matched since.
    pub(super) refused: bool,
    /// An activation query is waiting for an answer.
    pub(super) queried: bool,
    /// Number of a lease request that cannot be granted yet.
    pub(super) asked: Option<u64>,
    /// The log's tail has been sent on the present connection.
    sent_tail: bool,
}

impl Following {
    pub(super) fn new(primary: ReplicaId) -> Self {
        Self { primary, ..Self::default() }
    }
}

/// Handles the primary's messages at a follower.
pub(super) struct FollowingHandler<'a, P> {
    pub(super) following: &'a mut Following,
    pub(super) incoming: &'a mut IncomingTransfer,
    pub(super) granter: &'a mut Granter,
    pub(super) log: &'a mut ReplicatedLog<P>,
    /// A primary's message can arrive before the first record.
    pub(super) record: Option<&'a RecordView>,
    pub(super) timing: &'a Timing,
    /// The local server's allowance for new chunks.
    pub(super) room: Room,
    pub(super) now: Time,
    pub(super) out: &'a mut Vec<Effect<P>>,
}

impl<P: Clone> FollowingHandler<'_, P> {
    fn incoming_handler(&mut self) -> IncomingTransferHandler<'_, P> {
        IncomingTransferHandler {
            incoming: self.incoming,
            following: Some(self.following),
            log: self.log,
            out: self.out,
        }
    }

    pub(super) fn receive(&mut self, from: ReplicaId, message: FromPrimary<P>) {
        self.following.primary = from;
        match message {
            FromPrimary::Append { previous, entry, commit, copy } => {
                self.take_append(copy, previous, entry, commit);
            }
            FromPrimary::Commit { last, commit, copy } => {
                self.following.refused = false;
                self.take_commit(copy, last, commit);
                self.send_keepalive();
            }
            FromPrimary::Query => {
                self.following.queried = true;
                self.try_answer();
                self.send_keepalive();
            }
            FromPrimary::Fetch { from: first } => self.send_tail(from, first),
            FromPrimary::LeaseAsk { number } => {
                self.following.asked = Some(number);
                self.try_answer();
            }
            FromPrimary::CopyBegin { copy, at, have, live, follow } => {
                if !self.incoming_handler().begin(copy, (at, have), (live, follow)) {
                    self.refuse(copy);
                }
            }
            FromPrimary::CopyChunk { copy, chunk, changed, at, image } => {
                self.incoming_handler().take_chunk(copy, (chunk, changed, at, image));
            }
            FromPrimary::CopyEnd { copy, at, applied } => {
                self.incoming_handler().end(copy, at, applied);
            }
            // Handled in `Replica::receive`, regardless of role.
            FromPrimary::LeaseReturn { .. } => {}
        }
    }

    /// Reports this replica's state on a new connection, because replies lost with the old one are not resent.
    pub(super) fn connected(&mut self, peer: ReplicaId) {
        self.following.refused = false;
        let leads = self.following.primary == peer;
        self.following.sent_tail &= !leads;
        let copy = self.incoming.id;
        if self.incoming.sender == Some(peer) {
            self.incoming_handler().ask_again(copy, None);
        } else if leads {
            self.refuse(copy);
        }
    }

    /// Whether entries tagged with `copy` are acceptable. An incomplete replica accepts only entries of its
    /// current transfer, because another transfer's entries may omit payloads that only that transfer's
    /// images contain.
    fn belongs(&self, copy: CopyId) -> bool {
        let whole = self.incoming.have.is_none() && copy == CopyId::NONE;
        whole || copy != CopyId::NONE && copy == self.incoming.id
    }

    /// Forgets the transfer's sender once a message without a transfer id shows that the primary considers it
    /// finished.
    fn follows_on(&mut self, copy: CopyId) {
        if copy == CopyId::NONE {
            self.incoming.sender = None;
        }
    }

    fn take_append(&mut self, copy: CopyId, previous: Position, entry: Entry<P>, commit: Sequence) {
        let at = entry.position;
        let next = previous.sequence.0.checked_add(1) == Some(at.sequence.0)
            && self.log.entries.agrees(previous);
        if !self.belongs(copy) || !next || !self.log.adopt(entry, self.out) {
            self.refuse_entries(copy);
            return;
        }
        self.follows_on(copy);
        self.matched(at.sequence);
        self.log.advance_commit(commit.min(at.sequence), self.out);
        let in_memory = self.record.is_some_and(|r| r.durability == Durability::Flush);
        if in_memory || self.log.durable >= at.sequence {
            self.acknowledge();
        }
    }

    fn take_commit(&mut self, copy: CopyId, last: Position, commit: Sequence) {
        if !self.belongs(copy) || !self.log.entries.agrees(last) {
            self.refuse_entries(copy);
            return;
        }
        self.follows_on(copy);
        self.matched(last.sequence);
        self.log.advance_commit(commit.min(last.sequence), self.out);
        self.acknowledge();
    }

    /// Reports a mismatch once, so that the primary resumes from this replica's position.
    fn refuse(&mut self, copy: CopyId) {
        self.report_mismatch(copy, None);
    }

    /// Reports a log mismatch. During the current transfer, requests only the missing entries and not a
    /// restart.
    fn refuse_entries(&mut self, copy: CopyId) {
        let behind = self.belongs(copy).then(|| self.log.entries.last());
        self.report_mismatch(copy, behind);
    }

    fn report_mismatch(&mut self, copy: CopyId, behind: Option<Position>) {
        if std::mem::replace(&mut self.following.refused, true) {
            return;
        }
        let primary = self.following.primary;
        if self.waits_for_space() {
            self.acknowledge();
            return;
        }
        self.incoming_handler().report_state(primary, copy, behind);
    }

    /// Whether this is a learner with no space for catch-up data.
    fn waits_for_space(&self) -> bool {
        let learns = |r: &RecordView| r.learners.contains(&self.log.id);
        self.room.is_low() && self.record.is_some_and(learns)
    }

    /// Records that the log matches the primary's up to `sequence`.
    fn matched(&mut self, sequence: Sequence) {
        self.following.refused = false;
        self.following.matched = self.following.matched.max(sequence);
    }

    fn acknowledge(&mut self) {
        if self.log.promised_durable < self.log.promised {
            return;
        }
        let needs_transfer = self.incoming.id == CopyId::NONE && !self.incoming.lacks.is_empty();
        if needs_transfer && !self.waits_for_space() {
            // An acknowledgement cannot list lost chunks, so the primary would keep planning transfers
            // without them.
            self.refuse(CopyId::NONE);
            return;
        }
        let matched = self.following.matched.max(self.log.commit);
        let received = matched.min(self.log.entries.last().sequence);
        let durable = self.log.durable.min(matched);
        let room = self.room;
        let filling = self.incoming.have;
        let message = ToPrimary::Appended { received, durable, room, filling };
        self.out.push(self.log.message(self.following.primary, message));
    }

    pub(super) fn persisted(&mut self) {
        self.drop_transferred_entries();
        self.try_answer();
        self.announce_room();
    }

    /// Drops the applied entries of an incomplete replica, which are never forwarded. Its checkpoint cannot advance
    /// before the transfer ends, so the log would otherwise keep every write until then (INV-BOUND).
    fn drop_transferred_entries(&mut self) {
        if self.incoming.have.is_some()
            && !self.incoming.is_ending
            && let Some(applied) = self.log.entries.position(self.log.commit.min(self.log.durable))
        {
            self.log.entries.advance_start(applied);
        }
    }

    /// Sends an acknowledgement with the current space allowance, unless a mismatch or an activation query is
    /// outstanding.
    pub(super) fn announce_room(&mut self) {
        if !self.following.refused && !self.following.queried {
            self.acknowledge();
        }
    }

    /// Answers pending lease requests and activation queries, once the promise is durable and any lease
    /// granted to another primary has expired.
    pub(super) fn try_answer(&mut self) {
        let primary = self.following.primary;
        if self.log.promised_durable < self.log.promised
            || !self.granter.is_free_for(primary, self.now)
        {
            return;
        }
        if let Some(number) = self.following.asked.take() {
            self.granter.grant(primary, number, self.now, self.timing);
            self.out.push(self.log.message(primary, ToPrimary::LeaseGrant { number }));
        }
        if self.following.queried && self.log.durable == self.log.entries.last().sequence {
            self.following.queried = false;
            let message =
                ToPrimary::Answer { last: self.log.entries.last(), commit: self.log.commit };
            self.out.push(self.log.message(primary, message));
        }
    }

    /// Sends a keepalive while the real reply to the primary must wait for the disk or for a lease, so that the primary
    /// does not time this replica out.
    fn send_keepalive(&mut self) {
        if self.following.queried || self.log.promised_durable < self.log.promised {
            self.out.push(self.log.message(self.following.primary, ToPrimary::KEEPALIVE));
        }
    }

    /// Sends the entries from `first` on to a new primary that lacks them. A repeated request gets only one entry,
    /// because the others are still on their way unless the connection broke.
    fn send_tail(&mut self, to: ReplicaId, first: Sequence) {
        let count =
            if std::mem::replace(&mut self.following.sent_tail, true) { 1 } else { usize::MAX };
        let last = self.log.entries.last();
        for entry in self.log.entries.above(Sequence(first.0.saturating_sub(1))).take(count) {
            self.out.push(self.log.message(to, ToPrimary::Tail { entry: entry.clone(), last }));
        }
    }
}
