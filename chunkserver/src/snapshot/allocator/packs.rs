//! The free space of the packs: the chunks of the snapshot area that hold single blocks for all snapshots.
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
};

use tidewater_proto::inherited::BlockSet;

use crate::snapshot::{BLOCKS, index::PACK_CHUNKS};

/// The packs that are to be emptied, each with the positions of its records in the index.
pub(in crate::snapshot) type SparsePacks = BTreeMap<u32, Vec<u32>>;

/// For each pack, the blocks that records refer to, and the positions of those records in the index.
#[derive(Debug, Default)]
pub(in crate::snapshot) struct References(BTreeMap<u32, (BlockSet, Vec<u32>)>);

impl References {
    pub(in crate::snapshot) fn insert(&mut self, position: u32, block: u32) {
        let (used, positions) = self.0.entry(block / BLOCKS).or_default();
        used.insert(block % BLOCKS);
        // Only a pack that is under half full is ever emptied.
        if used.len() < BLOCKS / 2 {
            positions.push(position);
        } else {
            *positions = Vec::new();
        }
    }
}

#[derive(Debug, Default)]
pub(super) struct Packs {
    /// The blocks that records refer to, or that are being written. No set is empty.
    used: BTreeMap<u32, BlockSet>,
    /// The packs whose gaps may be filled.
    open: BTreeSet<u32>,
}

impl Packs {
    /// Finds the gaps, and chooses the packs to empty: those under half full, as far as the others have room.
    /// Their gaps stay unused until they are [reopened](Self::reopen).
    pub(super) fn reset(&mut self, References(mut references): References) -> SparsePacks {
        self.used = references.iter().map(|(&pack, &(used, _))| (pack, used)).collect();
        self.open.clear();
        let mut sparse = SparsePacks::new();
        let mut by_use: Vec<_> = self.used.iter().map(|(&p, used)| (used.len(), p)).collect();
        by_use.sort_unstable();
        let gaps: u32 = by_use.iter().map(|(used, _)| BLOCKS - used).sum();
        for (rank, (used, pack)) in (1..).zip(by_use) {
            // Emptying a pack takes its own gaps, and as many others as it has blocks.
            if used < BLOCKS / 2 && rank * BLOCKS <= gaps {
                let (_, positions) = references.remove(&pack).expect("the pack is in use");
                sparse.insert(pack, positions);
            } else {
                self.reopen(pack);
            }
        }
        sparse
    }

    pub(super) fn contains(&self, chunk: u32) -> bool {
        self.used.contains_key(&chunk)
    }

    /// Number of blocks, at most those of one chunk, that fit without a new pack.
    pub(super) fn gaps(&self) -> u32 {
        let gaps =
            self.open.iter().take(BLOCKS as usize).map(|pack| BLOCKS - self.used[pack].len());
        gaps.sum::<u32>().min(BLOCKS)
    }

    /// The pack to fill next. A new pack is the first chunk for which `is_free` holds.
    pub(super) fn choose(&self, is_free: impl Fn(u32) -> bool) -> Option<u32> {
        let new = || PACK_CHUNKS.clone().find(|&chunk| !self.contains(chunk) && is_free(chunk));
        self.open.first().copied().or_else(new)
    }

    /// Takes between one and `count` consecutive blocks of a [chosen](Self::choose) pack.
    pub(super) fn allocate(&mut self, pack: u32, count: u32) -> Range<u32> {
        let used = self.used.entry(pack).or_default();
        let gap = (BlockSet::ALL - *used).runs().next().expect("an open pack has a gap");
        let taken = gap.start..gap.end.min(gap.start + count);
        *used = *used | BlockSet::within(0, taken.clone());
        self.open.remove(&pack);
        self.reopen(pack);
        pack * BLOCKS + taken.start..pack * BLOCKS + taken.end
    }

    /// Frees a block. Returns its pack if that is now empty.
    pub(super) fn release(&mut self, block: u32) -> Option<u32> {
        let pack = block / BLOCKS;
        let used = self.used.get_mut(&pack).expect("the block is in use");
        if *used == BlockSet::ALL {
            self.open.insert(pack);
        }
        *used = *used - BlockSet::within(pack, block..block + 1);
        used.is_empty().then(|| {
            self.used.remove(&pack);
            self.open.remove(&pack);
            pack
        })
    }

    pub(super) fn reopen(&mut self, pack: u32) {
        if self.used.get(&pack).is_some_and(|used| *used != BlockSet::ALL) {
            self.open.insert(pack);
        }
    }
}
