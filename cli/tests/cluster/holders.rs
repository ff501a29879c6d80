//! No attachment outlives its owner unnoticed (INV-OWNER).

use std::{
    os::unix::process::ExitStatusExt as _,
    process::{Child, Command, Output, Stdio},
    time::Duration,
};

use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use tidewater_cli::{
    harness::{Cluster, ClusterSpec, Daemon, ExportSpec, wait_until},
    nbd_client::NbdClient,
};
use tidewater_client::{BlockDeviceExt as _, Open, Volume};
use tidewater_proto::rpc::{self, Durability};

use crate::{
    migration::run,
    scene::{IO_LIMIT, three_servers},
};

const MIB: u64 = 1 << 20;
const LIMIT: Duration = Duration::from_mins(2);
/// Pausing the only chunkserver keeps a command attached for as long as a test needs.
const SERVER: Daemon = Daemon::Chunkserver(0);

/// A cluster whose volumes have a written first segment, an unplaced second one, and a snapshot `s`.
fn start(volumes: &[&str]) -> Cluster {
    let spec = ClusterSpec { chunkservers: 1, ..three_servers(MIB) };
    let cluster = Cluster::start(spec).unwrap();
    for name in volumes {
        cluster.create_volume(name, 2 * MIB, 1, Durability::Sync).unwrap();
        let volume = open(&cluster, name, Open::exclusive());
        cluster.block_on(volume.write_at(0, vec![7; 4096])).unwrap();
        cluster.block_on(volume.close()).unwrap();
        run(&cluster, &format!("snapshot create {name}@s")).expect_code(0);
    }
    cluster
}

fn open(cluster: &Cluster, name: &str, options: Open) -> Volume {
    cluster.block_on(cluster.control().volume(name).open(options.io_timeout(LIMIT))).unwrap()
}

fn items(cluster: &Cluster, command: &str) -> Vec<Value> {
    run(cluster, command).expect_code(0).json()["items"].as_array().unwrap().clone()
}

fn await_count(cluster: &Cluster, command: &str, count: usize) {
    let counted = wait_until(command, LIMIT, || match items(cluster, command) {
        items if items.len() == count => Ok(()),
        items => Err(format!("{items:?}")),
    });
    counted.unwrap();
}

/// The reasons for which the attachments of `volume` ended, oldest first.
fn endings(cluster: &Cluster, volume: &str) -> Vec<String> {
    let mut events = items(cluster, "event list --kind detached");
    events.retain(|event| event["subject"] == volume);
    events.iter().map(|event| event["reason"].as_str().unwrap().to_owned()).collect()
}

/// A running command, killed on drop.
struct Running(Option<Child>);

impl Running {
    /// Starts a command and waits until it has attached `volume`.
    fn attached(cluster: &Cluster, volume: &str, command: &str) -> Self {
        let child = Command::new("env")
            .args(["--default-signal", env!("CARGO_BIN_EXE_tidewater")])
            .args(command.split(' '))
            .args(["--timeout", "300s", "--endpoint", &cluster.endpoints().join(",")])
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn();
        let running = Self(Some(child.unwrap()));
        await_count(cluster, &format!("attach list {volume}"), 1);
        running
    }

    fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(self.0.as_ref().unwrap()), signal).unwrap();
    }

    fn output(mut self) -> Output {
        self.0.take().unwrap().wait_with_output().unwrap()
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        if let Some(mut child) = self.0.take() {
            drop(child.kill().and_then(|()| child.wait()));
        }
    }
}

