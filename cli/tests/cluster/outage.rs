//! I/O to placed segments continues while all meta nodes are down.

use std::time::Duration;

use tidewater_cli::{
    harness::{ClusterSpec, Daemon},
    nbd_client::NbdClient,
};

use crate::scene::{IO_LIMIT, Scene, VOLUME, keep_serving, three_servers};

const SEGMENT_BYTES: u64 = 16 << 20;
/// Segments placed before the outage; the volume has one more.
const PLACED: u64 = 4;
/// Longer than every lease, heartbeat and failure detection timeout.
const OUTAGE: Duration = Duration::from_secs(6);

fn block(segment: u64, round: u64) -> Vec<u8> {
    (segment ^ (round << 8)).to_le_bytes().repeat(4096 / 8)
}

#[test]
fn io_on_placed_segments_continues_while_all_meta_nodes_are_dead() {
    let mut scene = Scene::start(
        ClusterSpec { metas: 3, ..three_servers(SEGMENT_BYTES) },
        (PLACED + 1) * SEGMENT_BYTES,
    );
    let server = scene.server();
    let mut nbd = scene.nbd();
    for segment in 0..PLACED {
        nbd.write(segment * SEGMENT_BYTES, &block(segment, 0), false).expect("placed");
    }

    scene.await_full_redundancy();
    let cluster = &mut scene.cluster;
    let metas: Vec<_> = (0..cluster.spec().metas).map(Daemon::Meta).collect();
    cluster.kill_together(&metas).expect("killed");
    let mut during = NbdClient::connect(server, VOLUME, IO_LIMIT).expect("still accepts");
    let round = keep_serving(OUTAGE, |round| {
        for segment in 0..PLACED {
            let mut back = vec![0; 4096];
            let offset = segment * SEGMENT_BYTES;
            during.write(offset, &block(segment, round), false).expect("written without meta");
            during.read(offset, &mut back).expect("read without meta");
            assert_eq!(back, block(segment, round), "segment {segment}, round {round}");
        }
    });

    for &meta in &metas {
        cluster.restart(meta).expect("restarted");
    }
    cluster.await_leader().expect("a leader");
    nbd.write(PLACED * SEGMENT_BYTES, &block(PLACED, 1), false).expect("placed again");
    for segment in 0..PLACED {
        let mut back = vec![0; 4096];
        nbd.read(segment * SEGMENT_BYTES, &mut back).expect("read");
        assert_eq!(back, block(segment, round));
    }
}
