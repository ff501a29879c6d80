//! Assigns each replica one *home device* per tier, and reassigns replicas until the devices of a tier fill evenly.
//!
//! Nothing is stored: recovery takes the device with most of a replica's chunks.
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

use std::collections::BTreeMap;

use tidewater_proto::ids::ReplicaId;

use super::Tier;

/// A replica leaves its device only for one whose fill is below this share of that device's.
const UNEVEN: f64 = 0.9;
/// Rebalancing fills no device beyond this.
const FILL_MAX: f64 = 0.97;
/// Rebalancing gives no device more than this many times its share of the replicas, because its failure would cost them
/// all. The limit does not apply if the source is fuller than [`CROWDED`].
const REPLICA_SHARE_MAX: f64 = 1.4;
const CROWDED: f64 = 0.9;

/// A device that accepts new chunks. Sizes are in slots.
#[derive(Clone, Copy, Debug)]
pub(super) struct Space {
    pub(super) device: u16,
    pub(super) capacity: u64,
    pub(super) used: u64,
}

/// The number of a replica's chunks on each device.
pub(super) type Spread = BTreeMap<u16, u64>;

#[derive(Clone, Copy, Debug)]
struct Home {
    device: u16,
    /// The replica's chunks on all devices of the tier, at the last count.
    chunks: u64,
}

/// What a device will hold once every chunk is at home.
#[derive(Clone, Copy, Debug, Default)]
struct Load {
    replicas: u64,
    chunks: u64,
}

#[derive(Debug, Default)]
struct Resident {
    /// The tier at which new chunks start, if not the fastest.
    tier: Option<Tier>,
    homes: [Option<Home>; Tier::ALL.len()],
}

/// The homes of the replicas and fragments of all shards.
#[derive(Debug, Default)]
pub(crate) struct Homes {
    residents: BTreeMap<ReplicaId, Resident>,
    loads: BTreeMap<u16, Load>,
}

impl Homes {
    /// Starts tracking a replica. The other methods record nothing about unknown replicas.
    pub(super) fn insert(&mut self, replica: ReplicaId) {
        self.residents.entry(replica).or_default();
    }

    pub(super) fn remove(&mut self, replica: ReplicaId) {
        for tier in Tier::ALL {
            self.set(replica, tier, None);
        }
        self.residents.remove(&replica);
    }

    pub(super) fn tier(&self, replica: ReplicaId) -> Option<Tier> {
        self.residents.get(&replica)?.tier
    }

    pub(super) fn set_tier(&mut self, replica: ReplicaId, tier: Option<Tier>) {
        self.residents.entry(replica).and_modify(|resident| resident.tier = tier);
    }

    pub(super) fn device(&self, replica: ReplicaId, tier: Tier) -> Option<u16> {
        Some(self.home(replica, tier)?.device)
    }

    /// Chooses the device with the fewest replicas per free slot. Free space alone would send a burst of thin replicas
    /// to one device.
    pub(super) fn assign(
        &mut self,
        replica: ReplicaId,
        tier: Tier,
        spaces: &[Space],
    ) -> Option<u16> {
        let crowding = |space: &Space| {
            (self.load(space.device).replicas + 1) as f64 / (space.capacity - space.used) as f64
        };
        let device = spaces.iter().min_by(|a, b| crowding(a).total_cmp(&crowding(b)))?.device;
        let chunks = self.home(replica, tier).map_or(0, |home| home.chunks);
        self.set(replica, tier, Some(Home { device, chunks }));
        Some(device)
    }

