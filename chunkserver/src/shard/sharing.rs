//! Holds a shard's client requests until the [scheduler](crate::sharing) of their device lets them start.
//!
//! Requests wait before admission, the snapshot gate and their replica, so every check of epochs, tokens, leases and
//! operation ids runs after the wait. A request occupies the window only while local storage works on it. One that
//! waits for a peer, a lease or a cut therefore never holds up another volume.

use std::{
    collections::{BTreeMap, VecDeque, btree_map::Entry},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use tidewater_proto::{
    entry::Payload,
    geometry::Extent,
    ids::{OpId, ReplicaId, SessionId, VolumeId},
    limits::{WEIGHT_DEFAULT, WEIGHT_MAX},
    peer::{Action, Refusal, Reply, Request},
    rpc::{VolumeShare, VolumeShares},
};

use super::{
    Events, Job, Jobs, Local, OpenRequests, Replicas, ShardEvent, Stats, admission::payload_bytes,
    context,
};
use crate::{
    replica::{RequestId, Time},
    sharing::{
        self, Applicant, Arrival, ArrivalDecision, Demand, Direction, Grant, Holdings,
        JournalQueue, Objective, SharedBudget,
    },
    store::{Backpressure, Contents, Destaging, Journal, Reads, Ticket},
};

/// Limit on the size of a shard's waiting requests (INV-BOUND). Each counts [`REQUEST_BYTES`] plus its payload.
const WAITING_BYTES: SharedBudget =
    SharedBudget { common: 48 << 20, reserve: 16 << 20, modest: 2 << 20 };
const REQUEST_BYTES: usize = 8 << 10;
/// Interval at which each volume's service is compared with its SLO.
const REVIEW_INTERVAL: Duration = Duration::from_secs(1);

/// Fair-sharing counters of one shard.
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct SharingCounters {
    /// Requests that waited for their turn.
    pub delayed: AtomicU64,
    /// Their total wait, in microseconds.
    pub delay_us: AtomicU64,
    /// Requests refused because too many were waiting.
    pub refused: AtomicU64,
    /// Volumes in the cluster that have a weight or an SLO.
    pub configured: AtomicU64,
    /// Volumes whose weight is raised because they miss their SLO.
    pub favoured: AtomicU64,
}

/// One of a device's two queues.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct QueueId {
    device: usize,
    direction: Direction,
}

/// An event that runs after a request has been dispatched, to check which storage work the request started.
pub(super) struct Started {
    queue: QueueId,
    grant: Grant,
    /// The tag of the newest store job before the request was dispatched.
    last_tag: u64,
}

/// A shard's waiting requests.
#[derive(Default)]
struct Waiting {
    requests: BTreeMap<RequestId, (Request<Payload>, Time)>,
    by_queue: BTreeMap<QueueId, usize>,
    bytes: Holdings,
    /// The device of each waiting write, and its number of tries. A retry must queue behind its original, even if the
    /// chunk has moved meanwhile.
    writes: BTreeMap<OpId, (usize, usize)>,
}

fn held_bytes(request: &Request<Payload>) -> usize {
    REQUEST_BYTES + payload_bytes(request)
}

/// Lowers a count, and removes it at zero.
fn subtract<K: Ord>(counts: &mut BTreeMap<K, usize>, key: K, amount: usize) {
    if let Entry::Occupied(mut count) = counts.entry(key) {
        *count.get_mut() -= amount;
        if *count.get() == 0 {
            count.remove();
        }
    }
}

impl Waiting {
    fn has_room_for(&self, volume: VolumeId, request: &Request<Payload>) -> bool {
        WAITING_BYTES.admits(&self.bytes, volume, held_bytes(request))
    }

    fn insert(&mut self, queue: QueueId, arrival: &Arrival, request: Request<Payload>, now: Time) {
        *self.by_queue.entry(queue).or_default() += 1;
        self.bytes.take(arrival.demand.volume, held_bytes(&request));
        if queue.direction == Direction::Write {
            self.writes.entry(request.op).or_insert((queue.device, 0)).1 += 1;
        }
        self.requests.insert(arrival.id, (request, now));
    }

    fn remove(&mut self, queue: QueueId, grant: Grant) -> (Request<Payload>, Time) {
        let (request, since) =
            self.requests.remove(&grant.id).expect("only waiting requests are granted");
        subtract(&mut self.by_queue, queue, 1);
        self.bytes.release(grant.demand.volume, held_bytes(&request));
        if queue.direction == Direction::Write
            && let Entry::Occupied(mut write) = self.writes.entry(request.op)
        {
            write.get_mut().1 -= 1;
            if write.get().1 == 0 {
                write.remove();
            }
        }
        (request, since)
    }
}

