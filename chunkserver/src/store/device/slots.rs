//! Which slots of a device are free. A slot holds one chunk.
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::{Range, RangeInclusive},
};

use tidewater_proto::{geometry::CHUNK_BYTES, ids::ReplicaId};

use super::quarantine::Quarantine;

/// Slots a device's file grows by.
pub const GROW_SLOTS: u32 = 64;
/// Maximum slots per hole. A sparsely written slot has up to 256 extents, which the file system may discard one by one.
/// Punching many such slots in one call blocks I/O for seconds, which the watchdog reports as a hung disk.
const HOLE_SLOTS: usize = 4;

/// The device is full.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("no space: all {capacity} slots are in use")]
pub struct NoSpace {
    /// Slots of the device.
    pub capacity: u32,
}

/// A replica and the number of one of its chunks.
pub(crate) type ChunkKey = (ReplicaId, u32);

/// A dense set of slots.
#[derive(Clone, Debug, Default)]
struct SlotSet {
    words: Vec<u64>,
    len: usize,
}

impl SlotSet {
    /// Adds or removes a slot, and returns whether that changed the set.
    fn set(&mut self, slot: u32, is_member: bool) -> bool {
        let index = slot as usize / 64;
        let bit = 1 << (slot % 64);
        if index >= self.words.len() {
            self.words.resize(index + 1, 0);
        }
        let changes = (self.words[index] & bit != 0) != is_member;
        if changes {
            self.words[index] ^= bit;
            self.len = if is_member { self.len + 1 } else { self.len - 1 };
        }
        changes
    }
}

/// Free and used slots of one device. Each slot of its file is in exactly one of `allocated`, `free`, `retired`, `beyond`
/// and `kept` (INV-SLOT).
#[derive(Clone, Debug)]
pub struct Slots {
    allocated: SlotSet,
    /// Slots past the end of a truncated file to which catalog rows refer. They become allocated when the file grows.
    missing: BTreeSet<u32>,
    free: BTreeSet<u32>,
    /// Unused slots whose space may have been returned to the file system.
    retired: BTreeSet<u32>,
    /// Retired slots below this one date from before the last start, and may still occupy space.
    unchecked: u32,
    /// Slots beyond a reduced capacity that no catalog row uses. Journal records may still refer to them.
    beyond: BTreeSet<u32>,
    /// The former slots of promoted chunks, each with a digest of its contents. No row refers to them, so they count
    /// as free, and a restart forgets them.
    kept: BTreeMap<ChunkKey, (u32, u64)>,
    /// Slots that the file has room for.
    grown: u32,
    capacity: u32,
    /// The unused slots that must not be written yet. They keep their state, and count as available.
    pub(super) quarantine: Quarantine,
}

impl Slots {
    /// A device whose file has room for `grown` slots, with these in use.
    pub fn new(capacity_bytes: u64, grown: u32, used: &BTreeSet<u32>) -> Self {
        let capacity = (capacity_bytes / CHUNK_BYTES).min(u64::from(u32::MAX)) as u32;
        let unused = |slots: Range<u32>| {
            // A search per slot would delay the start of a large server.
            let mut used = used.range(slots.clone()).peekable();
            slots.filter(move |slot| used.next_if(|used| *used == slot).is_none())
        };
        let within = grown.min(capacity);
        let free = unused(0..within).collect();
        let beyond = unused(within..grown).collect();
        let mut allocated = SlotSet::default();
        for &slot in used.range(..grown) {
            allocated.set(slot, true);
        }
        Self {
            allocated,
            missing: used.range(grown..).copied().collect(),
            free,
            retired: BTreeSet::new(),
            unchecked: 0,
            beyond,
            kept: BTreeMap::new(),
            grown,
            capacity,
            quarantine: Quarantine::default(),
        }
    }

    fn assert_sum(&self) {
        let unused = self.free.len() + self.retired.len() + self.beyond.len() + self.kept.len();
        let sum = self.allocated.len + unused;
        assert_eq!(sum, self.grown as usize, "INV-SLOT: each slot of the file is in one state");
    }

    /// Completes the allocation of a slot that has left its previous state.
    fn mark_allocated(&mut self, slot: u32) -> u32 {
        let is_new = self.allocated.set(slot, true);
        assert!(is_new, "INV-SLOT: slot {slot} is allocated once");
        self.assert_sum();
        slot
    }

