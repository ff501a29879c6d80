//! Connects the [tiering policy](crate::tiering) to the shard: feeds it requests, starts its moves within the budget,
//! and keeps its heat on disk and on the other replicas.

mod backlog;
mod pieces;
mod regroup;
mod space;
mod summary;

use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use tidewater_proto::{
    entry::{Change, Payload},
    erasure::ChunkSet,
    frame::Frame,
    ids::{ReplicaId, SegmentId, VolumeId},
    peer::Action,
    rpc,
    tiering::tier_index,
};

use super::{
    Events, Local, Pace, Peers, Replicas, Shard, ShardEvent, background::pace::charge, context,
};
use crate::{
    budget::{Class, Work},
    replica::Time,
    store::{Contents, Destaging, Device, MOVES_MAX, Moves, Reads, Tier},
    tiering::{
        Access, ChunkId, Classes, Move, Placement as _, Rule, SegmentKey, ShardTiering, TIERS,
    },
};
use backlog::Backlog;
use regroup::Regroup;
pub use summary::TierSummary;

const STORE_TIERS: [Tier; TIERS] = [Tier::Nvme, Tier::Ssd, Tier::Hdd];
/// Shortest intervals at which a segment's heat is sent to its other replicas, and saved.
const SHARE_PERIOD: Duration = Duration::from_secs(2);
const SAVE_PERIOD: Duration = Duration::from_secs(5);
/// The heat of idle segments is saved this often, so that restarts do not keep resetting their ages.
const SAVE_ALL_PERIOD: Duration = Duration::from_hours(1);
/// Ticks between saves, each of which syncs the catalog.
const TICKS_PER_SAVE: u64 = 4;
/// Saved records imported per tick after a restart.
const LOADS_PER_TICK: usize = 32;

struct Moving {
    wanted: Move,
    began: Duration,
    /// False if the target tier still has the chunk's contents, so that the move costs no I/O.
    copies: bool,
}

/// A shard's tiering state.
#[derive(Default)]
pub(super) struct Tiering {
    policy: ShardTiering,
    off: bool,
    /// False until the first tiering rules arrive from meta, because an earlier move could violate a rule.
    may_move: bool,
    /// The source devices of started moves that are not yet charged to the budget. The device is known only once the
    /// policy has chosen a move, so each move is charged after it starts, but before the next one is chosen.
    unpaid: VecDeque<usize>,
    /// The unfinished moves, keyed by the id of their store request.
    moving: BTreeMap<u64, Moving>,
    /// The chunk of the latest speculative promotion (a guess), until that move ends.
    guess: Option<ChunkId>,
    last_tag: u64,
    /// Finished moves by source and target tier.
    moved: [[u64; TIERS]; TIERS],
    /// Segments whose saved heat has not been imported.
    unloaded: Vec<SegmentId>,
    unshared: Backlog,
    unsaved: Backlog,
    save_all_at: Duration,
    /// The tier of new chunks, for each volume whose new chunks do not start on the fastest tier.
    homes: BTreeMap<u64, usize>,
    /// The volume and cell size of each heat map that the metadata cluster wants.
    maps: Vec<(u64, u64)>,
    regroup: Regroup,
}

fn key(segment: SegmentId) -> SegmentKey {
    (segment.volume.0, segment.index)
}

fn segment_id((volume, index): SegmentKey) -> SegmentId {
    SegmentId { volume: VolumeId(volume), index }
}

context!(with_tiering(tiering: Tiering) {
    local: &'a Local,
    replicas: &'a Replicas,
    peers: &'a Peers,
    pace: &'a mut Pace,
    events: &'a mut Events,
    ticks: &'a u64,
} store {
    contents: &'a Contents,
    moves: &'a mut Moves,
    reads: &'a mut Reads,
    destaging: &'a mut Destaging,
});

impl Context<'_> {
    fn uptime(&self) -> Duration {
        Duration::from_micros(self.local.now().0)
    }

    fn has_several_devices(&self) -> bool {
        self.contents.devices().len() > 1
    }
}

impl Tiering {
    pub(super) fn add(&mut self, segment: SegmentId) {
        self.policy.inventory.add_segment(key(segment));
        self.unloaded.push(segment);
    }

    pub(super) fn remove(&mut self, segment: SegmentId) {
        self.policy.remove_segment(key(segment));
    }

    /// The chunks of a segment that clients use often, and have used `within` this time.
    pub(super) fn read_hot(&self, segment: SegmentId, now: Time, within: Duration) -> ChunkSet {
        let hot =
            self.policy.inventory.frequent(key(segment), Duration::from_micros(now.0), within);
        hot.map(u32::from).filter(|chunk| *chunk < ChunkSet::CAPACITY).collect()
    }

