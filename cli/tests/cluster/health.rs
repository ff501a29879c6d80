//! Tests that failures show in `tidewater health`, in the health of each volume, and in the metrics.

use serde_json::{Value, json};
use tidewater_cli::harness::{
    Cluster, ClusterSpec, Daemon, DeviceSpec,
    counter::{Counter, NAME},
    wait_until,
};
use tidewater_client::{BlockDeviceExt as _, Open, Volume};
use tidewater_meta::findings::Finding;
use tidewater_proto::rpc::{self, Durability};

use crate::{
    binary::tidewater,
    corruption::damage,
    markdown::page,
    migration::run,
    observe::metric,
    telemetry::{LIMIT, await_output, ok, small, start},
};

const MIB: u64 = 1 << 20;

fn open(cluster: &Cluster, name: &str, options: Open) -> Volume {
    let opening = cluster.control().volume(name).open(options.io_timeout(LIMIT));
    cluster.block_on(opening).expect("attached")
}

fn find<'a>(findings: &'a Value, code: &str) -> Option<&'a Value> {
    findings.as_array()?.iter().find(|finding| finding["code"] == code)
}

/// Waits for a finding, and returns its severity, subject and message.
pub(crate) fn await_finding(cluster: &Cluster, code: &str) -> String {
    let health = await_output(cluster, "health", |health| find(&health["items"], code).is_some());
    let finding = find(&health["items"], code).expect("awaited");
    ["severity", "subject", "message"].map(|field| finding[field].as_str().expect("text")).join(" ")
}

fn await_cleared(cluster: &Cluster, code: &str) {
    await_output(cluster, "health", |health| find(&health["items"], code).is_none());
}

fn gauge(cluster: &Cluster, code: &str, severity: &str) -> u64 {
    let series = format!("tidewater_health_findings{{code=\"{code}\",severity=\"{severity}\"}}");
    metric(cluster, Daemon::Meta(0), &series) as u64
}

/// The cells of each table row in `text`.
fn table_rows(text: &str) -> Vec<Vec<&str>> {
    let rows = text.lines().filter(|line| line.starts_with('|'));
    rows.map(|row| row.trim_matches('|').split('|').map(str::trim).collect()).collect()
}

/// Replaces each `[text](target)` with its text.
fn without_links(markdown: &str) -> String {
    let mut text = markdown.replace('[', "");
    while let Some(start) = text.find("](") {
        let length = text[start..].find(')').expect("the link ends");
        text.replace_range(start..=start + length, "");
    }
    text
}

#[test]
fn guide_lists_every_code_with_its_severity_and_remedy() {
    let guide = page("docs/guides/troubleshooting.md");
    let mut documented = Vec::new();
    for cells in table_rows(&guide) {
        let [code, severity @ ("warning" | "error"), meaning, remedy] = cells[..] else { continue };
        assert!(!meaning.is_empty() && !remedy.is_empty(), "{code} lacks a meaning or a remedy");
        let code = code.trim_matches('`');
        let finding = Finding::from_code(code).expect(code);
        assert_eq!(severity, finding.severity().label(), "{code}");
        assert_eq!(without_links(remedy), finding.remedy(), "{code}");
        documented.push(code);
    }
    documented.sort_unstable();
    let codes: Vec<_> = Finding::ALL.iter().map(|finding| finding.code()).collect();
    assert_eq!(documented, codes);
}

