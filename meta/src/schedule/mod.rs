#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! Decides which commands the leader proposes. Planning is pure, and commands carry the epoch that they
//! were planned for, so that `apply` rejects a stale plan.
//!
//! Each job is a struct that owns its state, and [`Planner`] runs the jobs in priority order. During a
//! restore the only command planned is `FinishRestore`, once every server has reported its replicas.

mod balance;
pub(crate) mod connected;
pub(crate) mod erasure;
pub(crate) mod failover;
pub(crate) mod jobs;
mod local_primary;
pub(crate) mod migration;
mod overview;
mod partition;
pub(crate) mod placement;
pub(crate) mod plan;
pub(crate) mod protection;
pub(crate) mod rebalance;
pub(crate) mod repair;
pub(crate) mod roster;
pub(crate) mod snapshot;
pub(crate) mod steering;
#[cfg(test)]
mod tests;
mod trash;
mod world;

use tidewater_proto::{
    ids::ServerId,
    record::{SegmentRecord, SetChange},
};

use self::{balance::Balance, migration::Reconciler, repair::Repair, trash::TrashExpiry};
pub(crate) use self::{
    overview::Overview,
    world::{Timeouts, World},
};
use crate::{
    fleet::probation::Probation,
    health::headroom::{Part, Transfer},
    state::{
        ClusterState,
        apply::{attachments::is_fenced, restore::missing},
        command::{AddLearner, ChangeSet, Command, LearnerSource, REPAIR},
    },
};

/// Maximum repair commands per plan. The remainder waits for the next plan.
const COMMANDS_MAX: usize = 1024;
/// Maximum trash commands per plan, because each purge can be slow to apply.
const TRASH_COMMANDS_MAX: usize = 64;

/// The leader's scheduling jobs. Their state is not replicated: a new leader only restarts their timers.
#[derive(Clone, Debug, Default)]
pub(crate) struct Planner {
    probation: Probation,
    repair: Repair,
    fragments: erasure::FragmentRepair,
    migrations: Reconciler,
    trash: TrashExpiry,
    balance: Balance,
    /// The load that the previous plan assigned, until the forecasts have recorded it.
    transfers: Vec<Transfer>,
}

impl Planner {
    /// Returns the commands to propose now: at most [`COMMANDS_MAX`], followed by trash and balancing work.
    pub(crate) fn plan(&mut self, world: &World<'_>) -> Vec<Command> {
        if let Some(row) = world.state.restoring() {
            let is_complete = missing(world.state, row, &[]) == 0 && !row.are_keys_damaged();
            return is_complete
                .then(|| Command::FinishRestore { without: Vec::new() })
                .into_iter()
                .collect();
        }
        let mut commands = ready_attachments(world.state);
        self.repair.plan(world, &mut self.probation, &mut commands);
        let migrations = self.migrations.plan(world, &commands);
        commands.extend(migrations);
        commands.extend(self.fragments.plan(world));
        commands.truncate(COMMANDS_MAX);
        commands.extend(self.trash.plan(world).into_iter().take(TRASH_COMMANDS_MAX));
        commands.extend(self.balance.plan(world));
        self.transfers = commands.iter().filter_map(|c| transfer_of(world.state, c)).collect();
        commands
    }
}

/// Marks attachments as ready once every primary has acknowledged their token.
fn ready_attachments(state: &ClusterState) -> Vec<Command> {
    let fencing = state.index.fencing.iter().filter_map(|session| state.attachments.get(session));
    fencing
        .filter(|a| is_fenced(state, a.volume, a.token))
        .map(|a| Command::AttachReady { session: a.session, token: a.token })
        .collect()
}

/// The load that `command` assigns to a server, if any.
fn transfer_of(state: &ClusterState, command: &Command) -> Option<Transfer> {
    match *command {
        Command::ChangeSet(ChangeSet {
            segment,
            change: SetChange::Replace { to } | SetChange::Handover { to },
            ..
        }) => {
            let record = state.segment(segment)?;
            Some(handover(record, record.member(to)?.server))
        }
        Command::AddLearner(AddLearner { segment, source: LearnerSource::Spare(to), .. }) => {
            Some(Transfer { segment, part: Part::Writes, from: None, to })
        }
        _ => None,
    }
}

/// The load that moves if the member on `to` becomes the primary.
fn handover(record: &SegmentRecord, to: ServerId) -> Transfer {
    let from = Some(record.primary_member().server);
    Transfer { segment: record.segment, part: Part::Reads, from, to }
}

fn change_set(record: &SegmentRecord, change: SetChange, reason: &str) -> Command {
    Command::ChangeSet(ChangeSet::of(record, change, REPAIR, reason))
}

fn add_learner(record: &SegmentRecord, source: LearnerSource, reason: &str) -> Command {
    Command::AddLearner(AddLearner {
        segment: record.segment,
        expected_epoch: record.epoch,
        source,
        reason: reason.to_owned(),
    })
}
