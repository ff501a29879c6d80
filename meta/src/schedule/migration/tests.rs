#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! The migration state machine together with repair, against modelled chunkservers.

use std::collections::BTreeSet;

use rand::{Rng, SeedableRng, rngs::StdRng};
use tidewater_proto::{
    ids::{ServerId, VolumeId},
    record::{SegmentRecord, SetChange},
    rpc,
};

use super::{
    request::{self, Destination, Request},
    verification,
};
use crate::{
    MetaConfig,
    fleet::Heartbeat,
    schedule::{Overview, Planner, plan::plan},
    state::{
        apply::recovery,
        command::{Active, ChangeSet, Command, CreateSegment},
        migration::{MigrationRow, Op, Phase, Reason, Release, Spec, Start, placement_of},
        outcome::{Outcome, Rejected},
    },
    testing::{MIB, World, empty_logs, segment, volume},
};

const VOLUME: VolumeId = VolumeId(1);
const SOURCE: [u64; 3] = [1, 2, 3];
const TARGET: [u64; 3] = [4, 5, 6];
const REVERSIBLE: [Phase; 5] =
    [Phase::Planned, Phase::Copying, Phase::Verifying, Phase::Switching, Phase::Probation];

fn ids(servers: &[u64]) -> Vec<ServerId> {
    servers.iter().copied().map(ServerId).collect()
}

/// A leader, and chunkservers that complete one step per tick.
pub(crate) struct Model {
    pub(crate) log: World,
    pub(crate) overview: Overview,
    pub(crate) now: u64,
    pub(crate) down: BTreeSet<u64>,
    planner: Planner,
    full: BTreeSet<u64>,
    corrupt: BTreeSet<u64>,
    copies_finish: bool,
}

impl Model {
    /// A volume with `segments` segments on servers 1 to 3.
    pub(crate) fn new(servers: u64, segments: u32) -> Self {
        let mut log = World::new(servers);
        log.run(Command::CreateVolume(volume("v", 3))).unwrap();
        for index in 0..segments {
            let args = CreateSegment { segment: segment(index), servers: ids(&SOURCE) };
            log.run(Command::CreateSegment(args)).unwrap();
        }
        let mut model = Self {
            log,
            overview: Overview::new(1_000, 0),
            now: 0,
            down: BTreeSet::new(),
            planner: Planner::default(),
            full: BTreeSet::new(),
            corrupt: BTreeSet::new(),
            copies_finish: true,
        };
        model.tick();
        model
    }

    /// A migration from `SOURCE` to `TARGET` that has just entered `phase`.
    fn in_phase(phase: Phase) -> Self {
        let mut model = Self::new(7, 2);
        model.start(&TARGET).unwrap();
        model.run_until(phase);
        model
    }

    fn plan(&self, volume: VolumeId, to: &[u64]) -> Result<Start, Rejected> {
        let reason = Reason::Manual;
        let request = Request {
            spec: Spec { volume, reason, decision: None, probation_ms: 25_000, request: 0 },
            actor: "test".to_owned(),
            destination: Destination::Servers(ids(to)),
            segments: None,
            primary: None,
        };
        request::plan(&self.log.state, &self.overview, self.now, &request, &|_| None)
    }

    fn start(&mut self, to: &[u64]) -> Outcome {
        let start = self.plan(VOLUME, to)?;
        self.run(Op::Start(start))
    }

    fn run(&mut self, op: Op) -> Outcome {
        self.log.run(Command::Migration(op))
    }

    fn roll_back(&mut self) -> Outcome {
        let id = self.row().id;
        self.run(Op::RollBack { id, actor: "test".to_owned(), cause: "asked".to_owned() })
    }

    fn row(&self) -> &MigrationRow {
        self.log.state.migrations.all().last().unwrap()
    }

    pub(crate) fn records(&self) -> Vec<SegmentRecord> {
        self.log.state.segments_of(VOLUME, 0).map(|record| record.as_ref().clone()).collect()
    }

    fn assert_only_on(&self, servers: &[u64]) {
        for record in self.records() {
            let replicas = record.members.iter().chain(&record.learners);
            let found: BTreeSet<_> = replicas.map(|replica| replica.server.0).collect();
            assert_eq!(Vec::from_iter(found), servers, "{record:?}\n{:?}", self.row());
        }
    }

