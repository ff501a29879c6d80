//! Activation (rule 7): before serving, a new primary queries every member's log, adopts the longest tail and
//! makes it durable on all members.
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

use std::{collections::BTreeMap, time::Duration};

use tidewater_proto::{
    entry::Entry,
    ids::{Epoch, Position, ReplicaId, Sequence},
    peer::{FromPrimary, ToPrimary},
};

use super::{
    Effect, Reason, RecordView, Replica, Role, Time, Timing,
    client_lease::ClientLease,
    lease::Granter,
    replicated_log::ReplicatedLog,
    serving::{Part, Serving},
};

/// State of a primary that is activating its epoch.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Activation {
    pub(super) epoch: Epoch,
    /// The other members, with the time of each one's last message.
    others: BTreeMap<ReplicaId, Time>,
    /// For each member with a saturated link, the time when that link last made progress.
    link_progress: BTreeMap<ReplicaId, Time>,
    answers: BTreeMap<ReplicaId, Answer>,
    fetching: Option<Fetching>,
    asked_at: Time,
    proposed_at: Option<Time>,
}

/// Progress in fetching the longest log tail from another member.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Fetching {
    from: ReplicaId,
    last: Position,
    /// The local log matches that member's log up to this sequence.
    same: Sequence,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Answer {
    last: Position,
    commit: Sequence,
}

impl Activation {
    pub(super) fn new(epoch: Epoch, others: impl Iterator<Item = ReplicaId>, now: Time) -> Self {
        Self {
            epoch,
            others: others.map(|member| (member, now)).collect(),
            link_progress: BTreeMap::new(),
            answers: BTreeMap::new(),
            fetching: None,
            asked_at: now,
            proposed_at: None,
        }
    }

    pub(super) fn others(&self) -> impl Iterator<Item = ReplicaId> {
        self.others.keys().copied()
    }

    /// The members with an outstanding log query or tail fetch. Only these members can time out.
    fn awaited(&self) -> impl Iterator<Item = ReplicaId> {
        let fetched = self.fetching.map(|fetching| fetching.from);
        self.others().filter(move |&m| !self.answers.contains_key(&m) || fetched == Some(m))
    }

    /// After a local stall, extends peer timeouts so that queued replies are read first.
    pub(super) fn extend_timeouts(&mut self, now: Time, timing: &Timing) {
        for heard in self.others.values_mut() {
            *heard = timing.nearly(timing.silence, now).max(*heard);
        }
    }

    pub(super) fn saturated(&mut self, peer: ReplicaId, progress_at: Time) {
        self.link_progress.insert(peer, progress_at);
    }

    /// How long a member has been silent, excluding the time in which its saturated link was making progress.
    fn silence(&self, member: ReplicaId, timing: &Timing, now: Time) -> Duration {
        let progress_at = self.link_progress.get(&member).copied().unwrap_or_default();
        timing.unanswered(self.others[&member], progress_at, now)
    }

    /// The members whose replies are overdue by half the failure timeout.
    pub(super) fn late_members(&self, timing: &Timing, now: Time) -> Vec<ReplicaId> {
        let is_late = |&member: &ReplicaId| self.silence(member, timing, now) >= timing.silence / 2;
        self.awaited().filter(is_late).collect()
    }

    pub(super) fn refused(&mut self, peer: ReplicaId) {
        if let Some(heard) = self.others.get_mut(&peer) {
            *heard = Time::default();
            self.link_progress.remove(&peer);
        }
    }
}

/// Collects the members' logs. A method that returns a `bool` returns true once the local log has the longest tail. The
/// caller must then replace the activation with the result of [`finish`](Self::finish).
pub(super) struct ActivationHandler<'a, P> {
    pub(super) activation: &'a mut Activation,
    pub(super) log: &'a mut ReplicatedLog<P>,
    pub(super) granter: &'a Granter,
    pub(super) record: &'a RecordView,
    pub(super) timing: &'a Timing,
    /// The replica lacks data that only a transfer could supply.
    pub(super) is_incomplete: bool,
    pub(super) now: Time,
    pub(super) out: &'a mut Vec<Effect<P>>,
}

