//! A simulation of one segment's replicas, disks, links and Raft record, with invariant checks.

mod passing;

use std::{
    collections::{BTreeMap, VecDeque},
    fmt,
};

use tidewater_proto::{
    geometry::Extent,
    ids::{
        CopyId, Epoch, OpId, Position, ReplicaId, Revision, RunId, SegmentId, Sequence, ServerId,
        SessionId, Token, VolumeId,
    },
    peer::{Action, Envelope, Past, Refusal, Reply, Request},
    record::{Durability, Member, SegmentRecord, SetChange},
};

use super::{
    super::{
        CodingEffect, Effect, Event, FreezePoint, Replica, RequestId, Restored, Role, Time, Timing,
        applied::Applied,
    },
    shared::Shared,
    store::{Chunk, Disk, Shelf, Value},
};

/// The simulated server of one replica.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Node {
    pub(super) replica: Option<Replica<Value>>,
    pub(super) disk: Disk,
    run: RunId,
    pub(super) shelf: Shelf,
}

/// The complete simulation state.
#[derive(Clone, PartialEq, Eq, Hash)]
pub(super) struct World {
    pub(super) now: Time,
    /// A replica whose clock shows this time for as long as it leads.
    pub(super) stopped_clock: Option<(ReplicaId, Time)>,
    pub(super) nodes: BTreeMap<ReplicaId, Shared<Node>>,
    pub(super) links: BTreeMap<(ReplicaId, ReplicaId), VecDeque<Envelope<Value>>>,
    record: Shared<RecordHash>,
    /// Writes acknowledged as committed, with their tokens.
    pub(super) acked: Vec<(RequestId, Position)>,
    pub(super) replies: Vec<(RequestId, Answer)>,
    pub(super) proposals: Vec<(Epoch, SetChange)>,
    pub(super) active: Vec<(ReplicaId, Epoch, Token)>,
    pub(super) fence: Fence,
    /// Pending events in creation order. `None` disables this ordering.
    pub(super) due: Option<VecDeque<Due>>,
    /// (primary, learner) pairs waiting for a rate limiter turn.
    pub(super) turns: VecDeque<(ReplicaId, ReplicaId)>,
    /// Chunks that are being read for learners.
    reads: VecDeque<ChunkRead>,
    /// If set, turns are granted only when the test calls `give_turn`.
    pub(super) holds_turns: bool,
    /// Chunks that cannot be read for learners now.
    pub(super) unreadable: Vec<u32>,
    /// Replicas whose server has no space for any entry.
    pub(super) full: Vec<ReplicaId>,
    /// Delayed comparison results. With `None`, comparisons complete immediately.
    pub(super) compared: Option<Vec<(ReplicaId, RequestId, bool)>>,
    /// Transfer ends that are not yet durable. With `None`, they persist immediately.
    pub(super) ends: Option<Vec<(ReplicaId, Position)>>,
    /// Effects on coded chunks, which the test executes.
    pub(super) coding: Vec<(ReplicaId, CodingEffect)>,
    /// Chunk images read for learners. Messages carry an index into this list.
    images: Vec<BTreeMap<u32, Value>>,
}

/// A completed exclusive attach. No write with an older token may commit after `upto`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Fence {
    pub(super) token: Token,
    upto: Sequence,
}

/// A pending event that needs no action from the test.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Due {
    /// All queued records of a disk become durable.
    Disk(ReplicaId),
    /// The oldest message of a link arrives.
    Message((ReplicaId, ReplicaId)),
    /// A replica receives the current record.
    Record(ReplicaId),
}

/// A chunk as a primary read it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct ChunkRead {
    by: ReplicaId,
    learner: ReplicaId,
    copy: CopyId,
    chunk: u32,
    changed: Sequence,
    image: Option<Value>,
}

/// A reply, without the details that differ between equivalent histories.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) enum Answer {
    Done(Position),
    /// The value of each sector.
    Read(Vec<Value>),
    Differs,
    Refused(Refused),
    Other,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Refused {
    WrongEpoch,
    NotPrimary,
    Fenced,
    Old,
    Busy,
    Lost,
    NoSpace,
    Failed,
    Other,
}

/// The record in a form that can be hashed.
#[derive(Clone, Debug, PartialEq, Eq)]
struct RecordHash(SegmentRecord);

