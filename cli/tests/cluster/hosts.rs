//! Host names, and the maintenance and removal of hosts.

use std::fs;

use serde_json::{Value, json};
use tidewater_cli::{
    harness::{Cluster, ClusterSpec, Daemon, wait_until},
    nbd_client::NbdClient,
};
use tidewater_client::MetaError;
use tidewater_proto::rpc::{self, Durability};

use crate::{
    golden,
    migration::run,
    on_tls::{reran_on_tls, tls_directory},
    operations::section,
    scene::{HEAL_LIMIT, IO_LIMIT, VOLUME, export, four_servers},
    shell::Shell,
    transcript,
};

pub(crate) const GUIDE: [&str; 3] =
    ["Listing hosts", "Taking a host out for maintenance", "Removing a host"];
const SEGMENT_BYTES: u64 = 1 << 20;
const SEGMENTS: u8 = 4;
const CONFLICT: i32 = 4;

/// Hosts h1, h2 and so on, each with the meta node and the chunkserver of its number, and a volume with data.
struct Site {
    cluster: Cluster,
    shell: Shell,
    nbd: NbdClient,
}

impl Site {
    fn start(metas: usize, chunkservers: usize, replicas: u32) -> Self {
        let spec = ClusterSpec { metas, chunkservers, ..four_servers(SEGMENT_BYTES) };
        let mut cluster = Cluster::start_named(spec).unwrap();
        for index in 0..metas {
            let daemon = Daemon::Meta(index);
            let path = cluster.directory().join(format!("{}.toml", daemon.name()));
            let config = format!("host = 'h{}'\n{}", index + 1, fs::read_to_string(&path).unwrap());
            fs::write(path, config).unwrap();
            cluster.kill(daemon).unwrap();
            cluster.restart(daemon).unwrap();
        }
        cluster.await_leader().unwrap();
        let mut shell = Shell::new(cluster.directory());
        shell.set("TIDEWATER_ENDPOINT", cluster.endpoints().join(","));
        shell.await_code(
            &format!("test $(tidewater host list | grep -c '^h[0-9] *up .*voter') = {metas}"),
            0,
        );
        cluster
            .create_volume(VOLUME, u64::from(SEGMENTS) * SEGMENT_BYTES, replicas, Durability::Sync)
            .unwrap();
        let gateway = cluster.add_gateway(&[export()]).unwrap();
        let nbd = NbdClient::connect(cluster.address(gateway), VOLUME, IO_LIMIT).unwrap();
        let mut site = Self { cluster, shell, nbd };
        site.write(1);
        site.assert_intact(1);
        site
    }

    fn write(&mut self, byte: u8) {
        for index in 0..SEGMENTS {
            self.nbd.write(u64::from(index) * SEGMENT_BYTES, &[byte + index; 4096], true).unwrap();
        }
    }

    fn assert_intact(&mut self, byte: u8) {
        self.cluster.await_full_redundancy(1, HEAL_LIMIT).unwrap();
        for index in 0..SEGMENTS {
            let mut block = [0; 4096];
            self.nbd.read(u64::from(index) * SEGMENT_BYTES, &mut block).unwrap();
            assert_eq!(block, [byte + index; 4096]);
        }
    }

    fn client(&self) -> tidewater_client::Cluster {
        let builder = tidewater_client::Cluster::builder().endpoints(self.cluster.endpoints());
        builder.timeout(HEAL_LIMIT).build().unwrap()
    }

    fn json(&self, command: &str) -> Value {
        run(&self.cluster, command).expect_code(0).json()
    }

    /// Null if the host is not listed.
    fn host(&self, name: &str) -> Value {
        let list = self.json("host list");
        list["items"]
            .as_array()
            .unwrap()
            .iter()
            .find(|host| host["name"] == name)
            .cloned()
            .unwrap_or_default()
    }

    fn await_state(&self, name: &str, state: &str) {
        let check = || {
            let host = self.host(name);
            (host["state"] == state).then_some(()).ok_or(host.to_string())
        };
        wait_until(state, HEAL_LIMIT, check).unwrap();
    }

    fn await_line(&self, command: &str, pattern: &str) {
        self.shell.await_code(&format!("{{ {command} || true; }} | grep '{pattern}'"), 0);
    }

    fn assert_refused(&self, command: &str, reason: &str) {
        let refused = run(&self.cluster, command).expect_code(CONFLICT);
        assert!(refused.stderr.contains(reason), "{}", refused.stderr);
    }

    /// Starts a stopped chunkserver with an empty directory.
    fn reinstall(&mut self, index: usize) {
        let daemon = Daemon::Chunkserver(index);
        fs::remove_dir_all(self.cluster.directory().join(daemon.name())).unwrap();
        self.cluster.launch(daemon).unwrap();
    }
}

