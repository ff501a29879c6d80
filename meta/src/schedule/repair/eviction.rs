#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! Deletes replicas from a full server whose peers have ample room, so that writes continue.
//!
//! Nothing is evicted unless a primary reports that a write waits for the server. Evictions come in batches that start
//! small, because the space of one replica lets the server stay in all its other sets. Repair restores a replica only
//! with [room for writes](super::write_room) to spare, so a set does not alternate between the two.
//!
//! A replica first leaves its set, and is deleted once two sound members serve without it. Keeping it would be of
//! little use: it misses the discards that make room, so its server would stay full.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
};

use tidewater_proto::{
    ids::{ReplicaId, SegmentId, ServerId},
    record::{Member, SegmentRecord},
};

use super::members::MemberPlanner;
use crate::{
    fleet::{Liveness, Millis},
    schedule::World,
    state::{command::Command, size},
};

/// The reason in a primary's request to continue without a full replica.
pub(crate) const REQUEST_REASON: &str = "full";
const EVENT_REASON: &str = "server is full, and the other members have room";

/// Members that must remain, whatever the floor.
pub(super) const MEMBERS_MIN: usize = 2;
/// The wait before the first batch. Servers that fill together all report it within this time.
const FIRST_DELAY: Millis = 500;
/// Time for a batch to be deleted, and for a heartbeat to show the result.
const BATCH_INTERVAL: Millis = 1_500;
/// The first batch ends once it frees 1/N of the server's capacity. Each further batch is twice as large.
const BATCH_SHARE: u64 = 64;
const BATCH_REPLICAS_MAX: usize = 128;
/// Clients repeat a waiting write several times within this period.
const REQUEST_TTL: Millis = 1_000;
/// For this long after an eviction, the server receives only replicas of segments with one live member, because reports
/// of used space and segment sizes are delayed.
const REFILL_DELAY: Millis = 10_000;

/// A full server for which writes are waiting.
#[derive(Clone, Debug)]
struct Shortage {
    /// The time of each segment's latest request.
    waiting: BTreeMap<SegmentId, Millis>,
    next_batch_at: Millis,
    /// The size of the next batch, as a multiple of the first.
    scale: u64,
}

/// Evictions in progress. Under a new leader, a replica that was not deleted yet rejoins, and may be evicted again.
#[derive(Clone, Debug, Default)]
pub(crate) struct Evictions {
    /// The servers that had ample room at the latest request.
    pub(crate) ample: BTreeSet<ServerId>,
    shortages: BTreeMap<ServerId, Shortage>,
    /// At most one replica of a segment leaves at a time.
    leaving: BTreeMap<SegmentId, ReplicaId>,
    last_batch_at: BTreeMap<ServerId, Millis>,
}

impl Evictions {
    /// Records that a write to `segment` waits for space on `server`.
    pub(crate) fn request(&mut self, segment: SegmentId, server: ServerId, now: Millis) {
        let new =
            || Shortage { waiting: BTreeMap::new(), next_batch_at: now + FIRST_DELAY, scale: 1 };
        self.shortages.entry(server).or_insert_with(new).waiting.insert(segment, now);
    }

    /// Whether a replica has left the segment's set, and must not rejoin before it is deleted.
    pub(super) fn is_leaving(&self, segment: SegmentId) -> bool {
        self.leaving.contains_key(&segment)
    }

    pub(super) fn was_recently_full(&self, server: ServerId) -> bool {
        self.last_batch_at.contains_key(&server)
    }

    /// Deletes the replicas that have left their sets, and starts the batches that are due.
    pub(super) fn plan(
        &mut self,
        world: &World<'_>,
        members: &mut MemberPlanner<'_>,
    ) -> Vec<Command> {
        let now = world.now;
        let mut commands = self.retire(world);
        self.last_batch_at.retain(|_, at| now < *at + REFILL_DELAY);
        self.shortages.retain(|server, shortage| {
            shortage.waiting.retain(|_, at| now < *at + REQUEST_TTL);
            world.servers[*server].disks.is_low && !shortage.waiting.is_empty()
        });
        for (&server, shortage) in &mut self.shortages {
            // Without a request since then, the writes may have succeeded or been refused.
            if shortage.waiting.values().all(|&at| at < shortage.next_batch_at) {
                continue;
            }
            for (record, replica) in shortage.batch(world, server, &self.ample) {
                if self.leaving.contains_key(&record.segment) {
                    continue;
                }
                let change = members.remove(record, replica, EVENT_REASON);
                members.record_successors(record, change.as_slice());
                commands.extend(change);
                self.leaving.insert(record.segment, replica);
                self.last_batch_at.insert(server, now);
            }
            shortage.next_batch_at = now + BATCH_INTERVAL;
            shortage.scale = BATCH_SHARE.min(2 * shortage.scale);
        }
        commands
    }

