//! Drives the [`SegmentSnapshots`] of each segment that has snapshots or belongs to a clone, and queues the client requests
//! that wait for it. Other segments bypass this module.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use tidewater_proto::{
    entry::{Change, Payload},
    geometry::{CHUNK_BLOCKS, CHUNK_BYTES},
    ids::{Epoch, OpId, ReplicaId, SegmentId},
    inherited::{BlockSet, InheritedMap},
    peer::{Action, Refusal, Reply, Request},
    rpc,
    snapshot::LIVE,
};

use super::{
    Events, Local, Replicas, Reports, ShardEvent, ShardReport,
    admission::{claimant, payload_bytes},
    context,
    index_cache::{self, IndexCache, Observation},
};
use crate::{
    replica::{self, Event, Mark, RequestId, Time},
    sharing::{Claimant, Holdings, Rotation, SharedBudget},
    snapshot::{self, GateDecision, Probe, SegmentSnapshots, Step, Stored, TABLE_CHUNK},
    store::{Backpressure, Contents, Destaging, Journal, Tier},
};

/// Limit on the size of a shard's waiting requests (INV-BOUND).
const WAITING_BYTES: SharedBudget =
    SharedBudget { common: 64 << 20, reserve: 16 << 20, modest: 512 << 10 };
/// The minimum size charged for a waiting request, which bounds the number of such requests.
const REQUEST_BYTES_MIN: usize = 8 << 10;
/// Blocks that the steps of a shard's state machines hold in memory at a time.
const HELD_BLOCKS: SharedBudget =
    SharedBudget { common: 32 * CHUNK_BLOCKS, reserve: 16 * CHUNK_BLOCKS, modest: CHUNK_BLOCKS };
/// The [work](snapshot::Context::work) after which a turn of the event loop leaves the remainder to the next one.
const TURN_WORK_MAX: usize = 2 * CHUNK_BLOCKS;
/// Segments of a shard that prepare a cut at a time. Client writes share the journal with their headers.
const PREPARING: SharedBudget = SharedBudget { common: 32, reserve: 32, modest: 2 };
/// Once a segment has this many uncommitted `Copy` entries, each further copy waits for its commit. The store counts their work
/// only when it applies them, so a large discard could otherwise give one destage round a whole segment to copy.
const UNCOMMITTED_COPIES_MAX: usize = 32;
/// Set in the ids of requests that the shard makes to its own replicas.
const INTERNAL: u64 = 1 << 63;

type Queued = (RequestId, Request<Payload>);

fn waiting_bytes(request: &Request<Payload>) -> usize {
    payload_bytes(request).max(REQUEST_BYTES_MIN)
}

/// The steps that count against [`HELD_BLOCKS`].
#[derive(Default)]
struct ChargedSteps {
    blocks: BTreeMap<(SegmentId, RequestId), usize>,
    held: Holdings,
}

impl ChargedSteps {
    fn charge(&mut self, segment: SegmentId, id: RequestId, blocks: usize) {
        if blocks > 0 {
            self.blocks.insert((segment, id), blocks);
            self.held.take(segment.volume, blocks);
        }
    }

    fn release(&mut self, segment: SegmentId, id: RequestId) {
        if let Some(blocks) = self.blocks.remove(&(segment, id)) {
            self.held.release(segment.volume, blocks);
        }
    }

    /// Reclaims the block budget that a stalled replica's steps hold. Its sequenced writes count against the journal's
    /// limits instead, and its other steps are refused, so that the state machine repeats them later.
    fn reclaim(&mut self, replica: &replica::Replica<Payload>, events: &mut Events) {
        let segment = replica.segment();
        let all = (segment, RequestId(0))..=(segment, RequestId(u64::MAX));
        let sequenced =
            self.blocks.extract_if(all.clone(), |&(_, id), _| replica.position_of(id).is_some());
        self.held.release(segment.volume, sequenced.map(|(_, blocks)| blocks).sum());
        if self.blocks.range(all).next().is_some() {
            events.push(ShardEvent::RefuseParked(replica.id()));
            events.push(ShardEvent::RefuseUnsequenced(replica.id()));
        }
    }
}

