//! Finds the chunks that cannot move between a server's devices.

use std::collections::BTreeMap;

use tidewater_proto::{geometry::CHUNK_BYTES, ids::VolumeId, rpc};

use crate::{
    diagnosis::{Observations, Problem},
    schedule::roster,
    state::ClusterState,
};

/// Consecutive checks that must find a volume blocked before `health` reports it.
const BLOCKED_CHECKS: u32 = 3;

/// `blocked_for` counts the consecutive checks in which each of `volumes` had blocked chunks.
pub(crate) fn policy_unmet(
    state: &ClusterState,
    volumes: &BTreeMap<u64, rpc::VolumeHeat>,
    blocked_for: &BTreeMap<VolumeId, u32>,
) -> Vec<Problem> {
    let lasting = blocked_for.iter().filter(|(_, checks)| **checks >= BLOCKED_CHECKS);
    let unmet = lasting.filter_map(|(id, _)| {
        let mib = volumes[&id.0].blocked_chunks.saturating_mul(CHUNK_BYTES >> 20);
        let message = format!(
            "{mib} MiB of replicas cannot move where the tier policy requires, because the tier is full or \
             missing; add capacity or change the policy"
        );
        let volume = state.volumes.get(id).filter(|volume| volume.trashed.is_none())?;
        Some((volume.name.clone(), message))
    });
    unmet.collect()
}

pub(crate) fn blocked_drains(state: &ClusterState, observed: &Observations) -> Vec<Problem> {
    let drains = state.policies.tiering.drains.iter();
    let drains = drains.flat_map(|(&id, all)| all.iter().map(move |d| (id, d)));
    let stuck = drains.filter_map(|(server, device)| {
        Some((
            server.to_string(),
            roster::drain_obstacle(state, &observed.detector, server, device)?,
        ))
    });
    stuck.collect()
}
