//! Placeholder for the predictor task.
#![allow(clippy::unused_self)]

use std::sync::Arc;

use crate::node::Node;

#[derive(Default)]
pub(crate) struct Predictor {}

/// Runs on every meta node until it stops.
pub(crate) async fn run(node: Arc<Node>) {
    let _ = &node.predictor;
    node.closing.cancelled().await;
}
