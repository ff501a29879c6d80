//! Starts, stops, pauses and restarts the processes of a local cluster.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    io::{self, Read},
    net::{IpAddr, Ipv4Addr, SocketAddr, TcpStream},
    path::{Path, PathBuf},
    time::Duration,
};

use rustix::process::Signal;
use tidewater_base::config::{
    ChunkserverFile, ExportFile, GatewayFile, JournalFile, MetaFile, ModeName, TakeOverName,
    TlsFile, TlsModeName, TopologyFile,
};
use tidewater_client::{Cluster as Control, MetaError, Reason};
use tidewater_proto::{
    rpc,
    units::{ByteSize, Span},
};

use super::{
    ClusterError, ClusterSpec, Daemon, ExportMode, ExportSpec, ScratchDir, ports::Ports,
    process::Process, wait_until,
};

/// Environment variable that names the TLS directory of the servers. It applies only if this process uses TLS itself.
pub const SERVER_TLS_VARIABLE: &str = "TIDEWATER_SERVER_TLS_DIR";
/// Start-up timeout, generous because test machines are busy.
pub(super) const START_LIMIT: Duration = Duration::from_mins(1);
/// Timeout for a graceful shutdown.
const STOP_LIMIT: Duration = Duration::from_secs(30);
/// Timeout for metadata calls, long enough for an election or a disk stall.
const CALL_LIMIT: Duration = Duration::from_secs(20);
/// Timeout for one readiness probe.
const ANSWER_LIMIT: Duration = Duration::from_secs(1);
/// Maximum length of a Unix socket path, including the trailing NUL (unix(7)).
const SOCKET_PATH_MAX: usize = 108;

/// Paths and addresses of one process.
#[derive(Clone, Debug)]
pub(super) struct ProcessLayout {
    directory: PathBuf,
    config: PathBuf,
    log: PathBuf,
    /// Advertised address: gRPC for meta nodes and chunkservers, NBD for gateways.
    pub(super) address: SocketAddr,
    /// Bind address. Differs from `address` when the process is behind a relay.
    listen: SocketAddr,
    metrics: SocketAddr,
    /// A gateway's Unix socket, or `None` if the path would be too long.
    socket: Option<PathBuf>,
}

/// How the files of a process are named.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Naming {
    /// As in `chunkserver-2`. The chunkservers start together, so their ids are in any order.
    Role,
    /// As in `s2`. The chunkservers register one after another, so that the names are their ids.
    Id,
}

/// Identifies one incarnation of a chunkserver process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ServerRun {
    /// Server id, assigned at first registration.
    pub server: u64,
    /// Random id chosen at process start.
    pub run: u64,
}

/// A cluster of real processes.
///
/// Fields are dropped in order: first the processes, then the directory.
pub struct Cluster {
    processes: BTreeMap<Daemon, Process>,
    pub(super) places: BTreeMap<Daemon, ProcessLayout>,
    /// The run of each chunkserver that was last seen up.
    runs: BTreeMap<Daemon, ServerRun>,
    /// Chunkservers whose entry in `runs` describes the current process.
    up: BTreeSet<Daemon>,
    /// Ids of the meta nodes.
    metas: Vec<u64>,
    control: Control,
    endpoints: Vec<String>,
    runtime: tokio::runtime::Runtime,
    spec: ClusterSpec,
    directory: ScratchDir,
    ports: Ports,
}

impl Cluster {
    /// Starts every process, initialises the cluster and waits until all are ready.
    ///
    /// # Errors
    ///
    /// [`ClusterError`]. Processes that had already started are killed.
    pub fn start(spec: ClusterSpec) -> Result<Self, ClusterError> {
        Self::start_with(spec, Naming::Role)
    }

    /// Like [`Cluster::start`], but one server at a time, so that [`Daemon::name`] names each server and its files.
    pub fn start_named(spec: ClusterSpec) -> Result<Self, ClusterError> {
        Self::start_with(spec, Naming::Id)
    }

