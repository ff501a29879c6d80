//! Identifies the client behind a connection. NBD itself cannot tell a client that reconnects from a new one.

use std::{
    fmt, fs,
    net::IpAddr,
    os::{fd::OwnedFd, unix::fs::MetadataExt as _},
    path::Path,
};

use serde::{Deserialize, Serialize};
use socket2::SockRef;
use tidewater_proto::users::{TcpSocket, tcp_socket};

/// A client, as precisely as the kernel lets the gateway know it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum ClientId {
    /// `start` is in clock ticks since the boot.
    Process { pid: i32, start: u64 },
    /// Some process of this user on the gateway's machine.
    User(u32),
    /// Some process on another machine, or in another network namespace.
    Host(IpAddr),
}

impl fmt::Display for ClientId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Process { pid, .. } => write!(f, "process {pid}"),
            Self::User(user) => write!(f, "a process of user {user}"),
            Self::Host(address) => write!(f, "a process at {address}"),
        }
    }
}

impl ClientId {
    /// Identifies the client of `socket`. Returns `None` if the connection has already ended.
    pub(crate) async fn of(socket: &OwnedFd) -> Option<Self> {
        let socket = socket.try_clone().ok()?;
        // Searching `/proc` must not block the event loop.
        tokio::task::spawn_blocking(move || Self::find(&socket)).await.ok()?
    }

    fn find(socket: &OwnedFd) -> Option<Self> {
        let own = SockRef::from(socket).local_addr().ok()?.as_socket();
        let Some(own) = own else {
            let unix = tokio::net::UnixStream::from_std(socket.try_clone().ok()?.into()).ok()?;
            let credentials = unix.peer_cred().ok()?;
            let process = credentials.pid().and_then(Self::process);
            return Some(process.unwrap_or(Self::User(credentials.uid())));
        };
        let other = SockRef::from(socket).peer_addr().ok()?.as_socket()?;
        Some(match tcp_socket(other, own) {
            Ok(Some(TcpSocket::Open { user, inode })) => {
                owner(user, inode).unwrap_or(Self::User(user))
            }
            _ => Self::Host(other.ip().to_canonical()),
        })
    }

    fn process(pid: i32) -> Option<Self> {
        let stat = procfs::process::Process::new(pid).ok()?.stat().ok()?;
        (stat.state != 'Z').then_some(Self::Process { pid, start: stat.starttime })
    }

    pub(crate) fn pid(self) -> Option<i32> {
        if let Self::Process { pid, .. } = self { Some(pid) } else { None }
    }

    pub(crate) fn is_process(self) -> bool {
        matches!(self, Self::Process { .. })
    }

    /// Whether the client is known to have exited.
    pub(super) fn has_exited(self) -> bool {
        matches!(self, Self::Process { pid, .. } if Self::process(pid) != Some(self))
    }
}

/// The process of `user` that has the socket open. Only root can inspect another user's processes.
fn owner(user: u32, inode: u32) -> Option<ClientId> {
    let link = format!("socket:[{inode}]");
    let is_socket =
        |file: fs::DirEntry| fs::read_link(file.path()).is_ok_and(|to| to == Path::new(&link));
    fs::read_dir("/proc").ok()?.flatten().find_map(|process| {
        let pid = process.file_name().to_str()?.parse().ok()?;
        process.metadata().ok().filter(|found| found.uid() == user)?;
        let has_socket = fs::read_dir(process.path().join("fd")).ok()?.flatten().any(is_socket);
        has_socket.then(|| ClientId::process(pid))?
    })
}

#[cfg(test)]
mod tests {
    use std::{
        net::{TcpListener, TcpStream},
        os::unix::net::UnixStream,
    };

    use super::*;

    #[tokio::test]
    async fn a_local_client_is_known_by_its_process_over_both_transports() {
        let own = ClientId::process(std::process::id().cast_signed());
        assert!(own.is_some_and(|own| !own.has_exited()));
        let (_client, server) = UnixStream::pair().unwrap();
        server.set_nonblocking(true).unwrap();
        assert_eq!(ClientId::of(&server.into()).await, own);
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let _client = TcpStream::connect(address).unwrap();
        assert_eq!(ClientId::of(&listener.accept().unwrap().0.into()).await, own);
    }
}
