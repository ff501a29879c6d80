#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! Chooses spare servers for new replicas and limits the number of learners per server.

use std::collections::BTreeMap;

use tidewater_proto::{
    ids::ServerId,
    record::{Member, SegmentRecord},
};

use super::{eviction::Evictions, incoming::Incoming, kept, write_room};
use crate::{
    fleet::probation::Probation,
    health::headroom::{Headroom, Part, Transfer},
    schedule::{
        World, add_learner,
        placement::{Candidate, Needs, pick_one},
    },
    state::{
        ClusterState,
        command::{Command, LearnerSource},
        index::ReplicaCount,
        rows::Topology,
        size,
    },
};

/// Maximum number of learners catching up on one server.
pub(crate) const LEARNERS_PER_SERVER_MAX: u32 = 32;

/// Whether a search for spares counts the learners that are catching up.
#[derive(Clone, Copy, PartialEq, Eq)]
enum When {
    Now,
    Eventually,
}

/// The spare servers and learner slots available in one repair round.
pub(super) struct SparePool<'a> {
    world: &'a World<'a>,
    evictions: &'a Evictions,
    /// Candidates that are neither low on space nor marked for a disk that is still sick.
    spares: Vec<&'a Candidate>,
    /// Learners added to each server in this round.
    learners: BTreeMap<ServerId, u32>,
    /// The size of each server's [`Incoming`] replicas, including those learners.
    incoming_bytes: BTreeMap<ServerId, u64>,
    /// Includes the load of those learners.
    headroom: Headroom,
    /// Set once every spare is at its learner limit, to skip the search for thousands of waiting segments.
    all_are_busy: bool,
    pub(super) probation: &'a mut Probation,
    incoming: &'a mut Incoming,
}

impl<'a> SparePool<'a> {
    pub(super) fn new(
        world: &'a World<'a>,
        evictions: &'a Evictions,
        probation: &'a mut Probation,
        incoming: &'a mut Incoming,
    ) -> Self {
        // A replica on a full server would either never catch up or cause the segment's writes to fail.
        let with_room = world.spares.iter().filter(|spare| !spare.low);
        let spares = with_room
            .filter(|spare| !(spare.slow && world.servers[spare.server].disks.is_sick))
            .collect();
        Self {
            world,
            evictions,
            spares,
            learners: BTreeMap::new(),
            incoming_bytes: incoming.review(world),
            headroom: world.headroom.clone(),
            all_are_busy: false,
            probation,
            incoming,
        }
    }

    pub(super) fn all_are_busy(&self) -> bool {
        self.all_are_busy
    }

    /// Whether some spare can take a replica of the segment now.
    pub(super) fn has_spare(&self, record: &SegmentRecord) -> bool {
        self.spares_of(record, When::Now).pick().is_some()
    }

    /// Whether a primary on `server` could copy the segment to some spare, once that spare has a free learner slot.
    pub(super) fn has_spare_for(&self, record: &SegmentRecord, server: ServerId) -> bool {
        self.spares_around(record, server, When::Eventually).pick().is_some()
    }

    /// Whether a former member stays out because its server is unstable and a stable spare can replace it. A set that
    /// accepts no writes takes the member back, which is quicker.
    pub(super) fn holds_out(&self, record: &SegmentRecord, former: &Member) -> bool {
        let is_unstable = |server: ServerId| self.world.servers[server].probation.is_unstable();
        is_unstable(former.server)
            && !self.is_blocked(record)
            && self.spares_of(record, When::Eventually).pick().is_some_and(|to| !is_unstable(to))
    }

    /// Whether the set accepts no writes until another replica has joined.
    fn is_blocked(&self, record: &SegmentRecord) -> bool {
        let primary = record.primary_member().server;
        let works =
            |m: &&Member| !self.world.is_down(m) && !self.world.picture.is_cut(primary, m.server);
        record.members.iter().filter(works).count() < record.floor.into()
    }

    /// Whether a replica on a slow or draining server must be used for lack of alternatives. A slow replica
    /// is used only below [`kept`] live members, the same threshold that removes slow members, so that it
    /// does not flap.
    pub(super) fn is_last_resort(&self, record: &SegmentRecord, copy: &Member) -> bool {
        if !self.world.is_slow(copy.server) {
            return self.is_irreplaceable(record, copy);
        }
        // A former member that is already following has less to catch up than any spare.
        let has_followed = !copy.fresh && record.learners.contains(copy);
        self.world.live_members(record) < kept(self.world, record, copy.server)
            && (has_followed && !self.world.is_dead(copy.server)
                || self.is_irreplaceable(record, copy))
    }