    /// See [`Inventory::visits`](crate::tiering::Inventory::visits).
    pub(super) fn visits(&self, segment: SegmentId, now: Time) -> Vec<(u16, u16)> {
        self.policy.inventory.visits(key(segment), Duration::from_micros(now.0)).collect()
    }

    /// Records a client request.
    pub(super) fn requested(
        &mut self,
        cx: &mut Context<'_>,
        segment: SegmentId,
        action: &Action<Payload>,
    ) {
        let (extent, is_read) = match action {
            _ if self.off => return,
            Action::Read { extent } => (extent, true),
            Action::Write { extent, .. } | Action::Compare { extent, .. } => (extent, false),
            _ => return,
        };
        let bytes = extent.len();
        let now = cx.uptime();
        let access = Access { segment: key(segment), offset: extent.end() - bytes, bytes, is_read };
        pieces::access(&mut self.policy, cx, now, &access);
        self.unshared.insert(segment);
        if self.policy.has_queued() {
            cx.local.wake();
        }
    }

    /// Sends a segment's heat to its replicas soon, because one of them is new and the segment may stay idle.
    pub(super) fn share(&mut self, segment: SegmentId) {
        if self.policy.has_history(key(segment)) {
            self.unshared.insert(segment);
        }
    }

    /// Tracks the chunks of an applied write. A secondary sees no requests, and would otherwise never learn that
    /// a chunk is waiting in memory to be destaged and moved.
    pub(super) fn applied(&mut self, cx: &Context<'_>, id: ReplicaId, change: &Change<Payload>) {
        let Some(extent) = change.written() else { return };
        if !cx.has_several_devices() {
            return;
        }
        let Some(replica) = cx.replicas.get(id) else { return };
        let segment = key(replica.segment());
        let now = cx.uptime();
        for chunk in extent.chunks().filter_map(|chunk| u16::try_from(chunk).ok()) {
            self.policy.inventory.discover(ChunkId { segment, chunk }, now, cx);
        }
        // Drop the cached pieces that the write covers. A former primary still has some, and a primary may have cached
        // more since the request arrived.
        let access =
            Access { segment, offset: extent.offset(), bytes: extent.len(), is_read: false };
        if let Some(pieces) = &mut self.policy.pieces {
            access.chunks().for_each(|chunk| pieces.write(&access, chunk, false));
        }
    }

    /// Merges the heat that a primary has sent.
    pub(super) fn receive_heat(&mut self, cx: &Context<'_>, body: &rpc::HeatBody) {
        let segment = (body.volume, body.index);
        let now = cx.uptime();
        if cx.replicas.by_segment.contains_key(&segment_id(segment)) {
            self.policy.import(segment, &body.records, now, cx);
            self.unsaved.insert(segment_id(segment));
        }
    }

    pub(super) fn order(&mut self, cx: &mut Context<'_>, orders: &(rpc::TierOrders, Classes)) {
        let (orders, classes) = orders;
        let rule = |rule: &rpc::TierRule| Rule {
            pin: tier_index(rule.pin()),
            quota_ratio: rule.quota_ratio,
            cold_after: rule.cold_after_ms.map(Duration::from_millis),
            affinity: rule.affinity,
            prewarm: rule.prewarm,
            no_prediction: rule.no_prediction,
        };
        let rules: BTreeMap<_, _> = orders.rules.iter().map(|r| (r.volume, rule(r))).collect();
        self.policy.set_rules(|volume| rules.get(&volume).copied().unwrap_or_default());
        self.policy.inventory.classes.clone_from(classes);
        self.policy.inventory.drain_only = orders.off;
        self.policy.inventory.warms_secondaries = cx.contents.store.config.warm_secondaries;
        self.policy.set_timing(space::timing(cx.contents.devices()));
        self.off = orders.off;
        self.may_move = orders.move_bytes_per_second > 0;
        cx.pace.allowance.set_cap(Work::Move, orders.move_bytes_per_second);
        self.maps = orders.maps.iter().map(|map| (map.volume, map.cell_chunks)).collect();
        for device in cx.contents.devices() {
            device.set_draining(orders.draining.iter().any(|name| name == device.name()));
        }
        self.update_homes(cx);
    }

