//! Keeps the replicas on a failed device recoverable until their segments can spare them (INV-HELD).
//!
//! A held replica is out of service, but the destager leaves its checkpoint alone, and the journal retains its entries.
//! Reopening the store therefore recovers it as after a crash.

use tidewater_proto::{
    entry::{Entry, Payload},
    ids::{Epoch, Position, ReplicaId, Token},
};

use super::{Completion, ShardStore, damaged::Hold};
use crate::store::destage::Job;

impl ShardStore {
    /// Holds each replica of a later `Completion::Lost` until it is [released](Self::release_held).
    pub(crate) fn enable_holds(&mut self) {
        self.damaged.enable_holds();
    }

    pub(crate) fn is_holding(&self) -> bool {
        self.damaged.is_holding()
    }

    /// Takes the replicas of a failed device out of service. Each comes with its number of chunks on working devices.
    pub(super) fn hold(&mut self, lost: Vec<(ReplicaId, u64)>, out: &mut Vec<Completion>) {
        for (replica, left) in lost {
            let state = self.remove(replica);
            self.accounts.quarantine(replica, left);
            self.journal.hold(replica, state);
            self.damaged.hold(replica);
            out.push(Completion::Lost { replica });
        }
        if !self.damaged.keeps_holds() {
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
        if self.damaged.is_held(replica)
            && !self.journal.carry_held(&mut self.destaging, replica, promised, log)
        {
            self.damaged.mark_blocking(&self.contents.store, replica);
        }
    }

    /// Saves the promise and log position of a replica lost with a device, before the journal is overwritten.
    pub fn note_lost(&mut self, replica: ReplicaId, promised: (Epoch, Token), last: Position) {
        let note = Job::NoteLost { replica, promised, last };
        if let Some(note) = self.damaged.postpone(replica, note) {
            self.destaging.give(note);
        }
    }

    /// Durably marks the held replicas that `is_spare` accepts as lost, and then releases their entries.
    pub(crate) fn release_held(&mut self, is_spare: impl Fn(ReplicaId) -> bool) {
        let released = self.damaged.release(is_spare);
        if released.is_empty() {
            return;
        }
        self.destaging.give(Job::Abandon(released.keys().copied().collect()));
        for (replica, Hold { note, blocking }) in released {
            self.journal.forget(replica);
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
