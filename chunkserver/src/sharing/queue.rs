//! Start-time fair queuing (Goyal, Vin and Cheng, 1996) with a bounded number of requests in flight.
//!
//! Each request gets a start tag in virtual time, and advances its volume's next tag by `cost / weight`. Requests
//! start in tag order. The queue holds only their ids: each shard keeps its own requests, and asks for the next.

use std::{collections::BTreeMap, time::Duration};

use tidewater_proto::ids::VolumeId;

use super::{BLOCK_COST, window::Window};
use crate::replica::{RequestId, Time};

/// Virtual time. 64 bits would overflow within weeks at weight 1.
type Tag = u128;
/// A start tag and an arrival number, which breaks ties.
type Rank = (Tag, u64);

/// Keeps the rounding of `cost / weight` negligible.
const TAG_SCALE: Tag = 1 << 16;
/// A volume is light, and its requests start at once, while it has used at least this much cost less than its share.
pub(super) const LIGHT_COST: u64 = 16 * BLOCK_COST;
/// A volume's waiting requests get new tags when its weight rises by this factor. An SLO never raises a weight that much.
const RETAG_FACTOR: Tag = 8;
/// Above this number of flows, those without waiting requests are forgotten (INV-BOUND).
const FLOWS_MAX: usize = 65_536;
/// A shard that has not ticked for this long no longer holds up the other shards' requests.
const STALLED_AFTER: Duration = Duration::from_millis(250);

/// Work for the device.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Demand {
    pub(crate) volume: VolumeId,
    /// At least 1.
    pub(crate) weight: u32,
    pub(crate) cost: u64,
}

impl Demand {
    /// The virtual time that `cost` takes at this weight.
    fn span(&self, cost: u64) -> Tag {
        Tag::from(cost) * TAG_SCALE / Tag::from(self.weight)
    }
}

/// A client request that asks to start.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Arrival {
    pub(crate) shard: usize,
    pub(crate) id: RequestId,
    pub(crate) demand: Demand,
    /// The shard has room only for the requests of light volumes.
    pub(crate) is_blocked: bool,
    /// The shard has memory to hold the request.
    pub(crate) may_wait: bool,
}

/// A request's place in the window. Must be returned through [`FairQueue::finish`] or [`FairQueue::cancel`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Grant {
    pub(crate) id: RequestId,
    pub(crate) demand: Demand,
    /// The volume uses less than its share, so the request may overtake those in flight.
    pub(crate) is_light: bool,
}

/// The decision on an [`Arrival`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ArrivalDecision {
    /// No other volume uses the device. The request starts, and nothing is recorded.
    Uncontended,
    Start(Grant),
    /// [`FairQueue::next`] will return the request.
    Wait,
    /// The request would have to wait, but may not.
    Refuse,
}

#[derive(Debug, Default)]
struct Flow {
    /// The start tag of the next request, unless the volume has been idle.
    next: Tag,
    /// The virtual time that the volume may fall behind.
    credit: Tag,
    waiting: usize,
}

/// One shard's waiting requests.
#[derive(Debug, Default)]
struct Backlog {
    requests: BTreeMap<Rank, Grant>,
    is_blocked: bool,
    is_stalled: bool,
    ticked_at: Time,
}

impl Backlog {
    /// The request that the shard could start next.
    fn first(&self) -> Option<Rank> {
        let (&rank, _) = self.requests.first_key_value()?;
        (!self.is_blocked && !self.is_stalled).then_some(rank)
    }
}

/// The reads or the writes of one device.
#[derive(Debug, Default)]
pub(crate) struct FairQueue {
    /// The highest start tag that has been served.
    clock: Tag,
    /// The cost that a volume can save up by using less than its share.
    credit: u64,
    flows: BTreeMap<VolumeId, Flow>,
    shards: Vec<Backlog>,
    arrivals: u64,
    waiting: usize,
    in_flight: usize,
    pub(super) window: Window,
}

impl FairQueue {
    pub(super) fn new(credit: u64, window: Window) -> Self {
        // The clock starts high enough for a new volume of any weight to have its full credit.
        let clock = Tag::from(credit) * TAG_SCALE;
        Self { clock, credit, window, ..Self::default() }
    }

    pub(super) fn waiting(&self) -> usize {
        self.waiting
    }

    fn backlog(&mut self, shard: usize) -> &mut Backlog {
        if shard >= self.shards.len() {
            self.shards.resize_with(shard + 1, Backlog::default);
        }
        &mut self.shards[shard]
    }

    pub(super) fn submit(&mut self, arrival: Arrival) -> ArrivalDecision {
        let Arrival { shard, id, demand, is_blocked, may_wait } = arrival;
        self.backlog(shard).is_blocked = is_blocked;
        self.window.note_blocked(is_blocked);
        self.window.arrived(self.in_flight + self.waiting);
        self.follow_weight(demand);
        let has_room = !is_blocked && self.waiting == 0 && self.in_flight < self.window.size();
        let flow = self.flows.entry(demand.volume).or_default();
        flow.credit = demand.span(self.credit);
        let start = flow.next.max(self.clock - flow.credit);
        // A request never overtakes one of its own volume, so a retry never overtakes its original.
        let is_light = flow.waiting == 0 && start + demand.span(LIGHT_COST) <= self.clock;
        let starts = is_light || has_room;
        if !starts && !may_wait {
            return ArrivalDecision::Refuse;
        }
        flow.next = start + demand.span(demand.cost);
        let grant = Grant { id, demand, is_light };
        if starts {
            self.start(start);
            return ArrivalDecision::Start(grant);
        }
        flow.waiting += 1;
        self.waiting += 1;
        self.arrivals += 1;
        self.shards[shard].requests.insert((start, self.arrivals), grant);
        ArrivalDecision::Wait
    }

