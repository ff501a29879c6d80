//! Primaries start on the host that holds a volume's lock, and follow the lock. Server 1 leads all segments at first.

use tidewater_proto::{record::SetChange, rpc};

use super::*;
use crate::{
    fleet::Heartbeat,
    health::headroom::tests::load_map,
    predictor::requested,
    schedule::{
        migration::request::{self, Request},
        roster,
    },
    state::{
        command::{Active, ChangeSet, UpdateServer},
        job::{JobRow, JobSize, Task},
        migration::{self, Spec, Start, member_on},
        predict::{Recommendation, SegmentMove},
        rows::Tier,
    },
    testing::segment,
};

const LOCAL: ServerId = ServerId(2);
type Case = (&'static str, fn(&mut Site));

impl Site {
    /// A site whose volume has just been attached on the host of `LOCAL`. Server 4 takes no new replicas.
    fn locked() -> Self {
        let mut site = Self::with_shares(Mode::Auto, 1, &[0.6, 0.4]);
        site.update(UpdateServer { cordoned: Some(true), ..UpdateServer::of(FAST) });
        site.lock_as("db", "1");
        site
    }

    fn update(&mut self, update: UpdateServer) {
        self.execute(Command::UpdateServer(update));
    }

    fn lock_as(&mut self, program: &str, instance: &str) {
        let [program, instance, host] = [program, instance, "host-2"].map(str::to_owned);
        self.detach();
        let holder = Holder { program, instance, host, ..Holder::default() };
        self.attach_as("v", holder, AttachMode::Exclusive);
        (0..3).for_each(|_| self.model.tick());
        self.locate(&[]);
    }

    /// Runs the fast loop on one frame in which every segment has `writes` per second, and no reads.
    fn write(&mut self, writes: f64) -> Option<Reason> {
        self.wall_ms += 1_000;
        let mut frame = self.frame(0.0, None);
        frame.segments.values_mut().for_each(|rates| rates.writes = writes);
        frame.volumes.entry(VOLUME).or_default().load.rates.writes = 2.0 * writes;
        if writes <= 0.0 {
            frame.segments.clear();
            frame.volumes.clear();
        }
        self.locate(&[]);
        self.run(|sources, _, monitor| {
            monitor.observe(sources, &frame, &|_| Affinity::default(), true).commands
        })
    }

    /// Lets the primaries follow the lock to `LOCAL`, and at once moves the lock to the host of server 1.
    fn follow_and_return(&mut self) {
        self.write(0.0);
        assert_eq!(self.primaries(), [0, 2, 0, 0]);
        self.move_to("host-1");
        (0..3).for_each(|_| self.model.tick());
        self.locate(&[]);
    }

    /// Plans `predict follow --now` for the idle volume.
    fn request(&self) -> Result<Start, String> {
        let live = Live::new(View { state: self.model.log.state.clone(), ..View::default() });
        let sources = Sources {
            live: &live,
            overview: &self.model.overview,
            now: self.model.now,
            wall_ms: self.wall_ms,
            stored_bytes: &|_| None,
        };
        let reader = self.readers().get(VOLUME).unwrap();
        requested::plan(&sources, &self.monitor, &Frame::default(), VOLUME, reader)
    }

    /// The progress that `volume show` reports for the idle volume.
    fn shown(&self) -> Progress {
        self.progress_with(&Frame::default(), self.request().err().as_deref())
    }

    /// The primary that a new segment would get.
    fn new_primary(&self) -> ServerId {
        let Model { log, overview, now, .. } = &self.model;
        let volume = log.state.volumes.get(&VOLUME).unwrap();
        roster::place_for(&log.state, overview, *now, volume, 9, false, false).unwrap()[0]
    }

    /// Lets all servers probe each other, while the path between servers 2 and 3 is broken.
    fn break_path(&mut self) {
        let mut orders = BTreeMap::<u64, Vec<ServerId>>::new();
        for _ in 0..30 {
            self.model.tick();
            for from in 1..=4 {
                let result = |to: ServerId| {
                    let is_broken = matches!((from, to.0), (2, 3) | (3, 2));
                    let fault =
                        if is_broken { rpc::PathFault::NoConnection } else { rpc::PathFault::None };
                    rpc::ProbeResult { server: to.0, fault: fault.into(), port: 0 }
                };
                let results = orders.remove(&from).into_iter().flatten().map(result).collect();
                let report = rpc::PathReport { results, ..Default::default() };
                let paths = &mut self.model.overview.detector.paths;
                orders.insert(from, paths.exchange(ServerId(from), &report, self.model.now));
            }
        }
        assert!(!self.model.overview.detector.paths.picture().works(LOCAL, ServerId(3)));
    }

    fn report(&mut self, server: u64, health: impl FnOnce(&mut Heartbeat)) {
        let mut beat = Heartbeat::default();
        health(&mut beat);
        self.model.overview.detector.heard(ServerId(server), self.model.now, beat);
    }
}

/// The conditions that keep both new and existing primaries away from the program's host.
const OBSTACLES: [Case; 10] = [
    ("shadow mode", |site| site.set(Mode::Shadow)),
    ("opted out", |site| {
        let op = Op::SetFollowing { volume: "v".to_owned(), follows: false, actor: String::new() };
        site.execute(Command::Predict(op));
    }),
    ("pinned", |site| site.model.log.state.migrations.homes.insert(VOLUME, Home::Anywhere)),
    ("about to leave", |site| site.announce("v", "host-1")),
    ("a job's writer", |site| site.lock_as("tidewater", "restore")),
    ("a job's writer with a program's certificate", |site| site.lock_as("db", "tidewater:restore")),
    ("a recorded job", |site| {
        let plan = JobSize::default();
        let row = JobRow { task: Task::Flatten, session: None, started_ms: 0, done_bytes: 0, plan };
        site.model.log.state.jobs.rows.insert(VOLUME, row);
    }),
    ("slow", |site| site.update(UpdateServer { slow: Some(true), ..UpdateServer::of(LOCAL) })),
    ("a sick disk", |site| {
        site.report(LOCAL.0, |beat| beat.health.sick_disks.push(rpc::SickDisk::default()));
    }),
    ("a slower tier", |site| {
        site.model.log.state.servers.get_mut(&LOCAL).unwrap().devices[0].tier = Tier::Hdd;
    }),
];

#[test]
fn a_new_primary_starts_on_the_locks_host_unless_that_is_unsuitable() {
    // Without the lock, a server with fewer primaries than `LOCAL` would lead.
    let start = || {
        let mut site = Site::locked();
        site.write(0.0);
        assert_eq!(site.new_primary(), LOCAL);
        site
    };
    let others: [Case; 4] = [
        ("detached", Site::detach),
        ("shared", |site| {
            site.detach();
            site.attach("host-2", AttachMode::Shared);
        }),
        ("at half of its limit", |site| {
            let map = load_map(&[0.0, 0.55, 0.0], &[]);
            site.model.overview.forecasts.headroom.set_map(Arc::new(map));
        }),
        ("cut off from a member", Site::break_path),
    ];
    for (case, change) in OBSTACLES.into_iter().chain(others) {
        let mut site = start();
        change(&mut site);
        assert_ne!(site.new_primary(), LOCAL, "{case}");
    }
}

#[test]
fn idle_segments_follow_an_attach_and_written_ones_follow_later_too() {
    let mut site = Site::locked();
    assert_eq!((site.write(0.0), site.primaries()), (Some(Reason::Proximity), vec![0, 2, 0, 0]));
    let distances = Evidence::of(site.last_decision()).proximity.unwrap().distances;
    assert_eq!(distances.map(|seconds| (seconds * 1e6).round() as u32), [300, 50]);

    let mut site = Site::locked();
    site.wall_ms += 60_000;
    assert!(matches!(site.progress(0.0), Progress::Waiting { .. }));
    let reasons: Vec<_> = (0..15).filter_map(|_| site.write(5.0)).collect();
    assert_eq!((reasons, site.primaries()), (vec![Reason::Proximity], vec![0, 2, 0, 0]));
    assert_eq!(site.last_decision().paid, Some(true));
}

#[test]
fn idle_segments_follow_a_returning_program_when_their_cooldown_ends() {
    let mut site = Site::locked();
    let choices = Choices { interval_ms: Some(10_000), ..Choices::default() };
    site.commit(Op::Set { choices, actor: String::new() });
    site.follow_and_return();
    let seconds = (1..=40).find(|_| site.write(0.0).is_some());
    assert_eq!((seconds, site.primaries()), (Some(30), vec![2, 0, 0, 0]));
}

#[test]
fn an_idle_segment_that_an_attach_has_left_follows_later() {
    let mut site = Site::with_shares(Mode::Auto, 1, &[1.0, 0.0]);
    site.model.overview.moved_by_operator.insert(segment(1), site.wall_ms);
    site.lock_as("db", "1");
    site.read_for(1);
    assert_eq!(site.primaries(), [1, 1, 0, 0]);
    site.wall_ms += 60_000;
    site.read_for(2);
    assert_eq!(site.primaries(), [0, 2, 0, 0]);
}

#[test]
fn no_primary_follows_the_lock_to_an_unsuitable_or_unreachable_member() {
    let others: [Case; 4] = [
        ("cut off from a member", Site::break_path),
        ("another member is stopping", |site| site.report(3, |beat| beat.leaving = true)),
        ("another member has a sick disk", |site| {
            site.report(3, |beat| beat.health.sick_disks.push(rpc::SickDisk::default()));
        }),
        ("during a snapshot's cut", |site| {
            let [volume, name] = ["v", "s"].map(str::to_owned);
            let begin = Begin { volumes: vec![volume], name, hold_ms: 1_000, ..Begin::default() };
            site.execute(Command::Snapshot(snapshot::Op::Begin(begin)));
        }),
    ];
    for (case, change) in OBSTACLES.into_iter().chain(others) {
        for writes in [0.0, 5.0] {
            let mut site = Site::locked();
            change(&mut site);
            let is_decided = site.write(writes).is_some();
            assert_eq!(is_decided, case == "shadow mode", "{case}, {writes} writes");
            assert_eq!(site.primaries()[1], 0, "{case}, {writes} writes");
        }
    }
}

#[test]
fn no_primary_follows_the_lock_to_an_unverified_replica() {
    let mut site = Site::with_shares(Mode::Auto, 1, &[1.0]);
    let reason = Reason::Rebalance;
    let asked = Request {
        spec: Spec { volume: VOLUME, reason, decision: None, probation_ms: 1_000, request: 0 },
        actor: String::new(),
        destination: Destination::Exact([(0, [4, 2, 3].map(ServerId).to_vec())].into()),
        segments: None,
        primary: None,
    };
    site.move_to("host-4");
    (0..3).for_each(|_| site.model.tick());
    let Model { log, overview, now, .. } = &site.model;
    let start = request::plan(&log.state, overview, *now, &asked, &|_| None).unwrap();
    site.execute(Command::Migration(migration::Op::Start(start)));
    let promoted = (0..100).find_map(|_| {
        site.model.tick();
        site.model.records().pop().filter(|record| member_on(record, FAST).is_some())
    });
    // Another tick could verify the new member, so only the activation is reported.
    let record = promoted.unwrap();
    let reports =
        vec![Active { segment: record.segment, epoch: record.epoch, token: record.token }];
    site.execute(Command::ReportActive { server: ServerId(1), reports });
    assert!(site.model.records()[0].is_active());

    // The planner leaves a migrating segment alone, but `apply` must not rely on that.
    let recommendation = Recommendation {
        volume: VOLUME,
        reason: Reason::Proximity,
        sources: vec![ServerId(1)],
        targets: vec![FAST],
        bytes: 0,
        evidence: String::new(),
        moves: vec![SegmentMove {
            index: 0,
            source: [1, 2, 3, 4].map(ServerId).to_vec(),
            target: [4, 1, 2, 3].map(ServerId).to_vec(),
        }],
        host: "host-4".to_owned(),
    };
    site.tolerates_refusals = true;
    site.commit(Op::HandOver { recommendation });
    assert_eq!(site.primary(), ServerId(1));
}

#[test]
fn the_primary_balancer_hands_over_only_to_the_locks_host() {
    // In shadow mode no primary follows the lock, so balancing uses every member.
    for (mode, uses_third_host) in [(Mode::Auto, false), (Mode::Shadow, true)] {
        let mut site = Site::with_shares(mode, 1, &[0.0; 12]);
        site.lock_as("db", "1");
        (0..400).for_each(|_| site.model.tick());
        let primaries = site.primaries();
        assert!(primaries[1] > 0, "{mode:?}: {primaries:?}");
        assert_eq!(primaries[2] > 0, uses_third_host, "{mode:?}: {primaries:?}");
    }
}

#[test]
fn the_reported_obstacle_is_the_one_that_refuses_a_request() {
    let cases: [Case; 3] = [
        ("for another 2 s after a handover", |site| site.wall_ms += 1_000),
        ("is unavailable", |site| site.report(3, |beat| beat.leaving = true)),
        ("until they are repaired", |site| {
            for record in site.model.records() {
                let replica = member_on(&record, ServerId(3)).unwrap().replica;
                let change = ChangeSet::of(&record, SetChange::Remove { replica }, "test", "");
                site.execute(Command::ChangeSet(change));
            }
        }),
    ];
    for (expected, change) in cases {
        let mut site = Site::locked();
        site.follow_and_return();
        change(&mut site);
        let refusal = site.request().unwrap_err();
        assert!(refusal.contains(expected), "{refusal}");
        assert_eq!(site.shown(), Progress::Blocked(refusal));
    }
}

#[test]
fn no_handover_is_promised_for_primaries_that_an_operator_has_chosen() {
    let mut site = Site::locked();
    site.follow_and_return();
    site.wall_ms += 3_500;
    let next_ms = site.wall_ms + 500;
    assert!(
        matches!(site.shown(), Progress::Waiting { earliest_ms, .. } if earliest_ms == next_ms)
    );
    for index in 0..2 {
        site.model.overview.moved_by_operator.insert(segment(index), site.wall_ms);
    }
    assert_eq!(site.shown(), Progress::Held(CandidateVerdict::Relieved.describe()));
}

#[test]
fn a_request_has_a_probation_only_if_it_copies() {
    let mut site = Site::locked();
    let choices = Choices { probation_ms: Some(600_000), ..Choices::default() };
    site.commit(Op::Set { choices, actor: String::new() });
    site.follow_and_return();
    site.wall_ms += 3_000;
    let start = site.request().unwrap();
    site.execute(Command::Migration(migration::Op::Start(start)));
    (0..50).for_each(|_| site.model.tick());
    let running = site.model.log.state.migrations.running.len();
    assert_eq!((running, site.primaries()), (0, vec![2, 0, 0, 0]));

    let mut site = Site::with_reader_on("host-4", Mode::Off);
    site.measure(0.0, None);
    assert!(site.request().unwrap().spec.probation_ms > 0);
}

#[test]
fn outdated_readers_catch_up_with_the_lock_and_keep_their_standbys() {
    let mut site = Site::locked();
    let standby = Topology { host: "host-3".to_owned(), ..Topology::default() };
    let seen = Observations {
        wall_ms: site.wall_ms,
        round_trips: &|_| BTreeMap::new(),
        standbys: [(VOLUME, standby)].into(),
    };
    let outdated = site.readers().refreshed(&site.model.log.state, &seen, 0).unwrap();
    site.move_to("host-1");
    let readers = outdated.caught_up(&site.model.log.state, site.wall_ms, seen.round_trips);
    assert_eq!(readers.get(VOLUME).unwrap().location.host, "host-1");
    assert!(readers.is_awaited(VOLUME, ServerId(3)));
}