impl std::hash::Hash for RecordHash {
    fn hash<H: std::hash::Hasher>(&self, state: &mut H) {
        let r = &self.0;
        (r.revision, r.epoch, r.token, r.primary, r.primary_run).hash(state);
        (&r.members, &r.learners, &r.former, r.active, r.is_recovering()).hash(state);
        (&r.recovery.returnable, &r.recovery.followers).hash(state);
        for absent in &r.recovery.absent {
            (absent.replica, absent.discarded).hash(state);
        }
    }
}

pub(super) const A: ReplicaId = ReplicaId(1);
pub(super) const B: ReplicaId = ReplicaId(2);
pub(super) const C: ReplicaId = ReplicaId(3);
pub(super) const D: ReplicaId = ReplicaId(4);

pub(super) fn segment() -> SegmentId {
    SegmentId { volume: VolumeId(1), index: 0 }
}

pub(super) fn timing() -> Timing {
    Timing::default()
}

pub(super) fn block() -> Extent {
    Extent::new(0, 4096, 1 << 20).expect("a block")
}

fn known(nodes: &mut BTreeMap<ReplicaId, Shared<Node>>, id: ReplicaId) -> &mut Node {
    nodes.get_mut(&id).expect("known").change()
}

pub(super) fn member(replica: ReplicaId) -> Member {
    Member { replica, server: ServerId(replica.0), fresh: false }
}

/// Prints one line for the record, each replica and each link.
impl fmt::Debug for World {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let r = self.record();
        let ids = |of: &[Member]| of.iter().map(|m| m.replica).collect::<Vec<_>>();
        let members = ids(&r.members);
        let learners = ids(&r.learners);
        let epoch = r.epoch;
        let primary = r.primary;
        writeln!(f, "{epoch:?} led by {primary}, members {members:?}, learners {learners:?}")?;
        for (id, node) in &self.nodes {
            let disk = &node.disk;
            let checkpoint = disk.checkpoint;
            let queued = disk.queued.len();
            let copying = disk.copying;
            write!(f, "{id}: on disk {checkpoint} and {} entries", disk.entries.len())?;
            write!(f, ", {queued} queued, copying {copying:?}; ")?;
            match &node.replica {
                Some(replica) => writeln!(f, "{}", replica.summary())?,
                None => writeln!(f, "off")?,
            }
        }
        for ((from, to), queue) in &self.links {
            let messages: Vec<_> = queue.iter().map(|envelope| &envelope.message).collect();
            writeln!(f, "{from} to {to}: {messages:?}")?;
        }
        write!(f, "proposed {:?}, fenced {:?}", self.proposals, self.fence)
    }
}

impl<P> Replica<P> {
    fn summary(&self) -> String {
        let role = match &self.role {
            Role::Idle => "idle".to_owned(),
            Role::Following(following) => format!("follows {}", following.primary),
            Role::Activating(_) => "activates".to_owned(),
            Role::Serving(s) => format!("serves {:?}, adding {:?}", s.epoch, s.adding),
        };
        let promised = self.log.promised;
        let start = self.log.entries.start();
        let last = self.log.entries.last();
        let commit = self.log.commit;
        format!("{role}, promised {promised:?}, log {start} to {last}, commit {commit:?}")
    }
}

impl Answer {
    /// The reply for a block filled with `value`.
    pub(super) fn block(value: Value) -> Self {
        Self::Read(vec![value; 8])
    }
}

