//! The leader's decisions while paths stay broken.

mod model;
mod returns;
mod two_hosts;

use std::collections::{BTreeMap, BTreeSet};

use tidewater_proto::{
    ids::{RunId, ServerId},
    record::{Durability, SegmentRecord, SetChange},
};

use self::model::{CLIENT, Cluster};
use crate::{
    fleet::Statuses,
    state::command::{Command, CreateVolume, RegisterServer, UpdateServer},
    testing::{World as Log, register, volume},
};

/// Each of three members leads one segment.
const ROTATED: &[&[u64]] = &[&[1, 2, 3], &[2, 3, 1], &[3, 1, 2]];
/// The limit of the promise. The model fills a replica at once.
const RESUMES_WITHIN: u64 = 15_000;
/// Longer than the timeout of an activation, after which repair may pass a primary on.
const TIME_TO_SETTLE: u64 = 6_000;

fn members(record: &SegmentRecord) -> BTreeSet<u64> {
    record.members.iter().map(|member| member.server.0).collect()
}

/// Checks the promise for three members, a spare and a client.
fn check_broken_paths(broken: &[(u64, u64)]) {
    let mut cluster = Cluster::new(4, ROTATED);
    cluster.broken.extend(broken);
    let has_partner = |member| (1..=4).any(|other| other != member && cluster.works(member, other));
    let is_promised = (1..=3).any(|member| cluster.dials(CLIENT, member) && has_partner(member));
    let resumed = cluster.run_until_serving(RESUMES_WITHIN);
    assert!(resumed.is_some() || !is_promised, "{broken:?} stalls: {:#?}", cluster.records());

    cluster.run(2_000);
    let changes = cluster.changes.len();
    cluster.run(TIME_TO_SETTLE);
    assert_eq!(cluster.changes[changes..], [], "{broken:?} does not settle");
    assert!(cluster.is_serving() || !is_promised, "{broken:?} stalls again");

    cluster.broken.clear();
    cluster.run(4_000);
    assert!(cluster.is_serving(), "{broken:?} does not heal");
    assert!(cluster.log.state.index.unsettled.is_empty(), "{broken:?}: {:#?}", cluster.records());
    assert_eq!(cluster.findings(), [""; 0], "{broken:?}");
}

/// The paths from each server and from the client to each server.
fn paths() -> Vec<(u64, u64)> {
    let all = (0..=4).flat_map(|from| (1..=4).map(move |to| (from, to)));
    all.filter(|(from, to)| from != to).collect()
}

#[test]
fn io_resumes_and_sets_settle_with_any_one_or_two_broken_paths() {
    let paths = paths();
    for (at, &first) in paths.iter().enumerate() {
        paths[at..].iter().for_each(|&second| check_broken_paths(&[first, second]));
    }
}

#[test]
fn io_resumes_and_sets_settle_with_any_three_broken_paths() {
    let paths = paths();
    for (at, &first) in paths.iter().enumerate() {
        for (next, &second) in paths.iter().enumerate().skip(at + 1) {
            paths[next + 1..].iter().for_each(|&third| check_broken_paths(&[first, second, third]));
        }
    }
}

#[test]
fn an_undiallable_server_gets_no_data_and_causes_no_healthy_member_removal() {
    let mut cluster = Cluster::new(5, ROTATED);
    cluster.broken.extend((2..=5).map(|from| (from, 1)));
    assert!(cluster.run_until_serving(5_000).is_some(), "{:#?}", cluster.changes);
    cluster.run(2_000);
    assert!(cluster.records().iter().all(|record| members(record) == [2, 3].into()));
    for (_, before, change) in &cluster.changes {
        let left = match *change {
            SetChange::Remove { replica } => before.member(replica).map(|member| member.server),
            SetChange::Replace { .. } => Some(before.primary_member().server),
            _ => None,
        };
        assert_eq!(left, Some(ServerId(1)), "{change:?} of {before:?}");
    }
    assert!((3..20).all(|index| !cluster.place(index).contains(&1)));

    let findings = cluster.findings();
    let [finding] = &findings[..] else { panic!("{findings:?}") };
    assert!(finding.starts_with("s1: no other host"), "{finding}");
    assert!(
        finding.contains("to s1 (host host-1) on port 7411, connections time out"),
        "{finding}"
    );

    // Spares replace its replicas after the repair delay, and the sets then stay as they are.
    cluster.run(32_000);
    assert!(cluster.records().iter().all(|r| r.members.len() == 3 && !members(r).contains(&1)));
}

