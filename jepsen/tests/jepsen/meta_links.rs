//! Lasting faults on the paths to the meta leader.

use std::time::Duration;

use tidewater_client::rpc;
use tidewater_jepsen::net::{Net, can_cut};
use tidewater_launcher::{
    Cluster, ClusterSpec, Daemon, ExportSpec, nbd_client::NbdClient, wait_until,
};
use tidewater_proto::testing;

const LIMIT: Duration = Duration::from_mins(2);
const METAS: [Daemon; 3] = [Daemon::Meta(0), Daemon::Meta(1), Daemon::Meta(2)];
/// The leader when a fault begins.
const FIRST: Daemon = METAS[0];
const SERVER: Daemon = Daemon::Chunkserver(0);
const GATEWAY: Daemon = Daemon::Gateway(0);

/// Fields are dropped in order: first the processes, then their network.
struct Stage {
    cluster: Cluster,
    net: Net,
}

impl Stage {
    fn start() -> Option<Self> {
        can_cut().inspect_err(|why| testing::skip(why)).ok()?;
        let net = Net::new(METAS.into_iter().chain([SERVER, GATEWAY])).expect("a network");
        let spec = ClusterSpec {
            metas: 3,
            chunkservers: 1,
            hosts: net.hosts(),
            ..ClusterSpec::for_tests()
        };
        let stage = Self { cluster: Cluster::start(spec).expect("starts"), net };
        stage.restore_leader();
        Some(stage)
    }

    /// Makes m1 the leader. A stall of the test machine can cause an election at any time.
    fn restore_leader(&self) {
        let request = rpc::TransferLeaderRequest { to: 1 };
        let transfer = || {
            let moved = self.cluster.block_on(self.cluster.control().transfer_leader(request));
            moved.map_err(|error| error.to_string())
        };
        wait_until("m1 to lead", LIMIT, transfer).expect("transferred");
    }

    /// Waits until `witness` knows a leader that `is_wanted`, and returns its id.
    fn await_leader(&self, witness: Daemon, is_wanted: impl Fn(u64) -> bool) -> u64 {
        let look = || {
            let status = self.cluster.status_of(witness).map_err(|error| error.to_string())?;
            status.leader.filter(|&id| is_wanted(id)).ok_or(format!("{:?} leads", status.leader))
        };
        wait_until("another leader", LIMIT, look).expect("elected")
    }

    /// Drops what `others` send to the port of `meta`. The connections that the node dials still work.
    fn close_port(&self, meta: Daemon, others: &[Daemon]) {
        let port = self.cluster.address(meta).port();
        self.net.block_ports(meta, others.iter().copied(), &[port]).expect("closed");
    }

    /// Returns whether some `NETWORK_FAULT`, written as `subject: message`, contains all `parts`.
    fn find(&self, parts: &[&str]) -> Result<bool, String> {
        let report = self.cluster.block_on(self.cluster.control().get_health(rpc::Empty {}));
        let groups = report.map_err(|error| error.to_string())?.groups;
        let faults = groups.into_iter().filter(|group| group.code == "NETWORK_FAULT");
        let mut lines = faults
            .flat_map(|group| group.findings)
            .map(|found| format!("{}: {}", found.subject, found.message));
        Ok(lines.any(|line| parts.iter().all(|part| line.contains(part))))
    }

    /// Waits until m1 leads, and a finding contains all `parts`.
    fn await_finding_of_first(&self, parts: &[&str]) {
        let look = || {
            self.restore_leader();
            self.find(parts)?.then_some(()).ok_or_else(|| "not reported".to_owned())
        };
        wait_until(&format!("{parts:?}"), LIMIT, look).expect("reported");
    }

    /// Waits until a finding contains all `parts`, or until none does.
    fn await_finding(&self, parts: &[&str], is_expected: bool) {
        let look = || {
            let is_found = self.find(parts)?;
            (is_found == is_expected).then_some(()).ok_or(format!("it is {is_found}"))
        };
        wait_until(&format!("{parts:?} to be {is_expected}"), LIMIT, look).expect("reported");
    }

    /// Starts a gateway, and writes through it to a segment that has yet to be placed.
    fn attach_and_write(&mut self) {
        self.cluster.add_gateway(&[ExportSpec::exclusive("v")]).expect("starts");
        let mut client =
            NbdClient::connect(self.cluster.address(GATEWAY), "v", LIMIT).expect("connects");
        client.write(0, &[7; 4096], false).expect("written");
    }

    fn create_volume(&self) {
        self.cluster.create_volume("v", 4 << 20, 1, rpc::Durability::Sync).expect("created");
    }
}

#[test]
fn a_leader_that_cannot_be_dialled_hands_over() {
    let Some(mut stage) = Stage::start() else { return };
    stage.create_volume();
    stage.close_port(FIRST, &[METAS[1], METAS[2], SERVER, GATEWAY]);
    stage.await_leader(METAS[1], |leader| leader != 1);
    stage.attach_and_write();
    let link = format!("m1: m2, m3 cannot dial m1 at {}", stage.cluster.address(FIRST));
    stage.await_finding(&[&link, "firewall"], true);
}

#[test]
fn a_node_that_cannot_be_dialled_leads_only_while_no_other_can() {
    let Some(mut stage) = Stage::start() else { return };
    stage.cluster.kill(METAS[2]).expect("killed");
    stage.restore_leader();
    stage.close_port(FIRST, &METAS[1..]);
    stage.await_finding(&["m2 cannot dial m1"], true);
    // m2 cannot ask m1 for its vote, so only m1 can win the election that the write needs.
    stage.cluster.kill(FIRST).expect("killed");
    stage.cluster.restart(FIRST).expect("starts");
    stage.create_volume();
    assert_eq!(stage.await_leader(METAS[1], |_| true), 1);

    stage.cluster.launch(METAS[2]).expect("starts");
    stage.await_leader(METAS[1], |leader| leader != 1);
}

#[test]
fn a_leader_that_drops_large_packets_hands_over() {
    let Some(stage) = Stage::start() else { return };
    stage.net.block_large(FIRST, METAS).expect("cut");
    stage.await_leader(METAS[1], |leader| leader != 1);
    stage.await_finding(&["m1: m2, m3 cannot dial m1", "MTU"], true);
    stage.net.heal().expect("healed");
    stage.await_finding(&["cannot dial m1"], false);
}

#[test]
fn a_leader_that_loses_packets_hands_over() {
    let Some(stage) = Stage::start() else { return };
    stage.net.lose(FIRST, 20).expect("cut");
    stage.await_leader(METAS[1], |leader| leader != 1);
    stage.await_finding(&["m1: ", "packets are lost"], true);
}

#[test]
fn callers_that_cannot_reach_the_leader_are_forwarded_until_the_repair() {
    let Some(mut stage) = Stage::start() else { return };
    stage.create_volume();
    stage.net.block(FIRST, [SERVER, GATEWAY]).expect("cut");
    stage.attach_and_write();
    let leader = format!("cannot dial the meta leader m1 at {}", stage.cluster.address(FIRST));
    stage.await_finding_of_first(&["a client on host", "s1", &leader]);
    stage.net.heal().expect("healed");
    stage.await_finding(&[&leader], false);
}

#[test]
fn a_follower_that_has_lost_the_leader_forwards_through_another() {
    let Some(mut stage) = Stage::start() else { return };
    stage.create_volume();
    stage.net.block(FIRST, [METAS[1], GATEWAY]).expect("cut");
    stage.net.block(METAS[2], [GATEWAY]).expect("cut");
    stage.attach_and_write();
    stage.await_finding(&["m1 cannot dial m2"], true);
}
