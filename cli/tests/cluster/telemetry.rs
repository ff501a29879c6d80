//! Telemetry and SLOs between real processes.

use std::{
    sync::mpsc::{self, RecvTimeoutError},
    thread::{self, JoinHandle},
    time::Duration,
};

use serde_json::Value;
use tidewater_cli::harness::{Cluster, ClusterSpec, Daemon, DeviceSpec, wait_until};
use tidewater_client::{BlockDeviceExt as _, Open};
use tidewater_proto::rpc::{Durability, Tier};

use crate::{
    golden::pin, migration::run, on_tls::reran_on_tls, operations::section, scene::four_servers,
    shell::Shell, tool::have,
};

const SEGMENT: u64 = 4 << 20;
const BLOCK: usize = 4096;
pub(crate) const LIMIT: Duration = Duration::from_mins(2);
const POLL_PAUSE: Duration = Duration::from_millis(100);
/// The sections of the guide that contain commands.
pub(crate) const GUIDE: [&str; 4] =
    ["Watching load", "Service level objectives", "Profiling programs", "Querying history"];

/// One meta node and one chunkserver.
pub(crate) fn small() -> ClusterSpec {
    ClusterSpec { chunkservers: 1, ..four_servers(SEGMENT) }
}

/// Starts a cluster with the volume `v`, which has one replica.
pub(crate) fn start(spec: ClusterSpec) -> Cluster {
    let cluster = Cluster::start(spec).expect("the cluster starts");
    cluster.create_volume("v", 4 * SEGMENT, 1, Durability::Sync).expect("created");
    cluster
}

pub(crate) fn ok(cluster: &Cluster, command: &str) -> Value {
    run(cluster, command).expect_code(0).json()
}

/// Runs a command once, and returns its JSON output if that satisfies `wanted`. Otherwise pauses, because a
/// poll starts a process.
pub(crate) fn poll_output(
    cluster: &Cluster,
    command: &str,
    wanted: impl Fn(&Value) -> bool,
) -> Result<Value, String> {
    let ran = run(cluster, command);
    let output = serde_json::from_str(&ran.stdout).ok().filter(wanted);
    output.ok_or(ran.stdout + &ran.stderr).inspect_err(|_| thread::sleep(POLL_PAUSE))
}

/// Repeats a command until its output satisfies `wanted`.
pub(crate) fn await_output(
    cluster: &Cluster,
    command: &str,
    wanted: impl Fn(&Value) -> bool,
) -> Value {
    let found = wait_until(command, LIMIT, || poll_output(cluster, command, &wanted));
    found.unwrap_or_else(|error| panic!("{error}"))
}

pub(crate) fn number(value: &Value) -> f64 {
    value.as_f64().unwrap_or(f64::NAN)
}

/// Instance 1 of a program, which follows each write to segment 1 of `v` with three checked reads.
pub(crate) struct Load(Option<(mpsc::Sender<()>, JoinHandle<()>)>);

impl Load {
    pub(crate) fn start(cluster: &Cluster, program: &str) -> Self {
        let open = Open::exclusive().program(program, "1").io_timeout(LIMIT);
        let volume = cluster.block_on(cluster.control().volume("v").open(open)).expect("attached");
        cluster.block_on(volume.write_at(SEGMENT, vec![0; BLOCK])).expect("written");
        let (stop, stopped) = mpsc::channel();
        let work = async move {
            let mut fill = 0_u8;
            while stopped.recv_timeout(Duration::from_millis(10)) == Err(RecvTimeoutError::Timeout)
            {
                fill = fill.wrapping_add(1);
                volume.write_at(SEGMENT, vec![fill; BLOCK]).await.expect("written");
                for _ in 0..3 {
                    let read = volume.read_at(SEGMENT, BLOCK as _).await.expect("read");
                    assert!(read == vec![fill; BLOCK], "wrong data");
                }
            }
            volume.close().await.expect("closed");
        };
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        Self(Some((stop, thread::spawn(move || runtime.block_on(work)))))
    }
}

impl Drop for Load {
    fn drop(&mut self) {
        if let Some((stop, thread)) = self.0.take().filter(|_| !thread::panicking()) {
            drop(stop);
            thread.join().expect("the client saw no error and no wrong data");
        }
    }
}

/// Whether a row of `top` shows the requests of [`Load`].
fn shows_load(row: &Value) -> bool {
    (0.7..0.8).contains(&number(&row["readRatio"]))
        && (number(&row["writeBytesPerSecond"]) / number(&row["writeIops"]) - 4096.0).abs() < 1.0
        && number(&row["p50Seconds"]) <= number(&row["p99Seconds"])
}

