//! Checks that a host which has joined earlier is still in its cluster.

use std::{io, time::Duration};

use rustls::AlertDescription;
use tidewater_base::failure::{Code, Failure};
use tidewater_client::Cluster;
use tidewater_proto::{rpc, tls::Credentials};
use tokio::{io::AsyncReadExt as _, net::TcpStream, time::timeout};

use super::progress::Admission;

const TIMEOUT: Duration = Duration::from_secs(2);

/// Fails if the cluster has removed this host or its meta node. A cluster that does not answer may be starting, and so
/// is no failure.
pub(super) async fn check(
    credentials: &Credentials,
    admission: &Admission,
    runs_meta: bool,
) -> Result<(), Failure> {
    let cluster = Cluster::builder().endpoints(&admission.endpoints).timeout(TIMEOUT).build()?;
    let id = admission.meta_id;
    let message = match cluster.status(rpc::StatusRequest {}).await {
        Ok(status) if runs_meta && status.nodes.iter().all(|node| node.id != id) => {
            format!("this host's meta node m{id} has been removed from the cluster")
        }
        Err(_) if is_revoked(credentials, &admission.endpoints).await => {
            "this host's certificate has been revoked, as after `host remove`".to_owned()
        }
        Ok(_) | Err(_) => return Ok(()),
    };
    Err(Failure::new(Code::Conflict, message).hint(
        "check `tidewater host list` on another host; docs/guides/deploy.md explains how to start afresh",
    ))
}

/// Whether a meta node rejects the certificate as revoked. A call reports that only as an unreachable cluster.
async fn is_revoked(credentials: &Credentials, endpoints: &[String]) -> bool {
    let revoked = rustls::Error::AlertReceived(AlertDescription::CertificateRevoked);
    for endpoint in endpoints {
        // The server's verdict follows the handshake.
        let greeting = async {
            let mut stream = credentials.connect(TcpStream::connect(endpoint).await?).await?;
            stream.read_u8().await
        };
        let error = timeout(TIMEOUT, greeting).await.ok().and_then(Result::err);
        let cause = error.as_ref().and_then(io::Error::get_ref);
        if cause.and_then(|cause| cause.downcast_ref()) == Some(&revoked) {
            return true;
        }
    }
    false
}
