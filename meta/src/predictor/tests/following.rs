//! Volumes follow their readers. Server N is on the host `host-N`.

mod lock;

use std::{sync::Arc, time::Duration};

use tidewater_predict::planner::{CandidateVerdict, Hold, Obstacle};

use super::*;
use crate::{
    diagnosis::checks::hosts::differing_zones,
    health::readers::{Observations, Readers},
    predictor::locality::{Progress, Situation},
    schedule::{
        migration::request::Destination,
        rebalance::{self, Goal},
    },
    state::{
        command::{Attach, Terms},
        handover,
        migration::Home,
        rows::{AttachMode, Holder, Liveness},
        snapshot::{self, Begin},
    },
    testing::volume,
};

const READS: f32 = 30.0;

impl Site {
    fn with_reader_on(host: &str, mode: Mode) -> Self {
        let mut site = Self::with_shares(mode, 1, &[0.6, 0.4]);
        site.move_to(host);
        site
    }

    fn execute(&mut self, command: Command) {
        let log = &mut self.model.log;
        log.revision += 1;
        apply(&mut log.state, Revision(log.revision), &Proposal { now_ms: self.wall_ms, command })
            .unwrap();
        self.locate(&[]);
    }

    fn attach(&mut self, host: &str, mode: AttachMode) {
        self.attach_as("v", Holder { host: host.to_owned(), ..Holder::default() }, mode);
    }

    fn announce(&mut self, volume: &str, host: &str) {
        let volume = volume.to_owned();
        let host = host.to_owned();
        self.execute(Command::Handover(handover::Op::Announce {
            volume,
            host,
            lifetime_ms: 60_000,
        }));
    }

    fn attach_as(&mut self, volume: &str, holder: Holder, mode: AttachMode) {
        let attach = Box::new(Attach {
            volume: volume.to_owned(),
            mode,
            holder,
            take_over: false,
            take_over_own: false,
            request: String::new(),
            liveness: Liveness::default(),
            terms: Terms::default(),
        });
        let snapshot = String::new();
        let roll_back_to = String::new();
        self.execute(Command::Snapshot(snapshot::Op::Attach { attach, snapshot, roll_back_to }));
    }

    fn detach(&mut self) {
        for session in self.model.log.state.attachments.keys().copied().collect::<Vec<_>>() {
            self.execute(Command::Detach { session, force: false });
        }
    }

    fn move_to(&mut self, host: &str) {
        self.detach();
        self.attach(host, AttachMode::Exclusive);
    }

    /// Updates the readers. Every host has measured these round trips in microseconds to servers 1 and up.
    fn locate(&mut self, micros: &[u64]) {
        let times =
            || (1..).map(ServerId).zip(micros.iter().copied().map(Duration::from_micros)).collect();
        let seen = Observations {
            wall_ms: self.wall_ms,
            round_trips: &|_| times(),
            standbys: self.standbys.clone(),
        };
        self.model.overview.forecasts.readers =
            Arc::new(self.readers().updated(&self.model.log.state, &seen));
    }

    fn readers(&self) -> &Readers {
        &self.model.overview.forecasts.readers
    }

    /// Runs both loops, and returns the number of decisions.
    fn read_for(&mut self, steps: usize) -> usize {
        (0..steps).filter_map(|_| self.step(READS, None)).count()
    }

    fn progress(&mut self, reads: f32) -> Progress {
        let frame = self.frame(reads, None);
        self.progress_with(&frame, None)
    }

    fn progress_with(&self, frame: &Frame, refusal: Option<&str>) -> Progress {
        let situation = Situation {
            state: &self.model.log.state,
            overview: &self.model.overview,
            volume: VOLUME,
            reader: self.readers().get(VOLUME).unwrap(),
            frame,
            wall_ms: self.wall_ms,
            round_ms: self.models.time_ms,
            hold: None,
            refusal,
        };
        situation.progress()
    }

