//! The gate: forwards redirectors' traffic to the program while its generation holds the lease (INV-GATE).

use std::{
    io,
    net::IpAddr,
    os::fd::AsFd as _,
    sync::{Arc, Once},
    time::Duration,
};

use bytes::BufMut as _;
use socket2::SockRef;
use tidewater_proto::{gate_lease::RENEW_MS, tls::pki::Certificate, users::Users};
use tokio::{
    io::AsyncWriteExt as _,
    net::{TcpListener, TcpStream},
    sync::{OwnedSemaphorePermit, Semaphore, watch},
    time::{sleep, timeout},
};
use tokio_util::sync::CancellationToken;

use super::{
    backend::{Backends, Protocol},
    subscribers::{Ciphers, PlaintextHosts},
};
use crate::relay::{
    self,
    cipher::Cipher,
    lease::Lease,
    pump,
    security::{Channel, Security},
    wire::{ACCEPTED, Header, Kind, REQUIRES_TLS},
};

/// Connections that have yet to send their header.
const HANDSHAKES_MAX: usize = 1_024;
const REDIRECTORS_MAX: usize = 1_024;
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
const BACKEND_TIMEOUT: Duration = Duration::from_secs(1);

/// The gate's state for one promotion.
#[derive(Debug, Default)]
pub(super) struct Generation {
    pub(super) number: u64,
    pub(super) lease: Lease,
    pub(super) backends: Backends,
    pub(super) closed: CancellationToken,
}

impl Generation {
    /// Closes the gate permanently and resets its connections.
    pub(super) fn close(&self) {
        self.lease.close();
        self.closed.cancel();
    }
}

pub(super) struct Gate {
    pub(super) security: Security,
    pub(super) ciphers: Ciphers,
    pub(super) plaintext_hosts: PlaintextHosts,
    pub(super) current: watch::Sender<Arc<Generation>>,
    connections: Semaphore,
    redirectors: Semaphore,
    first_refusal: Once,
}

impl Gate {
    pub(super) fn new(security: Security, max_connections: usize) -> Self {
        Self {
            security,
            ciphers: Ciphers::default(),
            plaintext_hosts: PlaintextHosts::default(),
            current: watch::Sender::default(),
            connections: Semaphore::new(max_connections.min(Semaphore::MAX_PERMITS)),
            redirectors: Semaphore::new(REDIRECTORS_MAX),
            first_refusal: Once::new(),
        }
    }

    /// Returns the generation that a redirector named, if its gate is open (INV-FLOW).
    pub(super) fn admit(&self, header: &Header) -> Option<Arc<Generation>> {
        let current = self.current.borrow();
        (current.number == header.generation && current.lease.is_open()).then(|| current.clone())
    }

    pub(super) async fn serve_tcp(self: Arc<Self>, listener: TcpListener, stop: CancellationToken) {
        let handshakes = Arc::new(Semaphore::new(HANDSHAKES_MAX));
        while let Ok(handshake) = Arc::clone(&handshakes).acquire_owned().await {
            let (stream, peer) = relay::accept(&listener).await;
            let gate = Arc::clone(&self);
            let stop = stop.clone();
            tokio::spawn(async move {
                if let Err(error) =
                    gate.connection(stream, peer.ip().to_canonical(), handshake, &stop).await
                {
                    tracing::debug!(%peer, %error, "gate connection ended");
                }
            });
        }
    }

    async fn connection(
        &self,
        socket: TcpStream,
        host: IpAddr,
        handshake: OwnedSemaphorePermit,
        stop: &CancellationToken,
    ) -> io::Result<()> {
        pump::prepare(&socket)?;
        // A renewal during the handshake must count as one after it.
        let own_chain = self.security.own_chain();
        let (mut channel, header) =
            Box::pin(timeout(HANDSHAKE_TIMEOUT, self.handshake(socket, host))).await??;
        drop(handshake);
        if self.is_subscription(&header) {
            let _permit = self.redirectors.try_acquire().map_err(io::Error::other)?;
            let announce = self.announce(channel, host, header.flow, own_chain);
            return Box::pin(stop.run_until_cancelled(announce)).await.unwrap_or(Ok(()));
        }
        drop(own_chain);
        let generation = self.admit(&header).filter(|_| header.kind == Kind::Connect);
        let generation = generation.ok_or(io::ErrorKind::ConnectionRefused)?;
        let _permit = self.connections.try_acquire().map_err(io::Error::other)?;
        let (mut program, reset) = Box::pin(connect(&generation, &header)).await?;
        channel.send(&[ACCEPTED]).await?;
        tokio::select! {
            ended = pump::splice(&mut program, &mut channel, Some(&generation.lease)) => ended,
            () = generation.closed.cancelled() => Ok(()),
            () = reset.cancelled() => Ok(()),
        }
    }

