//! Handshakes, and the authenticated streams that they produce.

use std::{
    io::{self, IoSlice},
    net::Ipv4Addr,
    pin::Pin,
    sync::{Arc, atomic::Ordering},
    task::{Context, Poll, ready},
    time::Duration,
};

use futures::task::AtomicWaker;
use rustls::pki_types::ServerName;
use tokio::{
    io::{AsyncBufReadExt as _, AsyncRead, AsyncWrite, BufReader, ReadBuf},
    time::{Sleep, sleep, timeout},
};
use tokio_rustls::{TlsAcceptor, TlsConnector};

use super::{Caller, Credentials, certificate::Certificate, credentials::Peer};

/// Time for a peer to complete its handshake, and the lifetime of an anonymous connection.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// The first byte of a TLS handshake. Neither HTTP/2 nor a data-plane frame starts with it.
const HANDSHAKE_RECORD: u8 = 0x16;
/// rustls reads 4 KiB at a time, so a buffer below it saves most system calls.
const READ_BYTES: usize = 64 << 10;
/// Plaintext encrypted per write. The rustls default of 64 KiB would split most batches.
const WRITE_BYTES: usize = 256 << 10;

/// A byte stream that can carry TLS.
pub trait Transport: AsyncRead + AsyncWrite + Unpin + Send + 'static {}

impl<T: AsyncRead + AsyncWrite + Unpin + Send + 'static> Transport for T {}

/// A connection whose [`Caller`] is known. Writes must be flushed.
///
/// Reads and writes fail once the peer's certificate has expired or been revoked.
pub struct Stream {
    io: Box<dyn Transport>,
    trust: Trust,
}

enum Trust {
    Trusted,
    /// The connection lasts only long enough for the peer to receive its refusal.
    Denied {
        caller: Caller,
        deadline: Pin<Box<Sleep>>,
    },
    Certified(Arc<Peer>),
}

impl Trust {
    fn denied(caller: Caller) -> Self {
        Self::Denied { caller, deadline: Box::pin(sleep(HANDSHAKE_TIMEOUT)) }
    }
}

impl Credentials {
    /// Accepts a connection that may be TLS or plaintext. A plaintext peer is [`Anonymous`](Caller::Anonymous), and must be
    /// refused.
    ///
    /// # Errors
    ///
    /// Fails if the handshake fails or times out.
    pub async fn accept(&self, io: impl Transport) -> io::Result<Stream> {
        let mut io = BufReader::with_capacity(READ_BYTES, io);
        let first = timeout(HANDSHAKE_TIMEOUT, io.fill_buf()).await??.first().copied();
        if first == Some(HANDSHAKE_RECORD) {
            return self.accept_buffered(io).await;
        }
        Ok(Stream { io: Box::new(io), trust: Trust::denied(Caller::Anonymous) })
    }

    /// Accepts a TLS connection, whose caller is always [`Certified`](Caller::Certified).
    ///
    /// # Errors
    ///
    /// Fails if the handshake fails or times out.
    pub async fn accept_tls(&self, io: impl Transport) -> io::Result<Stream> {
        self.accept_buffered(BufReader::with_capacity(READ_BYTES, io)).await
    }

    async fn accept_buffered(&self, io: impl Transport) -> io::Result<Stream> {
        timeout(HANDSHAKE_TIMEOUT, self.subscriptions().ready())
            .await
            .map_err(|_| io::Error::other("the cluster's revocation lists have not arrived yet"))?;
        let material = self.material();
        let handshake = Box::pin(TlsAcceptor::from(Arc::clone(&material.server)).accept(io));
        let mut tls = timeout(HANDSHAKE_TIMEOUT, handshake).await??;
        let (_, session) = tls.get_mut();
        session.set_buffer_limit(Some(WRITE_BYTES));
        let peer = self.admit(material, session.peer_certificates()).map_err(io::Error::other)?;
        Ok(Stream { io: Box::new(tls), trust: Trust::Certified(peer) })
    }

