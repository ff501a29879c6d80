//! Asks the kernel which user is at the other end of a connection: `SO_PEERCRED` for a Unix socket, and `sock_diag(7)`
//! for TCP within this network namespace.
#![allow(unsafe_code, reason = "SO_PEERGROUPS has no safe wrapper")]

use std::{
    io,
    net::{IpAddr, SocketAddr},
    os::fd::{AsRawFd as _, BorrowedFd},
};

use bytes::{Buf as _, BufMut as _};
use rustix::net::{self, AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType, netlink};
use socket2::SockRef;

// From linux/sock_diag.h and linux/inet_diag.h. Offsets include the netlink header.
const SOCK_DIAG_BY_FAMILY: u16 = 20;
const REQUEST_BYTES: u32 = 72;
const KIND_AT: usize = 4;
const ERROR_AT: usize = 16;
const STATE_AT: usize = 17;
const USER_AT: usize = 80;
const LISTEN: u8 = 10;
/// The index of `lo` in every network namespace.
const LOOPBACK_INTERFACE: u32 = 1;

/// The other end of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Peer {
    /// A process of this user, in this network namespace.
    User(u32),
    /// Another host, or another network namespace.
    Remote,
}

/// A TCP socket of this network namespace.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TcpSocket {
    /// One end of a connection, which a process has open.
    Open {
        /// The socket's owner.
        user: u32,
        /// The number in the process's link under `/proc`.
        inode: u32,
    },
    /// One end of a connection that is closed or not yet accepted. The kernel may report root as its owner.
    Ownerless,
    /// The connection does not exist, but this user listens on its port.
    Listener(u32),
}

/// Finds the socket that has the address `own`, and is connected to `other`.
pub fn tcp_socket(own: SocketAddr, other: SocketAddr) -> io::Result<Option<TcpSocket>> {
    let (family, protocol) = (AddressFamily::NETLINK, Some(netlink::SOCK_DIAG));
    let socket = net::socket_with(family, SocketType::DGRAM, SocketFlags::CLOEXEC, protocol)?;
    net::send(&socket, &request(own, other), SendFlags::empty())?;
    // The kernel answers within `send`.
    let mut reply = [0; 512];
    net::recv(&socket, &mut reply[..], RecvFlags::DONTWAIT)?;
    if (&reply[KIND_AT..]).get_u16_ne() != SOCK_DIAG_BY_FAMILY {
        return match -(&reply[ERROR_AT..]).get_i32_ne() {
            libc::ENOENT => Ok(None),
            code => Err(io::Error::from_raw_os_error(code)),
        };
    }
    let mut fields = &reply[USER_AT..];
    Ok(Some(match (fields.get_u32_ne(), fields.get_u32_ne()) {
        (user, _) if reply[STATE_AT] == LISTEN => TcpSocket::Listener(user),
        (_, 0) => TcpSocket::Ownerless,
        (user, inode) => TcpSocket::Open { user, inode },
    }))
}

/// Encodes an `inet_diag_req_v2` for one socket.
fn request(own: SocketAddr, other: SocketAddr) -> Vec<u8> {
    let mut request = Vec::new();
    request.put_u32_ne(REQUEST_BYTES);
    request.put_u16_ne(SOCK_DIAG_BY_FAMILY);
    request.put_u16_ne(libc::NLM_F_REQUEST as u16);
    request.put_u64_ne(0);
    let family = if own.ip().to_canonical().is_ipv4() { libc::AF_INET } else { libc::AF_INET6 };
    request.put_slice(&[family as u8, libc::IPPROTO_TCP as u8, 0, 0]);
    // Any state.
    request.put_u32_ne(u32::MAX);
    request.put_u16(own.port());
    request.put_u16(other.port());
    for address in [own, other] {
        match address.ip().to_canonical() {
            IpAddr::V4(address) => request.extend([&address.octets()[..], &[0; 12]].concat()),
            IpAddr::V6(address) => request.extend(address.octets()),
        }
    }
    // Naming the interface also finds a socket that is bound to it.
    request.put_u32_ne(if is_loopback(own) { LOOPBACK_INTERFACE } else { 0 });
    // No cookie.
    request.put_u64_ne(u64::MAX);
    request
}

pub(super) fn is_loopback(address: SocketAddr) -> bool {
    address.ip().to_canonical().is_loopback()
}

/// The user who listens at `address`, or on its port of every address.
pub(super) fn listener(address: SocketAddr) -> io::Result<Option<u32>> {
    // No connection comes from port 0.
    Ok(match tcp_socket(address, (address.ip(), 0).into())? {
        Some(TcpSocket::Listener(user)) => Some(user),
        _ => None,
    })
}

/// The client of an accepted connection.
pub(super) fn client(socket: BorrowedFd<'_>) -> io::Result<Peer> {
    let Some((own, other)) = tcp_addresses(socket)? else {
        return unix_user(socket).map(Peer::User);
    };
    match tcp_socket(other, own)? {
        Some(TcpSocket::Open { user, .. }) => Ok(Peer::User(user)),
        Some(TcpSocket::Listener(_)) | None if !is_loopback(other) => Ok(Peer::Remote),
        _ => Err(no_owner(other)),
    }
}

