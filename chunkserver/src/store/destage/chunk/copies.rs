//! Destages the targets of `Copy` entries.
//!
//! Recovery repeats a copy unless the target's row includes it, and would then read a newer source. The target's row
//! must therefore be durable before, or with, any change to the source's row or slot (INV-COPY).
//!
//! If the round replaces all of the source, the target is *renamed*: it takes over the source's old row and slot, in
//! the batch that would have freed them. Any other target is written to a slot of its own before the sources change.

use tidewater_proto::ids::{ReplicaId, Sequence};

use super::{ChunkOverlay, ChunkRow, Fault, Pending, mixed};
use crate::store::{extent_slots::ChunkId, overlay::Generation, read::reader::resolve};

/// A target that waits for its source's row.
pub(super) struct Rename {
    to: u32,
    changed: Sequence,
    /// The target's previous row.
    old: Option<ChunkRow>,
}

/// A target that needs a slot of its own.
pub(in crate::store::destage) struct LocalCopy<'a> {
    pub(in crate::store::destage) source: ChunkId,
    source_row: Option<ChunkRow>,
    to: u32,
    over: &'a ChunkOverlay,
    /// The target's previous row.
    old: Option<ChunkRow>,
}

impl Pending<'_> {
    /// Schedules the target `to` for a rename, or returns it for [`copy_locally`](Self::copy_locally).
    pub(in crate::store::destage) fn plan_copy<'a>(
        &mut self,
        generation: &'a Generation,
        (replica, to): ChunkId,
        old: Option<ChunkRow>,
    ) -> Result<Option<LocalCopy<'a>>, Fault> {
        let over = generation.chunk(replica, to).expect("listed from this generation");
        let from = over.source.expect("the chunk is the target of a copy");
        // An earlier attempt at this round has committed the target, and may have changed the source since.
        if let Some(done) = old.as_ref().filter(|row| row.changed >= over.changed) {
            self.put_row(replica, to, done);
            return Ok(None);
        }
        let source = (replica, from);
        let source_row = resolve(self.store, replica, from)?;
        let is_stored = over.blocks.is_empty()
            && !over.zeroed
            && source_row.as_ref().is_some_and(|row| row.place.is_some() && row.references == 1);
        // A zeroed chunk is never written in place, so its old row passes through `free`.
        let is_replaced = generation.chunk(replica, from).is_some_and(|newer| newer.zeroed);
        if is_stored && is_replaced && !self.renames.contains_key(&source) {
            self.renames.insert(source, Rename { to, changed: over.changed, old });
            return Ok(None);
        }
        Ok(Some(LocalCopy { source, source_row, to, over, old }))
    }

    /// Writes and commits the targets. They keep the sources' checksums, so that corruption stays detectable.
    pub(in crate::store::destage) fn copy_locally(
        &mut self,
        copies: &[LocalCopy<'_>],
    ) -> Result<(), Fault> {
        if copies.is_empty() {
            return Ok(());
        }
        for copy in copies {
            let (replica, _) = copy.source;
            let (mut row, data) = self.merge_chunk(copy.source_row.as_ref(), copy.over)?;
            // Even a target without data gets a slot, because only its row stops recovery from repeating the copy.
            self.place(replica, &mut row, copy.old.as_ref(), &data)?;
            self.settle(replica, copy.to, &row, copy.old.as_ref());
            self.end_chunk()?;
        }
        self.commit()
    }

    /// Gives a source's old row to its target. The caller replaces or removes that row in the same batch.
    pub(super) fn rename(&mut self, replica: ReplicaId, source_row: &ChunkRow, rename: &Rename) {
        for (place, block) in mixed::places(source_row) {
            self.enter(place, block, replica, rename.to);
        }
        // Recovery and catch-up select chunks by their last change, which is the copy and not the source's last write.
        let row = ChunkRow { changed: rename.changed, ..source_row.clone() };
        self.settle(replica, rename.to, &row, rename.old.as_ref());
    }
}
