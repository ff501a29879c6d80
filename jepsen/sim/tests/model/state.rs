//! A model state: a segment's production replicas, their disks, in-flight messages and the segment record.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    hash::{Hash, Hasher},
};

use tidewater_chunkserver::replica::{
    Effect, Event, Persist, Replica, RequestId, Restored, Time, Timing,
};
use tidewater_proto::{
    entry::{Change, Entry},
    geometry::Extent,
    ids::{
        Epoch, OpId, Position, ReplicaId, Revision, RunId, SegmentId, Sequence, ServerId,
        SessionId, Token, VolumeId,
    },
    peer::{Action as Ask, Envelope, Reply, Request},
    record::{Durability, Member, SegmentRecord, SetChange},
};

use crate::migration::Move;

pub(crate) const A: ReplicaId = ReplicaId(1);
pub(crate) const B: ReplicaId = ReplicaId(2);
pub(crate) const C: ReplicaId = ReplicaId(3);
/// Exists only in migrations.
pub(crate) const D: ReplicaId = ReplicaId(4);
pub(crate) const ALL: [ReplicaId; 3] = [A, B, C];

/// The value written to the model's only block.
pub(crate) type Value = u8;
pub(crate) type Link = (ReplicaId, ReplicaId);

/// A deliberate bug in the code that drives the replicas.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Broken {
    /// Writes are reported durable before they are persisted.
    EarlyDurable,
    /// The clock of the first primary stops while it leads.
    StillClock,
    /// A process that restarts takes the number of its last run.
    SameRun,
    /// A token counts as active on commit, before the primary has acknowledged it.
    EarlyFence,
    /// The records that replicas receive never show that the set is recovering.
    UnflaggedRecovery,
}

/// Remaining number of each action. Deliveries and disk writes are unlimited.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct Budget {
    pub(crate) writes: u8,
    pub(crate) hand_overs: u8,
    /// The old primary leaves the set with the hand-over.
    pub(crate) leaves: bool,
    pub(crate) crashes: u8,
    pub(crate) restarts: u8,
    pub(crate) lapses: u8,
    pub(crate) tokens: u8,
    /// The member from which the set may recover. The floor is then two.
    pub(crate) survivor: Option<ReplicaId>,
    pub(crate) additions: u8,
    pub(crate) lost: u8,
    pub(crate) reads: u8,
    /// Ticks of a primary, quiescent or not.
    pub(crate) ticks: u8,
    /// The history begins with a quiescent segment.
    pub(crate) idle: bool,
    pub(crate) moves: &'static [Move],
}

/// Selects the replicas with arbitrary timing. The others act immediately, which bounds the state space.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Late {
    /// Replicas whose disk writes may be delayed.
    pub(crate) disks: &'static [ReplicaId],
    /// Replicas whose record updates may be delayed.
    pub(crate) notified: &'static [ReplicaId],
    /// Replicas that may crash.
    pub(crate) crash: &'static [ReplicaId],
}

/// One replica with its server.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Node {
    pub(crate) replica: Option<Replica<Value>>,
    run: RunId,
    promised: (Epoch, Token),
    entries: Vec<Entry<Value>>,
    commit: Sequence,
    queued: VecDeque<Persist<Value>>,
    persisted: u64,
    /// Committed entries in the order they were applied.
    pub(crate) applied: Vec<(Position, Token, Option<Value>)>,
}

/// The record in a form that can be hashed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Record(pub(crate) SegmentRecord);

impl Hash for Record {
    fn hash<H: Hasher>(&self, state: &mut H) {
        let r = &self.0;
        (r.revision, r.epoch, r.token, r.primary, r.primary_run).hash(state);
        (&r.members, &r.learners, r.active, r.is_recovering()).hash(state);
    }
}

