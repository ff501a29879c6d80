#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! Moves primaries and removes replicas from dead, slow and draining servers.

use std::collections::BTreeMap;

use tidewater_proto::{
    ids::{ReplicaId, ServerId},
    record::{Member, SegmentRecord, SetChange},
};

use super::{kept, may_shrink, spares::SparePool};
use crate::{
    fleet::Liveness,
    health::headroom::{Headroom, Part},
    schedule::{World, change_set, handover},
    state::command::{ChangeSet, Command},
};

/// Plans the failovers and removals of one repair round.
pub(super) struct MemberPlanner<'a> {
    world: &'a World<'a>,
    /// Primaries assigned to each server in this round.
    primaries: BTreeMap<ServerId, u32>,
    /// Includes the load of those primaries.
    headroom: Headroom,
}

impl<'a> MemberPlanner<'a> {
    pub(super) fn new(world: &'a World<'a>) -> Self {
        Self { world, primaries: BTreeMap::new(), headroom: world.headroom.clone() }
    }

    /// Counts planned primary moves, so that a failed server's primaries do not all go to one successor.
    pub(super) fn record_successors(&mut self, record: &SegmentRecord, planned: &[Command]) {
        for command in planned {
            let Command::ChangeSet(ChangeSet { change, .. }) = command else { continue };
            if let SetChange::Replace { to } | SetChange::Handover { to } = change
                && let Some(successor) = record.member(*to)
            {
                *self.primaries.entry(successor.server).or_default() += 1;
                self.headroom.record(handover(record, successor.server));
            }
        }
    }

    /// Ranks a successor, best first: by forecast load, then by primaries, including those assigned by this plan.
    /// Small differences in load do not count for a cold segment, so that cold primaries spread evenly.
    pub(super) fn rank(&self, record: &SegmentRecord, server: ServerId) -> (u32, u32) {
        let segment = record.segment;
        let headroom = &self.headroom;
        let is_cold = |m: &Member| headroom.is_negligible(segment, Part::Reads, m.server);
        let load = if record.members.iter().all(is_cold) {
            headroom.heat_with(segment, Part::Reads, server) as u32
        } else {
            (100.0 * headroom.peak_with(segment, Part::Reads, server)) as u32
        };
        let given = self.primaries.get(&server).copied().unwrap_or_default();
        (load, self.world.state.index.load(server).primaries + given)
    }

    /// Whether the set can drop `leaving`. Suspect members do not count as alive, because they may have lost
    /// power at the same time.
    fn can_do_without(&self, record: &SegmentRecord, leaving: ReplicaId) -> bool {
        let is_alive = |server| {
            self.world.liveness(server) == Liveness::Alive
                && !record.members.iter().any(|m| m.server == server && self.world.is_paused(m))
        };
        record.members.len() > usize::from(record.floor)
            && !record.member(leaving).is_some_and(|m| self.world.keeps(record, m.server))
            && may_shrink(record, leaving, is_alive)
    }

    /// Removes one member from an oversized set, preferring a draining server.
    pub(super) fn remove_extra(&self, record: &SegmentRecord) -> Option<Command> {
        if !record.is_active() || record.members.len() <= usize::from(record.replicas) {
            return None;
        }
        let successor = |m: &&Member| {
            self.world.may_stay(m.server)
                && !self.world.is_dead(m.server)
                && self.world.may_lead(record, m.server)
        };
        let rank = |m: &&Member| self.rank(record, m.server);
        let leads = self.world.is_draining(record.primary_member().server);
        let to = record.members.iter().filter(successor).min_by_key(rank).filter(|_| leads);
        let change = if let Some(to) = to {
            SetChange::Replace { to: to.replica }
        } else {
            // The drain may have been cancelled after the replacement joined; the set must still shrink.
            let others = || record.members.iter().filter(|m| m.replica != record.primary);
            let leaves = others()
                .find(|m| self.world.is_draining(m.server))
                .or_else(|| others().find(|m| self.world.is_down(m)))
                .or_else(|| others().next_back());
            SetChange::Remove { replica: leaves?.replica }
        };
        Some(change_set(record, change, "a replacement replica has joined"))
    }

    /// Takes a member or a learner out of its set. Returns `None` for a former member, and for a primary without a
    /// successor.
    pub(super) fn remove(
        &self,
        record: &SegmentRecord,
        replica: ReplicaId,
        reason: &str,
    ) -> Option<Command> {
        let change = if replica == record.primary {
            SetChange::Replace { to: self.successor(record)? }
        } else if record.former.iter().any(|former| former.replica == replica) {
            return None;
        } else {
            SetChange::Remove { replica }
        };
        Some(change_set(record, change, reason))
    }

