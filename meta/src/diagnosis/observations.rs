#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! The input of the health checks, besides the replicated state.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
};

use tidewater_proto::{
    ids::{MetaId, ServerId, SessionId},
    rpc,
};

use super::Problem;
use crate::{
    fleet::{Detector, Millis, Statuses},
    health::{processes::Reporter, state_hashes::HashComparisons},
    raft::links::Link,
    state::ClusterState,
};

/// A meta node's report about itself, or the reason why the node counts as down.
pub(crate) type ProbeResult = Result<rpc::ProcessHealth, String>;

/// A copy of the reports and probe results in the leader's memory. Checks read a copy so that they cannot delay
/// heartbeats. The state may be newer, so a check must tolerate ids that are missing from either.
pub(crate) struct Observations {
    /// The leader's monotonic clock.
    pub(crate) now: Millis,
    /// Unix time.
    pub(crate) wall_ms: u64,
    pub(crate) leader: MetaId,
    pub(crate) leader_health: rpc::ProcessHealth,
    /// The other meta nodes.
    pub(crate) peers: BTreeMap<MetaId, ProbeResult>,
    pub(crate) state_hashes: HashComparisons,
    pub(crate) meta_paths: MetaPathFaults,
    pub(crate) clocks: ClockEvidence,
    /// The meta nodes with a lasting shortage of CPU time, which may be too slow to answer a probe.
    pub(crate) starved_nodes: Vec<MetaId>,
    pub(crate) servers: Statuses,
    /// The heartbeats of chunkservers and clients, and the probes between them.
    pub(crate) detector: Detector,
    /// The recent attempts to register from a copy of a chunkserver's directory.
    pub(crate) refused_directories: Vec<Problem>,
    /// The backup repositories that may lack the current settings.
    pub(crate) outdated_settings: Vec<Problem>,
    /// The TLS reports of gateways and clients.
    pub(crate) client_credentials: Vec<Reporter>,
    /// The hosts from which a gateway or client has sent a TLS report.
    pub(crate) reporting_hosts: BTreeSet<String>,
    /// The expiring certificates that the leader sees on its connections.
    pub(crate) expiring_certificates: Vec<rpc::ExpiringCertificate>,
    /// The client processes that are short of a resource, each under its oldest session.
    pub(crate) client_shortages: Vec<(SessionId, rpc::ProcessResources)>,
}

/// What the leader knows about clocks, besides the servers' own reports.
#[derive(Default)]
pub(crate) struct ClockEvidence {
    /// The host and the Unix time of each gateway and client.
    pub(crate) clients: Vec<(String, u64)>,
    /// The addresses from which the leader's valid certificate has just been refused as out of date.
    pub(crate) disputes: Vec<IpAddr>,
    pub(crate) meta_addresses: BTreeMap<MetaId, SocketAddr>,
}

/// The broken paths that lead to meta nodes.
#[derive(Clone, Default)]
pub(crate) struct MetaPathFaults {
    /// The lasting faults between meta nodes.
    pub(crate) links: BTreeMap<Link, rpc::MetaLinkFault>,
    /// The callers that cannot reach the leader, each with the node that forwards its calls.
    pub(crate) callers: BTreeMap<String, u64>,
    /// The addresses of the leader and of the nodes that cannot be dialled.
    pub(crate) addresses: BTreeMap<u64, String>,
}

impl Observations {
    /// The reports of the other meta nodes that are up.
    pub(super) fn peer_reports(&self) -> impl Iterator<Item = (MetaId, &rpc::ProcessHealth)> {
        self.peers.iter().filter_map(|(&id, result)| Some((id, result.as_ref().ok()?)))
    }

    /// The reports of all meta nodes that are up, the leader's last.
    pub(super) fn meta_reports(&self) -> impl Iterator<Item = (MetaId, &rpc::ProcessHealth)> {
        self.peer_reports().chain([(self.leader, &self.leader_health)])
    }

    /// The reports of the chunkservers that are up.
    pub(super) fn server_reports(
        &self,
        state: &ClusterState,
    ) -> impl Iterator<Item = (ServerId, &rpc::ProcessHealth)> {
        let up = state.servers.keys().filter(|&&id| self.servers[id].is_up());
        up.filter_map(|&id| Some((id, &self.detector.beat(id)?.health)))
    }
}
