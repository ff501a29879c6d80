//! A level-0 cluster whose meta nodes have applied different prefixes of the log. `scripts/write-fixture-three-metas.sh`
//! created the archive.
//!
//! Node 1 has applied the whole log with the released binary. Node 2 has yet to apply the last entry. Node 3 lacks most
//! entries, including commands that `apply` treats differently at later levels.

use serde_json::json;
use tidewater_cli::harness::{Cluster, ClusterSpec, Daemon};
use tidewater_meta::verify_node;
use tidewater_proto::feature_level::{OLDEST, SUPPORTED};

use super::{KIB, MIB, assert_holds, column, finalize, overwrite, unpack_archive, written};
use crate::{
    scene::{HEAL_LIMIT, three_servers},
    telemetry::ok,
};

const METAS: [Daemon; 3] = [Daemon::Meta(0), Daemon::Meta(1), Daemon::Meta(2)];

/// The script's writes to the volume `v`.
fn stored() -> Vec<u8> {
    let writes = [
        (1, 0..2 * MIB),
        (2, 9 * MIB..10 * MIB),
        (3, 17 * MIB..17 * MIB + 64 * KIB),
        (4, 512..KIB),
    ];
    written(vec![0; 24 * MIB], &writes)
}

fn unpacked() -> Cluster {
    let spec = ClusterSpec { metas: 3, ..three_servers(8 << 20) };
    let cluster = unpack_archive("a992f4f-three-metas", spec);
    let applied =
        METAS.map(|meta| verify_node(&cluster.directory().join(meta.to_string())).unwrap().applied);
    assert!(applied[0] > applied[1] && applied[1] > applied[2], "{applied:?}");
    cluster
}

/// Starts meta nodes, and replaces their archived addresses in the membership.
fn start_metas(cluster: &mut Cluster, metas: &[Daemon]) {
    for &meta in metas {
        cluster.restart(meta).unwrap();
    }
    let nodes: Vec<_> = (1..)
        .zip(METAS)
        .filter(|&(_, meta)| cluster.is_running(meta))
        .map(|(id, meta)| format!("--node {id}={}", cluster.address(meta)))
        .collect();
    ok(cluster, &format!("cluster set-addresses {}", nodes.join(" ")));
}

/// Compares the state hashes at a moment when all meta nodes are at `level`, and have applied the same entries.
fn assert_states_agree(cluster: &mut Cluster, level: u32) {
    let hashes =
        cluster.await_condition("the meta nodes to reach one index", HEAL_LIMIT, |cluster| {
            let mut indexes = Vec::new();
            let mut hashes = Vec::new();
            for meta in METAS {
                let status = cluster.status_of(meta).map_err(|error| error.to_string())?;
                if status.feature_level != level {
                    return Err(format!("{meta} is at level {}", status.feature_level));
                }
                indexes.push(status.applied);
                hashes.push(status.state_hash);
            }
            let is_common = indexes.iter().all(|&index| index == indexes[0]);
            is_common.then_some(hashes).ok_or(format!("applied {indexes:?}"))
        });
    let hashes = hashes.unwrap();
    let agree = hashes.iter().all(|hash| !hash.is_empty() && *hash == hashes[0]);
    assert!(agree, "the meta nodes have diverged: {hashes:?}");
}

fn check_data(cluster: &mut Cluster, v: &[u8]) {
    cluster.await_full_redundancy(1, HEAL_LIMIT).unwrap();
    assert_holds(cluster, "v", v);
    assert_holds(cluster, "flushed", &written(vec![0; 8 * MIB], &[(11, 0..MIB)]));
    assert_eq!(column(cluster, "volume list", "name"), json!(["flushed", "last", "v"]));
}

#[test]
fn meta_nodes_that_applied_different_prefixes_of_an_old_log_reach_the_same_state() {
    let mut cluster = unpacked();
    // The chunkservers start later, because their registrations could overwrite rows that differ.
    start_metas(&mut cluster, &METAS);
    assert_states_agree(&mut cluster, OLDEST);

    cluster.start_all().unwrap();
    check_data(&mut cluster, &stored());
    finalize(&cluster);
    assert_states_agree(&mut cluster, SUPPORTED);
}

/// `cluster upgrade finalize` refuses while a server is down, whereas the automatic raise must not.
#[test]
fn an_old_cluster_serves_its_data_while_a_chunkserver_and_a_meta_node_are_dead() {
    let mut cluster = unpacked();
    // Meta node 1 was the leader, and chunkserver 1 has the primary of the first segment.
    start_metas(&mut cluster, &METAS[1..]);
    for server in [1, 2].map(Daemon::Chunkserver) {
        cluster.restart(server).unwrap();
    }
    assert_holds(&cluster, "v", &stored());
    overwrite(&cluster, "v", 5, MIB..MIB + 4 * KIB);
    let expected = written(stored(), &[(5, MIB..MIB + 4 * KIB)]);
    assert_holds(&cluster, "v", &expected);

    // Both servers return with directories of the old release.
    start_metas(&mut cluster, &METAS[..1]);
    cluster.start_all().unwrap();
    check_data(&mut cluster, &expected);
    finalize(&cluster);
    assert_states_agree(&mut cluster, SUPPORTED);
}
