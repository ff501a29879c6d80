//! `segment force`. The clusters have no spare server, so their sets cannot recover by themselves.

use serde_json::{Value, json};
use tidewater_cli::harness::{Cluster, Daemon};
use tidewater_client::{BlockDeviceExt as _, Open};
use tidewater_proto::rpc::{self, Durability};

use crate::{
    golden,
    migration::run,
    scene::{HEAL_LIMIT, three_servers},
    telemetry::{await_output, ok},
};

const MIB: u64 = 1 << 20;
const SURE: &str = "--accept-data-loss --reason test";

/// Creates a volume of three replicas, and places all of its segments.
fn place(cluster: &mut Cluster, name: &str, segments: u32, durability: Durability) {
    let size = u64::from(segments) * MIB;
    let volume = cluster.create_volume(name, size, 3, durability).unwrap().id;
    for index in 0..segments {
        let request = rpc::SegmentRequest { volume, index, session: 0 };
        cluster.block_on(cluster.control().ensure_segment(request)).unwrap();
    }
    cluster.await_full_redundancy(volume, HEAL_LIMIT).unwrap();
}

fn servers(cluster: &Cluster) -> [u64; 3] {
    [0, 1, 2].map(|index| cluster.server_run(Daemon::Chunkserver(index)).unwrap().server)
}

fn items(list: &Value) -> &[Value] {
    list["items"].as_array().unwrap()
}

fn all_have(list: &Value, count: usize, expected: &Value) -> bool {
    let fields = expected.as_object().unwrap();
    let matches = |item: &Value| fields.iter().all(|(name, value)| &item[name] == value);
    items(list).len() == count && items(list).iter().all(matches)
}

#[test]
fn force_covers_an_entire_volume_or_server_and_is_idempotent() {
    // More than one batch.
    const SEGMENTS: usize = 260;
    let mut cluster = Cluster::start(three_servers(MIB)).unwrap();
    place(&mut cluster, "large", SEGMENTS as u32, Durability::Sync);
    place(&mut cluster, "small", 2, Durability::Sync);
    let [kept, lost, _] = servers(&cluster);
    let last = (SEGMENTS as u64 - 1) * MIB;
    cluster.block_on(async {
        let volume = cluster.control().volume("large").open(Open::exclusive()).await.unwrap();
        volume.write_at(last, vec![7; 4096]).await.unwrap();
        volume.close().await.unwrap();
    });
    let of_volume = format!("segment force large --confirm large {SURE}");
    let of_server = format!("segment force --server s{lost} --confirm s{lost} {SURE}");
    assert_eq!(ok(&cluster, &of_volume)["items"], json!([]), "every segment is healthy");
    assert!(run(&cluster, &of_server).expect_code(4).stderr.contains("is not down"));
    run(&cluster, "segment force --server s99 --dry-run").expect_code(3);
    run(&cluster, "segment force --server s0 --dry-run").expect_code(3);
    run(&cluster, "segment force --dry-run").expect_code(2);
    run(&cluster, "segment force large --confirm large --reason test").expect_code(2);

    cluster.kill_together(&[1, 2].map(Daemon::Chunkserver)).unwrap();
    let safe = json!({"action": "keep", "keep": kept, "loss": "none"});
    let dry_run = "segment force large --dry-run";
    await_output(&cluster, dry_run, |plan| all_have(plan, SEGMENTS, &safe));
    let behind = run(&cluster, &format!("{of_volume} --keep s{lost}")).expect_code(4);
    assert!(all_have(&behind.json(), SEGMENTS, &json!({"action": "refuse", "loss": null})));
    run(&cluster, &format!("segment force large --confirm small {SURE}")).expect_code(1);

    // As after an interrupted run, one segment is already done.
    let one = ok(&cluster, &format!("segment force large 5 --keep s{kept} --confirm large {SURE}"));
    assert_eq!((&one["kind"], &one["loss"]), (&json!("Segment"), &json!("none")));
    let forced = ok(&cluster, &of_volume);
    assert!(all_have(&forced, SEGMENTS - 1, &safe), "{forced}");
    assert_eq!(ok(&cluster, &of_volume)["items"], json!([]));
    cluster.block_on(async {
        let volume = cluster.control().volume("large").open(Open::exclusive()).await.unwrap();
        assert!(volume.read_at(last, 4096).await.unwrap() == vec![7; 4096]);
        volume.write_at(0, vec![8; 4096]).await.unwrap();
        volume.close().await.unwrap();
    });

    // Repair may have removed one of the two from a set, which then waits only for the other.
    let mut forced = Vec::new();
    for server in (1..=3).filter(|&server| server != kept) {
        let command = format!("segment force --server s{server} --confirm s{server} {SURE}");
        forced.extend_from_slice(items(&ok(&cluster, &command)));
    }
    let forced = json!({"items": forced});
    assert!(all_have(&forced, 2, &json!({"volumeName": "small", "loss": "none"})), "{forced}");
}

#[test]
fn forcing_a_clone_warns_while_its_parent_is_blocked() {
    let mut cluster = Cluster::start(three_servers(MIB)).unwrap();
    place(&mut cluster, "image", 1, Durability::Sync);
    cluster.block_on(async {
        let image = cluster.control().volume("image");
        image.snapshot("base").await.unwrap();
        image.clone_to("base", "guest").await.unwrap();
    });
    cluster.kill_together(&[1, 2].map(Daemon::Chunkserver)).unwrap();
    let is_possible = |plan: &Value| all_have(plan, 1, &json!({"action": "keep"}));
    await_output(&cluster, "segment force image --dry-run", is_possible);

    let forced =
        run(&cluster, &format!("segment force guest --confirm guest {SURE}")).expect_code(0);
    assert!(forced.stderr.contains("guest also needs data of image#0"), "{}", forced.stderr);
}

#[test]
fn a_restarted_member_of_a_flush_volume_may_have_lost_writes() {
    let mut cluster = Cluster::start(three_servers(MIB)).unwrap();
    place(&mut cluster, "cached", 1, Durability::Flush);
    place(&mut cluster, "synced", 1, Durability::Sync);
    let [kept, ..] = servers(&cluster);
    cluster.kill_together(&[0, 1, 2].map(Daemon::Chunkserver)).unwrap();
    let no_member = json!({"action": "refuse", "keep": null});
    await_output(&cluster, "segment force cached --dry-run", |plan| all_have(plan, 1, &no_member));
    cluster.restart(Daemon::Chunkserver(0)).unwrap();

    for (name, loss) in [("cached", "possible"), ("synced", "none")] {
        let expected = json!({"action": "keep", "keep": kept, "loss": loss});
        let dry_run = format!("segment force {name} --dry-run");
        await_output(&cluster, &dry_run, |plan| all_have(plan, 1, &expected));
        let forced = ok(&cluster, &format!("segment force {name} --confirm {name} {SURE}"));
        assert!(all_have(&forced, 1, &expected), "{forced}");
        golden::pin("maintenance", "segment force", &forced);
    }
}
