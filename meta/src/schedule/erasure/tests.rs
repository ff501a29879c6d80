//! Tests of fragment placement, repair, reports and forecast thaws.

use std::time::Duration;

use tidewater_proto::erasure::{CodingReport, Order, Report, Scheme, Usage};

use super::*;
use crate::{
    fleet::{Heartbeat, slowness::Limits},
    schedule::{Overview, Timeouts, placement::Candidate, roster},
    state::{
        apply::erasure::tests::SCHEME,
        command::{RegisterServer, UpdateServer},
        domains::check_scheme,
        erasure::Op,
        rows::Topology,
    },
    testing::{World as Log, register, segment},
};

const DELAY: Millis = 30_000;

fn candidates(log: &Log) -> Vec<Candidate> {
    roster::if_all_were_up(&log.state, &Overview::new(1_000, 0))
}

/// Plans and applies at time `now`, with the servers `dead` down since time 0. Returns the number of commands.
fn repair(log: &mut Log, planner: &mut FragmentRepair, dead: &[u64], now: Millis) -> usize {
    let mut overview = Overview::new(1_000, 0);
    let mut servers = BTreeMap::new();
    for (&id, _) in log.state.servers.iter() {
        servers.insert(id, Liveness::Dead { since: 0 });
        if !dead.contains(&id.0) {
            servers.insert(id, Liveness::Alive);
            overview.detector.heard(id, now, Heartbeat::default());
        }
    }
    let slow = Limits { factor: 10, floor_us: 20_000, after: 1_500, hold: 30_000 };
    let timeouts = Timeouts {
        dead_after: 1_000,
        repair_delay: DELAY,
        activation: 5_000,
        prefers_redundancy: false,
        slow,
    };
    let spares = &roster::candidates(&log.state, &overview, now);
    let world = World {
        state: &log.state,
        servers: crate::schedule::tests::statuses(&log.state, &servers),
        links: overview.detector.clients.links(),
        picture: overview.detector.paths.picture(),
        sides: &overview.detector.sides,
        unreadable: &BTreeSet::new(),
        spares,
        now,
        timeouts,
        activations: &[],
        headroom: &overview.forecasts.headroom,
        readers: &overview.forecasts.readers,
        sizes: &|_| None,
    };
    let commands = planner.plan(&world);
    run_all(log, commands)
}

fn run_all(log: &mut Log, commands: Vec<Command>) -> usize {
    let count = commands.len();
    for command in commands {
        log.run(command).expect("applicable");
    }
    count
}

fn report(log: &mut Log, server: u64, kind: Report) -> usize {
    let reported = [CodingReport { segment: segment(0), kind }];
    let commands = reports::commands(&log.state, &candidates(log), ServerId(server), &reported);
    run_all(log, commands)
}

/// The server of each column's replacement, or 0.
fn replacements(log: &Log) -> Vec<u64> {
    log.base().fragments.iter().map(|f| f.replacement.map_or(0, |new| new.server.0)).collect()
}

/// A cluster with one server for each pair of zone and host.
fn cluster(places: &[(u32, u32)]) -> Log {
    let mut log = Log::new(0);
    for (id, (zone, host)) in (1..).zip(places) {
        let zone = zone.to_string();
        let host = host.to_string();
        let topology = Topology { zone, host, ..Topology::default() };
        log.run(Command::RegisterServer(RegisterServer { topology, ..register(id, id) }))
            .expect("new");
    }
    log
}

#[test]
fn a_scheme_is_refused_with_the_reason_unless_it_can_be_placed() {
    let in_zones = |zones: &[u32]| zones.iter().copied().zip(0..).collect::<Vec<_>>();
    for (places, replicas, refusal) in [
        (in_zones(&[0; 6]), 3, None),
        (in_zones(&[0; 6]), 4, Some("at least 3 parity")),
        (
            in_zones(&[0; 5]),
            3,
            Some("needs 6 hosts, one per fragment, and 5 are available; add hosts, or use 3+2"),
        ),
        (vec![(0, 0); 6], 3, None),
        ([(0, 0), (0, 1), (0, 2)].repeat(2), 3, Some("needs 6 hosts")),
        (in_zones(&[0, 0, 0, 0, 1, 1, 2, 2]), 3, None),
        (in_zones(&[0, 0, 0, 1, 1, 1]), 3, Some("the loss of a zone")),
        (in_zones(&[0, 0, 0, 1, 1, 1]), 1, None),
    ] {
        let log = cluster(&places);
        let checked = check_scheme(&log.state, SCHEME, replicas).map_err(|why| why.to_string());
        if let Some(reason) = refusal {
            assert!(checked.as_ref().is_err_and(|why| why.contains(reason)), "{checked:?}");
        } else {
            assert_eq!(checked, Ok(()), "{places:?}");
        }
    }
    assert!(check_scheme(&Log::new(6).state, Scheme { data: 0, parity: 2 }, 3).is_err());
}

