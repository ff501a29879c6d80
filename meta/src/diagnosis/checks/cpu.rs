//! Finds the meta nodes and chunkservers that lack CPU time.

use tidewater_proto::rpc::CpuShortage;

use crate::{
    diagnosis::{Observations, Problem},
    fleet::Statuses,
    state::ClusterState,
};

pub(crate) fn starved(state: &ClusterState, observed: &Observations) -> Vec<Problem> {
    let nodes = observed.starved_nodes.iter();
    let nodes = nodes.map(|id| (id.to_string(), describe("meta node", state.meta_host(id.0))));
    nodes.chain(starved_servers(state, &observed.servers)).collect()
}

pub(crate) fn starved_servers(state: &ClusterState, servers: &Statuses) -> Vec<Problem> {
    let rows = state.servers.values();
    rows.filter(|row| servers[row.id].speed.cpu_shortage == CpuShortage::Lasting)
        .map(|row| (row.id.to_string(), describe("chunkserver", Some(&row.topology.host))))
        .collect()
}

fn describe(process: &str, host: Option<&str>) -> String {
    let host = host.filter(|host| !host.is_empty());
    let place = host.map(|host| format!(" on host {host:?}")).unwrap_or_default();
    format!(
        "the {process}{place} lacks CPU time, and has been unable to run for most of the last seconds; check its CPU \
         limit and the load of its host"
    )
}