#[test]
fn a_host_of_three_is_maintained_and_another_is_replaced_under_its_name() {
    if reran_on_tls() {
        return;
    }
    let mut site = Site::start(3, 3, 3);
    let commands =
        GUIDE.into_iter().flat_map(section).map(|text| text.replace("node", "h") + " --timeout 1m");
    let [list, start, end, remove] = &commands.collect::<Vec<_>>()[..] else {
        panic!("the guide has changed")
    };
    site.shell.run(list);
    site.shell.await_code(
        "tidewater cluster transfer-leader m1 && tidewater cluster transfer-leader h2",
        0,
    );

    site.shell.run(start);
    // The gateway dies this early so that the removal need not wait for its silence.
    site.json("volume create guest --size 1MiB");
    let gateway = format!(
        "tidewater gateway run --export guest --host h3 --tls-dir {}",
        tls_directory("node1")
    );
    drop(site.shell.serve(&gateway, "guest"));
    assert_eq!(site.json("node show h2")["primaries"], 0);
    assert_eq!(site.host("h2")["roles"], json!(["chunkserver", "voter"]));
    site.shell.await_code("tidewater host maintenance start h1 --timeout 2s", CONFLICT);
    run(&site.cluster, "node uncordon h2").expect_code(CONFLICT);
    let second = [Daemon::Meta(1), Daemon::Chunkserver(1)];
    site.cluster.kill_together(&second).unwrap();
    site.write(2);
    site.await_line("tidewater status", "^meta .*down: m2 (h2)");
    site.await_line("tidewater health", "^NODE_DOWN *warning *s2 (h2)");
    site.await_line("tidewater health -o jsonl", r#""subject":"m2",.*"hosts":."h2""#);
    for daemon in second {
        site.cluster.launch(daemon).unwrap();
    }
    site.shell.run(end);
    assert!(site.cluster.segments(1).unwrap().iter().all(|segment| segment.members.len() == 3));

    site.await_state("h3", "up");
    site.assert_refused("host remove h3 --yes", "only 2 storage hosts");
    site.cluster.kill_together(&[Daemon::Meta(2), Daemon::Chunkserver(2)]).unwrap();
    site.await_state("h3", "down");
    assert_eq!(site.host("h3")["attachments"], 1);
    for _ in 0..2 {
        site.shell.run(remove);
    }
    assert_eq!(site.host("h3"), Value::Null);
    assert_eq!(site.json("status")["metaNodes"], 2);
    site.await_line("tidewater event list", "Removed chunkserver s3 (h3)");
    site.reinstall(2);
    site.assert_intact(2);
    assert_eq!(site.json("node show h3")["id"], 4);
    transcript::assert_current(&GUIDE, &site.shell.printed());
}

#[test]
fn the_removal_of_a_live_leader_names_a_migration_and_continues_after_a_kill() {
    let mut site = Site::start(3, 3, 2);
    site.shell.await_code("tidewater cluster transfer-leader h3", 0);
    let migration = site.json("volume migrate v --to h1,h2 --probation 1h")["id"].clone();
    let removal = site.shell.start("tidewater host remove h3 --yes --timeout 1m 2> waits");
    site.await_line("cat waits", &format!("migration rollback {migration}"));
    drop(removal);
    site.assert_refused("node remove h3 --yes", "migration rollback");
    site.await_line("tidewater health", "^HOST_OUT_OF_SERVICE *warning *h3");
    site.json(&format!("migration rollback {migration} --yes"));
    golden::pin("hosts", "host remove", &site.json("host remove h3 --yes"));
    assert_eq!(site.host("h3"), Value::Null);
    site.cluster.kill_together(&[Daemon::Meta(2), Daemon::Chunkserver(2)]).unwrap();
    site.assert_intact(1);
}

#[test]
fn a_removal_spares_the_last_replica_and_a_successor_of_the_same_name() {
    let mut site = Site::start(1, 2, 2);
    for verb in ["host maintenance start", "host maintenance end"] {
        golden::pin("hosts", verb, &site.json(&format!("{verb} h2")));
    }
    let mut list = site.json("host list");
    list["items"] = json!([site.host("h1")]);
    golden::pin("hosts", "host list", &list);
    run(&site.cluster, "host remove h9 --yes").expect_code(3);
    site.assert_refused("host remove h1 --yes", "voting meta node");

    site.cluster.kill(Daemon::Chunkserver(1)).unwrap();
    site.write(2);
    site.cluster.kill(Daemon::Chunkserver(0)).unwrap();
    site.await_state("h1", "partly-down");
    site.assert_refused("host remove h2 --yes", "lack data");

    site.cluster.restart(Daemon::Chunkserver(0)).unwrap();
    site.reinstall(1);
    site.await_state("h2", "partly-down");
    site.assert_refused("host remove h2 --yes", "--down-only");
    site.assert_refused("node show h2", "s2, s3");
    site.json("host remove h2 --down-only --yes");
    assert_eq!(site.host("h2")["servers"], json!([3]));
    site.assert_intact(2);
}

#[test]
fn a_meta_node_that_only_stalls_is_not_removed_as_down() {
    let site = Site::start(3, 1, 1);
    site.shell.await_code("tidewater cluster transfer-leader h2", 0);
    site.cluster.pause(Daemon::Meta(0)).unwrap();
    site.await_state("h1", "partly-down");
    let _removal =
        site.shell.start("tidewater host remove h1 --down-only --yes --timeout 1m 2> report");
    site.await_line("cat report", "must stay down");
    site.cluster.resume(Daemon::Meta(0)).unwrap();
    site.await_line("cat report", "no chunkserver or meta node of h1 is down");
    assert_eq!(site.json("status")["metaNodes"], 3);
}

#[test]
fn concurrent_removals_of_one_host_all_succeed() {
    let site = Site::start(3, 1, 1);
    site.shell.await_code("tidewater cluster transfer-leader h1", 0);
    let host = site.cluster.block_on(async {
        let cluster = site.client();
        let hosts = cluster.list_hosts(rpc::Empty {}).await.unwrap().hosts;
        let host = hosts.into_iter().find(|host| host.name == "h3").unwrap();
        cluster.begin_host_removal(host.clone()).await.unwrap();
        host
    });
    let removal = async || {
        let cluster = site.client();
        while !cluster.continue_host_removal(host.clone()).await?.waits_for.is_empty() {}
        Ok::<_, MetaError>(())
    };
    site.cluster.block_on(futures::future::try_join_all((0..8).map(|_| removal()))).unwrap();
    assert_eq!(site.host("h3"), Value::Null);
}
