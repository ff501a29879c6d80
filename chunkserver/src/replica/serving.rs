//! The primary role: commits, leases, and removal and promotion of peers (rules 1 to 8).
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

use std::{collections::BTreeMap, time::Duration};

use tidewater_proto::{
    ids::{CopyId, Epoch, Position, ReplicaId, Sequence, Token},
    peer::{FromPrimary, Room, ToPrimary},
    record::Durability,
};

use super::{
    Effect, Reason, Replica, Role, Time, Timing,
    allocation::NewChunks,
    catchup::OutgoingTransfer,
    client_lease::ClientLease,
    coding::Coding,
    flow::Flow,
    inheritance::Inheritance,
    lease::Holder,
    requests::{ParkedRead, PendingCompare, PendingWrite},
    room,
};

/// A learner this close to the end of the log is proposed as a member.
pub(super) const CAUGHT_UP_ENTRIES: u64 = 256;

/// The primary's replication state for another replica.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Peer {
    pub(super) part: Part,
    /// Entries up to here were sent on the present connection.
    pub(super) sent: Sequence,
    pub(super) received: Sequence,
    pub(super) durable: Sequence,
    /// Number of new chunks that entries after `received` may allocate on the peer.
    pub(super) room: Room,
    /// Flow control while the peer is catching up.
    pub(super) flow: Flow,
    /// The peer is a learner on a slow server. Commits never wait for it, and it follows only while the log
    /// has the entries it needs.
    pub(super) aside: bool,
    /// Set when a member has refused entries, which are then resent under flow control.
    pub(super) refused: Option<Refused>,
    /// Time of the oldest unanswered request. Timeouts start here, because an idle peer has no reason to
    /// send.
    pub(super) asked: Option<Time>,
    /// The last progress of a saturated link to the peer.
    pub(super) link_progress_at: Time,
    pub(super) refused_since: Option<Time>,
    /// End of the log when this learner stalled during promotion. It must reach this sequence before another
    /// attempt.
    stuck_at: Option<Sequence>,
}

impl Peer {
    pub(super) fn is_saturated(&self, timing: &Timing, now: Time) -> bool {
        self.link_progress_at > Time::default() && now.since(self.link_progress_at) < timing.silence
    }

    /// Whether a request has been unanswered for `limit`, apart from its wait for a saturated link.
    fn is_late(&self, limit: Duration, timing: &Timing, now: Time) -> bool {
        self.asked.is_some_and(|at| timing.unanswered(at, self.link_progress_at, now) >= limit)
    }
}

/// Retransmission state for a member that reported missing entries.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct Refused {
    from: Sequence,
    /// The member refused twice at the same position, so its journal is full. Send one entry at a time until
    /// it has room.
    pub(super) again: bool,
    since: Time,
}

/// A peer's replication mode.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) enum Part {
    /// A member, whose acknowledgement every commit requires.
    Member,
    /// A learner whose position has been requested but is not yet known.
    Probed,
    /// A learner that is catching up from the log.
    Follows,
    /// A learner that is receiving a chunk transfer as well as the log.
    Copies(OutgoingTransfer),
}

impl Part {
    /// Whether the peer is a learner that is being sent log entries.
    pub(super) fn streams(&self) -> bool {
        match self {
            Self::Follows => true,
            Self::Copies(copy) => copy.begun(),
            Self::Member | Self::Probed => false,
        }
    }
}

/// State of a serving primary.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Serving<P> {
    pub(super) epoch: Epoch,
    /// First epoch of this replica's uninterrupted term as primary.
    pub(super) since: Epoch,
    pub(super) token: Token,
    /// Writes up to here may have been accepted with an older token.
    token_from: Sequence,
    /// The epoch's first entry; nothing is served before it is committed.
    activation: Sequence,
    pub(super) peers: BTreeMap<ReplicaId, Peer>,
    pub(super) leases: Holder,
    /// The learner being promoted. Commits and leases require it until the outcome is known.
    pub(super) adding: Option<ReplicaId>,
    /// Durable sequence and time of the last progress by `adding`.
    progress: (Sequence, Time),
    /// The promotion has been proposed, so `adding` may become a member at any moment.
    offered: bool,
    pub(super) proposed_at: Option<Time>,
    reported_at: Option<Time>,
    pub(super) probed_at: Time,
    /// The commit point sent with the latest probe.
    pub(super) announced: Sequence,
    pub(super) reads: Vec<ParkedRead>,
    pub(super) compares: Vec<PendingCompare<P>>,
    pub(super) blocked_writes: Vec<PendingWrite<P>>,
    pub(super) new_chunks: NewChunks<P>,
    pub(super) coding: Coding<P>,
    pub(super) inheritance: Inheritance,
    pub(super) client_lease: ClientLease,
    /// With `flush` durability, the highest sequence acknowledged to clients. It may be uncommitted.
    advertised: Sequence,
    /// Id of the most recently started transfer.
    pub(super) copies: CopyId,
}

