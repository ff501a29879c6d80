use proptest::{collection::vec, prelude::*};
use tidewater_proto::{
    feature_level::DATA_SERVICES,
    ids::{Token, VolumeId},
};

use super::*;
use crate::{
    state::{
        apply::snapshot::ancestor_attachment,
        command::Attach,
        outcome::{Applied, Outcome},
        rows::{AttachMode, Holder},
        snapshot::Begin,
    },
    testing::{World, volume},
};

const IMAGE: VolumeId = VolumeId(1);

/// A leader that reviews the holders of a cluster with one volume, `v`.
struct Leader {
    world: World,
    holders: Holders,
    term: u64,
    now: Millis,
}

fn attach(volume: &str, mode: AttachMode, liveness: Liveness) -> Command {
    let holder = Holder { program: "p".to_owned(), ..Holder::default() };
    let volume = volume.to_owned();
    let request = String::new();
    let attach = Attach {
        volume,
        mode,
        holder,
        take_over: true,
        take_over_own: false,
        request,
        liveness,
        terms: crate::state::command::Terms::default(),
    };
    let (snapshot, roll_back_to) = Default::default();
    Command::Snapshot(Op::Attach { attach: Box::new(attach), snapshot, roll_back_to })
}

impl Leader {
    fn new() -> Self {
        let mut world = World::new(1);
        world.run(Command::CreateVolume(volume("v", 1))).unwrap();
        Self { world, holders: Holders::default(), term: 1, now: 0 }
    }

    fn attach(&mut self, volume: &str, mode: AttachMode, liveness: Liveness) -> SessionId {
        match self.world.run(attach(volume, mode, liveness)) {
            Ok(Applied::Session(session)) => session,
            other => panic!("{other:?}"),
        }
    }

    fn snapshot_op(&mut self, op: Op) -> Outcome {
        self.world.run(Command::Snapshot(op))
    }

    fn snapshot(&mut self, volume: &str, name: &str, temporary: bool) {
        let volumes = vec![volume.to_owned()];
        let name = name.to_owned();
        let begin = Begin { volumes, name, hold_ms: 1, temporary, ..Begin::default() };
        self.snapshot_op(Op::Begin(begin)).unwrap();
        self.snapshot_op(Op::Finish { id: self.world.revision }).unwrap();
    }

    fn clone_of(&mut self, volume: &str, name: &str) {
        let [volume, snapshot, name] = [volume, "s", name].map(str::to_owned);
        self.snapshot_op(Op::Clone { volume, snapshot, name }).unwrap();
    }

    /// Reviews once a second while `alive` send heartbeats. Returns the last review's dead holders.
    fn pass(&mut self, seconds: u64, alive: &[SessionId]) -> Vec<(String, String)> {
        let mut dead = Vec::new();
        for _ in 0..seconds {
            self.now += 1_000;
            for &session in alive {
                self.holders.heard(self.term, session, self.now);
            }
            let verdict = self.holders.review(&self.world.state, self.term, self.now);
            for command in verdict.commands {
                self.world.run(command).unwrap();
            }
            dead = verdict.dead;
        }
        dead
    }

    fn has(&self, session: SessionId) -> bool {
        self.world.state.attachments.contains(&session)
    }

    fn token(&self) -> Token {
        self.world.state.volumes.get(&IMAGE).unwrap().token
    }
}

#[test]
fn expiry_fences_a_writer_and_keeps_the_token_for_a_reader() {
    let mut leader = Leader::new();
    let writer = leader.attach("v", AttachMode::Exclusive, Liveness::Expiring);
    let reader = leader.attach("v", AttachMode::ReadOnly, Liveness::Expiring);
    leader.pass(13, &[writer]);
    assert_eq!((leader.has(writer), leader.has(reader), leader.token()), (true, false, Token(1)));
    leader.pass(11, &[]);
    assert!(leader.has(writer));
    assert_eq!(leader.pass(1, &[]), []);
    assert_eq!((leader.has(writer), leader.token()), (false, Token(2)));
}

#[test]
fn a_silent_user_is_reported_and_keeps_its_attachment() {
    let mut leader = Leader::new();
    let user = leader.attach("v", AttachMode::Exclusive, Liveness::Monitored);
    let old = leader.attach("v", AttachMode::ReadOnly, Liveness::Unmonitored);
    assert_eq!(leader.pass(30, &[]), []);
    let dead = leader.pass(600, &[]);
    let [(subject, message)] = &dead[..] else { panic!("{dead:?}") };
    assert_eq!(subject, "v");
    assert!(message.contains("629 s") && message.contains("attach detach 1`"), "{message}");
    let expire = Command::ExpireAttachments { sessions: vec![user, old] };
    assert_eq!(leader.world.run(expire), Ok(Applied::Unchanged));
    let age = |session| {
        leader.holders.age(1, leader.world.state.attachments.get(&session).unwrap(), leader.now)
    };
    assert_eq!([age(user), age(old)], [Some(629_000), None]);
    assert_eq!(leader.pass(1, &[user]), []);
}

