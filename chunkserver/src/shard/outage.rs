//! Takes the replicas of a paused or failed device out of service, and brings them back with it (INV-HELD).
//!
//! A paused replica is silent, as if its server were down, so its set keeps its floor. A replica on a failed device reports
//! itself as damaged, and leaves its set in any case. Heartbeats list both, so that meta relies on neither.
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

use std::{
    collections::BTreeSet,
    sync::{Mutex, PoisonError},
};

use tidewater_proto::{
    ids::ReplicaId,
    record::{CopyReport, SetChange},
};

use super::{Replicas, Shard, ShardReport, last_copy};
use crate::{
    replica::{Reason, Time},
    store::device::ServiceState,
};

/// Most replicas that return to service in one turn of the event loop (INV-BOUND). Each return rebuilds the replica's index.
const RETURNS_MAX: usize = 128;

/// A shard's held replicas, which are out of service with their device. Shared with the control loop.
#[derive(Debug, Default)]
pub(crate) struct PausedReport(Mutex<Vec<ReplicaId>>);

impl PausedReport {
    pub(crate) fn get(&self) -> Vec<ReplicaId> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    fn set(&self, held: Vec<ReplicaId>) {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = held;
    }
}

impl Replicas {
    /// Whether other members serve a held replica's segment, so that the replica may be rewound or abandoned.
    fn is_spare(&self, id: ReplicaId, now: Time) -> bool {
        let Some(held) = self.lost.get(&id) else { return false };
        // An incomplete replica could not stand in for the members.
        let waited = if held.copying { last_copy::GRACE } else { now.since(self.outage_at) };
        match self.records.get(&held.segment) {
            Some(record) => last_copy::is_spare(held, record, waited),
            None => waited >= last_copy::GRACE && !self.records.is_empty(),
        }
    }

    /// Whether a held replica is a learner, whose promotion may be on its way.
    fn is_held_learner(&self, id: ReplicaId) -> bool {
        let record = self.lost.get(&id).and_then(|held| self.records.get(&held.segment));
        record.is_some_and(|record| record.learners.iter().any(|learner| learner.replica == id))
    }
}

impl Shard {
    /// Stops a replica that the store has taken out of service. The caller must then call [`Self::review_holds`],
    /// which decides from the devices' state whether the replica's data is kept.
    pub(super) fn lose(&mut self, id: ReplicaId) {
        self.replicas.outage_at = self.local.now();
        let state = self.store.held_state(id);
        self.fragments.set_outage(id, state);
        if let Some(replica) = self.replicas.get(id) {
            let lost =
                CopyReport { lost: true, last: replica.freeze_point().at, ..replica.report(None) };
            self.store.carry_held(id, (lost.epoch, lost.token), replica.entries());
            self.store.note_lost(id, (lost.epoch, lost.token), lost.last);
            self.replicas.lost.insert(id, lost);
        }
        self.transfers.discard_chunks(id);
        if let Some(segment) = self.disown(id) {
            tracing::warn!(replica = %id, %segment, "replica is out of service with its device");
            if state.is_none_or(|state| state == ServiceState::Failed) {
                self.report_lost(segment);
            }
        }
    }

    /// Resumes, releases or keeps each out-of-service replica and fragment, according to the state of its devices.
    pub(super) fn review_holds(&mut self) {
        let held: Vec<_> = self.store.held().collect();
        self.replicas.paused.clear();
        if held.is_empty() {
            self.local.counters.paused.set(held);
            return;
        }
        let now = self.local.now();
        let mut released = BTreeSet::new();
        let mut returned = 0;
        for id in held {
            let state = self.store.held_state(id);
            let is_fragment = self.fragments.set_outage(id, state);
            let segment = self.replicas.lost.get(&id).map(|held| held.segment);
            if self.replicas.retired.contains_key(&id) || segment.is_none() && !is_fragment {
                released.insert(id);
            } else if state == Some(ServiceState::Failed) {
                released.extend(self.replicas.is_spare(id, now).then_some(id));
                if let Some(segment) = segment.filter(|s| !self.replicas.missing.contains(s)) {
                    self.report_lost(segment);
                }
            } else if state == Some(ServiceState::InService)
                && returned < RETURNS_MAX
                && self.try_return(id)
            {
                returned += 1;
            } else if !is_fragment {
                self.replicas.paused.insert(id);
            }
        }
        let replicas = &self.replicas;
        self.store.release_held(|id| released.contains(&id));
        self.store.rewind_held(|id| replicas.is_spare(id, now) && !replicas.is_held_learner(id));
        self.store.evict_held();
        let remaining = self.store.held().filter(|id| replicas.lost.contains_key(id));
        self.local.counters.paused.set(remaining.collect());
        self.local.wake();
    }

    /// Takes the next step to bring back a replica whose devices are in service. Returns whether its hold has ended.
    fn try_return(&mut self, id: ReplicaId) -> bool {
        let held = self.replicas.lost.get(&id);
        let record = held.and_then(|held| self.replicas.records.get(&held.segment));
        if let Some((held, record)) = held.zip(record)
            && record.epoch <= held.epoch
        {
            // The replica restarts while the server's run id stays the same, so only a new epoch marks the restart (rule 7).
            if record.primary == id {
                self.reports.send(ShardReport::Propose {
                    segment: record.segment,
                    epoch: record.epoch,
                    change: SetChange::Withdraw,
                    reason: Reason::Resumed,
                });
                return false;
            }
            if self.replicas.is_held_learner(id) {
                return false;
            }
        }
        // Wait for the replica's block repairs to end, because the reads that wait for them were admitted before the outage.
        if self.repair.involves(id) {
            return false;
        }
        let Some(found) = self.store.return_held(id) else { return false };
        let record = record.cloned();
        if found.is_fragment() {
            self.fragments.resume(&self.store.contents, &found);
        } else if !found.damaged {
            self.replicas.lost.remove(&id);
            self.recover(found);
        }
        if let Some(record) = record {
            self.record(record);
        }
        true
    }

    /// Returns the replicas that wait for a device. The simulator puts them in its heartbeats.
    pub fn paused_replicas(&self) -> Vec<ReplicaId> {
        self.local.counters.paused.get()
    }
}
