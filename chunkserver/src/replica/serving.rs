//! The primary role: commits, leases, and removal and promotion of peers (rules 1 to 8).
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

use std::{collections::BTreeMap, time::Duration};

use tidewater_proto::{
    entry::{Change, Entry},
    ids::{CopyId, Epoch, Position, ReplicaId, Sequence, Token},
    peer::{FromPrimary, Room, ToPrimary},
    record::Durability,
};

use super::{
    Effect, Reason, RecordView, Time, Timing,
    allocation::NewChunks,
    catchup::{LearnerState, OutgoingTransfer, OutgoingTransferHandler},
    client_lease::ClientLease,
    coding::Coding,
    flow::{self, Flow, FlowHandler},
    inheritance::Inheritance,
    lease::Holder,
    replicated_log::ReplicatedLog,
    requests::{ParkedRead, PendingCompare, PendingWrite, RequestHandler},
    room,
};

/// A learner this close to the commit point is proposed as a member. The end of the log would be the wrong reference,
/// because a client with a deeper queue keeps it ahead of a slow learner for as long as it writes.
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
    /// When the saturated link to the peer last made progress.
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

    /// Whether a request has been unanswered for `limit`, excluding the time in which a saturated link was making progress.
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
    /// The durable sequence of the learner in `adding`, and the time when that learner last made progress.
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

    /// Whether this primary may serve `epoch` without activation, because no other primary can have served in between.
    pub(super) fn may_continue_in(&self, epoch: Epoch) -> bool {
        self.epoch == epoch || self.epoch.next() == epoch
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

/// Handles a serving primary's timers and its peers' replies. It commits entries, keeps the leases, and proposes set changes
/// for peers that fail or catch up.
pub(super) struct ServingHandler<'a, P> {
    pub(super) serving: &'a mut Serving<P>,
    pub(super) log: &'a mut ReplicatedLog<P>,
    pub(super) record: &'a RecordView,
    pub(super) timing: &'a Timing,
    /// The local server's allowance for new chunks.
    pub(super) room: Room,
    pub(super) now: Time,
    pub(super) out: &'a mut Vec<Effect<P>>,
}

