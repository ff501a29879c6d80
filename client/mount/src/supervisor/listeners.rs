//! Asks the kernel which sockets receive the traffic to a local address.

use std::{
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
};

use bytes::{Buf as _, BufMut as _};
use rustix::net::{AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType, netlink};
use tidewater_client::agent::Protocol;

// From linux/netlink.h, linux/sock_diag.h and linux/inet_diag.h.
const SOCK_DIAG_BY_FAMILY: u16 = 20;
const HEADER_BYTES: usize = 16;
const REQUEST_BYTES: usize = HEADER_BYTES + 56;
/// The size of `inet_diag_msg`, and the offsets of its fields.
const SOCKET_BYTES: usize = 72;
const PORT_AT: usize = 4;
const ADDRESS_AT: usize = 8;
const INODE_AT: usize = 68;
const INET_DIAG_SKV6ONLY: u16 = 11;
const TCP_LISTEN: u32 = 10;
/// The state of a UDP socket that is not connected.
const TCP_CLOSE: u32 = 7;
/// The kernel never puts more into one part of a dump.
const REPLY_BYTES: usize = 32 << 10;

struct Listener {
    address: SocketAddr,
    is_v6_only: bool,
    inode: u32,
}

/// The inodes of the sockets among which the kernel chooses for a new connection or flow to `address`.
pub(super) fn receivers(protocol: Protocol, address: SocketAddr) -> io::Result<Vec<u32>> {
    // A connection to the wildcard address goes to loopback.
    let target: IpAddr = match address.ip().to_canonical() {
        IpAddr::V4(Ipv4Addr::UNSPECIFIED) => Ipv4Addr::LOCALHOST.into(),
        IpAddr::V6(Ipv6Addr::UNSPECIFIED) => Ipv6Addr::LOCALHOST.into(),
        target => target,
    };
    let mut listeners = dump(libc::AF_INET, protocol, address.port())?;
    listeners.extend(dump(libc::AF_INET6, protocol, address.port())?);
    listeners.retain(|listener| listener.address.port() == address.port());
    let is_exact = |listener: &Listener| listener.address.ip() == target;
    let is_wildcard = |listener: &Listener| match listener.address.ip() {
        IpAddr::V4(ip) => ip.is_unspecified() && target.is_ipv4(),
        IpAddr::V6(ip) => ip.is_unspecified() && (target.is_ipv6() || !listener.is_v6_only),
    };
    // A socket that is bound to the address itself takes precedence.
    if listeners.iter().any(is_exact) {
        listeners.retain(is_exact);
    } else {
        listeners.retain(is_wildcard);
    }
    Ok(listeners.iter().map(|listener| listener.inode).collect())
}

/// `/proc/net/tcp` would also list every connection, which is too slow for each probe.
fn dump(family: i32, protocol: Protocol, port: u16) -> io::Result<Vec<Listener>> {
    let (protocol, state) = match protocol {
        Protocol::Udp => (libc::IPPROTO_UDP, TCP_CLOSE),
        _ => (libc::IPPROTO_TCP, TCP_LISTEN),
    };
    let mut request = Vec::new();
    request.put_u32_ne(REQUEST_BYTES as u32);
    request.put_u16_ne(SOCK_DIAG_BY_FAMILY);
    request.put_u16_ne((libc::NLM_F_REQUEST | libc::NLM_F_DUMP) as u16);
    request.resize(HEADER_BYTES, 0);
    request.put_slice(&[family as u8, protocol as u8, 0, 0]);
    request.put_u32_ne(1 << state);
    request.put_u16(port);
    request.resize(REQUEST_BYTES, 0);
    let socket = rustix::net::socket_with(
        AddressFamily::NETLINK,
        SocketType::DGRAM,
        SocketFlags::CLOEXEC,
        Some(netlink::SOCK_DIAG),
    )?;
    rustix::net::send(&socket, &request, SendFlags::empty())?;

    let mut listeners = Vec::new();
    let mut reply = vec![0; REPLY_BYTES];
    loop {
        let (len, _) = rustix::net::recv(&socket, &mut reply[..], RecvFlags::DONTWAIT)?;
        let mut messages = &reply[..len];
        while !messages.is_empty() {
            let (kind, mut body) = next_message(&mut messages).ok_or(io::ErrorKind::InvalidData)?;
            if kind == SOCK_DIAG_BY_FAMILY {
                listeners.push(parse(body).ok_or(io::ErrorKind::InvalidData)?);
                continue;
            }
            // Both NLMSG_DONE and NLMSG_ERROR start with a negated error number.
            return match body.try_get_i32_ne()? {
                0 => Ok(listeners),
                error => Err(io::Error::from_raw_os_error(-error)),
            };
        }
    }
}