    fn start_with(spec: ClusterSpec, naming: Naming) -> Result<Self, ClusterError> {
        let directory = ScratchDir::create(spec.parent.as_deref())?;
        let mut ports = Ports::claim()?;
        let mut places = BTreeMap::new();
        let metas = (0..spec.metas).map(Daemon::Meta);
        for daemon in metas.chain((0..spec.chunkservers).map(Daemon::Chunkserver)) {
            let name = if naming == Naming::Id { daemon.name() } else { daemon.to_string() };
            places.insert(daemon, place(daemon, &name, &spec, directory.path(), &mut ports)?);
        }
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        let runtime = runtime.map_err(ClusterError::file(directory.path()))?;
        let endpoints = (0..spec.metas).map(|i| places[&Daemon::Meta(i)].address.to_string());
        let endpoints: Vec<_> = endpoints.collect();
        let control = Control::builder().endpoints(&endpoints).timeout(CALL_LIMIT).build()?;
        let (processes, runs, up) = Default::default();
        let metas = (1..).take(spec.metas).collect();
        let mut cluster = Self {
            processes,
            places,
            runs,
            up,
            metas,
            control,
            endpoints,
            runtime,
            spec,
            directory,
            ports,
        };
        cluster.write_configs()?;
        cluster.boot(naming)?;
        Ok(cluster)
    }

    fn write_configs(&mut self) -> Result<(), ClusterError> {
        (0..self.spec.metas).try_for_each(|index| self.write_meta_config(index))?;
        for i in 0..self.spec.chunkservers {
            let place = &self.places[&Daemon::Chunkserver(i)];
            let reached = place.address.ip();
            let listens = place.listen.ip();
            let shards = (0..self.spec.shards)
                .map(|_| Ok(open(&self.spec, reached, listens, &mut self.ports)?.1));
            let shard_listen = shards.collect::<Result<_, ClusterError>>()?;
            let devices = self.spec.devices_of.get(&i).unwrap_or(&self.spec.devices);
            let file = ChunkserverFile {
                data_dir: Some(place.directory.clone()),
                meta: self.endpoints.clone(),
                listen: Some(place.listen),
                shard_listen,
                cache_size: self.spec.cache_bytes.map(ByteSize),
                tls: server_tls(None),
                advertise: (reached != listens).then_some(reached),
                metrics_listen: Some(place.metrics),
                scrub_bytes_per_second: self.spec.scrub_bytes_per_second.map(ByteSize),
                rebuild_bytes_per_second: self.spec.rebuild_bytes_per_second.map(ByteSize),
                scrub_interval: self.spec.scrub_interval.map(Span),
                topology: TopologyFile {
                    region: "local".to_owned(),
                    zone: self.spec.zones.get(&i).map_or("z1", String::as_str).to_owned(),
                    rack: format!("r{}", i + 1),
                    host: format!("h{}", i + 1),
                },
                journal: JournalFile { size: Some(ByteSize(self.spec.journal_bytes)) },
                device: devices.iter().map(super::DeviceSpec::file).collect(),
                ..ChunkserverFile::default()
            };
            write_toml(&place.config, &file)?;
        }
        Ok(())
    }

    fn write_meta_config(&self, index: usize) -> Result<(), ClusterError> {
        let place = &self.places[&Daemon::Meta(index)];
        let file = MetaFile {
            id: Some(self.metas[index]),
            data_dir: Some(place.directory.clone()),
            listen: Some(place.listen),
            metrics_listen: Some(place.metrics),
            witness: (self.spec.witness == Some(index)).then_some(true),
            witness_lead_after: self.spec.witness_lead_after.map(Span),
            repair_delay: Some(Span(self.spec.repair_delay)),
            server_dead_after: self.spec.server_dead_after.map(Span),
            slow_after: self.spec.slow_after.map(Span),
            slow_hold: self.spec.slow_hold.map(Span),
            tls: server_tls(None),
            ..MetaFile::default()
        };
        write_toml(&place.config, &file)
    }

