//! Start-up configuration of a chunkserver.

use std::net::{IpAddr, SocketAddr};

use tidewater_proto::rpc::{DiskReport, Topology};
use tokio::sync::watch;

use crate::{replica::Timing, shard::RebuildRate, store::StoreConfig};

/// Configuration of one chunkserver. The caller validates the values.
#[derive(Clone, Debug)]
pub struct ChunkserverConfig {
    /// Meta nodes, `host:port`.
    pub meta: Vec<String>,
    /// Control address.
    pub listen: SocketAddr,
    /// Data-plane addresses, one per shard. Port 0 selects a free port.
    pub shard_listen: Vec<SocketAddr>,
    /// IP address to register in place of the listen addresses. The ports stay the same.
    pub advertise: Option<IpAddr>,
    /// The server's failure domains, used for placement.
    pub topology: Topology,
    /// Data directory, devices and limits of the store.
    pub store: StoreConfig,
    /// Replication timeouts. Must be the same on every server.
    pub timing: Timing,
    /// Per-shard rate limits for sending catch-up data to learners.
    pub rebuild: RebuildRate,
    /// Per-shard scrub rate while clients are idle. 0 disables scrubbing.
    pub scrub_bytes_per_second: u64,
    /// The identity and health of the disks, which the server passes on in its heartbeats.
    pub disks: watch::Receiver<Vec<DiskReport>>,
}
