//! Checks the labels of hosts, and reports those that are out of service.

use std::collections::{BTreeMap, BTreeSet};

use crate::{
    diagnosis::Problem,
    state::{ClusterState, domains::zone, hosts::Purpose, rows::Topology},
};

/// The most hosts that one message names.
const NAMED_MAX: usize = 5;

pub(crate) fn out_of_service(state: &ClusterState) -> Vec<Problem> {
    let problems = state.hosts.withdrawn.iter().map(|(name, row)| {
        let message = match row.purpose {
            Purpose::Maintenance { .. } => {
                format!("the host is in maintenance until `tidewater host maintenance end {name}`")
            }
            Purpose::Removal => {
                format!("the host's removal has not finished; `tidewater host remove {name}` continues it")
            }
        };
        (name.clone(), message)
    });
    problems.collect()
}

/// Placement treats the unlabelled hosts of a zone as one rack, which is correct only for a single host.
pub(crate) fn missing_racks(state: &ClusterState) -> Vec<Problem> {
    let mut racks = BTreeMap::new();
    let mut unlabelled = BTreeMap::<_, BTreeSet<&str>>::new();
    for at in state.servers.values().filter(|row| !row.draining).map(|row| &row.topology) {
        if at.rack.is_empty() {
            unlabelled.entry(zone(at)).or_default().insert(&at.host);
        } else {
            racks.entry(zone(at)).or_insert(&at.rack);
        }
    }
    let problems = racks.into_iter().filter_map(|(zone, rack)| {
        let hosts = unlabelled.get(&zone).filter(|hosts| hosts.len() > 1)?;
        let mut named: Vec<_> = hosts.iter().copied().take(NAMED_MAX).collect();
        named.extend((hosts.len() > NAMED_MAX).then_some("..."));
        let message = format!(
            "{} hosts have no rack ({}) and count as one, so rack {rack:?} can receive a replica of every segment; \
             set `rack` on every chunkserver or on none",
            hosts.len(),
            named.join(", ")
        );
        Some(("cluster".to_owned(), message))
    });
    problems.collect()
}

/// The planner compares the labels of clients with those of servers, so both must use the same names.
pub(crate) fn differing_zones(state: &ClusterState) -> Vec<Problem> {
    let mut servers = BTreeMap::<&str, Vec<&Topology>>::new();
    for at in state.servers.values().map(|row| &row.topology).filter(|at| !at.host.is_empty()) {
        servers.entry(&at.host).or_default().push(at);
    }
    let mut problems = BTreeMap::new();
    for holder in state.attachments.values().map(|row| &row.holder) {
        let client = &holder.topology;
        let host = if client.host.is_empty() { &holder.host } else { &client.host };
        let Some(local) = servers.get(host.as_str()) else { continue };
        if local.iter().all(|server| difference(client, server).is_some()) {
            problems.extend(difference(client, local[0]).map(|text| (host, text)));
        }
    }
    let problem = |(host, text)| ("cluster".to_owned(), format!("on host {host:?}, {text}"));
    problems.into_iter().map(problem).collect()
}

/// Describes the first label that both have, with different values.
fn difference(client: &Topology, server: &Topology) -> Option<String> {
    let labels = [("region", &client.region, &server.region), ("zone", &client.zone, &server.zone)];
    let (label, client, server) = labels
        .into_iter()
        .find(|(_, client, server)| !client.is_empty() && !server.is_empty() && client != server)?;
    Some(format!("a client is in {label} {client:?}, but the chunkserver is in {label} {server:?}"))
}

#[cfg(test)]
mod tests {
    use tidewater_proto::ids::ServerId;

    use super::*;
    use crate::testing::World;

    #[test]
    fn several_unlabelled_hosts_beside_a_rack_are_reported() {
        for (labelled, expected) in [(0, 0), (1, 1), (2, 1), (3, 0), (4, 0)] {
            let mut state = World::new(4).state;
            for id in 1..=labelled {
                state.servers.get_mut(&ServerId(id)).unwrap().topology.rack = format!("r{id}");
            }
            assert_eq!(missing_racks(&state).len(), expected, "{labelled} labelled");
        }
    }
}
