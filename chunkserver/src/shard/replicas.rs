//! Replica lifecycle: recovery, creation, configuration, periodic work and deletion.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::{Bound, Index},
    sync::atomic::Ordering::Relaxed,
};

use tidewater_proto::{
    entry::Payload,
    geometry::CHUNK_BYTES,
    ids::{Position, ReplicaId, SegmentId, VolumeId},
    peer::{Room, ToPrimary, Wire},
    record::{CopyReport, Member, SegmentRecord},
};

use super::{
    Owned, Shard, ShardCommand, ShardReport, TICK, activity::Activity, capacity::unallocated,
    stats::telemetry::Recorder,
};
use crate::{
    replica::{Event, FreezePoint, Reason, Replica, Restored, Time},
    store::{Freeze, Recovered, Salvage},
};

/// Ticks between free-space checks.
const TICKS_PER_SPACE_CHECK: u64 = 8;
/// Ticks between reports of lost members.
const TICKS_PER_LOSS_REPORT: u64 = 40;
/// Ticks between journal latency probes under a read-only workload.
const TICKS_PER_PROBE: u64 = 20;
/// Ticks between compactions of one mixed slot while clients are idle: 20 slots, or up to 5,120 blocks, per
/// second.
const TICKS_PER_TIDYING: u64 = 2;
/// Trimmed ranges are destaged, which frees their slots, every 2 s while idle and every 30 s under load.
const TICKS_PER_IDLE_TRIM: u64 = 80;
const TICKS_PER_BUSY_TRIM: u64 = 1_200;
/// A shard frees its overlay and its read cache after a minute without client I/O.
const IDLE_TICKS_UNTIL_RELEASE: u32 = 2_400;
/// A [burst](Replicas::burst) covers one tick per this many replicas, and at most 200 ms.
const REPLICAS_PER_BURST_TICK: usize = 512;
const BURST_TICKS_MAX: usize = 8;

/// The shard's replicas and their segments' placement records. Features such as tiering get read-only access, so
/// only the event loop can advance a replica's state machine.
#[derive(Default)]
pub(super) struct Replicas {
    pub(super) owned: BTreeMap<ReplicaId, Owned>,
    pub(super) by_segment: BTreeMap<SegmentId, ReplicaId>,
    pub(super) records: BTreeMap<SegmentId, SegmentRecord>,
    pub(super) activity: Activity,
    /// The replica that the store is currently deleting.
    pub(super) deleting: Option<(ReplicaId, SegmentId)>,
    /// Replicas queued for deletion.
    pub(super) retired: BTreeMap<ReplicaId, SegmentId>,
    /// Last known state of each lost replica, kept until its id is retired.
    pub(super) lost: BTreeMap<ReplicaId, CopyReport>,
    /// Segments whose local member may have lost its data.
    pub(super) missing: BTreeSet<SegmentId>,
    /// Segments whose record lists an absent or returnable replica, about which this shard may have to report (rule 11).
    pub(super) comparing: BTreeSet<SegmentId>,
    /// Those of the `lost` replicas that will return with their device.
    pub(super) paused: BTreeSet<ReplicaId>,
    /// When a device last left service.
    pub(super) outage_at: Time,
}

impl Index<ReplicaId> for Replicas {
    type Output = Replica<Payload>;

    fn index(&self, id: ReplicaId) -> &Self::Output {
        &self.owned[&id].replica
    }
}

impl Replicas {
    pub(super) fn new(now: Time) -> Self {
        Self { activity: Activity::new(now), ..Self::default() }
    }

    pub(super) fn has(&self, id: ReplicaId) -> bool {
        self.owned.contains_key(&id)
    }

    pub(super) fn get(&self, id: ReplicaId) -> Option<&Replica<Payload>> {
        self.owned.get(&id).map(|owned| &owned.replica)
    }

    /// The replica, unless it is waiting for a transfer to complete its data.
    pub(super) fn complete(&self, id: ReplicaId) -> Option<&Replica<Payload>> {
        self.get(id).filter(|replica| !replica.is_being_filled())
    }

