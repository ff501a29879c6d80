#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! Chooses the members with which a replica set continues when they cannot all work together, or its clients cannot reach
//! its primary (docs/internals/reachability.md).
//!
//! Only the links between the primary and each other member carry traffic. The choice is therefore one of a primary: the
//! set continues with the best member and the members that work with it. The ranking does not depend on the segment's
//! present primary until all else is equal, so the segments of a volume end on the same side, and stay there.

use std::cmp::Reverse;

use tidewater_proto::{
    ids::ServerId,
    record::{Member, SegmentRecord, SetChange},
};

use super::{members::MemberPlanner, spares::SparePool};
use crate::{
    fleet::{
        Liveness, Millis,
        paths::{clients::Link, sides::Reach},
    },
    schedule::{World, change_set},
    state::{command::Command, domains::zone, rows::Topology},
};

/// How long a client's link to a server must have worked again before that server may become the primary. This prevents flapping.
pub(in crate::schedule) const RECOVERED_AFTER: Millis = 10_000;
/// How long a primary must have waited for a live member before the set recovers without that member. A recovery holds
/// requests for a whole transfer, so it is worse than a link that still delivers something.
const BLOCKED_AFTER: Millis = 2_000;

/// How soon a set can serve under a given primary.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Prospect {
    /// Enough members can work with this primary.
    Serves,
    /// This primary is already serving, and must promote a learner before the blocking member can leave.
    Refills,
    /// This primary must activate alone, and then promote a learner.
    Recovers,
    Blocked,
}

/// Preference order for the primary, best first. Fields compare top to bottom.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[expect(clippy::struct_excessive_bools, reason = "independent criteria")]
struct Rank {
    is_blocked: bool,
    is_cut_from_clients: bool,
    /// Decides between sides that each have clients.
    clients_cut_off: usize,
    prospect: Prospect,
    is_isolated: bool,
    /// Chooses a side of the partition while the clients have not reported which side they reach, or reach both.
    is_cut_from_anchor: bool,
    working_members: Reverse<usize>,
    is_secondary: bool,
    is_unfit: bool,
    /// When a client last failed to reach the server.
    avoided_at: Option<Millis>,
    load: (u32, u32),
    server: ServerId,
}

/// The decision for one segment.
pub(super) struct Connectivity<'a> {
    pub(super) world: &'a World<'a>,
    pub(super) members: &'a MemberPlanner<'a>,
    pub(super) spares: &'a SparePool<'a>,
    pub(super) record: &'a SegmentRecord,
    /// Whether the primary's activation has stalled.
    pub(super) is_stuck: bool,
}

