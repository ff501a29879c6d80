//! The slow copies of promoted chunks. While a chunk has one, its eviction writes nothing.

use std::ops::RangeInclusive;

use super::{Device, slots::ChunkKey};
use crate::store::{Store, catalog::rows::ChunkRow};

/// Identifies a chunk's contents by the checksums of its blocks.
fn digest(row: &ChunkRow) -> u64 {
    let mut hasher = xxhash_rust::xxh3::Xxh3Default::new();
    for sum in &row.sums {
        hasher.update(&[u8::from(sum.is_some())]);
        hasher.update(&sum.unwrap_or(0).to_le_bytes());
    }
    hasher.digest()
}

impl Device {
    /// Frees a slot that holds all blocks of `row`, and remembers that it does.
    pub(crate) fn keep(&self, key: ChunkKey, slot: u32, row: &ChunkRow) {
        self.slots().keep(key, slot, digest(row));
    }

    pub(crate) fn keeps(&self, key: ChunkKey) -> bool {
        self.slots().is_kept(key)
    }

    /// Allocates the slot that still holds the contents of `row`, if there is one.
    pub(crate) fn take_kept(&self, key: ChunkKey, row: &ChunkRow) -> Option<u32> {
        let digest = digest(row);
        self.slots().take_kept(key, digest)
    }
}

impl Store {
    /// Turns the kept copies of these chunks into ordinary free slots.
    pub(crate) fn drop_kept(&self, keys: &RangeInclusive<ChunkKey>) {
        // The first device is on the fastest tier, which keeps nothing.
        self.devices().iter().skip(1).for_each(|device| device.slots().drop_kept(keys.clone()));
    }
}
