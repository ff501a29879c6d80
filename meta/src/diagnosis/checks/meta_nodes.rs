//! Health checks of the meta nodes.

use tidewater_proto::ids::MetaId;

use crate::{
    diagnosis::{Observations, Problem},
    state::ClusterState,
};

pub(crate) fn down(_: &ClusterState, observed: &Observations) -> Vec<Problem> {
    let peers = observed.peers.iter();
    peers
        .filter_map(|(id, result)| Some((id.to_string(), result.as_ref().err()?.clone())))
        .collect()
}

pub(crate) fn hung_disks(_: &ClusterState, observed: &Observations) -> Vec<Problem> {
    let problems = observed.meta_reports().flat_map(|(id, health)| {
        health.sick_disks.iter().map(move |disk| (id.to_string(), disk.reason.clone()))
    });
    problems.collect()
}

pub(crate) fn slow_disks(state: &ClusterState, observed: &Observations) -> Vec<Problem> {
    let slow = observed.meta_reports().filter(|(_, health)| health.slow_sync_ms > 0);
    let problems = slow.map(|(id, health)| {
        let place = state.meta_host(id.0).map_or_else(String::new, |host| format!(" on host {host}"));
        let message = format!(
            "its disk{place} takes at least {} ms for every sync, which delays changes, failovers and elections; move \
             other load off the disk, or replace it",
            health.slow_sync_ms
        );
        (id.to_string(), message)
    });
    problems.collect()
}

/// Names the nodes whose state differs from the majority's, or every compared node if no state has a majority.
pub(crate) fn diverged(_: &ClusterState, observed: &Observations) -> Vec<Problem> {
    let hashes = &observed.state_hashes;
    let leader = observed.leader;
    let mut leader_side = vec![leader];
    leader_side.extend(hashes.with_difference(0));
    let differing: Vec<_> = hashes.differing().map(|(id, _)| id).collect();
    let (nodes, conclusion) = match hashes.majority() {
        Some(0) => (differing, "most meta nodes agree with the leader".to_owned()),
        // Name only the leader's side. Other followers may just have reported another log index, so the next leader judges them.
        Some(difference) => {
            let majority: Vec<_> =
                hashes.with_difference(difference).map(|id| id.to_string()).collect();
            (leader_side, format!("most meta nodes agree with {}", majority.join(", ")))
        }
        None => ([leader_side, differing].concat(), "no state has a majority".to_owned()),
    };
    let places: Vec<_> =
        hashes.differing().map(|(id, index)| format!("{id} at log index {}", index.0)).collect();
    let places = places.join(" and ");
    let message =
        format!("the state of the leader {leader} differs from that of {places}; {conclusion}");
    nodes.iter().map(|id| (id.to_string(), message.clone())).collect()
}

/// Describes a node whose Raft log lacks entries that the node has acknowledged.
pub(crate) fn stale(node: u64) -> Problem {
    let message = "its data directory is empty or an older copy, so it may have forgotten a vote; mount the right \
                   disk, or replace the node with one that has a new id";
    (MetaId(node).to_string(), message.to_owned())
}
