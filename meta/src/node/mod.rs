//! A meta node: start-up, shutdown, the listener and the upkeep of its own process.

mod accept;
mod change_log;
mod file_reserve;
mod join;
mod membership;
pub(crate) mod metrics;
mod preference;
mod prober;
mod pulse;
mod renewal;
mod revocations;
mod succession;
mod tasks;
mod watchdog;

use std::{future::Future, net::SocketAddr, sync::Arc, time::Duration};

use futures::{TryStreamExt as _, future::BoxFuture};
use openraft::async_runtime::watch::WatchReceiver;
use tidewater_proto::{
    ids::MetaId,
    rpc::{self, raft_server::RaftServer},
    tls::{self, Credentials},
};
use tokio::{net::TcpListener, task::JoinHandle};
use tokio_util::sync::{CancellationToken, DropGuard};
use tonic::transport::Server;

use self::metrics::MetaMetrics;
use crate::{
    config::{ConfigError, MetaConfig},
    consensus::Consensus,
    diagnosis::checks::backups,
    environment::System,
    health::standbys,
    raft::{
        Raft, acknowledged, backup,
        live::Live,
        log::LogStore,
        machine::Machine,
        network::{Factory, MESSAGE_BYTES_MAX},
        origin::Origin,
        peers::Peers,
        service::RaftService,
        store::{Store, StoreError},
    },
    service::{
        self,
        access::{Accepted, Forwarder},
        handles::Handles,
    },
    state::quota,
    telemetry::{Telemetry, TelemetryConfig},
    threads::{self, Executors, Threads},
};

/// Grace period for in-flight requests at shutdown, and the interval between slow-shutdown warnings.
const STOP_TIMEOUT: Duration = Duration::from_secs(2);

/// Time allowed for the snapshot at an orderly stop.
const LAST_SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(10);

/// Interval between HTTP/2 keepalive pings to clients.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(10);

/// Cancelled calls that may await the server on one connection. A gateway's volumes share a connection, and their calls
/// can time out together.
const PENDING_RESETS_MAX: usize = 1_024;

/// Why a meta node cannot serve.
#[derive(Debug, thiserror::Error)]
pub enum MetaError {
    /// The configuration is invalid.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// The data directory cannot be opened.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The listen address is in use or is not local.
    #[error("cannot listen on {address}: {source}")]
    Listen {
        /// The configured address.
        address: SocketAddr,
        /// The underlying error.
        source: std::io::Error,
    },
    /// The operating system refused the resources for a runtime.
    #[error("cannot start the threads of the meta node: {0}")]
    Threads(std::io::Error),
    /// The Raft core stopped: its storage failed.
    #[error("raft stopped: {reason}")]
    Raft {
        /// The error reported by openraft.
        reason: String,
    },
    /// The gRPC server stopped.
    #[error("server stopped: {0}")]
    Server(#[from] tonic::transport::Error),
    /// The gRPC server exited unexpectedly.
    #[error("gRPC server exited unexpectedly")]
    ServerGone,
}

/// A running meta node. Dropping it starts a shutdown on its original runtime; [`stop`](Self::stop) also
/// waits for completion. The database is closed once the node has stopped or its runtime has been dropped.
pub struct MetaNode {
    pub(crate) node: Arc<Handles>,
    address: SocketAddr,
    /// `None` after [`Self::failed`] has reported the server's exit.
    server: Option<JoinHandle<Result<(), tonic::transport::Error>>>,
    /// Named background tasks. Each returns once the node is closing.
    tasks: Vec<(JoinHandle<()>, &'static str)>,
    closed: CancellationToken,
    _closing: DropGuard,
    threads: Threads,
}

impl MetaNode {
    /// Recovers from the data directory and serves. Raft runs on the caller's tokio runtime, so the caller must not block it.
    pub async fn start(config: MetaConfig) -> Result<Self, MetaError> {
        Self::start_with_telemetry(config, TelemetryConfig::default()).await
    }

