//! The `Pins` gRPC service.

use tidewater_proto::rpc::pins_server;

use super::{migration::unpin_volume, unary_service};

unary_service! {
    pins_server::Pins, pins_server::PinsServer<Service>;
    unpin_volume(consensus; UnpinVolumeRequest) -> Empty;
}
