//! Loads, extends, prunes, writes and evicts the block index, one activity at a time.
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

use std::{collections::BTreeSet, ops::Range, time::Duration};

use tidewater_proto::{entry::Payload, geometry::Extent, snapshot::UNPLACED};

use super::{BlockStep, packer::Item};
use crate::{
    replica::Time,
    snapshot::{
        Area, BLOCKS, Context,
        allocator::References,
        index::{INDEX_CHUNKS, Index, Pruning, RECORDS_PER_BLOCK},
        table::IndexHeader,
        table_store::TableStore,
    },
};

/// The size of a new index. It then doubles, by at most one chunk at a time.
const INDEX_BLOCKS_MIN: u32 = 8;
/// Interval between reads of a damaged index. A replica with an intact one may return.
const REREAD: Duration = Duration::from_secs(1);

pub(super) fn capacity(header: IndexHeader) -> usize {
    (header.blocks * RECORDS_PER_BLOCK) as usize
}

fn index_extent(blocks: Range<u32>) -> Extent {
    let first = INDEX_CHUNKS.start * BLOCKS;
    Extent::of_blocks(first + blocks.start..first + blocks.end)
}

#[derive(Debug, Default)]
enum Activity {
    #[default]
    Idle,
    /// `partial` has the records of the blocks before `first`.
    Loading {
        partial: Index,
        first: u32,
    },
    Pruning(Box<Pruning>, References),
    /// `blocks` is the size of the index afterwards.
    Extending {
        blocks: u32,
    },
    /// The `dirty` blocks are written in ascending order, so that the stored index is valid after every write.
    Writing {
        dirty: BTreeSet<u32>,
        is_unanswered: bool,
    },
}

/// The state of a load after one of its reads.
pub(super) enum Loaded {
    Partly,
    Completely,
    Damaged,
}

/// The result of a pruning.
pub(super) enum Pruned {
    Empty,
    /// The index is being rewritten, and its records refer to these blocks.
    Remaining(References),
}

#[derive(Debug, Default)]
pub(super) struct IndexStore {
    /// `None` until a request needs the index, and while it is damaged or being pruned.
    index: Option<Index>,
    activity: Activity,
    /// Rises each time the index is pruned. A packed block moves at most once per generation, so a read of a pack is
    /// repeated if the generation changed while it ran.
    generation: u64,
    reread_at: Option<Time>,
}

impl IndexStore {
    /// The index, if at least the records that an append needs are in memory.
    pub(super) fn get(&self) -> Option<&Index> {
        self.index.as_ref()
    }

    pub(super) fn complete(&self) -> Option<&Index> {
        self.get().filter(|index| index.is_complete())
    }

    pub(super) fn generation(&self) -> u64 {
        self.generation
    }

    /// The records in memory that count against the shard's budget. Returns `None` if the index has yet to be loaded.
    pub(super) fn cached(&self) -> Option<usize> {
        match &self.activity {
            Activity::Loading { partial, .. } => Some(partial.cached()),
            Activity::Pruning(pruning, _) => Some(pruning.cached()),
            _ => self.complete().map(|index| if index.is_evictable() { index.cached() } else { 0 }),
        }
    }

    pub(super) fn is_idle(&self) -> bool {
        matches!(self.activity, Activity::Idle)
    }

    pub(super) fn is_pruning(&self) -> bool {
        matches!(self.activity, Activity::Pruning(..))
    }

    /// Whether a load has failed too recently to try another.
    pub(super) fn is_unreadable(&self) -> bool {
        self.reread_at.is_some()
    }

    pub(super) fn expire_damage(&mut self, now: Time) {
        self.reread_at.take_if(|at| now >= *at);
    }

    fn start(&mut self, activity: Activity) {
        assert!(self.is_idle(), "INV-INDEX: the index has one activity at a time");
        self.activity = activity;
    }

    /// Drops the records that appends do not need. Returns false if there are none, or if they are being written.
    pub(super) fn evict(&mut self) -> bool {
        let is_writing = matches!(self.activity, Activity::Writing { .. });
        match &mut self.index {
            Some(index) if index.is_evictable() && !is_writing => {
                index.evict();
                true
            }
            _ => false,
        }
    }

    /// Drops the index, even in the middle of its pruning or writing. Returns false if that is useless or impossible.
    pub(super) fn abandon(&mut self) -> bool {
        if !self.is_pruning() && !self.get().is_some_and(Index::is_evictable) {
            return false;
        }
        match &mut self.activity {
            Activity::Loading { .. } | Activity::Extending { .. } => return false,
            Activity::Idle | Activity::Pruning(..) => self.activity = Activity::Idle,
            // The activity lasts until its write is answered, so that the next load sees that write.
            Activity::Writing { dirty, .. } => dirty.clear(),
        }
        self.index = None;
        true
    }

    /// Replaces the index with an empty one, without reading it.
    pub(super) fn clear(&mut self, store: &mut TableStore) {
        assert!(self.is_idle(), "INV-INDEX: the index is dropped between activities");
        store.set_index(IndexHeader::default());
        self.index = Some(Index::default());
        self.reread_at = None;
    }

    pub(super) fn start_load(&mut self, header: IndexHeader, context: &mut Context<'_>) {
        self.read(Index::with_capacity(capacity(header)), 0, header, context);
    }

    fn read(&mut self, partial: Index, first: u32, header: IndexHeader, context: &mut Context<'_>) {
        self.start(Activity::Loading { partial, first });
        BlockStep::Load.read(index_extent(first..header.blocks.min(first + BLOCKS)), context);
    }

    pub(super) fn cancel_load(&mut self) {
        self.activity = Activity::Idle;
    }

