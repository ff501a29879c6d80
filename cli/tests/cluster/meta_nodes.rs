//! Processes find their cluster after all their configured meta nodes have been replaced, and never another cluster.

use tempfile::TempDir;
use tidewater_cli::{harness::wait_until, nbd_client::NbdClient};
use tidewater_proto::{
    meta_client::endpoint,
    rpc::{StatusRequest, meta_client::MetaClient},
};

use crate::shell::{Background, LIMIT, Shell};

const NO_METRICS: &str = "--metrics-listen 127.0.0.1:0";
/// Stands for a machine that has never run a command.
const FORGETFUL: &str = "TIDEWATER_META_NODES_DIR= tidewater";

/// Runs plaintext clusters, because different CAs would keep them apart anyway.
struct Site {
    shell: Shell,
    /// The only address that any process is configured with.
    first: String,
    second: String,
    _directory: TempDir,
}

impl Site {
    fn new() -> Self {
        let directory = tempfile::tempdir().expect("a directory");
        let mut shell = Shell::new(directory.path());
        let first = format!("127.0.0.1:{}", shell.port());
        let second = format!("127.0.0.1:{}", shell.port());
        shell.set("TIDEWATER_ENDPOINT", &first);
        Self { shell, first, second, _directory: directory }
    }

    fn start_meta(&self, id: u64, name: &str, address: &str) -> Background {
        let flags = format!("--id {id} --data-dir {name} --listen {address} {NO_METRICS}");
        let node = self.shell.start(&format!("tidewater meta run {flags}"));
        let listens = || std::net::TcpStream::connect(address).map_err(|error| error.to_string());
        wait_until("the meta node", LIMIT, listens).expect("listens");
        node
    }

    fn start_cluster(&self, name: &str, address: &str) -> Background {
        let node = self.start_meta(1, name, address);
        self.run_at(address, &format!("cluster init --node 1={address}"));
        node
    }

    fn run_at(&self, address: &str, command: &str) {
        self.shell.run(&format!("{FORGETFUL} --endpoint {address} --timeout 1m {command}"));
    }

    /// Waits until the files that match `pattern` list exactly `count` members.
    fn await_members(&self, pattern: &str, count: usize) {
        self.shell.await_code(&format!("test $(cat {pattern}/members-* | wc -l) = {count}"), 0);
    }
}

#[test]
fn restarted_processes_find_their_cluster_after_all_meta_nodes_are_replaced() {
    let mut site = Site::new();
    let [shard, nbd, web] = [(); 3].map(|()| site.shell.port());
    let Site { shell, first, second, .. } = &site;
    let old = site.start_cluster("m1", first);
    shell.run("echo \"journal.size = '64MiB'\" >s1.toml");
    let chunkserver = format!(
        "env {FORGETFUL} chunkserver run --config s1.toml --data-dir s1 --meta {first} \
         --listen 127.0.0.1:1 --shard-listen 127.0.0.1:{shard} {NO_METRICS}"
    );
    let gateway = format!(
        "env {FORGETFUL} gateway run --export-all --state-dir gateway --listen 127.0.0.1:{nbd} {NO_METRICS}"
    );
    let on_host = "env TIDEWATER_META_NODES_DIR=host tidewater";
    let console = format!("{on_host} console run --listen 127.0.0.1:{web}");
    let services = [&chunkserver, &gateway, &console].map(|command| shell.start(command));
    let await_members = |count| {
        for directory in ["s1/meta-nodes", "gateway/*.meta-nodes", "host"] {
            site.await_members(directory, count);
        }
    };
    await_members(1);
    shell.await_code("tidewater node list -o jsonl | grep '\"alive\":true'", 0);
    shell.run("yes | head -c 1M >image || true; tidewater volume import image v --replicas 1");

    let _new = site.start_meta(2, "m2", second);
    shell.run(&format!("tidewater cluster add-member 2={second} --timeout 1m"));
    await_members(2);
    site.run_at(first, "cluster transfer-leader 2");
    site.run_at(second, "cluster remove-member 1 --yes");
    drop(old);
    await_members(1);
    drop(services);

    // One command has its user's directory, and the other only what the idle console has learned.
    shell.run(&format!("tidewater volume show v; {on_host} volume show v"));
    assert_ne!(shell.code_of(&format!("{FORGETFUL} volume show v --timeout 1s")), Some(0));

    let _stranger = site.start_cluster("stranger", first);
    let _services = [&chunkserver, &gateway].map(|command| shell.start(command));
    let connect =
        || NbdClient::connect(([127, 0, 0, 1], nbd).into(), "v", LIMIT).map_err(|e| e.to_string());
    let connected = wait_until("the export", LIMIT, connect);
    let mut disk = connected.unwrap_or_else(|error| panic!("{error}\n{}", shell.printed()));
    let mut block = [0; 4096];
    disk.read(0, &mut block).expect("read");
    assert_eq!(block[..], b"y\n".repeat(2048));
    assert_eq!(shell.code_of("tidewater volume show v"), Some(3), "a command obeys its endpoint");
}

#[test]
fn a_remembered_address_never_leads_into_another_cluster() {
    let site = Site::new();
    let Site { shell, first, second, .. } = &site;
    let nodes = [site.start_cluster("m1", first), site.start_meta(2, "m2", second)];
    shell.run(&format!("tidewater cluster add-member 2={second} --timeout 1m"));
    site.await_members("state/meta-nodes-*", 2);
    drop(nodes);

    let _stranger = site.start_cluster("stranger", second);
    assert_ne!(shell.code_of("tidewater volume list --timeout 1s"), Some(0));

    // Once the configured node belongs to that cluster, its redirects are followed.
    let _follower = site.start_meta(2, "follower", first);
    site.run_at(second, &format!("cluster add-member 2={first}"));
    shell.run("tidewater volume list");
}

/// A channel reconnects without the client's own check of the cluster, so the node must check too.
#[tokio::test]
async fn a_meta_node_refuses_a_call_for_another_cluster() {
    let site = Site::new();
    let _node = site.start_cluster("m1", &site.first);
    let status = async |agent: &str| {
        let node = endpoint(&site.first).expect("an address").keep_alive_timeout(LIMIT);
        let channel = node.user_agent(agent).expect("a header").connect_lazy();
        MetaClient::new(channel).status(StatusRequest {}).await
    };
    let own = status("any").await.expect("answers").into_inner().cluster;
    status(&format!("tidewater-cluster/{own}")).await.expect("answers");
    let refusal = status("tidewater-forward/ tidewater-cluster/other").await.expect_err("refuses");
    assert!(refusal.message().contains("does not belong to cluster other"), "{refusal}");
}