    fn boot(&mut self, naming: Naming) -> Result<(), ClusterError> {
        for i in 0..self.spec.metas {
            self.spawn(Daemon::Meta(i))?;
        }
        for i in 0..self.spec.metas {
            self.await_answer(Daemon::Meta(i))?;
        }
        let nodes = (0..self.spec.metas).map(|i| rpc::MetaNode {
            id: self.metas[i],
            address: self.places[&Daemon::Meta(i)].address.to_string(),
            voter: true,
            leader: false,
            matched: 0,
        });
        let request = rpc::InitClusterRequest {
            nodes: nodes.collect(),
            segment_bytes: self.spec.segment_bytes,
        };
        let mut attempts = 0;
        // The nodes wait only a second for each other's answers. An overloaded machine can take longer, so retry.
        self.await_condition("the meta nodes to reach each other", START_LIMIT, |cluster| {
            attempts += 1;
            let sent =
                cluster.control.call_service(request.clone(), |channel, request| async move {
                    rpc::meta_client::MetaClient::new(channel).init_cluster(request).await
                });
            match cluster.runtime.block_on(sent) {
                Err(error) if error.reason == Reason::UnusableMetaNode => Err(error.message),
                // An earlier attempt created the cluster, but its reply arrived too late.
                Err(error) if error.code == tidewater_client::MetaCode::Unknown => Ok(Ok(())),
                Err(error) if error.code == tidewater_client::MetaCode::Exists && attempts > 1 => {
                    Ok(Ok(()))
                }
                result => Ok(result.map(drop)),
            }
        })??;
        self.await_leader()?;
        if let Some(mode) = self.spec.planner_mode {
            let request = rpc::SetPredictSettingsRequest {
                mode: Some(mode.to_owned()),
                ..Default::default()
            };
            self.runtime.block_on(self.control.set_predict_settings(request))?;
        }
        for i in 0..self.spec.chunkservers {
            let daemon = Daemon::Chunkserver(i);
            self.spawn(daemon)?;
            // Wait only until the server has its id. It fills its journal after that, so the servers still do that slow
            // step in parallel.
            if naming == Naming::Id {
                self.await_condition(&format!("{daemon} to get an id"), START_LIMIT, |cluster| {
                    cluster.server_run(daemon).map_err(|e| e.to_string())
                })?;
            }
        }
        for i in 0..self.spec.chunkservers {
            self.await_registered(Daemon::Chunkserver(i))?;
        }
        Ok(())
    }

    /// The directory with every process's configuration, log and data.
    pub fn directory(&self) -> &Path {
        self.directory.path()
    }

    /// Leaves the directory behind when the cluster is dropped.
    pub fn keep_directory(&mut self) {
        self.directory.keep();
    }

    /// The specification the cluster was started with.
    pub fn spec(&self) -> &ClusterSpec {
        &self.spec
    }

    /// Addresses of the meta nodes.
    pub fn endpoints(&self) -> &[String] {
        &self.endpoints
    }

    /// Every daemon that was ever started.
    pub fn daemons(&self) -> impl Iterator<Item = Daemon> {
        self.places.keys().copied()
    }

    /// A metadata client that follows the leader.
    pub fn control(&self) -> &Control {
        &self.control
    }

    /// Id of a meta node, by its index.
    pub fn meta_id(&self, index: usize) -> u64 {
        self.metas[index]
    }

    /// Assigns an unused id to a stopped meta node. A node that restarts on an empty disk must not reuse its
    /// id.
    ///
    /// # Errors
    ///
    /// [`ClusterError::File`].
    pub fn renumber_meta(&mut self, index: usize) -> Result<u64, ClusterError> {
        let fresh = self.metas.iter().max().map_or(1, |last| last + 1);
        self.metas[index] = fresh;
        self.write_meta_config(index)?;
        Ok(fresh)
    }