#[test]
fn a_server_that_returns_behind_a_firewall_gets_no_data_in_the_meantime() {
    let mut cluster = Cluster::new(4, &[&[1, 2, 3]]);
    cluster.dead.insert(4);
    cluster.run(2_000);
    cluster.broken.extend((1..=3).map(|from| (from, 4)));
    cluster.dead.clear();
    cluster.run(200);
    assert!(cluster.overview.detector.paths.is_unprobed(ServerId(4)));
    assert!(!cluster.place(1).contains(&4));
}

#[test]
fn a_split_is_resolved_on_the_writers_side_for_the_whole_volume() {
    let four: &[&[u64]] = &[&[1, 2, 3, 4], &[2, 3, 4, 1], &[3, 4, 1, 2], &[4, 1, 2, 3]];
    let three: &[&[u64]] = &[&[1, 2, 3], &[3, 4, 1], &[4, 2, 3], &[2, 1, 4]];
    for sets in [four, three] {
        for (own, other) in [([1, 2], [3, 4]), ([3, 4], [1, 2])] {
            let mut cluster = Cluster::new(4, sets);
            cluster.split(&[CLIENT, own[0], own[1]], &other);
            assert!(
                cluster.run_until_serving(RESUMES_WITHIN).is_some(),
                "{:#?}",
                cluster.records()
            );
            assert!(cluster.records().iter().all(|record| members(record) == own.into()));
            assert_eq!(BTreeSet::from_iter(cluster.place(9)), own.into());
            cluster.run(3_000);
            let findings = cluster.findings();
            assert!(
                matches!(&findings[..], [one] if one.starts_with("s1, s2 / s3, s4: ")),
                "{findings:?}"
            );
        }
    }
}

#[test]
fn of_two_replicas_the_one_that_the_writer_reaches_continues() {
    for (own, other) in [(1, 2), (2, 1)] {
        let mut cluster = Cluster::new(2, &[&[1, 2], &[2, 1]]);
        cluster.split(&[CLIENT, own], &[other]);
        assert!(cluster.run_until_serving(5_000).is_some(), "{:#?}", cluster.records());
    }
}

#[test]
fn one_broken_link_costs_no_replica() {
    let mut cluster = Cluster::new(3, ROTATED);
    cluster.split(&[1], &[2]);
    cluster.run(90_000);
    let is_led_by_third = |r: &SegmentRecord| r.primary_member().server == ServerId(3);
    assert!(cluster.records().iter().all(|r| r.members.len() == 3 && is_led_by_third(r)));
    assert_eq!(cluster.changes.len(), 2, "balancing must not move the primaries back");
}

/// Kills server 1, and after its removal server 3, so that only server 2 has every write.
fn lose_two_in_turn(cluster: &mut Cluster) {
    cluster.dead.insert(1);
    assert!(cluster.run_until_serving(5_000).is_some());
    cluster.dead.insert(3);
}

#[test]
fn a_serving_primary_replaces_its_last_member_without_the_repair_delay() {
    let mut cluster = Cluster::new(4, &[&[2, 3, 1]]);
    lose_two_in_turn(&mut cluster);
    assert!(cluster.run_until_serving(5_000).is_some(), "{:#?}", cluster.records());
    let recovers = |(_, _, change): &(_, _, SetChange)| matches!(change, SetChange::Recover { .. });
    assert!(
        !cluster.changes.iter().any(recovers),
        "the other member stays current during the transfer"
    );
}

#[test]
fn a_set_at_its_floor_does_not_wait_for_an_unreachable_member_that_is_marked_as_slow() {
    let mut cluster = Cluster::new(5, &[&[2, 3, 1]]);
    cluster.dead.insert(1);
    assert!(cluster.run_until_serving(5_000).is_some());
    let server = ServerId(3);
    let mark =
        UpdateServer { server, slow: Some(true), cordoned: None, devices: None, draining: None };
    cluster.log.run(Command::UpdateServer(mark)).expect("marked");
    cluster.split(&[3], &[2, 4, 5]);
    assert!(cluster.run_until_serving(6_000).is_some(), "{:#?}", cluster.records());
}