    pub(super) fn of_segment(&self, segment: SegmentId) -> Option<&Replica<Payload>> {
        self.get(*self.by_segment.get(&segment)?)
    }

    pub(super) fn of_volume(&self, volume: VolumeId) -> impl Iterator<Item = &Replica<Payload>> {
        let segments = SegmentId { volume, index: 0 }..=SegmentId { volume, index: u32::MAX };
        self.by_segment.range(segments).filter_map(|(_, &id)| self.get(id))
    }

    /// The segments after `last` whose primary is on this shard, in order.
    pub(super) fn led_after(&self, last: Option<SegmentId>) -> impl Iterator<Item = SegmentId> {
        let start =
            last.map_or(Bound::Unbounded, |last| Bound::Excluded((last, ReplicaId(u64::MAX))));
        let later = self.activity.primaries.range((start, Bound::Unbounded));
        // A replaced replica may consider itself the primary until it is deleted.
        let current = later.filter(|(segment, id)| self.by_segment.get(segment) == Some(id));
        current.map(|&(segment, _)| segment)
    }

    /// Whether the segment's primary is on this shard.
    pub(super) fn leads(&self, segment: SegmentId) -> bool {
        let id = self.by_segment.get(&segment);
        id.is_some_and(|&id| self.activity.primaries.contains(&(segment, id)))
    }

    /// How many ticks' worth of messages about idle segments to send at `tick`. A large shard always has such messages.
    /// It sends them in bursts, because waking a peer costs more than a message does.
    pub(super) fn burst(&self, tick: u64) -> usize {
        let ticks = (self.owned.len() / REPLICAS_PER_BURST_TICK).clamp(1, BURST_TICKS_MAX);
        if tick.is_multiple_of(ticks as u64) { ticks } else { 0 }
    }

    pub(super) fn record_of(&self, id: ReplicaId) -> Option<&SegmentRecord> {
        self.records.get(&self.get(id)?.segment())
    }

    /// Describes all replicas, including lost ones, for a restored metadata cluster.
    fn describe(&self) -> Vec<CopyReport> {
        let owned = self.owned.values().map(|owned| owned.replica.report(None));
        let with_record =
            |r: CopyReport| CopyReport { record: self.records.get(&r.segment).cloned(), ..r };
        owned.chain(self.lost.values().cloned()).map(with_record).collect()
    }
}

impl Shard {
    /// Loads a replica found on disk. A damaged replica is reported as lost until it is due to be rebuilt.
    pub(super) fn recover(&mut self, found: Recovered) {
        if found.is_fragment() {
            return self.fragments.recover(&self.store.contents, &found);
        }
        let id = found.replica;
        let segment = found.segment;
        if found.damaged {
            tracing::error!(replica = %id, %segment, "a replica is lost, because the journal or catalog is damaged or a device is missing");
            self.replicas.lost.insert(id, lost_at_start(&found));
            return;
        }
        self.own(restored(found));
    }

    fn own(&mut self, restored: Restored<Payload>) {
        let id = restored.id;
        let segment = restored.segment;
        let (replica, effects) =
            Replica::restore(restored, self.local.run, self.local.timing, self.local.now());
        self.replicas.owned.insert(id, Owned { replica, persists: 0 });
        self.replicas.by_segment.insert(segment, id);
        self.tiering.add(segment);
        self.perform(id, effects);
        self.drain();
        self.step(id, Event::Room(self.announced_room));
    }

