//! Placeholder for rebalancing.

use std::sync::Arc;

use super::Node;

pub(super) async fn run(node: Arc<Node>) {
    node.warnings.set("DRAIN_BLOCKED", []);
    node.closing.cancelled().await;
}
