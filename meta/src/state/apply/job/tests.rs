use proptest::prelude::*;
use tidewater_proto::erasure::{BaseState, Order};

use super::*;
use crate::{
    state::{
        apply::restore,
        command::{Attach, Command},
        erasure,
        rows::{AttachMode, Holder, Liveness},
        snapshot::{self, Begin},
    },
    testing::{World, volume},
};

const VOLUME: VolumeId = VolumeId(1);

fn writer(volume: &str) -> Attach {
    Attach {
        volume: volume.to_owned(),
        mode: AttachMode::Exclusive,
        holder: Holder::default(),
        take_over: false,
        take_over_own: false,
        terms: crate::state::command::Terms::default(),
        request: String::new(),
        liveness: Liveness::Expiring,
    }
}

fn session(outcome: Outcome) -> Result<SessionId, Rejected> {
    match outcome? {
        Applied::Session(session) => Ok(session),
        other => panic!("{other:?}"),
    }
}

impl World {
    /// Volume "v" with the snapshot "s".
    fn with_snapshot() -> Self {
        let mut world = Self::new(1);
        world.run(Command::CreateVolume(volume("v", 1))).unwrap();
        world.add_snapshot("s").unwrap();
        world
    }

    /// Runs a command, and checks that a refusal changes nothing.
    fn checked(&mut self, command: Command) -> Outcome {
        self.state.drain_changes();
        let before = self.state.hash();
        let outcome = self.run(command);
        self.state.drain_changes();
        assert!(outcome.is_ok() || before == self.state.hash(), "{outcome:?} changed the state");
        outcome
    }

    fn job(&mut self, op: Op) -> Outcome {
        self.checked(Command::Job(op))
    }

    fn add_snapshot(&mut self, name: &str) -> Outcome {
        let volumes = vec!["v".to_owned()];
        let name = name.to_owned();
        let begin = Begin { volumes, name, hold_ms: 1, ..Begin::default() };
        self.checked(Command::Snapshot(snapshot::Op::Begin(begin)))?;
        self.checked(Command::Snapshot(snapshot::Op::Finish { id: self.revision }))
    }

    fn drop_snapshot(&mut self, name: &str) -> Outcome {
        let volume = "v".to_owned();
        let name = name.to_owned();
        let actor = String::new();
        self.checked(Command::Snapshot(snapshot::Op::Delete { volume, name, actor }))
    }

    fn snapshot_names(&self) -> Vec<String> {
        self.state.snapshots.of(VOLUME).map(|(_, row)| row.name.clone()).collect()
    }

    fn open(&mut self, name: &str) -> Result<SessionId, Rejected> {
        session(self.checked(Command::Attach(writer(name))))
    }

    fn reopen_for(&mut self, snapshot: &str) -> Result<SessionId, Rejected> {
        let attach = Box::new(writer("v"));
        let roll_back_to = snapshot.to_owned();
        let op = snapshot::Op::Attach { attach, snapshot: String::new(), roll_back_to };
        session(self.checked(Command::Snapshot(op)))
    }

    fn close(&mut self, session: SessionId) -> Outcome {
        self.checked(Command::Detach { session, force: false })
    }

    fn prepare(&mut self, session: SessionId, wants_undo: bool) -> Outcome {
        let snapshot = "s".to_owned();
        let plan = JobSize::default();
        self.job(Op::BeginRollback { session, snapshot, wants_undo, plan })
    }

    /// Prepares a rollback to "s" and takes its undo snapshot, whose name is returned.
    fn prepared(&mut self) -> (SessionId, String) {
        let session = self.open("v").unwrap();
        self.prepare(session, true).unwrap();
        assert!(self.job(Op::LockRollback { session }).is_err(), "the undo snapshot is missing");
        let undo = self.state.jobs.pending_undo(VOLUME).unwrap();
        self.add_snapshot(&undo).unwrap();
        (session, undo)
    }

    fn finish_rollback(&mut self, session: SessionId) -> Outcome {
        self.checked(Command::Snapshot(snapshot::Op::FinishRollback { session }))
    }

