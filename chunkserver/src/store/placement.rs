//! Chooses the device for each new slot, and sizes the free-space reserves.

use std::sync::MutexGuard;

use tidewater_proto::ids::ReplicaId;

use super::{
    Device, DeviceError, Store, Tier,
    catalog::rows::Place,
    homes::{Homes, Space, Spread},
};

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

/// Home devices.
impl Store {
    pub(super) fn homes(&self) -> MutexGuard<'_, Homes> {
        self.homes.lock().expect("lock is not poisoned")
    }

    /// Whether any tier has several devices.
    pub(crate) fn has_siblings(&self) -> bool {
        self.devices.windows(2).any(|pair| pair[0].tier == pair[1].tier)
    }

    /// The devices of a tier that accept new chunks.
    fn usable(&self, tier: Tier) -> impl Iterator<Item = &Device> + Clone {
        self.devices.iter().filter(move |device| device.tier == tier && device.is_usable())
    }

    fn spaces(&self, tier: Tier) -> Vec<Space> {
        let space = |device: &Device| {
            let capacity = device.room().1.into();
            let used = device.used_slots().into();
            Space { device: device.id, capacity, used }
        };
        self.usable(tier).map(space).collect()
    }

    /// A replica's home in a tier. It is chosen on first use, and again if that device fails or is drained.
    pub(super) fn home(&self, replica: ReplicaId, tier: Tier) -> Option<&Device> {
        let mut usable = self.usable(tier);
        if usable.clone().nth(1).is_none() {
            return usable.next();
        }
        let mut homes = self.homes();
        let home = homes.device(replica, tier).and_then(|id| usable.find(|d| d.id == id));
        home.or_else(|| self.device(homes.assign(replica, tier, &self.spaces(tier))?))
    }

    /// Starts tracking the homes of a new or recovered replica.
    pub(super) fn add_resident(&self, replica: ReplicaId, spread: &Spread) {
        let mut homes = self.homes();
        homes.insert(replica);
        for (tier, spread) in self.by_tier(spread).filter(|(_, spread)| !spread.is_empty()) {
            homes.count(replica, tier, &spread, &self.spaces(tier));
        }
    }

    /// Records where a replica's chunks are, and changes its homes if that evens out the devices.
    pub(super) fn review_homes(&self, replica: ReplicaId, spread: &Spread) {
        let mut homes = self.homes();
        for (tier, spread) in self.by_tier(spread) {
            let spaces = self.spaces(tier);
            homes.count(replica, tier, &spread, &spaces);
            homes.rebalance(replica, tier, &spread, &spaces);
        }
    }

    fn by_tier(&self, spread: &Spread) -> impl Iterator<Item = (Tier, Spread)> {
        self.devices.chunk_by(|a, b| a.tier == b.tier).map(|devices| {
            let counts = devices.iter().filter_map(|d| Some((d.id, *spread.get(&d.id)?)));
            (devices[0].tier, counts.collect())
        })
    }

    /// The usable devices of a tier, starting with the replica's home. The order is fixed, so that a replica spills to
    /// as few devices as possible.
    pub(super) fn tier_candidates(
        &self,
        replica: ReplicaId,
        tier: Tier,
    ) -> impl Iterator<Item = &Device> {
        let home = self.home(replica, tier).map_or(0, |home| home.id);
        let later = self.usable(tier).filter(move |device| device.id >= home);
        later.chain(self.usable(tier).filter(move |device| device.id < home))
    }
}

impl Store {
    /// Working devices in order of preference for a chunk that is now on `current`: that device, its tier (or the
    /// replica's home tier), slower tiers, faster tiers, and draining devices last. A device may appear twice.
    ///
    /// The replica gets a home in a tier only once the iteration reaches that tier.
    pub(super) fn candidates(
        &self,
        replica: ReplicaId,
        current: Option<u16>,
    ) -> impl Iterator<Item = &Device> {
        let current = current.and_then(|id| self.device(id));
        let first = current.map(Device::tier).or_else(|| self.homes().tier(replica));
        let (faster, slower) = Tier::ALL.split_at(first.map_or(0, |tier| tier as usize));
        let tiers = slower.iter().chain(faster.iter().rev());
        let usable = tiers.flat_map(move |&tier| self.tier_candidates(replica, tier));
        let stays = current.filter(|device| device.is_usable());
        let draining = current.into_iter().chain(&self.devices);
        stays.into_iter().chain(usable).chain(draining.filter(|device| device.is_in_service()))
    }

    /// Takes a slot on the first [candidate](Self::candidates) with room. Cancels tier moves and drops pieces if their
    /// slots are needed, so admission control can ignore both.
    pub(super) fn allocate(
        &self,
        replica: ReplicaId,
        current: Option<u16>,
    ) -> Result<Place, DeviceError> {
        match allocate_on(self.candidates(replica, current)) {
            Err(DeviceError::NoSpace(_)) => {
                let paused = self.staging.cancel_all(self);
                self.piece_slots.release_all(self, &paused);
                allocate_on(self.candidates(replica, current))
            }
            other => other,
        }
    }

    /// Whether the device is rotational or rate-limited, and the server has a faster tier to protect from it.
    pub(crate) fn is_slow(&self, device: &Device) -> bool {
        !device.is_quick() && device.tier > self.devices[0].tier
    }

    pub(crate) fn has_slow_tier(&self) -> bool {
        self.devices.iter().any(|device| self.is_slow(device))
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

fn allocate_on<'a>(candidates: impl Iterator<Item = &'a Device>) -> Result<Place, DeviceError> {
    let mut full = None;
    let mut devices = Vec::new();
    for device in candidates {
        match device.allocate() {
            Ok(slot) => return Ok(Place { device: device.id, slot }),
            Err(DeviceError::NoSpace(none)) => full = Some(none),
            Err(error) => return Err(error),
        }
        devices.push(device);
    }
    let Some(full) = full else {
        return Err(DeviceError::Failed { device: "every device".to_string(), source: None });
    };
    // An overwrite allocates before it frees, and must succeed even if the capacity was reduced below current usage.
    let beyond =
        |device: &&Device| Some(Place { device: device.id, slot: device.allocate_beyond()? });
    devices.iter().find_map(beyond).ok_or(full.into())
}
