//! The `Sizes` gRPC service.

use tidewater_proto::rpc::{self, sizes_server};

use super::{unary_service, volumes::change};
use crate::{
    consensus::failure::Failure,
    node::Node,
    state::{command::Command, snapshot::Op},
};

unary_service! {
    sizes_server::Sizes, sizes_server::SizesServer<Service>;
    grow_volume(GrowVolumeRequest) -> Volume;
    create_sized_clone(SizedCloneRequest) -> Volume;
}

async fn grow_volume(
    node: &Node,
    rpc::GrowVolumeRequest { name, added_bytes, request }: rpc::GrowVolumeRequest,
) -> Result<rpc::Volume, Failure> {
    if request == 0 {
        return Err(Failure::Invalid {
            field: "request",
            reason: "must be a random number, not 0",
        });
    }
    change(node, Command::GrowVolume { name, added_bytes, request }).await
}

async fn create_sized_clone(
    node: &Node,
    rpc::SizedCloneRequest { volume, snapshot, name, size_bytes }: rpc::SizedCloneRequest,
) -> Result<rpc::Volume, Failure> {
    change(node, Command::Snapshot(Op::SizedClone { volume, snapshot, name, size_bytes })).await
}
