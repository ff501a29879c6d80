//! `tidewater agent run`: supervises an unmodified program on mounted volumes.

use std::{io, net::SocketAddr, ops::RangeInclusive, path::PathBuf};

use anyhow::Context as _;
use tidewater_base::{config::install_users, process::stop_signal};
use tidewater_client::{
    Cluster,
    agent::{Agent, AgentConfig, StartError},
};
use tidewater_mount::{Config, Driver, set_io_flusher, supervise};
use tokio::sync::watch;

use super::values::{Escaped, InstanceFlags, Named, pairs};
use crate::commands::mount::MountFlags;
use crate::{
    commands::Context,
    failure::{Code, Failure},
    server,
    units::Span,
};

/// The default ports of a host's gates, so that a firewall can admit them.
const GATE_PORTS: RangeInclusive<u16> = 7440..=7471;

#[derive(Clone, Copy, Debug, clap::ValueEnum)]
#[value(rename_all = "UPPER")]
#[repr(i32)]
enum StopSignal {
    Term = libc::SIGTERM,
    Int = libc::SIGINT,
    Quit = libc::SIGQUIT,
}

#[derive(Debug, clap::Args)]
pub(crate) struct RunArgs {
    /// Program name, as in `program apply`
    name: String,
    #[command(flatten)]
    instance: InstanceFlags,
    /// Gate address for redirectors [default: the first free port of 7440-7471, on the address that reaches the meta nodes]
    #[arg(long)]
    listen: Option<SocketAddr>,
    /// Without TLS, the group whose members may run redirectors on this host, besides root
    #[arg(long, value_name = "GROUP", env = "TIDEWATER_GATE_GROUP")]
    gate_group: Option<String>,
    /// Mount one of the program's volumes, visible only to the program
    #[arg(long, value_name = "VOLUME=DIR")]
    mount: Vec<Named<PathBuf>>,
    #[command(flatten)]
    mounting: MountFlags,
    /// Where the program listens for a TCP port; repeat the port for each worker
    #[arg(long, value_name = "PORT=ADDRESS")]
    tcp: Vec<Named<SocketAddr>>,
    /// Where the program listens for a UDP port; repeat the port for each worker
    #[arg(long, value_name = "PORT=ADDRESS")]
    udp: Vec<Named<SocketAddr>>,
    /// Send client addresses to this TCP port in a PROXY protocol v2 header
    #[arg(long, value_name = "PORT")]
    proxy_protocol: Vec<String>,
    #[command(flatten)]
    health: HealthFlags,
    /// Local restarts before a failover
    #[arg(long, default_value_t = 1)]
    restarts: u32,
    /// Signal that stops the program
    #[arg(long, value_enum, default_value_t = StopSignal::Term)]
    stop_signal: StopSignal,
    /// Maximum number of TCP connections through the gate
    #[arg(long, default_value_t = 16_384, value_parser = clap::value_parser!(u32).range(1..))]
    max_connections: u32,
    /// Maximum number of UDP flows through the gate
    #[arg(long, default_value_t = 4_096, value_parser = clap::value_parser!(u32).range(1..))]
    max_flows: u32,
    /// The program and its arguments; it must stay in the foreground
    #[arg(last = true, required = true)]
    command: Vec<String>,
}

#[derive(Debug, clap::Args)]
struct HealthFlags {
    /// Shell command that succeeds while the program is healthy
    #[arg(long, value_name = "COMMAND")]
    check: Option<String>,
    /// Request that each worker of a TCP port must answer; \r, \n and \xNN are escapes
    #[arg(long, value_name = "PORT=TEXT")]
    tcp_probe: Vec<Named<Escaped>>,
    /// Datagram that each worker of a UDP port must answer
    #[arg(long, value_name = "PORT=TEXT")]
    udp_probe: Vec<Named<Escaped>>,
    /// Pause between checks, and between probes
    #[arg(long, default_value = "500ms")]
    check_interval: Span,
    /// Time allowed for one check
    #[arg(long, default_value = "3s")]
    check_timeout: Span,
    /// Time allowed for one probe
    #[arg(long, default_value = "1s")]
    probe_timeout: Span,
    /// Kill the program after it has been unhealthy for this long
    #[arg(long, default_value = "5s")]
    unhealthy_after: Span,
    /// Time allowed to become healthy, including recovery
    #[arg(long, default_value = "10m")]
    start_timeout: Span,
}

