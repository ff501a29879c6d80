#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! Chooses the next step for one migrating segment, forward or backward.

use std::collections::BTreeMap;

use tidewater_proto::{
    ids::{Epoch, SegmentId, ServerId},
    record::{Member, SegmentRecord, SetChange},
    units::counted,
};

use super::{DESTINATION_GRACE, STALL_LIMIT, World};
use crate::{
    schedule::add_learner,
    state::{
        apply::migration::ACTOR,
        command::{ChangeSet, Command, LearnerSource},
        migration::{Intent, MigrationRow, Op, Phase, Release, is_kept, member_on},
    },
};

/// Learners that migrations fill on one server at a time. Far below repair's limit, so repair never waits.
const LEARNERS_PER_SERVER_MAX: u32 = 8;
/// Copies and handovers allowed beyond those of an undisturbed move. Each failed one stalls clients briefly.
const RETRIES_MAX: usize = 8;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Direction {
    Forward,
    Backward,
}

/// The number of copies and handovers proposed for a segment, and the epoch of the last one.
pub(super) type Attempts = BTreeMap<(SegmentId, Direction), (usize, Epoch)>;

/// Plans one round of one migration.
pub(super) struct Mover<'a> {
    pub(super) world: &'a World<'a>,
    pub(super) row: &'a MigrationRow,
    /// The current phase has missed its deadline.
    pub(super) overdue: bool,
    pub(super) attempts: &'a mut Attempts,
    /// Learners added in this round, by server.
    pub(super) learners: &'a mut BTreeMap<ServerId, u32>,
}

