#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! Caps on the provisioned size of volumes. Table tags 145 to 149 are reserved for them.
//!
//! Usage is computed from the volume rows, so there is no counter that could drift.

use std::ops::Bound;

use serde::{Deserialize, Serialize};
use tidewater_proto::{ids::VolumeId, rpc};

use super::{
    ClusterState,
    job::Task,
    table::{Single, tables},
};

/// The stored form of an overcommit factor of 1.
pub(crate) const PERMILLE: u64 = 1_000;

tables! {
    /// The cap of each name prefix, in bytes before replication.
    prefixes: String => u64 = 145,
    /// The cap on the size of all replicas, in thousandths of the cluster's capacity.
    overcommit: Single => u64 = 146,
}

/// Sets a quota, or removes it with `None`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Op {
    Prefix { prefix: String, limit_bytes: Option<u64> },
    Cluster { permille: Option<u64> },
}

/// Returns every quota with its usage. The cluster-wide quota comes first.
pub(crate) fn list(state: &ClusterState) -> Vec<rpc::Quota> {
    let prefixes = state.policies.quotas.prefixes.iter();
    let prefixes = prefixes.map(|(prefix, &limit)| of_prefix(state, prefix, limit));
    of_cluster(state).into_iter().chain(prefixes).collect()
}

/// The name that a volume will get when its import finishes.
pub(super) fn pending_name(state: &ClusterState, volume: VolumeId) -> Option<&str> {
    let Task::Import { name, .. } = &state.jobs.rows.get(&volume)?.task else { return None };
    Some(name)
}

pub(super) fn of_prefix(state: &ClusterState, prefix: &str, limit_bytes: u64) -> rpc::Quota {
    let named = state.index.names.range::<str, _>((Bound::Included(prefix), Bound::Unbounded));
    let named = named
        .take_while(|(name, _)| name.starts_with(prefix))
        .filter_map(|(_, id)| state.volumes.get(id));
    let jobs = state.jobs.rows.iter().filter_map(|(id, _)| state.volumes.get(id));
    let arriving = jobs
        .filter(|volume| volume.trashed.is_none() && !volume.name.starts_with(prefix))
        .filter(|volume| pending_name(state, volume.id).is_some_and(|to| to.starts_with(prefix)));
    let sizes = named.chain(arriving).map(|volume| volume.size_bytes);
    rpc::Quota { prefix: prefix.to_owned(), ..total(sizes, limit_bytes) }
}

pub(super) fn of_cluster(state: &ClusterState) -> Option<rpc::Quota> {
    let permille = *state.policies.quotas.overcommit.get(&Single)?;
    let devices = state.servers.iter().flat_map(|(_, server)| &server.devices);
    let capacity: u128 = devices.filter(|d| !d.failed).map(|d| u128::from(d.capacity_bytes)).sum();
    let limit = capacity.saturating_mul(permille.into()) / u128::from(PERMILLE);
    let volumes = state.volumes.iter().filter(|(_, volume)| volume.trashed.is_none());
    let sizes = volumes.map(|(_, volume)| volume.size_bytes * u64::from(volume.replicas));
    let overcommit = Some(permille as f64 / PERMILLE as f64);
    Some(rpc::Quota { overcommit, ..total(sizes, limit.try_into().unwrap_or(u64::MAX)) })
}

fn total(sizes: impl Iterator<Item = u64>, limit_bytes: u64) -> rpc::Quota {
    let (volumes, provisioned_bytes) =
        sizes.fold((0, 0), |(count, sum), size| (count + 1, size.saturating_add(sum)));
    rpc::Quota { limit_bytes, provisioned_bytes, volumes, ..rpc::Quota::default() }
}