/// The complete state of the model.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
#[expect(clippy::struct_excessive_bools, reason = "each property has its own flag")]
pub(crate) struct State {
    pub(crate) now: Time,
    pub(crate) nodes: BTreeMap<ReplicaId, Node>,
    pub(crate) links: BTreeMap<Link, VecDeque<Envelope<Value>>>,
    pub(crate) record: Record,
    pub(crate) notified: BTreeSet<ReplicaId>,
    pub(crate) proposals: Vec<(Epoch, SetChange)>,
    pub(crate) budget: Budget,
    broken: Option<Broken>,
    /// Acknowledged writes.
    pub(crate) acked: Vec<(u64, Position)>,
    /// Unanswered requests and the replicas that hold them.
    pub(crate) open: BTreeMap<RequestId, ReplicaId>,
    /// A request was refused.
    pub(crate) refused: bool,
    /// A read was served from a state that includes a write.
    pub(crate) read_a_write: bool,
    /// A read was served from a state that lacks an acknowledged write.
    pub(crate) read_stale: bool,
    /// A client has learned of a write that was on fewer disks than the floor.
    pub(crate) revealed_below_floor: bool,
    /// The highest token that an attachment may rely on.
    fenced: Token,
    /// Writes sent with a token that was already fenced.
    pub(crate) late: BTreeSet<u64>,
    /// The replica and process start that served each epoch.
    served: BTreeMap<Epoch, (ReplicaId, u64)>,
    /// Starts of processes so far.
    starts: BTreeMap<ReplicaId, u64>,
    pub(crate) served_twice: bool,
    /// A replica emitted an effect that the model does not implement.
    pub(crate) beyond: bool,
}

fn segment() -> SegmentId {
    SegmentId { volume: VolumeId(1), index: 0 }
}

pub(crate) fn block() -> Extent {
    Extent::new(0, 4096, 1 << 20).expect("a block")
}

fn member(replica: ReplicaId) -> Member {
    Member { replica, server: ServerId(replica.0), fresh: false }
}

impl State {
    /// The initial state: the first epoch is active and no messages are in flight.
    pub(crate) fn serving(members: &[ReplicaId], budget: Budget, broken: Option<Broken>) -> Self {
        let record = SegmentRecord {
            segment: segment(),
            revision: Revision(1),
            epoch: Epoch(1),
            token: Token(1),
            primary: members[0],
            primary_run: RunId(members[0].0 * 100),
            members: members.iter().map(|m| member(*m)).collect(),
            learners: Vec::new(),
            aside: Vec::new(),
            recovery: tidewater_proto::recovery::Recovery::default(),
            former: Vec::new(),
            retired: Vec::new(),
            floor: if budget.survivor.is_some() { 2 } else { 1 },
            replicas: members.len() as u8,
            durability: Durability::Sync,
            active: None,
            snapshots: tidewater_proto::snapshot::SnapshotSet::default(),
            coding: tidewater_proto::erasure::Coding::default(),
        };
        let mut state = Self {
            now: Time(10_000_000),
            nodes: BTreeMap::new(),
            links: BTreeMap::new(),
            record: Record(record),
            notified: BTreeSet::new(),
            proposals: Vec::new(),
            budget,
            broken: None,
            acked: Vec::new(),
            open: BTreeMap::new(),
            refused: false,
            read_a_write: false,
            read_stale: false,
            revealed_below_floor: false,
            fenced: Token(0),
            late: BTreeSet::new(),
            served: BTreeMap::new(),
            starts: BTreeMap::new(),
            served_twice: false,
            beyond: false,
        };
        state.nodes.extend(ALL.map(|id| (id, Node::new(id))));
        state.nodes.extend((!budget.moves.is_empty()).then(|| (D, Node::new(D))));
        for id in state.ids() {
            state.start(id);
        }
        for id in state.ids() {
            state.notify(id);
        }
        while state.settle_once() {}
        // A tick makes the primary request leases.
        state.step(members[0], Event::Tick);
        while state.settle_once() {}
        assert!(state.node(members[0]).is_some_and(|r| r.serves() == Some(Epoch(1))));
        if budget.idle {
            // The record now confirms the activation.
            state.notify(members[0]);
            while state.settle_once() {}
            state.lapse();
            assert!(state.ids().all(|id| state.is_quiescent(id) && !state.answers_a_read(id)));
        }
        state.broken = broken;
        state
    }

    pub(crate) fn ids(&self) -> impl Iterator<Item = ReplicaId> + use<> {
        (1..=self.nodes.len() as u64).map(ReplicaId)
    }

    pub(crate) fn is_quiescent(&self, id: ReplicaId) -> bool {
        self.node(id).is_some_and(|replica| replica.is_quiescent(self.now))
    }

    /// Whether the replica has applied every acknowledged write.
    pub(crate) fn is_current(&self, id: ReplicaId) -> bool {
        let applied = &self.nodes[&id].applied;
        self.acked.iter().all(|(number, at)| {
            applied.iter().any(|(p, _, value)| p == at && *value == Some(*number as u8))
        })
    }