    /// Like [`start`](Self::start), with other telemetry settings than the defaults.
    pub async fn start_with_telemetry(
        config: MetaConfig,
        telemetry: TelemetryConfig,
    ) -> Result<Self, MetaError> {
        Self::start_boxed(config, telemetry).await
    }

    /// The body of an `async fn` is compiled in each crate that awaits it. Boxing keeps the server in this crate.
    #[inline(never)]
    fn start_boxed(
        config: MetaConfig,
        telemetry: TelemetryConfig,
    ) -> BoxFuture<'static, Result<Self, MetaError>> {
        Box::pin(async move {
            config.validate()?;
            let store = Store::open(&config.dir, config.node)?;
            let closed = store.closed();
            let started = Self::start_on(config, telemetry, store).await;
            if started.is_err() {
                // Wait for the database to close, so that the caller can reopen the directory.
                closed.cancelled().await;
            }
            started
        })
    }

    async fn start_on(
        config: MetaConfig,
        telemetry: TelemetryConfig,
        store: Store,
    ) -> Result<Self, MetaError> {
        let closed = store.closed();
        let threads = Threads::start().map_err(MetaError::Threads)?;
        let peers = Arc::new(Peers::new(Duration::from_millis(config.election_max_ms)));
        peers.acknowledged.load(&store)?;
        let log = LogStore::new(store.clone(), Arc::clone(&peers.timing))?;
        let (machine, live) = Machine::open(store.clone())?;
        check_cluster(&config, &live)?;
        let origin = Origin { live: Arc::clone(&live), logged: log.logged() };
        let listener = TcpListener::bind(config.listen)
            .await
            .map_err(|source| MetaError::Listen { address: config.listen, source })?;
        let address = listener
            .local_addr()
            .map_err(|source| MetaError::Listen { address: config.listen, source })?;
        let credentials = tls::current().map_err(|error| MetaError::Listen {
            address: config.listen,
            source: std::io::Error::other(error),
        })?;
        if let Some(credentials) = &credentials {
            credentials.cache_in(&config.dir);
            revocations::adopt(credentials, &live, 0);
        }
        let snapshots = machine.snapshots();
        let raft_config = Arc::new(config.raft().map_err(ConfigError::from)?);
        let disk = Arc::clone(store.disk());
        let network = Factory {
            from: config.node,
            origin: origin.clone(),
            peers: Arc::clone(&peers),
            disk: Arc::clone(&disk),
            sync_timeout: config.sync_timeout(),
            heartbeat_timeout: Duration::from_millis(config.election_max_ms),
        };
        let raft = Raft::new(config.node, raft_config, network, log, machine)
            .await
            .map_err(|fatal| MetaError::Raft { reason: fatal.to_string() })?;
        let telemetry = Telemetry::new(&config.dir, telemetry);
        let clients = Arc::default();
        let consensus = Consensus::new(
            config.node,
            raft.clone(),
            live,
            Arc::clone(&peers),
            Arc::clone(&disk),
            Arc::clone(&clients),
            System::new(),
        );
        let dir = config.dir.clone();
        let is_stale = false.into();
        let node = Arc::new(Handles::new(config, consensus, clients, telemetry));
        let raft_service = RaftService {
            node: node.consensus.id,
            origin,
            raft,
            peers,
            dir,
            disk,
            is_stale,
            snapshots,
        };
        let executors = threads.executors.clone();
        let tasks = tasks::spawn_all(&node, store, &executors);
        let server = serve(Arc::clone(&node), raft_service, listener, credentials, executors);
        let server = Some(tokio::spawn(server));
        tracing::info!(node = %MetaId(node.consensus.id), %address, "meta node started");
        let guard = node.consensus.closing.clone().drop_guard();
        Ok(Self { node, address, server, tasks, closed, _closing: guard, threads })
    }

