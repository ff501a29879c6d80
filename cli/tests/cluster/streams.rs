//! The traffic of migrations between real servers with several shards.

use std::time::Duration;

use rand::{RngCore as _, SeedableRng as _, rngs::StdRng};
use serde_json::Value;
use tidewater_cli::harness::{Cluster, ClusterSpec, Daemon};
use tidewater_client::{BlockDeviceExt as _, Open};
use tidewater_proto::rpc::Durability;

use crate::{migration::run, scene::four_servers};

const MIB: usize = 1 << 20;
const SIZE: usize = 12 * MIB;

/// In every 3 MiB, one chunk is random, one repeats a byte and one is zeroes.
fn content() -> Vec<u8> {
    let mut data = vec![0; SIZE];
    let mut random = StdRng::seed_from_u64(1);
    for (byte, part) in (1..).zip(data.chunks_mut(3 * MIB)) {
        random.fill_bytes(&mut part[..MIB]);
        part[MIB..2 * MIB].fill(byte);
    }
    data
}

/// Writes `data` to a new volume on server `from`, migrates it to `to`, and returns the bytes sent and saved.
fn migrate(cluster: &mut Cluster, name: &str, data: &[u8], [from, to]: [u64; 2]) -> [usize; 4] {
    let id = cluster.create_volume(name, SIZE as u64, 1, Durability::Sync).expect("created").id;
    let migrate = |cluster: &Cluster, to| {
        let command = format!("volume migrate {name} --to {to} --probation 0s --wait");
        run(cluster, &command).expect_code(0).json()
    };
    migrate(cluster, from);
    cluster.block_on(async {
        let volume = cluster.control().volume(name).open(Open::exclusive()).await.expect("opens");
        volume.write_at(0, data.to_vec()).await.expect("written");
        volume.close().await.expect("closed");
    });
    cluster.await_full_redundancy(id, Duration::from_mins(1)).expect("placed");
    let done = migrate(cluster, to);
    let saved = &done["savedBytes"];
    [&done["sentBytes"], &saved["zeroes"], &saved["deduplication"], &saved["compression"]]
        .map(|bytes: &Value| bytes.as_u64().expect("a number") as usize)
}

#[test]
fn a_migration_reports_its_savings_and_an_identical_volume_is_not_sent_again() {
    let spec = ClusterSpec { chunkservers: 2, shards: 2, ..four_servers(4 << 20) };
    let mut cluster = Cluster::start(spec).expect("the cluster starts");
    let servers = [0, 1].map(|at| cluster.server_run(Daemon::Chunkserver(at)).expect("up").server);
    let mut data = content();
    let [sent, zeroes, duplicates, compressed] = migrate(&mut cluster, "a", &data, servers);
    assert!((4 * MIB..4 * MIB + MIB / 8).contains(&sent), "{sent}");
    assert_eq!((zeroes, duplicates), (4 * MIB, 0));
    assert!((4 * MIB - 4096..4 * MIB).contains(&compressed), "{compressed}");

    // The shift moves chunks to other segments, and so to other shards.
    data.rotate_left(5 * MIB);
    let [sent, zeroes, duplicates, compressed] = migrate(&mut cluster, "b", &data, servers);
    assert!(sent < 32 << 10, "{sent}");
    assert_eq!((zeroes, duplicates, compressed), (4 * MIB, 8 * MIB, 0));

    cluster.kill(Daemon::Chunkserver(0)).expect("killed");
    let found = cluster.block_on(async {
        let volume = cluster.control().volume("b").open(Open::read_only()).await.expect("opens");
        volume.read_at(0, SIZE as u32).await.expect("read")
    });
    assert!(found == data, "the migrated volume differs");
}