impl<P: Clone> ServingHandler<'_, P> {
    pub(super) fn request_handler(&mut self) -> RequestHandler<'_, P> {
        RequestHandler {
            serving: self.serving,
            log: self.log,
            record: self.record,
            timing: self.timing,
            room: self.room,
            now: self.now,
            out: self.out,
        }
    }

    pub(super) fn transfer_handler(&mut self) -> OutgoingTransferHandler<'_, P> {
        OutgoingTransferHandler { serving: self.serving, log: self.log, out: self.out }
    }

    fn flow_handler(&mut self) -> FlowHandler<'_, P> {
        FlowHandler { serving: self.serving, log: self.log, out: self.out }
    }

    /// Appends the epoch's first entry after the adopted tail. Committing that entry commits the tail too.
    pub(super) fn begin(&mut self) {
        let Serving { epoch, token, activation, .. } = *self.serving;
        if token > self.log.token_durable {
            // The token was raised during activation. Persist it now, because no further record may arrive.
            self.log.promise(epoch, token, self.out);
        }
        let position = Position { epoch, sequence: activation };
        let first = Entry { position, token, op: None, lowest_open: 0, change: Change::Activate };
        self.log.append(first, self.out);
        self.ask_leases();
        self.flow_handler().push_all();
        self.flow_handler().probe_learners();
        self.progress();
    }

    /// Applies a new record in which this replica remains primary, in the same epoch or the next.
    pub(super) fn reconfigure(&mut self) {
        let epoch = self.log.promised;
        let commit = self.log.commit;
        let last = self.log.entries.last().sequence;
        let record = self.record;
        let token = record.token;
        let record_epoch = record.epoch;
        let s = &mut *self.serving;
        assert!(s.may_continue_in(epoch), "INV-EPOCH: a skipped epoch requires an activation");
        let members = &record.members;
        let learners = &record.learners;
        s.peers.retain(|r, _| members.contains(r) || learners.contains(r));
        for &replica in members.iter().filter(|r| **r != self.log.id) {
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
        if token > self.log.token_durable && record_epoch == self.log.promised {
            self.log.promise(epoch, token, self.out);
        }
        self.ask_leases();
        self.flow_handler().push_all();
        self.flow_handler().probe_learners();
        self.probe();
        self.progress();
        self.request_handler().resume_allocations();
    }

    fn ask_leases(&mut self) {
        let number = self.serving.leases.ask(self.now);
        let mut granters = Vec::with_capacity(self.serving.peers.len());
        for (&replica, peer) in &mut self.serving.peers {
            // On a saturated link, probes to a learner can queue behind its data for longer than any timeout. A lease
            // request overtakes that data, and the reply shows that the learner is alive.
            let is_delayed =
                peer.asked.is_some_and(|at| peer.link_progress_at > at.after(self.timing.silence));
            if is_delayed || matches!(peer.part, Part::Member | Part::Follows) {
                peer.asked.get_or_insert(self.now);
                granters.push(replica);
            }
        }
        for granter in granters {
            self.out.push(self.log.message(granter, FromPrimary::LeaseAsk { number }));
        }
    }

    /// Requests leases unless a request is recent. Reads renew well before expiry, so only the first read
    /// after a pause waits for the members.
    pub(super) fn renew_leases(&mut self) {
        if self.serving.leases.last_asked().is_none_or(|at| self.now.since(at) >= self.timing.renew)
        {
            self.ask_leases();
        }
    }

    /// Handles a peer's reply, if it belongs to an epoch of this primary's uninterrupted term.
    pub(super) fn receive(&mut self, from: ReplicaId, epoch: Epoch, message: &ToPrimary<P>) {
        if epoch < self.serving.since || epoch > self.serving.epoch {
            return;
        }
        let Some(peer) = self.serving.peers.get_mut(&from) else { return };
        peer.asked = None;
        peer.refused_since = None;
        // A keepalive means that the learner acknowledges nothing until its disk has stored the epoch.
        if peer.part.streams() && matches!(message, ToPrimary::LeaseGrant { number: 0 }) {
            peer.stall();
        }
        match *message {
            ToPrimary::Appended { received, durable, room, filling } => {
                // The peer's room is recorded first, because the acknowledgement can release writes that need new chunks.
                peer.room = room;
                match filling {
                    Some(have) => self.take_ack_of_filling(from, received, have),
                    None => self.take_ack(from, received, durable),
                }
                self.request_handler().resume_allocations();
            }
            ToPrimary::Mismatch { last, commit, copy } => {
                if !self.transfer_handler().is_superseded(from, copy) {
                    self.take_mismatch(from, last, commit);
                }
            }
            ToPrimary::LeaseGrant { number } => {
                self.serving.leases.granted(from, number, self.timing);
                // Reads and the promotion of a learner may both have been waiting for this grant.
                self.request_handler().serve_reads();
                self.propose_promotion();
            }
            // A damaged learner is reopened once its server receives the record that makes it a learner.
            ToPrimary::Lost { partly: true } if !self.is_member(from) => {}
            ToPrimary::Lost { partly } => {
                self.propose(from, Reason::of_loss(partly));
            }
            ToPrimary::CopyAsk { have, ref lacks, copy, behind: None } => {
                if !self.transfer_handler().is_superseded(from, copy) {
                    self.start_copy(from, (have, lacks.clone()));
                }
            }
            ToPrimary::CopyAsk { have, ref lacks, copy, behind: Some(last) } => {
                self.transfer_handler().resend_entries((from, copy), (have, lacks.clone()), last);
            }
            ToPrimary::CopyTaken { copy, chunk } => {
                self.transfer_handler().image_taken(from, copy, chunk);
            }
            ToPrimary::CopyEnded { copy, at } => {
                if self.transfer_handler().complete(from, copy, at) {
                    self.ask_leases();
                }
            }
            // The caller handles `Stale`. `Answer` and `Tail` matter only during activation.
            ToPrimary::Stale | ToPrimary::Answer { .. } | ToPrimary::Tail { .. } => {}
        }
    }

    fn take_ack(&mut self, from: ReplicaId, received: Sequence, durable: Sequence) {
        let last = self.log.entries.last().sequence;
        let Some(peer) = self.serving.peers.get_mut(&from) else { return };
        peer.flow.received(received);
        if let Part::Copies(_) = peer.part {
            // This acknowledgement predates the transfer.
            return;
        }
        let joins = matches!(peer.part, Part::Probed);
        if joins {
            if self.log.entries.position(received.min(last)).is_none() {
                // The learner needs a transfer but has no space for one, so it is probed again later. But it may be full of
                // chunks that have since been freed, and only the start of a transfer makes it drop them.
                if peer.room.is_low() && received > Sequence(0) && received < self.log.freed {
                    self.start_copy(from, (received, Vec::new()));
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
        self.flow_handler().push(from);
        if joins {
            self.ask_leases();
        }
        flow::trim_log(self.log, self.serving);
        self.progress();
    }

    /// Handles an acknowledgement from an incomplete replica, which counts only for flow control. Starts a
    /// new transfer if none is running.
    fn take_ack_of_filling(&mut self, learner: ReplicaId, received: Sequence, have: Sequence) {
        let Some(peer) = self.serving.peers.get_mut(&learner) else { return };
        match peer.part {
            Part::Copies(_) => {
                peer.flow.received(received);
                flow::trim_log(self.log, self.serving);
                self.progress();
            }
            Part::Probed | Part::Follows | Part::Member => {
                // If the learner has also lost chunks, it rejects this transfer and lists them.
                self.start_copy(learner, (have, Vec::new()));
            }
        }
    }

    fn take_mismatch(&mut self, from: ReplicaId, last: Position, commit: Sequence) {
        let log_start = self.log.entries.start().sequence;
        let agrees = self.log.entries.agrees(last) && last.sequence >= log_start;
        let committed = self.log.commit;
        let end = self.log.entries.last().sequence;
        let Some(peer) = self.serving.peers.get_mut(&from) else { return };
        // A member that lacks entries that it has acknowledged has lost data, so resending is not enough.
        let forgot = last.sequence < peer.durable || last.sequence < log_start;
        let joins = matches!(peer.part, Part::Probed);
        peer.flow.broken();
        match peer.part {
            Part::Member if forgot => {
                self.propose(from, Reason::CopyLost);
                return;
            }
            Part::Member => {
                // A member has all committed entries, so the commit point is always a valid place to resume.
                peer.sent = if agrees { last.sequence } else { committed };
                let before = peer.refused.filter(|refused| refused.from == peer.sent);
                let since = before.map_or(self.now, |refused| refused.since);
                let refused = Refused { from: peer.sent, again: before.is_some(), since };
                // If no entries are missing, the member was only reporting its position.
                peer.refused = (peer.sent != end).then_some(refused);
            }
            // A learner resumes from its last entry or its commit point if the retained log reaches back that far.
            // Otherwise it needs a transfer.
            Part::Probed | Part::Follows if agrees => {
                peer.part = Part::Follows;
                peer.sent = last.sequence;
            }
            Part::Probed | Part::Follows if commit >= log_start => {
                peer.part = Part::Follows;
                peer.sent = commit;
            }
            Part::Probed | Part::Follows | Part::Copies(_) => {
                self.start_copy(from, (commit, Vec::new()));
                return;
            }
        }
        if !joins && peer.part.streams() {
            peer.stall();
        }
        self.flow_handler().push(from);
        // Promotion needs a lease from the learner, so request the lease before the learner has caught up.
        if joins {
            self.ask_leases();
        }
    }

    /// Starts a transfer to a learner. A member that needs a transfer is reported as damaged instead.
    fn start_copy(&mut self, learner: ReplicaId, own: LearnerState) {
        if self.is_member(learner) {
            self.propose(learner, Reason::CopyDamaged);
        } else {
            self.transfer_handler().plan(learner, own);
        }
    }

    /// Uses a turn from the rate limiter to send a learner more entries or its next chunk.
    pub(super) fn turn(&mut self, learner: ReplicaId) {
        let Some(peer) = self.serving.peers.get_mut(&learner) else { return };
        if !peer.flow.take_turn() {
            return;
        }
        match peer.part {
            Part::Follows => {
                peer.flow.credit_turn();
                self.flow_handler().push(learner);
                self.progress();
            }
            Part::Copies(_) => self.transfer_handler().read_next(learner),
            Part::Member | Part::Probed => {}
        }
    }

    /// Commits the entries that are durable on all required replicas, and resumes the work waiting for them.
    pub(super) fn progress(&mut self) {
        assert_eq!(self.serving.epoch, self.log.promised, "INV-EPOCH: an old epoch never commits");
        let limit = flow::commit_limit(self.log, self.serving, self.timing, self.now);
        let own = self.log.durable.min(limit);
        let commit = self.serving.required().map(|(_, p)| p.durable).fold(own, Sequence::min);
        let in_memory = self.serving.required().map(|(_, p)| p.received);
        let in_memory = in_memory.fold(self.log.entries.last().sequence.min(limit), Sequence::min);
        self.log.advance_commit(commit, self.out);
        self.serving.new_chunks.committed(self.log.commit);
        if self.record.durability == Durability::Flush {
            // A write is acknowledged when every member has it in memory.
            self.log.settle_waiters(in_memory, self.out);
            self.serving.advertised = self.serving.advertised.max(in_memory);
        }
        self.transfer_handler().progress_all();
        self.report_active();
        self.request_handler().serve_reads();
        self.propose_promotion();
    }

    /// Reports the epoch and token once the epoch is active, the token is durable and writes with older
    /// tokens are committed. Repeats until the record confirms them.
    fn report_active(&mut self) {
        let s = &mut *self.serving;
        let ready = self.log.commit >= s.report_at() && self.log.token_durable >= s.token;
        let lately = s.reported_at.is_some_and(|at| self.now.since(at) < self.timing.repeat * 5);
        // The report of a new token lets its holder write, which would make a leased read stale.
        let is_leased = s.client_lease.has_older_lease(self.now);
        if !ready || is_leased || lately || self.record.active == Some((s.epoch, s.token)) {
            return;
        }
        s.reported_at = Some(self.now);
        self.out.push(Effect::Active { epoch: s.epoch, token: s.token });
    }

    pub(super) fn tick(&mut self) {
        let last = self.log.entries.last().sequence;
        let behind = self.serving.peers.values().any(|p| p.durable < last && !p.aside);
        let wait = if behind { self.timing.repeat } else { self.timing.renew };
        let probe = self.now.since(self.serving.probed_at) >= wait;
        self.renew_leases();
        if probe {
            self.probe();
        }
        self.propose_removal();
        self.request_handler().time_shortage();
        self.flow_handler().mark_near_learners();
        self.progress();
    }

    fn probe(&mut self) {
        let now = self.now;
        self.flow_handler().probe(now);
    }

    /// Proposes a set change, unless the last proposal is too recent. Returns whether it did.
    fn propose(&mut self, replica: ReplicaId, reason: Reason) -> bool {
        if self.serving.proposed_at.is_some_and(|at| self.now.since(at) < self.timing.repeat) {
            return false;
        }
        self.serving.proposed_at = Some(self.now);
        let epoch = self.serving.epoch;
        self.out.push(Effect::Propose { epoch, change: reason.change(replica), reason });
        true
    }

    /// Proposes removing a peer that is unresponsive, or a member that blocks commits for lack of space.
    /// Never shrinks the membership below the floor.
    ///
    /// The primary normally refuses writes that a member has no space for, but the member may have freed a
    /// chunk that is still allocated here.
    fn propose_removal(&mut self) {
        let Self { timing, now, .. } = *self;
        let s = &*self.serving;
        let above_floor = s.members() > self.record.floor;
        let lasts = |since: Option<Time>, limit| since.is_some_and(|at| now.since(at) >= limit);
        let silent = |p: &Peer, silence, refused| {
            p.is_late(silence, timing, now) || lasts(p.refused_since, refused)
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
        if let Some((replica, reason)) = gone {
            self.propose(replica, reason);
        }
    }

    fn is_member(&self, peer: ReplicaId) -> bool {
        self.serving.peers.get(&peer).is_some_and(|peer| matches!(peer.part, Part::Member))
    }

    /// Promotes a caught-up learner (rule 8) in three steps: require it for new commits, wait until it has
    /// all committed entries, then propose it. It therefore has every committed entry whenever the promotion
    /// takes effect.
    fn propose_promotion(&mut self) {
        let Self { timing, now, .. } = *self;
        let commit = self.log.commit;
        let last = self.log.entries.last().sequence;
        let s = &mut *self.serving;
        if !s.is_active(commit) {
            return;
        }
        // A saturated link reports progress rarely, so its learner gets a longer timeout. Each cancelled promotion
        // would let commits run ahead of the learner again.
        let answers = |p: &Peer| {
            let limit =
                if p.is_saturated(timing, now) { timing.silence } else { timing.repeat * 2 };
            !p.is_late(limit, timing, now)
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
            let near = |p: &Peer| follows(p) && p.durable.0 + CAUGHT_UP_ENTRIES >= commit.0;
            // Reads will need the learner's lease, which it cannot grant just after a restart.
            let may_join =
                |(r, p): &(&ReplicaId, &Peer)| near(p) && s.leases.covers([**r].into_iter(), now);
            let Some((&next, peer)) = s.peers.iter().find(may_join) else { return };
            s.adding = Some(next);
            s.progress = (peer.durable, now);
            // Commits now wait for the learner, so send its backlog without flow control.
            self.flow_handler().push(next);
        }
        let s = &*self.serving;
        let Some(replica) = s.adding else { return };
        let has_all = |p: &Peer| p.durable >= commit && p.received >= s.advertised;
        let whole = s.peers.get(&replica).is_some_and(has_all);
        if (whole || s.offered) && self.propose(replica, Reason::CaughtUp) {
            self.serving.offered = true;
        }
    }

    /// Resumes replication to `peer` on a new connection. Messages on the old one may have been lost.
    pub(super) fn connected(&mut self, peer: ReplicaId) {
        let s = &mut *self.serving;
        let Some(known) = s.peers.get_mut(&peer) else { return };
        known.refused_since = None;
        // The peer may have restarted, so its space allowance may be stale.
        known.room = room::narrowed(known.room);
        known.sent = known.durable.max(self.log.commit.min(known.sent));
        known.flow.broken();
        if let Part::Copies(_) = known.part {
            known.part = Part::Probed;
        }
        if !s.counts_for_good(peer) {
            s.leases.forget(peer);
            s.adding = s.adding.filter(|adding| *adding != peer);
        }
        self.ask_leases();
        self.probe();
    }
}