proptest::proptest! {
    #[test]
    fn placement_spreads_fragments_and_succeeds_whenever_the_scheme_is_accepted(
        hosts in proptest::collection::vec(0_u32..12, 1..16),
        zones in 1_u32..5,
        (data, parity) in (2_u8..6, 2_u8..4),
    ) {
        let places: Vec<_> = hosts.iter().map(|&host| (host % zones, host)).collect();
        let (log, scheme) = (cluster(&places), Scheme { data, parity });
        let placed = Pool::new(&log.state, &candidates(&log)).place(scheme, 3, 8);
        assert_eq!(placed.is_some(), check_scheme(&log.state, scheme, 3).is_ok());
        let placed: Vec<_> = placed.iter().flatten().map(|id| places[id.0 as usize - 1]).collect();
        for &(zone, host) in &placed {
            let is_spread = |most: usize, shares: &dyn Fn(&(u32, u32)) -> bool| {
                places.iter().all(shares) || placed.iter().filter(|at| shares(at)).count() <= most
            };
            assert!(is_spread(1, &|at| at.1 == host), "{placed:?}");
            assert!(is_spread(parity.into(), &|at| at.0 == zone), "{placed:?}");
        }
    }
}

#[test]
fn lost_fragments_get_distinct_spares_after_the_repair_delay() {
    let mut log = Log::coded(8);
    let mut planner = FragmentRepair::default();
    assert_eq!(repair(&mut log, &mut planner, &[4, 5], DELAY - 1), 0);
    assert_eq!(repair(&mut log, &mut planner, &[4, 5, 6], DELAY), 0, "too few sources");
    repair(&mut log, &mut planner, &[4, 5], DELAY);
    assert_eq!(replacements(&log), [0, 0, 0, 7, 8, 0]);
    assert_eq!(repair(&mut log, &mut planner, &[4, 5], DELAY + 1), 0);
    repair(&mut log, &mut planner, &[4, 5, 8], 2 * DELAY);
    assert_eq!(replacements(&log), [0, 0, 0, 7, 0, 0]);
    assert!(status::awaits_rebuild(&log.state, ServerId(6), |s| ![4, 5].contains(&s.0)));
    assert!(!status::awaits_rebuild(&log.state, ServerId(6), |s| s.0 != 4));
}

#[test]
fn a_damaged_fragment_is_rebuilt_in_place_and_a_failed_rebuild_backs_off() {
    let mut log = Log::coded(6);
    let mut planner = FragmentRepair::default();
    let base = log.base().id;
    let old = log.base().fragments[3].id;
    assert_eq!(report(&mut log, 4, Report::Damaged { base, fragment: old }), 1);
    assert_eq!(report(&mut log, 4, Report::Damaged { base, fragment: old }), 0);
    repair(&mut log, &mut planner, &[], 0);
    let failed = log.base().fragments[3].replacement.expect("placed").id;
    report(&mut log, 4, Report::Damaged { base, fragment: failed });
    assert_eq!(repair(&mut log, &mut planner, &[], RETRY_MIN - 1), 0);
    repair(&mut log, &mut planner, &[], RETRY_MIN);
    assert_eq!(replacements(&log), [0, 0, 0, 4, 0, 0]);
    let new = log.base().fragments[3].replacement.expect("placed").id;
    assert_eq!(report(&mut log, 4, Report::Rebuilt { base, old, new: failed }), 0);
    assert_eq!(report(&mut log, 4, Report::Rebuilt { base, old, new }), 1);
    assert!(log.state.index.erasure.unsettled.is_empty());
}

