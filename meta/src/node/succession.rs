//! Transfers the leadership from a node that no majority can dial to a node that a majority can dial.

use std::time::Duration;

use openraft::{impls::leader_id_std::LeaderId, raft::VoteRequest, vote::RaftLeaderId as _};
use tidewater_proto::ids::MetaId;
use tokio::time::{Instant, sleep};

use crate::{
    consensus::Consensus,
    raft::{LogId, Vote},
};

const TICK: Duration = Duration::from_millis(200);
/// Time at the start of a term in which the followers' verdicts may predate this node's restart.
const SETTLING: Duration = Duration::from_secs(2);
/// Time for the successor to win its election.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(1);
/// The least time between two handovers of one node. A node sees only part of the links, and may choose badly.
const HANDOVER_GAP: Duration = Duration::from_secs(10);

/// Runs on every meta node until it stops.
pub(super) async fn run(consensus: &Consensus) {
    let mut led_term = None;
    let mut earliest = Instant::now();
    loop {
        sleep(TICK).await;
        let Some(term) = consensus.led_term() else { continue };
        consensus.peers.links.led_by(consensus.id);
        if led_term.replace(term) != Some(term) {
            earliest = earliest.max(Instant::now() + SETTLING);
        }
        if Instant::now() >= earliest
            && let Some(successor) = successor(consensus)
        {
            tracing::warn!(successor = %MetaId(successor), "most meta nodes cannot connect to this leader; handing the leadership over");
            hand_over(consensus, term, successor).await;
            earliest = Instant::now() + HANDOVER_GAP;
        }
    }
}

/// Of the possible successors, the one with the longest log.
fn successor(consensus: &Consensus) -> Option<u64> {
    let members = consensus.members();
    // A change of the membership finishes first.
    let [voters] = &members.membership().get_joint_config()[..] else { return None };
    let successors = consensus.peers.links.picture(consensus.id).successors(consensus.id, voters);
    successors.into_iter().max_by_key(|node| {
        consensus.metrics().replication.and_then(|matched| matched.get(node).copied())
    })
}

pub(super) async fn hand_over(consensus: &Consensus, term: u64, successor: u64) {
    if let Err(error) = consensus.raft.trigger().transfer_leader(successor).await {
        return tracing::warn!(%error, "cannot hand the leadership over");
    }
    sleep(TRANSFER_TIMEOUT).await;
    if consensus.led_term() != Some(term) {
        return;
    }
    // This node leads until it learns of a higher vote. The successor cannot dial this node, and therefore also refuses
    // this node's pre-votes. So this node ends its term by voting for the successor unasked. That is safe, because a
    // real vote request from the successor would still have its log compared.
    let last_index = consensus.metrics().last_log_index;
    let leader = LeaderId::new(term, consensus.id).to_committed();
    let request = VoteRequest {
        vote: Vote::new(term + 1, successor),
        last_log_id: last_index.map(|index| LogId::new(leader, index)),
        leadership_transfer_from: Some(Vote::new_committed(term, consensus.id)),
    };
    if let Err(error) = consensus.raft.vote(request).await {
        tracing::warn!(%error, "cannot step down");
    }
}
