//! The follower role, used by non-primary members and by learners (rules 3, 5 and 6).
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

use tidewater_proto::{
    entry::Entry,
    ids::{CopyId, Position, ReplicaId, Sequence},
    peer::{FromPrimary, ToPrimary},
    record::Durability,
};

use super::{Effect, Following, Replica, Role, Time};

impl<P: Clone> Replica<P> {
    /// Follows `primary` in the promised epoch.
    pub(super) fn follow(
        &mut self,
        now: Time,
        primary: ReplicaId,
        newer: bool,
        out: &mut Vec<Effect<P>>,
    ) {
        let already = matches!(&self.role, Role::Following(f) if f.primary == primary);
        if already && !newer {
            return;
        }
        self.step_down(out);
        self.role = Role::Following(Following { primary, ..Following::default() });
        self.try_answer(now, out);
    }

    pub(super) fn receive_as_follower(
        &mut self,
        now: Time,
        from: ReplicaId,
        message: FromPrimary<P>,
        out: &mut Vec<Effect<P>>,
    ) {
        if let Role::Idle = self.role {
            // The record that made this replica idle may be stale, so follow the sender.
            self.role = Role::Following(Following { primary: from, ..Following::default() });
        }
        let Role::Following(following) = &mut self.role else {
            return;
        };
        following.primary = from;
        match message {
            FromPrimary::Append { previous, entry, commit, copy } => {
                self.take_append(copy, previous, entry, commit, out);
            }
            FromPrimary::Commit { last, commit, copy } => {
                following.refused = false;
                self.take_commit(copy, last, commit, out);
                self.send_keepalive(out);
            }
            FromPrimary::Query => {
                following.queried = true;
                self.try_answer(now, out);
                self.send_keepalive(out);
            }
            FromPrimary::Fetch { from: first } => self.send_tail(from, first, out),
            FromPrimary::LeaseAsk { number } => {
                following.asked = Some(number);
                self.try_answer(now, out);
            }
            FromPrimary::CopyBegin { copy, at, have, live, follow } => {
                self.begin_copy(copy, (at, have), (live, follow), out);
            }
            FromPrimary::CopyChunk { copy, chunk, changed, at, image } => {
                self.take_chunk(copy, (chunk, changed, at, image), out);
            }
            FromPrimary::CopyEnd { copy, at, applied } => self.end_copy(copy, at, applied, out),
            // Handled in `receive`, regardless of role.
            FromPrimary::LeaseReturn { .. } => {}
        }
    }

    /// Whether entries tagged with `copy` are acceptable. An incomplete replica accepts only entries of its
    /// current transfer, because another transfer's entries may omit payloads that only that transfer's
    /// images contain.
    fn belongs(&self, copy: CopyId) -> bool {
        let whole = self.copying.is_none() && copy == CopyId::NONE;
        whole || copy != CopyId::NONE && copy == self.copy
    }

    /// Forgets the transfer's sender once a message without a transfer id shows that the primary considers it
    /// finished.
    fn follows_on(&mut self, copy: CopyId) {
        if copy == CopyId::NONE {
            self.copied_from = None;
        }
    }

    fn take_append(
        &mut self,
        copy: CopyId,
        previous: Position,
        entry: Entry<P>,
        commit: Sequence,
        out: &mut Vec<Effect<P>>,
    ) {
        let at = entry.position;
        let next =
            previous.sequence.0.checked_add(1) == Some(at.sequence.0) && self.log.agrees(previous);
        if !self.belongs(copy) || !next || !self.adopt(entry, out) {
            self.refuse_entries(copy, out);
            return;
        }
        self.follows_on(copy);
        self.matched(at.sequence);
        self.advance_commit(commit.min(at.sequence), out);
        let in_memory = self.record.as_ref().is_some_and(|r| r.durability == Durability::Flush);
        if in_memory || self.durable >= at.sequence {
            self.acknowledge(out);
        }
    }

    fn take_commit(
        &mut self,
        copy: CopyId,
        last: Position,
        commit: Sequence,
        out: &mut Vec<Effect<P>>,
    ) {
        if !self.belongs(copy) || !self.log.agrees(last) {
            self.refuse_entries(copy, out);
            return;
        }
        self.follows_on(copy);
        self.matched(last.sequence);
        self.advance_commit(commit.min(last.sequence), out);
        self.acknowledge(out);
    }

    /// Reports a mismatch once, so that the primary resumes from this replica's position.
    pub(super) fn refuse(&mut self, copy: CopyId, out: &mut Vec<Effect<P>>) {
        self.report_mismatch(copy, None, out);
    }

    /// Reports a log mismatch. During the current transfer, requests only the missing entries and not a
    /// restart.
    pub(super) fn refuse_entries(&mut self, copy: CopyId, out: &mut Vec<Effect<P>>) {
        let behind = self.belongs(copy).then(|| self.log.last());
        self.report_mismatch(copy, behind, out);
    }

