//! When a server counts as dead.

use tidewater_proto::{feature_level::OLDEST, ids::ServerId};

use crate::fleet::{Detector, Heartbeat, Liveness};

const S: ServerId = ServerId(1);

#[test]
fn a_silent_server_becomes_suspect_then_dead_and_a_heartbeat_revives_it() {
    let mut detector = Detector::new(1000, 0);
    detector.heard(S, 100, Heartbeat::default());
    let table = [
        (100, Liveness::Alive),
        (599, Liveness::Alive),
        (600, Liveness::Suspect),
        (1099, Liveness::Suspect),
        (1100, Liveness::Dead { since: 100 }),
        (9000, Liveness::Dead { since: 100 }),
    ];
    for (now, liveness) in table {
        assert_eq!(detector.judge(S, now), liveness, "at {now}");
    }
    detector.heard(S, 9000, Heartbeat::default());
    assert_eq!(detector.judge(S, 9001), Liveness::Alive);
}

#[test]
fn a_stopped_server_counts_as_dead_until_it_restarts() {
    let mut detector = Detector::new(1000, 0);
    detector.heard(S, 100, Heartbeat { leaving: true, ..Heartbeat::default() });
    assert_eq!(detector.judge(S, 101), Liveness::Leaving);
    assert_eq!(detector.judge(S, 1100), Liveness::Dead { since: 100 });
    detector.heard(S, 1200, Heartbeat::default());
    assert_eq!(detector.judge(S, 1201), Liveness::Alive);
}

#[test]
fn a_new_server_counts_as_dead_until_its_first_heartbeat() {
    let mut detector = Detector::new(1000, 0);
    detector.lead(1, 0);
    detector.heartbeats.expect_new_server(ServerId(0));
    detector.lead(1, 0);
    detector.heartbeats.expect_new_server(S);
    // A later `lead` call for the same term must not mark the new server alive.
    detector.lead(1, 1);
    assert!(detector.judge(S, 1).is_dead());
    detector.heard(S, 2, Heartbeat::default());
    assert_eq!(detector.judge(S, 3), Liveness::Alive);
}

#[test]
fn a_server_that_joined_under_another_leader_is_not_taken_for_dead() {
    let mut detector = Detector::new(1000, 0);
    detector.lead(1, 0);
    detector.heartbeats.expect_new_server(ServerId(0));
    detector.lead(3, 5000);
    assert_eq!(detector.judge(S, 5001), Liveness::Alive);
}

#[test]
fn a_new_leader_gives_every_server_a_full_detection_timeout() {
    let mut detector = Detector::new(1000, 0);
    detector.heard(S, 10, Heartbeat::default());
    detector.lead(1, 5000);
    assert!(!detector.judge(S, 5999).is_dead());
    assert!(!detector.judge(ServerId(2), 5999).is_dead());
    assert_eq!(detector.judge(S, 6000), Liveness::Dead { since: 5000 });
}

#[test]
fn repeated_leadership_notices_keep_the_heartbeats_of_the_term() {
    let mut detector = Detector::new(1000, 0);
    detector.lead(1, 0);
    detector.heard(S, 500, Heartbeat { load: 0.5, ..Heartbeat::default() });
    detector.lead(1, 600);
    assert_eq!(detector.beat(S).map(|beat| beat.load), Some(0.5));
    assert!(detector.judge(S, 1500).is_dead(), "no second grace");
    detector.lead(2, 2000);
    assert_eq!(detector.beat(S), None, "a new term clears heartbeats");
}

/// Planning can delay the leader's ticks during a large repair.
#[test]
fn a_leader_receiving_heartbeats_detects_dead_servers_despite_rare_checks() {
    let mut detector = Detector::new(1000, 0);
    for now in (0..=1000).step_by(100) {
        detector.heard(ServerId(2), now, Heartbeat::default());
    }
    detector.heartbeats.tick(1050);
    assert!(detector.judge(S, 1050).is_dead());
}

#[test]
fn a_stalled_leader_marks_no_server_dead() {
    let mut detector = Detector::new(1000, 0);
    detector.heard(S, 0, Heartbeat::default());
    detector.heartbeats.tick(100);
    detector.heartbeats.tick(4000);
    assert!(!detector.judge(S, 4000).is_dead());
    detector.heartbeats.tick(4100);
    assert!(detector.judge(S, 5000).is_dead());
}

#[test]
fn only_a_server_that_may_be_converting_gets_more_time() {
    let mut detector = Detector::new(1000, 0);
    let (older, current) = (ServerId(2), ServerId(3));
    detector.heard(older, 0, Heartbeat { older_level: Some(OLDEST - 1), ..Heartbeat::default() });
    detector.heard(current, 0, Heartbeat::default());
    detector.heartbeats.await_conversions(9000);
    assert!(detector.judge(current, 1000).is_dead());
    for server in [S, older] {
        assert_eq!(detector.judge(server, 9000), Liveness::Alive);
        assert!(detector.judge(server, 10_000).is_dead());
        assert!(
            detector.heartbeats.judge_last_run(server, 1000).is_dead(),
            "a new run may register"
        );
    }
}
