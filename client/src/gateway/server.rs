//! Accepts clients on TCP and unix sockets and serves the exports to them.

use std::{
    cell::{Cell, RefCell},
    io,
    net::SocketAddr,
    os::unix::fs::{FileTypeExt as _, PermissionsExt as _, lchown},
    path::{Path, PathBuf},
    rc::Rc,
    time::Duration,
};

use tidewater_proto::{
    grants::VolumeNames,
    socket,
    tls::{self, Mode, Stream},
    unix,
};
use tokio::{
    net::{TcpListener, UnixListener, UnixSocket},
    sync::{mpsc, oneshot},
    task::{JoinSet, spawn_local},
    time::{sleep, timeout},
};
use tokio_util::sync::CancellationToken;

use super::{
    access::Access,
    connection::{self, Ended},
    export::Export,
    guests::Guests,
    ledger::{Ledger, Visitor},
    metrics::GatewayMetrics,
    on_demand::{Catalog, Demand},
    resize::ReconnectOnResize,
    starttls::{self, Offer},
    transport::ClientSocket,
};
use crate::{
    device::LocalBlockDevice,
    nbd::{Limits, Session},
    socket::{Movable, Socket},
};

/// Delay after `accept` fails, for example because file descriptors ran out.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);

/// Maximum number of concurrent rejections with an error reply. Further connections are simply closed.
const SURPLUS_MAX: usize = 64;

/// The kernel lowers this to `net.core.somaxconn`.
const BACKLOG: u32 = 65_535;

/// Timeout for checking an on-demand export's name. It outlasts the lookup that the check causes.
const NAME_CHECK_TIMEOUT: Duration = Duration::from_secs(3);

/// Who may connect to a Unix socket. The defaults follow the process's umask and group.
#[derive(Clone, Copy, Default)]
pub(super) struct UnixPermissions {
    pub(super) mode: Option<u32>,
    pub(super) group: Option<u32>,
}

/// A socket that could not be listened on.
#[derive(Debug, thiserror::Error)]
pub enum ListenError {
    /// Binding a TCP address failed.
    #[error("cannot listen on {address}")]
    Tcp {
        /// The requested address.
        address: SocketAddr,
        /// The underlying I/O error.
        #[source]
        source: io::Error,
    },
    /// Binding a Unix socket failed.
    #[error("cannot listen on {}", path.display())]
    Unix {
        /// Path of the socket.
        path: PathBuf,
        /// The underlying I/O error.
        #[source]
        source: io::Error,
    },
    /// Neither TCP addresses nor unix sockets were given.
    #[error("no TCP address or Unix socket to listen on")]
    Nothing,
}

/// The TCP and Unix sockets on which a gateway accepts clients.
#[derive(Default)]
pub struct Listeners {
    tcp: Vec<TcpListener>,
    unix: Vec<(Option<Unlink>, UnixListener)>,
}

/// Removes a socket file on drop. Must be dropped before the listener: afterwards, another process may have
/// replaced the file with its own socket.
struct Unlink(PathBuf);

impl Drop for Unlink {
    fn drop(&mut self) {
        if let Err(error) = std::fs::remove_file(&self.0) {
            tracing::debug!(path = %self.0.display(), %error, "socket file not removed");
        }
    }
}

impl Listeners {
    /// Binds all the given TCP addresses and Unix socket paths.
    ///
    /// # Errors
    ///
    /// Returns the first failure, after closing any sockets already bound.
    pub async fn bind(tcp: &[SocketAddr], unix: &[PathBuf]) -> Result<Self, ListenError> {
        Self::bind_with(tcp, unix, UnixPermissions::default()).await
    }

    pub(super) async fn bind_with(
        tcp: &[SocketAddr],
        unix: &[PathBuf],
        permissions: UnixPermissions,
    ) -> Result<Self, ListenError> {
        let mut listeners = Self::default();
        for &address in tcp {
            let failed = |source| ListenError::Tcp { address, source };
            listeners.tcp.push(TcpListener::bind(address).await.map_err(failed)?);
        }
        for path in unix {
            let failed = |source| ListenError::Unix { path: path.clone(), source };
            let (file, listener) = bind_unix(path, permissions).map_err(failed)?;
            listeners.unix.push((Some(file), listener));
        }
        Ok(listeners)
    }

    /// Adds an already bound TCP listener.
    ///
    /// # Errors
    ///
    /// Fails if the socket cannot be registered with tokio.
    ///
    /// # Panics
    ///
    /// Panics outside a tokio runtime.
    pub fn add_tcp(&mut self, bound: std::net::TcpListener) -> io::Result<()> {
        bound.set_nonblocking(true)?;
        self.tcp.push(TcpListener::from_std(bound)?);
        Ok(())
    }

    /// Adds an already bound Unix listener. Its socket file is not removed at shutdown.
    ///
    /// # Errors
    ///
    /// Fails if the socket cannot be registered with tokio.
    ///
    /// # Panics
    ///
    /// Panics outside a tokio runtime.
    pub fn add_unix(&mut self, bound: std::os::unix::net::UnixListener) -> io::Result<()> {
        bound.set_nonblocking(true)?;
        self.unix.push((None, UnixListener::from_std(bound)?));
        Ok(())
    }

