//! Addresses of the other meta nodes, and the connections used for elections.

use std::{
    collections::BTreeMap,
    error::Error,
    sync::{Arc, Mutex},
    time::Duration,
};

use tidewater_proto::{
    meta_client::endpoint,
    rpc::{self, meta_client::MetaClient, raft_client::RaftClient},
    tls,
};
use tonic::transport::Channel;

use super::{acknowledged::Acknowledged, links::Links, network::MESSAGE_BYTES_MAX, timing::Timing};
use crate::sync::lock;

pub(super) type Client = RaftClient<Channel>;

/// What a node knows about its peers apart from the Raft membership.
#[derive(Default)]
pub(crate) struct Peers {
    pub(crate) acknowledged: Acknowledged,
    pub(crate) links: Links,
    pub(crate) timing: Arc<Timing>,
    /// New addresses by node id and former address. They apply before the membership can record them, which
    /// needs a leader.
    moved: Mutex<BTreeMap<(u64, String), String>>,
    /// openraft creates a client for each vote request. Sharing one saves a handshake within the election
    /// timeout.
    ballots: Mutex<BTreeMap<u64, (String, Option<Client>)>>,
    /// The highest feature level that each node supported when it last answered. Raft messages carry no level.
    levels: Mutex<BTreeMap<u64, u32>>,
}

/// A client that connects on first use, or `None` if the address is malformed.
pub(super) fn connect(address: &str) -> Option<Client> {
    let endpoint = endpoint(address).ok()?.keep_alive_while_idle(true);
    let channel = tls::grpc::channel(&endpoint, tls::current().ok()?.as_ref());
    let client = RaftClient::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX);
    Some(client.max_encoding_message_size(MESSAGE_BYTES_MAX))
}

/// Makes one attempt, so that a refused connection is reported at once.
pub(crate) async fn status(
    address: &str,
) -> Result<rpc::StatusReply, Box<dyn Error + Send + Sync>> {
    let channel = tls::grpc::channel(&endpoint(address)?, tls::current()?.as_ref());
    let reply = MetaClient::new(channel).status(rpc::StatusRequest {}).await;
    Ok(reply.map_err(|status| status.message().to_owned())?.into_inner())
}

impl Peers {
    /// `lease` is the duration of the leader lease.
    pub(crate) fn new(lease: Duration) -> Self {
        Self { links: Links::new(lease), ..Self::default() }
    }

    /// Redirects messages for `node`, which the membership lists at `listed`, to `address`.
    pub(crate) fn set_address(&self, node: u64, listed: &str, address: &str) {
        let mut moved = lock(&self.moved);
        moved.entry((node, listed.to_owned())).or_default();
        // A running replication stream keeps the address that it started with.
        for (_, current) in moved.iter_mut().filter(|((id, _), _)| *id == node) {
            address.clone_into(current);
        }
    }

    /// The current address of `node`, which the membership lists at `listed`.
    pub(crate) fn address(&self, node: u64, listed: &str) -> String {
        let key = (node, listed.to_owned());
        lock(&self.moved).get(&key).cloned().unwrap_or(key.1)
    }

    pub(super) fn ballot_client(&self, node: u64, listed: &str) -> Option<Client> {
        let address = self.address(node, listed);
        let mut ballots = lock(&self.ballots);
        let (known, client) = ballots.entry(node).or_default();
        if *known != address {
            *client = connect(&address);
            *known = address;
        }
        client.clone()
    }

    /// The highest feature level that `node` supports, if it has ever answered.
    pub(crate) fn level(&self, node: u64) -> Option<u32> {
        lock(&self.levels).get(&node).copied()
    }

    pub(crate) fn set_level(&self, node: u64, level: u32) {
        lock(&self.levels).insert(node, level);
    }

    /// Asks `node` for its [level](Self::level), and records it. Returns `None` without an answer within `limit`.
    pub(crate) async fn ask_level(&self, node: u64, listed: &str, limit: Duration) -> Option<u32> {
        let address = self.address(node, listed);
        let reply = tokio::time::timeout(limit, Box::pin(status(&address))).await.ok()?.ok()?;
        let level = (reply.node == node).then_some(reply.supported_level)?;
        self.set_level(node, level);
        Some(level)
    }

    /// Forgets the nodes for which `is_member` is false.
    pub(crate) fn retain(&self, is_member: impl Fn(u64) -> bool) {
        lock(&self.moved).retain(|(node, _), _| is_member(*node));
        lock(&self.ballots).retain(|node, _| is_member(*node));
        lock(&self.levels).retain(|node, _| is_member(*node));
        self.links.retain(&is_member);
        self.acknowledged.retain(is_member);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_former_address_leads_to_the_latest() {
        let peers = Peers::default();
        peers.set_address(2, "a:1", "b:1");
        peers.set_address(2, "b:1", "c:1");
        assert_eq!(["a:1", "b:1", "c:1"].map(|listed| peers.address(2, listed)), ["c:1"; 3]);
        assert_eq!(peers.address(3, "a:1"), "a:1");
        peers.retain(|node| node != 2);
        assert_eq!(peers.address(2, "a:1"), "a:1");
    }
}
