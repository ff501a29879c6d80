//! The layer in front of [`Authorized`] that forwards the calls of clients that cannot reach the leader, and runs the
//! calls that other nodes forward. A forwarded call passes the same access rules as a direct one, as its client.

use std::{
    convert::Infallible,
    sync::Arc,
    task::{Context, Poll},
};

use bytes::Bytes;
use futures::future::BoxFuture;
use http::HeaderValue;
use http_body_util::{BodyExt as _, Limited};
use tidewater_proto::{
    ids::{ServerId, SessionId},
    meta_client::forwarding::{FORWARDED_TO, requested_by},
    rpc,
    tls::{Caller, Credentials},
};
use tonic::{Status, body::Body, service::Routes};
use tower::{Service as _, ServiceExt as _};

use super::{
    Authorized, REQUEST_BYTES_MAX,
    membership::{Announcer, is_announced_to},
    scope::decode,
    sender::Sender,
    uplink::{self, ACCEPTED, FORWARD, Request, Response, Uplink, no_route},
};
use crate::{
    consensus::{Consensus, LEADER},
    diagnosis::Warnings,
    leader::health::peers::Probed,
    threads::Executors,
};

const WATCH: &str = "/tidewater.v1.Meta/Watch";
const SERVER_HEARTBEAT: &str = "/tidewater.v1.Meta/Heartbeat";
const CLIENT_HEARTBEAT: &str = "/tidewater.v1.Attachments/SendHeartbeats";
/// Room for the certificates and other fields around a forwarded request.
const ENVELOPE_BYTES_MAX: usize = 128 << 10;

type Served = BoxFuture<'static, Result<Response, Infallible>>;

/// The part of the layer that all connections share.
pub(crate) struct Forwarder {
    consensus: Arc<Consensus>,
    probed: Arc<Probed>,
    warnings: Arc<Warnings>,
    credentials: Option<Credentials>,
    uplink: Uplink,
    announcer: Announcer,
    executors: Executors,
}

/// Wraps the services of a node.
#[derive(Clone)]
pub(crate) struct Forwarding {
    forwarder: Arc<Forwarder>,
    local: Authorized<Routes>,
}

impl Forwarder {
    pub(crate) fn new(
        consensus: Arc<Consensus>,
        probed: Arc<Probed>,
        warnings: Arc<Warnings>,
        credentials: Option<Credentials>,
        executors: Executors,
    ) -> Arc<Self> {
        let uplink = Uplink::new(Arc::clone(&consensus), credentials.clone());
        let announcer = Announcer::new(Arc::clone(&consensus));
        Arc::new(Self { consensus, probed, warnings, credentials, uplink, announcer, executors })
    }

    pub(crate) fn wrap(self: &Arc<Self>, inner: Routes) -> Forwarding {
        Forwarding { forwarder: Arc::clone(self), local: self.authorized(inner) }
    }

    fn authorized<S>(&self, inner: S) -> Authorized<S> {
        let consensus = Arc::clone(&self.consensus);
        let executors = self.executors.clone();
        Authorized { consensus, warnings: Arc::clone(&self.warnings), executors, inner }
    }

    /// If the sender asks for forwarding and is eligible, returns the sender and the address that it cannot reach.
    fn asked_by(&self, request: &Request) -> Option<(Sender, String)> {
        let agent = request.headers().get(http::header::USER_AGENT)?.to_str().ok()?;
        let unreachable = requested_by(agent)?;
        let sender = request.extensions().get::<Sender>()?;
        let is_eligible = match sender.caller {
            Caller::Certified(_) => true,
            // While TLS is being enabled, this node may trust a plaintext caller that the leader would refuse.
            Caller::Trusted => self.credentials.is_none(),
            Caller::Refused(_) | Caller::Anonymous => false,
        };
        is_eligible.then(|| (sender.clone(), unreachable.to_owned()))
    }

    /// Checks the client of a forwarded call against this node's CAs, clock and revocation lists.
    fn identify(&self, chain: &[Bytes]) -> Result<Sender, Status> {
        let caller = match &self.credentials {
            Some(credentials) => credentials.identify(chain).map(Arc::new).map(Caller::Certified),
            None if chain.is_empty() => Ok(Caller::Trusted),
            None => Err("this meta node does not use TLS".to_owned()),
        };
        let refusal = |why| Status::unauthenticated(format!("refused a forwarded caller: {why}"));
        Ok(Sender { caller: caller.map_err(refusal)?, chain: chain.into() })
    }

    /// Whether a watch on this node would miss changes.
    fn is_stale(&self) -> bool {
        !self
            .consensus
            .known_leader()
            .is_some_and(|leader| self.consensus.peers.links.hears(leader))
    }

    /// Adds the forwarding header to a reply that this node gives as the leader, and records the path of a forwarded heartbeat.
    fn answered(&self, call: &rpc::ForwardRequest, reply: &mut Response) {
        let members = self.consensus.members();
        let Some(own) = members.membership().get_node(&self.consensus.id) else { return };
        let address = if call.via.is_empty() { "" } else { &own.addr };
        if let Ok(address) = HeaderValue::from_str(address) {
            reply.headers_mut().insert(FORWARDED_TO, address);
        }
        // Only a failed call has its status in the headers.
        let has_succeeded = !reply.headers().contains_key(Status::GRPC_STATUS);
        if has_succeeded
            && call.unreachable == own.addr
            && let Some(&via) = call.via.first()
            && let Some(caller) = self.heartbeat_sender(call)
        {
            self.probed.paths.forwarded(caller, via);
        }
    }

