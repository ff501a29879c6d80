//! The handler for the default number of replicas.

use tidewater_proto::rpc;

use crate::{
    consensus::{Consensus, Reply},
    state::{command::Command, layout::Op},
};

pub(super) async fn set_default_replicas(
    consensus: &Consensus,
    rpc::DefaultReplicas { replicas }: rpc::DefaultReplicas,
) -> Reply<rpc::Empty> {
    let replicas = (replicas != 0).then(|| u8::try_from(replicas).unwrap_or(u8::MAX));
    consensus.execute(Command::Layout(Op::DefaultReplicas { replicas })).await
}
