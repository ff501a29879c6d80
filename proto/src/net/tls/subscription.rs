//! Keeps a process's revocation lists in step with those of its cluster, and reports the process to the meta leader.
//! The same thread renews the process's certificates.

use std::{
    sync::{Arc, Mutex, PoisonError, Weak},
    time::Duration,
};

use tokio::{
    sync::watch,
    time::{Instant, sleep},
};

use super::{Credentials, Role, renewal::Renewer, revocations::Revocations};
use crate::{
    clock, host_name,
    meta_client::{CallTimeouts, MetaClient, MetaError},
    rpc::{self, revocations_client::RevocationsClient},
};

const INTERVAL: Duration = Duration::from_secs(1);
/// Replaces [`INTERVAL`] until the cluster first answers a server, because the server accepts no TLS connections before then.
const FIRST_INTERVAL: Duration = Duration::from_millis(100);
/// Interval between refreshes of the meta nodes' addresses, and between offers of lists that the cluster left out.
const REFRESH: Duration = Duration::from_secs(30);
const TIMEOUTS: CallTimeouts =
    CallTimeouts { per_try: Duration::from_secs(2), total: Duration::from_secs(7) };

/// The kind of process that subscribes to the revocation lists.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum Subscriber {
    /// Accepts no TLS connections.
    #[default]
    Client,
    /// Accepts NBD clients.
    Gateway,
    /// Accepts data-plane connections, and reports in its heartbeats.
    Chunkserver,
}

/// Keeps the process subscribed to a cluster. All subscriptions to the same endpoints share one thread.
#[derive(Debug)]
pub struct Subscription {
    endpoints: Vec<String>,
}

/// The subscriptions of one set of credentials.
#[derive(Default)]
pub(super) struct Subscriptions {
    active: Mutex<Vec<Weak<Subscription>>>,
    progress: watch::Sender<Progress>,
}

#[derive(Clone, Copy, Default)]
struct Progress {
    subscriber: Subscriber,
    has_answer: bool,
}

impl Subscriptions {
    /// Waits until the process may accept connections. A server that was down during a publication would otherwise
    /// admit revoked certificates when it starts.
    pub(super) async fn ready(&self) {
        let mut progress = self.progress.subscribe();
        progress.wait_for(|now| now.has_answer || now.subscriber == Subscriber::Client).await.ok();
    }
}

impl Credentials {
    /// Enforces the revocation lists of the cluster at `endpoints`, and follows them until the result is dropped.
    /// From now on, a server accepts TLS connections only once the cluster has answered.
    ///
    /// # Errors
    ///
    /// Fails if an endpoint is malformed, or the thread cannot be started.
    pub fn subscribe(
        &self,
        endpoints: &[String],
        subscriber: Subscriber,
    ) -> Result<Arc<Subscription>, MetaError> {
        let subscriptions = self.subscriptions();
        if subscriber != Subscriber::Client {
            subscriptions.progress.send_modify(|progress| progress.subscriber = subscriber);
        }
        let mut active = subscriptions.active.lock().unwrap_or_else(PoisonError::into_inner);
        active.retain(|subscription| subscription.strong_count() > 0);
        let same = active.iter().filter_map(Weak::upgrade).find(|s| s.endpoints == endpoints);
        if let Some(subscription) = same {
            return Ok(subscription);
        }
        let subscription = Arc::new(Subscription { endpoints: endpoints.to_vec() });
        let follower = Follower {
            meta: Arc::new(MetaClient::with_credentials(endpoints, Some(self.clone()))?),
            is_renewing: false,
            credentials: self.clone(),
            hash: 0,
            published: None,
        };
        let weak = Arc::downgrade(&subscription);
        // The runtime is built on its own thread, because dropping one inside another runtime panics.
        let run = move || match tokio::runtime::Builder::new_current_thread().enable_all().build() {
            Ok(runtime) => runtime.block_on(follower.run(weak)),
            Err(error) => tracing::error!(%error, "cannot follow the cluster's revocation lists"),
        };
        let started = crate::thread::spawn("tls-revocations", run);
        started.map_err(|error| self.error(format!("cannot start a thread: {error}")))?;
        active.push(Arc::downgrade(&subscription));
        Ok(subscription)
    }
}

