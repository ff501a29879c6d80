//! The form in which chunk rows are cached.

use tidewater_proto::{geometry::CHUNK_BLOCKS, ids::Sequence};

use crate::store::catalog::rows::{self, ChunkRow, Place, Spot};

/// The part of a [`ChunkRow`] that reads need, in half of its memory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct CachedRow {
    pub(crate) place: Option<Place>,
    pub(crate) changed: Sequence,
    away: Box<[(u8, Spot)]>,
    /// Bitmap of the blocks that are not holes.
    written: [u8; CHUNK_BLOCKS / 8],
    sums: Box<[u64]>,
}

impl From<&ChunkRow> for CachedRow {
    fn from(row: &ChunkRow) -> Self {
        let sums = row.sums.iter().map(|sum| sum.unwrap_or(0)).collect();
        let away = row.away.as_slice().into();
        Self { place: row.place, changed: row.changed, away, written: row.bitmap(), sums }
    }
}

impl CachedRow {
    /// A block's checksum, or `None` for a hole.
    pub(crate) fn sum(&self, block: u16) -> Option<u64> {
        let block = usize::from(block);
        (self.written[block / 8] >> (block % 8) & 1 == 1).then(|| self.sums[block])
    }

    /// See [`ChunkRow::spot`].
    pub(crate) fn spot(&self, block: u16) -> Option<Spot> {
        self.sum(block)?;
        rows::spot(self.place, &self.away, block as u8)
    }

    /// See [`ChunkRow::away_runs`].
    pub(crate) fn away_runs(&self) -> impl Iterator<Item = &[(u8, Spot)]> {
        rows::runs(&self.away)
    }
}
