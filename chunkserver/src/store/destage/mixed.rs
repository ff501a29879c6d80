//! Mixed slots pack scattered blocks from many chunks.
//!
//! Random writes change a few blocks in many chunks. Writing them in place costs one I/O each and delays
//! journal syncs. A mixed slot makes them sequential, as in Rosenblum and Ousterhout, "The Design and
//! Implementation of a Log-Structured File System" (TOCS 1992). Each chunk keeps its own *home* slot, so
//! emptying a mixed slot needs no free space. When there are too many mixed slots, those with the fewest live blocks are emptied.
//!
//! [Extent slots](crate::store::extent_slots) are mixed slots that the journal writer fills. They read nearly as fast
//! as a chunk's own slot, so they are emptied only for space or once they are mostly unused.
//!
//! This state is derived from the catalog rows, which are authoritative.
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
    sync::Arc,
};

use tidewater_proto::{geometry::CHUNK_BLOCKS, ids::ReplicaId};

use crate::store::{
    catalog::index::Mapping,
    catalog::rows::{ChunkRow, Place, Spot},
    device::{Device, Tier},
    directory::Store,
    extent_slots::{BlockPin, ChunkId, EXTENT_BLOCKS_MIN, ExtentSlots},
    placement::MIXED_UNITS,
};

/// Maximum mixed slots per shard, apart from extent slots. Tracking each takes up to 4 KiB of memory.
pub(super) const MIXED_MAX: usize = 8_192;

/// A chunk with blocks in a mixed slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Tenant {
    replica: ReplicaId,
    chunk: u32,
    blocks: u16,
}

#[derive(Debug, Default)]
struct Slot {
    tenants: Vec<Tenant>,
    blocks: usize,
    takes_extents: bool,
}

impl Slot {
    /// Whether an idle shard should empty the slot.
    fn is_loose(&self) -> bool {
        !self.takes_extents || self.blocks <= CHUNK_BLOCKS / 4
    }
}

/// Counts of a shard's mixed slots.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Census {
    pub(crate) slots: usize,
    /// Slots that an idle shard should empty.
    pub(crate) loose: usize,
}

/// Slots that are to be emptied, and the chunks that have blocks there.
pub(super) type Emptying = (BTreeSet<Place>, BTreeSet<(ReplicaId, u32)>);

/// A shard's mixed slots: slots that collect single overwritten blocks from many chunks.
#[derive(Debug, Default)]
pub(crate) struct Mixed {
    slots: BTreeMap<Place, Slot>,
    extents: Arc<ExtentSlots>,
    /// How many of `slots` are extent slots, and how many of those are not loose.
    extent_slots: usize,
    dense: usize,
    /// During recovery: the slots that journal records refer to, and whether each was free.
    recovered: BTreeMap<Place, bool>,
    /// By device: the slot that is being filled, and its next block.
    filling: BTreeMap<u16, (u32, usize)>,
    /// Slots that may be empty; `release` checks them.
    emptied: BTreeSet<Place>,
    /// Slots that could not be emptied. Compaction skips them until the next round.
    spared: BTreeSet<Place>,
    /// The devices that are out of service, and how many of `slots` are on them.
    out_of_service: BTreeSet<u16>,
    unreachable: usize,
    /// Current limit on the number of mixed slots.
    max: usize,
}

impl Mixed {
    pub(crate) fn new(extents: Arc<ExtentSlots>) -> Self {
        Self { extents, ..Self::default() }
    }

    pub(super) fn extents(&self) -> &ExtentSlots {
        &self.extents
    }

    /// Changes a slot, which is added if it is new, and keeps the counts current.
    fn change(&mut self, place: Place, change: impl FnOnce(&mut Slot)) {
        let slot = self.slots.entry(place).or_default();
        self.extent_slots -= usize::from(slot.takes_extents);
        self.dense -= usize::from(!slot.is_loose());
        change(slot);
        self.extent_slots += usize::from(slot.takes_extents);
        self.dense += usize::from(!slot.is_loose());
    }

