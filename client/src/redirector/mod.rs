//! Gives the clients of a supervised program an address that survives failovers.
//!
//! A redirector subscribes to the gates of all the program's [agents](crate::agent) and follows the highest open
//! generation, so it keeps working without the meta nodes. Run one beside each client, or several behind DNS.
//!
//! - A new TCP connection waits for an open gate. Connections to an earlier generation are reset, and bytes are
//!   never replayed (INV-FLOW).
//! - A UDP flow moves to the new generation with its next datagram. Datagrams are dropped while no gate is open.

mod routes;
mod state_file;
mod subscription;
mod tcp;
mod udp;

use std::{io, net::SocketAddr, path::PathBuf, sync::Arc, time::Duration};

use tidewater_proto::tls::Credentials;
use tokio::{
    net::UdpSocket,
    sync::{Semaphore, watch},
    task::JoinSet,
};

pub(crate) use self::routes::Route;
pub use crate::agent::StartError;
use crate::{
    Cluster,
    relay::{self, security::Security},
};

/// Settings of a [`Redirector`].
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct RedirectorConfig {
    /// Name of the supervised program.
    pub program: String,
    /// Names of TCP ports, each with an address to listen on.
    pub tcp: Vec<(String, SocketAddr)>,
    /// Names of UDP ports, each with an address to listen on. Replies must leave from the address that the client
    /// contacted, so wildcards are refused.
    pub udp: Vec<(String, SocketAddr)>,
    /// How long a new connection waits for an open gate before it is reset. The default is 30 seconds.
    pub wait: Duration,
    /// Further connections are reset. The default is 16,384.
    pub max_connections: usize,
    /// Further flows of one address evict the least recently used. The default is 16,384.
    pub max_flows: usize,
    /// A file that keeps the agents' addresses, so that the redirector can start without the meta nodes.
    pub state_file: Option<PathBuf>,
}

impl RedirectorConfig {
    /// Creates a configuration with the default limits and no ports.
    pub fn new(program: impl Into<String>) -> Self {
        Self {
            program: program.into(),
            tcp: Vec::new(),
            udp: Vec::new(),
            wait: Duration::from_secs(30),
            max_connections: 16_384,
            max_flows: 16_384,
            state_file: None,
        }
    }
}

/// A running redirector. It runs on the current tokio runtime, and dropping it resets its connections.
pub struct Redirector {
    tcp: Vec<SocketAddr>,
    udp: Vec<SocketAddr>,
    tasks: JoinSet<()>,
}

impl Redirector {
    /// Listens on the configured addresses. If the cluster is unreachable, the redirector starts regardless.
    ///
    /// # Errors
    ///
    /// Fails if an address cannot be bound, the certificate is not for the program, or the cluster does not know the
    /// program or one of the ports.
    pub async fn bind(cluster: &Cluster, config: RedirectorConfig) -> Result<Self, StartError> {
        let cluster = cluster.with_short_timeouts();
        let credentials = cluster.credentials()?;
        if let Some(identity) = credentials.as_ref().map(Credentials::identity)
            && !identity.may_act_as(&config.program)
        {
            let (identity, program) = (identity.to_string(), config.program);
            return Err(StartError::WrongCertificate { identity, program });
        }
        let security = Arc::new(Security::new(config.program.clone(), credentials));
        match routes::look_up(&cluster, &config.program).await {
            Ok(program) => {
                security.learn(program.gate_access());
                let spec = program.spec.unwrap_or_default();
                let ports =
                    [("TCP", &config.tcp, spec.tcp_ports), ("UDP", &config.udp, spec.udp_ports)];
                for (protocol, wanted, known) in ports {
                    if let Some((port, _)) = wanted.iter().find(|(port, _)| !known.contains(port)) {
                        return Err(StartError::UnknownPort { protocol, port: port.clone() });
                    }
                }
            }
            Err(error) if error.is_transient() => tracing::warn!(%error, "starting without meta"),
            Err(error) => return Err(error.into()),
        }
        let (route, routes) = watch::channel(None);
        let mut redirector = Self::listen(&config, &security, &routes).await?;
        redirector.tasks.spawn(routes::follow(cluster, config, security, route));
        Ok(redirector)
    }

    pub(crate) async fn listen(
        config: &RedirectorConfig,
        security: &Arc<Security>,
        routes: &watch::Receiver<Option<Route>>,
    ) -> Result<Self, StartError> {
        let mut this = Self { tcp: Vec::new(), udp: Vec::new(), tasks: JoinSet::new() };
        let permits = Arc::new(Semaphore::new(config.max_connections.min(Semaphore::MAX_PERMITS)));
        for (port, address) in config.tcp.clone() {
            let failed = |error| StartError::Listen { address, error };
            let listener = relay::listen(address).map_err(failed)?;
            this.tcp.push(listener.local_addr().map_err(failed)?);
            let security = Arc::clone(security);
            let port =
                tcp::Port { name: port, security, routes: routes.clone(), wait: config.wait };
            this.tasks.spawn(Arc::new(port).serve(listener, Arc::clone(&permits)));
        }
        for (port, address) in config.udp.clone() {
            let failed = |error| StartError::Listen { address, error };
            if address.ip().is_unspecified() {
                let why = "UDP needs a specific address, so that replies leave from it";
                return Err(failed(io::Error::other(why)));
            }
            let socket = UdpSocket::bind(address).await.map_err(failed)?;
            let local = socket.local_addr().map_err(failed)?;
            this.udp.push(local);
            let security = Arc::clone(security);
            this.tasks.spawn(udp::serve(
                port,
                socket,
                local,
                security,
                routes.clone(),
                config.max_flows,
            ));
        }
        Ok(this)
    }

    /// Returns the bound TCP addresses, in the order of the configuration.
    pub fn tcp_addresses(&self) -> &[SocketAddr] {
        &self.tcp
    }

    /// Returns the bound UDP addresses, in the order of the configuration.
    pub fn udp_addresses(&self) -> &[SocketAddr] {
        &self.udp
    }
}
