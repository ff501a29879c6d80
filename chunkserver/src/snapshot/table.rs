//! A segment's version table: which chunk holds the contents that each snapshot sees.
//!
//! The table occupies the first chunk of the snapshot area. Its layout is in docs/reference/formats.md. Every edit
//! changes one block, and any subset of the pending edits is a valid table.
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
};

use bytes::{Buf as _, BufMut as _};
use tidewater_proto::{
    geometry::{BLOCK_BYTES, CHUNK_BLOCKS, CHUNK_BYTES, SNAPSHOT_AREA},
    ids::VolumeId,
    snapshot::{LIVE, Origin, Usage},
};

use super::{
    BLOCKS,
    index::{INDEX_BLOCKS_MAX, INDEX_CHUNKS},
};

/// The chunk that holds the table.
pub(crate) const TABLE_CHUNK: u32 = SNAPSHOT_AREA.start;
/// The number of snapshots that fit in the header. The metadata cluster allows fewer, which leaves room for snapshots
/// that it no longer knows after a restore from backup.
pub(super) const SNAPSHOTS_MAX: usize = 320;

const BLOCK: usize = BLOCK_BYTES as usize;
const MAGIC: &[u8; 8] = b"TWSNAP01";
/// The magic of a table that has a block index.
const MAGIC_INDEXED: &[u8; 8] = b"TWSNAP02";
const CHUNKS: usize = TABLE_CHUNK as usize;
const HOLES_PER_BLOCK: usize = BLOCK / 8;
const FIRST_VERSION_BLOCK: usize = 1 + CHUNKS / HOLES_PER_BLOCK;
const VERSION_BYTES: usize = 20;
const VERSIONS_PER_BLOCK: usize = BLOCK / VERSION_BYTES;
const VERSIONS_MAX: usize = (CHUNK_BLOCKS - FIRST_VERSION_BLOCK) * VERSIONS_PER_BLOCK;
/// Set in the stored chunk number of a version that is inherited.
const INHERITED: u32 = 1 << 31;
/// Offset of the range being zeroed, in the header.
const ZEROING_AT: usize = BLOCK - 8;
/// Offset of the [`IndexHeader`].
const INDEX_AT: usize = ZEROING_AT - 12;

const _: () = assert!(VERSIONS_MAX < (INDEX_CHUNKS.start - TABLE_CHUNK) as usize);
const _: () = assert!(32 + CHUNKS / 8 + 12 * SNAPSHOTS_MAX <= INDEX_AT);

/// What the table's header records about the block index.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct IndexHeader {
    /// The size of the index. Each of these blocks has been written.
    pub(crate) blocks: u32,
    /// If not 0, the index was found unreadable while this snapshot was the newest, and has not grown since.
    pub(super) damaged_upto: u64,
}

impl IndexHeader {
    pub(super) fn is_damaged(self) -> bool {
        self.damaged_upto != 0
    }

    /// Whether the index may have records for `snapshot`.
    pub(super) fn may_cover(self, snapshot: u64) -> bool {
        self.blocks > 0 && (!self.is_damaged() || snapshot <= self.damaged_upto)
    }
}

/// The preserved contents of `chunk`, as seen by snapshots with ids in `(after, upto]`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Version {
    chunk: u32,
    after: u64,
    upto: u64,
    /// The contents are in the parent snapshot, and the version's own chunk is unused.
    is_inherited: bool,
}

/// Where a snapshot's view of a chunk is found.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Source {
    /// In this chunk of the replica: the live chunk or a preserved version.
    Chunk(u32),
    /// The chunk was a hole.
    Hole,
    /// In the parent snapshot.
    Inherited,
}

/// The decoded table, including edits that are not yet saved.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Table {
    /// Snapshot ids, each with the number of segments that it includes.
    snapshots: BTreeMap<u64, u32>,
    /// A listed snapshot whose cut is being prepared. It sees the live volume's changes until writes are held. Not persisted.
    tentative: Option<u64>,
    origin: Origin,
    block_index: IndexHeader,
    /// For a clone, the chunks that it no longer inherits. Unused once the replica has an inherited map.
    own: BTreeSet<u32>,
    /// Chunks that a client has cleared, but whose data may still be stored.
    zeroing: Range<u32>,
    /// For each chunk that was a hole when it was preserved, the newest snapshot at that time.
    holes: BTreeMap<u32, u64>,
    /// Version `i` is stored in the `i`-th chunk after the table.
    versions: Vec<Option<Version>>,
    /// Positions in `versions`, by chunk and `upto`.
    index: BTreeMap<(u32, u64), usize>,
    /// Blocks with unsaved edits.
    dirty: BTreeSet<usize>,
}