#[test]
fn a_set_recovers_from_its_last_current_member_and_keeps_the_absent_one() {
    let mut cluster = Cluster::new(5, &[&[3, 1, 2]]);
    lose_two_in_turn(&mut cluster);
    assert!(cluster.run_until_serving(5_000).is_some(), "{:#?}", cluster.records());
    cluster.run(40_000);
    for record in cluster.records() {
        assert_eq!(members(&record), [2, 4, 5].into());
        assert_eq!(record.former.iter().map(|m| m.server.0).collect::<Vec<_>>(), [3]);
    }
    cluster.dead.clear();
    cluster.run(2_000);
    assert!(cluster.records().iter().all(|r| r.former.is_empty() && r.recovery.is_empty()));
}

#[test]
fn a_set_waits_for_its_member_if_it_cannot_or_must_not_recover() {
    let flushed = CreateVolume { durability: Durability::Flush, ..volume("v", 3) };
    let cases = vec![
        ("no server to fill", Log::new(3), volume("v", 3), false),
        ("a restart may have lost unflushed writes", Log::new(4), flushed, false),
        ("an accepted stale directory", Log::new(4), volume("v", 3), true),
    ];
    for (case, log, volume, is_unverified) in cases {
        let mut cluster = Cluster::with(log, volume, ROTATED);
        lose_two_in_turn(&mut cluster);
        let restart = RegisterServer { run: RunId(22), is_unverified, ..register(2, 2) };
        cluster.log.run(Command::RegisterServer(restart)).expect("registered");
        assert_eq!(cluster.run_until_serving(60_000), None, "{case}");
        assert!(cluster.records().iter().all(|record| members(record) == [2, 3].into()), "{case}");
        cluster.dead.remove(&3);
        assert!(cluster.run_until_serving(5_000).is_some(), "{case}");
    }
}

#[test]
fn servers_of_an_earlier_release_lose_a_silent_member_as_quickly_as_before() {
    let mut cluster = Cluster::new(3, &[&[1, 2, 3]]);
    cluster.older.extend([1, 2, 3]);
    cluster.overview.detector.lead(1, cluster.now);
    cluster.run(1_000);
    cluster.split(&[1], &[2]);
    assert!(cluster.run_until_serving(1_000).is_some());

    // Nothing shows that the link is still broken, except that the member keeps dropping out.
    cluster.run(20_000);
    let servers = Statuses::of_all(&cluster.log.state, &cluster.overview.detector, cluster.now);
    let named = crate::diagnosis::checks::servers::not_rejoining(&cluster.log.state, &servers);
    assert!(matches!(&named[..], [(server, _)] if server == "s2"), "{named:?}");
}

#[test]
fn a_killed_server_is_no_network_fault() {
    let mut cluster = Cluster::new(4, ROTATED);
    cluster.dead.insert(1);
    assert!(cluster.run_until_serving(1_400).is_some());
    for _ in 0..30 {
        cluster.run(200);
        assert!(cluster.overview.detector.paths.picture().is_clear());
    }
}

#[test]
fn an_idle_server_makes_one_probe_per_second_whatever_the_size_of_the_cluster() {
    for servers in [4, 100] {
        let mut cluster = Cluster::new(servers, ROTATED);
        cluster.run(1_000);
        cluster.probes = 0;
        cluster.run(5_000);
        assert_eq!(cluster.probes as u64, 5 * servers);
    }
}

#[test]
fn segments_that_are_placed_at_once_are_spread_evenly() {
    let mut cluster = Cluster::new(6, &[&[1, 2, 3]]);
    let mut primaries = BTreeMap::from([(1, 1)]);
    let mut replicas = BTreeMap::from([(1, 1), (2, 1), (3, 1)]);
    for index in 1..24 {
        let servers = cluster.place(index);
        *primaries.entry(servers[0]).or_default() += 1;
        for server in servers {
            *replicas.entry(server).or_default() += 1;
        }
    }
    assert_eq!(primaries.into_values().collect::<Vec<_>>(), [4; 6]);
    assert_eq!(replicas.into_values().collect::<Vec<_>>(), [12; 6]);
}
