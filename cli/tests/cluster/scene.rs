//! Common test fixture: a cluster, a volume with three replicas and a gateway that exports it.

use std::{
    net::SocketAddr,
    time::{Duration, Instant},
};

use tidewater_cli::{
    harness::{Cluster, ClusterSpec, Daemon, ExportSpec, wait_until},
    nbd_client::NbdClient,
};
use tidewater_proto::rpc::{self, Durability};

/// Name of the volume and of the export.
pub(crate) const VOLUME: &str = "v";
/// Timeout for one block operation, including any failover.
pub(crate) const IO_LIMIT: Duration = Duration::from_mins(1);
/// Timeout for regaining full redundancy, which normally takes seconds.
pub(crate) const HEAL_LIMIT: Duration = Duration::from_mins(1);
const ROUNDS_MIN: u64 = 60;
const REPLICAS: u32 = 3;

pub(crate) struct Scene {
    pub(crate) cluster: Cluster,
    pub(crate) gateway: Daemon,
    /// Id of the volume.
    pub(crate) volume: u64,
}

/// No spare: each of three chunkservers has a replica of each segment.
pub(crate) fn three_servers(segment_bytes: u64) -> ClusterSpec {
    ClusterSpec { chunkservers: 3, ..four_servers(segment_bytes) }
}

/// Four chunkservers, so that each segment has a spare server, and a single meta node to save CPU time.
pub(crate) fn four_servers(segment_bytes: u64) -> ClusterSpec {
    ClusterSpec { metas: 1, segment_bytes, ..ClusterSpec::for_tests() }
}

/// Makes server `to` the segment's primary.
pub(crate) fn move_primary(cluster: &Cluster, volume: u64, index: u32, to: u64) -> rpc::Segment {
    let request =
        rpc::MovePrimaryRequest { volume, index, to_server: to, actor: "test".to_owned() };
    cluster.block_on(cluster.control().move_primary(request)).expect("moved")
}

/// Calls `round` with 1, 2 and so on, for at least `period` and [`ROUNDS_MIN`] times, and returns the count. If
/// every round waited for a timeout, they would miss the deadline.
pub(crate) fn keep_serving(period: Duration, mut round: impl FnMut(u64)) -> u64 {
    let begun = Instant::now();
    let mut rounds = 0;
    let served = wait_until("rounds of I/O", HEAL_LIMIT, || {
        rounds += 1;
        round(rounds);
        let is_done = rounds >= ROUNDS_MIN && begun.elapsed() >= period;
        is_done.then_some(rounds).ok_or(format!("{rounds} rounds"))
    });
    served.unwrap_or_else(|error| panic!("{error}"))
}

/// An export with take-over enabled, so that a killed gateway can reattach.
pub(crate) fn export() -> ExportSpec {
    ExportSpec { take_over: true, ..ExportSpec::exclusive(VOLUME) }
}

impl Scene {
    /// Starts the fixture with `sync` durability.
    pub(crate) fn start(spec: ClusterSpec, size_bytes: u64) -> Self {
        Self::with_durability(spec, size_bytes, Durability::Sync)
    }

    pub(crate) fn with_durability(
        spec: ClusterSpec,
        size_bytes: u64,
        durability: Durability,
    ) -> Self {
        let mut cluster = Cluster::start(spec).expect("the cluster starts");
        let created = cluster.create_volume(VOLUME, size_bytes, REPLICAS, durability);
        let volume = created.expect("the volume is made").id;
        let gateway = cluster.add_gateway(&[export()]).expect("a gateway");
        Self { cluster, gateway, volume }
    }

    /// Where the gateway listens.
    pub(crate) fn server(&self) -> SocketAddr {
        self.cluster.address(self.gateway)
    }

    pub(crate) fn uri(&self) -> String {
        self.cluster.nbd_uri(self.gateway, VOLUME)
    }

    pub(crate) fn nbd(&self) -> NbdClient {
        NbdClient::connect(self.server(), VOLUME, IO_LIMIT).expect("accepts")
    }

    /// Connects as a client that has restarted after the error which a gateway gives to one that it has cut off.
    pub(crate) fn restarted_nbd(&self) -> NbdClient {
        let connect = || {
            let mut nbd = self.nbd();
            nbd.flush().map(|()| nbd).map_err(|error| error.to_string())
        };
        wait_until("the gateway to forget the client", IO_LIMIT, connect).expect("served")
    }

    pub(crate) fn await_full_redundancy(&mut self) {
        self.cluster
            .await_full_redundancy(self.volume, HEAL_LIMIT)
            .expect("redundancy is restored");
    }
}