    /// Ends an allocation, and returns whether the slot needs a new state. Its number may come from a damaged catalog.
    fn unmark_allocated(&mut self, slot: u32) -> bool {
        self.quarantine.release(slot);
        if self.missing.remove(&slot) {
            return false;
        }
        let was_allocated = slot < self.grown && self.allocated.set(slot, false);
        if !was_allocated {
            tracing::error!(slot, "ignoring the release of a slot that is not allocated");
        }
        debug_assert!(was_allocated, "slot {slot} was not in use");
        was_allocated
    }

    /// Takes the lowest free slot that the file has room for.
    pub fn allocate(&mut self) -> Option<u32> {
        self.first_free().filter(|&slot| self.take(slot))
    }

    fn first_free(&self) -> Option<u32> {
        self.free.iter().copied().find(|&slot| !self.quarantine.holds(slot))
    }

    /// Takes a free slot even if it is in quarantine.
    pub(super) fn allocate_quarantined(&mut self) -> Option<u32> {
        self.free.pop_first().map(|slot| self.mark_allocated(slot))
    }

    /// Allocates a slot beyond the configured capacity.
    pub fn allocate_beyond(&mut self) -> Option<u32> {
        self.beyond.pop_first().map(|slot| self.mark_allocated(slot))
    }

    /// Returns the file's next size in slots.
    ///
    /// # Errors
    ///
    /// Fails if the file has reached the device's capacity.
    pub fn next_growth(&self) -> Result<u32, NoSpace> {
        if self.grown >= self.capacity {
            return Err(NoSpace { capacity: self.capacity });
        }
        Ok((self.grown + GROW_SLOTS).min(self.capacity))
    }

    /// Records that the file now holds `to` slots.
    pub fn grow(&mut self, to: u32) {
        for slot in self.grown..to {
            if self.missing.remove(&slot) {
                self.allocated.set(slot, true);
            } else {
                self.free.insert(slot);
            }
        }
        self.grown = self.grown.max(to);
        self.assert_sum();
    }

    /// Retires all free slots, because it is unknown which of them are holes.
    pub(super) fn retire_all(&mut self) {
        self.retired.append(&mut self.free);
        self.unchecked = self.grown;
    }

    /// Whether [`retire`](Self::retire) has work.
    pub(super) fn has_surplus(&self, keep: usize) -> bool {
        self.free.len() > keep || self.retired.first().is_some_and(|&slot| slot < self.unchecked)
    }

    /// Retires the highest run of unused slots that may occupy space, leaving `keep` slots free.
    pub(super) fn retire(&mut self, keep: usize) -> Option<Range<u32>> {
        let surplus = self.free.len().saturating_sub(keep);
        if let Some(slots) = first_run(self.free.iter().rev().take(surplus.min(HOLE_SLOTS))) {
            self.retired.extend(self.free.split_off(&slots.start));
            return Some(slots);
        }
        let slots = first_run(self.retired.range(..self.unchecked).rev().take(HOLE_SLOTS));
        self.unchecked = slots.as_ref().map_or(0, |slots| slots.start);
        slots
    }

    /// The lowest run of retired slots.
    pub(super) fn next_retired(&self) -> Option<Range<u32>> {
        first_run(self.retired.iter())
    }

    /// Records that these retired slots have space again.
    pub(super) fn restore(&mut self, slots: Range<u32>) {
        self.free.extend(self.retired.extract_if(slots, |_| true));
    }

    /// Takes this slot; false if it is not free.
    pub fn take(&mut self, slot: u32) -> bool {
        let is_free =
            self.free.remove(&slot) || self.retired.remove(&slot) || self.beyond.remove(&slot);
        if is_free {
            self.mark_allocated(slot);
        }
        is_free
    }

    /// Frees a slot.
    pub fn release(&mut self, slot: u32) {
        if self.unmark_allocated(slot) {
            let to = if slot < self.capacity { &mut self.free } else { &mut self.beyond };
            to.insert(slot);
        }
        self.assert_sum();
    }

    /// Frees a slot, but allocates it last, because it still holds the chunk's contents.
    pub(super) fn keep(&mut self, key: ChunkKey, slot: u32, digest: u64) {
        self.drop_kept(key..=key);
        if slot >= self.capacity {
            self.release(slot);
        } else if self.unmark_allocated(slot) {
            self.kept.insert(key, (slot, digest));
        }
        self.assert_sum();
    }

    pub(super) fn is_kept(&self, key: ChunkKey) -> bool {
        self.kept.contains_key(&key)
    }

    /// Allocates the slot that holds the chunk, if its contents have this digest (INV-KEPT).
    pub(super) fn take_kept(&mut self, key: ChunkKey, digest: u64) -> Option<u32> {
        let (slot, kept) = self.kept.remove(&key)?;
        self.mark_allocated(slot);
        if kept != digest {
            self.release(slot);
        }
        (kept == digest).then_some(slot)
    }

