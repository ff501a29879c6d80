//! Changes of role, and the dispatch of events to the current role's handler.
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
#![expect(
    clippy::redundant_closure_for_method_calls,
    reason = "a method path is not generic over the handler's lifetime"
)]

use tidewater_proto::{
    ids::{Epoch, ReplicaId, Token},
    peer::{Envelope, FromPrimary, PeerMessage, Reply, Room, ToPrimary},
    record::SegmentRecord,
};

use super::{
    CodingEvent, Effect, Replica, Role, Time,
    activation::{Activation, ActivationHandler},
    following::{Following, FollowingHandler},
    incoming::IncomingTransferHandler,
    serving::ServingHandler,
};

impl<P: Clone> Replica<P> {
    /// Calls `handle` if this replica is a follower, and otherwise does nothing. The other `if_` methods work the same way.
    fn if_following(
        &mut self,
        now: Time,
        out: &mut Vec<Effect<P>>,
        handle: impl FnOnce(&mut FollowingHandler<'_, P>),
    ) {
        let Self { role, incoming, granter, log, record, timing, room, .. } = self;
        let Role::Following(following) = role else { return };
        let record = record.as_ref();
        let room = *room;
        handle(&mut FollowingHandler {
            following,
            incoming,
            granter,
            log,
            record,
            timing,
            room,
            now,
            out,
        });
    }

    /// Begins to serve if `handle` completes the activation.
    fn if_activating(
        &mut self,
        now: Time,
        out: &mut Vec<Effect<P>>,
        handle: impl FnOnce(&mut ActivationHandler<'_, P>) -> bool,
    ) {
        let Self { role, log, granter, record, timing, .. } = self;
        let (Role::Activating(activation), Some(record)) = (role, record) else { return };
        let is_incomplete = self.incoming.have.is_some();
        let mut handler =
            ActivationHandler { activation, log, granter, record, timing, is_incomplete, now, out };
        if handle(&mut handler) {
            self.role = Role::Serving(Box::new(handler.finish(self.lease_numbers)));
            self.if_serving(now, out, |s| s.begin());
        }
    }

    pub(super) fn if_serving(
        &mut self,
        now: Time,
        out: &mut Vec<Effect<P>>,
        handle: impl FnOnce(&mut ServingHandler<'_, P>),
    ) {
        let Self { role, log, record, timing, room, .. } = self;
        let (Role::Serving(serving), Some(record)) = (role, record) else { return };
        handle(&mut ServingHandler { serving, log, record, timing, room: *room, now, out });
    }

    pub(super) fn incoming_handler<'a>(
        &'a mut self,
        out: &'a mut Vec<Effect<P>>,
    ) -> IncomingTransferHandler<'a, P> {
        let Self { role, incoming, log, .. } = self;
        let following = if let Role::Following(following) = role { Some(following) } else { None };
        IncomingTransferHandler { incoming, following, log, out }
    }

    pub(super) fn take_record(&mut self, record: &SegmentRecord, out: &mut Vec<Effect<P>>) {
        let known = self.record.as_ref().and_then(|known| known.snapshot);
        if record.snapshots.live.last().copied() > known {
            self.refuse_unsequenced(out);
        }
        self.record = Some(record.into());
    }

    pub(super) fn configure(
        &mut self,
        now: Time,
        record: &SegmentRecord,
        out: &mut Vec<Effect<P>>,
    ) {
        if self.record.as_ref().is_some_and(|known| record.revision < known.revision) {
            return;
        }
        let was_recovering = self.is_recovering();
        self.take_record(record, out);
        if record.epoch < self.log.promised {
            return;
        }
        let newer = record.epoch > self.log.promised;
        if newer {
            self.log.promise(record.epoch, record.token, out);
        }
        if record.is_recovering() && !was_recovering {
            self.begin_recovery(out);
        }
        let leads = record.primary == self.log.id && record.primary_run == self.run;
        let takes_part = record.member(self.log.id).is_some()
            || record.learners.iter().any(|l| l.replica == self.log.id);
        if leads {
            self.lead(now, record, out);
        } else if takes_part && record.primary != self.log.id {
            self.follow(now, record.primary, newer, out);
        } else {
            self.step_down(out);
            // An idle replica learns of no more commits, so clients must retry at the new primary.
            self.log.fail_waiters(self.log.commit, out);
        }
    }

    /// Becomes primary of the promised epoch. `record` must name this replica and this process run.
    fn lead(&mut self, now: Time, record: &SegmentRecord, out: &mut Vec<Effect<P>>) {
        let epoch = self.log.promised;
        match &self.role {
            Role::Activating(a) if a.epoch == epoch => {}
            Role::Serving(s) if s.may_continue_in(epoch) => {
                self.if_serving(now, out, |s| s.reconfigure());
            }
            Role::Activating(_) | Role::Serving(_) | Role::Idle | Role::Following(_) => {
                self.step_down(out);
                let others = record.members.iter().map(|m| m.replica).filter(|m| *m != self.log.id);
                self.role = Role::Activating(Activation::new(epoch, others, now));
                self.if_activating(now, out, |a| a.begin());
            }
        }
    }

    /// Follows `primary` in the promised epoch.
    fn follow(&mut self, now: Time, primary: ReplicaId, newer: bool, out: &mut Vec<Effect<P>>) {
        let already = matches!(&self.role, Role::Following(f) if f.primary == primary);
        if already && !newer {
            return;
        }
        self.step_down(out);
        self.role = Role::Following(Following::new(primary));
        self.if_following(now, out, |f| f.try_answer());
    }

    /// Makes the replica idle. A serving primary returns its leases and refuses unsequenced requests. Sequenced writes keep
    /// waiting, because the next primary may commit them.
    pub(super) fn step_down(&mut self, out: &mut Vec<Effect<P>>) {
        let Role::Serving(serving) = std::mem::replace(&mut self.role, Role::Idle) else {
            return;
        };
        let number = serving.leases.last_number();
        self.lease_numbers = number;
        for &peer in serving.peers.keys() {
            out.push(self.log.message(peer, FromPrimary::LeaseReturn { number }));
        }
        serving.refuse_all(self.record.as_ref(), out);
    }

    pub(super) fn receive(&mut self, now: Time, envelope: Envelope<P>, out: &mut Vec<Effect<P>>) {
        let Envelope { from, to, epoch, message, .. } = envelope;
        if to != self.log.id {
            return;
        }
        match message {
            // Accept a lease return from any epoch: the former primary may be behind or ahead of this
            // replica.
            PeerMessage::Primary(FromPrimary::LeaseReturn { number }) => {
                self.granter.returned(from, number);
                self.if_following(now, out, |f| f.try_answer());
                self.if_activating(now, out, |a| a.progress());
            }
            PeerMessage::Primary(message) => self.receive_from(now, from, epoch, message, out),
            PeerMessage::Answer(message) => self.receive_as_leader(now, from, epoch, message, out),
        }
    }

    fn receive_from(
        &mut self,
        now: Time,
        from: ReplicaId,
        epoch: Epoch,
        message: FromPrimary<P>,
        out: &mut Vec<Effect<P>>,
    ) {
        if epoch < self.log.promised {
            out.push(self.log.message(from, ToPrimary::Stale));
            return;
        }
        if epoch > self.log.promised {
            self.log.promise(epoch, self.log.token_durable, out);
            self.step_down(out);
        }
        if let Role::Idle = self.role {
            // The replica has just stepped down, or the record that made it idle may be stale. It follows the sender.
            self.role = Role::Following(Following::new(from));
        }
        self.if_following(now, out, |f| f.receive(from, message));
    }

    fn receive_as_leader(
        &mut self,
        now: Time,
        from: ReplicaId,
        epoch: Epoch,
        message: ToPrimary<P>,
        out: &mut Vec<Effect<P>>,
    ) {
        if let (ToPrimary::Stale, true) = (&message, epoch > self.log.promised) {
            // A newer epoch exists, so stop serving. The next record will name its primary.
            self.log.promise(epoch, self.log.token_durable, out);
            self.step_down(out);
            return;
        }
        match &self.role {
            Role::Activating(a) if a.epoch == epoch => {
                self.if_activating(now, out, |a| a.receive(from, message));
            }
            Role::Serving(_) => self.if_serving(now, out, |s| s.receive(from, epoch, &message)),
            Role::Activating(_) | Role::Idle | Role::Following(_) => {}
        }
    }

    pub(super) fn persisted(&mut self, now: Time, count: u64, out: &mut Vec<Effect<P>>) {
        self.log.persisted(count);
        match &self.role {
            Role::Idle => {}
            Role::Following(_) => self.if_following(now, out, |f| f.persisted()),
            Role::Activating(_) => self.if_activating(now, out, |a| a.progress()),
            Role::Serving(_) => self.if_serving(now, out, |s| s.progress()),
        }
    }

    pub(super) fn tick(&mut self, now: Time, out: &mut Vec<Effect<P>>) {
        match &self.role {
            Role::Idle => {}
            Role::Following(_) => self.if_following(now, out, |f| f.try_answer()),
            Role::Activating(_) => self.if_activating(now, out, |a| a.tick()),
            Role::Serving(_) => self.if_serving(now, out, |s| s.tick()),
        }
    }

    /// Handles a change in the local server's allowance for new chunks.
    pub(super) fn take_room(&mut self, now: Time, room: Room, out: &mut Vec<Effect<P>>) {
        if std::mem::replace(&mut self.room, room) == room {
            return;
        }
        match &self.role {
            Role::Following(_) => self.if_following(now, out, |f| f.announce_room()),
            Role::Serving(_) => {
                self.if_serving(now, out, |s| s.request_handler().resume_allocations());
            }
            Role::Idle | Role::Activating(_) => {}
        }
    }

    pub(super) fn coding_event(
        &mut self,
        now: Time,
        event: CodingEvent<P>,
        out: &mut Vec<Effect<P>>,
    ) {
        // The driver waits for the reply to a thaw, so a replica that does not serve must refuse the thaw.
        if let (CodingEvent::Thaw { id, .. }, None) = (&event, self.role.serving()) {
            let refusal = self.admit(Epoch::default(), Token::default()).err();
            out.extend(refusal.map(|refusal| Effect::Reply(*id, Reply::Refused(refusal))));
        }
        self.if_serving(now, out, |s| s.request_handler().coding_event(event));
    }

    pub(super) fn connected(&mut self, now: Time, peer: ReplicaId, out: &mut Vec<Effect<P>>) {
        match &self.role {
            Role::Serving(_) => self.if_serving(now, out, |s| s.connected(peer)),
            Role::Following(_) => self.if_following(now, out, |f| f.connected(peer)),
            Role::Idle if self.incoming.sender == Some(peer) => {
                let copy = self.incoming.id;
                self.incoming_handler(out).report_state(peer, copy, None);
            }
            Role::Activating(_) | Role::Idle => {}
        }
    }

    pub(super) fn refused(&mut self, now: Time, peer: ReplicaId) {
        match &mut self.role {
            Role::Serving(s) => {
                if let Some(peer) = s.peers.get_mut(&peer) {
                    peer.refused_since.get_or_insert(now);
                }
            }
            Role::Activating(a) => a.refused(peer),
            Role::Idle | Role::Following(_) => {}
        }
    }

    /// After a local stall, extends peer timeouts so that queued replies are read first.
    pub(super) fn stood_still(&mut self, now: Time) {
        let timing = &self.timing;
        match &mut self.role {
            Role::Idle | Role::Following(_) => {}
            Role::Activating(activation) => activation.extend_timeouts(now, timing),
            Role::Serving(serving) => serving.extend_timeouts(now, timing),
        }
    }

    pub(super) fn saturated(&mut self, peer: ReplicaId, progress_at: Time) {
        match &mut self.role {
            Role::Idle | Role::Following(_) => {}
            Role::Activating(activation) => activation.saturated(peer, progress_at),
            Role::Serving(serving) => {
                serving.peers.entry(peer).and_modify(|peer| peer.saturated(progress_at));
            }
        }
    }
}
