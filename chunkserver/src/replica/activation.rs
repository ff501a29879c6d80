//! Activation (rule 7): before serving, a new primary queries every member's log, adopts the longest tail and
//! makes it durable on all members.
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

use std::{collections::BTreeMap, time::Duration};

use tidewater_proto::{
    entry::{Change, Entry},
    ids::{Epoch, Position, ReplicaId, Sequence},
    peer::{FromPrimary, ToPrimary},
};

use super::{
    Effect, Reason, Replica, Role, Time, Timing,
    serving::{Part, Serving},
};

/// State of a primary that is activating its epoch.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Activation {
    pub(super) epoch: Epoch,
    /// The other members, with the time of each one's last message.
    others: BTreeMap<ReplicaId, Time>,
    /// The last progress of each saturated link to a member.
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

    /// How long a member has been silent, apart from its wait for a saturated link.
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

impl<P: Clone> Replica<P> {
    /// Becomes primary of the promised epoch. The record must name this replica and this process run.
    pub(super) fn lead(&mut self, now: Time, out: &mut Vec<Effect<P>>) {
        let epoch = self.promised;
        match &self.role {
            Role::Activating(a) if a.epoch == epoch => return,
            Role::Serving(s) if s.epoch == epoch || s.epoch.next() == epoch => {
                // No other primary can have served in between, so activation is unnecessary.
                self.reconfigure(now, out);
                return;
            }
            Role::Activating(_) | Role::Serving(_) | Role::Idle | Role::Following(_) => {}
        }
        self.step_down(out);
        let record = self.record.as_ref().expect("a primary has a record");
        let others = record.members.iter().filter(|m| **m != self.id);
        self.role = Role::Activating(Activation {
            epoch,
            others: others.map(|&m| (m, now)).collect(),
            link_progress: BTreeMap::new(),
            answers: BTreeMap::new(),
            fetching: None,
            asked_at: now,
            proposed_at: None,
        });
        self.ask_members(out);
        self.activation_progress(now, out);
    }

