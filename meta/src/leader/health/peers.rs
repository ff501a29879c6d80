//! Probes the other meta nodes for the leader's health findings.

use std::{collections::BTreeMap, sync::Mutex, time::Duration};

use futures::{TryFutureExt as _, future::join_all};
use tidewater_proto::{ids::MetaId, rpc};

use super::meta_paths::MetaPaths;
use crate::{
    consensus::Consensus,
    diagnosis::observations::ProbeResult,
    health::state_hashes::{HashComparison, HashComparisons, HashPoll},
    raft::{live::View, peers::status},
    sync::lock,
};

/// The timeout of a probe. Shorter than the three seconds for which a client waits for the leader's answer.
const TIMEOUT: Duration = Duration::from_millis(1_500);
/// The shorter timeout that is used while a client is waiting, for a node that was down at the last probe.
const BRIEF_TIMEOUT: Duration = Duration::from_millis(100);

/// The results of probing the meta nodes.
#[derive(Default)]
pub(crate) struct Probed {
    /// The latest answer of each other meta node.
    answers: Mutex<BTreeMap<MetaId, ProbeResult>>,
    hashes: Mutex<HashComparisons>,
    pub(crate) paths: MetaPaths,
}

impl Probed {
    pub(super) fn clear(&self) {
        lock(&self.answers).clear();
        *lock(&self.hashes) = HashComparisons::default();
    }

    pub(super) fn hashes(&self) -> HashComparisons {
        lock(&self.hashes).clone()
    }

    pub(super) fn results(&self) -> BTreeMap<MetaId, ProbeResult> {
        lock(&self.answers).clone()
    }

    pub(crate) fn reports(&self) -> Vec<(MetaId, rpc::ProcessHealth)> {
        lock(&self.answers).iter().filter_map(|(&id, got)| Some((id, got.clone().ok()?))).collect()
    }
}

/// Which nodes get the full timeout.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Wait {
    ForAll,
    ForNodesLastUp,
}

/// Asks every other meta node for its status, and records the answers.
pub(crate) async fn probe(consensus: &Consensus, probed: &Probed, wait: Wait) {
    let members = consensus.members();
    let mut probes = Vec::new();
    for (&id, member) in members.membership().nodes().filter(|(id, _)| **id != consensus.id) {
        let address = consensus.peers.address(id, &member.addr);
        let was_down = lock(&probed.answers).get(&MetaId(id)).is_some_and(Result::is_err);
        let limit = if was_down && wait == Wait::ForNodesLastUp { BRIEF_TIMEOUT } else { TIMEOUT };
        probes.push(async move {
            // The renewal of either node's certificate closes their connections.
            let asked = status(&address).or_else(|_| status(&address));
            let answer = match tokio::time::timeout(limit, Box::pin(asked)).await {
                Ok(Ok(status)) if status.node == id => Ok(status),
                Ok(Ok(other)) => Err(format!("a different meta node (m{}) responded", other.node)),
                Ok(Err(error)) => Err(format!("no response: {error}")),
                // A node that lacks CPU time is not down, and nor is one for which a starved leader has had no time.
                Err(_) if is_delayed(consensus, id) => return (MetaId(id), None),
                Err(_) => Err("no response: timed out".to_owned()),
            };
            (
                MetaId(id),
                Some(
                    answer
                        .map_err(|why| format!("the meta node at {address} is unavailable: {why}")),
                ),
            )
        });
    }
    let outcomes = join_all(probes).await;
    let delayed: Vec<_> =
        outcomes.iter().filter(|(_, reply)| reply.is_none()).map(|(id, _)| *id).collect();
    let replies: Vec<_> =
        outcomes.into_iter().filter_map(|(id, reply)| Some((id, reply?))).collect();
    let poll = compare_hashes(&consensus.view(), &replies);
    lock(&probed.hashes).update(poll);
    let answers = replies
        .into_iter()
        .map(|(id, reply)| (id, reply.map(|status| status.health.unwrap_or_default())));
    let mut known = lock(&probed.answers);
    known.retain(|id, _| delayed.contains(id));
    known.extend(answers);
}

fn is_delayed(consensus: &Consensus, node: u64) -> bool {
    let links = &consensus.peers.links;
    links.starved_peers().contains_key(&node) || links.was_starved() && links.has_report_of(node)
}

/// Skips a node of another cluster, which may have taken over a member's address and id.
fn compare_hashes(view: &View, replies: &[(MetaId, Result<rpc::StatusReply, String>)]) -> HashPoll {
    let cluster = view.state.cluster().map(|row| &row.uuid);
    let statuses = replies.iter().filter_map(|(id, reply)| Some((*id, reply.as_ref().ok()?)));
    statuses
        .filter(|(_, status)| Some(&status.cluster) == cluster)
        .map(|(id, status)| (id, HashComparison::new(&view.hashes, status)))
        .collect()
}
