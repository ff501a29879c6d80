//! Snapshots and clones on real processes, through the CLI, the library and a gateway.

mod blocks;
mod chunks;
mod confirmations;
mod cost;
mod database;
mod faults;
pub(crate) mod groups;
pub(crate) mod jobs;
pub(crate) mod policies;
mod rebuilt;
mod standby;

use std::{
    fs,
    os::unix::fs::FileExt as _,
    sync::atomic::{AtomicU64, Ordering},
    time::Duration,
};

use rand::{Rng as _, RngCore as _, SeedableRng as _, rngs::StdRng};
use serde_json::{Value, json};
use tidewater_cli::{
    harness::{Cluster, ClusterSpec, Daemon, DeviceSpec, ExportSpec},
    nbd_client::{NbdClient, NbdError},
};
use tidewater_client::{BlockDevice as _, BlockDeviceExt as _, BlockError, Kind, Open, Volume};
use tidewater_proto::rpc::{self, Durability};

use crate::{
    binary::tidewater,
    golden::pin,
    migration::run,
    observe::metric,
    on_tls::reran_on_tls,
    operations::{SNAPSHOTS, section},
    scene::{IO_LIMIT, three_servers},
    shell::Shell,
    tool::have,
};

const MIB: usize = 1 << 20;
const BLOCK: usize = 4096;
const SEGMENT: usize = 2 * MIB;
const SIZE: usize = 3 * SEGMENT;
const LIMIT: Duration = Duration::from_mins(2);

fn spec(chunkservers: usize) -> ClusterSpec {
    ClusterSpec { chunkservers, ..three_servers(SEGMENT as u64) }
}

fn ok(cluster: &Cluster, command: &str) -> Value {
    run(cluster, command).expect_code(0).json()
}

/// Runs a command and pins the fields of its output.
fn pinned(cluster: &Cluster, verb: &str, args: &str) -> Value {
    let printed = ok(cluster, format!("{verb} {args}").trim_end());
    pin("snapshot", verb, &printed);
    printed
}

fn refused(cluster: &Cluster, command: &str, code: i32, expected: &str) {
    let ran = run(cluster, command).expect_code(code);
    assert!(ran.stderr.contains(expected), "{command}: {}", ran.stderr);
}

fn await_output(cluster: &mut Cluster, command: &str, wanted: impl Fn(&Value) -> bool) -> Value {
    let found = cluster.await_condition(command, LIMIT, |cluster| {
        let ran = run(cluster, command);
        serde_json::from_str(&ran.stdout).ok().filter(&wanted).ok_or(ran.stdout + &ran.stderr)
    });
    found.unwrap_or_else(|error| panic!("{error}"))
}

fn await_freed(cluster: &mut Cluster, volume: &str) {
    let freed = cluster.await_condition("deleted snapshots to be freed", LIMIT, |cluster| {
        let request = rpc::ListSnapshotsRequest { volume: volume.to_owned() };
        match cluster.block_on(cluster.control().list_snapshots(request)) {
            Ok(reply) if reply.freeing_segments == 0 => Ok(()),
            other => Err(format!("{other:?}")),
        }
    });
    freed.unwrap_or_else(|error| panic!("{error}"));
}

fn open(cluster: &Cluster, name: &str, options: Open) -> Volume {
    let opened = cluster.control().volume(name).open(options.io_timeout(IO_LIMIT));
    cluster.block_on(opened).unwrap_or_else(|error| panic!("{error}"))
}

fn contents(cluster: &Cluster, name: &str) -> Vec<u8> {
    let volume = open(cluster, name, Open::read_only());
    let mut data = vec![0; volume.info().size_bytes as usize];
    cluster.block_on(volume.read_into(0, &mut data)).unwrap_or_else(|e| panic!("{name}: {e}"));
    cluster.block_on(volume.close()).unwrap();
    data
}

#[track_caller]
fn assert_contents(cluster: &Cluster, name: &str, expected: &[u8]) {
    let found = contents(cluster, name);
    assert_eq!(found.len(), expected.len(), "size of {name}");
    let differs = found.chunks(BLOCK).zip(expected.chunks(BLOCK)).position(|(a, b)| a != b);
    assert_eq!(differs, None, "first wrong block of {name}");
}

/// An attached volume and the contents that it must have.
struct Writer {
    volume: Volume,
    data: Vec<u8>,
    random: StdRng,
}

impl Writer {
    fn create(cluster: &Cluster, name: &str, size: usize, durability: Durability) -> Self {
        cluster.create_volume(name, size as u64, 3, durability).unwrap();
        Self::open(cluster, name, vec![0; size])
    }

