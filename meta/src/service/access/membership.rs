//! Announces the cluster and its members in every reply, and refuses calls that are meant for another cluster.

use std::sync::Arc;

use http::HeaderValue;
use tidewater_proto::{
    meta_client::membership::{self, ADDRESSES_MAX, CLUSTER, MEMBERS},
    tls::Caller,
};

use super::{
    sender::Sender,
    uplink::{Request, Response},
};
use crate::consensus::Consensus;

pub(super) struct Announcer {
    consensus: Arc<Consensus>,
}

/// Raft has its own membership, and a refused caller must learn nothing.
pub(super) fn is_announced_to(request: &Request) -> bool {
    let sender = request.extensions().get::<Sender>();
    sender.is_some_and(|sender| matches!(sender.caller, Caller::Trusted | Caller::Certified(_)))
        && !request.uri().path().starts_with("/tidewater.v1.Raft/")
}

impl Announcer {
    pub(super) fn new(consensus: Arc<Consensus>) -> Self {
        Self { consensus }
    }

    /// Empty until this node has joined a cluster.
    fn cluster(&self) -> &str {
        self.consensus.live.cluster_id().unwrap_or_default()
    }

    /// Returns the refusal if the caller expects another cluster at this address.
    pub(super) fn refusal(&self, request: &Request) -> Option<Response> {
        let agent = request.headers().get(http::header::USER_AGENT)?.to_str().ok()?;
        let expected = membership::expected_by(agent)?;
        (expected != self.cluster()).then(|| membership::refusal(expected).into_http())
    }

    pub(super) fn announce(&self, reply: &mut Response) {
        let headers = reply.headers_mut();
        // A forwarded reply already has the leader's announcement.
        if headers.contains_key(CLUSTER) {
            return;
        }
        let Ok(cluster) = HeaderValue::from_str(self.cluster()) else { return };
        headers.insert(CLUSTER, cluster);
        if self.consensus.check_leads().is_err() || self.consensus.is_withdrawn() {
            return;
        }
        let members = self.consensus.members();
        let members = members.membership();
        // Voters come first, so that the limit can only cut off learners.
        let ids = members.voter_ids().chain(members.non_write_voter_ids()).take(ADDRESSES_MAX);
        let addresses: Vec<_> =
            ids.filter_map(|id| Some(members.get_node(&id)?.addr.as_str())).collect();
        if let Ok(addresses) = HeaderValue::from_str(&addresses.join(",")) {
            headers.insert(MEMBERS, addresses);
        }
    }
}