/// A shard's fair-sharing state.
#[derive(Default)]
pub(super) struct Sharing {
    shares: Arc<VolumeShares>,
    /// The volumes with an SLO whose requests have waited recently.
    objectives: BTreeMap<VolumeId, Objective>,
    reviewed_at: Time,
    waiting: Waiting,
    /// Reads in the window, by the tag of their store job, with their device.
    reading: BTreeMap<u64, (usize, Grant)>,
    /// Writes in the window, in journal order, with their device.
    writing: VecDeque<(Ticket, usize, Grant)>,
    journal_queue: JournalQueue,
}

context!(with_sharing(sharing: Sharing) {
    local: &'a Local,
    replicas: &'a Replicas,
    open: &'a OpenRequests,
    jobs: &'a Jobs,
    stats: &'a mut Stats,
    events: &'a mut Events,
} store {
    contents: &'a Contents,
    journal: &'a Journal,
    destaging: &'a Destaging,
    reads: &'a mut Reads,
});

impl Context<'_> {
    fn backpressure(&self) -> Backpressure<'_> {
        Backpressure::new(self.contents, self.journal, self.destaging)
    }

    fn schedule<T>(&self, device: usize, change: impl FnOnce(&mut sharing::Scheduler) -> T) -> T {
        self.contents.devices()[device].scheduler().with(Some(self.local.index), change)
    }

    /// The device whose queue a request joins. A read that cached pieces can serve queues for their device, not the slow one.
    fn serving_device(&self, replica: ReplicaId, extent: Extent, direction: Direction) -> usize {
        let of_pieces = match direction {
            Direction::Read => self.reads.piece_device(self.contents, replica, extent),
            Direction::Write => None,
        };
        of_pieces.unwrap_or_else(|| self.contents.serving_device(replica, extent.chunks().start))
    }

    /// Whether `volume` has a device to itself. The scheduler of a rate-limited device must see every request,
    /// because it charges destaging to the last writer.
    fn is_alone(&self, device: usize, volume: VolumeId) -> bool {
        let device = &self.contents.devices()[device];
        device.is_unlimited() && device.scheduler().is_alone(volume)
    }

    /// Serves a request, and then calls [`Sharing::started`].
    fn start(&mut self, queue: QueueId, grant: Grant, request: Request<Payload>) {
        // Skip a request whose connection has closed: nobody awaits it, and its retry may already have been answered.
        if self.open.contains(grant.id) {
            self.reads.prioritise(grant.is_light);
            self.events.push(match queue.direction {
                Direction::Read => ShardEvent::Serve(grant.id, request),
                Direction::Write => ShardEvent::Write(grant.id, request),
            });
        }
        let last_tag = self.jobs.last_tag;
        self.events.push(ShardEvent::Sharing(Started { queue, grant, last_tag }));
    }
}

/// The queue and the range of an action, unless it needs no device.
fn classify(action: &Action<Payload>) -> Option<(Direction, Extent)> {
    match *action {
        Action::Read { extent } | Action::ReadSnapshot { extent, .. } => {
            Some((Direction::Read, extent))
        }
        Action::Write { extent, .. }
        | Action::Zero { extent, .. }
        | Action::Compare { extent, .. }
        | Action::CopyUp { extent, .. } => Some((Direction::Write, extent)),
        // A flush covers only acknowledged writes, which have left the queue.
        Action::Flush { .. }
        | Action::Extents { .. }
        | Action::Locate(_)
        | Action::Visits
        | Action::MapSnapshot { .. }
        | Action::Copy { .. } => None,
    }
}

fn share_of(shares: &VolumeShares, volume: VolumeId) -> Option<&VolumeShare> {
    let index = shares.volumes.binary_search_by_key(&volume.0, |share| share.volume).ok()?;
    Some(&shares.volumes[index])
}

fn has_slo(share: &VolumeShare) -> bool {
    share.p99_us.or(share.iops).or(share.bytes_per_second).is_some()
}

impl Sharing {
    pub(super) fn configure(&mut self, local: &Local, shares: Arc<VolumeShares>) {
        local.counters.sharing.configured.store(shares.volumes.len() as u64, Relaxed);
        self.shares = shares;
    }

    fn demand(&self, volume: VolumeId, cost: u64) -> Demand {
        let share = share_of(&self.shares, volume);
        let weight = share.map_or(WEIGHT_DEFAULT, |share| share.weight.clamp(1, WEIGHT_MAX));
        let weight = self.objectives.get(&volume).map_or(weight, |slo| slo.weight(weight));
        Demand { volume, weight, cost }
    }

