//! The `Warnings` gRPC service, which clients that predate the `Health` service read.

use tidewater_proto::rpc::{self, warnings_server};

use super::unary_service;
use crate::{consensus::failure::Failure, node::Node};

unary_service! {
    warnings_server::Warnings, warnings_server::WarningsServer<Service>;
    list_warnings(Empty) -> ListWarningsReply;
}

async fn list_warnings(node: &Node, _: rpc::Empty) -> Result<rpc::ListWarningsReply, Failure> {
    node.linearized().await?;
    Ok(rpc::ListWarningsReply { warnings: node.current_warnings() })
}
