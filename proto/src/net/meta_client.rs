//! A metadata cluster client that follows the leader and retries until a deadline. If it cannot reach the leader, it
//! asks a follower to forward its calls.

mod detour;
mod error;
mod extension;
pub mod forwarding;
mod known;
pub mod membership;
mod memory;
mod nodes;
mod pace;
pub mod store;

use std::{
    future::{Future, pending},
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use self::{
    error::{is_transport_failure, is_unknown_to_older_node},
    nodes::{Miss, Nodes, Route},
};
use crate::{
    rpc::{self, meta_client::MetaClient as Grpc},
    tls::{self, Credentials, Subscriber, Subscription, grpc::HandshakeError},
};
use futures::{
    StreamExt as _,
    future::BoxFuture,
    stream::{self, FuturesUnordered, LocalBoxStream},
};
use tokio::time::{Instant, sleep, timeout};
use tonic::{
    Code, Response, Status, Streaming,
    metadata::MetadataMap,
    transport::{Channel, Endpoint},
};

pub use self::error::{MetaCode, MetaError};

/// gRPC metadata key in which a follower returns the leader's address. The value is empty if unknown.
const LEADER_KEY: &str = "tidewater-leader";
pub(crate) const CONNECT_TIMEOUT: Duration = Duration::from_millis(500);
/// HTTP/2 keepalive interval and timeout. Without keepalives, a watch on a hung or partitioned node would
/// wait indefinitely.
const KEEPALIVE: Duration = Duration::from_secs(1);
/// Maximum lifetime of a watch. Restarting the watch refreshes the list of meta nodes.
const WATCH_MAX: Duration = Duration::from_mins(1);
/// Interval and timeout of the status requests that keep an idle process's list of meta nodes current.
const FOLLOW_PERIOD: Duration = Duration::from_secs(2);
/// Pause after a round in which every endpoint has failed, so that clients do not overload a cluster that has no leader.
const ROUND_PAUSE: Duration = Duration::from_millis(50);
/// Maximum response size, enough for the segment records of a 64 TiB volume.
pub const RESPONSE_BYTES_MAX: usize = 64 << 20;

/// Timeouts for a call to the metadata cluster.
#[derive(Clone, Copy, Debug)]
pub struct CallTimeouts {
    /// Timeout for each attempt. One of a second or more is extended while the leader is committing slowly.
    pub per_try: Duration,
    /// Timeout for the call, including all retries.
    pub total: Duration,
}

/// The stream of updates from a watch.
pub type News = LocalBoxStream<'static, Result<rpc::WatchReply, MetaError>>;

/// A client for the metadata cluster, bound to the runtime that first uses it.
pub struct MetaClient {
    /// Shared by concurrent calls. The lock is never held across an await.
    nodes: Arc<Mutex<Nodes>>,
    may_outlast_total: bool,
    _subscription: Option<Arc<Subscription>>,
}

/// Builds the gRPC endpoint for a meta node, with the connection settings used by clients and Raft peers.
///
/// # Errors
///
/// `Invalid` if it is not `host:port`.
pub fn endpoint(address: &str) -> Result<Endpoint, MetaError> {
    let invalid = |why: String| {
        let message = format!("invalid meta node address {address:?} (expected HOST:PORT): {why}");
        MetaError::new(MetaCode::Invalid, message)
    };
    let endpoint = Endpoint::from_shared(format!("http://{address}"));
    let endpoint = endpoint.map_err(|error| invalid(error.to_string()))?;
    if endpoint.uri().port().is_none() {
        return Err(invalid("no port".to_owned()));
    }
    Ok(endpoint
        .connect_timeout(CONNECT_TIMEOUT)
        .tcp_nodelay(true)
        .http2_keep_alive_interval(KEEPALIVE)
        .keep_alive_timeout(KEEPALIVE))
}

fn lock(nodes: &Mutex<Nodes>) -> MutexGuard<'_, Nodes> {
    nodes.lock().unwrap_or_else(PoisonError::into_inner)
}

impl MetaClient {
    /// A client that starts with these addresses, `host:port` each, and uses the process's [TLS](tls) credentials.
    ///
    /// # Errors
    ///
    /// `Invalid` if there are none, one is malformed, or the credentials cannot be loaded.
    pub fn new(endpoints: &[String]) -> Result<Self, MetaError> {
        Self::without_memory(endpoints, tls::current()?)
    }

