//! Drives the [`Keeper`] of each segment that has snapshots or belongs to a clone, and queues the client requests
//! that wait for it. Other segments bypass this module.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use tidewater_proto::{
    entry::Payload,
    feature_level::SEGMENT_PLANNING,
    ids::{Epoch, OpId, ReplicaId, SegmentId},
    peer::{Action, Refusal, Reply, Request},
    rpc,
};

use super::{
    Events, Local, Replicas, Reports, ShardEvent, ShardReport, admission::payload_bytes, context,
};
use crate::{
    replica::{self, RequestId, Time},
    snapshot::{self, Keeper, Probe, Step, Stored, TABLE_CHUNK, Verdict},
    store::{Backpressure, Contents, Destaging, Journal},
};

/// Limits on the number and total size of a shard's waiting requests (INV-BOUND).
const WAITING_MAX: usize = 8_192;
const WAITING_BYTES_MAX: usize = 64 << 20;
/// Chunks that a shard's keepers hold in memory at a time.
const LARGE_STEPS_MAX: usize = 32;
/// Segments of a shard that prepare a cut at a time. Client writes share the journal with their headers.
const PREPARING_MAX: usize = 32;
/// Set in the ids of requests that the shard makes to its own replicas.
const INTERNAL: u64 = 1 << 63;

type Queued = (RequestId, Request<Payload>);

struct Kept {
    /// First epoch of the primary's term.
    term: Epoch,
    keeper: Keeper,
    /// In arrival order, so that a retry never overtakes its original.
    waiting: VecDeque<Queued>,
}

#[allow(clippy::large_enum_variant)] // boxing would add an allocation to every snapshot read
enum Purpose {
    Keeper(Step),
    /// A read on behalf of this client request.
    Client(Probe, Queued),
    /// A write in place of this client request.
    Substitute(Step, RequestId),
}

/// A shard's snapshot state.
#[derive(Default)]
pub(super) struct Snapshots {
    kept: BTreeMap<SegmentId, Box<Kept>>,
    /// Internal requests in progress, with the term in which they started.
    running: BTreeMap<RequestId, (SegmentId, Epoch, Purpose)>,
    last_request: u64,
    large_steps: usize,
    /// Replies to internal requests. They are handled later, because a reply arrives in the middle of a step.
    replies: VecDeque<(RequestId, Reply)>,
    /// Segments to settle at the end of this turn.
    due: BTreeSet<SegmentId>,
    /// Segments to settle on the next tick.
    awake: BTreeSet<SegmentId>,
    /// Segments to settle when a large step ends, oldest first.
    starved: VecDeque<SegmentId>,
    preparing: BTreeSet<SegmentId>,
    /// Segments to settle when another has prepared its cut.
    unprepared: BTreeSet<SegmentId>,
    /// Each segment's latest unsent report. A dropped report would prolong the hold until it is repeated.
    reports: BTreeMap<SegmentId, rpc::SnapshotReport>,
    /// The keys of `reports`, oldest first.
    reporting: VecDeque<SegmentId>,
    waiting: usize,
    waiting_bytes: usize,
}

struct Replica<'a>(&'a Contents, &'a replica::Replica<Payload>);

impl Stored for Replica<'_> {
    fn holds(&self, chunk: u32) -> bool {
        self.0.holds(self.1.id(), chunk) || self.1.coded().base_of(chunk).is_some()
    }

    fn chunks(&self) -> Vec<u32> {
        let stored = self.0.chunk_table(self.1.id()).into_iter().map(|(chunk, _)| chunk);
        stored.chain(self.1.coded().chunks().iter()).collect()
    }

    fn is_current(&self) -> bool {
        self.1.uncommitted().next().is_none()
    }
}

/// A pass over a segment's requests. It returns to the loop after each verdict, because a verdict is void after the
/// next call to the keeper, and the next one depends on the journal space that the request takes.
pub(super) struct Pass {
    replica: ReplicaId,
    now: Time,
    /// Absent from [`Snapshots::kept`] during the pass.
    kept: Box<Kept>,
    earlier: VecDeque<Queued>,
    new: Option<Queued>,
}

context!(with_snapshots(snapshots: Snapshots) {
    local: &'a Local,
    replicas: &'a Replicas,
    reports: &'a mut Reports,
    events: &'a mut Events,
} store {
    contents: &'a Contents,
    journal: &'a Journal,
    destaging: &'a Destaging,
});