#[test]
fn signals_and_dropped_handles_release_expiring_attachments() {
    let cluster = &start(&["v"]);
    cluster.pause(SERVER).unwrap();
    for signal in [Signal::INT, Signal::TERM, Signal::HUP] {
        let diff = Running::attached(cluster, "v", "snapshot diff v@s");
        diff.signal(signal);
        let output = diff.output();
        assert_eq!(output.status.signal(), Some(signal.as_raw()), "{output:?}");
        await_count(cluster, "attach list", 0);
    }

    let control = cluster.control();
    cluster.block_on(async {
        let attached = async {
            let request = || rpc::GetVolumeRequest { name: "v".to_owned() };
            while control.get_volume(request()).await.unwrap().attachments.is_empty() {}
        };
        tokio::select! {
            result = control.snapshot_diff("v", "s", None) => panic!("{result:?}"),
            () = attached => {}
        }
    });
    await_count(cluster, "attach list", 0);
    cluster.resume(SERVER).unwrap();
    drop(open(cluster, "v", Open::exclusive().expiring()));
    await_count(cluster, "attach list", 0);
    assert_eq!(endings(cluster, "v"), [["detached"; 5].as_slice(), &["forced"]].concat());
}

#[test]
fn attachments_of_dead_commands_expire_and_those_of_dead_users_are_reported() {
    let mut cluster = start(&["killed", "stopped", "gateway", "user"]);
    let gateway = cluster.add_gateway(&[ExportSpec::exclusive("gateway")]).unwrap();
    let user = open(&cluster, "user", Open::exclusive());
    let task = open(&cluster, "user", Open::read_only().expiring());
    let repository = cluster.directory().join("repository");
    let backup = |source| format!("backup create {source} --repo {}", repository.display());

    // A backup could not take its own snapshot while the chunkserver is paused.
    let request = rpc::CreateSnapshotRequest {
        volumes: vec!["killed".to_owned()],
        name: "temporary".to_owned(),
        request: 0,
    };
    cluster.block_on(cluster.control().create_temporary_snapshot(request)).unwrap();
    cluster.pause(SERVER).unwrap();
    drop(Running::attached(&cluster, "killed", &backup("killed@temporary")));
    let stopped = Running::attached(&cluster, "stopped", &backup("stopped@s"));
    stopped.signal(Signal::STOP);
    cluster.kill(gateway).unwrap();
    cluster.resume(SERVER).unwrap();

    let cluster = &cluster;
    for volume in ["killed", "stopped"] {
        await_count(cluster, &format!("attach list {volume}"), 0);
        assert_eq!(endings(cluster, volume).last().unwrap(), "expired");
    }
    await_count(cluster, "snapshot list killed", 1);
    run(cluster, "snapshot delete stopped@s --confirm stopped").expect_code(0);
    stopped.signal(Signal::CONT);
    let output = stopped.output();
    // The second message applies if the command was stopped before its first read.
    let message = String::from_utf8_lossy(&output.stderr);
    assert!(
        message.contains("attachment expired") || message.contains("was deleted"),
        "{output:?}"
    );
    assert!(!output.status.success());

    let reported = wait_until("HOLDER_DEAD", LIMIT, || {
        let printed = run(cluster, "health").stdout;
        if printed.contains("HOLDER_DEAD") { Ok(printed) } else { Err(printed) }
    });
    let held = items(cluster, "attach list gateway").remove(0);
    assert!(held["heartbeatAgeSeconds"].as_u64() >= Some(30), "{held}");
    let remedy = format!("tidewater attach detach {}`", held["session"]);
    let reported = reported.unwrap();
    assert_eq!(reported.matches("has been silent").count(), 1, "{reported}");
    assert!(reported.contains(&remedy), "{reported}");
    let refusal = run(cluster, "volume delete gateway --yes").expect_code(4).stderr;
    assert!(refusal.contains("silent") && refusal.contains(&remedy), "{refusal}");

    assert_eq!(items(cluster, "attach list user").len(), 2);
    cluster.block_on(user.write_at(0, vec![8; 4096])).unwrap();
    assert_eq!(cluster.block_on(task.read_at(0, 4096)).unwrap(), vec![8; 4096]);
}