    /// Like [`new`](Self::new), but also uses the nodes of the same cluster that this process has learned, or that are
    /// in its [store].
    pub fn for_cluster(endpoints: &[String]) -> Result<Self, MetaError> {
        Self::with_credentials(endpoints, tls::current()?)
    }

    /// Like [`for_cluster`](Self::for_cluster). Under TLS, the process also follows the cluster's revocation lists while
    /// the client exists.
    pub fn subscribed(endpoints: &[String], subscriber: Subscriber) -> Result<Self, MetaError> {
        let credentials = tls::current()?;
        let subscription = credentials.as_ref().map(|tls| tls.subscribe(endpoints, subscriber));
        Ok(Self {
            _subscription: subscription.transpose()?,
            ..Self::with_credentials(endpoints, credentials)?
        })
    }

    pub(crate) fn with_credentials(
        endpoints: &[String],
        credentials: Option<Credentials>,
    ) -> Result<Self, MetaError> {
        let client = Self::without_memory(endpoints, credentials)?;
        client.nodes().remember();
        Ok(client)
    }

    fn without_memory(
        endpoints: &[String],
        credentials: Option<Credentials>,
    ) -> Result<Self, MetaError> {
        if endpoints.is_empty() {
            let message = "at least one meta node address is required".to_owned();
            return Err(MetaError::new(MetaCode::Invalid, message));
        }
        let addresses: Vec<_> = endpoints
            .iter()
            .map(|e| e.trim().trim_start_matches("http://").trim_end_matches('/').to_owned())
            .collect();
        for address in &addresses {
            endpoint(address)?;
        }
        let nodes = Nodes::new(addresses, credentials);
        Ok(Self {
            nodes: Arc::new(Mutex::new(nodes)),
            may_outlast_total: false,
            _subscription: None,
        })
    }

    /// Lets an attempt outlast the [total](CallTimeouts::total) timeout while the leader is committing slowly. This suits
    /// a caller that would otherwise repeat the call.
    #[must_use]
    pub fn awaiting_slow_commits(self) -> Self {
        Self { may_outlast_total: true, ..self }
    }