    /// The chunkserver or client that sent a forwarded heartbeat. Only heartbeats recur often enough to keep a finding current.
    fn heartbeat_sender(&self, call: &rpc::ForwardRequest) -> Option<String> {
        match call.path.as_str() {
            SERVER_HEARTBEAT => {
                let request: rpc::HeartbeatRequest = decode(&call.body).ok()?;
                Some(ServerId(request.server).to_string())
            }
            CLIENT_HEARTBEAT => {
                let request: rpc::SessionHeartbeats = decode(&call.body).ok()?;
                let view = self.consensus.view();
                let attachment = |&id: &u64| view.state.attachments.get(&SessionId(id));
                let holder = &request.sessions.iter().find_map(attachment)?.holder;
                Some(format!("a client on host {:?}", holder.host))
            }
            _ => None,
        }
    }
}

async fn read(body: Body, bytes_max: usize) -> Result<Bytes, Status> {
    match Limited::new(body, bytes_max).collect().await {
        Ok(body) => Ok(body.to_bytes()),
        Err(error) => Err(Status::invalid_argument(error.to_string())),
    }
}

impl Forwarding {
    fn dispatch(&mut self, request: Request) -> Served {
        if request.uri().path() == FORWARD {
            let this = self.clone();
            let handler = tower::service_fn(move |request| -> Served {
                let served = this.clone().serve_peer(request);
                Box::pin(async move { Ok(served.await.unwrap_or_else(Status::into_http)) })
            });
            return self.forwarder.authorized(handler).call(request);
        }
        let Some((sender, unreachable)) = self.forwarder.asked_by(&request) else {
            return self.local.call(request);
        };
        let served = self.clone().serve_client(sender, unreachable, request);
        Box::pin(async move { Ok(served.await.unwrap_or_else(Status::into_http)) })
    }

    /// Serves a client that asks for forwarding.
    async fn serve_client(
        self,
        sender: Sender,
        unreachable: String,
        request: Request,
    ) -> Result<Response, Status> {
        let call = rpc::ForwardRequest {
            path: request.uri().path().to_owned(),
            body: read(request.into_body(), REQUEST_BYTES_MAX).await?,
            chain: sender.chain.to_vec(),
            unreachable,
            via: Vec::new(),
        };
        self.serve(sender, call).await
    }

    /// The handler of `Forwarding.Forward`.
    async fn serve_peer(self, request: Request) -> Result<Response, Status> {
        let body = read(request.into_body(), REQUEST_BYTES_MAX + ENVELOPE_BYTES_MAX).await?;
        let call = decode::<rpc::ForwardRequest>(&body).ok().filter(|call| !call.via.is_empty());
        let call = call.ok_or_else(|| Status::invalid_argument("malformed forwarded call"))?;
        let sender = self.forwarder.identify(&call.chain)?;
        let mut reply = self.serve(sender, call).await?;
        reply.headers_mut().insert(ACCEPTED, HeaderValue::from_static(""));
        Ok(reply)
    }

    /// Runs the call on this node, and forwards it if it needs the leader. A redirected call has had no effect.
    async fn serve(self, sender: Sender, call: rpc::ForwardRequest) -> Result<Response, Status> {
        let Self { forwarder, local } = self;
        let uplink = &forwarder.uplink;
        if call.path == WATCH
            && forwarder.is_stale()
            && let Some(hop) = uplink.next_hop(&call.via)
            && let Some(reply) = uplink.forward(hop, &call).await
        {
            return Ok(reply);
        }
        let path = call.path.parse().map_err(|_| Status::invalid_argument("malformed path"))?;
        let mut request = uplink::request(path, call.body.clone());
        request.extensions_mut().insert(sender);
        let Ok(mut reply) = local.oneshot(request).await;
        if forwarder.consensus.check_leads().is_ok() {
            forwarder.answered(&call, &mut reply);
            return Ok(reply);
        }
        if !reply.headers().contains_key(LEADER) {
            return Ok(reply);
        }
        let Some(hop) = uplink.next_hop(&call.via) else { return Ok(no_route()) };
        Ok(uplink.forward(hop, &call).await.unwrap_or(reply))
    }
}

impl tower::Service<Request> for Forwarding {
    type Response = Response;
    type Error = Infallible;
    type Future = Served;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        self.local.poll_ready(context)
    }

    fn call(&mut self, request: Request) -> Self::Future {
        if let Some(refusal) = self.forwarder.announcer.refusal(&request) {
            return Box::pin(async move { Ok(refusal) });
        }
        if !is_announced_to(&request) {
            return self.dispatch(request);
        }
        let forwarder = Arc::clone(&self.forwarder);
        let served = self.dispatch(request);
        Box::pin(async move {
            let Ok(mut reply) = served.await;
            forwarder.announcer.announce(&mut reply);
            Ok(reply)
        })
    }
}