struct Follower {
    meta: Arc<MetaClient>,
    is_renewing: bool,
    credentials: Credentials,
    hash: u64,
    /// The cluster's lists, once it has answered.
    published: Option<Revocations>,
}

impl Follower {
    async fn run(mut self, subscription: Weak<Subscription>) {
        let progress = self.credentials.subscriptions().progress.clone();
        let started = Instant::now();
        let mut refreshed = Instant::now();
        while subscription.strong_count() > 0 {
            let Progress { subscriber, has_answer } = *progress.borrow();
            let is_reported = match subscriber {
                // Report a client only after it has run for a while. A short command would exit before anyone could act
                // on a health finding.
                Subscriber::Client => started.elapsed() >= INTERVAL,
                Subscriber::Gateway => true,
                Subscriber::Chunkserver => false,
            };
            let synced = self.sync(is_reported.then_some(subscriber)).await;
            if let Err(error) = &synced {
                tracing::debug!(%error, "cannot fetch the cluster's revocation lists");
            }
            // A refusal counts as an answer, because waiting would not change it.
            let is_answered = !synced.as_ref().is_err_and(MetaError::is_transient);
            if is_answered && !has_answer {
                progress.send_modify(|progress| progress.has_answer = true);
            }
            let is_due = synced.is_ok() && refreshed.elapsed() >= REFRESH;
            if is_due {
                refreshed = Instant::now();
                self.meta.refresh_nodes(TIMEOUTS).await;
            }
            if is_due || synced == Ok(true) {
                self.offer_missing().await;
            }
            let is_awaited = !has_answer && subscriber != Subscriber::Client;
            sleep(if is_awaited { FIRST_INTERVAL } else { INTERVAL }).await;
        }
    }

    /// Returns whether the cluster's lists are new to this process.
    async fn sync(&mut self, report_as: Option<Subscriber>) -> Result<bool, MetaError> {
        let process = report_as.map(|subscriber| rpc::ProcessReport {
            host: host_name::current(),
            pid: std::process::id(),
            wall_ms: clock::now_ms(),
            metrics_address: crate::health::metrics_address(),
            is_gateway: subscriber == Subscriber::Gateway,
            tls: Some(rpc::TlsHealth { published_hash: self.hash, ..self.credentials.health() }),
            clients: self.credentials.client_certificates(),
        });
        let request = rpc::SyncRevocationsRequest { hash: self.hash, process };
        let call = |channel| {
            let request = request.clone();
            async move { RevocationsClient::new(channel).sync_revocations(request).await }
        };
        let reply = self.meta.call_service(TIMEOUTS, call).await?;
        if reply.has_issuer && !self.is_renewing {
            self.is_renewing = true;
            // A slow renewal must not delay revocations. The task ends with this thread's runtime.
            tokio::spawn(keep_renewed(self.credentials.clone(), Arc::clone(&self.meta)));
        }
        if reply.hash == self.hash && self.published.is_some() {
            return Ok(false);
        }
        self.published = Some(self.credentials.adopt(&reply.pem)?);
        self.hash = reply.hash;
        Ok(true)
    }

    /// Publishes the revocation lists that this process received earlier but the cluster now lacks, as after a metadata restore.
    async fn offer_missing(&self) {
        let Some(published) = &self.published else { return };
        let missing = self.credentials.received().missing_from(published);
        if missing.is_empty() || self.credentials.identity().role != Role::Server {
            return;
        }
        let call = |channel| {
            let request = rpc::PublishRevocationsRequest { pem: missing.pem() };
            async move { RevocationsClient::new(channel).publish_revocations(request).await }
        };
        if let Err(error) = self.meta.call_service(TIMEOUTS, call).await {
            tracing::debug!(%error, "the cluster did not take back its revocation lists");
        }
    }
}

async fn keep_renewed(credentials: Credentials, meta: Arc<MetaClient>) {
    let mut renewer = Renewer::new(credentials);
    loop {
        renewer.tick(&meta).await;
        sleep(INTERVAL).await;
    }
}
