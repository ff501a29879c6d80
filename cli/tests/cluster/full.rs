//! Full devices and file systems. Acknowledged writes survive, rejected writes have no effect, and freeing
//! space restores service.

use std::{
    collections::BTreeSet, fs, os::unix::fs::MetadataExt as _, path::Path, thread, time::Duration,
};

use rand::{RngCore as _, SeedableRng as _, rngs::StdRng, seq::SliceRandom as _};
use rustix::process::{Pid, Signal, kill_process};
use tidewater_cli::{
    harness::{Cluster, ClusterSpec, Daemon, DeviceSpec, wait_until},
    nbd_client::{NbdClient, NbdError},
};
use tidewater_proto::rpc;

use crate::{
    health::await_finding,
    scene::{HEAL_LIMIT, IO_LIMIT, Scene, VOLUME, export, three_servers},
    small_disk::SmallDisk,
    telemetry::{await_output, poll_output},
    tool::{file, run},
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
        if !write_if_room(nbd, index * CHUNK_BYTES, &chunk(seed, index)) {
            return Acknowledged { acknowledged, refused: index };
        }
        acknowledged.insert(index);
    }
    panic!("seed {seed}: more was taken than there is room for");
}

/// Returns false on ENOSPC, and panics on any other error.
pub(crate) fn write_if_room(nbd: &mut NbdClient, offset: u64, data: &[u8]) -> bool {
    match nbd.write(offset, data, false) {
        Ok(()) => true,
        Err(NbdError::Failed { errno: ENOSPC }) => false,
        Err(error) => panic!("offset {offset}: {error}"),
    }
}

