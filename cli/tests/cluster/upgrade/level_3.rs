//! A level-3 cluster written by release 0.2.0. `scripts/write-fixture-level-3.sh` created the archive.

use serde_json::json;
use tidewater_cli::harness::{Cluster, ClusterSpec};

use super::{
    KIB, MIB, assert_holds, await_oldest_level, column, finalize,
    level_2::{check_shared, stored},
    overwrite, unpack, written,
};
use crate::{
    migration::run,
    scene::{HEAL_LIMIT, four_servers},
    telemetry::ok,
};

/// The contents of the volume `team/grown` and of its encrypted backup.
fn grown() -> Vec<u8> {
    let mut data = stored("v@first");
    data.resize(24 * MIB, 0);
    written(data, &[(31, 23 * MIB..23 * MIB + 64 * KIB)])
}

fn check(cluster: &mut Cluster, restored: &str) {
    check_shared(cluster, restored);
    assert_holds(cluster, "team/grown", &grown());
    assert_holds(cluster, "standby", &stored("v@first"));
    assert_eq!(column(cluster, "standby list", "state"), json!(["ready"]));
    // In the next two listings, the first row is the cluster-wide setting.
    assert_eq!(column(cluster, "tier policy list", "noPrediction"), json!([false, true]));
    assert_eq!(column(cluster, "quota list", "overcommit"), json!([2.5, null]));
    let over_quota = "volume create team/large --size 16MiB";
    assert!(run(cluster, over_quota).expect_code(1).stderr.contains("24MiB of 32MiB"));
}

fn check_encrypted_repository(cluster: &Cluster) {
    let vault = cluster.directory().join("vault").display().to_string();
    run(cluster, &format!("backup list --repo {vault}")).expect_code(2);
    for secret in ["key", "passphrase"] {
        let repo = format!("--repo {vault} --{secret}-file {vault}.{secret}");
        let restored = format!("by-{secret}");
        ok(cluster, &format!("backup restore team/grown {restored} {repo}"));
        assert_holds(cluster, &restored, &grown());
    }
}

#[test]
fn level_3_cluster_keeps_its_data_settings_and_encrypted_backups() {
    let mut cluster = unpack("3f1e868b", ClusterSpec { metas: 1, ..four_servers(8 << 20) });
    cluster.start_all().unwrap();
    await_oldest_level(&cluster);
    check(&mut cluster, "before");
    check_encrypted_repository(&cluster);

    finalize(&cluster);
    cluster.destage().unwrap();
    cluster.kill_all().unwrap();
    cluster.start_all().unwrap();
    check(&mut cluster, "after");
    ok(&cluster, "standby promote standby");
    assert_holds(&cluster, "standby", &stored("v@first"));
}

#[test]
fn snapshots_and_clones_of_level_3_get_single_blocks() {
    let mut cluster = unpack("3f1e868b", ClusterSpec { metas: 1, ..four_servers(8 << 20) });
    cluster.start_all().unwrap();
    await_oldest_level(&cluster);
    cluster.await_full_redundancy(1, HEAL_LIMIT).unwrap();
    ok(&cluster, "snapshot create clone@before");
    let write = |name: &str, byte: u8, at: usize| {
        overwrite(&cluster, name, byte, at..at + 4 * KIB);
        (byte, at..at + 4 * KIB)
    };
    // The first chunk of `v` has a version from level 3. The clone has replaced chunk 0, and still inherits chunk 3.
    let v = written(stored("v"), &[write("v", 41, 16 * KIB), write("v", 42, 3 * MIB + 8 * KIB)]);
    let clone = written(stored("clone"), &[write("clone", 43, 0), write("clone", 44, 3 * MIB)]);
    assert_eq!(ok(&cluster, "volume du clone")["snapshots"][0]["exclusiveBytes"], 4 * KIB);

    cluster.destage().unwrap();
    cluster.kill_all().unwrap();
    cluster.start_all().unwrap();
    let first = stored("v@first");
    let before = stored("clone");
    for (name, data) in [("v", v), ("v@first", first), ("clone", clone), ("clone@before", before)] {
        assert_holds(&cluster, name, &data);
    }
}
