#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! Adds learners to under-replicated segments and abandons those that run out of space.

use std::collections::{BTreeMap, BTreeSet};

use tidewater_proto::{
    ids::{ReplicaId, SegmentId, ServerId},
    record::{Member, SegmentRecord, SetChange},
};

use super::spares::SparePool;
use crate::{
    fleet::Millis,
    schedule::{World, add_learner, change_set},
    state::{
        apply::{segments::LEARNERS_MAX, servers::run_of},
        command::{Command, LearnerSource},
    },
};

/// Number of repair delays for which a learner on a full server may hold a slot that other learners need.
pub(crate) const LOW_SPACE_DELAYS: Millis = 60;

/// The time at which each learner's server was first seen to be low on space.
type LowSpaceSince = BTreeMap<ReplicaId, Millis>;

/// Former members that were dead while a spare was being built to replace them.
type Replaced = BTreeMap<(SegmentId, ReplicaId), Away>;

/// The state of a former member that a spare is replacing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Away {
    /// Its server was seen dead, and it has not rejoined since.
    Dead,
    /// It has rejoined once. If it drops out again, the spare is left to finish.
    Back,
}

/// Observations of learners and former members that persist between repair rounds.
#[derive(Clone, Debug, Default)]
pub(super) struct LearnerHistory {
    low_space: LowSpaceSince,
    /// The previous pass's timers. Only those of learners still low on space are carried over.
    low_space_before: LowSpaceSince,
    replaced: Replaced,
}

impl LearnerHistory {
    /// Drops the history of segments that no longer need repair. Call once per pass.
    pub(super) fn prune(&mut self, segments: &BTreeSet<SegmentId>) {
        self.replaced.retain(|(segment, _), _| segments.contains(segment));
        self.low_space_before = std::mem::take(&mut self.low_space);
    }
}

/// Plans the learner changes of one repair round.
pub(super) struct LearnerPlanner<'a> {
    world: &'a World<'a>,
    spares: SparePool<'a>,
    history: &'a mut LearnerHistory,
    /// Servers on which this round has abandoned a learner.
    vacated: BTreeSet<ServerId>,
}

impl<'a> LearnerPlanner<'a> {
    pub(super) fn new(
        world: &'a World<'a>,
        spares: SparePool<'a>,
        history: &'a mut LearnerHistory,
    ) -> Self {
        Self { world, spares, history, vacated: BTreeSet::new() }
    }

