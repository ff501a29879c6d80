//! The block index: one record for each block that was preserved on its own. Its layout is in
//! docs/reference/formats.md.
//!
//! A block's records are in the order of their creation, and the first that covers a snapshot counts. Removing
//! records keeps that order and moves the others only towards the start. An index that is rewritten in ascending order
//! is therefore valid after every write, although it may then repeat records.
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

use std::{collections::BTreeMap, ops::Range};

use bytes::{Buf as _, BufMut as _};
use tidewater_proto::{
    geometry::{BLOCK_BYTES, CHUNK_BLOCKS, SNAPSHOT_AREA},
    inherited::BlockSet,
};

use super::{BLOCKS, table::TABLE_CHUNK};

/// The chunks that the index may occupy. They follow those of the versions.
pub(crate) const INDEX_CHUNKS: Range<u32> = 53_248..53_280;
/// The chunks that may hold preserved blocks.
pub(crate) const PACK_CHUNKS: Range<u32> = INDEX_CHUNKS.end..SNAPSHOT_AREA.end;
pub(super) const RECORDS_PER_BLOCK: u32 = 170;
pub(super) const INDEX_BLOCKS_MAX: u32 = (INDEX_CHUNKS.end - INDEX_CHUNKS.start) * BLOCKS;
pub(crate) const RECORDS_MAX: u32 = INDEX_BLOCKS_MAX * RECORDS_PER_BLOCK;
/// The records of one chunk of the index. No step decodes, prunes or allocates more.
const SLICE_RECORDS: usize = CHUNK_BLOCKS * RECORDS_PER_BLOCK as usize;

const BLOCK: usize = BLOCK_BYTES as usize;
const MAGIC: &[u8; 8] = b"TWINDEX1";
const HOLE: u32 = 0;
const INHERITED: u32 = 1;

const _: () = assert!(16 + 24 * RECORDS_PER_BLOCK as usize == BLOCK);
const _: () = assert!(2 * RECORDS_MAX / BLOCKS < PACK_CHUNKS.end - PACK_CHUNKS.start);

/// Where the contents of a block are found.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Place {
    /// In this block of the replica: the live one, or one of a version or a pack.
    Stored(u32),
    /// The block consists of zeroes.
    Hole,
    /// In the parent snapshot.
    Inherited,
}

/// The preserved contents of `block`, as seen by snapshots with ids in `(after, upto]`. The default is unused.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Record {
    pub(super) block: u32,
    /// A block of a pack, [`HOLE`] or [`INHERITED`].
    place: u32,
    pub(super) after: u64,
    pub(super) upto: u64,
}

impl Record {
    /// A record of a hole.
    pub(super) fn new(block: u32, after: u64, upto: u64) -> Self {
        Self { block, place: HOLE, after, upto }
    }

    pub(super) fn at(self, place: Place) -> Self {
        let place = match place {
            Place::Stored(block) => block,
            Place::Hole => HOLE,
            Place::Inherited => INHERITED,
        };
        Self { place, ..self }
    }

    pub(super) fn place(self) -> Place {
        match self.place {
            HOLE => Place::Hole,
            INHERITED => Place::Inherited,
            block => Place::Stored(block),
        }
    }

    /// The block of a pack that holds the data, if there is any.
    pub(super) fn packed(self) -> Option<u32> {
        (self.place > INHERITED).then_some(self.place)
    }

    pub(super) fn covers(self, snapshot: u64) -> bool {
        self.after < snapshot && snapshot <= self.upto
    }

    /// The snapshots that resolve to this record. `covered` is the highest `upto` of the block's earlier records, and is
    /// raised to include this one.
    fn seen_by<'a>(self, covered: &mut u64, snapshots: &'a [u64]) -> &'a [u64] {
        let above = |id: u64| snapshots.partition_point(|&snapshot| snapshot <= id);
        let seen_by = above(self.after.max(*covered))..above(self.upto);
        *covered = self.upto.max(*covered);
        snapshots.get(seen_by).unwrap_or_default()
    }

    fn is_valid(self) -> bool {
        self.block < TABLE_CHUNK * BLOCKS
            && self.after < self.upto
            && self.packed().is_none_or(|block| PACK_CHUNKS.contains(&(block / BLOCKS)))
    }
}

