//! The conditions under which a recovering set returns to its former members (INV-RETURN).

use tidewater_proto::{
    erasure::{CodingPolicy, Scheme},
    feature_level::RELEASE_0_4,
    ids::{Position, RunId, Token},
    record::{CopyReport, SetChange},
    snapshot::Origin,
};

use super::*;
use crate::{
    schedule::snapshot::{Cuts, Progress},
    state::{
        apply::{attachments::is_fenced, restore},
        command::{
            Active, AddLearner, ChangeSet, Command, CreateSegment, CreateVolume, LearnerSource,
            RegisterServer, ReportCopies,
        },
        erasure::{self, Change},
        migration::Intent,
        outcome::Outcome,
        snapshot::{self, Begin, TableReport},
    },
    testing::{World, register, segment, volume},
};

/// Each replica has the id of its server.
const FIRST: ReplicaId = ReplicaId(1);
const SECOND: ReplicaId = ReplicaId(2);
const SURVIVOR: ReplicaId = ReplicaId(3);
const TO_BOTH: SetChange = SetChange::Return { to: FIRST, with: Some(SECOND) };
const TO_FIRST: SetChange = SetChange::Return { to: FIRST, with: None };

/// An active set on servers 1 to 3.
struct Set(World);

impl Set {
    fn new(mut world: World, durability: Durability) -> Self {
        let create = CreateVolume { durability, ..volume("v", 3) };
        world.run(Command::CreateVolume(create)).expect("created");
        let place =
            CreateSegment { segment: segment(0), servers: [1, 2, 3].map(ServerId).to_vec() };
        world.run(Command::CreateSegment(place)).expect("placed");
        let mut set = Self(world);
        set.activate();
        set
    }

    fn healthy() -> Self {
        Self::new(World::new(6), Durability::Sync)
    }

    fn recovering() -> Self {
        Self::healthy().recover()
    }

    fn recover(mut self) -> Self {
        self.change(SetChange::Recover { keep: SURVIVOR }).expect("current");
        self.activate();
        self
    }

    fn record(&self) -> SegmentRecord {
        self.0.record(0)
    }

    fn change(&mut self, change: SetChange) -> Outcome {
        let record = self.record();
        let proposer = Some(record.primary_member().server);
        self.0.run(Command::ChangeSet(ChangeSet {
            proposer,
            ..ChangeSet::of(&record, change, "", "")
        }))
    }

    fn activate(&mut self) -> Applied {
        let record = self.record();
        let reports =
            vec![Active { segment: segment(0), epoch: record.epoch, token: record.token }];
        let server = record.primary_member().server;
        self.0.run(Command::ReportActive { server, reports }).expect("accepted")
    }

    fn learn(&mut self, source: LearnerSource) -> Outcome {
        let expected_epoch = self.record().epoch;
        let reason = String::new();
        self.0.run(Command::AddLearner(AddLearner {
            segment: segment(0),
            expected_epoch,
            source,
            reason,
        }))
    }

    /// Fills a replica on server 4 and promotes it.
    fn promote_spare(&mut self) {
        self.learn(LearnerSource::Spare(ServerId(4))).expect("a spare");
        let replica = self.record().learners[0].replica;
        self.change(SetChange::Promote { replica }).expect("a learner");
    }

    fn report(&mut self, server: ServerId, replica: ReplicaId, is_damaged: bool) -> Applied {
        let epoch = self.record().recovery.absent(replica).map_or(Epoch(0), |absent| absent.epoch);
        let last = Sequence(5);
        let report =
            LogReport { segment: segment(0), replica, epoch, last, commit: last, is_damaged };
        self.0.run(Command::ReportLogs { server, reports: vec![report] }).expect("accepted")
    }

    fn compare(&mut self, replica: ReplicaId) {
        self.report(self.record().primary_member().server, replica, false);
        self.report(ServerId(replica.0), replica, false);
        assert_eq!(self.record().recovery.absent(replica), None);
    }

    fn restart(&mut self, server: u64, is_unverified: bool) {
        let restart = RegisterServer { is_unverified, ..register(server, 100 + server) };
        self.0.run(Command::RegisterServer(restart)).expect("registered");
    }

