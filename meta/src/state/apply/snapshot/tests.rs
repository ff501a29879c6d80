use tidewater_proto::{
    ids::{Epoch, ServerId, SessionId, Token, VolumeId},
    rpc,
    snapshot::Origin,
};

use super::*;
use crate::{
    diagnosis::checks::snapshots::lost_parents,
    schedule::{
        protection::plan,
        snapshot::{Cuts, Progress},
    },
    state::{
        command::{Active, Attach, Command, CreateSegment, CreateVolume},
        rows::{AttachMode, Holder, Liveness},
        snapshot::TableReport,
    },
    testing::{World, segment, volume},
};

const VOLUME: VolumeId = VolumeId(1);

impl World {
    fn with_segments(count: u32) -> Self {
        let mut world = Self::new(1);
        world.run(Command::CreateVolume(volume("v", 1))).unwrap();
        (0..count).for_each(|index| world.place_active(index));
        world
    }

    fn place_active(&mut self, index: u32) {
        let segment = segment(index);
        let server = ServerId(1);
        self.run(Command::CreateSegment(CreateSegment { segment, servers: vec![server] })).unwrap();
        let reports = vec![Active { segment, epoch: Epoch(1), token: Token(0) }];
        self.run(Command::ReportActive { server, reports }).unwrap();
    }

    fn snapshot_op(&mut self, op: Op) -> Outcome {
        self.state.drain_changes();
        let before = self.state.hash();
        let outcome = self.run(Command::Snapshot(op));
        self.state.drain_changes();
        assert!(outcome.is_ok() || before == self.state.hash(), "{outcome:?} changed the state");
        outcome
    }

    fn refusal(&mut self, op: Op) -> String {
        self.snapshot_op(op).unwrap_err().to_string()
    }

    fn begin_cut(&mut self, name: &str) -> u64 {
        self.snapshot_op(begin_op(name)).unwrap();
        self.revision
    }

    fn take(&mut self, name: &str) -> u64 {
        let id = self.begin_cut(name);
        self.snapshot_op(Op::Finish { id }).unwrap();
        id
    }

    fn reconcile(&mut self, index: u32, snapshots: &[(u64, u32)]) {
        let segment = segment(index);
        let revision = self.record(index).revision;
        let snapshots = snapshots.to_vec();
        let origin = Origin::Empty;
        let report = TableReport { segment, revision, snapshots, origin, proves_origin: false };
        self.snapshot_op(Op::Reconcile(vec![report])).unwrap();
    }

    /// Marks the segments as `debug rebuild-table` does.
    fn forget_origin(&mut self) {
        for record in self.state.segments_of(VOLUME, 0).cloned().collect::<Vec<_>>() {
            let mut record = record.as_ref().clone();
            record.snapshots.is_origin_unknown = true;
            self.state.put_segment(record);
        }
    }
}

fn begin_op(name: &str) -> Op {
    let volumes = vec!["v".to_owned()];
    let name = name.to_owned();
    let scheduled = name.starts_with("auto");
    Op::Begin(Begin { volumes, name, hold_ms: 1_000, scheduled, ..Begin::default() })
}

fn delete_op(name: &str) -> Op {
    Op::Delete { volume: "v".into(), name: name.into(), actor: String::new() }
}

fn clone_op(snapshot: &str) -> Op {
    Op::Clone { volume: "v".into(), snapshot: snapshot.into(), name: "c".into() }
}

fn plain(volume: &str) -> Attach {
    let holder = Holder::default();
    let request = String::new();
    let mode = AttachMode::Shared;
    Attach {
        volume: volume.into(),
        mode,
        holder,
        take_over: false,
        take_over_own: false,
        terms: crate::state::command::Terms::default(),
        request,
        liveness: Liveness::Unmonitored,
    }
}

fn attach_op(volume: &str, roll_back_to: &str) -> Op {
    Op::Attach {
        attach: Box::new(plain(volume)),
        snapshot: String::new(),
        roll_back_to: roll_back_to.into(),
    }
}

