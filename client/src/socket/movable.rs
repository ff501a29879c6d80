//! A socket that follows its reader from one runtime to another.

use std::{
    io::{self, IoSlice},
    os::fd::AsFd,
    pin::Pin,
    task::{Context, Poll, Waker},
};

use tidewater_proto::{tls::Transport, unix};
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    net::TcpStream,
    runtime::{Handle, Id},
};

/// A connected TCP or Unix socket.
pub(crate) trait Socket: Transport + AsFd + Sized {
    /// Registers the socket with the current thread's runtime.
    fn rebind(self) -> io::Result<Self>;
}

impl Socket for TcpStream {
    fn rebind(self) -> io::Result<Self> {
        Self::from_std(self.into_std()?)
    }
}

impl Socket for unix::Stream {
    fn rebind(self) -> io::Result<Self> {
        let (reader, writer) = self.into_split();
        unix::Stream::rebind(reader, writer)
    }
}

/// Registers a socket with the runtime that reads it. Otherwise the previous runtime would have to relay every readiness
/// event. It lies below TLS, because a TLS stream does not give its socket back.
pub(crate) struct Movable<S> {
    /// `None` after rebinding has failed.
    socket: Option<S>,
    runtime: Id,
    /// Of a write that waits for room. Rebinding discards the socket's own copy.
    blocked_writer: Option<Waker>,
}

impl<S: Socket> Movable<S> {
    /// Wraps a socket that is registered with the current runtime.
    pub(crate) fn new(socket: S) -> Self {
        Self { socket: Some(socket), runtime: Handle::current().id(), blocked_writer: None }
    }

    fn socket(&mut self) -> io::Result<Pin<&mut S>> {
        self.socket.as_mut().map(Pin::new).ok_or_else(|| io::ErrorKind::NotConnected.into())
    }
}

impl<S: Socket> AsyncRead for Movable<S> {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        let current = Handle::current().id();
        if std::mem::replace(&mut this.runtime, current) != current {
            if let Some(writer) = this.blocked_writer.take() {
                writer.wake();
            }
            this.socket = this.socket.take().map(Socket::rebind).transpose()?;
        }
        this.socket()?.poll_read(context, buffer)
    }
}

impl<S: Socket> AsyncWrite for Movable<S> {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        data: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(context, &[IoSlice::new(data)])
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        let written = this.socket()?.poll_write_vectored(context, slices);
        this.blocked_writer = written.is_pending().then(|| context.waker().clone());
        written
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.get_mut().socket()?.poll_flush(context)
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.get_mut().socket()?.poll_shutdown(context)
    }
}