    /// Records a replica's chunks in a tier. Without a usable home, it takes the device that has most of them.
    pub(super) fn count(
        &mut self,
        replica: ReplicaId,
        tier: Tier,
        spread: &Spread,
        spaces: &[Space],
    ) {
        let usable = || spaces.iter().map(|space| space.device);
        let home = self.device(replica, tier).filter(|home| usable().any(|id| id == *home));
        // Among equals, the replicas of an evenly scattered directory must not all choose the same device.
        let rank = |id: &u16| (spread[id], std::cmp::Reverse(self.load(*id).replicas));
        let device =
            home.or_else(|| usable().filter(|id| spread.contains_key(id)).max_by_key(rank));
        let chunks = spread.values().sum();
        self.set(replica, tier, device.map(|device| Home { device, chunks }));
    }

    /// Gives a replica that has just been [counted](Self::count) another home, if that evens out the devices.
    pub(super) fn rebalance(
        &mut self,
        replica: ReplicaId,
        tier: Tier,
        spread: &Spread,
        spaces: &[Space],
    ) {
        let Some(home) = self.home(replica, tier).filter(|home| home.chunks > 0) else { return };
        let Some(source) = spaces.iter().find(|space| space.device == home.device) else { return };
        let share = |chunks: u64, space: &Space| chunks as f64 / space.capacity.max(1) as f64;
        let fill = share(self.load(home.device).chunks, source);
        // The load lacks the chunks that were written since their replica was last counted.
        let taken = |space: &Space| {
            let own = spread.get(&space.device).copied().unwrap_or(0);
            self.load(space.device).chunks.max(space.used.saturating_sub(own))
        };
        let after = |space: &Space| share(taken(space) + home.chunks, space);
        let replicas: u64 = spaces.iter().map(|space| self.load(space.device).replicas).sum();
        let capacity: u64 = spaces.iter().map(|space| space.capacity).sum();
        let is_within_share = |space: &Space| {
            let fair = replicas as f64 * space.capacity as f64 / capacity as f64;
            self.load(space.device).replicas as f64 + 1.0 <= (REPLICA_SHARE_MAX * fair).max(1.0)
        };
        let helps = |space: &&Space| {
            (share(taken(space), space) < UNEVEN * fill || fill > 1.0)
                && after(space) <= (fill - share(home.chunks, source) / 2.0).min(FILL_MAX)
                && (fill > CROWDED || is_within_share(space))
        };
        let target = spaces.iter().filter(helps).min_by(|a, b| after(a).total_cmp(&after(b)));
        if let Some(&Space { device, .. }) = target {
            self.set(replica, tier, Some(Home { device, ..home }));
        }
    }

    fn home(&self, replica: ReplicaId, tier: Tier) -> Option<Home> {
        self.residents.get(&replica)?.homes[tier as usize]
    }

    fn load(&self, device: u16) -> Load {
        self.loads.get(&device).copied().unwrap_or_default()
    }

