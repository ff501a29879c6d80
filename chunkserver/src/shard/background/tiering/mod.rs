//! Connects the [tiering policy](crate::tiering) to the shard: feeds it requests, starts its moves within the budget,
//! and keeps its heat on disk and on the other replicas.

mod backlog;
mod space;
mod summary;

use std::{collections::BTreeMap, sync::atomic::Ordering::Relaxed, time::Duration};

use tidewater_proto::{
    entry::{Change, Payload},
    erasure::ChunkSet,
    feature_level::BASE,
    frame::Frame,
    ids::{ReplicaId, SegmentId, VolumeId},
    peer::Action,
    rpc,
    tiering::tier_index,
};

use crate::{
    replica::Time,
    shard::Shard,
    store::{MOVES_MAX, Tier},
    tiering::{Access, Budget, ChunkId, Classes, Move, Policy, Pressure, Rule, SegmentKey, TIERS},
};
use backlog::Backlog;
use space::StoreView;
pub use summary::TierSummary;

const STORE_TIERS: [Tier; TIERS] = [Tier::Nvme, Tier::Ssd, Tier::Hdd];
/// The expected duration of a promotion until one has been measured.
const FIRST_DELAY: Duration = Duration::from_millis(50);
/// Open client requests from which the shard counts as saturated.
const SATURATED_REQUESTS: usize = 32;
/// Moves yield for this long after the last sign of a rebuild.
const REBUILD_HOLD: Duration = Duration::from_secs(1);
/// Shortest intervals at which a segment's heat is sent to its other replicas, and saved.
const SHARE_PERIOD: Duration = Duration::from_secs(2);
const SAVE_PERIOD: Duration = Duration::from_secs(5);
/// Idle segments are saved this often, so that restarts do not keep resetting their ages.
const SAVE_ALL_PERIOD: Duration = Duration::from_hours(1);
/// Ticks between saves, each of which syncs the catalog.
const TICKS_PER_SAVE: u64 = 4;
/// Saved records read per tick after a restart.
const LOADS_PER_TICK: usize = 32;

/// A shard's tiering state.
pub(in crate::shard) struct Tiering {
    policy: Policy,
    off: bool,
    /// The move budget in bytes per second. `None` until the first orders, because a move could violate a rule.
    limit: Option<u64>,
    budget: Budget,
    /// Moves in flight by tag, with their start times.
    moving: BTreeMap<u64, (Move, Duration)>,
    last_tag: u64,
    /// Finished moves by source and target tier.
    moved: [[u64; TIERS]; TIERS],
    /// The rebuild counter at the last tick, and the time until which moves yield to rebuilds.
    rebuilt_bytes: u64,
    rebuild_until: Duration,
    /// Segments whose saved heat has not been read.
    unloaded: Vec<SegmentId>,
    unshared: Backlog,
    unsaved: Backlog,
    save_all_at: Duration,
    /// The volumes whose new chunks do not start on the fastest tier.
    homes: BTreeMap<u64, usize>,
    /// The volume and cell size of each heat map that the metadata cluster wants.
    maps: Vec<(u64, u64)>,
}

impl Default for Tiering {
    fn default() -> Self {
        Self {
            policy: Policy::new(FIRST_DELAY),
            off: false,
            limit: None,
            budget: Budget::default(),
            moving: BTreeMap::new(),
            last_tag: 0,
            moved: Default::default(),
            rebuilt_bytes: 0,
            rebuild_until: Duration::ZERO,
            unloaded: Vec::new(),
            unshared: Backlog::default(),
            unsaved: Backlog::default(),
            save_all_at: Duration::ZERO,
            homes: BTreeMap::new(),
            maps: Vec::new(),
        }
    }
}

impl Tiering {
    pub(in crate::shard) fn add(&mut self, segment: SegmentId) {
        self.policy.add_segment(key(segment));
        self.unloaded.push(segment);
    }

    pub(in crate::shard) fn remove(&mut self, segment: SegmentId) {
        self.policy.remove_segment(key(segment));
    }

    /// The chunks of a segment that clients use often, and have used `within` this time.
    pub(in crate::shard) fn read_hot(
        &self,
        segment: SegmentId,
        now: Time,
        within: Duration,
    ) -> ChunkSet {
        let hot = self.policy.frequent(key(segment), Duration::from_micros(now.0), within);
        hot.map(u32::from).filter(|chunk| *chunk < ChunkSet::CAPACITY).collect()
    }
}

fn key(segment: SegmentId) -> SegmentKey {
    (segment.volume.0, segment.index)
}

fn segment_id((volume, index): SegmentKey) -> SegmentId {
    SegmentId { volume: VolumeId(volume), index }
}

/// Borrows the parts of a shard that the policy reads, leaving `tiering` free to be borrowed mutably.
macro_rules! view {
    ($shard:ident) => {
        &StoreView { store: &$shard.store, replicas: &$shard.replicas }
    };
}

impl Shard {
    fn uptime(&self) -> Duration {
        Duration::from_micros(self.local.now().0)
    }

    fn has_several_devices(&self) -> bool {
        self.store.devices().len() > 1
    }