impl Mover<'_> {
    /// Why the segment cannot reach its target, if it cannot.
    pub(super) fn failure(&self, record: &SegmentRecord, intent: &Intent) -> Option<String> {
        for &server in &intent.target {
            let is_full = intent.is_incoming(server) && self.world.servers[server].disks.is_low;
            // A rollback needs a kept replica too, so the migration waits for it as long as repair would.
            let (role, grace) = if is_kept(&intent.source, &intent.target, server) {
                ("kept server", self.world.timeouts.repair_delay.max(DESTINATION_GRACE))
            } else {
                ("destination", DESTINATION_GRACE)
            };
            let primary = record.primary_member().server;
            let broken_since = self.world.picture.broken_since(primary, server);
            if broken_since.is_some_and(|since| self.world.now >= since + grace) {
                return Some(format!("{role} {server} cannot work with primary {primary}"));
            }
            let fault = self.world.fault(server, grace);
            if let Some(fault) = fault.or(is_full.then_some("is out of space")) {
                return Some(format!("{role} {server} {fault}"));
            }
        }
        let segment = || self.world.state.segment_label(record.segment);
        if !intent.mismatched.is_empty() {
            Some(format!("verification of segment {} failed", segment()))
        } else if !record.members.iter().any(|member| intent.trusts(member)) {
            Some(format!("segment {} has no source replica left to verify against", segment()))
        } else if self.is_cut_off(record, intent.target[0]) {
            Some(format!("a client cannot reach destination {}", intent.target[0]))
        } else if record
            .members
            .iter()
            .any(|m| self.world.picture.is_cut(intent.target[0], m.server))
        {
            Some(format!("destination {} cannot reach every member", intent.target[0]))
        } else if self.is_exhausted(record, Direction::Forward) {
            Some(format!(
                "destination replicas of segment {} keep leaving the replica set",
                segment()
            ))
        } else {
            let phase = self.row.phase.name();
            let minutes = STALL_LIMIT / 60_000;
            self.overdue
                .then(|| format!("no progress for {} in state {phase}", counted(minutes, "minute")))
        }
    }

    pub(super) fn step(&mut self, record: &SegmentRecord, intent: &Intent) -> Option<Command> {
        // Only a serving primary can fill a learner or hand over.
        if !record.is_served() {
            return None;
        }
        // Retiring cannot roll back as a whole, but a segment whose destination fails stays on its source.
        let retreats = self.row.phase == Phase::RollingBack
            || self.row.phase == Phase::Retiring && self.failure(record, intent).is_some();
        let (direction, command) = if retreats {
            (Direction::Backward, self.backward(record, intent)?)
        } else {
            (Direction::Forward, self.forward(record, intent)?)
        };
        let (count, epoch) = self.attempts.entry((record.segment, direction)).or_default();
        *count += usize::from(*epoch != record.epoch);
        *epoch = record.epoch;
        Some(command)
    }

    fn is_cut_off(&self, record: &SegmentRecord, server: ServerId) -> bool {
        self.world.links.broken.contains(&(record.segment.volume, server))
    }

    fn is_exhausted(&self, record: &SegmentRecord, direction: Direction) -> bool {
        let limit = usize::from(record.replicas) + 2 + RETRIES_MAX;
        self.attempts.get(&(record.segment, direction)).is_some_and(|&(count, _)| count > limit)
    }

    /// Later phases repeat earlier steps for a destination replica that dropped out of the set.
    fn forward(&mut self, record: &SegmentRecord, intent: &Intent) -> Option<Command> {
        if !intent.is_copied(record) {
            let mut missing = intent.target.iter().filter(|&&s| member_on(record, s).is_none());
            return missing.find_map(|&server| self.add_learner(record, server));
        }
        if !intent.trusts(&record.primary_member()) {
            // A failover chose an unverified replica, and the primary is the reference for verification.
            let mut trusted = record.members.iter().filter(|member| intent.trusts(member));
            return trusted.find_map(|member| self.hand_over(record, member));
        }
        if self.row.phase < Phase::Switching || !intent.is_verified(record) {
            return None;
        }
        if !intent.is_switched(record) {
            return self.hand_over(record, member_on(record, intent.target[0])?);
        }
        let all_alive = intent.target.iter().all(|&server| self.world.is_alive(server));
        let replicas = record.members.iter().chain(&record.learners);
        let outgoing = replicas.filter(|replica| !intent.target.contains(&replica.server));
        (self.row.phase == Phase::Retiring && all_alive).then(|| release(record, outgoing, true))
    }

    fn backward(&mut self, record: &SegmentRecord, intent: &Intent) -> Option<Command> {
        let world = self.world;
        let keeps_trying = !self.overdue && !self.is_exhausted(record, Direction::Backward);
        let replicas = usize::from(record.replicas);
        let is_incoming = |replica: &&Member| intent.is_incoming(replica.server);
        let is_usable = |replica: &&Member| {
            world.is_alive(replica.server) && world.fault(replica.server, 0).is_none()
        };

        // Restore the original primary, or else any source.
        let sources = record.members.iter().filter(|m| !is_incoming(m)).filter(is_usable);
        let sources = sources.filter(|m| world.may_lead(record, m.server));
        let primary = sources.min_by_key(|m| {
            (
                self.is_cut_off(record, m.server),
                m.server != intent.source[0],
                m.replica != record.primary,
            )
        });
        if let Some(primary) = primary.filter(|m| keeps_trying && m.replica != record.primary) {
            return self.hand_over(record, primary);
        }

        // Remove as many new replicas as redundancy allows, the least useful first.
        let mut surplus: Vec<_> = record.members.iter().filter(is_incoming).collect();
        surplus.retain(|member| member.replica != record.primary);
        surplus.sort_by_key(|m| {
            let is_sound = !intent.mismatched.contains(&m.replica);
            (is_usable(m), is_sound, !world.servers[m.server].disks.is_low, intent.trusts(m))
        });
        let is_silent = |m: &&Member| !is_incoming(m) && !world.is_alive(m.server);
        let silent_sources = record.members.iter().filter(is_silent).count();
        surplus.truncate(record.members.len().saturating_sub(replicas + silent_sources));
        let remaining = record.members.len() - surplus.len();
        // Repair may refill a short set with a new replica, so the rollback must outlast that too.
        let needs_destination = remaining < replicas
            || record.members.iter().filter(is_incoming).count() > surplus.len();
        if remaining >= replicas {
            surplus.extend(record.learners.iter().filter(is_incoming));
        }

        // A source that left the set catches up and displaces another new replica, unless it is gone for good.
        let absent = record.former.iter().chain(&record.learners).filter(|m| !is_incoming(m));
        let awaited: Vec<_> = absent
            .filter(|m| world.fault(m.server, world.timeouts.repair_delay).is_none())
            .collect();
        let waits =
            needs_destination && keeps_trying && (silent_sources > 0 || !awaited.is_empty());
        if !waits || !surplus.is_empty() {
            return Some(release(record, surplus.into_iter(), !waits));
        }
        awaited.iter().find_map(|source| self.add_learner(record, source.server))
    }

    /// Adds one learner at a time, because each promotion raises the epoch and restarts any other running copy.
    fn add_learner(&mut self, record: &SegmentRecord, server: ServerId) -> Option<Command> {
        let added = self.learners.entry(server).or_default();
        let learners = self.world.state.index.load(server).learners + *added;
        let is_deleting = record.retired.iter().any(|replica| replica.server == server);
        let is_busy = record.joining().next().is_some() || learners >= LEARNERS_PER_SERVER_MAX;
        let is_reachable = self.world.picture.works(record.primary_member().server, server);
        if is_busy || is_deleting || !self.world.is_alive(server) || !is_reachable {
            return None;
        }
        *added += 1;
        let former = record.copy_on(server).map(|former| LearnerSource::Former(former.replica));
        Some(add_learner(record, former.unwrap_or(LearnerSource::Spare(server)), &self.reason()))
    }

    fn reason(&self) -> String {
        format!("migration {}", self.row.id)
    }

    fn hand_over(&self, record: &SegmentRecord, to: &Member) -> Option<Command> {
        let may_lead = self.world.is_alive(to.server) && self.world.may_lead(record, to.server);
        may_lead.then(|| {
            let change = SetChange::Handover { to: to.replica };
            let reason = self.reason();
            Command::ChangeSet(ChangeSet::of(record, change, ACTOR, &reason))
        })
    }
}

fn release<'a>(
    record: &SegmentRecord,
    remove: impl Iterator<Item = &'a Member>,
    last: bool,
) -> Command {
    Command::Migration(Op::Release(Release {
        segment: record.segment,
        expected_epoch: record.epoch,
        remove: remove.map(|replica| replica.replica).collect(),
        last,
    }))
}
