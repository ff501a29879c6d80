//! Placeholder for the telemetry task.
#![allow(clippy::unused_self)]

use std::sync::Arc;

use crate::node::Node;

#[derive(Default)]
pub(crate) struct Telemetry {}

/// Runs on every meta node until it stops.
pub(crate) async fn run(node: Arc<Node>) {
    let _ = &node.telemetry;
    node.closing.cancelled().await;
}

impl Telemetry {
    /// Bytes that one replica of the segment occupies, if reported.
    pub(crate) fn stored_bytes(&self, _segment: tidewater_proto::ids::SegmentId) -> Option<u64> {
        None
    }
}
