//! The replicas that are out of service, and the data that survives of them.

use std::collections::{BTreeMap, BTreeSet};

use tidewater_proto::ids::ReplicaId;

use super::{Recovered, Replica};

/// The replicas that are out of service.
#[derive(Debug)]
pub(crate) struct Damaged {
    /// Damaged replicas that remain on disk until they are deleted or reinstated.
    given_up: BTreeSet<ReplicaId>,
    /// Damaged replicas that can catch up, with their recovered entries. Bounded by the journal size.
    left: BTreeMap<ReplicaId, (Replica, Recovered)>,
    /// A journal batch that follows all records of those replicas. Earlier batches are ignored for a reinstated replica.
    since: u64,
}

impl Damaged {
    pub(super) fn new(
        given_up: BTreeSet<ReplicaId>,
        left: BTreeMap<ReplicaId, (Replica, Recovered)>,
        since: u64,
    ) -> Self {
        Self { given_up, left, since }
    }

    pub(super) fn since(&self) -> u64 {
        self.since
    }

    pub(super) fn ids(&self) -> impl Iterator<Item = ReplicaId> {
        self.given_up.iter().copied()
    }

    /// Whether the replica was abandoned as damaged and has not been deleted or reinstated.
    pub(crate) fn has_given_up(&self, replica: ReplicaId) -> bool {
        self.given_up.contains(&replica)
    }

    /// Whether a damaged replica has surviving data from which it can catch up.
    pub(super) fn has_left(&self, replica: ReplicaId) -> bool {
        self.left.get(&replica).is_some_and(|(_, found)| found.left.is_some())
    }

    /// Takes the surviving data of a replica.
    pub(super) fn take_left(&mut self, replica: ReplicaId) -> Option<(Replica, Recovered)> {
        self.left.remove(&replica)
    }

    /// Forgets a replica that is deleted or reinstated.
    pub(super) fn remove(&mut self, replica: ReplicaId) {
        self.given_up.remove(&replica);
        self.left.remove(&replica);
    }

    /// Adds a replica with chunks on a device that is out of service.
    pub(super) fn give_up(&mut self, replica: ReplicaId) {
        self.left.remove(&replica);
        self.given_up.insert(replica);
    }

    /// Adds the surviving data of such a replica, all of whose records precede `next_batch`.
    pub(super) fn keep_left(&mut self, state: Replica, found: Recovered, next_batch: u64) {
        self.left.insert(found.replica, (state, found));
        self.since = next_batch;
    }
}
