//! Pieces, their digests and their positions in a base.

use std::{ops::Range, sync::LazyLock};

use bytes::Bytes;
use tidewater_proto::{
    checksum::zero_block_sum,
    entry::Payload,
    geometry::{BLOCK_BYTES, CHUNK_BLOCKS, CHUNK_BYTES, Extent, SEGMENT_BYTES},
};

const BLOCK: usize = BLOCK_BYTES as usize;
const SUM_BYTES: usize = 8;

/// A BLAKE3 hash.
pub(crate) type Hash = [u8; 32];

/// The dimensions of a base.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Layout {
    /// Data columns: k.
    pub(crate) data: usize,
    /// Parity columns: m.
    pub(crate) parity: usize,
    /// Chunks in the base. The chunk of rank r is in stripe r / k and column r % k.
    pub(crate) chunks: usize,
}

impl Layout {
    pub(crate) fn columns(self) -> usize {
        self.data + self.parity
    }

    pub(crate) fn stripes(self) -> u32 {
        self.chunks.div_ceil(self.data) as u32
    }

    /// Number of pieces that a fragment stores. The zero padding of the last stripe is not stored.
    pub(crate) fn pieces(self, column: usize) -> u32 {
        if column >= self.data {
            return self.stripes();
        }
        self.chunks.saturating_sub(column).div_ceil(self.data) as u32
    }
}

/// Consecutive blocks of a piece.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Piece {
    pub(crate) image: Payload,
    /// Eight bytes per block: the block checksums in a data column, and their parity in a parity column. Decoding
    /// these yields the original checksums of a decoded piece.
    pub(crate) checks: Bytes,
}

impl Piece {
    /// A piece of a data column.
    pub(crate) fn data(image: Payload) -> Self {
        Self { checks: image.sums.clone(), image }
    }

    pub(crate) fn zeroes(blocks: usize) -> Self {
        static ZEROES: LazyLock<Bytes> = LazyLock::new(|| vec![0; CHUNK_BYTES as usize].into());
        let sums = zero_block_sum().to_le_bytes().repeat(blocks).into();
        Self::data(Payload { data: ZEROES.slice(..blocks * BLOCK), sums })
    }

    /// Whether the piece has exactly `blocks` blocks, which match their checksums (INV-SUM).
    pub(crate) fn is_intact(&self, blocks: usize) -> bool {
        self.image.data.len() == blocks * BLOCK
            && self.image.sums.len() == blocks * SUM_BYTES
            && self.checks.len() == blocks * SUM_BYTES
            && blocks_extent(0, 0..blocks as u32).is_some_and(|all| self.image.verify(all).is_ok())
    }

    pub(crate) fn digest(&self) -> Hash {
        blake3::Hasher::new().update(&self.image.data).update(&self.checks).finalize().into()
    }
}

/// The hash of a fragment, from the digests of its pieces in stripe order.
pub(crate) fn fragment_hash<'a>(digests: impl IntoIterator<Item = &'a Hash>) -> Hash {
    let mut hasher = blake3::Hasher::new();
    for digest in digests {
        hasher.update(digest);
    }
    hasher.finalize().into()
}

/// The extent of `blocks` within a chunk or piece, or `None` if the range is empty or out of bounds.
pub(crate) fn blocks_extent(chunk: u32, blocks: Range<u32>) -> Option<Extent> {
    let offset = u64::from(chunk) * CHUNK_BYTES + u64::from(blocks.start) * BLOCK_BYTES;
    let extent = Extent::new(offset, blocks.len() as u64 * BLOCK_BYTES, SEGMENT_BYTES).ok();
    extent.filter(|_| blocks.end as usize <= CHUNK_BLOCKS)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn every_chunk_has_one_piece_and_padding_has_none(
            data in 1..12_usize, parity in 1..4_usize, chunks in 1..=1_024_usize,
        ) {
            let layout = Layout { data, parity, chunks };
            for column in 0..data {
                let ranks = (0..chunks).filter(|rank| rank % data == column).count();
                prop_assert_eq!(layout.pieces(column) as usize, ranks);
            }
            prop_assert_eq!(layout.pieces(data), layout.pieces(0));
        }
    }

    #[test]
    fn a_block_range_must_lie_within_one_piece() {
        assert_eq!(blocks_extent(2, 1..3), Extent::new((2 << 20) + 4096, 8192, 4 << 20).ok());
        for (chunk, blocks) in [(0, 3..3), (0, 255..257), (1_024, 0..1), (u32::MAX, 0..u32::MAX)] {
            assert_eq!(blocks_extent(chunk, blocks), None);
        }
    }
}
