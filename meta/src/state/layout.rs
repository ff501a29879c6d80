#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! The cluster's witnesses, and its default number of replicas. Table tags 200 to 204 are reserved for them.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::{
    ClusterState,
    domains::count_hosts,
    table::{Single, tables},
};

/// How long an operator's choice of a leader overrides the preference for a witness.
pub(crate) const LEADER_PIN_MS: u64 = 60 * 60 * 1_000;

tables! {
    /// An operator's choice.
    default_replicas: Single => u8 = 200,
    /// The ids of the meta nodes that are witnesses. Absent if there are none.
    witnesses: Single => BTreeSet<u64> = 201,
    /// The Unix time at which an operator last gave the leadership to a node that is not a witness.
    leader_pinned_ms: Single => u64 = 202,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Op {
    /// `None` returns to the automatic default.
    DefaultReplicas {
        replicas: Option<u8>,
    },
    Role {
        node: u64,
        is_witness: bool,
    },
    /// An operator transfers the leadership to this node.
    ChooseLeader {
        node: u64,
    },
}

impl ClusterState {
    pub(crate) fn witnesses(&self) -> impl Iterator<Item = u64> {
        self.policies.layout.witnesses.get(&Single).into_iter().flatten().copied()
    }

    pub(crate) fn has_witness(&self) -> bool {
        self.witnesses().next().is_some()
    }

    pub(crate) fn is_witness(&self, node: u64) -> bool {
        self.witnesses().any(|witness| witness == node)
    }

    /// The replication factor of a volume whose creator does not specify one.
    pub(crate) fn default_replicas(&self) -> u8 {
        if let Some(&chosen) = self.policies.layout.default_replicas.get(&Single) {
            return chosen;
        }
        // Default to two replicas only if a witness shows that a two-host cluster is intended. Without a witness, a
        // third host may be about to join.
        let staying = self.servers.values().filter(|row| !row.draining);
        if self.has_witness() && count_hosts(staying) < 3 { 2 } else { 3 }
    }

    /// Whether an operator recently chose a leader that is not a witness, which suspends the preference for a witness as leader.
    pub(crate) fn is_leader_pinned(&self, wall_ms: u64) -> bool {
        // Use the absolute difference, because an earlier leader whose clock was far ahead may have recorded this time.
        let pinned_ms = self.policies.layout.leader_pinned_ms.get(&Single);
        pinned_ms.is_some_and(|pinned_ms| pinned_ms.abs_diff(wall_ms) < LEADER_PIN_MS)
    }
}
