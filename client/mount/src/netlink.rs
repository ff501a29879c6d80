//! Configures the kernel's NBD driver over generic netlink. The numbers are those of linux/nbd-netlink.h.
//!
//! These calls block, and the driver may wait for I/O, so they must not run on the thread that serves it.

use std::{
    io,
    os::{fd::AsRawFd as _, unix::net::UnixStream},
};

use bytes::{Buf as _, BufMut as _};
use rustix::net::{AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType, netlink};
use tidewater_client::DeviceInfo;

const CONTROLLER: u16 = 0x10;
const GET_FAMILY: u8 = 3;
const FAMILY_ID: u16 = 1;
const FAMILY_NAME: u16 = 2;
const ACKNOWLEDGEMENT: u16 = 2;
/// `NLM_F_REQUEST` and `NLM_F_ACK`.
const REQUEST_FLAGS: u16 = 1 | 4;
const NESTED: u16 = 1 << 15;
/// The netlink header and the generic netlink header.
const HEADER_BYTES: usize = 20;

const CONNECT: u8 = 1;
const DISCONNECT: u8 = 2;
const RECONFIGURE: u8 = 3;

const INDEX: u16 = 1;
const SIZE_BYTES: u16 = 2;
const BLOCK_SIZE_BYTES: u16 = 3;
const TIMEOUT: u16 = 4;
const SERVER_FLAGS: u16 = 5;
const SOCKETS: u16 = 7;
const DEAD_CONNECTION_TIMEOUT: u16 = 8;
const BACKEND: u16 = 10;
/// Both the item in `SOCKETS`, and the descriptor in that item.
const SOCKET: u16 = 1;

/// `HAS_FLAGS`, `SEND_FLUSH`, `SEND_FUA`, `SEND_TRIM` and `SEND_WRITE_ZEROES`.
const FLAGS: u64 = 0b110_1101;
const FLAG_READ_ONLY: u64 = 0b10;
/// How long new requests wait for a connection: in effect, until the device is disconnected.
const RECONNECT_SECONDS: u64 = 10 * 365 * 24 * 3600;

fn attribute(kind: u16, value: &[u8]) -> Vec<u8> {
    let mut bytes = Vec::new();
    bytes.put_u16_ne(4 + value.len() as u16);
    bytes.put_u16_ne(kind);
    bytes.put_slice(value);
    bytes.resize(bytes.len().next_multiple_of(4), 0);
    bytes
}

fn find(mut attributes: &[u8], wanted: u16) -> Option<&[u8]> {
    loop {
        let mut header = attributes.get(..4)?;
        let len = usize::from(header.get_u16_ne());
        let kind = header.get_u16_ne();
        let value = attributes.get(4..len)?;
        if kind == wanted {
            return Some(value);
        }
        attributes = attributes.get(len.next_multiple_of(4)..)?;
    }
}

/// Sends one command, and returns the attributes of its reply, if it has one.
fn call(family: u16, command: u8, attributes: &[Vec<u8>]) -> io::Result<Vec<u8>> {
    let kind = SocketType::RAW;
    let flags = SocketFlags::CLOEXEC;
    let socket =
        rustix::net::socket_with(AddressFamily::NETLINK, kind, flags, Some(netlink::GENERIC))?;
    let attributes = attributes.concat();
    let mut message = Vec::new();
    message.put_u32_ne((HEADER_BYTES + attributes.len()) as u32);
    message.put_u16_ne(family);
    message.put_u16_ne(REQUEST_FLAGS);
    // The sequence number and the port, then the command and its version.
    message.put_u64_ne(0);
    message.extend([command, 1, 0, 0]);
    message.extend(attributes);
    rustix::net::send(&socket, &message, SendFlags::empty())?;
    let mut buffer = vec![0; 8192];
    let mut reply = Vec::new();
    loop {
        let (len, _) = rustix::net::recv(&socket, &mut buffer[..], RecvFlags::empty())?;
        if (&buffer[4..]).get_u16_ne() == ACKNOWLEDGEMENT {
            return match (&buffer[16..]).get_i32_ne() {
                0 => Ok(reply),
                errno => Err(io::Error::from_raw_os_error(-errno)),
            };
        }
        reply = buffer.get(HEADER_BYTES..len).unwrap_or_default().to_vec();
    }
}