    /// Restores the metadata. Each of the three replicas has promised an epoch, and its log ends in an epoch.
    fn restore(&mut self, epochs: [(u64, u64); 3]) {
        restore::begin(&mut self.0.state, 6, 0);
        for id in 1..=6 {
            let copy = |&(promised, last): &(u64, u64)| CopyReport {
                segment: segment(0),
                replica: ReplicaId(id),
                epoch: Epoch(promised),
                token: Token(0),
                last: Position { epoch: Epoch(last), sequence: Sequence(9) },
                copying: false,
                lost: false,
                record: None,
            };
            let report = ReportCopies {
                server: ServerId(id),
                run: RunId(id),
                copies: epochs.get(id as usize - 1).map(copy).into_iter().collect(),
                fragments: Vec::new(),
                keys: Vec::new(),
                keys_intact: None,
                servers: Vec::new(),
                last: true,
            };
            self.0.run(Command::ReportCopies(report)).expect("registered");
        }
        self.0.run(Command::FinishRestore { without: Vec::new() }).expect("all have reported");
    }

    fn assert_refuses(&mut self, replica: ReplicaId) {
        let alone = SetChange::Return { to: replica, with: None };
        assert_eq!(self.change(alone), Err(Rejected::WrongRole { replica }));
    }
}

fn ids(replicas: &[Member]) -> Vec<ReplicaId> {
    replicas.iter().map(|member| member.replica).collect()
}

#[test]
fn a_set_returns_to_its_former_members_after_their_comparison_and_any_restarts() {
    let mut set = Set::recovering();
    let stale = ChangeSet::of(&set.record(), TO_BOTH, "", "");
    set.compare(FIRST);
    (1..=3).for_each(|server| set.restart(server, false));
    assert!(matches!(set.0.run(Command::ChangeSet(stale)), Err(Rejected::StaleEpoch { .. })));

    set.change(TO_BOTH).expect("returnable");
    let record = set.record();
    assert_eq!(ids(&record.members), [FIRST, SECOND]);
    assert_eq!(record.primary_run, RunId(101));
    assert!(!record.is_recovering() && !record.is_provisional() && !record.is_served());
}

#[test]
fn below_feature_level_6_a_recovery_stores_nothing_new_and_never_returns() {
    let mut set = Set::new(World::at_level(RELEASE_0_4, 4), Durability::Sync).recover();
    set.learn(LearnerSource::Spare(ServerId(4))).expect("a spare");
    let stored = serde_json::to_value(set.record().recovery).expect("serialised");
    let absent = |replica| serde_json::json!({"replica": replica, "epoch": 2, "surviving": null, "diverged": false});
    let released = serde_json::json!({"holds_requests": true, "absent": [absent(1), absent(2)], "unproven": []});
    assert_eq!(stored, released);
    assert!(set.change(TO_BOTH).is_err());
}

#[test]
fn no_set_returns_once_it_may_have_served_a_request() {
    let causes: [fn(&mut Set); 4] = [
        Set::promote_spare,
        |set| drop(set.change(SetChange::Force { keep: SURVIVOR, damaged: false })),
        |set| {
            for replicas in [2, 3] {
                set.0.run(Command::SetReplicas { name: "v".to_owned(), replicas }).expect("set");
            }
        },
        |set| set.restore([(2, 1), (2, 1), (2, 2)]),
    ];
    for cause in causes {
        let mut set = Set::recovering();
        cause(&mut set);
        set.assert_refuses(FIRST);
    }
}

#[test]
fn a_later_recovery_returns_only_to_its_own_members() {
    let mut set = Set::recovering();
    set.promote_spare();
    let mut set = set.recover();
    set.assert_refuses(FIRST);
    set.change(SetChange::Return { to: ReplicaId(4), with: None }).expect("a member just before");
}

