#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! The cluster that a process has found behind its configured addresses.

use super::membership::ADDRESSES_MAX;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Known {
    /// The cluster's id. It is empty if a configured node has joined no cluster.
    pub(super) cluster: Option<String>,
    pub(super) members: Vec<String>,
    /// The addresses of removed members, oldest first.
    pub(super) former: Vec<String>,
    /// Whether the cluster's leader has served this process, or an earlier run of the same server. Until then, the
    /// cluster is only a guess at what the configured addresses mean.
    pub(super) is_settled: bool,
}

impl Known {
    /// Whether a configured address may lead to any cluster. A removed member's may not, since its host is free for reuse.
    pub(super) fn trusts(&self, configured: &str) -> bool {
        !(self.is_settled && self.former.iter().any(|former| former == configured))
    }

    /// Records the cluster of a configured node, which overrules a guess. Returns whether anything changed.
    pub(super) fn configured_node_answered(&mut self, cluster: &str) -> bool {
        let is_overruled = !self.is_settled && self.cluster.as_deref() != Some(cluster);
        if is_overruled {
            *self = Self { cluster: Some(cluster.to_owned()), ..Self::default() };
        }
        is_overruled
    }

    /// Records the members according to a leader that has served a call. Returns whether anything changed.
    pub(super) fn leader_answered(&mut self, cluster: &str, members: Vec<String>) -> bool {
        if self.cluster.as_deref() != Some(cluster) {
            *self = Self { cluster: Some(cluster.to_owned()), ..Self::default() };
        }
        if self.is_settled && self.members == members {
            return false;
        }
        self.former.retain(|address| !self.members.contains(address));
        self.former.append(&mut self.members);
        self.former.retain(|address| !members.contains(address));
        // The oldest are kept, because those are the ones in configuration files.
        self.former.truncate(ADDRESSES_MAX);
        self.members = members;
        self.is_settled = true;
        true
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    #[test]
    fn a_configured_node_overrules_only_a_guess() {
        for cluster in ["y", ""] {
            let mut known = Known::default();
            known.leader_answered("x", vec!["a:1".to_owned()]);
            assert!(!known.configured_node_answered(cluster));
            known.is_settled = false;
            assert!(!known.configured_node_answered("x"));
            assert!(known.configured_node_answered(cluster) && known.members.is_empty());
        }
    }

    proptest! {
        #[test]
        fn exactly_the_removed_members_of_the_current_cluster_are_distrusted(
            answers in prop::collection::vec(("x|x|x|y", prop::collection::btree_set("[a-e]", 1..4)), 1..12),
        ) {
            let mut known = Known::default();
            let mut seen = BTreeSet::new();
            for (cluster, members) in answers {
                if known.cluster.as_ref() != Some(&cluster) {
                    seen.clear();
                }
                seen.extend(members.clone());
                known.leader_answered(&cluster, members.iter().cloned().collect());
                prop_assert!(known.members.iter().eq(&members));
                for address in ["a", "b", "c", "d", "e"] {
                    let is_removed = seen.contains(address) && !members.contains(address);
                    prop_assert_eq!(known.trusts(address), !is_removed);
                }
            }
        }
    }
}
