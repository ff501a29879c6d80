//! Approximate read counts of all pieces, in a table of fixed size.

use super::{CHUNK_PIECES, PieceId};

/// Counters per piece that fits the cache. Pieces with the same hash share a counter.
const COUNTERS_PER_PIECE: usize = 32;

#[derive(Debug)]
pub(super) struct Counts {
    counters: Vec<u8>,
    /// The counter that was halved last.
    hand: usize,
}

impl Counts {
    pub(super) fn new(pieces: usize) -> Self {
        Self { counters: vec![0; pieces.max(1) * COUNTERS_PER_PIECE], hand: 0 }
    }

    /// Adjacent pieces have adjacent counters, because a miss looks up its neighbours.
    fn index(&self, id: PieceId) -> usize {
        let hash = (id.chunk().position() >> 20).wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32;
        let first = (hash * self.counters.len() as u64) >> 32;
        (first as usize + (id.piece % CHUNK_PIECES) as usize) % self.counters.len()
    }

    pub(super) fn get(&self, id: PieceId) -> u8 {
        self.counters[self.index(id)]
    }

    /// Also halves one counter, so that old reads are forgotten without a pause for the whole table.
    pub(super) fn add(&mut self, id: PieceId) {
        self.hand = (self.hand + 1) % self.counters.len();
        self.counters[self.hand] /= 2;
        let index = self.index(id);
        self.counters[index] = self.counters[index].saturating_add(1);
    }
}