    pub(super) fn spares(&self) -> &SparePool<'a> {
        &self.spares
    }

    /// Adds learners for the missing members. Prefers healthy former members, then spares, then former members
    /// that are flapping, slow or draining. One that is [held out](SparePool::holds_out) is not even awaited.
    pub(super) fn add_learners(&mut self, record: &SegmentRecord) -> Vec<Command> {
        let copies = record.members.iter().chain(&record.learners);
        let have = copies.filter(|m| self.world.may_stay(m.server)).count();
        let lacking = usize::from(record.replicas).saturating_sub(have);
        let room = LEARNERS_MAX.saturating_sub(record.joining().count());
        let woken = self.resume_passive(record, room);
        let room = room - woken.len();
        let lacking = lacking.min(room);
        let (here, gone): (Vec<_>, Vec<_>) = record
            .former
            .iter()
            .copied()
            .filter(|m| !self.spares.holds_out(record, m))
            .partition(|m| self.away_for(record, m).is_none() && self.world.may_stay(m.server));
        let (unsteady, mut back): (Vec<_>, Vec<_>) =
            here.into_iter().partition(|m| self.is_flapping(m));
        // Prefer a migration's sources, because its destination may be full or have failed verification.
        if let Some(intent) = self.world.state.migrations.intent(record.segment) {
            back.sort_by_key(|m| intent.is_incoming(m.server));
        }
        let mut commands = self.rejoin(record, back.iter().take(lacking));
        commands.extend(self.rejoin_during_rebuild(
            record,
            back.iter().skip(lacking),
            room.saturating_sub(lacking),
        ));
        // A set that has lost a second member does not wait for the end of a maintenance.
        let lacks_one = self.world.live_members(record) + 1 >= usize::from(record.replicas);
        let delay = |server| {
            if lacks_one {
                self.world.rebuild_delay(server)
            } else {
                self.world.timeouts.repair_delay
            }
        };
        let away =
            |m: &&Member| self.away_for(record, m).is_some_and(|time| time < delay(m.server));
        let awaited = gone.iter().filter(away).count();
        // Requests that wait for a learner cannot also wait for the repair delay.
        let first =
            usize::from(record.joining().next().is_none() && commands.is_empty()).min(lacking);
        let due = lacking.saturating_sub(back.len() + awaited);
        let wanted = if record.is_recovering() {
            // The other slot stays free for a member that returns, and has less to fetch.
            first
        } else if self.world.is_blocked_at_floor(record) {
            due.max(first)
        } else {
            due
        };
        let briefly_slow = record.members.iter().chain(&record.learners).chain(&gone);
        let briefly_slow = briefly_slow.filter(|m| self.spares.waits_for_slow(record, m)).count();
        let spares = self.spares.allocate(record, wanted.saturating_sub(briefly_slow));
        let lacking = wanted - spares.len();
        commands.extend(spares);
        // Do not exceed the replication factor, or the extra replica would be removed again.
        let copies = record.members.len() + record.learners.len() + commands.len();
        let lacks = usize::from(record.replicas).saturating_sub(copies).min(lacking);
        let may = lacks > 0 && !self.spares.all_are_busy();
        let gone: Vec<_> =
            gone.into_iter().filter(|m| self.away_for(record, m).is_none()).collect();
        let last_resort = |m: &&Member| may && self.spares.is_last_resort(record, m);
        let last_resort: Vec<_> = gone.iter().filter(last_resort).take(lacks).collect();
        let others = unsteady.iter().chain(last_resort).take(lacking);
        commands.extend(self.rejoin(record, others));
        let aside = gone.iter().filter(|m| may && self.spares.may_follow(record, m)).take(lacks);
        let follow = |m: &Member| {
            add_learner(record, LearnerSource::Slow(m.replica), "member's server is slow")
        };
        commands.extend(aside.map(follow));
        commands.extend(woken);
        commands
    }

    /// For how long a former member has been unable to rejoin, or `None` if it can.
    fn away_for(&self, record: &SegmentRecord, former: &Member) -> Option<Millis> {
        let World { picture, now, .. } = *self.world;
        let absent = record.recovery.absent(former.replica);
        if absent.is_some_and(|absent| absent.diverged) {
            return Some(Millis::MAX);
        }
        if self.world.is_dead(former.server) {
            return Some(self.world.dead_for(former.server));
        }
        if let Some(since) = picture.broken_since(record.primary_member().server, former.server) {
            return Some(now.saturating_sub(since));
        }
        // Its comparison and its first probes each take a few heartbeats. Its own server ends a pause after the repair delay.
        let is_unprobed = self.world.servers[former.server].reach.is_unprobed;
        (absent.is_some() || self.world.is_paused(former) || is_unprobed).then_some(0)
    }

    /// Lets passive learners resume joining once their servers are fast or too few members remain.
    fn resume_passive(&mut self, record: &SegmentRecord, room: usize) -> Vec<Command> {
        let wakes = |m: &&Member| {
            let is_aside = record.aside.contains(&m.replica);
            is_aside && (self.world.may_stay(m.server) || self.spares.is_last_resort(record, m))
        };
        let awake: Vec<_> = record.learners.iter().filter(wakes).take(room).collect();
        self.rejoin(record, awake.into_iter())
    }

    /// Removes a learner that cannot catch up because its server has been low on space for too long.
    pub(super) fn abandon_low_space(&mut self, record: &SegmentRecord) -> Option<Command> {
        let now = self.world.now;
        let crowded = record.joining().filter(|m| self.world.servers[m.server].disks.is_low);
        let mut given_up = None;
        for learner in crowded {
            let since = self.history.low_space_before.get(&learner.replica).copied().unwrap_or(now);
            self.history.low_space.insert(learner.replica, since);
            if self.is_given_up(record, learner.server, now.saturating_sub(since)) {
                given_up = Some(learner);
            }
        }
        let learner = given_up?;
        self.vacated.insert(learner.server);
        let as_of = (run_of(self.world.state, learner.server), record.epoch);
        let first = now.saturating_sub(self.world.timeouts.repair_delay);
        self.spares.probation.had_no_space(record.segment, learner, as_of, first, now);
        let change = SetChange::Remove { replica: learner.replica };
        Some(change_set(record, change, "learner's server has no space"))
    }

    /// Whether to abandon a learner whose server has been low on space for `waited`.
    fn is_given_up(&self, record: &SegmentRecord, server: ServerId, waited: Millis) -> bool {
        let delay = self.world.timeouts.repair_delay;
        if waited < delay {
            return false;
        }
        // Even without a spare, eventually free the slot for the server's other replicas, which may need no
        // new space. Free one per plan, because the learners may still be making progress.
        let makes_place = waited >= LOW_SPACE_DELAYS * delay
            && self.spares.is_at_learner_limit(server)
            && !self.vacated.contains(&server);
        makes_place || self.spares.has_spare(record)
    }

    /// Re-adds former members as learners, subject to their backoff and the per-server limit.
    fn rejoin<'m>(
        &mut self,
        record: &SegmentRecord,
        former: impl Iterator<Item = &'m Member>,
    ) -> Vec<Command> {
        let mut commands = Vec::new();
        for former in former {
            // A primary that lacks CPU time drops sound members.
            if self.world.servers[record.primary_member().server].speed.is_starved() {
                self.spares.probation.pardon(former);
            }
            let as_of = (run_of(self.world.state, former.server), record.epoch);
            let is_due =
                self.spares.probation.may_rejoin(record.segment, former, as_of, self.world.now);
            if is_due && self.spares.reserve_slot(former.server) {
                self.spares.probation.rejoined(former);
                let source = LearnerSource::Former(former.replica);
                commands.push(add_learner(record, source, "former member is back"));
            }
        }
        commands
    }

    /// Re-adds members that return while a spare is being built in their place, since they have far less to
    /// catch up.
    fn rejoin_during_rebuild<'m>(
        &mut self,
        record: &SegmentRecord,
        back: impl Iterator<Item = &'m Member>,
        room: usize,
    ) -> Vec<Command> {
        if !record.learners.iter().any(|learner| learner.fresh) {
            return Vec::new();
        }
        let key = |member: &Member| (record.segment, member.replica);
        let dead = record.former.iter().filter(|member| self.world.is_dead(member.server));
        for gone in dead.map(key).collect::<Vec<_>>() {
            self.history.replaced.entry(gone).or_insert(Away::Dead);
        }
        let missed = |m: &&Member| self.history.replaced.get(&key(m)) == Some(&Away::Dead);
        let welcome: Vec<_> = back.filter(missed).take(room).collect();
        let commands = self.rejoin(record, welcome.iter().copied());
        if !commands.is_empty() {
            self.history.replaced.extend(welcome.iter().map(|m| (key(m), Away::Back)));
        }
        commands
    }

    /// Whether a former member has been rejoining and dropping out for the whole repair delay, so that a
    /// spare is preferred. This happens when its server can reach meta but not its peers.
    fn is_flapping(&self, former: &Member) -> bool {
        let run = run_of(self.world.state, former.server);
        let since = self.spares.probation.failing_since(former, run, self.world.now);
        let delay = self.world.timeouts.repair_delay;
        since.is_some_and(|at| self.world.now.saturating_sub(at) >= delay)
    }
}
