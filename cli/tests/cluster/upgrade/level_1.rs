//! A level-1 cluster written by commit 5b81c25. `scripts/write-fixture-level-1.sh` created the archive.

use std::fs;

use serde_json::{Value, json};
use tidewater_cli::harness::{Cluster, ClusterSpec, Companion};
use tidewater_client::{BlockDeviceExt as _, Open};

use super::{
    KIB, MIB, assert_holds, await_oldest_level, column, configure_meta, finalize, unpack, written,
};
use crate::{
    scene::{HEAL_LIMIT, four_servers},
    telemetry::{await_output, ok},
};

/// The script's writes, by volume or snapshot.
fn stored(name: &str) -> Vec<u8> {
    match name {
        "v@first" => written(vec![0; 16 * MIB], &[(1, 0..2 * MIB), (2, 9 * MIB..10 * MIB)]),
        "v@second" => written(
            stored("v@first"),
            &[(3, 4 * KIB..12 * KIB), (0, 9 * MIB..10 * MIB), (4, 12 * MIB..13 * MIB)],
        ),
        "v" => written(stored("v@second"), &[(6, 512..KIB)]),
        "clone" => written(stored("v@first"), &[(5, MIB..MIB + 64 * KIB)]),
        "coded" => {
            let chunks = [11, 12, 13, 14, 0, 0, 0, 0].map(|byte| vec![byte; MIB]);
            written(chunks.concat(), &[(15, 3 * MIB..3 * MIB + 4 * KIB)])
        }
        "pinned" | "planned" | "moving" => written(vec![0; 4 * MIB], &[(7, 0..3 * MIB)]),
        "counter" => written(vec![0; MIB], &[(3, 0..1)]),
        _ => unreachable!("the fixture has no {name}"),
    }
}

fn check_data(cluster: &Cluster) {
    for name in ["v", "v@first", "v@second", "clone", "coded", "pinned", "moving", "counter"] {
        assert_holds(cluster, name, &stored(name));
    }
    assert_eq!(column(cluster, "snapshot list", "name"), json!(["first", "second"]));
    assert_eq!(ok(cluster, "volume show clone")["parent"], "v@first");
    await_output(cluster, "volume show coded", |volume| {
        let coding = &volume["erasure"];
        coding["scheme"] == "2+2" && coding["codedBytes"] == 3 * MIB && coding["degradedBases"] == 0
    });
}

/// Takes a snapshot of the archived clone, and discards part of a clone of that snapshot.
fn check_new_clone(cluster: &Cluster, name: &str) {
    ok(cluster, &format!("snapshot create clone@{name}"));
    ok(cluster, &format!("snapshot clone clone@{name} {name}"));
    cluster.block_on(async {
        let volume = cluster.control().volume(name).open(Open::exclusive()).await.unwrap();
        volume.discard(MIB as u64..4 * MIB as u64).await.unwrap();
        volume.close().await.unwrap();
    });
    assert_holds(cluster, name, &written(stored("clone"), &[(0, MIB..4 * MIB)]));
    ok(cluster, &format!("volume flatten {name}"));
    ok(cluster, &format!("snapshot delete clone@{name} --confirm clone"));
}

/// Restores both backups, to volumes whose names start with `prefix`.
fn check_backups(cluster: &Cluster, prefix: &str) {
    let repo = format!("--repo {}", cluster.directory().join("backups").display());
    ok(cluster, &format!("backup verify {repo}"));
    let ids = column(cluster, &format!("backup list {repo}"), "id");
    for (index, snapshot) in ["v@first", "v@second"].into_iter().enumerate() {
        let id = ids[index].as_str().unwrap();
        let name = format!("{prefix}-{index}");
        ok(cluster, &format!("backup restore {id} {name} {repo}"));
        assert_holds(cluster, &name, &stored(snapshot));
    }
}

/// Adds a backup that builds on a released one, and prunes the released ones.
fn check_pruning(cluster: &Cluster) {
    let repo = format!("--repo {}", cluster.directory().join("backups").display());
    let released = column(cluster, &format!("backup list {repo}"), "id");
    let pruned = ok(cluster, &format!("backup prune --keep-last 1 --yes {repo}"));
    assert_eq!(pruned["removedBackups"], Value::from(&released.as_array().expect("a list")[..1]));
    ok(cluster, &format!("backup restore v pruned {repo}"));
    assert_holds(cluster, "pruned", &stored("v@second"));
    let new = ok(cluster, &format!("backup create v {repo}"));
    assert!(new["readBytes"].as_u64() < new["dataBytes"].as_u64(), "{new:#}");
    let pruned = ok(cluster, &format!("backup prune --keep-last 1 --yes {repo}"));
    assert_eq!(pruned["removedBackups"], Value::from(&released.as_array().expect("a list")[1..]));
    ok(cluster, &format!("backup verify {repo}"));
}

