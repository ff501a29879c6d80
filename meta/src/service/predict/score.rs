//! What a volume's affinity score has changed: the planner's decisions, and the volume's weight in tiering.

use std::collections::BTreeSet;

use tidewater_proto::{
    geometry::CHUNK_BYTES,
    ids::VolumeId,
    rpc,
    tiering::{affinity_weight, tier_index},
    units::ByteSize,
};

use crate::{
    leader::tiering::Reports,
    predict::planner::ScoreEffect,
    predictor::decide::Evidence,
    state::{ClusterState, predict::DecisionRow},
};

/// The ids of the decisions about `volume` that equal scores would not have led to.
pub(super) fn decisions_changed(state: &ClusterState, volume: VolumeId) -> Vec<u64> {
    let is_changed = |row: &&DecisionRow| {
        let effect = Evidence::of(row).explanation.score_effect;
        matches!(effect, Some(ScoreEffect::Altered | ScoreEffect::Decisive))
    };
    let rows = state.predict.decisions.values().filter(|row| row.recommendation.volume == volume);
    rows.filter(is_changed).map(|row| row.id).collect()
}

/// Describes the effect of `score`, which is the volume's [tier score](crate::predictor::Predictor::tier_score).
pub(super) fn tier_effect(
    state: &ClusterState,
    reports: &Reports,
    volume: VolumeId,
    score: Option<(f32, Option<&String>)>,
) -> String {
    if state.cluster_tier_policy().off {
        return "no effect, because tiering is off".to_owned();
    }
    if state.tier_policy(volume).1.pin.is_some() {
        return "no effect, because the volume is pinned to a tier".to_owned();
    }
    let contested = reports.all().filter_map(|report| contested_chunks(report, volume));
    let Some((fast, all)) = contested.reduce(|a, b| (a.0 + b.0, a.1 + b.1)) else {
        return "no effect, because the volume competes with no other for a faster tier".to_owned();
    };
    let weight = affinity_weight(score.map(|(score, _)| score));
    let basis = match score {
        Some((score, Some(program))) => format!("by the score {score:.0} of program {program:?}"),
        Some((score, None)) => format!("by its score {score:.0}"),
        None => "because it has no score".to_owned(),
    };
    let [fast, all] = [fast, all].map(|chunks| ByteSize(chunks * CHUNK_BYTES));
    format!(
        "each access counts {weight:.2} times, {basis}; where the volume competes with others, {fast} of \
         its {all} are on the fastest tier"
    )
}

/// The volume's chunks on a server's fastest tier and on all its tiers, if several volumes compete for that tier.
fn contested_chunks(report: &rpc::TierReport, volume: VolumeId) -> Option<(u64, u64)> {
    let own = &report.volumes.iter().find(|heat| heat.volume == volume.0)?.tier_chunks;
    let devices = report.devices.iter().filter_map(|usage| usage.device.as_ref());
    let tiers: BTreeSet<_> = devices.filter_map(|device| tier_index(device.tier())).collect();
    let &fastest = tiers.first()?;
    let mut slower =
        report.volumes.iter().flat_map(|heat| heat.tier_chunks.iter().skip(fastest + 1));
    let is_contested = report.volumes.len() > 1 && slower.any(|&chunks| chunks > 0);
    is_contested.then_some((*own.get(fastest)?, own.iter().sum()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::World;

    #[test]
    fn the_score_affects_tiers_only_where_volumes_compete() {
        let effect = |rival: [u64; 3]| {
            let device = |tier: rpc::Tier| rpc::DeviceUsage {
                device: Some(rpc::Device { tier: tier.into(), ..Default::default() }),
                ..Default::default()
            };
            let heat = |volume, chunks: [u64; 3]| rpc::VolumeHeat {
                volume,
                tier_chunks: chunks.into(),
                ..Default::default()
            };
            let mut reports = Reports::default();
            reports.record(rpc::TierReport {
                devices: vec![device(rpc::Tier::Ssd), device(rpc::Tier::Hdd)],
                volumes: vec![heat(1, [0, 8, 0]), heat(2, rival)],
                ..Default::default()
            });
            tier_effect(&World::new(1).state, &reports, VolumeId(1), Some((75.0, None)))
        };
        assert!(effect([0, 4, 0]).starts_with("no effect"));
        let text = effect([0, 1, 3]);
        assert!(text.contains("2.00 times") && text.contains("8MiB of its 8MiB"), "{text}");
    }
}
