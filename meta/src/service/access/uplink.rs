//! Sends a client's call towards the leader.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
    time::Duration,
};

use bytes::{BufMut as _, Bytes};
use http_body_util::Full;
use prost::Message as _;
use tidewater_proto::{
    meta_client::{
        endpoint,
        forwarding::{NO_ROUTE, is_connect_failure},
    },
    rpc,
    tls::{self, Credentials},
};
use tokio::time::sleep;
use tonic::{Status, body::Body, metadata::MetadataValue, transport::Channel};
use tower::ServiceExt as _;

use crate::{
    consensus::{Consensus, Failure},
    sync::lock,
};

pub(super) const FORWARD: &str = "/tidewater.v1.Forwarding/Forward";
/// Header of a reply to [`FORWARD`] whose call was passed to the access rules and its handler.
pub(super) const ACCEPTED: &str = "tidewater-accepted";
/// A follower that has no path to the leader may forward through one that has.
const HOPS_MAX: usize = 2;
/// Interval between checks that an unanswered call is still on a working path.
const RECHECK: Duration = Duration::from_millis(50);
/// All clients share a connection. With the default window, a few that stop reading would block the others.
const CONNECTION_WINDOW_BYTES: u32 = 1 << 30;

pub(super) type Request = http::Request<Body>;
pub(super) type Response = http::Response<Body>;

pub(super) struct Uplink {
    consensus: Arc<Consensus>,
    credentials: Option<Credentials>,
    /// By node id, each with the address that it dials.
    channels: Mutex<BTreeMap<u64, (String, Channel)>>,
}

/// Builds a gRPC request. `body` must have its framing.
pub(super) fn request(path: http::uri::PathAndQuery, body: Bytes) -> Request {
    let mut request = Request::new(Body::new(Full::new(body)));
    *request.method_mut() = http::Method::POST;
    *request.version_mut() = http::Version::HTTP_2;
    *request.uri_mut() = path.into();
    let headers = request.headers_mut();
    headers.insert(http::header::CONTENT_TYPE, http::HeaderValue::from_static("application/grpc"));
    headers.insert(http::header::TE, http::HeaderValue::from_static("trailers"));
    request
}

/// Prefixes the message with gRPC's compression flag and length.
fn framed(call: &rpc::ForwardRequest) -> Bytes {
    let mut body = vec![0];
    body.put_u32(call.encoded_len() as u32);
    call.encode(&mut body).expect("a vector grows");
    body.into()
}

/// Makes the client try its next node. The call had no effect.
pub(super) fn no_route() -> Response {
    let redirect = Status::from(Failure::NotLeader { leader: None });
    let message = "this meta node is not the leader, and cannot reach one";
    let mut status = Status::with_metadata(redirect.code(), message, redirect.metadata().clone());
    status.metadata_mut().insert(NO_ROUTE, MetadataValue::from_static(""));
    status.into_http()
}

impl Uplink {
    pub(super) fn new(consensus: Arc<Consensus>, credentials: Option<Credentials>) -> Self {
        Self { consensus, credentials, channels: Mutex::default() }
    }

    /// The node to which this node would forward a call that has already passed the nodes in `via`.
    pub(super) fn next_hop(&self, via: &[u64]) -> Option<u64> {
        let consensus = &self.consensus;
        if via.len() >= HOPS_MAX || consensus.is_withdrawn() {
            return None;
        }
        let links = &consensus.peers.links;
        let leader = consensus.known_leader().filter(|&leader| links.reaches(leader));
        let hop = leader.or_else(|| links.relay().filter(|_| via.is_empty()));
        hop.filter(|&hop| hop != consensus.id)
    }

    /// Returns the reply for the client, or `None` if `hop` did not accept the call, as a node of an earlier release
    /// does not.
    pub(super) async fn forward(&self, hop: u64, call: &rpc::ForwardRequest) -> Option<Response> {
        let Some(channel) = self.channel(hop) else { return Some(no_route()) };
        let mut onward = call.clone();
        onward.via.push(self.consensus.id);
        let sent = channel.oneshot(request(FORWARD.parse().expect("a path"), framed(&onward)));
        let path_lost = async {
            while self.next_hop(&call.via) == Some(hop) {
                sleep(RECHECK).await;
            }
        };
        let why = tokio::select! {
            biased;
            answer = sent => match answer {
                Ok(mut reply) => return reply.headers_mut().remove(ACCEPTED).map(|_| reply),
                Err(error) if is_connect_failure(&error) => return Some(no_route()),
                Err(_) => "the connection to the meta leader broke",
            },
            () = path_lost => "this meta node lost contact with the leader",
        };
        // This is not a redirect, so the client knows that the outcome is open.
        let message = format!("{why}; the forwarded request may still take effect");
        Some(Status::unavailable(message).into_http())
    }

    fn channel(&self, node: u64) -> Option<Channel> {
        let address = self.consensus.address_of(node)?;
        let mut channels = lock(&self.channels);
        if let Some((_, channel)) = channels.get(&node).filter(|(known, _)| *known == address) {
            return Some(channel.clone());
        }
        let endpoint =
            endpoint(&address).ok()?.initial_connection_window_size(CONNECTION_WINDOW_BYTES);
        let channel = tls::grpc::channel(&endpoint, self.credentials.as_ref());
        channels.retain(|&known, _| self.consensus.address_of(known).is_some());
        channels.insert(node, (address, channel.clone()));
        Some(channel)
    }
}