    fn run_until(&mut self, phase: Phase) {
        for _ in 0..10_000 {
            if self.row().phase == phase {
                return;
            }
            self.tick();
        }
        panic!("never reached {phase:?}: {:?}\n{:?}", self.row(), self.records());
    }

    pub(crate) fn tick(&mut self) {
        self.now += 400;
        for id in (1..=self.log.state.servers.len() as u64).filter(|id| !self.down.contains(id)) {
            let beat = Heartbeat { low: self.full.contains(&id), ..Heartbeat::default() };
            self.overview.detector.heard(ServerId(id), self.now, beat);
        }
        for record in self.records() {
            for command in self.reports(&record) {
                self.commit(command);
            }
        }
        let config = MetaConfig::new(1, ([127, 0, 0, 1], 1).into(), "".into());
        let timeouts = crate::leader::planning::timeouts(&config);
        let state = &self.log.state;
        for command in
            plan(&mut self.planner, state, &mut self.overview, self.now, timeouts, &|_| None)
        {
            self.commit(command);
        }
    }

    /// Applies a command, which may be stale, and checks that a migration never lowers redundancy.
    fn commit(&mut self, command: Command) {
        let before = self.records();
        let migrates = matches!(command, Command::Migration(_));
        drop(self.log.run(command));
        for (before, after) in before.iter().zip(self.records()).filter(|_| migrates) {
            let least = before.members.len().min(before.replicas.into());
            assert!(after.members.len() >= least, "{before:?} -> {after:?}");
        }
    }

    /// What the segment's servers would report next.
    fn reports(&self, record: &SegmentRecord) -> Vec<Command> {
        let segment = record.segment;
        let server = record.primary_member().server;
        let is_up = |server: ServerId| !self.down.contains(&server.0);
        let deleted = record.retired.iter().filter(|replica| is_up(replica.server));
        let mut commands: Vec<_> = deleted
            .map(|r| Command::ReportDeleted {
                server: r.server,
                copies: vec![(segment, r.replica)],
            })
            .collect();
        for reporter in record.copies().map(|replica| replica.server).filter(|&id| is_up(id)) {
            let reports = recovery::news(&self.log.state, reporter, &empty_logs(record));
            if !reports.is_empty() {
                commands.push(Command::ReportLogs { server: reporter, reports });
            }
        }
        if !record.members.iter().all(|member| is_up(member.server)) {
            return commands;
        }
        if !record.is_active() {
            let reports = vec![Active { segment, epoch: record.epoch, token: record.token }];
            commands.push(Command::ReportActive { server, reports });
        } else if let Some(learner) =
            record.joining().find(|l| is_up(l.server) && self.copies_finish)
        {
            commands.push(Command::ChangeSet(ChangeSet {
                segment,
                expected_epoch: record.epoch,
                change: SetChange::Promote { replica: learner.replica },
                proposer: Some(server),
                actor: String::new(),
                reason: String::new(),
            }));
        }
        let orders = verification::orders(&self.log.state, server);
        for order in orders.into_iter().filter(|order| order.index == segment.index) {
            let rpc::VerifyOrder { volume, index, epoch, replicas } = order;
            let (mismatched, matched) = replicas.into_iter().partition(|&id| {
                record
                    .members
                    .iter()
                    .any(|m| m.replica.0 == id && self.corrupt.contains(&m.server.0))
            });
            let result = rpc::VerifyResult {
                volume,
                index,
                epoch,
                matched,
                mismatched,
                ..Default::default()
            };
            commands.extend(verification::certify(&self.log.state, server, &result));
        }
        commands
    }
}

