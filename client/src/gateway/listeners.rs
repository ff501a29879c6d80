//! Binds the TCP and Unix sockets on which a gateway accepts clients.

use std::{
    io,
    net::SocketAddr,
    os::unix::fs::{FileTypeExt as _, MetadataExt as _, PermissionsExt as _, lchown},
    path::{Path, PathBuf},
    time::Duration,
};

use tidewater_proto::users::Users;
use tokio::net::{TcpListener, UnixListener, UnixSocket};

/// The kernel lowers this to `net.core.somaxconn`.
const BACKLOG: u32 = 65_535;
/// Delay after `accept` fails, for example because file descriptors ran out.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);

/// The mode and the group of a Unix socket's file. By default, only its owner may connect.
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
    pub(super) tcp: Vec<TcpListener>,
    pub(super) unix: Vec<(Option<Unlink>, UnixListener, Users)>,
}

/// Removes a socket file on drop. Must be dropped before the listener: afterwards, another process may have
/// replaced the file with its own socket.
pub(super) struct Unlink(PathBuf);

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
            let (file, listener, users) = bind_unix(path, permissions).map_err(failed)?;
            listeners.unix.push((Some(file), listener, users));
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
        let users = bound.local_addr()?.as_pathname().map(users_of).unwrap_or_default();
        self.unix.push((None, UnixListener::from_std(bound)?, users));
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

pub(super) async fn accept_failed(error: &io::Error) {
    tracing::warn!(%error, "accept failed");
    tokio::time::sleep(ACCEPT_PAUSE).await;
}

/// Binds a Unix socket, replacing a stale socket file left by a dead process.
pub(super) fn bind_unix(
    path: &Path,
    permissions: UnixPermissions,
) -> io::Result<(Unlink, UnixListener, Users)> {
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
    let mode = permissions.mode.unwrap_or(0o600);
    std::fs::set_permissions(path, std::fs::Permissions::from_mode(mode))?;
    Ok((file, socket.listen(BACKLOG)?, users_of(path)))
}

/// A socket admits the group that may write to its file. Other users need a certificate, whatever the file's mode.
fn users_of(path: &Path) -> Users {
    let file = std::fs::metadata(path).ok().filter(|file| file.mode() & 0o020 != 0);
    Users { group: file.map(|file| file.gid()), remote: false }
}
