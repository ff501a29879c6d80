//! Checks the forecast of free space.

use crate::{
    diagnosis::Problem,
    health::space::{CLUSTER_HORIZON, Scope, SpaceMap, Usage},
};

pub(crate) fn cluster_filling(map: &SpaceMap) -> Option<Problem> {
    let usage = Some(map.usage(Scope::Cluster)).filter(|u| u.hours_left() < CLUSTER_HORIZON)?;
    let message = format!(
        "the cluster {}; add chunkservers, or delete volumes or snapshots",
        map.describe(usage)
    );
    Some(("cluster".to_owned(), message))
}

/// A cluster's only tier is omitted, because [`cluster_filling`] already reports it.
pub(crate) fn filling_tiers(map: &SpaceMap) -> Vec<Problem> {
    let is_tier = |(scope, _): &(&Scope, &Usage)| matches!(scope, Scope::Tier(_));
    let tiers: Vec<_> = map.usages.iter().filter(is_tier).collect();
    let warning = |&(scope, &usage): &(&Scope, &Usage)| {
        let message = format!(
            "the tier {}; add chunkservers to it, or move volumes with `tidewater volume migrate`",
            map.describe(usage)
        );
        (scope.labels().1, message)
    };
    let filling = tiers.iter().filter(|(_, usage)| usage.hours_left() < CLUSTER_HORIZON);
    filling.filter(|_| tiers.len() > 1).map(warning).collect()
}
