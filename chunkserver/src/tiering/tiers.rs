//! The tiers of a server, and their space.

use super::{
    TIERS,
    classes::{HOT, WARM},
    heat::{Heat, Ticks},
    volume::Volume,
};

/// The space of one tier, in chunks, as if the moves in flight had finished.
#[derive(Clone, Copy, Debug, Default)]
pub struct Room {
    /// The size of the tier.
    pub capacity: u64,
    /// Free space beyond the reserve for new writes.
    pub spare: u64,
    /// Chunks to demote to restore the reserve.
    pub excess: u64,
    /// Whether there is no free slot, even in the reserve.
    pub is_full: bool,
    /// Whether evictions cannot make room either. The policy sets this field.
    pub is_exhausted: bool,
}

/// The tiers of a server and their free space.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Tiers(pub(super) [Option<Room>; TIERS]);

impl Tiers {
    pub(super) fn present(&self) -> impl DoubleEndedIterator<Item = usize> + use<> {
        let rooms = self.0;
        (0..TIERS).filter(move |&tier| rooms[tier].is_some())
    }

    pub(super) fn fastest(&self) -> usize {
        self.present().next().unwrap_or(0)
    }

    pub(super) fn slowest(&self) -> usize {
        self.present().next_back().unwrap_or(0)
    }

    pub(super) fn fast_capacity(&self) -> u64 {
        self.0[self.fastest()].map_or(0, |room| room.capacity)
    }

    pub(super) fn spare(&self, tier: usize) -> u64 {
        self.0[tier].map_or(0, |room| room.spare)
    }

    /// The tier below `from` with spare room that is closest to `preferred`.
    pub(super) fn lower(&self, from: usize, preferred: usize) -> Option<usize> {
        let lower = (from + 1..TIERS).filter(|&tier| self.spare(tier) > 0);
        lower.min_by_key(|tier| tier.abs_diff(preferred))
    }

    /// The default tier of a class. Warm chunks use the middle tier, or the faster of two.
    pub(super) fn of_class(&self, class: usize) -> usize {
        match class {
            HOT => self.fastest(),
            WARM => self.present().nth_back(1).unwrap_or(self.fastest()),
            _ => self.slowest(),
        }
    }

    /// The tier that the volume's rule requires for a chunk.
    pub(super) fn required(&self, volume: &Volume, heat: Heat, now: Ticks) -> Option<usize> {
        volume.rule.pin.or_else(|| volume.is_expired(heat, now).then(|| self.slowest()))
    }
}
