//! Data directories written by released commits open intact. `scripts/write-fixture.sh` created a992f4f's archive.

mod formats;
mod level_1;
mod level_2;
mod level_3;
mod level_4;
mod level_5;
mod older_peers;
mod removed_calls;
mod restore;
mod three_metas;

use std::{
    fs,
    io::{self, BufReader},
    ops::Range,
    path::Path,
    process::{Command, Stdio},
};

use flate2::read::GzDecoder;
use serde_json::Value;
use tidewater_cli::{
    harness::{Cluster, ClusterSpec, Daemon},
    nbd_client::NbdClient,
};
use tidewater_client::{BlockDeviceExt as _, Open};
use tidewater_proto::feature_level::{OLDEST, SUPPORTED};

use crate::{
    golden,
    migration::run,
    scene::{HEAL_LIMIT, IO_LIMIT, VOLUME, export, four_servers},
    telemetry::{await_output, ok},
};

const KIB: usize = 1 << 10;
const MIB: usize = 1 << 20;
/// The size in `scripts/local-cluster.sh`. A journal cannot be resized.
const ARCHIVED_JOURNAL_BYTES: u64 = 64 << 20;

/// The writes of `scripts/write-fixture.sh`.
fn stored() -> Vec<u8> {
    let mut data = vec![0; 32 * MIB];
    let mut write = |byte, offset: usize, length| data[offset..][..length].fill(byte);
    for chunk in 0..12 {
        write(chunk as u8 + 1, chunk * MIB, MIB);
        write(chunk as u8 + 101, chunk * MIB + 8 * KIB, 4 * KIB);
    }
    write(0, 3 * MIB, MIB);
    write(9, 31 * MIB, 512 * KIB);
    write(201, 512, 512);
    write(202, 20 * MIB, 64 * KIB);
    write(203, 5 * MIB, MIB);
    data
}

/// An archive holds up to 900 MiB of zeroes, which the `gzip` program inflates several times more slowly.
fn extract(archive: &str, directory: &Path) {
    let mut tar = Command::new("tar")
        .args(["--extract", "--file=-", "--record-size=64K", "--ignore-zeros", "--directory"])
        .arg(directory)
        .stdin(Stdio::piped())
        .spawn()
        .unwrap();
    // With `--ignore-zeros`, tar also reads the padding after the last member, so the pipe cannot break.
    let mut inflated =
        BufReader::with_capacity(MIB, GzDecoder::new(fs::File::open(archive).unwrap()));
    io::copy(&mut inflated, &mut tar.stdin.take().unwrap()).unwrap();
    assert!(tar.wait().unwrap().success());
}

/// A stopped cluster whose data directories come from the archive of `commit`.
fn unpack(commit: &str, spec: ClusterSpec) -> Cluster {
    let cluster = unpack_archive(commit, spec);
    formats::assert_released(commit, cluster.directory());
    cluster
}

/// A stopped cluster whose data directories come from `tests/fixtures/{name}.tar.gz`.
fn unpack_archive(name: &str, spec: ClusterSpec) -> Cluster {
    // The servers have new addresses, so they register only once their archived runs count as dead. That must happen
    // before a migration gives up on them.
    let spec =
        ClusterSpec { server_dead_after: None, journal_bytes: ARCHIVED_JOURNAL_BYTES, ..spec };
    let mut cluster = Cluster::start(spec).unwrap();
    cluster.kill_all().unwrap();
    for daemon in cluster.daemons() {
        fs::remove_dir_all(cluster.directory().join(daemon.to_string())).unwrap();
    }
    let archive = format!("{}/tests/fixtures/{name}.tar.gz", env!("CARGO_MANIFEST_DIR"));
    extract(&archive, cluster.directory());
    cluster
}

/// Adds a line of TOML to the configuration of the first meta node.
fn configure_meta(cluster: &Cluster, setting: &str) {
    let config = cluster.directory().join(format!("{}.toml", Daemon::Meta(0)));
    let settings = fs::read_to_string(&config).unwrap();
    fs::write(config, format!("{setting}\n{settings}")).unwrap();
}