impl<P> Serving<P> {
    pub(super) fn new(
        epoch: Epoch,
        token: Token,
        activation: Sequence,
        lease_numbers: u64,
    ) -> Self {
        Self {
            epoch,
            since: epoch,
            token,
            token_from: activation,
            activation,
            peers: BTreeMap::new(),
            leases: Holder::new(lease_numbers),
            adding: None,
            progress: Default::default(),
            offered: false,
            proposed_at: None,
            reported_at: None,
            probed_at: Time::default(),
            announced: Sequence(0),
            reads: Vec::new(),
            compares: Vec::new(),
            blocked_writes: Vec::new(),
            new_chunks: NewChunks::default(),
            coding: Coding::default(),
            inheritance: Inheritance::default(),
            client_lease: ClientLease::default(),
            advertised: Sequence(0),
            copies: CopyId::NONE,
        }
    }

    pub(super) fn add_member(&mut self, replica: ReplicaId, behind: Sequence) {
        self.add(replica, Part::Member, behind);
    }

    pub(super) fn add_learner(&mut self, replica: ReplicaId) {
        self.add(replica, Part::Probed, Sequence(0));
    }

    /// Marks exactly these learners as slow, so that commits do not wait for them.
    pub(super) fn set_aside(&mut self, aside: &[ReplicaId]) {
        for (replica, peer) in &mut self.peers {
            peer.aside = aside.contains(replica);
        }
    }

    fn add(&mut self, replica: ReplicaId, part: Part, behind: Sequence) {
        let peer = Peer {
            part,
            sent: behind,
            received: Sequence(0),
            durable: Sequence(0),
            // Allow one new chunk at a time until the peer reports its space.
            room: Room(1),
            flow: Flow::default(),
            aside: false,
            refused: None,
            asked: None,
            link_progress_at: Time::default(),
            refused_since: None,
            stuck_at: None,
        };
        self.peers.insert(replica, peer);
    }

    /// Whether the activation is committed.
    pub(super) fn is_active(&self, commit: Sequence) -> bool {
        commit >= self.activation
    }

    /// The log sequence that must commit before the primary reports its epoch and fencing token to meta as active.
    pub(super) fn report_at(&self) -> Sequence {
        self.activation.max(self.token_from)
    }

    fn counts(&self, replica: ReplicaId, peer: &Peer) -> bool {
        matches!(peer.part, Part::Member) || self.adding == Some(replica)
    }

    /// Whether `replica` is a member, or has been proposed and so may already be one.
    fn counts_for_good(&self, replica: ReplicaId) -> bool {
        let is_member = |peer: &Peer| matches!(peer.part, Part::Member);
        self.peers.get(&replica).is_some_and(is_member)
            || self.offered && self.adding == Some(replica)
    }

    /// The peers required for every commit and every read lease.
    pub(super) fn required(&self) -> impl Iterator<Item = (ReplicaId, &Peer)> {
        self.peers.iter().map(|(&r, p)| (r, p)).filter(|(r, p)| self.counts(*r, p))
    }

    /// Whether reads may be answered at `now`.
    pub(super) fn has_lease(&self, now: Time) -> bool {
        self.leases.covers(self.required().map(|(r, _)| r), now)
    }

    fn members(&self) -> usize {
        1 + self.peers.values().filter(|p| matches!(p.part, Part::Member)).count()
    }

    /// The peers that commits need, and whose replies are overdue by half the failure timeout.
    pub(super) fn late_members(&self, timing: &Timing, now: Time) -> Vec<ReplicaId> {
        let is_late = |peer: &Peer| {
            peer.is_late(timing.silence / 2, timing, now) || peer.refused_since.is_some()
        };
        self.required().filter(|(_, peer)| is_late(peer)).map(|(replica, _)| replica).collect()
    }