/// Compares the history with the answer that the released binary gave.
fn check_history(cluster: &Cluster) {
    let read = |name| fs::read_to_string(cluster.directory().join(name)).unwrap();
    let expected: Value = serde_json::from_str(&read("history.json")).unwrap();
    let query = "metrics query volume_read_iops --volume planned --since 2h --step 1h --until";
    let found = ok(cluster, &format!("{query} {}", read("written").trim()));
    assert!(expected["items"][0]["points"][0]["value"].as_f64() > Some(0.0), "{expected}");
    assert_eq!(found["items"], expected["items"]);
}

/// Starts a standby, which takes over from the instance that the fixture or an earlier call left behind.
fn check_program(cluster: &Cluster, instance: &str) {
    let before = ok(cluster, "program show counter")["failover"]["generation"].as_u64();
    let _standby = Companion::start(cluster, instance, &["__counter", instance], None).unwrap();
    let shown = await_output(cluster, "program show counter", |shown| {
        shown["failover"]["phase"] == "serving" && shown["failover"]["activeInstance"] == instance
    });
    let program = &shown["failover"];
    assert!(program["generation"].as_u64() > before, "{program}");
    assert_eq!(
        (&program["volumes"], &program["tcpPorts"]),
        (&json!(["counter"]), &json!(["counter"]))
    );
}

fn pin(cluster: &Cluster, volume: &str) -> Value {
    ok(cluster, &format!("volume show {volume}"))["pin"]["servers"].clone()
}

fn check_running_migration(cluster: &Cluster) {
    let migration = ok(cluster, "migration show 3");
    assert!(migration["state"] == "probation" && migration["paused"] == true, "{migration}");
}

#[test]
fn level_1_cluster_keeps_its_data_and_features_across_finalize() {
    let mut cluster = unpack("5b81c25", ClusterSpec { metas: 1, ..four_servers(8 << 20) });
    // With the default retention, the fixture's history would expire in about a year.
    configure_meta(&cluster, r#"history-retention = "36500d""#);
    cluster.start_all().unwrap();
    cluster.await_full_redundancy(1, HEAL_LIMIT).unwrap();

    await_oldest_level(&cluster);
    check_history(&cluster);
    check_program(&cluster, "b");
    check_data(&cluster);
    check_backups(&cluster, "before");
    check_new_clone(&cluster, "raised");
    check_running_migration(&cluster);
    assert_eq!(
        column(&cluster, "migration list", "reason"),
        json!(["manual", "reactive", "manual"])
    );
    // The raise lifts the planner's pin, and keeps the operator's.
    assert_eq!((pin(&cluster, "pinned"), pin(&cluster, "planned")), (json!([2]), Value::Null));
    assert_eq!(
        column(&cluster, "event list --kind volume-unpinned", "subject"),
        json!(["planned"])
    );
    assert_eq!(ok(&cluster, "predict status")["mode"], "approve");
    assert_eq!(ok(&cluster, "explain decision 1")["migrationState"], "done");

    finalize(&cluster);
    check_running_migration(&cluster);
    ok(&cluster, "migration resume 3");
    await_output(&cluster, "migration show 3", |migration| migration["state"] == "done");
    assert_eq!(pin(&cluster, "moving"), json!([3]));
    ok(&cluster, "volume unpin pinned");

    cluster.kill_all().unwrap();
    cluster.start_all().unwrap();
    cluster.await_full_redundancy(1, HEAL_LIMIT).unwrap();
    assert_eq!(pin(&cluster, "pinned"), Value::Null);
    check_history(&cluster);
    check_program(&cluster, "c");
    check_data(&cluster);
    check_backups(&cluster, "after");
    check_pruning(&cluster);
    check_new_clone(&cluster, "finalized");
    // Last, because reading it would change the hourly mean of a fixture that was written in this hour.
    assert_holds(&cluster, "planned", &stored("planned"));
}
