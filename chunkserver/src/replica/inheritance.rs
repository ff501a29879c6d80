//! The inherited blocks of a clone at its primary. See docs/internals/snapshots.md.
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

use tidewater_proto::{
    entry::Change, erasure::ChunkSet, ids::Epoch, inherited::InheritedMap,
    snapshot::INHERITED_LEASE,
};

use super::{Effect, Replica, Role, Time};

/// A serving primary's view of the inherited blocks.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Inheritance {
    /// The inherited map as of the last entry of the log.
    pub(super) tail: InheritedMap,
    /// Until this time, a client may read inherited blocks without asking any primary of the clone (INV-FENCE).
    leased_until: Time,
    /// The end of the leases that were granted under older tokens. Renewals under the current token do not extend it.
    fenced_at: Time,
}

impl Inheritance {
    pub(super) fn grant_lease(&mut self, now: Time) {
        self.leased_until = now.after(INHERITED_LEASE);
    }

    /// Must be called when the token rises.
    pub(super) fn fence(&mut self) {
        self.fenced_at = self.leased_until;
    }

    /// Whether the holder of an older token may still read inherited blocks.
    pub(super) fn has_older_lease(&self, now: Time) -> bool {
        now < self.fenced_at
    }
}

impl<P: Clone> Replica<P> {
    /// The inherited map as of the commit point. It is meaningless while the replica is being filled.
    #[doc(hidden)]
    pub fn inherited(&self) -> &InheritedMap {
        &self.applied.inherited
    }

    /// The inherited map as of the last entry if this replica is serving, and otherwise as of the commit point.
    pub(crate) fn inherited_tail(&self) -> &InheritedMap {
        let Role::Serving(s) = &self.role else { return self.inherited() };
        &s.inheritance.tail
    }

    /// Builds a new primary's `Inheritance` from the committed map and the uncommitted entries. Assumes that the previous
    /// primary granted a lease just now, because grants are not replicated.
    pub(super) fn replay_inheritance(&self, now: Time) -> Inheritance {
        let mut inheritance = Inheritance { tail: self.inherited().clone(), ..Default::default() };
        self.uncommitted().for_each(|entry| inheritance.tail.apply(&entry.change));
        if let Some(record) = self.record.as_ref().filter(|record| record.has_origin) {
            inheritance.grant_lease(now);
            let is_reported = record.active.is_some_and(|(_, token)| token == record.token);
            // The first primary of a segment has no predecessor.
            if !is_reported && record.epoch > Epoch(1) {
                inheritance.fence();
            }
        }
        inheritance
    }

    pub(super) fn inherit(&mut self, now: Time, chunks: Box<ChunkSet>, out: &mut Vec<Effect<P>>) {
        if self.serves().is_some() {
            self.append_change(None, 0, Change::Inherit { chunks }, out);
            self.push_new(out);
            self.serving_progress(now, out);
        }
    }
}
