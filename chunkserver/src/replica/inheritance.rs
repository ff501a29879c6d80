//! The inherited blocks of a clone at its primary. See docs/internals/snapshots.md.
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

use tidewater_proto::{entry::Change, erasure::ChunkSet, inherited::InheritedMap};

use super::{Effect, Replica, Role, Time};

/// A serving primary's view of the inherited blocks.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Inheritance {
    /// The inherited map as of the last entry of the log.
    pub(super) tail: InheritedMap,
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

    /// Builds a new primary's `Inheritance` from the committed map and the uncommitted entries.
    pub(super) fn replay_inheritance(&self) -> Inheritance {
        let mut inheritance = Inheritance { tail: self.inherited().clone() };
        self.uncommitted().for_each(|entry| inheritance.tail.apply(&entry.change));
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