impl RunArgs {
    fn into_config(self, driver: Driver) -> Config {
        let mut config =
            Config::new(self.instance.instance, self.command, self.mounting.options(driver));
        let health = self.health;
        config.mounts = pairs(self.mount);
        config.tcp = pairs(self.tcp);
        config.udp = pairs(self.udp);
        config.tcp_probes = pairs(health.tcp_probe);
        config.udp_probes = pairs(health.udp_probe);
        config.proxy_protocol = self.proxy_protocol;
        config.check = health.check;
        config.check_interval = health.check_interval.0;
        config.check_timeout = health.check_timeout.0;
        config.probe_timeout = health.probe_timeout.0;
        config.unhealthy_after = health.unhealthy_after.0;
        config.start_timeout = health.start_timeout.0;
        config.restarts = self.restarts;
        config.stop_signal = self.stop_signal as i32;
        config
    }
}

pub(crate) async fn run(context: &Context, args: RunArgs) -> Result<(), Failure> {
    let driver = if args.mount.is_empty() { Driver::Nbd } else { args.mounting.driver.select()? };
    if !rustix::process::geteuid().is_root() {
        return Err(Failure::new(Code::Usage, "an agent needs root to create namespaces"));
    }
    install_users("gate-group", args.gate_group.as_deref(), false)?;
    server::set_up_process();
    set_io_flusher(true);
    let signal = stop_signal()?;
    crate::readiness::limit_wait();
    let (stop, mut stopping) = watch::channel(false);
    tokio::spawn(async move {
        signal.await;
        stop.send_replace(true);
    });
    let listen = match args.listen {
        Some(listen) => listen,
        None => local_address(context).await.context("find this host's address; set --listen")?,
    };
    let mut config = AgentConfig::new(&args.name, &args.instance.instance, listen);
    config.topology = args.instance.topology();
    config.max_connections = args.max_connections as usize;
    config.max_flows = args.max_flows as usize;
    config.key_directory.clone_from(&args.instance.key_dir);
    // No firewall is in the way on loopback, where a fixed port could only collide with the program's own.
    let ports = (args.listen.is_none() && !listen.ip().is_loopback()).then_some(GATE_PORTS);
    let mut agent = tokio::select! {
        joined = join(&context.cluster, config, ports) => joined?,
        _ = stopping.changed() => return Ok(()),
    };
    crate::readiness::report();
    let ended = supervise(&context.cluster, &mut agent, &args.into_config(driver), stopping).await;
    agent.leave().await;
    Ok(ended?)
}

/// Joins with the gate on the first free one of `ports`, or else on the configured port.
async fn join(
    cluster: &Cluster,
    config: AgentConfig,
    ports: Option<RangeInclusive<u16>>,
) -> Result<Agent, StartError> {
    if let Some(ports) = ports {
        for port in ports.clone() {
            let mut config = config.clone();
            config.listen.set_port(port);
            match Agent::join(cluster, config).await {
                Err(StartError::Listen { error, .. })
                    if error.kind() == io::ErrorKind::AddrInUse => {}
                joined => return joined,
            }
        }
        tracing::warn!(
            first = *ports.start(),
            last = *ports.end(),
            "all default ports are taken, so the gate uses a random one; set --listen"
        );
    }
    Agent::join(cluster, config).await
}

/// The local address from which this host reaches the meta nodes. A replaced node's name may no longer resolve.
async fn local_address(context: &Context) -> anyhow::Result<SocketAddr> {
    let mut found = Err(anyhow::anyhow!("no endpoint"));
    for endpoint in context.cluster.known_endpoints() {
        found = address_towards(&endpoint).await;
        if found.is_ok() {
            break;
        }
    }
    found
}

/// No packet is sent.
async fn address_towards(endpoint: &str) -> anyhow::Result<SocketAddr> {
    let meta = tokio::net::lookup_host(endpoint).await?.next().context("no address")?;
    let socket = std::net::UdpSocket::bind(if meta.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" })?;
    socket.connect(meta)?;
    Ok((socket.local_addr()?.ip(), 0).into())
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream, UdpSocket};

    use tidewater_launcher::Ports;

    use super::*;

    #[tokio::test]
    async fn the_gate_takes_the_first_port_that_is_free_for_tcp_and_udp() {
        let mut ports = Ports::claim().expect("a block of ports");
        let [meta, tcp, udp, free] =
            [(); 4].map(|()| SocketAddr::from(([127, 0, 0, 1], ports.take().expect("a port"))));
        let _silent = TcpListener::bind(meta).expect("free");
        let _tcp = TcpListener::bind(tcp).expect("free");
        let _udp = UdpSocket::bind(udp).expect("free");
        let cluster = Cluster::builder().endpoints([meta.to_string()]).build().expect("an address");
        let config = AgentConfig::new("db", "1", ([127, 0, 0, 1], 0).into());
        let mut joining = Box::pin(join(&cluster, config, Some(tcp.port()..=free.port())));
        assert!(futures::poll!(&mut joining).is_pending());
        TcpStream::connect(free).expect("the gate listens");
    }
}
