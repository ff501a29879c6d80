//! The node plugin and its keeper. See docs/internals/kubernetes.md.

mod cgroup;
mod claim;
mod monitor;
mod prerequisites;
mod programs;
mod publications;
mod registration;
mod service;
mod socket;
mod takeover;
mod trim;
mod volumes;
mod workload;

use std::{
    net::SocketAddr,
    path::{Path, PathBuf},
    process::ExitCode,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use anyhow::{Context as _, ensure};
use tidewater_client::{Cluster, tls};
use tidewater_mount::{Driver, SharedServer};
use tidewater_proto::units::Span;
use tokio::{runtime::Handle, task::spawn_blocking, time::timeout};
use tonic::transport::Server;

use self::{
    monitor::Monitor, prerequisites::Prerequisites, programs::Programs, publications::Publications,
    service::Service, volumes::Volumes, workload::Workloads,
};
use crate::{
    args::{Global, socket_path},
    identity,
    metrics::{METRICS, Measured},
    serve,
    spec::node_server::NodeServer,
};

/// How long a plugin that is asked to stop waits for its calls. An interrupted growth may need a repair.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(20);

#[derive(Debug, clap::Args)]
pub(crate) struct KeeperArgs {
    /// Directory that the plugin and the keeper share, under the same path; it should be in memory
    #[arg(long, value_name = "DIR", default_value = "/run/tidewater-csi")]
    state_dir: PathBuf,
}

#[derive(Debug, clap::Args)]
pub(crate) struct NodeArgs {
    /// Unix socket on which to serve CSI
    #[arg(long, env = "CSI_ENDPOINT", value_name = "PATH", default_value = "/csi/csi.sock", value_parser = socket_path)]
    socket: PathBuf,
    /// The node's name in the orchestrator
    #[arg(long, env = "NODE_NAME", value_name = "NAME", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    node_name: String,
    #[command(flatten)]
    shared: KeeperArgs,
    /// Register with the kubelet that watches this directory
    #[arg(long, value_name = "DIR")]
    registration_dir: Option<PathBuf>,
    /// Ask the Kubernetes API for the workloads of pods, and for the node's zone
    #[arg(long)]
    kubernetes: bool,
    /// Prefix of the programs that workloads become
    #[arg(long, value_name = "PREFIX", default_value = "k8s/")]
    program_prefix: String,
    /// Where the host's cgroups are mounted
    #[arg(long, value_name = "DIR", default_value = "/sys/fs/cgroup")]
    cgroup_root: PathBuf,
    /// Block device driver; the default is nbd if its kernel module is loaded, and otherwise fuse
    #[arg(long, value_enum)]
    driver: Option<DriverName>,
    /// Be ready even on a kernel on which a restart of the plugin ends all mounts
    #[arg(long)]
    allow_mount_loss: bool,
    /// Evict a pod that has a controller when its volume is lost or becomes read-only
    #[arg(long, requires = "kubernetes")]
    replace_pods: bool,
    /// Time between trims of each file system, or 0s for none
    #[arg(long, value_name = "DURATION", default_value = "24h")]
    trim_interval: Span,
    /// Serve /healthz, /readyz and /metrics on this address
    #[arg(long, value_name = "ADDRESS")]
    health_address: Option<SocketAddr>,
}

#[derive(Clone, Copy, Debug, clap::ValueEnum)]
enum DriverName {
    Nbd,
    Fuse,
}

impl From<DriverName> for Driver {
    fn from(name: DriverName) -> Self {
        match name {
            DriverName::Nbd => Self::Nbd,
            DriverName::Fuse => Self::Fuse,
        }
    }
}

/// Runs this process as a helper of a mount, if its first argument names one.
pub(crate) fn helper() -> Option<ExitCode> {
    let mut args = std::env::args_os().skip(1).map(|arg| arg.into_string().ok());
    let role = args.next()??;
    let plan = args.next()??;
    let done = tidewater_mount::run_helper(&role, &plan)?.map_err(anyhow::Error::from);
    let done = done.inspect_err(|error| eprintln!("{error:#}"));
    Some(if done.is_ok() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// Runs the keeper until it is asked to stop and the plugin holds every mount.
pub(crate) fn keep(args: KeeperArgs) -> anyhow::Result<()> {
    serve::block_on(async {
        let stop = Arc::new(AtomicBool::new(false));
        let stopping = Arc::clone(&stop);
        tokio::spawn(async move {
            serve::terminated().await;
            tracing::info!("stopping as soon as a plugin holds every mount");
            stopping.store(true, Ordering::Relaxed);
        });
        Ok(spawn_blocking(move || tidewater_mount::keep_shared(&args.state_dir, &stop)).await??)
    })
}

/// Ends the process when dropped, even by a panic. A runtime that shuts down would detach the mounted volumes.
struct Exit(i32);

impl Drop for Exit {
    fn drop(&mut self) {
        std::process::exit(self.0);
    }
}

/// Runs the node plugin until it is asked to stop and the keeper holds every mount.
pub(crate) fn run(global: &Global, args: NodeArgs) -> anyhow::Result<()> {
    check(&args)?;
    METRICS.set_role("csi-node");
    // The runtime's threads inherit this.
    tidewater_mount::set_io_flusher(true);
    serve::block_on(async {
        let cluster = global.cluster()?;
        let mut exit = Exit(1);
        match serve_node(cluster, args).await {
            Ok(()) => exit.0 = 0,
            Err(error) => eprintln!("error: {error:#}"),
        }
        drop(exit);
        Ok(())
    })
}

fn check(args: &NodeArgs) -> anyhow::Result<()> {
    if args.registration_dir.is_some() {
        registration::check_socket(&args.socket)?;
    }
    if let Some(identity) = tls::current().ok().flatten().map(|own| own.identity()) {
        let prefix = &args.program_prefix;
        ensure!(
            identity.may_act_as(&format!("{prefix}*")),
            "the certificate of {identity} may not act for the programs of pods; issue it with `--role program \
             --program '{prefix}*'`"
        );
    }
    Driver::select(args.driver.map(Driver::from)).context(
        "cannot serve volumes; run as root with the host's /dev, and load the kernel modules fuse and loop, or nbd",
    )?;
    Ok(())
}

async fn serve_node(cluster: Cluster, args: NodeArgs) -> anyhow::Result<()> {
    let api = if args.kubernetes { Some(kube::Client::try_default().await) } else { None };
    let api = api.transpose().context("cannot configure the Kubernetes client")?;
    let workloads =
        Arc::new(Workloads::new(api.clone(), args.node_name.clone(), args.program_prefix));
    let state = args.shared.state_dir;
    let shared = cluster.clone();
    let directory = state.clone();
    let runtime = Handle::current();
    let server = spawn_blocking(move || SharedServer::open(shared, &directory, runtime)).await??;
    let programs = Programs::new(cluster.clone(), Arc::clone(&workloads), args.cgroup_root);
    let publications = Publications::open(state.join("published"), programs)
        .with_context(|| format!("cannot read the published volumes in {}", state.display()))?;
    let volumes = Arc::new(Volumes {
        cluster: cluster.clone(),
        server: server.clone(),
        driver: args.driver.map(Driver::from),
        node: args.node_name,
        workloads,
        publications,
        runtime: Handle::current(),
    });
    if let Some(api) = api {
        let monitor = Monitor::new(api, volumes.node.clone(), args.replace_pods);
        tokio::spawn(monitor.run(Arc::clone(&volumes)));
    }
    if !args.trim_interval.0.is_zero() {
        tokio::spawn(trim::run(Arc::clone(&volumes), args.trim_interval.0));
    }
    let prerequisites = Arc::new(Prerequisites {
        driver: volumes.driver,
        allows_mount_loss: args.allow_mount_loss,
        kubelet_directory: args
            .registration_dir
            .as_deref()
            .and_then(Path::parent)
            .map(Path::to_path_buf),
        registration: Mutex::default(),
    });
    let probed = Arc::clone(&prerequisites);
    let service = Service::new(volumes);
    let routes = || {
        Server::builder()
            .add_service(identity::service())
            .add_service(Measured(NodeServer::new(service.clone())))
    };
    let registered = async {
        match &args.registration_dir {
            Some(directory) => registration::run(directory, &args.socket, &prerequisites).await,
            None => std::future::pending().await,
        }
    };
    let stopped = async {
        serve::terminated().await;
        tracing::info!("stopping as soon as the keeper holds every mount");
        let _drained = timeout(DRAIN_TIMEOUT, service.drain()).await;
        spawn_blocking(move || server.leave()).await
    };
    // The CSI socket must exist before the kubelet learns of it.
    tokio::select! {
        biased;
        failed = socket::serve_always(&args.socket, routes) => failed,
        failed = registered => failed,
        failed = serve::health(args.health_address, cluster, move || probed.check()) => failed,
        left = stopped => Ok(left?),
    }
}
