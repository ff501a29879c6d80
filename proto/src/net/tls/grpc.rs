//! gRPC channels and listeners that use the process's credentials.

use std::{error::Error, io, iter, os::fd::AsFd as _, time::Duration};

use futures::{StreamExt as _, future::ready};
use hyper_util::rt::TokioIo;
use tokio::{
    io::{AsyncBufReadExt as _, BufReader},
    net::TcpStream,
    time::timeout,
};
use tonic::transport::{Channel, Endpoint, Uri};

use super::{Credentials, Mode, Stream, disputes::is_dispute};
use crate::{meta_client::CONNECT_TIMEOUT, users};

/// Time to connect, handshake and receive the server's settings. This takes three round trips and work by the server,
/// so the limit for a TCP connection alone would lock clients out of a distant or busy node.
const SET_UP_TIMEOUT: Duration = Duration::from_secs(2);
/// Concurrent handshakes per listener. Further connections wait in the kernel's backlog.
const HANDSHAKES_MAX: usize = 1_024;

/// A connection to a meta node that failed because one end does not trust the other.
#[derive(Debug, thiserror::Error)]
#[error("{handshake} with {address} failed: {reason}")]
pub(crate) struct HandshakeError {
    handshake: &'static str,
    address: String,
    reason: String,
}

impl HandshakeError {
    /// Searches the causes of `error`.
    pub(crate) fn behind<'a>(error: &'a (dyn Error + 'static)) -> Option<&'a Self> {
        iter::successors(Some(error), |&error| error.source()).find_map(|e| e.downcast_ref())
    }
}

/// Creates a channel that connects on first use. Every gRPC channel is created here.
pub fn channel(endpoint: &Endpoint, credentials: Option<&Credentials>) -> Channel {
    let endpoint = endpoint.clone().connect_timeout(SET_UP_TIMEOUT);
    match credentials.filter(|tls| tls.mode() != Mode::Allow).cloned() {
        Some(credentials) => {
            let connector = tower::service_fn(move |uri| connect_tls(credentials.clone(), uri));
            endpoint.connect_with_connector_lazy(connector)
        }
        None => endpoint.connect_with_connector_lazy(tower::service_fn(connect_plaintext)),
    }
}

async fn dial(uri: &Uri) -> io::Result<(String, TcpStream)> {
    let address = uri.authority().map(ToString::to_string).unwrap_or_default();
    let socket = timeout(CONNECT_TIMEOUT, TcpStream::connect(&address)).await??;
    socket.set_nodelay(true)?;
    Ok((address, socket))
}

async fn connect_plaintext(uri: Uri) -> Result<TokioIo<TcpStream>, Box<dyn Error + Send + Sync>> {
    let (address, socket) = dial(&uri).await?;
    match users::check_server(socket.as_fd()) {
        Ok(()) => Ok(TokioIo::new(socket)),
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
            let reason = error.to_string();
            Err(HandshakeError { handshake: "plaintext connection", address, reason }.into())
        }
        Err(error) => Err(error.into()),
    }
}

async fn connect_tls(
    credentials: Credentials,
    uri: Uri,
) -> Result<TokioIo<BufReader<Stream>>, Box<dyn Error + Send + Sync>> {
    let (address, socket) = dial(&uri).await?;
    let peer = socket.peer_addr()?.ip();
    let handshake = async {
        let mut stream = BufReader::new(credentials.connect(socket).await?.ending_on_renewal());
        // In TLS 1.3 the server's verdict on this certificate follows the handshake. Waiting for its HTTP/2 settings
        // turns a rejection into a connection error, which is known to have had no effect.
        if stream.fill_buf().await?.is_empty() {
            return Err(io::Error::other("the server closed the connection"));
        }
        Ok(stream)
    };
    let error = match handshake.await {
        Ok(stream) => return Ok(TokioIo::new(stream)),
        Err(error) => error,
    };
    // A peer's own connections may come from another address than the one by which the cluster knows it.
    if is_dispute(&error) {
        credentials.add_date_dispute(peer);
    }
    let reason = match error.get_ref().and_then(|inner| inner.downcast_ref::<rustls::Error>()) {
        Some(rustls::Error::InvalidMessage(_)) => "the server does not use TLS".to_owned(),
        Some(_) if is_dispute(&error) => {
            "the server rejected this process's certificate as out of date; if it is valid, the server's clock is wrong"
                .to_owned()
        }
        Some(rustls::Error::AlertReceived(alert)) => {
            format!("the server rejected this process's certificate ({alert:?})")
        }
        Some(other) => other.to_string(),
        None => return Err(error.into()),
    };
    Err(HandshakeError { handshake: "TLS handshake", address, reason }.into())
}

/// Authenticates accepted connections. tonic puts each one's [`Caller`](super::Caller) in the extensions of its requests.
pub fn incoming(
    sockets: impl futures::Stream<Item = io::Result<TcpStream>>,
    credentials: Option<Credentials>,
) -> impl futures::Stream<Item = io::Result<Stream>> {
    let handshake = move |socket: io::Result<TcpStream>| {
        let credentials = credentials.clone();
        async move {
            let socket = match socket {
                Ok(socket) => socket,
                Err(error) => return Some(Err(error)),
            };
            let from = socket.peer_addr().ok()?;
            let verdict = users::verdict(socket.as_fd(), credentials.as_ref()).await;
            let stream = match credentials {
                Some(credentials) => credentials.accept(socket).await.inspect_err(|error| {
                    if is_dispute(error) {
                        credentials.add_date_dispute(from.ip());
                    }
                }),
                None => Ok(Stream::trusted(socket)),
            };
            let accepted = stream.and_then(|stream| stream.unless_certified(verdict));
            let accepted = accepted.inspect_err(|e| tracing::debug!(%from, %e, "handshake failed"));
            Some(Ok(accepted.ok()?.ending_on_renewal()))
        }
    };
    sockets.map(handshake).buffer_unordered(HANDSHAKES_MAX).filter_map(ready)
}

#[cfg(feature = "server")]
impl tonic::transport::server::Connected for Stream {
    type ConnectInfo = super::Caller;

    fn connect_info(&self) -> Self::ConnectInfo {
        self.caller()
    }
}
