//! Full devices and file systems. Acknowledged writes survive, rejected writes have no effect, and freeing
//! space restores service.

use std::{collections::BTreeSet, fs, thread};

use rand::{RngCore as _, SeedableRng as _, rngs::StdRng, seq::SliceRandom as _};
use tidewater_cli::{
    harness::{Cluster, ClusterSpec, Daemon, DeviceSpec, wait_until},
    nbd_client::{NbdClient, NbdError},
};
use tidewater_proto::rpc;

use crate::{
    health::await_finding,
    scene::{HEAL_LIMIT, IO_LIMIT, Scene, VOLUME, three_servers},
    small_disk::SmallDisk,
};

const SEGMENT_BYTES: u64 = 16 << 20;
const CHUNK_BYTES: u64 = 1 << 20;
const JOURNAL_BYTES: u64 = 32 << 20;
/// As in errno.h.
const ENOSPC: u32 = 28;

// ---------- a full cluster ----------

/// Twice what the devices can take.
const VOLUME_BYTES: u64 = 512 << 20;
const DEVICE_BYTES: u64 = 256 << 20;
const WRITERS: u64 = 4;

fn chunk(seed: u64, index: u64) -> Vec<u8> {
    let mut data = vec![0; CHUNK_BYTES as usize];
    StdRng::seed_from_u64(seed ^ (index << 16)).fill_bytes(&mut data);
    data
}

/// Chunk indices of a writer's acknowledged writes and of its rejected write.
struct Acknowledged {
    acknowledged: BTreeSet<u64>,
    refused: u64,
}

/// Writes chunks in a random order until one is refused.
fn write_until_full(nbd: &mut NbdClient, seed: u64, mut chunks: Vec<u64>) -> Acknowledged {
    chunks.shuffle(&mut StdRng::seed_from_u64(seed));
    let mut acknowledged = BTreeSet::new();
    for index in chunks {
        match nbd.write(index * CHUNK_BYTES, &chunk(seed, index), false) {
            Ok(()) => acknowledged.insert(index),
            Err(NbdError::Failed { errno: ENOSPC }) => {
                return Acknowledged { acknowledged, refused: index };
            }
            Err(error) => panic!("seed {seed}, chunk {index}: {error}"),
        };
    }
    panic!("seed {seed}: more was taken than there is room for");
}

fn check(nbd: &mut NbdClient, seed: u64, reported: &Acknowledged) {
    let mut data = vec![0; CHUNK_BYTES as usize];
    for &index in &reported.acknowledged {
        nbd.read(index * CHUNK_BYTES, &mut data).expect("readable");
        assert!(data == chunk(seed, index), "seed {seed}: chunk {index} was acknowledged");
    }
    nbd.read(reported.refused * CHUNK_BYTES, &mut data).expect("readable");
    assert!(data.iter().all(|b| *b == 0), "seed {seed}: chunk {} was refused", reported.refused);
}

