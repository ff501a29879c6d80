//! Health checks of the meta nodes.

use tidewater_proto::ids::MetaId;

use crate::{
    diagnosis::{Observations, Problem},
    state::State,
};

pub(crate) fn down(_: &State, observed: &Observations) -> Vec<Problem> {
    let peers = observed.peers.iter();
    peers
        .filter_map(|(id, result)| Some((id.to_string(), result.as_ref().err()?.clone())))
        .collect()
}

pub(crate) fn hung_disks(_: &State, observed: &Observations) -> Vec<Problem> {
    let problems = observed.meta_reports().flat_map(|(id, health)| {
        health.sick_disks.iter().map(move |disk| (id.to_string(), disk.reason.clone()))
    });
    problems.collect()
}

/// Describes a node whose Raft log lacks entries that the node has acknowledged.
pub(crate) fn stale(node: u64) -> Problem {
    let message = "its data directory is empty or an older copy, so it may have forgotten a vote; mount the right \
                   disk, or replace the node with one that has a new id";
    (MetaId(node).to_string(), message.to_owned())
}
