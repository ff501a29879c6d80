//! Links that fail for one client, lose large packets or corrupt them, and what health reports about them.

use std::{
    fs, thread,
    time::{Duration, Instant},
};

use tidewater_client::rpc;
use tidewater_jepsen::{
    disk::{Access, Effect, FaultyDisk, Rule, can_mount},
    net::{Net, Wire, can_cut},
};
use tidewater_launcher::{
    Cluster, ClusterSpec, Daemon, ExportSpec, ScratchDir, nbd_client::NbdClient, wait_until,
};
use tidewater_proto::testing;

const LIMIT: Duration = Duration::from_mins(2);
const GATEWAY: Daemon = Daemon::Gateway(0);
const SERVERS: [Daemon; 3] =
    [Daemon::Chunkserver(0), Daemon::Chunkserver(1), Daemon::Chunkserver(2)];
const DATA: [u8; 16 << 10] = [7; 16 << 10];

/// A cluster whose volume `v` has one segment, which starts with [`DATA`].
struct Stage {
    cluster: Cluster,
    volume: u64,
}

impl Stage {
    fn start(spec: ClusterSpec) -> Self {
        let mut cluster =
            Cluster::start(ClusterSpec { metas: 1, chunkservers: 3, ..spec }).expect("starts");
        let volume =
            cluster.create_volume("v", 4 << 20, 3, rpc::Durability::Sync).expect("created").id;
        cluster.add_gateway(&[ExportSpec::exclusive("v")]).expect("starts");
        let mut stage = Self { cluster, volume };
        stage.write_and_read();
        stage.cluster.await_full_redundancy(volume, LIMIT).expect("replicated");
        stage
    }

    fn on_network() -> Option<(Net, Self)> {
        can_cut().inspect_err(|why| testing::skip(why)).ok()?;
        let others = [Daemon::Meta(0), GATEWAY, Daemon::Gateway(1)];
        let net = Net::new(SERVERS.into_iter().chain(others)).expect("a network");
        let stage = Self::start(ClusterSpec { hosts: net.hosts(), ..ClusterSpec::for_tests() });
        Some((net, stage))
    }

    fn connect(&self, gateway: Daemon, export: &str) -> NbdClient {
        NbdClient::connect(self.cluster.address(gateway), export, LIMIT).expect("connects")
    }

    fn read(&self, gateway: Daemon, export: &str) {
        let mut data = vec![0; DATA.len()];
        self.connect(gateway, export).read(0, &mut data).expect("read");
        assert!(data == DATA);
    }

    fn write_and_read(&self) {
        let began = Instant::now();
        self.connect(GATEWAY, "v").write(0, &DATA, false).expect("written");
        self.read(GATEWAY, "v");
        eprintln!("a write and a read took {:?}", began.elapsed());
    }

    /// The primary's process and server id.
    fn primary(&self) -> (Daemon, String) {
        let daemon = self.cluster.busiest(self.volume).expect("listed").expect("placed");
        (daemon, format!("s{}", self.cluster.server_run(daemon).expect("registered").server))
    }

    /// Every finding, as `CODE subject: message`.
    fn findings(&self) -> Vec<String> {
        let report = self.cluster.block_on(self.cluster.control().get_health(rpc::Empty {}));
        let lines = report.expect("a leader").groups.into_iter().flat_map(|group| {
            let line = move |found: rpc::Finding| {
                format!("{} {}: {}", group.code, found.subject, found.message)
            };
            group.findings.into_iter().map(line)
        });
        lines.collect()
    }

    /// Waits until a finding contains all `parts`, or until none does.
    fn await_finding(&self, parts: &[&str], is_expected: bool) {
        let look = || {
            let findings = self.findings();
            let is_found = findings.iter().any(|line| parts.iter().all(|part| line.contains(part)));
            if is_found == is_expected { Ok(()) } else { Err(format!("{findings:?}")) }
        };
        wait_until(&format!("{parts:?} to be {is_expected}"), LIMIT, look).expect("reported");
    }

    fn assert_logged(&self, text: &str) {
        let log = fs::read_to_string(self.cluster.directory().join(format!("{GATEWAY}.log")))
            .expect("a log");
        assert!(log.contains(text), "{log}");
    }
}

fn assert_rerouted(fault: impl Fn(&Net, Daemon)) {
    let Some((net, stage)) = Stage::on_network() else { return };
    let (primary, id) = stage.primary();
    fault(&net, primary);
    stage.write_and_read();
    assert_ne!(stage.primary().0, primary);
    stage.await_finding(&["NODE_UNREACHABLE v:", &format!("reach {id}")], true);
    stage.await_finding(
        &["NETWORK_FAULT", "from the clients on host", &format!("to {id}"), "on port"],
        true,
    );
    stage.assert_logged("cannot reach a chunkserver");
    net.heal().expect("healed");
    stage.await_finding(&["NODE_UNREACHABLE"], false);
}

#[test]
fn a_primary_that_one_client_cannot_reach_is_moved() {
    assert_rerouted(|net, primary| net.block(primary, [GATEWAY]).expect("cut"));
}

#[test]
fn a_primary_is_moved_if_large_packets_are_lost_in_either_direction() {
    assert_rerouted(|net, primary| net.block_large(primary, [GATEWAY]).expect("cut"));
    assert_rerouted(|net, primary| net.block_large(GATEWAY, [primary]).expect("cut"));
}