    /// Runs a future of [`Cluster::control`], which is bound to the launcher's runtime.
    pub fn block_on<F: Future>(&self, future: F) -> F::Output {
        self.runtime.block_on(future)
    }

    /// Fetches the local status of one meta node, which need not be the leader.
    ///
    /// # Errors
    ///
    /// [`MetaError`] if the node does not respond within a second.
    pub fn status_of(&self, meta: Daemon) -> Result<rpc::StatusReply, MetaError> {
        let endpoint = self.places[&meta].address.to_string();
        let one =
            Control::builder().endpoints([endpoint]).single_node().timeout(ANSWER_LIMIT).build()?;
        self.block_on(one.status(rpc::StatusRequest {}))
    }

    // ---------- processes ----------

    fn spawn(&mut self, daemon: Daemon) -> Result<(), ClusterError> {
        let place = &self.places[&daemon];
        let config = place.config.to_string_lossy().into_owned();
        let args = [daemon.role(), "run", "--config", &config];
        let host = self.spec.hosts.get(&daemon);
        let namespace = host.and_then(|host| host.namespace.as_deref());
        let filter = &self.spec.log_filter;
        let variables = self.spec.variables.get(&daemon).map_or(&[][..], Vec::as_slice);
        let binary = self.spec.binary.clone().map_or_else(super::binary, Ok)?;
        let process =
            Process::start(&binary, daemon, &args, &place.log, filter, variables, namespace)?;
        self.processes.insert(daemon, process);
        self.up.remove(&daemon);
        Ok(())
    }

    fn take(&mut self, daemon: Daemon) -> Result<Process, ClusterError> {
        self.processes.remove(&daemon).ok_or(ClusterError::NotRunning { seat: daemon })
    }

    fn running(&self, daemon: Daemon) -> Result<&Process, ClusterError> {
        self.processes.get(&daemon).ok_or(ClusterError::NotRunning { seat: daemon })
    }

    /// Whether the launcher has started the process and not yet stopped it.
    pub fn is_running(&self, daemon: Daemon) -> bool {
        self.processes.contains_key(&daemon)
    }

    /// The operating system's id for the process.
    ///
    /// # Errors
    ///
    /// [`ClusterError::NotRunning`].
    pub fn pid(&self, daemon: Daemon) -> Result<u32, ClusterError> {
        self.running(daemon).map(Process::pid)
    }

    /// Running processes, keyed by pid.
    pub fn running_by_pid(&self) -> BTreeMap<u32, Daemon> {
        self.processes.iter().map(|(daemon, process)| (process.pid(), *daemon)).collect()
    }

    /// Pids of all running processes.
    pub fn pids(&self) -> Vec<u32> {
        self.processes.values().map(Process::pid).collect()
    }

    /// Sends SIGKILL and waits for the process to exit.
    ///
    /// # Errors
    ///
    /// [`ClusterError::NotRunning`].
    pub fn kill(&mut self, daemon: Daemon) -> Result<(), ClusterError> {
        self.take(daemon)?.kill()
    }

    /// Sends SIGTERM and waits for the process to exit.
    ///
    /// # Errors
    ///
    /// [`ClusterError::Ended`] if the exit status is not zero.
    pub fn stop(&mut self, daemon: Daemon) -> Result<(), ClusterError> {
        let log = self.places[&daemon].log.clone();
        let status = self.take(daemon)?.stop(STOP_LIMIT)?;
        if status.success() {
            return Ok(());
        }
        let log = fs::read_to_string(&log).map_err(ClusterError::file(log))?;
        Err(ClusterError::Ended { seat: daemon, status, log })
    }

    /// Sends SIGSTOP. The process keeps its connections open but stops responding.
    ///
    /// # Errors
    ///
    /// [`ClusterError::NotRunning`].
    pub fn pause(&self, daemon: Daemon) -> Result<(), ClusterError> {
        self.signal(daemon, Signal::STOP)
    }

