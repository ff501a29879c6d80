//! A level-5 cluster written by release 0.4.0. `scripts/write-fixture-level-5.sh` created the archive.

use serde_json::json;
use tidewater_cli::harness::{Cluster, ClusterSpec, Daemon};

use super::{
    KIB, MIB, assert_holds, await_oldest_level, column, finalize, level_2::check_shared,
    level_4::check_secret, unpack, written,
};
use crate::{
    migration::run,
    scene::four_servers,
    shell::Shell,
    telemetry::{await_output, ok},
};

/// The script's writes, by volume or snapshot.
fn stored(name: &str) -> Vec<u8> {
    match name {
        "copied@first" => written(vec![0; 8 * MIB], &[(61, 0..2 * MIB)]),
        "copied" => written(
            stored("copied@first"),
            &[(62, 128 * KIB..640 * KIB), (63, 1152 * KIB..1664 * KIB)],
        ),
        "protected" => written(vec![0; 4 * MIB], &[(71, 0..MIB)]),
        _ => unreachable!("the fixture has no {name}"),
    }
}

fn unpacked() -> Cluster {
    unpack("ad77266c", ClusterSpec { metas: 1, ..four_servers(8 << 20) })
}

fn check_volumes_and_settings(cluster: &Cluster) {
    for name in ["copied@first", "copied", "protected"] {
        assert_holds(cluster, name, &stored(name));
    }
    assert_eq!(column(cluster, "policy list", "name"), json!(["daily"]));
    assert_eq!(ok(cluster, "cluster info")["defaultReplicas"], 2);
}

fn check(cluster: &mut Cluster, restored: &str) {
    check_shared(cluster, restored);
    check_secret(cluster, restored);
    check_volumes_and_settings(cluster);

    let repo = cluster.directory().join("policies");
    let name = format!("protected-{restored}");
    ok(cluster, &format!("backup restore protected {name} --repo {}", repo.display()));
    assert_holds(cluster, &name, &stored("protected"));
}

#[test]
fn level_5_cluster_keeps_its_copied_chunks_and_policies_across_finalize() {
    let mut cluster = unpacked();
    cluster.start_all().unwrap();
    await_oldest_level(&cluster);
    check(&mut cluster, "before");
    for command in
        ["volume set copied", "volume create new --size 1MiB", "snapshot clone copied@first new"]
    {
        let refusal = run(&cluster, &format!("{command} --label a=1")).expect_code(4).stderr;
        assert!(refusal.contains("feature level 6"), "{command}: {refusal}");
    }

    finalize(&cluster);
    cluster.destage().unwrap();
    cluster.kill_all().unwrap();
    cluster.start_all().unwrap();
    check(&mut cluster, "after");
}

#[test]
fn a_metadata_backup_of_level_5_restores() {
    let mut cluster = unpacked();
    let shell = Shell::new(cluster.directory());
    let node = format!("--id 11 --data-dir m11 --listen {}", cluster.endpoints()[0]);
    shell.run(&format!("tidewater meta restore --backup metadata --servers 4 {node}"));
    let _meta = shell.start(&format!("tidewater meta run {node} --metrics-listen 127.0.0.1:0"));
    for server in (0..4).map(Daemon::Chunkserver) {
        cluster.launch(server).unwrap();
    }
    await_oldest_level(&cluster);
    await_output(&cluster, "volume show copied", |_| true);
    check_volumes_and_settings(&cluster);
}
