#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! Chooses which chunkservers hold a segment. Pure and deterministic.
//!
//! Replicas never share a host, unless the cluster has only one. Servers that are low on space or slow are
//! used only as a last resort. Other servers are ranked by how few replicas share their region, zone and
//! rack, then by load, forecast load and disk usage in 25% buckets, then by replica count.

use std::cmp::Reverse;

use tidewater_proto::{ids::ServerId, units::counted};

use crate::{
    health::headroom::Heat,
    state::{State, domains::has_several_hosts, index::ReplicaCount, rows::Topology},
};

/// Minimum free space needed to start a replica.
const COPY_BYTES_MIN: u64 = 64 << 20;
/// Bucket width for load and disk usage, so that small fluctuations do not outweigh the replica count.
const QUARTER_PERCENT: u32 = 25;

/// A server that is eligible for a new replica, with the inputs to its ranking.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Candidate {
    pub(crate) server: ServerId,
    pub(crate) topology: Topology,
    pub(crate) free_bytes: u64,
    /// Disk space in use.
    pub(crate) used_percent: u32,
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
    /// So low on space that it refuses new data.
    pub(crate) low: bool,
}

impl Candidate {
    fn load_quarter(&self) -> u32 {
        self.load_percent / QUARTER_PERCENT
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
    slow: bool,
    /// Number of replicas in the same region, zone or rack. Wider failure domains weigh more.
    shared: u32,
    filling: bool,
    /// The greatest of load, forecast load and disk usage, in 25% buckets.
    pressure: u32,
    heat: Heat,
    /// Replicas already being rebuilt on the server.
    learners: u32,
    copies: u32,
    load_percent: u32,
    free_bytes: Reverse<u64>,
    /// Breaks ties, so that the answer is unique.
    server: ServerId,
}

fn score(candidate: &Candidate, taken: &[&Topology]) -> Score {
    let shared = |weight: u32, label: fn(&Topology) -> Domain<'_>| {
        let own = label(&candidate.topology);
        taken.iter().filter(|other| label(other) == own).count() as u32 * weight
    };
    Score {
        low: candidate.low,
        slow: candidate.slow,
        shared: shared(4, |t| (&t.region, "", ""))
            + shared(2, |t| (&t.region, &t.zone, ""))
            + shared(1, |t| (&t.region, &t.zone, &t.rack)),
        filling: candidate.filling,
        pressure: (candidate.load_quarter().max(candidate.heat as u32))
            .max(candidate.used_percent / QUARTER_PERCENT),
        heat: candidate.heat,
        learners: candidate.copies.learners,
        copies: candidate.copies.copies,
        load_percent: candidate.load_percent,
        free_bytes: Reverse(candidate.free_bytes),
        server: candidate.server,
    }
}

type Domain<'a> = (&'a str, &'a str, &'a str);

/// Requirements that a server must meet to receive a replica.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Needs {
    /// Required free space. Replicas are thinly provisioned, so this is not a reservation.
    pub(crate) bytes: u64,
    /// Whether replicas must be on distinct hosts. False in a single-host cluster.
    pub(crate) own_host: bool,
}

impl Needs {
    /// The requirements in this cluster.
    pub(crate) fn of(state: &State) -> Self {
        let segment_bytes = state.cluster().map_or(0, |cluster| cluster.segment_bytes);
        Self { bytes: segment_bytes.min(COPY_BYTES_MIN), own_host: has_several_hosts(state) }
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
    let free = |c: &&Candidate| {
        let on_another = |t: &&Topology| t.host.is_empty() || t.host != c.topology.host;
        let apart = !needs.own_host || taken.iter().all(on_another);
        c.free_bytes >= needs.bytes && apart
    };
    candidates.iter().filter(free).map(|c| score(c, taken)).min().map(|best| best.server)
}

/// Picks `wanted` servers. The first is the primary, chosen by lowest present or forecast load and then by fewest
/// primaries.
pub(crate) fn pick(
    candidates: &[Candidate],
    wanted: usize,
    needs: Needs,
) -> Result<Vec<ServerId>, NoPlacement> {
    let (mut left, need_bytes) = (candidates.to_vec(), needs.bytes);
    let mut picked: Vec<Candidate> = Vec::with_capacity(wanted);
    while picked.len() < wanted {
        let taken: Vec<_> = picked.iter().map(|c| &c.topology).collect();
        let best = pick_one(&left, &taken, needs);
        match best.and_then(|best| left.iter().position(|c| c.server == best)) {
            Some(place) => picked.push(left.swap_remove(place)),
            None => return Err(NoPlacement { wanted, found: picked.len(), need_bytes }),
        }
    }
    picked
        .sort_by_key(|c| (c.slow, c.load_quarter().max(c.primary_heat as u32), c.copies.primaries));
    Ok(picked.into_iter().map(|c| c.server).collect())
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

    const NEEDS: Needs = Needs { bytes: 10, own_host: true };

    fn candidate(id: u64, place: [&str; 4], free_bytes: u64, copies: u32) -> Candidate {
        let [region, zone, rack, host] = place.map(str::to_owned);
        Candidate {
            server: ServerId(id),
            topology: Topology { region, zone, rack, host },
            free_bytes,
            used_percent: 0,
            copies: ReplicaCount { copies, primaries: copies, learners: 0 },
            load_percent: 0,
            heat: Heat::Cool,
            primary_heat: Heat::Cool,
            filling: false,
            slow: false,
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
    fn a_cluster_on_one_host_places_there() {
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
    fn full_servers_take_nothing_and_quiet_ones_come_first() {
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
    fn a_busy_server_is_passed_over_and_a_slightly_busier_one_is_not() {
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
    fn a_server_that_fills_up_is_passed_over() {
        let mut all = four();
        all[0].used_percent = 80;
        assert_eq!(pick(&all, 3, NEEDS).map(|p| ids(&p)), Ok(vec![2, 3, 4]));
    }

    #[test]
    fn a_server_that_refuses_new_data_gets_a_replica_only_for_want_of_others() {
        let mut all = four();
        all[0].low = true;
        assert_eq!(pick(&all, 3, NEEDS).map(|p| ids(&p)), Ok(vec![2, 3, 4]));
        assert_eq!(pick(&all, 4, NEEDS).map(|p| p.len()), Ok(4));
    }

    #[test]
    fn a_set_may_begin_with_fewer_than_it_should_have_but_not_below_its_floor() {
        let enough = |left: usize| pick_enough(&four()[..left], (2, 3), NEEDS).map(|p| p.len());
        assert_eq!([enough(4), enough(3), enough(2)], [Ok(3), Ok(3), Ok(2)]);
        assert_eq!(enough(1), Err(NoPlacement { wanted: 3, found: 1, need_bytes: 10 }));
    }

    #[test]
    fn a_busy_server_does_not_lead() {
        let mut all = four();
        all[0].load_percent = 60;
        assert_eq!(pick(&all, 4, NEEDS).map(|p| ids(&p)), Ok(vec![2, 3, 4, 1]));
    }

    #[test]
    fn the_primary_is_the_one_that_leads_the_fewest() {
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