    fn open(cluster: &Cluster, name: &str, data: Vec<u8>) -> Self {
        // Each open gets its own sequence, so that a clone's writes differ from its parent's.
        static OPENS: AtomicU64 = AtomicU64::new(0);
        let seed = tidewater_proto::testing::seed() ^ (OPENS.fetch_add(1, Ordering::Relaxed) << 32);
        let volume = open(cluster, name, Open::exclusive());
        Self { volume, data, random: StdRng::seed_from_u64(seed) }
    }

    fn try_write(&mut self, cluster: &Cluster, at: usize, len: usize) -> Result<(), BlockError> {
        let mut new = vec![0; len];
        self.random.fill_bytes(&mut new);
        cluster.block_on(self.volume.write_at(at as u64, new.clone()))?;
        self.data[at..][..len].copy_from_slice(&new);
        Ok(())
    }

    fn write(&mut self, cluster: &Cluster, at: usize, len: usize) {
        self.try_write(cluster, at, len).unwrap();
    }

    fn discard(&mut self, cluster: &Cluster, at: usize, len: usize) {
        cluster.block_on(self.volume.discard(at as u64..(at + len) as u64)).unwrap();
        self.data[at..][..len].fill(0);
    }

    /// Writes a few sectors of every chunk.
    fn scribble(&mut self, cluster: &Cluster) {
        for chunk in 0..self.data.len() / MIB {
            let at = chunk * MIB + self.random.random_range(0..2_000) * 512;
            self.write(cluster, at, 5 * 512);
        }
    }

    fn close(self, cluster: &Cluster) -> Vec<u8> {
        cluster.block_on(self.volume.close()).unwrap();
        self.data
    }
}

fn mibs(value: &Value) -> u64 {
    value.as_u64().expect("a number") / MIB as u64
}

#[test]
fn snapshots_are_read_compared_rolled_back_and_freed() {
    let mut cluster = Cluster::start(spec(3)).unwrap();
    let c = &cluster;
    let mut v = Writer::create(c, "v", SIZE, Durability::Flush);
    v.write(c, 0, 3 * MIB);
    pinned(c, "snapshot create", "v@a");
    let a = v.data.clone();
    // An overwrite, a write to a hole, and one to a segment that the snapshot does not have.
    for at in [512, 3 * MIB, 5 * MIB] {
        v.write(c, at, BLOCK);
    }
    ok(c, "snapshot create v@b");
    let b = v.data.clone();
    v.discard(c, 0, 2 * MIB);
    for (name, expected) in [("v@a", &a), ("v@b", &b), ("v", &v.data)] {
        assert_contents(c, name, expected);
    }

    let range = |first, count| json!({ "offset": first * MIB, "bytes": count * MIB });
    let changed = pinned(c, "snapshot diff", "v@a --to b");
    assert_eq!(changed["items"], json!([range(0, 1), range(3, 1), range(5, 1)]));
    assert_eq!(ok(c, "snapshot diff v@b")["items"], json!([range(0, 2)]));
    let used = ok(c, "volume du v");
    let sizes = ["dataBytes", "snapshotBytes", "storedBytes"].map(|field| mibs(&used[field]));
    assert_eq!(sizes, [3, 4, 21], "{used:#}");
    assert_eq!([0, 1].map(|i| &used["snapshots"][i]["exclusiveBytes"]), [2 * BLOCK, 0]);
    assert_eq!(pinned(c, "snapshot list", "")["items"][1]["name"], "b");
    refused(c, "snapshot create v@a", 4, "exists");
    refused(c, "snapshot show v@c", 3, "no snapshot");
    refused(c, "snapshot create v", 2, "VOLUME@NAME");
    refused(c, "snapshot rollback v@a --confirm v", 4, "attached");
    refused(c, "snapshot rollback v@a --confirm v", 4, "tidewater attach detach SESSION");
    v.close(c);

    ok(c, "volume resize v 8MiB");
    let mut v = Writer::open(c, "v", vec![0; 8 * MIB]);
    v.write(c, 7 * MIB, BLOCK);
    v.close(c);
    pinned(c, "snapshot rollback", "v@a --confirm v");
    assert_contents(c, "v", &[&a[..], &vec![0; 2 * MIB]].concat());

    let gateway = cluster.add_gateway(&[ExportSpec::exclusive("v@b")]).unwrap();
    let mut nbd = NbdClient::connect(cluster.address(gateway), "v@b", IO_LIMIT).unwrap();
    pinned(&cluster, "snapshot delete", "v@a --confirm v");
    await_freed(&mut cluster, "v");
    let mut read = vec![0; SIZE];
    nbd.read(0, &mut read).unwrap();
    assert!(read == b, "the export differs from the snapshot");
    assert!(matches!(nbd.write(0, &[1; BLOCK], false), Err(NbdError::Failed { errno: 1 })));
    ok(&cluster, "snapshot delete v@b --confirm v");
    await_freed(&mut cluster, "v");
    assert!(nbd.read(0, &mut read).is_err(), "a deleted snapshot is unreadable");

    pinned(&cluster, "snapshot schedule set", "v --every 1s --keep 1");
    pinned(&cluster, "snapshot schedule list", "");
    let first =
        await_output(&mut cluster, "snapshot list v", |l| l["items"][0]["state"] == "ready");
    await_output(&mut cluster, "snapshot list v", |list| {
        list["items"][0]["scheduled"] == true && list["items"][0]["id"] != first["items"][0]["id"]
    });
    pinned(&cluster, "snapshot schedule remove", "v");
}

