//! Data-plane stream sockets: Unix sockets within a host, TCP between hosts. A Unix socket uses about half
//! the CPU of loopback TCP.
//!
//! Each TCP listener also binds the abstract Unix address `tidewater/IP:PORT`. Abstract addresses are scoped
//! to the network namespace (unix(7)), so any process that can connect to one could also reach the TCP
//! listener over loopback. A dialler uses that address only if it belongs to the TCP listener's user.

use std::{
    fmt, io,
    net::SocketAddr,
    os::{
        fd::{AsFd, BorrowedFd},
        linux::net::SocketAddrExt as _,
        unix,
    },
    pin::Pin,
    task::{Context, Poll},
    time::Duration,
};

use rustix::net::{self, AddressFamily, SocketAddrUnix, SocketFlags, SocketType};
use tokio::{
    io::{AsyncRead, AsyncWriteExt as _, ReadBuf},
    net::{TcpListener, TcpStream, UnixListener, UnixStream, tcp, unix as local},
};

use super::users;

/// TCP congestion control algorithm. CUBIC does not pace, and has been the Linux default since 2.6.19.
const CONGESTION: &str = "cubic";
/// Idle time before the first TCP keepalive probe, and the interval between probes.
const KEEPALIVE: Duration = Duration::from_secs(10);
const KEEPALIVES_MAX: u32 = 3;
/// Limit on how long sent data may stay unacknowledged. Without it, retransmission backoff would keep a dead
/// connection open for minutes after the peer recovers from a power failure.
const TCP_USER_TIMEOUT: Duration = Duration::from_secs(5);
/// Unsent bytes that the kernel holds for a connection between servers. No later frame can pass them, and a slow link
/// needs seconds for the default of 4 MiB.
const UNSENT_BYTES_MAX: u32 = 256 << 10;
/// Requested send buffer size for Unix sockets. The kernel may cap it.
const UNIX_SEND_BUFFER_BYTES: usize = 4 << 20;

/// A connected socket.
#[derive(Debug)]
pub enum Socket {
    /// A TCP connection, used when the peer has no Unix listener on this host.
    Tcp(TcpStream),
    /// A Unix socket connection to a process on this host.
    Near(UnixStream),
}

/// The reading end of a [`Socket`].
#[derive(Debug)]
pub enum ReadHalf {
    /// The read half of a TCP connection.
    Tcp(tcp::OwnedReadHalf),
    /// The read half of a Unix socket.
    Near(local::OwnedReadHalf),
}

/// The writing end of a [`Socket`].
#[derive(Debug)]
pub enum WriteHalf {
    /// The write half of a TCP connection.
    Tcp(tcp::OwnedWriteHalf),
    /// The write half of a Unix socket.
    Near(local::OwnedWriteHalf),
}

/// A bound TCP address and its companion Unix socket. Connections queue until a [`Listener`] accepts them.
#[derive(Debug)]
pub struct Bound {
    tcp: std::net::TcpListener,
    near: Option<unix::net::UnixListener>,
    address: SocketAddr,
}

/// Accepts the connections of a [`Bound`].
#[derive(Debug)]
pub struct Listener {
    tcp: TcpListener,
    near: Option<UnixListener>,
}

impl Socket {
    /// Connects to `address`, preferring its Unix socket if the listener is on this host.
    ///
    /// # Errors
    ///
    /// Returns the TCP error if both transports fail.
    pub async fn connect(address: SocketAddr) -> io::Result<Self> {
        match connect_unix(address) {
            Ok(stream) if users::serves(stream.as_fd(), address) => Ok(Self::Near(stream)),
            _ => TcpStream::connect(address).await.map(Self::Tcp),
        }
    }

    /// Keeps the send queue of a TCP connection out of the kernel. Failure affects only latency under load.
    pub(crate) fn limit_unsent(&self) {
        if let Self::Tcp(stream) = self
            && let Err(error) =
                socket2::SockRef::from(stream).set_tcp_notsent_lowat(UNSENT_BYTES_MAX)
        {
            tracing::debug!(%error, "cannot limit unsent data; using the system default");
        }
    }

