//! Keeps three voters, by promoting the learners that further hosts run.
//!
//! Only this loop chooses among the learners, so hosts that join at the same time cannot overshoot. A voter that is
//! merely down is never replaced.

use std::{collections::BTreeSet, time::Duration};

use openraft::{ChangeMembers, Instant as _};
use tidewater_proto::ids::MetaId;

use crate::consensus::Consensus;

const VOTERS: usize = 3;
const TICK: Duration = Duration::from_millis(250);
const CHANGE_TIMEOUT: Duration = Duration::from_secs(5);
/// A learner that has been silent for longer may be down, and would weaken the quorum.
const HEARD_WITHIN: Duration = Duration::from_secs(1);
/// Commits may have to wait for a new voter to fetch this many entries.
const LAG_ENTRIES_MAX: u64 = 100;
/// Shorter than a joining host's timeout for one request.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(3);

pub(crate) async fn run(consensus: &Consensus) {
    loop {
        tokio::time::sleep(TICK).await;
        if consensus.led_term().is_none() || is_changing(consensus) {
            continue;
        }
        let nodes = due(consensus);
        if nodes.is_empty() {
            continue;
        }
        let change = ChangeMembers::AddVoterIds(nodes.clone());
        match consensus.change_members(CHANGE_TIMEOUT, change).await {
            Ok(()) => {
                for &node in &nodes {
                    tracing::info!(node = %MetaId(node), "promoted a meta node to a voter");
                }
            }
            Err(error) => tracing::debug!(?nodes, %error, "cannot promote the meta nodes yet"),
        }
    }
}

/// Waits briefly for the promotions that are due, so that the third host's join ends with three voters.
pub(crate) async fn settle(consensus: &Consensus) {
    let settled = async {
        while !due(consensus).is_empty() || is_changing(consensus) {
            tokio::time::sleep(TICK / 5).await;
        }
    };
    tokio::time::timeout(SETTLE_TIMEOUT, settled).await.ok();
}

/// The learners in service that could vote at once, by id. Empty on a follower.
fn ready_learners(consensus: &Consensus) -> Vec<u64> {
    let metrics = consensus.metrics();
    let heard = metrics.heartbeat.unwrap_or_default();
    let replicated = metrics.replication.unwrap_or_default();
    let needed = metrics.last_log_index.unwrap_or_default().saturating_sub(LAG_ENTRIES_MAX);
    let view = consensus.view();
    let is_ready = |id: &u64| {
        let heard_at = heard.get(id).and_then(Option::as_ref);
        let matched = replicated.get(id).and_then(Option::as_ref);
        heard_at.is_some_and(|at| at.elapsed() <= HEARD_WITHIN)
            && matched.is_some_and(|entry| entry.index >= needed)
            && !view.state.is_meta_withdrawn(*id)
    };
    metrics.membership_config.membership().non_write_voter_ids().filter(is_ready).collect()
}

fn is_changing(consensus: &Consensus) -> bool {
    let metrics = consensus.metrics();
    let effective = &metrics.membership_config;
    effective.membership().get_joint_config().len() > 1
        || effective.log_id() != metrics.committed_membership_config.log_id()
}

fn due(consensus: &Consensus) -> BTreeSet<u64> {
    let ready = ready_learners(consensus);
    promotions(consensus.members().membership().voter_ids().count(), &ready)
}

/// Never stops at two voters, which tolerate no failure and are twice as likely to have one as a single voter.
fn promotions(voters: usize, ready: &[u64]) -> BTreeSet<u64> {
    let missing = VOTERS.saturating_sub(voters);
    ready.get(..missing).unwrap_or_default().iter().copied().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn learners_are_promoted_only_to_reach_exactly_three_voters() {
        assert_eq!(promotions(1, &[2]), BTreeSet::new());
        assert_eq!(promotions(1, &[2, 3, 4]), BTreeSet::from([2, 3]));
        assert_eq!(promotions(2, &[]), BTreeSet::new());
        assert_eq!(promotions(2, &[4, 5]), BTreeSet::from([4]));
        assert_eq!(promotions(3, &[4, 5]), BTreeSet::new());
        assert_eq!(promotions(5, &[6]), BTreeSet::new());
    }
}
