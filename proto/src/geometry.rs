//! Cluster-wide sizes, and the mapping of byte ranges to segments, chunks and blocks.

use std::ops::Range;

/// Size of a block, the unit covered by one checksum.
pub const BLOCK_BYTES: u64 = 4096;
/// Smallest write; every offset and length is a multiple of it.
pub const SECTOR_BYTES: u64 = 512;
/// Unit of tiering and of copying between replicas.
pub const CHUNK_BYTES: u64 = 1 << 20;
/// Number of blocks per chunk.
pub const CHUNK_BLOCKS: usize = (CHUNK_BYTES / BLOCK_BYTES) as usize;
/// Default and maximum segment size. A cluster may be initialised with a smaller one.
pub const SEGMENT_BYTES: u64 = 1 << 30;
/// Largest volume.
pub const VOLUME_BYTES_MAX: u64 = 64 << 40;
/// Largest payload of one data-plane request. Longer operations are split by the client.
pub const PAYLOAD_BYTES_MAX: u64 = CHUNK_BYTES;

/// The chunks of a replica that follow the largest segment. They hold the version table and the chunk versions
/// that snapshots preserve. Clients cannot address them, but replicas store and transfer them like any other.
pub const SNAPSHOT_AREA: Range<u32> = (SEGMENT_BYTES / CHUNK_BYTES) as u32..1 << 16;

/// Whether a replica of a segment of `segment_bytes` can have this chunk.
pub fn is_stored_chunk(chunk: u32, segment_bytes: u64) -> bool {
    u64::from(chunk) * CHUNK_BYTES < segment_bytes || SNAPSHOT_AREA.contains(&chunk)
}

/// A sector-aligned, non-empty piece of one segment or of its [snapshot area](SNAPSHOT_AREA).
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Extent {
    sector: u32,
    len: u32,
}

#[allow(clippy::missing_fields_in_debug)] // the sector is shown as a byte offset
impl std::fmt::Debug for Extent {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Extent").field("offset", &self.offset()).field("len", &self.len).finish()
    }
}

/// A byte range is not a valid [`Extent`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("range {offset}+{len} bytes is empty, unaligned or reaches past {limit}")]
pub struct BadExtent {
    /// Start of the range in bytes.
    pub offset: u64,
    /// Length of the range in bytes.
    pub len: u64,
    /// Maximum allowed end offset.
    pub limit: u64,
}

impl Extent {
    /// Checks that the range is non-empty, sector-aligned and ends within `limit` bytes.
    pub fn new(offset: u64, len: u64, limit: u64) -> Result<Self, BadExtent> {
        let aligned = offset.is_multiple_of(SECTOR_BYTES) && len.is_multiple_of(SECTOR_BYTES);
        let fits = offset.checked_add(len).is_some_and(|end| end <= limit.min(SEGMENT_BYTES));
        if len == 0 || !aligned || !fits {
            return Err(BadExtent { offset, len, limit });
        }
        Ok(Self { sector: (offset / SECTOR_BYTES) as u32, len: len as u32 })
    }

    /// Like [`new`](Self::new) for the largest segment, but also accepts a range within the snapshot area.
    pub fn stored(offset: u64, len: u64) -> Result<Self, BadExtent> {
        if offset < SEGMENT_BYTES {
            return Self::new(offset, len, SEGMENT_BYTES);
        }
        let limit = u64::from(SNAPSHOT_AREA.end) * CHUNK_BYTES;
        let fits = offset.is_multiple_of(SECTOR_BYTES) && offset.saturating_add(len) <= limit;
        match Self::new(0, len, SEGMENT_BYTES) {
            Ok(extent) if fits => Ok(Self { sector: (offset / SECTOR_BYTES) as u32, ..extent }),
            Ok(_) | Err(_) => Err(BadExtent { offset, len, limit }),
        }
    }

    /// The extent of whole blocks, numbered within the replica.
    ///
    /// # Panics
    ///
    /// Unless [`stored`](Self::stored) accepts the range.
    pub fn of_blocks(blocks: Range<u32>) -> Self {
        Self::stored(u64::from(blocks.start) * BLOCK_BYTES, blocks.len() as u64 * BLOCK_BYTES)
            .expect("the blocks are within a replica")
    }

    /// The offset as frames and journal records encode it: bits 32 and up replace the low bits, which
    /// alignment leaves unused.
    pub fn packed_offset(self) -> u32 {
        self.offset() as u32 | (self.offset() >> 32) as u32
    }

    /// Decodes a [packed offset](Self::packed_offset) and a length.
    pub fn unpack(offset: u32, len: u32) -> Result<Self, BadExtent> {
        let high = u64::from(offset) % SECTOR_BYTES;
        Self::stored((u64::from(offset) - high) | high << 32, len.into())
    }

    /// Whether a replica of a segment of `segment_bytes` can store the extent.
    pub fn is_stored(self, segment_bytes: u64) -> bool {
        self.end() <= segment_bytes || self.offset() >= SEGMENT_BYTES
    }

    /// First byte, within the segment.
    pub fn offset(self) -> u64 {
        u64::from(self.sector) * SECTOR_BYTES
    }

    /// Length in bytes.
    #[allow(clippy::len_without_is_empty)] // an extent is never empty
    pub fn len(self) -> u64 {
        u64::from(self.len)
    }

