//! Chooses the device for each new slot, and sizes the free-space reserves.

use std::{
    collections::BTreeMap,
    sync::{Mutex, MutexGuard},
};

use tidewater_proto::ids::ReplicaId;

use super::{Device, DeviceError, Store, Tier, catalog::rows::Place};

/// Largest reserve unit of a device that can spill, in slots.
const UNIT_MAX: u32 = 256;
/// The reserve unit of a device that cannot spill is 1/N of it. That covers the slots that the destage rounds of
/// all shards may allocate before they free any.
const UNIT_SHARE: u64 = 32;
/// Smallest such unit, in slots, unless the device is so small that this exceeds an eighth of it.
const UNIT_MIN: u64 = 64;
/// Reserve units that must stay free for direct full-chunk writes.
pub(super) const DIRECT_UNITS: u32 = 2;
/// Reserve units that mixed slots leave free.
pub(super) const MIXED_UNITS: u32 = 3;
/// Mixed slots may fill 1/N of a device that can spill. The rest is for hot chunks.
const MIXED_SHARE: u32 = 16;

/// The tier at which each replica's new chunks start, where that is not the fastest.
#[derive(Debug, Default)]
pub(crate) struct HomeTiers(Mutex<BTreeMap<ReplicaId, Tier>>);

impl HomeTiers {
    pub(super) fn set(&self, replica: ReplicaId, tier: Option<Tier>) {
        match tier {
            Some(tier) => self.lock().insert(replica, tier),
            None => self.lock().remove(&replica),
        };
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<ReplicaId, Tier>> {
        self.0.lock().expect("lock is not poisoned")
    }
}

impl Store {
    /// Working devices in order of preference for a chunk that is now on `current`: that device, its tier (or the
    /// replica's home tier), slower tiers, faster tiers, and draining devices last.
    pub(super) fn candidates(&self, replica: ReplicaId, current: Option<u16>) -> Vec<&Device> {
        let tier = current.and_then(|id| self.device(id)).map(Device::tier);
        let tier = tier.or_else(|| self.homes.lock().get(&replica).copied()).unwrap_or(Tier::Nvme);
        let mut devices: Vec<_> = self.in_service().collect();
        // Keys are cached because another thread may start a drain during the sort.
        devices.sort_by_cached_key(|device| {
            let distance = (device.tier as u8).abs_diff(tier as u8);
            (device.is_draining(), Some(device.id) != current, device.tier < tier, distance)
        });
        devices
    }

    /// Takes a slot on the first [candidate](Self::candidates) with room. Cancels tier moves if their slots are
    /// needed, so admission control can ignore moves.
    pub(super) fn allocate(
        &self,
        replica: ReplicaId,
        current: Option<u16>,
    ) -> Result<Place, DeviceError> {
        let devices = self.candidates(replica, current);
        match allocate_on(&devices) {
            Err(DeviceError::NoSpace(_)) => {
                let _paused = self.staging.cancel_all(self);
                allocate_on(&devices)
            }
            other => other,
        }
    }

    /// Whether the device is rotational or rate-limited, and the server has a faster tier to protect from it.
    pub(super) fn is_slow(&self, device: &Device) -> bool {
        !device.is_quick() && device.tier > self.devices[0].tier
    }

    /// Whether slower tiers have enough free space to hold this device's reserve.
    fn can_spill(&self, device: &Device) -> bool {
        let slower = self.in_service().filter(|other| other.tier > device.tier);
        let free: u64 = slower.map(|other| u64::from(other.room().0)).sum();
        free > u64::from(device.room().1 / 8 * MIXED_UNITS)
    }

    /// The unit of a device's reserves, in slots. It is smaller if the device can spill.
    pub(super) fn reserve_unit(&self, device: &Device) -> u32 {
        if self.can_spill(device) {
            bounded_unit(device)
        } else {
            sole_unit(device.room().1.into()) as u32
        }
    }

    /// Free slots that the device with this index needs for mixed slots and direct full-chunk writes, provided
    /// that a slower tier has room.
    pub(crate) fn reserve_slots(&self, device: usize) -> u32 {
        self.devices().get(device).map_or(0, |device| MIXED_UNITS * bounded_unit(device) + 1)
    }

    /// Most mixed slots that the devices allow each shard.
    pub(super) fn mixed_share(&self) -> u64 {
        let flash = self.in_service().filter(|device| device.tier != Tier::Hdd);
        let share = |device| if self.can_spill(device) { MIXED_SHARE } else { 1 };
        let slots: u64 =
            flash.map(|device| u64::from(device.room().1.div_ceil(share(device)))).sum();
        slots.div_ceil(self.shards() as u64)
    }
}

/// The reserve unit for `slots` of capacity that cannot spill to a slower tier.
pub(super) fn sole_unit(slots: u64) -> u64 {
    (slots / UNIT_SHARE).max(UNIT_MIN).min(slots / 8)
}

/// Free slots that mixed slots leave to chunks, out of a capacity of `slots`.
pub fn spared_from_mixing(slots: u64) -> u64 {
    u64::from(MIXED_UNITS) * sole_unit(slots)
}

/// The reserve unit of a device that can spill.
pub(super) fn bounded_unit(device: &Device) -> u32 {
    let slots = device.room().1;
    (slots / 64).clamp(1, UNIT_MAX).min(slots / 8)
}

fn allocate_on(devices: &[&Device]) -> Result<Place, DeviceError> {
    let mut full = None;
    for device in devices {
        match device.allocate() {
            Ok(slot) => return Ok(Place { device: device.id, slot }),
            Err(DeviceError::NoSpace(none)) => full = Some(none),
            Err(error) => return Err(error),
        }
    }
    let Some(full) = full else {
        return Err(DeviceError::Failed { device: "every device".to_string(), source: None });
    };
    // An overwrite allocates before it frees, and must succeed even if the capacity was reduced below current usage.
    let beyond = |device: &&Device| {
        Some(Place { device: device.id, slot: device.slots().allocate_beyond()? })
    };
    devices.iter().find_map(beyond).ok_or(full.into())
}