    /// Whether the queue is blocked for all but light volumes, which use less than their share.
    fn is_blocked(&self, cx: &Context<'_>, queue: QueueId) -> bool {
        queue.direction == Direction::Write
            && (cx.backpressure().is_nearly_full(queue.device)
                || self.journal_queue.is_full(|| cx.local.now()))
    }

    /// Takes a valid client request and charges it to `volume`, or returns it if it needs no scheduling.
    pub(super) fn submit(
        &mut self,
        cx: &mut Context<'_>,
        volume: VolumeId,
        id: RequestId,
        request: Request<Payload>,
    ) -> Option<Request<Payload>> {
        let class = classify(&request.action).filter(|_| cx.contents.store.config.fair_sharing);
        let Some((direction, extent)) = class else { return Some(request) };
        if cx.contents.devices().len() == 1 && cx.is_alone(0, volume) {
            return Some(request);
        }
        let Some(&replica) = cx.replicas.by_segment.get(&request.segment) else {
            return Some(request);
        };
        let device = match self.waiting.writes.get(&request.op) {
            Some(&(device, _)) if direction == Direction::Write => device,
            _ => cx.serving_device(replica, extent, direction),
        };
        if cx.is_alone(device, volume) {
            return Some(request);
        }
        let queue = QueueId { device, direction };
        let cost = match direction {
            Direction::Read => cx.contents.devices()[device].cost(extent.len()),
            Direction::Write => sharing::cost(payload_bytes(&request) as u64),
        };
        let arrival = Arrival {
            shard: cx.local.index,
            id,
            demand: self.demand(volume, cost),
            is_blocked: self.is_blocked(cx, queue),
            may_wait: self.waiting.has_room_for(volume, &request),
        };
        match cx.schedule(device, |scheduler| scheduler.submit(direction, arrival)) {
            ArrivalDecision::Uncontended => return Some(request),
            ArrivalDecision::Start(grant) => cx.start(queue, grant, request),
            ArrivalDecision::Wait => {
                if share_of(&self.shares, volume).is_some_and(has_slo) {
                    self.objectives.entry(volume).or_default().delayed();
                }
                self.waiting.insert(queue, &arrival, request, cx.local.now());
                self.start_next(cx, queue);
            }
            ArrivalDecision::Refuse => {
                cx.local.counters.sharing.refused.fetch_add(1, Relaxed);
                cx.events.reply(id, Reply::Refused(Refusal::Busy));
            }
        }
        None
    }

    /// Starts the queue's next request, and returns whether there was one.
    fn start_next(&mut self, cx: &mut Context<'_>, queue: QueueId) -> bool {
        if !self.waiting.by_queue.contains_key(&queue) {
            return false;
        }
        let shard = cx.local.index;
        let is_blocked = self.is_blocked(cx, queue);
        let next = cx.schedule(queue.device, |s| s.queue(queue.direction).next(shard, is_blocked));
        let Some(grant) = next else { return false };
        let (request, since) = self.waiting.remove(queue, grant);
        let counters = &cx.local.counters.sharing;
        counters.delayed.fetch_add(1, Relaxed);
        let waited = cx.local.now().since(since);
        counters.delay_us.fetch_add(waited.as_micros() as u64, Relaxed);
        if queue.direction == Direction::Write {
            cx.stats.telemetry.delayed(request.segment.volume, waited);
        }
        cx.start(queue, grant, request);
        true
    }

    /// Keeps a request in the window until the storage work that it caused is done, and starts the next request.
    pub(super) fn started(&mut self, cx: &mut Context<'_>, started: &Started) {
        let &Started { queue, grant, last_tag } = started;
        let QueueId { device, direction } = queue;
        cx.reads.prioritise(false);
        let tag = cx.jobs.last_tag;
        let ticket = cx.journal.last_ticket();
        let is_reading = || matches!(cx.jobs.pending.get(&tag), Some(Job::Read(_)));
        match direction {
            Direction::Read if tag > last_tag && is_reading() => {
                self.reading.insert(tag, (device, grant));
            }
            // Only slow devices refund the cost of a read served from memory. With a fast device, CPU time is scarce too.
            Direction::Read if !cx.contents.devices()[device].is_quick() => {
                cx.schedule(device, |scheduler| scheduler.queue(direction).cancel(grant));
            }
            Direction::Write if !cx.journal.is_durable(ticket) => {
                self.journal_queue.start(grant.demand, cx.local.now());
                self.writing.push_back((ticket, device, grant));
            }
            Direction::Read | Direction::Write => {
                cx.schedule(device, |scheduler| scheduler.queue(direction).finish(grant));
            }
        }
        if !self.start_next(cx, queue) {
            self.start_any(cx);
        }
    }

