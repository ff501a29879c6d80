//! A meta node: shared state, start-up and shutdown.

mod accept;
mod change_log;
mod file_reserve;
mod join;
mod membership;
pub(crate) mod metrics;
mod revocations;
mod watchdog;

use std::{
    future::Future,
    net::SocketAddr,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use openraft::async_runtime::watch::WatchReceiver;
use tidewater_proto::{
    ids::ServerId,
    rpc::{self, meta_server::MetaServer, raft_server::RaftServer},
    tls::{self, Credentials},
};
use tokio::{net::TcpListener, task::JoinHandle};
use tokio_util::sync::{CancellationToken, DropGuard};
use tonic::transport::Server;

use self::metrics::MetaMetrics;
use crate::{
    config::{ConfigError, MetaConfig},
    environment::{Environment, System},
    health::{
        detector::{Detector, Heartbeat, Millis},
        holders::Holders,
        lineage::Registrations,
        lost::LostReplicas,
        mounts::MountReports,
        processes::Processes,
        warnings::{self, Warnings},
    },
    leader::absence::AbsenceLeases,
    raft::{
        Raft, acknowledged, backup,
        disk::DiskMonitor,
        live::Live,
        log::LogStore,
        machine::Machine,
        network::{Factory, MESSAGE_BYTES_MAX},
        origin::Origin,
        peers::Peers,
        service::RaftService,
        store::{Store, StoreError},
    },
    service::{self, MetaService, access::Authorized},
    telemetry::{self, TelemetryConfig},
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

/// State shared by the request handlers and the leader loop. Tests substitute another
/// [`Group`](group::Group).
pub(crate) struct Node<G = Raft> {
    pub(crate) id: u64,
    pub(crate) config: MetaConfig,
    pub(crate) raft: G,
    pub(crate) live: Arc<Live>,
    /// Cancelled at shutdown, which interrupts every wait.
    pub(crate) closing: CancellationToken,
    pub(crate) warnings: Warnings,
    pub(crate) probed: health::peers::Probed,
    pub(crate) peers: Arc<Peers>,
    pub(crate) disk: Arc<DiskMonitor>,
    shortages: health::resources::ClientShortages,
    pub(crate) snapshotter: snapshot::Snapshotter,
    pub(crate) jobs: jobs::Jobs,
    surveys: survey::Surveys,
    pub(crate) telemetry: telemetry::Telemetry,
    pub(crate) shares: crate::service::shares::ShareCache,
    pub(crate) predictor: predictor::Predictor,
    pub(crate) tiering: tiering::Tiering,
    pub(crate) coding: erasure::Usages,
    pub(crate) failover: failover::Failover,
    /// Held while revocation lists are merged and proposed.
    pub(crate) publishing: tokio::sync::Mutex<()>,
    // Shared between request tasks and the leader loop. These locks are never held across an await.
    detector: Mutex<Detector>,
    absence: Mutex<AbsenceLeases>,
    holders: Mutex<Holders>,
    mounts: Mutex<MountReports>,
    lost: Mutex<LostReplicas>,
    processes: Mutex<Processes>,
    registrations: Mutex<Registrations>,
    environment: Box<dyn Environment>,
}

impl<G> Node<G> {
    pub(crate) fn new(
        config: MetaConfig,
        raft: G,
        live: Arc<Live>,
        environment: impl Environment,
    ) -> Self {
        Self {
            id: config.node,
            detector: Mutex::new(Detector::new(config.server_dead_after_ms, environment.now())),
            telemetry: telemetry::Telemetry::new(&config.dir, TelemetryConfig::default()),
            shares: crate::service::shares::ShareCache::default(),
            config,
            raft,
            live,
            closing: CancellationToken::new(),
            warnings: Warnings::default(),
            probed: health::peers::Probed::default(),
            snapshotter: snapshot::Snapshotter::default(),
            jobs: jobs::Jobs::default(),
            surveys: survey::Surveys::default(),
            peers: Arc::default(),
            disk: Arc::default(),
            shortages: health::resources::ClientShortages::default(),
            predictor: predictor::Predictor::default(),
            tiering: tiering::Tiering::default(),
            coding: erasure::Usages::default(),
            failover: failover::Failover::default(),
            absence: Mutex::default(),
            holders: Mutex::default(),
            mounts: Mutex::default(),
            lost: Mutex::default(),
            processes: Mutex::default(),
            publishing: tokio::sync::Mutex::default(),
            registrations: Mutex::default(),
            environment: Box::new(environment),
        }
    }

    /// See [`Environment::now`].
    pub(crate) fn now(&self) -> Millis {
        self.environment.now()
    }

    /// See [`Environment::wall_ms`].
    pub(crate) fn wall_ms(&self) -> u64 {
        self.environment.wall_ms()
    }

    /// See [`Environment::unique_name`].
    pub(crate) fn unique_name(&self) -> String {
        self.environment.unique_name()
    }

    pub(crate) fn detector(&self) -> MutexGuard<'_, Detector> {
        self.detector.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Take the view's lock first.
    pub(crate) fn holders(&self) -> MutexGuard<'_, Holders> {
        self.holders.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn mounts(&self) -> MutexGuard<'_, MountReports> {
        self.mounts.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn lost(&self) -> MutexGuard<'_, LostReplicas> {
        self.lost.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn processes(&self) -> MutexGuard<'_, Processes> {
        self.processes.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn registrations(&self) -> MutexGuard<'_, Registrations> {
        self.registrations.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records a heartbeat received as leader in `term`, which the leader loop may not have observed yet.
    pub(crate) fn heard(&self, term: u64, server: ServerId, beat: Heartbeat) {
        let (mut detector, now) = (self.detector(), self.now());
        detector.lead(term, now);
        detector.heard(server, now, beat);
    }

    pub(crate) fn absence(&self) -> MutexGuard<'_, AbsenceLeases> {
        self.absence.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Node {
    /// The first findings of each code that this node has raised.
    pub(crate) fn current_warnings(&self) -> Vec<rpc::Warning> {
        warnings::listed(&health::raised(self))
    }
}

/// A running meta node. Dropping it starts a shutdown on its original runtime; [`stop`](Self::stop) also
/// waits for completion. The database is closed once the node has stopped or its runtime has been dropped.
pub struct MetaNode {
    pub(crate) node: Arc<Node>,
    address: SocketAddr,
    /// `None` after [`Self::failed`] has reported the server's exit.
    server: Option<JoinHandle<Result<(), tonic::transport::Error>>>,
    /// Named background tasks. Each returns once the node is closing.
    tasks: Vec<(JoinHandle<()>, &'static str)>,
    closed: CancellationToken,
    _closing: DropGuard,
}

impl MetaNode {
    /// Recovers from the data directory and serves. Runs on the caller's tokio runtime.
    pub async fn start(config: MetaConfig) -> Result<Self, MetaError> {
        Self::start_with_telemetry(config, TelemetryConfig::default()).await
    }

    /// Like [`start`](Self::start), with other telemetry settings than the defaults.
    pub async fn start_with_telemetry(
        config: MetaConfig,
        telemetry: TelemetryConfig,
    ) -> Result<Self, MetaError> {
        config.validate()?;
        let store = Store::open(&config.dir, config.node)?;
        let closed = store.closed();
        let started = Self::start_on(config, telemetry, store).await;
        if started.is_err() {
            // Wait for the database to close, so that the caller can reopen the directory.
            closed.cancelled().await;
        }
        started
    }

    async fn start_on(
        config: MetaConfig,
        telemetry: TelemetryConfig,
        store: Store,
    ) -> Result<Self, MetaError> {
        let closed = store.closed();
        let peers = Arc::new(Peers::default());
        peers.acknowledged.load(&store)?;
        let log = LogStore::new(store.clone())?;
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
            append_timeout: config.append_timeout(),
        };
        let raft = Raft::new(config.node, raft_config, network, log, machine)
            .await
            .map_err(|fatal| MetaError::Raft { reason: fatal.to_string() })?;
        let telemetry = telemetry::Telemetry::new(&config.dir, telemetry);
        let node = Node::new(config, raft, live, System::new());
        let node = Arc::new(Node {
            peers: Arc::clone(&peers),
            disk: Arc::clone(&disk),
            telemetry,
            ..node
        });
        let (raft, dir, is_stale) = (node.raft.clone(), node.config.dir.clone(), false.into());
        let raft_service =
            RaftService { node: node.id, origin, raft, peers, dir, disk, is_stale, snapshots };
        let server =
            Some(tokio::spawn(serve(Arc::clone(&node), raft_service, listener, credentials)));
        let tasks = vec![
            (tokio::spawn(leader::run(Arc::clone(&node))), "leader loop"),
            (tokio::spawn(create_snapshots(Arc::clone(&node))), "snapshots"),
            (tokio::spawn(watchdog::run(Arc::clone(&node), store.clone())), "disk watchdog"),
            (tokio::spawn(membership::run(Arc::clone(&node), store)), "membership"),
            (tokio::spawn(change_log::run(Arc::clone(&node))), "change log"),
            (tokio::spawn(placement::run(Arc::clone(&node))), "placement"),
            (tokio::spawn(snapshot::run(Arc::clone(&node))), "volume snapshots"),
            (tokio::spawn(jobs::run(Arc::clone(&node))), "jobs"),
            (tokio::spawn(join::run(Arc::clone(&node))), "join tokens"),
            (tokio::spawn(holders::run(Arc::clone(&node))), "attachment expiry"),
            (tokio::spawn(telemetry::run(Arc::clone(&node))), "telemetry"),
            (tokio::spawn(predictor::run(Arc::clone(&node))), "predictor"),
            (tokio::spawn(space::run(Arc::clone(&node))), "space forecast"),
            (tokio::spawn(tiering::run(Arc::clone(&node))), "tiering"),
            (tokio::spawn(erasure::run(Arc::clone(&node))), "erasure coding"),
            (tokio::spawn(failover::run(Arc::clone(&node))), "failover"),
            (tokio::spawn(revocations::run(Arc::clone(&node))), "revocation lists"),
            (tokio::spawn(health::run(Arc::clone(&node))), "health"),
            (tokio::spawn(close(Arc::clone(&node))), "shutdown"),
        ];
        tracing::info!(node = node.id, %address, "meta node started");
        let guard = node.closing.clone().drop_guard();
        Ok(Self { node, address, server, tasks, closed, _closing: guard })
    }

    /// The bound listen address.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Returns the current metrics.
    pub fn metrics(&self) -> MetaMetrics {
        MetaMetrics::of(&self.node)
    }

    /// Returns a metrics callback that does not borrow the node or keep it alive.
    pub fn metrics_source(&self) -> impl Fn() -> MetaMetrics + Send + Sync + 'static {
        let node = Arc::downgrade(&self.node);
        move || node.upgrade().map(|node| MetaMetrics::of(&node)).unwrap_or_default()
    }

    /// Like [`metrics_source`](Self::metrics_source), for the time until each growing server, tier and the cluster
    /// is full. Each entry has the scope (`server`, `tier` or `cluster`), the name and the time.
    pub fn time_to_full_source(
        &self,
    ) -> impl Fn() -> Vec<(&'static str, String, Duration)> + Send + Sync + 'static {
        let node = Arc::downgrade(&self.node);
        move || {
            let map = node.upgrade().map(|node| Arc::clone(node.detector().space_map()));
            let map = map.unwrap_or_default();
            let times = map.usages.iter().filter_map(|(scope, &usage)| {
                let (kind, name) = scope.labels();
                Some((kind, name, map.time_to_full(usage)?))
            });
            times.collect()
        }
    }

    /// Like [`metrics_source`](Self::metrics_source), for the number of health findings. There is an entry for each
    /// code, with its severity, while this node leads, and none otherwise.
    pub fn findings_source(
        &self,
    ) -> impl Fn() -> Vec<(&'static str, rpc::Severity, u64)> + Send + Sync + 'static {
        let node = Arc::downgrade(&self.node);
        move || {
            let leader = node.upgrade().filter(|node| {
                let raft = node.raft.metrics().borrow_watched().clone();
                metrics::leads(node, &raft)
            });
            leader.map(|node| health::totals(&node)).unwrap_or_default()
        }
    }

    /// Like [`metrics_source`](Self::metrics_source), for each volume with a recorded or an expected backup. There are
    /// no entries unless this node leads.
    pub fn backups_source(
        &self,
    ) -> impl Fn() -> Vec<(String, rpc::BackupStatus)> + Send + Sync + 'static {
        let node = Arc::downgrade(&self.node);
        move || {
            let Some(node) = node.upgrade() else { return Vec::new() };
            let raft = node.raft.metrics().borrow_watched().clone();
            if !metrics::leads(&node, &raft) {
                return Vec::new();
            }
            let view = node.live.read();
            crate::health::backups::statuses(&view.state, node.wall_ms())
        }
    }

    /// Like [`metrics_source`](Self::metrics_source), for each volume with an IOPS or bandwidth limit. There are no
    /// entries unless this node leads.
    pub fn limits_source(
        &self,
    ) -> impl Fn() -> Vec<(String, rpc::VolumeLimits, rpc::Throttling)> + Send + Sync + 'static
    {
        let node = Arc::downgrade(&self.node);
        move || node.upgrade().map(|node| metrics::limited_volumes(&node)).unwrap_or_default()
    }

    /// Like [`metrics_source`](Self::metrics_source), for each quota. There are no entries unless this node leads.
    pub fn quotas_source(&self) -> impl Fn() -> Vec<rpc::Quota> + Send + Sync + 'static {
        let node = Arc::downgrade(&self.node);
        move || node.upgrade().map(|node| metrics::quotas(&node)).unwrap_or_default()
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
        // The snapshot is a current backup of a stopped cluster. A failed node cannot take one.
        let snapshot = backup::snapshot_now(&self.node.raft);
        if tokio::time::timeout(LAST_SNAPSHOT_TIMEOUT, snapshot).await.is_err() {
            tracing::warn!("timed out taking a snapshot; stopping without it");
        }
        self.node.closing.cancel();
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
        while tokio::time::timeout(STOP_TIMEOUT, self.closed.cancelled()).await.is_err() {
            tracing::warn!("still waiting for the data directory to close");
        }
    }
}

/// Stops the Raft core at shutdown, releasing its handle on the data directory.
async fn close(node: Arc<Node>) {
    node.closing.cancelled().await;
    if let Err(error) = node.raft.shutdown().await {
        tracing::warn!(%error, "raft did not shut down cleanly");
    }
}

/// Takes periodic snapshots even if the log is short, because backups are copied from the latest snapshot.
async fn create_snapshots(node: Arc<Node>) {
    let interval = Duration::from_millis(node.config.snapshot_interval_ms);
    loop {
        tokio::select! {
            () = tokio::time::sleep(interval) => {}
            () = node.closing.cancelled() => return,
        }
        let is_due = {
            let metrics = node.raft.metrics();
            let metrics = metrics.borrow_watched();
            metrics.last_applied > metrics.snapshot
        };
        if is_due && let Err(error) = node.raft.trigger().snapshot().await {
            tracing::warn!(%error, "cannot trigger the periodic snapshot");
        }
    }
}

async fn raft_failed(node: &Node) -> MetaError {
    let raft = &node.raft;
    // This is the least frequently updated Raft channel, and it closes when the core exits.
    let mut role = raft.server_metrics();
    while role.changed().await.is_ok() {}
    if let Err(stale @ StoreError::RolledBack { .. }) = acknowledged::check_marker(&node.config.dir)
    {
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
        let (found, configured) = (row.uuid.clone(), configured.clone());
        return Err(StoreError::OtherCluster { found, configured });
    }
    Ok(())
}

async fn serve(
    node: Arc<Node>,
    raft: RaftService,
    listener: TcpListener,
    credentials: Option<Credentials>,
) -> Result<(), tonic::transport::Error> {
    let closing = node.closing.clone();
    let raft = RaftServer::new(raft)
        .max_decoding_message_size(MESSAGE_BYTES_MAX)
        .max_encoding_message_size(MESSAGE_BYTES_MAX);
    let sockets = join::divert(Arc::clone(&node), accept::incoming(listener), credentials.clone());
    let incoming = tls::grpc::incoming(sockets, credentials);
    let guarded = Arc::clone(&node);
    let access = move |inner| Authorized { node: Arc::clone(&guarded), inner };
    Server::builder()
        .layer(tower::layer::layer_fn(access))
        .http2_keepalive_interval(Some(KEEPALIVE_INTERVAL))
        .http2_max_pending_accept_reset_streams(Some(PENDING_RESETS_MAX))
        .add_routes(service::feature_routes(&node))
        .add_service(MetaServer::new(MetaService { node }))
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
    async fn a_node_fails_when_its_raft_core_ends_and_not_before() {
        let dir = tempfile::tempdir().expect("tempdir");
        let listen = ([127, 0, 0, 1], 0).into();
        let config = MetaConfig::new(1, listen, dir.path().to_owned());
        let mut node = MetaNode::start(config).await.expect("starts");
        let raft = node.node.raft.clone();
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
