//! Mutual TLS between redirectors and gates, and the rule for when they may do without it.

use std::{
    io,
    net::Ipv4Addr,
    os::fd::AsFd as _,
    sync::{Arc, Mutex, PoisonError, Weak},
    time::Duration,
};

use tidewater_proto::{
    rpc::GateAccess,
    tls::{Credentials, Identity, pki::Certificate},
    users,
};
use tokio::{io::AsyncWriteExt as _, net::TcpStream, sync::watch, time::sleep};
use tokio_rustls::{TlsAcceptor, TlsConnector, TlsStream};
use tokio_util::{either::Either, sync::CancellationToken};

use super::wire::{Header, Kind};

/// Interval between checks of a connected peer's certificate.
const RECHECK: Duration = Duration::from_secs(1);

/// One process's side of the connections between a program's redirectors and gates.
pub(crate) struct Security {
    pub(crate) program: String,
    credentials: Option<Credentials>,
    /// The strictest rule that the cluster has announced.
    access: watch::Sender<GateAccess>,
    peers: Mutex<Vec<Weak<Peer>>>,
}

/// The holder of one key. All connections to that holder share it, so that a renewed certificate in any handshake
/// keeps the earlier connections open.
struct Peer {
    identity: Identity,
    key: Vec<u8>,
    /// The chain of the latest handshake.
    chain: watch::Sender<Vec<Certificate>>,
    invalid: CancellationToken,
}

/// A connection between a redirector and a gate. Writes must be flushed.
///
/// Unlike the cluster's other TLS streams, it reports a truncation as an error, because the program's protocol may
/// not detect one.
pub(crate) struct Channel {
    pub(crate) stream: Either<TcpStream, Box<TlsStream<TcpStream>>>,
    pub(crate) trust: Trust,
}

/// The reason why a [`Channel`] was admitted.
pub(crate) struct Trust(Either<watch::Receiver<GateAccess>, Arc<Peer>>);

impl Trust {
    /// Waits until the connection must end, and returns the reason.
    pub(crate) async fn lost(&mut self) -> io::Error {
        match &mut self.0 {
            Either::Left(access) => {
                drop(access.wait_for(|access| *access == GateAccess::Certified).await);
                denied("the cluster requires TLS")
            }
            Either::Right(peer) => {
                peer.invalid.cancelled().await;
                denied("the peer's certificate has expired or was revoked")
            }
        }
    }
}

impl Channel {
    pub(crate) fn socket(&self) -> &TcpStream {
        match &self.stream {
            Either::Left(socket) => socket,
            Either::Right(tls) => tls.get_ref().0,
        }
    }

    pub(crate) fn tls(&self) -> Option<&TlsStream<TcpStream>> {
        match &self.stream {
            Either::Left(_) => None,
            Either::Right(tls) => Some(tls),
        }
    }

    pub(crate) async fn send(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.stream.write_all(bytes).await?;
        self.stream.flush().await
    }
}

fn denied(why: impl Into<String>) -> io::Error {
    io::Error::new(io::ErrorKind::PermissionDenied, why.into())
}

impl Security {
    pub(crate) fn new(program: String, credentials: Option<Credentials>) -> Self {
        Self { program, credentials, access: watch::Sender::default(), peers: Mutex::default() }
    }

    pub(crate) fn has_certificate(&self) -> bool {
        self.credentials.is_some()
    }

    /// This process's current certificate chain. Empty without TLS.
    pub(crate) fn own_chain(&self) -> Vec<Certificate> {
        self.credentials.as_ref().map(Credentials::chain).unwrap_or_default()
    }

    /// Adopts a stricter rule. A weaker one may come from a stale or restored leader, and is ignored.
    pub(crate) fn learn(&self, access: GateAccess) {
        self.access.send_if_modified(|known| {
            let is_stricter = self.has_certificate() && access > *known;
            if is_stricter {
                *known = access;
            }
            is_stricter
        });
    }

    pub(crate) fn requires_tls(&self) -> bool {
        *self.access.borrow() == GateAccess::Certified
    }

