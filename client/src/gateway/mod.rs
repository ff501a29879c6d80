//! The NBD gateway: exports volumes, or any other block device, over TCP and unix sockets. It can also serve
//! volumes to virtual machines over [vhost-user-blk](Gateway::vhost_user).
//!
//! The main event loop accepts clients, runs their handshakes and manages the exports. Each export is assigned to a
//! loop, which runs its volume's session and, after the handshake, all of its connections. A request is therefore
//! handled where it is read, without a task of its own and without a hop to another thread. Only a volume that
//! saturates its loop lends its sockets to [I/O threads](Gateway::volume_threads).

// Each directory uses only those above it, and only the last two know a protocol.
//
// | directory | purpose |
// | --- | --- |
// | `state` | the record of each export's attachment and clients, and its copy in the replicated state |
// | `exports` | attaching, offering, withdrawing and closing exports, and running their I/O |
// | `admission` | which client may use which export |
// | `nbd` | handshakes, requests and replies |
// | `vhost` | a socket per export, and the rings in a guest's memory |
//
// The meta nodes decide which *host* may write, and the gateway decides which *client* of that host. In a live
// migration from host A to host B (docs/internals/handover.md):
//
// 1. The migration tool announces B to the meta nodes. A's handover stage becomes `Announced`.
// 2. B's QEMU asks for the export (`Client::find`), so B's gateway attaches the volume (`Tasks::attach`). B is now
//    `Incoming` and may read. A is `Outgoing` and still writes. Any other host gets a conflict, which its gateway
//    passes to its client as a refusal (`WantedExports::failed`), unless a take-over policy fences the holders.
// 3. While both are attached, A admits only its present client, and B one new client (`Client::check`).
// 4. B's first change waits until A's session has gone idle, flushed and yielded the lock, or has been fenced. The
//    sessions do this without the gateway. A's gateway then marks its clients stale (`Attached::note_fence`), and
//    withdraws the export and disconnects them (`Attached::reconcile`).
// 5. If a client leaves before that write, its gateway closes the export (`Attached::note_handover`). On A, this
//    moves the lock. On B, it cancels the handover.
// 6. If A's QEMU reconnects, it is stale, and all its requests fail (`Client::connect`).

mod admission;
mod config;
mod error;
mod exports;
mod listeners;
mod metrics;
mod nbd;
mod state;
mod vhost;

use std::{num::NonZeroUsize, path::PathBuf, rc::Rc, time::Duration};

use futures::{
    StreamExt as _,
    future::LocalBoxFuture,
    future::{OptionFuture, join_all},
    stream::FuturesUnordered,
};
use tidewater_proto::{meta_client::MetaClient, tls};
use tokio::{
    sync::mpsc,
    task::LocalSet,
    time::{sleep, timeout},
};
use tokio_util::{sync::CancellationToken, task::AbortOnDropHandle};

pub use config::{ExportConfig, GatewayConfig, ReconnectOnResize, TakeOver};
pub use error::GatewayError;
pub use exports::Export;
pub use listeners::{ListenError, Listeners};
pub use metrics::GatewayMetrics;
pub use nbd::Server;
pub use vhost::VhostUserDirectory;

use self::{
    admission::Admission,
    config::Settings,
    error::STOP_MAX,
    exports::{Catalog, Loops, Manager, Tasks},
    listeners::UnixPermissions,
    state::StateStore,
};
use crate::cluster::round_trips;

/// Additional time for detaching the volumes after graceful shutdown times out.
const DETACH_MAX: Duration = Duration::from_secs(5);