/// The records in memory: all of them, or only those that an append rewrites.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Index {
    /// The position of the first record in `records`.
    first: u32,
    records: Vec<Record>,
    /// For each chunk, the positions of its records in the index. Empty unless the entire index is in memory.
    by_chunk: BTreeMap<u32, Vec<u32>>,
    /// No record covers a snapshot with a higher id.
    upto: u64,
}

impl Index {
    pub(super) fn with_capacity(records: usize) -> Self {
        Self { records: Vec::with_capacity(records), ..Self::default() }
    }

    pub(super) fn len(&self) -> u32 {
        self.first + self.records.len() as u32
    }

    pub(super) fn is_complete(&self) -> bool {
        self.first == 0
    }

    /// Number of records for which memory is allocated.
    pub(super) fn cached(&self) -> usize {
        self.records.capacity()
    }

    /// Whether the index is complete, and longer than what [`evict`](Self::evict) keeps.
    pub(super) fn is_evictable(&self) -> bool {
        self.is_complete() && self.len() >= RECORDS_PER_BLOCK
    }

    /// Keeps only the records of the last block.
    pub(super) fn evict(&mut self) {
        let first = self.len() - self.len() % RECORDS_PER_BLOCK;
        if first > self.first {
            self.records = self.records[(first - self.first) as usize..].to_vec();
            self.first = first;
            self.by_chunk = BTreeMap::new();
        }
    }

    /// Appends a record, and returns its position.
    pub(super) fn push(&mut self, record: Record) -> u32 {
        let position = self.len();
        if self.is_complete() && record.upto != 0 {
            self.by_chunk.entry(record.block / BLOCKS).or_default().push(position);
        }
        self.upto = self.upto.max(record.upto);
        if self.records.len() == self.records.capacity() {
            // Doubling a large index would take far more memory than it has been granted.
            self.records.reserve_exact(self.records.len().clamp(1, SLICE_RECORDS));
        }
        self.records.push(record);
        position
    }

    pub(super) fn get(&self, position: u32) -> Record {
        self.records.get((position - self.first) as usize).copied().unwrap_or_default()
    }

    pub(super) fn relocate(&mut self, position: u32, place: Place) {
        let record = &mut self.records[(position - self.first) as usize];
        *record = record.at(place);
    }

    /// The records of a chunk, oldest first.
    pub(super) fn of_chunk(&self, chunk: u32) -> impl DoubleEndedIterator<Item = Record> {
        assert!(self.is_complete(), "INV-INDEX: a missing record would yield newer data");
        self.by_chunk.get(&chunk).into_iter().flatten().map(|&position| self.get(position))
    }

    /// The blocks that are preserved for `snapshot`, by chunk. Returns `None` if that needs evicted records.
    pub(super) fn preserved(&self, snapshot: u64) -> Option<BTreeMap<u32, BlockSet>> {
        if snapshot > self.upto {
            return Some(BTreeMap::new());
        }
        self.is_complete().then(|| {
            let mut preserved = BTreeMap::<u32, BlockSet>::new();
            for record in self.records.iter().filter(|record| record.covers(snapshot)) {
                preserved.entry(record.block / BLOCKS).or_default().insert(record.block % BLOCKS);
            }
            preserved
        })
    }

    /// Calls `visit` for each record that some snapshot resolves to, with its position and those snapshots.
    pub(super) fn for_each_seen(&self, snapshots: &[u64], mut visit: impl FnMut(u32, &[u64])) {
        assert!(self.is_complete(), "INV-INDEX: nothing is freed before all records are read");
        for positions in self.by_chunk.values() {
            let mut covered = [0; CHUNK_BLOCKS];
            for &position in positions {
                let record = self.get(position);
                let seen_by =
                    record.seen_by(&mut covered[(record.block % BLOCKS) as usize], snapshots);
                if !seen_by.is_empty() {
                    visit(position, seen_by);
                }
            }
        }
    }

    /// Runs a whole [`Pruning`] at once, which takes too long for a shard's thread.
    pub(crate) fn prune(&mut self, snapshots: &[u64]) {
        let mut pruning = Pruning::new(std::mem::take(self), snapshots.to_vec());
        while !pruning.is_done() {
            pruning.advance(|_, _| ());
        }
        *self = pruning.finish().0;
    }

    /// The position of each record that has data, with its block in a pack.
    pub(crate) fn packed(&self) -> impl Iterator<Item = (u32, u32)> {
        (self.first..).zip(&self.records).filter_map(|(at, record)| Some((at, record.packed()?)))
    }

