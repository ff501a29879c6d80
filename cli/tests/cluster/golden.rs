//! Compares the field names and types of each command's JSON output with `cli/tests/golden/`. Within v1,
//! fields may only be added.

use std::{
    collections::BTreeSet,
    fs,
    net::TcpStream,
    path::{Path, PathBuf},
    time::Duration,
};

use serde_json::{Map, Value};
use tidewater_cli::{
    harness::{Cluster, ClusterSpec, Daemon, ExportSpec, wait_until},
    nbd_client::NbdClient,
};
use tidewater_proto::rpc::Durability;

use crate::{
    binary::tidewater,
    scene::{HEAL_LIMIT, IO_LIMIT, four_servers},
    shell::Shell,
};

/// Set this environment variable to regenerate the golden files.
const WRITE_VARIABLE: &str = "TIDEWATER_WRITE_GOLDEN";
/// Skipped because it needs a restored cluster. It prints the common `Done` document.
const NOT_RUN: &str = "cluster-finish-restore";
/// Time to wait before repeating a leadership transfer.
const ELECTION_LIMIT: Duration = Duration::from_secs(5);

fn golden_root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/golden")
}

/// A document with its values replaced by their kinds; a list is shown by its first item.
fn shape(value: &Value) -> Value {
    match value {
        Value::Null => "null".into(),
        Value::Bool(_) => "bool".into(),
        Value::Number(_) => "number".into(),
        Value::String(_) => "string".into(),
        Value::Array(items) => items.first().map(shape).into_iter().collect(),
        Value::Object(fields) => {
            let shapes = fields.iter().map(|(name, value)| (name.clone(), shape(value)));
            Value::Object(shapes.collect::<Map<_, _>>())
        }
    }
}

/// Compares the shape of a command's JSON output with its golden file in the subdirectory `group`.
pub(crate) fn pin(group: &str, noun_and_verb: &str, printed: &Value) {
    let name = noun_and_verb.replace(' ', "-");
    let directory = golden_root().join(group);
    let path = directory.join(format!("{name}.json"));
    let mut now = shape(printed);
    for pinned in ["apiVersion", "kind"] {
        now[pinned] = printed[pinned].clone();
    }
    let now = serde_json::to_string_pretty(&now).expect("serializes") + "\n";
    if std::env::var_os(WRITE_VARIABLE).is_some() {
        fs::create_dir_all(&directory).expect("writable");
        fs::write(&path, &now).expect("writable");
    }
    let pinned = fs::read_to_string(&path).unwrap_or_else(|e| panic!("{name}: {e}:\n{now}"));
    assert_eq!(now, pinned, "{name}: {printed:#}");
}

struct Commands {
    cluster: Cluster,
    run: BTreeSet<String>,
}

impl Commands {
    /// Runs a command, compares its output with the golden file and returns the output.
    fn check(&mut self, noun_and_verb: &str, args: &[&str]) -> Value {
        self.check_at(&self.cluster.endpoints().join(","), noun_and_verb, args, 0)
    }

    fn check_at(&mut self, endpoint: &str, noun_and_verb: &str, args: &[&str], code: i32) -> Value {
        let words: Vec<_> = noun_and_verb.split(' ').collect();
        let flags = ["-o", "json", "--yes", "--endpoint", endpoint];
        let mut printed = tidewater(&[words.as_slice(), args, flags.as_slice()].concat())
            .expect_code(code)
            .json();
        // Which fields of a load are null depends on timing. The golden file of `top` pins them.
        if let Some(Value::Object(load)) = printed.get_mut("load") {
            load.retain(|name, _| name == "iops");
        }
        pin("", noun_and_verb, &printed);
        self.run.insert(words.join("-"));
        printed
    }

    fn volumes_and_trash(&mut self) {
        self.check("volume create", &["w", "--size", "1GiB"]);
        self.check("volume resize", &["w", "2GiB"]);
        self.check("volume rename", &["w", "x"]);
        let deleted = self.check("volume delete", &["x"]);
        let id = deleted["id"].to_string();
        self.check("volume trash list", &[]);
        self.check("volume trash restore", &[&id]);
        self.check("volume delete", &["x"]);
        self.check("volume trash purge", &[&id, "--confirm", "x"]);
        crate::telemetry::await_output(&self.cluster, "volume show v", |v| v["usedBytes"].is_u64());
        self.check("volume list", &[]);
        self.check("volume show", &["v"]);
        self.check("volume map", &["v"]);
        let used = self.check("volume du", &["v"]);
        assert_eq!(
            (&used["dataBytes"], &used["storedBytes"]),
            (&(1 << 20).into(), &(2 << 20).into())
        );
        self.check("status", &[]);
    }