#[test]
fn a_cut_is_consistent_only_if_every_marker_is_reported_within_the_hold() {
    let mut world = World::with_segments(2);
    let mut cuts = Cuts::default();
    let id = world.begin_cut("s");
    world.place_active(5);
    let late = world.record(5).snapshots;
    assert!(late.cut.is_some() && late.live.is_empty(), "a new segment only holds: {late:?}");
    let marked = |index| rpc::SnapshotReport { volume: 1, index, cut: id, ..Default::default() };
    cuts.report(&world.state, &marked(0));
    cuts.report(&world.state, &marked(5));
    assert_eq!(cuts.progress(&world.state, id, 100, 100), Progress::Awaits(segment(1)));
    cuts.report(&world.state, &marked(1));
    assert_eq!(cuts.progress(&world.state, id, 100, 999), Progress::Consistent);
    assert_eq!(cuts.progress(&world.state, id, 100, 1_000), Progress::Late(None));

    assert_eq!(cuts.orphans(&world.state, 0), []);
    world.run(cuts.orphans(&world.state, 2_000).remove(0)).unwrap();
    assert_eq!(world.snapshot_op(Op::Finish { id }), Err(Rejected::NotReady));
    assert_eq!(world.record(0).snapshots.deleted, [id]);
    assert!(world.record(5).snapshots.is_empty());
    world.reconcile(0, &[]);
    assert!(world.record(0).snapshots.is_empty());
}

fn prepare_op(name: &str) -> Op {
    let Op::Begin(args) = begin_op(name) else { unreachable!() };
    Op::Prepare(args)
}

#[test]
fn a_preparation_lasts_while_it_advances_and_the_hold_includes_new_segments() {
    let mut world = World::with_segments(2);
    let mut cuts = Cuts::default();
    world.snapshot_op(prepare_op("s")).unwrap();
    let id = world.revision;
    assert!(world.record(0).snapshots.live.is_empty());
    assert_eq!(world.snapshot_op(Op::Finish { id }), Err(Rejected::NotReady));
    let prepared = |index| rpc::SnapshotReport {
        volume: 1,
        index,
        cut: id,
        prepared: true,
        ..Default::default()
    };
    cuts.observe(&world.state, id, 0);
    assert_eq!(cuts.orphans(&world.state, 0), []);
    assert_eq!(cuts.progress(&world.state, id, 0, 15_000), Progress::Late(Some(segment(0))));
    cuts.report(&world.state, &prepared(0));
    cuts.observe(&world.state, id, 14_000);
    assert_eq!(cuts.progress(&world.state, id, 0, 28_000), Progress::Awaits(segment(1)));
    assert_eq!(cuts.orphans(&world.state, 28_000), []);
    let mut successor = Cuts::default();
    assert_eq!([0, 1_000].map(|now| successor.orphans(&world.state, now).len()), [0, 1]);
    cuts.report(&world.state, &prepared(1));
    assert_eq!(cuts.progress(&world.state, id, 0, 28_000), Progress::Prepared);

    world.place_active(5);
    world.snapshot_op(Op::Hold { id, hold_ms: 1_000 }).unwrap();
    assert_eq!(world.snapshot_op(Op::Hold { id, hold_ms: 2_000 }), Err(Rejected::NotReady));
    assert_eq!(world.record(5).snapshots.live, [id]);
    assert_eq!(world.record(0).snapshots.cut, Some(Cut { id, segments: 3, hold_ms: 1_000 }));
    assert_eq!(cuts.progress(&world.state, id, 28_000, 28_000), Progress::Awaits(segment(0)));
    assert_eq!(cuts.orphans(&world.state, 28_000), [], "the hold has a deadline of its own");

    world.snapshot_op(Op::Restart { id }).unwrap();
    let again = world.revision;
    assert_eq!(world.state.snapshot_named("v", "s").unwrap().0.id, again);
    world.snapshot_op(Op::Abort { id: again }).unwrap();
    let freed = SnapshotSet { deleted: vec![id, again], ..SnapshotSet::default() };
    assert_eq!(world.record(0).snapshots, freed);
}

#[test]
fn a_rollback_that_begins_during_the_preparation_prevents_the_hold() {
    let mut world = World::with_segments(0);
    world.take("s");
    world.snapshot_op(prepare_op("t")).unwrap();
    let id = world.revision;
    world.snapshot_op(attach_op("v", "s")).unwrap();
    assert!(world.refusal(Op::Hold { id, hold_ms: 1_000 }).contains("unfinished"));
}

#[test]
fn names_are_checked_and_a_volume_named_like_a_snapshot_wins() {
    let mut world = World::with_segments(0);
    for name in ["", "a@b", "a/b", "a\n", &"a".repeat(129)] {
        assert!(world.refusal(begin_op(name)).contains("snapshot name"));
    }
    let id = world.take("s");
    assert!(world.refusal(begin_op("s")).contains("exists"));
    let attached = |world: &mut World| {
        world.snapshot_op(attach_op("v@s", "")).unwrap();
        let (_, row) = world.state.attachments.iter().next_back().unwrap();
        (row.volume, row.snapshot, row.mode)
    };
    assert_eq!(attached(&mut world), (VOLUME, id, AttachMode::ReadOnly));
    world.run(Command::CreateVolume(volume("v@s", 1))).unwrap();
    assert_eq!(attached(&mut world), (VolumeId(2), 0, AttachMode::Shared));
}

