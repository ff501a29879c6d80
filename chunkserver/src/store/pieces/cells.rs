//! Packs a shard's pieces into slots.
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

use std::collections::{BTreeMap, BTreeSet};

use super::slots::{Cell, SlotId};
use crate::tiering::{CHUNK_PIECES, PieceId};

const CELLS: usize = CHUNK_PIECES as usize;

#[derive(Debug, Default)]
struct Slot {
    pieces: Box<[Option<PieceId>; CELLS]>,
    /// Known once the first piece has been written.
    device: Option<u16>,
}

impl Slot {
    fn used(&self) -> usize {
        self.pieces.iter().flatten().count()
    }
}

/// The piece in each cell of a shard's slots.
#[derive(Debug)]
pub(super) struct Cells {
    slots: BTreeMap<SlotId, Slot>,
    /// The slots that have a free cell, by the number of used ones.
    open: BTreeSet<(usize, SlotId)>,
    newest: SlotId,
}

impl Cells {
    pub(super) fn new(shard: u32) -> Self {
        Self { slots: BTreeMap::new(), open: BTreeSet::new(), newest: SlotId { shard, number: 0 } }
    }

    pub(super) fn slot_count(&self) -> usize {
        self.slots.len()
    }

    /// Returns a cell for a piece, and whether its slot is new. Filling the fullest slot lets the others drain.
    pub(super) fn take(&mut self, piece: PieceId) -> (Cell, bool) {
        let fullest = self.open.pop_last().map(|(_, id)| id);
        let id = fullest.unwrap_or_else(|| {
            self.newest.number += 1;
            self.newest
        });
        let slot = self.slots.entry(id).or_default();
        let index = slot.pieces.iter().position(Option::is_none).expect("the slot is open");
        slot.pieces[index] = Some(piece);
        if slot.used() < CELLS {
            self.open.insert((slot.used(), id));
        }
        (Cell { slot: id, index: index as u8 }, fullest.is_none())
    }

    /// Frees a cell. Returns whether its slot has become empty, and must be released.
    pub(super) fn free(&mut self, cell: Cell) -> bool {
        let Some(slot) = self.slots.get_mut(&cell.slot) else { return false };
        self.open.remove(&(slot.used(), cell.slot));
        slot.pieces[usize::from(cell.index)] = None;
        if slot.used() > 0 {
            self.open.insert((slot.used(), cell.slot));
            return false;
        }
        self.slots.remove(&cell.slot);
        true
    }

    pub(super) fn pieces_in(&self, id: SlotId) -> Vec<PieceId> {
        let pieces = self.slots.get(&id).into_iter().flat_map(|slot| slot.pieces.iter());
        pieces.flatten().copied().collect()
    }

    /// The slot whose loss costs the fewest pieces.
    pub(super) fn emptiest(&self) -> Option<SlotId> {
        self.open.first().map(|&(_, id)| id).or_else(|| self.slots.keys().next().copied())
    }

    pub(super) fn set_device(&mut self, id: SlotId, device: u16) {
        self.slots.entry(id).and_modify(|slot| slot.device = Some(device));
    }

    pub(super) fn device(&self, id: SlotId) -> Option<u16> {
        self.slots.get(&id)?.device
    }

    pub(super) fn on_device(&self, device: u16) -> Vec<SlotId> {
        let own = self.slots.iter().filter(|(_, slot)| slot.device == Some(device));
        own.map(|(&id, _)| id).collect()
    }
}
