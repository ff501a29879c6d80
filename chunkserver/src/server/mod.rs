//! Server start-up and shutdown: locks the data directory, registers with the metadata cluster and starts the
//! shards.
//!
//! | module | responsibility |
//! | --- | --- |
//! | `runs` | the list of runs, which exposes an older copy of the directory |
//! | `cluster_level` | the wait for the cluster's feature level, before a directory is created or converted |
//! | `control_loop` | relaying between the metadata cluster and the shards |
//! | `environment` | metadata RPCs, clock and run id, replaceable in tests |
//! | `heartbeat` | statistics sent in heartbeats |
//! | `keys` | the copy of the encrypted volumes' key slots |
//! | `load` | utilisation meter (pure) |
//! | `prober` | probes of the paths to other servers |
//! | `telemetry` | periodic load reports |
//! | `tiering` | tier reports to the metadata cluster, and its rules to the shards |
//! | `shares` | passing weights and SLOs to the shards |
//! | `watch` | converting watch updates to shard commands (pure) |
//! | `reports` | converting shard reports to RPC requests (pure) |

mod cluster_level;
mod control_loop;
mod environment;
mod heartbeat;
mod keys;
mod load;
mod prober;
mod reports;
mod revision;
mod runs;
mod shares;
mod telemetry;
#[cfg(test)]
mod tests;
mod tiering;
mod watch;

use std::{cell::RefCell, io, net::SocketAddr, sync::Arc, thread::JoinHandle, time::Duration};

use tidewater_proto::{
    ids::ServerId,
    meta_client::{MetaClient, MetaError},
    net::interfaces,
    reason::Reason,
    rpc,
    socket::Bound,
    tls,
};
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

use crate::{
    budget::{Class, Spending},
    clock::{BootClock, Clock as _},
    config::ChunkserverConfig,
    shard::{
        self, Access, Commands, Hearing, Latencies, REPORTS_MAX, ShardCounters, ShardParts,
        ShardReport, ShardStart, UsageTable,
    },
    store::{
        self, OpenError, ShardStore, Store, Watchdog,
        identity::{self, DataDirectory, IdentityError, Membership},
    },
};
use control_loop::{ControlLoop, register};
use environment::Environment;
use heartbeat::HeartbeatStats;

pub use control_loop::HEARTBEAT;
pub use heartbeat::HEARS;
pub use runs::accept_stale_directory;

/// The pause between attempts to start on a full file system.
const SPACE_PAUSE: Duration = Duration::from_secs(2);

/// An error that prevents the server from starting or continuing.
#[derive(Debug, thiserror::Error)]
pub enum ServerError {
    /// The data directory cannot be locked or identified.
    #[error(transparent)]
    Identity(#[from] IdentityError),
    /// The store cannot be opened.
    #[error(transparent)]
    Store(#[from] OpenError),
    /// An address cannot be bound.
    #[error("cannot listen on {address}")]
    Listen {
        /// The listen address.
        address: SocketAddr,
        /// The underlying error.
        #[source]
        source: io::Error,
    },
    /// The server listens on a wildcard address and has no advertise address.
    #[error("{address} is a wildcard address, so the server needs an address to advertise")]
    NoAdvertise {
        /// The wildcard address.
        address: SocketAddr,
    },
    /// The metadata cluster refused the registration.
    #[error("registration refused")]
    Register(#[source] MetaError),
    /// The meta nodes belong to another cluster than the data directory, which has not been converted.
    #[error(
        "the data directory belongs to cluster {own}, but the meta nodes serve cluster {found}"
    )]
    OtherCluster {
        /// The directory's cluster.
        own: String,
        /// The cluster that answered.
        found: String,
    },
    /// A thread cannot be started.
    #[error("cannot start a shard thread")]
    Thread(#[source] io::Error),
    /// At least one shard and one device are needed.
    #[error("a chunkserver needs at least one shard address and one device")]
    Nothing,
    /// The journal, the catalog or every device failed. The process exits so that its replicas are replaced.
    #[error("storage failed")]
    Failed,
    /// Not returned since 0.4.0, in which devices return to service without a restart.
    #[error("a failed device works again")]
    Recovered,
}

impl ServerError {
    /// Whether the server may start once its file systems have space.
    fn lacks_space(&self) -> bool {
        match self {
            Self::Identity(IdentityError::Io { source, .. }) => store::disk::lacks_space(source),
            Self::Store(error) => error.lacks_space(),
            _ => false,
        }
    }
}

/// Live counters for the metrics endpoint.
#[derive(Clone, Debug, Default)]
pub struct ServerMetrics {
    /// Counters of each shard.
    pub shards: Vec<Arc<ShardCounters>>,
    /// Request counters by program and volume.
    pub usage: Arc<UsageTable>,
    store: Option<Arc<Store>>,
    tiering: Arc<tiering::LatestReport>,
}

/// The state of one device's background budget.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct BudgetMetrics {
    /// The name of the device.
    pub device: String,
    /// Bytes per second, or `None` while the device has no clients.
    pub rate: Option<u64>,
    /// Budget usage of each class of background work, highest priority first.
    pub spending: [Spending; Class::ALL.len()],
}

impl ServerMetrics {
    /// Returns the background budget of each device.
    #[must_use]
    pub fn budgets(&self) -> Vec<BudgetMetrics> {
        let describe = |device: &store::Device| {
            let budget = device.budget();
            BudgetMetrics {
                device: device.name().to_owned(),
                rate: budget.rate(BootClock.now()),
                spending: Class::ALL.map(|class| budget.spending(class)),
            }
        };
        self.store.iter().flat_map(|store| store.devices()).map(describe).collect()
    }

