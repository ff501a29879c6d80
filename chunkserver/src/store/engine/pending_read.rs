//! Collects the blocks of one read and builds its result.

use bytes::Bytes;
use smallvec::SmallVec;
use tidewater_proto::{
    aligned::AlignedBuf,
    checksum,
    entry::Payload,
    geometry::{BLOCK_BYTES, CHUNK_BLOCKS, Extent},
    ids::ReplicaId,
};

use super::ReadError;
use crate::store::{
    overlay::{Sectors, patch},
    read::reader::{Runs, Sums},
};

pub(super) const BLOCK: usize = BLOCK_BYTES as usize;
static ZEROES: [u8; BLOCK] = [0; BLOCK];

/// A read in flight.
#[derive(Debug)]
#[allow(clippy::struct_excessive_bools)] // independent conditions
pub(super) struct PendingRead {
    pub(super) replica: ReplicaId,
    pub(super) extent: Extent,
    pub(super) tag: u64,
    pub(super) mode: ReadMode,
    pub(super) uses_cache: bool,
    pub(super) attempts: u32,
    /// All blocks of the extent, in order.
    pub(super) blocks: SmallVec<[Block; 1]>,
    /// Data and checksums of all blocks, if a single run supplied them. Avoids a copy.
    pub(super) together: Option<(Bytes, Sums)>,
    pub(super) waiting: usize,
    pub(super) again: bool,
    /// The read will be retried after the destager's next report.
    pub(super) parked: bool,
    /// The read will be retried once no copy that concerns it remains in the overlay.
    pub(super) awaits_copy: bool,
    pub(super) failed: Option<ReadError>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ReadMode {
    Plain,
    /// Lower priority than client reads.
    Background,
    /// Low priority, and corrupt blocks are marked as lost instead of failing the read.
    Lossy,
}

#[derive(Debug)]
pub(super) enum Block {
    Known(Bytes, Option<u64>),
    Zero,
    Below(Option<Sectors>),
}

impl PendingRead {
    pub(super) fn new(replica: ReplicaId, extent: Extent, mode: ReadMode, tag: u64) -> Self {
        Self {
            replica,
            extent,
            tag,
            mode,
            uses_cache: true,
            attempts: 0,
            blocks: SmallVec::new(),
            together: None,
            waiting: 0,
            again: false,
            parked: false,
            awaits_copy: false,
            failed: None,
        }
    }

    pub(super) fn fill(&mut self, chunk: u32, mut runs: Runs) {
        let below = |block: &Block| matches!(block, Block::Below(None));
        if let [run] = &mut runs[..]
            && run.sums.len() == self.blocks.len()
            && self.blocks.iter().all(below)
        {
            self.together = Some((std::mem::take(&mut run.data), std::mem::take(&mut run.sums)));
            return;
        }
        let start = self.extent.blocks().start;
        for run in runs {
            let first = chunk * CHUNK_BLOCKS as u32 + u32::from(run.first) - start;
            let blocks = self.blocks[first as usize..].iter_mut();
            for ((at, sum), block) in (0..).step_by(BLOCK).zip(run.sums).zip(blocks) {
                let data = run.data.slice(at..at + BLOCK);
                *block = match std::mem::replace(block, Block::Zero) {
                    // The merged block's true checksum is unknown. Use one that cannot match, marking it as
                    // lost.
                    Block::Below(Some(_)) if run.lost => {
                        Block::Known(data, Some(!checksum::zero_block_sum()))
                    }
                    Block::Below(Some(sectors)) => {
                        let mut merged = data.to_vec();
                        patch(&mut merged, &sectors);
                        Block::Known(merged.into(), None)
                    }
                    Block::Below(None) | Block::Known(..) | Block::Zero => {
                        Block::Known(data, Some(sum))
                    }
                };
            }
        }
    }

    /// Builds the result, reusing stored checksums for full blocks and computing the others.
    pub(super) fn assemble(&self) -> Payload {
        if let Some((data, sums)) = &self.together {
            return self.cut(data, sums);
        }
        match &self.blocks[..] {
            [Block::Known(data, Some(sum))] => return self.cut(data, &[*sum]),
            [Block::Zero] => {
                return self.cut(&Bytes::from_static(&ZEROES), &[checksum::zero_block_sum()]);
            }
            _ => {}
        }
        // The buffer may hold another volume's data, so the blocks must overwrite all of it.
        assert_eq!(self.blocks.len(), self.extent.blocks().len(), "a block was not looked up");
        let mut data = AlignedBuf::stale(self.extent.len() as usize);
        let mut sums = Vec::with_capacity(self.blocks.len() * 8);
        for (piece, block) in self.extent.pieces().zip(&self.blocks) {
            let range = piece.within..piece.within + piece.data.len();
            let (bytes, sum) = match block {
                Block::Known(bytes, sum) => (&bytes[range], *sum),
                Block::Zero => (&ZEROES[range], Some(checksum::zero_block_sum())),
                Block::Below(_) => unreachable!("every block has been read"),
            };
            let sum = sum.filter(|_| piece.is_whole()).unwrap_or_else(|| checksum::sum(bytes));
            sums.extend(sum.to_le_bytes());
            data[piece.data].copy_from_slice(bytes);
        }
        Payload { data: data.freeze(), sums: sums.into() }
    }

    /// Slices the requested extent out of the blocks that contain it.
    fn cut(&self, blocks: &Bytes, sums: &[u64]) -> Payload {
        let start = (self.extent.offset() % BLOCK_BYTES) as usize;
        let data = blocks.slice(start..start + self.extent.len() as usize);
        let mut out = Vec::with_capacity(sums.len() * 8);
        for (piece, sum) in self.extent.pieces().zip(sums) {
            let sum =
                if piece.is_whole() { *sum } else { checksum::sum(&data[piece.data.clone()]) };
            out.extend(sum.to_le_bytes());
        }
        Payload { data, sums: out.into() }
    }
}
