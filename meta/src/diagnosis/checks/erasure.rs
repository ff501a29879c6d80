//! Checks the erasure coding policies of volumes.

use crate::{
    diagnosis::Problem,
    schedule::erasure::{placement::Pool, status},
    state::{ClusterState, size::Sizes},
};

/// The volumes whose fragments cannot be placed on the servers of `pool`.
pub(crate) fn policy_unmet(
    state: &ClusterState,
    pool: &Pool<'_>,
    sizes: Sizes<'_>,
) -> Vec<Problem> {
    let volumes = state.erasure.policies.iter().filter_map(|(id, _)| state.volumes.get(id));
    let blocked = volumes.filter(|volume| volume.trashed.is_none()).filter_map(|volume| {
        let why = status::blocked(state, sizes, pool, volume)?;
        Some((volume.name.clone(), format!("no more data can be coded: {why}")))
    });
    blocked.collect()
}

/// The volumes whose replica sets survive fewer server losses than their erasure scheme does. Coded data is read through
/// the replica set, so the extra parity adds no protection.
pub(crate) fn underprotected(state: &ClusterState) -> impl Iterator<Item = Problem> {
    state.erasure.policies.iter().filter_map(|(id, policy)| {
        let volume = state.volumes.get(id).filter(|volume| volume.trashed.is_none())?;
        let name = &volume.name;
let scheme =  policy.scheme;
let needed =  policy.scheme.parity + 1;
        (volume.replicas < needed).then(|| {
            let message = format!(
                "{scheme} needs {needed} replicas to survive as many losses as its fragments, and the volume \
                 has {}; run `tidewater volume set {name} --replicas {needed}`",
                volume.replicas
            );
            (name.clone(), message)
        })
    })
}
