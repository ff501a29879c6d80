//! A redirector's subscription to one gate, which also settles whether the two use TLS.

use std::{
    io::{self, ErrorKind},
    net::SocketAddr,
    sync::Arc,
    time::Duration,
};

use tidewater_proto::{gate_lease::LEASE_MS, rpc::GateAccess};
use tokio::{
    io::AsyncReadExt as _,
    net::TcpStream,
    sync::mpsc,
    time::{sleep, timeout},
};

use super::Route;
use crate::relay::{
    cipher::Cipher,
    security::{Channel, Security},
    wire::{Header, Kind, REQUIRES_TLS},
};

const RECONNECT_PAUSE: Duration = Duration::from_millis(200);
/// A gate that is silent for this long counts as shut.
const SILENCE: Duration = Duration::from_millis(LEASE_MS);

/// Reports the generation that a gate announces, and 0 whenever the gate is unreachable.
pub(super) async fn subscribe(
    security: Arc<Security>,
    gate: SocketAddr,
    announce: mpsc::Sender<Route>,
) {
    let mut subscription =
        Subscription { security, gate, announce, id: rand::random(), has_warned: false };
    loop {
        let Err(error) = subscription.follow().await else { continue };
        subscription.log(&error);
        drop(subscription.announce.send(Route { generation: 0, gate, cipher: None }).await);
        sleep(RECONNECT_PAUSE).await;
    }
}

struct Subscription {
    security: Arc<Security>,
    gate: SocketAddr,
    announce: mpsc::Sender<Route>,
    /// Stays the same across connections, so that the gate keeps this redirector's UDP flows when the keys change.
    id: u64,
    /// Whether a refusal has been logged since the gate last answered.
    has_warned: bool,
}

/// Whether the gate closed a connection that it had accepted.
fn is_hang_up(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        ErrorKind::ConnectionReset | ErrorKind::BrokenPipe | ErrorKind::UnexpectedEof
    )
}

impl Subscription {
    /// Follows the gate over one connection. Returns `Ok` when either end has a new certificate to present.
    async fn follow(&mut self) -> io::Result<()> {
        let own_chain = self.security.own_chain();
        let mut channel = timeout(SILENCE, self.connect()).await??;
        let cipher = channel.tls().map(|tls| Cipher::derive(tls, self.id)).transpose()?;
        let cipher = cipher.map(Arc::new);
        let name = self.security.program.clone();
        channel
            .send(&Header { flow: self.id, name, ..Header::bare(Kind::Status) }.encode())
            .await?;
        let mut has_answered = false;
        while self.security.own_chain() == own_chain {
            let generation = match timeout(SILENCE, self.read_status(&mut channel)).await? {
                Ok(Some(generation)) => generation,
                Ok(None) => break,
                Err(error) if !has_answered && is_hang_up(&error) => {
                    return Err(io::Error::new(ErrorKind::PermissionDenied, error));
                }
                Err(error) => return Err(error),
            };
            has_answered = true;
            self.has_warned = false;
            let cipher = cipher.as_ref().map(Arc::downgrade);
            let route = Route { generation, gate: self.gate, cipher };
            self.announce.send(route).await.map_err(io::Error::other)?;
        }
        Ok(())
    }

    /// Returns the next generation that the gate announces, or `None` if the gate has closed the TLS session.
    async fn read_status(&self, channel: &mut Channel) -> io::Result<Option<u64>> {
        let is_tls = channel.tls().is_some();
        let read = async {
            if is_tls {
                let mut flags = [0];
                if channel.stream.read(&mut flags).await? == 0 {
                    return Ok(None);
                }
                if flags[0] & REQUIRES_TLS != 0 {
                    self.security.learn(GateAccess::Certified);
                }
            }
            channel.stream.read_u64().await.map(Some)
        };
        tokio::select! {
            biased;
            error = channel.trust.lost() => Err(error),
            read = read => read,
        }
    }

    /// Prefers TLS, and falls back only for a gate that does not speak it.
    async fn connect(&self) -> io::Result<Channel> {
        if self.security.has_certificate() {
            match self.security.connect(self.dial().await?).await {
                Err(error) if is_hang_up(&error) => {}
                connected => return connected,
            }
        }
        self.security.plaintext_to_gate(self.dial().await?)
    }

    async fn dial(&self) -> io::Result<TcpStream> {
        let socket = TcpStream::connect(self.gate).await?;
        socket.set_nodelay(true)?;
        Ok(socket)
    }

    fn log(&mut self, error: &io::Error) {
        let gate = self.gate;
        // rustls reports a rejected certificate as invalid data.
        let is_refusal =
            matches!(error.kind(), ErrorKind::PermissionDenied | ErrorKind::InvalidData);
        if is_refusal && !std::mem::replace(&mut self.has_warned, true) {
            tracing::warn!(
                %gate,
                %error,
                "cannot use a gate; with TLS, the agent and the redirector both need this release and a valid \
                 certificate for the program (--tls-dir); without TLS, the redirector must run as root, as the \
                 agent's user, or in the agent's --gate-group"
            );
        } else {
            tracing::debug!(%gate, %error, "gate is unreachable");
        }
    }
}