    /// The bound listen address.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Returns the current metrics.
    pub fn metrics(&self) -> MetaMetrics {
        MetaMetrics::of(&self.node.consensus, &self.node.fleet)
    }

    /// Returns a metrics callback that does not borrow the node or keep it alive.
    pub fn metrics_source(&self) -> impl Fn() -> MetaMetrics + Send + Sync + 'static {
        self.source(|node| {
            MetaMetrics::of(&node.consensus, &node.fleet)
                .with_iscsi(&node.consensus, &node.failover)
        })
    }

    /// Like [`metrics_source`](Self::metrics_source), for the time until each growing server, tier and the cluster
    /// is full. Each entry has the scope (`server`, `tier` or `cluster`), the name and the time.
    pub fn time_to_full_source(
        &self,
    ) -> impl Fn() -> Vec<(&'static str, String, Duration)> + Send + Sync + 'static {
        self.source(|node| {
            let map = Arc::clone(&node.fleet.overview().forecasts.space);
            let times = map.usages.iter().filter_map(|(scope, &usage)| {
                let (kind, name) = scope.labels();
                Some((kind, name, map.time_to_full(usage)?))
            });
            times.collect()
        })
    }

    /// Like [`metrics_source`](Self::metrics_source), for the number of health findings. There is an entry for each
    /// code, with its severity, while this node leads, and none otherwise.
    pub fn findings_source(
        &self,
    ) -> impl Fn() -> Vec<(&'static str, rpc::Severity, u64)> + Send + Sync + 'static {
        self.leader_source(|node| node.reviewer.totals())
    }

    /// Like [`metrics_source`](Self::metrics_source), for each volume with a recorded or an expected backup. There are
    /// no entries unless this node leads.
    pub fn backups_source(
        &self,
    ) -> impl Fn() -> Vec<(String, rpc::BackupStatus)> + Send + Sync + 'static {
        self.leader_source(|node| {
            backups::statuses(&node.consensus.view().state, node.consensus.wall_ms())
        })
    }

    /// Like [`metrics_source`](Self::metrics_source), for each backup repository whose checks have been reported. There
    /// are no entries unless this node leads.
    pub fn repository_checks_source(
        &self,
    ) -> impl Fn() -> Vec<rpc::RepositoryCheck> + Send + Sync + 'static {
        self.leader_source(|node| backups::repository_checks(&node.consensus.view().state))
    }

