//! A level-4 cluster written by release 0.3.0. `scripts/write-fixture-level-4.sh` created the archive.

use std::fs;

use tidewater_cli::harness::{Cluster, ClusterSpec, Daemon};

use super::{
    KIB, MIB, assert_holds, await_oldest_level, finalize, level_2::check_shared, unpack, written,
};
use crate::{
    migration::run,
    scene::four_servers,
    telemetry::{await_output, ok},
};

/// The script's writes, by volume or snapshot.
fn stored(name: &str) -> Vec<u8> {
    let block = |kib: usize| kib * KIB..(kib + 4) * KIB;
    match name {
        "blocks@first" => written(vec![0; 8 * MIB], &[(41, 0..2 * MIB)]),
        "blocks@second" => written(stored("blocks@first"), &[(42, block(8)), (0, block(1040))]),
        "blocks" => written(stored("blocks@second"), &[(46, block(20))]),
        "child@first" => {
            written(stored("blocks@second"), &[(43, block(12)), (44, 1100 * KIB..1100 * KIB + 512)])
        }
        "child" => written(stored("child@first"), &[(47, block(24))]),
        "grandchild" => written(stored("child@first"), &[(45, block(16))]),
        "secret" => written(vec![0; 4 * MIB], &[(51, 4 * KIB..20 * KIB)]),
        _ => unreachable!("the fixture has no {name}"),
    }
}

fn assert_holds_secret(cluster: &Cluster, name: &str) {
    let key = cluster.directory().join("keys/secret.key");
    let image = cluster.directory().join(format!("{name}.raw"));
    let export = format!("volume export {name} {}", image.display());
    run(cluster, &export).expect_code(2);
    ok(cluster, &format!("{export} --key-file {}", key.display()));
    assert!(fs::read(&image).unwrap() == stored("secret"), "{name} differs");
    fs::remove_file(image).unwrap();
}

fn check(cluster: &mut Cluster, restored: &str) {
    check_shared(cluster, restored);
    for name in ["blocks@first", "blocks@second", "blocks", "child@first", "child", "grandchild"] {
        assert_holds(cluster, name, &stored(name));
    }
    // The first snapshot alone has the two blocks that changed before the second.
    assert_eq!(ok(cluster, "volume du blocks")["snapshots"][0]["exclusiveBytes"], 8 * KIB);
    check_secret(cluster, restored);
}

/// Checks the encrypted volume, which later archives have too, and restores its backup.
pub(super) fn check_secret(cluster: &Cluster, restored: &str) {
    assert_holds_secret(cluster, "secret");
    let repo = cluster.directory().join("secrets");
    ok(cluster, &format!("backup restore secret secret-{restored} --repo {}", repo.display()));
    assert_holds_secret(cluster, &format!("secret-{restored}"));
}

#[test]
fn level_4_cluster_keeps_its_single_blocks_and_encrypted_volume_across_finalize() {
    let mut cluster = unpack("ed793d38", ClusterSpec { metas: 1, ..four_servers(8 << 20) });
    cluster.start_all().unwrap();
    await_oldest_level(&cluster);
    check(&mut cluster, "before");

    // A server that is down could return with an older release.
    let away = Daemon::Chunkserver(3);
    cluster.kill(away).unwrap();
    await_output(&cluster, "cluster upgrade status", |status| status["state"] != "ready");
    let refused = run(&cluster, "cluster upgrade finalize").expect_code(4);
    assert!(refused.stderr.contains("s4 does not answer"), "{}", refused.stderr);
    cluster.restart(away).unwrap();

    finalize(&cluster);
    cluster.destage().unwrap();
    cluster.kill_all().unwrap();
    cluster.start_all().unwrap();
    check(&mut cluster, "after");
}
