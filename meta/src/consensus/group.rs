//! The leader loop's interface to Raft, which tests replace with an in-memory implementation.

use std::future::Future;

use futures::StreamExt;
use openraft::{async_runtime::watch::WatchReceiver, raft::WriteOption};

use crate::{
    raft::Raft,
    state::{command::Proposal, outcome::Outcome},
};

/// A member of a consensus group.
pub(crate) trait Group: Send + Sync + 'static {
    /// The current term if this node is the leader.
    fn led_term(&self) -> Option<u64>;

    /// Proposes a batch in order and returns the outcomes of the proposals that were committed and applied
    /// locally. The remaining proposals may still commit later.
    fn propose_all(&self, proposals: Vec<Proposal>) -> impl Future<Output = Vec<Outcome>> + Send;
}

impl Group for Raft {
    fn led_term(&self) -> Option<u64> {
        let metrics = self.metrics();
        let metrics = metrics.borrow_watched();
        metrics.state.is_leader().then_some(metrics.current_term)
    }

    async fn propose_all(&self, proposals: Vec<Proposal>) -> Vec<Outcome> {
        let mut outcomes = Vec::new();
        let mut results = match self.client_write_many(proposals, WriteOption::default()).await {
            Ok(results) => results,
            Err(error) => {
                tracing::warn!(%error, "cannot propose");
                return outcomes;
            }
        };
        while let Some(result) = results.next().await {
            match result {
                Ok(Ok(written)) => outcomes.push(written.response),
                Ok(Err(error)) => tracing::debug!(%error, "a proposal was not committed"),
                Err(error) => tracing::warn!(%error, "cannot propose"),
            }
        }
        outcomes
    }
}

#[cfg(test)]
pub(crate) mod simulated {
    use std::sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    };

    use openraft::{impls::leader_id_std::LeaderId, vote::RaftLeaderId};

    use tidewater_proto::ids::Revision;

    use super::{Group, Outcome, Proposal};
    use crate::{
        raft::{LogId, live::Live},
        state::apply::apply,
    };

    /// A group of one node, in memory.
    pub(crate) struct SingleNode {
        live: Arc<Live>,
        /// The current term, or 0 if this node is not the leader.
        term: AtomicU64,
    }

    impl SingleNode {
        /// A node that does not lead yet.
        pub(crate) fn new(live: Arc<Live>) -> Self {
            Self { live, term: AtomicU64::new(0) }
        }

        pub(crate) fn lead(&self, term: u64) {
            self.term.store(term, Ordering::Relaxed);
        }

        fn commit(&self, term: u64, proposal: &Proposal) -> Outcome {
            let mut view = self.live.write();
            let revision = Revision(view.revision().0 + 1);
            let outcome = apply(&mut view.state, revision, proposal);
            view.advance(LogId::new(LeaderId::new(term, 1).to_committed(), revision.0));
            drop(view);
            self.live.announce(revision);
            outcome
        }
    }

    impl Group for SingleNode {
        fn led_term(&self) -> Option<u64> {
            Some(self.term.load(Ordering::Relaxed)).filter(|&term| term > 0)
        }

        async fn propose_all(&self, proposals: Vec<Proposal>) -> Vec<Outcome> {
            let Some(term) = self.led_term() else { return Vec::new() };
            proposals.iter().map(|proposal| self.commit(term, proposal)).collect()
        }
    }
}

#[cfg(test)]
mod tests {
    use std::{collections::BTreeMap, sync::Arc, time::Duration};

    use openraft::{BasicNode, ReadPolicy};

    use super::{simulated::SingleNode, *};
    use crate::{
        MetaConfig, MetaNode,
        raft::live::{Live, View},
        state::{command::Command, outcome::Rejected},
        testing::{MIB, volume},
    };

    /// Checks that proposals have no effect before `elect` completes, and that afterwards they are applied in
    /// order before `propose_all` returns.
    async fn contract(group: &impl Group, live: &Live, elect: impl Future<Output = ()>) {
        let proposal = |command| Proposal { now_ms: 1, command };
        let init = || proposal(Command::init("c".to_owned(), MIB));
        let create = |name| proposal(Command::CreateVolume(volume(name, 1)));
        assert_eq!(group.led_term(), None);
        assert_eq!(group.propose_all(vec![init()]).await, []);
        assert!(live.read().state.cluster().is_none());

        elect.await;
        assert!(group.led_term().is_some());
        let moved = live.watch();
        let outcomes = group.propose_all(vec![init(), create("a"), create("a"), create("b")]).await;
        assert!(
            matches!(outcomes[..], [Ok(_), Ok(_), Err(Rejected::VolumeExists { .. }), Ok(_)]),
            "{outcomes:?}"
        );
        assert_eq!(live.read().state.volumes.len(), 2);
        assert!(moved.has_changed().expect("watched"));
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn raft_keeps_the_contract_of_groups() {
        let dir = tempfile::tempdir().expect("tempdir");
        let config = MetaConfig::new(1, ([127, 0, 0, 1], 0).into(), dir.path().to_owned());
        let node = MetaNode::start(config).await.expect("starts");
        let raft = node.node.consensus.raft.clone();
        let live = Arc::clone(&node.node.consensus.live);
        let elect = async {
            let alone = BTreeMap::from([(1, BasicNode::new("x"))]);
            raft.initialize(alone).await.expect("a group of one");
            let leads = |metrics: &openraft::RaftMetrics<_>| metrics.state.is_leader();
            let timeout = Some(Duration::from_mins(1));
            raft.wait(timeout).metrics(leads, "leads").await.expect("leads");
            raft.ensure_linearizable(ReadPolicy::ReadIndex).await.expect("has its quorum");
        };
        contract(&raft, &live, elect).await;
        node.stop().await;
    }

    #[tokio::test]
    async fn the_in_memory_node_satisfies_the_consensus_group_contract() {
        let live = Arc::new(Live::new(View::default()));
        let group = SingleNode::new(Arc::clone(&live));
        contract(&group, &live, async { group.lead(1) }).await;
    }
}
