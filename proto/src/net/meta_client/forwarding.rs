//! How a client asks a meta node to forward its calls, and how paths to meta nodes are probed.

use std::{error::Error, io, iter, time::Duration};

use bytes::Bytes;
use rustix::io::Errno;
use tonic::Status;

use super::{endpoint, is_transport_failure};
use crate::{
    rpc::{self, MetaLinkFault, meta_probes_client::MetaProbesClient},
    tls::{self, Credentials, grpc::HandshakeError},
};

/// The prefix of the user agent of a client that asks for forwarding. Callers build their requests on a bare channel,
/// and the user agent is the only header that a channel can add.
const AGENT: &str = "tidewater-forward/";
/// Metadata key in the reply to a client that asks for forwarding. It holds the address of the leader that answered, or
/// is empty if the node that received the call is itself the leader.
pub const FORWARDED_TO: &str = "tidewater-forwarded-to";
/// Metadata key in a redirect from a node that has no path to the leader either.
pub const NO_ROUTE: &str = "tidewater-no-route";

/// Padding that makes a probe fill a whole packet, even on a network with jumbo frames.
static PADDING: [u8; 10_000] = [0; 10_000];
/// Below the timeout for setting up TLS, so that a stalled handshake does not look like a failure to connect.
const PROBE_TIMEOUT: Duration = Duration::from_millis(1_800);

/// `unreachable` is the address of the leader that the client's probes do not reach, or empty.
pub(super) fn user_agent(unreachable: &str) -> String {
    format!("{AGENT}{unreachable}")
}

/// If `user_agent` asks for forwarding, returns the address that the client reports as unreachable. It may be empty.
pub fn requested_by(user_agent: &str) -> Option<&str> {
    user_agent.strip_prefix(AGENT)?.split(' ').next()
}

/// The request or the reply of a probe.
pub fn padded(links: Option<rpc::MetaLinks>) -> rpc::MetaProbe {
    rpc::MetaProbe { padding: Bytes::from_static(&PADDING), links }
}

/// Sends a padded probe to the meta node at `address`, and returns the links that the node reports. Uses a new
/// connection, because a firewall that blocks new connections may still pass established ones.
///
/// # Errors
///
/// Returns how the exchange failed.
pub async fn probe(
    address: &str,
    credentials: Option<&Credentials>,
    links: Option<rpc::MetaLinks>,
) -> Result<Option<rpc::MetaLinks>, MetaLinkFault> {
    let endpoint = endpoint(address).map_err(|_| MetaLinkFault::Other)?;
    let mut client = MetaProbesClient::new(tls::grpc::channel(&endpoint, credentials));
    match tokio::time::timeout(PROBE_TIMEOUT, client.probe_meta(padded(links))).await {
        Ok(Ok(reply)) => Ok(reply.into_inner().links),
        Ok(Err(status)) if is_transport_failure(&status) => Err(fault_behind(&status)),
        // A refusal also shows that the path works.
        Ok(Err(_)) => Ok(None),
        Err(_) => Err(MetaLinkFault::NoAnswer),
    }
}

/// Returns whether `error` arose before a request could be sent.
pub fn is_connect_failure(error: &(dyn Error + 'static)) -> bool {
    causes(error).any(<dyn Error>::is::<tonic::ConnectError>)
}

fn causes<'a>(error: &'a (dyn Error + 'static)) -> impl Iterator<Item = &'a (dyn Error + 'static)> {
    iter::successors(Some(error), |&error| error.source())
}

fn fault_behind(status: &Status) -> MetaLinkFault {
    if HandshakeError::behind(status).is_some() {
        return MetaLinkFault::Other;
    }
    if !is_connect_failure(status) {
        return MetaLinkFault::NoAnswer;
    }
    let errno =
        causes(status).find_map(|cause| Errno::from_io_error(cause.downcast_ref::<io::Error>()?));
    match errno {
        Some(Errno::CONNREFUSED) => MetaLinkFault::Refused,
        Some(Errno::MFILE | Errno::NFILE) => MetaLinkFault::Other,
        _ => MetaLinkFault::NoConnection,
    }
}
