//! Extent slots: mixed slots into which large writes go directly, so that their data reaches the disk once.
//!
//! The shard takes a [`BlockPin`] on free blocks before it appends the entry, and releases it once recovery no longer
//! needs the entry. In between, a destage round *adopts* the blocks: it points the chunk's row at them, and they
//! become *live*. A block is reused when it is neither pinned nor live, so overwrites need no compaction.
//!
//! A new chunk, or one that is being overwritten in order, gets a *dedicated* slot, in which each block has the same
//! position as in the chunk. That slot later replaces the chunk's own.
//!
//! Nothing here is stored. Recovery takes the pins from the journal. The start-up index does not say which blocks
//! of a slot are live, so a recovered slot is closed to new writes.
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
    sync::{Mutex, MutexGuard},
};

use tidewater_proto::{geometry::CHUNK_BLOCKS, ids::ReplicaId};

use super::catalog::rows::Place;

/// Minimum size of a direct write, in blocks. For smaller writes, syncing the slot costs more than writing the data twice.
pub(crate) const EXTENT_BLOCKS_MIN: usize = 16;
/// A shared slot is reused once it has this many free blocks. A lower value would spread the pins over more slots.
const REUSED_BLOCKS_MIN: usize = CHUNK_BLOCKS / 4;
/// Slots that one write searches for a gap.
const SEARCHED_MAX: usize = 8;
/// Maximum number of partly filled dedicated slots without pins that may wait for their sequential writer to continue.
const WAITING_MAX: usize = 64;

/// A chunk of a replica.
pub(crate) type ChunkId = (ReplicaId, u32);

/// Consecutive blocks of an extent slot that a journal record refers to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct BlockPin {
    /// Identifies the pin. Unlike `place` and `block`, an id is never reused.
    id: u64,
    pub(crate) place: Place,
    /// The first block, numbered within the slot.
    pub(crate) block: u8,
}

/// A set of the blocks of one slot.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Blocks([u64; CHUNK_BLOCKS / 64]);

impl Blocks {
    const ALL: Self = Self([u64::MAX; CHUNK_BLOCKS / 64]);

    fn of(blocks: impl IntoIterator<Item = usize>) -> Self {
        let mut set = Self::default();
        for block in blocks {
            set.0[block / 64] |= 1 << (block % 64);
        }
        set
    }

    fn contains(self, block: usize) -> bool {
        self.0[block / 64] >> (block % 64) & 1 == 1
    }

    fn len(self) -> usize {
        self.0.iter().map(|word| word.count_ones() as usize).sum()
    }

    fn union(self, other: Self) -> Self {
        Self(std::array::from_fn(|i| self.0[i] | other.0[i]))
    }

    fn without(self, other: Self) -> Self {
        Self(std::array::from_fn(|i| self.0[i] & !other.0[i]))
    }