#[test]
fn no_set_returns_to_a_replica_that_was_not_current_and_trusted() {
    let causes: [fn(&mut Set); 3] = [
        |set| drop(set.change(SetChange::Remove { replica: SECOND })),
        |set| set.restart(2, true),
        |set| {
            let intent = Intent {
                source: [1, 3, 5].map(ServerId).to_vec(),
                target: [1, 3, 2].map(ServerId).to_vec(),
                bytes: 0,
                certified: [].into(),
                mismatched: [].into(),
                released: false,
            };
            set.0.state.migrations.intents.insert(segment(0), intent);
        },
    ];
    for cause in causes {
        let mut set = Set::healthy();
        cause(&mut set);
        let mut set = set.recover();
        set.assert_refuses(SECOND);
        assert!(set.change(TO_BOTH).is_err());
        set.change(TO_FIRST).expect("returnable");
    }
}

#[test]
fn no_set_returns_to_a_replica_that_may_have_changed() {
    let causes: [fn(&mut Set); 5] = [
        |set| {
            set.learn(LearnerSource::Former(SECOND)).expect("compared");
            set.change(SetChange::Remove { replica: SECOND }).expect("a learner");
        },
        |set| {
            let expected_epoch = set.record().epoch;
            let reason = String::new();
            let retire =
                Command::Retire { segment: segment(0), replica: SECOND, expected_epoch, reason };
            set.0.run(retire).expect("a former member");
        },
        |set| assert_eq!(set.report(ServerId(2), SECOND, true), Applied::Done),
        |set| set.restart(2, false),
        |set| set.restart(2, true),
    ];
    for cause in causes {
        let mut set = Set::new(World::new(4), Durability::Flush).recover();
        set.compare(SECOND);
        assert_eq!(set.report(ServerId(2), FIRST, true), Applied::Unchanged, "another's replica");
        cause(&mut set);
        set.assert_refuses(SECOND);
        set.change(TO_FIRST).expect("returnable");
    }
}

#[test]
fn a_survivor_confirms_a_new_token_only_when_no_return_is_possible() {
    let ends: [fn(&mut Set); 2] = [Set::promote_spare, |set| drop(set.change(TO_BOTH))];
    for end in ends {
        let mut set = Set::recovering();
        let token = Token(7);
        set.0.state.put_segment(SegmentRecord { token, ..set.record() });
        assert_eq!(set.activate(), Applied::Unchanged);
        assert!(set.record().is_served() && !is_fenced(&set.0.state, VolumeId(1), token));
        end(&mut set);
        set.activate();
        assert!(is_fenced(&set.0.state, VolumeId(1), token));
    }
}

#[test]
fn a_survivors_reports_finish_no_cut_and_change_no_snapshot() {
    let mut set = Set::recovering();
    let table = TableReport {
        segment: segment(0),
        revision: set.record().revision,
        snapshots: vec![(77, 1)],
        origin: Origin::Empty,
        proves_origin: false,
    };
    let reconcile = Command::Snapshot(snapshot::Op::Reconcile(vec![table]));
    assert_eq!(set.0.run(reconcile), Ok(Applied::Unchanged));

    let volumes = vec!["v".to_owned()];
    let begin = Begin { volumes, name: "s".to_owned(), hold_ms: 1_000, ..Begin::default() };
    set.0.run(Command::Snapshot(snapshot::Op::Begin(begin))).expect("begun");
    let id = set.0.revision;
    let mut cuts = Cuts::default();
    cuts.report(&set.0.state, &rpc::SnapshotReport { volume: 1, cut: id, ..Default::default() });
    assert_eq!(cuts.progress(&set.0.state, id, 0, 0), Progress::Awaits(segment(0)));
    let finish = Command::Snapshot(snapshot::Op::Finish { id });
    assert_eq!(set.0.run(finish.clone()), Err(Rejected::NotReady));
    set.change(TO_BOTH).expect("returnable");
    assert_eq!(set.0.run(finish), Err(Rejected::NotReady), "the return has aborted the cut");
}