#[test]
fn load_is_reported_by_program_volume_segment_and_device_and_checked_against_slos() {
    let cluster = start(ClusterSpec { chunkservers: 2, ..small() });
    let set = ok(&cluster, "slo set --program db --p99 1us --iops 500 --bytes-per-second 1MiB");
    pin("telemetry", "slo set", &set);
    assert_eq!((&set["status"], &set["bytesPerSecond"]), (&"idle".into(), &(1 << 20).into()));
    ok(&cluster, "slo set --volume v --p99 1h");
    let set = ok(&cluster, "slo set --volume v --iops 7");
    assert_eq!((&set["p99Seconds"], &set["iops"]), (&3600.0.into(), &7.into()));
    run(&cluster, "slo set --volume none --iops 7").expect_code(3);
    for bad in ["--volume v", "--iops 7", "--volume v --iops 0", "--volume v --program p --iops 1"]
    {
        run(&cluster, &format!("slo set {bad}")).expect_code(2);
    }

    let load = Load::start(&cluster, "db");
    for (view, name, part) in [
        ("programs", "db", Value::Null),
        ("volumes", "v", Value::Null),
        ("segments", "v", "1".into()),
    ] {
        let top =
            await_output(&cluster, &format!("top {view}"), |top| shows_load(&top["items"][0]));
        assert_eq!((&top["items"][0]["name"], &top["items"][0]["part"]), (&name.into(), &part));
        if view == "segments" {
            pin("telemetry", "top", &top);
        }
    }
    let slos = await_output(&cluster, "slo list", |list| {
        list["items"][0]["status"] == "violated" && list["items"][1]["status"] == "met"
    });
    pin("telemetry", "slo list", &slos);
    // The client has a connection to only one of the two servers.
    await_output(&cluster, "top round-trips", |top| number(&top["items"][1]["seconds"]) > 0.0);
    drop(load);

    let volume = cluster.block_on(cluster.control().volume("v").open(Open::exclusive())).unwrap();
    wait_until("device activity", LIMIT, || {
        cluster.block_on(volume.write_at(0, vec![1; 1 << 20])).unwrap();
        let device = ok(&cluster, "top devices")["items"][0].take();
        let fields = ["iops", "bytesPerSecond", "latencySeconds", "usedBytes", "capacityBytes"];
        let is_active = fields.iter().all(|field| number(&device[field]) > 0.0);
        is_active.then_some(()).ok_or(device.to_string())
    })
    .unwrap();
    await_output(&cluster, "top volumes", |top| top["items"][0]["iops"] == 0.0);

    pin("telemetry", "slo clear", &ok(&cluster, "slo clear --program db"));
    run(&cluster, "slo clear --program db").expect_code(3);
    assert_eq!(ok(&cluster, "slo list")["items"].as_array().unwrap().len(), 1);
}

#[test]
fn probation_compares_a_new_primary_with_the_programs_slo_and_with_the_source() {
    let slow = |ms| {
        let added_latency = Some(Duration::from_millis(ms));
        vec![DeviceSpec { tier: Tier::Hdd, added_latency, ..DeviceSpec::default() }]
    };
    let devices_of = [(0, slow(200)), (1, slow(200)), (2, slow(800))].into();
    let cluster = start(ClusterSpec { chunkservers: 3, devices_of, ..small() });
    let [_, equal, slower] =
        [0, 1, 2].map(|at| cluster.server_run(Daemon::Chunkserver(at)).unwrap().server);
    let cordon = |verb| [equal, slower].map(|id| ok(&cluster, &format!("node {verb} {id}")));
    cordon("cordon");
    let _load = Load::start(&cluster, "db");
    cordon("uncordon");
    ok(&cluster, "slo set --program db --p99 150ms");

    ok(&cluster, &format!("volume migrate v --to {slower} --probation 1h"));
    let ended = await_output(&cluster, "migration show 1", |shown| !shown["ended"].is_null());
    assert_eq!(ended["state"], "rolled-back");
    assert!(ended["detail"].to_string().contains("breaks the SLO"), "{ended:#}");

    // This destination breaks the SLO too, but is no worse than the source.
    let moved = ok(&cluster, &format!("volume migrate v --to {equal} --probation 4s --wait"));
    assert_eq!(moved["state"], "done");
}

#[test]
fn the_commands_of_the_guide_run() {
    if reran_on_tls() || !have(&["bash"]) {
        return;
    }
    let cluster = start(small());
    let _load = Load::start(&cluster, "db");
    let mut shell = Shell::new(cluster.directory());
    shell.set("TIDEWATER_ENDPOINT", cluster.endpoints().join(","));
    for text in GUIDE.into_iter().flat_map(section) {
        shell.run(&text);
    }
    crate::transcript::assert_current(&GUIDE, &shell.printed());
}
