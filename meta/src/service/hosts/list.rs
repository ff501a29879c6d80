//! Groups chunkservers, meta nodes and attachments by host.

use std::collections::BTreeMap;

use tidewater_proto::{
    ids::MetaId,
    rpc::{self, host::Mode},
};

use crate::{
    config::MetaConfig,
    consensus::{Consensus, Reply},
    fleet::Liveness,
    health::holders::LATE_AFTER,
    leader::{
        health::{Reviewer, peers},
        host_names,
        jobs::await_heartbeats,
    },
    service::cluster,
    state::{ClusterState, hosts::Purpose, outcome::Rejected},
};

/// Nothing is recorded below feature level 5, or for a node that has been down since it joined.
fn host_of<'a>(state: &'a ClusterState, node: &rpc::MetaNode) -> Option<&'a str> {
    state.meta_host(node.id).or_else(|| state.host_at(&node.address))
}

pub(super) async fn get_host_names(
    consensus: &Consensus,
    request: rpc::HostNamesRequest,
) -> Reply<rpc::HostNames> {
    if !request.allows_stale {
        consensus.linearized().await?;
    }
    Ok(names(consensus))
}

pub(in crate::service) fn names(consensus: &Consensus) -> rpc::HostNames {
    let nodes = cluster::status(consensus).nodes;
    let state = &consensus.view().state;
    let labelled = state.servers.values().filter(|row| !row.topology.host.is_empty());
    let servers = labelled.map(|row| (row.id.to_string(), row.topology.host.clone()));
    let meta_nodes = nodes
        .iter()
        .filter_map(|node| Some((MetaId(node.id).to_string(), host_of(state, node)?.to_owned())));
    let former = state.hosts.former.iter().map(|(id, row)| (id.clone(), row.host.clone()));
    rpc::HostNames { current: servers.chain(meta_nodes).collect(), former: former.collect() }
}

pub(super) async fn list_hosts(
    config: &MetaConfig,
    reviewer: &Reviewer,
    _: rpc::Empty,
) -> Reply<rpc::HostList> {
    let term = observe(reviewer).await?;
    // A removal starts from this list, so it must include a meta node that has only just joined.
    host_names::record(&reviewer.consensus, config, &reviewer.probed).await;
    Ok(rpc::HostList { hosts: group(reviewer, term).into_values().collect() })
}

/// The present state of one host.
pub(super) async fn find(reviewer: &Reviewer, name: &str) -> Reply<rpc::Host> {
    let term = observe(reviewer).await?;
    let host = group(reviewer, term).remove(name);
    Ok(host.ok_or_else(|| Rejected::not_found(format!("there is no host {name:?}")))?)
}

/// Waits until this leader knows which processes are up. Returns its term.
pub(super) async fn observe(reviewer: &Reviewer) -> Reply<u64> {
    let Reviewer { consensus, fleet, probed, .. } = reviewer;
    let term = consensus.linearized().await?;
    tokio::join!(
        await_heartbeats(consensus, fleet),
        peers::probe(consensus, probed, peers::Wait::ForNodesLastUp)
    );
    Ok(term)
}

pub(super) fn group(reviewer: &Reviewer, term: u64) -> BTreeMap<String, rpc::Host> {
    let Reviewer { consensus, fleet, clients, probed, .. } = reviewer;
    let nodes = cluster::status(consensus).nodes;
    let answers = probed.reports();
    let now = consensus.now();
    let state = &consensus.view().state;
    let mut hosts = BTreeMap::<String, rpc::Host>::new();
    for (&id, row) in state.servers.iter() {
        let label = &row.topology.host;
        let host =
            hosts.entry(if label.is_empty() { id.to_string() } else { label.clone() }).or_default();
        let up = !matches!(fleet.overview().detector.judge(id, now), Liveness::Dead { .. });
        let address = row.address.control.ip().to_string();
        host.servers.push(rpc::HostProcess { id: id.0, up, address });
        host.replicas += state.index.load(id).copies + state.index.erasure.count(id).all;
        add_role(host, "chunkserver");
    }
    for node in &nodes {
        let id = node.id;
        let name = host_of(state, node).map_or_else(|| MetaId(id).to_string(), str::to_owned);
        let host = hosts.entry(name).or_default();
        let up = id == consensus.id || answers.iter().any(|(other, _)| other.0 == id);
        let address =
            node.address.rsplit_once(':').map_or("", |(ip, _)| ip.trim_matches(['[', ']']));
        host.meta_nodes.push(rpc::HostProcess { id, up, address: address.to_owned() });
        add_role(host, if node.voter { "voter" } else { "learner" });
        if state.is_witness(id) {
            add_role(host, "witness");
        }
        if node.leader {
            add_role(host, "leader");
        }
    }
    for row in state.attachments.values().filter(|row| !row.holder.host_label().is_empty()) {
        let host = hosts.entry(row.holder.host_label().to_owned()).or_default();
        host.attachments += 1;
        host.silent_attachments +=
            u32::from(clients.holders().silence(term, row, now) >= Some(LATE_AFTER));
        add_role(host, "client");
    }
    for (name, row) in state.hosts.withdrawn.iter() {
        hosts.entry(name.clone()).or_default().set_mode(match row.purpose {
            Purpose::Maintenance { .. } => Mode::Maintenance,
            Purpose::Removal => Mode::Removing,
        });
    }
    for (name, host) in &mut hosts {
        host.name.clone_from(name);
    }
    hosts
}

fn add_role(host: &mut rpc::Host, role: &str) {
    if !host.roles.iter().any(|known| known == role) {
        host.roles.push(role.to_owned());
    }
}