#[test]
fn a_survivor_begins_no_base_and_finishes_no_order() {
    let mut set = Set::recovering();
    let volume = || "v".to_owned();
    let policy = Some(CodingPolicy { scheme: Scheme { data: 4, parity: 2 }, cold_after_ms: None });
    set.0.run(Command::Erasure(erasure::Op::SetPolicy { volume: volume(), policy })).expect("set");
    set.0.run(Command::Erasure(erasure::Op::Encode { volume: volume() })).expect("ordered");
    let encoded = Change::Encoded { id: set.0.revision };
    assert!(set.0.begin_base().is_err() && set.0.change_coding(encoded.clone()).is_err());
    set.promote_spare();
    set.activate();
    assert!(set.0.begin_base().is_ok() && set.0.change_coding(encoded).is_ok());
}

#[test]
fn the_survivor_and_its_learners_never_rejoin_and_are_deleted_at_the_floor() {
    let mut set = Set::recovering();
    set.compare(SECOND);
    set.learn(LearnerSource::Former(SECOND)).expect("compared");
    set.change(SetChange::Remove { replica: SECOND }).expect("a learner");
    set.learn(LearnerSource::Spare(ServerId(5))).expect("a spare");
    let fresh = set.record().learners[0].replica;
    set.change(TO_FIRST).expect("returnable");
    set.activate();
    assert_eq!(ids(&set.record().retired), [fresh]);
    for replica in [SECOND, SURVIVOR] {
        assert_eq!(set.report(ServerId(1), replica, false), Applied::Unchanged);
        assert!(set.learn(LearnerSource::Former(replica)).is_err());
        let expected_epoch = set.record().epoch;
        let retire =
            Command::Retire { segment: segment(0), replica, expected_epoch, reason: String::new() };
        assert!(set.0.run(retire).is_err());
        set.assert_refuses(replica);
    }

    set.promote_spare();
    assert_eq!(ids(&set.record().former), [SECOND, SURVIVOR]);
    set.activate();
    assert_eq!(ids(&set.record().retired), [fresh, SECOND, SURVIVOR]);
    assert!(set.record().recovery.is_empty());
}

#[test]
fn a_returned_set_holds_requests_while_it_is_below_its_floor() {
    let mut alone = Set::recovering();
    alone.change(TO_FIRST).expect("returnable");
    let mut shrunk = Set::recovering();
    shrunk.change(TO_BOTH).expect("returnable");
    shrunk.change(SetChange::Damaged { replica: SECOND }).expect("a member");
    for mut set in [alone, shrunk] {
        set.activate();
        assert!(set.record().is_recovering());
        set.promote_spare();
        assert!(!set.record().is_recovering());
    }
}

#[test]
fn a_set_that_has_returned_to_one_member_may_return_to_the_other() {
    let mut set = Set::recovering();
    set.compare(SECOND);
    set.change(TO_FIRST).expect("returnable");
    assert!(set.learn(LearnerSource::Former(SECOND)).is_err(), "it is compared again first");
    set.change(SetChange::Return { to: SECOND, with: None }).expect("still returnable");
    let record = set.record();
    assert!([FIRST, SURVIVOR].iter().all(|&replica| record.recovery.is_discarded(replica)));
    assert!(record.is_recovering() && !record.is_provisional());
}

#[test]
fn a_restore_keeps_the_survivor_out_whatever_the_backup_knows() {
    let mut before = Set::recovering();
    before.restore([(3, 3), (3, 3), (2, 2)]);
    // The survivor has the newest log, because the returned set has not activated any epoch.
    let mut after = Set::recovering();
    after.change(TO_BOTH).expect("returnable");
    after.restore([(4, 1), (4, 1), (2, 2)]);
    // The backup predates the recovery.
    let mut unaware = Set::healthy();
    unaware.restore([(3, 3), (3, 3), (2, 2)]);
    for set in [&before, &after, &unaware] {
        assert_eq!(ids(&set.record().members), [FIRST, SECOND]);
        assert!(set.record().recovery.is_discarded(SURVIVOR));
    }
}

#[test]
fn a_restore_keeps_the_members_that_only_lack_the_end_of_an_activation() {
    let mut set = Set::healthy();
    set.restore([(3, 3), (3, 1), (3, 1)]);
    assert_eq!(ids(&set.record().former), [SECOND, SURVIVOR]);
    assert!(set.record().recovery.absent.is_empty());
}
