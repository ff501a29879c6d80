//! The endpoints `GET /metrics` and `GET /targets`. Each connection serves one request.

use std::{net::SocketAddr, os::fd::AsFd as _, sync::Arc, time::Duration};

use axum::{
    Router,
    extract::{ConnectInfo, connect_info::Connected},
    http::{HeaderValue, StatusCode, header},
    middleware::map_response,
    response::Response,
    routing::get,
    serve::{IncomingStream, Listener},
};
use tidewater_client::metrics::CONTENT_TYPE;
use tidewater_proto::{
    tls::{Caller, Transport},
    users::Users,
};
use tokio::{
    io::{self, AsyncReadExt as _, DuplexStream},
    net::TcpListener,
    sync::Semaphore,
};
use tokio_rustls::TlsAcceptor;

/// Scrapers send a few hundred bytes.
const LIMITS: Limits =
    Limits { connections: 8, lifetime: Duration::from_secs(5), request_bytes: 8 << 10 };
/// Buffer between a socket and axum, in each direction.
const PIPE_BYTES: usize = 64 << 10;

const REFUSAL: &str = "only root, the server's user and its metrics-group may read the metrics; set metrics-group, or \
    choose an address for everyone with metrics-listen\n";

type Render = Arc<dyn Fn() -> String + Send + Sync>;

/// The functions that render a server's pages.
pub(crate) struct Pages {
    metrics: Render,
    targets: Option<Render>,
}

impl Pages {
    pub(crate) fn metrics(render: impl Fn() -> String + Send + Sync + 'static) -> Self {
        Self { metrics: Arc::new(render), targets: None }
    }

    /// Adds the JSON document for Prometheus's HTTP service discovery.
    pub(crate) fn targets(self, render: impl Fn() -> String + Send + Sync + 'static) -> Self {
        Self { targets: Some(Arc::new(render)), ..self }
    }
}

/// Serves `pages` until the future is dropped.
pub(crate) async fn serve(
    listener: TcpListener,
    users: Option<Users>,
    pages: Pages,
) -> io::Result<()> {
    let page = |content_type: &'static str, render: Render| {
        get(move |ConnectInfo(peer): ConnectInfo<Peer>| async move {
            if peer.is_admitted {
                Ok(([(header::CONTENT_TYPE, content_type)], render()))
            } else {
                Err((StatusCode::FORBIDDEN, REFUSAL))
            }
        })
    };
    let mut router = Router::new().route("/metrics", page(CONTENT_TYPE, pages.metrics));
    if let Some(targets) = pages.targets {
        router = router.route("/targets", page("application/json", targets));
    }
    let router = router
        .fallback(|| async { (StatusCode::NOT_FOUND, "see /metrics\n") })
        .layer(map_response(close_connection))
        .into_make_service_with_connect_info::<Peer>();
    axum::serve(LimitedListener::new(listener, LIMITS, users, None), router).await
}

/// Ends the connection after this response, because [`LimitedListener`] applies its limits per connection.
pub(crate) async fn close_connection(mut response: Response) -> Response {
    response.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
    response
}

/// Returns the TLS settings for the next connection.
pub(crate) type Acceptors = Box<dyn FnMut() -> TlsAcceptor + Send>;

#[derive(Clone, Copy)]
pub(crate) struct Limits {
    /// Further clients wait in the listen backlog.
    pub(crate) connections: usize,
    /// Includes any TLS handshake, so that stalled clients cannot block others.
    pub(crate) lifetime: Duration,
    pub(crate) request_bytes: u64,
}

/// One end of a connection.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Peer {
    pub(crate) address: SocketAddr,
    pub(crate) is_encrypted: bool,
    /// Whether the peer is among the listener's users.
    pub(crate) is_admitted: bool,
}

impl Connected<IncomingStream<'_, LimitedListener>> for Peer {
    fn connect_info(stream: IncomingStream<'_, LimitedListener>) -> Self {
        *stream.remote_addr()
    }
}

/// Enforces the connection, size and time limits, for which `axum::serve` has no settings.
///
/// A task owns each socket and relays it to axum through a pipe, so it can close the socket at the deadline.
pub(crate) struct LimitedListener {
    listener: TcpListener,
    permits: Arc<Semaphore>,
    limits: Limits,
    /// `None` admits everyone.
    users: Option<Users>,
    tls: Option<Acceptors>,
}

impl LimitedListener {
    pub(crate) fn new(
        listener: TcpListener,
        limits: Limits,
        users: Option<Users>,
        tls: Option<Acceptors>,
    ) -> Self {
        Self { listener, permits: Arc::new(Semaphore::new(limits.connections)), limits, users, tls }
    }
}

impl Listener for LimitedListener {
    type Io = DuplexStream;
    type Addr = Peer;

    async fn accept(&mut self) -> (DuplexStream, Peer) {
        let permit = Arc::clone(&self.permits).acquire_owned().await.expect("never closed");
        let (socket, peer) = Listener::accept(&mut self.listener).await;
        let is_admitted = match self.users {
            Some(users) => matches!(users.admit(socket.as_fd()).await, Ok(Caller::Trusted)),
            None => true,
        };
        let (connection, mut pipe) = io::duplex(PIPE_BYTES);
        let limits = self.limits;
        let acceptor = self.tls.as_mut().map(|next| next());
        let relay = async move {
            let stream: Box<dyn Transport> = match acceptor {
                Some(acceptor) => Box::new(acceptor.accept(socket).await?),
                None => Box::new(socket),
            };
            let (reader, writer) = io::split(stream);
            let mut limited = io::join(reader.take(limits.request_bytes), writer);
            io::copy_bidirectional(&mut limited, &mut pipe).await
        };
        tokio::spawn(async move {
            if !matches!(tokio::time::timeout(limits.lifetime, relay).await, Ok(Ok(_))) {
                // The clock probe in jepsen/src/nemesis/clocks.rs matches this message and its target.
                tracing::debug!(%peer, "metrics client disconnected or timed out");
            }
            drop(permit);
        });
        (connection, Peer { address: peer, is_encrypted: self.tls.is_some(), is_admitted })
    }

    fn local_addr(&self) -> io::Result<Peer> {
        Ok(Peer {
            address: self.listener.local_addr()?,
            is_encrypted: self.tls.is_some(),
            is_admitted: true,
        })
    }
}

#[cfg(test)]
mod tests {
    use tokio::{io::AsyncWriteExt as _, net::TcpStream};

    use super::*;

    #[tokio::test]
    async fn stalled_clients_are_disconnected_and_a_waiting_scrape_succeeds() {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
        let address = listener.local_addr().expect("bound");
        let body = "tide 1\n".repeat(PIPE_BYTES);
        let served = body.clone();
        tokio::spawn(serve(
            listener,
            Some(Users::default()),
            Pages::metrics(move || served.clone()),
        ));
        let mut clients = Vec::new();
        for _ in 0..=LIMITS.connections {
            clients.push(TcpStream::connect(address).await.expect("connects"));
        }
        clients[LIMITS.connections]
            .write_all(b"GET /metrics HTTP/1.1\r\n\r\n")
            .await
            .expect("sent");
        let mut text = String::new();
        for client in &mut clients {
            let read = tokio::time::timeout(12 * LIMITS.lifetime, client.read_to_string(&mut text));
            read.await.expect("the server closes the connection").expect("readable");
        }
        assert!(text.starts_with("HTTP/1.1 200 ") && text.ends_with(&body), "{text:.200}");
    }
}