/// A segment's state machine and waiting requests, for one term of its primary. When the term ends, `settle`
/// refuses the requests, and the clients retry them.
struct Kept {
    /// First epoch of the primary's term.
    term: Epoch,
    state: SegmentSnapshots,
    /// The segment's volume and whether its replica is stalled, as of the last pass over its requests.
    claimant: Claimant,
    /// In arrival order, so that a retry never overtakes its original.
    waiting: VecDeque<Queued>,
    /// The number of unanswered reads made for client requests. Evicting the block index would restart those requests.
    probes: usize,
}

#[allow(clippy::large_enum_variant)] // boxing would add an allocation to every snapshot read
enum Purpose {
    Step(Step),
    /// A read on behalf of this client request.
    Client(Probe, Queued),
}

/// A shard's snapshot state.
#[derive(Default)]
pub(super) struct Snapshots {
    kept: BTreeMap<SegmentId, Box<Kept>>,
    /// Internal requests in progress, with the term in which they started.
    running: BTreeMap<RequestId, (SegmentId, Epoch, Purpose)>,
    last_request: u64,
    steps: ChargedSteps,
    indexes: IndexCache,
    /// The work done in this turn. Settling a segment counts as one block.
    work: usize,
    /// Replies to internal requests. They are handled later, because a reply arrives in the middle of a step.
    replies: VecDeque<(RequestId, Reply)>,
    /// Chunk copies, and the table writes that record them, that are not yet sequenced because they wait for admission or space.
    unsequenced: Vec<(ReplicaId, RequestId)>,
    /// Segments to settle at the end of this turn.
    due: Rotation,
    /// Segments to settle on the next tick.
    awake: BTreeSet<SegmentId>,
    /// Segments to settle when a step frees some of the budget.
    starved: Rotation,
    /// Segments to settle when the store has room for a write again.
    crowded: Rotation,
    /// The segments that count against [`PREPARING`].
    preparing: BTreeSet<SegmentId>,
    preparations: Holdings,
    /// Segments to settle when another has prepared its cut.
    unprepared: Rotation,
    /// Each segment's latest unsent report. A dropped report would prolong the hold until it is repeated.
    reports: BTreeMap<SegmentId, rpc::SnapshotReport>,
    /// The keys of `reports`, oldest first.
    reporting: VecDeque<SegmentId>,
    waiting_bytes: Holdings,
}

struct Replica<'a>(&'a Contents, &'a replica::Replica<Payload>);

impl Stored for Replica<'_> {
    fn holds(&self, chunk: u32) -> bool {
        let writes = |change: &Change<Payload>| {
            change.written().is_some_and(|extent| extent.chunks().contains(&chunk))
        };
        self.0.holds(self.1.id(), chunk)
            || self.1.coded().base_of(chunk).is_some()
            || self.1.uncommitted().any(|entry| writes(&entry.change))
    }

    fn chunks(&self) -> Vec<u32> {
        let stored = self.0.chunk_table(self.1.id()).into_iter().map(|(chunk, _)| chunk);
        stored.chain(self.1.coded().chunks().iter()).collect()
    }

    fn is_current(&self) -> bool {
        self.1.uncommitted().next().is_none()
    }

    fn inherited(&self) -> &InheritedMap {
        self.1.inherited_tail()
    }

    fn committed_inherited(&self) -> &InheritedMap {
        self.1.inherited()
    }

    fn is_on_hard_disk(&self, chunk: u32) -> bool {
        self.0.device_for(self.1.id(), chunk).tier == Tier::Hdd
    }
}

