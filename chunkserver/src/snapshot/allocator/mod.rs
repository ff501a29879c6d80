//! Allocates the snapshot area to versions, packs and the block index, and frees its unreferenced chunks.
//!
//! Nothing here is stored. A new primary finds the garbage by comparing the replica's chunks with the table and the index.
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

mod packs;

use std::{collections::BTreeSet, ops::Range};

use tidewater_proto::peer::Action;

use self::packs::Packs;
pub(super) use self::packs::{References, SparsePacks};
use super::{
    BLOCKS, Context, Step, Stored, chunks_extent,
    index::INDEX_CHUNKS,
    table::{TABLE_CHUNK, Table},
};

/// Chunks freed by one entry.
const SWEEP_MAX: u32 = 256;
const VERSION_CHUNKS: Range<u32> = TABLE_CHUNK + 1..INDEX_CHUNKS.start;

/// The state of a chunk of the snapshot area.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ChunkUse {
    /// Becomes `Reserved` for a version, or `Used` by a pack or the index.
    Free,
    /// A copy to the chunk is in progress. Becomes `Used`, or `Garbage` if the copy fails or is no longer needed.
    Reserved,
    /// Holds a version, a pack or a part of the index. Becomes `Garbage`.
    Used,
    /// May have data that nothing refers to. Becomes `Sweeping`, or `Reserved`, because a version replaces all that data.
    Garbage,
    /// A discard is in progress, and could undo a write. Becomes `Free`, or `Garbage` if the discard is refused.
    Sweeping,
}

/// The free space of one segment's snapshot area.
#[derive(Debug, Default)]
pub(super) struct Allocator {
    reserved: BTreeSet<u32>,
    garbage: BTreeSet<u32>,
    sweeping: Range<u32>,
    packs: Packs,
    /// The chunks of the index and the packs that this term has written. The store may not list them yet.
    written: BTreeSet<u32>,
}

impl Allocator {
    /// Returns the chunk's state. `Used` takes precedence, so that the assertions catch a needed chunk that is listed as garbage.
    fn state(&self, chunk: u32, table: &Table) -> ChunkUse {
        let index = INDEX_CHUNKS.start..index_end(table);
        if table.has_version_in(chunk) || index.contains(&chunk) || self.packs.contains(chunk) {
            ChunkUse::Used
        } else if self.reserved.contains(&chunk) {
            ChunkUse::Reserved
        } else if self.sweeping.contains(&chunk) {
            ChunkUse::Sweeping
        } else if self.garbage.contains(&chunk) {
            ChunkUse::Garbage
        } else {
            ChunkUse::Free
        }
    }

    pub(super) fn is_idle(&self) -> bool {
        self.garbage.is_empty() && self.sweeping.is_empty()
    }

    /// The chunks that a new version may use.
    pub(super) fn free_versions(&self, table: &Table) -> impl Iterator<Item = u32> {
        let is_free =
            |chunk: &u32| !self.sweeping.contains(chunk) && !self.reserved.contains(chunk);
        table.unused_chunks().filter(is_free)
    }

    /// Reserves a chunk until [`release_version`](Self::release_version). Returns `None` if the table is full.
    pub(super) fn reserve_version(&mut self, table: &Table) -> Option<u32> {
        let chunk = self.free_versions(table).next()?;
        self.garbage.remove(&chunk);
        assert_eq!(self.state(chunk, table), ChunkUse::Free, "INV-AREA: chunk {chunk} has one use");
        self.reserved.insert(chunk);
        Some(chunk)
    }

    /// Ends a reservation. Unless the table now lists the chunk, it is swept: even after a refused copy, it may have the
    /// data of an earlier use.
    pub(super) fn release_version(&mut self, chunk: u32, table: &Table) {
        let was_reserved = self.reserved.remove(&chunk);
        assert!(was_reserved, "INV-AREA: chunk {chunk} is reserved during its copy");
        match self.state(chunk, table) {
            ChunkUse::Used => {}
            ChunkUse::Free => {
                self.garbage.insert(chunk);
            }
            state => panic!("INV-AREA: chunk {chunk} became {state:?} during its copy"),
        }
    }