    /// First byte after the extent.
    pub fn end(self) -> u64 {
        self.offset() + self.len()
    }

    /// Returns the segment-relative indices of the blocks that the extent overlaps.
    pub fn blocks(self) -> Range<u32> {
        (self.offset() / BLOCK_BYTES) as u32..self.end().div_ceil(BLOCK_BYTES) as u32
    }

    /// Returns the segment-relative indices of the chunks that the extent overlaps.
    pub fn chunks(self) -> Range<u32> {
        (self.offset() / CHUNK_BYTES) as u32..self.end().div_ceil(CHUNK_BYTES) as u32
    }

    /// Returns the blocks that the extent overlaps but does not cover.
    pub fn edge_blocks(self) -> impl Iterator<Item = u32> {
        let Range { start, end } = self.blocks();
        let is_cut = move |block: &u32| {
            let base = u64::from(*block) * BLOCK_BYTES;
            self.offset() > base || self.end() < base + BLOCK_BYTES
        };
        std::iter::once(start).chain((end - 1 > start).then_some(end - 1)).filter(is_cut)
    }

    /// Returns the chunks that the extent covers entirely.
    pub fn whole_chunks(self) -> Range<u32> {
        self.offset().div_ceil(CHUNK_BYTES) as u32..(self.end() / CHUNK_BYTES) as u32
    }

    /// Whether the extent consists of entire chunks outside the snapshot area.
    pub fn is_codable(self) -> bool {
        self.whole_chunks() == self.chunks() && self.end() <= SEGMENT_BYTES
    }

    /// Returns whether both extents touch a common block. Operations are ordered per block, not per sector.
    pub fn shares_block(self, other: Self) -> bool {
        self.blocks().start < other.blocks().end && other.blocks().start < self.blocks().end
    }

    /// Splits the extent at block boundaries.
    pub fn pieces(self) -> impl Iterator<Item = Piece> {
        self.blocks().map(move |block| {
            let base = u64::from(block) * BLOCK_BYTES;
            let start = self.offset().max(base);
            let end = self.end().min(base + BLOCK_BYTES);
            Piece {
                block,
                within: (start - base) as usize,
                data: (start - self.offset()) as usize..(end - self.offset()) as usize,
            }
        })
    }
}

/// The part of an extent that lies in one block.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Piece {
    /// Block, numbered within the segment.
    pub block: u32,
    /// Byte offset of the piece within its block.
    pub within: usize,
    /// Byte range of the piece within the extent's data.
    pub data: Range<usize>,
}

impl Piece {
    /// Whether the piece covers its block.
    pub fn is_whole(&self) -> bool {
        self.data.len() as u64 == BLOCK_BYTES
    }
}

/// Splits a volume's byte range at segment boundaries: (segment index, offset within it, bytes).
pub fn split_by_segment(
    offset: u64,
    len: u64,
    segment_bytes: u64,
) -> impl Iterator<Item = (u32, u64, u64)> {
    let end = offset + len;
    let mut at = offset;
    std::iter::from_fn(move || {
        if at >= end {
            return None;
        }
        let within = at % segment_bytes;
        let take = (segment_bytes - within).min(end - at);
        let index = (at / segment_bytes) as u32;
        at += take;
        Some((index, within, take))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn extent_refuses_what_is_empty_unaligned_or_too_long() {
        for (offset, len) in [(0, 0), (1, 512), (512, 100), (4096, 8192), (u64::MAX - 511, 512)] {
            assert!(Extent::new(offset, len, 8192).is_err(), "{offset}+{len}");
        }
        assert_eq!(Extent::new(4096, 4096, 8192).map(Extent::end), Ok(8192));
    }

    #[test]
    fn extents_of_the_snapshot_area_survive_packing_and_never_straddle_its_bounds() {
        let end = u64::from(SNAPSHOT_AREA.end) * CHUNK_BYTES;
        for offset in [0, SEGMENT_BYTES - 1024, SEGMENT_BYTES, (4 << 30) - 512, end - 1024] {
            let extent = Extent::stored(offset, 1024).expect("valid");
            assert_eq!(extent.offset(), offset);
            assert_eq!(Extent::unpack(extent.packed_offset(), 1024), Ok(extent));
        }
        for offset in [SEGMENT_BYTES - 512, SEGMENT_BYTES + 1, end - 512, u64::MAX - 511] {
            assert!(Extent::stored(offset, 1024).is_err(), "{offset}");
        }
    }

    #[test]
    fn pieces_cover_the_extent_once_and_in_order() {
        let extent = Extent::new(3584, 5120, 1 << 20).expect("valid");
        let pieces: Vec<_> = extent.pieces().collect();
        assert_eq!(pieces.len(), 3);
        assert_eq!((pieces[0].block, pieces[0].within, pieces[0].data.clone()), (0, 3584, 0..512));
        assert!(pieces[1].is_whole());
        assert_eq!((pieces[2].block, pieces[2].within, pieces[2].data.clone()), (2, 0, 4608..5120));
    }

    #[test]
    fn a_range_splits_at_segment_boundaries() {
        let parts: Vec<_> = split_by_segment(1000, 3000, 2048).collect();
        assert_eq!(parts, vec![(0, 1000, 1048), (1, 0, 1952)]);
    }
}
