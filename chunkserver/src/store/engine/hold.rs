//! Keeps the replicas on a failed device recoverable until their segments can spare them (INV-HELD).
//!
//! Held replicas are out of service, but their rows are unchanged, the destager waits and the journal is not released.
//! Reopening the store therefore recovers them as after a crash.

use std::collections::BTreeSet;

use tidewater_proto::ids::ReplicaId;

use super::{ShardStore, destage::Job};

#[derive(Debug, Default)]
pub(super) struct Hold {
    is_enabled: bool,
    pub(super) replicas: BTreeSet<ReplicaId>,
}

impl ShardStore {
    /// Holds each replica of a later `Completion::Lost` until it is [released](Self::release_held).
    pub(crate) fn enable_holds(&mut self) {
        self.hold.is_enabled = true;
    }

    /// Whether a failed device keeps the destager waiting.
    pub(crate) fn is_holding(&self) -> bool {
        !self.hold.replicas.is_empty()
    }

    /// Releases the held replicas that `is_spare` accepts. Once none is left, all are durably marked as lost.
    pub(crate) fn release_held(&mut self, is_spare: impl Fn(ReplicaId) -> bool) {
        let Hold { is_enabled, replicas } = &mut self.hold;
        replicas.retain(|&id| *is_enabled && !is_spare(id));
        if replicas.is_empty() {
            self.destager.give(Job::Abandon);
            self.release_journal();
        }
    }
}
