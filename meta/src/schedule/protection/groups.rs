#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! Divides a policy's volumes into the groups that are cut at one instant.

use std::collections::{BTreeMap, BTreeSet};

use tidewater_proto::ids::VolumeId;

use crate::state::{ClusterState, protection::PolicyRow};

/// Returns non-empty groups, each in ascending order. Prefixes and programs that share a volume form one group.
pub(crate) fn of(
    state: &ClusterState,
    policy: &PolicyRow,
    covered: &BTreeSet<VolumeId>,
) -> Vec<Vec<VolumeId>> {
    let settings = &policy.settings;
    let mut ties: Vec<Vec<VolumeId>> = Vec::new();
    ties.extend(settings.together.then(|| covered.iter().copied().collect()));
    ties.extend(settings.groups.iter().map(|prefix| state.volumes_under(prefix).collect()));
    ties.extend(state.failover.programs.values().map(|program| program.volumes.clone()));

    // A disjoint-set forest, in which a volume without a parent is the root of its group.
    let mut parents = BTreeMap::new();
    for tie in ties {
        let members = tie.into_iter().filter(|id| covered.contains(id));
        let mut roots: BTreeSet<_> = members.map(|id| root(&parents, id)).collect();
        if let Some(first) = roots.pop_first() {
            parents.extend(roots.into_iter().map(|other| (other, first)));
        }
    }
    let mut groups = BTreeMap::<VolumeId, Vec<VolumeId>>::new();
    for &id in covered {
        groups.entry(root(&parents, id)).or_default().push(id);
    }
    groups.into_values().collect()
}

fn root(parents: &BTreeMap<VolumeId, VolumeId>, mut id: VolumeId) -> VolumeId {
    while let Some(&parent) = parents.get(&id) {
        id = parent;
    }
    id
}