    /// After a local stall, extends peer timeouts so that queued replies are read first.
    pub(super) fn extend_timeouts(&mut self, now: Time, timing: &Timing) {
        let silent = timing.nearly(timing.silence, now);
        let refused = timing.nearly(timing.refused, now);
        for peer in self.peers.values_mut() {
            peer.asked = peer.asked.map(|at| at.max(silent));
            peer.refused_since = peer.refused_since.map(|at| at.max(refused));
            if let Some(refused) = &mut peer.refused {
                refused.since = refused.since.max(timing.nearly(timing.crowded(), now));
            }
        }
    }
}

impl<P: Clone> Replica<P> {
    /// Applies a new record in which this replica remains primary, in the same epoch or the next.
    pub(super) fn reconfigure(&mut self, now: Time, out: &mut Vec<Effect<P>>) {
        let epoch = self.promised;
        let commit = self.commit;
        let last = self.log.last().sequence;
        let Some(record) = &self.record else { return };
        let token = record.token;
        let record_epoch = record.epoch;
        let Role::Serving(s) = &mut self.role else { return };
        let members = &record.members;
        let learners = &record.learners;
        s.peers.retain(|r, _| members.contains(r) || learners.contains(r));
        for &replica in members.iter().filter(|r| **r != self.id) {
            match s.peers.get_mut(&replica) {
                Some(peer) => peer.part = Part::Member,
                None => s.add_member(replica, commit),
            }
        }
        for &replica in learners {
            // The learner may still be listed as a member here, if an intermediate record was missed.
            if s.peers.get(&replica).is_none_or(|known| matches!(known.part, Part::Member)) {
                s.leases.forget(replica);
                s.add_learner(replica);
            }
        }
        s.set_aside(&record.aside);
        // Cancel the promotion of a learner that has left the record.
        if s.adding.is_some_and(|adding| !s.peers.contains_key(&adding)) {
            s.adding = None;
            s.offered = false;
        }
        // Reset proposals only for a new epoch. A rejected proposal also returns a record, and must stay rate
        // limited.
        if record_epoch > s.epoch {
            s.adding = None;
            s.offered = false;
            s.proposed_at = None;
            // The next step of a repair or migration waits for this epoch's report.
            s.reported_at = None;
            // Restart transfers. If the learner saw the new epoch first, both sides have dropped messages
            // that are never resent.
            for peer in s.peers.values_mut().filter(|p| matches!(p.part, Part::Copies(_))) {
                peer.part = Part::Probed;
                peer.flow.broken();
            }
        }
        s.epoch = epoch;
        if token > s.token {
            s.token = token;
            s.token_from = last;
            s.client_lease.fence();
            s.reported_at = None;
        }
        if token > self.token_durable && record_epoch == self.promised {
            self.promise(epoch, token, out);
        }
        self.ask_leases(now, out);
        self.push_all(out);
        self.probe_learners(out);
        self.probe(now, out);
        self.serving_progress(now, out);
        self.resume_allocations(now, out);
    }

    /// Stops serving, returns the leases and refuses unsequenced requests. Sequenced writes keep waiting,
    /// because the next primary may commit them.
    pub(super) fn step_down(&mut self, out: &mut Vec<Effect<P>>) {
        let Role::Serving(serving) = std::mem::replace(&mut self.role, Role::Idle) else {
            return;
        };
        let number = serving.leases.last_number();
        self.lease_numbers = number;
        for &peer in serving.peers.keys() {
            self.send(peer, FromPrimary::LeaseReturn { number }, out);
        }
        self.refuse_all(*serving, out);
    }

    pub(super) fn ask_leases(&mut self, now: Time, out: &mut Vec<Effect<P>>) {
        let Role::Serving(s) = &mut self.role else { return };
        let number = s.leases.ask(now);
        let mut granters = Vec::with_capacity(s.peers.len());
        for (&replica, peer) in &mut s.peers {
            // On a saturated link, a learner's probes can wait behind its data for longer than any timeout. A lease
            // request passes that data, and its reply shows that the learner exists.
            let is_delayed =
                peer.asked.is_some_and(|at| peer.link_progress_at > at.after(self.timing.silence));
            if is_delayed || matches!(peer.part, Part::Member | Part::Follows) {
                peer.asked.get_or_insert(now);
                granters.push(replica);
            }
        }
        for granter in granters {
            self.send(granter, FromPrimary::LeaseAsk { number }, out);
        }
    }

