//! Every change of a replica set is in the audit trail, with who made it and why.

use std::collections::{BTreeMap, BTreeSet};

use tidewater_proto::{
    ids::{Epoch, ReplicaId, RunId, SegmentId, ServerId, VolumeId},
    record::SetChange,
};

use super::restore;
use crate::{
    fleet::{ServerStatus, Statuses, slowness::Limits},
    schedule::{Planner, Timeouts, World as Seen},
    state::{
        ClusterState,
        command::{
            Active, AddLearner, ChangeSet, Command, CreateSegment, LearnerSource, ReportCopies,
        },
        rows::{EventKind, EventRow},
    },
    testing::{World, register, segment, volume},
};

/// A replica set's epoch, primary and replicas by role.
type Set = (Epoch, ReplicaId, [Vec<ReplicaId>; 3]);

fn sets(state: &ClusterState) -> BTreeMap<SegmentId, Set> {
    let volumes = state.volumes.iter().flat_map(|(&id, _)| state.segments_of(id, 0));
    let set = |record: &tidewater_proto::record::SegmentRecord| {
        let roles = [&record.members, &record.learners, &record.former];
        let ids = roles.map(|copies| copies.iter().map(|member| member.replica).collect());
        (record.epoch, record.primary, ids)
    };
    volumes.map(|record| (record.segment, set(record))).collect()
}

/// Whether this event kind records a replica set change.
fn concerns_sets(kind: EventKind) -> bool {
    use EventKind as K;
    match kind {
        K::ClusterRestored
        | K::ServerRestarted
        | K::VolumePurged
        | K::SegmentPlaced
        | K::MemberRemoved
        | K::MemberLost
        | K::MemberDamaged
        | K::MemberPromoted
        | K::PromotionWithdrawn
        | K::PrimaryMoved
        | K::PrimaryReplaced
        | K::SetForced
        | K::SetRecovering
        | K::SetReturned
        | K::LearnerAdded
        | K::CopyRetired => true,
        K::ClusterCreated
        | K::ReplicaCompared
        | K::FeatureLevelRaised
        | K::ReplicasChanged
        | K::JobChanged
        | K::BackupChanged
        | K::StandbyChanged
        | K::JoinTokenChanged
        | K::LimitsChanged
        | K::LabelsChanged
        | K::KeysChanged
        | K::QuotaChanged
        | K::LayoutChanged
        | K::MigrationChanged
        | K::SnapshotChanged
        | K::PolicyChanged
        | K::PolicyRan
        | K::SloChanged
        | K::RevocationsPublished
        | K::CertificateAdded
        | K::ConsoleAction
        | K::PredictChanged
        | K::DecisionChanged
        | K::TierPolicyChanged
        | K::CodingChanged
        | K::BaseChanged
        | K::FragmentChanged
        | K::ProgramChanged
        | K::WebhookChanged
        | K::ServerRegistered
        | K::ServerCordoned
        | K::ServerUncordoned
        | K::ServerDown
        | K::ServerUp
        | K::ServerDrained
        | K::ServerDrainEnded
        | K::ServerSlow
        | K::ServerWell
        | K::ServerRemoved
        | K::HostChanged
        | K::DeviceChanged
        | K::VolumeCreated
        | K::VolumeResized
        | K::VolumeRenamed
        | K::VolumeDeleted
        | K::VolumeRestored
        | K::VolumeUnpinned
        | K::HandoverChanged
        | K::Attached
        | K::Detached => false,
    }
}

const ALL: [EventKind; 16] = [
    EventKind::ClusterRestored,
    EventKind::ServerRestarted,
    EventKind::VolumePurged,
    EventKind::SegmentPlaced,
    EventKind::MemberRemoved,
    EventKind::MemberLost,
    EventKind::MemberDamaged,
    EventKind::MemberPromoted,
    EventKind::PromotionWithdrawn,
    EventKind::PrimaryMoved,
    EventKind::PrimaryReplaced,
    EventKind::SetForced,
    EventKind::SetRecovering,
    EventKind::SetReturned,
    EventKind::LearnerAdded,
    EventKind::CopyRetired,
];

/// A test cluster that asserts that every replica set change emits an event.
struct Audited {
    world: World,
    /// Kind and actor of each replica set event seen.
    reported: BTreeSet<(&'static str, String)>,
}

impl Audited {
    fn events(&self) -> Vec<EventRow> {
        self.world.state.events.iter().map(|(_, row)| row.clone()).collect()
    }

    fn run(&mut self, command: &Command) {
        let before = (sets(&self.world.state), self.events().len());
        self.world.run(command.clone()).unwrap_or_else(|why| panic!("{command:?}: {why}"));
        if sets(&self.world.state) == before.0 {
            return;
        }
        let new: Vec<_> = self.events().split_off(before.1);
        let reported: Vec<_> = new.into_iter().filter(|event| concerns_sets(event.kind)).collect();
        assert!(!reported.is_empty(), "no event records {command:?}");
        for event in reported {
            let named = !event.actor.is_empty() && !event.reason.is_empty();
            assert!(named, "{command:?} leaves actor or reason out: {event:?}");
            self.reported.insert((event.kind.name(), event.actor));
        }
    }

    fn change(&mut self, change: SetChange) {
        let record = self.world.record(0);
        self.run(&Command::ChangeSet(ChangeSet {
            segment: record.segment,
            expected_epoch: record.epoch,
            change,
            proposer: Some(record.primary_member().server),
            actor: "server-1".to_owned(),
            reason: "silent".to_owned(),
        }));
    }

