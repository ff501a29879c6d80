//! The NBD gateway: exports volumes, or any other block device, over TCP and unix sockets.
//!
//! One event loop accepts clients, runs their handshakes and manages the exports. Each export is assigned to a
//! loop, which runs its volume's session and, after the handshake, all of its connections. A request is therefore
//! handled where it is read, without a task of its own and without a hop to another thread. Only a volume that
//! saturates its loop lends its sockets to [I/O threads](Gateway::volume_threads).

mod access;
mod config;
mod connection;
mod export;
mod guests;
mod hosted;
mod ledger;
mod lifecycle;
mod loops;
mod metrics;
mod on_demand;
mod peer;
mod qemu;
mod range_lock;
mod resize;
mod roster;
mod server;
mod starttls;
mod transport;

use std::{num::NonZeroUsize, path::PathBuf, rc::Rc, time::Duration};

use futures::{StreamExt as _, future::join_all, stream::FuturesUnordered};
use tidewater_proto::{grants::VolumeNames, meta_client::MetaClient, tls};
use tokio::{
    sync::mpsc,
    task::{LocalSet, spawn_local},
    time::{sleep, timeout},
};
use tokio_util::sync::CancellationToken;

pub use config::{ExportConfig, GatewayConfig, TakeOver};
pub use export::Export;
pub use metrics::GatewayMetrics;
pub use resize::ReconnectOnResize;
pub use server::{ListenError, Listeners, Server};

use self::{
    guests::Guests, hosted::Hosted, ledger::Ledger, lifecycle::Exports, loops::Loops,
    server::UnixPermissions,
};
use crate::{
    cluster::Cluster,
    session::{CloseError, OpenError},
};

/// Timeout for graceful shutdown, since in-flight requests may be waiting for dead servers.
const STOP_MAX: Duration = Duration::from_secs(30);
/// Additional time for detaching the volumes after graceful shutdown times out.
const DETACH_MAX: Duration = Duration::from_secs(5);