    pub(super) fn receive_as_leader(
        &mut self,
        now: Time,
        from: ReplicaId,
        epoch: Epoch,
        message: ToPrimary<P>,
        out: &mut Vec<Effect<P>>,
    ) {
        if let (ToPrimary::Stale, true) = (&message, epoch > self.promised) {
            // A newer epoch exists, so stop serving. The next record will name its primary.
            self.promise(epoch, self.token_durable, out);
            self.step_down(out);
            return;
        }
        match &mut self.role {
            Role::Activating(a) if a.epoch == epoch => {
                self.receive_as_activating(now, from, message, out);
            }
            Role::Serving(s) if epoch >= s.since && epoch <= s.epoch => {
                let Some(peer) = s.peers.get_mut(&from) else { return };
                peer.asked = None;
                peer.refused_since = None;
                // A keepalive means that the learner acknowledges nothing until its disk has stored the epoch.
                if peer.part.streams() && matches!(message, ToPrimary::LeaseGrant { number: 0 }) {
                    peer.stall();
                }
                self.receive_as_serving(now, from, &message, out);
            }
            Role::Activating(_) | Role::Serving(_) | Role::Idle | Role::Following(_) => {}
        }
    }

    fn receive_as_serving(
        &mut self,
        now: Time,
        from: ReplicaId,
        message: &ToPrimary<P>,
        out: &mut Vec<Effect<P>>,
    ) {
        match *message {
            ToPrimary::Appended { received, durable, room, filling } => {
                // The peer's room is recorded first, because the acknowledgement can release writes that need new chunks.
                if let Role::Serving(s) = &mut self.role
                    && let Some(peer) = s.peers.get_mut(&from)
                {
                    peer.room = room;
                }
                match filling {
                    Some(have) => self.take_ack_of_filling(now, from, received, have, out),
                    None => self.take_ack(now, from, received, durable, out),
                }
                self.resume_allocations(now, out);
            }
            ToPrimary::Mismatch { last, commit, copy } => {
                if !self.copies_other(from, copy) {
                    self.take_mismatch(now, from, last, commit, out);
                }
            }
            ToPrimary::LeaseGrant { number } => {
                let timing = self.timing;
                if let Role::Serving(s) = &mut self.role {
                    s.leases.granted(from, number, &timing);
                }
                // Reads and the promotion of a learner may both have been waiting for this grant.
                self.serve_reads(now, out);
                self.propose_promotion(now, out);
            }
            // A damaged learner is reopened once its server receives the record that makes it a learner.
            ToPrimary::Lost { partly: true } if !self.is_member(from) => {}
            ToPrimary::Lost { partly } => self.propose_lost(now, from, partly, out),
            ToPrimary::CopyAsk { have, ref lacks, copy, behind: None } => {
                if !self.copies_other(from, copy) {
                    self.start_copy(now, from, (have, lacks.clone()), out);
                }
            }
            ToPrimary::CopyAsk { have, ref lacks, copy, behind: Some(last) } => {
                self.send_beside_copy(now, (from, copy), (have, lacks.clone()), last, out);
            }
            ToPrimary::CopyTaken { copy, chunk } => self.copy_taken(from, copy, chunk, out),
            ToPrimary::CopyEnded { copy, at } => self.copy_completed(now, from, copy, at, out),
            // The caller handles `Stale`, and the other two matter only during activation.
            ToPrimary::Stale | ToPrimary::Answer { .. } | ToPrimary::Tail { .. } => {}
        }
    }

    fn take_ack(
        &mut self,
        now: Time,
        from: ReplicaId,
        received: Sequence,
        durable: Sequence,
        out: &mut Vec<Effect<P>>,
    ) {
        let last = self.log.last().sequence;
        let Role::Serving(s) = &mut self.role else { return };
        let Some(peer) = s.peers.get_mut(&from) else { return };
        peer.flow.received(received);
        if let Part::Copies(_) = peer.part {
            // This acknowledgement predates the transfer.
            return;
        }
        let joins = matches!(peer.part, Part::Probed);
        if joins {
            if self.log.position(received.min(last)).is_none() {
                // The learner needs a transfer but has no space for one, so it is probed again later. But it may be full of
                // chunks that have since been freed, and only the start of a transfer makes it drop them.
                if peer.room.is_low() && received > Sequence(0) && received < self.freed {
                    self.start_copy(now, from, (received, Vec::new()), out);
                }
                return;
            }
            // The learner's log matched the probe.
            peer.part = Part::Follows;
            peer.sent = received.min(last);
            peer.flow.broken();
        }
        peer.received = peer.received.max(received.min(last));
        peer.durable = peer.durable.max(durable.min(last));
        if let Some(refused) = &mut peer.refused
            && received > refused.from
        {
            refused.again = false;
            // Lift flow control once the member's backlog has been sent.
            peer.refused.take_if(|_| peer.sent == last);
        }
        self.push(from, out);
        if joins {
            self.ask_leases(now, out);
        }
        self.trim_log();
        self.serving_progress(now, out);
    }