    /// Resumes a paused process with SIGCONT.
    ///
    /// # Errors
    ///
    /// [`ClusterError::NotRunning`].
    pub fn resume(&self, daemon: Daemon) -> Result<(), ClusterError> {
        self.signal(daemon, Signal::CONT)
    }

    pub(crate) fn signal(&self, daemon: Daemon, signal: Signal) -> Result<(), ClusterError> {
        self.running(daemon)?.signal(signal)
    }

    /// Whether the process has exited without being stopped by the launcher.
    pub fn has_ended(&mut self, daemon: Daemon) -> bool {
        self.processes.get_mut(&daemon).is_some_and(|process| process.check().is_err())
    }

    /// Starts a process again on its data, without waiting for it.
    ///
    /// # Errors
    ///
    /// [`ClusterError`].
    pub fn launch(&mut self, daemon: Daemon) -> Result<(), ClusterError> {
        if self.is_running(daemon) {
            self.kill(daemon)?;
        }
        self.spawn(daemon)
    }

    /// Restarts a process on its existing data and waits until it is ready.
    ///
    /// # Errors
    ///
    /// [`ClusterError`].
    pub fn restart(&mut self, daemon: Daemon) -> Result<(), ClusterError> {
        self.launch(daemon)?;
        self.await_up(daemon)
    }

    /// Waits until a launched process is ready.
    ///
    /// # Errors
    ///
    /// [`ClusterError::Timeout`], or [`ClusterError::Ended`] of any process.
    pub fn await_up(&mut self, daemon: Daemon) -> Result<(), ClusterError> {
        match daemon {
            Daemon::Meta(_) | Daemon::Gateway(_) => self.await_answer(daemon),
            Daemon::Chunkserver(_) => self.await_registered(daemon),
        }
    }

    /// Sends SIGKILL to each running process in `daemons` without waiting for it to exit.
    ///
    /// # Errors
    ///
    /// [`ClusterError::Process`].
    pub fn begin_kill(&mut self, daemons: &[Daemon]) -> Result<(), ClusterError> {
        let running = self.processes.iter_mut().filter(|(daemon, _)| daemons.contains(daemon));
        running.map(|(_, process)| process).try_for_each(Process::begin_kill)
    }

    /// Sends SIGKILL to all of `daemons`, then waits for them to exit. In-flight disk writes can delay an exit.
    ///
    /// # Errors
    ///
    /// [`ClusterError::NotRunning`].
    pub fn kill_together(&mut self, daemons: &[Daemon]) -> Result<(), ClusterError> {
        self.begin_kill(daemons)?;
        daemons.iter().try_for_each(|&daemon| self.kill(daemon))
    }

    /// Calls [`kill_together`](Self::kill_together) on every running process.
    ///
    /// # Errors
    ///
    /// [`ClusterError::Process`].
    pub fn kill_all(&mut self) -> Result<(), ClusterError> {
        let running: Vec<_> = self.processes.keys().copied().collect();
        self.kill_together(&running)
    }

    /// Starts every stopped process and waits until all are ready.
    ///
    /// # Errors
    ///
    /// [`ClusterError`].
    pub fn start_all(&mut self) -> Result<(), ClusterError> {
        let down: Vec<_> = self.daemons().filter(|daemon| !self.is_running(*daemon)).collect();
        for &daemon in &down {
            self.spawn(daemon)?;
        }
        down.into_iter().try_for_each(|daemon| self.await_up(daemon))
    }

    /// Checks that no process has exited unexpectedly.
    ///
    /// # Errors
    ///
    /// [`ClusterError::Ended`] with the end of its log.
    pub fn check_alive(&mut self) -> Result<(), ClusterError> {
        self.processes.values_mut().try_for_each(Process::check)
    }

    /// Waits for a condition, failing early if any process exits.
    ///
    /// # Errors
    ///
    /// [`ClusterError::Timeout`] or [`ClusterError::Ended`].
    pub fn await_condition<T>(
        &mut self,
        what: &str,
        limit: Duration,
        mut look: impl FnMut(&Self) -> Result<T, String>,
    ) -> Result<T, ClusterError> {
        wait_until(what, limit, || match self.check_alive() {
            Ok(()) => look(self).map(Ok),
            Err(ended) => Ok(Err(ended)),
        })?
    }

