//! A gateway asks for a volume whose holder sends no heartbeats.

use tidewater_proto::{
    ids::ServerId,
    rpc::{self, AttachRequest},
};

use super::{super::request::Request, Decision, Facts, decide};
use crate::{
    fleet::Millis,
    health::holders::Holders,
    state::{
        command::{Command, CreateSegment},
        handover,
    },
    testing::{World, segment, volume},
};

/// What the volume's primary reports each second.
#[derive(Clone, Copy)]
enum Primary {
    Idle,
    Serving(&'static str),
    CutOff,
}

struct Leader {
    world: World,
    holders: Holders,
    term: u64,
    now: Millis,
}

fn gateway(host: &str) -> AttachRequest {
    AttachRequest {
        volume: "v".into(),
        mode: rpc::AttachMode::Exclusive.into(),
        program: "nbd".into(),
        instance: host.into(),
        host: host.into(),
        tenure: Some(0),
        accepts_handover: true,
        take_over_dead: true,
        reads_snapshots: true,
        sends_heartbeats: true,
        ..AttachRequest::default()
    }
}

impl Leader {
    fn with_holder(holder: AttachRequest) -> Self {
        let mut world = World::new(1);
        world.run(Command::CreateVolume(volume("v", 1))).unwrap();
        let mut leader = Self { world, holders: Holders::default(), term: 1, now: 0 };
        leader.attach(holder);
        let create = CreateSegment { segment: segment(0), servers: vec![ServerId(1)] };
        leader.world.run(Command::CreateSegment(create)).unwrap();
        leader.advance(1, Primary::Idle);
        leader
    }

    fn advance(&mut self, seconds: u64, primary: Primary) {
        let state = &self.world.state;
        let mut report = rpc::ServerReport { server: 1, ..Default::default() };
        if let Primary::Serving(instance) = primary {
            report.clients.push(rpc::ClientActivity {
                volume: segment(0).volume.0,
                program: "nbd".into(),
                instance: instance.into(),
                segments: Vec::new(),
            });
        }
        for _ in 0..seconds {
            self.now += 1_000;
            self.holders.review(state, self.term, self.now);
            if !matches!(primary, Primary::CutOff) {
                self.holders.activity(self.term, self.now).record(state, &report, self.now);
            }
        }
    }

    /// Returns whether the volume has no holder on another host afterwards.
    fn attach(&mut self, request: AttachRequest) -> bool {
        let host = request.host.clone();
        let facts = Facts {
            state: &self.world.state,
            holders: &self.holders,
            term: self.term,
            now: self.now,
            wall_ms: 0,
            waiting_since: self.now,
        };
        if let Ok(Decision::Propose { command, .. }) =
            decide(&Request::parse(request).unwrap(), &facts)
        {
            drop(self.world.run(*command));
        }
        self.world.state.attachments.values().all(|row| row.holder.host == host)
    }

    /// Asserts that host `b` gets the volume after exactly this many further seconds.
    #[track_caller]
    fn assert_taken_after(mut self, seconds: u64) {
        self.advance(seconds - 1, Primary::Idle);
        assert!(!self.attach(gateway("b")), "too early");
        self.advance(1, Primary::Idle);
        assert!(self.attach(gateway("b")), "too late");
    }
}

#[test]
fn a_dead_host_loses_its_volume_after_30_seconds() {
    Leader::with_holder(gateway("a")).assert_taken_after(30);
}

#[test]
fn a_holder_that_uses_its_volume_keeps_it_without_heartbeats() {
    let mut leader = Leader::with_holder(gateway("a"));
    leader.advance(100, Primary::Serving("a"));
    assert!(!leader.attach(gateway("b")));
    assert!(!leader.attach(AttachRequest { take_over_after_ms: Some(6_000), ..gateway("b") }));
    leader.advance(10, Primary::Serving("a reader"));
    leader.assert_taken_after(20);
}

#[test]
fn a_holder_that_is_cut_off_together_with_a_primary_keeps_its_volume() {
    let mut leader = Leader::with_holder(gateway("a"));
    leader.advance(20, Primary::Idle);
    leader.advance(100, Primary::CutOff);
    assert!(!leader.attach(gateway("b")));
    leader.assert_taken_after(11);
}

#[test]
fn a_new_leader_or_an_outage_starts_the_time_again() {
    for (terms, outage) in [(1, 0), (0, 60_000)] {
        let mut leader = Leader::with_holder(gateway("a"));
        leader.advance(100, Primary::Idle);
        leader.term += terms;
        leader.now += outage;
        assert!(!leader.attach(gateway("b")));
        leader.assert_taken_after(31);
    }
}

#[test]
fn a_session_that_its_gateway_keeps_is_taken_only_afterwards() {
    let mut leader = Leader::with_holder(gateway("a"));
    let session = leader.world.state.attachments.values().next().unwrap().session;
    leader.holders.activity(leader.term, leader.now).keep(session, leader.now + 600_000);
    leader.assert_taken_after(600);
}

#[test]
fn a_mount_and_the_source_of_a_migration_keep_their_volumes() {
    let mut leader = Leader::with_holder(AttachRequest { tenure: None, ..gateway("a") });
    leader.advance(100, Primary::Idle);
    assert!(!leader.attach(gateway("b")));

    let mut leader = Leader::with_holder(gateway("a"));
    leader.advance(100, Primary::Idle);
    assert!(!leader.attach(AttachRequest { take_over_dead: false, ..gateway("b") }));
    let announce =
        handover::Op::Announce { volume: "v".into(), host: "b".into(), lifetime_ms: 60_000 };
    leader.world.run(Command::Handover(announce)).unwrap();
    assert!(!leader.attach(gateway("b")));
    assert!(leader.world.state.incoming(segment(0).volume).is_some());
}