    fn import(&mut self) -> SessionId {
        let op = Op::BeginImport {
            volume: volume("tmp", 1),
            name: "v".into(),
            plan: JobSize::default(),
        };
        assert_eq!(self.job(op.clone()), self.job(op), "a retry finds the same volume");
        let session = self.open("tmp").unwrap();
        self.job(Op::Progress { session, done_bytes: 0 }).unwrap();
        session
    }

    fn volume_names(&self) -> Vec<&str> {
        self.state.volumes.iter().map(|(_, row)| row.name.as_str()).collect()
    }
}

#[test]
fn abandoned_preparation_leaves_nothing_behind() {
    let mut world = World::with_snapshot();
    let (session, _) = world.prepared();
    let abandon = Op::Abandon { volume: VOLUME, session: Some(session) };
    assert_eq!(world.job(abandon.clone()), Ok(Applied::Unchanged), "the client is still attached");
    world.close(session).unwrap();
    world.job(abandon).unwrap();
    assert_eq!(world.snapshot_names(), ["s"]);
    world.open("v").unwrap();
}

#[test]
fn interrupted_rollback_keeps_its_lock_and_undo_snapshot_until_it_is_undone() {
    let mut world = World::with_snapshot();
    let (session, undo) = world.prepared();
    world.job(Op::LockRollback { session }).unwrap();
    world.close(session).unwrap();
    world.job(Op::Abandon { volume: VOLUME, session: Some(session) }).unwrap();
    assert!(world.job(Op::Cancel { volume: VOLUME, force: false }).is_err());
    assert!(world.open("v").unwrap_err().to_string().contains("job cancel rollback-v1"));
    assert!(world.drop_snapshot(&undo).is_err());
    let session = world.reopen_for(&undo).unwrap();
    world.finish_rollback(session).unwrap();
    world.close(session).unwrap();
    assert_eq!(world.snapshot_names(), ["s"]);
    world.open("v").unwrap();
}

#[test]
fn forced_cancellation_fences_the_rollback_and_keeps_its_undo_snapshot() {
    let mut world = World::with_snapshot();
    let (session, undo) = world.prepared();
    world.job(Op::LockRollback { session }).unwrap();
    let token = |world: &World| world.state.volumes.get(&VOLUME).unwrap().token;
    let before = token(&world);
    world.job(Op::Cancel { volume: VOLUME, force: true }).unwrap();
    assert!(token(&world) > before);
    world.open("v").unwrap();
    world.drop_snapshot(&undo).unwrap();
}

#[test]
fn volume_at_the_snapshot_limit_can_be_rolled_back() {
    let mut world = World::with_snapshot();
    while world.add_snapshot(&format!("s{}", world.revision)).is_ok() {}
    let (session, _) = world.prepared();
    world.job(Op::LockRollback { session }).unwrap();
    world.finish_rollback(session).unwrap();
    assert_eq!(world.snapshot_names().len(), 256);
}

#[test]
fn import_is_purged_unless_it_finishes() {
    let mut world = World::new(1);
    let session = world.import();
    world.close(session).unwrap();
    world.job(Op::Abandon { volume: VOLUME, session: Some(session) }).unwrap();
    assert_eq!(world.volume_names(), [""; 0]);

    world.import();
    world.job(Op::Cancel { volume: VolumeId(2), force: false }).unwrap();
    assert_eq!(world.volume_names(), [""; 0]);

    let session = world.import();
    world.job(Op::FinishImport { session }).unwrap();
    world.close(session).unwrap();
    world.job(Op::Abandon { volume: VolumeId(3), session: Some(session) }).unwrap();
    assert_eq!(world.volume_names(), ["v"]);
}

#[test]
fn complete_import_is_kept_if_its_name_was_taken() {
    let mut world = World::new(1);
    let session = world.import();
    world.run(Command::CreateVolume(volume("v", 1))).unwrap();
    world.job(Op::FinishImport { session }).unwrap();
    assert_eq!((world.volume_names(), world.state.jobs.rows.len()), (vec!["tmp", "v"], 0));
}

#[test]
fn metadata_restore_forgets_imports_that_may_have_finished() {
    let mut world = World::new(1);
    world.import();
    restore::begin(&mut world.state, 1, 0);
    assert_eq!((world.volume_names(), world.state.jobs.rows.len()), (vec!["tmp"], 0));
}

