//! Replicas and fragments spread over failure domains, and are reported until they have.

use rand::{Rng as _, SeedableRng as _, rngs::StdRng};

use super::{
    capacity::{Cluster, GOALS},
    *,
};
use crate::{
    schedule::{
        Overview,
        rebalance::{Goal, fragments, spread},
    },
    state::{erasure::Change, migration::Home},
};

/// Labels the servers in order. Each place is `region/zone/rack`.
fn label(state: &mut ClusterState, places: &[&str]) {
    for (id, place) in (1..).zip(places) {
        let topology = &mut state.servers.get_mut(&ServerId(id)).unwrap().topology;
        let labels = [&mut topology.region, &mut topology.zone, &mut topology.rack];
        place.split('/').zip(labels).for_each(|(name, label)| name.clone_into(label));
    }
}

/// One segment on the first three of the servers in `places`.
fn cluster(places: &[&str]) -> Cluster {
    let mut cluster = Cluster::new(&vec![1_024; places.len()]);
    label(&mut cluster.log.state, places);
    cluster.add(&[1, 2, 3], 64);
    cluster
}

fn messages(state: &ClusterState) -> String {
    spread::findings(state).into_iter().map(|(_, message)| message).collect()
}

#[test]
fn failure_domain_risk_is_reported_only_while_a_move_would_help() {
    for (places, expected, moves) in [
        (&["/a", "/a", "/b", "/c"][..], "the loss of zone a would block I/O to 1 segment;", 1),
        (&["/a", "/a", "/a", "/b", "/b"], "the loss of zone a would lose data of 1 segment;", 1),
        (&["/a", "/a", "/a", "/b", "/c"], "the loss of zone a would lose data", 2),
        (&["e/a", "e/b", "w/a", "n/a"], "the loss of region e would block", 1),
        (&["e/a/1", "e/a/1", "e/a/2", "e/a/3"], "the loss of rack e/a/1 would block", 1),
        (&["", "", "", "/b"], "the loss of the servers without a zone would lose", 1),
        (&["/a", "/a", "/b", "/b"], "", 0),
        (&["/a", "/b", "/c", "/d"], "", 0),
        (&["", "", "", ""], "", 0),
    ] {
        let mut cluster = cluster(places);
        let found = messages(&cluster.log.state);
        assert!(found.starts_with(expected) && found.is_empty() == expected.is_empty(), "{found}");
        assert_eq!(cluster.settle(&[Goal::Spread]), moves, "{places:?}");
        assert_eq!(messages(&cluster.log.state), "", "{places:?}");
    }
}

#[test]
fn a_zone_that_is_down_counts_and_a_draining_one_does_not() {
    let mut cluster = cluster(&["/a", "/a", "/b", "/c"]);
    cluster.overview.detector.forget(ServerId(4));
    assert_eq!(cluster.settle(&GOALS), 0);
    assert!(messages(&cluster.log.state).contains("zone a"));
    cluster.row(4).draining = true;
    assert_eq!(messages(&cluster.log.state), "");
}

#[test]
fn a_pinned_volume_spreads_only_within_its_pin() {
    let servers = |ids: &[u64]| Home::Servers(ids.iter().copied().map(ServerId).collect());
    for (home, is_reported, moves) in
        [(servers(&[1, 2, 3]), false, 0), (servers(&[1, 3, 4]), true, 1), (Home::Anywhere, true, 0)]
    {
        let mut cluster = cluster(&["/a", "/a", "/b", "/c"]);
        cluster.log.state.migrations.homes.insert(VolumeId(1), home.clone());
        assert_eq!(!messages(&cluster.log.state).is_empty(), is_reported, "{home:?}");
        assert_eq!(cluster.settle(&GOALS), moves, "{home:?}");
    }
}

#[test]
fn rebalancing_clears_every_finding_and_placement_raises_none() {
    for seed in 0..200 {
        let mut random = StdRng::seed_from_u64(seed);
        let mut place = || [seed % 3, 2, 2].map(|most| random.random_range(0..=most).to_string());
        let places: Vec<_> = (0..8).map(|_| place().join("/")).collect();
        let mut cluster = cluster(&places.iter().map(String::as_str).collect::<Vec<_>>());
        for replicas in 2..=5 {
            let servers = rand::seq::index::sample(&mut random, 8, replicas);
            cluster.add(&servers.iter().map(|at| at as u64 + 1).collect::<Vec<_>>(), 1);
        }
        cluster.settle(&GOALS);
        for replicas in 2..=5 {
            let state = &cluster.log.state;
            let overview = &cluster.overview;
            let placed = roster::place(state, overview, 0, segment(9), replicas, true, false);
            cluster.add(&placed.unwrap().iter().map(|server| server.0).collect::<Vec<_>>(), 1);
        }
        assert_eq!(messages(&cluster.log.state), "", "seed {seed}");
        assert_eq!(cluster.settle(&[Goal::Spread]), 0, "seed {seed}");
    }
}

#[test]
fn fragments_leave_a_zone_that_holds_more_than_the_parity() {
    let mut log = Log::coded(8);
    label(&mut log.state, &["/a", "/b", "/c", "/a", "/a", "/a", "/b", "/c"]);
    let plan = |log: &Log| {
        let candidates = roster::if_all_were_up(&log.state, &Overview::new(1_000, 0));
        fragments::plan(&log.state, &candidates)
    };
    for _ in 0..2 {
        assert!(
            messages(&log.state).starts_with("the loss of zone a would lose data of 1 segment")
        );
        let [command] = &plan(&log)[..] else { panic!("one fragment of a base moves at a time") };
        log.run(command.clone()).unwrap();
        assert_eq!(plan(&log), []);
        let base = log.base();
        let (old, new) =
            base.fragments.iter().find_map(|f| Some((f.id, f.replacement?.id))).unwrap();
        log.change_coding(Change::Swap { base: base.id, old, new }).unwrap();
    }
    assert_eq!((messages(&log.state), plan(&log)), (String::new(), Vec::new()));
}

#[test]
fn a_fragment_leaves_a_nearly_full_server_if_another_has_room_and_spreads_it_as_well() {
    let zones = ["/a", "/b", "/c", "/a", "/b", "/c"];
    for (used_percent, spare_zone, moves) in [
        ([90, 0], "/a", true),
        ([70, 0], "/a", false),
        ([90, 86], "/a", false),
        ([90, 0], "/b", false),
    ] {
        let mut log = Log::coded(7);
        label(&mut log.state, &[&zones[..], &[spare_zone]].concat());
        let mut candidates = roster::if_all_were_up(&log.state, &Overview::new(1_000, 0));
        for (index, percent) in [0, 6].into_iter().zip(used_percent) {
            candidates[index].free_bytes = candidates[index].capacity_bytes / 100 * (100 - percent);
        }
        for command in fragments::plan(&log.state, &candidates) {
            log.run(command).unwrap();
        }
        let base = log.base();
        let moving =
            base.fragments.iter().filter_map(|f| Some((f.server.0, f.replacement?.server.0)));
        assert!(moving.eq(moves.then_some((1, 7))), "{used_percent:?} {spare_zone}: {base:?}");
    }
}
