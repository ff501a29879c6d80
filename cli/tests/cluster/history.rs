//! The history of load, in the embedded store and in real Prometheus and InfluxDB servers.

use std::{
    fs,
    path::Path,
    process::{Child, Command},
    time::Instant,
};

use serde_json::Value;
use tidewater_cli::harness::{Cluster, ClusterSpec, Daemon, Ports};

use crate::{
    binary::tidewater,
    golden::pin,
    migration::run,
    telemetry::{Load, await_output, number, ok, small, start},
    tool::{command, have},
};

/// Has every character that needs escaping in a label, a tag or a query.
const PROGRAM: &str = "d b,a='1'\"%5C}é\\";
const RATIO: &str = "metrics query segment_read_ratio --volume v --segment 1 --since 10m --step 1s";

/// A process that is killed when the test ends.
pub(crate) struct Server(pub(crate) Child);

impl Server {
    pub(crate) fn start(mut command: Command, log: &Path) -> Self {
        let log = fs::File::create(log).unwrap();
        Self(command.stdout(log.try_clone().unwrap()).stderr(log).spawn().expect("it starts"))
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        drop(self.0.kill().and_then(|()| self.0.wait()));
    }
}

fn points(list: &Value) -> &[Value] {
    list["items"][0]["points"].as_array().map_or(&[], Vec::as_slice)
}

/// Waits for the read ratio of [`Load`], and returns a point whose step has ended.
fn await_point(cluster: &Cluster) -> Value {
    let is_ratio = |point: &&Value| (0.7..0.8).contains(&number(&point["value"]));
    let ended = |list: &Value| points(list).iter().rev().skip(2).find(is_ratio).cloned();
    ended(&await_output(cluster, RATIO, |list| ended(list).is_some())).unwrap()
}

fn assert_program_series(cluster: &Cluster) {
    let endpoints = cluster.endpoints().join(",");
    let query = |program| {
        let args = ["metrics", "query", "instance_write_iops", "--program", program, "-o", "json"];
        let flags =
            ["--since", "10m", "--step", "1s", "--timeout", "60s", "--endpoint", &endpoints];
        tidewater(&[&args[..], &flags].concat()).expect_code(0).json()
    };
    let list = query(PROGRAM);
    assert_eq!(
        list["items"][0]["labels"],
        serde_json::json!({ "program": PROGRAM, "instance": "1" })
    );
    assert!(points(&list).iter().any(|point| number(&point["value"]) > 0.0), "{list:#}");
    assert!(query("other' OR '1'='1")["items"][0].is_null());
}

#[test]
fn the_embedded_history_survives_a_leader_change_and_a_restart_and_its_loss_is_harmless() {
    let mut cluster = start(ClusterSpec { metas: 3, ..small() });
    ok(&cluster, "predict set --mode off --interval 250ms");
    let _load = Load::start(&cluster, PROGRAM);
    await_point(&cluster);
    assert_program_series(&cluster);
    pin("telemetry", "metrics query", &ok(&cluster, RATIO));
    for bad in ["nonsense", "volume_read_iops --step 1ms", "volume_read_iops --since 9d --step 1s"]
    {
        run(&cluster, &format!("metrics query {bad}")).expect_code(2);
    }

    // The next leader has recorded the same period as a follower.
    let before = format!("{RATIO} --until {}", jiff::Timestamp::now());
    let leader = cluster.await_leader().unwrap();
    cluster.kill(leader).unwrap();
    await_output(&cluster, &before, |list| !points(list).is_empty());
    let metas = [0, 1, 2].map(Daemon::Meta);
    let restart = |cluster: &mut Cluster, between: &dyn Fn(&Cluster)| {
        let running: Vec<_> =
            metas.into_iter().filter(|&daemon| cluster.is_running(daemon)).collect();
        cluster.kill_together(&running).unwrap();
        between(cluster);
        for daemon in metas {
            cluster.launch(daemon).unwrap();
        }
    };
    restart(&mut cluster, &|_| {});
    await_output(&cluster, &before, |list| !points(list).is_empty());

    restart(&mut cluster, &|cluster| {
        for daemon in metas {
            fs::write(cluster.directory().join(format!("{daemon}/history/CURRENT")), "damaged")
                .unwrap();
        }
    });
    await_point(&cluster);
    assert!(points(&ok(&cluster, &before)).is_empty());
}