fn chunk_of(position: usize) -> u32 {
    TABLE_CHUNK + 1 + position as u32
}

impl Table {
    pub(crate) fn snapshots(&self) -> &BTreeMap<u64, u32> {
        &self.snapshots
    }

    pub(super) fn origin(&self) -> Origin {
        self.origin
    }

    pub(crate) fn index(&self) -> IndexHeader {
        self.block_index
    }

    pub(super) fn set_index(&mut self, header: IndexHeader) {
        if std::mem::replace(&mut self.block_index, header) != header {
            self.touch_header();
        }
    }

    /// Whether the table records nothing worth keeping.
    pub(super) fn is_void(&self) -> bool {
        self.snapshots.is_empty() && self.origin == Origin::Empty && self.block_index.blocks == 0
    }

    pub(super) fn inherits(&self, chunk: u32) -> bool {
        self.origin.is_clone() && !self.own.contains(&chunk)
    }

    /// The highest snapshot id for which `chunk` has been preserved, or 0. Snapshots with higher ids see the live chunk.
    pub(super) fn preserved_upto(&self, chunk: u32) -> u64 {
        let newest = self.index.range((chunk, 0)..=(chunk, u64::MAX)).next_back();
        let hole = self.holes.get(&chunk).copied().unwrap_or(0);
        newest.map_or(hole, |(&(_, upto), _)| upto.max(hole))
    }

    pub(super) fn newest(&self) -> Option<u64> {
        self.snapshots.keys().copied().rfind(|&id| Some(id) != self.tentative)
    }

    /// Whether some snapshot sees the live chunk, which therefore must not change (INV-SNAP).
    pub(super) fn is_shared(&self, chunk: u32) -> bool {
        self.newest().is_some_and(|id| id > self.preserved_upto(chunk))
    }

    /// Resolves a chunk for a snapshot in the table, or for [`LIVE`]. The blocks that the live chunk inherits, and those
    /// that the index covers, take precedence.
    pub(super) fn source(&self, snapshot: u64, chunk: u32) -> Source {
        if snapshot == LIVE || snapshot > self.preserved_upto(chunk) {
            return Source::Chunk(chunk);
        }
        let first = self.index.range((chunk, snapshot)..=(chunk, u64::MAX)).next();
        match first.and_then(|(_, &at)| Some((at, self.versions[at]?))) {
            Some((_, version)) if version.after >= snapshot => Source::Hole,
            Some((_, version)) if version.is_inherited => Source::Inherited,
            Some((at, _)) => Source::Chunk(chunk_of(at)),
            None => Source::Hole,
        }
    }

    /// The chunks of the snapshot area that hold versions.
    pub(crate) fn version_chunks(&self) -> impl Iterator<Item = u32> {
        self.stored_versions().map(|(at, _)| chunk_of(at))
    }

    /// Whether this chunk of the snapshot area holds a version.
    pub(super) fn has_version_in(&self, chunk: u32) -> bool {
        let position = chunk.checked_sub(chunk_of(0));
        let version = position.and_then(|at| *self.versions.get(at as usize)?);
        version.is_some_and(|version| !version.is_inherited)
    }

    fn stored_versions(&self) -> impl Iterator<Item = (usize, Version)> {
        let versions = self.index.values().filter_map(|&at| Some((at, self.versions[at]?)));
        versions.filter(|(_, version)| !version.is_inherited)
    }

    /// Counts the blocks of the versions that the snapshots hold.
    pub(super) fn usage(&self) -> Usage {
        let mut usage = Usage::default();
        let ids = self.snapshots.keys().filter(|&&id| Some(id) != self.tentative);
        usage.exclusive = ids.map(|&id| (id, 0)).collect();
        for (_, version) in self.stored_versions() {
            let mut seen_by = usage.exclusive.range_mut(version.after + 1..=version.upto);
            if let Some((_, exclusive)) = seen_by.next() {
                usage.held += BLOCKS;
                *exclusive += BLOCKS * u32::from(seen_by.next().is_none());
            }
        }
        usage
    }

    /// The chunks of the snapshot area that could take a new version, in ascending order.
    pub(super) fn unused_chunks(&self) -> impl Iterator<Item = u32> {
        let is_unused = |at: &usize| self.versions.get(*at).is_none_or(Option::is_none);
        (0..VERSIONS_MAX).filter(is_unused).map(chunk_of)
    }