/// Why a gateway did not start, or did not stop cleanly.
#[derive(Debug, thiserror::Error)]
pub enum GatewayError {
    /// A listening socket could not be set up.
    #[error(transparent)]
    Listen(#[from] ListenError),
    /// A volume could not be opened.
    #[error(transparent)]
    Open(#[from] OpenError),
    /// Two exports have the same name.
    #[error("duplicate export name {name:?}")]
    SameName {
        /// The duplicate export name.
        name: String,
    },
    /// The volume is already exported for writing under another name.
    #[error("the volume of export {name:?} is already exported under another name")]
    SameVolume {
        /// Name of the rejected export.
        name: String,
    },
    /// There is nothing to export.
    #[error("no export is configured")]
    NoExports,
    /// Shutdown timed out waiting for the cluster.
    #[error("shutdown timed out after {} s waiting for the cluster", STOP_MAX.as_secs())]
    Unanswered,
    /// A volume could not be flushed during shutdown.
    #[error("cannot close export {name:?}")]
    Close {
        /// Name of the export.
        name: String,
        /// The underlying error.
        #[source]
        source: CloseError,
    },
}

/// A configured NBD gateway. Call [`run`](Self::run) to start serving.
pub struct Gateway {
    config: GatewayConfig,
    metrics: GatewayMetrics,
    listeners: Listeners,
    unix_permissions: UnixPermissions,
    on_resize: ReconnectOnResize,
    /// The program whose exports are attributed to virtual machines.
    placeholder: Option<String>,
    more: Option<mpsc::Receiver<ExportConfig>>,
    reloads: Option<mpsc::Receiver<Vec<ExportConfig>>>,
    /// The settings of on-demand exports.
    template: Option<ExportConfig>,
    threads: NonZeroUsize,
    /// Whether the configured exports are attached on demand too.
    is_on_demand: bool,
    take_over_after: Option<Duration>,
    volume_threads: Option<NonZeroUsize>,
    state_directory: Option<PathBuf>,
    has_client_limit: bool,
}

/// Runs a gateway until `shutdown` resolves.
///
/// The future is not `Send`; drive it with `block_on` on a `current_thread` runtime.
///
/// # Errors
///
/// See [`Gateway::new`] and [`Gateway::run`].
pub async fn run(
    config: GatewayConfig,
    shutdown: impl Future<Output = ()>,
) -> Result<(), GatewayError> {
    Gateway::new(config)?.run(|_| (), shutdown).await
}

impl Gateway {
    /// Creates a gateway without binding sockets or attaching volumes.
    ///
    /// # Errors
    ///
    /// Fails if there are no exports or two have the same name.
    pub fn new(config: GatewayConfig) -> Result<Self, GatewayError> {
        if config.exports.is_empty() {
            return Err(GatewayError::NoExports);
        }
        Self::with_template(config, None)
    }

    /// Creates a gateway that also exports every other volume under its own name, with the program, instance,
    /// mode and take-over policy of `template`.
    ///
    /// Such a volume is attached when a client asks for it, and detached a second after its last client leaves.
    /// [`TakeOver::Any`] is treated as [`TakeOver::Own`], so that a mere query cannot fence a writer.
    ///
    /// # Errors
    ///
    /// Fails if two configured exports have the same name.
    pub fn exporting_all(
        config: GatewayConfig,
        mut template: ExportConfig,
    ) -> Result<Self, GatewayError> {
        template.take_over.limit_to_own();
        Self::with_template(config, Some(template))
    }

    fn with_template(
        config: GatewayConfig,
        template: Option<ExportConfig>,
    ) -> Result<Self, GatewayError> {
        for (i, export) in config.exports.iter().enumerate() {
            if config.exports[..i].iter().any(|e| e.name() == export.name()) {
                return Err(GatewayError::SameName { name: export.name().to_owned() });
            }
        }
        let (metrics, listeners, more, reloads) = Default::default();
        let (threads, volume_threads) = (NonZeroUsize::MIN, None);
        let (state_directory, has_client_limit) = (None, false);
        Ok(Self {
            config,
            metrics,
            listeners,
            unix_permissions: UnixPermissions::default(),
            on_resize: ReconnectOnResize::default(),
            placeholder: None,
            more,
            reloads,
            template,
            threads,
            is_on_demand: false,
            take_over_after: None,
            volume_threads,
            state_directory,
            has_client_limit,
        })
    }

    /// Attaches the configured exports only while they have clients, so that several gateways can list one volume.
    /// [`TakeOver::Any`] is treated as [`TakeOver::Own`].
    #[must_use]
    pub fn on_demand(self) -> Self {
        Self { is_on_demand: true, ..self }
    }

    /// Sets [`Open::take_over_after`](crate::Open::take_over_after) for attaching a volume at start-up, at a
    /// reload, or for a waiting client.
    #[must_use]
    pub fn take_over_after(self, silence: Duration) -> Self {
        Self { take_over_after: Some(silence), ..self }
    }

    /// Records the attachments and their clients in `directory`, which belongs to this gateway alone.
    ///
    /// After a restart, the gateway then takes its attachments back whatever the take-over policy, and fails the
    /// requests of a client that reconnects to changed contents. An on-demand volume with clients stays attached while
    /// the gateway is stopped.
    #[must_use]
    pub fn state_directory(self, directory: impl Into<PathBuf>) -> Self {
        Self { state_directory: Some(directory.into()), ..self }
    }

    /// Limits each exclusive export to one client, which may use several connections.
    #[must_use]
    pub fn one_client(self) -> Self {
        Self { has_client_limit: true, ..self }
    }

    /// Adds the exports received from `more` while the gateway runs. Duplicate names are ignored.
    #[must_use]
    pub fn add_from(self, more: mpsc::Receiver<ExportConfig>) -> Self {
        Self { more: Some(more), ..self }
    }

    /// Replaces the configured exports with each list received from `reloads`.
    ///
    /// An export that is no longer listed, or whose settings or volume have changed, accepts no new clients. It
    /// is detached, and replaced if necessary, when its last client disconnects. A listed export that was fenced
    /// is attached again if its volume is free. Exports from [`add_from`](Self::add_from) are not removed.
    #[must_use]
    pub fn reload_from(self, reloads: mpsc::Receiver<Vec<ExportConfig>>) -> Self {
        Self { reloads: Some(reloads), ..self }
    }

    /// Spreads the exports over at most `threads` event loops, including the one that calls [`run`](Self::run).
    /// The default is one.
    ///
    /// All connections of an export share its loop. A thread starts only when every running loop has an export.
    #[must_use]
    pub fn threads(self, threads: NonZeroUsize) -> Self {
        Self { threads, ..self }
    }

    /// Sets [`Open::threads`](crate::Open::threads) for every export. The I/O threads also read and write the
    /// export's NBD connections.
    #[must_use]
    pub fn volume_threads(self, threads: NonZeroUsize) -> Self {
        Self { volume_threads: Some(threads), ..self }
    }

    /// Sets the permission bits and the group id of the configured Unix sockets. With only a group, the mode is `0o660`.
    #[must_use]
    pub fn unix_permissions(self, mode: Option<u32>, group: Option<u32>) -> Self {
        let mode = mode.or(group.map(|_| 0o660));
        Self { unix_permissions: UnixPermissions { mode, group }, ..self }
    }

    /// Selects the clients that are made to reconnect, and so to see the new size, when their volume has grown.
    #[must_use]
    pub fn reconnect_on_resize(self, on_resize: ReconnectOnResize) -> Self {
        Self { on_resize, ..self }
    }

    /// Reports an export of the program `placeholder` as the program `vm/NAME` while a local QEMU with that `-name` uses
    /// it. The instance is this host's name. Needs feature level 3.
    #[must_use]
    pub fn name_virtual_machines(self, placeholder: impl Into<String>) -> Self {
        Self { placeholder: Some(placeholder.into()), ..self }
    }

    /// Adds already bound sockets to those in the configuration.
    #[must_use]
    pub fn listen_on(mut self, bound: Listeners) -> Self {
        self.listeners.extend(bound);
        self
    }

    /// Returns a handle to the gateway's metrics.
    pub fn metrics(&self) -> GatewayMetrics {
        self.metrics.clone()
    }

    /// Attaches the volumes and serves clients until `shutdown` resolves, then drains requests and detaches.
    ///
    /// Calls `ready` when serving begins. Volumes that fail or are slow to attach are retried in the
    /// background while the others are served. An export that is fenced is withdrawn, and its clients are
    /// disconnected.
    ///
    /// # Errors
    ///
    /// Fails if a socket cannot be bound, no volume can be attached, or shutdown times out or cannot flush.
    pub async fn run(
        self,
        ready: impl FnOnce(&Listeners),
        shutdown: impl Future<Output = ()>,
    ) -> Result<(), GatewayError> {
        // A `LocalSet` polls its main future whenever any task wakes, so twice for each request. The set gives this large
        // future a waker of its own.
        let mut main = FuturesUnordered::from_iter([self.run_local(ready, shutdown)]);
        LocalSet::new().run_until(main.select_next_some()).await
    }

    async fn run_local(
        mut self,
        ready: impl FnOnce(&Listeners),
        shutdown: impl Future<Output = ()>,
    ) -> Result<(), GatewayError> {
        let mut listeners =
            Listeners::bind_with(&self.config.listen, &self.config.unix, self.unix_permissions)
                .await?;
        listeners.extend(std::mem::take(&mut self.listeners));
        if listeners.is_empty() {
            return Err(ListenError::Nothing.into());
        }
        // This fails only for bad endpoints or credentials, which opening an export reports.
        let _subscribed =
            MetaClient::subscribed(&self.config.endpoints, tls::Subscriber::Gateway).ok();
        let (more, reloads) = (self.more.take(), self.reloads.take());
        let stop = CancellationToken::new();
        let mut server = Server::new(Vec::new(), self.config.max_connections, self.metrics.clone());
        let (demand, demands) = mpsc::channel(1);
        (server.guests, server.on_resize) = (self.follow_guests(), self.on_resize);
        (server.demands, server.exports_all) = (Some(demand), self.template.is_some());
        server.names = self.follow_names();
        let ledger = Rc::new(Ledger::new(self.state_directory.clone(), self.has_client_limit));
        server.ledger = Some(Rc::clone(&ledger));
        let server = Rc::new(server);
        tokio::pin!(shutdown);
        let loops = Loops::new(self.threads);
        let mut exports = Exports::of(&self, &loops, &server, &ledger, &stop);
        tokio::select! {
            first = exports.first() => first?,
            () = &mut shutdown => {
                stop.cancel();
                // These volumes have no writes to lose, so errors can be ignored.
                drop(exports.close().await);
                return Ok(());
            }
        }
        ready(&listeners);
        let serving = async {
            let stopping = async {
                shutdown.await;
                stop.cancel();
            };
            futures::join!(
                server.serve(listeners, stop.clone()),
                exports.run(more, reloads, demands),
                stopping
            );
            exports.close().await
        };
        let late = async {
            stop.cancelled().await;
            sleep(STOP_MAX).await;
        };
        tokio::select! {
            ended = serving => return ended,
            () = late => {}
        }
        // The next attachment fences any requests that are still in flight.
        let mut attached = exports.attached();
        attached.retain(|export| !exports.keeps(export));
        let detached = join_all(attached.iter().map(|export| export.device().detach()));
        drop(timeout(DETACH_MAX, detached).await);
        Err(GatewayError::Unanswered)
    }

    fn follow_guests(&self) -> Option<Rc<Guests<Hosted>>> {
        let guests = Rc::new(Guests::new(self.placeholder.clone()?));
        let cluster = Cluster::builder().endpoints(self.config.endpoints.iter()).build().ok()?;
        spawn_local(Rc::clone(&guests).follow(cluster));
        Some(guests)
    }

    /// Under TLS, keeps the names that grants refer to current for as long as the gateway's `LocalSet` runs. Unusable
    /// credentials or endpoints are reported when the exports attach.
    fn follow_names(&self) -> Option<VolumeNames> {
        tls::current().ok()??;
        let (names, meta) = (VolumeNames::default(), MetaClient::new(&self.config.endpoints).ok()?);
        spawn_local(names.clone().follow(meta));
        Some(names)
    }
}