    fn take_mismatch(
        &mut self,
        now: Time,
        from: ReplicaId,
        last: Position,
        commit: Sequence,
        out: &mut Vec<Effect<P>>,
    ) {
        let log_start = self.log.start().sequence;
        let agrees = self.log.agrees(last) && last.sequence >= log_start;
        let committed = self.commit;
        let end = self.log.last().sequence;
        let Role::Serving(s) = &mut self.role else { return };
        let Some(peer) = s.peers.get_mut(&from) else { return };
        // A member that lacks entries that it has acknowledged has lost data, so resending is not enough.
        let forgot = last.sequence < peer.durable || last.sequence < log_start;
        let joins = matches!(peer.part, Part::Probed);
        peer.flow.broken();
        match peer.part {
            Part::Member if forgot => {
                self.propose_lost(now, from, false, out);
                return;
            }
            Part::Member => {
                // A member has all committed entries, so the commit point is always a valid place to resume.
                peer.sent = if agrees { last.sequence } else { committed };
                let before = peer.refused.filter(|refused| refused.from == peer.sent);
                let since = before.map_or(now, |refused| refused.since);
                let refused = Refused { from: peer.sent, again: before.is_some(), since };
                // If no entries are missing, the member was only reporting its position.
                peer.refused = (peer.sent != end).then_some(refused);
            }
            // A learner takes the cheapest way that the retained log allows: from its last entry, from its commit point, or
            // by copying chunks.
            Part::Probed | Part::Follows if agrees => {
                peer.part = Part::Follows;
                peer.sent = last.sequence;
            }
            Part::Probed | Part::Follows if commit >= log_start => {
                peer.part = Part::Follows;
                peer.sent = commit;
            }
            Part::Probed | Part::Follows | Part::Copies(_) => {
                self.start_copy(now, from, (commit, Vec::new()), out);
                return;
            }
        }
        if !joins && peer.part.streams() {
            peer.stall();
        }
        self.push(from, out);
        // A learner's promotion needs its grant, so the request goes out before it has caught up.
        if joins {
            self.ask_leases(now, out);
        }
    }

    /// Commits the entries that are durable on all required replicas, and resumes the work waiting for them.
    pub(super) fn serving_progress(&mut self, now: Time, out: &mut Vec<Effect<P>>) {
        let limit = self.commit_limit(now);
        let own = self.durable.min(limit);
        let Role::Serving(s) = &self.role else { return };
        let commit = s.required().map(|(_, p)| p.durable).fold(own, Sequence::min);
        let in_memory = s.required().map(|(_, p)| p.received);
        let in_memory = in_memory.fold(self.log.last().sequence.min(limit), Sequence::min);
        self.advance_commit(commit, out);
        if let Role::Serving(s) = &mut self.role {
            s.new_chunks.committed(self.commit);
        }
        let flush_mode = self.record.as_ref().is_some_and(|r| r.durability == Durability::Flush);
        if flush_mode {
            // A write is acknowledged when every member has it in memory.
            self.settle_waiters(in_memory, out);
            if let Role::Serving(s) = &mut self.role {
                s.advertised = s.advertised.max(in_memory);
            }
        }
        self.copies_progress(out);
        self.report_active(now, out);
        self.serve_reads(now, out);
        self.propose_promotion(now, out);
    }