    fn settle_once(&mut self) -> bool {
        let links: Vec<_> = self.links.keys().copied().collect();
        let mut busy = !links.is_empty();
        for link in links {
            self.deliver(link);
        }
        for id in self.ids() {
            if self.has_queued(id) {
                self.persist(id);
                busy = true;
            }
        }
        busy
    }

    /// The replica, if its process runs.
    pub(crate) fn node(&self, id: ReplicaId) -> Option<&Replica<Value>> {
        self.nodes[&id].replica.as_ref()
    }

    pub(crate) fn runs(&self, id: ReplicaId) -> bool {
        self.node(id).is_some()
    }

    pub(crate) fn has_queued(&self, id: ReplicaId) -> bool {
        !self.nodes[&id].queued.is_empty()
    }

    fn node_mut(&mut self, id: ReplicaId) -> &mut Node {
        self.nodes.get_mut(&id).expect("a known replica")
    }

    fn start(&mut self, id: ReplicaId) {
        let now = self.now;
        *self.starts.entry(id).or_default() += 1;
        let node = self.node_mut(id);
        node.persisted = 0;
        node.applied.clear();
        let restored = Restored {
            promised: node.promised.0,
            token: node.promised.1,
            entries: node.entries.clone(),
            commit: node.commit,
            ..Restored::empty(id, segment())
        };
        let (replica, effects) = Replica::restore(restored, node.run, Timing::default(), now);
        node.replica = Some(replica);
        self.perform(id, effects);
    }

    /// Crashes a replica, dropping its unpersisted writes and in-flight messages.
    pub(crate) fn crash(&mut self, id: ReplicaId) {
        let node = self.node_mut(id);
        node.replica = None;
        node.queued.clear();
        self.links.retain(|(from, to), _| *from != id && *to != id);
        self.notified.remove(&id);
        self.open.retain(|_, holder| *holder != id);
    }

    pub(crate) fn restart(&mut self, id: ReplicaId) {
        if self.broken != Some(Broken::SameRun) {
            self.node_mut(id).run.0 += 1;
        }
        self.start(id);
        for other in self.ids() {
            self.step(other, Event::Connected(id));
        }
    }

    pub(crate) fn step(&mut self, id: ReplicaId, event: Event<Value>) {
        let still = self.broken == Some(Broken::StillClock) && id == A;
        let mut now = self.now;
        let node = self.node_mut(id);
        let Some(replica) = &mut node.replica else { return };
        if still && replica.leads() {
            now = Time(10_000_000);
        }
        let mut effects = Vec::new();
        replica.step(now, event, &mut effects);
        self.perform(id, effects);
        self.note_serving(id);
    }

    /// INV-EPOCH: one process run serves an epoch. The model counts starts itself rather than trusting run
    /// ids.
    fn note_serving(&mut self, id: ReplicaId) {
        let Some(epoch) = self.node(id).and_then(Replica::serves) else { return };
        let who = (id, self.starts[&id]);
        self.served_twice |= *self.served.entry(epoch).or_insert(who) != who;
    }

    fn perform(&mut self, id: ReplicaId, effects: Vec<Effect<Value>>) {
        for effect in effects {
            self.effect(id, effect);
        }
    }

    fn effect(&mut self, id: ReplicaId, effect: Effect<Value>) {
        match effect {
            Effect::Persist(record) => {
                self.node_mut(id).queued.push_back(record);
                if self.broken == Some(Broken::EarlyDurable) {
                    let node = &self.nodes[&id];
                    let count = node.persisted + node.queued.len() as u64;
                    self.step(id, Event::Persisted(count));
                }
            }
            Effect::Send(envelope) if self.runs(envelope.to) => {
                self.links.entry((id, envelope.to)).or_default().push_back(envelope);
            }
            Effect::Apply(entry) => {
                let value = match entry.change {
                    Change::Write { data, .. } => Some(data),
                    Change::Activate
                    | Change::Zero { .. }
                    | Change::Code { .. }
                    | Change::Inherit { .. } => None,
                };
                self.node_mut(id).applied.push((entry.position, entry.token, value));
            }
            Effect::Reply(request, reply) => {
                self.open.remove(&request);
                match reply {
                    Reply::Done(at) => {
                        self.acked.push((request.0, at));
                        self.revealed_below_floor |= self.is_below_floor(at);
                    }
                    _ => self.refused |= self.budget.idle,
                }
            }
            Effect::Read(request, _) => {
                self.open.remove(&request);
                self.read_stale |= !self.is_current(id);
                let applied = &self.nodes[&id].applied;
                let written = applied.iter().rfind(|(.., value)| value.is_some());
                self.revealed_below_floor |=
                    written.is_some_and(|&(at, ..)| self.is_below_floor(at));
                self.read_a_write |=
                    self.nodes[&id].applied.iter().any(|(.., value)| value.is_some());
            }
            Effect::Propose { epoch, change, .. } => {
                if !self.proposals.contains(&(epoch, change)) {
                    self.proposals.push((epoch, change));
                }
            }
            Effect::Active { epoch, token } => self.activate(id, epoch, token),
            Effect::AwaitTurn { learner } => self.step(id, Event::Turn { learner }),
            Effect::Send(_) | Effect::Extents(..) | Effect::Coding(_) => {}
            Effect::Compare { .. }
            | Effect::PlanCopy { .. }
            | Effect::ReadChunk { .. }
            | Effect::BeginCopy { .. }
            | Effect::TakeChunk { .. }
            | Effect::EndCopy { .. } => self.beyond = true,
        }
    }