    fn learn(&mut self, source: LearnerSource) {
        let expected_epoch = self.world.record(0).epoch;
        let reason = "member is gone".to_owned();
        let args = AddLearner { segment: segment(0), expected_epoch, source, reason };
        self.run(&Command::AddLearner(args));
    }

    fn activate(&mut self) {
        let record = self.world.record(0);
        let segment = record.segment;
        let epoch = record.epoch;
        let token = record.token;
        let reports = vec![Active { segment, epoch, token }];
        let server = record.primary_member().server;
        self.run(&Command::ReportActive { server, reports });
    }

    fn place(&mut self, name: &str, id: u64) {
        self.run(&Command::CreateVolume(volume(name, 3)));
        let segment = SegmentId { volume: VolumeId(id), index: 0 };
        let servers = [1, 2, 3].map(ServerId).to_vec();
        self.run(&Command::CreateSegment(CreateSegment { segment, servers }));
    }

    /// Runs the planner at time `ms` and applies its commands.
    fn plan_after(&mut self, planner: &mut Planner, ms: u64) {
        let alive = |(&id, _): (&ServerId, _)| (id, ServerStatus::default());
        let servers = Statuses(self.world.state.servers.iter().map(alive).collect());
        let slow = Limits { factor: 10, floor_us: 20_000, after: 1_500, hold: 30_000 };
        let timeouts = Timeouts {
            dead_after: 1_000,
            repair_delay: 30_000,
            activation: 5_000,
            prefers_redundancy: false,
            slow,
        };
        let state = &self.world.state;
        let spares = &[][..];
        let now = ms;
        let headroom = &crate::health::headroom::Headroom::default();
        let sizes = &|_| None;
        let seen = Seen {
            activations: &[],
            state,
            servers,
            spares,
            now,
            timeouts,
            links: &crate::fleet::paths::clients::Links::default(),
            picture: &crate::fleet::paths::Picture::default(),
            sides: &crate::fleet::paths::sides::Sides::default(),
            unreadable: &BTreeSet::new(),
            headroom,
            readers: &crate::health::readers::Readers::default(),
            sizes,
        };
        for command in planner.plan(&seen) {
            self.run(&command);
        }
    }
}

#[test]
fn every_kind_of_set_change_carries_actor_and_reason() {
    let mut audited = Audited { world: World::new(5), reported: BTreeSet::new() };
    let on = |audited: &Audited, server| {
        audited.world.record(0).copy_on(ServerId(server)).expect("has a copy").replica
    };
    audited.place("v", 1);
    audited.activate();
    let third = on(&audited, 3);
    audited.change(SetChange::Remove { replica: third });
    audited.learn(LearnerSource::Former(third));
    audited.change(SetChange::Promote { replica: third });
    audited.change(SetChange::Withdraw);
    let second = on(&audited, 2);
    audited.change(SetChange::Handover { to: second });
    audited.change(SetChange::Lost { replica: third });
    audited.learn(LearnerSource::Spare(ServerId(4)));
    let fourth = on(&audited, 4);
    audited.change(SetChange::Promote { replica: fourth });
    audited.change(SetChange::Replace { to: fourth });
    let expected_epoch = audited.world.record(0).epoch;
    let retire = |replica| Command::Retire {
        segment: segment(0),
        replica,
        expected_epoch,
        reason: "set is full".to_owned(),
    };
    audited.run(&retire(second));
    audited.change(SetChange::Damaged { replica: on(&audited, 1) });
    audited.run(&Command::RegisterServer(register(4, 99)));
    audited.change(SetChange::Force { keep: fourth, damaged: false });
    audited.activate();
    audited.learn(LearnerSource::Spare(ServerId(5)));
    audited.change(SetChange::Promote { replica: on(&audited, 5) });
    audited.change(SetChange::Recover { keep: fourth });
    audited.change(SetChange::Return { to: on(&audited, 5), with: None });

    // Purge one volume by operator request and one by expiry.
    for (name, id) in [("asked", 2), ("over", 3)] {
        audited.place(name, id);
        audited.run(&Command::DeleteVolume { name: name.to_owned(), keep_ms: 1_000 });
    }
    audited.run(&Command::PurgeVolume { id: VolumeId(2), deletion: None });
    let mut planner = Planner::default();
    audited.plan_after(&mut planner, 0);
    audited.plan_after(&mut planner, 1_000);
    for actor in ["operator", "repair"] {
        let reported =
            audited.reported.contains(&(EventKind::VolumePurged.name(), actor.to_owned()));
        assert!(reported, "no event records a purge by {actor}: {:?}", audited.reported);
    }

    restore::begin(&mut audited.world.state, 5, 0);
    for server in 1..=5 {
        let run = RunId(if server == 4 { 99 } else { server });
        let server = ServerId(server);
        let copies = Vec::new();
        let servers = Vec::new();
        audited.run(&Command::ReportCopies(ReportCopies {
            server,
            run,
            copies,
            fragments: Vec::new(),
            keys: Vec::new(),
            keys_intact: None,
            servers,
            last: true,
        }));
    }
    audited.run(&Command::FinishRestore { without: Vec::new() });
    for kind in ALL {
        let reported = audited.reported.iter().any(|(name, _)| *name == kind.name());
        assert!(reported && concerns_sets(kind), "no set change produced {kind:?}");
    }
}
