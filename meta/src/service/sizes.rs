//! The `Sizes` gRPC service.

use tidewater_proto::rpc::{self, sizes_server};

use super::{unary_service, volumes::change};
use crate::{
    consensus::{Consensus, Failure, Reply},
    state::{command::Command, snapshot::Op},
};

unary_service! {
    sizes_server::Sizes, sizes_server::SizesServer<Service>;
    grow_volume(consensus; GrowVolumeRequest) -> Volume;
    create_sized_clone(consensus; SizedCloneRequest) -> Volume;
}

async fn grow_volume(
    consensus: &Consensus,

    rpc::GrowVolumeRequest { name, added_bytes, request }: rpc::GrowVolumeRequest,
) -> Reply<rpc::Volume> {
    if request == 0 {
        return Err(Failure::Invalid {
            field: "request",
            reason: "must be a random number, not 0",
        });
    }
    change(consensus, Command::GrowVolume { name, added_bytes, request }).await
}

async fn create_sized_clone(
    consensus: &Consensus,

    rpc::SizedCloneRequest { volume, snapshot, name, size_bytes }: rpc::SizedCloneRequest,
) -> Reply<rpc::Volume> {
    change(consensus, Command::Snapshot(Op::SizedClone { volume, snapshot, name, size_bytes }))
        .await
}