    /// Like [`metrics_source`](Self::metrics_source), for each standby. There are no entries unless this node leads.
    pub fn standbys_source(&self) -> impl Fn() -> Vec<rpc::Standby> + Send + Sync + 'static {
        self.leader_source(|node| {
            standbys::statuses(&node.consensus.view().state, node.consensus.wall_ms())
        })
    }

    /// Like [`metrics_source`](Self::metrics_source), for each volume with an IOPS or bandwidth limit. There are no
    /// entries unless this node leads.
    pub fn limits_source(
        &self,
    ) -> impl Fn() -> Vec<(String, rpc::VolumeLimits, rpc::Throttling)> + Send + Sync + 'static
    {
        self.source(|node| metrics::limited_volumes(&node.consensus, &node.telemetry))
    }

    /// Like [`metrics_source`](Self::metrics_source), for each volume that one host is reading: its name, and the share
    /// of its reads that the nearest servers answer. There are no entries unless this node leads.
    pub fn local_reads_source(&self) -> impl Fn() -> Vec<(String, f64)> + Send + Sync + 'static {
        self.leader_source(|node| {
            let shares = node.predictor.estimates().local_reads;
            let state = &node.consensus.view().state;
            let named = |(id, share)| Some((state.volumes.get(&id)?.name.clone(), share));
            shares.into_iter().filter_map(named).collect()
        })
    }

    /// Like [`metrics_source`](Self::metrics_source), for each volume's Data Affinity Score. There are no entries unless
    /// this node leads.
    pub fn scores_source(&self) -> impl Fn() -> Vec<(String, f64)> + Send + Sync + 'static {
        self.leader_source(|node| {
            let scores = node.predictor.volume_scores();
            let state = &node.consensus.view().state;
            let named = |(id, score)| {
                let row = state.volumes.get(&id).filter(|row| row.trashed.is_none())?;
                Some((row.name.clone(), score))
            };
            scores.into_iter().filter_map(named).collect()
        })
    }

    /// Like [`metrics_source`](Self::metrics_source), for each quota. There are no entries unless this node leads.
    pub fn quotas_source(&self) -> impl Fn() -> Vec<rpc::Quota> + Send + Sync + 'static {
        self.leader_source(|node| quota::list(&node.consensus.view().state))
    }

    /// Like [`metrics_source`](Self::metrics_source), for the cluster's processes that serve metrics, including those
    /// that are down. Every node knows them.
    pub fn targets_source(
        &self,
    ) -> impl Fn() -> Vec<metrics::ScrapeTarget> + Send + Sync + 'static {
        self.source(|node| metrics::scrape_targets(&node.consensus))
    }

    /// A callback that returns the default once the node is gone.
    fn source<T: Default, F: Fn(&Handles) -> T>(&self, read: F) -> impl Fn() -> T + use<T, F> {
        let node = Arc::downgrade(&self.node);
        move || node.upgrade().map(|node| threads::as_pass(|| read(&node))).unwrap_or_default()
    }

    /// A callback that returns no entries unless this node leads.
    fn leader_source<T>(&self, read: fn(&Handles) -> Vec<T>) -> impl Fn() -> Vec<T> + use<T> {
        self.source(move |node| {
            let leads = metrics::leads(&node.consensus, &node.consensus.metrics());
            if leads { read(node) } else { Vec::new() }
        })
    }

    /// Waits for a fatal error and returns it.
    pub async fn failed(&mut self) -> MetaError {
        let raft = raft_failed(&self.node);
        let Some(server) = &mut self.server else { return raft.await };
        let ended = tokio::select! {
            error = raft => return error,
            ended = server => ended,
        };
        self.server = None;
        match ended {
            Ok(Err(error)) => MetaError::Server(error),
            Ok(Ok(())) | Err(_) => MetaError::ServerGone,
        }
    }

    /// Takes a snapshot, stops serving and waits for the database to close. Exiting with RocksDB open aborts
    /// the process.
    pub async fn stop(self) {
        // The final snapshot serves as an up-to-date backup of a stopped cluster. A failed node cannot take a snapshot.
        let snapshot = backup::snapshot_now(&self.node.consensus.raft);
        if tokio::time::timeout(LAST_SNAPSHOT_TIMEOUT, snapshot).await.is_err() {
            tracing::warn!("timed out taking a snapshot; stopping without it");
        }
        self.node.consensus.closing.cancel();
        if let Some(mut server) = self.server
            && tokio::time::timeout(STOP_TIMEOUT, &mut server).await.is_err()
        {
            server.abort();
        }
        for (task, name) in self.tasks {
            if let Err(error) = task.await {
                tracing::warn!(%error, "{name} failed");
            }
        }
        drop(self.node);
        let threads = self.threads;
        if let Err(error) = tokio::task::spawn_blocking(|| drop(threads)).await {
            tracing::warn!(%error, "cannot stop the threads");
        }
        while tokio::time::timeout(STOP_TIMEOUT, self.closed.cancelled()).await.is_err() {
            tracing::warn!("still waiting for the data directory to close");
        }
    }
}

/// How long a stale node keeps refusing messages before it fails. The leader learns that the node is stale only from a
/// refusal. The first refusal may arrive after the heartbeat has timed out, because the node first syncs its marker
/// file.
const STALE_LINGER: Duration = Duration::from_secs(3);

