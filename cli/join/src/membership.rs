//! Checks that a host which has joined earlier is still in its cluster.

use std::{io, time::Duration};

use rustls::AlertDescription;
use tidewater_base::{
    failure::{Code, Failure},
    status_of,
};
use tidewater_client::Cluster;
use tidewater_proto::{
    rpc,
    tls::{Credentials, Mode},
};
use tokio::{io::AsyncReadExt as _, net::TcpStream, task::JoinSet, time::timeout};

use super::{defaults::HostDefaults, progress::Admission};

const TIMEOUT: Duration = Duration::from_secs(2);
const REVOKED: &str =
    "this host has been removed from the cluster, or its certificate has been revoked";

/// Fails if the cluster has removed this host or its meta node. A cluster that does not answer may be starting, and so
/// is no failure.
pub(super) async fn check(
    credentials: &Credentials,
    admission: &Admission,
    runs_meta: bool,
) -> Result<(), Failure> {
    let cluster = Cluster::builder().endpoints(&admission.endpoints).timeout(TIMEOUT).build()?;
    let id = admission.meta_id;
    match cluster.status(rpc::StatusRequest {}).await {
        Ok(status) if runs_meta && status.nodes.iter().all(|node| node.id != id) => {
            Err(removed(format!("this host's meta node m{id} has been removed from the cluster")))
        }
        Err(_) if is_revoked(credentials, &admission.endpoints).await => Err(removed(REVOKED)),
        Ok(_) | Err(_) => Ok(()),
    }
}

/// Describes the removal of this host, if a meta node rejects the certificate of its servers as revoked.
///
/// The host's own meta node cannot report that: if it was down during the removal, it only finds no quorum.
pub async fn find_removal(host: &HostDefaults) -> Option<Failure> {
    let credentials = Credentials::load(&host.server_tls, Mode::Require).ok()?;
    let mut endpoints =
        Cluster::builder().endpoints(&host.endpoints).build().ok()?.known_endpoints();
    // The files of the first host name only its own meta node.
    if let Ok(status) = status_of(host.endpoints.first()?).await {
        endpoints.extend(status.nodes.into_iter().map(|node| node.address));
    }
    endpoints.sort_unstable();
    endpoints.dedup();
    is_revoked(&credentials, &endpoints).await.then(|| removed(REVOKED))
}

fn removed(message: impl Into<String>) -> Failure {
    Failure::new(Code::Conflict, message).hint(
        "check `tidewater host list` on another host; if this host is missing there, stop its services, or start afresh \
         and join again as in docs/guides/deploy.md",
    )
}

/// Whether a meta node rejects the certificate as revoked. A call reports that only as an unreachable cluster.
async fn is_revoked(credentials: &Credentials, endpoints: &[String]) -> bool {
    let mut probes = JoinSet::new();
    for endpoint in endpoints {
        probes.spawn(is_revoked_at(credentials.clone(), endpoint.clone()));
    }
    probes.join_all().await.contains(&true)
}

async fn is_revoked_at(credentials: Credentials, endpoint: String) -> bool {
    let revoked = rustls::Error::AlertReceived(AlertDescription::CertificateRevoked);
    // The server's verdict follows the handshake.
    let greeting = async {
        let mut stream = credentials.connect(TcpStream::connect(endpoint).await?).await?;
        stream.read_u8().await
    };
    let error = timeout(TIMEOUT, greeting).await.ok().and_then(Result::err);
    let cause = error.as_ref().and_then(io::Error::get_ref);
    cause.and_then(|cause| cause.downcast_ref()) == Some(&revoked)
}
