#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! Chooses which chunkservers hold a segment. Pure and deterministic.
//!
//! Replicas never share a host, unless the cluster has only one. Servers that are low on space, slow or unstable
//! are used only as a last resort. Other servers are ranked by how few replicas share their region, zone and
//! rack, then by load and forecast load in 25% buckets, then by [`Candidate::commitment`] per byte of capacity.

use std::cmp::Reverse;

use tidewater_proto::{ids::ServerId, units::counted};

use crate::{
    health::{headroom::Heat, space::reserve_bytes},
    state::{
        ClusterState,
        domains::{has_several_hosts, shared_domains},
        index::ReplicaCount,
        rows::Topology,
    },
};

/// Minimum free space needed to start a replica.
const COPY_BYTES_MIN: u64 = 64 << 20;
/// Bucket width for load, so that small fluctuations do not outweigh the replica count.
const QUARTER_PERCENT: u32 = 25;
/// From this [`Candidate::fill`] on, a server sheds replicas and new ones avoid it.
pub(crate) const NEARLY_FULL: f64 = 0.85;

/// A server that is eligible for a new replica, with the inputs to its ranking.
#[derive(Clone, Debug, PartialEq)]
#[expect(clippy::struct_excessive_bools, reason = "independent conditions of a server")]
pub(crate) struct Candidate {
    pub(crate) server: ServerId,
    pub(crate) topology: Topology,
    pub(crate) free_bytes: u64,
    /// The capacity of the working devices.
    pub(crate) capacity_bytes: u64,
    pub(crate) copies: ReplicaCount,
    /// Serving capacity in use.
    pub(crate) load_percent: u32,
    /// The forecast load with the replica in question, and with that replica as the primary. Both are `Cool` until
    /// a caller that knows the segment sets them.
    pub(crate) heat: Heat,
    pub(crate) primary_heat: Heat,
    /// Forecast to be full soon, and much sooner than its peers.
    pub(crate) filling: bool,
    /// Far slower than its peers.
    pub(crate) slow: bool,
    /// Keeps crashing or falling silent.
    pub(crate) unstable: bool,
    /// So low on space that it refuses new data.
    pub(crate) low: bool,
}

impl Candidate {
    fn load_quarter(&self) -> u32 {
        self.load_percent / QUARTER_PERCENT
    }

    /// Orders servers as the primary of a new segment, best first.
    pub(super) fn primary_rank(&self) -> (bool, u32, u32) {
        let load = self.load_quarter().max(self.primary_heat as u32);
        (self.slow || self.unstable, load, self.copies.primaries)
    }

    pub(crate) fn used_bytes(&self) -> u64 {
        self.capacity_bytes.saturating_sub(self.free_bytes)
    }

    /// The used fraction of the space that new data may take, with `bytes` more.
    pub(crate) fn fill(&self, bytes: u64) -> f64 {
        let reserve = reserve_bytes(self.capacity_bytes, self.copies.copies);
        let usable = self.capacity_bytes.saturating_sub(reserve).max(1);
        (self.used_bytes() as f64 + bytes as f64) / usable as f64
    }

    pub(crate) fn is_nearly_full(&self) -> bool {
        self.low || self.fill(0) >= NEARLY_FULL
    }

    /// The server's present and future data in segments, with `bytes` more. Each replica counts as one segment,
    /// because a thin one may grow to that. Stored data counts too, except for the first quarter of the capacity,
    /// so that volumes stay evenly striped while space is plentiful.
    pub(crate) fn commitment(&self, bytes: f64, segment_bytes: u64) -> f64 {
        let stored = self.used_bytes() as f64 + bytes - self.capacity_bytes as f64 / 4.0;
        f64::from(self.copies.copies) + stored.max(0.0) / segment_bytes.max(1) as f64
    }

    /// Accounts for planned replicas of `bytes` in total.
    pub(crate) fn take(&mut self, replicas: u32, bytes: u64) {
        self.copies.copies += replicas;
        self.free_bytes = self.free_bytes.saturating_sub(bytes);
    }
}

/// Why no placement exists.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("need {} on distinct hosts with {need_bytes} bytes free, found {found}", counted(.wanted, "server"))]
pub(crate) struct NoPlacement {
    pub(crate) wanted: usize,
    pub(crate) found: usize,
    pub(crate) need_bytes: u64,
}

