//! Decides who may use a connection that has no certificate, by the user at its other end.
//!
//! Listeners call [`Users::admit`], and diallers [`check_server`], once for each connection.

mod kernel;

use std::{
    env,
    ffi::CString,
    io,
    net::{IpAddr, SocketAddr, UdpSocket},
    os::fd::BorrowedFd,
    sync::{LazyLock, OnceLock},
};

use nix::unistd::{Gid, Group, User, getgrouplist};
use rustix::process::geteuid;

use self::kernel::Peer;
pub use self::kernel::{TcpSocket, tcp_socket};
use super::interfaces;
use crate::tls::{Caller, Credentials, Mode};

/// Environment variable whose value `1` admits other hosts without a certificate.
pub const PLAINTEXT_VARIABLE: &str = "TIDEWATER_ALLOW_PLAINTEXT";
/// Environment variable that lists further users whose servers this process trusts without TLS.
pub const SERVER_USERS_VARIABLE: &str = "TIDEWATER_SERVER_USERS";

const ROOT: u32 = 0;
/// The user of the package's units.
const SERVICE_USER: &str = "tidewater";

static INSTALLED: OnceLock<Users> = OnceLock::new();

/// The peers that a listener admits without a certificate, besides root and the process's own user.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Users {
    /// The members of this group.
    pub group: Option<u32>,
    /// Anyone on another host or in another network namespace, where the kernel knows no user.
    pub remote: bool,
}

/// A peer that has no certificate, and is not among a listener's [`Users`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stranger {
    /// A user of this host.
    User(u32),
    /// Another host, or another network namespace.
    Remote,
}

impl Stranger {
    /// States the cause of the refusal and its remedy. `setting` is the key that names the listener's group.
    pub fn refusal(self, setting: &str) -> String {
        match self {
            Self::User(user) => format!(
                "user {user} has no certificate, and is neither root nor the server's user; run as one of \
                 those, or set the server's {setting} to a group of user {user}"
            ),
            Self::Remote => format!(
                "a client on another host needs a certificate, unless the server runs with {PLAINTEXT_VARIABLE}=1"
            ),
        }
    }
}

impl Users {
    /// Sets the users of this process's meta node, shards or NBD ports. Only the first call has an effect.
    pub fn install(self) {
        INSTALLED.get_or_init(|| self);
    }

    /// The installed users. The default has no group, and follows [`PLAINTEXT_VARIABLE`].
    pub fn of_process() -> Self {
        INSTALLED.get().copied().unwrap_or_else(|| Self {
            group: None,
            remote: env::var_os(PLAINTEXT_VARIABLE).is_some_and(|value| value == "1"),
        })
    }

    /// Decides on the client of an accepted socket, which is [`Trusted`](Caller::Trusted) or
    /// [`Refused`](Caller::Refused).
    ///
    /// # Errors
    ///
    /// Fails if the client cannot be identified. The listener must then close the connection.
    pub async fn admit(self, socket: BorrowedFd<'_>) -> io::Result<Caller> {
        let user = match kernel::client(socket)? {
            Peer::Remote if self.remote => return Ok(Caller::Trusted),
            Peer::Remote => return Ok(Caller::Refused(Stranger::Remote)),
            Peer::User(user) if is_root_or_own(user) => return Ok(Caller::Trusted),
            Peer::User(user) => user,
        };
        let is_member = match self.group {
            None => false,
            Some(group) if kernel::groups(socket)?.contains(&group) => true,
            // The user database may be on a server that is slow to answer.
            Some(group) => tokio::task::spawn_blocking(move || is_listed(user, group)).await??,
        };
        Ok(if is_member { Caller::Trusted } else { Caller::Refused(Stranger::User(user)) })
    }

    /// Like [`admit`](Self::admit), but returns the message for a client that is refused or cannot be identified.
    pub async fn refusal(self, socket: BorrowedFd<'_>, setting: &str) -> Option<String> {
        match self.admit(socket).await {
            Ok(Caller::Refused(stranger)) => Some(stranger.refusal(setting)),
            Ok(_) => None,
            Err(error) => Some(error.to_string()),
        }
    }
}

