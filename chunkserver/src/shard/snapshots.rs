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

use super::{Shard, ShardReport, admission::payload_bytes};
use crate::{
    replica::{self, RequestId},
    snapshot::{Context, Keeper, Probe, Step, Stored, TABLE_CHUNK, Verdict},
    store::ShardStore,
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
}

struct Replica<'a>(&'a ShardStore, &'a replica::Replica<Payload>);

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

impl Shard {
    /// The table counts even if the record has no snapshots, because a restored record may have forgotten them.
    fn has_snapshot_state(&self, segment: SegmentId, replica: ReplicaId) -> bool {
        self.snapshots.kept.contains_key(&segment)
            || self
                .replicas
                .records
                .get(&segment)
                .is_some_and(|record| !record.snapshots.is_empty())
            || self.store.holds(replica, TABLE_CHUNK)
    }

    /// Must follow every new record of a replica, and its activation.
    pub(super) fn wake_snapshots(&mut self, replica: ReplicaId) {
        let Some(owned) = self.replicas.owned.get(&replica) else { return };
        let segment = owned.replica.segment();
        if self.has_snapshot_state(segment, replica) {
            self.snapshots.due.insert(segment);
            self.local.wake();
        }
    }

    /// Whether a request must go through [`gate`](Self::gate) instead of straight to the replica.
    pub(super) fn is_gated(&self, replica: ReplicaId, request: &Request<Payload>) -> bool {
        let segment = request.segment;
        match request.action {
            Action::Flush { .. } => false,
            Action::Extents { extent } => {
                self.snapshots.kept.get(&segment).is_some_and(|k| k.keeper.is_clearing(extent))
            }
            Action::ReadSnapshot { .. } | Action::MapSnapshot { .. } | Action::CopyUp { .. } => {
                true
            }
            Action::Read { extent } => match self.snapshots.kept.get(&segment) {
                Some(kept) => !kept.keeper.passes_reads() || kept.keeper.is_clearing(extent),
                None => self.has_snapshot_state(segment, replica),
            },
            Action::Write { .. } | Action::Zero { .. } | Action::Compare { .. } => {
                self.has_snapshot_state(segment, replica)
            }
        }
    }

    /// Serves a request as soon as the segment's keeper allows it.
    pub(super) fn gate(&mut self, id: RequestId, request: Request<Payload>) {
        self.settle(request.segment, None, Some((id, request)));
    }

    /// Handles the replies to internal requests, and settles the segments that are due.
    pub(super) fn advance_snapshots(&mut self) {
        loop {
            if let Some((id, reply)) = self.snapshots.replies.pop_front() {
                self.internal_reply(id, reply);
            } else if let Some(segment) = self.snapshots.due.pop_first() {
                self.settle(segment, None, None);
            } else if self.snapshots.large_steps < LARGE_STEPS_MAX
                && let Some(segment) = self.snapshots.starved.pop_front()
            {
                self.settle(segment, None, None);
            } else if self.snapshots.may_prepare()
                && let Some(segment) = self.snapshots.unprepared.pop_first()
            {
                self.settle(segment, None, None);
            } else {
                break;
            }
        }
        while self.reports.has_room_to_spare()
            && let Some(segment) = self.snapshots.reporting.pop_front()
            && let Some(report) = self.snapshots.reports.remove(&segment)
        {
            self.report(ShardReport::Snapshots(report));
        }
    }

    /// The segment's replica and the first epoch of its term, if it is the active primary.
    fn term_of(&self, segment: SegmentId) -> Option<(ReplicaId, Epoch)> {
        let replica = *self.replicas.by_segment.get(&segment)?;
        Some((replica, self.replicas.get(replica)?.term()?))
    }