    /// Records a client request.
    pub(in crate::shard) fn track_heat(&mut self, segment: SegmentId, action: &Action<Payload>) {
        let (extent, is_read) = match action {
            _ if self.tiering.off => return,
            Action::Read { extent } => (extent, true),
            Action::Write { extent, .. } | Action::Compare { extent, .. } => (extent, false),
            _ => return,
        };
        let (bytes, now) = (extent.len(), self.uptime());
        let access = Access { segment: key(segment), offset: extent.end() - bytes, bytes, is_read };
        self.tiering.policy.access(now, &access, view!(self));
        self.tiering.unshared.insert(segment);
        if self.tiering.policy.has_queued() {
            self.local.wake();
        }
    }

    /// Tracks the chunks of an applied write. A secondary sees no requests, and would otherwise never learn that
    /// a chunk is waiting in memory to be destaged and moved.
    pub(in crate::shard) fn track_applied(&mut self, replica: ReplicaId, change: &Change<Payload>) {
        let Change::Write { extent, .. } = change else { return };
        if !self.has_several_devices() {
            return;
        }
        let Some(owned) = self.replicas.owned.get(&replica) else { return };
        let (segment, now) = (key(owned.replica.segment()), self.uptime());
        for chunk in extent.chunks().filter_map(|chunk| u16::try_from(chunk).ok()) {
            self.tiering.policy.discover(ChunkId { segment, chunk }, now, view!(self));
        }
    }

    /// Merges the heat that a primary has sent.
    pub(in crate::shard) fn receive_heat(&mut self, body: &rpc::HeatBody) {
        let (segment, now) = ((body.volume, body.index), self.uptime());
        if self.replicas.by_segment.contains_key(&segment_id(segment)) {
            self.tiering.policy.import(segment, &body.records, now, view!(self));
            self.tiering.unsaved.insert(segment_id(segment));
        }
    }

    pub(in crate::shard) fn order_tiering(&mut self, orders: &rpc::TierOrders, classes: Classes) {
        let rule = |rule: &rpc::TierRule| Rule {
            pin: tier_index(rule.pin()),
            quota_ratio: rule.quota_ratio,
            cold_after: rule.cold_after_ms.map(Duration::from_millis),
            affinity: rule.affinity,
            prewarm: rule.prewarm,
        };
        let rules: BTreeMap<_, _> = orders.rules.iter().map(|r| (r.volume, rule(r))).collect();
        let tiering = &mut self.tiering;
        tiering.policy.set_rules(|volume| rules.get(&volume).copied().unwrap_or_default());
        tiering.policy.set_classes(classes);
        tiering.policy.set_drain_only(orders.off);
        (tiering.off, tiering.limit) = (orders.off, Some(orders.move_bytes_per_second));
        tiering.maps = orders.maps.iter().map(|map| (map.volume, map.cell_chunks)).collect();
        for device in self.store.devices() {
            device.set_draining(orders.draining.iter().any(|name| name == device.name()));
        }
        self.update_homes();
    }

    fn update_homes(&mut self) {
        let Tiering { policy, homes, .. } = &mut self.tiering;
        let home = |(volume, _)| Some((volume, policy.home_tier(volume)?));
        let old = std::mem::replace(homes, policy.census().filter_map(home).collect());
        for &volume in old.keys().filter(|old| !homes.contains_key(old)).chain(homes.keys()) {
            let tier = homes.get(&volume).map(|&tier| STORE_TIERS[tier]);
            let all = segment_id((volume, 0))..=segment_id((volume, u32::MAX));
            for (_, &replica) in self.replicas.by_segment.range(all) {
                self.store.set_home_tier(replica, tier);
            }
        }
    }

    pub(in crate::shard) fn tick_tiering(&mut self) {
        let now = self.uptime();
        self.load_heat(now);
        if !self.tiering.unloaded.is_empty() {
            return;
        }
        let rebuilt = self.local.counters.copied_bytes.load(Relaxed);
        if std::mem::replace(&mut self.tiering.rebuilt_bytes, rebuilt) != rebuilt
            || self.transfers.is_receiving()
        {
            self.tiering.rebuild_until = now + REBUILD_HOLD;
        }
        self.update_rooms();
        let surveys = self.tiering.policy.surveys();
        self.tiering.policy.tick(now, view!(self));
        if self.local.feature_level == BASE {
            return;
        }
        self.share_heat(now);
        self.save_heat(now);
        self.start_moves();
        // A chunk can move only after it has been destaged, and a drain must also flush reserved slots.
        if self.tiering.policy.surveys() > surveys && self.has_several_devices() {
            let is_drained = |device: &crate::store::Device| {
                device.is_draining() && device.room().0 < device.room().1
            };
            let wanted =
                self.tiering.policy.wants_destage() || self.store.devices().iter().any(is_drained);
            if wanted && !self.store.is_destaging() {
                self.freeze();
            }
        }
    }