impl<P: Clone> ActivationHandler<'_, P> {
    pub(super) fn begin(&mut self) -> bool {
        self.ask_members();
        self.progress()
    }

    fn ask_members(&mut self) {
        for &other in self.activation.others.keys() {
            if !self.activation.answers.contains_key(&other) {
                self.out.push(self.log.message(other, FromPrimary::Query));
            }
        }
        if let Some(Fetching { from, same, .. }) = self.activation.fetching {
            self.out.push(self.log.message(from, FromPrimary::Fetch { from: same.next() }));
        }
    }

    pub(super) fn tick(&mut self) -> bool {
        if self.progress() {
            return true;
        }
        self.retry();
        false
    }

    /// Repeats unanswered requests, and proposes the removal of a replica that prevents the activation.
    fn retry(&mut self) {
        let Self { timing, now, .. } = *self;
        if now.since(self.activation.asked_at) < timing.repeat {
            return;
        }
        self.activation.asked_at = now;
        if self.is_incomplete {
            // An incomplete replica can never activate, because primaries do not receive transfers.
            self.propose_removal(self.log.id, Reason::CopyDamaged);
            return;
        }
        let activation = &*self.activation;
        let fetched = activation.fetching.map(|fetching| fetching.from);
        let silent = activation
            .awaited()
            .find(|&member| activation.silence(member, timing, now) >= timing.silence);
        // While the link makes progress, the next entry of the tail is on its way.
        let is_arriving = |from| activation.silence(from, timing, now) < timing.silence / 2;
        if !fetched
            .is_some_and(|from| activation.link_progress.contains_key(&from) && is_arriving(from))
        {
            self.ask_members();
        }
        if let Some(replica) = silent {
            self.propose_removal(replica, Reason::Silent);
        }
    }

    fn propose_removal(&mut self, replica: ReplicaId, reason: Reason) {
        let repeat = self.timing.repeat;
        let proposed_lately =
            self.activation.proposed_at.is_some_and(|at| self.now.since(at) < repeat);
        let lost = matches!(reason, Reason::CopyLost | Reason::CopyDamaged);
        if proposed_lately || (!lost && self.activation.others.len() < self.record.floor) {
            return;
        }
        self.activation.proposed_at = Some(self.now);
        let epoch = self.activation.epoch;
        let change = reason.change(replica);
        self.out.push(Effect::Propose { epoch, change, reason });
    }

    pub(super) fn receive(&mut self, from: ReplicaId, message: ToPrimary<P>) -> bool {
        let Some(heard) = self.activation.others.get_mut(&from) else { return false };
        *heard = self.now;
        match message {
            ToPrimary::Answer { last, commit } => {
                self.activation.answers.entry(from).or_insert(Answer { last, commit });
                self.progress()
            }
            ToPrimary::Tail { entry, last } => self.take_tail(from, entry, last),
            ToPrimary::Lost { partly } => {
                self.propose_removal(from, Reason::of_loss(partly));
                false
            }
            // Activation does not use these messages.
            ToPrimary::Appended { .. }
            | ToPrimary::Mismatch { .. }
            | ToPrimary::Stale
            | ToPrimary::LeaseGrant { .. }
            | ToPrimary::CopyAsk { .. }
            | ToPrimary::CopyTaken { .. }
            | ToPrimary::CopyEnded { .. } => false,
        }
    }

    /// Advances activation once all members have answered, the promise is durable and earlier local lease
    /// grants have expired.
    pub(super) fn progress(&mut self) -> bool {
        let own_ready = self.log.promised_durable == self.log.promised
            && self.granter.is_free_for(self.log.id, self.now)
            && !self.is_incomplete;
        let all = self.activation.answers.len() == self.activation.others.len();
        if !own_ready || !all || self.activation.fetching.is_some() {
            return false;
        }
        let commit =
            self.activation.answers.values().map(|a| a.commit).max().unwrap_or(self.log.commit);
        let longest = self.activation.answers.iter().max_by_key(|(_, a)| a.last);
        let longest =
            longest.map(|(&r, a)| (r, a.last)).filter(|(_, l)| *l > self.log.entries.last());
        // A committed entry is on every member, so the local log has it too.
        self.log.advance_commit(commit, self.out);
        let Some((from, last)) = longest else { return true };
        self.activation.fetching = Some(Fetching { from, last, same: self.log.commit });
        self.ask_members();
        false
    }

    /// Accepts the next entry of the longest tail.
    fn take_tail(&mut self, from: ReplicaId, entry: Entry<P>, last: Position) -> bool {
        let Some(fetching) = self.activation.fetching else { return false };
        let at = entry.position;
        let fits = (fetching.from, fetching.last) == (from, last);
        if !fits || at.sequence != fetching.same.next() || !self.log.adopt(entry, self.out) {
            return false;
        }
        self.activation.fetching = Some(Fetching { same: at.sequence, ..fetching });
        // The fetch is progressing, so postpone its retry.
        self.activation.asked_at = self.now;
        at == last
    }

    /// Returns the primary's state for serving its epoch. `lease_numbers` is the number of its last lease request.
    pub(super) fn finish(self, lease_numbers: u64) -> Serving<P> {
        let Self { activation, log, record, .. } = self;
        let last = log.entries.last();
        assert_eq!(activation.epoch, log.promised_durable, "INV-EPOCH: a served epoch is durable");
        let is_covered = |member| activation.answers.get(&member).is_some_and(|a| a.last <= last);
        assert!(activation.others().all(is_covered), "INV-ACK: no member reported a longer log");
        let first = last.sequence.next();
        let mut serving = Serving::new(activation.epoch, record.token, first, lease_numbers);
        for (&member, answer) in &activation.answers {
            // Sending a member the part of the tail that it already has would take seconds on a saturated link.
            let matched =
                if log.entries.agrees(answer.last) { answer.last.sequence } else { log.commit };
            serving.add_member(member, matched.max(log.commit));
        }
        for &learner in &record.learners {
            serving.add_learner(learner);
        }
        serving.set_aside(&record.aside);
        serving.coding.tail = log.applied.coded.clone();
        serving.inheritance.tail = log.applied.inherited.clone();
        for entry in log.uncommitted() {
            serving.coding.tail.apply(&entry.change);
            serving.inheritance.tail.apply(&entry.change);
        }
        serving.client_lease = ClientLease::assumed(record, self.now);
        serving
    }
}

