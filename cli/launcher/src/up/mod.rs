//! The persistent single-machine cluster of `tidewater up`.

mod layout;
mod names;
mod supervisor;

use std::{
    net::{Ipv4Addr, SocketAddr, TcpListener},
    path::PathBuf,
    time::Duration,
};

use tidewater_base::{
    failure::{Code, Failure},
    process::runtime,
};
use tidewater_client::Cluster;
use tidewater_proto::{rpc, units::ByteSize, users::tcp_socket};

use crate::Daemon;
pub use layout::Layout;
use supervisor::Supervisor;

/// Timeout of one readiness probe.
const PROBE_LIMIT: Duration = Duration::from_secs(2);
const SEGMENT_BYTES: u64 = 1 << 30;

/// The directory, size and addresses of the cluster.
#[derive(Debug, clap::Args)]
pub struct Options {
    /// Directory for configuration, logs and data; created if missing
    #[arg(long)]
    dir: PathBuf,
    /// Number of chunkservers; a larger number adds servers [default: 3, or as many as exist]
    #[arg(long, value_parser = clap::value_parser!(u8).range(1..=15))]
    servers: Option<u8>,
    /// Space for each new chunkserver [default: a share of the free space]
    #[arg(long)]
    capacity: Option<ByteSize>,
    /// Address of the meta node, fixed at the first start; chunkserver N uses the two ports from 10 * N
    /// above it [default: 127.0.0.1:7400]
    #[arg(long, value_name = "ADDRESS")]
    listen: Option<SocketAddr>,
    /// Address for NBD clients; saved for later starts [default: 127.0.0.1:10809]
    #[arg(long, value_name = "ADDRESS")]
    nbd_listen: Option<SocketAddr>,
}

/// Starts the cluster, calls `on_ready`, and supervises the processes until SIGINT or SIGTERM. The caller must have
/// called [`stop_at_signal`](crate::stop_at_signal).
pub fn run(layout: &Layout, on_ready: impl FnOnce() -> Result<(), Failure>) -> Result<(), Failure> {
    check_users_are_known()?;
    let mut supervisor = Supervisor::new(&layout.directory);
    let started = start(layout, &mut supervisor);
    if started.is_ok() {
        on_ready()?;
        supervisor.supervise();
    }
    let stopped = supervisor.stop();
    started.and(stopped)
}

/// Checks that the kernel can report which user owns a local TCP socket. The servers of `up` have no TLS, so they
/// authenticate each client by that user, and would otherwise reject every connection.
fn check_users_are_known() -> Result<(), Failure> {
    let find_own_socket = || {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
        tcp_socket(listener.local_addr()?, (Ipv4Addr::LOCALHOST, 0).into())
    };
    let cause = match find_own_socket() {
        Ok(Some(_)) => return Ok(()),
        Ok(None) => "the kernel lacks the module tcp_diag".to_owned(),
        Err(error) => error.to_string(),
    };
    Err(Failure::new(
        Code::Usage,
        format!("cannot identify the users of local connections: {cause}"),
    )
    .hint("run `modprobe tcp_diag` as root, or create a cluster with TLS with `tidewater setup`"))
}

fn start(layout: &Layout, supervisor: &mut Supervisor) -> Result<(), Failure> {
    let runtime = runtime()?;
    let address = layout.meta.to_string();
    let cluster =
        Cluster::builder().endpoints([&address]).single_node().timeout(PROBE_LIMIT).build()?;

    supervisor.start(Daemon::Meta(0))?;
    let mut is_new = false;
    supervisor.wait("the meta node to lead", 0, |_| {
        let status = runtime.block_on(cluster.status(rpc::StatusRequest {}));
        let status = status.map_err(|error| error.to_string())?;
        if status.cluster.is_empty() {
            is_new = true;
            let node = rpc::MetaNode {
                id: 1,
                address: address.clone(),
                voter: true,
                ..rpc::MetaNode::default()
            };
            let request =
                rpc::InitClusterRequest { nodes: vec![node], segment_bytes: SEGMENT_BYTES };
            runtime.block_on(cluster.init_cluster(request)).map_err(|error| error.to_string())?;
        }
        Ok(())
    })?;

    // Existing volumes stay available without one server, which the supervisor keeps restarting.
    let spare = usize::from(!is_new && layout.chunkservers.len() > 1);
    let list = || {
        let listed = runtime.block_on(cluster.list_servers(rpc::Empty {}));
        listed.map(|reply| reply.servers).map_err(|error| error.to_string())
    };
    start_chunkservers(layout.chunkservers.clone(), supervisor, spare, list)?;
    supervisor.start(Daemon::Gateway(0))?;
    supervisor.wait("the gateway to accept clients", spare, |_| {
        std::net::TcpStream::connect(layout.nbd).map(drop).map_err(|error| error.to_string())
    })
}

/// Starts the chunkservers and waits until they are up, each under the name that the CLI prints for it.
fn start_chunkservers(
    mut servers: Vec<(Daemon, SocketAddr)>,
    supervisor: &mut Supervisor,
    spare: usize,
    list: impl Fn() -> Result<Vec<rpc::Server>, String>,
) -> Result<(), Failure> {
    let await_up = |supervisor: &mut Supervisor, awaited: &[(Daemon, SocketAddr)]| {
        supervisor.wait("the chunkservers to register", spare, |exited| {
            let listed = list()?;
            let is_missing = |&&(daemon, control): &&(Daemon, SocketAddr)| {
                !exited.contains(&daemon) && !newest_at(&listed, control).is_some_and(|s| s.alive)
            };
            match awaited.iter().find(is_missing) {
                Some(&(daemon, _)) => Err(format!("{} is not up", names::name(daemon))),
                None => Ok(listed),
            }
        })
    };
    for &(daemon, control) in &servers {
        supervisor.start(daemon)?;
        // Ids are assigned in the order of registration, before a new server fills its journal.
        supervisor.wait("a chunkserver to get its id", spare, |exited| {
            let is_settled = exited.contains(&daemon) || newest_at(&list()?, control).is_some();
            if is_settled { Ok(()) } else { Err(format!("{} has no id", names::name(daemon))) }
        })?;
    }
    let listed = await_up(supervisor, &servers)?;
    // An id is higher than expected if servers have been removed, or have joined from other machines. The newest server
    // goes first, because an older one may need its name.
    for (daemon, control) in servers.iter_mut().rev() {
        let id = newest_at(&listed, *control).and_then(|server| server.address.as_ref());
        let Some(renamed) = id.and_then(|id| names::corrected(*daemon, id.server)) else {
            continue;
        };
        supervisor.remove(*daemon)?;
        names::rename(*daemon, renamed)?;
        supervisor.start(renamed)?;
        *daemon = renamed;
        let stopped = newest_at(&listed, *control).map(|server| server.run);
        supervisor.wait("a renamed chunkserver to restart", spare, |exited| {
            let run = newest_at(&list()?, *control).map(|server| server.run);
            let has_restarted = run != stopped || exited.contains(&renamed);
            if has_restarted { Ok(()) } else { Err(format!("{} is not up", renamed.name())) }
        })?;
    }
    await_up(supervisor, &servers).map(drop)
}

/// The server that registered last with this control address.
fn newest_at(servers: &[rpc::Server], control: SocketAddr) -> Option<&rpc::Server> {
    let control = control.to_string();
    servers.iter().rfind(|server| server.address.as_ref().is_some_and(|a| a.control == control))
}
