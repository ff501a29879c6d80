//! The states and steps of a [`Scenario`], whose slow links, records and disks act in any order.

use std::collections::BTreeSet;

use tidewater_proto::{
    ids::{Epoch, ReplicaId, Token},
    peer::Action,
};

use super::{
    observer::Observer,
    planted::Bug,
    scenario::{Budget, Link, Move, Scenario},
    walk::Walked,
};
use crate::replica::{
    Event, RequestId,
    tests::{
        shared::Shared,
        store::{Disk, Value},
        world::{A, B, C, D, World, block, member, timing},
    },
};

/// The writer never attaches again, so any later attachment fences it.
const WRITER_TOKEN: Token = Token(1);

#[derive(Clone, Debug, Hash)]
pub(super) struct InterleavedHistory {
    pub(super) scenario: Shared<Scenario>,
    pub(super) world: World,
    pub(super) budget: Budget,
    pub(super) observer: Observer,
    /// Replicas that have received the current record.
    notified: BTreeSet<ReplicaId>,
}

#[derive(Clone, Copy, Debug)]
pub(super) enum Step {
    Persist(ReplicaId),
    Notify(ReplicaId),
    Deliver(Link),
    Reorder(Link),
    Lose(Link),
    Write(ReplicaId),
    Read(ReplicaId),
    Tick(ReplicaId),
    Crash(ReplicaId),
    Restart(ReplicaId),
    Lapse,
    /// Meta decides the proposal with this index.
    Decide(usize),
    HandOver,
    Attach,
    Recover(ReplicaId),
    Return,
    AddLearner(ReplicaId),
    Migrate(Move),
}

impl InterleavedHistory {
    /// The first epoch is active, and no messages are in flight.
    pub(super) fn new(scenario: Scenario) -> Self {
        let budget = scenario.budget;
        let mut world = World::new(scenario.members);
        if !scenario.members.contains(&C) {
            world.add(C);
        }
        if !budget.migration.is_empty() || budget.learner == Some(D) {
            world.add(D);
        }
        if budget.survivor.is_some() {
            // With a floor of one, a single member would need no recovery.
            world.commit(|record| record.floor = 2);
        }
        world.configure_all();
        world.settle();
        // A tick makes the primary request leases.
        world.step(A, Event::Tick);
        world.settle();
        assert_eq!(world.serves(A), Some(Epoch(1)), "the first primary is active");
        if scenario.bug == Some(Bug::StoppedClock) {
            world.stopped_clock = Some((A, world.now));
        }
        let mut state = Self {
            scenario: Shared::new(scenario),
            notified: world.nodes.keys().copied().collect(),
            world,
            budget,
            observer: Observer::default(),
        };
        state.observe();
        if scenario.starts_idle {
            state.quiesce();
        }
        state
    }

    fn quiesce(&mut self) {
        // A primary needs ticks until the record confirms its activation.
        self.world.configure(A);
        self.world.settle();
        self.expire_leases();
        for id in self.world.running() {
            assert!(self.world.is_quiescent(id), "{id} is not quiescent");
            assert!(!self.world.answers_reads(id), "{id} still has a lease");
        }
    }

    pub(super) fn check(&self) {
        self.world.check();
        self.observer.check(&self.world);
    }

    fn has_bug(&self, bug: Bug) -> bool {
        self.scenario.bug == Some(bug)
    }

    fn push_replica_steps(&self, id: ReplicaId, steps: &mut Vec<Step>) {
        let budget = &self.budget;
        let Some(replica) = &self.world.node(id).replica else {
            if budget.restarts > 0 {
                steps.push(Step::Restart(id));
            }
            return;
        };
        if self.world.has_queued(id) {
            steps.push(Step::Persist(id));
        }
        if !self.notified.contains(&id) {
            steps.push(Step::Notify(id));
        }
        if budget.crashes > 0 && self.scenario.may_crash.contains(&id) {
            steps.push(Step::Crash(id));
        }
        // Scenarios with reads also send requests to a primary that is still activating.
        let gets_requests =
            replica.serves().is_some() || replica.leads() && self.scenario.budget.reads > 0;
        if budget.writes > 0 && gets_requests {
            steps.push(Step::Write(id));
        }
        if budget.reads > 0 && gets_requests {
            steps.push(Step::Read(id));
        }
        if budget.ticks > 0 && replica.leads() {
            steps.push(Step::Tick(id));
        }
    }