    /// Reports the epoch and token once the epoch is active, the token is durable and writes with older
    /// tokens are committed. Repeats until the record confirms them.
    fn report_active(&mut self, now: Time, out: &mut Vec<Effect<P>>) {
        let commit = self.commit;
        let durable = self.token_durable;
        let shown = self.record.as_ref().and_then(|r| r.active);
        let repeat = self.timing.repeat * 5;
        let Role::Serving(s) = &mut self.role else { return };
        let ready = commit >= s.report_at() && durable >= s.token;
        let lately = s.reported_at.is_some_and(|at| now.since(at) < repeat);
        // The report of a new token lets its holder write, which would make a leased read stale.
        let is_leased = s.client_lease.has_older_lease(now);
        if !ready || is_leased || lately || shown == Some((s.epoch, s.token)) {
            return;
        }
        s.reported_at = Some(now);
        out.push(Effect::Active { epoch: s.epoch, token: s.token });
    }

    pub(super) fn serving_tick(&mut self, now: Time, out: &mut Vec<Effect<P>>) {
        let timing = self.timing;
        let last = self.log.last().sequence;
        let Role::Serving(s) = &self.role else { return };
        let behind = s.peers.values().any(|p| p.durable < last && !p.aside);
        let wait = if behind { timing.repeat } else { timing.renew };
        let probe = now.since(s.probed_at) >= wait;
        self.renew_leases(now, out);
        if probe {
            self.probe(now, out);
        }
        self.propose_removal(now, out);
        self.time_shortage(now, out);
        self.mark_near_learners();
        self.serving_progress(now, out);
    }

    fn may_propose(&mut self, now: Time) -> bool {
        let repeat = self.timing.repeat;
        let Role::Serving(s) = &mut self.role else { return false };
        if s.proposed_at.is_some_and(|at| now.since(at) < repeat) {
            return false;
        }
        s.proposed_at = Some(now);
        true
    }

    /// Proposes removing a peer that is unresponsive, or a member that blocks commits for lack of space.
    /// Never shrinks the membership below the floor.
    ///
    /// The primary normally refuses writes that a member has no space for, but the member may have freed a
    /// chunk that is still allocated here.
    fn propose_removal(&mut self, now: Time, out: &mut Vec<Effect<P>>) {
        let timing = self.timing;
        let floor = self.record.as_ref().map_or(usize::MAX, |r| r.floor);
        let Role::Serving(s) = &self.role else { return };
        let above_floor = s.members() > floor;
        let lasts = |since: Option<Time>, limit| since.is_some_and(|at| now.since(at) >= limit);
        let silent = |p: &Peer, silence, refused| {
            p.is_late(silence, &timing, now) || lasts(p.refused_since, refused)
        };
        // Use half the timeout, because the peers' timers started at different moments.
        let in_doubt = |p: &Peer| silent(p, timing.silence / 2, Duration::ZERO);
        let members = || s.peers.values().filter(|p| matches!(p.part, Part::Member));
        let alone = members().count() > 1 && members().all(in_doubt);
        let (silence, refused) =
            if alone { (timing.alone(), timing.alone()) } else { (timing.silence, timing.refused) };
        let stuck =
            |p: &Peer| p.refused.is_some_and(|r| r.again && lasts(Some(r.since), timing.crowded()));
        let has_no_space = |p: &Peer| p.room.is_low() && stuck(p);
        let leaves = |p: &Peer| match p.part {
            _ if p.aside => None,
            Part::Member if !above_floor => None,
            Part::Member if silent(p, silence, refused) => Some(Reason::Silent),
            Part::Member => has_no_space(p).then_some(Reason::NoSpace),
            _ => silent(p, timing.silence, timing.refused).then_some(Reason::Silent),
        };
        let gone = s.peers.iter().find_map(|(&replica, p)| Some((replica, leaves(p)?)));
        let Some((replica, reason)) = gone else { return };
        let epoch = s.epoch;
        if self.may_propose(now) {
            out.push(Effect::Propose { epoch, change: reason.change(replica), reason });
        }
    }

    fn is_member(&self, peer: ReplicaId) -> bool {
        let Role::Serving(s) = &self.role else { return false };
        s.peers.get(&peer).is_some_and(|peer| matches!(peer.part, Part::Member))
    }

    /// Proposes removing a replica that has lost some or all of its data.
    pub(super) fn propose_lost(
        &mut self,
        now: Time,
        replica: ReplicaId,
        partly: bool,
        out: &mut Vec<Effect<P>>,
    ) {
        let Role::Serving(s) = &self.role else { return };
        let epoch = s.epoch;
        if self.may_propose(now) {
            let reason = Reason::of_loss(partly);
            out.push(Effect::Propose { epoch, change: reason.change(replica), reason });
        }
    }