    /// The live member that should follow the primary. Prefers healthy servers with headroom and few primaries.
    fn successor(&self, record: &SegmentRecord) -> Option<ReplicaId> {
        let rank = |m: &&Member| {
            let late = self.world.liveness(m.server) != Liveness::Alive;
            let is_unfit = !self.world.may_stay(m.server)
                || self.world.servers[m.server].probation.is_unstable();
            let is_cut_off = !self.world.may_lead(record, m.server)
                || self.world.links.broken.contains(&(record.segment.volume, m.server));
            (late, is_cut_off, is_unfit, self.rank(record, m.server), m.server)
        };
        let live = |m: &&Member| m.replica != record.primary && !self.world.is_down(m);
        let dead = self.world.is_down(&record.primary_member());
        // Members that cannot reach each other would pass the primary back and forth, as would members with sick disks.
        let may_help = |m: &&Member| {
            dead || self.world.may_lead(record, m.server)
                && !self.world.servers[m.server].disks.is_sick
        };
        record.members.iter().filter(live).filter(may_help).min_by_key(rank).map(|m| m.replica)
    }

    /// Moves the primary to its [successor](Self::successor).
    pub(super) fn replace_primary(&self, record: &SegmentRecord, reason: &str) -> Option<Command> {
        let to = self.successor(record)?;
        let dead = self.world.is_down(&record.primary_member());
        // A live primary may not be at fault, so it remains a member.
        let change = if dead && self.can_do_without(record, record.primary) {
            SetChange::Replace { to }
        } else {
            SetChange::Handover { to }
        };
        Some(change_set(record, change, reason))
    }

    /// Removes learners from slow or draining servers, and moves primaries off slow servers. A slow member is
    /// removed if more than [`kept`] members are alive.
    pub(super) fn evict_slow(
        &self,
        record: &SegmentRecord,
        spares: &SparePool<'_>,
    ) -> Option<Command> {
        // A passive learner delays no commit, so keep it until the set is full.
        let follows =
            |m: &Member| record.aside.contains(&m.replica) && !self.world.is_draining(m.server);
        let leaves = |m: &&Member| {
            !self.world.may_stay(m.server) && !follows(m) && !spares.is_last_resort(record, m)
        };
        if let Some(learner) = record.learners.iter().find(leaves) {
            let change = SetChange::Remove { replica: learner.replica };
            return Some(change_set(record, change, "learner's server is slow or drained"));
        }
        let is_sick = |id: ServerId| self.world.servers[id].disks.is_sick;
        let works = |m: &&Member| {
            self.world.liveness(m.server) == Liveness::Alive
                && !is_sick(m.server)
                && !self.world.is_paused(m)
        };
        // An activation needs every member's disk, so a sick member cannot wait for it in order to leave.
        let blocks_activation = |server| {
            is_sick(server) && record.members.iter().filter(works).count() >= record.floor.into()
        };
        let may_leave = |server| {
            (record.is_active() || blocks_activation(server))
                && self.world.live_members(record) > kept(self.world, record, server)
        };
        let slow = |m: &&Member| self.world.is_slow(m.server);
        let primary = record.primary_member().server;
        if self.world.is_slow(primary) {
            // A server that is merely slow is still better than a sick one.
            let is_better = |id| !self.world.is_slow(id) || is_sick(primary) && !is_sick(id);
            let successor = |m: &&Member| {
                is_better(m.server)
                    && !self.world.is_dead(m.server)
                    && self.world.may_lead(record, m.server)
            };
            let rank = |m: &&Member| (slow(m), self.rank(record, m.server));
            let to = record.members.iter().filter(successor).min_by_key(rank)?.replica;
            let change = if may_leave(primary) {
                SetChange::Replace { to }
            } else {
                SetChange::Handover { to }
            };
            return (record.is_active() || may_leave(primary))
                .then(|| change_set(record, change, "primary's server is slow"));
        }
        let member = record.members.iter().find(|m| slow(m) && may_leave(m.server))?;
        let change = SetChange::Remove { replica: member.replica };
        Some(change_set(record, change, "member's server is slow"))
    }

    /// Removes one learner or member that is paused, or whose server is dead or shutting down.
    pub(super) fn remove_dead(&self, record: &SegmentRecord) -> Option<Command> {
        let members = record
            .members
            .iter()
            .filter(|m| self.world.is_paused(m) && self.can_do_without(record, m.replica));
        if let Some(paused) = members.chain(&record.learners).find(|m| self.world.is_paused(m)) {
            let change = SetChange::Remove { replica: paused.replica };
            return Some(change_set(record, change, "replica's device is paused"));
        }
        // A dead passive learner blocks nothing, so give it the repair delay to return.
        let delay = |m: &Member| {
            if record.aside.contains(&m.replica) { self.world.timeouts.repair_delay } else { 0 }
        };
        let is_gone =
            |m: &&Member| self.world.is_dead(m.server) && self.world.dead_for(m.server) >= delay(m);
        if let Some(learner) = record.learners.iter().find(is_gone) {
            let change = SetChange::Remove { replica: learner.replica };
            return Some(change_set(record, change, "learner is dead"));
        }
        let leaves = |m: &Member| self.world.liveness(m.server) == Liveness::Leaving;
        let gone = |m: &&Member| leaves(m) || self.world.is_gone(m.server);
        let gone = record.members.iter().find(gone);
        gone.filter(|member| self.can_do_without(record, member.replica)).map(|member| {
            let change = SetChange::Remove { replica: member.replica };
            let reason =
                if leaves(member) { "member's server is shutting down" } else { "member is dead" };
            change_set(record, change, reason)
        })
    }
}