    fn nodes(&self) -> MutexGuard<'_, Nodes> {
        let mut nodes = lock(&self.nodes);
        nodes.catch_up();
        nodes
    }

    /// The configured addresses, followed by the learned ones. A learned address may now belong to another cluster.
    pub fn known_nodes(&self) -> Vec<String> {
        self.nodes().addresses().to_vec()
    }

    /// The address of the node that the next call tries first.
    pub fn current_node(&self) -> String {
        self.nodes().route().address
    }

    /// Whether the [current node](Self::current_node) is a follower that forwards this client's calls.
    pub fn is_forwarded(&self) -> bool {
        self.nodes().detour.as_ref().is_some_and(|detour| detour.leader().is_some())
    }

    /// Starts a watch and refreshes the list of meta nodes. `timeouts` applies only to starting the watch.
    ///
    /// # Errors
    ///
    /// Fails if the watch cannot be started. A later failure is the stream's last item.
    pub async fn begin_watch(
        &self,
        timeouts: CallTimeouts,
        request: rpc::WatchRequest,
    ) -> Result<News, MetaError> {
        let watch = |mut meta: Grpc<Channel>| async move { meta.watch(request).await };
        let news = self.call(timeouts, watch).await?;
        self.refresh_nodes(timeouts).await;
        let next = |mut news: Streaming<rpc::WatchReply>| async move {
            let update = news.message().await.map_err(|status| MetaError::from(&status))?;
            Ok(update.map(|update| (update, news)))
        };
        Ok(stream::try_unfold(news, next).take_until(sleep(WATCH_MAX)).boxed_local())
    }

    /// Refreshes the list of meta nodes, since a client may outlive all its configured nodes. Ignores errors,
    /// and replies from a node without a leader, which may be new or removed.
    pub async fn refresh_nodes(&self, timeouts: CallTimeouts) {
        self.learn_from_status(timeouts).await;
    }

    async fn learn_from_status(&self, timeouts: CallTimeouts) -> Option<rpc::StatusReply> {
        let ask = |mut meta: Grpc<Channel>| async move { meta.status(rpc::StatusRequest {}).await };
        let status = self.call(timeouts, ask).await.ok()?;
        if status.leader.is_some() {
            self.nodes().learned(status.nodes.iter().map(|node| node.address.clone()));
        }
        Some(status)
    }

    /// Periodically refreshes the list of meta nodes, for a process that makes no other calls. Never returns.
    pub async fn follow_nodes(self) {
        let timeouts = CallTimeouts { per_try: FOLLOW_PERIOD, total: FOLLOW_PERIOD };
        loop {
            sleep(FOLLOW_PERIOD).await;
            // Retry until the leader answers. Followers also answer status calls, but only the leader's member list is
            // remembered.
            for _ in 0..self.known_nodes().len().max(2) {
                let status = self.learn_from_status(timeouts).await;
                let Some(status) = status.filter(|s| s.leader != Some(s.node)) else { break };
                let mut nodes = self.nodes();
                if !nodes.select(&status.leader_address) {
                    let route = nodes.route();
                    nodes.fail_over(&route, Miss::Unavailable);
                }
            }
        }
    }

    /// Records the cluster id and member list from the reply to a successful call.
    fn served(&self, route: &Route, reply: &MetadataMap) {
        if let Some(cluster) = membership::cluster_of(reply) {
            self.nodes().answered(&route.address, cluster, membership::members_of(reply));
        }
    }

    /// Records the cluster id and any redirect from a failed attempt. Ignores the member list, because a leader that
    /// refuses this process may belong to another cluster.
    fn refused(&self, route: &Route, status: &Status) {
        let mut nodes = self.nodes();
        let cluster = membership::cluster_of(status.metadata());
        if let Some(cluster) = cluster {
            nodes.answered(&route.address, cluster, None);
        }
        if let Miss::Redirected(Some(leader)) = miss_of(status) {
            let stated = cluster.filter(|cluster| !cluster.is_empty()).map(str::to_owned);
            let cluster = stated.or_else(|| nodes.expected_cluster(&route.address));
            nodes.mark_confirmed(leader, cluster);
        }
    }

    /// Checks that a learned address still leads to the cluster in which it was learned.
    async fn confirm(&self, route: &Route, channel: Channel) -> Result<(), Status> {
        let Some(cluster) = self.nodes().unconfirmed_cluster(&route.address) else { return Ok(()) };
        Box::pin(membership::confirm(channel, &cluster)).await?;
        self.nodes().mark_confirmed(&route.address, Some(cluster));
        Ok(())
    }

    /// Runs `call`, following leader redirects and retrying transient failures until `timeouts` expires.
    ///
    /// # Errors
    ///
    /// Returns the first permanent error, or the last transient one.
    pub async fn call<R, F, Fut>(&self, timeouts: CallTimeouts, call: F) -> Result<R, MetaError>
    where
        F: FnMut(Grpc<Channel>) -> Fut,
        Fut: Future<Output = Result<Response<R>, Status>>,
    {
        self.run(timeouts, &[MetaCode::Exists], on_meta(call)).await
    }

    /// Like [`call`](Self::call), for the other gRPC services of a meta node: `call` builds its own client.
    pub async fn call_service<R, F, Fut>(
        &self,
        timeouts: CallTimeouts,
        call: F,
    ) -> Result<R, MetaError>
    where
        F: FnMut(Channel) -> Fut,
        Fut: Future<Output = Result<Response<R>, Status>>,
    {
        self.run(timeouts, &[MetaCode::Exists], call).await
    }

    /// Like [`call`](Self::call), for a request that removes or renames an object.
    ///
    /// # Errors
    ///
    /// As for `call`, except that "not found" after an unanswered attempt becomes [`MetaCode::Unknown`].
    pub async fn call_to_remove<R, F, Fut>(
        &self,
        timeouts: CallTimeouts,
        call: F,
    ) -> Result<R, MetaError>
    where
        F: FnMut(Grpc<Channel>) -> Fut,
        Fut: Future<Output = Result<Response<R>, Status>>,
    {
        self.run(timeouts, &[MetaCode::Exists, MetaCode::NotFound], on_meta(call)).await
    }

    /// Like [`call_service`](Self::call_service), for an urgent request to the leader that may be duplicated. If it is
    /// unanswered after `delay`, it is also sent through every other node. Later calls use the node that answers first.
    /// The delay grows while the leader answers every call slowly.
    pub async fn call_hedged<R, F, Fut>(
        &self,
        timeouts: CallTimeouts,
        delay: Duration,
        call: F,
    ) -> Result<R, MetaError>
    where
        F: Fn(Channel) -> Fut,
        Fut: Future<Output = Result<Response<R>, Status>>,
    {
        let first = self.current_node();
        let delay = self.nodes().pace.hedge_delay(delay);
        let began = Instant::now();
        let hedge = async {
            sleep(delay).await;
            let mut attempts = FuturesUnordered::new();
            for (route, channel) in self.routes_around(&first) {
                let call = &call;
                attempts.push(async move {
                    self.confirm(&route, channel.clone()).await?;
                    call(channel).await.map(|response| (route, response))
                });
            }
            while let Some(answer) = attempts.next().await {
                if let Ok((route, response)) = answer {
                    self.served(&route, response.metadata());
                    detour::overtaken(&self.nodes, &first, &route, response.metadata());
                    self.nodes().pace.record(began.elapsed().saturating_sub(delay));
                    return response.into_inner();
                }
            }
            pending().await
        };
        tokio::select! {
            biased;
            answer = self.call_service(timeouts, &call) => answer.inspect(|_| self.nodes().pace.record(began.elapsed())),
            reply = hedge => Ok(reply),
        }
    }

    /// Returns a route through each node except the one at `avoided`. Each route asks its node to forward the call to the leader.
    fn routes_around(&self, avoided: &str) -> Vec<(Route, Channel)> {
        let mut nodes = self.nodes();
        let others = nodes.addresses().to_vec().into_iter().filter(|address| address != avoided);
        let routes = others.map(|address| Route { address, asks_to_forward: true });
        routes.filter_map(|route| nodes.channel(&route).ok().map(|to| (route, to))).collect()
    }

    /// The retry loop. `own` lists errors that an earlier, unanswered attempt could have caused by
    /// succeeding.
    async fn run<R, F, Fut>(
        &self,
        timeouts: CallTimeouts,
        own: &[MetaCode],
        mut call: F,
    ) -> Result<R, MetaError>
    where
        F: FnMut(Channel) -> Fut,
        Fut: Future<Output = Result<Response<R>, Status>>,
    {
        let mut retries = Retries {
            client: self,
            timeouts,
            own,
            deadline: Instant::now() + timeouts.total,
            unanswered: false,
            tries: 0,
            rejections: 0,
            awaited: None,
            previous: None,
        };
        loop {
            let (route, channel, limit) = retries.begin_attempt().await?;
            let answer = tokio::select! {
                biased;
                answer = call(channel.clone()) => Some(answer),
                () = retries.expiry(channel, limit) => None,
            };
            let (status, stage) = match answer {
                Some(Ok(response)) => {
                    self.served(&route, response.metadata());
                    detour::answered(&self.nodes, &route, response.metadata());
                    return Ok(response.into_inner());
                }
                Some(Err(status)) => (retries.answered(status), Stage::Call { is_silent: false }),
                None => (retries.timed_out(limit)?, Stage::Call { is_silent: true }),
            };
            retries.back_off(&route, status, stage).await?;
        }
    }
}

