//! The part of the fastest tier that whole chunks must leave to pieces.

use super::PieceCache;
use crate::tiering::{
    ChunkId,
    heat::{AHEAD, Heat},
    inventory::Inventory,
    volume::Volume,
};

/// The slots and the chunks that belong to pieces. It borrows no inventory, so the survey can change that meanwhile.
#[derive(Clone, Copy, Debug)]
pub(in crate::tiering) struct PieceScope<'a> {
    /// `None` if the fastest tier can hold every slow chunk.
    pieces: Option<&'a PieceCache>,
    slowest: usize,
    /// The size of the fastest tier, in chunks.
    capacity: u64,
}

impl<'a> PieceScope<'a> {
    pub(in crate::tiering) fn new(pieces: Option<&'a PieceCache>, inventory: &Inventory) -> Self {
        Self {
            pieces: pieces.filter(|_| inventory.is_flash_scarce()),
            slowest: inventory.tiers.slowest(),
            capacity: inventory.tiers.fast_capacity(),
        }
    }

    /// The spare slots of the fastest tier that promotions must leave to pieces.
    pub(in crate::tiering) fn slots(self) -> u64 {
        self.pieces.map_or(0, |pieces| pieces.share.slots(pieces.cache.len()))
    }

    /// Whether a slow chunk must not be promoted, because it has only scattered readers and pieces serve those.
    pub(in crate::tiering) fn includes(self, volume: &Volume, id: ChunkId, heat: Heat) -> bool {
        heat.tier() == Some(self.slowest)
            && !heat.is(AHEAD)
            && heat.read_share() >= 1.0
            && volume.is_automatic()
            && !volume.rule.prewarm
            && self.pieces.is_some_and(|pieces| pieces.suffice_for(id, self.capacity))
    }
}