    /// Uses a connection without TLS, for as long as the cluster permits that.
    pub(crate) fn plaintext(&self, socket: TcpStream) -> io::Result<Channel> {
        if self.requires_tls() {
            return Err(denied("the cluster requires TLS"));
        }
        let trust = Trust(Either::Left(self.access.subscribe()));
        Ok(Channel { stream: Either::Left(socket), trust })
    }

    /// Like [`plaintext`](Self::plaintext), for a redirector. Any local user can take the port of a gate that is down.
    pub(crate) fn plaintext_to_gate(&self, socket: TcpStream) -> io::Result<Channel> {
        users::check_server(socket.as_fd())?;
        self.plaintext(socket)
    }

    /// Starts TLS with a gate. A gate that cannot do so resets the connection.
    pub(crate) async fn connect(&self, mut socket: TcpStream) -> io::Result<Channel> {
        let credentials = self.credentials()?;
        socket.write_all(&Header::bare(Kind::StartTls).encode()).await?;
        // The verifier ignores the name, and an address sends no SNI.
        let name = Ipv4Addr::UNSPECIFIED.into();
        let tls =
            TlsConnector::from(credentials.gate_client_config()).connect(name, socket).await?;
        self.admit(credentials, tls.into())
    }

    /// Completes the handshake of a redirector that has sent [`Kind::StartTls`].
    pub(crate) async fn accept(&self, socket: TcpStream) -> io::Result<Channel> {
        let credentials = self.credentials()?;
        let tls = TlsAcceptor::from(credentials.server_config()).accept(socket).await?;
        self.admit(credentials, tls.into())
    }

    fn credentials(&self) -> io::Result<&Credentials> {
        self.credentials.as_ref().ok_or_else(|| denied("this process has no certificate"))
    }

    /// Checks that the certificate which the handshake has verified is one for this program.
    fn admit(&self, credentials: &Credentials, tls: TlsStream<TcpStream>) -> io::Result<Channel> {
        let presented = tls.get_ref().1.peer_certificates().unwrap_or_default();
        let chain: Option<Vec<_>> = presented.iter().map(|der| Certificate::parse(der)).collect();
        let chain = chain.filter(|chain| !chain.is_empty());
        let chain = chain.ok_or_else(|| denied("the peer sent no usable certificate"))?;
        let identity = Identity::of_certificate(&chain[0].der).map_err(denied)?;
        if !identity.may_act_as(&self.program) {
            let program = &self.program;
            return Err(denied(format!("the peer is {identity}, and not program {program:?}")));
        }
        let trust = Trust(Either::Right(self.peer(credentials, identity, chain)));
        Ok(Channel { stream: Either::Right(Box::new(tls)), trust })
    }

    fn peer(
        &self,
        credentials: &Credentials,
        identity: Identity,
        chain: Vec<Certificate>,
    ) -> Arc<Peer> {
        let key = chain[0].key.clone();
        let mut peers = self.peers.lock().unwrap_or_else(PoisonError::into_inner);
        peers.retain(|peer| peer.upgrade().is_some_and(|peer| !peer.invalid.is_cancelled()));
        let is_same = |peer: &Arc<Peer>| peer.key == key && peer.identity == identity;
        if let Some(peer) = peers.iter().filter_map(Weak::upgrade).find(is_same) {
            // A copy of the TLS directory on another host may still have the certificate from before a renewal.
            if chain[0].until >= peer.chain.borrow()[0].until {
                peer.chain.send_replace(chain);
            }
            return peer;
        }
        let chain = watch::Sender::new(chain);
        let peer = Arc::new(Peer { identity, key, chain, invalid: CancellationToken::new() });
        peers.push(Arc::downgrade(&peer));
        tokio::spawn(recheck(credentials.clone(), Arc::downgrade(&peer)));
        peer
    }
}

/// Ends a peer's connections once its certificate is no longer valid.
async fn recheck(credentials: Credentials, peer: Weak<Peer>) {
    loop {
        sleep(RECHECK).await;
        let Some(peer) = peer.upgrade() else { return };
        if let Err(error) = credentials.verify(&peer.chain.borrow()) {
            tracing::warn!(peer = %peer.identity, error, "closing the peer's connections");
            return peer.invalid.cancel();
        }
    }
}
