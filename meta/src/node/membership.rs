//! Upkeep of the Raft group: finishes interrupted membership changes, reports stale peers and stores what the
//! peers have acknowledged.

use std::{collections::BTreeSet, time::Duration};

use openraft::ChangeMembers;

use crate::{
    consensus::Consensus,
    diagnosis::{Finding, Warnings, checks},
    raft::{LogId, acknowledged, store::Store},
};

const TICK: Duration = Duration::from_millis(500);
const CHANGE_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) async fn run(consensus: &Consensus, warnings: &Warnings, store: Store) {
    let mut saved = consensus.peers.acknowledged.floors();
    let mut joint = None;
    loop {
        let slept = consensus.closing.run_until_cancelled(tokio::time::sleep(TICK)).await;
        consensus.forget_removed_peers();
        raise_own_floor(consensus);
        let floors = consensus.peers.acknowledged.floors();
        if floors != saved {
            match acknowledged::save(&store, &floors) {
                Ok(()) => saved = floors,
                Err(error) => tracing::debug!(%error, "cannot store the peers' log positions"),
            }
        }
        if slept.is_none() {
            return;
        }
        let stale = consensus.peers.acknowledged.stale().into_iter();
        warnings.set(Finding::MetaNodeStale, stale.map(checks::meta_nodes::stale));
        // A change that is still running proposes its second step as soon as the first is committed.
        let before = std::mem::replace(&mut joint, committed_joint(consensus));
        if joint.is_some() && joint == before {
            leave_joint(consensus).await;
        }
    }
}

/// Lets the followers detect an older copy of the leader's directory too.
fn raise_own_floor(consensus: &Consensus) {
    let applied = consensus.view().applied;
    // Two followers can commit an entry before the leader has synced it.
    let synced = consensus.raft.watch_log_progress().get().and_then(|point| point.last_log_id);
    if let Some(applied) = applied.filter(|_| synced >= applied) {
        consensus.peers.acknowledged.merge(&[(consensus.id, applied.index)].into());
    }
}

/// The entry of the joint configuration, if this node leads a group that is in one.
fn committed_joint(consensus: &Consensus) -> Option<LogId> {
    let metrics = consensus.metrics();
    let effective = &metrics.membership_config;
    let is_joint = effective.membership().get_joint_config().len() > 1;
    let is_committed = effective.log_id() == metrics.committed_membership_config.log_id();
    effective.log_id().filter(|_| metrics.state.is_leader() && is_joint && is_committed)
}

async fn leave_joint(consensus: &Consensus) {
    // An empty change moves to the configuration that the interrupted change was aiming for.
    let finish = ChangeMembers::AddVoterIds(BTreeSet::new());
    match consensus.change_members(CHANGE_TIMEOUT, finish).await {
        Ok(()) => tracing::info!("finished an interrupted membership change"),
        Err(error) => tracing::debug!(%error, "cannot finish the membership change yet"),
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use openraft::{BasicNode, EntryPayload, Membership};

    use super::*;
    use crate::{MetaConfig, MetaNode, raft::Metrics};

    const LIMIT: Option<Duration> = Some(Duration::from_mins(1));

    #[tokio::test(flavor = "multi_thread")]
    async fn a_new_leader_finishes_a_joint_configuration() {
        let dir = tempfile::tempdir().unwrap();
        let mut nodes = Vec::new();
        let mut members = BTreeMap::new();
        for id in 1..=3 {
            let config =
                MetaConfig::new(id, ([127, 0, 0, 1], 0).into(), dir.path().join(id.to_string()));
            let config = MetaConfig { election_min_ms: 3_000, election_max_ms: 4_000, ..config };
            let node = MetaNode::start(config).await.unwrap();
            members.insert(id, BasicNode::new(node.address()));
            nodes.push(node);
        }
        let first = nodes.remove(0);
        first.node.consensus.raft.initialize(members.clone()).await.unwrap();
        let is_ready =
            |m: &Metrics| m.state.is_leader() && m.last_applied.is_some_and(|l| l.index > 0);
        first.node.consensus.raft.wait(LIMIT).metrics(is_ready, "a leader").await.unwrap();

        // The leader commits only the first step of its own removal.
        let configs = vec![BTreeSet::from([1, 2, 3]), BTreeSet::from([2, 3])];
        let joint = Membership::new(configs, members).unwrap();
        first.node.consensus.raft.append_membership(joint, EntryPayload::Blank, []).await.unwrap();
        first.node.consensus.raft.shutdown().await.unwrap();
        first.stop().await;

        let is_finished = |metrics: &Metrics| {
            let members = metrics.committed_membership_config.membership();
            *members.get_joint_config() == [BTreeSet::from([2, 3])] && members.nodes().count() == 2
        };
        for node in &nodes {
            node.node
                .consensus
                .raft
                .wait(LIMIT)
                .metrics(is_finished, "the second step")
                .await
                .unwrap();
        }
        for node in nodes {
            node.stop().await;
        }
    }
}
