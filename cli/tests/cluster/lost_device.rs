//! When a device fails, its replicas are rebuilt elsewhere and the server keeps using its other devices.

use std::{collections::BTreeMap, time::Duration};

use tidewater_cli::{
    harness::{Cluster, ClusterSpec, Daemon, DeviceSpec},
    nbd_client::NbdClient,
};
use tidewater_proto::rpc::{self, Tier};

use crate::{
    binary::tidewater,
    scene::{HEAL_LIMIT, Scene, four_servers, move_primary},
    small_disk::SmallDisk,
};

const CHUNK_BYTES: u64 = 1 << 20;
const SEGMENT_BYTES: u64 = 16 << 20;
const SEGMENTS: u64 = 3;
/// Half of the data written to a segment, which forces destaging.
const JOURNAL_BYTES: u64 = 16 << 20;
/// The device that fails. It is the faster tier and fits only part of the first segment.
const LOST: &str = "lost";
const LOST_BYTES: u64 = 4 << 20;

const HURT: Daemon = Daemon::Chunkserver(0);
const SPARE: Daemon = Daemon::Chunkserver(3);

fn chunk(number: u64, round: u64) -> Vec<u8> {
    (number ^ (round << 32)).to_le_bytes().repeat(CHUNK_BYTES as usize / 8)
}

fn write(nbd: &mut NbdClient, segment: u64, round: u64) {
    let chunks = SEGMENT_BYTES / CHUNK_BYTES;
    for number in segment * chunks..(segment + 1) * chunks {
        nbd.write(number * CHUNK_BYTES, &chunk(number, round), false).expect("written");
    }
}

fn check(nbd: &mut NbdClient, segment: u64, round: u64) {
    let chunks = SEGMENT_BYTES / CHUNK_BYTES;
    let mut back = vec![0; CHUNK_BYTES as usize];
    for number in segment * chunks..(segment + 1) * chunks {
        nbd.read(number * CHUNK_BYTES, &mut back).expect("read");
        assert!(back == chunk(number, round), "chunk {number} is not of round {round}");
    }
}

/// The server's replica of each segment.
fn copies(cluster: &Cluster, volume: u64, server: u64) -> Vec<Option<u64>> {
    let segments = cluster.segments(volume).expect("listed").into_iter();
    let copy = |s: rpc::Segment| s.members.iter().find(|m| m.server == server).map(|m| m.replica);
    segments.map(copy).collect()
}

/// Cordons or uncordons the spare server.
fn cordon(cluster: &Cluster, cordoned: bool) {
    let server = cluster.server_run(SPARE).expect("up").server;
    let request = rpc::SetServerRequest { server, cordoned: Some(cordoned), draining: None };
    cluster.block_on(cluster.control().set_server(request)).expect("set");
}

/// Writes the first segment until the device that is going to be lost is full of it.
fn fill_device(cluster: &mut Cluster, nbd: &mut NbdClient) {
    let is_full = |cluster: &Cluster| {
        write(nbd, 0, 1);
        let devices = cluster.server(HURT).map_err(|e| e.to_string())?.devices;
        let used = devices.iter().find(|d| d.name == LOST).map(|d| d.used_bytes);
        if used == Some(LOST_BYTES) { Ok(()) } else { Err(format!("{used:?} bytes used")) }
    };
    cluster.await_condition("chunks on the device", HEAL_LIMIT, is_full).expect("destaged");
}

