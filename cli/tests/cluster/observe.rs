//! Metrics of every role, and primary handover under I/O.

use std::{
    io::{Read, Write},
    net::{SocketAddr, TcpStream},
    process::Stdio,
    time::Duration,
};

use tidewater_cli::harness::{Cluster, ClusterSpec, Daemon, wait_until};

use crate::{
    binary::tidewater,
    scene::{Scene, four_servers, move_primary},
    tool::{command, have},
};

const ANSWER_LIMIT: Duration = Duration::from_secs(30);

pub(crate) fn get(address: SocketAddr, path: &str) -> String {
    let mut stream = TcpStream::connect(address).expect("it listens");
    stream.set_read_timeout(Some(ANSWER_LIMIT)).expect("settable");
    write!(stream, "GET {path} HTTP/1.1\r\nhost: x\r\n\r\n").expect("sent");
    let mut text = String::new();
    stream.read_to_string(&mut text).expect("an answer to its end");
    text
}

/// Finds the value of a series. `name` includes the labels.
pub(crate) fn figure(text: &str, name: &str) -> Option<f64> {
    let line = text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
    line.and_then(|value| value.trim().parse().ok())
}

/// Scrapes a process until the series appears, and returns its value.
pub(crate) fn metric(cluster: &Cluster, daemon: Daemon, name: &str) -> f64 {
    // Some series are missing until start-up completes.
    let shown = wait_until(name, ANSWER_LIMIT, || {
        let text = get(cluster.metrics_address(daemon), "/metrics");
        figure(&text, name).ok_or(text)
    });
    shown.unwrap_or_else(|error| panic!("{daemon}: {error}"))
}

fn start() -> Scene {
    Scene::start(ClusterSpec { metas: 3, ..four_servers(64 << 20) }, 64 << 20)
}

/// Returns a chunkserver's write count after checking that the related series agree.
fn answered(text: &str) -> f64 {
    let of_writes = |name: &str| {
        let labels = "program=\"nbd\",volume=\"v1\",op=\"write\"";
        figure(text, &format!("tidewater_program_{name}{{{labels}}}"))
    };
    let Some(answered) = of_writes("ops_total") else { return 0.0 };
    assert_eq!(of_writes("bytes_total"), Some(4096.0 * answered), "{text}");
    assert_eq!(of_writes("io_duration_seconds_count"), Some(answered), "{text}");
    assert!(figure(text, "tidewater_shard_busy_seconds_total") > Some(0.0), "{text}");
    answered
}

#[test]
fn every_process_serves_its_metrics() {
    let scene = start();
    let cluster = &scene.cluster;
    let gateway = scene.gateway;
    scene.nbd().write(0, &[1; 4096], false).expect("written");
    let mut writes = 0.0;
    for daemon in cluster.daemons() {
        let named = match daemon {
            Daemon::Meta(_) => "tidewater_segments{state=\"placed\"} 1",
            Daemon::Chunkserver(_) => "tidewater_shard_ops_total{op=\"write\"}",
            Daemon::Gateway(_) => {
                "tidewater_volume_ops_total{volume=\"v\",program=\"nbd\",op=\"write\"} 1"
            }
        };
        // Some series are missing until start-up completes.
        let reported = wait_until(named, ANSWER_LIMIT, || {
            let text = get(cluster.metrics_address(daemon), "/metrics");
            assert!(text.starts_with("HTTP/1.1 200 "), "{daemon}: {text}");
            if text.contains(named) { Ok(text) } else { Err(text) }
        });
        let text = reported.unwrap_or_else(|error| panic!("{daemon}: {error}"));
        if matches!(daemon, Daemon::Chunkserver(_)) {
            writes += answered(&text);
        }
    }
    // A retried write is counted more than once.
    assert!(writes >= 1.0, "no chunkserver has counted the write");
    assert!(get(cluster.metrics_address(gateway), "/").starts_with("HTTP/1.1 404 "));
}