async fn raft_failed(node: &Handles) -> MetaError {
    let raft = &node.consensus.raft;
    // This is the least frequently updated Raft channel, and it closes when the core exits.
    let mut role = raft.server_metrics();
    while role.changed().await.is_ok() {}
    if let Err(stale @ StoreError::RolledBack { .. }) = acknowledged::check_marker(&node.config.dir)
    {
        tokio::time::sleep(STALE_LINGER).await;
        return stale.into();
    }
    let ended = raft.metrics().borrow_watched().running_state.clone();
    let reason =
        ended.map_or_else(|fatal| fatal.to_string(), |()| "the Raft core exited".to_owned());
    MetaError::Raft { reason }
}

fn check_cluster(config: &MetaConfig, live: &Live) -> Result<(), StoreError> {
    let view = live.read();
    let (Some(row), Some(configured)) = (view.state.cluster(), &config.cluster) else {
        return Ok(());
    };
    if row.uuid != *configured {
        let found = row.uuid.clone();
        let configured = configured.clone();
        return Err(StoreError::OtherCluster { found, configured });
    }
    Ok(())
}

async fn serve(
    node: Arc<Handles>,
    raft: RaftService,
    listener: TcpListener,
    credentials: Option<Credentials>,
    executors: Executors,
) -> Result<(), tonic::transport::Error> {
    let closing = node.consensus.closing.clone();
    let raft = RaftServer::new(raft)
        .max_decoding_message_size(MESSAGE_BYTES_MAX)
        .max_encoding_message_size(MESSAGE_BYTES_MAX);
    let sockets = join::divert(
        Arc::clone(&node.consensus),
        Arc::clone(&node.issuing),
        accept::incoming(listener),
        credentials.clone(),
    );
    let incoming = tls::grpc::incoming(sockets, credentials.clone()).map_ok(Accepted);
    let forwarder = Forwarder::new(
        Arc::clone(&node.consensus),
        Arc::clone(&node.probed),
        Arc::clone(&node.warnings),
        credentials,
        executors,
    );
    let access = move |routes| forwarder.wrap(routes);
    Server::builder()
        .layer(tower::layer::layer_fn(access))
        .http2_keepalive_interval(Some(KEEPALIVE_INTERVAL))
        .http2_max_pending_accept_reset_streams(Some(PENDING_RESETS_MAX))
        .add_routes(service::routes(&node))
        .add_service(raft)
        .serve_with_incoming_shutdown(incoming, closing.cancelled_owned())
        .await
}

/// Serves a meta node until `shutdown` resolves or the node fails.
pub async fn run(
    config: MetaConfig,
    shutdown: impl Future<Output = ()> + Send,
) -> Result<(), MetaError> {
    let mut node = MetaNode::start(config).await?;
    let failed = tokio::select! {
        () = shutdown => None,
        error = node.failed() => Some(error),
    };
    node.stop().await;
    failed.map_or(Ok(()), Err)
}

#[cfg(test)]
mod tests {
    use super::*;

    const DEADLINE: Duration = Duration::from_mins(1);

