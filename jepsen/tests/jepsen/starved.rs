//! Processes that lack CPU time.

use std::time::Duration;

use tidewater_client::rpc;
use tidewater_jepsen::nemesis::Starvation;
use tidewater_launcher::{Cluster, ClusterSpec, Daemon, wait_until};

const LIMIT: Duration = Duration::from_mins(4);

/// The findings, each as `CODE subject: message`.
fn findings(cluster: &Cluster) -> Result<Vec<String>, String> {
    let report = cluster.block_on(cluster.control().get_health(rpc::Empty {}));
    let mut lines = Vec::new();
    for rpc::FindingGroup { code, findings, .. } in report.map_err(|e| e.to_string())?.groups {
        lines.extend(findings.iter().map(|f| format!("{code} {}: {}", f.subject, f.message)));
    }
    Ok(lines)
}

fn await_finding(cluster: &Cluster, start: &str, is_expected: bool) {
    let look = || {
        let lines = findings(cluster)?;
        let is_found = lines.iter().any(|line| line.starts_with(start));
        (is_found == is_expected).then_some(()).ok_or(format!("{lines:?}"))
    };
    wait_until(&format!("{start:?} to be {is_expected}"), LIMIT, look).unwrap();
}

#[test]
fn health_names_starved_processes_and_a_starved_leader_finds_a_dead_server() {
    let spec = ClusterSpec { metas: 1, chunkservers: 3, ..ClusterSpec::for_tests() };
    let mut cluster = Cluster::start(spec.with_production_detectors()).unwrap();
    let starved = Daemon::Chunkserver(0);
    let killed = Daemon::Chunkserver(1);
    let [(starved_id, host), (killed_id, _)] = [starved, killed].map(|daemon| {
        let server = cluster.server(daemon).unwrap();
        (server.address.unwrap().server, server.topology.unwrap().host)
    });
    let starvations = [Daemon::Meta(0), starved].map(|daemon| {
        let (stopped, running) = (Duration::from_millis(540), Duration::from_millis(60));
        Starvation::begin(cluster.pid(daemon).unwrap(), stopped, running).unwrap()
    });
    cluster.kill(killed).unwrap();

    await_finding(&cluster, "CPU_STARVED m1: the meta node", true);
    let named = format!("CPU_STARVED s{starved_id}: the chunkserver on host {host:?}");
    await_finding(&cluster, &named, true);
    await_finding(&cluster, &format!("NODE_DOWN s{killed_id}:"), true);
    drop(starvations);
    await_finding(&cluster, "CPU_STARVED", false);
}
