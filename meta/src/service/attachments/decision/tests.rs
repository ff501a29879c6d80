use tidewater_proto::{
    reason::Reason,
    rpc::{self, AttachRequest},
};

use super::*;
use crate::{
    state::outcome::{Applied, Outcome},
    testing::{World, volume},
};

const TERM: u64 = 1;

/// A leader with the volume "v", whose clients have all waited since time 0.
struct Leader {
    world: World,
    holders: Holders,
    now: Millis,
}

impl Leader {
    fn new() -> Self {
        let mut world = World::new(1);
        world.run(Command::CreateVolume(volume("v", 1))).unwrap();
        Self { world, holders: Holders::default(), now: 0 }
    }

    fn decide(&self, request: &AttachRequest) -> Result<Decision, Rejected> {
        let facts = Facts {
            state: &self.world.state,
            holders: &self.holders,
            term: TERM,
            now: self.now,
            wall_ms: self.now,
            waiting_since: 0,
        };
        decide(&Request::parse(request.clone()).unwrap(), &facts)
    }

    fn command(&self, request: &AttachRequest) -> Command {
        match self.decide(request) {
            Ok(Decision::Propose { command, .. }) => *command,
            other => panic!("expected a command, got {other:?}"),
        }
    }

    fn run(&mut self, request: &AttachRequest) -> Outcome {
        let command = self.command(request);
        self.world.run(command)
    }

    fn attach(&mut self, request: &AttachRequest) -> SessionId {
        let Applied::Session(session) = self.run(request).unwrap() else { panic!("no session") };
        self.holders.heard(TERM, session, self.now);
        session
    }

    fn advance(&mut self, seconds: u64) {
        for _ in 0..seconds {
            self.now += 1_000;
            self.holders.review(&self.world.state, TERM, self.now);
        }
    }
}

/// An exclusive attach by the process `key`. All such processes have the same names, and can probe each other.
fn writer(key: &str) -> AttachRequest {
    AttachRequest {
        volume: "v".into(),
        mode: rpc::AttachMode::Exclusive.into(),
        program: "db".into(),
        instance: "a".into(),
        host: "h".into(),
        request: key.into(),
        process: Some(rpc::ProcessId {
            machine: "m".into(),
            scope: "boot".into(),
            key: key.into(),
        }),
        reads_snapshots: true,
        sends_heartbeats: true,
        ..AttachRequest::default()
    }
}

#[test]
fn a_client_that_cannot_read_clones_is_refused() {
    let old_client = AttachRequest { reads_snapshots: false, ..writer("a") };
    let refusal = Request::parse(old_client).err().expect("refused").to_string();
    assert!(refusal.contains("upgrade it to this release"), "{refusal}");
}

#[test]
fn the_intent_selects_the_command() {
    let leader = Leader::new();
    let snapshots = |request| match leader.command(&request) {
        Command::Snapshot(Op::Attach { snapshot, roll_back_to, .. }) => [snapshot, roll_back_to],
        other => panic!("{other:?}"),
    };
    assert_eq!(snapshots(writer("a")), ["", ""]);
    assert_eq!(snapshots(AttachRequest { snapshot: "s".into(), ..writer("a") }), ["s", ""]);
    assert_eq!(snapshots(AttachRequest { roll_back_to: "s".into(), ..writer("a") }), ["", "s"]);
    let resume = AttachRequest { resume: true, ..AttachRequest::default() };
    assert!(matches!(leader.command(&resume), Command::ResumeAttachment { .. }));
}

#[test]
fn a_wrong_key_is_refused_before_any_proposal() {
    let leader = Leader::new();
    let keyed = AttachRequest { master_id: "other".into(), take_over: true, ..writer("a") };
    assert_eq!(leader.decide(&keyed).unwrap_err().reason(), Reason::WrongKey);
    assert!(leader.decide(&AttachRequest { ciphertext: true, ..keyed }).is_ok());
}

#[test]
fn an_earlier_run_is_replaced_only_after_a_probe_finds_it_dead() {
    let mut leader = Leader::new();
    let first = leader.attach(&writer("first"));
    let second = AttachRequest { take_over_own: true, ..writer("second") };
    let keys = vec!["first".to_owned()];
    assert_eq!(leader.decide(&second).unwrap(), Decision::Probe(keys.clone()));

    let running = AttachRequest { running_processes: keys.clone(), ..second.clone() };
    assert_eq!(leader.run(&running).unwrap_err().reason(), Reason::Attached);
    leader.attach(&AttachRequest { ended_processes: keys, ..second });
    assert!(!leader.world.state.attachments.contains(&first));
}

#[test]
fn by_default_only_a_conflicting_namesake_that_a_probe_finds_ended_is_replaced() {
    let mut leader = Leader::new();
    let first = leader.attach(&writer("first"));
    leader.advance(60);
    let keys = vec!["first".to_owned()];
    let second = AttachRequest { take_over_exited: true, ..writer("second") };
    let same_process = AttachRequest { process: writer("first").process, ..second.clone() };
    for request in [&second, &same_process] {
        assert_eq!(leader.decide(request).unwrap(), Decision::Probe(keys.clone()));
    }

    let proven = AttachRequest { ended_processes: keys.clone(), ..second.clone() };
    let other_kernel = rpc::ProcessId { scope: "other".into(), ..second.process.clone().unwrap() };
    for refused in [
        AttachRequest { running_processes: keys, ..same_process },
        AttachRequest { process: Some(other_kernel), ..proven.clone() },
        AttachRequest { process: None, ..proven.clone() },
        AttachRequest { instance: "b".into(), ..proven.clone() },
    ] {
        assert_eq!(leader.run(&refused).unwrap_err().reason(), Reason::Attached, "{refused:?}");
    }
    let mode = rpc::AttachMode::ReadOnly.into();
    leader.attach(&AttachRequest { mode, request: "reader".into(), ..second });
    assert!(leader.world.state.attachments.contains(&first));
    leader.attach(&proven);
    assert!(!leader.world.state.attachments.contains(&first));
}

#[test]
fn a_take_over_waits_until_the_holder_is_heard_or_counts_as_silent() {
    let mut leader = Leader::new();
    let first = leader.attach(&writer("first"));
    let second = AttachRequest { take_over_after_ms: Some(8_000), ..writer("second") };
    leader.advance(7);
    assert_eq!(leader.decide(&second).unwrap(), Decision::Wait);
    for exempt in [
        AttachRequest { take_over: true, ..second.clone() },
        AttachRequest { snapshot: "s".into(), ..second.clone() },
        AttachRequest { request: "first".into(), ..second.clone() },
    ] {
        assert!(matches!(leader.decide(&exempt), Ok(Decision::Propose { .. })), "{exempt:?}");
    }

    leader.holders.heard(TERM, first, leader.now);
    assert_eq!(leader.run(&second).unwrap_err().reason(), Reason::Attached);
    leader.advance(8);
    leader.attach(&second);
    assert!(!leader.world.state.attachments.contains(&first));
}