    /// Promotes a caught-up learner (rule 8) in three steps: require it for new commits, wait until it has
    /// all committed entries, then propose it. It therefore has every committed entry whenever the promotion
    /// takes effect.
    fn propose_promotion(&mut self, now: Time, out: &mut Vec<Effect<P>>) {
        let commit = self.commit;
        let last = self.log.last().sequence;
        let timing = self.timing;
        let Role::Serving(s) = &mut self.role else { return };
        if !s.is_active(commit) {
            return;
        }
        // A slow link reports its progress at long intervals. Each cancellation lets commits overtake the learner again.
        let answers = |p: &Peer| {
            let limit =
                if p.is_saturated(&timing, now) { timing.silence } else { timing.repeat * 2 };
            !p.is_late(limit, &timing, now)
        };
        // A learner without space qualifies only if its outstanding entries allocate no chunks.
        let takes_all = |p: &Peer| {
            !p.room.is_low() || p.durable >= commit && s.new_chunks.behind(p.durable) == 0
        };
        let gets_on = |p: &Peer| p.stuck_at.is_none_or(|at| p.durable >= at);
        let is_awaited = |p: &Peer| matches!(p.part, Part::Follows) && !p.aside;
        let follows = |p: &Peer| is_awaited(p) && answers(p) && takes_all(p) && gets_on(p);
        if let Some(peer) = s.adding.and_then(|adding| s.peers.get_mut(&adding)) {
            if peer.durable > s.progress.0 || peer.durable == last {
                s.progress = (peer.durable, now);
            } else if timing.unanswered(s.progress.1, peer.flow.starved_at, now) >= timing.silence {
                peer.stuck_at = Some(last);
            }
        }
        // A promotion that has not been proposed can be cancelled locally.
        if !s.offered && s.adding.is_some_and(|r| !s.peers.get(&r).is_some_and(follows)) {
            s.adding = None;
        }
        if s.adding.is_none() {
            let near = |p: &Peer| follows(p) && p.durable.0 + CAUGHT_UP_ENTRIES >= last.0;
            // Reads will need the learner's lease, which it cannot grant just after a restart.
            let may_join =
                |(r, p): &(&ReplicaId, &Peer)| near(p) && s.leases.covers([**r].into_iter(), now);
            let Some((&next, peer)) = s.peers.iter().find(may_join) else { return };
            s.adding = Some(next);
            s.progress = (peer.durable, now);
            // Commits now wait for the learner, so send its backlog without flow control.
            self.push(next, out);
        }
        let Role::Serving(s) = &mut self.role else { return };
        let Some(replica) = s.adding else { return };
        let has_all = |p: &Peer| p.durable >= commit && p.received >= s.advertised;
        let whole = s.peers.get(&replica).is_some_and(has_all);
        let epoch = s.epoch;
        if !(whole || s.offered) || !self.may_propose(now) {
            return;
        }
        if let Role::Serving(s) = &mut self.role {
            s.offered = true;
        }
        let reason = Reason::CaughtUp;
        out.push(Effect::Propose { epoch, change: reason.change(replica), reason });
    }

    pub(super) fn connected(&mut self, now: Time, peer: ReplicaId, out: &mut Vec<Effect<P>>) {
        match &mut self.role {
            Role::Serving(s) => {
                let Some(known) = s.peers.get_mut(&peer) else { return };
                known.refused_since = None;
                // The peer may have restarted, so its space allowance may be stale.
                known.room = room::narrowed(known.room);
                known.sent = known.durable.max(self.commit.min(known.sent));
                known.flow.broken();
                if let Part::Copies(_) = known.part {
                    known.part = Part::Probed;
                }
                if !s.counts_for_good(peer) {
                    s.leases.forget(peer);
                    s.adding = s.adding.filter(|adding| *adding != peer);
                }
                self.ask_leases(now, out);
                self.probe(now, out);
            }
            Role::Following(following) => {
                following.refused = false;
                let leads = following.primary == peer;
                following.sent_tail &= !leads;
                // Replies lost with the old connection are not resent, so report the current state.
                if self.copied_from == Some(peer) {
                    self.ask_again(self.copy, None, out);
                } else if leads {
                    self.refuse(self.copy, out);
                }
            }
            Role::Idle if self.copied_from == Some(peer) => {
                self.report_state(peer, self.copy, None, out);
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
}
