//! The store's side of fair sharing: the device of a request, the room for writes, and priority reads.

use tidewater_proto::ids::ReplicaId;

use super::{ShardStore, Ticket};

impl ShardStore {
    /// Whether volumes are served by weight.
    pub(crate) fn shares_fairly(&self) -> bool {
        self.store.config.fair_sharing
    }

    /// Index of the device that serves a chunk. A chunk without a slot counts for the fastest device.
    pub(crate) fn serving_device(&self, replica: ReplicaId, chunk: u32) -> usize {
        if self.devices().len() == 1 { 0 } else { self.device_of(replica, chunk).unwrap_or(0) }
    }

    /// Whether writes to a device will soon have to wait for the running destage round. The remaining room is then
    /// kept for light volumes. The destager loses no time by this, because its next round is already due.
    pub(crate) fn is_nearly_full(&self, device: usize) -> bool {
        self.round.is_some()
            && (self.admission.is_nearly_full(self.active.bytes(), &self.retention)
                || self.tiers.is_nearly_backlogged() && self.store.is_slow(&self.devices()[device]))
    }

    /// The ticket of the newest journal record.
    pub(crate) fn last_ticket(&self) -> Ticket {
        self.retention.last()
    }

    pub(crate) fn is_durable(&self, ticket: Ticket) -> bool {
        self.retention.is_durable(ticket)
    }

    /// While set, new reads overtake the other operations that wait for a rate-limited device.
    pub(crate) fn prioritise_reads(&mut self, has_priority: bool) {
        self.tiers.reads_have_priority = has_priority;
    }
}
