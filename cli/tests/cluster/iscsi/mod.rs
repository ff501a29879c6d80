//! iSCSI targets on real clusters.

mod conformance;
mod failover;
mod guide;
mod initiator;
mod soak;

use std::{collections::BTreeMap, net::SocketAddr};

use serde_json::Value;
use tidewater_cli::harness::{Cluster, ClusterSpec, Companion, Ports};
use tidewater_proto::{iscsi, rpc};

pub(crate) use self::guide::SECTIONS;
use self::initiator::Initiator;
use crate::binary::{Ran, tidewater};

/// The name of the target of a [`Stage`], and of its volume.
const TARGET: &str = "disk";
const SEGMENT_BYTES: u64 = 16 << 20;

/// One meta node and one chunkserver, because these tests fail only the iSCSI hosts.
fn small_cluster() -> Cluster {
    let spec = ClusterSpec {
        metas: 1,
        chunkservers: 1,
        segment_bytes: SEGMENT_BYTES,
        ..ClusterSpec::for_tests()
    };
    Cluster::start(spec).expect("the cluster starts")
}

/// A target, and the hosts that serve it.
struct Stage {
    hosts: BTreeMap<String, Companion>,
    portals: BTreeMap<String, SocketAddr>,
    iqn: String,
    cluster: Cluster,
    _ports: Ports,
}

impl Stage {
    /// Creates the shared target [`TARGET`] on a `flush` volume, and starts a host for each of `instances`.
    fn start(cluster: Cluster, size_bytes: u64, instances: &[&str]) -> Self {
        let replicas = cluster.spec().chunkservers as u32;
        cluster
            .create_volume(TARGET, size_bytes, replicas, rpc::Durability::Flush)
            .expect("created");
        let mut ports = Ports::claim().expect("a block of ports");
        let portal = |&name: &&str| {
            (name.to_owned(), SocketAddr::from(([127, 0, 0, 1], ports.take().expect("a port"))))
        };
        let portals = instances.iter().map(portal).collect();
        let mut stage =
            Self { hosts: BTreeMap::new(), portals, iqn: String::new(), cluster, _ports: ports };
        let created = stage.run(&["iscsi", "create", TARGET, TARGET, "--shared"]).expect_code(0);
        stage.iqn = text(&created.json()["iqn"]);
        for instance in instances {
            stage.start_host(instance, &[]);
        }
        stage
    }

    /// Starts a host, after killing its earlier process if there is one.
    fn start_host(&mut self, instance: &str, flags: &[&str]) {
        self.hosts.remove(instance);
        let portal = self.portals[instance].to_string();
        let args = [&["iscsi", "run", "--instance", instance, "--listen", &portal], flags].concat();
        let host = Companion::start(&self.cluster, &format!("iscsi-{instance}"), &args, None);
        self.hosts.insert(instance.to_owned(), host.expect("the host starts"));
    }

    /// Runs a command with JSON output.
    fn run(&self, args: &[&str]) -> Ran {
        let endpoints = self.cluster.endpoints().join(",");
        tidewater(
            &[args, &["-o", "json", "--yes", "--timeout", "1m", "--endpoint", &endpoints]].concat(),
        )
    }

    /// Waits until the target serves in a generation after `after`, with `standbys` available.
    fn await_serving(&self, after: u64, standbys: usize) -> rpc::SupervisedProgram {
        self.cluster.await_serving(&iscsi::program(TARGET), after, standbys).expect("serves")
    }

    /// Allows the initiator `name`, and returns one that knows its secret and all portals.
    fn allow(&self, name: &str) -> Initiator {
        self.allow_on(TARGET, name)
    }

    fn allow_on(&self, target: &str, name: &str) -> Initiator {
        let allowed = self.run(&["iscsi", "allow", target, name]).expect_code(0).json();
        Initiator::new(
            name,
            &text(&allowed["iqn"]),
            &text(&allowed["secret"]),
            self.portals.values().copied().collect(),
        )
    }
}

fn text(value: &Value) -> String {
    value.as_str().unwrap_or_else(|| panic!("{value} is no text")).to_owned()
}