impl Context<'_> {
    fn backpressure(&self) -> Backpressure<'_> {
        Backpressure::new(self.contents, self.journal, self.destaging)
    }

    /// The segment's replica and the first epoch of its term, if it is the active primary.
    fn term_of(&self, segment: SegmentId) -> Option<(ReplicaId, Epoch)> {
        let replica = self.replicas.of_segment(segment)?;
        Some((replica.id(), replica.term()?))
    }

    fn refusal_of(&self, request: &Request<Payload>) -> Option<Refusal> {
        match self.replicas.of_segment(request.segment) {
            Some(replica) if self.replicas.records.contains_key(&request.segment) => {
                replica.admit(request.epoch, request.token).err()
            }
            Some(_) | None => Some(Refusal::NotPrimary),
        }
    }

    fn refuse(&mut self, id: RequestId, request: &Request<Payload>) {
        let refusal = self.refusal_of(request).unwrap_or(Refusal::Busy);
        self.events.reply(id, Reply::Refused(refusal));
    }
}

impl Snapshots {
    pub(super) fn is_internal(id: RequestId) -> bool {
        id.0 & INTERNAL != 0
    }

    pub(super) fn replied(&mut self, id: RequestId, reply: Reply) {
        self.replies.push_back((id, reply));
    }

    pub(super) fn tick(&mut self) {
        self.due.append(&mut self.awake);
        self.starved.clear();
    }

    fn start_request(&mut self, segment: SegmentId, term: Epoch, purpose: Purpose) -> RequestId {
        self.last_request += 1;
        let id = RequestId(INTERNAL | self.last_request);
        self.running.insert(id, (segment, term, purpose));
        id
    }

    fn may_prepare(&self) -> bool {
        self.preparing.len() < PREPARING_MAX
    }

    /// The table counts even if the record has no snapshots, because a restored record may have forgotten them.
    fn has_state(&self, cx: &Context<'_>, segment: SegmentId, replica: ReplicaId) -> bool {
        self.kept.contains_key(&segment)
            || cx.replicas.records.get(&segment).is_some_and(|record| !record.snapshots.is_empty())
            || cx.contents.holds(replica, TABLE_CHUNK)
    }

    /// Must follow every new record of a replica, and its activation.
    pub(super) fn wake(&mut self, cx: &Context<'_>, replica: ReplicaId) {
        let Some(segment) = cx.replicas.get(replica).map(replica::Replica::segment) else { return };
        if self.has_state(cx, segment, replica) {
            self.due.insert(segment);
            cx.local.wake();
        }
    }

    /// Whether a request must go through [`gate`](Self::gate) instead of straight to the replica.
    pub(super) fn is_gated(
        &self,
        cx: &Context<'_>,
        replica: ReplicaId,
        request: &Request<Payload>,
    ) -> bool {
        let segment = request.segment;
        match request.action {
            Action::Flush { .. } => false,
            Action::Extents { extent } => {
                self.kept.get(&segment).is_some_and(|k| k.keeper.is_clearing(extent))
            }
            Action::ReadSnapshot { .. } | Action::MapSnapshot { .. } | Action::CopyUp { .. } => {
                true
            }
            Action::Read { extent } => match self.kept.get(&segment) {
                Some(kept) => !kept.keeper.passes_reads() || kept.keeper.is_clearing(extent),
                None => self.has_state(cx, segment, replica),
            },
            Action::Write { .. } | Action::Zero { .. } | Action::Compare { .. } => {
                self.has_state(cx, segment, replica)
            }
        }
    }

    /// Serves a request as soon as the segment's keeper allows it.
    pub(super) fn gate(&mut self, cx: &mut Context<'_>, id: RequestId, request: Request<Payload>) {
        self.settle(cx, request.segment, None, Some((id, request)));
    }

    /// Handles one reply to an internal request, or settles one segment. If neither is due, sends the reports and
    /// returns false.
    pub(super) fn advance(&mut self, cx: &mut Context<'_>) -> bool {
        if let Some((id, reply)) = self.replies.pop_front() {
            self.internal_reply(cx, id, reply);
        } else if let Some(segment) = self.next_due() {
            self.settle(cx, segment, None, None);
        } else {
            while cx.reports.has_room_to_spare()
                && let Some(segment) = self.reporting.pop_front()
                && let Some(report) = self.reports.remove(&segment)
            {
                cx.reports.send(ShardReport::Snapshots(report));
            }
            return false;
        }
        true
    }