#[test]
fn outage_is_an_error_with_exact_totals_and_a_short_list() {
    let mut cluster =
        Cluster::start(ClusterSpec { segment_bytes: MIB, ..small() }).expect("starts");
    let create = |name, mib| cluster.create_volume(name, mib * MIB, 1, Durability::Sync);
    let ids = [("big", 120), ("last", 1), ("unused", 1)].map(|(n, mib)| create(n, mib).unwrap().id);
    for (volume, index) in (0..120).map(|index| (ids[0], index)).chain([(ids[1], 0)]) {
        let request = rpc::SegmentRequest { volume, index, session: 0 };
        cluster.block_on(cluster.control().ensure_segment(request)).expect("placed");
    }
    await_output(&cluster, "health", |health| health["items"] == json!([]));
    assert_eq!(gauge(&cluster, "SEGMENT_INACTIVE", "error"), 0);

    cluster.kill(Daemon::Chunkserver(0)).expect("killed");
    await_finding(&cluster, "NODE_DOWN");
    let health = run(&cluster, "health").expect_code(6).json();
    let items = health["items"].as_array().expect("a list");
    assert_eq!((items.len(), &items[100]["omitted"]), (102, &json!(21)), "{health:#}");
    assert_eq!((&items[0]["subject"], &items[0]["severity"]), (&json!("big#0"), &json!("error")));
    let table = tidewater(&["health", "--endpoint", &cluster.endpoints()[0]]).expect_code(6).stdout;
    assert!(table.contains("120 segments are affected") && table.contains("last#0"), "{table}");
    assert_eq!(table.matches("SEGMENT_INACTIVE").count(), 2, "one row per volume: {table}");
    let status = ok(&cluster, "status");
    assert_eq!((&status["segmentsInactive"], &status["findings"]), (&json!(121), &json!(122)));
    assert_eq!(gauge(&cluster, "SEGMENT_INACTIVE", "error"), 121);

    // The finding of `last` is beyond the cluster's list.
    let list = ok(&cluster, "volume list");
    assert_eq!([0, 1, 2].map(|at| &list["items"][at]["health"]), ["error", "error", "ok"]);
    let findings = &ok(&cluster, "volume show last")["findings"];
    assert_eq!((&findings[0]["subject"], &findings[1]), (&json!("last#0"), &Value::Null));

    cluster.restart(Daemon::Chunkserver(0)).expect("restarted");
    await_output(&cluster, "health", |health| health["items"] == json!([]));
}

#[test]
fn volume_shows_its_space_parent_and_snapshots() {
    let cluster = start(small());
    let volume = open(&cluster, "v", Open::exclusive());
    cluster.block_on(volume.write_at(0, vec![1; 3 * MIB as usize])).expect("written");
    await_output(&cluster, "volume show v", |shown| shown["usedBytes"] == 3 * MIB);
    ok(&cluster, "snapshot create v@first");
    ok(&cluster, "snapshot clone v@first w");
    assert_eq!(ok(&cluster, "volume show v")["snapshotNames"], json!(["first"]));
    let table = tidewater(&["volume", "list", "--endpoint", &cluster.endpoints()[0]]).stdout;
    let ends = table.lines().map(|row| row.split_whitespace().rev().take(2).collect::<Vec<_>>());
    let expected = [["SNAPSHOTS", "PARENT"], ["1", "-"], ["0", "v@first"]];
    assert_eq!(ends.collect::<Vec<_>>(), expected, "{table}");
    let hint = run(&cluster, "explain decision 99").expect_code(3).stderr;
    assert!(hint.contains("decision list"), "{hint}");
}

#[test]
fn schedule_at_the_snapshot_limit_is_reported_until_it_runs_again() {
    let cluster = start(small());
    for number in 0..256 {
        let volumes = vec!["v".to_owned()];
        let name = format!("manual-{number}");
        let request = rpc::CreateSnapshotRequest { volumes, name, request: 0 };
        cluster.block_on(cluster.control().create_snapshot(request)).expect("created");
    }
    ok(&cluster, "snapshot schedule set v --every 1h --keep 3");
    let finding = await_finding(&cluster, "SNAPSHOT_SCHEDULE_FAILING");
    assert!(finding.starts_with("warning v ") && finding.contains("256 snapshots"), "{finding}");
    assert_eq!(ok(&cluster, "volume show v")["health"], "warning");
    assert_eq!(gauge(&cluster, "SNAPSHOT_SCHEDULE_FAILING", "warning"), 1);
    ok(&cluster, "snapshot delete v@manual-0 --confirm v");
    await_cleared(&cluster, "SNAPSHOT_SCHEDULE_FAILING");
    assert_eq!(ok(&cluster, "volume show v")["snapshots"], 256);
}

#[test]
fn missing_standby_warns_and_a_program_outage_is_an_error() {
    let cluster = Cluster::start(ClusterSpec { chunkservers: 3, ..small() }).expect("starts");
    let mut counter = Counter::start(&cluster).expect("starts");
    let active = cluster.await_serving(NAME, 0, 1).expect("serves").active_instance;
    counter.instances.retain(|instance, _| *instance == active);
    let finding = await_finding(&cluster, "PROGRAM_NO_STANDBY");
    assert!(finding.starts_with(&format!("warning {NAME} ")), "{finding}");
    counter.start_instance(&cluster, "spare").expect("starts");
    await_cleared(&cluster, "PROGRAM_NO_STANDBY");
    ok(&cluster, &format!("program pause {NAME}"));
    await_finding(&cluster, "PROGRAM_PAUSED");
    counter.instances.clear();
    let finding = await_finding(&cluster, "PROGRAM_UNAVAILABLE");
    assert!(finding.starts_with(&format!("error {NAME} ")), "{finding}");
}