    pub(super) fn add_snapshot(&mut self, id: u64, segments: u32) {
        self.snapshots.insert(id, segments);
        self.touch_header();
    }

    pub(super) fn remove_snapshot(&mut self, id: u64) -> bool {
        let removed = self.snapshots.remove(&id).is_some();
        if removed {
            self.touch_header();
        }
        removed
    }

    /// Sets the origin without marking the header for saving.
    pub(super) fn assume_origin(&mut self, origin: Origin) {
        self.origin = origin;
    }

    /// Empties the table. A cut that is being prepared may still be added, and must then be tentative (INV-CUT).
    /// A clone keeps its own chunks, which a copy-up would otherwise replace (INV-INHERIT).
    pub(super) fn reset(&mut self, origin: Origin) {
        let own = if origin.is_clone() { std::mem::take(&mut self.own) } else { BTreeSet::new() };
        *self = Self { origin, own, tentative: self.tentative, ..Self::default() };
    }

    pub(super) fn set_own(&mut self, chunk: u32) {
        self.own.insert(chunk);
        self.touch_header();
    }

    pub(super) fn set_tentative(&mut self, id: Option<u64>) {
        self.tentative = id;
    }

    pub(super) fn zeroing(&self) -> Range<u32> {
        self.zeroing.clone()
    }

    pub(super) fn end_zeroing(&mut self) {
        self.zeroing = 0..0;
        self.touch_header();
    }

    pub(super) fn touch_header(&mut self) {
        self.dirty.insert(0);
    }

    /// Records that the snapshots sharing `chunk` now find its contents in the chunk `to`, or that it was a
    /// hole. If the chunk `is_inherited`, `to` only selects the version's record.
    pub(super) fn preserve(&mut self, chunk: u32, to: Option<u32>, is_inherited: bool) {
        let after = self.preserved_upto(chunk);
        let upto = self.newest().unwrap_or(0);
        assert!(upto > after, "INV-PRESERVE: a chunk is preserved once for a snapshot");
        if let Some(to) = to {
            let at = (to - chunk_of(0)) as usize;
            self.insert_version(at, Version { chunk, after, upto, is_inherited });
            self.dirty.insert(FIRST_VERSION_BLOCK + at / VERSIONS_PER_BLOCK);
        } else {
            self.holes.insert(chunk, upto);
            self.dirty.insert(1 + chunk as usize / HOLES_PER_BLOCK);
        }
    }

    fn insert_version(&mut self, at: usize, version: Version) {
        if self.versions.len() <= at {
            self.versions.resize(at + 1, None);
        }
        assert!(self.versions[at].is_none(), "INV-AREA: a version replaces no other");
        self.versions[at] = Some(version);
        self.index.insert((version.chunk, version.upto), at);
    }

    /// Removes the versions that no snapshot sees. The header must be saved first. A removal need not be saved
    /// before its chunk is reused, because no snapshot can resolve to a stale record.
    pub(crate) fn prune(&mut self) {
        for (at, slot) in self.versions.iter_mut().enumerate() {
            let is_seen = |v: &Version| self.snapshots.range(v.after + 1..=v.upto).next().is_some();
            if let Some(version) = slot.take_if(|version| !is_seen(version)) {
                self.index.remove(&(version.chunk, version.upto));
                self.dirty.insert(FIRST_VERSION_BLOCK + at / VERSIONS_PER_BLOCK);
            }
        }
    }

    pub(super) fn is_dirty(&self) -> bool {
        !self.dirty.is_empty()
    }

    /// Returns the blocks to save, and considers them saved unless they are [touched](Self::touch) again.
    pub(super) fn take_dirty(&mut self) -> BTreeSet<usize> {
        std::mem::take(&mut self.dirty)
    }

    pub(super) fn touch(&mut self, blocks: BTreeSet<usize>) {
        self.dirty.extend(blocks);
    }

    pub(super) fn encode_block(&self, block: usize) -> Vec<u8> {
        let mut out = Vec::with_capacity(BLOCK);
        if block == 0 {
            self.encode_header(&mut out);
        } else if block < FIRST_VERSION_BLOCK {
            let first = ((block - 1) * HOLES_PER_BLOCK) as u32;
            for chunk in first..first + HOLES_PER_BLOCK as u32 {
                out.put_u64_le(self.holes.get(&chunk).copied().unwrap_or(0));
            }
        } else {
            let first = (block - FIRST_VERSION_BLOCK) * VERSIONS_PER_BLOCK;
            for version in self.versions.iter().skip(first).take(VERSIONS_PER_BLOCK) {
                let version = version.unwrap_or_default();
                out.put_u32_le(version.chunk | if version.is_inherited { INHERITED } else { 0 });
                out.put_u64_le(version.after);
                out.put_u64_le(version.upto);
            }
        }
        out.resize(BLOCK, 0);
        out
    }

