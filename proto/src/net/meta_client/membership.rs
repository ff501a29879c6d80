//! How meta nodes announce their cluster and its members, and how a client keeps its calls within one cluster.

use tonic::{
    Status,
    metadata::{MetadataMap, MetadataValue},
    transport::Channel,
};

use super::{LEADER_KEY, forwarding::NO_ROUTE, is_transport_failure};
use crate::rpc::{self, meta_client::MetaClient};

/// Metadata key for the id of the answering node's cluster. The value is empty if the node has joined none.
pub const CLUSTER: &str = "tidewater-member-of";
/// Metadata key for the comma-separated addresses of all meta nodes. Only the leader sends it, because another node's
/// list may be arbitrarily old.
pub const MEMBERS: &str = "tidewater-members";
/// Limit on the number of addresses learned from redirects and membership lists.
pub const ADDRESSES_MAX: usize = 64;
/// The prefix of the user-agent word by which a client restricts a call to one cluster. The cluster's id follows it.
const AGENT: &str = "tidewater-cluster/";

pub(super) fn user_agent(cluster: &str) -> String {
    format!("{AGENT}{cluster}")
}

/// The cluster to which `user_agent` confines a call, if any.
pub fn expected_by(user_agent: &str) -> Option<&str> {
    user_agent.split(' ').find_map(|word| word.strip_prefix(AGENT))
}

/// Whether a cluster id is safe in a header and in a file name.
pub(super) fn is_valid_id(cluster: &str) -> bool {
    cluster.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-')
}

/// Returns `None` if the reply names no cluster, or an invalid one.
pub(super) fn cluster_of(reply: &MetadataMap) -> Option<&str> {
    reply.get(CLUSTER)?.to_str().ok().filter(|cluster| is_valid_id(cluster))
}

pub(super) fn members_of(reply: &MetadataMap) -> Option<Vec<String>> {
    let members = reply.get(MEMBERS)?.to_str().ok()?;
    Some(members.split(',').take(ADDRESSES_MAX).map(str::to_owned).collect())
}

/// The error for a call that expects `cluster` but reached a node outside it. The call had no effect, and the client
/// tries its next node.
pub fn refusal(cluster: &str) -> Status {
    let mut status = Status::unavailable(format!(
        "the meta node does not belong to cluster {cluster}, which this process remembers"
    ));
    for key in [LEADER_KEY, NO_ROUTE] {
        status.metadata_mut().insert(key, MetadataValue::from_static(""));
    }
    status
}

/// Checks that a node belongs to `cluster`. A learned address may now lead to an unrelated cluster of a release before
/// 0.4.0, which ignores the user agent and would serve any call.
pub(super) async fn confirm(channel: Channel, cluster: &str) -> Result<(), Status> {
    match MetaClient::new(channel).status(rpc::StatusRequest {}).await {
        Ok(reply) if reply.get_ref().cluster == cluster => Ok(()),
        Err(status) if is_transport_failure(&status) => Err(status),
        Ok(_) | Err(_) => Err(refusal(cluster)),
    }
}
