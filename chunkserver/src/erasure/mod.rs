//! Decides when a segment's chunks are coded, recoded and thawed, as pure state machines. See
//! docs/internals/erasure.md.
//!
//! These decisions affect only space and speed. The [replica](crate::replica) checks every `Code` entry and every
//! thaw when it sequences them.
//!
//! | module | responsibility |
//! | --- | --- |
//! | `ages` | how long ago each sequence was committed |
//! | `job` | the builds, drains and reports of one term of a primary |
//! | `selection` | which chunks a new base gets, and whether it is worth building |
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

mod ages;
mod job;
mod selection;
#[cfg(test)]
mod tests;

use tidewater_proto::{
    coded::CodedMap,
    erasure::{BaseState, ChunkSet, Coding},
    ids::{BaseId, Epoch, Revision},
};

pub(crate) use ages::WriteAges;
pub(crate) use job::{Command, Job};

/// A segment as its active primary sees it.
pub(crate) struct View<'a> {
    pub(crate) epoch: Epoch,
    /// Revision of the record that `coding` comes from.
    pub(crate) revision: Revision,
    pub(crate) coding: &'a Coding,
    /// The coded map as of the commit point.
    pub(crate) coded: &'a CodedMap,
    /// The bases that uncommitted `Code` entries name.
    pub(crate) uncommitted: &'a [BaseId],
    /// The chunks that have data in slots and inherit nothing, outside the snapshot area.
    pub(crate) replicated: ChunkSet,
    /// The number of a clone's chunks that have data in slots, but cannot be coded because they inherit blocks.
    pub(crate) partly_inherited: u32,
    /// The replicated chunks that the policy allows to be coded.
    pub(crate) cold: ChunkSet,
}

impl View<'_> {
    /// The chunks that refer to a base in this state.
    fn referring_to(&self, state: BaseState) -> ChunkSet {
        let is_in_state = |id| self.coding.base(id).is_some_and(|base| base.state == state);
        let bases = self.coded.bases().filter(|(id, _)| is_in_state(*id));
        bases.fold(ChunkSet::default(), |all, (_, chunks)| all.union(chunks))
    }
}