#[test]
fn a_drain_moves_fragments_or_is_reported_as_blocked() {
    for (servers, to) in [(6, 0), (7, 7)] {
        let mut log = Log::coded(servers);
        let drain = UpdateServer { draining: Some(true), ..UpdateServer::of(ServerId(6)) };
        log.run(Command::UpdateServer(drain)).expect("accepted");
        repair(&mut log, &mut FragmentRepair::default(), &[], 0);
        assert_eq!(replacements(&log)[5], to);
        assert_eq!(
            status::blocked_drains(&log.state, &candidates(&log)).len(),
            usize::from(to == 0)
        );
    }
}

#[test]
fn a_build_starts_once_and_is_abandoned_when_it_cannot_finish() {
    for (raises_epoch, dead) in [(true, &[][..]), (false, &[6][..])] {
        let mut log = Log::with_policy(6);
        let wanted = Report::Wanted { revision: log.record(0).revision, chunks: 8 };
        assert_eq!(report(&mut log, 2, wanted.clone()), 0, "not the primary");
        assert_eq!(report(&mut log, 1, wanted.clone()), 1);
        assert_eq!(repair(&mut log, &mut FragmentRepair::default(), &[], DELAY), 0);
        log.edit_record(|record| record.epoch.0 += u64::from(raises_epoch));
        repair(&mut log, &mut FragmentRepair::default(), dead, WRITER_DOWN);
        assert_eq!(log.base().state, BaseState::Draining);
        assert_eq!(report(&mut log, 1, wanted), 0, "a repeated request");
    }
}

#[test]
fn usage_ends_an_order_and_drains_the_less_referenced_base_once_the_primary_is_idle() {
    let mut log = Log::coded(6);
    let old = log.base().id;
    log.run(Command::Erasure(Op::Encode { volume: "v".to_owned() })).expect("ordered");
    let encoded = log.revision;
    log.begin_base().expect("begun");
    let stale = log.record(0).revision;
    log.finish_base().expect("built");
    let record = log.record(0);
    let references = vec![(old, 1), (log.base().id, 6)];
    let idle =
        Usage { epoch: record.epoch, revision: record.revision, references, ..Usage::default() };
    assert_eq!(report(&mut log, 1, Report::Usage(Usage { busy: true, ..idle.clone() })), 0);
    assert_eq!(report(&mut log, 1, Report::Usage(Usage { revision: stale, ..idle.clone() })), 0);
    report(&mut log, 1, Report::Usage(Usage { encoded, ..idle }));
    let coding = log.record(0).coding;
    let states: Vec<_> = coding.bases.iter().map(|base| base.state).collect();
    assert_eq!((states, coding.order), (vec![BaseState::Draining, BaseState::Ready], None));
}

#[test]
fn a_near_peak_thaws_a_segment_that_has_room_and_holds_it_until_the_peak_has_passed() {
    let mut log = Log::coded(6);
    let plan = |log: &mut Log, free_bytes, minutes, now_ms| {
        let servers = candidates(log).into_iter().map(|c| Candidate { free_bytes, ..c });
        let peaks = [(segment(0), Duration::from_mins(minutes))];
        let commands = forecast::plan(&log.state, &servers.collect::<Vec<_>>(), &peaks, now_ms);
        run_all(log, commands)
    };
    assert_eq!(plan(&mut log, 1 << 30, 60, 0), 0, "the peak is far off");
    assert_eq!(plan(&mut log, 8 << 20, 10, 0), 0, "too little room");
    assert_eq!(plan(&mut log, 1 << 30, 10, 0), 1);
    let base = log.base().id;
    let epoch = log.record(0).epoch;
    assert_eq!(report(&mut log, 1, Report::Unreferenced { base, epoch }), 1);
    assert_eq!(plan(&mut log, 1 << 30, 60, 24 * 60_000), 0);
    assert_eq!(log.record(0).coding.order, Some(Order::Thaw));
    assert_eq!(plan(&mut log, 1 << 30, 60, 25 * 60_000), 1);
    assert_eq!(log.record(0).coding.order, None);
}
