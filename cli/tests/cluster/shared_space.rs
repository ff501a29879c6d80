//! The shards of a chunkserver share its devices.

use serde_json::Value;
use tidewater_cli::{
    harness::{Cluster, ClusterSpec, Daemon, DeviceSpec, ExportSpec, wait_until},
    nbd_client::NbdClient,
};
use tidewater_proto::{
    ids::{SegmentId, VolumeId},
    rpc,
};

use crate::{
    binary::{Ran, tidewater},
    full::write_if_room,
    scene::IO_LIMIT,
};

const SHARDS: usize = 4;
const CHUNK_BYTES: u64 = 1 << 20;
const DEVICE_CHUNKS: u64 = 256;
/// One segment can hold more than the device.
const SEGMENT_BYTES: u64 = 2 * DEVICE_CHUNKS * CHUNK_BYTES;
/// Chunks that each snapshot preserves.
const HOT_CHUNKS: u64 = 32;

fn run(cluster: &Cluster, args: &[&str]) -> Ran {
    let endpoint = cluster.endpoints().join(",");
    tidewater(&[args, &["--endpoint", &endpoint, "--yes", "-o", "json"]].concat())
}

fn used_chunks(cluster: &Cluster) -> u64 {
    let list: Value = run(cluster, &["node", "list"]).expect_code(0).json();
    list["items"][0]["devices"][0]["usedBytes"].as_u64().expect("a number") / CHUNK_BYTES
}

/// Waits until the server reports that it is full, and that at least 7/8 of the device is used.
fn await_full(cluster: &Cluster) {
    wait_until("the server to be full", IO_LIMIT, || {
        let health = run(cluster, &["health"]).json().to_string();
        let used = used_chunks(cluster);
        let is_full = health.contains("NODE_FULL") && used >= DEVICE_CHUNKS * 7 / 8;
        if is_full { Ok(()) } else { Err(format!("{used} MiB used; {health}")) }
    })
    .expect("health and the used bytes agree with ENOSPC");
}

/// Writes the first block of a chunk, and returns false on ENOSPC.
fn write(nbd: &mut NbdClient, offset: u64, version: u8) -> bool {
    write_if_room(nbd, offset, &[version; 4096])
}

fn version_at(nbd: &mut NbdClient, offset: u64) -> u8 {
    let mut block = [0; 4096];
    nbd.read(offset, &mut block).expect("readable");
    assert!(block == [block[0]; 4096], "offset {offset}");
    block[0]
}

#[test]
fn snapshots_of_one_segment_fill_the_device_and_another_shard_reuses_the_space() {
    let device = DeviceSpec { capacity_bytes: DEVICE_CHUNKS * CHUNK_BYTES, ..Default::default() };
    let spec = ClusterSpec {
        metas: 1,
        chunkservers: 1,
        shards: SHARDS,
        segment_bytes: SEGMENT_BYTES,
        journal_bytes: 32 << 20,
        devices: vec![device],
        ..ClusterSpec::for_tests()
    };
    let mut cluster = Cluster::start(spec).expect("the cluster starts");
    let volume = cluster.create_volume("v", 16 * SEGMENT_BYTES, 1, rpc::Durability::Sync);
    let volume = VolumeId(volume.expect("created").id);
    let shard = |index| SegmentId { volume, index }.shard(SHARDS);
    let other = (1..16).find(|&index| shard(index) != shard(0)).expect("a second shard");
    let other = u64::from(other) * SEGMENT_BYTES;
    let gateway = cluster.add_gateway(&[ExportSpec::exclusive("v")]).expect("a gateway");
    let mut nbd = NbdClient::connect(cluster.address(gateway), "v", IO_LIMIT).expect("accepts");
    assert!(write(&mut nbd, other, 1), "placed while there is space");

    let mut versions = [0; HOT_CHUNKS as usize];
    let mut snapshots = Vec::new();
    'fill: for version in 1..=16 {
        for (chunk, known) in (0..).zip(&mut versions) {
            if !write_if_room(&mut nbd, chunk * CHUNK_BYTES, &vec![version; CHUNK_BYTES as usize]) {
                break 'fill;
            }
            *known = version;
        }
        let name = format!("v@s{version}");
        run(&cluster, &["snapshot", "create", &name]).expect_code(0);
        snapshots.push(name);
    }
    assert_eq!(snapshots.len(), 7, "one shard stores 7/8 of the device, but not all of it");
    await_full(&cluster);
    assert!(!write(&mut nbd, other + CHUNK_BYTES, 1), "the other shards are full too");

    cluster.kill(Daemon::Chunkserver(0)).expect("killed");
    cluster.launch(Daemon::Chunkserver(0)).expect("launched");
    cluster.await_up(Daemon::Chunkserver(0)).expect("it starts on its full device");
    for (chunk, &version) in (0..).zip(&versions) {
        assert_eq!(version_at(&mut nbd, chunk * CHUNK_BYTES), version, "chunk {chunk}");
    }
    await_full(&cluster);
    assert!(!write(&mut nbd, other + CHUNK_BYTES, 1), "the claims are recovered");

    for name in &snapshots {
        run(&cluster, &["snapshot", "delete", name, "--confirm", "v"]).expect_code(0);
    }
    let reused = 1..DEVICE_CHUNKS * 3 / 4;
    for chunk in reused.clone() {
        wait_until("the freed space", IO_LIMIT, || {
            write(&mut nbd, other + chunk * CHUNK_BYTES, 2).then_some(()).ok_or(format!("{chunk}"))
        })
        .expect("the second shard takes it");
    }
    for chunk in reused {
        assert_eq!(version_at(&mut nbd, other + chunk * CHUNK_BYTES), 2, "chunk {chunk}");
    }
    for (chunk, &version) in (0..).zip(&versions) {
        assert_eq!(version_at(&mut nbd, chunk * CHUNK_BYTES), version, "chunk {chunk}");
    }
    cluster.check_alive().expect("no process exited");
}