    /// Moves a volume's tags forward after a large rise of its weight. Otherwise the new weight would apply only after
    /// all its waiting requests had been served at the old one.
    fn follow_weight(&mut self, demand: Demand) {
        let Some(flow) = self.flows.get_mut(&demand.volume) else { return };
        let factor = flow.credit / demand.span(self.credit);
        if factor < RETAG_FACTOR {
            return;
        }
        let retag = |tag: Tag| tag.min(self.clock) + tag.saturating_sub(self.clock) / factor;
        flow.next = retag(flow.next);
        for backlog in &mut self.shards {
            let requests = std::mem::take(&mut backlog.requests).into_iter();
            let retagged = requests.map(|((tag, number), grant)| {
                let tag = if grant.demand.volume == demand.volume { retag(tag) } else { tag };
                ((tag, number), grant)
            });
            backlog.requests = retagged.collect();
        }
    }

    fn start(&mut self, tag: Tag) {
        self.clock = self.clock.max(tag);
        self.in_flight += 1;
        self.window.started(self.in_flight);
    }

    /// Starts the shard's first request, if the window has room for it and for all that precede it on other shards.
    pub(crate) fn next(&mut self, shard: usize, is_blocked: bool) -> Option<Grant> {
        self.backlog(shard).is_blocked = is_blocked;
        self.window.note_blocked(is_blocked);
        let rank = self.shards[shard].first()?;
        let room = self.window.size().saturating_sub(self.in_flight);
        let running = self.shards.iter().filter(|backlog| backlog.first().is_some());
        let earlier = running.flat_map(|backlog| backlog.requests.range(..rank));
        if earlier.take(room).count() == room {
            return None;
        }
        let grant = self.shards[shard].requests.remove(&rank)?;
        self.flows.entry(grant.demand.volume).and_modify(|flow| flow.waiting -= 1);
        self.waiting -= 1;
        self.start(rank.0);
        Some(grant)
    }

    /// A shard for which [`next`](Self::next) would return a request. `None` only if there is no such shard.
    pub(crate) fn ready_shard(&self) -> Option<usize> {
        if self.waiting == 0 || self.in_flight >= self.window.size() {
            return None;
        }
        let firsts = self.shards.iter().enumerate();
        let earliest = firsts.filter_map(|(shard, backlog)| Some((backlog.first()?, shard))).min();
        earliest.map(|(_, shard)| shard)
    }

    /// Ends a request that the device has served.
    pub(crate) fn finish(&mut self, grant: Grant) {
        self.in_flight -= 1;
        self.window.served(grant.demand.cost);
    }

    /// Ends a read that did not need the device, and refunds its cost. The volume's next read may overtake those that
    /// wait, so this must not be used for writes.
    pub(crate) fn cancel(&mut self, Grant { demand, .. }: Grant) {
        self.in_flight -= 1;
        if let Some(flow) = self.flows.get_mut(&demand.volume) {
            flow.next = flow.next.saturating_sub(demand.span(demand.cost));
        }
    }

    /// Charges work that cannot wait here, and returns whether its volume is light.
    pub(super) fn charge(&mut self, demand: Demand) -> bool {
        let first_waiting = self.shards.iter().filter_map(|b| b.requests.keys().next()).min();
        let flow = self.flows.entry(demand.volume).or_default();
        flow.credit = demand.span(self.credit);
        let start = flow.next.max(self.clock - flow.credit);
        let is_light = start + demand.span(LIGHT_COST) <= self.clock;
        // The clock must not pass the first waiting request, or all waiting volumes would count as behind, whatever
        // their weights.
        self.clock = self.clock.max(first_waiting.map_or(start, |first| first.0.min(start)));
        // Work that is never queued can exceed its share without limit, so cap the volume's debt at the size of its credit.
        flow.next = (start + demand.span(demand.cost)).min(self.clock + flow.credit).max(start);
        self.window.served(demand.cost);
        is_light
    }

    pub(super) fn tick(&mut self, shard: usize, now: Time) {
        self.backlog(shard).ticked_at = now;
        for backlog in &mut self.shards {
            backlog.is_stalled = now.since(backlog.ticked_at) >= STALLED_AFTER;
        }
        self.window.tick(now);
    }

    /// Forgets the volumes that have regained their full credit. This loses nothing, because a new flow starts with full credit.
    pub(super) fn forget_idle(&mut self) {
        let clock = self.clock;
        let has_room = self.flows.len() <= FLOWS_MAX;
        self.flows.retain(|_, f| f.waiting > 0 || has_room && f.next + f.credit > clock);
    }
}
