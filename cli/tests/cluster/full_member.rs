//! One server is full, and its peers have ample room.

use std::{collections::BTreeSet, ops::Range, time::Duration};

use tidewater_cli::{
    harness::{ClusterSpec, Daemon, DeviceSpec, ExportSpec},
    nbd_client::NbdClient,
};
use tidewater_proto::rpc;

use crate::{
    health::await_finding,
    scene::{IO_LIMIT, Scene, keep_serving, move_primary, three_servers},
};

const MIB: u64 = 1 << 20;
const SEGMENT_MIB: u64 = 16;
const SEGMENTS: u64 = 8;
const CHUNKS: Range<u64> = 0..SEGMENTS * SEGMENT_MIB;
const SMALL: Daemon = Daemon::Chunkserver(0);

/// Places every segment on three servers, of which one can hold less than three quarters of the volume.
fn start() -> Scene {
    let small = DeviceSpec { capacity_bytes: 96 * MIB, ..DeviceSpec::default() };
    let spec =
        ClusterSpec { devices_of: [(0, vec![small])].into(), ..three_servers(SEGMENT_MIB * MIB) };
    let mut scene = Scene::start(spec, CHUNKS.end * MIB);
    write(&mut scene.nbd(), CHUNKS.step_by(SEGMENT_MIB as usize));
    scene.await_full_redundancy();
    scene
}

fn block(chunk: u64) -> [u8; 4096] {
    [chunk as u8 + 1; 4096]
}

fn write(nbd: &mut NbdClient, chunks: impl Iterator<Item = u64>) {
    for chunk in chunks {
        nbd.write(chunk * MIB, &block(chunk), false)
            .unwrap_or_else(|e| panic!("chunk {chunk}: {e}"));
    }
}

fn check(nbd: &mut NbdClient, chunks: impl Iterator<Item = u64>) {
    for chunk in chunks {
        let mut data = [0; 4096];
        nbd.read(chunk * MIB, &mut data).expect("readable");
        assert!(data == block(chunk), "chunk {chunk}");
    }
}

fn lead_all(scene: &Scene, daemon: Daemon) {
    let server = scene.cluster.server_run(daemon).expect("up").server;
    for segment in scene.cluster.segments(scene.volume).expect("listed") {
        if segment.members.iter().any(|m| m.server == server && m.replica != segment.primary) {
            move_primary(&scene.cluster, scene.volume, segment.index, server);
        }
    }
}

/// The replicas that are or were members of the volume's sets.
fn members(scene: &Scene) -> BTreeSet<u64> {
    let segments = scene.cluster.segments(scene.volume).expect("listed");
    assert!(segments.iter().all(|s| s.members.len() + s.former.len() >= 2), "{segments:?}");
    let replicas = segments.iter().flat_map(|s| s.members.iter().chain(&s.former));
    replicas.map(|member| member.replica).collect()
}

#[test]
fn writes_continue_without_a_full_primary_and_redundancy_returns_with_room() {
    let mut scene = start();
    let mut nbd = scene.nbd();
    lead_all(&scene, SMALL);
    // Writes go to the segments in turn, so that they fill evenly.
    write(&mut nbd, CHUNKS.map(|n| n % SEGMENTS * SEGMENT_MIB + n / SEGMENTS));
    let small = scene.cluster.server_run(SMALL).expect("up").server;
    let finding = await_finding(&scene.cluster, "REPAIR_BLOCKED");
    assert!(finding.contains(&format!("s{small} is too full")), "{finding}");

    // This outlasts the delay after which repair may use the server again.
    let settled = members(&scene);
    keep_serving(Duration::from_secs(12), |round| {
        write(&mut nbd, [round % CHUNKS.end].into_iter());
    });
    assert!(members(&scene).len() as u64 > 2 * SEGMENTS, "the replicas that fit stay");
    assert_eq!(members(&scene), settled);
    check(&mut nbd, CHUNKS);

    let is_kept = |chunk: &u64| chunk % SEGMENT_MIB >= 12;
    for chunk in CHUNKS.filter(|chunk| !is_kept(chunk)) {
        nbd.trim(chunk * MIB, MIB as u32).expect("trimmed");
    }
    scene.await_full_redundancy();
    lead_all(&scene, SMALL);
    check(&mut nbd, CHUNKS.filter(is_kept));
}

#[test]
fn a_third_replica_is_evicted_to_free_space_for_a_two_replica_set() {
    let mut scene = start();
    let server = scene.cluster.server_run(Daemon::Chunkserver(2)).expect("up").server;
    let request = rpc::SetServerRequest { server, cordoned: Some(true), draining: None };
    scene.cluster.block_on(scene.cluster.control().set_server(request)).expect("set");
    let pair =
        scene.cluster.create_volume("pair", 32 * MIB, 2, rpc::Durability::Sync).expect("created");
    let gateway = scene.cluster.add_gateway(&[ExportSpec::exclusive("pair")]).expect("a gateway");
    let mut nbd =
        NbdClient::connect(scene.cluster.address(gateway), "pair", IO_LIMIT).expect("accepts");
    write(&mut nbd, [0, SEGMENT_MIB].into_iter());
    write(&mut scene.nbd(), 0..56);

    // The cordon also keeps the rebalancer from moving the pair.
    write(&mut nbd, 0..32);
    assert!((members(&scene).len() as u64) < 3 * SEGMENTS);
    let segments = scene.cluster.segments(pair.id).expect("listed");
    assert!(segments.iter().all(|segment| segment.members.len() == 2), "{segments:?}");
    check(&mut nbd, 0..32);
    check(&mut scene.nbd(), 0..56);
}
