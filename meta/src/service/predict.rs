//! Placeholder for the predict gRPC service.

use std::sync::Arc;

use crate::node::Node;

pub(super) fn register(_node: &Arc<Node>, _routes: &mut tonic::service::RoutesBuilder) {}