/// A pass over a segment's waiting requests. It returns to the event loop after each decision, because the next call to the state
/// machine invalidates the decision, and the next decision depends on the journal space that this request takes.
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

    fn index_budget(&self) -> SharedBudget {
        index_cache::budget(self.contents.store.config.cache_bytes)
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
        self.replies.push_back((id.without(Mark::UsesReserve), reply));
    }

    /// Ends a step early if its write has been sequenced. The reply that follows the commit is then ignored.
    pub(super) fn check_sequenced(&mut self, cx: &Context<'_>, replica: ReplicaId, id: RequestId) {
        if let Some(at) = cx.replicas.get(replica).and_then(|replica| replica.position_of(id)) {
            self.replied(id, Reply::Done(at));
            cx.local.wake();
        } else if let Some((_, _, Purpose::Step(Step::Copy { .. } | Step::Record))) =
            self.running.get(&id.without(Mark::UsesReserve))
        {
            // Check again later. Waiting for the commit could put the copy and the client's overwrite in different
            // destage rounds.
            self.unsequenced.push((replica, id));
        }
    }

    /// Ends the delayed steps that have since been sequenced. Returns whether there are replies to handle.
    fn recheck_unsequenced(&mut self, cx: &Context<'_>) -> bool {
        for (replica, id) in std::mem::take(&mut self.unsequenced) {
            self.check_sequenced(cx, replica, id);
        }
        !self.replies.is_empty()
    }

    pub(super) fn tick(&mut self) {
        for segment in std::mem::take(&mut self.awake) {
            self.due.insert(segment);
        }
        self.indexes.tick();
    }

    /// Evicts a segment's block index if the cache asks for that, and reports its state to the cache.
    fn account_index(&mut self, cx: &Context<'_>, now: Time, segment: SegmentId, kept: &mut Kept) {
        let is_stalled = kept.claimant.is_stalled;
        let was_leaving = self.indexes.is_leaving(segment);
        if was_leaving && is_stalled {
            kept.state.abandon_records();
        } else if was_leaving && kept.probes == 0 {
            kept.state.evict_records();
        }
        let index = kept.state.index_state();
        let has_requests = kept.probes > 0 || !kept.waiting.is_empty();
        self.indexes.observe(
            cx.index_budget(),
            now,
            segment,
            Observation { index, has_requests, is_stalled },
        );
        if was_leaving != self.indexes.is_leaving(segment) || kept.state.wants_to_prune() {
            self.due.insert(segment);
            cx.local.wake();
        } else if was_leaving {
            self.awake.insert(segment);
        }
        if self.indexes.has_decision_due() {
            cx.local.wake();
        }
    }

    /// The records of block indexes that are in memory.
    #[cfg(test)]
    pub(super) fn cached_records(&self) -> usize {
        self.kept.values().map(|kept| kept.state.index_state().cached).sum()
    }

    fn start_request(&mut self, segment: SegmentId, term: Epoch, purpose: Purpose) -> RequestId {
        self.last_request += 1;
        let id = RequestId(INTERNAL | self.last_request)
            .marked(Mark::CopiesUp, matches!(purpose, Purpose::Step(Step::Fill { .. })))
            .marked(Mark::GrantsLease, matches!(purpose, Purpose::Client(Probe::Lease, _)));
        if let Purpose::Step(step) = purpose {
            self.steps.charge(segment, id, step.blocks());
        }
        self.running.insert(id, (segment, term, purpose));
        id
    }

    /// Whether the segment has snapshot state. A stored version table counts even if the record lists no snapshots,
    /// because a record restored from backup may lack them.
    fn has_state(&self, cx: &Context<'_>, segment: SegmentId, replica: ReplicaId) -> bool {
        self.kept.contains_key(&segment)
            || cx.replicas.records.get(&segment).is_some_and(|record| !record.snapshots.is_empty())
            || cx.contents.holds(replica, TABLE_CHUNK)
    }

    /// Schedules the segment's state machine. Must be called after every new record of a replica, and after its activation.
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
            Action::Flush { .. } | Action::Locate(_) | Action::Visits => false,
            Action::Extents { extent } => {
                self.kept.get(&segment).is_some_and(|k| k.state.is_clearing(extent))
            }
            Action::ReadSnapshot { .. }
            | Action::MapSnapshot { .. }
            | Action::CopyUp { .. }
            | Action::Copy { .. } => true,
            Action::Read { extent } => match self.kept.get(&segment) {
                Some(kept) => !kept.state.passes_reads() || kept.state.is_clearing(extent),
                None => self.has_state(cx, segment, replica),
            },
            Action::Write { .. } | Action::Zero { .. } | Action::Compare { .. } => {
                self.has_state(cx, segment, replica)
            }
        }
    }

    /// See [`SegmentSnapshots::stored_blocks`].
    pub(super) fn stored_blocks(
        &mut self,
        cx: &Context<'_>,
        replica: ReplicaId,
        snapshot: u64,
        chunk: u32,
    ) -> Option<(u32, BlockSet)> {
        let stored = Replica(cx.contents, &cx.replicas[replica]);
        let segment = stored.1.segment();
        if !self.has_state(cx, segment, replica) {
            return (snapshot == LIVE).then_some((chunk, BlockSet::ALL));
        }
        let kept = self.kept.get_mut(&segment).filter(|kept| Some(kept.term) == stored.1.term())?;
        kept.state.stored_blocks(snapshot, chunk, &stored)
    }

    /// Serves a request as soon as the segment's state machine allows it.
    pub(super) fn gate(&mut self, cx: &mut Context<'_>, id: RequestId, request: Request<Payload>) {
        // A pass judges every waiting request again, so writes that arrive behind others share the pass at the end of the turn.
        let bytes = waiting_bytes(&request);
        if matches!(request.action, Action::Write { .. })
            && let Some(kept) = self.kept.get_mut(&request.segment)
            && !kept.waiting.is_empty()
            && WAITING_BYTES.admits(&self.waiting_bytes, kept.claimant, bytes)
        {
            self.waiting_bytes.take(kept.claimant.volume, bytes);
            self.due.insert(request.segment);
            kept.waiting.push_back((id, request));
            return cx.local.wake();
        }
        self.settle(cx, request.segment, Some((id, request)));
    }

    /// Handles one reply to an internal request, or settles one segment. If neither is due or the turn has done
    /// enough work, sends the reports and returns false.
    pub(super) fn advance(&mut self, cx: &mut Context<'_>) -> bool {
        let has_time = self.work < TURN_WORK_MAX;
        if has_time && let Some((id, reply)) = self.replies.pop_front() {
            self.internal_reply(cx, id, reply);
        } else if has_time && let Some(segment) = self.next_due(cx) {
            self.work += 1;
            self.settle(cx, segment, None);
        } else {
            let has_replies = self.recheck_unsequenced(cx);
            if has_time && has_replies {
                return true;
            }
            self.work = 0;
            if !has_time {
                cx.local.wake();
            }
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

    fn next_due(&mut self, cx: &Context<'_>) -> Option<SegmentId> {
        if self.indexes.has_decision_due()
            && let Some(segment) = self.indexes.arbitrate(cx.index_budget(), cx.local.now())
        {
            return Some(segment);
        }
        let has_budget = |of: SegmentId| HELD_BLOCKS.admits(&self.steps.held, of.volume, 1);
        let may_prepare = |of: SegmentId| PREPARING.admits(&self.preparations, of.volume, 1);
        self.due
            .pop()
            .or_else(|| self.crowded.pop_if(|_| cx.backpressure().room()))
            .or_else(|| self.starved.pop_if(has_budget))
            .or_else(|| self.unprepared.pop_if(may_prepare))
    }

    /// Passes a reply to its state machine. The segment is settled only after all replies, so that the blocks read in
    /// one turn are written in shared log entries.
    fn internal_reply(&mut self, cx: &mut Context<'_>, id: RequestId, reply: Reply) {
        let Some((segment, term, purpose)) = self.running.remove(&id) else { return };
        if let Purpose::Step(_) = purpose {
            self.steps.release(segment, id);
        }
        let is_current = self.kept.get(&segment).is_some_and(|kept| kept.term == term);
        let replica = cx.term_of(segment).filter(|(_, current)| is_current && *current == term);
        let Some(((replica, _), mut kept)) =
            replica.and_then(|r| Some((r, self.kept.remove(&segment)?)))
        else {
            if let Purpose::Client(_, (id, _)) = purpose {
                cx.events.reply(id, Reply::Refused(Refusal::Busy));
            }
            self.due.insert(segment);
            return;
        };
        let now = cx.local.now();
        match purpose {
            Purpose::Step(step) => {
                if let Some(record) = cx.replicas.records.get(&segment) {
                    kept.state.configure(now, record);
                }
                self.with_state(cx, replica, &mut kept, |state, cx| {
                    state.done(now, step, reply, cx);
                });
                self.due.insert(segment);
            }
            Purpose::Client(probe, (id, request)) => {
                kept.probes = kept.probes.saturating_sub(1);
                let verdict = self.with_state(cx, replica, &mut kept, |state, context| {
                    state.probed(&request.action, probe, reply, context)
                });
                if verdict == GateDecision::Wait {
                    self.due.insert(segment);
                }
                self.execute(cx, replica, &mut kept, (id, request), verdict);
                self.account_index(cx, now, segment, &mut kept);
            }
        }
        self.kept.insert(segment, kept);
    }

    /// Lets the segment's state machine advance, and then starts a pass over its requests and a new one.
    fn settle(&mut self, cx: &mut Context<'_>, segment: SegmentId, new: Option<Queued>) {
        let now = cx.local.now();
        let serving = cx.term_of(segment);
        let mut kept = self.kept.remove(&segment);
        if self.preparing.remove(&segment) {
            self.preparations.release(segment.volume, 1);
        }
        let is_current = |kept: &Kept| serving.is_some_and(|(_, term)| term == kept.term);
        if let Some(mut ended) = kept.take_if(|kept| !is_current(kept)) {
            self.indexes.observe(cx.index_budget(), now, segment, Observation::default());
            for (id, request) in self.take_waiting(&mut ended) {
                cx.refuse(id, &request);
            }
        }
        let Some((replica, term)) = serving else {
            return new.into_iter().for_each(|(id, request)| cx.refuse(id, &request));
        };
        let claimant = claimant(&cx.replicas[replica], cx.local);
        // A stalled replica must give up its steps if memory is short, or if its index is to be evicted: an index load
        // that waits for a lease would prevent the eviction.
        if claimant.is_stalled
            && (HELD_BLOCKS.is_short(&self.steps.held) || self.indexes.is_leaving(segment))
        {
            self.steps.reclaim(&cx.replicas[replica], cx.events);
        }
        let fresh = || Kept {
            term,
            claimant,
            state: SegmentSnapshots::new(segment),
            waiting: VecDeque::new(),
            probes: 0,
        };
        let mut kept = kept.unwrap_or_else(|| Box::new(fresh()));
        kept.claimant = claimant;
        if let Some(record) = cx.replicas.records.get(&segment) {
            kept.state.configure(now, record);
        }
        self.with_state(cx, replica, &mut kept, |state, context| {
            // Do not prune for a new request, because the turn's limit on work does not cover arriving requests.
            context.may_prune = new.is_none();
            state.advance(now, context);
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
        kept.state.end_pass();
        if !kept.waiting.is_empty() {
            self.with_state(cx, replica, &mut kept, |state, cx| state.advance(now, cx));
        }
        self.account_index(cx, now, segment, &mut kept);
        if kept.state.is_preparing() {
            // A stalled segment does not count as preparing: its header was written long ago, and no longer competes
            // with client writes.
            if !kept.claimant.is_stalled && self.preparing.insert(segment) {
                self.preparations.take(segment.volume, 1);
            }
        } else if kept.state.wants_to_prepare()
            && !PREPARING.admits(&self.preparations, segment.volume, 1)
        {
            self.unprepared.insert(segment);
        }
        let is_idle = kept.waiting.is_empty() && kept.state.is_idle();
        if !is_idle {
            if !HELD_BLOCKS.admits(&self.steps.held, segment.volume, 1) {
                self.starved.insert(segment);
            }
            self.awake.insert(segment);
        }
        let is_probed = || self.running.values().any(|(of, ..)| *of == segment);
        if !is_idle || !kept.state.is_unused() || is_probed() {
            self.kept.insert(segment, kept);
        }
    }

    fn take_waiting(&mut self, kept: &mut Kept) -> VecDeque<Queued> {
        let bytes = kept.waiting.iter().map(|(_, request)| waiting_bytes(request));
        self.waiting_bytes.release(kept.claimant.volume, bytes.sum());
        std::mem::take(&mut kept.waiting)
    }

    fn judge(
        &mut self,
        cx: &mut Context<'_>,
        replica: ReplicaId,
        kept: &mut Kept,
        (id, request): Queued,
    ) {
        // Refuse a request whose epoch is not active yet, because the replica would hold it beyond the primary's current term.
        if let Some(refusal) = cx.refusal_of(&request) {
            return cx.events.reply(id, Reply::Refused(refusal));
        }
        // A steady stream of readers would otherwise keep the index in memory for ever.
        if let Action::ReadSnapshot { .. } | Action::MapSnapshot { .. } = request.action
            && self.indexes.is_leaving(request.segment)
        {
            return self.execute(cx, replica, kept, (id, request), GateDecision::Wait);
        }
        let verdict = self
            .with_state(cx, replica, kept, |state, context| state.judge(&request.action, context));
        // Backups and copy-ups read whole chunks once, and must not displace anything from a fast tier.
        if let GateDecision::Probe(Probe::Snapshot(_), Action::Read { extent }) = &verdict
            && matches!(request.action, Action::ReadSnapshot { extent, .. } if extent.len() < CHUNK_BYTES)
        {
            cx.events.push(ShardEvent::SnapshotRead(request.segment, *extent));
        }
        self.execute(cx, replica, kept, (id, request), verdict);
    }

    fn execute(
        &mut self,
        cx: &mut Context<'_>,
        replica: ReplicaId,
        kept: &mut Kept,
        (id, request): Queued,
        verdict: GateDecision,
    ) {
        let is_read = matches!(request.action, Action::Read { .. } | Action::Extents { .. });
        match verdict {
            GateDecision::Pass if is_read || cx.backpressure().room() => {
                cx.events.pass(replica, id, request);
            }
            GateDecision::Pass | GateDecision::Wait => {
                if verdict == GateDecision::Pass {
                    self.crowded.insert(request.segment);
                }
                // Each pass checks a waiting request against the budget again, so the requests of a stalled segment may
                // now be refused.
                let bytes = waiting_bytes(&request);
                if !WAITING_BYTES.admits(&self.waiting_bytes, kept.claimant, bytes) {
                    return cx.events.reply(id, Reply::Refused(Refusal::Busy));
                }
                self.waiting_bytes.take(kept.claimant.volume, bytes);
                kept.waiting.push_back((id, request));
            }
            GateDecision::Answer(reply) => cx.events.reply(id, reply),
            GateDecision::Probe(probe, action) => {
                kept.probes += 1;
                self.submit(cx, replica, kept, Purpose::Client(probe, (id, request)), action);
            }
        }
    }

    /// Calls the state machine and queues the effects that it requests.
    fn with_state<T>(
        &mut self,
        cx: &mut Context<'_>,
        replica: ReplicaId,
        kept: &mut Kept,
        call: impl FnOnce(&mut SegmentSnapshots, &mut snapshot::Context<'_>) -> T,
    ) -> T {
        let stored = Replica(cx.contents, &cx.replicas[replica]);
        let segment = stored.1.segment();
        let budget = HELD_BLOCKS.room(&self.steps.held, kept.claimant);
        let mut context = snapshot::Context {
            granted_records: self.indexes.granted(segment),
            is_evicting: self.indexes.is_leaving(segment),
            may_prune: false,
            has_room: cx.backpressure().room(),
            may_prepare: PREPARING.admits(&self.preparations, kept.claimant, 1),
            ..snapshot::Context::new(&stored, budget)
        };
        let result = call(&mut kept.state, &mut context);
        let snapshot::Context { requests, report, inherit, work, .. } = context;
        self.work += work;
        if let Some(chunks) = inherit {
            cx.events.step(replica, Event::Inherit(Box::new(chunks)));
            self.due.insert(segment);
            cx.local.wake();
        }
        for (step, action) in requests {
            self.submit(cx, replica, kept, Purpose::Step(step), action);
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
        kept: &Kept,
        purpose: Purpose,
        action: Action<Payload>,
    ) {
        let owned = &cx.replicas[replica];
        let segment = owned.segment();
        let (epoch, token) = owned.credentials().unwrap_or_default();
        let copies =
            owned.uncommitted().filter(|entry| matches!(entry.change, Change::Copy { .. }));
        let is_paced =
            matches!(action, Action::Copy { .. }) && copies.count() >= UNCOMMITTED_COPIES_MAX;
        let ends_early =
            !is_paced && matches!(purpose, Purpose::Step(step) if step.ends_when_sequenced());
        // If only file system metadata writes are waiting, the copies that they need may use the metadata reserve too.
        let uses_reserve = !kept.waiting.is_empty()
            && kept.waiting.iter().all(|(id, _)| id.has(Mark::UsesReserve));
        let id =
            self.start_request(segment, kept.term, purpose).marked(Mark::UsesReserve, uses_reserve);
        let is_write =
            matches!(action, Action::Write { .. } | Action::Zero { .. } | Action::Copy { .. });
        let request = Request { segment, epoch, token, op: OpId::INTERNAL, lowest_open: 0, action };
        if is_write {
            cx.events.push(ShardEvent::Write(id, request));
            if ends_early {
                cx.events.push(ShardEvent::CheckSequenced(replica, id));
            }
        } else {
            cx.events.pass(replica, id, request);
        }
    }
}