    /// Waits for a meta node's status reply or a gateway's NBD greeting.
    fn await_answer(&mut self, daemon: Daemon) -> Result<(), ClusterError> {
        let address = self.places[&daemon].address;
        self.await_condition(&format!("{daemon} to answer"), START_LIMIT, |cluster| match daemon {
            Daemon::Meta(_) => cluster.status_of(daemon).map(|_| ()).map_err(|e| e.to_string()),
            Daemon::Chunkserver(_) | Daemon::Gateway(_) => {
                greet(address).map_err(|e| e.to_string())
            }
        })
    }

    /// Waits until the leader reports the chunkserver's current incarnation as alive.
    fn await_registered(&mut self, daemon: Daemon) -> Result<(), ClusterError> {
        if self.up.contains(&daemon) {
            return self.check_alive();
        }
        let before = self.runs.get(&daemon).copied();
        let run = self.await_condition(&format!("{daemon} to be up"), START_LIMIT, |cluster| {
            let now = cluster.server_run(daemon).map_err(|e| e.to_string())?;
            let alive = cluster.server(daemon).map_err(|e| e.to_string())?.alive;
            if Some(now) == before || !alive {
                return Err(format!("{now:?}, alive {alive}"));
            }
            Ok(now)
        })?;
        self.runs.insert(daemon, run);
        self.up.insert(daemon);
        Ok(())
    }

    // ---------- gateways ----------

    /// Starts a gateway and waits until it accepts connections.
    ///
    /// # Errors
    ///
    /// [`ClusterError`].
    pub fn add_gateway(&mut self, exports: &[ExportSpec]) -> Result<Daemon, ClusterError> {
        let count = self.places.keys().filter(|s| matches!(s, Daemon::Gateway(_))).count();
        let daemon = Daemon::Gateway(count);
        let place =
            place(daemon, &daemon.name(), &self.spec, self.directory.path(), &mut self.ports)?;
        let own = self.spec.hosts.get(&daemon).filter(|host| host.namespace.is_some());
        let is_beside =
            |&i: &usize| own.is_some() && self.spec.hosts.get(&Daemon::Chunkserver(i)) == own;
        let host = (0..self.spec.chunkservers).find(is_beside).map(|i| format!("h{}", i + 1));
        let file = GatewayFile {
            topology: TopologyFile { host: host.unwrap_or_default(), ..TopologyFile::default() },
            meta: self.endpoints().to_vec(),
            listen: Some(place.listen),
            unix: place.socket.clone(),
            // The harness's own NBD client has no TLS.
            tls: server_tls(Some(TlsModeName::Prefer)),
            metrics_listen: Some(place.metrics),
            one_client: self.spec.one_client,
            export: exports.iter().map(export_file).collect(),
            ..GatewayFile::default()
        };
        write_toml(&place.config, &file)?;
        self.places.insert(daemon, place);
        self.spawn(daemon)?;
        self.await_answer(daemon)?;
        Ok(daemon)
    }

    /// Advertised address: gRPC for meta nodes and chunkservers, NBD for gateways.
    pub fn address(&self, daemon: Daemon) -> SocketAddr {
        self.places[&daemon].address
    }

    /// Where a process serves its metrics.
    pub fn metrics_address(&self, daemon: Daemon) -> SocketAddr {
        self.places[&daemon].metrics
    }

    /// URI of an export on the gateway's Unix socket, or `None` if the socket path would be too long.
    pub fn nbd_unix_uri(&self, gateway: Daemon, export: &str) -> Option<String> {
        let socket = self.places[&gateway].socket.as_ref()?;
        let path = socket.as_os_str().as_encoded_bytes().iter().map(|&byte| match byte {
            b'/' | b'-' | b'.' | b'_' | b'~' => char::from(byte).to_string(),
            _ if byte.is_ascii_alphanumeric() => char::from(byte).to_string(),
            _ => format!("%{byte:02X}"),
        });
        Some(format!("nbd+unix:///{export}?socket={}", path.collect::<String>()))
    }