/// The values of `field` in the list that `command` prints.
fn column(cluster: &Cluster, command: &str, field: &str) -> Value {
    ok(cluster, command)["items"]
        .as_array()
        .unwrap()
        .iter()
        .map(|item| item[field].clone())
        .collect()
}

fn written(mut data: Vec<u8>, writes: &[(u8, Range<usize>)]) -> Vec<u8> {
    for (byte, range) in writes {
        data[range.clone()].fill(*byte);
    }
    data
}

fn assert_holds(cluster: &Cluster, name: &str, expected: &[u8]) {
    let (volume, open) = match name.split_once('@') {
        Some((volume, snapshot)) => (volume, Open::read_only().snapshot(snapshot)),
        None => (name, Open::read_only()),
    };
    cluster.block_on(async {
        let volume =
            cluster.control().volume(volume).open(open.io_timeout(IO_LIMIT)).await.unwrap();
        for (index, expected) in expected.chunks(MIB).enumerate() {
            let found = volume.read_at((index * MIB) as u64, MIB as u32).await.unwrap();
            assert!(found == expected, "chunk {index} of {name} differs");
        }
        volume.close().await.unwrap();
    });
}

/// Takes over the volume from any archived writer, and fills `range` with `byte`.
fn overwrite(cluster: &Cluster, name: &str, byte: u8, range: Range<usize>) {
    cluster.block_on(async {
        let open = Open::exclusive().take_over().io_timeout(IO_LIMIT);
        let volume = cluster.control().volume(name).open(open).await.unwrap();
        volume.write_at(range.start as u64, vec![byte; range.len()]).await.unwrap();
        volume.close().await.unwrap();
    });
}

/// Waits until every process answers, and returns the upgrade status. Without an operator's command, the cluster must be
/// at the oldest supported level: a higher level would rule out a return to release 0.4.0.
fn await_oldest_level(cluster: &Cluster) -> Value {
    let status =
        await_output(cluster, "cluster upgrade status", |status| status["state"] == "ready");
    assert_eq!(status["level"], OLDEST, "{status}");
    status
}

/// Waits until every process answers, and raises the cluster to the highest level.
fn finalize(cluster: &Cluster) -> Value {
    await_oldest_level(cluster);
    let finalized = ok(cluster, "cluster upgrade finalize");
    assert_eq!(finalized["level"], SUPPORTED);
    finalized
}

#[test]
fn level_0_cluster_keeps_its_data_and_migrates_it_before_finalize() {
    // The archive has two chunkservers. The third joins as a new server.
    let spec = ClusterSpec { metas: 1, chunkservers: 3, ..four_servers(8 << 20) };
    let mut cluster = unpack("a992f4f", spec);
    cluster.start_all().unwrap();
    let gateway = cluster.add_gateway(&[export()]).unwrap();
    let check_data = |cluster: &mut Cluster| {
        cluster.await_full_redundancy(1, HEAL_LIMIT).unwrap();
        let mut nbd = NbdClient::connect(cluster.address(gateway), VOLUME, IO_LIMIT).unwrap();
        let mut found = vec![0; MIB];
        for (index, expected) in stored().chunks(MIB).enumerate() {
            nbd.read((index * MIB) as u64, &mut found).unwrap();
            assert!(found == expected, "chunk {index} differs");
        }
    };
    check_data(&mut cluster);
    assert_eq!(run(&cluster, "volume trash list").json()["items"][0]["name"], "trashed");
    run(&cluster, "program show database").expect_code(0);

    golden::pin("maintenance", "cluster upgrade status", &await_oldest_level(&cluster));
    let migrated = ok(&cluster, "volume migrate v --to s2,s3 --probation 0s --wait");
    golden::pin("migration", "volume migrate", &migrated);
    golden::pin("migration", "migration list", &run(&cluster, "migration list").json());
    golden::pin("migration", "migration show", &run(&cluster, "migration show 1").json());
    golden::pin("maintenance", "volume set", &run(&cluster, "volume set v --replicas 2").json());

    golden::pin("maintenance", "cluster upgrade finalize", &finalize(&cluster));
    cluster.kill_all().unwrap();
    cluster.start_all().unwrap();
    check_data(&mut cluster);
}
