//! The bounds of a search: a replica set, a budget of requests and faults, and the events that may be delayed.

use tidewater_proto::ids::ReplicaId;

use super::{interleaved::InterleavedHistory, planted::Bug, walk::walk};
use crate::replica::tests::world::{A, B, C};

pub(super) const ALL: &[ReplicaId] = &[A, B, C];

/// A sender and a receiver.
pub(super) type Link = (ReplicaId, ReplicaId);

/// A condition that at least one state must meet, which shows that the budget lets the protocol make progress.
pub(super) type Goal = (&'static str, fn(&InterleavedHistory) -> bool);

/// The remaining number of each action. Deliveries and disk writes are unlimited.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct Budget {
    pub(super) writes: u8,
    pub(super) reads: u8,
    /// Epoch changes that make B the primary.
    pub(super) handovers: u8,
    /// Whether the old primary leaves the set with the handover.
    pub(super) leaves: bool,
    /// Exclusive attachments, which fence the writer.
    pub(super) attaches: u8,
    /// The member from which the set may recover.
    pub(super) survivor: Option<ReplicaId>,
    /// The former members to which the set may return during that recovery. The first then leads.
    pub(super) returns: &'static [ReplicaId],
    /// The replica that may become a learner, after the recovery if there is one.
    pub(super) learner: Option<ReplicaId>,
    pub(super) migration: &'static [Move],
    pub(super) crashes: u8,
    pub(super) restarts: u8,
    /// Messages that are lost.
    pub(super) lost: u8,
    /// Messages that overtake another on the same link.
    pub(super) reordered: u8,
    /// Jumps of the clock that expire every lease.
    pub(super) lapses: u8,
    /// Ticks of a primary, quiescent or not.
    pub(super) ticks: u8,
}

pub(super) const ONE_WRITE: Budget = Budget {
    writes: 1,
    reads: 0,
    handovers: 0,
    leaves: false,
    attaches: 0,
    survivor: None,
    returns: &[],
    learner: None,
    migration: &[],
    crashes: 0,
    restarts: 0,
    lost: 0,
    reordered: 0,
    lapses: 0,
    ticks: 0,
};

/// A command of a migration's reconciler.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Move {
    Add(ReplicaId),
    HandOver(ReplicaId),
    /// Removes members and learners in one epoch.
    Release([ReplicaId; 2]),
}

/// Disks, records and links that are not listed as slow act immediately, which bounds the state space.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct Scenario {
    /// The first member is the primary.
    pub(super) members: &'static [ReplicaId],
    pub(super) budget: Budget,
    pub(super) may_crash: &'static [ReplicaId],
    pub(super) slow_disks: &'static [ReplicaId],
    /// Replicas that may receive the segment's record late.
    pub(super) slow_records: &'static [ReplicaId],
    /// With `None`, every link is slow.
    pub(super) slow_links: Option<&'static [Link]>,
    /// Whether a disk reports all its queued writes in one event, instead of one event each.
    pub(super) group_commit: bool,
    /// Whether meta decides proposals and records activations.
    pub(super) meta_responds: bool,
    /// Whether the history begins with a quiescent segment whose leases have expired.
    pub(super) starts_idle: bool,
    pub(super) bug: Option<Bug>,
}

impl Scenario {
    /// Three members with slow links and fast disks. Only the first primary may crash, or receive records late.
    pub(super) fn new(budget: Budget) -> Self {
        Self {
            members: ALL,
            budget,
            may_crash: &[A],
            slow_disks: &[],
            slow_records: &[A],
            slow_links: None,
            group_commit: true,
            meta_responds: true,
            starts_idle: false,
            bug: None,
        }
    }

    /// Three members, of which any may crash or be slow in any way. To limit the states, meta ignores their reports.
    pub(super) fn all_slow(budget: Budget) -> Self {
        Self {
            may_crash: ALL,
            slow_disks: ALL,
            slow_records: ALL,
            group_commit: false,
            meta_responds: false,
            ..Self::new(budget)
        }
    }

    /// Checks the invariants in every state, and that the `goals` are reached. Returns the number of states.
    pub(super) fn verify(self, goals: &[Goal]) -> usize {
        self.verify_with(goals, |_| {})
    }

    /// Like [`Self::verify`], but also runs `check` in every state.
    pub(super) fn verify_with(self, goals: &[Goal], check: fn(&InterleavedHistory)) -> usize {
        let mut unreached = goals.to_vec();
        unreached.push(("a write is acknowledged", |state| !state.world.acked.is_empty()));
        let outcome = walk(InterleavedHistory::new(self), |state| {
            state.check();
            check(state);
            unreached.retain(|(_, is_reached)| !is_reached(state));
        });
        let states = outcome.unwrap_or_else(|violation| panic!("{self:?}: {violation}"));
        println!("{:?}: {states} states", self.budget);
        if let Some((goal, _)) = unreached.first() {
            panic!("{self:?} has no state in which {goal}");
        }
        states
    }
}