    /// URI of a gateway's export.
    pub fn nbd_uri(&self, gateway: Daemon, export: &str) -> String {
        format!("nbd://{}/{export}", self.address(gateway))
    }
}

impl Drop for Cluster {
    /// Kills the processes together, because each can take seconds to finish in-flight disk writes.
    fn drop(&mut self) {
        if let Err(error) = self.kill_all() {
            eprintln!("cannot stop the cluster: {error}");
        }
    }
}

fn server_tls(mode: Option<TlsModeName>) -> TlsFile {
    let has_tls = matches!(tidewater_proto::tls::current(), Ok(Some(_)));
    let dir = std::env::var_os(SERVER_TLS_VARIABLE).filter(|_| has_tls).map(PathBuf::from);
    TlsFile { mode: mode.filter(|_| dir.is_some()), dir }
}

/// Waits for the NBD greeting. Connecting is not enough: a gateway listens before its volumes are open.
fn greet(address: SocketAddr) -> io::Result<()> {
    let mut stream = TcpStream::connect(address)?;
    stream.set_read_timeout(Some(ANSWER_LIMIT))?;
    stream.read_exact(&mut [0; 8])
}

fn place(
    daemon: Daemon,
    name: &str,
    spec: &ClusterSpec,
    parent: &Path,
    ports: &mut Ports,
) -> Result<ProcessLayout, ClusterError> {
    let own = || parent.join(name);
    let directory = spec.folders.get(&daemon).cloned().unwrap_or_else(own);
    fs::create_dir_all(&directory).map_err(ClusterError::file(&directory))?;
    let host = spec.hosts.get(&daemon);
    let reached = host.map_or(Ipv4Addr::LOCALHOST.into(), |host| host.address);
    let listens = host.and_then(|host| host.listens).unwrap_or(reached);
    let (address, listen) = open(spec, reached, listens, ports)?;
    let socket = parent.join(format!("{name}.sock"));
    Ok(ProcessLayout {
        config: parent.join(format!("{name}.toml")),
        log: parent.join(format!("{name}.log")),
        socket: (socket.as_os_str().len() < SOCKET_PATH_MAX).then_some(socket),
        directory,
        address,
        listen,
        metrics: SocketAddr::new(listens, ports.take()?),
    })
}

/// Allocates a port and returns the advertised and bind addresses, with a relay between them if they differ.
fn open(
    spec: &ClusterSpec,
    reached: IpAddr,
    listens: IpAddr,
    ports: &mut Ports,
) -> Result<(SocketAddr, SocketAddr), ClusterError> {
    let port = ports.take()?;
    let from = SocketAddr::new(reached, port);
    let to = SocketAddr::new(listens, port);
    if let Some(relay) = spec.relay.as_ref().filter(|_| from != to) {
        relay.open(from, to).map_err(|source| ClusterError::Relay { at: from, source })?;
    }
    Ok((from, to))
}

fn write_toml<T: serde::Serialize>(path: &Path, value: &T) -> Result<(), ClusterError> {
    let text = toml::to_string(value).expect("configurations serialize");
    fs::write(path, text).map_err(ClusterError::file(path))
}

fn export_file(spec: &ExportSpec) -> ExportFile {
    ExportFile {
        volume: spec.volume.clone(),
        mode: match spec.mode {
            ExportMode::Exclusive => ModeName::Exclusive,
            ExportMode::Shared => ModeName::Shared,
            ExportMode::ReadOnly => ModeName::ReadOnly,
        },
        take_over: if spec.take_over { TakeOverName::Any } else { TakeOverName::Never },
        program: spec.program.clone(),
        instance: spec.instance.clone(),
    }
}
