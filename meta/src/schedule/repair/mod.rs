#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! Restores each segment to an active, fully replicated set on healthy servers.
//!
//! | condition | command |
//! | --- | --- |
//! | recovering set whose only member has failed | see [`returning`] |
//! | members that cannot work together, too few live ones, or a primary that clients cannot reach | see [`connectivity`] |
//! | dead or paused primary, and a live member | `Replace`, or `Handover` if the set cannot shrink |
//! | live primary whose activation has stalled | `Handover` |
//! | primary on a slow server | `Replace`, or `Handover` if too few members would remain |
//! | learner on a dead, slow or draining server, unless it is passive or the last resort | `Remove` |
//! | member that is paused or shutting down, or is dead and was not removed by its primary | `Remove` |
//! | member on a slow server, and two other members | `Remove` |
//! | member on a draining server whose replacement has joined | `Remove`, or `Replace` for the primary |
//! | too few members, and a former member is back | `AddLearner`, with backoff if it flaps |
//! | member missing or slow for the repair delay, or on a draining server | `AddLearner` on a spare |
//! | former member on an unstable server, and a stable spare | `AddLearner` on the spare |
//! | former member on a slow server, and no spare is due | `AddLearner` as a passive (`Slow`) learner |
//! | learner low on space for the repair delay, and a spare exists | `Remove` |
//! | write that waits for a full server | see [`eviction`] |
//! | full set with extra former members or learners that hold nothing of use | `Retire` |
//!
//! A set that stops or starts as a whole keeps its members; see [`crate::fleet::restarts`].

mod activation;
pub(super) mod connectivity;
pub(crate) mod eviction;
mod incoming;
pub(super) mod learners;
mod members;
mod returning;
pub(super) mod spares;
pub(crate) mod write_room;

use std::collections::BTreeSet;

use tidewater_proto::{
    ids::{ReplicaId, SegmentId, ServerId},
    record::{Member, SegmentRecord},
};

use self::{
    activation::ActivationTimers,
    connectivity::Connectivity,
    eviction::Evictions,
    incoming::Incoming,
    learners::{LearnerHistory, LearnerPlanner},
    members::MemberPlanner,
    returning::{Arrivals, Returning, Verdict},
    spares::SparePool,
};
use super::{COMMANDS_MAX, World};
use crate::{
    fleet::{Liveness, paths::clients::Link, probation::Probation},
    state::command::Command,
};

/// Maximum segments examined per plan, which holds the state lock. The next plan continues the pass.
pub(super) const SCAN_MAX: usize = 2_048;
/// Members that must remain after removing a slow one, capped by the replication factor.
const WITHOUT_SLOW_MIN: usize = 2;

/// Repair state that persists between plans.
#[derive(Clone, Debug, Default)]
pub(super) struct Repair {
    activation: ActivationTimers,
    arrivals: Arrivals,
    learners: LearnerHistory,
    incoming: Incoming,
    pub(super) evictions: Evictions,
    /// The next segment of an unfinished pass.
    resume_at: Option<SegmentId>,
    /// Segments examined in the current pass.
    examined: Vec<SegmentId>,
    /// What the previous plan needs to know from clients, until the detector has recorded it.
    pub(super) questions: Vec<Link>,
}

impl Repair {
    /// Drops the history of segments that the previous pass did not meet. Returns where a pass starts.
    fn begin_pass(&mut self) -> SegmentId {
        let examined: BTreeSet<_> = self.examined.drain(..).collect();
        self.activation.retain(&examined);
        self.arrivals.retain(&examined);
        self.learners.prune(&examined);
        SegmentId::default()
    }

    /// Appends repairs to `commands`, stopping once it holds at least [`COMMANDS_MAX`].
    pub(super) fn plan(
        &mut self,
        world: &World<'_>,
        probation: &mut Probation,
        commands: &mut Vec<Command>,
    ) {
        let first = self.resume_at.take().unwrap_or_else(|| self.begin_pass());
        let mut members = MemberPlanner::new(world);
        commands.extend(self.evictions.plan(world, &mut members));
        let evictions = &self.evictions;
        let spares = SparePool::new(world, evictions, probation, &mut self.incoming);
        let learners = LearnerPlanner::new(world, spares, &mut self.learners);
        let mut round = Round { world, evictions, members, learners, arrivals: &mut self.arrivals };
        for (scanned, segment) in suspects(world, first).into_iter().enumerate() {
            if commands.len() >= COMMANDS_MAX || scanned == SCAN_MAX {
                self.resume_at = Some(segment);
                break;
            }
            self.examined.push(segment);
            if let Some(record) = world.state.segment(segment) {
                let stuck = self.activation.is_stuck(record, world);
                let planned = round.segment(record, stuck, &mut self.questions);
                round.members.record_successors(record, &planned);
                commands.extend(planned);
            }
        }
    }

    #[cfg(test)]
    pub(super) fn start_activation_timer(&mut self, record: &SegmentRecord, world: &World<'_>) {
        self.examined.push(record.segment);
        self.activation.is_stuck(record, world);
    }
}