    fn push_meta_steps(&self, steps: &mut Vec<Step>) {
        let budget = &self.budget;
        steps.extend((0..self.world.proposals.len()).map(Step::Decide));
        if budget.handovers > 0 {
            steps.push(Step::HandOver);
        }
        if budget.attaches > 0 {
            steps.push(Step::Attach);
        }
        if let Some(survivor) = budget.survivor {
            steps.push(Step::Recover(survivor));
        } else {
            steps.extend(budget.learner.filter(|&id| self.may_learn(id)).map(Step::AddLearner));
            steps.extend(self.may_return().then_some(Step::Return));
        }
        // Like the reconciler, wait for each activation and promotion. Only a rollback may interrupt a promotion.
        let record = self.world.record();
        if let Some(&next) = budget.migration.first()
            && record.is_served()
            && (record.learners.is_empty() || matches!(next, Move::Release(_)))
        {
            steps.push(Step::Migrate(next));
        }
    }

    fn may_learn(&self, id: ReplicaId) -> bool {
        let record = self.world.record();
        record.member(id).is_none()
            && (!record.recovery.is_discarded(id) || self.has_bug(Bug::SurvivorRejoins))
    }

    fn may_return(&self) -> bool {
        let record = self.world.record();
        let is_returnable = |id| {
            record.recovery.returnable.contains(id)
                || self.has_bug(Bug::ReturnAfterPromotion) && !record.is_recovering()
                || self.has_bug(Bug::ReturnToLearner) && record.is_recovering()
        };
        !self.budget.returns.is_empty() && self.budget.returns.iter().all(is_returnable)
    }

    fn commit_return(&mut self) {
        let to = std::mem::take(&mut self.budget.returns);
        if !self.has_bug(Bug::ReturnAfterPromotion) && !self.has_bug(Bug::ReturnToLearner) {
            return self.world.return_to(to);
        }
        self.world.commit(|record| {
            record.epoch = record.epoch.next();
            record.recovery.returnable = to.to_vec();
            record.return_to(to[0], to.get(1).copied()).expect("listed");
        });
    }

    /// Returns a pending step that the scenario does not allow to be delayed.
    fn immediate_step(&self) -> Option<Step> {
        for id in self.world.running() {
            if !self.scenario.slow_records.contains(&id) && !self.notified.contains(&id) {
                return Some(Step::Notify(id));
            }
            if !self.scenario.slow_disks.contains(&id) && self.world.has_queued(id) {
                return Some(Step::Persist(id));
            }
        }
        let slow_links = self.scenario.slow_links?;
        self.world.links.keys().copied().find(|link| !slow_links.contains(link)).map(Step::Deliver)
    }

    fn apply(&mut self, step: Step) {
        let revision = self.world.record().revision;
        match step {
            Step::Persist(id) => self.persist(id),
            Step::Notify(id) => self.notify(id),
            Step::Deliver(link) => {
                self.world.deliver(link, 0);
            }
            Step::Reorder(link) => {
                self.budget.reordered -= 1;
                self.world.deliver(link, 1);
            }
            Step::Lose(link) => {
                self.budget.lost -= 1;
                self.world.lose(link);
            }
            Step::Write(id) => {
                // A write stores its own number, so that the observer can identify it.
                let number = self.budget.writes;
                self.budget.writes -= 1;
                let write = Action::Write { extent: block(), data: number.into() };
                self.request(id, number, WRITER_TOKEN, write);
            }
            Step::Read(id) => {
                let number = self.scenario.budget.writes + self.budget.reads;
                self.budget.reads -= 1;
                let token = self.world.record().token;
                self.request(id, number, token, Action::Read { extent: block() });
            }
            Step::Tick(id) => {
                self.budget.ticks -= 1;
                self.world.step(id, Event::Tick);
            }
            Step::Crash(id) => {
                self.budget.crashes -= 1;
                self.world.crash(id);
                self.observer.crashed(id);
                self.notified.remove(&id);
            }
            Step::Restart(id) => {
                self.budget.restarts -= 1;
                if self.has_bug(Bug::ReusedRun) {
                    self.world.start(id);
                } else {
                    self.world.restart(id);
                }
            }
            Step::Lapse => {
                self.budget.lapses -= 1;
                self.expire_leases();
            }
            Step::Decide(index) => {
                let (epoch, change) = self.world.proposals.remove(index);
                self.world.decide(epoch, change);
            }
            Step::HandOver => {
                self.budget.handovers -= 1;
                self.world.change_primary(B, self.budget.leaves);
            }
            Step::Attach => {
                self.budget.attaches -= 1;
                self.world.commit(|record| record.token.0 += 1);
                if self.has_bug(Bug::EarlyFence) {
                    self.observer.attached(self.world.record().token);
                }
            }
            Step::Recover(survivor) => {
                self.budget.survivor = None;
                self.world.recover(survivor);
            }
            Step::Return => self.commit_return(),
            Step::AddLearner(id) => {
                self.budget.learner = None;
                self.reconfigure(Move::Add(id));
            }
            Step::Migrate(next) => {
                self.budget.migration = &self.budget.migration[1..];
                self.reconfigure(next);
            }
        }
        if self.world.record().revision != revision {
            self.notified.clear();
        }
        // A learner's catch-up is not rate-limited here.
        while self.world.give_turn() || self.world.finish_read() {}
        self.observe();
    }