/// Raft's leader does not step down by itself.
#[test]
fn a_leader_without_a_quorum_is_not_shown_as_one() {
    let mut scene = start();
    let cluster = &mut scene.cluster;
    let leader = cluster.await_leader().expect("a leader");
    let leads = |cluster: &Cluster| metric(cluster, leader, "tidewater_raft_is_leader") > 0.5;
    assert!(leads(cluster));
    let others: Vec<_> = (0..3).map(Daemon::Meta).filter(|daemon| *daemon != leader).collect();
    for &daemon in &others {
        cluster.pause(daemon).expect("paused");
    }
    let stands_down = wait_until("the leader to be none", ANSWER_LIMIT, || {
        if leads(cluster) { Err("it leads".to_owned()) } else { Ok(()) }
    });
    let endpoints = cluster.endpoints().join(",");
    let health = tidewater(&["health", "--endpoint", &endpoints]).stdout;
    for &daemon in &others {
        cluster.resume(daemon).expect("resumed");
    }
    stands_down.expect("in time");
    assert!(health.contains("META_NO_LEADER"), "{health}");
}

#[test]
fn a_primary_moves_to_the_requested_server_and_io_continues() {
    let mut scene = start();
    let mut nbd = scene.nbd();
    nbd.write(0, &[1; 4096], false).expect("written");
    scene.await_full_redundancy();
    let cluster = &scene.cluster;
    let volume = scene.volume;
    let before = cluster.segments(volume).expect("listed").remove(0);
    let to = before.members.iter().find(|m| m.replica != before.primary).expect("a secondary");
    let moved = move_primary(cluster, volume, 0, to.server);
    assert_eq!(moved.primary, to.replica);
    assert!(moved.epoch > before.epoch);
    let mut back = [0; 4096];
    nbd.read(0, &mut back).expect("read");
    assert_eq!(back, [1; 4096]);
    nbd.write(4096, &[2; 4096], false).expect("written");
}

/// A graceful shutdown hands over primaries and leaves all replica sets before exiting.
#[test]
fn a_stopping_chunkserver_hands_over_first() {
    let mut scene = start();
    let mut nbd = scene.nbd();
    let record = |scene: &Scene| {
        scene.cluster.segments(scene.volume).expect("metadata query succeeds").remove(0)
    };
    for (block, leads) in [(0, true), (1, false)] {
        nbd.write(block * 4096, &[7; 4096], false).expect("written");
        scene.await_full_redundancy();
        let before = record(&scene);
        let stops = before.members.iter().find(|m| (m.replica == before.primary) == leads);
        let server = stops.expect("one of three").server;
        let daemon =
            scene.cluster.daemon_of(server).expect("metadata query succeeds").expect("runs");
        scene.cluster.stop(daemon).expect("stopped");
        let after = record(&scene);
        assert_eq!(after.members.len(), 2, "{after:?}");
        assert!(after.members.iter().all(|m| m.server != server), "{after:?}");
        assert_eq!(after.active_epoch, Some(after.epoch), "{after:?}");
        nbd.write(block * 4096, &[8; 4096], false).expect("written");
        scene.cluster.restart(daemon).expect("restarted");
    }
    let mut back = [0; 8192];
    nbd.read(0, &mut back).expect("read");
    assert_eq!(back, [8; 8192]);
}

#[test]
fn promtool_accepts_the_metrics_of_every_role() {
    if !have(&["promtool"]) {
        return;
    }
    let scene = start();
    scene.nbd().write(0, &[1; 4096], false).expect("written");
    let mut with_histogram = Vec::new();
    for daemon in scene.cluster.daemons() {
        // Wait until the process exports more than its build information.
        let series = match daemon {
            Daemon::Meta(_) => "tidewater_raft_term",
            Daemon::Chunkserver(_) => "tidewater_scrub_bytes_total",
            Daemon::Gateway(_) => "tidewater_gateway_accepted_total",
        };
        metric(&scene.cluster, daemon, series);
        let response = get(scene.cluster.metrics_address(daemon), "/metrics");
        let (head, body) = response.split_once("\r\n\r\n").expect("an HTTP response");
        assert!(head.contains("text/plain; version=0.0.4"), "{daemon}: {head}");
        let mut promtool = command("promtool", &["check", "metrics"])
            .stdin(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .expect("promtool starts");
        promtool.stdin.take().expect("piped").write_all(body.as_bytes()).expect("sent");
        let output = promtool.wait_with_output().expect("promtool exits");
        let problems = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "{daemon}: {problems}\n{body}");
        if body.contains("op=\"write\",le=\"0.00005\"}") {
            with_histogram.push(daemon);
        }
    }
    assert!(
        matches!(with_histogram[..], [Daemon::Chunkserver(_), .., Daemon::Gateway(_)]),
        "the primary and the gateway must export latency buckets: {with_histogram:?}"
    );
}