#[test]
fn metadata_restore_unlocks_a_rollback_and_keeps_its_snapshots_and_its_job() {
    for is_locked in [false, true] {
        let mut world = World::with_snapshot();
        let (session, undo) = world.prepared();
        if is_locked {
            world.job(Op::LockRollback { session }).unwrap();
        }
        let (target, _) = world.state.snapshot_named("v", "s").unwrap();
        // The second restore is that of a backup of the restored cluster.
        for _ in 0..2 {
            restore::begin(&mut world.state, 1, 0);
            world.state.recovery.restore.clear();
            assert_eq!(world.state.jobs.unverified_rollback(VOLUME), Some(target.id));
        }
        assert!(world.state.needed_snapshots().contains(&target));
        let writer = world.open("v").unwrap();
        world.job(Op::Cancel { volume: VOLUME, force: false }).unwrap();
        assert_eq!(world.state.jobs.rows.len(), 0);
        assert!(world.state.attachments.contains(&writer));
        assert_eq!(world.snapshot_names(), ["s", &undo]);
    }
}

#[test]
fn cancelled_orders_keep_built_bases_and_give_up_the_others() {
    let states = |world: &World| {
        let coding = world.record(0).coding;
        (coding.order, coding.bases.iter().map(|base| base.state).collect::<Vec<_>>())
    };
    let mut world = World::coded(6);
    assert!(world.job(Op::CancelThaw { volume: VOLUME }).is_err());
    world.run(Command::Erasure(erasure::Op::Encode { volume: "v".into() })).unwrap();
    world.begin_base().unwrap();
    world.job(Op::CancelEncode { volume: VOLUME }).unwrap();
    let settled = (None, vec![BaseState::Ready, BaseState::Draining]);
    assert_eq!(states(&world), settled);

    world.set_scheme(None).unwrap();
    assert_eq!(states(&world), (Some(Order::Thaw), vec![BaseState::Draining; 2]));
    world.edit_record(|record| record.replicas = 4);
    let refusal = world.job(Op::CancelThaw { volume: VOLUME }).unwrap_err().to_string();
    assert!(refusal.contains("4+2 survives fewer losses"), "{refusal}");
    world.edit_record(|record| record.replicas = 3);
    world.job(Op::CancelThaw { volume: VOLUME }).unwrap();
    assert_eq!(states(&world), settled);
}

proptest! {
    /// INV-JOB. Whatever the order of the steps, a rollback that has locked its volume can be undone, and
    /// cancelling it leaves no job, lock or undo snapshot.
    #[test]
    fn every_rollback_state_has_an_exit(steps in proptest::collection::vec((0..8_u8, 0..2_u64), 0..40)) {
        let mut world = World::with_snapshot();
        let mut newest = 0_u64;
        for (step, age) in steps {
            let session = SessionId(newest.saturating_sub(age));
            let is_locked = world.state.snapshots.rollbacks.contains(&VOLUME);
            match step {
                0 => {
                    let opened = if is_locked { world.reopen_for("s") } else { world.open("v") };
                    newest = opened.map_or(newest, |session| session.0);
                }
                1 => drop(world.prepare(session, true)),
                2 => drop(world.state.jobs.pending_undo(VOLUME).map(|name| world.add_snapshot(&name))),
                3 => drop(world.job(Op::LockRollback { session })),
                4 => drop(world.finish_rollback(session)),
                5 => drop(world.close(session)),
                6 => drop(world.job(Op::Abandon { volume: VOLUME, session: Some(session) })),
                _ => drop(world.job(Op::Cancel { volume: VOLUME, force: false })),
            }
            let is_locked = world.state.snapshots.rollbacks.contains(&VOLUME);
            prop_assert_eq!(is_locked, world.state.jobs.undo(VOLUME).is_some(), "INV-JOB: the lock and the undo snapshot exist together");
        }
        if world.state.snapshots.rollbacks.contains(&VOLUME) {
            let undo = world.snapshot_names().pop().unwrap();
            let session = world.reopen_for(&undo).unwrap();
            world.finish_rollback(session).unwrap();
        } else {
            drop(world.job(Op::Cancel { volume: VOLUME, force: false }));
        }
        prop_assert_eq!(world.snapshot_names(), ["s"]);
        prop_assert_eq!(world.state.jobs.rows.len() + world.state.snapshots.rollbacks.len(), 0);
    }
}
