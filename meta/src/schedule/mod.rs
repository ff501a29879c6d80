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
pub(crate) mod fleet;
pub(crate) mod jobs;
pub(crate) mod migration;
mod partition;
pub(crate) mod pauses;
pub(crate) mod placement;
pub(crate) mod plan;
pub(crate) mod protection;
pub(crate) mod rebalance;
pub(crate) mod repair;
pub(crate) mod snapshot;
pub(crate) mod steering;
#[cfg(test)]
mod tests;
mod trash;
mod world;

use std::collections::{BTreeMap, BTreeSet};

use tidewater_proto::{
    ids::ServerId,
    record::{SegmentRecord, SetChange},
};

pub(crate) use self::world::{Timeouts, World};
use self::{balance::Balance, migration::Reconciler, repair::Repair, trash::TrashExpiry};
use crate::{
    health::{
        headroom::{Part, Transfer},
        slowness::{Edge, Slowness},
    },
    state::{
        ClusterState,
        apply::{attachments::is_fenced, restore::missing},
        command::{AddLearner, ChangeSet, Command, LearnerSource, REPAIR, UpdateServer},
        rows::Tier,
    },
};

/// Maximum repair commands per plan. The remainder waits for the next plan.
const COMMANDS_MAX: usize = 1024;
/// Maximum trash commands per plan, because each purge can be slow to apply.
const TRASH_COMMANDS_MAX: usize = 64;

/// The leader's scheduling jobs. Their state is not replicated: a new leader only restarts their timers.
#[derive(Clone, Debug, Default)]
pub(crate) struct Planner {
    slowness: BTreeMap<Option<Tier>, Slowness>,
    pauses: pauses::Pauses,
    repair: Repair,
    fragments: erasure::FragmentRepair,
    migrations: Reconciler,
    trash: TrashExpiry,
    balance: Balance,
    /// The load that the previous plan assigned, until the detector has recorded it.
    transfers: Vec<Transfer>,
}

/// The servers that a tier needs before one of them can be slow relative to a majority.
const COMPARED_MIN: usize = 3;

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
        commands.extend(self.slowness(world));
        self.repair.plan(world, &mut commands);
        let migrations = self.migrations.plan(world, &commands);
        commands.extend(migrations);
        commands.extend(self.fragments.plan(world));
        commands.truncate(COMMANDS_MAX);
        commands.extend(self.trash.plan(world).into_iter().take(TRASH_COMMANDS_MAX));
        commands.extend(self.balance.plan(world));
        self.transfers = commands.iter().filter_map(|c| transfer_of(world.state, c)).collect();
        commands
    }

    /// The subjects and messages of `NODE_NOT_REJOINING`.
    pub(crate) fn not_rejoining(&self, state: &ClusterState) -> Vec<(String, String)> {
        self.repair.failed_rejoins().findings(state)
    }

    /// Sets and clears the slow mark on servers. Only servers of one tier are compared, so that an HDD server
    /// does not look like a faulty NVMe server. A server with a sick disk is marked without a comparison.
    fn slowness(&mut self, world: &World<'_>) -> Vec<Command> {
        let mut tiers = BTreeMap::<_, BTreeSet<ServerId>>::new();
        for (&id, row) in world.state.servers.iter() {
            tiers.entry(row.tier()).or_default().insert(id);
        }
        let mut changes = Vec::new();
        // If every server is sick, their work has nowhere to go.
        let is_sound = |id| !world.is_dead(id) && !world.sick.contains(&id);
        let marks_sick =
            world.timeouts.slow.after > 0 && world.servers.keys().copied().any(is_sound);
        for (tier, peers) in tiers {
            let alive: BTreeSet<_> =
                peers.iter().copied().filter(|&id| !world.is_dead(id)).collect();
            let mut marked: BTreeSet<_> =
                peers.iter().copied().filter(|&id| world.is_slow(id)).collect();
            let mut edges = world.edges.to_vec();
            edges.retain(|edge| peers.contains(&edge.observer) && peers.contains(&edge.subject));
            let slowness = self.slowness.entry(tier).or_default();
            let own = |id, micros| Edge::new(id, id, micros);
            if peers.len() < COMPARED_MIN {
                // Too few servers to compare: only a sick disk can have caused a slow mark, so only a sick disk
                // prolongs the mark.
                edges = alive.iter().map(|&id| own(id, 0)).collect();
            }
            for &id in world.sick.intersection(&peers) {
                let is_new_mark = marks_sick && marked.insert(id);
                if is_new_mark {
                    changes.push((id, true));
                }
                if marked.contains(&id) {
                    slowness.note_sick(id, is_new_mark, world.now);
                    edges.push(own(id, u64::MAX));
                }
            }
            changes.extend(slowness.judge(
                world.now,
                &world.timeouts.slow,
                &edges,
                &alive,
                &marked,
            ));
        }
        let update = |(server, slow)| {
            Command::UpdateServer(UpdateServer { slow: Some(slow), ..UpdateServer::of(server) })
        };
        changes.into_iter().map(update).collect()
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
