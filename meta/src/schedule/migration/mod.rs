#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! Drives running migrations, by comparing their intents with the segment records.
//!
//! Repair runs first and takes priority: it replaces dead primaries, removes dead members and refills a set that
//! has too few. The reconciler skips any segment for which repair has planned a command.

pub(crate) mod request;
mod segment;
#[cfg(test)]
pub(crate) mod tests;
pub(crate) mod verification;

use std::collections::{BTreeMap, BTreeSet};

use tidewater_proto::ids::{SegmentId, ServerId};

use self::segment::{Attempts, Mover};
use super::World;
use crate::{
    fleet::{Liveness, Millis},
    state::{
        ClusterState,
        apply::migration::ACTOR,
        command::Command,
        migration::{MigrationRow, Op, Phase, Reason},
    },
};

/// A phase that makes no progress for this long has missed its deadline.
const STALL_LIMIT: Millis = 30 * 60_000;
/// How often waiting time is committed. A leader change loses at most this much of the count.
const AGE_INTERVAL: Millis = 10_000;
/// A destination that is silent for this long has failed. A quick restart does not end a migration.
const DESTINATION_GRACE: Millis = 5_000;
/// How long a migration waits for released replicas to be deleted before it ends anyway.
const DELETION_GRACE: Millis = 10_000;
/// Commands per migration and round.
const COMMANDS_MAX: usize = 256;

/// Whether `server` stores a volume that the planner is moving to relieve or prevent an overload.
pub(crate) fn is_urgent_on(state: &ClusterState, server: ServerId) -> bool {
    state.migrations.running.iter().any(|(&volume, row)| {
        let key = |index| (server, SegmentId { volume, index });
        matches!(row.spec.reason, Reason::Predicted | Reason::Reactive | Reason::MakeRoom)
            && state.index.copies.range(key(0)..=key(u32::MAX)).next().is_some()
    })
}

impl World<'_> {
    fn is_alive(&self, server: ServerId) -> bool {
        self.liveness(server) == Liveness::Alive
    }

    /// Why `server` cannot hold a replica, once it has had `grace` to come back.
    fn fault(&self, server: ServerId, grace: Millis) -> Option<&'static str> {
        match (self.state.servers.get(&server), self.liveness(server)) {
            (None, _) => Some("was removed"),
            (_, Liveness::Dead { since }) if self.now.saturating_sub(since) >= grace => {
                Some("is down")
            }
            (Some(row), _) if row.draining => Some("is being drained"),
            (Some(row), _) if row.slow => Some("is much slower than its peers"),
            _ => None,
        }
    }
}

/// Measures how long a phase has gone without progress.
#[derive(Clone, Copy, Debug)]
struct Timer {
    phase: Phase,
    /// Most steps seen complete in this phase.
    steps: usize,
    waited: Millis,
    updated: Millis,
}

/// The leader's timers and retry counts. Losing them only delays deadlines.
#[derive(Clone, Debug, Default)]
pub(crate) struct Reconciler {
    timers: BTreeMap<u64, Timer>,
    attempts: Attempts,
}

impl Reconciler {
    /// The next commands of all running migrations, given those that repair has planned in this round.
    pub(crate) fn plan(&mut self, world: &World<'_>, repairs: &[Command]) -> Vec<Command> {
        let tables = &world.state.migrations;
        self.timers.retain(|id, _| tables.running.iter().any(|(_, row)| row.id == *id));
        self.attempts.retain(|(segment, _), _| tables.intents.contains(segment));
        if tables.running.len() == 0 {
            return Vec::new();
        }
        let repairing: BTreeSet<_> = repairs.iter().filter_map(changed_segment).collect();
        let mut learners = BTreeMap::new();
        let mut commands = Vec::new();
        for (_, row) in tables.running.iter() {
            let waited = self.waited(world, row);
            if waited.abs_diff(row.waited_ms) >= AGE_INTERVAL {
                let age = Op::Age { id: row.id, phase: row.phase, waited_ms: waited };
                commands.push(Command::Migration(age));
            }
            let expected = if row.phase == Phase::Probation { row.spec.probation_ms } else { 0 };
            let mut mover = Mover {
                world,
                row,
                overdue: waited >= expected.saturating_add(STALL_LIMIT),
                attempts: &mut self.attempts,
                learners: &mut learners,
            };
            let moves = || world.state.moves_of(row.spec.volume);
            if row.phase.can_roll_back()
                && let Some(cause) = moves().find_map(|(r, intent)| mover.failure(r, intent))
            {
                let actor = ACTOR.to_owned();
                commands.push(Command::Migration(Op::RollBack { id: row.id, actor, cause }));
            } else if row.paused {
                // A paused migration still rolls back on failure, and does nothing else.
            } else if waited >= expected && has_finished_phase(world, row, waited) {
                commands.push(Command::Migration(Op::Advance { id: row.id, from: row.phase }));
            } else {
                let open = moves().filter(|(r, i)| !i.released && !repairing.contains(&r.segment));
                let steps = open.filter_map(|(record, intent)| mover.step(record, intent));
                commands.extend(steps.take(COMMANDS_MAX));
            }
        }
        commands
    }

    fn waited(&mut self, world: &World<'_>, row: &MigrationRow) -> Millis {
        let (steps, _) = world.state.migration_steps(row.spec.volume);
        let fresh = Timer { phase: row.phase, steps, waited: row.waited_ms, updated: world.now };
        let timer = self.timers.entry(row.id).or_insert(fresh);
        if timer.phase != row.phase {
            *timer = fresh;
        } else if steps > timer.steps {
            *timer = Timer { waited: 0, ..fresh };
        } else if !row.paused {
            timer.waited += world.now.saturating_sub(timer.updated);
        }
        timer.updated = world.now;
        timer.waited
    }
}

fn has_finished_phase(world: &World<'_>, row: &MigrationRow, waited: Millis) -> bool {
    // A destination that has just died is still a member until its primary notices.
    if row.phase == Phase::Probation && !row.destinations.iter().all(|&s| world.is_alive(s)) {
        return false;
    }
    // Ending after the deletions lets the caller use the freed space at once.
    let awaits_deletion = !row.phase.can_roll_back() && waited < DELETION_GRACE;
    world.state.moves_of(row.spec.volume).all(|(record, intent)| {
        let mut leftovers = record.former.iter().chain(&record.retired);
        intent.has_finished(row.phase, record)
            && !(awaits_deletion && leftovers.any(|replica| world.is_alive(replica.server)))
    })
}

fn changed_segment(command: &Command) -> Option<SegmentId> {
    match command {
        Command::ChangeSet(args) => Some(args.segment),
        Command::AddLearner(args) => Some(args.segment),
        _ => None,
    }
}
