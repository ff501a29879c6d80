//! One entry of a segment's log, and the payload it carries.

use bytes::Bytes;

use crate::{
    checksum::{self, BadSum},
    erasure::ChunkSet,
    geometry::{BLOCK_BYTES, CHUNK_BLOCKS, Extent, SNAPSHOT_AREA},
    ids::{BaseId, OpId, Position, Token},
};

/// What an entry does to the segment. `P` is [`Payload`] in production and a small value in models.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Change<P> {
    /// A no-op that starts an epoch. Committing it replicates all earlier entries to every member.
    Activate,
    /// Writes data to an extent.
    Write {
        /// Range to write.
        extent: Extent,
        /// Data to write.
        data: P,
    },
    /// Zeroes an extent and frees the chunks that it fully covers.
    Zero {
        /// Range to zero.
        extent: Extent,
        /// Whether the client requested a discard.
        discard: bool,
    },
    /// Frees the slots of chunks whose data is stored in an erasure-coded base, and records the references in the
    /// [coded map](crate::coded::CodedMap).
    Code {
        /// Entire chunks, none of them in the snapshot area.
        extent: Extent,
        /// The base that stores the chunks.
        base: BaseId,
    },
    /// Replaces a clone's map of inherited blocks. Every later write or zeroing removes its blocks from that map.
    Inherit {
        /// The chunks that are inherited, each of them entirely.
        chunks: Box<ChunkSet>,
    },
    /// Copies a live chunk, as of this point in the log, to a chunk of the snapshot area. Each replica copies from its
    /// own store. The target is allocated even if the source is a hole.
    Copy {
        /// A chunk below the snapshot area, neither coded nor inherited.
        from: u32,
        /// A chunk of the snapshot area.
        to: u32,
    },
}

impl<P> Change<P> {
    /// Decodes a [`Copy`](Self::Copy). Returns `None` unless `from` is a live chunk, and `target` is exactly one chunk
    /// of the snapshot area.
    pub fn copy(from: u32, target: Extent) -> Option<Self> {
        let to = target.chunks().start;
        let is_valid =
            from < SNAPSHOT_AREA.start && SNAPSHOT_AREA.contains(&to) && target == chunk_extent(to);
        is_valid.then_some(Self::Copy { from, to })
    }

    /// Returns the range that needs space after this change, if any.
    pub fn written(&self) -> Option<Extent> {
        self.extent().filter(|_| matches!(self, Self::Write { .. } | Self::Copy { .. }))
    }

    /// Returns the modified range, if any.
    pub fn extent(&self) -> Option<Extent> {
        match self {
            Self::Activate | Self::Inherit { .. } => None,
            Self::Write { extent, .. } | Self::Zero { extent, .. } | Self::Code { extent, .. } => {
                Some(*extent)
            }
            Self::Copy { to, .. } => Some(chunk_extent(*to)),
        }
    }
}

fn chunk_extent(chunk: u32) -> Extent {
    let blocks = CHUNK_BLOCKS as u32;
    Extent::of_blocks(chunk * blocks..(chunk + 1) * blocks)
}

/// One entry of a segment's log.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Entry<P> {
    /// The entry's original epoch and its sequence number.
    pub position: Position,
    /// Fencing token under which the entry was accepted.
    pub token: Token,
    /// The originating client operation, or `None` for an activation.
    pub op: Option<OpId>,
    /// The session's lowest outstanding operation number at send time. Deduplication state below it is
    /// dropped.
    pub lowest_open: u64,
    /// The entry's effect on the segment.
    pub change: Change<P>,
}

/// Bytes of a write and one checksum for each block they touch.
#[derive(Clone, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Payload {
    /// The data covered by `sums`.
    pub data: Bytes,
    /// Checksums as in [`checksum::sums`], little-endian, eight bytes each.
    pub sums: Bytes,
}

impl std::fmt::Debug for Payload {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Payload({} bytes)", self.data.len())
    }
}

impl Payload {
    /// Creates a payload by computing the per-block checksums of `data`.
    pub fn new(extent: Extent, data: Bytes) -> Self {
        let sums: Vec<u8> =
            extent.pieces().flat_map(|p| checksum::sum(&data[p.data]).to_le_bytes()).collect();
        Self { data, sums: sums.into() }
    }

    /// The `i`-th checksum.
    pub fn sum(&self, i: usize) -> Option<u64> {
        let bytes = self.sums.get(i * 8..i * 8 + 8)?;
        Some(u64::from_le_bytes(bytes.try_into().expect("eight bytes")))
    }

    /// Compares the bytes with their checksums (INV-SUM).
    ///
    /// # Errors
    ///
    /// The first block whose bytes differ, or for which there is no checksum.
    pub fn verify(&self, extent: Extent) -> Result<(), BadSum> {
        self.verify_unless(extent, |_| false)
    }

    /// Like [`verify`](Self::verify) for a block-aligned image, but accepts [lost](Self::is_lost) blocks.
    ///
    /// # Errors
    ///
    /// Returns the first block that fails its checksum and is not marked lost.
    pub fn verify_image(&self, extent: Extent) -> Result<(), BadSum> {
        self.verify_unless(extent, |i| self.is_lost(i))
    }

    fn verify_unless(
        &self,
        extent: Extent,
        is_excused: impl Fn(usize) -> bool,
    ) -> Result<(), BadSum> {
        for (i, piece) in extent.pieces().enumerate() {
            let data = self.data.get(piece.data);
            let is_right = data.is_some() && data.map(checksum::sum) == self.sum(i);
            if !is_right && !is_excused(i) {
                return Err(BadSum { block: piece.block });
            }
        }
        Ok(())
    }

    /// Returns whether block `i` of an image is marked lost because no replica had intact data. A lost block
    /// is encoded as zeroes with the checksum of the original data.
    pub fn is_lost(&self, i: usize) -> bool {
        const BLOCK: usize = BLOCK_BYTES as usize;
        let block = self.data.get(i * BLOCK..(i + 1) * BLOCK);
        let is_zero = block.is_some_and(|block| block.iter().all(|&byte| byte == 0));
        is_zero && self.sum(i).is_some_and(|sum| sum != checksum::zero_block_sum())
    }
}
