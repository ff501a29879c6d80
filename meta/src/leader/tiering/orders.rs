//! Translates policies and forecasts into the rules for one chunkserver.

use std::{collections::BTreeMap, time::Duration};

use tidewater_proto::{
    geometry::CHUNK_BYTES,
    ids::{ServerId, VolumeId},
    rpc,
    tiering::{MOVE_BYTES_PER_SECOND, TIERS},
};

use super::Reports;
use crate::state::{ClusterState, tiering::Scope};

/// A working set is promoted when its forecast peak is this close.
const PREWARM_LEAD: Duration = Duration::from_mins(15);

/// The predictor's affinity score for a volume, and the time until its next peak.
pub(crate) type Advice = (Option<f32>, Option<Duration>);

pub(crate) fn orders(
    state: &ClusterState,
    reports: &Reports,
    server: ServerId,
    advise: impl Fn(VolumeId) -> Advice,
) -> rpc::TierOrders {
    let cluster = state.cluster_tier_policy();
    let held = reports.of(server).into_iter().flat_map(|report| &report.volumes);
    let rules = held.filter(|_| !cluster.off).filter_map(|heat| {
        let volume = VolumeId(heat.volume);
        let (_, policy) = state.tier_policy(volume);
        let (affinity, peak) = advise(volume);
        let rule = rpc::TierRule {
            volume: volume.0,
            pin: policy.pin.map_or(rpc::Tier::Unspecified, |tier| TIERS[tier as usize]).into(),
            quota_ratio: policy.fast_quota_bytes.and(reports.quota_ratios.get(&volume).copied()),
            cold_after_ms: policy.cold_after_ms,
            no_prediction: policy.no_prediction,
            affinity,
            prewarm: peak.is_some_and(|peak| peak <= PREWARM_LEAD),
        };
        (rule != rpc::TierRule { volume: volume.0, ..rpc::TierRule::default() }).then_some(rule)
    });
    let drains = state.policies.tiering.drains.get(&server);
    let map = |&(volume, cell_chunks)| rpc::HeatMap { volume, cell_chunks, ..Default::default() };
    rpc::TierOrders {
        off: cluster.off,
        move_bytes_per_second: cluster.move_bytes_per_second.unwrap_or(MOVE_BYTES_PER_SECOND),
        rules: rules.collect(),
        draining: drains.into_iter().flatten().cloned().collect(),
        maps: reports.maps.keys().map(map).collect(),
    }
}

/// Divides each quota among its replicas in proportion to their demand. A program's volumes share its quota, and
/// the cluster's quota applies to each volume separately.
pub(super) fn quota_ratios(
    state: &ClusterState,
    volumes: &BTreeMap<u64, rpc::VolumeHeat>,
) -> BTreeMap<VolumeId, f64> {
    let mut members = Vec::new();
    let mut demands = BTreeMap::<Scope, f64>::new();
    for heat in volumes.values() {
        let id = VolumeId(heat.volume);
        let (scope, policy) = state.tier_policy(id);
        let Some((quota, volume)) = policy.fast_quota_bytes.zip(state.volumes.get(&id)) else {
            continue;
        };
        let group = if scope == Scope::Cluster { Scope::Volume(id) } else { scope };
        *demands.entry(group.clone()).or_default() += heat.demand / f64::from(volume.replicas);
        members.push((id, group, (quota / CHUNK_BYTES) as f64));
    }
    let ratio = |(id, group, chunks)| (id, chunks / f64::max(demands[&group], 1.0 / 64.0));
    members.into_iter().map(ratio).collect()
}
