//! Serves a read job from pieces, on a reader thread.

use std::ops::Range;

use bytes::Bytes;
use tidewater_proto::{aligned::AlignedBuf, geometry::BLOCK_BYTES};

use super::{PIECE_BLOCKS, slots::Cell};
use crate::{
    store::{
        Store,
        catalog::rows::ChunkRow,
        read::{
            reader::{Runs, hole, verified},
            row::CachedRow,
            span::{ReadSlot, read_span},
        },
    },
    tiering::PieceId,
};

const BLOCK: usize = BLOCK_BYTES as usize;

/// A piece that a job reads.
#[derive(Clone, Debug)]
pub(super) struct Hit {
    /// The piece's number within its chunk.
    pub(super) number: usize,
    /// The fill that produced this copy of it.
    pub(super) fill: u64,
    pub(super) cell: Cell,
    /// Its contents, if they have not reached the cell yet.
    pub(super) buffer: Option<Bytes>,
}

/// Where a job gets its blocks.
#[derive(Clone, Debug)]
pub(crate) struct BlockSources {
    /// The first piece of the job's chunk.
    pub(super) base: PieceId,
    /// Identifies the fill.
    pub(super) id: u64,
    /// The pieces of the chunk that are read from the chunk's own device. The range may be empty.
    pub(super) fill: Range<usize>,
    /// Their verified contents, once they have been read.
    pub(super) filled: Option<Bytes>,
    /// The job's other pieces, which are already cached.
    pub(super) hits: Vec<Hit>,
}

impl BlockSources {
    pub(super) fn piece(&self, number: usize) -> PieceId {
        PieceId { piece: self.base.piece + number as u32, ..self.base }
    }

    /// Reads the pieces in `fill`, and returns `blocks` if they match the chunk's current checksums (INV-PIECE). After any
    /// failure, the caller reads from the chunk's own slot instead, and that read reports any real error.
    pub(crate) fn run(
        &mut self,
        store: &Store,
        stored: &ChunkRow,
        row: &CachedRow,
        blocks: &[u16],
        read: ReadSlot,
    ) -> Option<Runs> {
        if !self.fill.is_empty() {
            let span = self.fill.start * PIECE_BLOCKS..self.fill.end * PIECE_BLOCKS;
            self.filled = Some(read_span(store, stored, span, read).ok()??);
        }
        let is_hole = |block: u16| row.sum(block).is_none();
        let mut runs = Runs::new();
        for run in blocks.chunk_by(|&a, &b| a + 1 == b && is_hole(a) == is_hole(b)) {
            if is_hole(run[0]) {
                runs.push(hole(run));
                continue;
            }
            // The run has its own buffer, because the block cache may keep it.
            let mut data = AlignedBuf::stale(run.len() * BLOCK);
            let mut at = 0;
            let piece_of = |block: u16| usize::from(block) / PIECE_BLOCKS;
            for part in run.chunk_by(|&a, &b| piece_of(a) == piece_of(b)) {
                let end = at + part.len() * BLOCK;
                self.copy(store, part[0].into(), &mut data[at..end], read)?;
                at = end;
            }
            runs.push(verified(row, run, data.freeze())?);
        }
        Some(runs)
    }

    /// Copies the blocks from `first` on, which lie in one piece.
    fn copy(&self, store: &Store, first: usize, into: &mut [u8], read: ReadSlot) -> Option<()> {
        let number = first / PIECE_BLOCKS;
        if let Some(filled) = self.filled.as_ref().filter(|_| self.fill.contains(&number)) {
            let start = (first - self.fill.start * PIECE_BLOCKS) * BLOCK;
            into.copy_from_slice(&filled[start..start + into.len()]);
            return Some(());
        }
        let hit = self.hits.iter().find(|hit| hit.number == number)?;
        let start = first % PIECE_BLOCKS * BLOCK;
        if let Some(buffer) = &hit.buffer {
            into.copy_from_slice(&buffer[start..start + into.len()]);
            return Some(());
        }
        let place = store.piece_slots.place(hit.cell.slot)?;
        let device = store.device(place.device)?;
        read(device, place.slot, hit.cell.offset() + start as u64, into).ok()?;
        // A slot that was taken back during the read may hold another volume's data.
        store.piece_slots.place(hit.cell.slot).map(|_| ())
    }
}
