#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! Returns a recovering set to its former members when its survivor cannot finish the recovery
//! (docs/internals/protocol.md, rule 11). This module decides only when a return is useful: `apply` decides whether it
//! is safe.

use std::collections::{BTreeMap, BTreeSet};

use tidewater_proto::{
    ids::{ReplicaId, SegmentId},
    record::{Member, SegmentRecord, SetChange},
};

use super::{members::MemberPlanner, spares::SparePool};
use crate::{
    fleet::{
        Millis,
        paths::{clients::Link, sides::Reach},
    },
    schedule::{World, change_set},
    state::command::Command,
};

/// How long a return waits after a former member has come back. In that time its server reports any damage, and a
/// second member may come back, which saves a catch-up.
const GATHER: Millis = 1_000;

/// The returnable replicas that could serve now.
fn available<'a>(
    record: &'a SegmentRecord,
    world: &'a World<'_>,
) -> impl Iterator<Item = &'a Member> {
    record.former.iter().filter(move |former| {
        let status = &world.servers[former.server];
        record.recovery.returnable.contains(&former.replica)
            && status.is_up()
            && !status.reach.is_unprobed
            && !status.disks.is_sick
            && !world.is_paused(former)
    })
}

fn is_compared(record: &SegmentRecord, former: &Member) -> bool {
    record.recovery.absent(former.replica).is_none()
}

#[derive(Clone, Debug)]
struct Arrival {
    /// The available replicas, and whether each has been compared with the survivor.
    replicas: Vec<(ReplicaId, bool)>,
    since: Millis,
}

/// Tracks when the available replicas of each provisional set last changed.
#[derive(Clone, Debug, Default)]
pub(super) struct Arrivals(BTreeMap<SegmentId, Arrival>);

impl Arrivals {
    /// Drops the entries of segments that no longer need repair.
    pub(super) fn retain(&mut self, segments: &BTreeSet<SegmentId>) {
        self.0.retain(|segment, _| segments.contains(segment));
    }

    /// Returns the time of the last change, or `None` if the set cannot return.
    fn observe(&mut self, record: &SegmentRecord, world: &World<'_>) -> Option<Millis> {
        let known = self.0.remove(&record.segment);
        if !record.is_provisional() {
            return None;
        }
        let replicas: Vec<_> =
            available(record, world).map(|m| (m.replica, is_compared(record, m))).collect();
        let since = known.filter(|known| known.replicas == replicas).map_or(world.now, |k| k.since);
        self.0.insert(record.segment, Arrival { replicas, since });
        Some(since)
    }
}

/// What repair does about a possible return.
pub(super) enum Verdict {
    /// The other rules of repair apply.
    Continue,
    /// The set must not change yet.
    Wait,
    Return(Box<Command>),
}

/// The decision for one segment.
pub(super) struct Returning<'a> {
    pub(super) world: &'a World<'a>,
    pub(super) members: &'a MemberPlanner<'a>,
    pub(super) spares: &'a SparePool<'a>,
    pub(super) record: &'a SegmentRecord,
}

impl Returning<'_> {
    /// `is_stuck` means that the survivor's activation has stalled. Adds to `questions` what the volume's clients must
    /// answer first.
    pub(super) fn plan(
        &self,
        arrivals: &mut Arrivals,
        is_stuck: bool,
        questions: &mut Vec<Link>,
    ) -> Verdict {
        let Self { world, record, .. } = *self;
        let Some(since) = arrivals.observe(record, world) else { return Verdict::Continue };
        if let Some(reason) = self.survivor_failure(is_stuck)
            && let Some(change) = self.choose(questions)
            && world.now >= since + GATHER
        {
            return Verdict::Return(Box::new(change_set(record, change, reason)));
        }
        // A learner is no longer returnable. A survivor that has just died still counts as alive, so it must first send
        // another heartbeat.
        let survivor = record.primary_member().server;
        let may_learn =
            |m: &Member| is_compared(record, m) && world.picture.works(survivor, m.server);
        let is_confirmed = world.servers[survivor].presence.has_reported_after(since);
        if !is_confirmed && available(record, world).any(may_learn) {
            return Verdict::Wait;
        }
        Verdict::Continue
    }

    /// Why the survivor cannot finish the recovery, if that is so.
    fn survivor_failure(&self, is_stuck: bool) -> Option<&'static str> {
        let Self { world, record, .. } = *self;
        let survivor = record.primary_member();
        if world.stays_down(&survivor) {
            Some("the last member is down")
        } else if is_stuck && !record.is_served() && !world.is_down(&survivor) {
            Some("the last member did not activate in time")
        } else if world.servers[survivor.server].reach.is_isolated {
            Some("the last member cannot reach the other servers")
        } else {
            None
        }
    }

    /// Chooses two replicas that work together, or else one that can fill another.
    fn choose(&self, questions: &mut Vec<Link>) -> Option<SetChange> {
        let Self { world, record, .. } = *self;
        let link = |member: &Member| (record.segment.volume, member.server);
        // The survivor may be the only replica on the clients' side of a partition, and a return would discard it.
        let reach = |member: &Member| {
            if world.picture.is_clear() {
                return Some(Reach::Unknown);
            }
            world.sides.reach(world.state, link(member))
        };
        let unanswered: Vec<_> =
            available(record, world).filter(|m| reach(m).is_none()).map(link).collect();
        if !unanswered.is_empty() {
            questions.extend(unanswered);
            return None;
        }
        let partner = |to: &Member| {
            available(record, world).find(|m| *m != to && world.picture.works(to.server, m.server))
        };
        let to = available(record, world)
            .filter(|to| reach(to) != Some(Reach::Unreached))
            .filter(|to| partner(to).is_some() || self.can_fill(to))
            .min_by_key(|to| (partner(to).is_none(), self.members.rank(record, to.server)))?;
        Some(SetChange::Return { to: to.replica, with: partner(to).map(|m| m.replica) })
    }

    /// Whether `to` alone could restore the floor. The discarded replicas occupy their servers until then, so the set
    /// would otherwise stay blocked even after the survivor's restart.
    fn can_fill(&self, to: &Member) -> bool {
        let Self { world, record, .. } = *self;
        let may_rejoin = |former: &&Member| {
            let absent = record.recovery.absent(former.replica);
            *former != to
                && !record.recovery.followers.contains(&former.replica)
                && absent.is_none_or(|absent| !absent.discarded && !absent.diverged)
        };
        // A return retires a fresh learner at once, and its server then is a spare.
        let vacated = record.learners.iter().filter(|learner| learner.fresh);
        let works = |m: &Member| {
            !world.is_down(m)
                && world.may_stay(m.server)
                && world.picture.works(to.server, m.server)
        };
        record.former.iter().filter(may_rejoin).chain(vacated).any(works)
            || self.spares.has_spare_for(record, to.server)
    }
}
