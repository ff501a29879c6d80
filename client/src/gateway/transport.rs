//! Client sockets: detecting a disconnect, and moving a socket to another event loop.

use std::{
    io::{self, IoSlice},
    os::fd::AsFd,
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    task::{Context, Poll},
};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use tidewater_proto::{tls::Transport, unix};
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    net::{TcpStream, tcp},
};

/// A connected TCP or Unix socket.
pub(super) trait Socket: Transport + AsFd + Sized {
    type Reader: Incoming;

    fn halves(self) -> (Self::Reader, <Self::Reader as Incoming>::Writer);

    /// Registers the socket with the current thread's runtime. Otherwise the accepting thread would have to
    /// relay every readiness event.
    fn rebind(self) -> io::Result<Self>;
}

/// The read half of a client connection.
pub(super) trait Incoming: AsyncRead + Unpin + Send + Sized + 'static {
    /// The matching write half.
    type Writer: AsyncWrite + Unpin + Send + 'static;

    /// Returns whether the client has closed its side, even if unread data remains.
    fn has_left(&self) -> bool;

    /// Applies [`Socket::rebind`] to the underlying socket.
    fn rebind(self, writer: Self::Writer) -> io::Result<(Self, Self::Writer)>;
}

impl Socket for TcpStream {
    type Reader = tcp::OwnedReadHalf;

    fn halves(self) -> (tcp::OwnedReadHalf, tcp::OwnedWriteHalf) {
        self.into_split()
    }

    fn rebind(self) -> io::Result<Self> {
        Self::from_std(self.into_std()?)
    }
}

impl Incoming for tcp::OwnedReadHalf {
    type Writer = tcp::OwnedWriteHalf;

    fn has_left(&self) -> bool {
        is_closed(self.as_ref())
    }

    fn rebind(self, writer: Self::Writer) -> io::Result<(Self, Self::Writer)> {
        Ok(self.reunite(writer).map_err(io::Error::other)?.rebind()?.into_split())
    }
}

impl Socket for unix::Stream {
    type Reader = unix::Reader;

    fn halves(self) -> (unix::Reader, unix::Writer) {
        self.into_split()
    }

    fn rebind(self) -> io::Result<Self> {
        let (reader, writer) = self.into_split();
        unix::Stream::rebind(reader, writer)
    }
}

impl Incoming for unix::Reader {
    type Writer = unix::Writer;

    fn has_left(&self) -> bool {
        is_closed(self)
    }

    fn rebind(self, writer: Self::Writer) -> io::Result<(Self, Self::Writer)> {
        Ok(unix::Stream::rebind(self, writer)?.into_split())
    }
}

pub(super) fn is_closed(socket: &impl AsFd) -> bool {
    let closed = PollFlags::RDHUP | PollFlags::HUP | PollFlags::ERR;
    let mut polled = [PollFd::new(socket, PollFlags::RDHUP)];
    poll(&mut polled, Some(&Timespec::default())).is_ok() && polled[0].revents().intersects(closed)
}

/// A socket that rebinds itself on request, because a TLS stream does not give its socket back.
pub(super) struct Movable<S> {
    /// `None` after rebinding has failed.
    socket: Option<S>,
    has_moved: Arc<AtomicBool>,
}

impl<S: Socket> Movable<S> {
    /// Also returns a flag. Once it is set, the next read or write rebinds the socket.
    pub(super) fn new(socket: S) -> (Self, Arc<AtomicBool>) {
        let has_moved = Arc::<AtomicBool>::default();
        (Self { socket: Some(socket), has_moved: Arc::clone(&has_moved) }, has_moved)
    }

    fn socket(&mut self) -> io::Result<Pin<&mut S>> {
        if self.has_moved.load(Ordering::Relaxed) {
            self.has_moved.store(false, Ordering::Relaxed);
            self.socket = self.socket.take().map(Socket::rebind).transpose()?;
        }
        self.socket.as_mut().map(Pin::new).ok_or_else(|| io::ErrorKind::NotConnected.into())
    }
}

impl<S: Socket> AsyncRead for Movable<S> {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.get_mut().socket()?.poll_read(context, buffer)
    }
}

impl<S: Socket> AsyncWrite for Movable<S> {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        data: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.get_mut().socket()?.poll_write(context, data)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.get_mut().socket()?.poll_write_vectored(context, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.socket.as_ref().is_some_and(S::is_write_vectored)
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.get_mut().socket()?.poll_flush(context)
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.get_mut().socket()?.poll_shutdown(context)
    }
}