    fn set(&mut self, replica: ReplicaId, tier: Tier, home: Option<Home>) {
        let Some(resident) = self.residents.get_mut(&replica) else { return };
        if let Some(old) = std::mem::replace(&mut resident.homes[tier as usize], home) {
            let load = self.loads.entry(old.device).or_default();
            load.replicas -= 1;
            load.chunks -= old.chunks;
        }
        if let Some(new) = home {
            let load = self.loads.entry(new.device).or_default();
            load.replicas += 1;
            load.chunks += new.chunks;
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*};

    use super::*;

    const TIER: Tier = Tier::Ssd;

    /// Devices of one tier, on which chunks reach a new home at once.
    struct Server {
        homes: Homes,
        capacities: Vec<u64>,
        replicas: Vec<Spread>,
    }

    impl Server {
        fn new(capacities: &[u64]) -> Self {
            Self { homes: Homes::default(), capacities: capacities.into(), replicas: Vec::new() }
        }

        fn spaces(&self) -> Vec<Space> {
            let space = |(device, &capacity)| {
                let used = self.replicas.iter().filter_map(|spread| spread.get(&device)).sum();
                Space { device, capacity, used }
            };
            (0..).zip(&self.capacities).map(space).collect()
        }

        /// Adds a replica on `device`, as recovery would, or else on a device that is assigned to it.
        fn add(&mut self, chunks: u64, device: Option<u16>) {
            let id = ReplicaId(self.replicas.len() as u64);
            let spaces = self.spaces();
            self.homes.insert(id);
            let home = device.or_else(|| self.homes.assign(id, TIER, &spaces)).expect("a device");
            let spread = Spread::from([(home, chunks)]);
            if device.is_some() {
                self.homes.count(id, TIER, &spread, &spaces);
            }
            self.replicas.push(spread);
        }

        /// Reviews every replica, and returns how many moved.
        fn pass(&mut self) -> usize {
            let all = 0..self.replicas.len();
            let moves = |&index: &usize| {
                let id = ReplicaId(index as u64);
                let spaces = self.spaces();
                let spread = &mut self.replicas[index];
                self.homes.count(id, TIER, spread, &spaces);
                self.homes.rebalance(id, TIER, spread, &spaces);
                let home = self.homes.device(id, TIER).expect("a home");
                let gathered = Spread::from([(home, spread.values().sum())]);
                std::mem::replace(spread, gathered) != *spread
            };
            all.filter(moves).count()
        }

        fn counts(&self) -> Vec<u64> {
            self.spaces().iter().map(|space| self.homes.load(space.device).replicas).collect()
        }
    }

    #[test]
    fn thin_replicas_spread_by_capacity() {
        let mut server = Server::new(&[1_000, 1_000, 2_000]);
        (0..40).for_each(|_| server.add(0, None));
        assert_eq!(server.counts(), [10, 10, 20]);
    }

    #[test]
    fn a_full_device_gets_no_new_replica() {
        let mut server = Server::new(&[100, 100]);
        server.add(100, Some(0));
        (0..10).for_each(|_| server.add(1, None));
        assert_eq!(server.counts(), [1, 10]);
    }

    #[test]
    fn freshly_written_replicas_stay_although_some_are_not_counted_yet() {
        let mut server = Server::new(&[1_000; 4]);
        (0..18).for_each(|_| server.add(8, None));
        assert_eq!([server.pass(), server.pass()], [0, 0]);
    }

    #[test]
    fn small_replicas_do_not_all_leave_the_devices_of_large_ones() {
        let mut server = Server::new(&[10_000; 4]);
        (0..2).for_each(|_| server.add(1_000, None));
        (0..38).for_each(|_| server.add(1, None));
        while server.pass() > 0 {}
        assert!(server.counts().iter().all(|&count| count <= 15), "{:?}", server.counts());
    }

    #[test]
    fn a_removed_replica_leaves_no_trace() {
        let mut server = Server::new(&[100, 100]);
        server.add(5, Some(1));
        server.homes.remove(ReplicaId(0));
        assert!(server.homes.assign(ReplicaId(0), TIER, &server.spaces()).is_some());
        assert_eq!((server.counts(), server.homes.load(1).chunks), (vec![0, 0], 0));
        assert!(server.homes.residents.is_empty());
    }

    proptest! {
        #[test]
        fn rebalancing_ends_with_even_devices(
            capacities in vec(4_000..8_000u64, 2..6),
            replicas in vec((16..32u64, 0..2u16), 100..120),
        ) {
            let mut server = Server::new(&capacities);
            for &(chunks, device) in &replicas {
                server.add(chunks, Some(device));
            }
            let moves: Vec<_> = (0..10).map(|_| server.pass()).collect();
            prop_assert!(moves[9] == 0 && moves.iter().sum::<usize>() < 2 * replicas.len(), "{moves:?}");
            let fills = server.spaces().into_iter().map(|s| s.used * 10_000 / s.capacity);
            let fills: Vec<_> = fills.collect();
            let (least, most) = (fills.iter().min().unwrap(), fills.iter().max().unwrap());
            prop_assert!(least * 10 >= most * 8, "{fills:?}");
        }
    }
}