/// The step at which an attempt failed. `is_silent` is set if it timed out.
#[derive(Clone, Copy)]
enum Stage {
    /// The check of the node's cluster, before the request was sent.
    Confirmation {
        is_silent: bool,
    },
    Call {
        is_silent: bool,
    },
}

/// The retry state of one call. It is not generic, so its code is shared by all gRPC methods.
struct Retries<'a> {
    client: &'a MetaClient,
    timeouts: CallTimeouts,
    own: &'a [MetaCode],
    deadline: Instant,
    /// Whether a failed attempt may have taken effect.
    unanswered: bool,
    tries: usize,
    /// Consecutive failures of the TLS handshake.
    rejections: usize,
    /// What the leader was waiting for when it last gave up on an attempt.
    awaited: Option<String>,
    /// The error of the previous attempt.
    previous: Option<MetaError>,
}

impl Retries<'_> {
    fn answered(&mut self, status: Status) -> Status {
        if status.code() == Code::DeadlineExceeded {
            self.awaited = Some(status.message().to_owned());
        }
        status
    }

    /// Completes when the attempt on `channel` has timed out.
    fn expiry(&self, channel: Channel, limit: Duration) -> BoxFuture<'static, ()> {
        let deadline = Some(self.deadline).filter(|_| !self.client.may_outlast_total);
        let allowance = move || extension::allowance_of(channel.clone());
        Box::pin(extension::expiry(limit, deadline, allowance))
    }

    /// Handles an attempt that timed out after `limit`. If the call's deadline shortened a retry, the call ends and the
    /// node is not marked as unreachable.
    fn timed_out(&mut self, limit: Duration) -> Result<Status, MetaError> {
        let is_cut_short = self.tries > 1 && limit < self.timeouts.per_try;
        let awaited = self.awaited.take().filter(|_| is_cut_short);
        let status = Status::deadline_exceeded(
            awaited.as_deref().unwrap_or("timed out waiting for the metadata cluster"),
        );
        if is_cut_short { Err(MetaError::from(&status)) } else { Ok(status) }
    }

    fn time_left(&self) -> Duration {
        self.deadline.saturating_duration_since(Instant::now())
    }

    /// Returns the route, the channel and the timeout for the next attempt.
    async fn begin_attempt(&mut self) -> Result<(Route, Channel, Duration), MetaError> {
        let client = self.client;
        loop {
            let route = client.nodes().route();
            let channel = client.nodes().channel(&route)?;
            self.tries += 1;
            let limit = self.attempt_limit();
            let confirmed = Box::pin(timeout(limit, client.confirm(&route, channel.clone())));
            let (status, is_silent) = match confirmed.await {
                Ok(Ok(())) => return Ok((route, channel, self.attempt_limit())),
                Ok(Err(status)) => (status, false),
                Err(_) => (self.timed_out(limit)?, true),
            };
            Box::pin(self.back_off(&route, status, Stage::Confirmation { is_silent })).await?;
        }
    }

    fn attempt_limit(&self) -> Duration {
        self.timeouts.per_try.min(self.time_left())
    }

    /// A follower of release 0.4.0 refuses a method that it lacks, although an upgraded leader would serve it. Returns
    /// the redirect that such a follower should have sent.
    async fn redirect_of_older_follower(&self, route: &Route, refusal: &Status) -> Option<Status> {
        // A client that asks for forwarding cannot reach the leader.
        if !is_unknown_to_older_node(refusal) || route.asks_to_forward {
            return None;
        }
        let mut meta = Grpc::new(self.client.nodes().channel(route).ok()?);
        let answer = timeout(self.attempt_limit(), meta.status(rpc::StatusRequest {})).await;
        let node = answer.ok()?.ok()?.into_inner();
        if node.leader == Some(node.node) || node.leader_address.is_empty() {
            return None;
        }
        let mut redirect = Status::unavailable("this meta node is not the leader");
        redirect.metadata_mut().insert(LEADER_KEY, node.leader_address.parse().ok()?);
        Some(redirect)
    }

    /// Waits before the next retry. Returns the error instead if it is permanent or the deadline is too close.
    async fn back_off(
        &mut self,
        route: &Route,
        status: Status,
        stage: Stage,
    ) -> Result<(), MetaError> {
        let client = self.client;
        let status =
            Box::pin(self.redirect_of_older_follower(route, &status)).await.unwrap_or(status);
        client.refused(route, &status);
        let (Stage::Confirmation { is_silent } | Stage::Call { is_silent }) = stage;
        let is_sent = matches!(stage, Stage::Call { .. });
        // If a learned address fails before the request is sent, keep the previous error, which may explain why the
        // configured addresses failed.
        let is_outdated = !is_sent && !client.nodes().is_configured(&route.address);
        // Also keep an `AwaitingRaise` error over a follower's redirect, because that error explains what blocks an upgrade.
        let is_redirect = status.metadata().contains_key(LEADER_KEY);
        let previous = self.previous.take().filter(|previous| {
            is_outdated || is_redirect && previous.reason == crate::reason::Reason::AwaitingRaise
        });
        let is_rejected = HandshakeError::behind(&status).is_some();
        let mut error =
            previous.filter(|_| !is_rejected).unwrap_or_else(|| MetaError::from(&status));
        error.follows_unanswered = self.unanswered;
        if self.unanswered && self.own.contains(&error.code) {
            error.code = MetaCode::Unknown;
        }
        if !error.is_transient() {
            detour::answered(&client.nodes, route, status.metadata());
            return Err(error);
        }
        // Fail over before checking the deadline, so that the next call starts with the next node.
        let miss = if is_silent { Miss::Unreached } else { miss_of(&status) };
        let round_over = client.nodes().fail_over(route, miss);
        if self.time_left().is_zero() {
            return Err(error);
        }
        self.unanswered |= is_sent && !had_no_effect(&status);
        // Followers may redirect to a dead leader until the next election, so also pause after as many attempts
        // as there are nodes.
        let known = client.nodes().addresses().len();
        if round_over || self.tries.is_multiple_of(known) {
            sleep(ROUND_PAUSE.min(self.time_left())).await;
        }
        // Retrying cannot help once every node has failed the handshake.
        let continues_series = is_rejected || is_outdated && self.rejections > 0;
        self.rejections = if continues_series { self.rejections + 1 } else { 0 };
        if self.rejections >= known {
            return Err(error);
        }
        // An attempt with too little time left would only replace this error with a timeout.
        if self.time_left() < (CONNECT_TIMEOUT + ROUND_PAUSE).min(self.timeouts.total / 4) {
            return Err(error);
        }
        self.previous = Some(error);
        Ok(())
    }
}