    /// Whether a former member on a slow server should become a passive learner, which commits do not wait
    /// for. Requires enough other members, and that no spare is due or available.
    pub(super) fn may_follow(&self, record: &SegmentRecord, copy: &Member) -> bool {
        self.world.is_slow(copy.server)
            && !self.world.is_draining(copy.server)
            && self.world.live_members(record) >= kept(self.world, record, copy.server)
            && (self.waits_for_slow(record, copy) || self.is_irreplaceable(record, copy))
    }

    /// Whether the set can afford to wait for a slow server to recover, instead of replacing its replica.
    pub(super) fn waits_for_slow(&self, record: &SegmentRecord, replica: &Member) -> bool {
        let remaining = record.members.iter().filter(|member| !self.world.stays_down(member));
        self.world.is_briefly_slow(record, replica)
            && remaining.count() >= kept(self.world, record, replica.server)
    }

    fn is_irreplaceable(&self, record: &SegmentRecord, copy: &Member) -> bool {
        !self.world.is_dead(copy.server)
            && self.spares_of(record, When::Eventually).pick().is_none()
    }

    /// Whether a slow spare may be used: the set has too few live members to accept writes, and no learner or slow
    /// former member can catch up.
    fn accepts_slow_spare(&self, record: &SegmentRecord) -> bool {
        let world = self.world;
        let can_catch_up = |replica: &Member| {
            !world.is_down(replica)
                && !world.servers[replica.server].disks.is_low
                && !world.servers[replica.server].disks.is_sick
        };
        let slow_former = record.former.iter().filter(|former| world.is_slow(former.server));
        world.live_members(record) < usize::from(record.floor)
            && !record.learners.iter().chain(slow_former).any(can_catch_up)
    }