    /// The new primaries that an operator's request would choose.
    fn requested_primaries(&mut self, reads: f32) -> Result<Vec<u64>, Obstacle> {
        let (frame, _) = self.measure(reads, None);
        let mut targets = None;
        self.run(|sources, _, monitor| {
            let reader = sources.overview.forecasts.readers.get(VOLUME).unwrap();
            targets = Some(monitor.follow_now(sources, &frame, VOLUME, reader));
            Vec::new()
        });
        Ok(targets.unwrap()?.values().map(|servers| servers[0].0).collect())
    }

    fn has_replicas_on(&self, server: ServerId) -> bool {
        self.model.records().iter().all(|record| record.members.iter().any(|m| m.server == server))
    }
}

#[test]
fn the_fast_loop_follows_the_lock_and_the_ledger_measures_the_gain() {
    let mut site = Site::with_reader_on("HOST-2.example.com", Mode::Auto);
    for (host, primaries) in [("HOST-2.example.com", [0, 2, 0, 0]), ("host-3", [0, 0, 2, 0])] {
        site.move_to(host);
        let reasons: Vec<_> = (0..15).filter_map(|_| site.measure(READS, None).1).collect();
        assert_eq!((reasons, site.primaries()), (vec![Reason::Proximity], primaries.into()));
        assert_eq!(site.last_decision().paid, Some(true));
        let frame = site.frame(READS, None);
        assert!(frame.local_reads(site.readers(), VOLUME) > Some(0.999));
    }
}

#[test]
fn a_measured_round_trip_counts_where_no_label_does() {
    let cases: [(&[u64], _); 3] = [
        (&[480, 90, 310, 590], [2, 0, 0, 0]),
        (&[700, 700], [2, 0, 0, 0]),
        (&[900, 800, 120, 950], [0, 0, 2, 0]),
    ];
    for (micros, primaries) in cases {
        let mut site = Site::with_reader_on("elsewhere", Mode::Auto);
        site.locate(micros);
        site.read_for(10);
        assert_eq!(site.primaries(), primaries, "{micros:?}");
    }
}

#[test]
fn proximity_skips_multiple_readers_and_opted_out_volumes() {
    let cases: [fn(&mut Site); 3] = [
        |site| {
            site.detach();
            site.attach("host-2", AttachMode::ReadOnly);
            site.attach("host-3", AttachMode::ReadOnly);
        },
        |site| {
            let op =
                Op::SetFollowing { volume: "v".to_owned(), follows: false, actor: String::new() };
            site.execute(Command::Predict(op));
        },
        |site| site.set(Mode::Shadow),
    ];
    for (case, change) in cases.into_iter().enumerate() {
        let mut site = Site::with_reader_on("host-2", Mode::Auto);
        change(&mut site);
        site.locate(&[]);
        assert_eq!(site.read_for(3), usize::from(case == 2), "case {case}");
        assert_eq!(site.primaries(), [2, 0, 0, 0], "case {case}");
    }
}

#[test]
fn a_pending_decision_is_superseded_by_another_move_or_by_overload() {
    let mut site = Site::with_reader_on("host-2", Mode::Approve);
    assert_eq!(site.read_for(3), 1);
    site.move_to("host-3");
    assert_eq!(site.read_for(3), 1);
    assert!((0..3).any(|_| site.measure(140.0, None).1 == Some(Reason::Reactive)));
    let rows = site.model.log.state.predict.decisions.values();
    let found: Vec<_> = rows.map(|row| (row.recommendation.host.as_str(), row.status)).collect();
    assert_eq!(
        found,
        [("host-2", Status::Expired), ("host-3", Status::Expired), ("", Status::Pending)]
    );
}

#[test]
fn a_primary_that_an_operator_has_moved_does_not_return_at_once() {
    let mut site = Site::with_reader_on("host-2", Mode::Auto);
    site.model.overview.moved_by_operator.insert(site.model.records()[0].segment, site.wall_ms);
    site.read_for(2);
    assert_eq!(site.primaries(), [1, 1, 0, 0]);
    site.read_for(2);
    assert_eq!(site.primaries(), [0, 2, 0, 0]);
}

