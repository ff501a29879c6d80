//! Runs a program as one active instance with standbys.
//!
//! ```text
//! client ─► redirector ─► gate (in the agent) ─► program
//! ```
//!
//! Each instance creates an [`Agent`] and waits to be promoted. The cluster fences all of the program's volumes
//! before [`Agent::promoted`] returns, so an earlier instance can no longer write. That instance could still
//! answer from its caches, so clients connect through a [`Redirector`](crate::redirector::Redirector) and the
//! agent's gate, which forwards replies only while it holds a lease. In a cluster with TLS, the gate and the
//! redirector each need a certificate for the program, and use that of their [`Cluster`].
//!
//! [`Workers`] moves traffic between the threads of one instance. The `workers` example uses both.
//!
//! # Examples
//!
//! ```no_run
//! use tidewater_client::{Cluster, agent::{Agent, AgentConfig, Ended, Protocol}};
//! # async fn example(cluster: Cluster) -> Result<(), Box<dyn std::error::Error>> {
//! let mut agent = Agent::join(&cluster, AgentConfig::new("db", "a", "10.0.0.1:7500".parse()?)).await?;
//! loop {
//!     let active = agent.promoted().await;
//!     // Recover from `active.volume("db/data")` and listen on 127.0.0.1:5432.
//!     active.add_backend(Protocol::Tcp, "sql", "127.0.0.1:5432".parse()?);
//!     let _ = active.ready().await;
//!     if active.ended().await == Ended::Stop {
//!         active.release().await?;
//!     }
//! }
//! # }
//! ```

mod active;
mod backend;
mod datagrams;
mod gate;
mod link;
mod subscribers;
#[cfg(test)]
mod tests;
mod workers;

use std::{io, net::SocketAddr, path::PathBuf, sync::Arc, time::Duration};

use tidewater_proto::{
    feature_level::SUPPORTED,
    meta_client::MetaError,
    rpc,
    tls::LoadError,
    users::{PLAINTEXT_VARIABLE, Users},
};
use tokio::{
    net::{TcpListener, UdpSocket},
    sync::watch,
    task::JoinSet,
    time::{sleep, timeout},
};
use tokio_util::sync::{CancellationToken, DropGuard};

pub use self::{
    active::{Active, Ended, LeaseCheck},
    backend::{Backend, Protocol},
    workers::{Connection, Datagram, Work, Worker, Workers},
};
use self::{gate::Gate, link::Link};
use crate::{
    Cluster, Volume,
    relay::{self, security::Security},
};

/// Attempts to find a port that is free for both TCP and UDP.
const BIND_TRIES: usize = 16;
const LEAVE_TIMEOUT: Duration = Duration::from_secs(2);

/// Settings of an [`Agent`].
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct AgentConfig {
    /// Name of a program that was defined with [`Cluster::apply_program`].
    pub program: String,
    /// Id of this instance.
    pub instance: String,
    /// The gate's TCP and UDP address. Redirectors connect to it, so it cannot be a wildcard. Port 0 picks one.
    pub listen: SocketAddr,
    /// The instance's location, which decides the standby closest to the data.
    pub topology: rpc::Topology,
    /// Further TCP connections wait in their redirector. The default is 16,384.
    pub max_connections: usize,
    /// Further UDP flows evict the least recently used. The default is 4,096.
    pub max_flows: usize,
    /// The [directory with the keys](crate::Open::key_directory) of the program's encrypted volumes.
    pub key_directory: Option<PathBuf>,
}

impl AgentConfig {
    /// Creates a configuration with the default limits and no location.
    pub fn new(
        program: impl Into<String>,
        instance: impl Into<String>,
        listen: SocketAddr,
    ) -> Self {
        Self {
            program: program.into(),
            instance: instance.into(),
            listen,
            topology: rpc::Topology::default(),
            max_connections: 16_384,
            max_flows: 4_096,
            key_directory: None,
        }
    }
}

/// Why an agent or redirector could not start.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum StartError {
    /// An address cannot be used.
    #[error("cannot listen on {address}: {error}")]
    Listen {
        /// The requested address.
        address: SocketAddr,
        /// The underlying I/O error.
        error: io::Error,
    },
    /// A gate without a certificate would admit other hosts.
    #[error(
        "refusing to accept plaintext at {address}: every host that can reach it could use the program; use a \
         certificate or a loopback address, or set {PLAINTEXT_VARIABLE}=1 on a network that you trust"
    )]
    Plaintext {
        /// The gate's address.
        address: SocketAddr,
    },
    /// The program does not declare a port.
    #[error("the program has no {protocol} port {port:?}")]
    UnknownPort {
        /// "TCP" or "UDP".
        protocol: &'static str,
        /// The port's name.
        port: String,
    },
    /// The credentials cannot be loaded.
    #[error(transparent)]
    Credentials(#[from] LoadError),
    /// Gates would refuse the redirector's certificate.
    #[error(
        "the certificate of {identity} does not give access to program {program:?}; use the program's certificate"
    )]
    WrongCertificate {
        /// The certificate's subject, as `ROLE:NAME`.
        identity: String,
        /// The program's name.
        program: String,
    },
    /// The cluster refused, for example because the program is not defined.
    #[error(transparent)]
    Meta(#[from] MetaError),
}

