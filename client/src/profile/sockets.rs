//! Reads the byte counters of TCP sockets through the kernel's `sock_diag` netlink interface.

use std::{
    collections::BTreeMap,
    fs::File,
    io,
    os::fd::{AsFd as _, OwnedFd},
};

use rustix::{
    net::{self, AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType, netlink},
    thread::{LinkNameSpaceType, move_into_link_name_space},
};

use super::network::Bytes;

const NLMSG_ERROR: u16 = 2;
const NLMSG_DONE: u16 = 3;
const SOCK_DIAG_BY_FAMILY: u16 = 20;
const NLM_F_REQUEST_DUMP: u16 = 0x301;
const INET_DIAG_INFO: u16 = 2;
/// Sizes of `nlmsghdr`, `inet_diag_req_v2` and `inet_diag_msg`.
const HEADER_BYTES: usize = 16;
const REQUEST_BYTES: usize = 56;
const SOCKET_BYTES: usize = 72;
/// Offsets of `idiag_inode` in `inet_diag_msg`, and of the counters in `tcp_info`.
const INODE: usize = 68;
const BYTES_ACKED: usize = 120;
const BYTES_RECEIVED: usize = 128;
/// Every TCP state but `TIME_WAIT` and `LISTEN`, which have no counters.
const STATES: u32 = !(1 << 6 | 1 << 10);

/// Returns the counters of all TCP sockets by inode, in `namespace` or else in the caller's network namespace.
pub(super) fn counters(namespace: Option<&File>) -> io::Result<BTreeMap<u64, Bytes>> {
    let socket = match namespace {
        None => open()?,
        // A socket stays in the namespace that created it, so only a short-lived thread has to enter it.
        Some(namespace) => std::thread::scope(|scope| {
            let inside = std::thread::Builder::new().spawn_scoped(scope, || {
                move_into_link_name_space(namespace.as_fd(), Some(LinkNameSpaceType::Network))?;
                open()
            })?;
            inside.join().map_err(|_| io::Error::other("the namespace thread panicked"))?
        })?,
    };
    let mut found = BTreeMap::new();
    let mut buffer = vec![0; 64 << 10];
    for family in [libc::AF_INET, libc::AF_INET6] {
        net::send(&socket, &request(family as u8), SendFlags::empty())?;
        loop {
            let (length, _) = net::recv(&socket, &mut buffer[..], RecvFlags::empty())?;
            if parse(&buffer[..length], &mut found).is_none() {
                break;
            }
        }
    }
    Ok(found)
}

fn open() -> io::Result<OwnedFd> {
    let kind = SocketType::DGRAM;
    let flags = SocketFlags::CLOEXEC;
    Ok(net::socket_with(AddressFamily::NETLINK, kind, flags, Some(netlink::SOCK_DIAG))?)
}

fn request(family: u8) -> Vec<u8> {
    let length = HEADER_BYTES + REQUEST_BYTES;
    let mut request = (length as u32).to_ne_bytes().to_vec();
    request.extend(SOCK_DIAG_BY_FAMILY.to_ne_bytes());
    request.extend(NLM_F_REQUEST_DUMP.to_ne_bytes());
    request.resize(HEADER_BYTES, 0);
    request.extend([family, libc::IPPROTO_TCP as u8, 1 << (INET_DIAG_INFO - 1), 0]);
    request.extend(STATES.to_ne_bytes());
    request.resize(length, 0);
    request
}

fn field<const N: usize>(bytes: &[u8], offset: usize) -> Option<[u8; N]> {
    bytes.get(offset..)?.first_chunk().copied()
}

/// Adds the sockets in one datagram to `found`. Returns `None` at the end of the dump.
fn parse(mut datagram: &[u8], found: &mut BTreeMap<u64, Bytes>) -> Option<()> {
    loop {
        let length = u32::from_ne_bytes(field(datagram, 0)?) as usize;
        if matches!(u16::from_ne_bytes(field(datagram, 4)?), NLMSG_DONE | NLMSG_ERROR) {
            return None;
        }
        found.extend(parse_socket(datagram.get(HEADER_BYTES..length)?));
        datagram = datagram.get(length.next_multiple_of(4)..).unwrap_or_default();
        if datagram.is_empty() {
            return Some(());
        }
    }
}

fn parse_socket(message: &[u8]) -> Option<(u64, Bytes)> {
    let inode = u32::from_ne_bytes(field(message, INODE)?);
    let mut attributes = message.get(SOCKET_BYTES..)?;
    loop {
        let length = usize::from(u16::from_ne_bytes(field(attributes, 0)?));
        let value = attributes.get(4..length)?;
        if u16::from_ne_bytes(field(attributes, 2)?) == INET_DIAG_INFO {
            let counter = |offset| field(value, offset).map(u64::from_ne_bytes);
            let bytes = Bytes { received: counter(BYTES_RECEIVED)?, sent: counter(BYTES_ACKED)? };
            return Some((inode.into(), bytes));
        }
        attributes = attributes.get(length.next_multiple_of(4)..)?;
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn a_malformed_datagram_ends_without_a_panic(
            length in 0_u32..300,
            body in prop::collection::vec(prop_oneof![0_u8..9, any::<u8>()], 0..300),
        ) {
            let mut found = BTreeMap::new();
            parse(&[&length.to_ne_bytes()[..], &body].concat(), &mut found);
            prop_assert!(found.len() <= 1);
        }
    }
}