/// Decides what the client of a meta node or a shard may do if it presents no certificate.
pub(crate) async fn verdict(
    socket: BorrowedFd<'_>,
    credentials: Option<&Credentials>,
) -> io::Result<Caller> {
    if credentials.is_some_and(|tls| tls.mode() == Mode::Require) {
        return Ok(Caller::Anonymous);
    }
    Users::of_process().admit(socket).await
}

fn is_root_or_own(user: u32) -> bool {
    user == ROOT || user == geteuid().as_raw()
}

/// Whether the user database has `user` in `group`.
fn is_listed(user: u32, group: u32) -> io::Result<bool> {
    let group = Gid::from_raw(group);
    let Some(user) = User::from_uid(user.into())? else { return Ok(false) };
    if user.gid == group || Group::from_gid(group)?.is_some_and(|g| g.mem.contains(&user.name)) {
        return Ok(true);
    }
    // Some directories do not list a group's members. This call is slower, because it asks every source.
    Ok(getgrouplist(&CString::new(user.name)?, user.gid)?.contains(&group))
}

/// The id of the group with this name or number.
pub fn group_id(name: &str) -> Option<u32> {
    let named = Group::from_name(name).ok().flatten();
    named.map(|group| group.gid.as_raw()).or_else(|| name.parse().ok())
}

fn user_id(name: &str) -> Option<u32> {
    let named = User::from_name(name).ok().flatten();
    named.map(|user| user.uid.as_raw()).or_else(|| name.parse().ok())
}

/// Checks the server of a plaintext connection, because any user of this host can take a port while its server is
/// down. Root trusts every user, so that it can mount the volumes of a user's own cluster.
///
/// # Errors
///
/// `PermissionDenied` if another user runs the server. Other errors mean that the server cannot be identified.
pub fn check_server(socket: BorrowedFd<'_>) -> io::Result<()> {
    static TRUSTED: LazyLock<Vec<u32>> = LazyLock::new(|| {
        let listed = env::var(SERVER_USERS_VARIABLE).unwrap_or_default();
        listed.split(',').map(str::trim).chain([SERVICE_USER]).filter_map(user_id).collect()
    });
    if geteuid().is_root() {
        return Ok(());
    }
    match kernel::server(socket)? {
        Peer::User(user) if !is_root_or_own(user) && !TRUSTED.contains(&user) => {
            let message = format!(
                "the server belongs to user {user}; run as that user or as root, or use a certificate; \
                 a member of the server's admin-group can set {SERVER_USERS_VARIABLE}={user}"
            );
            Err(io::Error::new(io::ErrorKind::PermissionDenied, message))
        }
        Peer::User(_) | Peer::Remote => Ok(()),
    }
}

/// Whether the Unix `socket` leads to the user who listens at `address` on this host. Any user can bind any abstract
/// address, including that of a remote server.
pub(super) fn serves(socket: BorrowedFd<'_>, address: SocketAddr) -> bool {
    kernel::unix_user(socket).is_ok_and(|user| {
        // `IP_FREEBIND` lets any user listen at another host's address.
        is_root_or_own(user)
            || kernel::listener(address).is_ok_and(|owner| owner == Some(user)) && is_here(address)
    })
}

fn is_here(address: SocketAddr) -> bool {
    let source = || {
        let any: IpAddr = if address.is_ipv4() { [0_u8; 4].into() } else { [0_u8; 16].into() };
        let socket = UdpSocket::bind((any, 0))?;
        socket.connect(address)?;
        socket.local_addr()
    };
    // An interface's first address is the source of the route to itself. The list of all addresses is slow to read.
    kernel::is_loopback(address)
        || source().is_ok_and(|source| source.ip() == address.ip())
        || interfaces::addresses().contains(&address.ip())
}
