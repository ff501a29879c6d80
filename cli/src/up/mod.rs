//! `tidewater up`: a persistent single-machine cluster with a gateway and the console.

mod layout;
mod supervisor;

use std::{net::SocketAddr, path::PathBuf, time::Duration};

use tidewater_client::Cluster;
use tidewater_proto::rpc;

use crate::{
    failure::Failure,
    launcher::{self, Daemon},
    output::line,
    units::ByteSize,
};
use layout::Layout;
use supervisor::Supervisor;

/// Timeout of one readiness probe.
const PROBE_LIMIT: Duration = Duration::from_secs(2);
const SEGMENT_BYTES: u64 = 1 << 30;

#[derive(Debug, clap::Args)]
pub(crate) struct UpArgs {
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
    /// Loopback address of the console
    #[arg(long, value_name = "ADDRESS", default_value = crate::console::DEFAULT_LISTEN)]
    console_listen: SocketAddr,
}

pub(crate) fn run(args: &UpArgs) -> Result<(), Failure> {
    launcher::stop_at_signal()?;
    let layout = Layout::prepare(args)?;
    // Otherwise the probes below could mistake another cluster for this one.
    for address in [layout.meta, layout.nbd] {
        layout::check_free(address)?;
    }
    let endpoints = [layout.meta.to_string()];
    let console = crate::console::Embedded::start(&endpoints, args.console_listen)?;
    let mut supervisor = Supervisor::new(&layout.directory);
    let started = start(&layout, &mut supervisor);
    if started.is_ok() {
        line(&format!("directory  {}", layout.directory.display()))?;
        line(&format!("endpoint   {}", layout.meta))?;
        line(&format!("volumes    nbd://{}/VOLUME", layout.nbd))?;
        line(&format!("console    {}", console.url()))?;
        eprintln!("The cluster is ready. Press Ctrl-C to stop it; its data is kept.");
        supervisor.supervise();
    }
    let stopped = supervisor.stop();
    started.and(stopped)
}

fn start(layout: &Layout, supervisor: &mut Supervisor) -> Result<(), Failure> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.map_err(anyhow::Error::from)?;
    let address = layout.meta.to_string();
    let cluster = Cluster::builder().endpoints([&address]).timeout(PROBE_LIMIT).build()?;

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

    for &(index, _) in &layout.chunkservers {
        supervisor.start(Daemon::Chunkserver(index))?;
    }
    supervisor.start(Daemon::Gateway(0))?;
    // Existing volumes stay available without one server, which the supervisor keeps restarting.
    let spare = usize::from(!is_new && layout.chunkservers.len() > 1);
    supervisor.wait("the chunkservers to register", spare, |exited| {
        let listed = runtime.block_on(cluster.list_servers(rpc::Empty {}));
        let servers = listed.map_err(|error| error.to_string())?.servers;
        let is_up = |control: SocketAddr| {
            let alive = servers.iter().filter(|server| server.alive);
            alive.filter_map(|s| s.address.as_ref()).any(|a| a.control == control.to_string())
        };
        let is_awaited = |&&(index, control): &&(usize, SocketAddr)| {
            !is_up(control) && !exited.contains(&Daemon::Chunkserver(index))
        };
        match layout.chunkservers.iter().find(is_awaited) {
            Some(&(index, _)) => Err(format!("{} is not up", Daemon::Chunkserver(index))),
            None => Ok(()),
        }
    })?;
    supervisor.wait("the gateway to accept clients", spare, |_| {
        std::net::TcpStream::connect(layout.nbd).map(drop).map_err(|error| error.to_string())
    })
}
