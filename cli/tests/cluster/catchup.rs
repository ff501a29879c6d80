//! A returning replica receives only the data it missed.

use std::time::Duration;

use tidewater_cli::{
    harness::{Cluster, ClusterSpec, Daemon},
    nbd_client::NbdClient,
};
use tidewater_proto::rpc;

use crate::{
    observe::metric,
    scene::{HEAL_LIMIT, Scene, four_servers, move_primary, three_servers},
};

const VOLUME_BYTES: u64 = 128 << 20;
const SEGMENT_BYTES: u64 = 32 << 20;
const SEGMENTS: u64 = VOLUME_BYTES / SEGMENT_BYTES;
const CHUNK_BYTES: u64 = 1 << 20;
/// Too small to cover the outage, which forces catch-up by comparing chunks.
const JOURNAL_BYTES: u64 = 32 << 20;
/// Upper bound on data not yet destaged: half an overlay, since full-chunk writes barely use the journal.
const LOG_BYTES: u64 = 64 << 20;
/// Rounds of writes during the outage, enough to exceed the journal size.
const ROUNDS: u64 = 16;
/// Allowance for chunks that were in flight when the member failed.
const SLACK_CHUNKS: u64 = 16;

fn chunk(number: u64, round: u64) -> Vec<u8> {
    (number ^ (round << 32)).to_le_bytes().repeat(CHUNK_BYTES as usize / 8)
}

/// Writes the first chunk of each segment.
fn write_some(nbd: &mut NbdClient, round: u64) {
    for segment in 0..SEGMENTS {
        let offset = segment * SEGMENT_BYTES;
        nbd.write(offset, &chunk(offset / CHUNK_BYTES, round), false).expect("written");
    }
}

/// Expects data from `round` in each segment's first chunk, and from round 0 elsewhere.
fn check(nbd: &mut NbdClient, round: u64) {
    for number in 0..VOLUME_BYTES / CHUNK_BYTES {
        let first = (number * CHUNK_BYTES).is_multiple_of(SEGMENT_BYTES);
        let mut back = vec![0; CHUNK_BYTES as usize];
        nbd.read(number * CHUNK_BYTES, &mut back).expect("read");
        let expected = chunk(number, if first { round } else { 0 });
        assert!(back == expected, "chunk {number} is not of round {round}");
    }
}

/// Chunk bytes that all servers but one have sent to learners.
fn sent(cluster: &Cluster, but: Daemon) -> u64 {
    let servers = cluster.daemons().filter(|s| matches!(s, Daemon::Chunkserver(_)) && *s != but);
    servers.map(|daemon| metric(cluster, daemon, "tidewater_rebuild_bytes_total") as u64).sum()
}

/// Starts a cluster with a filled, fully replicated volume.
fn full(spec: ClusterSpec) -> (Scene, NbdClient) {
    let spec = ClusterSpec { metas: 1, journal_bytes: JOURNAL_BYTES, ..spec };
    let mut scene = Scene::start(spec, VOLUME_BYTES);
    let mut nbd = scene.nbd();
    for number in 0..VOLUME_BYTES / CHUNK_BYTES {
        nbd.write(number * CHUNK_BYTES, &chunk(number, 0), false).expect("written");
    }
    scene.await_full_redundancy();
    (scene, nbd)
}

#[test]
fn a_returning_member_receives_only_the_writes_it_missed() {
    let repair_delay = Duration::from_hours(1);
    let (mut scene, mut nbd) = full(ClusterSpec { repair_delay, ..three_servers(SEGMENT_BYTES) });
    let away = Daemon::Chunkserver(2);
    let before = sent(&scene.cluster, away);
    scene.cluster.kill(away).expect("killed");
    for round in 1..=ROUNDS {
        write_some(&mut nbd, round);
    }
    scene.cluster.restart(away).expect("restarted");
    scene.await_full_redundancy();
    let sent = sent(&scene.cluster, away) - before;
    let missed = SEGMENTS * CHUNK_BYTES;
    println!("{sent} bytes of chunks sent; {missed} changed of {VOLUME_BYTES}");
    assert!(sent <= missed + SLACK_CHUNKS * CHUNK_BYTES, "{sent} bytes sent for {missed}");

    // Make the returned server primary everywhere, so that reads verify its replicas.
    let server = scene.cluster.server_run(away).expect("up").server;
    for index in 0..SEGMENTS as u32 {
        move_primary(&scene.cluster, scene.volume, index, server);
    }
    let led = scene.cluster.led(scene.volume).expect("listed");
    assert_eq!(led[&away].len(), SEGMENTS as usize, "{led:?}");
    check(&mut nbd, ROUNDS);
}

/// Control for the previous test, which would also pass if the rebuild counter never moved.
#[test]
fn a_spare_is_sent_everything() {
    let repair_delay = Duration::from_secs(1);
    let (mut scene, mut nbd) = full(ClusterSpec { repair_delay, ..four_servers(SEGMENT_BYTES) });
    let gone = Daemon::Chunkserver(1);
    let server = scene.cluster.server_run(gone).expect("up").server;
    let before = sent(&scene.cluster, gone);
    let segments = scene.cluster.segments(scene.volume).expect("listed");
    let held = segments.iter().filter(|s| s.members.iter().any(|m| m.server == server)).count();
    assert!(held > 0, "three of four servers hold each of {SEGMENTS} segments");
    scene.cluster.kill(gone).expect("killed");
    write_some(&mut nbd, 1);
    scene
        .cluster
        .await_condition("spares to take over", HEAL_LIMIT, |cluster| {
            let segments = cluster.segments(scene.volume).map_err(|e| e.to_string())?;
            let whole = |s: &rpc::Segment| {
                s.members.len() == 3 && s.members.iter().all(|m| m.server != server)
            };
            if segments.iter().all(whole) { Ok(()) } else { Err(format!("{segments:?}")) }
        })
        .expect("replaced");
    let sent = sent(&scene.cluster, gone) - before;
    let lost = held as u64 * SEGMENT_BYTES;
    println!("{sent} bytes of chunks sent for {lost} lost");
    // Data not yet destaged is sent as log entries, which the counter excludes.
    assert!(sent + LOG_BYTES >= lost, "only {sent} of {lost} bytes sent");
    check(&mut nbd, 1);
}
