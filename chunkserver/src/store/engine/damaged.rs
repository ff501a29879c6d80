//! The replicas that are out of service, and the data that survives of them.

use std::collections::{BTreeMap, BTreeSet};

use tidewater_proto::ids::ReplicaId;

use super::{Recovered, Replica};
use crate::store::{Store, deadline::Begun, destage::Job};

/// The replicas that are out of service.
#[derive(Debug)]
pub(crate) struct Damaged {
    /// Damaged replicas that remain on disk until they are deleted or reinstated.
    given_up: BTreeSet<ReplicaId>,
    /// Damaged replicas that can catch up, with their recovered entries. Bounded by the journal size.
    left: BTreeMap<ReplicaId, (Replica, Recovered)>,
    held: BTreeMap<ReplicaId, Hold>,
    /// Whether a hold lasts until the shard releases it. Otherwise it ends at once.
    keeps_holds: bool,
    /// First journal batch of this run. Earlier batches are ignored for a reinstated replica.
    opened_at: u64,
}

/// The state of a [held](super::holds) replica.
#[derive(Debug, Default)]
pub(super) struct Hold {
    /// The job that saves the replica's last state. It overwrites the checkpoint, so it waits for the end of the hold.
    pub(super) note: Option<Job>,
    /// The watchdog's timer, if the replica's entries keep the journal from being reused.
    pub(super) blocking: Option<Begun>,
}

impl Damaged {
    pub(super) fn new(
        given_up: BTreeSet<ReplicaId>,
        left: BTreeMap<ReplicaId, (Replica, Recovered)>,
        opened_at: u64,
    ) -> Self {
        Self { given_up, left, held: BTreeMap::new(), keeps_holds: false, opened_at }
    }

    pub(super) fn opened_at(&self) -> u64 {
        self.opened_at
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
            || self.is_held(replica)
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

    pub(super) fn enable_holds(&mut self) {
        self.keeps_holds = true;
    }

    pub(super) fn keeps_holds(&self) -> bool {
        self.keeps_holds
    }

    pub(super) fn is_holding(&self) -> bool {
        !self.held.is_empty()
    }

    pub(super) fn is_held(&self, replica: ReplicaId) -> bool {
        self.held.contains_key(&replica)
    }

    /// Adds a replica with chunks on a failed device.
    pub(super) fn hold(&mut self, replica: ReplicaId) {
        self.left.remove(&replica);
        self.given_up.insert(replica);
        self.held.insert(replica, Hold::default());
    }

    /// Starts the watchdog's timer for a held replica whose entries keep the journal from being reused.
    pub(super) fn mark_blocking(&mut self, store: &Store, replica: ReplicaId) {
        if let Some(hold) = self.held.get_mut(&replica) {
            hold.blocking.get_or_insert_with(|| store.watched.holds.begin());
        }
    }

    /// Keeps `note` until the replica's hold ends, or returns it if the replica is not held.
    pub(super) fn postpone(&mut self, replica: ReplicaId, note: Job) -> Option<Job> {
        let Some(hold) = self.held.get_mut(&replica) else { return Some(note) };
        hold.note = Some(note);
        None
    }

    /// Ends and returns the holds of the replicas that `is_spare` accepts.
    pub(super) fn release(
        &mut self,
        is_spare: impl Fn(ReplicaId) -> bool,
    ) -> BTreeMap<ReplicaId, Hold> {
        self.held.extract_if(.., |&id, _| is_spare(id)).collect()
    }
}