#[test]
fn full_devices_refuse_writes_keep_what_they_acknowledged_and_take_more_when_there_is_room() {
    let seed = tidewater_proto::testing::seed() % (1 << 32);
    let spec = ClusterSpec {
        metas: 1,
        journal_bytes: JOURNAL_BYTES,
        devices: vec![DeviceSpec { capacity_bytes: DEVICE_BYTES, ..DeviceSpec::default() }],
        ..three_servers(SEGMENT_BYTES)
    };
    let mut scene = Scene::start(spec, VOLUME_BYTES);
    let mut nbd = scene.nbd();
    // Place all segments first, so that later errors come from chunkservers and not from placement.
    for segment in 0..VOLUME_BYTES / SEGMENT_BYTES {
        nbd.write(segment * SEGMENT_BYTES, &[1; 4096], false).expect("placed");
        nbd.trim(segment * SEGMENT_BYTES, CHUNK_BYTES as u32).expect("trimmed");
    }
    let server = scene.server();
    let writers = (0..WRITERS).map(|id| {
        let chunks = (0..VOLUME_BYTES / CHUNK_BYTES).filter(|i| i % WRITERS == id).collect();
        thread::spawn(move || {
            let mut nbd = NbdClient::connect(server, VOLUME, IO_LIMIT).expect("accepts");
            write_until_full(&mut nbd, seed, chunks)
        })
    });
    let writers: Vec<_> = writers.collect();
    let reported: Vec<_> = writers.into_iter().map(|w| w.join().expect("no write fails")).collect();
    scene.cluster.check_alive().unwrap_or_else(|e| panic!("seed {seed}: a full server ended: {e}"));
    for reported in &reported {
        check(&mut nbd, seed, reported);
    }

    // Free more space than the rejected write needs.
    for index in &reported[0].acknowledged {
        nbd.trim(index * CHUNK_BYTES, CHUNK_BYTES as u32).expect("trimmed");
    }
    let later = reported[0].refused;
    wait_until("room", IO_LIMIT, || {
        nbd.write(later * CHUNK_BYTES, &chunk(seed, later), true).map_err(|e| e.to_string())
    })
    .unwrap_or_else(|e| panic!("seed {seed}: {e}"));

    scene.cluster.kill_all().expect("killed");
    scene.cluster.start_all().expect("started");
    let mut nbd = scene.nbd();
    for reported in &reported[1..] {
        check(&mut nbd, seed, reported);
    }
    let mut data = vec![0; CHUNK_BYTES as usize];
    nbd.read(later * CHUNK_BYTES, &mut data).expect("readable");
    assert!(data == chunk(seed, later), "seed {seed}: what was taken at last is there");
}

// ---------- a full file system ----------

/// Slightly more free space than a meta node needs to start.
const META_BYTES_LEFT: u64 = 12 << 20;
/// Chunks written in total: four times the journal size.
const CHUNKS: u64 = 128;

/// Repeats `load` until the process exits. Returns its exit status and log tail.
fn await_end(cluster: &mut Cluster, daemon: Daemon, mut load: impl FnMut(&Cluster)) -> String {
    let ended = wait_until(&format!("{daemon} to stop"), HEAL_LIMIT, || {
        load(cluster);
        match cluster.check_alive() {
            Err(ended) => Ok(ended.to_string()),
            Ok(()) => Err("all run".to_owned()),
        }
    });
    let output = ended.expect("it stops");
    assert!(output.starts_with(&daemon.to_string()), "{output}");
    cluster.kill(daemon).expect("it has ended");
    output
}

/// A registration that takes some hundred KiB of a meta node's disk.
fn large_program(number: u64) -> rpc::RegisterProgramRequest {
    let instance = |i: u64| rpc::Instance { id: format!("{i:0250}"), ..rpc::Instance::default() };
    rpc::RegisterProgramRequest {
        name: format!("p{number}"),
        instances: (0..1_000).map(instance).collect(),
    }
}

#[test]
fn a_meta_node_on_a_full_disk_stops_and_the_others_continue() {
    if !SmallDisk::can_be_had() {
        return;
    }
    let mut scene = Scene::start(three_servers(SEGMENT_BYTES), 4 * SEGMENT_BYTES);
    let leader = scene.cluster.await_leader().expect("a leader");
    let hurt = (0..3).map(Daemon::Meta).find(|daemon| *daemon != leader).expect("a follower");
    scene.cluster.stop(hurt).expect("stopped");
    let disk = SmallDisk::under(scene.cluster.directory().join(hurt.to_string()), "96M");
    disk.fill();
    disk.leave(META_BYTES_LEFT);
    scene.cluster.restart(hurt).expect("it runs on the small disk");
    let mut created = 0;
    let output = await_end(&mut scene.cluster, hurt, |cluster| {
        created += 1;
        let registered = cluster.control().register_program(large_program(created));
        cluster.block_on(registered).expect("the others take it");
    });
    assert!(output.to_lowercase().contains("space"), "the log must name the cause: {output}");

    scene.cluster.await_leader().expect("the others go on");
    let mut nbd = scene.nbd();
    nbd.write(3 * SEGMENT_BYTES, &[7; 4096], true).expect("placed without it");
    disk.make_room();
    scene.cluster.restart(hurt).expect("it runs again");
    scene.cluster.await_caught_up(hurt, HEAL_LIMIT).expect("and follows");
    // Unmount the disk before the cluster removes its directory.
    scene.cluster.kill_all().expect("killed");
    drop(disk);
}