    fn next_due(&mut self) -> Option<SegmentId> {
        let (has_budget, may_prepare) = (self.large_steps < LARGE_STEPS_MAX, self.may_prepare());
        let next = self.due.pop_first().or_else(|| self.starved.pop_front_if(|_| has_budget));
        next.or_else(|| may_prepare.then(|| self.unprepared.pop_first()).flatten())
    }

    fn internal_reply(&mut self, cx: &mut Context<'_>, id: RequestId, reply: Reply) {
        let Some((segment, term, purpose)) = self.running.remove(&id) else { return };
        let replica = cx.term_of(segment).filter(|(_, current)| *current == term);
        let kept = replica.zip(self.kept.get(&segment).filter(|kept| kept.term == term));
        match (purpose, kept) {
            (Purpose::Keeper(step), kept) => {
                let done = kept.map(|_| (step, reply));
                self.large_steps -= usize::from(step.is_large());
                self.settle(cx, segment, done, None);
            }
            (Purpose::Substitute(step, id), kept) => {
                let done = kept.map(|_| (step, reply.clone()));
                cx.events.reply(id, reply);
                self.settle(cx, segment, done, None);
            }
            (Purpose::Client(probe, (id, request)), Some(((replica, _), kept))) => {
                let stored = Replica(cx.contents, &cx.replicas[replica]);
                match kept.keeper.probed(&request.action, probe, reply, &stored) {
                    Some(reply) => cx.events.reply(id, reply),
                    None => self.gate(cx, id, request),
                }
            }
            (Purpose::Client(_, (id, _)), None) => {
                cx.events.reply(id, Reply::Refused(Refusal::Busy));
            }
        }
    }

    /// Gives the segment's keeper a reply or a new request, and then starts a pass over its requests.
    fn settle(
        &mut self,
        cx: &mut Context<'_>,
        segment: SegmentId,
        done: Option<(Step, Reply)>,
        new: Option<Queued>,
    ) {
        let (now, serving) = (cx.local.now(), cx.term_of(segment));
        let mut kept = self.kept.remove(&segment);
        self.preparing.remove(&segment);
        let is_current = |kept: &Kept| serving.is_some_and(|(_, term)| term == kept.term);
        if let Some(mut ended) = kept.take_if(|kept| !is_current(kept)) {
            for (id, request) in self.take_waiting(&mut ended) {
                cx.refuse(id, &request);
            }
        }
        let Some((replica, term)) = serving else {
            return new.into_iter().for_each(|(id, request)| cx.refuse(id, &request));
        };
        let fresh = || Kept { term, keeper: Keeper::new(segment), waiting: VecDeque::new() };
        let mut kept = kept.unwrap_or_else(|| Box::new(fresh()));
        if let Some(record) = cx.replicas.records.get(&segment) {
            kept.keeper.configure(now, record);
        }
        self.with_keeper(cx, replica, &mut kept, |keeper, context| {
            if let Some((step, reply)) = done {
                keeper.done(now, step, reply, context);
            }
            keeper.advance(now, context);
        });
        let earlier = self.take_waiting(&mut kept);
        cx.events.push(ShardEvent::Snapshots(Pass { replica, now, kept, earlier, new }));
    }

    /// Judges the next request of a pass, or ends the pass.
    pub(super) fn resume(&mut self, cx: &mut Context<'_>, mut pass: Pass) {
        if let Some(request) = pass.earlier.pop_front().or_else(|| pass.new.take()) {
            self.judge(cx, pass.replica, &mut pass.kept, request);
            return cx.events.push(ShardEvent::Snapshots(pass));
        }
        let Pass { replica, now, mut kept, .. } = pass;
        let segment = cx.replicas[replica].segment();
        kept.keeper.end_pass();
        if !kept.waiting.is_empty() {
            self.with_keeper(cx, replica, &mut kept, |keeper, cx| keeper.advance(now, cx));
        }
        if kept.keeper.is_preparing() {
            self.preparing.insert(segment);
        } else if kept.keeper.wants_to_prepare() && !self.may_prepare() {
            self.unprepared.insert(segment);
        }
        let is_idle = kept.waiting.is_empty() && kept.keeper.is_idle();
        if !is_idle {
            let is_starved = self.large_steps >= LARGE_STEPS_MAX;
            if is_starved && !self.starved.contains(&segment) {
                self.starved.push_back(segment);
            }
            self.awake.insert(segment);
        }
        let is_probed = || self.running.values().any(|(of, ..)| *of == segment);
        if !is_idle || !kept.keeper.is_unused() || is_probed() {
            self.kept.insert(segment, kept);
        }
    }

