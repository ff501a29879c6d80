//! Pieces of slow chunks on the flash of real chunkservers.

use rand::{RngCore as _, SeedableRng as _, rngs::StdRng};
use tidewater_cli::{
    harness::{ClusterSpec, Daemon, DeviceSpec},
    nbd_client::NbdClient,
};
use tidewater_proto::rpc::Tier;

use crate::{
    observe::metric,
    scene::{Scene, three_servers},
    telemetry::{LIMIT, await_output, ok},
};

const MIB: usize = 1 << 20;
/// Four times as many chunks as fit on flash.
const CHUNKS: usize = 64;
/// Larger than the reads that the block cache keeps.
const READ_BYTES: usize = 32 << 10;
const SERVERS: [Daemon; 3] =
    [Daemon::Chunkserver(0), Daemon::Chunkserver(1), Daemon::Chunkserver(2)];

/// Reads and checks the start of each chunk, in an order that is no stream.
fn read_scattered(nbd: &mut NbdClient, data: &[u8]) {
    let mut found = vec![0; READ_BYTES];
    for at in (0..CHUNKS).map(|number| number * 27 % CHUNKS * MIB) {
        nbd.read(at as u64, &mut found).unwrap();
        assert!(found == data[at..][..READ_BYTES], "wrong data at {at}");
    }
}

fn total(scene: &Scene, name: &str) -> f64 {
    SERVERS.iter().map(|&server| metric(&scene.cluster, server, name)).sum()
}

/// Reads until the flash has served more reads in a row than it could from whole chunks.
fn warm(scene: &Scene, data: &[u8]) {
    let accesses =
        |tier| total(scene, &format!("tidewater_tier_accesses_total{{tier=\"{tier}\"}}"));
    let mut nbd = scene.nbd();
    let mut last_miss = (accesses("hdd"), accesses("nvme"));
    let warmed = tidewater_cli::harness::wait_until("the flash to serve all reads", LIMIT, || {
        read_scattered(&mut nbd, data);
        let slow = accesses("hdd");
        let fast = accesses("nvme");
        if slow > last_miss.0 {
            last_miss = (slow, fast);
        }
        let hits = fast - last_miss.1;
        (hits >= 4.0 * CHUNKS as f64).then_some(()).ok_or(format!("{hits} hits in a row"))
    });
    warmed.unwrap();
}

#[test]
fn pieces_serve_scattered_reads_through_writes_a_crash_and_a_drain() {
    let capacity_bytes = 24 * MIB as u64;
    let nvme = DeviceSpec { name: "nvme".into(), capacity_bytes, ..DeviceSpec::default() };
    let hdd = DeviceSpec { name: "hdd".into(), tier: Tier::Hdd, ..DeviceSpec::default() };
    let size = (CHUNKS * MIB) as u64;
    let spec = ClusterSpec { devices: vec![nvme, hdd], ..three_servers(size) };
    let mut scene = Scene::start(spec, size);
    let mut data = vec![0; CHUNKS * MIB];
    StdRng::seed_from_u64(1).fill_bytes(&mut data);
    for (number, chunk) in data.chunks(MIB).enumerate() {
        scene.nbd().write((number * MIB) as u64, chunk, true).unwrap();
    }
    scene.cluster.destage().unwrap();
    let piece_bytes = "tidewater_tier_piece_bytes";
    warm(&scene, &data);
    assert!(total(&scene, piece_bytes) >= (2 * MIB) as f64);

    for at in (0..CHUNKS).step_by(3).map(|chunk| chunk * MIB + 4_096) {
        data[at..][..4_096].fill(9);
        scene.nbd().write(at as u64, &data[at..][..4_096], true).unwrap();
    }
    read_scattered(&mut scene.nbd(), &data);
    scene.cluster.destage().unwrap();
    warm(&scene, &data);

    scene.cluster.kill_together(&SERVERS).unwrap();
    for server in SERVERS {
        scene.cluster.restart(server).unwrap();
    }
    scene.await_full_redundancy();
    warm(&scene, &data);

    for server in 1..=3 {
        ok(&scene.cluster, &format!("device drain s{server} nvme --wait"));
    }
    await_output(&scene.cluster, "health", |_| total(&scene, piece_bytes) == 0.0);
    read_scattered(&mut scene.nbd(), &data);
}