/// Segments that may need repair: unsettled ones, those with a replica on a dead, slow or draining server or at the end
/// of a broken path, and those of a volume whose client cannot reach a server. Returns them in order from `first`, up to one more than [`SCAN_MAX`].
pub(super) fn suspects(world: &World<'_>, first: SegmentId) -> Vec<SegmentId> {
    let index = &world.state.index;
    let limit = SCAN_MAX + 1;
    let troubled = world.servers.iter().filter(|&(id, status)| {
        // Skip dead servers with only retired replicas, which stay listed if the server never returns.
        status.liveness.is_dead() && index.load(id).copies > 0
            || !world.may_stay(id)
            || !status.disks.paused.is_empty()
    });
    let mut segments: Vec<_> = index.unsettled.range(first..).take(limit).copied().collect();
    for server in troubled.map(|(id, _)| id).chain(world.picture.affected()) {
        segments.extend(index.on_server_from(server, first).take(limit));
    }
    let cut_off =
        world.links.broken.range((first.volume, ServerId(0))..).map(|&(volume, _)| volume);
    let records = cut_off.collect::<BTreeSet<_>>().into_iter().flat_map(|volume| {
        world.state.segments_of(volume, if volume == first.volume { first.index } else { 0 })
    });
    segments.extend(records.map(|record| record.segment).take(limit));
    segments.sort();
    segments.dedup();
    segments.truncate(limit);
    segments
}

/// One plan's share of the segments that may need repair.
struct Round<'a> {
    world: &'a World<'a>,
    evictions: &'a Evictions,
    members: MemberPlanner<'a>,
    learners: LearnerPlanner<'a>,
    arrivals: &'a mut Arrivals,
}

impl Round<'_> {
    /// Plans the most urgent repair for a segment. A set change is returned alone, because raising the epoch
    /// would make other commands stale.
    fn segment(
        &mut self,
        record: &SegmentRecord,
        stuck: bool,
        questions: &mut Vec<Link>,
    ) -> Vec<Command> {
        let primary = record.primary_member().server;
        if self.world.began_to_stop(primary) {
            return Vec::new();
        }
        let spares = self.learners.spares();
        let returning = Returning { world: self.world, members: &self.members, spares, record };
        match returning.plan(self.arrivals, stuck, questions) {
            Verdict::Continue => {}
            Verdict::Wait => return Vec::new(),
            Verdict::Return(change) => return vec![*change],
        }
        let connectivity = Connectivity {
            world: self.world,
            members: &self.members,
            spares,
            record,
            is_stuck: stuck,
        };
        if let Some(change) = connectivity.plan(questions) {
            return vec![change];
        }
        let is_down = self.world.is_down(&record.primary_member());
        if is_down || stuck {
            let reason = match self.world.liveness(primary) {
                Liveness::Leaving => "primary's server is shutting down",
                Liveness::Dead { .. } => "primary is dead",
                Liveness::Alive | Liveness::Suspect if is_down => "primary's device is paused",
                Liveness::Alive | Liveness::Suspect => "primary did not activate in time",
            };
            let change = self.members.replace_primary(record, reason);
            // A serving primary that only awaits a token acknowledgement can still take learners.
            if change.is_some() || !record.is_served() || is_down {
                return change.into_iter().collect();
            }
        }
        if let Some(change) = self
            .members
            .remove_dead(record)
            .or_else(|| self.members.evict_slow(record, self.learners.spares()))
        {
            return vec![change];
        }
        // Learners can only catch up from a serving primary.
        if !record.is_served() || self.evictions.is_leaving(record.segment) {
            return Vec::new();
        }
        // A migration owns the extra replicas of its segments. Repair only restores lost redundancy.
        let is_migrating = self.world.state.migrations.intent(record.segment).is_some();
        if is_migrating && record.members.len() >= usize::from(record.replicas) {
            return Vec::new();
        }
        if let Some(change) = self.members.remove_extra(record) {
            return vec![change];
        }
        let staying = record.members.iter().filter(|m| self.world.may_stay(m.server)).count();
        if staying < usize::from(record.replicas) {
            let change = self.learners.abandon_low_space(record);
            return change
                .map_or_else(|| self.learners.add_learners(record), |change| vec![change]);
        }
        surplus(self.world, record)
    }
}

/// Whether the set may drop `leaving`. A serving set may drop any secondary, because it can add learners.
/// Otherwise at least `floor` live members must remain: activation needs every member, so dead ones are kept
/// until it is known which returns first.
pub(crate) fn may_shrink(
    record: &SegmentRecord,
    leaving: ReplicaId,
    is_alive: impl Fn(ServerId) -> bool,
) -> bool {
    let stay = record.members.iter().filter(|m| m.replica != leaving && is_alive(m.server));
    record.is_served() && leaving != record.primary || stay.count() >= usize::from(record.floor)
}

/// Minimum number of members to keep when removing the slow one on `server`. A sick disk may block every commit, so
/// its member leaves as a dead one would.
fn kept(world: &World<'_>, record: &SegmentRecord, server: ServerId) -> usize {
    if world.servers[server].disks.is_sick {
        return record.floor.into();
    }
    WITHOUT_SLOW_MIN.min(record.replicas.into()).max(record.floor.into())
}

/// Retires the former members and learners of a fully replicated segment.
fn surplus(world: &World<'_>, record: &SegmentRecord) -> Vec<Command> {
    // A former member may have entries or intact blocks that the members lack.
    let is_of_use = |former: &Member| {
        let may_supply =
            world.unreadable.contains(&record.segment) && !world.is_dead(former.server);
        (record.recovery.absent(former.replica).is_some() || may_supply)
            && !world.is_draining(former.server)
    };
    let retire = |copy: &Member| Command::Retire {
        segment: record.segment,
        replica: copy.replica,
        expected_epoch: record.epoch,
        reason: "set is full".to_owned(),
    };
    // Wait for activation, because until then the extra replicas may still be needed.
    if record.is_active() {
        let useless = record.former.iter().filter(|former| !is_of_use(former));
        useless.chain(&record.learners).map(retire).collect()
    } else {
        Vec::new()
    }
}