fn miss_of(status: &Status) -> Miss<'_> {
    if is_transport_failure(status) {
        return Miss::Unreached;
    }
    match status.metadata().get(LEADER_KEY) {
        Some(leader) if !status.metadata().contains_key(forwarding::NO_ROUTE) => {
            Miss::Redirected(leader.to_str().ok().filter(|leader| !leader.is_empty()))
        }
        _ => Miss::Unavailable,
    }
}

/// Returns whether the attempt certainly had no effect: it failed to connect, or a follower redirected it.
fn had_no_effect(status: &Status) -> bool {
    status.metadata().contains_key(LEADER_KEY) || forwarding::is_connect_failure(status)
}

/// Adapts a call on the `Meta` service to a bare channel.
fn on_meta<Fut>(mut call: impl FnMut(Grpc<Channel>) -> Fut) -> impl FnMut(Channel) -> Fut {
    move |channel| call(Grpc::new(channel).max_decoding_message_size(RESPONSE_BYTES_MAX))
}

#[cfg(test)]
mod tests {
    use tonic::ConnectError;

    use super::*;
    use crate::reason::Reason;

    #[tokio::test(start_paused = true)]
    async fn the_next_call_avoids_a_node_that_consumed_the_entire_timeout() {
        let meta = MetaClient::new(&["a:1".to_owned(), "b:1".to_owned()]).expect("addresses");
        let limit = Duration::from_millis(200);
        let call = meta.call(CallTimeouts { per_try: limit, total: limit }, |_| {
            pending::<Result<Response<()>, Status>>()
        });
        assert_eq!(call.await.expect_err("unanswered").code, MetaCode::TimedOut);
        assert_eq!(meta.current_node(), "b:1");
    }

