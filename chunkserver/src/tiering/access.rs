//! A client request, as the policy sees it.

use super::{CHUNK_BYTES, ChunkId, SegmentKey};

/// A client request, within one segment.
#[derive(Clone, Copy, Debug)]
pub struct Access {
    /// The segment.
    pub segment: SegmentKey,
    /// Offset within the segment.
    pub offset: u64,
    /// Length.
    pub bytes: u64,
    /// Whether the request is a read.
    pub is_read: bool,
}

impl Access {
    /// The chunks that the request touches.
    pub fn chunks(&self) -> impl Iterator<Item = ChunkId> + use<> {
        let segment = self.segment;
        let chunks = self.offset / CHUNK_BYTES..(self.offset + self.bytes).div_ceil(CHUNK_BYTES);
        chunks.filter_map(move |chunk| Some(ChunkId { segment, chunk: chunk.try_into().ok()? }))
    }

    /// The disk position and length of the request's part in one of its chunks.
    pub fn part(&self, chunk: u16) -> (u64, u64) {
        let first = u64::from(chunk) * CHUNK_BYTES;
        let start = self.offset.max(first);
        let end = (self.offset + self.bytes).min(first + CHUNK_BYTES);
        (
            ChunkId { segment: self.segment, chunk }.position().wrapping_add(start - first),
            end - start,
        )
    }
}