#[test]
fn clones_inherit_diverge_and_are_flattened_while_in_use() {
    let mut cluster = Cluster::start(spec(3)).unwrap();
    let c = &cluster;
    let mut v = Writer::create(c, "v", SIZE + BLOCK, Durability::Sync);
    v.write(c, MIB, SIZE + BLOCK - MIB);
    ok(c, "snapshot create v@gold");
    let gold = v.data.clone();
    assert_eq!(pinned(c, "snapshot clone", "v@gold one")["parent"], "v@gold");
    v.scribble(c);
    assert_contents(c, "one", &gold);

    let mut one = Writer::open(c, "one", gold.clone());
    one.write(c, 2 * MIB - 512, 1024);
    one.discard(c, 4 * MIB + BLOCK, 2 * MIB - BLOCK);
    ok(c, "snapshot create one@s");
    let at_s = one.data.clone();
    ok(c, "snapshot clone one@s two");
    one.write(c, MIB, BLOCK);
    one.write(c, SIZE, 512);
    let mut two = Writer::open(c, "two", at_s.clone());
    two.write(c, 3 * MIB, BLOCK);
    for (name, expected) in
        [("one", &one.data), ("one@s", &at_s), ("two", &two.data), ("v@gold", &gold)]
    {
        assert_contents(c, name, expected);
    }
    let runs = c.block_on(two.volume.extents(0..SEGMENT as u64)).unwrap();
    assert_eq!(runs.iter().map(|run| run.data).collect::<Vec<_>>(), [false, true]);
    assert_eq!(pinned(c, "snapshot show", "v@gold")["clones"], json!(["one"]));
    refused(c, "snapshot delete v@gold --confirm v", 4, "one");
    refused(c, "volume flatten one", 4, "delete the snapshots");
    refused(c, "volume flatten v", 4, "not a clone");

    assert!(pinned(c, "volume flatten", "two")["parent"].is_null());
    ok(c, "snapshot delete one@s --confirm one");
    ok(c, "volume flatten one");
    ok(c, "snapshot delete v@gold --confirm v");
    await_freed(&mut cluster, "v");
    for (name, mut clone) in [("one", one), ("two", two)] {
        let mut read = vec![0; gold.len()];
        cluster.block_on(clone.volume.read_into(0, &mut read)).unwrap();
        assert!(read == clone.data, "{name} differs in the session that began as a clone's");
        clone.scribble(&cluster);
        assert_contents(&cluster, name, &clone.close(&cluster));
    }
}

#[test]
fn copy_on_write_without_space_fails_the_writer_until_the_snapshot_is_deleted() {
    let devices = vec![DeviceSpec { capacity_bytes: 64 << 20, ..DeviceSpec::default() }];
    let spec = ClusterSpec { devices, shards: 1, segment_bytes: 32 << 20, ..spec(3) };
    let mut cluster = Cluster::start(spec).unwrap();
    let mut v = Writer::create(&cluster, "v", 32 * MIB, Durability::Sync);
    v.scribble(&cluster);
    ok(&cluster, "snapshot create v@s");
    let kept = v.data.clone();
    let failure = |chunk| v.try_write(&cluster, chunk * MIB, MIB).err().map(|e| (chunk, e));
    let (chunk, error) = (0..32).find_map(failure).expect("two copies do not fit");
    assert_eq!(error.kind, Kind::NoSpace, "{error}");
    v.write(&cluster, BLOCK, BLOCK);
    assert_contents(&cluster, "v@s", &kept);
    assert_contents(&cluster, "v", &v.data);

    ok(&cluster, "snapshot delete v@s --confirm v");
    await_freed(&mut cluster, "v");
    v.write(&cluster, chunk * MIB, MIB);
    let mut w = Writer::create(&cluster, "w", 20 * MIB, Durability::Sync);
    for chunk in 0..20 {
        let write =
            |cluster: &Cluster| w.try_write(cluster, chunk * MIB, BLOCK).map_err(|e| e.to_string());
        cluster.await_condition("the snapshot's space", LIMIT, write).unwrap();
    }
}