#[test]
fn a_clone_pins_its_parent_and_refuses_clients_that_cannot_read_it() {
    let mut world = World::with_segments(1);
    world.take("s");
    world.snapshot_op(clone_op("s")).unwrap();
    assert!(world.refusal(delete_op("s")).contains("the clones \"c\""));
    let deleted = world.run(Command::DeleteVolume { name: "v".into(), keep_ms: 1 });
    assert!(deleted.unwrap_err().to_string().contains("the clones \"c\""));
    assert!(world.run(Command::Attach(plain("c"))).unwrap_err().to_string().contains("is a clone"));
    world.snapshot_op(attach_op("c", "")).unwrap();
    world.snapshot_op(Op::FinishFlatten { session: SessionId(1) }).unwrap();
    world.run(Command::Attach(plain("c"))).unwrap();
    world.snapshot_op(delete_op("s")).unwrap();
}

#[test]
fn an_unfinished_rollback_keeps_every_other_client_out() {
    let mut world = World::with_segments(0);
    world.take("s");
    world.snapshot_op(attach_op("v", "")).unwrap();
    assert!(world.refusal(attach_op("v", "s")).contains("is attached"));
    world.run(Command::Detach { session: SessionId(1), force: false }).unwrap();
    for _ in 0..2 {
        world.snapshot_op(attach_op("v", "s")).unwrap();
    }
    assert!(world.refusal(Op::FinishRollback { session: SessionId(2) }).contains("no session"));
    world.run(Command::Detach { session: SessionId(3), force: false }).unwrap();
    for op in [attach_op("v", ""), delete_op("s"), begin_op("t")] {
        assert!(world.refusal(op).contains("unfinished"));
    }
    assert!(world.run(Command::Attach(plain("v"))).is_err());
    world.snapshot_op(attach_op("v", "s")).unwrap();
    world.snapshot_op(Op::FinishRollback { session: SessionId(4) }).unwrap();
    world.snapshot_op(delete_op("s")).unwrap();
}

#[test]
fn version_tables_reveal_unknown_and_missing_snapshots() {
    let mut world = World::with_segments(2);
    world.take("gone");
    world.reconcile(0, &[(900, 2)]);
    for name in ["gone", "recovered-900"] {
        assert!(world.refusal(clone_op(name)).contains("incomplete"), "{name}");
    }
    world.reconcile(1, &[(900, 2)]);
    world.snapshot_op(clone_op("recovered-900")).unwrap();
    assert_eq!(world.record(1).snapshots.live, [900]);
}

#[test]
fn rebuilt_volumes_and_their_clones_are_attached_once_the_origin_is_known() {
    let mut world = World::with_segments(3);
    let id = world.take("s");
    world.snapshot_op(clone_op("s")).unwrap();
    world.forget_origin();
    // A segment without data proves nothing about the others.
    world.reconcile(0, &[(id, 3)]);
    for label in ["v", "v@s", "c"] {
        let refusal = world.snapshot_op(attach_op(label, "")).unwrap_err();
        assert_eq!(refusal, Rejected::OriginUnknown { name: "v".into() }, "{label}");
    }

    // The third segment never reports.
    let report = TableReport {
        segment: segment(1),
        revision: world.record(1).revision,
        snapshots: vec![(id, 3)],
        origin: Origin::Empty,
        proves_origin: true,
    };
    world.snapshot_op(Op::Reconcile(vec![report])).unwrap();
    for label in ["v", "v@s", "c"] {
        world.snapshot_op(attach_op(label, "")).unwrap();
    }
}

#[test]
fn a_rebuilt_volume_without_data_is_attached_once_every_segment_has_reported() {
    let mut world = World::with_segments(2);
    world.forget_origin();
    for index in 0..2 {
        assert!(world.refusal(attach_op("v", "")).contains("rebuilt"));
        world.reconcile(index, &[]);
    }
    world.snapshot_op(attach_op("v", "")).unwrap();
}