    /// Sets the socket options for request-reply traffic and splits the socket into halves.
    ///
    /// # Errors
    ///
    /// If the socket refuses an option.
    pub fn split(self) -> io::Result<(ReadHalf, WriteHalf)> {
        match self {
            Self::Tcp(stream) => {
                tune(&stream)?;
                net::sockopt::set_tcp_user_timeout(&stream, TCP_USER_TIMEOUT.as_millis() as u32)?;
                let (read, write) = stream.into_split();
                Ok((ReadHalf::Tcp(read), WriteHalf::Tcp(write)))
            }
            Self::Near(stream) => {
                widen(&stream);
                let (read, write) = stream.into_split();
                Ok((ReadHalf::Near(read), WriteHalf::Near(write)))
            }
        }
    }
}

impl AsFd for Socket {
    fn as_fd(&self) -> BorrowedFd<'_> {
        match self {
            Self::Tcp(stream) => stream.as_fd(),
            Self::Near(stream) => stream.as_fd(),
        }
    }
}

/// Formats the peer's address.
impl fmt::Display for Socket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Tcp(stream) => match stream.peer_addr() {
                Ok(peer) => write!(f, "{peer}"),
                Err(error) => write!(f, "unknown ({error})"),
            },
            Self::Near(_) => f.write_str("this host"),
        }
    }
}

impl Bound {
    /// Binds `address`. Port 0 selects a free port.
    ///
    /// # Errors
    ///
    /// Fails if the TCP address cannot be bound. Failure to bind the Unix socket is only logged.
    pub fn new(address: SocketAddr) -> io::Result<Self> {
        let tcp = std::net::TcpListener::bind(address)?;
        tcp.set_nonblocking(true)?;
        let address = tcp.local_addr()?;
        let near = listen_unix(address)
            .inspect_err(
                |error| tracing::warn!(%address, %error, "cannot bind Unix socket; using TCP only"),
            )
            .ok();
        Ok(Self { tcp, near, address })
    }

    /// Returns the bound TCP address.
    #[must_use]
    pub fn address(&self) -> SocketAddr {
        self.address
    }
}

impl Listener {
    /// Registers the bound sockets with the current tokio runtime.
    ///
    /// # Errors
    ///
    /// Fails if a socket cannot be registered. Panics outside a runtime.
    pub fn new(bound: Bound) -> io::Result<Self> {
        let near = bound.near.map(UnixListener::from_std).transpose()?;
        Ok(Self { tcp: TcpListener::from_std(bound.tcp)?, near })
    }

    /// Accepts the next TCP or Unix connection.
    ///
    /// # Errors
    ///
    /// Returns the error from `accept(2)`.
    pub async fn accept(&self) -> io::Result<Socket> {
        let Some(near) = &self.near else {
            return Ok(Socket::Tcp(self.tcp.accept().await?.0));
        };
        tokio::select! {
            accepted = self.tcp.accept() => Ok(Socket::Tcp(accepted?.0)),
            accepted = near.accept() => Ok(Socket::Near(accepted?.0)),
        }
    }
}

impl AsyncRead for ReadHalf {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Tcp(half) => Pin::new(half).poll_read(context, buffer),
            Self::Near(half) => Pin::new(half).poll_read(context, buffer),
        }
    }
}

impl WriteHalf {
    /// Waits until the socket is writable.
    ///
    /// # Errors
    ///
    /// Returns any socket error.
    pub async fn writable(&self) -> io::Result<()> {
        match self {
            Self::Tcp(half) => half.writable().await,
            Self::Near(half) => half.writable().await,
        }
    }