    fn remove(&mut self, place: Place) {
        self.change(place, |slot| slot.takes_extents = false);
        self.slots.remove(&place);
        if self.out_of_service.contains(&place.device) {
            self.unreachable = self.unreachable.saturating_sub(1);
        }
    }

    /// Registers the mixed-slot blocks of a recovered row.
    pub(crate) fn found(&mut self, replica: ReplicaId, chunk: u32, row: &Mapping) {
        for place in row.mixed() {
            self.enter(place, replica, chunk);
        }
    }

    /// Reserves the blocks that contain a recovered journal record's payload, so that they are not reused.
    pub(crate) fn found_pin(
        &mut self,
        store: &Store,
        place: Place,
        blocks: Range<usize>,
    ) -> BlockPin {
        let take =
            || store.device(place.device).is_some_and(|device| device.slots().take(place.slot));
        self.recovered.entry(place).or_insert_with(take);
        self.extents.recover_pin(place, blocks)
    }

    /// Classifies the recovered slots and adds them to their devices' counts. Call this once, after all replicas.
    pub(crate) fn finish_recovery(&mut self, store: &Store) {
        let mut places: Vec<Place> = self.slots.keys().copied().collect();
        for &place in &places {
            // The index does not record which slots are extent slots, so infer that from the average number of blocks per chunk.
            let Slot { tenants, blocks, .. } = &self.slots[&place];
            let has_extents = *blocks >= tenants.len() * EXTENT_BLOCKS_MIN;
            if has_extents || self.extents.contains(place) {
                self.change(place, |slot| slot.takes_extents = true);
                self.extents.recover_live(place);
            }
        }
        for (place, was_free) in std::mem::take(&mut self.recovered) {
            if was_free {
                places.push(place);
            } else if !self.slots.contains_key(&place) {
                // The slot has another owner, or its device is gone, so this shard must never free it.
                self.extents.forget(place);
            }
        }
        places.iter().filter_map(|place| store.device(place.device)).for_each(Device::count_mixed);
    }

    pub(crate) fn census(&self) -> Census {
        Census { slots: self.reachable(), loose: self.reachable().saturating_sub(self.dense) }
    }

    /// Marks pinned blocks of an extent slot as live. The caller must then [`enter`](Self::enter) each.
    pub(super) fn adopt(&mut self, place: Place, blocks: Range<usize>) {
        self.change(place, |slot| slot.takes_extents = true);
        self.extents.adopt(place, blocks);
    }

    /// Allocates `blocks` in the chunk's dedicated slot. The caller must then [`enter`](Self::enter) each.
    pub(super) fn fill_dedicated(
        &mut self,
        chunk: ChunkId,
        device: u16,
        blocks: &[u16],
    ) -> Option<Place> {
        let place = self.extents.fill_dedicated(chunk, device, blocks)?;
        self.change(place, |slot| slot.takes_extents = true);
        Some(place)
    }

    /// Whether no other chunk has a block in the slot.
    pub(super) fn holds_only(&self, place: Place, chunk: ChunkId) -> bool {
        let mut tenants = self.slots.get(&place).into_iter().flat_map(|slot| &slot.tenants);
        tenants.all(|tenant| (tenant.replica, tenant.chunk) == chunk)
    }

    /// Forgets an extent slot that has become a chunk's own slot.
    pub(super) fn promoted(&mut self, store: &Store, place: Place) {
        self.remove(place);
        self.extents.forget(place);
        store.device(place.device).into_iter().for_each(Device::uncount_mixed);
    }