    /// Ends a reservation like `release_version`, but does not mark the chunk as garbage if it has no data.
    pub(super) fn cancel_version(&mut self, chunk: u32, table: &Table, stored: &dyn Stored) {
        self.release_version(chunk, table);
        if !stored.holds(chunk) {
            self.garbage.remove(&chunk);
        }
    }

    /// Marks as garbage the stored versions that the table does not list, which a deletion or a failover can leave behind.
    pub(super) fn collect_versions(&mut self, table: &Table, stored: &dyn Stored) {
        for chunk in stored.chunks() {
            let is_needed = matches!(self.state(chunk, table), ChunkUse::Used | ChunkUse::Reserved);
            if VERSION_CHUNKS.contains(&chunk) && !is_needed {
                self.garbage.insert(chunk);
            }
        }
    }

    /// Claims a chunk for the index. Returns false while a sweep could undo a write to it.
    pub(super) fn claim_index_chunk(&mut self, chunk: u32) -> bool {
        let is_usable = self.is_usable(chunk);
        if is_usable {
            self.written.insert(chunk);
        }
        is_usable
    }

    fn is_usable(&self, chunk: u32) -> bool {
        !self.garbage.contains(&chunk) && !self.sweeping.contains(&chunk)
    }

    /// Rebuilds the state of the packs from `references`, and returns the sparse packs that should be emptied.
    pub(super) fn reset_packs(&mut self, references: References) -> SparsePacks {
        self.packs.reset(references)
    }

    /// Number of blocks, at most those of one chunk, that fit without a new pack.
    pub(super) fn gaps(&self) -> u32 {
        self.packs.gaps()
    }

    /// Takes between one and `count` consecutive blocks of a pack.
    pub(super) fn allocate_blocks(&mut self, count: u32) -> Option<Range<u32>> {
        let pack = self.packs.choose(|chunk| self.is_usable(chunk))?;
        self.written.insert(pack);
        Some(self.packs.allocate(pack, count))
    }

    pub(super) fn release_block(&mut self, block: u32) {
        self.garbage.extend(self.packs.release(block));
    }

    /// Allows new blocks in a sparse pack that is no longer being emptied.
    pub(super) fn reopen_pack(&mut self, pack: u32) {
        self.packs.reopen(pack);
    }

    /// Marks as garbage the packs without records, and the chunks beyond the end of the index.
    pub(super) fn collect_packs(&mut self, table: &Table, stored: &dyn Stored) {
        let first = index_end(table);
        let is_unused = |chunk: &u32| *chunk >= first && !self.packs.contains(*chunk);
        self.garbage.extend(self.written.extract_if(.., is_unused));
        self.garbage.extend(stored.chunks().into_iter().filter(is_unused));
    }

    /// Discards the first run of garbage, unless a sweep is in progress.
    pub(super) fn start_sweep(&mut self, table: &Table, context: &mut Context<'_>) {
        if !self.sweeping.is_empty() {
            return;
        }
        let Some(first) = self.garbage.pop_first() else { return };
        let mut count = 1;
        while count < SWEEP_MAX && self.garbage.remove(&(first + count)) {
            count += 1;
        }
        self.sweeping = first..first + count;
        assert!(first > TABLE_CHUNK, "INV-AREA: a sweep spares the live chunks and the table");
        // Packs are not checked, because a corrupt index that is loaded again can refer to any pack.
        for chunk in self.sweeping.clone().filter(|&chunk| chunk < INDEX_CHUNKS.end) {
            let state = self.state(chunk, table);
            assert_eq!(state, ChunkUse::Sweeping, "INV-AREA: swept chunk {chunk} has no use");
        }
        let extent = chunks_extent(first, count);
        context.submit(Step::Sweep, Action::Zero { extent, discard: true });
    }

    pub(super) fn end_sweep(&mut self, is_done: bool) {
        let swept = std::mem::take(&mut self.sweeping);
        assert!(!swept.is_empty(), "INV-AREA: a sweep lasts until its reply");
        if !is_done {
            self.garbage.extend(swept);
        }
    }
}

/// The first chunk after the block index.
fn index_end(table: &Table) -> u32 {
    INDEX_CHUNKS.start + table.index().blocks.div_ceil(BLOCKS)
}