    fn report_mismatch(
        &mut self,
        copy: CopyId,
        behind: Option<Position>,
        out: &mut Vec<Effect<P>>,
    ) {
        let Role::Following(following) = &mut self.role else { return };
        if std::mem::replace(&mut following.refused, true) {
            return;
        }
        let primary = following.primary;
        if self.waits_for_space() {
            self.acknowledge(out);
            return;
        }
        self.report_state(primary, copy, behind, out);
    }

    /// Sends this replica's position: a transfer request if it is incomplete, otherwise a log mismatch.
    pub(super) fn report_state(
        &self,
        to: ReplicaId,
        copy: CopyId,
        behind: Option<Position>,
        out: &mut Vec<Effect<P>>,
    ) {
        let message: ToPrimary<P> = match self.copying {
            Some(have) => {
                let lacks = self.lacks.clone();
                ToPrimary::CopyAsk { have, lacks, copy, behind }
            }
            None => ToPrimary::Mismatch { last: self.log.last(), commit: self.commit, copy },
        };
        self.send(to, message, out);
    }

    /// Whether this is a learner with no space for catch-up data.
    fn waits_for_space(&self) -> bool {
        let learns = |r: &super::RecordView| r.learners.contains(&self.id);
        self.room.is_low() && self.record.as_ref().is_some_and(learns)
    }

    /// Records that the log matches the primary's up to `sequence`.
    fn matched(&mut self, sequence: Sequence) {
        if let Role::Following(following) = &mut self.role {
            following.refused = false;
            following.matched = following.matched.max(sequence);
        }
    }

    fn acknowledge(&mut self, out: &mut Vec<Effect<P>>) {
        let Role::Following(following) = &self.role else { return };
        if self.promised_durable < self.promised {
            return;
        }
        if self.copy == CopyId::NONE && !self.lacks.is_empty() && !self.waits_for_space() {
            // An acknowledgement cannot list lost chunks, so the primary would keep planning transfers
            // without them.
            self.refuse(CopyId::NONE, out);
            return;
        }
        let matched = following.matched.max(self.commit);
        let received = matched.min(self.log.last().sequence);
        let durable = self.durable.min(matched);
        let room = self.room;
        let filling = self.copying;
        let message = ToPrimary::Appended { received, durable, room, filling };
        self.send(following.primary, message, out);
    }

    pub(super) fn follower_persisted(&mut self, now: Time, out: &mut Vec<Effect<P>>) {
        self.drop_transferred_entries();
        self.try_answer(now, out);
        self.announce_room(out);
    }

    /// Drops the applied entries of an incomplete replica, which are never forwarded. Its checkpoint cannot advance
    /// before the transfer ends, so the log would otherwise keep every write until then (INV-BOUND).
    fn drop_transferred_entries(&mut self) {
        if self.copying.is_some()
            && !self.copy_ends
            && let Some(applied) = self.log.position(self.commit.min(self.durable))
        {
            self.log.advance_start(applied);
        }
    }

    /// Sends an acknowledgement with the current space allowance, unless a mismatch or an activation query is
    /// outstanding.
    pub(super) fn announce_room(&mut self, out: &mut Vec<Effect<P>>) {
        let Role::Following(following) = &self.role else { return };
        if !following.refused && !following.queried {
            self.acknowledge(out);
        }
    }

    /// Answers pending lease requests and activation queries, once the promise is durable and any lease
    /// granted to another primary has expired.
    pub(super) fn try_answer(&mut self, now: Time, out: &mut Vec<Effect<P>>) {
        let Role::Following(following) = &mut self.role else {
            self.activation_progress(now, out);
            return;
        };
        let primary = following.primary;
        if self.promised_durable < self.promised || !self.granter.is_free_for(primary, now) {
            return;
        }
        if let Some(number) = following.asked.take() {
            self.granter.grant(primary, number, now, &self.timing);
            self.send(primary, ToPrimary::LeaseGrant { number }, out);
        }
        let Role::Following(following) = &mut self.role else { return };
        if following.queried && self.durable == self.log.last().sequence {
            following.queried = false;
            let message = ToPrimary::Answer { last: self.log.last(), commit: self.commit };
            self.send(primary, message, out);
        }
    }

    /// Answers a probe whose real answer must wait for the disk or for a lease, so that the primary does not time
    /// this replica out.
    fn send_keepalive(&self, out: &mut Vec<Effect<P>>) {
        let Role::Following(following) = &self.role else { return };
        if following.queried || self.promised_durable < self.promised {
            self.send(following.primary, ToPrimary::KEEPALIVE, out);
        }
    }

    /// Sends the entries from `first` on to a new primary that lacks them. A repeated request gets only one entry,
    /// because the others are still on their way unless the connection broke.
    fn send_tail(&mut self, to: ReplicaId, first: Sequence, out: &mut Vec<Effect<P>>) {
        let Role::Following(following) = &mut self.role else { return };
        let count = if std::mem::replace(&mut following.sent_tail, true) { 1 } else { usize::MAX };
        let last = self.log.last();
        for entry in self.log.above(Sequence(first.0.saturating_sub(1))).take(count) {
            self.send(to, ToPrimary::Tail { entry: entry.clone(), last }, out);
        }
    }
}