#[test]
fn a_chunkserver_on_a_full_disk_stops_and_io_continues() {
    if !SmallDisk::can_be_had() {
        return;
    }
    let spec = ClusterSpec { journal_bytes: JOURNAL_BYTES, ..three_servers(SEGMENT_BYTES) };
    let mut scene = Scene::start(spec, CHUNKS * CHUNK_BYTES);
    let mut nbd = scene.nbd();
    for segment in 0..CHUNKS * CHUNK_BYTES / SEGMENT_BYTES {
        nbd.write(segment * SEGMENT_BYTES, &[1; 4096], false).expect("placed, while all are there");
    }
    let hurt = Daemon::Chunkserver(1);
    scene.cluster.stop(hurt).expect("stopped");
    let disk = SmallDisk::under(scene.cluster.directory().join(hurt.to_string()), "512M");
    scene.cluster.restart(hurt).expect("it runs on the small disk");
    scene.await_full_redundancy();
    disk.fill();
    let warning = await_finding(&scene.cluster, "FILE_SYSTEM_LOW");
    assert!(warning.contains("has 0 MiB left"), "{warning}");
    let seed = 11;
    for index in 0..CHUNKS {
        nbd.write(index * CHUNK_BYTES, &chunk(seed, index), false).expect("taken by the others");
    }
    let output = await_end(&mut scene.cluster, hurt, |_| ());
    assert!(
        output.contains("no space left on the file system"),
        "the log must name the cause: {output}"
    );
    let mut data = vec![0; CHUNK_BYTES as usize];
    for index in 0..CHUNKS {
        nbd.read(index * CHUNK_BYTES, &mut data).expect("readable");
        assert!(data == chunk(seed, index), "chunk {index}");
    }
    disk.make_room();
    scene.cluster.restart(hurt).expect("it runs again");
    scene.await_full_redundancy();
    // Unmount the disk before the cluster removes its directory.
    scene.cluster.kill_all().expect("killed");
    drop(disk);
}

#[test]
fn a_chunkserver_with_the_default_capacity_refuses_writes_before_its_file_system_is_full() {
    if !SmallDisk::can_be_had() {
        return;
    }
    let spec =
        ClusterSpec { metas: 1, journal_bytes: JOURNAL_BYTES, ..three_servers(VOLUME_BYTES) };
    let mut scene = Scene::start(spec, VOLUME_BYTES);
    let small = Daemon::Chunkserver(1);
    scene.cluster.stop(small).expect("stopped");
    let directory = scene.cluster.directory().join(small.to_string());
    let path = directory.with_extension("toml");
    let config = fs::read_to_string(&path).expect("readable");
    let others: Vec<_> = config.lines().filter(|line| !line.starts_with("capacity")).collect();
    assert_eq!(others.len() + 1, config.lines().count(), "{config}");
    fs::write(&path, others.join("\n")).expect("written");
    let disk = SmallDisk::under(directory, "400M");
    scene.cluster.restart(small).expect("it runs on the small disk");
    let mut nbd = scene.nbd();
    nbd.write(0, &[1; 4096], false).expect("placed");
    scene.await_full_redundancy();

    let seed = 12;
    let reported = write_until_full(&mut nbd, seed, (1..VOLUME_BYTES / CHUNK_BYTES).collect());
    assert!(reported.acknowledged.len() >= 200, "{} chunks fit", reported.acknowledged.len());
    await_finding(&scene.cluster, "NODE_FULL");
    scene.cluster.check_alive().expect("the server runs");
    scene.cluster.restart(small).expect("it starts while full");
    scene.await_full_redundancy();
    check(&mut nbd, seed, &reported);
    // Unmount the disk before the cluster removes its directory.
    scene.cluster.kill_all().expect("killed");
    drop(disk);
}