    pub(super) fn encode(&self, blocks: Range<u32>) -> Vec<u8> {
        let mut out = Vec::with_capacity(blocks.len() * BLOCK);
        for number in blocks {
            out.extend(MAGIC);
            out.put_u64_le(number.into());
            for position in number * RECORDS_PER_BLOCK..(number + 1) * RECORDS_PER_BLOCK {
                let record = self.get(position);
                out.put_u32_le(record.block);
                out.put_u32_le(record.place);
                out.put_u64_le(record.after);
                out.put_u64_le(record.upto);
            }
        }
        out
    }

    /// Adds the records of consecutive blocks, the first of which has the number `first`. Returns `None` if one is
    /// malformed or was never written.
    pub(crate) fn decode(&mut self, first: u32, blocks: &[u8]) -> Option<()> {
        for (number, block) in (first..).zip(blocks.chunks(BLOCK)) {
            let mut fields = block.strip_prefix(MAGIC).filter(|_| block.len() == BLOCK)?;
            if fields.get_u64_le() != u64::from(number) {
                return None;
            }
            for position in number * RECORDS_PER_BLOCK..(number + 1) * RECORDS_PER_BLOCK {
                let block = fields.get_u32_le();
                let place = fields.get_u32_le();
                let after = fields.get_u64_le();
                let upto = fields.get_u64_le();
                let record = Record { block, place, after, upto };
                if record.is_valid() {
                    // An interrupted rewrite leaves unused records in the middle.
                    self.records.resize(position as usize, Record::default());
                    self.push(record);
                } else if record != Record::default() {
                    return None;
                }
            }
        }
        Some(())
    }
}

/// Removes the records that no snapshot resolves to, in place and a slice at a time.
#[derive(Debug)]
pub(super) struct Pruning {
    /// Only its first `kept` records are valid.
    index: Index,
    snapshots: Vec<u64>,
    examined: usize,
    kept: u32,
    first_removed: Option<u32>,
    /// By chunk and block, the highest `upto` of the examined records.
    covered: BTreeMap<u32, Box<[u64; CHUNK_BLOCKS]>>,
}

impl Pruning {
    pub(super) fn new(mut index: Index, snapshots: Vec<u64>) -> Self {
        assert!(index.is_complete(), "INV-INDEX: nothing is freed before all records are read");
        index.by_chunk.clear();
        index.upto = 0;
        Self {
            index,
            snapshots,
            examined: 0,
            kept: 0,
            first_removed: None,
            covered: BTreeMap::new(),
        }
    }

    pub(super) fn cached(&self) -> usize {
        self.index.cached()
    }

    pub(super) fn is_done(&self) -> bool {
        self.examined == self.index.records.len()
    }

    /// Examines the next slice, and returns its size in blocks. Calls `packed` for each remaining record that has data,
    /// with its new position and its block in a pack.
    pub(super) fn advance(&mut self, mut packed: impl FnMut(u32, u32)) -> usize {
        let slice = self.examined..self.index.records.len().min(self.examined + SLICE_RECORDS);
        self.examined = slice.end;
        for position in slice.clone() {
            let record = self.index.records[position];
            let chunk = record.block / BLOCKS;
            let covered = self.covered.entry(chunk).or_insert_with(|| Box::new([0; CHUNK_BLOCKS]));
            let covered = &mut covered[(record.block % BLOCKS) as usize];
            if record.seen_by(covered, &self.snapshots).is_empty() {
                self.first_removed.get_or_insert(position as u32);
                continue;
            }
            self.index.records[self.kept as usize] = record;
            self.index.by_chunk.entry(chunk).or_default().push(self.kept);
            self.index.upto = self.index.upto.max(record.upto);
            if let Some(block) = record.packed() {
                packed(self.kept, block);
            }
            self.kept += 1;
        }
        slice.len().div_ceil(RECORDS_PER_BLOCK as usize)
    }

    /// Returns the index, and those of its blocks that have changed.
    pub(super) fn finish(mut self) -> (Index, Range<u32>) {
        assert!(self.is_done(), "INV-INDEX: an unexamined record may be needed");
        let end = self.index.len().div_ceil(RECORDS_PER_BLOCK);
        let changed = self.first_removed.map_or(0..0, |first| first / RECORDS_PER_BLOCK..end);
        self.index.records.truncate(self.kept as usize);
        self.index.records.shrink_to_fit();
        (self.index, changed)
    }
}