    #[tokio::test]
    async fn a_refused_call_returns_the_reason() {
        let meta = MetaClient::new(&["a:1".to_owned()]).expect("an address");
        let limit = Duration::from_secs(10);
        let refusal = Reason::KeysChanged.attach_to(Status::failed_precondition("outdated"));
        let call = meta.call(CallTimeouts { per_try: limit, total: limit }, |_| {
            std::future::ready(Err::<Response<()>, _>(refusal.clone()))
        });
        assert_eq!(call.await.expect_err("refused").reason, Reason::KeysChanged);
    }

    /// Returns the error code of a call whose attempts receive `answers` in order.
    async fn call_answered(answers: Vec<Status>) -> MetaCode {
        let meta = MetaClient::new(&["a:1".to_owned(), "b:1".to_owned()]).expect("addresses");
        let limit = Duration::from_secs(10);
        let mut answers = answers.into_iter();
        let error = meta.call(CallTimeouts { per_try: limit, total: limit }, |_| {
            let answer = answers.next().expect("no more tries than answers");
            async move { Err::<Response<()>, _>(answer) }
        });
        error.await.expect_err("refused").code
    }

    #[tokio::test(start_paused = true)]
    async fn a_cluster_that_refuses_until_the_timeout_is_unreachable() {
        let meta = MetaClient::new(&["a:1".to_owned()]).expect("addresses");
        let limit = Duration::from_millis(200);
        let call = meta.call(CallTimeouts { per_try: limit, total: limit }, |_| async {
            sleep(Duration::from_millis(30)).await;
            Err::<Response<()>, _>(Status::unavailable("no leader"))
        });
        assert_eq!(call.await.expect_err("refused").code, MetaCode::Unreachable);
    }