#[test]
fn a_pin_is_named_as_the_reason_why_a_volume_stays_far() {
    for (host, expected) in [("host-1", None), ("host-2", Some(Hold::Pinned))] {
        let mut site = Site::with_reader_on(host, Mode::Auto);
        site.model.log.state.migrations.homes.insert(VOLUME, Home::Anywhere);
        assert_eq!(site.read_for(3), 0);
        site.run(|sources, models, monitor| {
            let round = Round::run(sources, models, &monitor.gauges.servers, true);
            assert_eq!(round.held().get(&VOLUME).copied(), expected, "{host}");
            Vec::new()
        });
    }
}

#[test]
fn a_copy_follows_a_program_that_stays_and_balancing_leaves_it_there() {
    let mut site = Site::with_reader_on("host-4", Mode::Auto);
    assert_eq!((site.read_for(2), site.read_for(70)), (0, 1));
    assert_eq!((site.primaries(), site.last_decision().paid), (vec![0, 0, 0, 2], Some(true)));

    // The balancers would now like to empty the server.
    site.model.log.state.servers.get_mut(&FAST).unwrap().devices[0].capacity_bytes /= 100;
    let empties = |site: &Site| {
        let Model { log, overview, now, .. } = &site.model;
        let request = rebalance::plan(&log.state, overview, *now, Goal::EvenOut, &|_| None);
        let Some(Destination::Exact(targets)) = request.map(|r| r.destination) else {
            return false;
        };
        targets.values().any(|servers| !servers.contains(&FAST))
    };
    assert!(!empties(&site));
    site.model.overview.forecasts.readers = Arc::default();
    assert!(empties(&site));
}

#[test]
fn the_primary_balancer_takes_no_primary_from_its_reader() {
    for (host, expected) in [("host-1", 12), ("elsewhere", 6)] {
        let mut site = Site::with_shares(Mode::Auto, 1, &[0.0; 12]);
        site.move_to(host);
        (0..400).for_each(|_| site.model.tick());
        assert_eq!(site.primaries()[0], expected, "{host}");
    }
}

#[test]
fn copying_ends_for_a_program_that_keeps_moving() {
    let mut site = Site::with_reader_on("host-4", Mode::Auto);
    let mut copies = Vec::new();
    for _ in 0..8 {
        // Always to the one host without a replica.
        let members = site.model.records()[0].members.clone();
        let lacking = (1..=4).find(|&id| members.iter().all(|m| m.server.0 != id)).unwrap();
        site.move_to("elsewhere");
        site.move_to(&format!("host-{lacking}"));
        site.read_for(25);
        copies.push(site.today().migrations);
    }
    assert_eq!(copies, [1, 2, 2, 2, 2, 2, 2, 2]);
}

#[test]
fn data_arrives_before_an_announced_move_and_near_a_standby() {
    let mut site = Site::with_reader_on("host-1", Mode::Auto);
    site.measure(READS, None);
    site.announce("v", "host-4");
    let warmed = |site: &Site| [1, 4].map(|id| site.readers().is_awaited(VOLUME, ServerId(id)));
    assert_eq!(warmed(&site), [false, true]);
    site.read_for(15);
    assert!(site.has_replicas_on(FAST) && site.has_replicas_on(ServerId(1)));

    let mut site = Site::with_reader_on("host-1", Mode::Auto);
    site.standbys.insert(VOLUME, Topology { host: "host-4".to_owned(), ..Topology::default() });
    site.locate(&[]);
    assert_eq!((site.read_for(30), warmed(&site)), (1, [false, true]));
    assert!(site.has_replicas_on(FAST));
    assert_eq!(site.primaries(), [2, 0, 0, 0]);
}