#[test]
fn a_host_whose_link_corrupts_data_is_named_and_causes_no_io_error() {
    if can_cut().inspect_err(|why| testing::skip(why)).is_err() {
        return;
    }
    let places = SERVERS.into_iter().chain([Daemon::Meta(0), GATEWAY]);
    let net = Net::switched(places, 1).expect("a network");
    let stage = Stage::start(ClusterSpec { hosts: net.hosts(), ..ClusterSpec::for_tests() });
    let (primary, id) = stage.primary();
    net.wire(primary, Wire { corrupt_percent: 10, ..Wire::default() }).expect("a switch");

    // So many packets never all survive the link.
    let data: Vec<u8> = (0..512_u32 << 10).map(|at| (at % 251) as u8).collect();
    let mut client = stage.connect(GATEWAY, "v");
    client.write(0, &data, false).expect("written");
    let mut read = vec![0; data.len()];
    client.read(0, &mut read).expect("read");
    assert!(read == data);
    stage.await_finding(&["NETWORK_FAULT", &id, "data is corrupted in transit"], true);
    let findings = stage.findings();
    let blames_storage =
        |line: &String| line.starts_with("DEVICE_FAILED") || line.contains("CORRUPT");
    assert!(!findings.iter().any(blames_storage), "{findings:?}");
}

#[test]
fn health_names_the_volume_and_server_of_a_stuck_request() {
    let Some((net, stage)) = Stage::on_network() else { return };
    let primary = stage.primary();
    net.block(GATEWAY, SERVERS).expect("cut");
    let mut client = stage.connect(GATEWAY, "v");
    let writer = thread::spawn(move || while client.write(0, &DATA, false).is_err() {});
    stage.await_finding(
        &["REQUEST_STUCK v:", &format!("v#0 on {}", primary.1), "cannot reach"],
        true,
    );
    assert_eq!(stage.primary(), primary, "no other member would help");
    stage.assert_logged("requests are stuck");
    net.heal().expect("healed");
    stage.await_finding(&["REQUEST_STUCK"], false);
    stage.write_and_read();
    writer.join().expect("no panic");
}

#[test]
fn a_server_whose_peer_links_drop_large_packets_is_named() {
    let Some((net, stage)) = Stage::on_network() else { return };
    let (primary, id) = stage.primary();
    for peer in SERVERS.into_iter().filter(|&peer| peer != primary) {
        net.block_large(primary, [peer])
            .and_then(|()| net.block_large(peer, [primary]))
            .expect("cut");
    }
    stage.write_and_read();
    stage.await_finding(&[&format!("NETWORK_FAULT {id}:"), "MTU"], true);
    stage.write_and_read();
    net.heal().expect("healed");
    stage.await_finding(&["NETWORK_FAULT"], false);
}

#[test]
fn a_clone_reroutes_its_parent_and_shares_its_health() {
    let Some((net, mut stage)) = Stage::on_network() else { return };
    let cluster = &stage.cluster;
    let control = stage.cluster.control();
    let snapshot =
        rpc::CreateSnapshotRequest { volumes: vec!["v".into()], name: "s".into(), request: 0 };
    cluster.block_on(control.create_snapshot(snapshot)).expect("created");
    let clone = rpc::CloneSnapshotRequest {
        volume: "v".into(),
        snapshot: "s".into(),
        name: "c".into(),
        size_bytes: None,
        ..Default::default()
    };
    let clone = cluster.block_on(control.clone_snapshot(clone)).expect("cloned").id;
    let gateway = stage.cluster.add_gateway(&[ExportSpec::exclusive("c")]).expect("starts");
    let (primary, _) = stage.primary();
    net.block(primary, [gateway]).expect("cut");
    stage.read(gateway, "c");
    stage.await_finding(&["NODE_UNREACHABLE c:"], true);

    stage.cluster.kill(primary).expect("killed");
    stage.write_and_read();
    stage.await_finding(&["NODE_UNREACHABLE"], false);
    let [listed, shown] = ["", "c"].map(|name| {
        let request = rpc::ListVolumeHealthRequest { volume: name.to_owned() };
        let reply = stage.cluster.block_on(stage.cluster.control().list_volume_health(request));
        reply
            .expect("listed")
            .volumes
            .into_iter()
            .find(|volume| volume.id == clone)
            .expect("the clone")
    });
    assert!(listed.severity() != rpc::Severity::Ok && shown.severity() != rpc::Severity::Ok);
    assert!(shown.groups.iter().any(|group| group.code == "SEGMENT_DEGRADED"), "{shown:?}");
}

#[test]
fn saturated_slow_disks_are_not_taken_for_broken_links() {
    if let Err(why) = can_mount() {
        return testing::skip(&why);
    }
    let directory = ScratchDir::create(None).expect("a directory");
    let disks = SERVERS
        .map(|server| FaultyDisk::mount_below(directory.path(), server, 1).expect("mounted"));
    let directories =
        SERVERS.into_iter().zip(disks.iter().map(|disk| disk.path().to_owned())).collect();
    let stage = Stage::start(ClusterSpec { folders: directories, ..ClusterSpec::for_tests() });
    let effect = Effect::Delay(Duration::from_millis(300));
    for disk in &disks {
        disk.add(Rule { access: Access::Sync, class: None, effect, one_in: 1 });
    }
    let writers = [1, 2, 3, 4, 5, 6, 7, 8].map(|number| {
        let mut client = stage.connect(GATEWAY, "v");
        thread::spawn(move || (0..10).try_for_each(|_| client.write(number << 16, &DATA, false)))
    });
    while !writers.iter().all(thread::JoinHandle::is_finished) {
        let findings = stage.findings();
        let blames_links =
            |line: &String| line.contains("NODE_UNREACHABLE") || line.contains("NETWORK_FAULT");
        assert!(!findings.iter().any(blames_links), "{findings:?}");
        thread::sleep(Duration::from_millis(100));
    }
    for writer in writers {
        writer.join().expect("no panic").expect("written");
    }
}