/// Preference order, best first. Fields compare top to bottom.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Score {
    low: bool,
    /// Whether the server is slow, and whether it is unstable.
    faults: [bool; 2],
    /// Number of replicas in the same region, zone and rack.
    shared: [usize; 3],
    filling: bool,
    /// The greater of load and forecast load, in 25% buckets. Space counts once it is in the last bucket.
    pressure: u32,
    heat: Heat,
    /// Replicas already being rebuilt on the server. Like `commitment`, the count is scaled to the largest capacity.
    learners: u32,
    commitment: u32,
    load_percent: u32,
    free_bytes: Reverse<u64>,
    /// Breaks ties, so that the answer is unique.
    server: ServerId,
}

fn score(candidate: &Candidate, taken: &[&Topology], needs: Needs, largest: u64) -> Score {
    let capacity = candidate.capacity_bytes.max(1) as f64;
    // Rounding keeps small differences in capacity and use from outweighing the load.
    let scaled = |count: f64| (count * largest as f64 / capacity).round() as u32;
    let is_crowded = candidate.used_bytes() as f64 >= 0.75 * capacity;
    Score {
        low: candidate.low,
        faults: [candidate.slow, candidate.unstable],
        shared: shared_domains(&candidate.topology, taken),
        filling: candidate.filling || candidate.is_nearly_full(),
        pressure: (candidate.load_quarter().max(candidate.heat as u32)).max(if is_crowded {
            3
        } else {
            0
        }),
        heat: candidate.heat,
        learners: scaled(candidate.copies.learners.into()),
        commitment: scaled(candidate.commitment(0.0, needs.segment_bytes)),
        load_percent: candidate.load_percent,
        free_bytes: Reverse(candidate.free_bytes),
        server: candidate.server,
    }
}

/// Requirements that a server must meet to receive a replica.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Needs {
    /// Required free space. Replicas are thinly provisioned, so this is not a reservation.
    pub(crate) bytes: u64,
    /// Whether replicas must be on distinct hosts. False in a single-host cluster.
    pub(crate) own_host: bool,
    /// The size to which a thin replica may grow.
    pub(crate) segment_bytes: u64,
}

impl Needs {
    /// The requirements in this cluster.
    pub(crate) fn of(state: &ClusterState) -> Self {
        let segment_bytes = state.cluster().map_or(0, |cluster| cluster.segment_bytes);
        Self {
            bytes: segment_bytes.min(COPY_BYTES_MIN),
            own_host: has_several_hosts(state),
            segment_bytes,
        }
    }

    /// The requirements for a replica that already holds `bytes`.
    pub(crate) fn with_room_for(self, bytes: u64) -> Self {
        Self { bytes: self.bytes.max(bytes), ..self }
    }
}

/// The best server for an additional replica, given the locations of the existing replicas in `taken`.
pub(crate) fn pick_one(
    candidates: &[Candidate],
    taken: &[&Topology],
    needs: Needs,
) -> Option<ServerId> {
    pick_where(candidates, taken, needs, &|_| true)
}

/// Like [`pick_one`], among the candidates that are `allowed`.
pub(crate) fn pick_where(
    candidates: &[Candidate],
    taken: &[&Topology],
    needs: Needs,
    allowed: &dyn Fn(&Candidate) -> bool,
) -> Option<ServerId> {
    let largest = candidates.iter().map(|c| c.capacity_bytes).max()?;
    let free = |c: &&Candidate| {
        let on_another = |t: &&Topology| t.host.is_empty() || t.host != c.topology.host;
        let apart = !needs.own_host || taken.iter().all(on_another);
        c.free_bytes >= needs.bytes && apart && allowed(c)
    };
    candidates
        .iter()
        .filter(free)
        .map(|c| score(c, taken, needs, largest))
        .min()
        .map(|best| best.server)
}