#[test]
fn a_copy_precedes_the_forecast_peak_of_an_idle_program() {
    // The forecaster sees a peak in steps 16 to 23 of every 36, and no request in between.
    let load = |step: usize| if daily(step) > QUIET { READS } else { 0.0 };
    for react_only in [false, true] {
        let mut site = Site::with_reader_on("host-4", Mode::Off);
        site.model.log.state.servers.get_mut(&FAST).unwrap().topology.zone = "east".to_owned();
        for id in (1..=3).map(ServerId) {
            site.model.log.state.servers.get_mut(&id).unwrap().topology.zone = "west".to_owned();
        }
        for step in 0..4 * 36 {
            site.step(load(step), None);
        }
        site.detach();
        let choices = Choices { react_only: Some(react_only), ..Choices::default() };
        site.commit(Op::Set { choices, actor: String::new() });
        site.set(Mode::Auto);
        site.locate(&[]);
        let mut reasons: Vec<_> = (0..16).filter_map(|step| site.step(load(step), None)).collect();
        // The busier of the two segments pays for its copy first, as the peak enters the horizon.
        assert!(reasons.len() <= 2, "{reasons:?}");
        reasons.dedup();
        let expected = if react_only { (vec![], 0) } else { (vec![Reason::Proximity], 2) };
        assert_eq!((reasons, site.primaries()[3]), expected);
    }
}

#[test]
fn a_rollback_counts_a_strike_unless_a_kept_replica_was_lost() {
    for (is_kept, strikes) in [(false, 1), (true, 0)] {
        let mut site = Site::with_reader_on("host-4", Mode::Auto);
        assert!((0..70).any(|_| site.step(READS, None).is_some()));
        let target = &site.last_decision().recommendation.moves[0].target;
        let failed = target[usize::from(is_kept)].0;
        site.model.down.insert(failed);
        while site.model.log.state.migrations.running.len() > 0 {
            site.model.tick();
        }
        site.measure(READS, None);
        assert!(site.model.log.state.predict.decisions.get(&1).unwrap().outcome.is_some());
        assert_eq!(site.model.log.state.standing(VOLUME).strikes, strikes);
    }
}

#[test]
fn a_topology_host_outranks_the_machines_name_also_in_an_announcement() {
    // A pod's holder has its node's name as the label, and a gateway's has its `--host`.
    let holder = |machine: &str, label: &str| Holder {
        host: machine.to_owned(),
        topology: Topology { host: label.to_owned(), ..Topology::default() },
        ..Holder::default()
    };
    let mut site = Site::with_shares(Mode::Auto, 1, &[0.6, 0.4]);
    site.attach_as("v", holder("host-3", "host-2"), AttachMode::Exclusive);
    site.read_for(3);
    assert_eq!(site.primaries(), [0, 2, 0, 0]);

    site.execute(Command::CreateVolume(volume("w", 3)));
    site.attach_as("w", holder("hypervisor", "host-4"), AttachMode::Exclusive);
    site.announce("v", "hypervisor");
    assert!(site.readers().is_awaited(VOLUME, FAST));
}

#[test]
fn an_ancestor_takes_the_announcement_and_the_opt_out_of_its_only_attached_clone() {
    let mut site = Site::with_shares(Mode::Auto, 1, &[1.0]);
    let [volume, snapshot, name] = ["v", "s", "c"].map(str::to_owned);
    let begin = Begin {
        volumes: vec![volume.clone()],
        name: snapshot.clone(),
        hold_ms: 1_000,
        ..Begin::default()
    };
    site.execute(Command::Snapshot(snapshot::Op::Begin(begin)));
    site.execute(Command::Snapshot(snapshot::Op::Finish { id: site.model.log.revision }));
    site.execute(Command::Snapshot(snapshot::Op::Clone { volume, snapshot, name }));
    let holder = Holder { host: "host-1".to_owned(), ..Holder::default() };
    site.attach_as("c", holder, AttachMode::Exclusive);
    site.announce("c", "host-2");
    assert!(site.readers().is_awaited(VOLUME, ServerId(2)));

    let op = Op::SetFollowing { volume: "c".to_owned(), follows: false, actor: String::new() };
    site.execute(Command::Predict(op));
    assert_eq!(site.readers().followed().count(), 0);
    site.detach();
    assert_eq!(site.readers().followed().count(), 0);
}

