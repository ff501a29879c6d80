//! Copies the role in each meta node's configuration into the replicated state, so that a witness is still known while
//! it is down.

use std::time::Duration;

use tidewater_proto::rpc;
use tokio::time::{sleep, timeout};

use super::health::peers::Probed;
use crate::{
    config::MetaConfig,
    consensus::{Consensus, Reply},
    raft::peers,
    state::{command::Command, layout::Op},
};

const TICK: Duration = Duration::from_secs(1);
const STATUS_TIMEOUT: Duration = Duration::from_secs(1);

/// Runs on every meta node until it stops.
pub(crate) async fn run(consensus: &Consensus, config: &MetaConfig, probed: &Probed) {
    loop {
        sleep(TICK).await;
        if consensus.led_term().is_none() {
            continue;
        }
        let mut roles = vec![(consensus.id, config.witness)];
        roles.extend(probed.reports().iter().map(|(id, health)| (id.0, health.is_witness)));
        let recorded: Vec<_> = consensus.view().state.witnesses().collect();
        let is_member = |node| consensus.address_of(node).is_some();
        roles.retain(|&(node, _)| is_member(node));
        roles.extend(recorded.into_iter().filter(|&id| !is_member(id)).map(|id| (id, false)));
        for (node, is_witness) in roles {
            record_role(consensus, node, is_witness).await;
        }
    }
}

/// Records at once whether a new member is a witness, because the default number of replicas depends on that.
pub(crate) async fn ask_role(consensus: &Consensus, node: u64) {
    if let Some(health) = status_of(consensus, node).await.and_then(|status| status.health) {
        record_role(consensus, node, health.is_witness).await;
    }
}

/// The status of a member that answers promptly.
pub(crate) async fn status_of(consensus: &Consensus, node: u64) -> Option<rpc::StatusReply> {
    let address = consensus.address_of(node)?;
    let status = timeout(STATUS_TIMEOUT, Box::pin(peers::status(&address))).await.ok()?.ok()?;
    (status.node == node).then_some(status)
}

async fn record_role(consensus: &Consensus, node: u64, is_witness: bool) {
    let is_news = {
        let state = &consensus.view().state;
        state.is_witness(node) != is_witness && state.restoring().is_none()
    };
    if is_news {
        let command = Command::Layout(Op::Role { node, is_witness });
        consensus.attempt(command, "cannot record a meta node's role").await;
    }
}

/// Keeps the next leader from undoing an operator's transfer of the leadership to `node`.
pub(crate) async fn record_chosen_leader(consensus: &Consensus, node: u64) -> Reply<()> {
    let has_witness = consensus.view().state.has_witness();
    if has_witness && consensus.check_decides().is_ok() {
        consensus.propose(Command::Layout(Op::ChooseLeader { node })).await?;
    }
    Ok(())
}
