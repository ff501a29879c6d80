//! Points rows at the payloads that are already in [extent slots](crate::store::extent_slots).

use std::ops::Range;

use tidewater_proto::ids::ReplicaId;

use super::{
    BlockOverlay, ChunkOverlay, ChunkRow, NVME, Pending, Place, Spot, is_scattered, written,
};
use crate::store::overlay::StoredExtent;

impl Pending<'_> {
    /// Destages a chunk without rewriting its stored extents. Returns false, and changes nothing, if they cannot be
    /// adopted.
    pub(super) fn adopt_extents(
        &mut self,
        replica: ReplicaId,
        chunk: u32,
        old: Option<&ChunkRow>,
        over: &ChunkOverlay,
        is_replayed: bool,
    ) -> bool {
        let Some(first) = over.extents.first().filter(|_| !self.is_cramped) else { return false };
        let kept = old.filter(|old| !over.zeroed && old.place.is_some());
        // The chunk may have moved to another device since the write.
        let device = kept.and_then(|row| row.place).unwrap_or(first.pin.place).device;
        let is_usable = |extent: &&StoredExtent| {
            extent.pin.place.device == device && self.mixed.extents().is_current(extent.pin)
        };
        let extents: Vec<&StoredExtent> = over.extents.iter().filter(is_usable).collect();
        let is_stored = |block: &u16| extents.iter().any(|extent| extent.blocks.contains(block));
        let may_overwrite = || kept.is_some() && written(over).any(|block| !is_stored(&block));
        if extents.is_empty()
            || !is_replayed && may_overwrite()
            || !self.store.is_in_service(device)
            || kept.is_some_and(|row| row.references != 1)
            || over.blocks.values().any(|block| matches!(block, BlockOverlay::Partial(_)))
        {
            return false;
        }
        let Some(row) = kept.cloned().or_else(|| self.new_home(replica, chunk, old, device)) else {
            return false;
        };
        let others = over.blocks.iter().filter(|(block, _)| !is_stored(block));
        let blocks = others.map(|(&block, content)| (block, content.clone())).collect();
        let rest = ChunkOverlay { changed: over.changed, blocks, ..ChunkOverlay::default() };
        let mut row = self.write_rest(replica, chunk, row, &rest);
        self.detach_mixed(replica, chunk, &mut row, |block, _| is_stored(&block.into()));
        for extent in extents {
            let place = extent.pin.place;
            self.mixed.adopt(place, spots(extent));
            for (block, there) in extent.blocks.clone().zip(spots(extent)) {
                let Some(BlockOverlay::Whole(_, sum)) = over.blocks.get(&block) else {
                    unreachable!("a change to a block removes it from its stored extent")
                };
                row.sums[usize::from(block)] = Some(*sum);
                row.away.push((block as u8, Spot { slot: place.slot, block: there as u8 }));
                self.enter(place, there as u8, replica, chunk);
            }
        }
        row.away.sort_unstable_by_key(|(block, _)| *block);
        self.put_row(replica, chunk, &row);
        true
    }

    /// Returns an empty row with a new slot on `device`. Compaction relies on every chunk having its own slot.
    fn new_home(
        &mut self,
        replica: ReplicaId,
        chunk: u32,
        old: Option<&ChunkRow>,
        device: u16,
    ) -> Option<ChunkRow> {
        let place = Place { device, slot: self.store.device(device)?.allocate().ok()? };
        self.taken.push(place);
        if let Some(old) = old {
            self.free(replica, chunk, old);
        }
        let hole = ChunkRow::hole(tidewater_proto::ids::Sequence(0));
        Some(ChunkRow { place: Some(place), references: 1, ..hole })
    }

    /// Writes the journalled changes of a chunk with stored extents. They go to its dedicated slot if possible, because
    /// any block in the chunk's own slot prevents the promotion.
    fn write_rest(
        &mut self,
        replica: ReplicaId,
        chunk: u32,
        row: ChunkRow,
        rest: &ChunkOverlay,
    ) -> ChunkRow {
        let device = row.place.expect("the chunk has its own slot").device;
        let blocks: Vec<u16> = written(rest).collect();
        let spots = if blocks.is_empty() {
            None
        } else if let Some(place) = self.mixed.fill_dedicated((replica, chunk), device, &blocks) {
            Some(
                blocks.iter().map(|&block| Spot { slot: place.slot, block: block as u8 }).collect(),
            )
        } else if self.mixes(replica) && is_scattered(rest, NVME) {
            self.spots(&row, rest)
        } else {
            None
        };
        match spots {
            Some(spots) => self.mix(replica, chunk, row, rest, spots),
            None => self.in_place(replica, chunk, row, rest),
        }
    }

    /// Makes a finished dedicated slot the chunk's own slot, if no block remains in the old one. Otherwise other
    /// chunks may use the rest of the dedicated slot.
    pub(in crate::store::destage) fn promote(
        &mut self,
        place: Place,
        (replica, chunk): (ReplicaId, u32),
        row: Option<ChunkRow>,
    ) {
        let is_replaceable = |row: &ChunkRow| {
            row.place.is_some_and(|own| own.device == place.device)
                && row.references == 1
                && row.sums.iter().flatten().count() == row.away.len()
                && row.away.iter().any(|(_, spot)| spot.slot == place.slot)
        };
        // A rename leaves another chunk's blocks in the slot.
        let is_alone = self.mixed.holds_only(place, (replica, chunk));
        let Some(mut row) = row.filter(|row| is_alone && is_replaceable(row)) else {
            return self.mixed.extents().share(place);
        };
        for (block, spot) in row.away.extract_if(.., |(_, spot)| spot.slot == place.slot) {
            assert_eq!(block, spot.block, "a dedicated slot keeps the positions of its blocks");
        }
        self.freed.extend(row.place.replace(place));
        self.promoted.push(place);
        self.put_row(replica, chunk, &row);
    }
}

/// The extent's blocks, numbered within its slot.
fn spots(extent: &StoredExtent) -> Range<usize> {
    let first = usize::from(extent.pin.block) + usize::from(extent.skipped);
    first..first + extent.blocks.len()
}