/// The server of a connection that this process has opened.
pub(super) fn server(socket: BorrowedFd<'_>) -> io::Result<Peer> {
    let Some((own, other)) = tcp_addresses(socket)? else {
        return unix_user(socket).map(Peer::User);
    };
    match tcp_socket(other, own)? {
        Some(TcpSocket::Listener(_)) | None if !is_loopback(other) => Ok(Peer::Remote),
        Some(TcpSocket::Open { user, .. } | TcpSocket::Listener(user)) => Ok(Peer::User(user)),
        Some(TcpSocket::Ownerless) | None => {
            listener(other)?.map(Peer::User).ok_or_else(|| no_owner(other))
        }
    }
}

fn no_owner(address: SocketAddr) -> io::Error {
    io::Error::other(format!(
        "cannot identify the user at {address}: its socket is closed, or the kernel lacks the module tcp_diag; \
         load that module, or use TLS"
    ))
}

/// The local and the remote address. `None` for a Unix socket.
fn tcp_addresses(socket: BorrowedFd<'_>) -> io::Result<Option<(SocketAddr, SocketAddr)>> {
    let socket = SockRef::from(&socket);
    Ok(socket.local_addr()?.as_socket().zip(socket.peer_addr()?.as_socket()))
}

pub(super) fn unix_user(socket: BorrowedFd<'_>) -> io::Result<u32> {
    let [_pid, user, _group] = unix_credentials(socket)?;
    Ok(user)
}

/// The groups that the peer had when it connected. The kernel reports none for TCP.
pub(super) fn groups(socket: BorrowedFd<'_>) -> io::Result<Vec<u32>> {
    if tcp_addresses(socket)?.is_some() {
        return Ok(Vec::new());
    }
    let [_pid, _user, primary] = unix_credentials(socket)?;
    let mut groups = socket_option(socket, libc::SO_PEERGROUPS)?;
    groups.push(primary);
    Ok(groups)
}

/// rustix cannot represent the pid 0 of a peer in another PID namespace.
fn unix_credentials(socket: BorrowedFd<'_>) -> io::Result<[u32; 3]> {
    socket_option(socket, libc::SO_PEERCRED)?
        .try_into()
        .map_err(|_| io::ErrorKind::InvalidData.into())
}

/// Reads an option whose value is an array of ids.
fn socket_option(socket: BorrowedFd<'_>, name: libc::c_int) -> io::Result<Vec<u32>> {
    let mut ids = vec![0_u32; 32];
    loop {
        let mut bytes = size_of_val(&ids[..]) as libc::socklen_t;
        let value = ids.as_mut_ptr().cast();
        // SAFETY: `value` points to `bytes` writable bytes, and any content is a valid array of integers.
        let result = unsafe {
            libc::getsockopt(socket.as_raw_fd(), libc::SOL_SOCKET, name, value, &raw mut bytes)
        };
        let error = (result != 0).then(io::Error::last_os_error);
        // After `ERANGE`, this is the size that the value needs.
        ids.resize(bytes as usize / size_of::<u32>(), 0);
        match error {
            None => return Ok(ids),
            Some(error) if error.raw_os_error() == Some(libc::ERANGE) => {}
            Some(error) => return Err(error),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::{
        net::{Shutdown, TcpListener, TcpStream},
        os::{fd::AsFd as _, unix::net::UnixStream},
    };

    use rustix::process::{getegid, geteuid};

    use super::*;

    #[test]
    fn both_ends_are_identified_until_the_client_closes_its_socket() {
        let own = Peer::User(geteuid().as_raw());
        for (bound, dialled) in [("127.0.0.1", "127.0.0.1"), ("::1", "::1"), ("::", "127.0.0.2")] {
            // IPv6 may be disabled.
            let Ok(listener) = TcpListener::bind((bound, 0)) else { continue };
            let near =
                TcpStream::connect((dialled, listener.local_addr().unwrap().port())).unwrap();
            assert_eq!(server(near.as_fd()).unwrap(), own, "before the server accepts");
            let (far, _) = listener.accept().unwrap();
            assert_eq!(server(near.as_fd()).unwrap(), own);
            near.shutdown(Shutdown::Write).unwrap();
            assert_eq!(client(far.as_fd()).unwrap(), own);
            drop(near);
            client(far.as_fd()).expect_err("a closed socket must not count as root's");
        }
    }

    #[test]
    fn a_unix_peer_has_a_user_and_groups() {
        let (near, _far) = UnixStream::pair().unwrap();
        assert_eq!(client(near.as_fd()).unwrap(), Peer::User(geteuid().as_raw()));
        assert!(groups(near.as_fd()).unwrap().contains(&getegid().as_raw()));
    }
}
