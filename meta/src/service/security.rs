//! The `Security` gRPC service, and the health warnings about certificates.

use tidewater_proto::{
    rpc::{self, security_server},
    tls::{self, Mode},
};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::{failure::Failure, unary_service};
use crate::node::Node;

/// Expiring certificates listed by `health`.
const EXPIRING_MAX: usize = 100;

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

/// Warnings about this node's credentials and the certificates of everything connected to it.
pub(super) fn warnings(node: &Node) -> Vec<rpc::Warning> {
    let Ok(Some(credentials)) = tls::current() else { return Vec::new() };
    let warning =
        |code: &str, subject, message| rpc::Warning { code: code.into(), subject, message };
    let expiring = credentials.expiring().into_iter().take(EXPIRING_MAX).map(|expiry| {
        let at = jiff::Timestamp::from_second(expiry.at_seconds).unwrap_or_default();
        let message = format!("the certificate is valid until {at}; replace it");
        warning("CERT_EXPIRING", expiry.subject, message)
    });
    let own = || format!("m{}", node.id);
    let failed = credentials.reload_failure().map(|error| {
        warning("CERT_RELOAD_FAILED", own(), format!("{error}; the previous files stay in use"))
    });
    let permissive = (credentials.mode() != Mode::Require).then(|| {
        let message = "plaintext clients have every right; set the TLS mode to require";
        warning("TLS_NOT_REQUIRED", own(), message.to_owned())
    });
    expiring.chain(failed).chain(permissive).collect()
}