    fn load_heat(&mut self, now: Duration) {
        if !self.has_several_devices() {
            self.tiering.unloaded.clear();
        }
        for _ in 0..LOADS_PER_TICK {
            let Some(segment) = self.tiering.unloaded.pop() else { return };
            let Some(&replica) = self.replicas.by_segment.get(&segment) else { continue };
            let home = self.tiering.homes.get(&segment.volume.0);
            self.store.set_home_tier(replica, home.map(|&tier| STORE_TIERS[tier]));
            if let Some(saved) = self.store.load_heat(replica) {
                self.tiering.policy.import(key(segment), &saved, now, view!(self));
            }
        }
    }

    /// Sends one segment's heat to its other replicas, which see no reads, so that a failover starts warm.
    fn share_heat(&mut self, now: Duration) {
        let Some(segment) = self.tiering.unshared.next(now, SHARE_PERIOD) else { return };
        self.tiering.unsaved.insert(segment);
        let Some(record) = self.replicas.records.get(&segment) else { return };
        let Some(records) = self.tiering.policy.export(key(segment), now) else { return };
        let (volume, index) = key(segment);
        let frame = Frame::Heat(Box::new(rpc::HeatBody { volume, index, records: records.into() }));
        for other in record.members.iter().chain(&record.learners) {
            if other.server != self.local.server {
                self.peers.send_to(record, other.replica, &frame);
            }
        }
    }

    fn save_heat(&mut self, now: Duration) {
        if !self.ticks.is_multiple_of(TICKS_PER_SAVE) {
            return;
        }
        let is_tiered = self.has_several_devices();
        let Tiering { policy, unsaved, save_all_at, .. } = &mut self.tiering;
        if is_tiered && now >= *save_all_at && *save_all_at > Duration::ZERO {
            self.replicas.by_segment.keys().for_each(|&segment| unsaved.insert(segment));
        }
        if now >= *save_all_at {
            *save_all_at = now + SAVE_ALL_PERIOD;
        }
        if let Some(segment) = unsaved.next(now, SAVE_PERIOD).filter(|_| is_tiered)
            && let Some(&replica) = self.replicas.by_segment.get(&segment)
            && let Some(records) = policy.export(key(segment), now)
        {
            self.store.save_heat(replica, records);
        }
    }

    fn update_rooms(&mut self) {
        let Tiering { policy, moving, .. } = &mut self.tiering;
        let moving = moving.values().map(|(moving, _)| *moving);
        policy.set_rooms(space::rooms(&self.store, &moving, policy.residents()));
    }

    fn pressure(&self, now: Duration) -> Pressure {
        if now < self.tiering.rebuild_until {
            Pressure::Rebuild
        } else if self.open.len() >= SATURATED_REQUESTS {
            Pressure::Saturated
        } else if self.pace.has_clients(self.local.now()) {
            Pressure::Clients
        } else {
            Pressure::Idle
        }
    }

    /// Starts the promotions that this turn's requests triggered, without waiting for a tick.
    pub(in crate::shard) fn promote_queued(&mut self) {
        if self.tiering.policy.has_queued() {
            self.start_moves();
        }
    }

    fn start_moves(&mut self) {
        let Some(limit) = self.tiering.limit.filter(|_| self.has_several_devices()) else { return };
        let now = self.uptime();
        let pressure = self.pressure(now);
        // Each move in flight queues 1 MiB ahead of client reads on the slow device.
        let in_flight_max = if pressure == Pressure::Idle { MOVES_MAX } else { MOVES_MAX / 2 };
        for _ in 0..MOVES_MAX {
            if self.tiering.moving.len() + 2 > in_flight_max
                || !self.tiering.budget.allows(now, pressure.rate(limit))
            {
                return;
            }
            self.update_rooms();
            let Some((first, eviction)) = self.tiering.policy.next_move(now) else { return };
            if self.start_move(first, now)
                && let Some(eviction) = eviction
            {
                self.start_move(eviction, now);
            }
        }
    }

    fn start_move(&mut self, wanted: Move, now: Duration) -> bool {
        let Some(&replica) = self.replicas.by_segment.get(&segment_id(wanted.chunk.segment)) else {
            return false;
        };
        let tiering = &mut self.tiering;
        tiering.last_tag += 1;
        let (chunk, to) = (wanted.chunk.chunk.into(), STORE_TIERS[wanted.to]);
        let started = self.store.move_chunk(replica, chunk, to, tiering.last_tag);
        if started {
            tiering.budget.charge();
            tiering.policy.started(wanted);
            tiering.moving.insert(tiering.last_tag, (wanted, now));
        }
        started
    }

    /// Records the moves that the store has finished, and starts the next ones.
    pub(in crate::shard) fn finish_moves(&mut self) {
        let finished = self.store.take_moved();
        if finished.is_empty() {
            return;
        }
        let now = self.uptime();
        for (tag, moved) in finished {
            let Some((ended, began)) = self.tiering.moving.remove(&tag) else { continue };
            self.tiering.policy.finished(ended, moved, now.saturating_sub(began));
            self.tiering.moved[ended.from][ended.to] += u64::from(moved);
        }
        self.start_moves();
    }

    /// Chunks that have moved between devices since the shard started.
    pub fn tier_moves(&self) -> u64 {
        self.tiering.moved.iter().flatten().sum()
    }
}
