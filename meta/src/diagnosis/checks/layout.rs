//! Finds what keeps a cluster of two storage hosts from surviving the loss of one.

use tidewater_proto::ids::MetaId;

use crate::{
    diagnosis::{Observations, Problem},
    state::{ClusterState, apply::floor, domains::count_hosts},
};

pub(crate) fn volumes_needing_both_hosts(state: &ClusterState, _: &Observations) -> Vec<Problem> {
    if count_hosts(state.servers.values()) != 2 {
        return Vec::new();
    }
    // A witness shows that two hosts are intended. Otherwise the third has been removed, or has yet to join.
    let has_witness = state.has_witness();
    let exposed = state.volumes.values().filter(|v| v.trashed.is_none() && floor(v.replicas) > 1);
    let problems = exposed.map(|volume| {
        let remedy = if has_witness {
            format!("add a host, or run `tidewater volume set {} --replicas 2`", volume.name)
        } else {
            "add a host".to_owned()
        };
        let message = format!(
            "with {} replicas on two hosts, I/O stops if either host fails; {remedy}",
            volume.replicas
        );
        (volume.name.clone(), message)
    });
    problems.collect()
}

pub(crate) fn witnesses_on_storage_hosts(state: &ClusterState, _: &Observations) -> Vec<Problem> {
    let stores_data = |host: &&str| state.servers.values().any(|row| row.topology.host == *host);
    let problems = state.witnesses().filter_map(|node| {
        let host = state.meta_host(node).filter(stores_data)?;
        let message = format!("this witness runs on the storage host {host}, and so fails with it");
        Some((MetaId(node).to_string(), message))
    });
    problems.collect()
}