#[test]
fn unrepairable_block_is_an_error_until_it_is_overwritten() {
    for replicas in [1, 2] {
        let spec = ClusterSpec { chunkservers: replicas, ..small().with_scrub() };
        let mut cluster = Cluster::start(spec).expect("starts");
        let created = cluster.create_volume("v", 8 * MIB, replicas as u32, Durability::Sync);
        let id = created.expect("created").id;
        let volume = open(&cluster, "v", Open::exclusive());
        let data: Vec<_> = (0..MIB as u32 / 4).flat_map(u32::to_le_bytes).collect();
        cluster.block_on(volume.write_at(5 * MIB, data.clone())).expect("written");
        cluster.await_full_redundancy(id, LIMIT).expect("replicated");
        // A replica that has not destaged the chunk would repair the other from memory.
        cluster.destage().expect("destaged");
        let daemons = || (0..replicas).map(Daemon::Chunkserver);
        // A running scrub could repair the first replica before the second is corrupted.
        daemons().for_each(|daemon| cluster.pause(daemon).expect("paused"));
        for daemon in daemons() {
            damage(&cluster, daemon, &data[4096..8192]);
        }
        daemons().for_each(|daemon| cluster.resume(daemon).expect("resumed"));
        // The scrub finds the block, since no client reads it.
        let finding = await_finding(&cluster, "DATA_UNREADABLE");
        assert!(finding.starts_with("error v#1 ") && finding.contains("5242880"), "{finding}");
        assert_eq!(ok(&cluster, "volume show v")["health"], "error");
        cluster.block_on(volume.write_at(5 * MIB + 4096, vec![7; 4096])).expect("written");
        await_cleared(&cluster, "DATA_UNREADABLE");
    }
}

/// One test covers the findings that take half a minute to appear.
#[test]
fn lasting_saturation_slo_violation_and_blocked_retention_are_reported() {
    let devices = vec![DeviceSpec { iops: Some(100), ..DeviceSpec::default() }];
    let cluster = start(ClusterSpec { devices, ..small() });
    ok(&cluster, "slo set --volume v --p99 1ms");
    let volume = open(&cluster, "v", Open::exclusive());
    cluster.block_on(volume.write_at(0, vec![1; 8 * MIB as usize])).expect("written");
    cluster.destage().expect("destaged");
    cluster.create_volume("idle", MIB, 1, Durability::Sync).expect("created");
    ok(&cluster, "snapshot schedule set idle --every 3s --keep 1");
    let reader = wait_until("a reader of a scheduled snapshot", LIMIT, || {
        let listed = ok(&cluster, "snapshot list idle");
        let name = listed["items"][0]["name"].as_str().ok_or("no snapshot")?;
        let opening = cluster.control().volume(format!("idle@{name}")).open(Open::read_only());
        cluster.block_on(opening).map_err(|error| error.to_string())
    });
    let reader = reader.expect("attached");

    let codes = ["NODE_SATURATED", "SLO_VIOLATED", "SNAPSHOT_RETENTION_BLOCKED"];
    // These reads are too long for the block cache.
    let read = async |lane: u64| {
        loop {
            volume.read_at(lane * MIB, 128 << 10).await.expect("read");
        }
    };
    let watch = async {
        loop {
            let report = cluster.control().get_health(rpc::Empty {}).await.expect("answers");
            if codes.iter().all(|code| report.groups.iter().any(|group| group.code == *code)) {
                return;
            }
            tokio::time::sleep(LIMIT / 240).await;
        }
    };
    let is_reported = cluster.block_on(async {
        tokio::select! {
            _ = futures::future::join_all((0..8).map(read)) => false,
            watched = tokio::time::timeout(LIMIT, watch) => watched.is_ok(),
        }
    });
    assert!(is_reported, "{}", run(&cluster, "health").stdout);
    assert!(await_finding(&cluster, "SLO_VIOLATED").starts_with("warning v "));
    cluster.block_on(reader.close()).expect("closed");
    await_output(&cluster, "health", |health| health["items"] == json!([]));
}
