//! Withdraws a meta node from the group while its disk hangs.
//!
//! A withdrawn node sends no Raft messages and answers only status calls, so the others treat it as partitioned. It
//! withdraws only if they have a majority with responsive disks: when a shared disk stalls, an election cannot help.

use std::time::Duration;

use futures::future::join_all;
use tidewater_proto::rpc;
use tokio::time::{sleep, timeout};

use crate::{
    consensus::Consensus,
    raft::{
        disk::{TICK, Withdrawal},
        peers,
        store::Store,
    },
};

const PROBE_INTERVAL: Duration = Duration::from_secs(2);
const PEER_TIMEOUT: Duration = Duration::from_secs(1);
/// The longest stall of a responsive disk. With the probe interval, it must stay below the disk deadline.
const RESPONSIVE_MS: u64 = 1_000;

pub(super) async fn run(consensus: &Consensus, store: Store) {
    let clock = async {
        loop {
            sleep(TICK).await;
            consensus.disk.tick();
        }
    };
    let probe = async {
        loop {
            sleep(PROBE_INTERVAL).await;
            let store = store.clone();
            if let Ok(Err(error)) = tokio::task::spawn_blocking(move || store.probe()).await {
                tracing::debug!(%error, "cannot probe the disk");
            }
        }
    };
    tokio::join!(clock, probe, withdraw_while_hung(consensus));
}

async fn withdraw_while_hung(consensus: &Consensus) {
    let mut was_dispensable = false;
    loop {
        sleep(TICK).await;
        let is_withdrawn = consensus.disk.withdrawal.borrow().is_some();
        if !consensus.disk.is_hung() {
            was_dispensable = false;
            if is_withdrawn {
                consensus.disk.withdrawal.send_replace(None);
                tracing::info!("the disk answers again; rejoining the other meta nodes");
            }
            continue;
        }
        let (is_dispensable, leader) = ask_peers(consensus).await;
        // Withdraw only after two rounds in a row, because a stall of a shared disk may end a moment earlier for the peers.
        if is_withdrawn || is_dispensable && was_dispensable {
            consensus.disk.withdrawal.send_replace(Some(Withdrawal { leader }));
            if !is_withdrawn {
                // The log may be on the same disk.
                tokio::task::spawn_blocking(|| {
                    tracing::error!("the disk hangs; leaving all work to the other meta nodes");
                });
            }
        }
        was_dispensable = is_dispensable;
    }
}

/// Returns whether the peers with responsive disks form a quorum, and the peer that leads.
async fn ask_peers(consensus: &Consensus) -> (bool, Option<rpc::MetaNode>) {
    let members = consensus.members();
    let mut asked = Vec::new();
    for (&id, member) in members.membership().nodes().filter(|(id, _)| **id != consensus.id) {
        let address = consensus.peers.address(id, &member.addr);
        asked.push(async move {
            let status = timeout(PEER_TIMEOUT, peers::status(&address)).await.ok()?.ok()?;
            let stall_ms = status.health.as_ref().map_or(0, |own| own.disk_stall_ms);
            (status.node == id && stall_ms <= RESPONSIVE_MS).then_some(status)
        });
    }
    let responsive: Vec<_> = join_all(asked).await.into_iter().flatten().collect();
    let has_quorum = members.membership().get_joint_config().iter().all(|voters| {
        2 * responsive.iter().filter(|peer| voters.contains(&peer.node)).count() > voters.len()
    });
    let latest = responsive.into_iter().max_by_key(|peer| peer.term).unwrap_or_default();
    (has_quorum, latest.nodes.into_iter().find(|peer| peer.leader && peer.id != consensus.id))
}
