//! Weights and SLOs reach a running chunkserver, and decide how volumes share its device.

use std::cell::Cell;

use futures::future::join_all;
use tidewater_cli::harness::{Cluster, ClusterSpec, Daemon, DeviceSpec};
use tidewater_client::{BlockDeviceExt as _, Open, Volume};
use tidewater_proto::rpc::Durability;

use crate::{
    observe::metric,
    telemetry::{LIMIT, ok},
};

const MIB: u64 = 1 << 20;
const CHUNKS: u64 = 32;
const BLOCK: u64 = 4096;
const DEPTH: usize = 24;
/// Low enough for the device, and not a busy test machine, to be the bottleneck.
const IOPS: u32 = 300;
const SERVER: Daemon = Daemon::Chunkserver(0);

/// Starts a server whose volumes `a` and `b` are filled, and stored on its device.
fn start() -> (Cluster, [Volume; 2]) {
    let spec = ClusterSpec {
        metas: 1,
        chunkservers: 1,
        shards: 2,
        cache_bytes: Some(MIB),
        devices: vec![DeviceSpec { iops: Some(IOPS), ..DeviceSpec::default() }],
        ..ClusterSpec::for_tests()
    };
    let cluster = Cluster::start(spec).expect("the cluster starts");
    let volumes = ["a", "b"].map(|name| {
        cluster.create_volume(name, (CHUNKS + 1) * MIB, 1, Durability::Sync).expect("created");
        cluster.block_on(async {
            let open = Open::exclusive().program(name, "1").io_timeout(LIMIT);
            let volume = cluster.control().volume(name).open(open).await.expect("attached");
            for chunk in 0..CHUNKS {
                volume.write_at(chunk * MIB, vec![7; MIB as usize]).await.expect("written");
            }
            volume
        })
    });
    cluster.destage().expect("destaged");
    (cluster, volumes)
}

/// Saturates the device from both volumes, and returns how many reads `b` completed for each one of `a`.
fn ratio(cluster: &Cluster, volumes: &[Volume; 2], next_block: &Cell<u64>) -> f64 {
    // The first reads are left out, because a volume that was idle may briefly exceed its share.
    let counted = 200..700;
    let total = Cell::new(0);
    let reads = [Cell::new(0_u32), Cell::new(0)];
    let read = async |side: usize| {
        while total.get() < counted.end {
            let offset = next_block.replace(next_block.get() + 1) * BLOCK % (CHUNKS * MIB);
            let data = volumes[side].read_at(offset, BLOCK as u32).await.expect("read");
            assert!(data.iter().all(|&byte| byte == 7), "wrong data at {offset}");
            let is_counted = counted.contains(&total.replace(total.get() + 1));
            reads[side].update(|count| count + u32::from(is_counted));
        }
    };
    cluster.block_on(join_all((0..2 * DEPTH).map(|worker| read(worker % 2))));
    f64::from(reads[1].get()) / f64::from(reads[0].get())
}

#[test]
fn weights_and_missed_slos_change_the_shares_of_attached_volumes() {
    let (mut cluster, volumes) = start();
    let next_block = Cell::new(0);
    let await_ratio = |cluster: &mut Cluster, command: &str, expected: f64| {
        let reached = cluster.await_condition(command, LIMIT, |cluster| {
            let ratio = ratio(cluster, &volumes, &next_block);
            let is_close = (ratio / expected - 1.0).abs() <= 0.15;
            is_close.then_some(ratio).ok_or(format!("a ratio of {ratio:.2}, not {expected}"))
        });
        println!("{command}: {:.2}", reached.unwrap_or_else(|error| panic!("{error}")));
    };
    let change = |cluster: &mut Cluster, command: &str, expected: f64| {
        ok(cluster, command);
        await_ratio(cluster, command, expected);
    };
    change(&mut cluster, "volume set b --weight 300", 3.0);
    assert!(metric(&cluster, SERVER, "tidewater_sharing_delayed_total") > 0.0);
    assert!((metric(&cluster, SERVER, "tidewater_sharing_configured_volumes") - 1.0).abs() < 0.5);

    cluster.restart(SERVER).expect("restarted");
    await_ratio(&mut cluster, "a restart", 3.0);

    // No weight meets this SLO, so the weight of `a` rises to its bound of 400.
    change(&mut cluster, "slo set --volume a --p99 1ms", 0.75);
    assert!(metric(&cluster, SERVER, "tidewater_sharing_favoured_volumes") > 0.0);
}