    /// Allocates any kept slot, whose contents are then lost.
    pub(super) fn overwrite_kept(&mut self) -> Option<u32> {
        self.kept.pop_first().map(|(_, (slot, _))| self.mark_allocated(slot))
    }

    pub(super) fn drop_kept(&mut self, keys: RangeInclusive<ChunkKey>) {
        self.free.extend(self.kept.extract_if(keys, |_, _| true).map(|(_, (slot, _))| slot));
    }

    /// Slots that the file has room for.
    pub fn grown(&self) -> u32 {
        self.grown
    }

    /// Slots that occupy space on the file system, apart from retired ones that have not been checked yet.
    pub(super) fn backed(&self) -> u32 {
        self.grown - self.retired.len() as u32
    }

    /// Whether a slot can be allocated without growing the file.
    pub fn has_free(&self) -> bool {
        self.first_free().is_some()
    }

    /// Slots that can still be allocated.
    pub fn available(&self) -> u32 {
        (self.free.len() + self.retired.len() + self.kept.len()) as u32
            + self.capacity.saturating_sub(self.grown)
    }

    /// Slots of the device.
    pub fn capacity(&self) -> u32 {
        self.capacity
    }
}

/// Returns up to [`GROW_SLOTS`] adjacent slots from the front of an ascending or descending list.
fn first_run<'a>(mut slots: impl Iterator<Item = &'a u32>) -> Option<Range<u32>> {
    let first = *slots.next()?;
    let adjacent = slots.zip(1..GROW_SLOTS).take_while(|(slot, n)| slot.abs_diff(first) == *n);
    let last = adjacent.last().map_or(first, |(slot, _)| *slot);
    Some(first.min(last)..first.max(last) + 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    proptest::proptest! {
        #[test]
        fn used_slots_are_never_punched_and_holes_are_never_allocated(
            steps in proptest::collection::vec((0..5_u8, 0..100_u32), 0..300),
        ) {
            let mut used: BTreeSet<u32> = (0..100).step_by(7).collect();
            let (mut slots, mut holes) = (Slots::new(100 << 20, 100, &used), BTreeSet::new());
            for (step, n) in steps {
                match step {
                    0 => assert!(slots.allocate().is_none_or(|slot| used.insert(slot))),
                    1 if used.remove(&n) => slots.release(n),
                    2 => holes.extend(slots.retire(n as usize).unwrap_or_default()),
                    3 if n < 10 => slots.retire_all(),
                    _ => {
                        let run = slots.next_retired().unwrap_or_default();
                        holes.retain(|slot| !run.contains(slot));
                        slots.restore(run);
                    }
                }
                assert!(used.is_disjoint(&holes));
                assert_eq!(slots.available() as usize, 100 - used.len());
            }
            while slots.has_surplus(0) {
                holes.extend(slots.retire(0).expect("a surplus"));
            }
            assert_eq!(holes.len() + used.len(), 100);
        }
    }

    #[test]
    fn slots_of_a_truncated_file_keep_their_owners() {
        let mut slots = Slots::new(5 << 20, 1, &BTreeSet::from([0, 2, 3, u32::MAX]));
        slots.release(3);
        slots.release(u32::MAX);
        assert_eq!(slots.allocate(), None, "the file has no room for the released slots");
        slots.grow(5);
        assert!(std::iter::from_fn(|| slots.allocate()).eq([1, 3, 4]));
        slots.release(2);
        assert_eq!(slots.allocate(), Some(2));
    }

    #[test]
    #[should_panic(expected = "INV-SLOT")]
    fn a_slot_without_a_state_is_detected() {
        let mut slots = Slots::new(4 << 20, 4, &BTreeSet::new());
        slots.free.remove(&3);
        slots.allocate();
    }

    #[test]
    fn each_slot_is_allocated_once_until_the_device_is_full() {
        let used = BTreeSet::from([1]);
        let mut slots = Slots::new(66 << 20, 2, &used);
        assert_eq!(slots.available(), 65);
        assert_eq!((slots.allocate(), slots.allocate()), (Some(0), None));
        assert_eq!(slots.next_growth(), Ok(66));
        assert_eq!(slots.available(), 64, "growing has not changed anything yet");
        slots.grow(66);
        let rest: Vec<u32> = std::iter::from_fn(|| slots.allocate()).collect();
        assert_eq!(rest, (2..66).collect::<Vec<_>>());
        assert_eq!(slots.next_growth(), Err(NoSpace { capacity: 66 }));
        slots.release(1);
        assert_eq!(slots.allocate(), Some(1));
    }
}
