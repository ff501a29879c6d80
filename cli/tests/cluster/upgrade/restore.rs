//! A metadata backup of level 1, and the chunkservers that belong to it. `scripts/write-fixture-restore.sh` created the
//! archive.

use tidewater_cli::harness::{Cluster, Daemon};

use super::{
    KIB, MIB, assert_holds, finalize, formats::directory_version, overwrite, unpack_archive,
    written,
};
use crate::{
    scene::{HEAL_LIMIT, four_servers},
    shell::Shell,
    telemetry::await_output,
};

/// The script's writes, by volume or snapshot.
fn stored(name: &str) -> Vec<u8> {
    match name {
        "v@first" => written(vec![0; 16 * MIB], &[(1, 0..2 * MIB)]),
        "v" => written(stored("v@first"), &[(3, 4 * KIB..12 * KIB), (4, 9 * MIB..10 * MIB)]),
        "clone" => written(stored("v@first"), &[(2, MIB..MIB + 64 * KIB)]),
        "coded" => [11, 12, 13, 14, 0, 0, 0, 0].map(|byte| vec![byte; MIB]).concat(),
        _ => unreachable!("the fixture has no {name}"),
    }
}

fn check_data(cluster: &mut Cluster, v: &[u8]) {
    cluster.await_full_redundancy(1, HEAL_LIMIT).unwrap();
    assert_holds(cluster, "v", v);
    for name in ["v@first", "clone", "coded"] {
        assert_holds(cluster, name, &stored(name));
    }
    await_output(cluster, "volume show coded", |volume| {
        volume["erasure"]["codedBytes"] == 4 * MIB && volume["erasure"]["degradedBases"] == 0
    });
}

/// A restoring cluster rejects a raise of its level until the chunkservers have reported. Their reports must
/// therefore not wait for such a raise.
#[test]
fn a_metadata_backup_of_level_1_restores_with_all_data() {
    let mut cluster = unpack_archive("5b81c25-restore", four_servers(8 << 20));
    assert_eq!(directory_version(&cluster.directory().join("chunkserver-1")), 6);
    cluster.renumber_meta(0).unwrap();
    let config = format!("--config {}.toml", Daemon::Meta(0));
    Shell::new(cluster.directory())
        .run(&format!("tidewater meta restore --backup metadata --servers 4 {config}"));
    cluster.start_all().unwrap();
    cluster
        .await_condition("the restore to finish", HEAL_LIMIT, |cluster| {
            let status = cluster.status_of(Daemon::Meta(0)).map_err(|error| error.to_string())?;
            status.restore.map_or(Ok(()), |restore| Err(format!("{restore:?}")))
        })
        .unwrap();
    check_data(&mut cluster, &stored("v"));
    overwrite(&cluster, "v", 5, MIB..MIB + 4 * KIB);

    finalize(&cluster);
    cluster.kill_all().unwrap();
    cluster.start_all().unwrap();
    check_data(&mut cluster, &written(stored("v"), &[(5, MIB..MIB + 4 * KIB)]));
}
