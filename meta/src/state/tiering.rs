#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! Tier policies and device drains. Table tags 40 to 49 are reserved for them.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use tidewater_proto::ids::{ServerId, VolumeId};

use super::{
    ClusterState,
    rows::{Tier, is_default},
    table::{Single, tables},
};

tables! {
    cluster: Single => TieringPolicy = 40,
    programs: String => TieringPolicy = 41,
    volumes: VolumeId => TieringPolicy = 42,
    /// The names of each server's draining devices.
    drains: ServerId => BTreeSet<String> = 43,
    /// The program that last attached each volume, so that its policy outlasts the attachment.
    owners: VolumeId => String = 44,
}

/// With no field set, placement is automatic.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct TieringPolicy {
    pub(crate) pin: Option<Tier>,
    pub(crate) fast_quota_bytes: Option<u64>,
    pub(crate) cold_after_ms: Option<u64>,
    pub(crate) off: bool,
    pub(crate) move_bytes_per_second: Option<u64>,
    /// Omitted if false, so that rows below feature level 3 have the same bytes as those of earlier releases.
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) no_prediction: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Scope {
    Cluster,
    Program(String),
    Volume(VolumeId),
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Op {
    /// Replaces or removes the policy of a scope.
    SetPolicy { scope: Scope, policy: Option<TieringPolicy>, actor: String },
    /// Starts or cancels a drain.
    Drain { server: ServerId, device: String, draining: bool, actor: String },
    /// Records the programs that have attached these volumes.
    SetOwners(Vec<(VolumeId, String)>),
}

impl ClusterState {
    /// The program whose tier policy and affinity apply to a volume. Prefers a program that has a policy, and then an
    /// attached program over the recorded owner.
    pub(crate) fn tier_program(&self, volume: VolumeId) -> Option<&String> {
        let attached = || self.attachments_of(volume).flat_map(|row| row.holder.programs());
        let owner = self.policies.tiering.owners.get(&volume);
        let with_policy =
            attached().chain(owner).find(|name| self.policies.tiering.programs.contains(name));
        with_policy.or_else(|| attached().next()).or(owner)
    }

    /// The most specific policy that covers a volume, and its scope.
    pub(crate) fn tier_policy(&self, volume: VolumeId) -> (Scope, TieringPolicy) {
        if let Some(&policy) = self.policies.tiering.volumes.get(&volume) {
            return (Scope::Volume(volume), policy);
        }
        let program = self.tier_program(volume);
        match program.and_then(|name| Some((name, self.policies.tiering.programs.get(name)?))) {
            Some((name, &policy)) => (Scope::Program(name.clone()), policy),
            None => (Scope::Cluster, self.cluster_tier_policy()),
        }
    }

    pub(crate) fn cluster_tier_policy(&self) -> TieringPolicy {
        self.policies.tiering.cluster.get(&Single).copied().unwrap_or_default()
    }

    pub(crate) fn is_draining(&self, server: ServerId, device: &str) -> bool {
        self.policies.tiering.drains.get(&server).is_some_and(|devices| devices.contains(device))
    }
}