/// Picks `wanted` servers. The first is the primary, chosen by lowest present or forecast load and then by fewest
/// primaries.
pub(crate) fn pick(
    candidates: &[Candidate],
    wanted: usize,
    needs: Needs,
) -> Result<Vec<ServerId>, NoPlacement> {
    let mut left = candidates.to_vec();
    let need_bytes = needs.bytes;
    let mut picked: Vec<Candidate> = Vec::with_capacity(wanted);
    while picked.len() < wanted {
        let taken: Vec<_> = picked.iter().map(|c| &c.topology).collect();
        let best = pick_one(&left, &taken, needs);
        match best.and_then(|best| left.iter().position(|c| c.server == best)) {
            Some(place) => picked.push(left.swap_remove(place)),
            None => return Err(NoPlacement { wanted, found: picked.len(), need_bytes }),
        }
    }
    picked.sort_by_key(Candidate::primary_rank);
    Ok(picked.into_iter().map(|c| c.server).collect())
}

/// Picks `primary`, if it has room, and as many `allowed` servers as possible, up to `wanted` in all.
pub(super) fn pick_around(
    primary: &Candidate,
    candidates: &[Candidate],
    wanted: usize,
    needs: Needs,
    allowed: &dyn Fn(&Candidate) -> bool,
) -> Vec<ServerId> {
    let mut picked = Vec::from_iter((primary.free_bytes >= needs.bytes).then_some(primary));
    while (1..wanted).contains(&picked.len()) {
        let taken: Vec<_> = picked.iter().map(|c| &c.topology).collect();
        let is_free = |c: &Candidate| allowed(c) && picked.iter().all(|p| p.server != c.server);
        let best = pick_where(candidates, &taken, needs, &is_free);
        let Some(best) = candidates.iter().find(|c| Some(c.server) == best) else { break };
        picked.push(best);
    }
    picked.into_iter().map(|c| c.server).collect()
}

