//! The `Security` gRPC service, and the health warnings about certificates.

use tidewater_proto::{
    rpc::{self, security_server},
    tls,
};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::{failure::Failure, unary_service};
use crate::node::Node;

unary_service! {
    security_server::Security, security_server::SecurityServer<Service>;
    get_volume_names(VolumeNamesRequest) -> VolumeNames;
}

async fn get_volume_names(
    node: &Node,
    request: rpc::VolumeNamesRequest,
) -> Result<rpc::VolumeNames, Failure> {
    node.linearized().await?;
    let view = node.live.read();
    let volumes = || view.state.volumes.iter().filter(|(_, row)| row.trashed.is_none());
    let hash = volumes().fold(1, |hash: u64, (id, row)| {
        hash.wrapping_add(xxh3_64_with_seed(row.name.as_bytes(), id.0))
    });
    let mut reply = rpc::VolumeNames { hash, ..rpc::VolumeNames::default() };
    if hash != request.hash {
        reply.names.extend(volumes().map(|(id, row)| (id.0, row.name.clone())));
    }
    Ok(reply)
}

/// A subject and a message for each certificate that expires soon, among this node's and those of its peers.
pub(crate) fn expiring() -> Vec<(String, String)> {
    let Ok(Some(credentials)) = tls::current() else { return Vec::new() };
    let expiring = credentials.expiring().into_iter().map(|expiry| {
        let at = jiff::Timestamp::from_second(expiry.at_seconds).unwrap_or_default();
        (expiry.subject, format!("the certificate is valid until {at}; replace it"))
    });
    expiring.collect()
}