    /// Sets the mixed-slot limit and allows skipped slots to be retried.
    pub(crate) fn limit(&mut self, max: usize) {
        self.max = max;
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
        let fits = self.reachable() < self.max
            && self.slots.len() - self.extent_slots < MIXED_MAX
            && device.room().0 > spared;
        if !fits || device.tier() == Tier::Hdd || !device.is_in_service() {
            return None;
        }
        let slot = device.allocate().ok()?;
        let place = Place { device: device.id, slot };
        device.count_mixed();
        self.slots.insert(place, Slot::default());
        self.emptied.insert(place);
        Some(slot)
    }

    /// Counts one block of a chunk in a mixed slot. The row may be uncommitted.
    pub(super) fn enter(&mut self, place: Place, replica: ReplicaId, chunk: u32) {
        self.change(place, |slot| {
            slot.blocks += 1;
            match slot.tenants.last_mut() {
                Some(last) if (last.replica, last.chunk) == (replica, chunk) => last.blocks += 1,
                _ => slot.tenants.push(Tenant { replica, chunk, blocks: 1 }),
            }
        });
    }

    /// Removes one block of a chunk from a mixed slot's count.
    pub(super) fn leave(&mut self, place: Place, replica: ReplicaId, chunk: u32) {
        let Some(slot) = self.slots.get(&place) else { return };
        let of_chunk = |t: &Tenant| (t.replica, t.chunk) == (replica, chunk);
        let Some(index) = slot.tenants.iter().position(of_chunk) else { return };
        if slot.blocks == 1 {
            self.emptied.insert(place);
        }
        self.change(place, |slot| {
            slot.blocks -= 1;
            slot.tenants[index].blocks -= 1;
            if slot.tenants[index].blocks == 0 {
                slot.tenants.swap_remove(index);
            }
        });
    }

    /// Frees the empty slots that are no longer being filled.
    pub(super) fn release(&mut self, store: &Store) {
        let filling = &self.filling;
        let filled = |place: &Place| {
            let slot = filling.get(&place.device);
            slot.is_none_or(|(slot, next)| *slot != place.slot || *next == CHUNK_BLOCKS)
        };
        for place in self.emptied.extract_if(.., |place| filled(place)).collect::<Vec<_>>() {
            let Some(slot) = self.slots.get(&place).filter(|slot| slot.blocks == 0) else {
                continue;
            };
            // An extent slot with pins is freed by the shard, when it releases the last one.
            if !slot.takes_extents || self.extents.vacate_all(place).is_some() {
                store.release_mixed(place);
            }
            self.remove(place);
        }
        let slots = &self.slots;
        self.filling.retain(|&device, &mut (slot, _)| slots.contains_key(&Place { device, slot }));
    }

    /// Selects up to `most` slots to empty. Slots in excess of the limit are always selected. Further slots are selected to
    /// make room for `coming` new ones, but only if they are at most half full.
    pub(super) fn surplus(&mut self, coming: usize, most: usize) -> Emptying {
        let too_many = self.reachable().saturating_sub(self.max);
        let for_space = (self.reachable() + coming).saturating_sub(self.max);
        let for_memory = (self.slots.len() - self.extent_slots + coming).saturating_sub(MIXED_MAX);
        let wanted = for_space.max(for_memory);
        if wanted == 0 {
            return Emptying::default();
        }
        let pays = |blocks: usize| blocks <= CHUNK_BLOCKS / 2;
        let chosen = self.by_blocks(wanted.min(most), |slot| for_space > 0 || !slot.takes_extents);
        let chosen = chosen.into_iter().enumerate();
        let chosen = chosen.filter(|(i, (blocks, _))| *i < too_many || pays(*blocks));
        let places = chosen.map(|(_, (_, place))| place).collect();
        self.close(places)
    }

    /// Selects up to `most` slots with the fewest live blocks.
    pub(super) fn emptiest(&mut self, most: usize) -> Emptying {
        let places = self.by_blocks(most, |_| true).into_iter().map(|(_, place)| place).collect();
        self.close(places)
    }