    fn internal_reply(&mut self, id: RequestId, reply: Reply) {
        let Some((segment, term, purpose)) = self.snapshots.running.remove(&id) else { return };
        let replica = self.term_of(segment).filter(|(_, current)| *current == term);
        let kept = replica.zip(self.snapshots.kept.get(&segment).filter(|kept| kept.term == term));
        match (purpose, kept) {
            (Purpose::Keeper(step), kept) => {
                let done = kept.map(|_| (step, reply));
                self.snapshots.large_steps -= usize::from(step.is_large());
                self.settle(segment, done, None);
            }
            (Purpose::Substitute(step, id), kept) => {
                let done = kept.map(|_| (step, reply.clone()));
                self.reply(id, reply);
                self.settle(segment, done, None);
            }
            (Purpose::Client(probe, (id, request)), Some(((replica, _), kept))) => {
                let stored = Replica(&self.store, &self.replicas[replica]);
                match kept.keeper.probed(&request.action, probe, reply, &stored) {
                    Some(reply) => self.reply(id, reply),
                    None => self.gate(id, request),
                }
            }
            (Purpose::Client(_, (id, _)), None) => self.reply(id, Reply::Refused(Refusal::Busy)),
        }
    }

    /// Gives the segment's keeper a reply or a new request, and then serves every request that may proceed.
    fn settle(&mut self, segment: SegmentId, done: Option<(Step, Reply)>, new: Option<Queued>) {
        let (now, serving) = (self.local.now(), self.term_of(segment));
        let mut kept = self.snapshots.kept.remove(&segment);
        self.snapshots.preparing.remove(&segment);
        let is_current = |kept: &Kept| serving.is_some_and(|(_, term)| term == kept.term);
        if let Some(mut ended) = kept.take_if(|kept| !is_current(kept)) {
            for (id, request) in self.take_waiting(&mut ended) {
                self.refuse_gated(id, &request);
            }
        }
        let Some((replica, term)) = serving else {
            return new.into_iter().for_each(|(id, request)| self.refuse_gated(id, &request));
        };
        let fresh = || Kept { term, keeper: Keeper::new(segment), waiting: VecDeque::new() };
        let mut kept = kept.unwrap_or_else(|| Box::new(fresh()));
        if let Some(record) = self.replicas.records.get(&segment) {
            kept.keeper.configure(now, record);
        }
        self.with_keeper(replica, &mut kept, |keeper, context| {
            if let Some((step, reply)) = done {
                keeper.done(now, step, reply, context);
            }
            keeper.advance(now, context);
        });
        for (id, request) in self.take_waiting(&mut kept).into_iter().chain(new) {
            self.judge(replica, &mut kept, id, request);
        }
        kept.keeper.end_pass();
        if !kept.waiting.is_empty() {
            self.with_keeper(replica, &mut kept, |keeper, context| keeper.advance(now, context));
        }
        if kept.keeper.is_preparing() {
            self.snapshots.preparing.insert(segment);
        } else if kept.keeper.wants_to_prepare() && !self.snapshots.may_prepare() {
            self.snapshots.unprepared.insert(segment);
        }
        let is_idle = kept.waiting.is_empty() && kept.keeper.is_idle();
        if !is_idle {
            let is_starved = self.snapshots.large_steps >= LARGE_STEPS_MAX;
            if is_starved && !self.snapshots.starved.contains(&segment) {
                self.snapshots.starved.push_back(segment);
            }
            self.snapshots.awake.insert(segment);
        }
        let is_probed = || self.snapshots.running.values().any(|(of, ..)| *of == segment);
        if !is_idle || !kept.keeper.is_unused() || is_probed() {
            self.snapshots.kept.insert(segment, kept);
        }
    }

    fn take_waiting(&mut self, kept: &mut Kept) -> VecDeque<Queued> {
        let bytes = kept.waiting.iter().map(|(_, request)| payload_bytes(request));
        self.snapshots.waiting_bytes -= bytes.sum::<usize>();
        self.snapshots.waiting -= kept.waiting.len();
        std::mem::take(&mut kept.waiting)
    }

    fn refusal_of(&self, request: &Request<Payload>) -> Option<Refusal> {
        let owned = self
            .replicas
            .by_segment
            .get(&request.segment)
            .and_then(|id| self.replicas.owned.get(id));
        match owned {
            Some(owned) if self.replicas.records.contains_key(&request.segment) => {
                owned.replica.admit(request.epoch, request.token).err()
            }
            Some(_) | None => Some(Refusal::NotPrimary),
        }
    }

