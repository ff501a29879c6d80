//! `health` reports a meta node whose state differs from the others' (INV-META), until the node is replaced.

use std::{
    fs,
    path::PathBuf,
    sync::mpsc::{self, TryRecvError},
    thread,
};

use rocksdb::{DB, Options};
use serde_json::Value;
use tidewater_cli::harness::{Cluster, ClusterSpec, Daemon, wait_until};
use tidewater_proto::rpc::Durability;

use crate::{
    migration::run,
    telemetry::{LIMIT, await_output, ok, poll_output, small},
};

/// The stored key of the row that holds the id counters.
const COUNTERS: [u8; 1] = [2];

fn directory(cluster: &Cluster, node: Daemon) -> PathBuf {
    cluster.directory().join(node.to_string())
}

/// Raises a stopped node's event counter. Each later event gets another key there, so the difference keeps changing.
fn skip_event_ids(cluster: &Cluster, node: Daemon) {
    let path = directory(cluster, node).join("db");
    let db = DB::open_cf(&Options::default(), path, ["log", "meta", "state"]).unwrap();
    let state = db.cf_handle("state").unwrap();
    let row = db.get_cf(state, COUNTERS).unwrap().expect("the row exists");
    let mut counters: Value = serde_json::from_slice(&row).unwrap();
    counters["event"] = (counters["event"].as_u64().unwrap() + 1_000).into();
    db.put_cf(state, COUNTERS, counters.to_string()).unwrap();
}

/// Whether the only finding is that node `id` has diverged, with a message that contains `text`.
fn reports_only(health: &Value, id: u64, text: &str) -> bool {
    let Some([finding]) = health["items"].as_array().map(Vec::as_slice) else { return false };
    finding["code"] == "META_STATE_DIVERGED"
        && finding["subject"] == format!("m{id}")
        && finding["message"].as_str().is_some_and(|message| message.contains(text))
}

fn transfer_leadership(cluster: &Cluster, id: u64) {
    let command = format!("cluster transfer-leader {id}");
    wait_until(&command, LIMIT, || {
        let ran = run(cluster, &command);
        if ran.code == 0 { Ok(()) } else { Err(ran.stderr) }
    })
    .unwrap();
}

/// Keeps creating volumes while `work` runs.
fn under_load(cluster: &Cluster, work: impl FnOnce()) {
    thread::scope(|scope| {
        // Dropping the sender ends the load, even if `work` panics.
        let (_running, ended) = mpsc::channel::<()>();
        scope.spawn(move || {
            for number in (0..).take_while(|_| ended.try_recv() == Err(TryRecvError::Empty)) {
                // A change of the leader may interrupt a request.
                drop(cluster.create_volume(&format!("v{number}"), 4096, 1, Durability::Sync));
            }
        });
        work();
    });
}

#[test]
fn a_diverged_meta_node_is_reported_as_follower_and_as_leader_until_it_is_replaced() {
    let mut cluster = Cluster::start(ClusterSpec { metas: 3, chunkservers: 0, ..small() }).unwrap();
    let [sound, restarted, diverged] = [0, 1, 2].map(Daemon::Meta);
    cluster.create_volume("v", 4096, 1, Durability::Sync).unwrap();
    transfer_leadership(&cluster, 1);
    for node in [restarted, diverged] {
        cluster.await_caught_up(node, LIMIT).unwrap();
        cluster.stop(node).unwrap();
        if node == diverged {
            skip_event_ids(&cluster, node);
        }
        cluster.restart(node).unwrap();
    }
    wait_until("the finding on an idle cluster", LIMIT, || {
        let applied = cluster.status_of(sound).map_err(|error| error.to_string())?.applied;
        let text = format!("m3 at log index {applied}; most meta nodes agree with the leader");
        poll_output(&cluster, "health", |health| reports_only(health, 3, &text))
    })
    .unwrap();
    run(&cluster, "health").expect_code(6);

    under_load(&cluster, || {
        transfer_leadership(&cluster, 3);
        await_output(&cluster, "health", |health| {
            reports_only(health, 3, "most meta nodes agree with m1, m2")
        });
    });

    transfer_leadership(&cluster, 1);
    ok(&cluster, "cluster remove-member m3 --yes");
    cluster.stop(diverged).unwrap();
    fs::remove_dir_all(directory(&cluster, diverged)).unwrap();
    let id = cluster.renumber_meta(2).unwrap();
    cluster.restart(diverged).unwrap();
    ok(&cluster, &format!("cluster add-member {id}={}", cluster.address(diverged)));
    cluster.await_caught_up(diverged, LIMIT).unwrap();
    await_output(&cluster, "health", |health| health["items"] == Value::Array(Vec::new()));
    run(&cluster, "health").expect_code(0);
}
