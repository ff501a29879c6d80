//! A level-2 cluster written by commit ace16241. `scripts/write-fixture-level-2.sh` created the archive.

use serde_json::json;
use tidewater_cli::harness::{Cluster, ClusterSpec};

use super::{KIB, MIB, assert_holds, await_oldest_level, column, finalize, unpack, written};
use crate::{
    scene::{HEAL_LIMIT, four_servers},
    telemetry::{await_output, ok},
};

/// The writes of `scripts/fixture-cluster.sh`, by volume or snapshot.
pub(super) fn stored(name: &str) -> Vec<u8> {
    match name {
        "v@first" => written(vec![0; 16 * MIB], &[(1, 0..4 * MIB), (2, 9 * MIB..10 * MIB)]),
        "v" => written(stored("v@first"), &[(5, 4 * KIB..12 * KIB), (0, 9 * MIB..10 * MIB)]),
        "clone" => written(
            stored("v@first"),
            &[(3, 0..MIB), (0, MIB..2 * MIB), (4, 2 * MIB..2 * MIB + 4 * KIB)],
        ),
        "coded" => [11, 12, 13, 14, 0, 0, 0, 0].map(|byte| vec![byte; MIB]).concat(),
        "extents" => written(
            vec![0; 8 * MIB],
            &[
                (21, 0..4 * MIB),
                (22, 128 * KIB..256 * KIB),
                (23, 1280 * KIB..1344 * KIB),
                (24, 2 * MIB..2 * MIB + 4 * KIB),
                (25, 3 * MIB..3 * MIB + 256 * KIB),
                (26, 512..KIB),
            ],
        ),
        _ => unreachable!("the fixture has no {name}"),
    }
}

/// Checks the contents that later archives have too. `restored` names the volume that the backup is restored to.
pub(super) fn check_shared(cluster: &mut Cluster, restored: &str) {
    cluster.await_full_redundancy(1, HEAL_LIMIT).unwrap();
    for name in ["v", "v@first", "clone", "coded", "extents"] {
        assert_holds(cluster, name, &stored(name));
    }
    assert_eq!(column(cluster, "snapshot list v", "name"), json!(["first"]));
    assert_eq!(ok(cluster, "volume show clone")["parent"], "v@first");
    assert_eq!(ok(cluster, "volume show extents")["pin"]["servers"], json!([2, 3]));
    await_output(cluster, "volume show coded", |volume| {
        volume["erasure"]["codedBytes"] == 4 * MIB && volume["erasure"]["degradedBases"] == 0
    });
    let volume = ok(cluster, "volume show v");
    assert!(volume["limits"]["iops"] == 50_000 && volume["limits"]["weight"] == 300, "{volume}");

    let repo = format!("--repo {}", cluster.directory().join("backups").display());
    assert_eq!(
        json!([volume["backup"]["last"]["id"]]),
        column(cluster, &format!("backup list {repo}"), "id")
    );
    ok(cluster, &format!("backup restore v {restored} {repo}"));
    assert_holds(cluster, restored, &stored("v@first"));
}

fn check(cluster: &mut Cluster, restored: &str) {
    check_shared(cluster, restored);
    assert_eq!(column(cluster, "snapshot list", "name"), json!(["first"]));
}

#[test]
fn level_2_cluster_keeps_its_data_and_settings_across_finalize() {
    let mut cluster = unpack("ace16241", ClusterSpec { metas: 1, ..four_servers(8 << 20) });
    cluster.start_all().unwrap();
    await_oldest_level(&cluster);
    check(&mut cluster, "before");
    ok(&cluster, "tier policy set --volume v --no-prediction");

    finalize(&cluster);
    cluster.destage().unwrap();
    cluster.kill_all().unwrap();
    cluster.start_all().unwrap();
    check(&mut cluster, "after");
}