#[test]
fn a_temporary_snapshot_lasts_while_it_is_read_or_cloned() {
    let mut leader = Leader::new();
    for (name, temporary) in [("manual", false), ("unread", true), ("read", true), ("s", true)] {
        leader.snapshot("v", name, temporary);
    }
    leader.clone_of("v", "c");
    let reader = leader.attach("v@read", AttachMode::ReadOnly, Liveness::Expiring);
    let names = |leader: &Leader| {
        leader.world.state.snapshots.of(IMAGE).map(|(_, row)| row.name.clone()).collect::<Vec<_>>()
    };
    leader.pass(60, &[reader]);
    assert_eq!(names(&leader), ["manual", "read", "s"]);
    leader.pass(12, &[]);
    assert_eq!(names(&leader), ["manual", "s"]);
}

#[test]
fn feature_level_1_stores_no_liveness() {
    let mut world = World::at_level(DATA_SERVICES, 1);
    world.run(Command::CreateVolume(volume("v", 1))).unwrap();
    world.run(attach("v", AttachMode::Shared, Liveness::Monitored)).expect_err("needs level 2");
    world.run(attach("v", AttachMode::Shared, Liveness::Unmonitored)).unwrap();
    let row = serde_json::to_string(world.state.attachments.get(&SessionId(1)).unwrap()).unwrap();
    assert!(!row.contains("liveness"), "{row}");
}

#[test]
fn five_thousand_open_clones_take_no_attachment_of_their_image() {
    let mut leader = Leader::new();
    leader.snapshot("v", "s", false);
    let open = |number| {
        let name = format!("vm{number}");
        leader.clone_of("v", &name);
        leader.attach(&name, AttachMode::Exclusive, Liveness::Monitored)
    };
    let sessions: Vec<_> = (0..5_000).map(open).collect();
    assert_eq!(leader.pass(2, &sessions), []);
    leader.attach("v", AttachMode::Shared, Liveness::Monitored);
    leader.attach("v", AttachMode::Exclusive, Liveness::Monitored);
    let state = &leader.world.state;
    assert_eq!(state.attachments_of(IMAGE).count(), 1);
    for &session in &sessions {
        let derived = ancestor_attachment(state, session, IMAGE).unwrap();
        assert_eq!((derived.mode, derived.token), (AttachMode::ReadOnly, Token(1)));
    }
}

#[test]
fn access_to_ancestors_ends_with_the_session_or_the_flatten() {
    let mut leader = Leader::new();
    leader.snapshot("v", "s", false);
    leader.clone_of("v", "mid");
    leader.snapshot("mid", "s", false);
    leader.clone_of("mid", "vm");
    let readable = |leader: &Leader, session| {
        [1, 2, 3].map(|id| ancestor_attachment(&leader.world.state, session, VolumeId(id)).is_ok())
    };
    let first = leader.attach("vm", AttachMode::Exclusive, Liveness::Monitored);
    assert_eq!(readable(&leader, first), [true, true, false]);
    let second = leader.attach("vm", AttachMode::Exclusive, Liveness::Monitored);
    assert_eq!(readable(&leader, first), [false; 3], "taken over");
    leader.snapshot_op(Op::FinishFlatten { session: second }).unwrap();
    assert_eq!(readable(&leader, second), [false; 3], "flattened");
    leader.world.run(Command::DeleteVolume { name: "mid".to_owned(), keep_ms: 1 }).unwrap();
}

proptest! {
    /// Each random step delivers a heartbeat, stalls the leader, starts a new term, or lets one second pass in silence.
    #[test]
    fn an_attachment_expires_after_exactly_one_uninterrupted_period_of_silence(steps in vec(0..24_u8, 0..120)) {
        let mut leader = Leader::new();
        let session = leader.attach("v", AttachMode::Exclusive, Liveness::Expiring);
        leader.pass(1, &[]);
        let mut silent = 0;
        for step in steps {
            match step {
                1 => leader.now += 60_000,
                2 => leader.term += 1,
                _ => {}
            }
            leader.pass(1, &[session][..usize::from(step == 0)]);
            silent = if step <= 2 { 0 } else { silent + 1_000 };
            prop_assert_eq!(leader.has(session), silent < EXPIRE_AFTER, "INV-OWNER: {} ms of silence", silent);
            if !leader.has(session) {
                break;
            }
        }
    }
}

#[test]
fn holder_with_an_expired_certificate_is_not_reported_dead() {
    let mut leader = Leader::new();
    let session = leader.attach("v", AttachMode::Exclusive, Liveness::Monitored);
    assert_eq!(leader.pass(40, &[]).len(), 1);
    let row = leader.world.state.attachments.get(&session).unwrap().clone();

    leader.holders.set_locked_out([row.holder.host.clone()].into());

    assert_eq!(leader.pass(1, &[]), []);
    let advice = leader.holders.advice(leader.term, &row, leader.now).unwrap();
    assert!(advice.contains("has expired") && !advice.contains("detach"), "{advice}");
}
