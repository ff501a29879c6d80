//! Mixed slots pack scattered blocks from many chunks.
//!
//! Random writes change a few blocks in many chunks. Writing them in place costs one I/O each and delays
//! journal syncs. A mixed slot makes them sequential, as in Rosenblum and Ousterhout, "The Design and
//! Implementation of a Log-Structured File System" (TOCS 1992). Each chunk keeps its own *home* slot, so
//! emptying a mixed slot needs no free space. Above the limit, those with the fewest live blocks are emptied.
//!
//! This state is derived from the catalog rows, which are authoritative.
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::atomic::Ordering::Relaxed,
};

use tidewater_proto::{geometry::CHUNK_BLOCKS, ids::ReplicaId};

use crate::store::{
    catalog::index::Mapping,
    catalog::rows::{ChunkRow, Place, Spot},
    device::{Device, Tier},
    directory::Store,
    placement::MIXED_UNITS,
};

/// Maximum mixed slots per shard. Tracking each takes up to 4 KiB of memory.
pub(super) const MIXED_MAX: usize = 8_192;

/// A chunk with blocks in a mixed slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Tenant {
    replica: ReplicaId,
    chunk: u32,
    blocks: u16,
}

/// Slots that are to be emptied, and the chunks that have blocks there.
pub(super) type Emptying = (BTreeSet<Place>, BTreeSet<(ReplicaId, u32)>);

/// A shard's mixed slots: slots that collect single overwritten blocks from many chunks.
#[derive(Debug, Default)]
pub(crate) struct Mixed {
    slots: BTreeMap<Place, Vec<Tenant>>,
    /// By device: the slot that is being filled, and its next block.
    filling: BTreeMap<u16, (u32, usize)>,
    /// Slots that may be empty; `release` checks them.
    emptied: BTreeSet<Place>,
    /// Could not be emptied; tried again after the next round.
    spared: BTreeSet<Place>,
    /// Current limit on the number of mixed slots.
    max: usize,
}

impl Mixed {
    /// Registers the mixed-slot blocks of a recovered row.
    pub(crate) fn found(&mut self, replica: ReplicaId, chunk: u32, row: &Mapping) {
        for place in row.mixed() {
            self.enter(place, replica, chunk);
        }
    }

    /// Adds the recovered slots to their devices' counts. Call this once, after [`found`](Self::found).
    pub(crate) fn count_found(&self, store: &Store) {
        for device in self.slots.keys().filter_map(|place| store.device(place.device)) {
            device.mixed.fetch_add(1, Relaxed);
        }
    }

    /// Number of mixed slots in use.
    pub(crate) fn len(&self) -> usize {
        self.slots.len()
    }

    /// Sets the mixed-slot limit and allows skipped slots to be retried.
    pub(crate) fn limit(&mut self, max: usize) {
        self.max = max.min(MIXED_MAX);
        self.spared.clear();
    }

    /// Excludes any of `slots` that could not be emptied from compaction until the next round.
    pub(super) fn spare(&mut self, slots: &BTreeSet<Place>) {
        self.spared.extend(slots.iter().filter(|place| self.slots.contains_key(place)));
    }

    /// Lowers the mixed-slot limit by `by`.
    pub(super) fn lower_limit(&mut self, by: usize) {
        self.max = self.max.saturating_sub(by);
    }

    /// Allocates `count` blocks in mixed slots on `device`, if there is room.
    pub(super) fn take(
        &mut self,
        store: &Store,
        device: &Device,
        count: usize,
    ) -> Option<Vec<Spot>> {
        if device.is_draining() {
            return None;
        }
        let (slot, next) = match self.filling.get(&device.id) {
            Some(&filling) => filling,
            None => (self.begin(store, device)?, 0),
        };
        let here = count.min(CHUNK_BLOCKS - next);
        // Obtain the second slot first, so that a failure consumes no blocks.
        let rest = if here < count { Some(self.begin(store, device)?) } else { None };
        let spots = |slot: u32, blocks: std::ops::Range<usize>| {
            blocks.map(move |block| Spot { slot, block: block as u8 })
        };
        let mut taken: Vec<Spot> = spots(slot, next..next + here).collect();
        let mut filling = (slot, next + here);
        if let Some(slot) = rest {
            taken.extend(spots(slot, 0..count - here));
            filling = (slot, count - here);
        }
        self.filling.insert(device.id, filling);
        Some(taken)
    }

