//! Runs every query of the Grafana dashboard against a Prometheus that scrapes a cluster.

use std::{
    fs,
    sync::mpsc::{self, RecvTimeoutError},
    thread,
    time::Duration,
};

use serde_json::Value;
use tidewater_cli::{
    harness::{Cluster, Ports, wait_until},
    nbd_client::NbdClient,
};

use crate::{
    history::Server,
    markdown::page,
    migration::run,
    scene::{Scene, three_servers},
    tool::{command, file, have},
};

const DASHBOARD: &str = "packaging/grafana/dashboard.json";
const MIB: u64 = 1 << 20;
const VOLUME_MIB: u64 = 512;
const LIMIT: Duration = Duration::from_mins(3);
const JOB: &str = "tidewater";
/// Slow enough that the volume is still growing at [`LIMIT`].
const WRITE_INTERVAL: Duration = Duration::from_millis(400);

#[derive(Debug)]
struct Query {
    /// With the values that Grafana would insert for its variables.
    expression: String,
    /// The labels that the legend or the variable needs.
    labels: Vec<String>,
}

fn queries() -> Vec<Query> {
    let dashboard: Value = serde_json::from_str(&page(DASHBOARD)).expect("JSON");
    let list = |value: &Value| value.as_array().expect("a list").clone();
    let mut queries = Vec::new();
    for variable in list(&dashboard["templating"]["list"]).iter().filter(|v| v["type"] == "query") {
        let query = variable["query"].as_str().expect("a query");
        let arguments = query.strip_prefix("label_values(").and_then(|q| q.strip_suffix(')'));
        let (metric, label) = arguments.and_then(|a| a.split_once(", ")).expect("label_values");
        queries.push(Query { expression: metric.to_owned(), labels: vec![label.to_owned()] });
    }
    for panel in list(&dashboard["panels"]).iter().filter(|panel| panel["type"] != "row") {
        for target in list(&panel["targets"]) {
            let expression = target["expr"].as_str().expect("an expression");
            let legend = target["legendFormat"].as_str().unwrap_or_default();
            let labels = legend.split("{{").skip(1).filter_map(|rest| rest.split("}}").next());
            queries.push(Query {
                expression: expression.replace("$job", JOB).replace("$__rate_interval", "1m"),
                labels: labels.map(str::to_owned).collect(),
            });
        }
    }
    queries
}

/// Succeeds if the query returns a series that has a finite value and the labels.
fn evaluate(url: &str, query: &Query) -> Result<(), String> {
    let args = ["query", "-o", "json", "instant", url, &query.expression];
    let output = command("promtool", &args).output().expect("promtool runs");
    let reply: Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
    let has_data = |series: &Value| {
        let value = series["value"][1].as_str().and_then(|text| text.parse::<f64>().ok());
        value.is_some_and(f64::is_finite)
            && query.labels.iter().all(|label| series["metric"][label].is_string())
    };
    if reply.as_array().is_some_and(|all| all.iter().any(has_data)) {
        return Ok(());
    }
    Err(format!("{query:?} returned {reply} {}", String::from_utf8_lossy(&output.stderr)))
}

fn start_prometheus(cluster: &Cluster, address: &str) -> Server {
    let targets: Vec<_> =
        cluster.daemons().map(|d| cluster.metrics_address(d).to_string()).collect();
    let job = serde_json::json!({ "job_name": JOB, "static_configs": [{ "targets": targets }] });
    let config =
        serde_json::json!({ "global": { "scrape_interval": "2s" }, "scrape_configs": [job] });
    let directory = cluster.directory();
    fs::write(directory.join("prometheus.yml"), config.to_string()).expect("writable");
    let mut server = command("prometheus", &["--web.listen-address", address]);
    server.args(["--config.file", "prometheus.yml", "--storage.tsdb.path", "prometheus"]);
    server.current_dir(directory);
    Server::start(server, &directory.join("prometheus.log"))
}

/// Reads and writes a new chunk at every interval, until the sender is dropped.
fn grow(mut nbd: NbdClient, stop: &mpsc::Receiver<()>) {
    let mut chunk = vec![7; MIB as usize];
    for offset in (0..VOLUME_MIB).map(|index| index * MIB) {
        nbd.write(offset, &chunk, false).expect("written");
        nbd.read(offset, &mut chunk).expect("read");
        if stop.recv_timeout(WRITE_INTERVAL) != Err(RecvTimeoutError::Timeout) {
            return;
        }
    }
}

#[test]
fn every_query_of_the_dashboard_returns_data() {
    if !have(&["prometheus", "promtool"]) {
        return;
    }
    let mut pending = queries();
    assert!(pending.len() > 20, "too few queries were parsed: {pending:?}");
    let scene = Scene::start(three_servers(64 * MIB), VOLUME_MIB * MIB);
    let cluster = &scene.cluster;
    let mut ports = Ports::claim().expect("a block of ports");
    let address = format!("127.0.0.1:{}", ports.take().expect("a port"));
    let _prometheus = start_prometheus(cluster, &address);
    // The short interval lets the forecast of space start after seconds instead of hours.
    run(cluster, "predict set --mode off --interval 100ms").expect_code(0);
    run(cluster, "volume set v --iops-limit 1000 --bandwidth-limit 100MiB").expect_code(0);
    let repository = file(cluster.directory(), "backups");
    run(cluster, &format!("backup create v --repo {repository}")).expect_code(0);

    let nbd = scene.nbd();
    let url = format!("http://{address}");
    let (stop, stopped) = mpsc::channel();
    let load = thread::spawn(move || grow(nbd, &stopped));
    let answered = wait_until("data for every query", LIMIT, || {
        while let Some(query) = pending.last() {
            evaluate(&url, query)?;
            pending.pop();
        }
        Ok(())
    });
    drop(stop);
    load.join().expect("no request failed");
    answered.unwrap_or_else(|error| panic!("{error}"));
}