    /// Asks every shard to destage its committed writes, as soon as it has no write in flight.
    pub fn request_destage(&self) {
        self.shards.iter().for_each(|shard| shard.destage_requests.request());
    }

    /// Returns the number of [requests](Self::request_destage) that all shards have served.
    #[must_use]
    pub fn requested_destages(&self) -> u64 {
        self.shards.iter().map(|shard| shard.destage_requests.finished()).min().unwrap_or(0)
    }

    /// Returns the latest summary of heat and tier moves.
    #[must_use]
    pub fn tiering(&self) -> rpc::TierReport {
        self.tiering.get()
    }

    /// Returns the current capacity, usage and health of each device.
    #[must_use]
    pub fn devices(&self) -> Vec<rpc::Device> {
        self.store.as_deref().map_or_else(Vec::new, heartbeat::devices)
    }

    /// Returns the bytes of flash that cache parts of chunks from slow devices. These bytes do not count as used space.
    #[must_use]
    pub fn piece_bytes(&self) -> u64 {
        self.store
            .iter()
            .flat_map(|store| store.devices())
            .map(crate::store::Device::piece_bytes)
            .sum()
    }
}

/// Runs a chunkserver until `shutdown` resolves and other servers have taken over, which may take a few
/// seconds. Calls `on_ready` once the server is registered and serving.
///
/// A server that has been set up waits for space on a full file system, because it must record its run before it serves.
///
/// # Errors
///
/// [`ServerError`] if it cannot start, or its storage fails.
pub async fn run(
    config: ChunkserverConfig,
    on_ready: impl FnOnce(ServerMetrics),
    shutdown: impl Future<Output = ()>,
) -> Result<(), ServerError> {
    if config.shard_listen.is_empty() || config.store.devices.is_empty() {
        return Err(ServerError::Nothing);
    }
    check_addresses(&config)?;
    let mut on_ready = Some(on_ready);
    let mut has_waited = false;
    tokio::pin!(shutdown);
    loop {
        match run_once(config.clone(), &mut on_ready, &mut shutdown).await {
            Err(error) if error.lacks_space() && store::is_set_up(&config.store) => {
                if !std::mem::replace(&mut has_waited, true) {
                    let error = &error as &dyn std::error::Error;
                    tracing::warn!(error, "the start waits for space or inodes on the file system");
                }
            }
            result => return result,
        }
        if tokio::time::timeout(SPACE_PAUSE, &mut shutdown).await.is_ok() {
            return Ok(());
        }
    }
}

/// Makes one attempt to start, and then runs the server.
async fn run_once(
    config: ChunkserverConfig,
    on_ready: &mut Option<impl FnOnce(ServerMetrics)>,
    shutdown: impl Future<Output = ()>,
) -> Result<(), ServerError> {
    // The directory must stay locked until the shard threads have exited.
    let mut directory =
        DataDirectory::open(&config.store.dir, || uuid::Uuid::new_v4().to_string())?;
    let _devices = identity::lock_devices(config.store.devices.iter().map(|d| d.path.as_path()))?;
    let environment = Environment::real(&config.meta).map_err(ServerError::Register)?;
    let cancel = CancellationToken::new();
    let mut threads = Vec::new();
    tokio::pin!(shutdown);
    let started = tokio::select! {
        started = start(config, &mut directory, environment, cancel.clone(), &mut threads) => {
            started.map(Some)
        }
        () = &mut shutdown => Ok(None),
    };
    let result = match started {
        Ok(Some((control_loop, mut reports))) => {
            let stats = &control_loop.stats;
            let on_ready = on_ready.take().expect("only a start that has failed is repeated");
            on_ready(ServerMetrics {
                shards: stats.counters.clone(),
                usage: Arc::clone(&stats.usage),
                store: Some(Arc::clone(&stats.store)),
                tiering: Arc::clone(&control_loop.tiering),
            });
            let mut watchdog = Watchdog::new(Arc::clone(&stats.store));
            let stop = async {
                tokio::select! {
                    () = shutdown => {}
                    () = watch_disks(&mut watchdog) => {}
                }
            };
            control_loop.run(&mut reports, stop).await
        }
        Ok(None) => Ok(()),
        Err(error) => Err(error),
    };
    cancel.cancel();
    join(threads);
    result
}

/// Runs the watchdog for ever.
async fn watch_disks(watchdog: &mut Watchdog) {
    const TICK: Duration = Duration::from_millis(200);
    loop {
        tokio::time::sleep(TICK).await;
        watchdog.tick(TICK);
    }
}

/// Opens the store, starts the shards and registers the server. Adds the started threads to `threads`.
async fn start(
    config: ChunkserverConfig,
    directory: &mut DataDirectory,
    environment: Environment,
    shutdown: CancellationToken,
    threads: &mut Vec<Thread>,
) -> Result<(ControlLoop, mpsc::Receiver<ShardReport>), ServerError> {
    let listeners = bind(&config.shard_listen)?;
    if !store::is_current_format(&config.store.dir) {
        let cluster = directory.identity.member.as_ref().map(|member| member.cluster.as_str());
        cluster_level::await_oldest(&*environment.control, cluster).await?;
    }
    let mut registration = registration(&config, directory, &environment, &listeners);
    // Only a new server registers before opening the store, to get its id. Others register last, when they
    // are ready to serve.
    let dir = config.store.dir.clone();
    let run = environment.run;
    let is_new = directory.identity.member.is_none();
    if is_new {
        runs::record(&dir, run)?;
        let joined =
            register(&*environment.control, &registration).await.map_err(ServerError::Register)?;
        let rpc::RegisterServerReply { cluster, server, segment_bytes, .. } = joined;
        directory.join(Membership { cluster, server: ServerId(server), segment_bytes })?;
    }
    let member = directory.identity.member.clone().expect("set above");
    registration.cluster.clone_from(&member.cluster);
    registration.server = member.server.0;
    let identity = store::Identity { cluster: member.cluster.clone(), server: member.server };
    let store = Store::open(config.store.clone(), &identity)?;
    if !is_new {
        store.devices().iter().for_each(store::Device::assume_lease);
    }
    // Recover all shards before starting any: a journal may refer to slots that other shards must not
    // allocate.
    let opened = ShardStore::open_all(&store, listeners.len());
    threads.push(watch_host_space(Arc::clone(&store), shutdown.clone())?);
    let usage = Arc::<UsageTable>::default();
    let counters = || ShardCounters { usage: Arc::clone(&usage), ..ShardCounters::default() };
    let stats = HeartbeatStats {
        store,
        hearing: Arc::new(Hearing::default()),
        latencies: Arc::new(Latencies::default()),
        counters: listeners.iter().map(|_| Arc::new(counters())).collect(),
        usage,
        disks: config.disks.clone(),
    };

    let (to_server, reports) = mpsc::channel(REPORTS_MAX);
    let access = start_access(&config, ServerId(registration.server), &shutdown)
        .map_err(ServerError::Register)?;
    let streams = shard::StreamHub::new(listeners.len());
    let coding = shard::CodingBudget::default();
    let mut shards = Vec::new();
    for (index, (listener, (store, recovered))) in listeners.into_iter().zip(opened?).enumerate() {
        let (to_shard, commands) = Commands::channel();
        let parts = ShardParts {
            index,
            server: member.server,
            run,
            cluster: member.cluster.clone(),
            segment_bytes: member.segment_bytes,
            timing: config.timing,
            rebuild: config.rebuild,
            scrub: config.scrub_bytes_per_second,
            store,
            reports: to_server.clone(),
            hearing: Arc::clone(&stats.hearing),
            latencies: Arc::clone(&stats.latencies),
            counters: Arc::clone(&stats.counters[index]),
        };
        let access = access.clone();
        let shutdown = shutdown.clone();
        let streams = Arc::clone(&streams);
        let coding = coding.clone();
        let started = CancellationToken::new();
        let starting = started.clone().drop_guard();
        let start = ShardStart {
            parts,
            recovered,
            streams,
            coding,
            listener,
            access,
            commands,
            shutdown,
            starting,
        };
        threads.push(shard::start(start).map_err(ServerError::Thread)?);
        started.cancelled().await;
        shards.push(to_shard);
    }

    let revision = revision::KnownRevision::load(&dir);
    registration.known_revision = revision.get();
    registration.recorded_runs = runs::record(&dir, run)?;
    let joined = register(&*environment.control, &registration).await;
    if joined.as_ref().is_err_and(|error| error.reason == Reason::DuplicateDirectory) {
        runs::disown(&dir)?;
    }
    joined.map_err(ServerError::Register)?;
    if !(1..=runs::REGISTERED_MAX).contains(&registration.recorded_runs.len()) {
        registration.recorded_runs = runs::registered(&dir, run)?;
    }
    let control_loop = ControlLoop {
        id: member.server,
        environment,
        registration,
        stats,
        shards,
        tiering: Arc::default(),
        verified: RefCell::default(),
        keys: keys::KeyStore::new(&dir),
        revision,
    };
    Ok((control_loop, reports))
}

fn watch_host_space(store: Arc<Store>, shutdown: CancellationToken) -> Result<Thread, ServerError> {
    let watch = move || {
        store.host.watch(&store, || shutdown.is_cancelled());
        Ok(())
    };
    std::thread::Builder::new()
        .name("host-space".to_owned())
        .spawn(watch)
        .map_err(ServerError::Thread)
}

/// Sets up authorisation. Under TLS, a task follows the volume names and revocation lists until `shutdown`.
fn start_access(
    config: &ChunkserverConfig,
    server: ServerId,
    shutdown: &CancellationToken,
) -> Result<Access, MetaError> {
    let access = Access::new(tls::current()?);
    if let Some(credentials) = &access.credentials {
        credentials.add_user(server.to_string());
        credentials.cache_in(&config.store.dir);
        let meta = MetaClient::subscribed(&config.meta, tls::Subscriber::Chunkserver)?;
        let names = access.clone().follow_names(meta);
        tokio::spawn(shutdown.clone().run_until_cancelled_owned(names));
    }
    Ok(access)
}

/// Waits for the shard threads, so that none is using the catalog when the process exits.
fn join(threads: Vec<Thread>) {
    for thread in threads {
        match thread.join() {
            Ok(Ok(())) => {}
            Ok(Err(error)) => tracing::error!(%error, "shard failed"),
            Err(_) => tracing::error!("shard panicked"),
        }
    }
}

/// Handle of a shard's thread.
type Thread = JoinHandle<io::Result<()>>;

/// Rejects wildcard listen addresses unless an advertise address is set.
fn check_addresses(config: &ChunkserverConfig) -> Result<(), ServerError> {
    let mut listens = config.shard_listen.iter().chain([&config.listen]);
    match listens.find(|address| address.ip().is_unspecified()) {
        Some(&address) if config.advertise.is_none() => Err(ServerError::NoAdvertise { address }),
        _ => Ok(()),
    }
}

fn bind(addresses: &[SocketAddr]) -> Result<Vec<Bound>, ServerError> {
    let bind =
        |&address| Bound::new(address).map_err(|source| ServerError::Listen { address, source });
    addresses.iter().map(bind).collect()
}

/// Builds a registration request, leaving the cluster and server ids unset.
fn registration(
    config: &ChunkserverConfig,
    directory: &DataDirectory,
    environment: &Environment,
    listeners: &[Bound],
) -> rpc::RegisterServerRequest {
    let reached = |listens: SocketAddr| {
        SocketAddr::new(config.advertise.unwrap_or(listens.ip()), listens.port()).to_string()
    };
    rpc::RegisterServerRequest {
        cluster: String::new(),
        server: 0,
        run: environment.run.0,
        topology: Some(config.topology.clone()),
        control: reached(config.listen),
        shards: listeners.iter().map(|bound| reached(bound.address())).collect(),
        devices: config.store.devices.iter().map(heartbeat::configured).collect(),
        store: directory.identity.store.clone(),
        recorded_runs: Vec::new(),
        known_revision: 0,
        host_addresses: interfaces::addresses().iter().map(ToString::to_string).collect(),
        supported_level: tidewater_proto::feature_level::SUPPORTED,
    }
}