    /// The metadata cluster hears that a primary is active.
    fn activate(&mut self, id: ReplicaId, epoch: Epoch, token: Token) {
        let record = &mut self.record.0;
        if (record.primary, record.epoch) == (id, epoch) {
            record.active = record.active.max(Some((epoch, token)));
            self.fenced = self.fenced.max(token);
        }
    }

    // ---------- actions ----------

    /// Persists all queued records as one group commit.
    pub(crate) fn persist(&mut self, id: ReplicaId) {
        let node = self.node_mut(id);
        while let Some(record) = node.queued.pop_front() {
            node.persisted += 1;
            match record {
                Persist::Promise { epoch, token } => {
                    node.promised = node.promised.max((epoch, token));
                }
                Persist::Entry { entry, commit } => {
                    node.entries.retain(|e| e.position.sequence < entry.position.sequence);
                    node.entries.push(entry);
                    node.commit = node.commit.max(commit);
                }
            }
        }
        let count = node.persisted;
        self.step(id, Event::Persisted(count));
    }

    fn take(&mut self, link: Link) -> Option<Envelope<Value>> {
        let queue = self.links.get_mut(&link)?;
        let first = queue.pop_front();
        if queue.is_empty() {
            self.links.remove(&link);
        }
        first
    }

    pub(crate) fn deliver(&mut self, link: Link) {
        if let Some(envelope) = self.take(link) {
            self.step(link.1, Event::Message(envelope));
        }
    }

    pub(crate) fn lose(&mut self, link: Link) {
        self.take(link);
    }

    pub(crate) fn notify(&mut self, id: ReplicaId) {
        let mut record = self.record.0.clone();
        record.recovery.holds_requests &= self.broken != Some(Broken::UnflaggedRecovery);
        self.notified.insert(id);
        self.step(id, Event::Configure(record));
    }

    /// Every lease granted so far runs out, unseen by primaries.
    pub(crate) fn lapse(&mut self) {
        self.now = self.now.after(Timing::default().lease);
        for id in self.ids() {
            if self.node(id).is_some_and(|r| !r.leads()) && !self.is_quiescent(id) {
                self.step(id, Event::Tick);
            }
        }
    }

    /// A client that attached with the first token writes, once.
    pub(crate) fn write(&mut self, to: ReplicaId, number: u64) {
        let token = Token(1);
        if token < self.fenced {
            self.late.insert(number);
        }
        self.request(to, number, token, Ask::Write { extent: block(), data: number as Value });
    }

    pub(crate) fn read(&mut self, to: ReplicaId, number: u64) {
        self.request(to, number, self.record.0.token, Ask::Read { extent: block() });
    }

    fn request(&mut self, to: ReplicaId, number: u64, token: Token, action: Ask<Value>) {
        self.open.insert(RequestId(number), to);
        let epoch = self.node(to).map_or(Epoch(0), Replica::promised);
        let op = OpId { session: SessionId(7), number };
        let request = Request { segment: segment(), epoch, token, op, lowest_open: 1, action };
        self.step(to, Event::Request { id: RequestId(number), request, fresh: Vec::new() });
    }

    pub(crate) fn commit(&mut self, change: impl FnOnce(&mut SegmentRecord)) {
        let record = &mut self.record.0;
        record.revision.0 += 1;
        change(record);
        record.recovery.holds_requests &= record.members.len() < usize::from(record.floor);
        record.primary_run = self.nodes[&record.primary].run;
        self.notified.clear();
    }

