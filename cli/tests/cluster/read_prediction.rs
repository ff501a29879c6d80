//! Prediction of reads on real chunkservers with a slow tier.

use std::time::Duration;

use rand::{SeedableRng as _, rngs::StdRng, seq::SliceRandom as _};
use serde_json::Value;
use tidewater_cli::harness::{Cluster, ClusterSpec, DeviceSpec, wait_until};
use tidewater_client::{BlockDeviceExt as _, Open};
use tidewater_proto::rpc::{Durability, Tier};

use crate::{
    observe::metric,
    scene::four_servers,
    telemetry::{LIMIT, await_output, ok},
};

const MIB: u64 = 1 << 20;
const CHUNKS: u64 = 96;
/// So large that the pieces of all reads do not fit on flash.
const READ_BYTES: u32 = 384 << 10;
/// The time that a booting machine computes between two reads.
const THINK_TIME: Duration = Duration::from_millis(15);

/// A cluster in which `template@image` is on the slow tier of server 1, and much larger than the fast tier.
fn start() -> Cluster {
    let nvme = DeviceSpec { name: "nvme".into(), capacity_bytes: 24 * MIB, ..Default::default() };
    let added_latency = Some(Duration::from_millis(2));
    let hdd =
        DeviceSpec { name: "hdd".into(), tier: Tier::Hdd, added_latency, ..Default::default() };
    let devices = vec![nvme, hdd];
    let spec = ClusterSpec { chunkservers: 2, devices, ..four_servers(128 * MIB) };
    let cluster = Cluster::start(spec).unwrap();
    ok(&cluster, "node cordon s2");
    cluster.create_volume("template", CHUNKS * MIB, 1, Durability::Sync).unwrap();
    cluster.block_on(async {
        let volume = cluster.control().volume("template").open(Open::exclusive()).await.unwrap();
        for chunk in 0..CHUNKS {
            volume.write_at(chunk * MIB, vec![chunk as u8 + 1; MIB as usize]).await.unwrap();
        }
        volume.close().await.unwrap();
    });
    cluster.destage().unwrap();
    ok(&cluster, "snapshot create template@image");
    ok(&cluster, "node uncordon s2");
    cluster
}

/// Creates a clone, and reads and checks its chunks in a fixed, scattered order.
fn boot(cluster: &Cluster, clone: &str) {
    ok(cluster, &format!("snapshot clone template@image {clone}"));
    let mut order: Vec<_> = (0..CHUNKS).collect();
    order.shuffle(&mut StdRng::seed_from_u64(1));
    cluster.block_on(async {
        let volume = cluster.control().volume(clone).open(Open::read_only()).await.unwrap();
        for chunk in order {
            let data = volume.read_at(chunk * MIB, READ_BYTES).await.unwrap();
            assert!(data.iter().all(|&byte| byte == chunk as u8 + 1), "chunk {chunk} of {clone}");
            tokio::time::sleep(THINK_TIME).await;
        }
        volume.close().await.unwrap();
    });
}

fn of_template(status: &Value) -> &Value {
    let mut volumes = status["volumes"].as_array().into_iter().flatten();
    volumes.find(|volume| volume["name"] == "template").unwrap_or(&Value::Null)
}

fn count(status: &Value, name: &str) -> u64 {
    of_template(status)["prediction"][name].as_u64().unwrap_or(0)
}

#[test]
fn clones_share_the_learned_order_of_their_template_and_it_survives_a_migration() {
    let cluster = start();
    let mut clones = (1..).map(|number| format!("vm{number}"));
    let mut boot_next = || boot(&cluster, &clones.next().unwrap());
    // No clone reads anything twice, so only shared knowledge can serve a read early.
    let learned = wait_until("reads to be served early", LIMIT, || {
        boot_next();
        let status = ok(&cluster, "tier status");
        (count(&status, "earlyReads") >= CHUNKS / 2).then_some(()).ok_or(status.to_string())
    });
    learned.unwrap();
    await_output(&cluster, "tier status", |status| count(status, "savedMs") > 0);

    // The probation outlasts the interval at which replicas share their heat.
    ok(&cluster, "volume migrate template --to s2 --probation 3s --wait");
    let target = cluster.daemon_of(2).unwrap().expect("a chunkserver");
    await_output(&cluster, "tier status", |status| {
        of_template(status)["tierBytes"]["hdd"].as_u64() > Some(0)
    });
    boot_next();
    let guessed = metric(&cluster, target, "tidewater_tier_guessed_chunks_total{volume=\"v1\"}");
    assert!(guessed > 0.0, "the first boot on the new server was not predicted");

    let policy = ok(&cluster, "tier policy set --volume template --no-prediction");
    assert_eq!(policy["noPrediction"], true);
}