    /// Returns `true` if there are no listeners.
    pub fn is_empty(&self) -> bool {
        self.tcp.is_empty() && self.unix.is_empty()
    }

    pub(super) fn extend(&mut self, more: Self) {
        self.tcp.extend(more.tcp);
        self.unix.extend(more.unix);
    }

    /// Returns the bound TCP addresses, which is useful after binding port 0.
    pub fn addresses(&self) -> Vec<SocketAddr> {
        self.tcp.iter().filter_map(|l| l.local_addr().ok()).collect()
    }
}

/// Binds a Unix socket, replacing a stale socket file left by a dead process.
fn bind_unix(path: &Path, permissions: UnixPermissions) -> io::Result<(Unlink, UnixListener)> {
    let is_socket = std::fs::symlink_metadata(path).is_ok_and(|m| m.file_type().is_socket());
    if is_socket {
        match std::os::unix::net::UnixStream::connect(path) {
            Ok(_) => return Err(io::ErrorKind::AddrInUse.into()),
            Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => {
                std::fs::remove_file(path)?;
            }
            Err(error) => return Err(error),
        }
    }
    let socket = UnixSocket::new_stream()?;
    socket.bind(path)?;
    let file = Unlink(path.to_owned());
    // No client can connect before `listen`, so the umask's permissions never apply.
    if let Some(group) = permissions.group {
        lchown(path, None, Some(group)).map_err(|error| {
            let advice = "the gateway's user must be a member";
            io::Error::new(error.kind(), format!("cannot set group {group}: {error}; {advice}"))
        })?;
    }
    if let Some(mode) = permissions.mode {
        std::fs::set_permissions(path, std::fs::Permissions::from_mode(mode))?;
    }
    Ok((file, socket.listen(BACKLOG)?))
}

/// An NBD server for a set of block devices. Must run in a tokio `LocalSet`.
pub struct Server<D> {
    /// The exports offered to new clients.
    exports: RefCell<Vec<Rc<Export<D>>>>,
    /// Number of configured exports, attached or not. With more than one there is no default export, since a
    /// reconnecting client could otherwise be given a different volume.
    planned: Cell<usize>,
    max_connections: usize,
    metrics: GatewayMetrics,
    /// The reference count tracks how many over-limit connections are being rejected.
    surplus: Rc<()>,
    /// Set if the exports are volumes.
    pub(super) demands: Option<mpsc::Sender<Demand<D>>>,
    /// Whether clients may ask for any volume.
    pub(super) exports_all: bool,
    /// Set if the exports are volumes of a cluster that uses TLS.
    pub(super) names: Option<VolumeNames>,
    /// Set if the exports are volumes.
    pub(super) ledger: Option<Rc<Ledger>>,
    /// Set if virtual machines count as programs.
    pub(super) guests: Option<Rc<Guests<D>>>,
    pub(super) on_resize: ReconnectOnResize,
}

impl<D: LocalBlockDevice> Server<D> {
    /// Creates a server for `exports`, which must have distinct names.
    pub fn new(exports: Vec<Export<D>>, max_connections: usize, metrics: GatewayMetrics) -> Self {
        let (planned, surplus) = (Cell::new(exports.len()), Rc::default());
        let exports_so_far = RefCell::default();
        let server = Self {
            exports: exports_so_far,
            planned,
            max_connections,
            metrics,
            surplus,
            demands: None,
            exports_all: false,
            names: None,
            ledger: None,
            guests: None,
            on_resize: ReconnectOnResize::default(),
        };
        for export in exports {
            export.show_in(&server.metrics);
            server.add(Rc::new(export));
        }
        server
    }

    /// Raises the expected number of exports, including those not yet attached.
    pub(super) fn plan(&self, exports: usize) {
        self.planned.set(exports.max(self.planned.get()));
    }

    /// Adds an export, visible to clients that connect afterwards.
    pub(super) fn add(&self, export: Rc<Export<D>>) {
        self.exports.borrow_mut().push(export);
    }

    /// Stops offering an export. Its connected clients are unaffected.
    pub(super) fn withdraw(&self, export: &Rc<Export<D>>) {
        self.exports.borrow_mut().retain(|offered| !Rc::ptr_eq(offered, export));
    }

    /// Whether a new connection would reach `export`. A reload or a rename may have given its name to another volume.
    pub(super) async fn still_offers(&self, export: &Rc<Export<D>>) -> bool {
        let is_listed = self.exports.borrow().iter().any(|offered| Rc::ptr_eq(offered, export));
        let Some(demands) = self.demands.as_ref().filter(|_| is_listed) else { return is_listed };
        let found = timeout(NAME_CHECK_TIMEOUT, async {
            let (reply, answer) = oneshot::channel();
            demands.send(Demand::Export(export.name().to_owned(), reply)).await.ok()?;
            answer.await.ok()?.ok()
        });
        matches!(found.await, Ok(Some(found)) if Rc::ptr_eq(&found, export))
    }

