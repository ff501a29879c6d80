//! Tracks which live blocks are preserved for the newest snapshot, and chooses those to preserve next.
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

use std::{collections::BTreeMap, ops::Range};

use tidewater_proto::{inherited::BlockSet, peer::Refusal};

use super::Overwrite;
use crate::snapshot::{BLOCKS, Context, index::Record};

/// A write that continues this many preserved blocks is sequential, and preserves the remainder of its chunk.
const SEQUENTIAL_BLOCKS: u32 = 32;
/// The unit of preservation on a hard disk, where reading a scattered snapshot costs a seek for each unit.
const HARD_DISK_BLOCKS: u32 = 16;

type ByChunk = BTreeMap<u32, BlockSet>;

fn blocks_of(sets: &ByChunk, chunk: u32) -> BlockSet {
    sets.get(&chunk).copied().unwrap_or_default()
}

/// The bitmaps that let a write pass without the index.
#[derive(Debug, Default)]
pub(super) struct Coverage {
    /// The snapshot that `preserved` and `known_zero` refer to, or 0.
    snapshot: u64,
    /// The blocks whose records cover the snapshot and are sequenced.
    preserved: ByChunk,
    /// Blocks that were read as zeroes and got no record. Zeroing them takes nothing from a snapshot, and any other change
    /// preserves them first.
    known_zero: ByChunk,
    /// The blocks that are being preserved. No change to them may pass.
    pending: ByChunk,
    /// Blocks that could not be preserved. The changes that wait for them get the refusal.
    refused: Vec<(Range<u32>, Refusal)>,
}

impl Coverage {
    pub(super) fn snapshot(&self) -> u64 {
        self.snapshot
    }

    /// Switches to another snapshot. Pending blocks stay pending, because their steps are still running.
    pub(super) fn reset(&mut self, snapshot: u64, preserved: ByChunk) {
        self.snapshot = snapshot;
        self.preserved = preserved;
        self.known_zero.clear();
    }

    /// Must follow the loss of the records from which the bitmaps were built.
    pub(super) fn forget(&mut self) {
        self.reset(0, ByChunk::new());
    }

    pub(super) fn is_idle(&self) -> bool {
        self.pending.is_empty()
    }

    pub(super) fn pending(&self, chunk: u32) -> BlockSet {
        blocks_of(&self.pending, chunk)
    }

    pub(super) fn pending_count(&self) -> u32 {
        self.pending.values().map(|blocks| blocks.len()).sum()
    }

    /// Those of `blocks` whose contents the snapshot would lose by a write, or by a change that `zeroes` them.
    pub(super) fn unprotected(&self, chunk: u32, blocks: BlockSet, zeroes: bool) -> BlockSet {
        let unchanged = if zeroes { blocks_of(&self.known_zero, chunk) } else { BlockSet::NONE };
        blocks - blocks_of(&self.preserved, chunk) - unchanged
    }

    /// The blocks of a chunk that are preserved, or will be.
    fn taken(&self, chunk: u32) -> BlockSet {
        blocks_of(&self.preserved, chunk) | self.pending(chunk)
    }

    pub(super) fn start(&mut self, chunk: u32, blocks: BlockSet) {
        let repeated = self.taken(chunk) & blocks;
        assert!(repeated.is_empty(), "INV-PRESERVE: a block is preserved once for a snapshot");
        self.pending.insert(chunk, self.pending(chunk) | blocks);
    }

    /// Ends the work on consecutive blocks of one chunk, whether or not it has succeeded.
    pub(super) fn end(&mut self, blocks: Range<u32>) {
        let chunk = blocks.start / BLOCKS;
        let ended = BlockSet::within(chunk, blocks);
        let pending = self.pending.entry(chunk).or_default();
        assert!((ended - *pending).is_empty(), "INV-PRESERVE: changes wait for a block's copy");
        *pending = *pending - ended;
        if pending.is_empty() {
            self.pending.remove(&chunk);
        }
    }

    /// Marks a sequenced record's block as preserved, unless the record predates the newest snapshot.
    pub(super) fn mark_preserved(&mut self, record: Record) {
        if record.covers(self.snapshot) {
            self.preserved.entry(record.block / BLOCKS).or_default().insert(record.block % BLOCKS);
        }
    }

    /// Marks a block that was read as zeroes, unless the read predates the newest snapshot.
    pub(super) fn mark_zero(&mut self, record: Record) {
        if record.upto == self.snapshot {
            self.known_zero.entry(record.block / BLOCKS).or_default().insert(record.block % BLOCKS);
        }
    }

    pub(super) fn refuse(&mut self, blocks: Range<u32>, refusal: Refusal) {
        self.refused.push((blocks, refusal));
    }

    pub(super) fn refusal(&self, chunk: u32, blocks: BlockSet) -> Option<Refusal> {
        let overlaps = |range| !(BlockSet::within(chunk, range) & blocks).is_empty();
        let found = self.refused.iter().find(|(range, _)| overlaps(range.clone()));
        found.map(|(_, refusal)| refusal.clone())
    }

    pub(super) fn end_pass(&mut self) {
        self.refused.clear();
    }

    /// Adds the blocks that are cheaper to preserve now than on their own.
    pub(super) fn widen(
        &self,
        change: Overwrite,
        missing: BlockSet,
        context: &Context<'_>,
    ) -> BlockSet {
        let chunk = change.chunk;
        let mut wanted = missing;
        let first = chunk * BLOCKS + missing.runs().next().map_or(0, |run| run.start);
        if let Some(start) = first.checked_sub(SEQUENTIAL_BLOCKS) {
            let is_taken = |of| (BlockSet::within(of, start..first) - self.taken(of)).is_empty();
            if is_taken(chunk) && (change.follows_copy || is_taken(start / BLOCKS)) {
                wanted = BlockSet::within(chunk, first..u32::MAX);
            }
        }
        if context.stored.is_on_hard_disk(chunk) {
            for Range { start, end } in missing.runs() {
                let unit = start - start % HARD_DISK_BLOCKS..end.next_multiple_of(HARD_DISK_BLOCKS);
                wanted = wanted | BlockSet::within(0, unit);
            }
        }
        wanted - self.taken(chunk)
    }
}