    fn persist(&mut self, id: ReplicaId) {
        if self.has_bug(Bug::LyingDisk) && id == C {
            self.world.persist_batch(id, |disk, _| disk.persisted += 1);
        } else if self.scenario.group_commit {
            self.world.persist_batch(id, Disk::write);
        } else {
            while self.world.persist_one(id) {}
        }
    }

    fn notify(&mut self, id: ReplicaId) {
        let mut record = self.world.record().clone();
        let has_returned = record.recovery.absent.iter().any(|absent| absent.discarded);
        if self.has_bug(Bug::UnflaggedRecovery) || self.has_bug(Bug::UnheldReturn) && has_returned {
            record.recovery.holds_requests = false;
        }
        self.world.step(id, Event::Configure(record));
        self.notified.insert(id);
    }

    fn request(&mut self, to: ReplicaId, number: u8, token: Token, action: Action<Value>) {
        let number = u64::from(number);
        // The worst case is a client whose route is as stale as the replica, because the epoch check then passes.
        let epoch = self.world.replica(to).promised();
        self.observer.sent(RequestId(number), to, token);
        self.world.request_as(to, number, number, epoch, token, action);
    }

    /// Primaries get no tick, so they must notice the expiry by themselves. As in a shard, nor do quiescent followers.
    fn expire_leases(&mut self) {
        let world = &mut self.world;
        world.now = world.now.after(timing().lease);
        for id in world.running().collect::<Vec<_>>() {
            if !world.replica(id).leads() && !world.is_quiescent(id) {
                world.step(id, Event::Tick);
            }
        }
    }

    fn reconfigure(&mut self, change: Move) {
        match change {
            Move::Add(id) => self.world.commit(|record| record.learners.push(member(id))),
            Move::HandOver(id) => self.world.change_primary(id, false),
            Move::Release(ids) => self.world.commit(|record| {
                record.epoch = record.epoch.next();
                record.members.retain(|member| !ids.contains(&member.replica));
                record.learners.retain(|learner| !ids.contains(&learner.replica));
            }),
        }
    }

    /// Passes a step's output to the observer and to meta, and then drops it, so that equivalent states hash alike.
    fn observe(&mut self) {
        for (id, epoch, token) in std::mem::take(&mut self.world.active) {
            if self.scenario.meta_responds
                && let Some(confirmed) = self.world.confirm_activation(id, epoch, token)
            {
                self.observer.attached(if self.has_bug(Bug::SurvivorFences) {
                    token
                } else {
                    confirmed
                });
            }
        }
        if !self.scenario.meta_responds {
            self.world.proposals.clear();
        }
        self.observer.observe(&self.world);
        // Only the checks of idle segments use this flag, which would split the states of the other scenarios.
        self.observer.has_refusal &= self.scenario.starts_idle;
        self.world.replies.clear();
    }
}

impl Walked for InterleavedHistory {
    type Step = Step;

    fn steps(&self) -> Vec<Step> {
        let mut steps = Vec::new();
        for &id in self.world.nodes.keys() {
            self.push_replica_steps(id, &mut steps);
        }
        for (&link, queue) in &self.world.links {
            steps.push(Step::Deliver(link));
            if self.budget.reordered > 0 && queue.len() > 1 {
                steps.push(Step::Reorder(link));
            }
            if self.budget.lost > 0 {
                steps.push(Step::Lose(link));
            }
        }
        self.push_meta_steps(&mut steps);
        if self.budget.lapses > 0 {
            steps.push(Step::Lapse);
        }
        steps
    }

    fn take(&mut self, step: Step) {
        self.apply(step);
        while let Some(step) = self.immediate_step() {
            self.apply(step);
        }
    }
}
