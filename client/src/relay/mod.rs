//! The parts that redirectors and gates share: their protocol and its security, the byte pump, its lease and the flow table.

pub(crate) mod cipher;
pub(crate) mod flows;
pub(crate) mod lease;
pub(crate) mod pump;
pub(crate) mod security;
pub(crate) mod wire;

use std::{cell::RefCell, io, net::SocketAddr, time::Duration};

use tokio::net::{TcpListener, TcpSocket, TcpStream};

/// Large enough for any datagram.
pub(crate) const BUFFER_BYTES: usize = 64 << 10;
const BACKLOG: u32 = 4_096;
/// Delay after `accept` fails, for example because file descriptors ran out.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);

thread_local! {
    /// Shared by all connections of a thread, so that an idle connection owns no buffer.
    static BUFFER: RefCell<Vec<u8>> = RefCell::new(vec![0; BUFFER_BYTES]);
}

pub(crate) fn with_buffer<T>(work: impl FnOnce(&mut [u8]) -> T) -> T {
    BUFFER.with_borrow_mut(|buffer| work(buffer))
}

pub(crate) fn listen(address: SocketAddr) -> io::Result<TcpListener> {
    let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
    socket.set_reuseaddr(true)?;
    socket.bind(address)?;
    socket.listen(BACKLOG)
}

pub(crate) async fn accept(listener: &TcpListener) -> (TcpStream, SocketAddr) {
    loop {
        match listener.accept().await {
            Ok(accepted) => return accepted,
            Err(error) => {
                tracing::warn!(%error, "accept failed");
                tokio::time::sleep(ACCEPT_PAUSE).await;
            }
        }
    }
}

/// Creates a UDP socket that exchanges datagrams only with `peer`.
pub(crate) fn connect_udp(peer: SocketAddr) -> io::Result<tokio::net::UdpSocket> {
    let any: SocketAddr = if peer.is_ipv4() { ([0; 4], 0).into() } else { ([0_u16; 8], 0).into() };
    let socket = std::net::UdpSocket::bind(any)?;
    socket.connect(peer)?;
    socket.set_nonblocking(true)?;
    tokio::net::UdpSocket::from_std(socket)
}