    /// Executes a command from the control loop.
    pub fn command(&mut self, command: ShardCommand) {
        match command {
            ShardCommand::Record(record) => self.record(record),
            ShardCommand::Gone(segment) => {
                // Keep the data. Only an explicitly retired replica is deleted.
                self.replicas.records.remove(&segment);
            }
            ShardCommand::Retired(segment, replica) => self.delete(segment, replica),
            ShardCommand::Shares(shares) => self.sharing.configure(&self.local, shares),
            ShardCommand::Servers(servers) => {
                self.peers.learn_servers(servers, &self.replicas, self.local.server);
            }
            ShardCommand::Verify(orders) => self.with_verifier(|v, cx| v.order(cx, orders)),
            ShardCommand::Background(order) => self.pace.order(self.local.now(), &order),
            ShardCommand::Sample(watched, answer) => {
                drop(answer.send(self.with_stats(|s, cx| s.telemetry.sample(cx, &watched))));
            }
            ShardCommand::StopSampling => self.stats.telemetry = Recorder::default(),
            ShardCommand::TierOrders(orders) => self.with_tiering(|t, cx| t.order(cx, &orders)),
            ShardCommand::TierReport(answer) => {
                drop(answer.send(self.with_tiering(|tiering, cx| tiering.summary(cx))));
            }
            ShardCommand::Probe => {
                self.with_stats(|stats, cx| stats.watches.probe_journal(cx));
                self.with_stats(|stats, cx| stats.watches.probe_reads(cx));
            }
            ShardCommand::TellFragments(answer) => drop(answer.send(self.fragments.describe())),
            ShardCommand::TellCopies(answer) => {
                // The restored cluster may need replicas retired after its backup. It will retire unneeded
                // ones again.
                self.replicas.retired.clear();
                if answer.send(self.replicas.describe()).is_err() {
                    tracing::debug!("replica list request was cancelled");
                }
            }
        }
        self.drain();
    }

    pub(super) fn record(&mut self, record: SegmentRecord) {
        let segment = record.segment;
        let known = self.replicas.records.get(&segment);
        if known.is_some_and(|known| known.revision > record.revision) {
            return;
        }
        let changes_snapshots = known.is_some_and(|known| {
            known.snapshots != record.snapshots && known.coding == record.coding
        });
        if known.is_some_and(|k| (&k.members, &k.learners) != (&record.members, &record.learners)) {
            self.tiering.share(segment);
        }
        self.replicas.records.insert(segment, record.clone());
        let server = self.local.server;
        for retired in record.retired.iter().filter(|m| m.server == server) {
            self.delete(segment, retired.replica);
        }
        self.take_up(&record);
        self.create_fresh(&record);
        self.peers.connect_to(&record, server);
        self.fragments.observe(&record);
        if !record.recovery.absent.is_empty() || record.is_provisional() {
            self.replicas.comparing.insert(segment);
        }
        if self.lost_member(segment).is_some() {
            self.replicas.missing.insert(segment);
        }
        if let Some(&id) = self.replicas.by_segment.get(&segment) {
            let mut effects = Vec::new();
            let owned = self.replicas.owned.get_mut(&id).filter(|_| changes_snapshots);
            if owned.is_some_and(|owned| owned.replica.configure_snapshots(&record, &mut effects)) {
                self.perform(id, effects);
                self.drain();
            } else {
                self.step(id, Event::Configure(record));
            }
            self.with_snapshots(|snapshots, cx| snapshots.wake(cx, id));
            self.with_erasure(|erasure, cx| erasure.wake(cx, id));
        }
    }

    /// Reopens a damaged replica when a primary is to send its missing chunks, or an operator forces recovery
    /// from it. Until then the replica is left untouched, because it may be the best one remaining.
    fn take_up(&mut self, record: &SegmentRecord) {
        let (rest, copies): (_, Vec<_>) = if record.is_salvaged() {
            (Salvage::IsAll, record.members.iter().collect())
        } else {
            (Salvage::IsFilled, record.joining().collect())
        };
        // Ignore older records, which may predate the replica's promotion to member.
        let is_free =
            |id: &ReplicaId| self.replicas.lost.get(id).is_some_and(|l| l.epoch <= record.epoch);
        let Some(id) = copies.iter().map(|m| m.replica).find(is_free) else { return };
        if let Some(found) = self.store.take_up_deferred(id, rest) {
            self.replicas.lost.remove(&id);
            self.own(Restored { salvaged: rest == Salvage::IsAll, ..restored(found) });
            self.local.wake();
        }
    }

