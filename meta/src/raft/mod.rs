//! Raft integration: openraft storage on RocksDB and transport over tonic.

pub(crate) mod acknowledged;
pub(crate) mod backup;
pub(crate) mod disk;
pub(crate) mod feed;
pub(crate) mod hash_history;
pub(crate) mod image;
pub(crate) mod links;
pub(crate) mod live;
pub(crate) mod log;
pub(crate) mod machine;
mod messages;
pub(crate) mod network;
pub(crate) mod origin;
pub(crate) mod peers;
pub(crate) mod restore;
pub(crate) mod service;
pub(crate) mod snapshot;
pub(crate) mod store;
pub(crate) mod subscribers;
pub(crate) mod timing;
pub(crate) mod verify;
mod watermark;

#[cfg(test)]
mod suite;

use openraft::type_config::alias;

use crate::state::{command::Proposal, outcome::Outcome};

openraft::declare_raft_types!(
    /// Types of the metadata cluster's Raft.
    pub(crate) TypeConfig:
        D = Proposal,
        R = Outcome,
        Node = openraft::BasicNode,
        LeaderId = openraft::impls::leader_id_std::LeaderId<u64, u64>,
);

pub(crate) type Entry = alias::EntryOf<TypeConfig>;
pub(crate) type LogId = alias::LogIdOf<TypeConfig>;
pub(crate) type Vote = alias::VoteOf<TypeConfig>;
pub(crate) type StoredMembership = alias::StoredMembershipOf<TypeConfig>;
pub(crate) type SnapshotMeta = alias::SnapshotMetaOf<TypeConfig>;
pub(crate) type Snapshot = alias::SnapshotOf<TypeConfig, snapshot::SnapshotData>;
pub(crate) type Metrics = openraft::RaftMetrics<TypeConfig>;
pub(crate) type Raft = openraft::Raft<TypeConfig, machine::Machine>;