#[test]
fn a_migration_passes_every_state_and_survives_leader_changes() {
    let mut model = Model::in_phase(Phase::Planned);
    for phase in REVERSIBLE {
        model.run_until(phase);
        model.planner = Planner::default();
    }
    model.assert_only_on(&[1, 2, 3, 4, 5, 6]);
    // Each leader is replaced before it has counted the entire probation.
    let began = model.now;
    while model.row().phase == Phase::Probation {
        model.tick();
        if (model.now - began).is_multiple_of(12_000) {
            model.planner = Planner::default();
        }
        assert!(model.now - began < 40_000);
    }
    assert!(model.now - began >= 25_000);
    assert!(model.roll_back().is_err(), "retiring is irreversible");
    model.run_until(Phase::Done);
    model.assert_only_on(&TARGET);
    assert!(model.records().iter().all(|record| record.copies().count() == 3));
    let events =
        model.log.state.events.iter().filter(|(_, e)| e.kind.name() == "migration-changed");
    assert_eq!(events.count(), 7);
}

#[test]
fn rollback_restores_the_source_from_every_reversible_state() {
    for phase in REVERSIBLE {
        let mut model = Model::in_phase(phase);
        model.tick();
        model.roll_back().unwrap();
        model.run_until(Phase::RolledBack);
        model.assert_only_on(&SOURCE);
        assert!(model.records().iter().all(|record| placement_of(record) == ids(&SOURCE)));
        assert_eq!(model.log.state.migrations.home(VOLUME), None);
    }
}

#[test]
fn a_failing_destination_causes_a_rollback() {
    let check = |phase, cause: &str, fail: fn(&mut Model) -> bool| {
        let mut model = Model::in_phase(phase);
        fail(&mut model);
        model.run_until(Phase::RolledBack);
        model.assert_only_on(&SOURCE);
        assert!(model.row().detail.contains(cause), "{:?}", model.row());
    };
    for phase in REVERSIBLE {
        check(phase, "s4 is down", |model| model.down.insert(4));
        check(phase, "s5 is out of space", |model| model.full.insert(5));
    }
    check(Phase::Copying, "failed on s6", |model| model.corrupt.insert(6));
    check(Phase::Copying, "no progress", |model| std::mem::take(&mut model.copies_finish));
}

#[test]
fn a_migration_waits_for_a_kept_replica_until_the_repair_delay_ends() {
    for phase in REVERSIBLE {
        let mut model = Model::new(4, 2);
        model.start(&[1, 2, 4]).unwrap();
        model.run_until(phase);
        model.down.insert(2);
        (0..50).for_each(|_| model.tick());
        assert!(model.records().iter().all(|record| record.copy_on(ServerId(3)).is_some()));
        model.down.clear();
        model.run_until(Phase::Done);
        model.assert_only_on(&[1, 2, 4]);
    }

    let mut model = Model::new(4, 2);
    model.start(&[1, 2, 4]).unwrap();
    model.run_until(Phase::Probation);
    model.down.insert(2);
    model.run_until(Phase::RolledBack);
    assert!(model.row().detail.contains("kept server s2 is down"), "{:?}", model.row());
    model.assert_only_on(&[1, 3, 4]);
}

#[test]
fn rollback_waits_for_an_absent_source_and_keeps_a_destination_if_it_is_gone() {
    for returns in [true, false] {
        let mut model = Model::in_phase(Phase::Probation);
        model.down.insert(2);
        (0..15).for_each(|_| model.tick());
        model.roll_back().unwrap();
        (0..15).for_each(|_| model.tick());
        assert_eq!(model.row().phase, Phase::RollingBack);
        model.down.retain(|_| !returns);
        model.run_until(Phase::RolledBack);
        assert!(model.records().iter().all(|record| record.members.len() == 3));
        assert_eq!(model.row().detail.contains("keep a destination replica"), !returns);
    }
}

#[test]
fn rollback_leaves_no_destination_replica_for_repair_to_readmit() {
    let mut model = Model::in_phase(Phase::Probation);
    model.roll_back().unwrap();
    while model.log.state.migrations.intent(segment(0)).is_some() {
        model.tick();
    }
    let record = model.log.record(0);
    assert_eq!((record.former.len(), record.retired.len()), (0, 3), "{record:?}");
}

#[test]
fn a_replica_that_rejoins_is_verified_again() {
    let mut model = Model::in_phase(Phase::Probation);
    model.down.insert(6);
    (0..9).for_each(|_| model.tick());
    model.down.clear();
    model.corrupt.insert(6);
    model.run_until(Phase::RolledBack);
    assert!(model.row().detail.contains("failed on s6"), "{:?}", model.row());
}