    fn create_fresh(&mut self, record: &SegmentRecord) {
        let mine = |m: &&Member| m.server == self.local.server && m.fresh;
        let fresh = record.members.iter().chain(&record.learners).find(mine).map(|m| m.replica);
        let missing =
            |id: &ReplicaId| !self.replicas.has(*id) && !self.store.damaged.has_given_up(*id);
        let Some(id) = fresh.filter(missing) else { return };
        self.store.destaging.create_deferred(&mut self.store.contents, id, record.segment);
        self.own(Restored::empty(id, record.segment));
    }

    /// Queues a retired replica for deletion. Idempotent. Deletions run one at a time because a purged volume
    /// may have thousands of replicas, and client writes would queue behind them.
    fn delete(&mut self, segment: SegmentId, id: ReplicaId) {
        if self.replicas.deleting.is_none_or(|(deleting, _)| deleting != id) {
            self.replicas.retired.insert(id, segment);
            self.delete_next();
        }
    }

    fn delete_next(&mut self) {
        if self.replicas.deleting.is_some() {
            return;
        }
        self.replicas.deleting = self.replicas.retired.pop_first();
        let Some((id, _)) = self.replicas.deleting else { return };
        self.disown(id);
        self.replicas.lost.remove(&id);
        self.transfers.discard_chunks(id);
        self.fragments.delete(id);
        self.store.delete(id);
        self.local.wake();
    }

    /// Reports a completed deletion and starts the next.
    pub(super) fn deleted(&mut self, id: ReplicaId) {
        if let Some((_, segment)) = self.replicas.deleting.take_if(|(deleting, _)| *deleting == id)
        {
            self.reports.send(ShardReport::Deleted { segment, replica: id });
        }
        self.delete_next();
    }

    /// Stops a replica and fails its pending requests.
    pub(super) fn disown(&mut self, id: ReplicaId) -> Option<SegmentId> {
        let Owned { replica, .. } = self.replicas.owned.remove(&id)?;
        self.replicas.activity.primaries.remove(&(replica.segment(), id));
        self.transfers.forget(id);
        self.admission.forget(id);
        self.with_erasure(|erasure, cx| erasure.wake(cx, id));
        let segment = replica.segment();
        if self.replicas.by_segment.get(&segment) == Some(&id) {
            self.replicas.by_segment.remove(&segment);
            self.tiering.remove(segment);
        }
        self.perform(id, replica.end());
        self.drain();
        Some(segment)
    }

    /// The segment's member on this server, if its data is missing.
    fn lost_member(&self, segment: SegmentId) -> Option<ReplicaId> {
        let members = &self.replicas.records.get(&segment)?.members;
        let member = members.iter().find(|m| m.server == self.local.server)?;
        self.has_lost(segment, member.replica).then_some(member.replica)
    }

    /// Whether the record places replica `id` on this server but its data is missing.
    pub(super) fn has_lost(&self, segment: SegmentId, id: ReplicaId) -> bool {
        let record = self.replicas.records.get(&segment);
        let named = record.and_then(|r| r.copies().find(|m| m.replica == id));
        let local = named.filter(|m| m.server == self.local.server);
        local.is_some_and(|m| !m.fresh || self.store.damaged.has_given_up(id))
            && !self.replicas.has(id)
            && !self.replicas.paused.contains(&id)
    }

    /// Reports a lost primary to the metadata cluster, and any other lost member to its primary. Followers do
    /// not poll their primary, and a quiescent primary rarely polls its members.
    pub(super) fn report_lost(&mut self, segment: SegmentId) {
        let Some(replica) = self.lost_member(segment) else {
            self.replicas.missing.remove(&segment);
            return;
        };
        self.replicas.missing.insert(segment);
        let SegmentRecord { primary, epoch, .. } = self.replicas.records[&segment];
        let partly = self.store.has_left(replica);
        if replica == primary {
            let reason = Reason::of_loss(partly);
            let change = reason.change(replica);
            self.reports.send(ShardReport::Propose { segment, epoch, change, reason });
        } else {
            let message = ToPrimary::Lost { partly }.into();
            self.send_peer(Wire { segment, from: replica, to: primary, epoch, message });
        }
    }