    fn take_waiting(&mut self, kept: &mut Kept) -> VecDeque<Queued> {
        let bytes = kept.waiting.iter().map(|(_, request)| payload_bytes(request));
        self.waiting_bytes -= bytes.sum::<usize>();
        self.waiting -= kept.waiting.len();
        std::mem::take(&mut kept.waiting)
    }

    fn judge(
        &mut self,
        cx: &mut Context<'_>,
        replica: ReplicaId,
        kept: &mut Kept,
        (id, request): Queued,
    ) {
        // An early request must not reach the replica, which would hold it beyond this term.
        if let Some(refusal) = cx.refusal_of(&request) {
            return cx.events.reply(id, Reply::Refused(refusal));
        }
        let action = &request.action;
        let is_read = matches!(action, Action::Read { .. } | Action::Extents { .. });
        match self.with_keeper(cx, replica, kept, |keeper, cx| keeper.judge(action, cx)) {
            Verdict::Pass if is_read || cx.backpressure().room() => {
                cx.events.pass(replica, id, request);
            }
            Verdict::Pass | Verdict::Wait => {
                let bytes = payload_bytes(&request);
                if self.waiting >= WAITING_MAX || self.waiting_bytes + bytes > WAITING_BYTES_MAX {
                    return cx.events.reply(id, Reply::Refused(Refusal::Busy));
                }
                self.waiting += 1;
                self.waiting_bytes += bytes;
                kept.waiting.push_back((id, request));
            }
            Verdict::Answer(reply) => cx.events.reply(id, reply),
            Verdict::Probe(probe, action) => {
                if let (Action::ReadSnapshot { .. }, Action::Read { extent }) =
                    (&request.action, &action)
                {
                    cx.events.push(ShardEvent::SnapshotRead(request.segment, *extent));
                }
                self.submit(cx, replica, kept.term, Purpose::Client(probe, (id, request)), action);
            }
            Verdict::Substitute(step, action) => {
                if step == Step::Clear {
                    cx.events.push(ShardEvent::RefuseUnsequenced(replica));
                }
                let purpose = Purpose::Substitute(step, id);
                let id = self.start_request(request.segment, kept.term, purpose);
                cx.events.pass(replica, id, Request { action, ..request });
            }
        }
    }

    /// Calls the keeper and queues the effects that it requests.
    fn with_keeper<T>(
        &mut self,
        cx: &mut Context<'_>,
        replica: ReplicaId,
        kept: &mut Kept,
        call: impl FnOnce(&mut Keeper, &mut snapshot::Context<'_>) -> T,
    ) -> T {
        let stored = Replica(cx.contents, &cx.replicas[replica]);
        let segment = stored.1.segment();
        let budget = LARGE_STEPS_MAX.saturating_sub(self.large_steps);
        let mut context = snapshot::Context {
            has_room: cx.backpressure().room(),
            may_prepare: self.may_prepare(),
            may_replace: cx.local.feature_level >= SEGMENT_PLANNING,
            ..snapshot::Context::new(&stored, budget)
        };
        let result = call(&mut kept.keeper, &mut context);
        let snapshot::Context { requests, report, .. } = context;
        for (step, action) in requests {
            self.large_steps += usize::from(step.is_large());
            self.submit(cx, replica, kept.term, Purpose::Keeper(step), action);
        }
        if let Some(report) = report {
            if self.reports.insert(segment, report).is_none() {
                self.reporting.push_back(segment);
            }
            cx.local.wake();
        }
        result
    }

    /// Makes a request to a local replica. Writes are subject to the same admission control as a client's.
    fn submit(
        &mut self,
        cx: &mut Context<'_>,
        replica: ReplicaId,
        term: Epoch,
        purpose: Purpose,
        action: Action<Payload>,
    ) {
        let owned = &cx.replicas[replica];
        let (segment, (epoch, token)) = (owned.segment(), owned.credentials().unwrap_or_default());
        let id = self.start_request(segment, term, purpose);
        let is_write = matches!(action, Action::Write { .. } | Action::Zero { .. });
        let request = Request { segment, epoch, token, op: OpId::INTERNAL, lowest_open: 0, action };
        if is_write {
            cx.events.push(ShardEvent::Write(id, request));
        } else {
            cx.events.pass(replica, id, request);
        }
    }
}
