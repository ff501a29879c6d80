//! Empties the packs that a deletion has left under half full, one at a time.
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

use std::collections::BTreeSet;

use tidewater_proto::entry::Payload;

use super::{
    BlockStep, block_of,
    packer::{Item, OldPlace, Packer},
};
use crate::snapshot::{
    BLOCKS, Context,
    allocator::{Allocator, References, SparsePacks},
    chunks_extent,
    index::{Index, Place},
};

/// The sparse pack that is being emptied.
#[derive(Debug)]
struct Evacuation {
    pack: u32,
    /// The positions of the records that have yet to move.
    positions: BTreeSet<u32>,
}

#[derive(Debug, Default)]
pub(super) struct Compaction {
    waiting: SparsePacks,
    running: Option<Evacuation>,
}

impl Compaction {
    pub(super) fn is_running(&self) -> bool {
        self.running.is_some()
    }

    pub(super) fn is_idle(&self) -> bool {
        self.running.is_none() && self.waiting.is_empty()
    }

    /// Starts afresh with the packs that a pruning has found.
    pub(super) fn plan(&mut self, references: References, allocator: &mut Allocator) {
        assert!(!self.is_running(), "INV-INDEX: records keep their positions while blocks move");
        self.waiting = allocator.reset_packs(references);
    }

    /// Gives up on the packs that wait.
    pub(super) fn cancel(&mut self, allocator: &mut Allocator) {
        for pack in std::mem::take(&mut self.waiting).into_keys() {
            allocator.reopen_pack(pack);
        }
    }

    pub(super) fn start_next(&mut self, context: &mut Context<'_>) {
        assert!(!self.is_running(), "INV-INDEX: one pack is emptied at a time");
        if let Some((pack, positions)) = self.waiting.pop_first() {
            self.running = Some(Evacuation { pack, positions: positions.into_iter().collect() });
            BlockStep::Evacuate.read(chunks_extent(pack, 1), context);
        }
    }

    /// Queues the blocks of the pack that has been read.
    pub(super) fn queue_blocks(&self, pack: &Payload, index: &Index, packer: &mut Packer) {
        let evacuation = self.running.as_ref().expect("the read belongs to an evacuation");
        for &position in &evacuation.positions {
            let record = index.get(position);
            let block = record.packed().expect("the record is in the pack");
            packer.push(Item {
                // A failed round frees the blocks that its records name, and must not free the old one.
                record: record.at(Place::Hole),
                data: Some(block_of(pack, block % BLOCKS)),
                moved_from: Some(OldPlace { position, block }),
            });
        }
    }

    /// Ends the move of one block, whether or not it has succeeded.
    pub(super) fn end_move(&mut self, position: u32, allocator: &mut Allocator) {
        let evacuation = self.running.as_mut().expect("the item belongs to an evacuation");
        evacuation.positions.remove(&position);
        if evacuation.positions.is_empty() {
            self.end_evacuation(allocator);
        }
    }

    pub(super) fn end_evacuation(&mut self, allocator: &mut Allocator) {
        if let Some(evacuation) = self.running.take() {
            allocator.reopen_pack(evacuation.pack);
        }
    }
}