    /// While this primary's epoch or token is not active yet: the epoch, and a positive count that grows as the log tail
    /// is transferred.
    pub(crate) fn activation_steps(&self) -> Option<(Epoch, u64)> {
        match &self.role {
            Role::Activating(a) => {
                Some((a.epoch, 1 + a.fetching.map_or(self.commit, |f| f.same).0))
            }
            Role::Serving(s) if self.commit < s.report_at() => {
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

    fn ask_members(&self, out: &mut Vec<Effect<P>>) {
        let Role::Activating(activation) = &self.role else { return };
        for &other in activation.others.keys() {
            if !activation.answers.contains_key(&other) {
                self.send(other, FromPrimary::Query, out);
            }
        }
        if let Some(Fetching { from, same, .. }) = activation.fetching {
            self.send(from, FromPrimary::Fetch { from: same.next() }, out);
        }
    }

    pub(super) fn activation_tick(&mut self, now: Time, out: &mut Vec<Effect<P>>) {
        self.activation_progress(now, out);
        let timing = self.timing;
        let Role::Activating(activation) = &mut self.role else { return };
        if now.since(activation.asked_at) < timing.repeat {
            return;
        }
        activation.asked_at = now;
        if self.copying.is_some() {
            // An incomplete replica can never activate, because primaries do not receive transfers.
            self.propose_removal_activating(now, self.id, Reason::CopyDamaged, out);
            return;
        }
        let fetched = activation.fetching.map(|fetching| fetching.from);
        let silent = activation
            .awaited()
            .find(|&member| activation.silence(member, &timing, now) >= timing.silence);
        // While the link makes progress, the next entry of the tail is on its way.
        let is_arriving = |from| activation.silence(from, &timing, now) < timing.silence / 2;
        if !fetched
            .is_some_and(|from| activation.link_progress.contains_key(&from) && is_arriving(from))
        {
            self.ask_members(out);
        }
        if let Some(replica) = silent {
            self.propose_removal_activating(now, replica, Reason::Silent, out);
        }
    }

    fn propose_removal_activating(
        &mut self,
        now: Time,
        replica: ReplicaId,
        reason: Reason,
        out: &mut Vec<Effect<P>>,
    ) {
        let repeat = self.timing.repeat;
        let floor = self.record.as_ref().map_or(usize::MAX, |r| r.floor);
        let Role::Activating(activation) = &mut self.role else { return };
        let proposed_lately = activation.proposed_at.is_some_and(|at| now.since(at) < repeat);
        let lost = matches!(reason, Reason::CopyLost | Reason::CopyDamaged);
        if proposed_lately || (!lost && activation.others.len() < floor) {
            return;
        }
        activation.proposed_at = Some(now);
        let epoch = activation.epoch;
        let change = reason.change(replica);
        out.push(Effect::Propose { epoch, change, reason });
    }

    pub(super) fn receive_as_activating(
        &mut self,
        now: Time,
        from: ReplicaId,
        message: ToPrimary<P>,
        out: &mut Vec<Effect<P>>,
    ) {
        let Role::Activating(activation) = &mut self.role else { return };
        let Some(heard) = activation.others.get_mut(&from) else { return };
        *heard = now;
        match message {
            ToPrimary::Answer { last, commit } => {
                activation.answers.entry(from).or_insert(Answer { last, commit });
                self.activation_progress(now, out);
            }
            ToPrimary::Tail { entry, last } => self.take_tail(now, from, entry, last, out),
            ToPrimary::Lost { partly } => {
                self.propose_removal_activating(now, from, Reason::of_loss(partly), out);
            }
            // Activation does not use these messages.
            ToPrimary::Appended { .. }
            | ToPrimary::Mismatch { .. }
            | ToPrimary::Stale
            | ToPrimary::LeaseGrant { .. }
            | ToPrimary::CopyAsk { .. }
            | ToPrimary::CopyTaken { .. }
            | ToPrimary::CopyEnded { .. } => {}
        }
    }

    /// Advances activation once all members have answered, the promise is durable and earlier local lease
    /// grants have expired.
    pub(super) fn activation_progress(&mut self, now: Time, out: &mut Vec<Effect<P>>) {
        let Role::Activating(activation) = &self.role else { return };
        let own_ready = self.promised_durable == self.promised
            && self.granter.is_free_for(self.id, now)
            && self.copying.is_none();
        let all = activation.answers.len() == activation.others.len();
        if !own_ready || !all || activation.fetching.is_some() {
            return;
        }
        let commit = activation.answers.values().map(|a| a.commit).max().unwrap_or(self.commit);
        let longest = activation.answers.iter().max_by_key(|(_, a)| a.last);
        let longest = longest.map(|(&r, a)| (r, a.last)).filter(|(_, l)| *l > self.log.last());
        // A committed entry is on every member, so the local log has it too.
        self.advance_commit(commit, out);
        match longest {
            None => self.settle(now, out),
            Some((from, last)) => {
                let same = self.commit;
                if let Role::Activating(activation) = &mut self.role {
                    activation.fetching = Some(Fetching { from, last, same });
                }
                self.ask_members(out);
            }
        }
    }

    /// Accepts the next entry of the longest tail.
    fn take_tail(
        &mut self,
        now: Time,
        from: ReplicaId,
        entry: Entry<P>,
        last: Position,
        out: &mut Vec<Effect<P>>,
    ) {
        let Role::Activating(Activation { fetching: Some(fetching), .. }) = self.role else {
            return;
        };
        let at = entry.position;
        let fits = (fetching.from, fetching.last) == (from, last);
        if !fits || at.sequence != fetching.same.next() || !self.adopt(entry, out) {
            return;
        }
        if let Role::Activating(activation) = &mut self.role {
            activation.fetching = Some(Fetching { same: at.sequence, ..fetching });
            // The fetch is progressing, so postpone its retry.
            activation.asked_at = now;
        }
        if at == last {
            self.settle(now, out);
        }
    }

    /// Appends the epoch's first entry after the adopted tail. Committing that entry commits the tail too.
    fn settle(&mut self, now: Time, out: &mut Vec<Effect<P>>) {
        let Role::Activating(activation) = &self.role else { return };
        let epoch = activation.epoch;
        let record = self.record.as_ref().expect("a primary has a record");
        let token = record.token;
        let learners = record.learners.clone();
        let aside = record.aside.clone();
        let first = Position { epoch, sequence: self.log.last().sequence.next() };
        let mut serving = Serving::new(epoch, token, first.sequence, self.lease_numbers);
        for (&member, answer) in &activation.answers {
            // Sending a member the part of the tail that it already has would take seconds on a saturated link.
            let matched =
                if self.log.agrees(answer.last) { answer.last.sequence } else { self.commit };
            serving.add_member(member, matched.max(self.commit));
        }
        for learner in learners {
            serving.add_learner(learner);
        }
        serving.set_aside(&aside);
        serving.coding.tail = self.replay_coded();
        serving.inheritance = self.replay_inheritance();
        serving.client_lease = self.assumed_client_lease(now);
        self.role = Role::Serving(Box::new(serving));
        if token > self.token_durable {
            // The token was raised during activation. Persist it now, because no further record may arrive.
            self.promise(epoch, token, out);
        }
        self.append(
            Entry { position: first, token, op: None, lowest_open: 0, change: Change::Activate },
            out,
        );
        self.ask_leases(now, out);
        self.push_all(out);
        self.probe_learners(out);
        self.serving_progress(now, out);
    }
}
