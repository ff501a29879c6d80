//! Targets whose hosts die, stall or lack a key, and volumes that grow.

use std::fs;

use rustix::process::Signal;
use tidewater_cli::harness::{Daemon, wait_until};
use tidewater_proto::iscsi;

use super::{
    SEGMENT_BYTES, Stage, TARGET,
    initiator::{DONE, Initiator, Login, Reply, UNAVAILABLE, read_cdb},
    small_cluster,
};
use crate::{health::await_finding, shell::LIMIT, tool::file};

/// Service actions of PERSISTENT RESERVE OUT.
const RESERVE: u8 = 1;
const PREEMPT_AND_ABORT: u8 = 5;
const REGISTER_AND_IGNORE: u8 = 6;
const SPACE_ALLOCATION_FAILED: Reply = Reply::Sense([7, 0x27, 7]);

fn await_login(initiator: &mut Initiator, stage: &Stage, instance: &str, wanted: Login) {
    let answered = wait_until("the login's answer", LIMIT, || {
        match initiator.log_in_at(stage.portals[instance]) {
            Ok(login) if login == wanted => Ok(()),
            other => Err(format!("{other:?}")),
        }
    });
    answered.unwrap_or_else(|error| panic!("{wanted:?} from {instance}: {error}"));
}

#[test]
fn a_failover_keeps_writes_and_reservations_and_silences_the_fenced_host() {
    let mut stage = Stage::start(small_cluster(), SEGMENT_BYTES, &["a", "b"]);
    let [mut winner, mut victim] =
        ["iqn.2000-01.test:winner", "iqn.2000-01.test:victim"].map(|name| stage.allow(name));
    assert_eq!(victim.reserve_out(REGISTER_AND_IGNORE, 0, 2), DONE);
    assert_eq!(victim.reserve_out(RESERVE, 2, 0), DONE);
    assert_eq!(victim.write(0, 1), DONE);
    assert_eq!(winner.reserve_out(REGISTER_AND_IGNORE, 0, 1), DONE);
    // A repeated PREEMPT would conflict, so the victim's write is what shows its effect.
    winner.reserve_out(PREEMPT_AND_ABORT, 1, 2);
    assert_eq!(victim.write(0, 2), Reply::ReservationConflict);

    // A busy machine may cause failovers of its own.
    let redirected = wait_until("a redirection to the active host", LIMIT, || {
        let program = stage.await_serving(0, 1);
        let standby = if program.active_instance == "a" { "b" } else { "a" };
        match victim.log_in_at(stage.portals[standby]) {
            Ok(Login::Moved(to)) if to == stage.portals[&program.active_instance] => Ok(()),
            other => Err(format!("{other:?}")),
        }
    });
    redirected.expect("redirected");

    // The stalled host finds a READ in its socket when it continues, by which time another host serves.
    assert_eq!(victim.read(0), 1);
    let active = if victim.portal() == stage.portals["a"] { "a" } else { "b" };
    let standby = if active == "a" { "b" } else { "a" };
    stage.hosts[active].signal(Signal::STOP).expect("stopped");
    await_login(&mut winner, &stage, standby, Login::Accepted);
    let begun = victim.begin(&read_cdb(0), &[]);
    stage.hosts[active].signal(Signal::CONT).expect("continued");
    let late = begun.and_then(|()| victim.finish());
    assert!(late.is_err(), "the fenced host answered {late:?}");

    assert_eq!(victim.write(0, 3), Reply::ReservationConflict);
    assert_eq!(winner.read(0), 1, "an unflushed write survives, and the victim's have no effect");
    assert_eq!(victim.reserve_out(REGISTER_AND_IGNORE, 0, 2), DONE);
    assert_eq!(victim.write(0, 4), DONE);

    // Logins and I/O do not need the meta nodes.
    stage.run(&["program", "pause", &iscsi::program(TARGET)]).expect_code(0);
    assert_eq!(winner.read(0), 4);
    stage.cluster.kill(Daemon::Meta(0)).expect("killed");
    assert_eq!(winner.log_in(), Login::Accepted);
    assert_eq!(winner.read(0), 4);
    stage.cluster.restart(Daemon::Meta(0)).expect("restarted");

    // Linux would stop reconnecting after "not found".
    stage.run(&["program", "stop", &iscsi::program(TARGET)]).expect_code(0);
    await_login(&mut winner, &stage, "a", UNAVAILABLE);
}