    fn refuse_gated(&mut self, id: RequestId, request: &Request<Payload>) {
        let refusal = self.refusal_of(request).unwrap_or(Refusal::Busy);
        self.reply(id, Reply::Refused(refusal));
    }

    fn judge(
        &mut self,
        replica: ReplicaId,
        kept: &mut Kept,
        id: RequestId,
        request: Request<Payload>,
    ) {
        // An early request must not reach the replica, which would hold it beyond this term.
        if let Some(refusal) = self.refusal_of(&request) {
            return self.reply(id, Reply::Refused(refusal));
        }
        let action = &request.action;
        let is_read = matches!(action, Action::Read { .. } | Action::Extents { .. });
        match self.with_keeper(replica, kept, |keeper, context| keeper.judge(action, context)) {
            Verdict::Pass if is_read || self.store.room() => self.pass(replica, id, request),
            Verdict::Pass | Verdict::Wait => {
                let (state, bytes) = (&mut self.snapshots, payload_bytes(&request));
                if state.waiting >= WAITING_MAX || state.waiting_bytes + bytes > WAITING_BYTES_MAX {
                    return self.reply(id, Reply::Refused(Refusal::Busy));
                }
                state.waiting += 1;
                state.waiting_bytes += bytes;
                kept.waiting.push_back((id, request));
            }
            Verdict::Answer(reply) => self.reply(id, reply),
            Verdict::Probe(probe, action) => {
                self.submit(replica, kept.term, Purpose::Client(probe, (id, request)), action);
            }
            Verdict::Substitute(step, action) => {
                if step == Step::Clear {
                    let mut effects = Vec::new();
                    if let Some(owned) = self.replicas.owned.get_mut(&replica) {
                        owned.replica.refuse_unsequenced(&mut effects);
                    }
                    self.perform(replica, effects);
                }
                let purpose = Purpose::Substitute(step, id);
                let id = self.snapshots.start_request(request.segment, kept.term, purpose);
                self.pass(replica, id, Request { action, ..request });
            }
        }
    }

    /// Calls the keeper and executes the effects that it requests.
    fn with_keeper<T>(
        &mut self,
        replica: ReplicaId,
        kept: &mut Kept,
        call: impl FnOnce(&mut Keeper, &mut Context<'_>) -> T,
    ) -> T {
        let stored = Replica(&self.store, &self.replicas[replica]);
        let segment = stored.1.segment();
        let budget = LARGE_STEPS_MAX.saturating_sub(self.snapshots.large_steps);
        let mut context = Context {
            has_room: self.store.room(),
            may_prepare: self.snapshots.may_prepare(),
            may_replace: self.local.feature_level >= SEGMENT_PLANNING,
            ..Context::new(&stored, budget)
        };
        let result = call(&mut kept.keeper, &mut context);
        let Context { requests, report, .. } = context;
        for (step, action) in requests {
            self.snapshots.large_steps += usize::from(step.is_large());
            self.submit(replica, kept.term, Purpose::Keeper(step), action);
        }
        if let Some(report) = report {
            if self.snapshots.reports.insert(segment, report).is_none() {
                self.snapshots.reporting.push_back(segment);
            }
            self.local.wake();
        }
        result
    }

    /// Makes a request to a local replica. Writes are subject to the same admission control as a client's.
    fn submit(
        &mut self,
        replica: ReplicaId,
        term: Epoch,
        purpose: Purpose,
        action: Action<Payload>,
    ) {
        let owned = &self.replicas[replica];
        let (segment, (epoch, token)) = (owned.segment(), owned.credentials().unwrap_or_default());
        let id = self.snapshots.start_request(segment, term, purpose);
        let is_write = matches!(action, Action::Write { .. } | Action::Zero { .. });
        let request = Request { segment, epoch, token, op: OpId::INTERNAL, lowest_open: 0, action };
        if is_write {
            self.admit_write(id, request);
        } else {
            self.pass(replica, id, request);
        }
    }
}