/// The driver's netlink family, which exists only in the host's network namespace.
pub(crate) fn family() -> io::Result<u16> {
    let reply = call(CONTROLLER, GET_FAMILY, &[attribute(FAMILY_NAME, b"nbd\0")])?;
    let id = find(&reply, FAMILY_ID).and_then(|id| id.try_into().ok());
    id.map(u16::from_ne_bytes).ok_or_else(|| io::ErrorKind::InvalidData.into())
}

fn number(kind: u16, value: u64) -> Vec<u8> {
    attribute(kind, &value.to_ne_bytes())
}

fn backend(name: &str) -> Vec<u8> {
    attribute(BACKEND, format!("{name}\0").as_bytes())
}

fn sockets(socket: &UnixStream) -> Vec<u8> {
    let descriptor = attribute(SOCKET, &socket.as_raw_fd().to_ne_bytes());
    attribute(SOCKETS | NESTED, &attribute(SOCKET | NESTED, &descriptor))
}

/// Connects a free device under `name`, and returns its index. A device that is still open is never free.
pub(crate) fn connect(name: &str, socket: &UnixStream, info: DeviceInfo) -> io::Result<u32> {
    let attributes = [
        number(SIZE_BYTES, info.size_bytes),
        number(BLOCK_SIZE_BYTES, 512),
        number(SERVER_FLAGS, FLAGS | if info.read_only { FLAG_READ_ONLY } else { 0 }),
        // With any other timeout, a slow request would close the connection.
        number(TIMEOUT, 0),
        number(DEAD_CONNECTION_TIMEOUT, RECONNECT_SECONDS),
        backend(name),
        sockets(socket),
    ];
    let reply = call(family()?, CONNECT, &attributes)?;
    let index = find(&reply, INDEX).and_then(|index| index.try_into().ok());
    index.map(u32::from_ne_bytes).ok_or_else(|| io::ErrorKind::InvalidData.into())
}

/// Fails with `EINVAL` unless the device is connected under `name`.
fn reconfigure(index: u32, name: &str, change: Vec<u8>) -> io::Result<()> {
    call(family()?, RECONFIGURE, &[attribute(INDEX, &index.to_ne_bytes()), backend(name), change])
        .map(drop)
}

/// Replaces the dead connection. If the driver has not noticed its death yet, it closes `socket` instead.
pub(crate) fn reconnect(index: u32, name: &str, socket: &UnixStream) -> io::Result<()> {
    reconfigure(index, name, sockets(socket))
}

pub(crate) fn resize(index: u32, name: &str, size: u64) -> io::Result<()> {
    reconfigure(index, name, number(SIZE_BYTES, size))
}

/// Fails all waiting I/O, and frees the device once it is closed.
pub(crate) fn disconnect(index: u32) -> io::Result<()> {
    call(family()?, DISCONNECT, &[attribute(INDEX, &index.to_ne_bytes())]).map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_kernel_answers_a_family_lookup_and_refuses_an_unknown_name() {
        let lookup = |name: &[u8]| call(CONTROLLER, GET_FAMILY, &[attribute(FAMILY_NAME, name)]);
        let reply = lookup(b"nlctrl\0").unwrap();
        assert_eq!(find(&reply, FAMILY_ID), Some(&CONTROLLER.to_ne_bytes()[..]));
        assert_eq!(find(&reply, FAMILY_NAME), Some(&b"nlctrl\0"[..]));
        assert_eq!(lookup(b"tidewater\0").unwrap_err().kind(), io::ErrorKind::NotFound);
    }
}