    fn encode_header(&self, out: &mut Vec<u8>) {
        let (kind, volume, snapshot) = match self.origin {
            Origin::Empty => (0, 0, 0),
            Origin::Clone { volume, snapshot } => (1, volume.0, snapshot),
            Origin::Flattened => (2, 0, 0),
            Origin::Restore { source } => (3, 0, source),
        };
        out.extend(if self.block_index.blocks > 0 { MAGIC_INDEXED } else { MAGIC });
        out.put_u32_le(self.snapshots.len() as u32);
        out.put_u32_le(kind);
        out.put_u64_le(volume);
        out.put_u64_le(snapshot);
        let mut own = [0_u8; CHUNKS / 8];
        for &chunk in &self.own {
            own[chunk as usize / 8] |= 1 << (chunk % 8);
        }
        out.extend(own);
        for (&id, &segments) in &self.snapshots {
            out.put_u64_le(id);
            out.put_u32_le(segments);
        }
        out.resize(INDEX_AT, 0);
        out.put_u32_le(self.block_index.blocks);
        out.put_u64_le(self.block_index.damaged_upto);
        out.put_u32_le(self.zeroing.start);
        out.put_u32_le(self.zeroing.end);
    }

    /// Decodes the table's chunk. Returns `None` if it is malformed.
    pub(crate) fn decode(chunk: &[u8]) -> Option<Self> {
        let mut index = chunk.get(INDEX_AT..).filter(|_| chunk.len() as u64 == CHUNK_BYTES)?;
        let block_index =
            IndexHeader { blocks: index.get_u32_le(), damaged_upto: index.get_u64_le() };
        let magic = if block_index.blocks > 0 { MAGIC_INDEXED } else { MAGIC };
        let mut header =
            chunk.strip_prefix(magic).filter(|_| block_index.blocks <= INDEX_BLOCKS_MAX)?;
        let count = header.get_u32_le() as usize;
        let kind = header.get_u32_le();
        let volume = VolumeId(header.get_u64_le());
        let snapshot = header.get_u64_le();
        let origins = [
            Origin::Empty,
            Origin::Clone { volume, snapshot },
            Origin::Flattened,
            Origin::Restore { source: snapshot },
        ];
        let origin = *origins.get(kind as usize).filter(|_| count <= SNAPSHOTS_MAX)?;
        let (own, mut header) = header.split_at(CHUNKS / 8);
        let is_own = |chunk: &u32| own[*chunk as usize / 8] >> (chunk % 8) & 1 == 1;
        let mut zeroing = &chunk[ZEROING_AT..];
        let zeroing = zeroing.get_u32_le()..zeroing.get_u32_le();
        if zeroing.start > zeroing.end || zeroing.end > TABLE_CHUNK {
            return None;
        }
        let mut holes = &chunk[BLOCK..];
        let holes = (0..TABLE_CHUNK).map(|chunk| (chunk, holes.get_u64_le()));
        let mut table = Self {
            snapshots: (0..count).map(|_| (header.get_u64_le(), header.get_u32_le())).collect(),
            origin,
            block_index,
            own: (0..TABLE_CHUNK).filter(is_own).collect(),
            zeroing,
            holes: holes.filter(|(_, upto)| *upto != 0).collect(),
            ..Self::default()
        };
        let blocks = chunk.chunks_exact(BLOCK).skip(FIRST_VERSION_BLOCK);
        let records = blocks.flat_map(|block| block.chunks_exact(VERSION_BYTES));
        for (at, mut record) in records.enumerate() {
            let chunk = record.get_u32_le();
            let after = record.get_u64_le();
            let upto = record.get_u64_le();
            if upto == 0 {
                continue;
            }
            let is_inherited = chunk & INHERITED != 0;
            let chunk = chunk & !INHERITED;
            if chunk >= TABLE_CHUNK || after >= upto || table.index.contains_key(&(chunk, upto)) {
                return None;
            }
            table.insert_version(at, Version { chunk, after, upto, is_inherited });
        }
        Some(table)
    }
}