#[test]
fn a_rebuilt_clone_takes_the_size_of_its_parent_and_is_reported_if_the_snapshot_is_lost() {
    let mut world = World::with_segments(1);
    let id = world.take("s");
    world.snapshot_op(clone_op("s")).unwrap();
    let size_bytes = 3 * volume("v", 1).size_bytes;
    world.run(Command::CreateVolume(CreateVolume { size_bytes, ..volume("parent", 1) })).unwrap();
    world.forget_origin();
    assert_eq!(lost_parents(&world.state), []);

    let report = TableReport {
        segment: segment(0),
        revision: world.record(0).revision,
        snapshots: vec![(id, 1)],
        origin: Origin::Clone {
            volume: world.state.volume_named("parent").unwrap().id,
            snapshot: 7,
        },
        proves_origin: true,
    };
    world.snapshot_op(Op::Reconcile(vec![report])).unwrap();
    for name in ["v", "c"] {
        assert_eq!(world.state.volume_named(name).unwrap().size_bytes, size_bytes, "{name}");
    }
    assert_eq!(world.state.snapshot_named("v", "s").unwrap().1.size_bytes, size_bytes);
    let orphans = lost_parents(&world.state);
    assert_eq!(orphans.iter().map(|(name, _)| name).collect::<Vec<_>>(), ["v"]);
}

#[test]
fn retention_spares_manual_snapshots_and_those_in_use() {
    let mut world = World::with_segments(0);
    for name in ["manual", "auto-1", "auto-2", "auto-3"] {
        world.take(name);
    }
    world.snapshot_op(clone_op("auto-1")).unwrap();
    let schedule = Some(Schedule { every_ms: 1_000, keep: 1 });
    world.snapshot_op(Op::SetSchedule { volume: "v".into(), schedule }).unwrap();
    let [soon, later] = [500, 5_000].map(|ms| plan(&world.state, ms).runs.remove(0));
    assert_eq!((soon.create.is_some(), later.create.is_some()), (false, true));
    let delete = Op::Delete { volume: "v".into(), name: "auto-2".into(), actor: "schedule".into() };
    assert_eq!(soon.deletions, [Command::Snapshot(delete)]);
}

fn owned_op(name: &str) -> Op {
    let volumes = vec!["v".to_owned()];
    let name = name.to_owned();
    let owner = "db".to_owned();
    Op::Begin(Begin { volumes, name, hold_ms: 1_000, owner, ..Begin::default() })
}

#[test]
fn programs_have_their_own_snapshot_limit_and_delete_only_their_own() {
    let mut world = World::with_segments(1);
    for name in ["auto-1", "before-rollback-7"] {
        assert!(world.refusal(owned_op(name)).contains("role admin"), "{name}");
    }
    for index in 0..super::OWNED_MAX {
        world.snapshot_op(owned_op(&format!("own-{index}"))).unwrap();
        world.snapshot_op(Op::Finish { id: world.revision }).unwrap();
    }
    assert!(world.refusal(owned_op("more")).contains("32 snapshots that programs created"));
    for index in 0..super::SNAPSHOTS_MAX {
        world.take(&format!("s{index}"));
    }
    assert!(world.refusal(begin_op("more")).contains("256 snapshots"));

    let delete = |name: &str, owner: &str| Op::DeleteOwn {
        volume: "v".into(),
        name: name.into(),
        owner: owner.into(),
    };
    assert!(world.refusal(delete("s0", "db")).contains("did not create"));
    assert!(world.refusal(delete("own-0", "web")).contains("did not create"));
    world.snapshot_op(delete("own-0", "db")).unwrap();
    world.snapshot_op(owned_op("more")).unwrap();
}

#[test]
fn programs_create_no_snapshots_below_feature_level_2() {
    let mut world = World::at_level(1, 1);
    world.run(Command::CreateVolume(volume("v", 1))).unwrap();
    assert!(world.refusal(owned_op("s")).contains("feature level 2"));
}

#[test]
fn a_released_snapshot_frees_its_name_and_stays_for_its_clone() {
    let mut world = World::with_segments(1);
    let release = || Op::Release { volume: "v".into(), name: "s".into() };
    let id = world.take("s");
    world.snapshot_op(clone_op("s")).unwrap();
    world.snapshot_op(release()).unwrap();
    let (key, row) = world.state.snapshot_named("v", &format!(".released-{id}")).unwrap();
    assert_eq!((key.id, row.temporary), (id, true));

    world.take("s");
    world.snapshot_op(release()).unwrap();
    assert_eq!(world.state.snapshots.of(VOLUME).count(), 1, "a snapshot without clones is deleted");
}
