//! The inherited blocks of a clone at its primary. See docs/internals/snapshots.md.
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

use tidewater_proto::{entry::Change, erasure::ChunkSet, inherited::InheritedMap};

use super::{Replica, Role, requests::RequestHandler};

/// A serving primary's view of the inherited blocks.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Inheritance {
    /// The inherited map as of the last entry of the log.
    pub(super) tail: InheritedMap,
}

impl<P: Clone> RequestHandler<'_, P> {
    pub(super) fn inherit(&mut self, chunks: Box<ChunkSet>) {
        if self.serving.is_active(self.log.commit) {
            self.append_change(None, 0, Change::Inherit { chunks });
            self.replicate();
        }
    }
}

impl<P: Clone> Replica<P> {
    /// The inherited map as of the commit point. It is meaningless while the replica is being filled.
    #[doc(hidden)]
    pub fn inherited(&self) -> &InheritedMap {
        &self.log.applied.inherited
    }

    /// The inherited map as of the last entry if this replica is serving, and otherwise as of the commit point.
    pub(crate) fn inherited_tail(&self) -> &InheritedMap {
        let Role::Serving(s) = &self.role else { return self.inherited() };
        &s.inheritance.tail
    }
}