/// A configured NBD gateway. Call [`run`](Self::run) to start serving.
pub struct Gateway {
    settings: Settings,
    metrics: GatewayMetrics,
    listeners: Listeners,
    vhost_user: Option<VhostUserDirectory>,
    reloads: Option<mpsc::Receiver<Vec<ExportConfig>>>,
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
        let (metrics, listeners, vhost_user, reloads) = Default::default();
        let settings = Settings { config, template, ..Settings::default() };
        Ok(Self { settings, metrics, listeners, vhost_user, reloads })
    }

    /// Attaches the configured exports only while they have clients, so that several gateways can list one volume.
    /// [`TakeOver::Any`] is treated as [`TakeOver::Own`].
    #[must_use]
    pub fn on_demand(mut self) -> Self {
        self.settings.is_on_demand = true;
        self
    }

    /// Sets [`Open::take_over_after`](crate::Open::take_over_after) for attaching a volume at start-up, at a
    /// reload, or for a waiting client. By default, the gateway fences only another gateway whose host has been dead for
    /// 30 seconds.
    #[must_use]
    pub fn take_over_after(mut self, silence: Duration) -> Self {
        self.settings.silent_holders = config::SilentHolders::After(silence);
        self
    }

    /// Fences no holder for its silence, even if its host is dead.
    #[must_use]
    pub fn keep_silent_holders(mut self) -> Self {
        self.settings.silent_holders = config::SilentHolders::Never;
        self
    }

    /// Records the attachments and their clients in `directory`, which belongs to this gateway alone.
    ///
    /// After a restart, the gateway then takes its attachments back whatever the take-over policy. An on-demand volume
    /// with clients stays attached while the gateway is stopped.
    #[must_use]
    pub fn state_directory(mut self, directory: impl Into<PathBuf>) -> Self {
        self.settings.state_directory = Some(directory.into());
        self
    }

    /// Opens encrypted volumes with the [keys in `directory`](crate::Open::key_directory), which are read at each attach.
    #[must_use]
    pub fn key_directory(mut self, directory: impl Into<PathBuf>) -> Self {
        self.settings.key_directory = Some(directory.into());
        self
    }

    /// Sets whether each exclusive export is limited to one client, which may use several connections. The default is true.
    #[must_use]
    pub fn one_client(mut self, is_limited: bool) -> Self {
        self.settings.admits_several_clients = !is_limited;
        self
    }

    /// Replaces the configured exports with each list received from `reloads`.
    ///
    /// An export that is no longer listed, or whose settings or volume have changed, accepts no new clients. It
    /// is detached, and replaced if necessary, when its last client disconnects. A listed export that was fenced
    /// is attached again if its volume is free.
    #[must_use]
    pub fn reload_from(self, reloads: mpsc::Receiver<Vec<ExportConfig>>) -> Self {
        Self { reloads: Some(reloads), ..self }
    }

    /// Spreads the exports over at most `threads` event loops, including the one that calls [`run`](Self::run).
    /// The default is one.
    ///
    /// All connections of an export share its loop. A thread starts only when every running loop has an export.
    #[must_use]
    pub fn threads(mut self, threads: NonZeroUsize) -> Self {
        self.settings.threads = Some(threads);
        self
    }

    /// Sets [`Open::threads`](crate::Open::threads) for every export. The I/O threads also read and write the
    /// export's NBD connections.
    #[must_use]
    pub fn volume_threads(mut self, threads: NonZeroUsize) -> Self {
        self.settings.volume_threads = Some(threads);
        self
    }

    /// Sets the permission bits and the group id of the configured Unix sockets. The default mode is `0o600`, or `0o660`
    /// with a group.
    #[must_use]
    pub fn unix_permissions(mut self, mode: Option<u32>, group: Option<u32>) -> Self {
        let mode = mode.or(group.map(|_| 0o660));
        self.settings.unix_permissions = UnixPermissions { mode, group };
        self
    }

    /// Selects the clients that are made to reconnect, and so to see the new size, when their volume has grown.
    #[must_use]
    pub fn reconnect_on_resize(mut self, on_resize: ReconnectOnResize) -> Self {
        self.settings.on_resize = on_resize;
        self
    }

    /// Reports an export of the program `placeholder` as the program `vm/NAME` while a local QEMU with that `-name` uses
    /// it. The instance is this host's name.
    #[must_use]
    pub fn name_virtual_machines(mut self, placeholder: impl Into<String>) -> Self {
        self.settings.placeholder = Some(placeholder.into());
        self
    }

    /// Also serves exports over vhost-user-blk, each on the socket that is [requested](VhostUserDirectory::request) for it.
    ///
    /// `directory` belongs to this gateway alone, and is created if necessary. Its sockets have the
    /// [permissions](Self::unix_permissions) of the other Unix sockets, and are restored after a restart.
    #[must_use]
    pub fn vhost_user(mut self, directory: VhostUserDirectory) -> Self {
        self.vhost_user = Some(directory);
        self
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
        self.run_erased(Box::new(ready), Box::pin(shutdown)).await
    }

    /// Has no type parameters, so that the request path is compiled and optimised once, in this crate.
    #[inline(never)]
    fn run_erased<'a>(
        self,
        ready: Box<dyn FnOnce(&Listeners) + 'a>,
        shutdown: LocalBoxFuture<'a, ()>,
    ) -> LocalBoxFuture<'a, Result<(), GatewayError>> {
        // A `LocalSet` polls its main future whenever any task wakes, so twice for each request. `FuturesUnordered` gives this
        // large future its own waker, which avoids those polls.
        let mut main = FuturesUnordered::from_iter([self.run_local(ready, shutdown)]);
        Box::pin(async move { LocalSet::new().run_until(main.select_next_some()).await })
    }

    async fn run_local(
        self,
        ready: impl FnOnce(&Listeners),
        shutdown: impl Future<Output = ()>,
    ) -> Result<(), GatewayError> {
        let Self { settings, metrics, listeners: bound, vhost_user, reloads } = self;
        let settings = Rc::new(settings);
        let config = &settings.config;
        let mut listeners =
            Listeners::bind_with(&config.listen, &config.unix, settings.unix_permissions).await?;
        listeners.extend(bound);
        if listeners.is_empty() {
            return Err(ListenError::Nothing.into());
        }
        // This fails only for bad endpoints or credentials, which opening an export reports.
        let _subscribed = MetaClient::subscribed(&config.endpoints, tls::Subscriber::Gateway).ok();
        let stop = CancellationToken::new();
        let (catalog, queries) = Catalog::new();
        let store =
            &Rc::new(StateStore::new(settings.state_directory.clone(), config.endpoints.clone()));
        tokio::task::spawn_local(Rc::clone(store).keep_in_sync());
        let admission =
            Rc::new(Admission::start(Rc::clone(&settings), Rc::clone(&catalog), Rc::clone(store)));
        let bind = |directory| {
            vhost::Server::bind(directory, Rc::clone(&admission), metrics.clone(), stop.clone())
        };
        let vhost_user = OptionFuture::from(vhost_user.map(bind).transpose()?);
        let server = Rc::new(Server::for_volumes(admission, metrics.clone()));
        tokio::pin!(shutdown);
        let loops = &Loops::new(settings.threads.unwrap_or(NonZeroUsize::MIN));
        let tasks = Tasks { settings: &settings, metrics: &metrics, loops, store, stop: &stop };
        let mut exports = Manager::new(tasks, &catalog);
        tokio::select! {
            started = exports.start_up() => started?,
            () = &mut shutdown => {
                stop.cancel();
                // These volumes have no writes to lose, so errors can be ignored.
                drop(exports.close().await);
                return Ok(());
            }
        }
        ready(&listeners);
        // A gateway without exports measures too, so that its distances are known before a guest migrates to it.
        let measuring =
            round_trips::run(config.endpoints.clone(), tidewater_proto::host_name::current());
        let _measuring = AbortOnDropHandle::new(tokio::task::spawn_local(Box::pin(measuring)));
        let serving = async {
            let stopping = async {
                shutdown.await;
                stop.cancel();
            };
            futures::join!(
                server.serve(listeners, stop.clone()),
                vhost_user,
                exports.run(reloads, queries),
                stopping
            );
            let closed = exports.close().await;
            store.flush().await;
            closed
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
        attached.retain(|export| !exports.stays_attached(export));
        let detached = join_all(attached.iter().map(|export| export.detach()));
        drop(timeout(DETACH_MAX, detached).await);
        Err(GatewayError::Unanswered)
    }
}