#[test]
fn apply_refuses_to_drop_a_source_without_certificates() {
    let mut model = Model::in_phase(Phase::Verifying);
    assert!(model.run(Op::Advance { id: 1, from: Phase::Verifying }).is_err());
    model.run_until(Phase::Retiring);
    let record = model.log.record(0);
    let remove = vec![record.members[0].replica];
    let release = Release { segment: segment(0), expected_epoch: record.epoch, remove, last: true };
    let intents = &mut model.log.state.migrations.intents;
    let certified = intents.get_mut(&segment(0)).unwrap().certified.pop_last().unwrap();
    assert!(model.run(Op::Release(release.clone())).is_err());
    model.log.state.migrations.intents.get_mut(&segment(0)).unwrap().certified.insert(certified);
    model.run(Op::Release(release)).unwrap();
}

#[test]
fn impossible_requests_are_refused_and_space_is_reserved() {
    let mut model = Model::new(7, 2);
    model.down.insert(7);
    (0..5).for_each(|_| model.tick());
    for (to, why) in [(&[4, 5, 5], "too few hosts"), (&[4, 5, 7], "s7 is down"), (&[4, 5, 9], "s9")]
    {
        let refusal = model.start(to).unwrap_err().to_string();
        assert!(refusal.contains(why), "{refusal}");
    }
    assert_eq!(model.log.state.migrations.all().count(), 0);

    model.log.run(Command::CreateVolume(volume("w", 3))).unwrap();
    let segment = tidewater_proto::ids::SegmentId { volume: VolumeId(2), index: 0 };
    model
        .log
        .run(Command::CreateSegment(CreateSegment { segment, servers: ids(&SOURCE) }))
        .unwrap();
    let [first, second] = [VOLUME, segment.volume].map(|volume| {
        let free_bytes = TARGET.map(|id| (ServerId(id), 2 * MIB)).into();
        Op::Start(Start { free_bytes, ..model.plan(volume, &TARGET).unwrap() })
    });
    model.run(first.clone()).unwrap();
    assert!(model.run(first).unwrap_err().to_string().contains("already migrating"));
    assert!(model.run(second.clone()).unwrap_err().to_string().contains("not enough space"));
    model.roll_back().unwrap();
    model.run(second).unwrap();
}

#[test]
fn purging_the_volume_cancels_its_migration() {
    let mut model = Model::in_phase(Phase::Verifying);
    model.log.run(Command::DeleteVolume { name: "v".to_owned(), keep_ms: 1 }).unwrap();
    model.run_until(Phase::Cancelled);
    assert_eq!(model.log.state.migrations.intents.len(), 0);
}

#[test]
fn changing_the_replica_count_grows_and_shrinks_every_segment() {
    let mut model = Model::new(6, 2);
    for replicas in [5, 1, 3] {
        model.log.run(Command::SetReplicas { name: "v".to_owned(), replicas }).unwrap();
        (0..40).for_each(|_| model.tick());
        for record in model.records() {
            let wanted = usize::from(replicas);
            assert_eq!((record.members.len(), record.copies().count()), (wanted, wanted));
        }
    }
}

#[test]
fn random_faults_always_end_in_a_settled_volume() {
    for seed in 0..60 {
        println!("seed {seed}");
        let mut random = StdRng::seed_from_u64(seed);
        let mut model = Model::in_phase(Phase::Planned);
        for _ in 0..400 {
            let server = random.random_range(1..=7);
            match random.random_range(0..150) {
                0..3 => drop(model.down.insert(server)),
                3..18 => drop(model.down.pop_first()),
                18 => drop(model.roll_back()),
                19 => model.planner = Planner::default(),
                20..40 => drop(model.start(&[server, server % 7 + 1, (server + 2) % 7 + 1])),
                _ => {}
            }
            model.tick();
        }
        model.down.clear();
        (0..300).for_each(|_| model.tick());
        let state = &model.log.state;
        assert!(model.row().ended_ms().is_some(), "{:?}\n{:?}", model.row(), model.records());
        assert_eq!(state.migrations.intents.len(), 0);
        assert!(state.index.unsettled.is_empty(), "{:?}", model.records());
    }
}