    /// Selects the slot that an idle shard should empty next, if any.
    pub(super) fn loosest(&mut self) -> Emptying {
        let places =
            self.by_blocks(1, Slot::is_loose).into_iter().map(|(_, place)| place).collect();
        self.close(places)
    }

    /// Lists the `most` compaction candidates with the fewest live blocks, in ascending order.
    fn by_blocks(&self, most: usize, wanted: impl Fn(&Slot) -> bool) -> Vec<(usize, Place)> {
        let slots = self.slots.iter().filter(|(p, slot)| wanted(slot) && !self.spared.contains(p));
        let slots = slots.filter(|(place, _)| !self.out_of_service.contains(&place.device));
        let mut all: Vec<(usize, Place)> =
            slots.map(|(&place, slot)| (slot.blocks, place)).collect();
        if most < all.len() {
            all.select_nth_unstable(most);
            all.truncate(most);
        }
        all.sort_unstable();
        all
    }

    /// Stops filling `places` and lists the chunks with blocks in them.
    fn close(&mut self, places: BTreeSet<Place>) -> Emptying {
        self.filling.retain(|&device, &mut (slot, _)| !places.contains(&Place { device, slot }));
        self.emptied.extend(&places);
        for &place in &places {
            self.extents.close(place);
        }
        let tenants = places.iter().flat_map(|place| &self.slots[place].tenants);
        let chunks = tenants.map(|tenant| (tenant.replica, tenant.chunk)).collect();
        (places, chunks)
    }

    /// Replaces the set of devices that are out of service. Their slots are not compacted, and do not count towards `max`.
    pub(super) fn set_out_of_service(&mut self, devices: BTreeSet<u16>) {
        self.unreachable =
            self.slots.keys().filter(|place| devices.contains(&place.device)).count();
        self.out_of_service = devices;
    }

    /// The number of slots on devices that are in service.
    fn reachable(&self) -> usize {
        self.slots.len().saturating_sub(self.unreachable)
    }
}

/// The slot and position of each of a chunk's blocks in mixed slots.
pub(super) fn places(row: &ChunkRow) -> impl Iterator<Item = (Place, u8)> + '_ {
    let device = row.place.map(|place| place.device);
    device.into_iter().flat_map(|device| {
        row.away.iter().map(move |(_, spot)| (Place { device, slot: spot.slot }, spot.block))
    })
}

#[cfg(test)]
mod tests {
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
    fn a_mixed_slot_fills_completely_and_is_freed_with_its_last_block() {
        let store = store();
        let mut mixed = Mixed::default();
        mixed.limit(4);
        let first = fill(&mut mixed, &store, 1, 200);
        let second = fill(&mut mixed, &store, 2, 100);
        assert_eq!((second[55], mixed.census().slots), (first[0], 2), "the rest of the first slot");
        assert_ne!(second[56], first[0]);
        let leave = |mixed: &mut Mixed, places: &[Place], chunk| {
            for &place in places {
                mixed.leave(place, ONE, chunk);
            }
            mixed.release(&store);
        };
        leave(&mut mixed, &first, 1);
        assert_eq!(
            (mixed.census().slots, free(&store)),
            (2, 14),
            "blocks of another chunk are there"
        );
        leave(&mut mixed, &second, 2);
        assert_eq!((mixed.census().slots, free(&store)), (1, 15), "the other one is being filled");
        let (places, chunks) = mixed.emptiest(1);
        assert!(places.contains(&second[56]) && chunks.is_empty());
        mixed.release(&store);
        assert_eq!((mixed.census().slots, free(&store)), (0, 16));
    }

    #[test]
    fn mixed_slots_respect_their_limit_and_leave_free_slots_for_chunks() {
        let store = store();
        let mut mixed = Mixed::default();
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
    fn the_emptiest_mixed_slots_are_reclaimed_first_and_full_ones_only_if_needed() {
        let store = store();
        let mut mixed = Mixed::default();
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