    fn start_any(&mut self, cx: &mut Context<'_>) {
        let mut queue = self.waiting.by_queue.keys().next().copied();
        while let Some(tried) = queue.filter(|&queue| !self.start_next(cx, queue)) {
            queue = self.waiting.by_queue.keys().copied().find(|&later| later > tried);
        }
    }

    /// Must follow the completion of every store read, and be followed by [`advance`](Self::advance).
    pub(super) fn read_done(&mut self, cx: &Context<'_>, tag: u64) {
        if let Some((device, grant)) = self.reading.remove(&tag) {
            cx.schedule(device, |scheduler| scheduler.queue(Direction::Read).finish(grant));
        }
    }

    /// Ends the writes that are durable, and starts every request whose turn has come.
    pub(super) fn advance(&mut self, cx: &mut Context<'_>) {
        while let Some((_, device, grant)) =
            self.writing.pop_front_if(|(ticket, ..)| cx.journal.is_durable(*ticket))
        {
            self.journal_queue.finish(cx.local.now());
            cx.schedule(device, |scheduler| scheduler.queue(Direction::Write).finish(grant));
        }
        self.start_any(cx);
    }

    /// Charges a write from another server's primary. Delaying the write would stall its segment, so it is never
    /// queued, but it counts against its volume's share of the device.
    pub(super) fn replicated(
        &mut self,
        cx: &Context<'_>,
        replica: ReplicaId,
        extent: Extent,
        bytes: u64,
    ) {
        let volume = cx.replicas[replica].segment().volume;
        let device = cx.contents.serving_device(replica, extent.chunks().start);
        if cx.contents.store.config.fair_sharing && !cx.is_alone(device, volume) {
            let demand = self.demand(volume, sharing::cost(bytes));
            self.journal_queue.observe(demand, cx.local.now());
            cx.schedule(device, |scheduler| scheduler.charge_replicated(demand));
        }
    }

    /// Describes a session that asks for leases, and whose reads are charged to `volume`.
    pub(super) fn applicant(
        &self,
        volume: VolumeId,
        session: SessionId,
        accepts_share: Option<bool>,
    ) -> Applicant {
        // An SLO is reviewed by the waits at this server, which would not include those for a share.
        let may_wait = !share_of(&self.shares, volume).is_some_and(has_slo);
        let accepts_share = accepts_share.map(|accepts| accepts && may_wait);
        Applicant { volume, session, weight: self.demand(volume, 0).weight, accepts_share }
    }

    /// Charges a read that a local client has made directly.
    pub(super) fn read_directly(
        &self,
        cx: &Context<'_>,
        volume: VolumeId,
        replica: ReplicaId,
        extent: Extent,
        took: Duration,
    ) {
        let device = cx.contents.serving_device(replica, extent.chunks().start);
        cx.contents.devices()[device].count_direct_read(extent.len(), took);
        if cx.contents.store.config.fair_sharing && !cx.is_alone(device, volume) {
            let demand = self.demand(volume, sharing::cost(extent.len()));
            cx.schedule(device, |scheduler| scheduler.charge_direct_read(demand, took));
        }
    }

    /// Records a successful read or write.
    pub(super) fn answered(&mut self, volume: VolumeId, bytes: u64, took: Duration) {
        if let Some(objective) = self.objectives.get_mut(&volume)
            && let Some(share) = share_of(&self.shares, volume)
        {
            objective.answered(share, bytes, took);
        }
    }

    /// Runs the timers. Must be followed by [`advance`](Self::advance).
    pub(super) fn tick(&mut self, cx: &mut Context<'_>) {
        let now = cx.local.now();
        for device in 0..cx.contents.devices().len() {
            cx.schedule(device, |scheduler| scheduler.tick(cx.local.index, now));
        }
        let elapsed = now.since(self.reviewed_at);
        if elapsed < REVIEW_INTERVAL {
            return;
        }
        self.reviewed_at = now;
        self.objectives.retain(|volume, objective| {
            let Some(share) = share_of(&self.shares, *volume) else { return false };
            if self.waiting.bytes.of(*volume) > 0 {
                objective.delayed();
            }
            objective.review(share, elapsed)
        });
        let favoured = self.objectives.values().filter(|objective| objective.is_favoured());
        cx.local.counters.sharing.favoured.store(favoured.count() as u64, Relaxed);
    }
}