    /// Decodes `count` blocks, and reads the next ones. `data` is `None` if they are corrupt.
    pub(super) fn loaded(
        &mut self,
        now: Time,
        data: Option<&Payload>,
        count: u32,
        store: &mut TableStore,
        context: &mut Context<'_>,
    ) -> Loaded {
        let Activity::Loading { mut partial, first } = std::mem::take(&mut self.activity) else {
            panic!("INV-INDEX: a load lasts until its reply");
        };
        let header = store.table().index();
        context.work += count as usize;
        if data.and_then(|data| partial.decode(first, &data.data)).is_none() {
            self.index = None;
            self.reread_at = Some(now.after(REREAD));
            if !header.is_damaged() {
                // Later snapshots get only versions, and so stay readable.
                let damaged_upto = store.table().newest().unwrap_or(UNPLACED);
                store.set_index(IndexHeader { damaged_upto, ..header });
            }
            Loaded::Damaged
        } else if first + count < header.blocks {
            self.read(partial, first + count, header, context);
            Loaded::Partly
        } else {
            self.index = Some(partial);
            store.set_index(IndexHeader { damaged_upto: 0, ..header });
            Loaded::Completely
        }
    }

    pub(super) fn start_pruning(&mut self, store: &TableStore) {
        assert!(store.is_synced(), "INV-AREA: a deletion commits before its blocks are freed");
        let index = self.index.take().expect("INV-INDEX: only a loaded index is pruned");
        // No record covers a later snapshot, and a later deletion schedules another pruning.
        let snapshots = store.table().snapshots().keys().copied().collect();
        let pruning = Box::new(Pruning::new(index, snapshots));
        self.start(Activity::Pruning(pruning, References::default()));
    }

    /// Continues a pruning, if any. Returns its result after the last slice.
    pub(super) fn prune_slice(&mut self, context: &mut Context<'_>) -> Option<Pruned> {
        let Activity::Pruning(pruning, references) = &mut self.activity else { return None };
        context.work += pruning.advance(|position, block| references.insert(position, block));
        if !pruning.is_done() {
            return None;
        }
        let Activity::Pruning(pruning, references) = std::mem::take(&mut self.activity) else {
            unreachable!("matched above");
        };
        let (index, changed) = pruning.finish();
        if index.len() == 0 {
            return Some(Pruned::Empty);
        }
        self.index = Some(index);
        self.generation += 1;
        self.start(Activity::Writing { dirty: changed.collect(), is_unanswered: false });
        Some(Pruned::Remaining(references))
    }

    /// Marks more blocks as part of the index. The header lists only marked blocks, so a lost one is noticed.
    pub(super) fn extend(&mut self, area: &mut Area, context: &mut Context<'_>) {
        let first = area.store.table().index().blocks;
        let end = (2 * first).max(INDEX_BLOCKS_MIN).min((first / BLOCKS + 1) * BLOCKS);
        let extent = index_extent(first..end);
        if area.allocator.claim_index_chunk(extent.chunks().start) {
            self.start(Activity::Extending { blocks: end });
            let data = Payload::new(extent, Index::default().encode(first..end).into());
            BlockStep::Extend.write(extent, data, context);
        }
    }

    /// Returns the size, in blocks, that the index has if the extension has succeeded.
    pub(super) fn end_extension(&mut self) -> u32 {
        let Activity::Extending { blocks } = std::mem::take(&mut self.activity) else {
            panic!("INV-INDEX: an extension lasts until its reply");
        };
        blocks
    }

    /// Enters the records of a round in memory. [`write_next`](Self::write_next) then stores them.
    pub(super) fn insert(&mut self, items: &[Item], header: IndexHeader) {
        let index = self.index.as_mut().expect("a round starts only with an index");
        let mut dirty = BTreeSet::new();
        for item in items {
            let position = if let Some(old) = item.moved_from {
                index.relocate(old.position, item.record.place());
                old.position
            } else {
                index.push(item.record)
            };
            let block = position / RECORDS_PER_BLOCK;
            assert!(block < header.blocks, "INV-INDEX: the header covers every record");
            dirty.insert(block);
        }
        self.start(Activity::Writing { dirty, is_unanswered: false });
    }

    /// Writes the next dirty blocks, if that is due. Returns true once, when all are sequenced.
    pub(super) fn write_next(&mut self, context: &mut Context<'_>) -> bool {
        let Activity::Writing { dirty, is_unanswered } = &mut self.activity else { return false };
        if *is_unanswered {
            return false;
        }
        if let Some(&first) = dirty.first()
            && let Some(index) = &self.index
        {
            let is_end = |block: &u32| block.is_multiple_of(BLOCKS) || !dirty.contains(block);
            let end = (first + 1..=first + BLOCKS).find(is_end).expect("a chunk ends");
            let extent = index_extent(first..end);
            let data = Payload::new(extent, index.encode(first..end).into());
            context.work += extent.blocks().len();
            *is_unanswered = true;
            BlockStep::Index.write(extent, data, context);
            return false;
        }
        self.activity = Activity::Idle;
        // An evicted index is not charged, so it must not grow.
        if let Some(index) = self.index.as_mut().filter(|index| !index.is_complete()) {
            index.evict();
        }
        true
    }

    /// Handles the reply to a write that has stored `count` blocks.
    pub(super) fn written(&mut self, count: u32) {
        let Activity::Writing { dirty, is_unanswered } = &mut self.activity else {
            panic!("INV-INDEX: a write lasts until its reply");
        };
        *is_unanswered = false;
        for _ in 0..count {
            dirty.pop_first();
        }
    }
}