    /// Creates an NBD session for the exports that `access` allows, and returns the exports to which its indices refer.
    pub(super) fn session(&self, access: &Access) -> (Session, Vec<Rc<Export<D>>>) {
        let mut exports = self.exports.borrow().clone();
        let sole = self.has_default();
        exports.retain(|export| access.allows(export));
        let offered = exports.iter().map(|export| export.info(sole)).collect();
        (Session::new(offered, Limits::default()), exports)
    }

    /// Returns a client's view of the exports, if its handshake may have to attach a volume or refuse the client.
    pub(super) fn catalog(
        &self,
        access: &Access,
        offered: &[Rc<Export<D>>],
        visitor: Option<&Visitor>,
    ) -> Option<Catalog<D>> {
        Some(Catalog {
            demands: self.demands.clone()?,
            exports_all: self.exports_all,
            access: access.clone(),
            offered: offered.iter().map(Rc::downgrade).collect(),
            has_default: !self.exports_all && self.planned.get() <= 1,
            visitor: visitor.cloned(),
        })
    }

    fn has_default(&self) -> bool {
        self.exports.borrow().len() == 1 && self.planned.get() <= 1
    }

    pub(crate) fn metrics(&self) -> &GatewayMetrics {
        &self.metrics
    }

    /// Serves clients until `stop` is cancelled, then waits for in-flight requests.
    ///
    /// If the process has [TLS](crate::tls) credentials, TCP clients must use STARTTLS. On Unix sockets it is optional,
    /// because file permissions protect them.
    pub async fn serve(self: &Rc<Self>, listeners: Listeners, stop: CancellationToken) {
        let mut accepting = JoinSet::new();
        for listener in listeners.tcp {
            accepting.spawn_local(Rc::clone(self).accept_tcp(listener, stop.clone()));
        }
        for (file, listener) in listeners.unix {
            accepting.spawn_local(Rc::clone(self).accept_unix(file, listener, stop.clone()));
        }
        while let Some(result) = accepting.join_next().await {
            if let Err(error) = result {
                tracing::error!(%error, "a listener stopped");
            }
        }
        self.metrics.idle().await;
    }

    async fn accept_tcp(self: Rc<Self>, listener: TcpListener, stop: CancellationToken) {
        while let Some(accepted) = stop.run_until_cancelled(listener.accept()).await {
            match accepted {
                Ok((socket, peer)) => {
                    if let Err(error) = socket::tune(&socket) {
                        tracing::debug!(%peer, %error, "cannot configure the client socket");
                        continue;
                    }
                    self.welcome(socket, true, &stop);
                }
                Err(error) => refused(&error).await,
            }
        }
    }

    async fn accept_unix(
        self: Rc<Self>,
        file: Option<Unlink>,
        listener: UnixListener,
        stop: CancellationToken,
    ) {
        while let Some(accepted) = stop.run_until_cancelled(listener.accept()).await {
            match accepted {
                Ok((socket, _)) => {
                    // With the default buffer, a large reply takes several round trips through the scheduler.
                    socket::widen(&socket);
                    match unix::Stream::new(socket) {
                        Ok(socket) => self.welcome(socket, false, &stop),
                        Err(error) => refused(&error).await,
                    }
                }
                Err(error) => refused(&error).await,
            }
        }
        drop(file);
        drop(listener);
    }

    fn welcome(self: &Rc<Self>, socket: impl Socket, is_tcp: bool, stop: &CancellationToken) {
        let Some(open) = self.metrics.connection_opened(self.max_connections) else {
            tracing::warn!(
                limit = self.max_connections,
                "too many connections; rejecting a client"
            );
            // The count includes the server's own reference.
            if Rc::strong_count(&self.surplus) <= SURPLUS_MAX {
                let counted = Rc::clone(&self.surplus);
                spawn_local(async move {
                    connection::turn_away(socket).await;
                    drop(counted);
                });
            }
            return;
        };
        let (server, stop) = (Rc::clone(self), stop.clone());
        spawn_local(async move {
            let ended = match tls::current() {
                Ok(None) => match socket.as_fd().try_clone_to_owned() {
                    Ok(duplicate) => {
                        let stream = Stream::trusted(Movable::new(socket));
                        connection::serve(ClientSocket::new(stream, duplicate), server, stop, None)
                            .await
                    }
                    Err(error) => Ended::Io(error),
                },
                Ok(Some(credentials)) => {
                    let is_required = is_tcp && credentials.mode() == Mode::Require;
                    let serving =
                        starttls::serve(socket, Offer { credentials, is_required }, server, stop);
                    Box::pin(serving).await.unwrap_or_else(Ended::Io)
                }
                Err(error) => Ended::Io(io::Error::other(error)),
            };
            tracing::debug!(%ended, "connection ended");
            drop(open);
        });
    }
}

async fn refused(error: &io::Error) {
    tracing::warn!(%error, "accept failed");
    sleep(ACCEPT_PAUSE).await;
}