    /// Raft commits another primary.
    pub(crate) fn hand_over(&mut self, to: ReplicaId) {
        let leaves = self.budget.leaves;
        self.commit(|r| {
            r.epoch = r.epoch.next();
            if leaves {
                r.members.retain(|m| m.replica != r.primary);
            }
            r.primary = to;
        });
    }

    /// Raft commits a recovery from the member `keep`.
    pub(crate) fn recover(&mut self, keep: ReplicaId) {
        self.commit(|r| {
            r.epoch = r.epoch.next();
            r.members.retain(|m| m.replica == keep);
            r.primary = keep;
            r.recovery.holds_requests = true;
        });
    }

    /// Raft commits an exclusive attachment.
    pub(crate) fn raise_token(&mut self) {
        self.commit(|r| r.token = Token(r.token.0 + 1));
        if self.broken == Some(Broken::EarlyFence) {
            self.fenced = self.record.0.token;
        }
    }

    pub(crate) fn add_learner(&mut self, id: ReplicaId) {
        self.commit(|r| r.learners.push(member(id)));
    }

    /// Raft decides on a proposal, as `apply` would.
    pub(crate) fn decide(&mut self, place: usize) {
        let (epoch, change) = self.proposals.remove(place);
        let record = &self.record.0;
        if record.epoch != epoch {
            return;
        }
        match change {
            SetChange::Remove { replica }
            | SetChange::Lost { replica }
            | SetChange::Damaged { replica } => {
                if replica != record.primary && record.members.len() > usize::from(record.floor) {
                    self.commit(|r| {
                        r.epoch = r.epoch.next();
                        r.members.retain(|m| m.replica != replica);
                    });
                }
            }
            SetChange::Promote { replica } => self.commit(|r| {
                r.epoch = r.epoch.next();
                r.learners.retain(|m| m.replica != replica);
                r.members.push(member(replica));
            }),
            SetChange::Withdraw => self.commit(|r| r.epoch = r.epoch.next()),
            SetChange::Recover { keep } => self.recover(keep),
            SetChange::Handover { .. } | SetChange::Replace { .. } | SetChange::Force { .. } => {}
        }
    }

    /// Performs the record updates and disk writes that `late` does not allow to be delayed.
    pub(crate) fn settle(&mut self, late: &Late) {
        for id in self.ids() {
            if self.runs(id) && !late.notified.contains(&id) && !self.notified.contains(&id) {
                self.notify(id);
            }
            while self.runs(id) && !late.disks.contains(&id) && self.has_queued(id) {
                self.persist(id);
            }
        }
    }

    /// Whether the replica has persisted the entry at `at`.
    pub(crate) fn keeps(&self, id: ReplicaId, at: Position) -> bool {
        self.nodes[&id].entries.iter().any(|entry| entry.position == at)
    }

    fn is_below_floor(&self, at: Position) -> bool {
        self.ids().filter(|&id| self.keeps(id, at)).count() < usize::from(self.record.0.floor)
    }

    /// Whether the replica would answer a read now, tested by stepping a clone of it.
    pub(crate) fn answers_a_read(&self, id: ReplicaId) -> bool {
        // Skip the costly clone for a replica that serves no epoch.
        let Some(replica) = self.node(id).filter(|r| r.serves().is_some()) else { return false };
        let still = self.broken == Some(Broken::StillClock) && id == A;
        let now = if still { Time(10_000_000) } else { self.now };
        let request = Request {
            segment: segment(),
            epoch: replica.promised(),
            token: self.record.0.token,
            op: OpId { session: SessionId(8), number: 1 },
            lowest_open: 1,
            action: Ask::Read { extent: block() },
        };
        let event = Event::Request { id: RequestId(1_000), request, fresh: Vec::new() };
        let mut asked = replica.clone();
        let mut effects = Vec::new();
        asked.step(now, event, &mut effects);
        effects.iter().any(|effect| matches!(effect, Effect::Read(..)))
    }
}

impl Node {
    fn new(id: ReplicaId) -> Self {
        Self {
            replica: None,
            run: RunId(id.0 * 100),
            promised: (Epoch(0), Token(0)),
            entries: Vec::new(),
            commit: Sequence(0),
            queued: VecDeque::new(),
            persisted: 0,
            applied: Vec::new(),
        }
    }
}
