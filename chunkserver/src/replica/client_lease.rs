//! The lease under which an exclusive holder reads without asking the primary: inherited blocks from a clone's parent,
//! and stored blocks from a local disk. The primary reports a newer token only after the lease has ended (INV-FENCE).
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

use tidewater_proto::{ids::Epoch, locations::LEASE};

use super::{RecordView, Time};

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct ClientLease {
    leased_until: Time,
    /// The end of the leases that were granted under older tokens. Renewals under the current token do not extend it.
    fenced_at: Time,
}

impl ClientLease {
    /// The lease state of a new primary. Leases are not replicated, so the new primary must assume that the previous
    /// primary has just granted one to a client.
    pub(super) fn assumed(record: &RecordView, now: Time) -> Self {
        let mut lease = Self::default();
        // The first primary of a segment has no predecessor.
        if record.epoch > Epoch(1) {
            lease.grant(now);
            let is_reported = record.active.is_some_and(|(_, token)| token == record.token);
            if !is_reported {
                lease.fence();
            }
        }
        lease
    }

    pub(super) fn grant(&mut self, now: Time) {
        self.leased_until = now.after(LEASE);
    }

    /// Marks the leases granted so far as belonging to an older token. Must be called when the fencing token increases.
    pub(super) fn fence(&mut self) {
        self.fenced_at = self.leased_until;
    }

    /// Whether the holder of an older token may still read.
    pub(super) fn has_older_lease(&self, now: Time) -> bool {
        now < self.fenced_at
    }
}