#[test]
fn a_volume_that_has_grown_on_a_full_cluster_still_fails_over() {
    let mut stage = Stage::start(small_cluster(), SEGMENT_BYTES, &["a"]);
    let mut initiator = stage.allow("iqn.2000-01.test:a");
    assert_eq!(initiator.write(0, 1), DONE);
    stage.run(&["volume", "resize", TARGET, "32MiB"]).expect_code(0);
    let grown = wait_until("the new capacity", LIMIT, || match initiator.size_bytes() {
        size_bytes if size_bytes == 2 * SEGMENT_BYTES => Ok(()),
        size_bytes => Err(size_bytes.to_string()),
    });
    grown.expect("announced");
    let segments = stage.run(&["segment", "list", TARGET]).expect_code(0).json();
    assert_eq!(
        segments["items"].as_array().map(Vec::len),
        Some(2),
        "placed before it was announced"
    );

    // No new segment fits on a cordoned server, as on a full one.
    stage.run(&["node", "cordon", "s1"]).expect_code(0);
    stage.run(&["volume", "resize", TARGET, "48MiB"]).expect_code(0);
    let warned = wait_until("the placement to fail", LIMIT, || {
        let log = stage.hosts["a"].log();
        if log.contains("cannot place") { Ok(()) } else { Err(log) }
    });
    warned.expect("logged");
    stage.start_host("a", &[]);
    assert_eq!(initiator.read(0), 1);
    assert_eq!(initiator.write(2 * SEGMENT_BYTES, 2), SPACE_ALLOCATION_FAILED);
    stage.run(&["node", "uncordon", "s1"]).expect_code(0);
    assert_eq!(initiator.write(2 * SEGMENT_BYTES, 2), DONE);
}

#[test]
fn a_huge_volume_is_placed_only_where_it_is_written_and_fails_over() {
    let last_segment = 65_535 * SEGMENT_BYTES;
    let mut stage = Stage::start(small_cluster(), last_segment + SEGMENT_BYTES, &["a"]);
    let mut initiator = stage.allow("iqn.2000-01.test:a");
    assert_eq!(initiator.write(last_segment, 1), DONE);
    stage.start_host("a", &[]);
    assert_eq!(initiator.read(last_segment), 1);
    assert_eq!(initiator.read(SEGMENT_BYTES), 0);
    let segments = stage.run(&["segment", "list", TARGET]).expect_code(0).json();
    assert_eq!(segments["items"].as_array().map(Vec::len), Some(2));
}

#[test]
fn an_encrypted_volume_needs_consent_and_a_missing_key_fails_only_its_target() {
    let mut stage = Stage::start(small_cluster(), SEGMENT_BYTES, &["a"]);
    let keys = file(stage.cluster.directory(), "keys");
    let key = file(stage.cluster.directory(), "vault.key");
    fs::create_dir(&keys).expect("created");
    fs::write(&key, [7; 32]).expect("written");
    let volume = ["volume", "create", "vault", "--size", "1MiB", "--replicas", "1"];
    stage.run(&[&volume[..], &["--key-file", &key]].concat()).expect_code(0);
    let refused = stage.run(&["iscsi", "create", "vault", "vault"]).expect_code(4);
    assert!(refused.stderr.contains("--allow-plaintext"), "{}", refused.stderr);
    stage.run(&["iscsi", "create", "vault", "vault", "--allow-plaintext"]).expect_code(0);
    stage.start_host("a", &["--key-dir", &keys]);

    let finding = await_finding(&stage.cluster, "ISCSI_HOST_FAILING");
    assert!(finding.contains("iscsi/vault instance a") && finding.contains("key"), "{finding}");
    assert_eq!(stage.allow("iqn.2000-01.test:a").write(0, 1), DONE);

    fs::rename(&key, format!("{keys}/vault.key")).expect("moved");
    let mut initiator = stage.allow_on("vault", "iqn.2000-01.test:a");
    assert_eq!(initiator.write(0, 5), DONE);
    assert_eq!(initiator.read(0), 5);
}