#[test]
fn replicas_on_a_lost_device_are_rebuilt_and_the_other_devices_keep_serving() {
    if !SmallDisk::can_be_had() {
        return;
    }
    let device = |name: &str| DeviceSpec { name: name.to_owned(), ..DeviceSpec::default() };
    let lost = DeviceSpec { capacity_bytes: LOST_BYTES, ..device(LOST) };
    let spec = ClusterSpec {
        metas: 1,
        journal_bytes: JOURNAL_BYTES,
        // A long delay ensures that only the device failure triggers a repair.
        repair_delay: Duration::from_hours(1),
        devices_of: BTreeMap::from([(
            0,
            vec![lost, DeviceSpec { tier: Tier::Hdd, ..device("other") }],
        )]),
        ..four_servers(SEGMENT_BYTES)
    };
    let mut scene = Scene::start(spec, SEGMENTS * SEGMENT_BYTES);
    // Tiering would replace the first segment's chunks on the fast device with those of other segments.
    crate::migration::run(&scene.cluster, "tier policy set --cluster --off").expect_code(0);
    scene.cluster.stop(HURT).expect("stopped");
    let directory = scene.cluster.directory().join(HURT.to_string());
    let disk = SmallDisk::under(directory.join(LOST), "32M");
    scene.cluster.restart(HURT).expect("it runs on the small disk");
    cordon(&scene.cluster, true);
    let mut nbd = scene.nbd();
    fill_device(&mut scene.cluster, &mut nbd);
    for segment in 1..SEGMENTS {
        write(&mut nbd, segment, 1);
    }
    scene.await_full_redundancy();
    cordon(&scene.cluster, false);
    let run = scene.cluster.server_run(HURT).expect("up");
    let before = copies(&scene.cluster, scene.volume, run.server);

    disk.fail();
    let volume = scene.volume;
    let is_replaced = |cluster: &Cluster| {
        // The server detects the failure when it destages to the device.
        write(&mut nbd, 0, 2);
        // The new replica is on the spare, or on the server's other device if the spare has answered too slowly.
        let members = cluster.segments(volume).map_err(|e| e.to_string())?.remove(0).members;
        let has_lost_one = members.iter().any(|member| Some(member.replica) == before[0]);
        if members.len() == 3 && !has_lost_one { Ok(()) } else { Err(format!("{members:?}")) }
    };
    scene.cluster.await_condition("a new replica", HEAL_LIMIT, is_replaced).expect("rebuilt");
    scene.await_full_redundancy();
    check(&mut nbd, 0, 2);

    let endpoint = &scene.cluster.endpoints()[0];
    let listed =
        tidewater(&["node", "list", "--bytes", "--endpoint", endpoint]).expect_code(0).stdout;
    let row = listed.lines().find(|row| row.contains(" failed")).expect("the device is listed");
    let capacity = DeviceSpec::default().capacity_bytes.to_string();
    assert!(row.contains(&capacity), "only the other device counts: {row}");

    // The server has not restarted and can be primary for its remaining replicas.
    assert_eq!(scene.cluster.server_run(HURT).expect("up"), run);
    let after = copies(&scene.cluster, scene.volume, run.server);
    let kept = (1..SEGMENTS).filter(|&s| after[s as usize] == before[s as usize]);
    let kept: Vec<_> = kept.collect();
    assert!(!kept.is_empty(), "{before:?} became {after:?}");
    for segment in kept {
        move_primary(&scene.cluster, volume, segment as u32, run.server);
        check(&mut nbd, segment, 1);
        write(&mut nbd, segment, 2);
        check(&mut nbd, segment, 2);
    }

    // Once the dead disk holds nothing, the server also starts beside it.
    let is_empty_and_failed = |cluster: &Cluster| {
        let devices = cluster.server(HURT).map_err(|e| e.to_string())?.devices;
        let lost = devices.iter().find(|d| d.name == LOST).map(|d| (d.used_bytes, d.failed));
        if lost == Some((0, true)) { Ok(()) } else { Err(format!("{lost:?}")) }
    };
    scene
        .cluster
        .await_condition("an empty device", HEAL_LIMIT, is_empty_and_failed)
        .expect("freed");
    scene.cluster.stop(HURT).expect("stopped");
    scene.cluster.restart(HURT).expect("it starts without the disk");
    scene
        .cluster
        .await_condition("a failed device", HEAL_LIMIT, is_empty_and_failed)
        .expect("reported");
    scene.await_full_redundancy();
    check(&mut nbd, 0, 2);
    // Unmount the disk before the cluster removes its directory.
    scene.cluster.kill_all().expect("killed");
    drop(disk);
}
