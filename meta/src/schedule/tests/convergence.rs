//! Tests that repeated planning converges.

use tidewater_proto::ids::Revision;

use super::*;
use crate::{
    state::{
        apply::apply,
        command::{Active, Attach, CreateSegment, Proposal},
        outcome::Rejected,
        rows::{AttachMode, AttachState, Holder},
    },
    testing::volume,
};

/// Runs until nothing changes. Each round applies a plan, then lets live primaries activate and promote
/// learners.
fn settle(log: &mut Log, dead: &[(u64, Millis)]) {
    let servers = servers(dead);
    let spares = spares(&servers);
    let mut planner = Planner::default();
    for round in 0..50 {
        let now = NOW + round * 100;
        let state = &log.state;
        let world = self::world(state, &servers, &spares, now);
        let commands = planner.plan(&world);
        let quiet = commands.is_empty();
        for command in commands {
            let done = log.run(command.clone());
            assert!(done.is_ok(), "planned on this very state: {done:?} {command:?}");
        }
        if !primaries_act(log, &servers) && quiet {
            return;
        }
    }
    panic!("not settled: {:?}", log.record(0));
}

/// Simulates one action by a live primary. Returns whether it acted.
fn primaries_act(log: &mut Log, servers: &BTreeMap<ServerId, Liveness>) -> bool {
    let record = log.record(0);
    let server = record.primary_member().server;
    let all_live = record.members.iter().all(|m| servers[&m.server] == Liveness::Alive);
    if !all_live {
        return false;
    }
    if !record.is_active() {
        let segment = record.segment;
        let epoch = record.epoch;
        let token = record.token;
        let reports = vec![Active { segment, epoch, token }];
        log.run(Command::ReportActive { server, reports }).expect("report");
        return true;
    }
    let Some(learner) = record.learners.first() else { return false };
    let promote = ChangeSet {
        segment: record.segment,
        expected_epoch: record.epoch,
        change: SetChange::Promote { replica: learner.replica },
        proposer: Some(server),
        actor: String::new(),
        reason: String::new(),
    };
    log.run(Command::ChangeSet(promote)).expect("promote");
    true
}

/// Six servers, and a segment with its replicas on the first three.
fn placed() -> Log {
    let mut log = Log::new(6);
    log.run(Command::CreateVolume(volume("v", 3))).expect("create");
    let servers = [1, 2, 3].map(ServerId).to_vec();
    let create = CreateSegment { segment: segment(0), servers };
    log.run(Command::CreateSegment(create)).expect("place");
    settle(&mut log, &[]);
    log
}

#[test]
fn repair_ends_with_a_full_active_set_whichever_server_dies_and_whether_it_returns() {
    for killed in 1..=3 {
        for returns in [false, true] {
            let mut log = placed();
            settle(&mut log, &[(killed, 5_000)]);
            let degraded = log.record(0);
            assert_eq!((degraded.members.len(), degraded.former.len()), (2, 1), "{degraded:?}");
            if returns {
                log.run(Command::RegisterServer(register(killed, 99))).expect("restart");
                settle(&mut log, &[]);
            } else {
                settle(&mut log, &[(killed, 30_000)]);
                let servers = servers(&[(killed, 30_000)]);
                let suspects = suspects(&world(&log.state, &servers, &[], NOW), segment(0));
                assert!(suspects.is_empty(), "retired replicas must not trigger repair");
            }
            let record = log.record(0);
            assert!(crate::state::index::is_settled(&record), "{killed} {returns}: {record:?}");
            assert_eq!(record.copy_on(ServerId(killed)).is_some(), returns, "{record:?}");
        }
    }
}

#[test]
fn a_new_leader_resumes_a_fencing_attachment_from_the_state_alone() {
    let mut log = placed();
    let mode = AttachMode::Exclusive;
    let holder = Holder::default();
    let name = "v".to_owned();
    let request = String::new();
    let attach = Attach {
        volume: name,
        mode,
        holder,
        take_over: false,
        take_over_own: false,
        terms: crate::state::command::Terms::default(),
        request,
        liveness: crate::state::rows::Liveness::Unmonitored,
    };
    log.run(Command::Attach(attach)).expect("attach");
    // The primary dies meanwhile.
    settle(&mut log, &[(1, 5_000)]);
    let (_, attachment) = log.state.attachments.iter().next().expect("attached");
    assert_eq!(attachment.state, AttachState::Ready);
    assert_eq!(log.record(0).active.map(|(_, token)| token), Some(Token(1)));
}

#[test]
fn a_stale_plan_is_refused() {
    let mut log = Log::new(6);
    log.state.put_segment(record(&[1, 2, 3]));
    let servers = servers(&[(1, 2_000)]);
    let state = &log.state;
    let spares = &[][..];
    let world = self::world(state, &servers, spares, NOW);
    let plan = Planner::default().plan(&world).remove(0);
    log.run(plan.clone()).expect("the first");
    let again = Proposal { now_ms: 0, command: plan };
    let refused = apply(&mut log.state, Revision(999), &again);
    let stale = Rejected::StaleEpoch { expected: Epoch(1), actual: Epoch(2) };
    assert_eq!(refused, Err(stale));
}

/// Simulates a member that drops out 100 ms after each rejoin. Returns the times of its rejoins and of spare
/// additions.
fn returns(servers_here: u64, until: Millis) -> (Vec<Millis>, Vec<Millis>) {
    let mut log = Log::new(6);
    let mut record = short();
    let mut servers = servers(&[]);
    servers.retain(|id, _| id.0 <= servers_here);
    let spares = spares(&servers);
    let mut planner = Planner::default();
    let mut back = Vec::new();
    let mut spare = Vec::new();
    for now in (0..until).step_by(100) {
        log.state.put_segment(record.clone());
        let state = &log.state;
        let spares = spares.as_slice();
        let world = self::world(state, &servers, spares, now);
        for source in learners(&planner.plan(&world)) {
            match source {
                LearnerSource::Former(_) => {
                    record.epoch = record.epoch.next();
                    record.active = Some((record.epoch, record.token));
                    back.push(now);
                }
                LearnerSource::Slow(_) => panic!("no server is slow"),
                LearnerSource::Spare(server) => {
                    record.learners.push(member(server.0));
                    spare.push(now);
                }
            }
        }
    }
    (back, spare)
}

#[test]
fn a_flapping_member_rejoins_with_backoff_until_a_spare_replaces_it() {
    let (back, spare) = returns(3, 60_000);
    let waits: Vec<_> = back.windows(2).map(|two| two[1] - two[0]).collect();
    assert_eq!(waits[..5], [1_100, 2_100, 4_100, 8_100, 8_100], "{back:?}");
    assert!(
        back.last().is_some_and(|last| *last > 50_000),
        "rejoins continue without a spare: {back:?}"
    );
    assert!(spare.is_empty(), "{spare:?}");
    let (back, spare) = returns(4, 60_000);
    assert!(back.iter().all(|at| *at < TIMEOUTS.repair_delay), "{back:?}");
    assert_eq!(spare.first(), Some(&TIMEOUTS.repair_delay));
}