    fn update_homes(&mut self, cx: &mut Context<'_>) {
        let Self { policy, homes, .. } = self;
        let home = |(volume, _)| Some((volume, policy.inventory.home_tier(volume)?));
        let old = std::mem::replace(homes, policy.inventory.census().filter_map(home).collect());
        // A new replica gets its home tier in `load_heat`, so update only the volumes whose home tier has changed.
        let volumes = old.keys().filter(|old| !homes.contains_key(old)).chain(homes.keys());
        for &volume in volumes.filter(|volume| old.get(volume) != homes.get(volume)) {
            let tier = homes.get(&volume).map(|&tier| STORE_TIERS[tier]);
            for replica in cx.replicas.of_volume(VolumeId(volume)) {
                cx.contents.set_home_tier(replica.id(), tier);
            }
        }
    }

    pub(super) fn tick(&mut self, cx: &mut Context<'_>) {
        let now = cx.uptime();
        pieces::enable(&mut self.policy, cx);
        self.load_heat(cx, now);
        if !self.unloaded.is_empty() {
            return;
        }
        self.policy.inventory.is_deferring = cx.pace.is_deferring();
        self.update_rooms(cx);
        pieces::shrink(&mut self.policy, cx);
        let surveys = self.policy.chunks.surveys();
        self.policy.tick(now, cx);
        for _ in 0..cx.replicas.burst(*cx.ticks) {
            self.share_heat(cx, now);
        }
        self.save_heat(cx, now);
        if self.may_move && cx.contents.store.has_siblings() {
            self.regroup.review(cx);
        }
        self.start_moves(cx);
        // A chunk can move only after it has been destaged, and a drain must also flush reserved slots.
        if self.policy.chunks.surveys() > surveys && cx.has_several_devices() {
            let is_drained =
                |device: &Device| device.is_draining() && device.room().0 < device.room().1;
            let wanted =
                self.policy.chunks.wants_destage() || cx.contents.devices().iter().any(is_drained);
            if wanted {
                cx.events.push(ShardEvent::Destage);
            }
        }
    }

    fn load_heat(&mut self, cx: &mut Context<'_>, now: Duration) {
        if !cx.has_several_devices() {
            self.unloaded.clear();
        }
        for _ in 0..LOADS_PER_TICK {
            let Some(segment) = self.unloaded.pop() else { return };
            let Some(&replica) = cx.replicas.by_segment.get(&segment) else { continue };
            let home = self.homes.get(&segment.volume.0);
            cx.contents.set_home_tier(replica, home.map(|&tier| STORE_TIERS[tier]));
            if let Some(saved) = cx.contents.take_heat(replica) {
                self.policy.import(key(segment), &saved, now, cx);
            }
        }
    }

    /// Sends one segment's heat to its other replicas, which see no reads, so that a failover starts warm.
    fn share_heat(&mut self, cx: &Context<'_>, now: Duration) {
        let Some(segment) = self.unshared.next(now, SHARE_PERIOD) else { return };
        self.unsaved.insert(segment);
        let Some(record) = cx.replicas.records.get(&segment) else { return };
        let Some(records) = self.policy.export(key(segment), now) else { return };
        let (volume, index) = key(segment);
        let frame = Frame::Heat(Box::new(rpc::HeatBody { volume, index, records: records.into() }));
        for other in record.members.iter().chain(&record.learners) {
            if other.server != cx.local.server {
                cx.peers.send_to(record, other.replica, &frame);
            }
        }
    }

    fn save_heat(&mut self, cx: &mut Context<'_>, now: Duration) {
        if !cx.ticks.is_multiple_of(TICKS_PER_SAVE) {
            return;
        }
        let is_tiered = cx.has_several_devices();
        let Self { unsaved, save_all_at, .. } = self;
        if is_tiered && now >= *save_all_at && *save_all_at > Duration::ZERO {
            cx.replicas.by_segment.keys().for_each(|&segment| unsaved.insert(segment));
        }
        if now >= *save_all_at {
            *save_all_at = now + SAVE_ALL_PERIOD;
        }
        if let Some(segment) = unsaved.next(now, SAVE_PERIOD).filter(|_| is_tiered)
            && let Some(&replica) = cx.replicas.by_segment.get(&segment)
            && let Some(records) = self.policy.export(key(segment), now)
        {
            cx.destaging.save_heat(cx.contents, replica, records);
        }
    }

    fn update_rooms(&mut self, cx: &Context<'_>) {
        let Self { policy, moving, .. } = self;
        let moving = moving.values().map(|moving| moving.wanted);
        let piece_slots = if policy.pieces.is_some() { cx.reads.pieces.slot_count() } else { 0 };
        policy.set_rooms(space::rooms(
            &cx.contents.store,
            &moving,
            policy.inventory.residents,
            piece_slots,
        ));
    }

