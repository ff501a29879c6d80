//! The `Warnings` gRPC service, which clients that predate the `Health` service read.

use tidewater_proto::rpc::{self, warnings_server};

use super::unary_service;
use crate::{
    consensus::{Consensus, Reply},
    leader::health::Reviewer,
};

unary_service! {
    warnings_server::Warnings, warnings_server::WarningsServer<Service>;
    list_warnings(consensus, reviewer; Empty) -> ListWarningsReply;
}

async fn list_warnings(
    consensus: &Consensus,
    reviewer: &Reviewer,
    _: rpc::Empty,
) -> Reply<rpc::ListWarningsReply> {
    consensus.linearized().await?;
    Ok(rpc::ListWarningsReply { warnings: reviewer.current_warnings() })
}