    #[tokio::test(flavor = "multi_thread")]
    async fn a_stale_node_repeats_its_refusal_before_it_fails() {
        use tidewater_proto::{meta_client, reason::Reason, rpc::raft_client::RaftClient};

        let dir = tempfile::tempdir().expect("tempdir");
        let config = MetaConfig::new(1, ([127, 0, 0, 1], 0).into(), dir.path().to_owned());
        let mut node = MetaNode::start(config).await.expect("starts");
        let endpoint = meta_client::endpoint(&node.address().to_string()).expect("an address");
        let mut leader = RaftClient::new(endpoint.connect_lazy());
        let mut append = async || {
            let mut request = tonic::Request::new(rpc::RaftBytes::default());
            request.metadata_mut().insert(crate::raft::network::TO_NODE, 1.into());
            request.metadata_mut().insert("tidewater-floors", "1=7".parse().expect("ASCII"));
            let refusal = leader.append(request).await.expect_err("the log is empty");
            meta_client::MetaError::from(&refusal).reason
        };
        assert_eq!(append().await, Reason::LostEntries);
        let mut role = node.node.consensus.raft.server_metrics();
        while role.changed().await.is_ok() {}

        assert!(futures::FutureExt::now_or_never(Box::pin(node.failed())).is_none());
        assert_eq!(append().await, Reason::LostEntries);
        let failed = tokio::time::timeout(DEADLINE, node.failed()).await.expect("fails");
        assert!(format!("{failed:?}").contains("RolledBack"), "{failed:?}");
        node.stop().await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn raft_and_status_calls_continue_during_a_pass_over_the_state() {
        use tidewater_proto::{meta_client, rpc::meta_client::MetaClient};

        use crate::{
            raft::Metrics,
            state::command::{Command, Proposal},
        };

        let dir = tempfile::tempdir().expect("tempdir");
        let config = MetaConfig::new(1, ([127, 0, 0, 1], 0).into(), dir.path().to_owned());
        let node = MetaNode::start(config).await.expect("starts");
        let consensus = Arc::clone(&node.node.consensus);
        let raft = consensus.raft.clone();
        let alone = std::collections::BTreeMap::from([(1, openraft::BasicNode::new("x"))]);
        raft.initialize(alone).await.expect("a group of one");
        // The disk monitor moves blocking work off Raft's threads only after its first tick.
        consensus.disk.tick();
        while consensus.linearized().await.is_err() {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }

        let (began, has_begun) = tokio::sync::oneshot::channel();
        let (end, ended) = std::sync::mpsc::channel::<()>();
        node.threads.executors.work.spawn(async move {
            let view = consensus.view();
            began.send(view.revision().0).expect("awaited");
            ended.recv().ok();
        });
        let before = has_begun.await.expect("locks the state");
        // `apply` of the first entry waits for the pass, while Raft commits the second.
        for index in [before + 1, before + 2] {
            let command = Command::init("c".to_owned(), 1 << 20);
            let proposal = Proposal { now_ms: 1, command };
            raft.client_write_ff(proposal, None).await.expect("proposed");
            let is_committed = |metrics: &Metrics| {
                metrics.local_committed.is_some_and(|entry| entry.index >= index)
            };
            raft.wait(Some(DEADLINE)).metrics(is_committed, "a commit").await.expect("commits");
        }
        let endpoint = meta_client::endpoint(&node.address().to_string()).expect("an address");
        let endpoint = endpoint.keep_alive_timeout(DEADLINE).connect_timeout(DEADLINE);
        let mut client = MetaClient::new(endpoint.connect_lazy());
        let status = tokio::time::timeout(DEADLINE, client.status(rpc::StatusRequest {})).await;
        assert_eq!(status.expect("in time").expect("answers").into_inner().applied, before);
        drop((end, client));
        node.stop().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_node_fails_when_its_raft_core_ends_and_not_before() {
        let dir = tempfile::tempdir().expect("tempdir");
        let listen = ([127, 0, 0, 1], 0).into();
        let config = MetaConfig::new(1, listen, dir.path().to_owned());
        let mut node = MetaNode::start(config).await.expect("starts");
        let raft = node.node.consensus.raft.clone();
        raft.initialize(std::collections::BTreeMap::from([(1, openraft::BasicNode::new("x"))]))
            .await
            .expect("a group of one");
        let leads = |metrics: &openraft::RaftMetrics<_>| metrics.state.is_leader();
        raft.wait(Some(DEADLINE)).metrics(leads, "leads").await.expect("leads");
        assert!(futures::FutureExt::now_or_never(Box::pin(node.failed())).is_none());
        raft.shutdown().await.expect("stops");
        let failed = tokio::time::timeout(DEADLINE, node.failed()).await;
        assert!(matches!(failed, Ok(MetaError::Raft { .. })), "{failed:?}");
        node.stop().await;
    }
}