#[test]
fn a_meta_outage_expires_nothing_and_its_failed_detaches_are_repeated() {
    let mut cluster = start(&["closed", "task"]);
    let closed = open(&cluster, "closed", Open::exclusive());
    let task = open(&cluster, "task", Open::exclusive().expiring());
    cluster.kill(Daemon::Meta(0)).unwrap();
    cluster.block_on(closed.close()).expect_err("no meta node answers");
    cluster.restart(Daemon::Meta(0)).unwrap();
    await_count(&cluster, "attach list closed", 0);
    cluster.block_on(task.write_at(0, vec![8; 4096])).unwrap();
    assert_eq!(items(&cluster, "attach list task").len(), 1);
}

#[test]
fn an_open_clone_follows_its_parents_token_and_outlives_it_after_a_flatten() {
    let mut cluster = start(&["base"]);
    for command in ["clone base@s mid", "create mid@s", "clone mid@s vm"] {
        run(&cluster, &format!("snapshot {command}")).expect_code(0);
    }
    let gateway = cluster.add_gateway(&[ExportSpec::exclusive("vm")]).unwrap();
    let mut nbd = NbdClient::connect(cluster.address(gateway), "vm", IO_LIMIT).unwrap();
    let cluster = &cluster;
    let mut check = || {
        for (offset, byte) in [(0, 7), (MIB, 0)] {
            let mut block = [1; 4096];
            nbd.read(offset, &mut block).unwrap();
            assert_eq!(block, [byte; 4096], "at {offset}");
        }
    };
    check();
    assert_eq!(items(cluster, "attach list").len(), 1);
    let idle = open(cluster, "vm", Open::read_only());

    let writer = open(cluster, "base", Open::exclusive());
    cluster.block_on(writer.write_at(0, vec![9; 4096])).unwrap();
    cluster.block_on(writer.close()).unwrap();
    check();

    run(cluster, "volume flatten vm").expect_code(0);
    for name in ["mid", "base"] {
        run(cluster, &format!("volume delete {name} --yes")).expect_code(0);
        let id = items(cluster, "volume trash list").remove(0)["id"].clone();
        run(cluster, &format!("volume trash purge {id} --confirm {name}")).expect_code(0);
    }
    check();
    let runs = cluster.block_on(idle.extents(0..MIB)).unwrap();
    assert!(runs[0].data, "{runs:?}");
    nbd.write(MIB, &[1; 512], true).unwrap();
    let sectors = cluster.block_on(idle.read_at(MIB, 1024)).unwrap();
    assert_eq!(sectors, [[1; 512], [0; 512]].concat());
}

#[test]
#[ignore = "takes minutes; set TIDEWATER_CLONES for another count"]
fn thousands_of_clones_of_one_image_are_open_and_read() {
    const PER_GATEWAY: usize = 250;
    let count = std::env::var("TIDEWATER_CLONES").map_or(5_000, |text| text.parse().unwrap());
    let mut cluster = start(&["image"]);
    let names: Vec<_> = (0..count).map(|number| format!("vm{number}")).collect();
    for name in &names {
        let [volume, snapshot, name] = ["image", "s", name.as_str()].map(str::to_owned);
        let request = rpc::CloneSnapshotRequest {
            volume,
            snapshot,
            name,
            size_bytes: None,
            ..Default::default()
        };
        cluster.block_on(cluster.control().clone_snapshot(request)).unwrap();
    }
    for names in names.chunks(PER_GATEWAY) {
        let exports: Vec<_> = names.iter().map(|name| ExportSpec::exclusive(name)).collect();
        let gateway = cluster.add_gateway(&exports).unwrap();
        for name in names {
            let connect = || NbdClient::connect(cluster.address(gateway), name, IO_LIMIT);
            let mut nbd = wait_until(name, LIMIT, || connect().map_err(|e| e.to_string())).unwrap();
            let mut block = [0; 4096];
            nbd.read(0, &mut block).unwrap();
            assert_eq!(block, [7; 4096], "{name}");
        }
        println!("{} is open", names[names.len() - 1]);
    }
    assert_eq!(items(&cluster, "attach list").len(), count);
    assert_eq!(items(&cluster, "attach list image").len(), 0);
    let health = run(&cluster, "health").stdout;
    assert!(!health.contains("HOLDER_DEAD"), "{health}");
}
