//! Authorisation: one layer in front of all gRPC services applies the table in [`rules`].

mod executors;
mod forwarding;
mod membership;
mod read_only;
mod refusal;
mod rules;
mod scope;
mod sender;
mod upgrade;
mod uplink;

use std::{
    sync::Arc,
    task::{Context, Poll},
};

use bytes::Bytes;
use futures::future::BoxFuture;
use http_body_util::{BodyExt as _, Full, Limited};
use tidewater_proto::{
    reason::Reason,
    tls::{Caller, Identity, Role, pki::Certificate},
};
use tonic::{Status, body::Body, codegen::http};

use self::{
    scope::{Denial, Scope},
    sender::Sender,
};
use crate::{
    consensus::{
        Consensus, Failure,
        caller::{CALLER, caller},
    },
    diagnosis::Warnings,
    threads::Executors,
};

pub(crate) use self::{forwarding::Forwarder, sender::Accepted};
pub(super) use self::{read_only::name_reader, scope::check_grants};

/// The largest request of a program. It equals tonic's default message limit.
const REQUEST_BYTES_MAX: usize = 4 << 20;

tokio::task_local! {
    static CHAIN: Arc<[Bytes]>;
}

/// The certificate of the [`caller`] and its intermediate CAs. Empty in plaintext, and outside the request's own task.
pub(super) fn caller_chain() -> Vec<Certificate> {
    let chain = CHAIN.try_with(Arc::clone).unwrap_or_default();
    chain.iter().filter_map(|der| Certificate::parse(der)).collect()
}

/// The [`caller`], if it is a program. Handlers leave out of their replies what it is not granted.
pub(super) fn program() -> Option<Arc<Identity>> {
    caller().filter(|caller| caller.role == Role::Program)
}

/// The name of the calling program, or the empty name. It owns the snapshots that the request creates.
pub(super) fn owner() -> String {
    program().map(|program| program.name.clone()).unwrap_or_default()
}

/// Passes a request to `inner` if its [`Sender`] may make it.
#[derive(Clone)]
struct Authorized<S> {
    consensus: Arc<Consensus>,
    warnings: Arc<Warnings>,
    executors: Executors,
    inner: S,
}

impl<S> tower::Service<http::Request<Body>> for Authorized<S>
where
    S: tower::Service<http::Request<Body>, Response = http::Response<Body>>,
    S: Clone + Send + 'static,
    S::Future: Send,
    S::Error: Send,
{
    type Response = S::Response;
    type Error = S::Error;
    type Future = BoxFuture<'static, Result<S::Response, S::Error>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.inner.poll_ready(context)
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        let executor = executors::of(&self.executors, request.uri().path()).cloned();
        let served = executors::run(executor, self.serve(request));
        Box::pin(async move {
            let mut reply = served.await?;
            refusal::shorten(reply.headers_mut());
            Ok(reply)
        })
    }
}

impl<S> Authorized<S>
where
    S: tower::Service<http::Request<Body>, Response = http::Response<Body>>,
    S: Clone + Send + 'static,
    S::Future: Send,
    S::Error: Send,
{
    fn serve(
        &mut self,
        request: http::Request<Body>,
    ) -> BoxFuture<'static, Result<S::Response, S::Error>> {
        // A withdrawn node's state is stale, and its Raft core may never answer.
        if let Some(withdrawal) = &*self.consensus.disk.withdrawal.borrow()
            && request.uri().path() != "/tidewater.v1.Meta/Status"
        {
            let leader = withdrawal.leader.as_ref().map(|leader| leader.address.clone());
            let status = Status::from(Failure::NotLeader { leader });
            return Box::pin(async move { Ok(status.into_http()) });
        }
        // A caller that is refused below must not learn the names of processes.
        if membership::is_announced_to(&request)
            && let Err(status) =
                upgrade::check_served(&self.consensus, &self.warnings, request.uri().path())
        {
            return Box::pin(async move { Ok(status.into_http()) });
        }
        let (identity, chain) = match request.extensions().get::<Sender>().cloned() {
            Some(Sender { caller: Caller::Trusted, .. }) => {
                return Box::pin(self.inner.call(request));
            }
            Some(Sender { caller: Caller::Certified(identity), chain }) => (identity, chain),
            Some(Sender { caller: Caller::Refused(stranger), .. }) => {
                let status = Status::unauthenticated(stranger.refusal("admin-group"));
                return Box::pin(async move { Ok(status.into_http()) });
            }
            Some(Sender { caller: Caller::Anonymous, .. }) | None => {
                let status = Status::unauthenticated("the cluster requires a TLS certificate");
                return Box::pin(async move { Ok(status.into_http()) });
            }
        };
        // Take the service that was polled, and leave a clone.
        let clone = self.clone();
        let Self { consensus, mut inner, .. } = std::mem::replace(self, clone);
        Box::pin(async move {
            match authorize(&consensus, &identity, request).await {
                Ok(request) => {
                    let served = CHAIN.scope(chain, async move { inner.call(request).await });
                    CALLER.scope(Some(identity), served).await
                }
                Err(status) => Ok(status.into_http()),
            }
        })
    }
}

/// Returns the request if its caller may make it.
async fn authorize(
    consensus: &Consensus,
    identity: &Identity,
    request: http::Request<Body>,
) -> Result<http::Request<Body>, Status> {
    let denied = |what: &str| {
        tracing::debug!(%identity, what, "denied a request");
        Reason::Denied.attach_to(Status::permission_denied(format!("{identity} may not {what}")))
    };
    let path = request.uri().path();
    let method = path.rsplit('/').next().unwrap_or(path);
    let Some(rule) = rules::of(path) else {
        let status = denied(&format!("call {method}, which has no access rule"));
        return Err(Reason::UnknownMethod.attach_to(status));
    };
    if rule.roles.contains(&identity.role) {
        return Ok(request);
    }
    let Some(check) = rule.program.filter(|_| identity.role == Role::Program) else {
        return Err(denied(&format!("call {method}; that needs {}", rule.needs())));
    };
    let (head, body) = request.into_parts();
    let body = Limited::new(body, REQUEST_BYTES_MAX).collect().await;
    let body = body.map_err(|error| Status::invalid_argument(error.to_string()))?.to_bytes();
    let run = || check(&Scope { identity, state: &consensus.view().state }, &body);
    if run().is_err() {
        // The local state may be stale, so only a confirmed leader refuses.
        consensus.linearized().await?;
        run().map_err(|denial| match denial {
            Denial::Forbidden(what) => denied(&what),
            Denial::Absent(failure) => failure.into(),
        })?;
    }
    Ok(http::Request::from_parts(head, Body::new(Full::new(body))))
}
