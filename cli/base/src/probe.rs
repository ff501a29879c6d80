//! Queries one meta node, which need not be the leader.

use std::time::Duration;

use tidewater_client::{Cluster, MetaError};
use tidewater_proto::rpc;

/// Timeout for a status request to a single meta node.
const NODE_TIMEOUT: Duration = Duration::from_secs(2);

/// Fetches the local status of the node at `address`.
pub async fn status_of(address: &str) -> Result<rpc::StatusReply, MetaError> {
    let node =
        Cluster::builder().endpoints([address]).single_node().timeout(NODE_TIMEOUT).build()?;
    node.status(rpc::StatusRequest {}).await
}
