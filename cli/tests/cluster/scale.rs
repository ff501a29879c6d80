//! Idle segments wake without meta, and their failures are noticed and repaired in batches.

use std::{collections::BTreeSet, thread::sleep, time::Duration};

use tidewater_cli::harness::{ClusterSpec, Daemon};
use tidewater_proto::rpc;

use crate::{
    binary::tidewater,
    scene::{HEAL_LIMIT, Scene, three_servers},
};

const SEGMENT_BYTES: u64 = 1 << 20;
const SEGMENTS: u64 = 180;
/// Longer than a lease.
const IDLE: Duration = Duration::from_millis(1_500);
const META: Daemon = Daemon::Meta(0);

fn block(segment: u64, round: u64) -> Vec<u8> {
    (segment | round << 32).to_le_bytes().repeat(4096 / 8)
}

fn write_all(scene: &Scene, round: u64) {
    let mut nbd = scene.nbd();
    for segment in 0..SEGMENTS {
        nbd.write(segment * SEGMENT_BYTES, &block(segment, round), false).expect("written");
    }
}

fn check_all(scene: &Scene, round: u64) {
    let mut nbd = scene.nbd();
    let mut read = vec![0; 4096];
    for segment in 0..SEGMENTS {
        nbd.read(segment * SEGMENT_BYTES, &mut read).expect("read");
        assert!(read == block(segment, round), "segment {segment} lacks round {round}");
    }
}

/// Waits, without client I/O, until every segment is served without the server at `daemon`.
fn await_removal(scene: &mut Scene, daemon: Daemon) {
    let server = scene.cluster.server(daemon).expect("listed").address.expect("an address").server;
    let needs_it = |s: &&rpc::Segment| {
        s.members.iter().any(|m| m.server == server) || s.active_epoch != Some(s.epoch)
    };
    let removed = scene.cluster.await_condition("the removal", HEAL_LIMIT, |cluster| {
        let segments = cluster.segments(scene.volume).map_err(|error| error.to_string())?;
        let left = segments.iter().filter(needs_it).count();
        if left == 0 { Ok(()) } else { Err(format!("{left} segments are left")) }
    });
    removed.expect("the server leaves every set");
}

#[test]
fn idle_segments_fail_over_in_batches_and_wake_without_meta() {
    let spec = three_servers(SEGMENT_BYTES);
    // The leader batches the failover only if it notices the death before the primaries do.
    let spec = ClusterSpec { slow_after: spec.slow_after, ..spec.with_production_detectors() };
    let mut scene = Scene::start(spec, SEGMENTS * SEGMENT_BYTES);
    write_all(&scene, 1);
    scene.await_full_redundancy();

    let killed = Daemon::Chunkserver(0);
    let hung = Daemon::Chunkserver(1);
    let applied = |scene: &Scene| scene.cluster.status_of(META).expect("a status").applied;
    sleep(IDLE);
    let before = applied(&scene);
    scene.cluster.kill(killed).expect("killed");
    await_removal(&mut scene, killed);
    let entries = applied(&scene) - before;
    assert!(entries < SEGMENTS / 2, "the failover took {entries} log entries");
    write_all(&scene, 2);
    let before_repair = applied(&scene).to_string();
    scene.cluster.restart(killed).expect("restarted");
    scene.await_full_redundancy();

    let summarised = scene.cluster.await_condition("the summaries", HEAL_LIMIT, |cluster| {
        let events = cluster.control().list_events(rpc::ListEventsRequest::default());
        let events = cluster.block_on(events).map_err(|error| error.to_string())?.events;
        let summaries = events.iter().filter(|event| event.subject.ends_with(" segments"));
        let kinds: BTreeSet<_> = summaries.map(|event| event.kind.as_str()).collect();
        let is_complete = kinds.contains("learner-added") && kinds.contains("member-promoted");
        if is_complete { Ok(()) } else { Err(format!("summarised: {kinds:?}")) }
    });
    summarised.expect("the repair's bursts end");
    let table = tidewater(&[
        "event",
        "list",
        "--after",
        &before_repair,
        "--endpoint",
        &scene.cluster.endpoints()[0],
    ])
    .expect_code(0)
    .stdout;
    let repairs = table.lines().filter(|row| row.contains("had to catch up"));
    assert_eq!(repairs.count(), 1, "the repair is one row: {table}");

    // A hung server keeps its connections open.
    sleep(IDLE);
    scene.cluster.pause(hung).expect("paused");
    await_removal(&mut scene, hung);
    check_all(&scene, 2);

    scene.cluster.kill(META).expect("killed");
    sleep(IDLE);
    check_all(&scene, 2);
    write_all(&scene, 3);
    check_all(&scene, 3);
}