    /// Authenticates a redirector, and reads its request.
    async fn handshake(
        &self,
        mut socket: TcpStream,
        host: IpAddr,
    ) -> io::Result<(Channel, Header)> {
        let header = Header::read(&mut socket).await?;
        if header.kind == Kind::StartTls {
            let mut channel = self.security.accept(socket).await?;
            let header = Header::read(&mut channel.stream).await?;
            return Ok((channel, header));
        }
        if !self.security.has_certificate() {
            self.check_user(&socket).await?;
        } else if self.is_subscription(&header) {
            self.plaintext_hosts.heard(host);
        }
        Ok((self.security.plaintext(socket)?, header))
    }

    async fn check_user(&self, socket: &TcpStream) -> io::Result<()> {
        let Some(refusal) = Users::of_process().refusal(socket.as_fd(), "gate-group").await else {
            return Ok(());
        };
        // The protocol cannot carry the reason, and a refused redirector keeps trying.
        self.first_refusal.call_once(|| tracing::warn!("the gate refused a redirector: {refusal}"));
        Err(io::Error::new(io::ErrorKind::PermissionDenied, refusal))
    }

    fn is_subscription(&self, header: &Header) -> bool {
        header.kind == Kind::Status && header.name == self.security.program
    }

    /// Serves a subscription. It ends in order when this agent's certificate is no longer `own_chain`, so that the
    /// redirector reconnects and sees the new one.
    async fn announce(
        &self,
        mut channel: Channel,
        host: IpAddr,
        redirector: u64,
        own_chain: Vec<Certificate>,
    ) -> io::Result<()> {
        let cipher = channel.tls().map(|tls| Cipher::derive(tls, redirector)).transpose()?;
        let cipher = cipher.map(Arc::new);
        if let Some(cipher) = &cipher {
            self.ciphers.insert(redirector, cipher);
        }
        let mut current = self.current.subscribe();
        loop {
            let generation = current.borrow_and_update().clone();
            let is_open = generation.lease.is_open();
            let mut status = Vec::new();
            if cipher.is_some() {
                status.put_u8(if self.security.requires_tls() { REQUIRES_TLS } else { 0 });
            } else if self.security.has_certificate() {
                self.plaintext_hosts.heard(host);
            }
            status.put_u64(if is_open { generation.number } else { 0 });
            // A redirector that stops reading must not keep its keys beyond a revocation.
            timeout(HANDSHAKE_TIMEOUT, channel.send(&status)).await??;
            if cipher.is_some() && self.security.own_chain() != own_chain {
                SockRef::from(channel.socket()).set_linger(None)?;
                return timeout(HANDSHAKE_TIMEOUT, channel.stream.shutdown()).await?;
            }
            tokio::select! {
                () = sleep(Duration::from_millis(RENEW_MS)) => {}
                () = generation.lease.opened(), if !is_open => {}
                _ = current.changed() => {}
                error = channel.trust.lost() => return Err(error),
            }
        }
    }
}

/// Connects to the first backend that accepts. Nothing has been forwarded yet, so trying another is safe.
async fn connect(
    generation: &Generation,
    header: &Header,
) -> io::Result<(TcpStream, CancellationToken)> {
    for backend in generation.backends.choose(&header.name, false) {
        let reset = backend.traffic();
        if let Ok(Ok(mut stream)) =
            timeout(BACKEND_TIMEOUT, TcpStream::connect(backend.address)).await
        {
            pump::prepare(&stream)?;
            if backend.protocol == Protocol::TcpProxyV2 {
                stream.write_all(&header.proxy_v2()).await?;
            }
            return Ok((stream, reset));
        }
    }
    Err(io::Error::other(format!("no backend of port {:?} accepts", header.name)))
}
