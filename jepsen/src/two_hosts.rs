//! A cluster of two storage hosts and a witness. Each machine is a network namespace, and has the index of its meta node.

use std::time::Duration;

use tidewater_client::rpc;
use tidewater_launcher::{Cluster, ClusterSpec, Daemon, ExportSpec, nbd_client::NbdClient};

use crate::net::Net;

/// The machines that store data.
pub const HOSTS: [usize; 2] = [0, 1];
/// The machine that only votes.
pub const WITNESS: usize = 2;
/// The volume that each host's gateway exports.
pub const VOLUMES: [&str; 2] = ["a", "b"];
/// The segments that are written at the start. A volume has twice as many.
pub const SEGMENTS: u64 = 4;
const SEGMENT_BYTES: u64 = 4 << 20;
const LIMIT: Duration = Duration::from_mins(2);

/// Makes the third meta node a witness, and puts each gateway beside a chunkserver.
pub(crate) fn arrange(mut spec: ClusterSpec) -> ClusterSpec {
    for host in HOSTS {
        let place = spec.hosts.get(&Daemon::Chunkserver(host)).cloned();
        let place = place.filter(|place| place.namespace.is_some());
        spec.hosts.extend(place.map(|place| (Daemon::Gateway(host), place)));
    }
    ClusterSpec {
        metas: 3,
        chunkservers: HOSTS.len(),
        witness: Some(WITNESS),
        witness_lead_after: Some(Duration::from_millis(500)),
        ..spec
    }
}

/// The machines and their processes. The field order is the required drop order.
#[non_exhaustive]
pub struct TwoHosts {
    /// The processes.
    pub cluster: Cluster,
    /// Each machine is the place of its meta node.
    pub net: Net,
}

impl TwoHosts {
    /// Starts the cluster, writes round 0 to both volumes, and gives each host half of each volume's primaries.
    ///
    /// # Errors
    ///
    /// Fails if the network or a process cannot be started.
    pub fn start(spec: ClusterSpec) -> anyhow::Result<Self> {
        let net = Net::new((0..=WITNESS).map(Daemon::Meta))?;
        let mut hosts = net.hosts();
        for host in HOSTS {
            hosts.insert(Daemon::Chunkserver(host), hosts[&Daemon::Meta(host)].clone());
        }
        let spec = arrange(ClusterSpec { hosts, segment_bytes: SEGMENT_BYTES, ..spec });
        let mut started = Self { cluster: Cluster::start_named(spec)?, net };
        for host in HOSTS {
            started.add_volume(host)?;
        }
        Ok(started)
    }

    fn add_volume(&mut self, host: usize) -> anyhow::Result<()> {
        let bytes = 2 * SEGMENTS * SEGMENT_BYTES;
        // No number of replicas is given, so that the cluster's default applies.
        let volume = self.cluster.create_volume(VOLUMES[host], bytes, 0, rpc::Durability::Sync)?.id;
        self.cluster.add_gateway(&[ExportSpec::exclusive(VOLUMES[host])])?;
        let mut guest = self.guest(host)?;
        (0..SEGMENTS).try_for_each(|segment| guest.write(segment, 0))?;
        self.cluster.await_full_redundancy(volume, LIMIT)?;
        for index in 0..SEGMENTS as u32 {
            let to_server = 1 + u64::from(index % 2);
            let request =
                rpc::MovePrimaryRequest { volume, index, to_server, actor: "test".into() };
            self.cluster.block_on(self.cluster.control().move_primary(request))?;
        }
        Ok(())
    }

    /// Connects to the volume of a host.
    ///
    /// # Errors
    ///
    /// Fails if its gateway does not export the volume.
    pub fn guest(&self, host: usize) -> anyhow::Result<Guest> {
        let gateway = self.cluster.address(Daemon::Gateway(host));
        Ok(Guest(NbdClient::connect(gateway, VOLUMES[host], LIMIT)?))
    }

    /// Waits until `machine` is the meta leader.
    ///
    /// # Errors
    ///
    /// Fails after a timeout.
    pub fn await_leader(&mut self, machine: usize) -> anyhow::Result<()> {
        Ok(self.cluster.await_condition("a certain leader", LIMIT, |cluster| {
            let leader = cluster.leader();
            if leader == Some(Daemon::Meta(machine)) { Ok(()) } else { Err(format!("{leader:?}")) }
        })?)
    }

    /// Drops all packets between two machines.
    ///
    /// # Errors
    ///
    /// Fails if the firewall cannot be changed.
    pub fn break_link(&self, a: usize, b: usize) -> anyhow::Result<()> {
        self.net.block(Daemon::Meta(a), [Daemon::Meta(b)])?;
        Ok(self.net.block(Daemon::Meta(b), [Daemon::Meta(a)])?)
    }

    /// Kills a machine's processes behind a firewall, so that its peers notice only silence.
    ///
    /// # Errors
    ///
    /// Fails if the firewall cannot be changed, or a process cannot be killed.
    pub fn lose(&mut self, machine: usize) -> anyhow::Result<()> {
        for other in (0..=WITNESS).filter(|&other| other != machine) {
            self.break_link(other, machine)?;
        }
        let mut daemons =
            vec![Daemon::Meta(machine), Daemon::Chunkserver(machine), Daemon::Gateway(machine)];
        daemons.retain(|&daemon| self.cluster.is_running(daemon));
        Ok(self.cluster.kill_together(&daemons)?)
    }
}

/// Uses one block in each segment of a volume.
pub struct Guest(NbdClient);

/// Large enough to need several packets.
fn block(segment: u64, round: u64) -> Vec<u8> {
    [segment + 1, round].map(u64::to_le_bytes).concat().repeat(1 << 10)
}

impl Guest {
    /// Writes the contents of `round`.
    ///
    /// # Errors
    ///
    /// Fails if the request does.
    pub fn write(&mut self, segment: u64, round: u64) -> anyhow::Result<()> {
        Ok(self.0.write(segment * SEGMENT_BYTES, &block(segment, round), false)?)
    }

    /// Reads the block.
    ///
    /// # Errors
    ///
    /// Fails unless it has the contents of `round`.
    pub fn check(&mut self, segment: u64, round: u64) -> anyhow::Result<()> {
        let expected = block(segment, round);
        let mut found = vec![0; expected.len()];
        self.0.read(segment * SEGMENT_BYTES, &mut found)?;
        anyhow::ensure!(found == expected, "segment {segment} lacks the write of round {round}");
        Ok(())
    }
}