    #[tokio::test]
    async fn a_create_retried_after_a_lost_reply_does_not_report_a_name_conflict() {
        let taken = || Status::already_exists("volume v exists");
        let mut elsewhere = Status::unavailable("does not lead");
        elsewhere.metadata_mut().insert(LEADER_KEY, "".parse().expect("ASCII"));
        let lost = Status::unavailable("connection reset");
        let nobody = Status::from_error(Box::new(ConnectError("refused".into())));
        assert_eq!(call_answered(vec![taken()]).await, MetaCode::Exists);
        assert_eq!(call_answered(vec![elsewhere, taken()]).await, MetaCode::Exists);
        assert_eq!(call_answered(vec![nobody, taken()]).await, MetaCode::Exists);
        assert_eq!(call_answered(vec![lost, taken()]).await, MetaCode::Unknown);
    }

    #[tokio::test]
    async fn any_refusal_after_a_lost_reply_may_have_taken_effect() {
        let meta = MetaClient::new(&["a:1".to_owned()]).expect("an address");
        let limit = Duration::from_secs(10);
        for is_reply_lost in [false, true] {
            let mut lost = is_reply_lost.then(|| Status::unavailable("connection reset"));
            let call = meta.call_service(CallTimeouts { per_try: limit, total: limit }, |_| {
                let answer = lost.take().unwrap_or_else(|| Status::not_found("no snapshot s"));
                async move { Err::<Response<()>, _>(answer) }
            });
            let error = call.await.expect_err("refused");
            assert_eq!(error.code, MetaCode::NotFound);
            assert_eq!(error.may_have_taken_effect(), is_reply_lost);
        }
    }

    #[tokio::test]
    async fn a_delete_retried_after_a_lost_reply_does_not_report_not_found() {
        let meta = MetaClient::new(&["a:1".to_owned()]).expect("an address");
        let limit = Duration::from_secs(10);
        for (answers, code) in [(1, MetaCode::NotFound), (2, MetaCode::Unknown)] {
            let mut left = answers;
            let error = meta.call_to_remove(CallTimeouts { per_try: limit, total: limit }, |_| {
                left -= 1;
                let lost = Status::unavailable("connection reset");
                let answer = if left > 0 { lost } else { Status::not_found("no volume v") };
                async move { Err::<Response<()>, _>(answer) }
            });
            assert_eq!(error.await.expect_err("refused").code, code);
        }
    }

    /// Serves HTTP/2 just far enough to reset every request with the error code `reason`.
    async fn reset_requests(mut socket: tokio::net::TcpStream, reason: u8) -> std::io::Result<()> {
        use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
        const HEADERS: u8 = 1;
        const RST_STREAM: u8 = 3;
        const SETTINGS: u8 = 4;
        let mut preface = [0; 24];
        let mut header = [0; 9];
        socket.read_exact(&mut preface).await?;
        socket.write_all(&[0, 0, 0, SETTINGS, 0, 0, 0, 0, 0]).await?;
        loop {
            socket.read_exact(&mut header).await?;
            let length = u32::from_be_bytes([0, header[0], header[1], header[2]]);
            socket.read_exact(&mut vec![0; length as usize]).await?;
            if header[3] == HEADERS {
                let reset = [&[0, 0, 4, RST_STREAM, 0], &header[5..], &[0, 0, 0, reason]];
                socket.write_all(&reset.concat()).await?;
            }
        }
    }

    #[tokio::test]
    async fn no_http2_error_is_taken_for_a_refusal() {
        for reason in 0..=13 {
            let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("a port");
            let address = listener.local_addr().expect("bound").to_string();
            tokio::spawn(async move { reset_requests(listener.accept().await?.0, reason).await });
            let mut meta = Grpc::new(endpoint(&address).expect("valid").connect_lazy());
            let status = meta.status(rpc::StatusRequest {}).await.expect_err("reset");
            assert_eq!(MetaError::from(&status).code, MetaCode::Unreachable, "{status:?}");
        }
        let full = Status::resource_exhausted("no server has room");
        assert_eq!(MetaError::from(&full).code, MetaCode::NoRoom);
    }
}