    /// The first `len` consecutive blocks outside the set.
    fn gap(self, len: usize) -> Option<Range<usize>> {
        let mut start = 0;
        for block in 0..CHUNK_BLOCKS {
            if self.contains(block) {
                start = block + 1;
            } else if block + 1 - start == len {
                return Some(start..block + 1);
            }
        }
        None
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Role {
    Shared,
    Dedicated(ChunkId),
    /// Accepts no more writes. `live` may include blocks that are no longer in use, until the whole slot is vacated.
    Closed,
}

#[derive(Debug)]
struct Slot {
    role: Role,
    pins: Vec<(u64, Blocks)>,
    live: Blocks,
    /// Id of the latest pin.
    latest: u64,
}

impl Slot {
    fn pinned(&self) -> Blocks {
        self.pins.iter().fold(Blocks::default(), |all, (_, blocks)| all.union(*blocks))
    }

    fn used(&self) -> Blocks {
        self.pinned().union(self.live)
    }

    /// The slot's entry in [`SharedSlots::reusable`].
    fn reusable(&self, place: Place) -> Option<(u16, usize, u32)> {
        let used = self.used().len();
        let is_reusable = self.role == Role::Shared && CHUNK_BLOCKS - used >= REUSED_BLOCKS_MIN;
        is_reusable.then_some((place.device, used, place.slot))
    }
}

#[derive(Debug, Default)]
struct SharedSlots {
    slots: BTreeMap<Place, Slot>,
    /// Device, used blocks and number of each shared slot with room.
    reusable: BTreeSet<(u16, usize, u32)>,
    dedicated: BTreeMap<ChunkId, Place>,
    /// By device: the shared slot that took the last write.
    filling: BTreeMap<u16, u32>,
    /// Number of slots with pins.
    pinned: usize,
    last_id: u64,
}

impl SharedSlots {
    fn insert(&mut self, place: Place, slot: Slot) {
        self.pinned += usize::from(!slot.pins.is_empty());
        self.reusable.extend(slot.reusable(place));
        if let Role::Dedicated(chunk) = slot.role {
            self.dedicated.insert(chunk, place);
        }
        self.slots.insert(place, slot);
    }

    fn remove(&mut self, place: Place) -> Option<Slot> {
        let slot = self.slots.remove(&place)?;
        self.pinned -= usize::from(!slot.pins.is_empty());
        if let Some(entry) = slot.reusable(place) {
            self.reusable.remove(&entry);
        }
        if let Role::Dedicated(chunk) = slot.role {
            self.dedicated.remove(&chunk);
        }
        Some(slot)
    }

    /// Changes a slot and keeps the indexes current. Returns `None` for an unknown slot.
    fn change<T>(&mut self, place: Place, change: impl FnOnce(&mut Slot) -> T) -> Option<T> {
        let mut slot = self.remove(place)?;
        let result = change(&mut slot);
        self.insert(place, slot);
        Some(result)
    }

    fn pin(&mut self, place: Place, blocks: Range<usize>) -> BlockPin {
        self.last_id += 1;
        let pin = BlockPin { id: self.last_id, place, block: blocks.start as u8 };
        self.change(place, |slot| {
            slot.pins.push((pin.id, Blocks::of(blocks)));
            slot.latest = pin.id;
        });
        pin
    }

    fn open(&mut self, place: Place, role: Role) {
        self.insert(place, Slot { role, pins: Vec::new(), live: Blocks::default(), latest: 0 });
    }

    /// The chunk's dedicated slot, if it is on `device` and `blocks` are free in it.
    fn dedicated_with_room(&self, chunk: ChunkId, device: u16, blocks: Blocks) -> Option<Place> {
        let place = *self.dedicated.get(&chunk).filter(|place| place.device == device)?;
        (blocks.without(self.slots[&place].used()) == blocks).then_some(place)
    }

    /// Forgets a slot that nothing refers to, and returns it.
    fn remove_if_unused(&mut self, place: Place) -> Option<Place> {
        (self.slots.get(&place)?.used().len() == 0).then(|| self.remove(place))??;
        Some(place)
    }
}

/// A shard's extent slots, which its thread and its destager share. The caller allocates the slots, and frees the ones
/// that a method returns as unused.
#[derive(Debug, Default)]
pub(crate) struct ExtentSlots(Mutex<SharedSlots>);

impl ExtentSlots {
    fn state(&self) -> MutexGuard<'_, SharedSlots> {
        self.0.lock().expect("lock is not poisoned")
    }

    /// Number of slots.
    pub(crate) fn len(&self) -> usize {
        self.state().slots.len()
    }

    /// Number of slots with pins. Compaction cannot free them.
    pub(crate) fn pinned(&self) -> usize {
        self.state().pinned
    }

    pub(crate) fn contains(&self, place: Place) -> bool {
        self.state().slots.contains_key(&place)
    }

    pub(crate) fn has_dedicated(&self, chunk: ChunkId) -> bool {
        self.state().dedicated.contains_key(&chunk)
    }

    /// Pins `blocks` of the chunk's dedicated slot.
    pub(crate) fn pin_dedicated(
        &self,
        chunk: ChunkId,
        device: u16,
        blocks: Range<usize>,
    ) -> Option<BlockPin> {
        let mut state = self.state();
        let place = state.dedicated_with_room(chunk, device, Blocks::of(blocks.clone()))?;
        Some(state.pin(place, blocks))
    }

    /// Pins `len` blocks of the shared slot that took the last write, if that slot still has pins.
    pub(crate) fn pin_next(&self, device: u16, len: usize) -> Option<BlockPin> {
        let mut state = self.state();
        let place = Place { device, slot: *state.filling.get(&device)? };
        let is_open = |slot: &&Slot| slot.role == Role::Shared && !slot.pins.is_empty();
        let gap = state.slots.get(&place).filter(is_open)?.used().gap(len)?;
        Some(state.pin(place, gap))
    }

    /// Pins `len` blocks in one of the emptiest shared slots.
    pub(crate) fn pin_reused(&self, device: u16, len: usize) -> Option<BlockPin> {
        let mut state = self.state();
        let emptiest = state.reusable.range((device, 0, 0)..=(device, CHUNK_BLOCKS, u32::MAX));
        let (place, gap) = emptiest.take(SEARCHED_MAX).find_map(|&(device, _, slot)| {
            let place = Place { device, slot };
            Some((place, state.slots[&place].used().gap(len)?))
        })?;
        state.filling.insert(device, place.slot);
        Some(state.pin(place, gap))
    }

    /// Pins the first `len` blocks of a new shared slot.
    pub(crate) fn open_shared(&self, place: Place, len: usize) -> BlockPin {
        let mut state = self.state();
        state.open(place, Role::Shared);
        state.filling.insert(place.device, place.slot);
        state.pin(place, 0..len)
    }

    /// Pins `blocks` of a new slot for a chunk that has no dedicated slot.
    pub(crate) fn open_dedicated(
        &self,
        place: Place,
        chunk: ChunkId,
        blocks: Range<usize>,
    ) -> BlockPin {
        let mut state = self.state();
        debug_assert!(!state.dedicated.contains_key(&chunk), "{chunk:?} has a dedicated slot");
        state.open(place, Role::Dedicated(chunk));
        state.pin(place, blocks)
    }

    /// Restores the pin of a recovered journal record.
    pub(crate) fn recover_pin(&self, place: Place, blocks: Range<usize>) -> BlockPin {
        let mut state = self.state();
        if !state.slots.contains_key(&place) {
            state.open(place, Role::Closed);
        }
        state.pin(place, blocks)
    }

    /// Registers a slot to which recovered rows refer.
    pub(crate) fn recover_live(&self, place: Place) {
        let mut state = self.state();
        if !state.slots.contains_key(&place) {
            state.open(place, Role::Closed);
        }
        state.change(place, |slot| slot.live = Blocks::ALL);
    }

    /// Ends a pin, and returns its slot if that is now unused.
    pub(crate) fn release(&self, pin: BlockPin) -> Option<Place> {
        let mut state = self.state();
        let remove = |slot: &mut Slot| slot.pins.extract_if(.., |(id, _)| *id == pin.id).count();
        state.change(pin.place, remove).filter(|&removed| removed > 0)?;
        state.remove_if_unused(pin.place)
    }

    /// Whether the pin has not been released, so that its blocks still contain its payload.
    pub(crate) fn is_current(&self, pin: BlockPin) -> bool {
        let state = self.state();
        let slot = state.slots.get(&pin.place);
        slot.is_some_and(|slot| slot.pins.iter().any(|(id, _)| *id == pin.id))
    }

    /// Whether a live block may be overwritten in place, because it is in an extent slot and recovery will not read it.
    pub(crate) fn is_overwritable(&self, place: Place, block: u8) -> bool {
        self.state().slots.get(&place).is_some_and(|slot| !slot.pinned().contains(block.into()))
    }

    /// Marks blocks as live.
    pub(crate) fn adopt(&self, place: Place, blocks: Range<usize>) {
        self.state().change(place, |slot| slot.live = slot.live.union(Blocks::of(blocks)));
    }

    /// Marks `blocks` of the chunk's dedicated slot as live, if all are free, so that the destager can write them.
    pub(crate) fn fill_dedicated(
        &self,
        chunk: ChunkId,
        device: u16,
        blocks: &[u16],
    ) -> Option<Place> {
        let mut state = self.state();
        let blocks = Blocks::of(blocks.iter().map(|&b| b.into()));
        let place = state.dedicated_with_room(chunk, device, blocks)?;
        state.change(place, |slot| slot.live = slot.live.union(blocks));
        Some(place)
    }

    /// Frees blocks to which no durable row refers any longer. Blocks that are not in an extent slot are ignored.
    pub(crate) fn vacate(&self, blocks: &[(Place, u8)]) {
        let mut state = self.state();
        for of_slot in blocks.chunk_by(|a, b| a.0 == b.0) {
            let vacated = Blocks::of(of_slot.iter().map(|&(_, block)| block.into()));
            state.change(of_slot[0].0, |slot| {
                // Leave the last live blocks to `vacate_all`, so that the slot is not freed while the destager still tracks it.
                let live = slot.live.without(vacated);
                if slot.role != Role::Closed && live.len() > 0 {
                    slot.live = live;
                }
            });
        }
    }

    /// Records that no row refers to the slot, and returns the slot if it is now unused.
    pub(crate) fn vacate_all(&self, place: Place) -> Option<Place> {
        let mut state = self.state();
        state.change(place, |slot| slot.live = Blocks::default());
        state.remove_if_unused(place)
    }

    /// Stops writes to a slot.
    pub(crate) fn close(&self, place: Place) {
        self.state().change(place, |slot| slot.role = Role::Closed);
    }

    /// Whether any dedicated slot has no pins.
    pub(crate) fn has_waiting(&self) -> bool {
        let state = self.state();
        state.dedicated.values().any(|place| state.slots[place].pins.is_empty())
    }

    /// Closes and returns the dedicated slots without pins that are full or have waited longest, or `all` of them.
    /// The caller must [`share`](Self::share) or [`forget`](Self::forget) each.
    pub(crate) fn take_finished(&self, all: bool) -> Vec<(Place, ChunkId)> {
        let mut state = self.state();
        let slots =
            state.dedicated.iter().map(|(&chunk, place)| (&state.slots[place], *place, chunk));
        let (mut finished, mut waiting): (Vec<_>, Vec<_>) = slots
            .filter(|(slot, ..)| slot.pins.is_empty())
            .partition(|(slot, ..)| all || slot.live == Blocks::ALL);
        waiting.sort_unstable_by_key(|(slot, ..)| slot.latest);
        finished.extend(waiting.drain(..waiting.len().saturating_sub(WAITING_MAX)));
        let finished: Vec<_> =
            finished.into_iter().map(|(_, place, chunk)| (place, chunk)).collect();
        for &(place, _) in &finished {
            state.change(place, |slot| slot.role = Role::Closed);
        }
        finished
    }

    /// Lets any chunk use the free blocks of a finished dedicated slot.
    pub(crate) fn share(&self, place: Place) {
        self.state().change(place, |slot| slot.role = Role::Shared);
    }

    /// Forgets a slot without freeing it.
    pub(crate) fn forget(&self, place: Place) {
        self.state().remove(place);
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const CHUNK: ChunkId = (ReplicaId(1), 7);

    fn place(slot: u32) -> Place {
        Place { device: 1, slot }
    }

    fn spots(pin: BlockPin, len: usize) -> Vec<(Place, u8)> {
        (0..len).map(|n| (pin.place, pin.block + n as u8)).collect()
    }

    proptest! {
        /// Each extent is pinned, live or both. No block is given out twice, and each slot is returned exactly once.
        #[test]
        fn blocks_are_reused_only_when_neither_held_nor_live(
            steps in prop::collection::vec((0..6_u8, any::<prop::sample::Index>(), 16..200_usize), 0..200),
        ) {
            let (slots, mut allocated, mut next) = (ExtentSlots::default(), BTreeSet::new(), 0);
            let mut extents: Vec<(BlockPin, usize, bool, bool)> = Vec::new();
            for (step, index, len) in steps {
                if step < 2 || extents.is_empty() {
                    let reused = slots.pin_next(1, len).or_else(|| slots.pin_reused(1, len));
                    let pin = reused.unwrap_or_else(|| {
                        next += 1;
                        allocated.insert(place(next));
                        slots.open_shared(place(next), len)
                    });
                    let used: BTreeSet<_> = extents.iter().flat_map(|e| spots(e.0, e.1)).collect();
                    prop_assert!(spots(pin, len).iter().all(|spot| !used.contains(spot)));
                    extents.push((pin, len, true, false));
                    continue;
                }
                let index = index.index(extents.len());
                let (pin, len, is_pinned, is_live) = extents[index];
                let mut unused = None;
                match step {
                    2 if is_pinned => {
                        slots.adopt(pin.place, pin.block.into()..usize::from(pin.block) + len);
                        extents[index].3 = true;
                    }
                    3 => (unused, extents[index].2) = (slots.release(pin), false),
                    4 if is_live => {
                        slots.vacate(&spots(pin, len));
                        extents[index].3 = false;
                        if !extents.iter().any(|e| e.3 && e.0.place == pin.place) {
                            unused = slots.vacate_all(pin.place);
                        }
                    }
                    5 if len % 8 == 0 => slots.close(pin.place),
                    _ => {}
                }
                prop_assert_eq!(slots.is_current(pin), extents[index].2);
                prop_assert!(unused.is_none_or(|place| allocated.remove(&place)));
                extents.retain(|e| e.2 || e.3);
                prop_assert_eq!(&allocated, &extents.iter().map(|e| e.0.place).collect());
                let pinned: BTreeSet<_> = extents.iter().filter(|e| e.2).map(|e| e.0.place).collect();
                prop_assert_eq!((slots.len(), slots.pinned()), (allocated.len(), pinned.len()));
            }
        }
    }

    #[test]
    fn a_dedicated_slot_finishes_when_it_is_full_and_has_no_pins() {
        let slots = ExtentSlots::default();
        let first = slots.open_dedicated(place(1), CHUNK, 0..128);
        assert_eq!(slots.pin_dedicated(CHUNK, 1, 127..200), None, "one block is taken");
        assert_eq!(slots.pin_reused(1, 16), None, "other chunks stay out");
        slots.adopt(place(1), 0..128);
        assert_eq!((slots.release(first), slots.take_finished(false)), (None, Vec::new()));
        let second = slots.pin_dedicated(CHUNK, 1, 128..256).expect("free");
        slots.adopt(place(1), 128..256);
        assert!(slots.take_finished(true).is_empty(), "recovery still needs the slot");
        slots.release(second);
        assert_eq!(slots.take_finished(false), [(place(1), CHUNK)]);
    }

    #[test]
    fn the_oldest_unfinished_dedicated_slots_are_closed_beyond_the_limit() {
        let slots = ExtentSlots::default();
        for n in 0..WAITING_MAX as u32 + 2 {
            let pin = slots.open_dedicated(place(n), (ReplicaId(1), 100 - n), 0..16);
            slots.adopt(pin.place, 0..16);
            slots.release(pin);
        }
        assert!(slots.take_finished(false).iter().map(|(place, _)| place.slot).eq([0, 1]));
        assert_eq!(slots.take_finished(true).len(), WAITING_MAX);
    }
}