    fn programs_and_segments(&mut self) {
        self.check("program register", &["nbd", "--instance", "1", "--host", "h1"]);
        self.check("program list", &[]);
        self.check("program show", &["nbd"]);
        self.check("program remove", &["nbd"]);
        let listed = self.check("segment list", &["v"]);
        let segment = &listed["items"][0];
        let other = segment["members"].as_array().expect("a list").iter();
        let other = other.map(|m| &m["server"]).find(|&s| *s != segment["primary"]);
        let to = other.expect("a secondary").to_string();
        self.check("segment move-primary", &["v", "0", "--to", &to]);
        let attached = self.check("attach list", &[]);
        self.check("attach detach", &[&attached["items"][0]["session"].to_string()]);
        self.check("event list", &[]);
    }

    fn nodes_and_health(&mut self, spare: &str) {
        self.check("node list", &[]);
        self.check("node show", &[spare]);
        self.check("node drain", &[spare]);
        self.check("node uncordon", &[spare]);
        self.check("node cordon", &[spare]);
        self.cluster.kill(Daemon::Chunkserver(2)).expect("killed");
        self.await_silent(spare.trim_start_matches('s').parse().expect("a number"));
        let endpoint = self.cluster.endpoints().join(",");
        self.check_at(&endpoint, "health", &[], 6);
        self.check("node remove", &[spare]);
    }

    fn await_silent(&mut self, id: u64) {
        let silent = |cluster: &Cluster| {
            let servers = cluster.servers().map_err(|e| e.to_string())?;
            let is_it = |s: &&tidewater_proto::rpc::Server| {
                s.address.as_ref().is_some_and(|a| a.server == id)
            };
            let alive = servers.iter().find(is_it).is_some_and(|s| s.alive);
            if alive { Err("alive".to_owned()) } else { Ok(()) }
        };
        self.cluster
            .await_condition("the server to be silent", IO_LIMIT, silent)
            .expect("condition holds before the timeout");
    }

    fn directories(&mut self) {
        let daemons = [Daemon::Chunkserver(0), Daemon::Chunkserver(1)];
        let [server, _] = daemons;
        let [gone, kept] =
            daemons.map(|daemon| self.cluster.server_run(daemon).expect("up").server);
        let log = self.cluster.directory().join(format!("{}.log", Daemon::Meta(0)));
        let logged = fs::read_to_string(&log).expect("readable").lines().count();
        // Kill both together, or the survivor would continue alone.
        self.cluster.kill_together(&daemons).expect("killed");
        self.await_silent(gone);
        let kept = format!("s{kept}");
        // The leader expects a server that is silent, but not yet dead, to activate the segment.
        let is_dead = wait_until("the kept server to be declared dead", IO_LIMIT, || {
            let log = fs::read_to_string(&log).map_err(|error| error.to_string())?;
            let names_it =
                |line: &str| line.contains("chunkservers are down") && line.contains(&kept);
            log.lines().skip(logged).any(names_it).then_some(()).ok_or_else(String::new)
        });
        is_dead.expect("logged");
        let sure = ["--confirm", "v", "--accept-data-loss", "--reason", "the others burnt"];
        // The command must be idempotent, since clients retry after a lost response.
        for _ in 0..2 {
            self.check("segment force", &[&["v", "0", "--keep", &kept], &sure[..]].concat());
        }
        let directory = self.cluster.directory().join(server.to_string());
        let directory = directory.to_str().expect("UTF-8");
        self.check("debug verify-store", &[directory]);
        let out = self.cluster.directory().join("rebuilt");
        let out = out.to_str().expect("UTF-8").to_owned();
        self.check(
            "debug rebuild-table",
            &["--out", &out, "--without=s1", "--without=s2", directory],
        );
        self.cluster.kill(Daemon::Meta(0)).expect("killed");
        let directory = self.cluster.directory().join(Daemon::Meta(0).to_string());
        self.check("debug verify-meta", &[directory.to_str().expect("UTF-8")]);
    }