/// Stops a chunkserver and checks its directory, including for leaked versions.
fn verify_store(cluster: &mut Cluster, daemon: Daemon) {
    cluster.kill(daemon).unwrap();
    let directory = cluster.directory().join(daemon.to_string());
    tidewater(&["debug", "verify-store", directory.to_str().unwrap()]).expect_code(0);
}

#[test]
fn snapshots_survive_failover_rebuild_migration_and_corruption() {
    let repair_delay = Duration::from_secs(1);
    let spec = ClusterSpec { repair_delay, scrub_bytes_per_second: Some(16 << 20), ..spec(6) };
    let mut cluster = Cluster::start(spec).unwrap();
    let daemons: Vec<_> = (0..6).map(Daemon::Chunkserver).collect();
    let ids: Vec<_> =
        daemons.iter().map(|&daemon| cluster.server_run(daemon).unwrap().server).collect();
    let mut v = Writer::create(&cluster, "v", SIZE, Durability::Sync);
    let volume = ok(&cluster, "volume show v")["id"].as_u64().unwrap();
    let migrate = |cluster: &Cluster, to: &[u64]| {
        ok(
            cluster,
            &format!("volume migrate v --to {},{},{} --probation 0s --wait", to[0], to[1], to[2]),
        )
    };
    migrate(&cluster, &ids[..3]);
    // The last two servers get their replicas from the migration, whose verification destages them.
    let set_last = |cluster: &Cluster, verb: &str| {
        for id in &ids[4..] {
            ok(cluster, &format!("node {verb} {id}"));
        }
    };
    set_last(&cluster, "cordon");
    v.write(&cluster, 0, SIZE - MIB);
    let mut taken = Vec::new();
    let mut take = |cluster: &Cluster, v: &mut Writer| {
        // These writes wait for any failover, for which a snapshot would allow only 15 s.
        for offset in (0..SIZE).step_by(SEGMENT) {
            v.write(cluster, offset, BLOCK);
        }
        let label = format!("v@s{}", taken.len());
        ok(cluster, &format!("snapshot create {label}"));
        taken.push((label, v.data.clone()));
        v.scribble(cluster);
        for (label, data) in &taken {
            assert_contents(cluster, label, data);
        }
    };
    take(&cluster, &mut v);
    cluster.kill(daemons[0]).unwrap();
    take(&cluster, &mut v);
    cluster.await_full_redundancy(volume, LIMIT).unwrap();
    set_last(&cluster, "uncordon");
    migrate(&cluster, &ids[3..]);
    cluster.kill_together(&daemons[1..3]).unwrap();
    cluster.restart(daemons[3]).unwrap();
    take(&cluster, &mut v);

    // Only the first snapshot has this block. A freed slot may still hold it too.
    let mut blocks = taken[0].1.chunks(BLOCK).zip(taken[1].1.chunks(BLOCK));
    let (block, _) = blocks.find(|(old, new)| old != new).unwrap();
    let slots = cluster.directory().join(format!("{}/d0/slots", daemons[4]));
    let stored = fs::read(&slots).unwrap();
    let file = fs::File::options().write(true).open(slots).unwrap();
    for (at, _) in
        (0..).step_by(BLOCK).zip(stored.chunks(BLOCK)).filter(|(_, found)| *found == block)
    {
        file.write_all_at(&[!block[0]], at).unwrap();
    }
    file.sync_all().unwrap();
    let repaired = cluster.await_condition("the scrub to repair a version", LIMIT, |cluster| {
        let repaired_blocks = metric(cluster, daemons[4], "tidewater_mended_blocks_total");
        if repaired_blocks > 0.0 { Ok(()) } else { Err("none yet".to_owned()) }
    });
    repaired.unwrap();
    ok(&cluster, "snapshot delete v@s1 --confirm v");
    await_freed(&mut cluster, "v");
    for (label, data) in [&taken[0], &taken[2]] {
        assert_contents(&cluster, label, data);
    }
    assert_contents(&cluster, "v", &v.close(&cluster));
    cluster.await_full_redundancy(volume, LIMIT).unwrap();
    verify_store(&mut cluster, daemons[4]);
}