    /// Stops filling slots on draining devices, so that those slots are freed with their last block.
    pub(super) fn stop_filling_drained(&mut self, store: &Store) {
        self.filling.retain(|&id, _| !store.device(id).is_some_and(Device::is_draining));
    }

    fn begin(&mut self, store: &Store, device: &Device) -> Option<u32> {
        let spared = MIXED_UNITS * store.reserve_unit(device);
        let fits = self.slots.len() < self.max && device.room().0 > spared;
        if !fits || device.tier() == Tier::Hdd || device.has_failed() {
            return None;
        }
        let slot = device.allocate().ok()?;
        let place = Place { device: device.id, slot };
        device.mixed.fetch_add(1, Relaxed);
        self.slots.insert(place, Vec::new());
        self.emptied.insert(place);
        Some(slot)
    }

    /// Counts one block of a chunk in a mixed slot. The row may be uncommitted.
    pub(super) fn enter(&mut self, place: Place, replica: ReplicaId, chunk: u32) {
        let tenants = self.slots.entry(place).or_default();
        match tenants.last_mut() {
            Some(last) if (last.replica, last.chunk) == (replica, chunk) => last.blocks += 1,
            _ => tenants.push(Tenant { replica, chunk, blocks: 1 }),
        }
    }

    /// Removes one block of a chunk from a mixed slot's count.
    pub(super) fn leave(&mut self, place: Place, replica: ReplicaId, chunk: u32) {
        let Some(tenants) = self.slots.get_mut(&place) else { return };
        let of_chunk = |t: &Tenant| (t.replica, t.chunk) == (replica, chunk);
        let Some(index) = tenants.iter().position(of_chunk) else { return };
        tenants[index].blocks -= 1;
        if tenants[index].blocks == 0 {
            tenants.swap_remove(index);
        }
        if tenants.is_empty() {
            self.emptied.insert(place);
        }
    }

    /// Frees the empty slots that are no longer being filled.
    pub(super) fn release(&mut self, store: &Store) {
        let filling = &self.filling;
        let filled = |place: &Place| {
            let slot = filling.get(&place.device);
            slot.is_none_or(|(slot, next)| *slot != place.slot || *next == CHUNK_BLOCKS)
        };
        for place in self.emptied.extract_if(.., |place| filled(place)) {
            if self.slots.get(&place).is_some_and(Vec::is_empty) {
                self.slots.remove(&place);
                if let Some(device) = store.device(place.device) {
                    device.release(place.slot);
                    device.mixed.fetch_sub(1, Relaxed);
                }
            }
        }
        let slots = &self.slots;
        self.filling.retain(|&device, &mut (slot, _)| slots.contains_key(&Place { device, slot }));
    }

    /// Selects up to `most` slots to empty: those over the limit, and at most half-full ones to make room for
    /// `coming` more.
    pub(super) fn surplus(&mut self, coming: usize, most: usize) -> Emptying {
        let too_many = self.slots.len().saturating_sub(self.max);
        let wanted = (self.slots.len() + coming).saturating_sub(self.max);
        if wanted == 0 {
            return Emptying::default();
        }
        let pays = |blocks: usize| blocks <= CHUNK_BLOCKS / 2;
        let chosen = self.by_blocks().into_iter().take(wanted.min(most)).enumerate();
        let chosen = chosen.filter(|(i, (blocks, _))| *i < too_many || pays(*blocks));
        let places = chosen.map(|(_, (_, place))| place).collect();
        self.close(places)
    }

    /// Selects up to `most` slots with the fewest live blocks.
    pub(super) fn emptiest(&mut self, most: usize) -> Emptying {
        let places = self.by_blocks().into_iter().take(most).map(|(_, place)| place).collect();
        self.close(places)
    }

    /// Lists compaction candidates by ascending count of live blocks.
    fn by_blocks(&self) -> Vec<(usize, Place)> {
        let blocks = |tenants: &[Tenant]| tenants.iter().map(|t| usize::from(t.blocks)).sum();
        let slots = self.slots.iter().filter(|(place, _)| !self.spared.contains(place));
        let mut all: Vec<(usize, Place)> =
            slots.map(|(&place, tenants)| (blocks(tenants), place)).collect();
        all.sort_unstable();
        all
    }

