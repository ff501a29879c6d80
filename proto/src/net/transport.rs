//! Data-plane connections, in plaintext or over TLS.

use std::{
    io,
    net::SocketAddr,
    os::fd::AsFd as _,
    pin::Pin,
    task::{Context, Poll},
};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::{
    socket::{ReadHalf, Socket, WriteHalf, widen},
    tls::{Caller, Credentials, Mode, Stream},
    unix, users,
};

/// The reading end of a data-plane connection.
pub struct Input(Half<ReadHalf, unix::Reader, tokio::io::ReadHalf<Stream>>);

/// The writing end of a data-plane connection.
pub struct Output(Half<WriteHalf, unix::Writer, tokio::io::WriteHalf<Stream>>);

enum Half<P, U, S> {
    Plain(P),
    Unix(U),
    Secured(S),
}

/// Connects to a shard. The caller applies the timeout.
///
/// # Errors
///
/// Fails if the connection or its TLS handshake fails.
pub async fn connect(
    address: SocketAddr,
    credentials: Option<&Credentials>,
) -> io::Result<(Input, Output)> {
    start(Socket::connect(address).await?, credentials).await
}

/// Like [`connect`], on a socket that the caller has connected.
///
/// # Errors
///
/// Fails if the TLS handshake fails, or if the server of a plaintext connection is not trusted.
pub async fn start(
    socket: Socket,
    credentials: Option<&Credentials>,
) -> io::Result<(Input, Output)> {
    socket.limit_unsent();
    let Some(tls) = credentials.filter(|tls| tls.mode() != Mode::Allow) else {
        users::check_server(socket.as_fd())?;
        return plaintext(socket);
    };
    let (input, output) = plaintext(socket)?;
    Ok(split(tls.connect(tokio::io::join(input, output)).await?))
}

/// Sets the socket's options and splits it.
pub(crate) fn plaintext(socket: Socket) -> io::Result<(Input, Output)> {
    match socket {
        Socket::Near(stream) => {
            widen(&stream);
            let (read, write) = unix::Stream::new(stream)?.into_split();
            Ok((Input(Half::Unix(read)), Output(Half::Unix(write))))
        }
        Socket::Tcp(_) => socket.split().map(|(read, write)| (read.into(), write.into())),
    }
}

/// Authenticates an accepted socket.
///
/// # Errors
///
/// Fails if the TLS handshake fails or times out, or if a plaintext peer cannot be identified.
pub async fn accept(
    socket: Socket,
    credentials: Option<&Credentials>,
) -> io::Result<(Input, Output, Caller)> {
    let verdict = users::verdict(socket.as_fd(), credentials).await;
    let (input, output) = plaintext(socket)?;
    let Some(tls) = credentials else { return Ok((input, output, verdict?)) };
    let stream = tls.accept(tokio::io::join(input, output)).await?.unless_certified(verdict)?;
    let caller = stream.caller();
    let (input, output) = split(stream);
    Ok((input, output, caller))
}

/// Splits an established stream.
pub fn split(stream: Stream) -> (Input, Output) {
    let (read, write) = tokio::io::split(stream);
    (Input(Half::Secured(read)), Output(Half::Secured(write)))
}

impl From<ReadHalf> for Input {
    fn from(half: ReadHalf) -> Self {
        Self(Half::Plain(half))
    }
}

impl From<WriteHalf> for Output {
    fn from(half: WriteHalf) -> Self {
        Self(Half::Plain(half))
    }
}

impl AsyncRead for Input {
    #[inline]
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        match &mut self.get_mut().0 {
            Half::Plain(half) => Pin::new(half).poll_read(context, buffer),
            Half::Unix(half) => Pin::new(half).poll_read(context, buffer),
            Half::Secured(half) => Pin::new(half).poll_read(context, buffer),
        }
    }
}

impl Output {
    fn half(self: Pin<&mut Self>) -> Pin<&mut (dyn AsyncWrite + Unpin)> {
        Pin::new(match &mut self.get_mut().0 {
            Half::Plain(half) => half,
            Half::Unix(half) => half,
            Half::Secured(half) => half,
        })
    }
}

impl AsyncWrite for Output {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.half().poll_write(context, bytes)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.half().poll_write_vectored(context, slices)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.half().poll_flush(context)
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.half().poll_shutdown(context)
    }
}

impl AsyncWrite for WriteHalf {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(context, &[io::IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        match self.get_mut() {
            Self::Tcp(half) => Pin::new(half).poll_write_vectored(context, slices),
            Self::Near(half) => Pin::new(half).poll_write_vectored(context, slices),
        }
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Tcp(half) => Pin::new(half).poll_shutdown(context),
            Self::Near(half) => Pin::new(half).poll_shutdown(context),
        }
    }
}
