//! Presents the store's chunk locations, free space and speed to the policy.

use std::time::Duration;

use tidewater_proto::ids::ReplicaId;

use super::{Context, segment_id};
use crate::{
    arm::Speed,
    store::{Device, Store, Tier},
    tiering::{ChunkId, Location, Move, Placement, Room, SegmentKey, TIERS, Timing},
};

/// Slots kept free beyond the store's reserve, so that a promotion need not wait for its victim to leave.
const SWAP_SLOTS: u32 = 4;
/// The time of a small read from SATA flash, which serves operations in parallel.
const FLASH_LATENCY: Duration = Duration::from_micros(100);

impl Context<'_> {
    fn replica(&self, segment: SegmentKey) -> Option<ReplicaId> {
        self.replicas.by_segment.get(&segment_id(segment)).copied()
    }
}

impl Placement for Context<'_> {
    fn list(&self, segment: SegmentKey, into: &mut Vec<Location>) -> bool {
        let Some(replica) = self.replica(segment) else { return false };
        let devices = self.contents.devices();
        into.extend(self.contents.chunk_devices(replica, 0).filter_map(|(chunk, device)| {
            let tier = devices[device].tier() as usize;
            let draining = devices[device].is_draining();
            Some(Location { chunk: chunk.try_into().ok()?, tier, draining })
        }));
        true
    }

    fn holds(&self, id: ChunkId) -> bool {
        self.replica(id.segment)
            .is_some_and(|replica| self.contents.holds(replica, id.chunk.into()))
    }

    fn tier(&self, id: ChunkId) -> Option<usize> {
        let device = self.contents.device_of(self.replica(id.segment)?, id.chunk.into())?;
        Some(self.contents.devices()[device].tier() as usize)
    }

    fn is_buffered(&self, id: ChunkId) -> bool {
        let replica = self.replica(id.segment);
        replica.is_some_and(|replica| self.moves.is_buffered(replica, id.chunk.into()))
    }

    fn is_being_promoted(&self, id: ChunkId) -> bool {
        let replica = self.replica(id.segment);
        replica.is_some_and(|replica| self.moves.is_reading(replica, id.chunk.into()))
    }

    fn leads(&self, segment: SegmentKey) -> bool {
        self.replicas.leads(segment_id(segment))
    }
}

/// The timing of the slowest tier: that of its limits, or else that of a typical device.
pub(super) fn timing(devices: &[Device]) -> Timing {
    let usable = devices.iter().filter(|device| device.is_usable());
    let Some(device) = usable.max_by_key(|device| device.tier()) else { return Timing::default() };
    let limits = device.limits();
    let (speed, latency) = match device.tier() {
        _ if !limits.is_unlimited() => {
            let speed =
                Speed { seek: limits.time_for(0), bytes_per_second: limits.bytes_per_second };
            (speed, limits.latency)
        }
        Tier::Hdd => (Speed::HDD, Duration::ZERO),
        Tier::Nvme | Tier::Ssd => (Speed::default(), FLASH_LATENCY),
    };
    Timing { speed, latency }
}

/// The slots of a tier's usable devices, which all shards share.
#[derive(Clone, Copy, Debug, Default)]
struct Slots {
    capacity: u64,
    free: u64,
    reserve: u64,
    /// Those that hold this shard's pieces. The policy counts them as spare.
    pieces: u64,
}

/// The space of each tier, for a shard that has `residents` chunks on them, `moving` in flight, and `piece_slots` on the fastest.
pub(super) fn rooms(
    store: &Store,
    moving: &(impl Iterator<Item = Move> + Clone),
    residents: [u64; TIERS],
    piece_slots: u64,
) -> [Option<Room>; TIERS] {
    let mut tiers = [None::<Slots>; TIERS];
    for (index, device) in store.devices().iter().enumerate() {
        if device.is_usable() {
            let (free, capacity) = device.room();
            let slots = tiers[device.tier() as usize].get_or_insert_default();
            slots.capacity += u64::from(capacity);
            slots.free += u64::from(free);
            slots.reserve += u64::from(store.reserve_slots(index) + SWAP_SLOTS.min(capacity / 8));
        }
    }
    if let Some(fastest) = tiers.iter_mut().flatten().next() {
        fastest.pieces = piece_slots;
    }
    if let Some(slowest) = tiers.iter_mut().flatten().last() {
        slowest.reserve = 0;
    }
    std::array::from_fn(|tier| {
        let arriving = moving.clone().filter(|moving| moving.to == tier).count() as u64;
        let leaving = moving.clone().filter(|moving| moving.from == tier).count() as u64;
        Some(room(tiers[tier]?, (arriving, leaving), residents[tier], store.shards() as u64))
    })
}

/// An arriving chunk may or may not have taken its slot yet, so each figure assumes the case that causes no move.
fn room(slots: Slots, (arriving, leaving): (u64, u64), resident: u64, shards: u64) -> Room {
    let Slots { capacity, free, mut reserve, pieces } = slots;
    // A sixteenth may be in mixed slots, which hold no chunk.
    let share = (capacity - capacity / 16).saturating_sub(reserve) / shards;
    // A shard below its share takes part of the reserve, which the shards above their share then restore.
    if shards > 1 && resident + pieces < share {
        reserve /= 2;
    }
    Room {
        capacity: capacity / shards,
        spare: (free + pieces + leaving).saturating_sub(reserve + arriving),
        excess: reserve.saturating_sub(free + pieces + leaving),
        is_full: free <= arriving,
        is_exhausted: false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_shard_below_its_share_gains_space_from_the_others() {
        let full = Slots { capacity: 160, free: 10, reserve: 10, pieces: 0 };
        assert_eq!(room(full, (0, 0), 150, 1).spare, 0);
        assert_eq!(room(full, (0, 0), 0, 2).spare, 5);
        let borrowed = Slots { free: 5, ..full };
        assert_eq!([0, 150].map(|resident| room(borrowed, (0, 0), resident, 2).excess), [0, 5]);
        assert_eq!(room(borrowed, (0, 5), 150, 2).excess, 0, "the demotions are under way");
        let of_pieces = room(Slots { pieces: 150, ..borrowed }, (0, 0), 0, 2);
        assert_eq!(of_pieces.spare, 145, "pieces above the share give way too");
    }
}