    /// Writes without blocking and returns the number of bytes written.
    ///
    /// # Errors
    ///
    /// Returns `WouldBlock` if the send buffer is full, or any other socket error.
    pub fn try_write_vectored(&self, slices: &[io::IoSlice<'_>]) -> io::Result<usize> {
        match self {
            Self::Tcp(half) => half.try_write_vectored(slices),
            Self::Near(half) => half.try_write_vectored(slices),
        }
    }

    /// Shuts down the write direction.
    ///
    /// # Errors
    ///
    /// Returns any socket error.
    pub async fn shutdown(&mut self) -> io::Result<()> {
        match self {
            Self::Tcp(half) => half.shutdown().await,
            Self::Near(half) => half.shutdown().await,
        }
    }
}

/// Tunes a TCP socket for request-reply traffic within a data centre.
///
/// Disables Nagle's algorithm and avoids BBR, whose timer-based pacing costs about a sixth of the request
/// rate on a fast link. Keepalives detect a dead peer within a minute.
///
/// # Errors
///
/// If the socket refuses an option.
pub fn tune(stream: &TcpStream) -> io::Result<()> {
    stream.set_nodelay(true)?;
    net::sockopt::set_tcp_keepidle(stream, KEEPALIVE)?;
    net::sockopt::set_tcp_keepintvl(stream, KEEPALIVE)?;
    net::sockopt::set_tcp_keepcnt(stream, KEEPALIVES_MAX)?;
    net::sockopt::set_socket_keepalive(stream, true)?;
    if let Err(error) = net::sockopt::set_tcp_congestion(stream, CONGESTION) {
        tracing::debug!(%error, "cannot set TCP congestion control; using the system default");
    }
    Ok(())
}

/// Enlarges the send buffer to fit the largest payload. Failure affects only throughput.
pub fn widen(stream: &UnixStream) {
    if let Err(error) = net::sockopt::set_socket_send_buffer_size(stream, UNIX_SEND_BUFFER_BYTES) {
        tracing::debug!(%error, "cannot enlarge the send buffer; using the system default");
    }
}

fn unix_name(address: SocketAddr) -> String {
    format!("tidewater/{address}")
}

/// Connects to the Unix socket for `address`. A local connect succeeds or fails immediately.
fn connect_unix(address: SocketAddr) -> io::Result<UnixStream> {
    let name = SocketAddrUnix::new_abstract_name(unix_name(address).as_bytes())?;
    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    let socket = net::socket_with(AddressFamily::UNIX, SocketType::STREAM, flags, None)?;
    net::connect(&socket, &name)?;
    UnixStream::from_std(socket.into())
}

fn listen_unix(address: SocketAddr) -> io::Result<unix::net::UnixListener> {
    let name = unix::net::SocketAddr::from_abstract_name(unix_name(address))?;
    let listener = unix::net::UnixListener::bind_addr(&name)?;
    listener.set_nonblocking(true)?;
    Ok(listener)
}

#[cfg(test)]
mod tests {
    use std::net::{IpAddr, Ipv4Addr};

    use tokio::io::AsyncReadExt as _;

    use super::*;

    const ANY_PORT: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 0);

    /// Returns a connected socket and the listener that has yet to accept it.
    async fn connected() -> (Socket, Listener) {
        let bound = Bound::new(ANY_PORT).expect("a port");
        let from = Socket::connect(bound.address()).await.expect("connects");
        (from, Listener::new(bound).expect("listens"))
    }

    async fn pass(from: Socket, to: Socket) {
        let (_read, mut write) = from.split().expect("a socket");
        let (mut read, _write) = to.split().expect("a socket");
        write.writable().await.expect("open");
        let slices = [io::IoSlice::new(b"ab"), io::IoSlice::new(b"c")];
        assert_eq!(write.try_write_vectored(&slices).expect("room"), 3);
        write.shutdown().await.expect("open");
        let mut all = Vec::new();
        read.read_to_end(&mut all).await.expect("open");
        assert_eq!(all, b"abc");
    }

    #[tokio::test]
    async fn a_connection_within_a_host_uses_a_unix_socket() {
        let (from, listener) = connected().await;
        let to = listener.accept().await.expect("accepts");
        assert!(matches!((&from, &to), (Socket::Near(_), Socket::Near(_))), "{from} {to}");
        assert_eq!(to.to_string(), "this host");
        pass(from, to).await;
    }

    #[tokio::test]
    async fn a_listener_also_accepts_tcp_clients() {
        let bound = Bound::new(ANY_PORT).expect("a port");
        let address = bound.address();
        let listener = Listener::new(bound).expect("listens");
        let from = TcpStream::connect(address).await.expect("connects");
        let near_end = from.local_addr().expect("bound").to_string();
        let to = listener.accept().await.expect("accepts");
        assert_eq!(to.to_string(), near_end);
        pass(Socket::Tcp(from), to).await;
    }

    #[tokio::test]
    async fn connect_falls_back_to_tcp_and_fails_without_any_listener() {
        let tcp = std::net::TcpListener::bind(ANY_PORT).expect("a port");
        let address = tcp.local_addr().expect("bound");
        let socket = Socket::connect(address).await.expect("the TCP listener is there");
        assert!(matches!(socket, Socket::Tcp(_)));
        drop((socket, tcp));
        let refused = Socket::connect(address).await.expect_err("the listener is closed");
        assert_eq!(refused.kind(), io::ErrorKind::ConnectionRefused);
    }
}
