#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! The read-only inputs shared by all scheduling jobs.

use std::collections::BTreeSet;

use tidewater_proto::{
    ids::{SegmentId, ServerId},
    record::{Member, SegmentRecord},
    rpc,
};

use super::placement::Candidate;
use crate::{
    fleet::{
        Liveness, Millis, Statuses,
        paths::{Picture, clients::Links, sides::Sides},
        restarts,
        slowness::Limits,
    },
    health::{headroom::Headroom, readers::Readers},
    state::{ClusterState, size::Sizes},
};

/// How long a set that cannot do without a paused or slow member waits before it fills another replica. A hard disk may
/// retry one sector for 7 s.
pub(super) const BLOCKING_PAUSE_MAX: Millis = 7_000;
/// The planner continues without a dead member after this many times `dead_after`. The wait lets the primary remove the
/// member first, which needs no new activation.
const DEAD_MEMBER_TIMEOUTS: u64 = 3;

/// Timeouts and thresholds used by the planner.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Timeouts {
    /// Time without a heartbeat after which a server is declared dead.
    pub(crate) dead_after: Millis,
    /// Time allowed for a former member to return before a spare replaces it.
    pub(crate) repair_delay: Millis,
    /// Time allowed for a live primary to activate its epoch.
    pub(crate) activation: Millis,
    pub(crate) slow: Limits,
    /// Whether a segment with one replica left is repaired even if that leaves no room for writes.
    pub(crate) prefers_redundancy: bool,
}

/// The replicated state and server health at one instant.
pub(crate) struct World<'a> {
    pub(crate) state: &'a ClusterState,
    /// Every registered server.
    pub(crate) servers: Statuses,
    /// The links that clients have reported.
    pub(crate) links: &'a Links,
    /// The paths between servers that do not work.
    pub(crate) picture: &'a Picture,
    /// What clients have answered about the ends of those paths.
    pub(crate) sides: &'a Sides,
    /// Segments with blocks that no replica in reach can supply.
    pub(crate) unreadable: &'a BTreeSet<SegmentId>,
    /// Servers eligible for a new replica. May be empty when no segment needs repair.
    pub(crate) spares: &'a [Candidate],
    /// The current time on the failure detector's clock.
    pub(crate) now: Millis,
    pub(crate) timeouts: Timeouts,
    /// The unfinished activations that live primaries report, each with its server.
    pub(crate) activations: &'a [(ServerId, rpc::ActivationProgress)],
    pub(crate) headroom: &'a Headroom,
    pub(crate) readers: &'a Readers,
    pub(crate) sizes: Sizes<'a>,
}

impl World<'_> {
    pub(super) fn liveness(&self, server: ServerId) -> Liveness {
        self.servers[server].liveness
    }

    pub(super) fn is_dead(&self, server: ServerId) -> bool {
        self.liveness(server).is_dead()
    }

    /// Whether `server` is stopping, and the other members of its sets may be about to follow.
    pub(super) fn began_to_stop(&self, server: ServerId) -> bool {
        self.servers[server].presence.began_to_stop(self.now)
    }

    /// Whether the member on `server` stays because its whole set is stopping or starting.
    pub(super) fn keeps(&self, record: &SegmentRecord, server: ServerId) -> bool {
        self.began_to_stop(server) || restarts::keeps(&self.servers, record, server, self.now)
    }

    /// Whether a primary on `server` could work with every live member.
    pub(super) fn may_lead(&self, record: &SegmentRecord, server: ServerId) -> bool {
        let is_paused = record.members.iter().any(|m| m.server == server && self.is_paused(m));
        !is_paused
            && record
                .members
                .iter()
                .all(|m| self.is_down(m) || self.picture.works(server, m.server))
    }

    /// Whether a replica is waiting for its device.
    pub(super) fn is_paused(&self, replica: &Member) -> bool {
        self.servers[replica.server].disks.paused.contains_key(&replica.replica)
    }

    /// Whether a replica does not respond, because it is paused or its server is dead.
    pub(super) fn is_down(&self, replica: &Member) -> bool {
        self.is_dead(replica.server) || self.is_paused(replica)
    }

    /// Whether a replica has been down for so long that a set that it blocks should build a replacement.
    pub(super) fn stays_down(&self, replica: &Member) -> bool {
        let paused_at = self.servers[replica.server].disks.paused.get(&replica.replica);
        self.is_gone(replica.server)
            || paused_at.is_some_and(|at| self.now >= at + BLOCKING_PAUSE_MAX)
    }

    /// Whether a replica's server is marked as slow, but has not been so for long enough to replace the replica.
    pub(super) fn is_briefly_slow(&self, record: &SegmentRecord, replica: &Member) -> bool {
        let mut limit = self.timeouts.repair_delay;
        if record.member(replica.replica).is_some() {
            limit = limit.min(BLOCKING_PAUSE_MAX);
        }
        self.servers[replica.server].speed.slow_for.is_some_and(|time| time < limit)
            && !self.is_down(replica)
            && !self.is_draining(replica.server)
            // Packet loss can get a server marked as slow before probes show the cause. Unlike a pause, it is not worth
            // waiting out.
            && !self.picture.is_cut(record.primary_member().server, replica.server)
    }

    pub(super) fn is_slow(&self, server: ServerId) -> bool {
        self.servers[server].speed.is_slow()
    }

    pub(super) fn is_draining(&self, server: ServerId) -> bool {
        self.state.servers.get(&server).is_some_and(|row| row.draining)
    }

    /// Whether replicas may remain on `server`, which must be neither slow nor draining.
    pub(super) fn may_stay(&self, server: ServerId) -> bool {
        !self.is_slow(server) && !self.is_draining(server)
    }

    pub(super) fn dead_for(&self, server: ServerId) -> Millis {
        match self.liveness(server) {
            Liveness::Dead { since } => self.now.saturating_sub(since),
            Liveness::Alive | Liveness::Suspect | Liveness::Leaving => 0,
        }
    }

    /// How long `server` may be down before its data is rebuilt elsewhere. A maintenance extends the repair delay.
    pub(super) fn rebuild_delay(&self, server: ServerId) -> Millis {
        let extended = self.state.maintenance_ms(server).filter(|_| !self.is_draining(server));
        self.timeouts.repair_delay.max(extended.unwrap_or_default())
    }

    /// Whether `server` has been dead for so long that its sets stop waiting for it.
    pub(super) fn is_gone(&self, server: ServerId) -> bool {
        self.dead_for(server) >= self.timeouts.dead_after * DEAD_MEMBER_TIMEOUTS
    }

    /// Whether a member that is gone or cut off blocks the set, and cannot leave before another has joined.
    pub(super) fn is_blocked_at_floor(&self, record: &SegmentRecord) -> bool {
        let primary = record.primary_member().server;
        let blocks = |m: &Member| self.stays_down(m) || self.picture.is_cut(primary, m.server);
        record.members.len() <= usize::from(record.floor) && record.members.iter().any(blocks)
    }

    pub(super) fn live_members(&self, record: &SegmentRecord) -> usize {
        record.members.iter().filter(|m| !self.is_down(m)).count()
    }
}