    /// Starts the promotions and loads that this turn's requests triggered, without waiting for a tick.
    pub(super) fn promote_queued(&mut self, cx: &mut Context<'_>) {
        if self.policy.has_queued() {
            self.start_moves(cx);
        }
        self.start_load(cx);
    }

    fn start_load(&mut self, cx: &mut Context<'_>) {
        if self.may_move {
            pieces::start_load(&mut self.policy, cx);
        }
    }

    fn start_moves(&mut self, cx: &mut Context<'_>) {
        if !self.may_move || !cx.has_several_devices() {
            return;
        }
        let time = cx.local.now();
        let now = cx.uptime();
        // Promotions that client requests have triggered are urgent, because they lower the clients' latency.
        cx.pace.allowance.set_urgent(Class::Tiering, self.policy.has_queued());
        // Each move in flight queues 1 MiB ahead of client reads on the slow device.
        let in_flight_max = if cx.pace.has_clients(time) { MOVES_MAX / 2 } else { MOVES_MAX };
        for _ in 0..MOVES_MAX {
            let mut pay = |at: &mut usize| {
                let device = &cx.contents.devices()[*at];
                // A queued speculative promotion may use an idle device, even though the budget would leave that time to clients.
                let takes_idle_time = self.policy.prefetcher.has_guesses() && device.is_idle();
                takes_idle_time && cx.pace.allowance.admit_idle_move(&mut device.budget(), time)
                    || cx.pace.admit(device, time, Work::Move)
            };
            while self.unpaid.pop_front_if(&mut pay).is_some() {}
            if !self.unpaid.is_empty() || self.moving.len() + 2 > in_flight_max {
                return;
            }
            self.update_rooms(cx);
            // Only one speculative promotion at a time reads from a slow device, so a client's read waits for at most
            // one of them.
            let may_guess = self.guess.is_none_or(|chunk| cx.is_buffered(chunk));
            let Some((first, eviction)) = self.policy.choose_move(now, may_guess) else {
                return self.regroup.start_moves(cx);
            };
            if self.start_move(cx, first, now)
                && let Some(eviction) = eviction
            {
                self.start_move(cx, eviction, now);
            }
        }
    }

    fn start_move(&mut self, cx: &mut Context<'_>, wanted: Move, now: Duration) -> bool {
        let Some(&replica) = cx.replicas.by_segment.get(&segment_id(wanted.chunk.segment)) else {
            return false;
        };
        self.last_tag += 1;
        let chunk = wanted.chunk.chunk.into();
        let to = STORE_TIERS[wanted.to];
        let keeps = |device: &Device| device.tier() == to && device.keeps((replica, chunk));
        let copies = !cx.contents.devices().iter().any(keeps);
        let source = cx.contents.device_of(replica, chunk).filter(|_| copies);
        let started =
            cx.moves.move_chunk(cx.contents, cx.destaging, replica, chunk, to, self.last_tag);
        if started {
            self.unpaid.extend(source);
            self.policy.started(wanted);
            if copies {
                self.policy.copies(now, wanted);
            }
            self.moving.insert(self.last_tag, Moving { wanted, began: now, copies });
            if wanted.to < wanted.from && self.policy.prefetcher.is_guessed(wanted.chunk) {
                self.guess = Some(wanted.chunk);
            }
        }
        started
    }

    /// Records the moves and fills that the store has finished, and starts the next ones.
    pub(super) fn finish_moves(&mut self, cx: &mut Context<'_>) {
        pieces::reconcile(&mut self.policy, cx);
        self.start_load(cx);
        let finished = cx.moves.take_moved();
        if finished.is_empty() {
            return;
        }
        let now = cx.uptime();
        for (tag, moved) in finished {
            let Some(Moving { wanted: ended, began, copies }) = self.moving.remove(&tag) else {
                self.regroup.finished(cx, tag, moved);
                continue;
            };
            self.guess.take_if(|chunk| *chunk == ended.chunk);
            self.policy.finished(ended, moved, now.saturating_sub(began));
            let replica = cx.replicas.by_segment.get(&segment_id(ended.chunk.segment));
            if let Some(&replica) = replica.filter(|_| moved && copies) {
                charge(
                    cx.contents,
                    cx.local.now(),
                    Class::Tiering,
                    (replica, ended.chunk.chunk.into()),
                );
            }
            self.moved[ended.from][ended.to] += u64::from(moved);
        }
        self.start_moves(cx);
    }
}

impl Shard {
    /// Chunks that have moved between devices since the shard started.
    pub fn tier_moves(&self) -> u64 {
        self.tiering.moved.iter().flatten().sum()
    }
}