impl Connectivity<'_> {
    /// Returns the next change, if any. Adds to `questions` what the volume's clients must answer first.
    pub(super) fn plan(&self, questions: &mut Vec<Link>) -> Option<Command> {
        let Self { world, record, .. } = *self;
        let primary = record.primary_member();
        let is_split = self.live().any(|m| world.picture.is_cut(primary.server, m.server));
        let is_stranded = self.live().count() < self.quorum();
        if !is_split && !is_stranded {
            // A set that can serve from one member needs its clients' answers whichever server is at fault, so ask them early.
            if self.quorum() == 1 {
                questions.extend(self.unanswered());
            }
            return self.reroute();
        }
        // The clients answer first, because the set must continue on the side that its writer reaches.
        let unanswered = self.unanswered();
        if !unanswered.is_empty() {
            questions.extend(unanswered);
            return None;
        }
        // All segments of a volume rank their members by one anchor, so that they choose the same side.
        let anchor = self.anchor();
        let best = self.live().min_by_key(|member| self.rank(member, anchor))?;
        let left_out: Vec<_> =
            record.members.iter().filter(|m| !self.works(best.server, m)).collect();
        // A set whose servers are restarting together is not partitioned.
        if left_out.iter().any(|member| world.keeps(record, member.server)) {
            return None;
        }
        // Choosing a side of a split makes the volume unusable on the other side. If no client is waiting, the next
        // attach decides.
        let is_unused = world.sides.deciders(world.state, record.segment.volume).next().is_none();
        if is_unused && left_out.iter().any(|member| self.is_across_a_split(best.server, member)) {
            return None;
        }
        // One change is proposed per plan. At the floor no member may leave, so only the primary can move.
        let is_above_floor = record.members.len() > usize::from(record.floor);
        let (change, reason) = match self.prospect(best) {
            Prospect::Blocked => return None,
            Prospect::Recovers if !self.is_recovery_due(best, &left_out) => return None,
            Prospect::Recovers => {
                (SetChange::Recover { keep: best.replica }, "too few members can work together")
            }
            _ if best.replica == primary.replica => {
                let cut = left_out.iter().find(|m| world.picture.is_cut(best.server, m.server))?;
                let change = SetChange::Remove { replica: cut.replica };
                is_above_floor.then_some((change, "the primary cannot reach the member"))?
            }
            _ if is_above_floor && left_out.contains(&&primary) => {
                (SetChange::Replace { to: best.replica }, "members cannot reach the primary")
            }
            Prospect::Serves | Prospect::Refills => {
                (SetChange::Handover { to: best.replica }, "a member cannot reach the primary")
            }
        };
        Some(change_set(record, change, reason))
    }

    /// Moves a primary that the other members reach but a client does not. Chooses a member that no other job would
    /// replace as primary.
    fn reroute(&self) -> Option<Command> {
        let Self { world, record, .. } = *self;
        let link = (record.segment.volume, record.primary_member().server);
        if !world.links.broken.contains(&link) || !record.is_served() {
            return None;
        }
        let candidates = self.live().filter(|member| {
            !self.is_cut_from_clients(member)
                && world.liveness(member.server) == Liveness::Alive
                && !world.is_slow(member.server)
                && self.is_trusted(member)
                && self.prospect(member) == Prospect::Serves
        });
        let to = candidates.min_by_key(|member| self.rank(member, None))?.replica;
        Some(change_set(record, SetChange::Handover { to }, "a client cannot reach the primary"))
    }

    fn live(&self) -> impl Iterator<Item = &Member> {
        self.record.members.iter().filter(|member| self.takes_part(member))
    }

    fn takes_part(&self, member: &Member) -> bool {
        !self.world.is_down(member) && !self.blocks_activation(member)
    }

    /// An activation needs every member's disk, and a set that does not serve cannot fill a learner to replace a sick one.
    fn blocks_activation(&self, member: &Member) -> bool {
        self.is_stuck && !self.record.is_served() && self.world.servers[member.server].disks.is_sick
    }

    /// The members that the set needs to serve. It may be below its floor, because a lost member leaves regardless.
    fn quorum(&self) -> usize {
        self.record.members.len().min(self.record.floor.into())
    }

    fn works(&self, primary: ServerId, other: &Member) -> bool {
        self.takes_part(other) && self.world.picture.works(primary, other.server)
    }

    /// Whether `other` is sound, but in a part of the cluster that has no connection with that of `server`.
    fn is_across_a_split(&self, server: ServerId, other: &Member) -> bool {
        let picture = self.world.picture;
        let bridges = |third| picture.works(third, server) && picture.works(third, other.server);
        !self.world.is_down(other)
            && !picture.is_isolated(other.server)
            && !self.world.servers.live().any(bridges)
    }

    /// The members that would remain under `primary`, including itself.
    fn working_members(&self, primary: &Member) -> usize {
        self.record.members.iter().filter(|m| self.works(primary.server, m)).count()
    }

    /// Whether the member is not a migration's destination that awaits verification.
    fn is_trusted(&self, member: &Member) -> bool {
        let intent = self.world.state.migrations.intent(self.record.segment);
        intent.is_none_or(|intent| intent.trusts(member))
    }

    fn prospect(&self, member: &Member) -> Prospect {
        let Self { world, record, .. } = *self;
        if self.working_members(member) >= self.quorum() {
            return Prospect::Serves;
        }
        let may_join = |other: &Member| {
            self.works(member.server, other)
                && world.may_stay(other.server)
                && record.recovery.absent(other.replica).is_none()
        };
        let can_fill = record.former.iter().chain(&record.learners).any(may_join)
            || self.spares.has_spare_for(record, member.server);
        let may_recover = record.is_current(member.replica)
            && self.is_trusted(member)
            && !world.servers[member.server].disks.is_sick;
        if !can_fill {
            Prospect::Blocked
        } else if member.replica == record.primary && record.is_served() {
            Prospect::Refills
        } else if may_recover {
            Prospect::Recovers
        } else {
            Prospect::Blocked
        }
    }

    /// Whether the set has been blocked for so long that its other members are unlikely to return in a moment.
    fn is_recovery_due(&self, survivor: &Member, left_out: &[&Member]) -> bool {
        let World { picture, now, .. } = *self.world;
        let primary = self.record.primary_member().server;
        let (dead, live): (Vec<&Member>, Vec<&Member>) =
            left_out.iter().copied().partition(|member| self.world.is_down(member));
        let blocks = |m: &Member| {
            let since = picture.waiting_since(primary, m.server);
            since.is_some_and(|since| now >= since + BLOCKED_AFTER)
        };
        // A quiescent primary waits for no member, because the requests that would wake it do not arrive.
        let blocks_clients =
            self.world.links.broken.contains(&(self.record.segment.volume, primary))
                && !self.is_cut_from_clients(survivor);
        self.world.liveness(survivor.server) == Liveness::Alive
            && dead.iter().all(|member| self.world.stays_down(member))
            && (live.iter().all(|member| self.blocks_activation(member))
                || blocks_clients
                || self.live().any(blocks))
    }

    fn reach(&self, server: ServerId) -> Option<Reach> {
        self.world.sides.reach(self.world.state, (self.record.segment.volume, server))
    }

    /// The links from clients to servers that must be checked before a primary is chosen. An isolated server is
    /// skipped, unless the set can serve from one member.
    fn unanswered(&self) -> Vec<Link> {
        let picture = self.world.picture;
        let is_eligible = |m: &&Member| self.quorum() == 1 || !picture.is_isolated(m.server);
        let eligible = || self.live().filter(is_eligible).map(|member| member.server);
        if eligible().all(|a| eligible().all(|b| picture.works(a, b))) {
            return Vec::new();
        }
        let open = eligible().filter(|&server| self.reach(server).is_none());
        open.map(|server| (self.record.segment.volume, server)).collect()
    }

    fn is_cut_from_clients(&self, member: &Member) -> bool {
        let World { links, now, .. } = *self.world;
        let link = (self.record.segment.volume, member.server);
        // Replacing the current primary needs stronger evidence than ruling out another member as the next primary.
        let is_reported = if member.replica == self.record.primary {
            links.broken.contains(&link)
        } else {
            links.reported.contains(&link)
                || links.avoided.get(&link).is_some_and(|at| now < at + RECOVERED_AFTER)
        };
        is_reported || self.reach(member.server) == Some(Reach::Unreached)
    }

    /// A reference server by which all segments of the volume choose the same side of a partition: the server nearest
    /// to most holders, or else the first. Once a client has reached a member, only a set that can serve from one
    /// member needs an anchor.
    fn anchor(&self) -> Option<ServerId> {
        let World { state, picture, sides, .. } = *self.world;
        let is_answered = self.live().any(|m| self.reach(m.server) == Some(Reach::Reached));
        if is_answered && self.quorum() > 1 {
            return None;
        }
        let holders = || sides.deciders(state, self.record.segment.volume).map(|row| &row.holder);
        let holders_near = |at: &Topology| {
            let on_host = holders().filter(|holder| {
                !at.host.is_empty() && (holder.host == at.host || holder.topology.host == at.host)
            });
            let in_zone = holders().filter(|holder| zone(&holder.topology) == zone(at));
            (on_host.count(), in_zone.count())
        };
        let usable = state.servers.iter().map(|(_, row)| row);
        let usable =
            usable.filter(|row| !self.world.is_dead(row.id) && !picture.is_isolated(row.id));
        usable.min_by_key(|row| Reverse(holders_near(&row.topology))).map(|row| row.id)
    }

    fn rank(&self, member: &Member, anchor: Option<ServerId>) -> Rank {
        let Self { world, record, .. } = *self;
        let server = member.server;
        let prospect = self.prospect(member);
        Rank {
            is_blocked: prospect == Prospect::Blocked,
            is_cut_from_clients: self.is_cut_from_clients(member),
            clients_cut_off: world.sides.misses((record.segment.volume, server)),
            prospect,
            is_isolated: world.picture.is_isolated(server),
            is_cut_from_anchor: anchor.is_some_and(|anchor| !world.picture.works(anchor, server)),
            working_members: Reverse(self.working_members(member)),
            is_secondary: member.replica != record.primary,
            is_unfit: !world.may_stay(server) || !self.is_trusted(member),
            avoided_at: world.links.avoided.get(&(record.segment.volume, server)).copied(),
            load: self.members.rank(record, server),
            server,
        }
    }
}