impl<P: Clone> Replica<P> {
    /// Returns the epoch and a positive progress counter that grows as the log tail is transferred. Returns `None`
    /// unless this replica is a primary whose epoch or token is not active yet.
    pub(crate) fn activation_steps(&self) -> Option<(Epoch, u64)> {
        match &self.role {
            Role::Activating(a) => {
                Some((a.epoch, 1 + a.fetching.map_or(self.log.commit, |f| f.same).0))
            }
            Role::Serving(s) if self.log.commit < s.report_at() => {
                let members = s.peers.values().filter(|peer| peer.part == Part::Member);
                let stored = members.map(|peer| peer.durable.min(s.report_at()).0);
                Some((s.epoch, stored.fold(s.report_at().next().0, u64::saturating_add)))
            }
            Role::Serving(_) | Role::Idle | Role::Following(_) => None,
        }
    }

    /// Whether congestion explains the activation's delay: replies are outstanding, and every link on which one is due is
    /// saturated but still delivering data.
    pub(crate) fn activation_waits_for_links(&self, now: Time) -> bool {
        let oldest_progress = match &self.role {
            Role::Activating(a) => {
                a.awaited().map(|m| a.link_progress.get(&m).copied().unwrap_or_default()).min()
            }
            Role::Serving(s) => {
                let awaited = s.required().filter(|(_, peer)| peer.durable < s.report_at());
                awaited.map(|(_, peer)| peer.link_progress_at).min()
            }
            Role::Idle | Role::Following(_) => None,
        };
        oldest_progress
            .is_some_and(|at| at > Time::default() && now.since(at) < self.timing.silence)
    }
}
