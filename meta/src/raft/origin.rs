//! Tags Raft messages with the cluster id and checks it on receipt. Clusters reuse node ids, so a mistyped
//! address could otherwise mix two clusters.

use std::sync::{
    Arc, Mutex,
    atomic::{AtomicU64, Ordering},
};

use openraft::{EntryPayload, entry::RaftEntry as _};
use tidewater_proto::feature_level::OLDEST;
use tonic::{Status, metadata::MetadataMap};

use super::{Entry, live::Live, log::LogReader, store::StoreError};
use crate::{
    state::{
        command::{Command, InitCluster},
        outcome::UPGRADE_REMEDY,
    },
    sync::lock,
};

/// Metadata key for the sender's cluster id. Absent before initialisation.
const CLUSTER: &str = "tidewater-cluster";
/// `InitCluster` appears within this many entries of the start of the log.
const CREATED_BEFORE: u64 = 1_024;
/// An empty node refuses to vote once the candidate's log reaches this index, because it may have lost its
/// data.
const VOTES_FROM_NOTHING: u64 = 16;
const READ_BYTES_MAX: usize = 1 << 20;

/// Index and cluster id of the log's `InitCluster` entry. A node needs the id before applying the entry, or
/// peers that have applied it would reject its messages.
#[derive(Clone, Default)]
pub(crate) struct Logged {
    init: Arc<Mutex<Option<(u64, String)>>>,
    /// The highest index that the log has held since start-up.
    reached: Arc<AtomicU64>,
}

impl Logged {
    /// Scans the start of the log for the cluster id.
    pub(super) fn read(log: &LogReader) -> Result<Self, StoreError> {
        let logged = Self::default();
        for entry in log.range(0, CREATED_BEFORE, READ_BYTES_MAX)? {
            logged.note(&entry);
        }
        Ok(logged)
    }

    /// Records the cluster id if the appended entry is `InitCluster`.
    pub(super) fn note(&self, entry: &Entry) {
        self.reached(entry.log_id().index);
        if let EntryPayload::Normal(proposal) = &entry.payload
            && let Command::InitCluster(InitCluster { uuid, .. }) = proposal.command.unattributed()
        {
            // Only the first `InitCluster` counts; `apply` rejects later ones.
            lock(&self.init).get_or_insert_with(|| (entry.log_id().index, uuid.clone()));
        }
    }

    pub(super) fn reached(&self, index: u64) {
        self.reached.fetch_max(index, Ordering::AcqRel);
    }

    /// Clears the cluster id if truncating the log at `from` removes its entry.
    pub(super) fn truncated(&self, from: u64) {
        lock(&self.init).take_if(|(index, _)| *index >= from);
    }
}

/// A node's cluster identity, taken from its applied state or its log.
#[derive(Clone)]
pub(crate) struct Origin {
    pub(crate) live: Arc<Live>,
    pub(crate) logged: Logged,
}

impl Origin {
    /// Whether the applied state has a feature level that the releases before 0.4.0 do not support.
    pub(super) fn is_raised(&self) -> bool {
        self.live.feature_level() >= OLDEST
    }

    /// The highest index that the log or the state has held since start-up.
    pub(super) fn reached(&self) -> u64 {
        self.logged.reached.load(Ordering::Acquire).max(self.live.revision().0)
    }

    /// Adds this node's cluster id to an outgoing message.
    pub(super) fn sign(&self, metadata: &mut MetadataMap) {
        let logged = || lock(&self.logged.init).as_ref().map(|(_, uuid)| uuid.clone());
        let applied = self.live.cluster_id().map(str::to_owned);
        if let Some(Ok(uuid)) = applied.or_else(logged).map(|uuid| uuid.parse()) {
            metadata.insert(CLUSTER, uuid);
        }
    }

    /// Refuses to vote if this node is empty but the candidate's log, ending at `last`, shows an established
    /// cluster. This node may have lost acknowledged entries that the candidate never received.
    pub(super) fn check_may_vote(&self, metadata: &MetadataMap, last: u64) -> Result<(), Status> {
        let knows_none = self.live.cluster_id().is_none() && lock(&self.logged.init).is_none();
        if knows_none && metadata.contains_key(CLUSTER) && last >= VOTES_FROM_NOTHING {
            tracing::error!(
                "refusing to vote because this node has lost its data; replace it with a node that has a new id"
            );
            return Err(Status::failed_precondition("this node has lost its data"));
        }
        Ok(())
    }

    /// Rejects messages from another cluster. An uninitialised node accepts any sender.
    pub(super) fn check(&self, metadata: &MetadataMap) -> Result<(), Status> {
        let Some(own) = self.live.cluster_id() else { return Ok(()) };
        let theirs = metadata.get(CLUSTER).and_then(|uuid| uuid.to_str().ok());
        if theirs == Some(own) {
            return Ok(());
        }
        Err(Status::failed_precondition(format!("this node belongs to cluster {own}")))
    }
}

/// Refuses meta node `node` if the highest level that it supports is too low for a raised cluster.
pub(super) fn check_release(node: u64, supported_level: u32) -> Result<(), Status> {
    if supported_level >= OLDEST {
        return Ok(());
    }
    let message = format!("meta node {node} is older than release 0.4.0: {UPGRADE_REMEDY}");
    Err(Status::failed_precondition(message))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::live::View;

    #[test]
    fn a_node_that_knows_no_cluster_votes_only_while_one_is_created() {
        let live = Arc::new(Live::new(View::default()));
        let new = Origin { live, logged: Logged::default() };
        let nobodys = MetadataMap::new();
        let mut ours = MetadataMap::new();
        ours.insert(CLUSTER, "c".parse().expect("a value"));
        for (metadata, last, may) in [
            (&nobodys, 0, true),
            (&ours, 2, true),
            (&ours, VOTES_FROM_NOTHING - 1, true),
            (&ours, VOTES_FROM_NOTHING, false),
        ] {
            assert_eq!(new.check_may_vote(metadata, last).is_ok(), may, "{last}");
        }
        *lock(&new.logged.init) = Some((3, "c".to_owned()));
        assert!(new.check_may_vote(&ours, CREATED_BEFORE).is_ok(), "it has a log");
    }
}