/// One instance of a supervised program. Its heartbeats and gate run on the current tokio runtime, which must
/// not be blocked.
pub struct Agent {
    link: Arc<Link>,
    address: SocketAddr,
    probed: watch::Receiver<Vec<Volume>>,
    tasks: JoinSet<()>,
    _stop: DropGuard,
}

impl Agent {
    /// Opens the gate's sockets and registers with the leader, waiting for as long as the cluster is unreachable.
    ///
    /// # Errors
    ///
    /// Fails if the address cannot be bound, the program is not defined, or the key directory lacks a working key.
    pub async fn join(cluster: &Cluster, config: AgentConfig) -> Result<Self, StartError> {
        let security = Security::new(config.program.clone(), cluster.credentials()?);
        let is_exposed = !config.listen.ip().to_canonical().is_loopback();
        if is_exposed && !security.has_certificate() && !Users::of_process().remote {
            return Err(StartError::Plaintext { address: config.listen });
        }
        let failed = |error| StartError::Listen { address: config.listen, error };
        let (listener, socket) = bind(config.listen).await.map_err(failed)?;
        let address = listener.local_addr().map_err(failed)?;
        let gate = Arc::new(Gate::new(security, config.max_connections));
        let report = rpc::AgentHeartbeatRequest {
            program: config.program,
            instance: config.instance,
            run: rand::random(),
            topology: Some(config.topology),
            address: address.to_string(),
            supported_level: SUPPORTED,
            ..Default::default()
        };
        let link = Arc::new(Link {
            cluster: cluster.clone(),
            gate: Arc::clone(&gate),
            report: watch::Sender::new(report),
            view: watch::Sender::default(),
            storage_ms: 0.into(),
            answered_ms: 0.into(),
            key_directory: config.key_directory,
        });
        while let Err(error) = link.heartbeat().await {
            if !error.is_transient() {
                return Err(error.into());
            }
            tracing::warn!(%error, "waiting for the metadata cluster");
            sleep(link::RENEW).await;
        }
        // The gate serves only from here on, when the leader has told it whom to admit.
        let mut tasks = JoinSet::new();
        let stop = CancellationToken::new();
        let (slot, probed) = watch::channel(Vec::new());
        tasks.spawn(Arc::clone(&gate).serve_tcp(listener, stop.clone()));
        tasks.spawn(datagrams::serve(gate, socket, config.max_flows));
        tasks.spawn(Arc::clone(&link).send_heartbeats());
        tasks.spawn(Arc::clone(&link).probe_storage(slot));
        let agent = Self { link, address, probed, tasks, _stop: stop.drop_guard() };
        if let Err(error) = Box::pin(agent.link.check_keys(agent.spec().volumes)).await {
            agent.leave().await;
            return Err(error.into());
        }
        Ok(agent)
    }

    /// Returns the gate's address.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Returns the program's current definition.
    pub fn spec(&self) -> rpc::ProgramSpec {
        self.link.view.borrow().spec.clone().unwrap_or_default()
    }

    /// Offers this instance as a standby, and waits until it holds the program's volumes.
    ///
    /// The agent is eligible only during this call, so finish cleaning up after one generation before waiting
    /// for the next.
    pub async fn promoted(&mut self) -> Active {
        let link = &self.link;
        let mut views = self.link.view.subscribe();
        let _offer = Offer(link);
        loop {
            link.report.send_modify(|report| report.standby = true);
            // Each generation is adopted once, because a second session would reuse its operation ids.
            let adopted = link.report.borrow().generation;
            let is_new = |view: &rpc::AgentHeartbeatReply| {
                !view.attach_requests.is_empty() && view.generation > adopted
            };
            let view = views.wait_for(is_new).await.map(|view| view.clone());
            let view = view.expect("the agent owns the sender");
            if let Some(active) = Active::adopt(link, view).await {
                return active;
            }
        }
    }

    /// Stops the agent and ends its read-only attachments.
    pub async fn leave(mut self) {
        self.tasks.shutdown().await;
        let probed = self.probed.borrow().clone();
        let closing: Vec<_> = probed.into_iter().map(Volume::close).collect();
        drop(timeout(LEAVE_TIMEOUT, futures::future::join_all(closing)).await);
    }
}

/// Withdraws the offer to be promoted when dropped.
struct Offer<'a>(&'a Link);

impl Drop for Offer<'_> {
    fn drop(&mut self) {
        self.0.report.send_modify(|report| report.standby = false);
    }
}

async fn bind(address: SocketAddr) -> io::Result<(TcpListener, UdpSocket)> {
    if address.ip().is_unspecified() {
        return Err(io::Error::other("redirectors need a specific address, not a wildcard"));
    }
    let mut tries = if address.port() == 0 { BIND_TRIES } else { 1 };
    loop {
        let listener = relay::listen(address)?;
        tries -= 1;
        match UdpSocket::bind(listener.local_addr()?).await {
            Err(_) if tries > 0 => {}
            socket => return Ok((listener, socket?)),
        }
    }
}