    /// A replica that is needed after all remains a former member, which repair takes back.
    fn retire(&mut self, world: &World<'_>) -> Vec<Command> {
        let mut commands = Vec::new();
        self.leaving.retain(|&segment, &mut replica| {
            let Some(record) = world.state.segment(segment) else { return false };
            let former = record.former.iter().find(|former| former.replica == replica);
            let may_delete = former.is_some_and(|former| is_dispensable(world, record, former));
            if may_delete && record.is_active() {
                commands.push(Command::Retire {
                    segment,
                    replica,
                    expected_epoch: record.epoch,
                    reason: EVENT_REASON.to_owned(),
                });
            }
            may_delete
        });
        commands
    }
}

impl Shortage {
    /// Chooses the replicas to evict from `server`.
    fn batch<'a>(
        &self,
        world: &World<'a>,
        server: ServerId,
        ample: &BTreeSet<ServerId>,
    ) -> Vec<(&'a SegmentRecord, ReplicaId)> {
        let mut blocking = Vec::new();
        let mut unfinished = Vec::new();
        let mut others = Vec::new();
        for record in world.state.index.on_server(server).filter_map(|id| world.state.segment(id)) {
            let mut replicas = record.members.iter().chain(&record.learners).chain(&record.former);
            let Some(own) = replicas.find(|replica| replica.server == server) else { continue };
            let have_room =
                record.members.iter().all(|m| m.server == server || ample.contains(&m.server));
            // The primary of a waiting segment has checked the room of the other members itself.
            let is_waiting = self.waiting.contains_key(&record.segment);
            let group = if is_waiting && can_serve_without(world, record, server) {
                &mut blocking
            } else if !have_room || !is_dispensable(world, record, own) {
                continue;
            } else if record.member(own.replica).is_none() {
                &mut unfinished
            } else {
                &mut others
            };
            group.push((record.as_ref(), own.replica));
        }
        // A set that cannot shrink gets the space of sets that can, which repair may have put there.
        let members = if blocking.is_empty() { others } else { blocking };
        // Unfinished repairs go too, or they would take the space that the members leave.
        [unfinished, members].map(|group| self.largest(world, server, group)).concat()
    }

    /// The largest replicas of `group`, up to the size of a batch. Large ones degrade the fewest segments.
    fn largest<'a>(
        &self,
        world: &World<'_>,
        server: ServerId,
        mut group: Vec<(&'a SegmentRecord, ReplicaId)>,
    ) -> Vec<(&'a SegmentRecord, ReplicaId)> {
        let bytes = |record: &SegmentRecord| {
            size::at_most(world.state, world.sizes, record.segment)
                .saturating_sub(size::coded(record))
        };
        let devices = world.state.servers.get(&server).into_iter().flat_map(|row| &row.devices);
        let capacities = devices.filter(|device| !device.failed).map(|d| d.capacity_bytes);
        let mut wanted = capacities.fold(0, u64::saturating_add) / BATCH_SHARE * self.scale;
        group.retain(|(record, _)| record.is_active());
        group.sort_by_cached_key(|(record, _)| Reverse(bytes(record)));
        group.truncate(BATCH_REPLICAS_MAX);
        group.retain(|(record, _)| {
            let is_wanted = wanted > 0;
            wanted = wanted.saturating_sub(bytes(record));
            is_wanted
        });
        group
    }
}

/// Whether enough members apart from the one on `server` are sound, and accept new data.
fn can_serve_without(world: &World<'_>, record: &SegmentRecord, server: ServerId) -> bool {
    let is_sound = |member: &&Member| {
        member.server != server
            && world.liveness(member.server) == Liveness::Alive
            && !world.servers[member.server].disks.is_low
            && !world.servers[member.server].disks.is_sick
            && !world.is_paused(member)
    };
    record.members.iter().filter(is_sound).count() >= MEMBERS_MIN
}

/// Whether `replica` may be deleted. It may be the only one with some blocks or entries, or serve a migration's rollback.
fn is_dispensable(world: &World<'_>, record: &SegmentRecord, replica: &Member) -> bool {
    can_serve_without(world, record, replica.server)
        && !world.is_paused(replica)
        && !world.unreadable.contains(&record.segment)
        && record.recovery.absent(replica.replica).is_none()
        && world.state.migrations.intent(record.segment).is_none()
}