#[test]
fn holders_without_a_host_name_keep_their_own_zones() {
    let mut site = Site::with_shares(Mode::Auto, 1, &[1.0]);
    site.model.log.state.servers.get_mut(&FAST).unwrap().topology.zone = "east".to_owned();
    site.execute(Command::CreateVolume(volume("w", 3)));
    for (name, zone) in [("v", "east"), ("w", "west")] {
        let topology = Topology { zone: zone.to_owned(), ..Topology::default() };
        site.attach_as(name, Holder { topology, ..Holder::default() }, AttachMode::Exclusive);
    }
    let distance = |id| site.readers().get(VolumeId(id)).unwrap().location.distance(FAST);
    assert_eq!([1, 2].map(distance), [300, 1_000]);
}

#[test]
fn a_copy_starts_at_the_reported_time() {
    let mut site = Site::with_reader_on("host-4", Mode::Auto);
    site.read_for(1);
    assert!(matches!(site.progress(0.0), Progress::Held(reason) if reason.contains("too few")));
    let reported = site.progress(READS);
    assert!((0..70).any(|_| site.step(READS, None).is_some()));
    let earliest_ms = site.last_decision().created_ms;
    assert_eq!(reported, Progress::Waiting { reason: Hold::Unsettled.describe(), earliest_ms });
    site.read_for(30);
    assert_eq!(site.progress(READS), Progress::Local);

    site.move_to("host-2");
    site.set(Mode::Shadow);
    assert!(matches!(site.progress(READS), Progress::Held(reason) if reason.contains("shadow")));
}

#[test]
fn a_request_moves_idle_segments_at_once_but_overloads_no_server() {
    for (host, reads, expected) in [
        ("host-4", 0.0, Ok(vec![4, 4])),
        ("host-2", 0.0, Ok(vec![2, 2])),
        ("host-2", PEAK, Err(Obstacle::Server("s2".to_owned(), CandidateVerdict::NoReserve))),
    ] {
        let mut site = Site::with_reader_on(host, Mode::Off);
        assert_eq!(site.requested_primaries(reads), expected, "{host}");
    }
}

#[test]
fn a_decision_records_its_assumed_inputs() {
    let assumed = |host, micros: &[u64]| {
        let mut site = Site::with_reader_on(host, Mode::Auto);
        site.locate(micros);
        assert!((0..70).any(|_| site.step(READS, None).is_some()));
        Evidence::of(site.last_decision()).assumed.unwrap()
    };
    let copy = assumed("host-4", &[]);
    assert_eq!(copy.capacities, [FAST]);
    assert_eq!((copy.round_trips, copy.copy_rate, copy.size), ([true; 2], true, true));
    let handover = assumed("elsewhere", &[900, 800, 350, 950]);
    assert_eq!((handover.round_trips, handover.copy_rate), ([false; 2], false));
    // A measurement below the time that the labels imply is not used.
    assert_eq!(assumed("elsewhere", &[900, 800, 120, 950]).round_trips, [false, true]);
}

#[test]
fn a_client_whose_zone_contradicts_its_hosts_server_is_reported() {
    for (host, zone, expected) in
        [("host-4", "east-1", 1), ("host-4", "east", 0), ("host-4", "", 0), ("other", "west", 0)]
    {
        let mut site = Site::with_shares(Mode::Auto, 1, &[1.0]);
        site.model.log.state.servers.get_mut(&FAST).unwrap().topology.zone = "east".to_owned();
        let topology =
            Topology { zone: zone.to_owned(), host: host.to_owned(), ..Topology::default() };
        site.attach_as("v", Holder { topology, ..Holder::default() }, AttachMode::Exclusive);
        assert_eq!(differing_zones(&site.model.log.state).len(), expected, "{host} in {zone:?}");
    }
}