/// Like [`pick`], but accepts as few as `floor` servers. Repair adds the missing replicas later.
pub(crate) fn pick_enough(
    candidates: &[Candidate],
    (floor, wanted): (usize, usize),
    needs: Needs,
) -> Result<Vec<ServerId>, NoPlacement> {
    match pick(candidates, wanted, needs) {
        Err(none) if none.found >= floor => pick(candidates, none.found, needs),
        picked => picked,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NEEDS: Needs = Needs { bytes: 10, own_host: true, segment_bytes: 10 };

    fn candidate(id: u64, place: [&str; 4], free_bytes: u64, copies: u32) -> Candidate {
        let [region, zone, rack, host] = place.map(str::to_owned);
        Candidate {
            server: ServerId(id),
            topology: Topology { region, zone, rack, host },
            free_bytes,
            capacity_bytes: 100,
            copies: ReplicaCount { copies, primaries: copies, learners: 0 },
            load_percent: 0,
            heat: Heat::Cool,
            primary_heat: Heat::Cool,
            filling: false,
            slow: false,
            unstable: false,
            low: false,
        }
    }

    fn ids(picked: &[ServerId]) -> Vec<u64> {
        picked.iter().map(|server| server.0).collect()
    }

    #[test]
    fn replicas_never_share_a_host() {
        let all = [
            candidate(1, ["", "", "", "a"], 100, 0),
            candidate(2, ["", "", "", "a"], 100, 0),
            candidate(3, ["", "", "", "b"], 100, 9),
        ];
        assert_eq!(pick(&all, 2, NEEDS).map(|p| ids(&p)), Ok(vec![1, 3]));
        let none = NoPlacement { wanted: 3, found: 2, need_bytes: 10 };
        assert_eq!(pick(&all, 3, NEEDS), Err(none));
    }

    #[test]
    fn a_single_host_cluster_places_all_replicas_on_that_host() {
        let all = [1, 2, 3].map(|id| candidate(id, ["", "", "", "a"], 100, id as u32));
        let needs = Needs { own_host: false, ..NEEDS };
        assert_eq!(pick(&all, 3, needs).map(|p| ids(&p)), Ok(vec![1, 2, 3]));
    }

    #[test]
    fn replicas_spread_over_regions_then_zones_then_racks() {
        let all = [
            candidate(1, ["r1", "z1", "k1", "a"], 100, 0),
            candidate(2, ["r1", "z1", "k1", "b"], 100, 0),
            candidate(3, ["r1", "z1", "k2", "c"], 100, 5),
            candidate(4, ["r1", "z2", "k1", "d"], 100, 6),
            candidate(5, ["r2", "z1", "k1", "e"], 100, 7),
        ];
        assert_eq!(pick(&all, 4, NEEDS).map(|p| ids(&p)), Ok(vec![1, 3, 4, 5]));
    }

    #[test]
    fn placement_skips_full_servers_and_prefers_idle_servers() {
        let all = [
            candidate(1, ["", "", "", "a"], 9, 0),
            candidate(2, ["", "", "", "b"], 100, 3),
            candidate(3, ["", "", "", "c"], 100, 1),
            candidate(4, ["", "", "", "d"], 100, 2),
        ];
        assert_eq!(pick(&all, 2, NEEDS).map(|p| ids(&p)), Ok(vec![3, 4]));
    }

    /// Four servers with 1, 2, 3 and 4 replicas.
    fn four() -> [Candidate; 4] {
        let host = |id: u64| ["a", "b", "c", "d"][id as usize - 1];
        [1, 2, 3, 4].map(|id| candidate(id, ["", "", "", host(id)], 100, id as u32))
    }

    #[test]
    fn placement_skips_a_busy_server_but_not_a_slightly_busier_server() {
        let mut all = four();
        all[0].load_percent = 90;
        assert_eq!(pick(&all, 3, NEEDS).map(|p| ids(&p)), Ok(vec![2, 3, 4]));
        all[1].load_percent = 20;
        assert_eq!(pick(&all, 2, NEEDS).map(|p| ids(&p)), Ok(vec![2, 3]));
        assert_eq!(
            pick(&all, 4, NEEDS).map(|p| p.len()),
            Ok(4),
            "a busy server is the last resort"
        );
    }

    #[test]
    fn placement_skips_a_filling_server() {
        let mut all = four();
        all[0].free_bytes = 20;
        assert_eq!(pick(&all, 3, NEEDS).map(|p| ids(&p)), Ok(vec![2, 3, 4]));
    }

    #[test]
    fn a_server_that_refuses_new_data_gets_a_replica_only_as_a_last_resort() {
        let mut all = four();
        all[0].low = true;
        assert_eq!(pick(&all, 3, NEEDS).map(|p| ids(&p)), Ok(vec![2, 3, 4]));
        assert_eq!(pick(&all, 4, NEEDS).map(|p| p.len()), Ok(4));
    }

    #[test]
    fn a_new_set_may_start_degraded_but_not_below_its_floor() {
        let enough = |left: usize| pick_enough(&four()[..left], (2, 3), NEEDS).map(|p| p.len());
        assert_eq!([enough(4), enough(3), enough(2)], [Ok(3), Ok(3), Ok(2)]);
        assert_eq!(enough(1), Err(NoPlacement { wanted: 3, found: 1, need_bytes: 10 }));
    }

    #[test]
    fn thin_segments_are_shared_out_by_capacity() {
        let mut all = four();
        for (candidate, capacity) in all.iter_mut().zip([1_000, 8_000, 8_000, 4_000]) {
            candidate.capacity_bytes = capacity;
            candidate.free_bytes = capacity;
            candidate.copies = ReplicaCount::default();
        }
        for _ in 0..210 {
            let server = pick_one(&all, &[], NEEDS).expect("there is room");
            all[server.0 as usize - 1].take(1, 0);
        }
        assert_eq!(all.map(|c| c.copies.copies), [10, 80, 80, 40]);
    }

    #[test]
    fn stored_data_outweighs_the_replica_count_once_space_matters() {
        let picked = |free_bytes| {
            let mut all = four();
            all[0].free_bytes = free_bytes;
            pick_one(&all, &[], NEEDS).map(|server| server.0)
        };
        assert_eq!([picked(75), picked(50)], [Some(1), Some(2)]);
    }

    #[test]
    fn a_busy_server_is_not_chosen_as_primary() {
        let mut all = four();
        all[0].load_percent = 60;
        assert_eq!(pick(&all, 4, NEEDS).map(|p| ids(&p)), Ok(vec![2, 3, 4, 1]));
    }

    #[test]
    fn the_server_with_the_fewest_primaries_becomes_primary() {
        let mut all = [
            candidate(1, ["", "", "", "a"], 100, 0),
            candidate(2, ["", "", "", "b"], 100, 1),
            candidate(3, ["", "", "", "c"], 100, 2),
        ];
        all[0].copies.primaries = 7;
        all[2].copies.primaries = 0;
        assert_eq!(pick(&all, 3, NEEDS).map(|p| ids(&p)), Ok(vec![3, 2, 1]));
    }
}