    pub(super) fn tick_replicas(&mut self) {
        if self.ticks.is_multiple_of(TICKS_PER_SPACE_CHECK) {
            self.refresh_space();
            self.local.counters.activations.publish(&self.replicas, self.local.now());
            self.publish_reachability();
            self.publish_log_reports();
            self.stats.users.sweep(self.local.now());
            self.return_space();
            self.return_memory();
            self.review_holds();
        }
        if self.ticks.is_multiple_of(TICKS_PER_LOSS_REPORT) {
            for segment in self.replicas.missing.clone() {
                self.report_lost(segment);
            }
            self.with_verifier(|verifier, cx| verifier.unreadable.recheck(cx));
            self.drain();
        }
        self.ticks += 1;
        self.reports.retry();
        self.pace.tick(self.store.contents.devices(), self.local.now(), self.open.len());
        self.transfer_handler().place_chunks();
        while self.repair().skip_silent() {
            self.drain();
        }
        self.with_verifier(|verifier, cx| verifier.scrub.tick(cx));
        self.drain();
        let delay = self.store.journal.take_longest_delay();
        self.stats.watches.note_pacing(delay, self.store.backpressure().round_time());
        self.stats
            .watches
            .note_stalled_device(self.store.contents.store.watched.has_stalled_device());
        // A read-only workload would not otherwise reveal a slow journal.
        if self.ticks.is_multiple_of(TICKS_PER_PROBE) && self.pace.has_clients(self.local.now()) {
            self.with_stats(|stats, cx| stats.watches.probe_journal(cx));
        }
        if self.ticks.is_multiple_of(TICKS_PER_TIDYING) && self.pace.is_idle(self.local.now()) {
            self.store.destaging.tidy(&self.store.contents);
        }
        self.pace.publish(self.store.contents.devices(), &self.local);
        if self.peers.sample_links(&self.local) {
            self.stats.watches.note_saturation();
        }
        self.transfers.resume_turns();
        self.tick_awake();
        self.patrol();
        self.peers.send_keepalives(self.local.now());
        self.publish_counters();
    }

    fn publish_counters(&self) {
        let counters = &self.local.counters;
        let writes = self.store.journal.write_totals();
        counters.replicas.store(self.replicas.owned.len() as u64, Relaxed);
        counters.primaries.store(self.replicas.activity.primaries.len() as u64, Relaxed);
        counters.large_direct_bytes.store(writes.direct_bytes, Relaxed);
        counters.large_journalled_bytes.store(writes.journalled_bytes, Relaxed);
        counters.paced_us.store(writes.paced.as_micros() as u64, Relaxed);
    }

    /// Destages on request or to free the slots of trimmed chunks, and returns free slots to the host.
    fn return_space(&mut self) {
        let idle = !self.pace.has_clients(self.local.now());
        let period = if idle { TICKS_PER_IDLE_TRIM } else { TICKS_PER_BUSY_TRIM };
        let is_committed = || {
            let mut awake = self.replicas.activity.awake().filter_map(|id| self.replicas.get(id));
            awake.all(|replica| replica.uncommitted().next().is_none())
        };
        if !self.store.destaging.is_running()
            && (self.local.counters.destage_requests.starts_round(is_committed)
                || self.zeroed && self.ticks.is_multiple_of(period))
        {
            self.freeze();
        }
        self.store.destaging.reclaim(self.pace.is_idle(self.local.now()));
    }

    fn return_memory(&mut self) {
        // A shard that has just started has seen no clients, but they may be about to return.
        if self.ticks >= u64::from(IDLE_TICKS_UNTIL_RELEASE)
            && self.pace.is_idle_for(self.local.now(), TICK * IDLE_TICKS_UNTIL_RELEASE)
        {
            self.store.reads.shrink_cache();
            if self.store.can_release_overlay() {
                self.freeze();
            }
        }
    }