/// Starts a cluster whose database is down, then starts the database, and finally restarts both.
fn check_external(keys: &str, database: impl Fn(&Path) -> Command) {
    let mut cluster = start(small());
    let config = cluster.directory().join("meta-1.toml");
    fs::write(&config, format!("{keys}\n{}", fs::read_to_string(&config).unwrap())).unwrap();
    cluster.restart(Daemon::Meta(0)).unwrap();
    ok(&cluster, "predict set --mode off --interval 250ms");
    let _load = Load::start(&cluster, PROGRAM);
    let warns = |health: &Value| health.to_string().contains("HISTORY_UNREACHABLE");
    await_output(&cluster, "health", warns);
    assert!(run(&cluster, RATIO).expect_code(4).stderr.contains("history is unavailable"));

    let outage = format!("metrics query server_read_iops --until {}", jiff::Timestamp::now());
    let directory = cluster.directory().to_owned();
    let start_database = || Server::start(database(&directory), &directory.join("database.log"));
    let server = start_database();
    let point = await_point(&cluster);
    assert!(!points(&ok(&cluster, &outage)).is_empty(), "the buffered samples were delivered");
    await_output(&cluster, "health", |health| !warns(health));
    assert_program_series(&cluster);

    cluster.kill(Daemon::Meta(0)).unwrap();
    drop(fs::remove_dir_all(cluster.directory().join("meta-1/history")));
    cluster.restart(Daemon::Meta(0)).unwrap();
    assert!(points(&ok(&cluster, RATIO)).contains(&point), "{point} was loaded back");
    assert!(!cluster.directory().join("meta-1/history").exists());

    // After a power cut, the meta node is up before the database.
    await_output(&cluster, "predict status", |status| number(&status["steps"]) >= 60.0);
    cluster.kill(Daemon::Meta(0)).unwrap();
    drop(server);
    let restarted = Instant::now();
    cluster.restart(Daemon::Meta(0)).unwrap();
    let is_not_loaded = |health: &Value| health.to_string().contains("HISTORY_NOT_LOADED");
    await_output(&cluster, "health", is_not_loaded);
    let _server = start_database();
    await_output(&cluster, "health", |health| !is_not_loaded(health));
    await_output(&cluster, "predict status", |status| {
        let live_steps_max = restarted.elapsed().as_secs_f64() * 4.0 + 1.0;
        number(&status["steps"]) > live_steps_max
    });
}

#[test]
fn history_is_written_to_prometheus_and_loaded_back() {
    // The bcrypt hash of `pa#ss/@`.
    const USERS: &str =
        "basic_auth_users:\n  tw: '$2b$04$GetwCxdimwBHg0SoMCHfguEzxym0zm8iiwkrRKy2BhftndOAzbmsC'\n";
    let program = std::env::var("TIDEWATER_PROMETHEUS").unwrap_or_else(|_| "prometheus".to_owned());
    if !have(&[&program]) {
        return;
    }
    let mut ports = Ports::claim().unwrap();
    let address = format!("127.0.0.1:{}", ports.take().unwrap());
    let url = format!("http://tw:pa%23ss%2F%40@{address}");
    check_external(&format!("history = 'prometheus'\nhistory-url = '{url}'"), |dir| {
        fs::write(dir.join("prometheus.yml"), "").unwrap();
        fs::write(dir.join("web.yml"), USERS).unwrap();
        let mut server = command(&program, &["--web.enable-remote-write-receiver"]);
        server.args(["--web.config.file", "web.yml"]);
        server.args(["--web.listen-address", &address, "--config.file", "prometheus.yml"]);
        server.args(["--storage.tsdb.path", "prometheus"]).current_dir(dir);
        server
    });
}

#[test]
fn history_is_written_to_influxdb_and_loaded_back() {
    if !have(&["influxd"]) {
        return;
    }
    let mut ports = Ports::claim().unwrap();
    let [http, backup] = [(); 2].map(|()| format!("127.0.0.1:{}", ports.take().unwrap()));
    check_external(&format!("history = 'influxdb'\nhistory-url = 'http://{http}'"), |dir| {
        let root = dir.join("influx").display().to_string();
        let config = format!(
            "reporting-enabled = false\nreporting-disabled = true\nbind-address = '{backup}'\n\
             [meta]\ndir = '{root}/meta'\n[data]\ndir = '{root}/data'\nwal-dir = '{root}/wal'\n\
             [monitor]\nstore-enabled = false\n[http]\nbind-address = '{http}'\n"
        );
        fs::write(dir.join("influx.toml"), config).unwrap();
        let mut server = command("influxd", &["run", "-config", "influx.toml"]);
        server.current_dir(dir);
        server
    });
}
