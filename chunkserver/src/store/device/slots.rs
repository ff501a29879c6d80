//! Which slots of a device are free. A slot holds one chunk.
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

use std::collections::BTreeSet;

use tidewater_proto::geometry::CHUNK_BYTES;

/// Slots a device's file grows by.
pub const GROW_SLOTS: u32 = 64;

/// The device is full.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("no space: all {capacity} slots are in use")]
pub struct NoSpace {
    /// Slots of the device.
    pub capacity: u32,
}

/// Free and used slots of one device.
#[derive(Clone, Debug)]
pub struct Slots {
    free: BTreeSet<u32>,
    /// Slots beyond a reduced capacity that no catalog row uses. Journal records may still refer to them.
    beyond: BTreeSet<u32>,
    /// Slots that the file has room for.
    grown: u32,
    capacity: u32,
}

impl Slots {
    /// A device whose file has room for `grown` slots, with these in use.
    pub fn new(capacity_bytes: u64, grown: u32, used: &BTreeSet<u32>) -> Self {
        let capacity = (capacity_bytes / CHUNK_BYTES).min(u64::from(u32::MAX)) as u32;
        let unused = |slots: std::ops::Range<u32>| slots.filter(|slot| !used.contains(slot));
        let within = grown.min(capacity);
        let (free, beyond) = (unused(0..within).collect(), unused(within..grown).collect());
        Self { free, beyond, grown, capacity }
    }

    /// Takes the lowest free slot that the file has room for.
    pub fn allocate(&mut self) -> Option<u32> {
        self.free.pop_first()
    }

    /// Allocates a slot beyond the configured capacity.
    pub fn allocate_beyond(&mut self) -> Option<u32> {
        self.beyond.pop_first()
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
        self.free.extend(self.grown..to);
        self.grown = to;
    }

    /// Takes this slot; false if it is not free.
    pub fn take(&mut self, slot: u32) -> bool {
        self.free.remove(&slot) || self.beyond.remove(&slot)
    }

    /// Frees a slot.
    pub fn release(&mut self, slot: u32) {
        let to = if slot < self.capacity { &mut self.free } else { &mut self.beyond };
        let new = to.insert(slot);
        debug_assert!(new && slot < self.grown, "slot {slot} was not in use");
    }

    /// Slots that the file has room for.
    pub fn grown(&self) -> u32 {
        self.grown
    }

    /// Whether a slot can be allocated without growing the file.
    pub fn has_free(&self) -> bool {
        !self.free.is_empty()
    }

    /// Slots that can still be allocated.
    pub fn available(&self) -> u32 {
        self.free.len() as u32 + self.capacity.saturating_sub(self.grown)
    }

    /// Slots of the device.
    pub fn capacity(&self) -> u32 {
        self.capacity
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slots_are_given_once_until_the_device_is_full() {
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
