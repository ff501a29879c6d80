//! Each replication factor tolerates its maximum number of failures and then recovers.

use std::time::Duration;

use tidewater_cli::{
    harness::{Cluster, ClusterSpec, Daemon, ExportSpec},
    nbd_client::NbdClient,
};
use tidewater_proto::rpc::Durability;

use crate::scene::{HEAL_LIMIT, IO_LIMIT, four_servers};

const SEGMENT_BYTES: u64 = 16 << 20;
const FACTORS_MAX: u32 = 5;
/// Number of blocks written, spread across the single segment.
const BLOCKS: u64 = 64;

/// Simultaneous failures tolerated. With three or more replicas, a set never shrinks below two members.
fn may_fail(replicas: u32) -> usize {
    match replicas {
        1 => 0,
        2 => 1,
        more => more as usize - 2,
    }
}

fn block(number: u64, round: u64) -> Vec<u8> {
    (number ^ (round << 32)).to_le_bytes().repeat(4096 / 8)
}

fn write(nbd: &mut NbdClient, round: u64) {
    for number in 0..BLOCKS {
        let offset = number * (SEGMENT_BYTES / BLOCKS);
        nbd.write(offset, &block(number, round), false).expect("written");
    }
}

fn check(nbd: &mut NbdClient, round: u64, what: &str) {
    for number in 0..BLOCKS {
        let mut back = vec![0; 4096];
        nbd.read(number * (SEGMENT_BYTES / BLOCKS), &mut back).expect("read");
        assert_eq!(back, block(number, round), "block {number}, {what}");
    }
}

/// Where the members of the volume's one segment are, the primary first.
fn members(cluster: &Cluster, volume: u64) -> Vec<Daemon> {
    let segment = cluster.segments(volume).expect("listed").remove(0);
    let mut members = segment.members;
    members.sort_by_key(|m| m.replica != segment.primary);
    let daemon = |server| cluster.daemon_of(server).expect("answered").expect("of this cluster");
    members.into_iter().map(|m| daemon(m.server)).collect()
}

#[test]
fn volumes_of_one_to_five_replicas_survive_the_tolerated_member_failures() {
    // Disable repair, so that killed members rejoin instead of being replaced.
    let repair_delay = Duration::from_hours(1);
    let metas = 1;
    let chunkservers = FACTORS_MAX as usize;
    let spec = ClusterSpec { metas, chunkservers, repair_delay, ..four_servers(SEGMENT_BYTES) };
    let mut cluster = Cluster::start(spec).expect("the cluster starts");
    for replicas in 1..=FACTORS_MAX {
        let name = format!("v{replicas}");
        let created = cluster.create_volume(&name, SEGMENT_BYTES, replicas, Durability::Sync);
        let volume = created.expect("created").id;
        let gateway = cluster.add_gateway(&[ExportSpec::exclusive(&name)]).expect("a gateway");
        let address = cluster.address(gateway);
        let mut nbd = NbdClient::connect(address, &name, IO_LIMIT).expect("accepts");
        write(&mut nbd, 1);
        cluster.await_full_redundancy(volume, HEAL_LIMIT).expect("fully replicated");
        let before = members(&cluster, volume);
        assert_eq!(before.len(), replicas as usize, "{before:?}");

        // Kill the primary and as many secondaries as can be tolerated, together.
        let dead = &before[..may_fail(replicas)];
        cluster.kill_together(dead).expect("killed");
        let what = format!("{replicas} copies, {} dead", dead.len());
        check(&mut nbd, 1, &what);
        write(&mut nbd, 2);
        check(&mut nbd, 2, &what);
        let left = members(&cluster, volume);
        let mut expected: Vec<_> = before[dead.len()..].to_vec();
        expected.sort();
        let mut found = left.clone();
        found.sort();
        assert_eq!(found, expected, "{what}");

        // Data must also survive a crash of the remaining members.
        cluster.kill_together(&left).expect("killed");
        for &daemon in &before {
            cluster.restart(daemon).expect("restarted");
        }
        check(&mut nbd, 2, &what);
        cluster.await_full_redundancy(volume, HEAL_LIMIT).expect("redundancy is restored");
        check(&mut nbd, 2, &what);
        cluster.stop(gateway).expect("stopped");
    }
}
