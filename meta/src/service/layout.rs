//! The `Layout` gRPC service.

use tidewater_proto::rpc::{self, layout_server};

use super::unary_service;
use crate::{
    consensus::{Consensus, Reply},
    state::{command::Command, layout::Op},
};

unary_service! {
    layout_server::Layout, layout_server::LayoutServer<Service>;
    set_default_replicas(consensus; DefaultReplicas) -> Empty;
}

async fn set_default_replicas(
    consensus: &Consensus,
    rpc::DefaultReplicas { replicas }: rpc::DefaultReplicas,
) -> Reply<rpc::Empty> {
    let replicas = (replicas != 0).then(|| u8::try_from(replicas).unwrap_or(u8::MAX));
    consensus.execute(Command::Layout(Op::DefaultReplicas { replicas })).await
}