/// Takes the type and the body of the first message.
fn next_message<'a>(messages: &mut &'a [u8]) -> Option<(u16, &'a [u8])> {
    let mut header = messages.get(..HEADER_BYTES)?;
    let len = header.get_u32_ne() as usize;
    let body = messages.get(HEADER_BYTES..len)?;
    *messages = messages.get(len.next_multiple_of(4)..).unwrap_or_default();
    Some((header.get_u16_ne(), body))
}

fn parse(body: &[u8]) -> Option<Listener> {
    let (fields, mut attributes) = body.split_at_checked(SOCKET_BYTES)?;
    let mut address = &fields[ADDRESS_AT..];
    let ip = match i32::from(fields[0]) {
        libc::AF_INET => Ipv4Addr::from(address.get_u32()).into(),
        _ => Ipv6Addr::from(address.get_u128()).to_canonical(),
    };
    let mut is_v6_only = false;
    while let Some(mut header) = attributes.get(..4) {
        let len = usize::from(header.get_u16_ne());
        let value = attributes.get(4..len)?;
        is_v6_only |= header.get_u16_ne() == INET_DIAG_SKV6ONLY && value == [1];
        attributes = attributes.get(len.next_multiple_of(4)..).unwrap_or_default();
    }
    let address = SocketAddr::new(ip, (&fields[PORT_AT..]).get_u16());
    Some(Listener { address, is_v6_only, inode: (&fields[INODE_AT..]).get_u32_ne() })
}

#[cfg(test)]
mod tests {
    use std::{
        net::{TcpListener, TcpStream, UdpSocket},
        os::fd::{AsFd, OwnedFd},
    };

    use rustix::net::sockopt;

    use super::*;

    fn inode(socket: impl AsFd) -> u32 {
        rustix::fs::fstat(socket).expect("open").st_ino as u32
    }

    fn shared_udp(address: SocketAddr, is_v6_only: bool) -> UdpSocket {
        let family = if address.is_ipv4() { AddressFamily::INET } else { AddressFamily::INET6 };
        let socket: OwnedFd =
            rustix::net::socket(family, SocketType::DGRAM, None).expect("created");
        sockopt::set_socket_reuseport(&socket, true).expect("set");
        if address.is_ipv6() {
            sockopt::set_ipv6_v6only(&socket, is_v6_only).expect("set");
        }
        rustix::net::bind(&socket, &address).expect("binds");
        socket.into()
    }

    #[test]
    fn a_tcp_listener_counts_and_its_connections_do_not() {
        let listener = TcpListener::bind("0.0.0.0:0").expect("binds");
        let address = (Ipv4Addr::LOCALHOST, listener.local_addr().expect("bound").port()).into();
        let _connection = (TcpStream::connect(address).expect("connects"), listener.accept());
        assert_eq!(receivers(Protocol::Tcp, address).expect("listed"), [inode(&listener)]);
        drop(listener);
        assert_eq!(receivers(Protocol::Tcp, address).expect("listed"), [0; 0]);
    }

    #[test]
    fn exact_addresses_precede_wildcards_and_shared_ports_list_every_socket() {
        let v6_only = shared_udp((Ipv6Addr::UNSPECIFIED, 0).into(), true);
        let port = v6_only.local_addr().expect("bound").port();
        let address = (Ipv4Addr::LOCALHOST, port).into();
        let count = || receivers(Protocol::Udp, address).expect("listed");
        assert_eq!(count(), [0; 0]);
        let dual = shared_udp((Ipv6Addr::UNSPECIFIED, port).into(), false);
        assert_eq!(count(), [inode(&dual)]);
        let exact = shared_udp(address, false);
        assert_eq!(count(), [inode(&exact)]);
        let _sibling = shared_udp(address, false);
        assert_eq!(count().len(), 2);
    }
}