#[test]
fn snapshots_move_between_tiers_with_their_volume() {
    let hdd = DeviceSpec { name: "hdd".into(), tier: rpc::Tier::Hdd, ..DeviceSpec::default() };
    let nvme = DeviceSpec { tier: rpc::Tier::Nvme, ..DeviceSpec::default() };
    let mut cluster = Cluster::start(ClusterSpec { devices: vec![nvme, hdd], ..spec(3) }).unwrap();
    let mut v = Writer::create(&cluster, "v", SEGMENT, Durability::Sync);
    v.write(&cluster, 0, SEGMENT);
    ok(&cluster, "snapshot create v@s");
    let kept = v.data.clone();
    v.scribble(&cluster);
    for tier in ["hdd", "nvme"] {
        ok(&cluster, &format!("tier policy set --volume v --pin {tier}"));
        // Each replica has two live chunks, the version table, the block index and a pack.
        await_output(&mut cluster, "tier status", |status| {
            status["volumes"][0]["tierBytes"][tier] == 3 * 5 * MIB
        });
        assert_contents(&cluster, "v@s", &kept);
    }
    assert_contents(&cluster, "v", &v.data);
}

#[test]
fn a_metadata_restore_recovers_later_snapshots_and_refuses_deleted_ones() {
    let mut cluster = Cluster::start(spec(3)).unwrap();
    let mut v = Writer::create(&cluster, "v", SIZE, Durability::Sync);
    let mut take = |cluster: &Cluster, name: &str| {
        v.scribble(cluster);
        let id = ok(cluster, &format!("snapshot create v@{name}"))["items"][0]["id"].clone();
        (id, v.data.clone())
    };
    let (_, kept) = take(&cluster, "kept");
    take(&cluster, "deleted");
    ok(&cluster, "snapshot clone v@kept clone");
    ok(&cluster, &format!("cluster backup {}/backup", cluster.directory().display()));
    ok(&cluster, "snapshot delete v@deleted --confirm v");
    let (later, later_data) = take(&cluster, "later");
    await_freed(&mut cluster, "v");
    let mut clone = Writer::open(&cluster, "clone", kept.clone());
    clone.write(&cluster, MIB, BLOCK);
    let cloned = clone.close(&cluster);
    let live = v.close(&cluster);

    // Restarting the chunkservers leaves the version tables as the only evidence.
    cluster.kill(Daemon::Meta(0)).unwrap();
    let shell = Shell::new(cluster.directory());
    let directory = cluster.directory().display().to_string();
    let address = cluster.endpoints()[0].clone();
    let flags = format!("--data-dir {directory}/restored --id 99 --listen {address}");
    shell.await_code(
        &format!("tidewater meta restore {flags} --backup {directory}/backup --servers 3"),
        0,
    );
    let servers = [0, 1, 2].map(Daemon::Chunkserver);
    cluster.kill_together(&servers).unwrap();
    let _meta = shell.start(&format!("tidewater meta run {flags}"));
    for daemon in servers {
        cluster.restart(daemon).unwrap();
    }
    let list = await_output(&mut cluster, "snapshot list v", |list| {
        list["items"][1]["state"] == "incomplete" && list["items"][2]["state"] == "ready"
    });
    assert_eq!(list["items"][2]["name"], format!("recovered-{later}"));
    let mut v = Writer::open(&cluster, "v", live);
    v.scribble(&cluster);
    assert_contents(&cluster, "v@kept", &kept);
    assert_contents(&cluster, &format!("v@recovered-{later}"), &later_data);
    assert_contents(&cluster, "clone", &cloned);
    refused(&cluster, "snapshot clone v@deleted x", 4, "incomplete");
    assert!(ok(&cluster, "snapshot create v@new")["items"][0]["id"].as_u64() > later.as_u64());
    assert_contents(&cluster, "v@new", &v.data);
}

#[test]
fn the_commands_of_the_snapshot_guide_run() {
    if reran_on_tls() || !have(&["bash"]) {
        return;
    }
    let cluster = Cluster::start(spec(3)).unwrap();
    let mut shell = Shell::new(cluster.directory());
    shell.set("TIDEWATER_ENDPOINT", cluster.endpoints().join(","));
    for text in SNAPSHOTS.into_iter().flat_map(section) {
        shell.run(&text);
    }
    crate::transcript::assert_current(&SNAPSHOTS, &shell.printed());
}