impl World {
    /// Creates replicas that have not yet received a record.
    pub(super) fn new(members: &[ReplicaId]) -> Self {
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
            floor: if members.len() >= 3 { 2 } else { 1 },
            replicas: members.len() as u8,
            durability: Durability::Sync,
            active: None,
            snapshots: tidewater_proto::snapshot::SnapshotSet::default(),
            coding: tidewater_proto::erasure::Coding::default(),
        };
        let mut world = Self {
            now: Time(10_000_000),
            stopped_clock: None,
            nodes: BTreeMap::new(),
            links: BTreeMap::new(),
            record: Shared::new(RecordHash(record)),
            acked: Vec::new(),
            replies: Vec::new(),
            proposals: Vec::new(),
            active: Vec::new(),
            fence: Fence::default(),
            due: None,
            turns: VecDeque::new(),
            reads: VecDeque::new(),
            holds_turns: false,
            unreadable: Vec::new(),
            full: Vec::new(),
            compared: None,
            ends: None,
            coding: Vec::new(),
            images: Vec::new(),
        };
        for &id in members {
            world.add(id);
        }
        world
    }

    /// Creates replicas with an active primary and no pending events.
    pub(super) fn serving(members: &[ReplicaId]) -> Self {
        let mut world = Self::new(members);
        world.configure_all();
        world.settle();
        assert_eq!(world.serves(members[0]), Some(Epoch(1)), "the first primary is active");
        world
    }

    pub(super) fn add(&mut self, id: ReplicaId) {
        let run = RunId(id.0 * 100);
        let node = Node { replica: None, disk: Disk::empty(), run, shelf: Shelf::default() };
        self.nodes.insert(id, Shared::new(node));
        self.start(id);
    }

    pub(super) fn record(&self) -> &SegmentRecord {
        &self.record.0
    }

    pub(super) fn node(&self, id: ReplicaId) -> &Node {
        &self.nodes[&id]
    }

    pub(super) fn replica(&self, id: ReplicaId) -> &Replica<Value> {
        self.nodes[&id].replica.as_ref().expect("runs")
    }

    pub(super) fn serves(&self, id: ReplicaId) -> Option<Epoch> {
        self.nodes[&id].replica.as_ref().and_then(Replica::serves)
    }

    pub(super) fn running(&self) -> impl Iterator<Item = ReplicaId> {
        self.nodes.iter().filter(|(_, node)| node.replica.is_some()).map(|(&id, _)| id)
    }

    pub(super) fn is_quiescent(&self, id: ReplicaId) -> bool {
        self.replica(id).is_quiescent(self.now)
    }

    /// Whether the replica would answer a read now. The read goes to a clone, so it changes nothing.
    pub(super) fn answers_reads(&self, id: ReplicaId) -> bool {
        let Some(epoch) = self.serves(id) else { return false };
        let request = Request {
            segment: segment(),
            epoch,
            token: self.record().token,
            op: OpId { session: SessionId(8), number: 1 },
            lowest_open: 1,
            action: Action::Read { extent: block() },
        };
        let event = Event::Request { id: RequestId(1_000), request, fresh: Vec::new() };
        let mut effects = Vec::new();
        self.replica(id).clone().step(self.clock_of(id), event, &mut effects);
        effects.iter().any(|effect| matches!(effect, Effect::Read(..)))
    }

    fn clock_of(&self, id: ReplicaId) -> Time {
        let leads = || self.node(id).replica.as_ref().is_some_and(Replica::leads);
        match self.stopped_clock {
            Some((stopped, at)) if stopped == id && leads() => at,
            Some(_) | None => self.now,
        }
    }

    /// Restores a replica from its disk, with its current run id.
    pub(super) fn start(&mut self, id: ReplicaId) {
        let node = known(&mut self.nodes, id);
        let copying = node.disk.copying;
        let checkpoint = node.disk.checkpoint;
        let restored = Restored {
            id,
            segment: segment(),
            promised: node.disk.promised,
            token: node.disk.token,
            base: checkpoint,
            applied: node.disk.applied.clone(),
            entries: if copying.is_some() {
                Vec::new()
            } else {
                node.disk.entries_above(checkpoint)
            },
            salvaged: false,
            commit: if copying.is_some() { checkpoint.sequence } else { node.disk.commit },
            copying,
            lacks: Vec::new(),
        };
        node.disk.persisted = 0;
        node.shelf = Shelf::found(&node.disk);
        let (replica, effects) = Replica::restore(restored, node.run, timing(), self.now);
        node.replica = Some(replica);
        self.perform(id, effects);
    }

    /// Simulates SIGKILL: drops the replica's non-durable state and its in-flight messages.
    pub(super) fn crash(&mut self, id: ReplicaId) {
        let node = known(&mut self.nodes, id);
        node.replica = None;
        node.disk.queued.clear();
        self.reads.retain(|read| read.by != id);
        self.links.retain(|(from, to), _| *from != id && *to != id);
        if let Some(due) = &mut self.due {
            due.retain(|due| match *due {
                Due::Disk(of) | Due::Record(of) => of != id,
                Due::Message((from, to)) => from != id && to != id,
            });
        }
    }

    pub(super) fn restart(&mut self, id: ReplicaId) {
        let node = known(&mut self.nodes, id);
        node.run = RunId(node.run.0 + 1);
        self.start(id);
        for other in self.nodes.keys().copied().collect::<Vec<_>>() {
            self.step(other, Event::Connected(id));
        }
    }

    pub(super) fn step(&mut self, id: ReplicaId, event: Event<Value>) {
        let now = self.clock_of(id);
        let node = known(&mut self.nodes, id);
        let Some(replica) = &mut node.replica else { return };
        let mut effects = Vec::new();
        replica.step(now, event, &mut effects);
        self.perform(id, effects);
    }

    fn perform(&mut self, id: ReplicaId, effects: Vec<Effect<Value>>) {
        for effect in effects {
            self.effect(id, effect);
        }
    }

    fn effect(&mut self, id: ReplicaId, effect: Effect<Value>) {
        self.check_floor(id, &effect);
        let node = known(&mut self.nodes, id);
        match effect {
            Effect::Persist(record) => {
                node.disk.queued.push_back(record);
                if let Some(due) = self.due.as_mut().filter(|due| !due.contains(&Due::Disk(id))) {
                    due.push_back(Due::Disk(id));
                }
            }
            Effect::Send(envelope) => {
                let up = self.nodes.get(&envelope.to).is_some_and(|n| n.replica.is_some());
                if up {
                    let link = (id, envelope.to);
                    self.links.entry(link).or_default().push_back(envelope);
                    self.due.iter_mut().for_each(|due| due.push_back(Due::Message(link)));
                }
            }
            Effect::Apply(entry) => node.shelf.apply(&entry),
            Effect::Reply(request, reply) => self.replied(request, &reply),
            Effect::Read(request, extent) => {
                let read = node.shelf.read(extent);
                self.replies.push((request, Answer::Read(read)));
            }
            Effect::Coding(effect) => self.coding.push((id, effect)),
            Effect::Extents(request, _) => self.replies.push((request, Answer::Other)),
            Effect::Compare { id: request, extent, expect } => {
                let equal = node.shelf.read(extent).iter().all(|value| *value == expect);
                match &mut self.compared {
                    Some(compared) => compared.push((id, request, equal)),
                    None => self.step(id, Event::Compared { id: request, equal }),
                }
            }
            Effect::Propose { epoch, change, .. } => {
                if !self.proposals.contains(&(epoch, change)) {
                    self.proposals.push((epoch, change));
                }
            }
            Effect::Active { epoch, token } => self.reported_active(id, epoch, token),
            Effect::PlanCopy { learner } => {
                let chunks = node.shelf.table();
                self.step(id, Event::CopyPlan { learner, chunks });
            }
            Effect::AwaitTurn { learner } => self.turns.push_back((id, learner)),
            Effect::ReadChunk { learner, copy, chunk, .. } => {
                self.read_chunk(id, (learner, copy), chunk);
            }
            Effect::BeginCopy { at, have, live, follow, own } => {
                let own = own.map(|own| {
                    assert!(own.committed <= own.at.sequence, "{id}: what comes is not here yet");
                    (own.at, own.applied)
                });
                node.shelf.begin_copy(&mut node.disk, (at, have), (live, follow), own);
            }
            Effect::TakeChunk { copy, chunk, changed, at, image } => {
                let sectors = image.map(|i| self.images[i as usize].clone()).unwrap_or_default();
                node.shelf.put(&mut node.disk, chunk, Chunk { changed, sectors }, at);
                self.step(id, Event::ChunkTaken { copy, chunk });
            }
            Effect::EndCopy { at, applied } => {
                node.shelf.end_copy(&mut node.disk, at, applied);
                match &mut self.ends {
                    Some(ends) => ends.push((id, at)),
                    None => self.step(id, Event::CopyEnded(at)),
                }
            }
        }
    }

    /// Number of chunks read for learners so far.
    pub(super) fn images(&self) -> usize {
        self.images.len()
    }

    fn read_chunk(&mut self, id: ReplicaId, (learner, copy): (ReplicaId, CopyId), chunk: u32) {
        if self.unreadable.contains(&chunk) {
            self.step(id, Event::CopyUnread { learner, copy, chunk });
            return;
        }
        let (changed, image) = match self.nodes[&id].shelf.chunk(chunk) {
            Some(Chunk { changed, sectors }) => {
                self.images.push(sectors);
                (changed, Some(self.images.len() as Value - 1))
            }
            None => (self.replica(id).commit_point(), None),
        };
        self.reads.push_back(ChunkRead { by: id, learner, copy, chunk, changed, image });
    }

    /// Completes the delayed comparisons.
    pub(super) fn finish_compares(&mut self) {
        for (by, id, equal) in self.compared.take().unwrap_or_default() {
            self.step(by, Event::Compared { id, equal });
        }
    }

    /// Makes the delayed transfer ends durable.
    pub(super) fn finish_ends(&mut self) {
        for (id, at) in self.ends.take().unwrap_or_default() {
            self.step(id, Event::CopyEnded(at));
        }
    }

    /// Completes the oldest chunk read, with the data from when it started.
    pub(super) fn finish_read(&mut self) -> bool {
        let Some(read) = self.reads.pop_front() else { return false };
        let ChunkRead { by, learner, copy, chunk, changed, image } = read;
        self.step(by, Event::CopyRead { learner, copy, chunk, changed, image });
        true
    }

    /// Accepts an activation report from the current primary, which completes a pending attach.
    fn reported_active(&mut self, id: ReplicaId, epoch: Epoch, token: Token) {
        self.active.push((id, epoch, token));
        let record = &self.record.0;
        let current = (record.primary, record.epoch, record.token) == (id, epoch, token);
        let token = record.confirmed_token(token);
        if current && token > self.fence.token {
            self.fence = Fence { token, upto: self.replica(id).commit_point() };
        }
    }

    fn replied(&mut self, request: RequestId, reply: &Reply) {
        let answer = match reply {
            Reply::Done(at) => {
                self.acked.push((request, *at));
                Answer::Done(*at)
            }
            Reply::Differs => Answer::Differs,
            Reply::Refused(refusal) => Answer::Refused(match refusal {
                Refusal::WrongEpoch(_) => Refused::WrongEpoch,
                Refusal::NotPrimary => Refused::NotPrimary,
                Refusal::Fenced(_) => Refused::Fenced,
                Refusal::Old => Refused::Old,
                Refusal::Busy => Refused::Busy,
                Refusal::Lost => Refused::Lost,
                Refusal::NoSpace => Refused::NoSpace,
                Refusal::Failed => Refused::Failed,
                Refusal::BadSum | Refusal::Invalid | Refusal::Corrupt => Refused::Other,
            }),
            Reply::Data(_)
            | Reply::Extents(_)
            | Reply::Inherited
            | Reply::Located(_)
            | Reply::Visits(_)
            | Reply::InheritedEdges
            | Reply::PartlyInherited(_) => Answer::Other,
        };
        self.replies.push((request, answer));
    }

    pub(super) fn answer(&self, id: u64) -> Option<&Answer> {
        self.replies.iter().rev().find(|(r, _)| r.0 == id).map(|(_, a)| a)
    }

    // Actions.

    pub(super) fn configure(&mut self, id: ReplicaId) {
        let record = self.record.0.clone();
        self.step(id, Event::Configure(record));
    }

    pub(super) fn configure_all(&mut self) {
        for id in self.nodes.keys().copied().collect::<Vec<_>>() {
            self.configure(id);
        }
    }

    pub(super) fn request(&mut self, to: ReplicaId, id: u64, number: u64, action: Action<Value>) {
        let epoch = self.record.0.epoch;
        let token = self.record.0.token;
        self.request_as(to, id, number, epoch, token, action);
    }

    pub(super) fn request_as(
        &mut self,
        to: ReplicaId,
        id: u64,
        number: u64,
        epoch: Epoch,
        token: Token,
        action: Action<Value>,
    ) {
        let op = OpId { session: SessionId(7), number };
        self.request_op(to, id, op, (epoch, token), action);
    }

    pub(super) fn request_op(
        &mut self,
        to: ReplicaId,
        id: u64,
        op: OpId,
        (epoch, token): (Epoch, Token),
        action: Action<Value>,
    ) {
        let request = Request { segment: segment(), epoch, token, op, lowest_open: 1, action };
        let fresh = self.fresh_chunks(to, &request.action);
        self.step(to, Event::Request { id: RequestId(id), request, fresh });
    }

    /// Returns the chunks that `action` would allocate on a replica.
    pub(super) fn fresh_chunks(&self, id: ReplicaId, action: &Action<Value>) -> Vec<u32> {
        let (Action::Write { extent, .. } | Action::Compare { extent, .. }) = action else {
            return Vec::new();
        };
        let shelf = &self.nodes[&id].shelf;
        extent.chunks().filter(|chunk| !shelf.holds(*chunk)).collect()
    }

    pub(super) fn write(&mut self, to: ReplicaId, number: u64, value: Value) {
        self.request(to, number, number, Action::Write { extent: block(), data: value });
    }

    /// Raft commits a change of the record.
    pub(super) fn commit(&mut self, change: impl FnOnce(&mut SegmentRecord)) {
        let record = &mut self.record.change().0;
        record.revision = Revision(record.revision.0 + 1);
        change(record);
        record.former.retain(|m| !record.members.contains(m) && !record.learners.contains(m));
        record.settle_recovery();
        let run = self.nodes[&record.primary].run;
        record.primary_run = run;
    }

    /// Stores an activation in the record, if the current primary reported it. Returns the confirmed token.
    pub(super) fn confirm_activation(
        &mut self,
        id: ReplicaId,
        epoch: Epoch,
        token: Token,
    ) -> Option<Token> {
        let record = &mut self.record.change().0;
        if record.primary != id || record.epoch != epoch {
            return None;
        }
        let token = record.confirmed_token(token);
        record.active = record.active.max(Some((epoch, token)));
        Some(token)
    }

    /// Commits a change of primary. The old primary leaves the set if `leaves` is true.
    pub(super) fn change_primary(&mut self, to: ReplicaId, leaves: bool) {
        self.commit(|r| {
            r.epoch = r.epoch.next();
            if leaves {
                r.members.retain(|m| m.replica != r.primary);
            }
            r.primary = to;
        });
    }

    /// Commits a recovery from the member `keep`.
    pub(super) fn recover(&mut self, keep: ReplicaId) {
        self.commit(|r| {
            r.epoch = r.epoch.next();
            let absent: Vec<_> = r.members.extract_if(.., |m| m.replica != keep).collect();
            r.recovery.returnable = absent.iter().map(|m| m.replica).collect();
            r.former.extend(absent);
            r.primary = keep;
            r.recovery.holds_requests = true;
        });
    }

    /// Commits a return to one or two returnable replicas, of which the first leads.
    pub(super) fn return_to(&mut self, to: &[ReplicaId]) {
        self.commit(|r| {
            r.epoch = r.epoch.next();
            r.return_to(to[0], to.get(1).copied()).expect("returnable");
        });
    }

    /// The nodes whose logs must agree, which excludes those that a return has discarded.
    pub(super) fn undiscarded(&self) -> impl Iterator<Item = (&ReplicaId, &Shared<Node>)> {
        self.nodes.iter().filter(|(id, _)| !self.record().recovery.is_discarded(**id))
    }

    /// Accepts or rejects a proposal as the metadata state machine would.
    pub(super) fn decide(&mut self, epoch: Epoch, change: SetChange) -> bool {
        if self.record.0.epoch != epoch {
            return false;
        }
        let floor = usize::from(self.record.0.floor);
        match change {
            SetChange::Remove { replica }
            | SetChange::Lost { replica }
            | SetChange::Damaged { replica } => {
                let is_member = self.record.0.member(replica).is_some();
                if is_member && self.record.0.members.len() <= floor {
                    return false;
                }
                self.commit(|r| {
                    r.epoch = r.epoch.next();
                    r.members.retain(|m| m.replica != replica);
                    r.learners.retain(|m| m.replica != replica);
                    // A return must still find it.
                    r.former
                        .extend(r.recovery.followers.contains(&replica).then(|| member(replica)));
                });
            }
            SetChange::Promote { replica } => self.commit(|r| {
                r.epoch = r.epoch.next();
                let place = r.learners.iter().position(|m| m.replica == replica);
                let learner = r.learners.remove(place.expect("a learner is promoted"));
                r.members.push(learner);
            }),
            SetChange::Withdraw => self.commit(|r| r.epoch = r.epoch.next()),
            SetChange::Recover { keep } => self.recover(keep),
            SetChange::Handover { .. }
            | SetChange::Replace { .. }
            | SetChange::Force { .. }
            | SetChange::Return { .. } => {
                return false;
            }
        }
        true
    }

    /// Decides all pending proposals and delivers the resulting record.
    pub(super) fn decide_all(&mut self) {
        for (epoch, change) in std::mem::take(&mut self.proposals) {
            self.decide(epoch, change);
        }
        self.configure_all();
    }

    // Ordered event delivery.

    /// Queues the record for all running replicas, starting with `first`.
    pub(super) fn notify_in_order(&mut self, first: ReplicaId) {
        let others = self.nodes.keys().copied().filter(|id| *id != first);
        let notified: Vec<_> = std::iter::once(first).chain(others).collect();
        let Some(due) = &mut self.due else { return };
        due.retain(|due| !matches!(due, Due::Record(_)));
        due.extend(notified.into_iter().map(Due::Record));
    }

    /// Removes the next pending event, together with its message if it has one.
    pub(super) fn take_due(&mut self) -> Option<(Due, Option<Envelope<Value>>)> {
        let due = self.due.as_mut()?.pop_front()?;
        let Due::Message(link) = due else { return Some((due, None)) };
        let queue = self.links.get_mut(&link)?;
        let envelope = queue.pop_front();
        if queue.is_empty() {
            self.links.remove(&link);
        }
        Some((due, envelope))
    }

    /// Executes an event returned by `take_due`.
    pub(super) fn happen(&mut self, due: Due, envelope: Option<Envelope<Value>>) {
        match (due, envelope) {
            (Due::Disk(id), _) => while self.persist_one(id) {},
            (Due::Record(id), _) => self.configure(id),
            (Due::Message((_, to)), Some(envelope)) => self.step(to, Event::Message(envelope)),
            (Due::Message(_), None) => panic!("a message is due that is not there"),
        }
    }

    /// Drops history that cannot affect later steps, so that equivalent states compare equal.
    pub(super) fn forget_answers(&mut self) {
        self.acked.sort_unstable();
        self.acked.dedup();
        self.replies.clear();
        self.active.clear();
        self.proposals.clear();
    }

    // Invariants.

    /// INV-EPOCH, INV-LOG, INV-ACK and INV-LIN in this state.
    pub(super) fn check(&self) {
        let serving: Vec<ReplicaId> = self
            .undiscarded()
            .filter(|(_, n)| n.replica.as_ref().is_some_and(|r| self.may_serve_reads(r)))
            .map(|(&id, _)| id)
            .collect();
        assert!(serving.len() <= 1, "INV-EPOCH: {serving:?} serve reads at once\n{self:?}");
        for &id in &serving {
            self.check_sees_everything(id);
        }
        self.check_logs_agree();
        self.check_acked_is_everywhere();
        self.check_fence();
    }

    /// INV-FLOOR: a replica that knows of a recovery answers no request, and an absent primary that does not know of it
    /// acknowledges only writes that are on enough disks.
    fn check_floor(&self, id: ReplicaId, effect: &Effect<Value>) {
        let answers = matches!(
            effect,
            Effect::Reply(_, Reply::Done(_) | Reply::Differs)
                | Effect::Read(..)
                | Effect::Extents(..)
        );
        let knows = answers && self.replica(id).is_recovering();
        assert!(!knows, "INV-FLOOR: {id} answers during a recovery: {effect:?}\n{self:?}");
        if let Effect::Reply(_, Reply::Done(at)) = effect
            && self.record().is_recovering()
        {
            let disks = self.nodes.values().filter(|node| node.disk.has(*at)).count();
            let floor = usize::from(self.record().floor);
            assert!(disks >= floor, "INV-FLOOR: {id} acknowledges {at} on {disks} disks\n{self:?}");
        }
    }

    fn may_serve_reads(&self, replica: &Replica<Value>) -> bool {
        match &replica.role {
            Role::Serving(s) => s.is_active(replica.log.commit) && s.has_lease(self.now),
            Role::Idle | Role::Following(_) | Role::Activating(_) => false,
        }
    }

    /// INV-LIN: a replica that may serve reads has every acknowledged write applied or in its log.
    fn check_sees_everything(&self, id: ReplicaId) {
        let replica = self.replica(id);
        for (request, at) in &self.acked {
            let there = replica.log.keeps(*at) && at.sequence <= replica.log.commit;
            assert!(there, "INV-LIN: {id} serves reads without {request:?} at {at}\n{self:?}");
        }
    }

    fn check_logs_agree(&self) {
        let running = || self.undiscarded().filter_map(|(id, n)| Some((id, n.replica.as_ref()?)));
        for (x, left) in running() {
            for (y, right) in running().filter(|(y, _)| *y > x) {
                let upto = left.log.commit.min(right.log.commit);
                let first = left
                    .log
                    .entries
                    .start()
                    .sequence
                    .max(right.log.entries.start().sequence)
                    .next();
                for sequence in first.0..=upto.0 {
                    let sequence = Sequence(sequence);
                    let a = left.log.entries.position(sequence);
                    let b = right.log.entries.position(sequence);
                    assert_eq!(a, b, "INV-LOG: {x} and {y} differ at {sequence}\n{self:?}");
                }
            }
        }
    }

    /// INV-ACK: every acknowledged write is durable on every member.
    pub(super) fn check_acked_is_everywhere(&self) {
        for member in &self.record.0.members {
            let disk = &self.nodes[&member.replica].disk;
            if self.nodes[&member.replica].disk.copying.is_some() {
                continue;
            }
            for (request, at) in &self.acked {
                let there = disk.has(*at);
                assert!(there, "INV-ACK: {} lacks {request:?} at {at}\n{self:?}", member.replica);
            }
        }
    }

    /// INV-FENCE: once an exclusive attach has returned, nothing with an older token is applied.
    fn check_fence(&self) {
        let Fence { token, upto } = self.fence;
        for (id, node) in self.undiscarded() {
            let Some(replica) = &node.replica else { continue };
            let applied = |at: &Position| at.sequence <= replica.log.commit;
            for entry in replica.log.entries.above(upto).take_while(|e| applied(&e.position)) {
                let fenced = entry.token >= token;
                assert!(fenced, "INV-FENCE: {id} applies {entry:?} behind {upto}\n{self:?}");
            }
        }
    }

    /// The applied operations as they would be saved.
    pub(super) fn applied_of(&self, id: ReplicaId) -> Past {
        self.replica(id).freeze_point().applied
    }

    pub(super) fn destage(&mut self, id: ReplicaId) {
        let FreezePoint { at, applied, .. } = self.replica(id).freeze_point();
        let node = known(&mut self.nodes, id);
        if node.shelf.freeze(&mut node.disk, at, applied) {
            self.step(id, Event::Destaged(at));
        }
    }

    pub(super) fn table(applied: Past) -> Applied {
        Applied::load(applied, Position::default())
    }
}

impl World {
    /// Runs the replicas in `ids` until idle, with the others partitioned away.
    pub(super) fn settle_between(&mut self, ids: &[tidewater_proto::ids::ReplicaId]) {
        for _ in 0..1_000 {
            let mut busy = false;
            for &id in ids {
                busy |= self.persist_one(id);
            }
            for &from in ids {
                for &to in ids {
                    busy |= self.deliver((from, to), 0);
                }
            }
            self.check();
            if !busy {
                return;
            }
        }
        panic!("the simulation never becomes idle: {self:?}");
    }

    /// Takes one step after another until `reached`.
    pub(super) fn settle_until(&mut self, reached: impl Fn(&Self) -> bool) {
        for _ in 0..1_000 {
            if reached(self) {
                return;
            }
            let ids: Vec<_> = self.nodes.keys().copied().collect();
            let links: Vec<_> = self.links.keys().copied().collect();
            for id in ids {
                self.persist_one(id);
            }
            self.give_turn();
            self.finish_read();
            for link in links {
                if reached(self) {
                    return;
                }
                self.deliver(link, 0);
            }
        }
        panic!("never reached: {self:?}");
    }
}