    /// Connects to a peer that must have the server role. The caller applies the timeout.
    ///
    /// # Errors
    ///
    /// Fails if the peer's certificate is rejected. A rejection by the peer shows in the first read.
    pub async fn connect(&self, io: impl Transport) -> io::Result<Stream> {
        let material = self.material();
        // The verifier ignores the server name. Use an IP address as the name, so that no SNI is sent.
        let name = ServerName::from(Ipv4Addr::UNSPECIFIED);
        let connector = TlsConnector::from(Arc::clone(&material.client));
        let mut tls =
            Box::pin(connector.connect(name, BufReader::with_capacity(READ_BYTES, io))).await?;
        let (_, session) = tls.get_mut();
        session.set_buffer_limit(Some(WRITE_BYTES));
        let peer = self.admit(material, session.peer_certificates()).map_err(io::Error::other)?;
        Ok(Stream { io: Box::new(tls), trust: Trust::Certified(peer) })
    }
}

impl Stream {
    /// Wraps a plaintext connection whose peer has every right.
    pub fn trusted(io: impl Transport) -> Self {
        Self { io: Box::new(io), trust: Trust::Trusted }
    }

    /// Trusts or denies a peer without a certificate according to `verdict`, which comes from [`Users`](crate::users::Users).
    ///
    /// # Errors
    ///
    /// Fails if the peer has no certificate, and `verdict` is an error.
    pub(crate) fn unless_certified(self, verdict: io::Result<Caller>) -> io::Result<Self> {
        let trust = match self.trust {
            certified @ Trust::Certified(_) => certified,
            Trust::Trusted | Trust::Denied { .. } => match verdict? {
                Caller::Trusted => Trust::Trusted,
                caller => Trust::denied(caller),
            },
        };
        Ok(Self { io: self.io, trust })
    }

    /// Who is at the other end.
    pub fn caller(&self) -> Caller {
        match &self.trust {
            Trust::Trusted => Caller::Trusted,
            Trust::Denied { caller, .. } => caller.clone(),
            Trust::Certified(peer) => Caller::Certified(Arc::clone(&peer.identity)),
        }
    }

    /// The peer's certificate, followed by its intermediate CAs. Empty in plaintext.
    pub fn peer_chain(&self) -> &[Certificate] {
        match &self.trust {
            Trust::Certified(peer) => &peer.chain,
            Trust::Trusted | Trust::Denied { .. } => &[],
        }
    }

    /// Also ends the connection when this process's certificate is replaced, so that the peer sees the new one.
    pub(super) fn ending_on_renewal(self) -> Self {
        if let Trust::Certified(peer) = &self.trust {
            peer.ends_on_renewal.store(true, Ordering::Relaxed);
        }
        self
    }

    /// Polls the connection unless it has lost its trust. A pending operation is woken when that happens.
    fn guarded<T>(
        &mut self,
        cx: &mut Context<'_>,
        waker: fn(&Peer) -> &AtomicWaker,
        poll: impl FnOnce(Pin<&mut dyn Transport>, &mut Context<'_>) -> Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        let ended = |why| Poll::Ready(Err(io::Error::new(io::ErrorKind::ConnectionAborted, why)));
        let io = Pin::new(&mut *self.io);
        match &mut self.trust {
            Trust::Trusted => poll(io, cx),
            Trust::Denied { deadline, .. } => match deadline.as_mut().poll(cx) {
                Poll::Ready(()) => ended("the peer has no certificate"),
                Poll::Pending => poll(io, cx),
            },
            Trust::Certified(peer) => {
                if !peer.ended.load(Ordering::Relaxed) {
                    if let Poll::Ready(done) = poll(io, cx) {
                        return Poll::Ready(done);
                    }
                    waker(peer).register(cx.waker());
                    if !peer.ended.load(Ordering::SeqCst) {
                        return Poll::Pending;
                    }
                }
                ended("a certificate of the connection expired, or was revoked or replaced")
            }
        }
    }
}

impl AsyncRead for Stream {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let read =
            self.get_mut().guarded(cx, |peer| &peer.reader, |io, cx| io.poll_read(cx, buffer));
        Poll::Ready(match ready!(read) {
            // A killed peer sends no close_notify. Every protocol above detects a truncated message by itself.
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Ok(()),
            read => read,
        })
    }
}

impl AsyncWrite for Stream {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.get_mut().guarded(cx, |peer| &peer.writer, |io, cx| io.poll_write(cx, bytes))
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.get_mut().guarded(cx, |peer| &peer.writer, |io, cx| io.poll_write_vectored(cx, slices))
    }

    fn is_write_vectored(&self) -> bool {
        self.io.is_write_vectored()
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.get_mut().guarded(cx, |peer| &peer.writer, AsyncWrite::poll_flush)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.get_mut().guarded(cx, |peer| &peer.writer, AsyncWrite::poll_shutdown)
    }
}