    /// Recomputes free space, less the chunks that uncommitted entries will allocate.
    pub(super) fn refresh_space(&mut self) {
        let mut claimed = BTreeSet::new();
        for id in self.replicas.activity.awake() {
            for entry in self.replicas.get(id).into_iter().flat_map(Replica::uncommitted) {
                claimed
                    .extend(unallocated(&self.store.contents, id, &entry.change).map(|c| (id, c)));
            }
        }
        let budget = self.store.measure(claimed.len() as u64, self.replicas.owned.len() as u64);
        self.space.look(budget, self.local.segment_bytes.div_ceil(CHUNK_BYTES), claimed);
        self.store.resume();
        self.announce_room();
        self.drain();
        let short = self.space.room() != Room::ANY;
        let frees =
            short && (self.zeroed || self.store.accounts.has_slots_to_settle(&self.store.contents));
        let is_due = frees || budget.has_surplus || self.space.hides_use(budget);
        if is_due && !self.store.destaging.is_running() {
            self.freeze();
        }
        self.transfer_handler().place_chunks();
    }

    /// Queues the new-chunk allowance for all replicas if it has changed.
    pub(super) fn announce_room(&mut self) {
        let room = self.space.announcement();
        if std::mem::replace(&mut self.announced_room, room) == room {
            return;
        }
        let low = room.is_low();
        if low != (self.local.counters.low_on_space.swap(low.into(), Relaxed) == 1) {
            if low {
                tracing::warn!("this chunkserver is low on space");
            } else {
                tracing::info!("this chunkserver has enough space again");
            }
        }
        for &id in self.replicas.owned.keys() {
            self.events.step(id, Event::Room(room));
        }
    }

    /// Starts a destage round of everything committed.
    pub(super) fn freeze(&mut self) {
        self.zeroed = false;
        let changed = self.store.contents.destageable().filter_map(|id| self.replicas.get(id));
        let moved: Vec<_> =
            changed.filter(|r| self.store.contents.has_moved(r.id(), r.committed())).collect();
        let primaries = moved.iter().filter(|r| r.leads()).map(|r| r.id()).collect();
        let points = moved.iter().map(|r| frozen(r.id(), r.freeze_point())).collect();
        self.store.freeze_with_primaries(points, primaries);
    }
}

/// Converts the store's recovery result to a replica's initial state.
fn restored(found: Recovered) -> Restored<Payload> {
    let is_filled = found.copying.is_some();
    Restored {
        id: found.replica,
        segment: found.segment,
        promised: found.epoch,
        token: found.token,
        base: found.base,
        applied: found.applied,
        entries: if is_filled { Vec::new() } else { found.entries },
        salvaged: false,
        commit: if is_filled { found.base.sequence } else { found.commit },
        copying: found.copying,
        lacks: found.lacks,
    }
}

/// Describes a replica that recovery found damaged.
pub(super) fn lost_at_start(found: &Recovered) -> CopyReport {
    let committed = found.entries.iter().rev().map(|entry| entry.position);
    let held = committed.into_iter().find(|at| at.sequence <= found.commit).unwrap_or(found.base);
    // Include committed entries that were lost, so that other replicas without them do not look up to date.
    let last = if held.sequence < found.commit {
        Position { epoch: found.epoch, sequence: found.commit }
    } else {
        held
    };
    CopyReport {
        segment: found.segment,
        replica: found.replica,
        epoch: found.epoch,
        token: found.token,
        last,
        copying: found.copying.is_some(),
        lost: true,
        record: None,
    }
}

/// Converts a replica's freeze point to the checkpoint stored with its chunks.
pub(super) fn frozen(replica: ReplicaId, point: FreezePoint) -> Freeze {
    let FreezePoint { at, applied, committed } = point;
    Freeze { replica, at, applied, committed }
}