/// Repeats `fill`, which writes until it is refused, until `health` reports a full server. The first refusal may not
/// last, because a large write can claim a second slot until it is destaged.
pub(crate) fn fill_until_reported(cluster: &Cluster, mut fill: impl FnMut()) {
    let reported = wait_until("NODE_FULL", HEAL_LIMIT, || {
        fill();
        poll_output(cluster, "health", |health| health.to_string().contains("NODE_FULL"))
    });
    reported.unwrap_or_else(|error| panic!("{error}"));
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
fn full_devices_refuse_writes_keep_acknowledged_data_and_resume_with_space() {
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

    let segments = scene.cluster.segments(scene.volume).expect("listed");
    let is_kept = |segment: &rpc::Segment| {
        segment.members.len() + segment.learners.len() + segment.former.len() == 3
    };
    assert!(segments.iter().all(is_kept), "seed {seed}: servers that fill together evict nothing");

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

#[test]
fn repair_leaves_room_for_writes_unless_redundancy_is_preferred() {
    let spec = ClusterSpec {
        metas: 1,
        journal_bytes: JOURNAL_BYTES,
        repair_delay: Duration::from_secs(1),
        devices: vec![DeviceSpec { capacity_bytes: DEVICE_BYTES, ..DeviceSpec::default() }],
        ..three_servers(2 * SEGMENT_BYTES)
    };
    let mut cluster = Cluster::start(spec).expect("the cluster starts");
    let volume =
        cluster.create_volume(VOLUME, VOLUME_BYTES, 2, rpc::Durability::Sync).expect("created").id;
    let gateway = cluster.add_gateway(&[export()]).expect("a gateway");
    let mut scene = Scene { cluster, gateway, volume };
    let mut nbd = scene.nbd();
    // Eight segments of 29 MiB fit on one server, but not with room for writes.
    for index in (0..256).filter(|index| index % 32 < 29) {
        nbd.write(index * CHUNK_BYTES, &[1; 4096], false).expect("written");
    }
    scene.await_full_redundancy();
    scene.cluster.destage().expect("destaged");
    // The repair delay is shorter than the period at which primaries report sizes.
    let show = format!("volume show {VOLUME}");
    await_output(&scene.cluster, &show, |shown| shown["usedBytes"] == 8 * 29 * CHUNK_BYTES);
    scene.cluster.kill(Daemon::Chunkserver(2)).expect("killed");
    // Each of the other servers stops one segment short.
    wait_until("repair to stop", HEAL_LIMIT, || {
        let finding = await_finding(&scene.cluster, "REPAIR_BLOCKED");
        if finding.contains(" 2 segments") { Ok(()) } else { Err(finding) }
    })
    .expect("two segments stay degraded");
    nbd.write(31 * CHUNK_BYTES, &[2; 4096], false).expect("new data fits");

    let meta = Daemon::Meta(0);
    let path = scene.cluster.directory().join(format!("{meta}.toml"));
    let config = fs::read_to_string(&path).expect("readable");
    fs::write(path, format!("prefer-redundancy = true\n{config}")).expect("written");
    scene.cluster.restart(meta).expect("restarted");
    scene.await_full_redundancy();
}

// ---------- a full file system ----------

/// Slightly more free space than a meta node needs to start.
const META_BYTES_LEFT: u64 = 12 << 20;
/// Too few to start a destage round.
const CHUNKS: u64 = 60;
const ONLY: Daemon = Daemon::Chunkserver(0);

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
    let mut scene =
        Scene::start(ClusterSpec { metas: 3, ..three_servers(SEGMENT_BYTES) }, 4 * SEGMENT_BYTES);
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

/// One chunkserver on a file system of its own, so that no other replica hides a failure.
fn on_small_disk() -> (Scene, SmallDisk) {
    let spec = ClusterSpec {
        chunkservers: 1,
        journal_bytes: JOURNAL_BYTES,
        ..three_servers(VOLUME_BYTES)
    };
    let mut cluster = Cluster::start(spec).expect("the cluster starts");
    cluster.stop(ONLY).expect("stopped");
    let directory = cluster.directory().join(ONLY.to_string());
    use_default_capacity(&directory);
    let disk = SmallDisk::under(directory.clone(), "1G");
    cluster.restart(ONLY).expect("it runs on the small disk");
    wait_until("the ballast", IO_LIMIT, || match fs::metadata(directory.join("ballast")) {
        Ok(file) if file.blocks() * 512 >= 96 << 20 => Ok(()),
        other => Err(format!("{other:?}")),
    })
    .expect("allocated");
    let volume =
        cluster.create_volume(VOLUME, VOLUME_BYTES, 1, rpc::Durability::Sync).expect("created").id;
    let gateway = cluster.add_gateway(&[export()]).expect("a gateway");
    (Scene { cluster, gateway, volume }, disk)
}

pub(crate) fn use_default_capacity(directory: &Path) {
    let path = directory.with_extension("toml");
    let config = fs::read_to_string(&path).expect("readable");
    let others: Vec<_> = config.lines().filter(|line| !line.starts_with("capacity")).collect();
    assert_eq!(
        others.len() + config.matches("[[device]]").count(),
        config.lines().count(),
        "{config}"
    );
    fs::write(&path, others.join("\n")).expect("written");
}

fn write_when_there_is_room(nbd: &mut NbdClient, index: u64, data: &[u8]) {
    let write = || nbd.write(index * CHUNK_BYTES, data, false).map_err(|e| e.to_string());
    wait_until("room", IO_LIMIT, write).expect("written");
}

fn request_destage(cluster: &Cluster) {
    let pid = Pid::from_raw(cluster.pid(ONLY).expect("runs").cast_signed()).expect("a process");
    kill_process(pid, Signal::USR1).expect("signalled");
}

fn log_has(cluster: &Cluster, text: &str) -> Result<(), String> {
    let log = fs::read_to_string(cluster.directory().join(format!("{ONLY}.log"))).expect("a log");
    if log.contains(text) { Ok(()) } else { Err(log) }
}

#[test]
fn a_chunkserver_on_a_full_disk_refuses_new_data_restarts_and_recovers() {
    if !SmallDisk::can_be_had() {
        return;
    }
    let (mut scene, disk) = on_small_disk();
    let mut nbd = scene.nbd();
    let seed = 11;
    // These chunks have no slots yet, and need more than the ballast provides.
    for index in 0..CHUNKS {
        nbd.write(index * CHUNK_BYTES, &[7; 4096], false).expect("written");
    }
    disk.fill();
    await_finding(&scene.cluster, "FILE_SYSTEM_LOW");
    let reported = write_until_full(&mut nbd, seed, (CHUNKS..2 * CHUNKS).collect());
    let check_all = |nbd: &mut NbdClient| {
        check(nbd, seed, &reported);
        for index in 0..CHUNKS {
            let mut data = [0; 4096];
            nbd.read(index * CHUNK_BYTES, &mut data).expect("readable");
            assert!(data == [7; 4096], "chunk {index}");
        }
    };
    await_finding(&scene.cluster, "NODE_FULL");
    check_all(&mut nbd);
    nbd.write(0, &[7; 4096], true).expect("an overwrite needs no space");
    scene.cluster.check_alive().expect("the server runs");

    scene.cluster.kill(ONLY).expect("killed");
    disk.fill();
    scene.cluster.restart(ONLY).expect("it starts on a full file system");
    check_all(&mut nbd);
    disk.make_room();
    for index in 2 * CHUNKS..4 * CHUNKS {
        write_when_there_is_room(&mut nbd, index, &[8; 4096]);
    }
    check_all(&mut nbd);
    scene.cluster.check_alive().expect("the server runs");
    scene.cluster.kill_all().expect("killed");
}

#[test]
fn a_chunkserver_starts_without_free_inodes_and_waits_once_it_has_no_ballast() {
    if !SmallDisk::can_be_had() {
        return;
    }
    let (mut scene, disk) = on_small_disk();
    let ballast = scene.cluster.directory().join(ONLY.to_string()).join("ballast-inodes");
    let mut nbd = scene.nbd();
    nbd.write(0, &[7; 4096], false).expect("written");
    let mut check = || {
        let mut data = [0; 4096];
        nbd.read(0, &mut data).expect("readable");
        assert!(data == [7; 4096]);
    };
    let last = || fs::metadata(ballast.join("47")).map_err(|error| error.to_string());
    wait_until("the ballast of inodes", IO_LIMIT, last).expect("created");
    scene.cluster.kill(ONLY).expect("killed");
    disk.use_up_inodes();
    scene.cluster.restart(ONLY).expect("it starts without free inodes");
    check();

    scene.cluster.kill(ONLY).expect("killed");
    fs::remove_dir_all(&ballast).expect("removed");
    disk.use_up_inodes();
    scene.cluster.launch(ONLY).expect("launched");
    let waits = |cluster: &Cluster| log_has(cluster, "the start waits for space");
    scene.cluster.await_condition("the wait", HEAL_LIMIT, waits).expect("the server runs");
    disk.free_inodes();
    scene.cluster.await_up(ONLY).expect("it starts by itself");
    check();
    scene.cluster.kill_all().expect("killed");
}

#[test]
fn a_catalog_without_any_space_serves_reads_and_recovers() {
    if !SmallDisk::can_be_had() {
        return;
    }
    let (mut scene, disk) = on_small_disk();
    let mut nbd = scene.nbd();
    let mut data = chunk(13, 0);
    nbd.write(0, &data, false).expect("written");
    // Allocate the chunk's slot before the disk fills. Otherwise destaging stalls on that allocation,
    // and never reaches the catalog write that this test expects to fail.
    scene.cluster.destage().expect("destaged");
    // Take away the ballast and the space that the catalog has preallocated beyond the ends of its logs.
    disk.fill();
    scene.cluster.pause(ONLY).expect("paused");
    let script = "cd \"$0\" && rm ballast && truncate -s +0 catalog/*.log && sync -f .";
    run("sh", &["-c", script, &file(scene.cluster.directory(), &ONLY.to_string())]);
    disk.fill();
    scene.cluster.resume(ONLY).expect("resumed");
    data[..4096].fill(9);
    let waits = scene.cluster.await_condition("the catalog to fill", HEAL_LIMIT, |cluster| {
        nbd.write(0, &data[..4096], false).expect("overwritten");
        request_destage(cluster);
        log_has(cluster, "catalog writes wait")
    });
    waits.expect("the server runs");
    let check = |nbd: &mut NbdClient| {
        let mut back = vec![0; data.len()];
        nbd.read(0, &mut back).expect("readable");
        assert!(back == data);
    };
    check(&mut nbd);
    disk.make_room();
    // Small writes wrap the journal only if destaging works again.
    for _ in 0..JOURNAL_BYTES >> 15 {
        write_when_there_is_room(&mut nbd, 1, &data[..48 << 10]);
    }
    scene.cluster.check_alive().expect("the server runs");
    scene.cluster.kill(ONLY).expect("killed");
    scene.cluster.restart(ONLY).expect("restarted");
    check(&mut nbd);
    scene.cluster.kill_all().expect("killed");
}

#[test]
fn a_chunkserver_with_the_default_capacity_refuses_writes_before_its_file_system_is_full() {
    if !SmallDisk::can_be_had() {
        return;
    }
    // With only two replicas, a segment cannot continue by dropping the one whose disk is full.
    let spec = ClusterSpec {
        chunkservers: 2,
        journal_bytes: JOURNAL_BYTES,
        ..three_servers(VOLUME_BYTES)
    };
    let mut cluster = Cluster::start(spec).expect("the cluster starts");
    let volume =
        cluster.create_volume(VOLUME, VOLUME_BYTES, 2, rpc::Durability::Sync).expect("created").id;
    let gateway = cluster.add_gateway(&[export()]).expect("a gateway");
    let mut scene = Scene { cluster, gateway, volume };
    let small = Daemon::Chunkserver(1);
    scene.cluster.stop(small).expect("stopped");
    let directory = scene.cluster.directory().join(small.to_string());
    use_default_capacity(&directory);
    let disk = SmallDisk::under(directory, "400M");
    scene.cluster.restart(small).expect("it runs on the small disk");
    let mut nbd = scene.nbd();
    nbd.write(0, &[1; 4096], false).expect("placed");
    scene.await_full_redundancy();

    let seed = 12;
    let reported = write_until_full(&mut nbd, seed, (1..VOLUME_BYTES / CHUNK_BYTES).collect());
    assert!(reported.acknowledged.len() >= 200, "{} chunks fit", reported.acknowledged.len());
    let mut unwritten = (1..VOLUME_BYTES / CHUNK_BYTES)
        .filter(|index| *index != reported.refused && !reported.acknowledged.contains(index))
        .peekable();
    fill_until_reported(&scene.cluster, || {
        while unwritten.next_if(|i| write_if_room(&mut nbd, i * CHUNK_BYTES, &[1; 4096])).is_some()
        {
        }
    });
    scene.cluster.check_alive().expect("the server runs");
    scene.cluster.restart(small).expect("it starts while full");
    scene.await_full_redundancy();
    check(&mut nbd, seed, &reported);
    // Unmount the disk before the cluster removes its directory.
    scene.cluster.kill_all().expect("killed");
    drop(disk);
}

#[test]
fn devices_on_one_file_system_share_its_space() {
    if !SmallDisk::can_be_had() {
        return;
    }
    let device = |name: &str| DeviceSpec { name: name.to_owned(), ..DeviceSpec::default() };
    let spec = ClusterSpec {
        chunkservers: 1,
        journal_bytes: JOURNAL_BYTES,
        devices: vec![device("a"), device("b")],
        ..three_servers(SEGMENT_BYTES)
    };
    let mut cluster = Cluster::start(spec).expect("the cluster starts");
    cluster.stop(ONLY).expect("stopped");
    let directory = cluster.directory().join(ONLY.to_string());
    use_default_capacity(&directory);
    let _disk = SmallDisk::under(directory, "400M");
    cluster.restart(ONLY).expect("it runs on the small disk");
    let devices = cluster.server(ONLY).expect("registered").devices;
    assert!(devices.iter().all(|d| (100..200).contains(&(d.capacity_bytes >> 20))), "{devices:?}");
    cluster.kill_all().expect("killed");
}
