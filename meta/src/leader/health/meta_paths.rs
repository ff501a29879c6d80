//! Tracks the broken paths that lead to meta nodes.

use std::{collections::BTreeMap, sync::Mutex, time::Duration};

use tidewater_proto::rpc::MetaLinkFault;
use tokio::time::{Instant, sleep};

use crate::{
    consensus::Consensus,
    diagnosis::observations::MetaPathFaults,
    raft::links::{Link, REPORT_LIFETIME},
    sync::lock,
};

const TICK: Duration = Duration::from_millis(500);
/// How long a forwarded heartbeat counts. Clients send one every 2 s.
const CALLER_LIFETIME: Duration = Duration::from_secs(5);
const CALLERS_MAX: usize = 1_000;
#[derive(Default)]
pub(crate) struct MetaPaths {
    /// The faults between meta nodes, each with the time at which it was first seen.
    links: Mutex<BTreeMap<Link, (Instant, MetaLinkFault)>>,
    /// The callers that cannot reach this leader, each with its latest heartbeat and the node that forwarded it.
    callers: Mutex<BTreeMap<String, (Instant, u64)>>,
}

impl MetaPaths {
    /// Runs on every meta node, so that a new leader already knows how long each fault has lasted.
    pub(crate) async fn run(&self, consensus: &Consensus) {
        loop {
            sleep(TICK).await;
            let faults = consensus.peers.links.picture(consensus.id).faults();
            let mut links = lock(&self.links);
            links.retain(|link, _| faults.contains_key(link));
            for (link, fault) in faults {
                links.entry(link).or_insert((Instant::now(), fault)).1 = fault;
            }
            lock(&self.callers).retain(|_, (at, _)| at.elapsed() < CALLER_LIFETIME);
        }
    }

    /// Records that node `via` forwarded a heartbeat of `caller`, whose probes do not reach this leader.
    pub(crate) fn forwarded(&self, caller: String, via: u64) {
        let mut callers = lock(&self.callers);
        if callers.len() < CALLERS_MAX || callers.contains_key(&caller) {
            callers.insert(caller, (Instant::now(), via));
        }
    }

    pub(super) fn faults(&self, consensus: &Consensus) -> MetaPathFaults {
        let is_starved_leader = consensus.peers.links.was_starved();
        let starved_peers = consensus.peers.links.starved_peers();
        let is_starved =
            |node| starved_peers.contains_key(&node) || node == consensus.id && is_starved_leader;
        // A node that has just stopped or started counts as alive and undiallable until the reports have caught up.
        let links: BTreeMap<_, _> = lock(&self.links)
            .iter()
            .filter(|(_, (since, _))| since.elapsed() >= REPORT_LIFETIME)
            .map(|(&link, &(_, fault))| (link, fault))
            .filter(|&((from, to), fault)| {
                fault == MetaLinkFault::Refused || !is_starved(from) && !is_starved(to)
            })
            .collect();
        let callers = lock(&self.callers)
            .iter()
            .filter(|_| !is_starved_leader)
            .map(|(name, &(_, via))| (name.clone(), via))
            .collect();
        let nodes = links.keys().map(|&(_, to)| to).chain([consensus.id]);
        let addresses =
            nodes.filter_map(|node| Some((node, consensus.address_of(node)?))).collect();
        MetaPathFaults { links, callers, addresses }
    }
}
