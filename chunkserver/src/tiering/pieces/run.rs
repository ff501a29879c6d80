//! The addresses of pieces.

use std::ops::Range;

use crate::tiering::{Access, CHUNK_BYTES, ChunkId, SegmentKey};

/// The size of a piece.
pub const PIECE_BYTES: u64 = 64 << 10;
/// Pieces per chunk.
pub const CHUNK_PIECES: u32 = (CHUNK_BYTES / PIECE_BYTES) as u32;

/// A piece of a segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct PieceId {
    pub(crate) segment: SegmentKey,
    pub(crate) piece: u32,
}

impl PieceId {
    pub(crate) fn chunk(self) -> ChunkId {
        ChunkId { segment: self.segment, chunk: (self.piece / CHUNK_PIECES) as u16 }
    }

    /// The piece's name in the predictor, which has 16 bits. Only pieces far into the snapshot area have none.
    pub(super) fn unit(self) -> Option<ChunkId> {
        Some(ChunkId { segment: self.segment, chunk: self.piece.try_into().ok()? })
    }

    pub(super) fn of_unit(unit: ChunkId) -> Self {
        Self { segment: unit.segment, piece: unit.chunk.into() }
    }
}

/// Adjacent pieces of one chunk, which the disk reads in one operation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Run {
    pub(crate) segment: SegmentKey,
    pub(crate) pieces: Range<u32>,
}

impl Run {
    pub(crate) fn of_chunk(id: ChunkId) -> Self {
        let first = u32::from(id.chunk) * CHUNK_PIECES;
        Self { segment: id.segment, pieces: first..first + CHUNK_PIECES }
    }

    /// The pieces that a request touches in one of its chunks.
    pub fn of_access(access: &Access, id: ChunkId) -> Self {
        let start = (access.offset / PIECE_BYTES) as u32;
        let end = (access.offset + access.bytes).div_ceil(PIECE_BYTES) as u32;
        Self::within(id, start..end)
    }

    /// The part of `pieces` that lies in a chunk. It may be empty.
    pub(super) fn within(id: ChunkId, pieces: Range<u32>) -> Self {
        let all = Self::of_chunk(id).pieces;
        Self { segment: id.segment, pieces: pieces.start.max(all.start)..pieces.end.min(all.end) }
    }

    pub(crate) fn first(&self) -> PieceId {
        PieceId { segment: self.segment, piece: self.pieces.start }
    }

    /// The pieces, in order.
    pub fn ids(&self) -> impl DoubleEndedIterator<Item = PieceId> + use<> {
        let segment = self.segment;
        self.pieces.clone().map(move |piece| PieceId { segment, piece })
    }

    /// The run's position and length in the model of a disk.
    pub fn extent(&self) -> (u64, u64) {
        let offset = u64::from(self.pieces.start % CHUNK_PIECES) * PIECE_BYTES;
        let position = self.first().chunk().position().wrapping_add(offset);
        (position, self.pieces.len() as u64 * PIECE_BYTES)
    }
}