    /// Waits for a leadership transfer, repeating it because a lagging node ignores the request. Output is
    /// not compared, as there may briefly be no leader.
    fn await_leader(&self, node: u64) {
        let endpoints = self.cluster.endpoints().join(",");
        let ask = |args: &[&str]| {
            tidewater(&[&["cluster"], args, &["-o", "json", "--endpoint", &endpoints]].concat())
        };
        let leads = || {
            let leader = ask(&["info"]).expect_code(0).json()["leader"].clone();
            if leader == node { Ok(()) } else { Err(leader.to_string()) }
        };
        wait_until("the node to lead", IO_LIMIT, || {
            wait_until("it to be elected", ELECTION_LIMIT, leads).map_err(|error| {
                let again = ask(&["transfer-leader", &node.to_string()]);
                format!("{error}; asked again: {}", again.stderr)
            })
        })
        .expect("the meta node is ready");
    }

    fn members(&mut self) {
        let directory = self.cluster.directory().to_path_buf();
        let mut shell = Shell::new(&directory);
        let joins = shell.port();
        let alone = shell.port();
        let start = |id: u64, port: u16| {
            shell.start(&format!(
                "tidewater meta run --id {id} --data-dir m{id} --listen 127.0.0.1:{port} \
                 --metrics-listen 127.0.0.1:0"
            ))
        };
        let _running = [start(7, joins), start(1, alone)];
        for port in [joins, alone] {
            let listens = || TcpStream::connect(("127.0.0.1", port)).map_err(|e| e.to_string());
            wait_until("a meta node to listen", IO_LIMIT, listens).expect("the meta node is ready");
        }
        let address = format!("127.0.0.1:{alone}");
        self.check_at(&address, "cluster init", &["--node", &format!("1={address}")], 0);
        self.check("cluster info", &[]);
        self.check("cluster members", &[]);
        self.check("cluster set", &["--default-replicas", "auto"]);
        self.check("cluster add-member", &[&format!("7=127.0.0.1:{joins}")]);
        for to in [7, 1] {
            self.check("cluster transfer-leader", &[&to.to_string()]);
            self.await_leader(to);
        }
        self.check("cluster remove-member", &["7"]);
        self.check("version", &[]);
    }
}

#[test]
fn every_command_prints_the_fields_that_programs_rely_on() {
    let spec = ClusterSpec { chunkservers: 3, ..four_servers(64 << 20) };
    let cluster = Cluster::start(spec).expect("the cluster starts");
    // Keep one server free of replicas, so that it can be removed.
    let spare = cluster.server_run(Daemon::Chunkserver(2)).expect("up").server;
    let spare = format!("s{spare}");
    let mut commands = Commands { cluster, run: BTreeSet::new() };
    commands.check("node cordon", &[&spare]);
    let cluster = &mut commands.cluster;
    let volume = cluster.create_volume("v", 1 << 30, 2, Durability::Sync).expect("created").id;
    let gateway = cluster.add_gateway(&[ExportSpec::exclusive("v")]).expect("a gateway");
    let mut nbd = NbdClient::connect(cluster.address(gateway), "v", IO_LIMIT).expect("accepts");
    nbd.write(0, &[1; 4096], true).expect("written");
    cluster.await_full_redundancy(volume, HEAL_LIMIT).expect("two copies");

    commands.volumes_and_trash();
    commands.programs_and_segments();
    commands.nodes_and_health(&spare);
    commands.members();
    commands.directories();

    let files = fs::read_dir(golden_root()).expect("readable").flatten().map(|entry| entry.path());
    // Each subdirectory belongs to the tests of one feature.
    let files = files.filter(|path| path.is_file());
    let names = files.map(|path| path.file_stem().expect("a name").to_string_lossy().into_owned());
    let mut unused: Vec<_> = names.filter(|name| !commands.run.contains(name)).collect();
    unused.retain(|name| name != NOT_RUN);
    assert!(unused.is_empty(), "no command was run for {unused:?}");
}
