//! Keeps the replicas on a failed device recoverable until their segments can spare them (INV-HELD).
//!
//! A held replica is out of service, but the destager leaves its checkpoint alone, and the journal retains its entries.
//! Reopening the store therefore recovers it as after a crash.

use std::collections::BTreeMap;

use tidewater_proto::{
    entry::{Entry, Payload},
    ids::{Epoch, Position, ReplicaId, Token},
};

use super::{Completion, ShardStore};
use crate::store::{deadline::Begun, destage::Job};

/// The held replicas of a shard.
#[derive(Debug, Default)]
pub(super) struct Holds {
    is_enabled: bool,
    pub(super) replicas: BTreeMap<ReplicaId, Hold>,
}

#[derive(Debug, Default)]
pub(super) struct Hold {
    /// The job that saves the replica's last state. It overwrites the checkpoint, so it waits for the end of the hold.
    note: Option<Job>,
    /// The watchdog's timer, if the replica's entries keep the journal from being reused.
    blocking: Option<Begun>,
}

impl ShardStore {
    /// Holds each replica of a later `Completion::Lost` until it is [released](Self::release_held).
    pub(crate) fn enable_holds(&mut self) {
        self.damaged.holds.is_enabled = true;
    }

    pub(crate) fn is_holding(&self) -> bool {
        !self.damaged.holds.replicas.is_empty()
    }

    /// Takes the replicas of a failed device out of service. Each comes with its number of chunks on working devices.
    pub(super) fn hold(&mut self, lost: Vec<(ReplicaId, u64)>, out: &mut Vec<Completion>) {
        for (replica, left) in lost {
            let state = self.give_up(replica, left);
            self.journal.retention.lost.extend(state.map(|state| (replica, state)));
            self.damaged.holds.replicas.insert(replica, Hold::default());
            out.push(Completion::Lost { replica });
        }
        if !self.damaged.holds.is_enabled {
            self.release_held(|_| true);
        }
    }

    /// Lets the journal re-append a held replica's `log`, so that the other replicas can reuse the files. If the log is
    /// too large for that or incomplete, the journal eventually fills up, and the watchdog reports the device as sick.
    pub(crate) fn carry_held<'a>(
        &mut self,
        replica: ReplicaId,
        promised: (Epoch, Token),
        log: impl Iterator<Item = &'a Entry<Payload>>,
    ) {
        let retention = &mut self.journal.retention;
        let Some((hold, state)) =
            self.damaged.holds.replicas.get_mut(&replica).zip(retention.lost.get_mut(&replica))
        else {
            return;
        };
        let promised = promised.max(state.promised);
        if promised > state.saved {
            // The destager saves the promise before it runs any later release of the journal.
            self.destaging.give(Job::NoteLost { replica, promised, last: Position::default() });
            state.saved = promised;
        }
        if !retention.carry_lost(replica, log) {
            hold.blocking.get_or_insert_with(|| self.contents.store.watched.holds.begin());
        }
    }

    /// Saves the promise and log position of a replica lost with a device, before the journal is overwritten.
    pub fn note_lost(&mut self, replica: ReplicaId, promised: (Epoch, Token), last: Position) {
        let note = Job::NoteLost { replica, promised, last };
        match self.damaged.holds.replicas.get_mut(&replica) {
            Some(hold) => hold.note = Some(note),
            None => self.destaging.give(note),
        }
    }

    /// Durably marks the held replicas that `is_spare` accepts as lost, and then releases their entries.
    pub(crate) fn release_held(&mut self, is_spare: impl Fn(ReplicaId) -> bool) {
        let released: BTreeMap<_, _> =
            self.damaged.holds.replicas.extract_if(.., |&id, _| is_spare(id)).collect();
        if released.is_empty() {
            return;
        }
        self.destaging.give(Job::Abandon(released.keys().copied().collect()));
        for (replica, Hold { note, blocking }) in released {
            self.journal.retention.lost.remove(&replica);
            self.journal.retention.tails.forget(replica);
            if let Some(note) = note {
                self.destaging.give(note);
            }
            if let Some(begun) = blocking {
                self.contents.store.watched.holds.end(begun);
            }
        }
        self.journal.release(&self.contents, &mut self.destaging);
    }
}