    /// Servers that can take another replica of the segment. The host of a departing replica may be
    /// reused, but not that of a member that may return soon.
    fn spares_of(&self, record: &SegmentRecord, when: When) -> FreeServers<'_> {
        self.spares_around(record, record.primary_member().server, when)
    }

    /// Like [`Self::spares_of`], with the primary on `primary`.
    fn spares_around(
        &self,
        record: &SegmentRecord,
        primary: ServerId,
        when: When,
    ) -> FreeServers<'_> {
        let busy = if when == When::Now { LEARNERS_PER_SERVER_MAX } else { u32::MAX };
        let bytes = size::at_least(self.world.sizes, record);
        let live = self.world.live_members(record);
        let leaves_room = write_room::applies(record, live, self.world.timeouts.prefers_redundancy);
        let needs = Needs::of(self.world.state);
        let mut free: Vec<Candidate> = Vec::new();
        let accepts_slow = self.accepts_slow_spare(record);
        let is_blocked = self.is_blocked(record);
        // A new learner restarts the transfer to another, so any earlier failure counts while that transfer can finish.
        let can_finish =
            |learner: &Member| !(is_blocked && self.world.servers[learner.server].disks.is_low);
        let is_filled = record.joining().any(can_finish);
        for &candidate in self.spares.iter().filter(|spare| accepts_slow || !spare.slow) {
            let holds = record.copies().any(|member| member.server == candidate.server);
            let learners = self.learners_on(candidate);
            let due = self.probation.spare_due(record.segment, candidate.server, is_blocked);
            let avoided = due.is_some_and(|due| is_filled || self.world.now < due);
            let is_reachable = self.world.picture.works(primary, candidate.server)
                && !(when == When::Now && self.world.servers[candidate.server].reach.is_unprobed);
            if !holds && !avoided && is_reachable && learners < busy {
                let copies = ReplicaCount { learners, ..candidate.copies };
                let heat = self.headroom.heat_with(record.segment, Part::Writes, candidate.server);
                let incoming =
                    self.incoming_bytes.get(&candidate.server).filter(|_| when == When::Now);
                // Each replica raises the server's reserve, so those that this plan has added count too.
                let mut spare = candidate.clone();
                spare.take(learners - candidate.copies.learners, *incoming.unwrap_or(&0));
                let free_bytes = spare.free_bytes;
                // A set that has all its replicas is moving one, which is less urgent than a repair and must leave more space.
                let fits = if live >= record.replicas.into() {
                    write_room::fits_drain(&spare, bytes, record.replicas.into(), needs)
                } else {
                    !leaves_room || free_bytes >= bytes + write_room::bytes(&spare)
                };
                // A server that has just evicted replicas would fill again, so it is used only for a segment with one
                // live replica left.
                if !fits || live > 1 && self.evictions.was_recently_full(spare.server) {
                    continue;
                }
                // A server that the replica would leave low on space is the last resort.
                let low = bytes > 0 && free_bytes < bytes + write_room::reserve_of(candidate);
                free.push(Candidate { copies, heat, low, ..spare });
            }
        }
        // Replicas that are about to leave do not occupy their failure domains, so a spare may share a host with one.
        let holders = record.members.iter().chain(&record.learners);
        let delay = self.world.timeouts.repair_delay;
        let may_be_back =
            |m: &Member| !self.world.is_dead(m.server) || self.world.dead_for(m.server) < delay;
        let staying = holders.filter(|m| self.world.may_stay(m.server) && may_be_back(m));
        let rows = staying.filter_map(|m| self.world.state.servers.get(&m.server));
        let taken = rows.map(|row| &row.topology).collect();
        FreeServers { free, taken, needs: needs.with_room_for(bytes) }
    }

    /// Adds up to `wanted` learners on the best available spares.
    pub(super) fn allocate(&mut self, record: &SegmentRecord, wanted: usize) -> Vec<Command> {
        if wanted == 0 || self.all_are_busy {
            return Vec::new();
        }
        let mut free = self.spares_of(record, When::Now);
        let picked: Vec<_> = (0..wanted).map_while(|_| free.take(self.world.state)).collect();
        let is_busy = |spare: &&Candidate| self.learners_on(spare) >= LEARNERS_PER_SERVER_MAX;
        let mut fast = self.spares.iter().filter(|spare| !spare.slow).peekable();
        let are_busy = fast.peek().is_some() && fast.all(is_busy);
        self.all_are_busy = picked.is_empty() && are_busy;
        let is_drain = record.members.len() >= usize::from(record.replicas)
            && record.members.iter().any(|m| self.world.is_draining(m.server));
        let reason = if is_drain && self.world.state.has_level_6_trail() {
            "a replica's server is draining"
        } else {
            "member is gone"
        };
        let add = |server: ServerId| {
            *self.learners.entry(server).or_default() += 1;
            self.incoming.add(record.segment, server);
            *self.incoming_bytes.entry(server).or_default() +=
                size::at_least(self.world.sizes, record);
            let segment = record.segment;
            let part = Part::Writes;
            self.headroom.record(Transfer { segment, part, from: None, to: server });
            self.probation.spare_chosen(record.segment, server, self.world.now);
            add_learner(record, LearnerSource::Spare(server), reason)
        };
        picked.into_iter().map(add).collect()
    }

    /// Number of learners on a spare, including those added by this plan.
    fn learners_on(&self, spare: &Candidate) -> u32 {
        let added = self.learners.get(&spare.server).copied().unwrap_or_default();
        spare.copies.learners + added
    }

    /// Reserves a learner slot on `server`. Returns false if none is free.
    pub(super) fn reserve_slot(&mut self, server: ServerId) -> bool {
        let is_free = !self.is_at_learner_limit(server);
        *self.learners.entry(server).or_default() += u32::from(is_free);
        is_free
    }

    pub(super) fn is_at_learner_limit(&self, server: ServerId) -> bool {
        let added = self.learners.get(&server).copied().unwrap_or_default();
        self.world.state.index.load(server).learners + added >= LEARNERS_PER_SERVER_MAX
    }
}

/// Candidates for a segment's next replica, with the locations of its existing replicas.
struct FreeServers<'a> {
    free: Vec<Candidate>,
    taken: Vec<&'a Topology>,
    needs: Needs,
}

impl<'a> FreeServers<'a> {
    fn pick(&self) -> Option<ServerId> {
        pick_one(&self.free, &self.taken, self.needs)
    }

    /// Picks the best candidate and marks its location as taken.
    fn take(&mut self, rows: &'a ClusterState) -> Option<ServerId> {
        let server = self.pick()?;
        self.free.retain(|candidate| candidate.server != server);
        self.taken.extend(rows.servers.get(&server).map(|row| &row.topology));
        Some(server)
    }
}