    /// Stops filling `places` and lists the chunks with blocks in them.
    fn close(&mut self, places: BTreeSet<Place>) -> Emptying {
        self.filling.retain(|&device, &mut (slot, _)| !places.contains(&Place { device, slot }));
        self.emptied.extend(&places);
        let tenants = places.iter().flat_map(|place| &self.slots[place]);
        let chunks = tenants.map(|tenant| (tenant.replica, tenant.chunk)).collect();
        (places, chunks)
    }

    /// Forgets the slots of devices that are out of service.
    pub(super) fn forget(&mut self, failed: &BTreeSet<u16>) {
        self.slots.retain(|place, _| !failed.contains(&place.device));
        self.filling.retain(|device, _| !failed.contains(device));
    }
}

/// Mixed slots in which a chunk has blocks: one for each block.
pub(super) fn places(row: &ChunkRow) -> impl Iterator<Item = Place> + '_ {
    let device = row.place.map(|place| place.device);
    device
        .into_iter()
        .flat_map(|device| row.away.iter().map(move |(_, spot)| Place { device, slot: spot.slot }))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::store::{disk::SimDisk, tests::World};

    const ONE: ReplicaId = ReplicaId(1);

    fn store() -> Arc<Store> {
        let mut world = World::new();
        world.device = SimDisk::new(&world.clock, "device");
        world.capacity_bytes = 16 << 20;
        world.store().expect("opens")
    }

    fn free(store: &Store) -> u32 {
        store.devices()[0].room().0
    }

    /// Takes spots for a chunk, and puts its blocks there.
    fn fill(mixed: &mut Mixed, store: &Store, chunk: u32, count: usize) -> Vec<Place> {
        let device = &store.devices()[0];
        let spots = mixed.take(store, device, count).expect("room");
        let place = |spot: &Spot| Place { device: device.id, slot: spot.slot };
        let places: Vec<Place> = spots.iter().map(place).collect();
        for &place in &places {
            mixed.enter(place, ONE, chunk);
        }
        places
    }

    #[test]
    fn a_slot_is_filled_to_its_end_and_free_when_its_last_block_has_left() {
        let (store, mut mixed) = (store(), Mixed::default());
        mixed.limit(4);
        let first = fill(&mut mixed, &store, 1, 200);
        let second = fill(&mut mixed, &store, 2, 100);
        assert_eq!((second[55], mixed.len()), (first[0], 2), "the rest of the first slot");
        assert_ne!(second[56], first[0]);
        let leave = |mixed: &mut Mixed, places: &[Place], chunk| {
            for &place in places {
                mixed.leave(place, ONE, chunk);
            }
            mixed.release(&store);
        };
        leave(&mut mixed, &first, 1);
        assert_eq!((mixed.len(), free(&store)), (2, 14), "blocks of another chunk are there");
        leave(&mut mixed, &second, 2);
        assert_eq!((mixed.len(), free(&store)), (1, 15), "the other one is being filled");
        let (places, chunks) = mixed.emptiest(1);
        assert!(places.contains(&second[56]) && chunks.is_empty());
        mixed.release(&store);
        assert_eq!((mixed.len(), free(&store)), (0, 16));
    }

    #[test]
    fn there_are_no_more_than_may_be_and_chunks_have_their_share() {
        let (store, mut mixed) = (store(), Mixed::default());
        let device = &store.devices()[0];
        assert_eq!(mixed.take(&store, device, 1), None, "none is allowed");
        mixed.limit(usize::MAX);
        for chunk in 0..10 {
            fill(&mut mixed, &store, chunk, CHUNK_BLOCKS);
        }
        assert_eq!(mixed.take(&store, device, 1), None, "six of sixteen stay free");
        assert_eq!(free(&store), 6);
    }

    #[test]
    fn the_emptiest_go_first_and_full_ones_only_for_want_of_space() {
        let (store, mut mixed) = (store(), Mixed::default());
        mixed.limit(3);
        let slots: Vec<_> = (0..3).map(|c| fill(&mut mixed, &store, c, CHUNK_BLOCKS)).collect();
        for &place in &slots[1][..200] {
            mixed.leave(place, ONE, 1);
        }
        assert_eq!(mixed.surplus(0, 9), Emptying::default(), "the slots are within the limit");
        let (places, chunks) = mixed.surplus(2, 9);
        assert!(places.iter().eq([&slots[1][0]]) && chunks.iter().eq([&(ONE, 1)]), "{places:?}");
        mixed.limit(1);
        assert_eq!(mixed.surplus(0, 9).0.len(), 2);
        assert_eq!(mixed.surplus(0, 1).0.len(), 1);
    }
}
