//! Serves the connections of joining machines.

use std::{io, sync::Arc, time::Duration};

use futures::{Stream, StreamExt as _, future::ready};
use tidewater_proto::tls::{Credentials, join};
use tokio::{net::TcpStream, sync::Semaphore, time::timeout};

use crate::{consensus::Consensus, issuer::Issuing, service};

const FIRST_BYTE_TIMEOUT: Duration = Duration::from_secs(5);
/// Connections whose first byte is awaited. Further ones wait in the kernel's backlog.
const UNSORTED_MAX: usize = 1_024;
/// The lifetime of a join connection. A machine repeats a step that takes longer.
const EXCHANGE_TIMEOUT: Duration = Duration::from_secs(10);
/// Concurrent join connections. Further ones are closed, and their machines retry.
const EXCHANGES_MAX: usize = 256;

/// Serves the join connections among `sockets`, and passes the others on.
pub(super) fn divert(
    consensus: Arc<Consensus>,
    issuing: Arc<Issuing>,
    sockets: impl Stream<Item = io::Result<TcpStream>>,
    credentials: Option<Credentials>,
) -> impl Stream<Item = io::Result<TcpStream>> {
    let permits = Arc::new(Semaphore::new(EXCHANGES_MAX));
    let sort = move |socket: io::Result<TcpStream>| {
        let consensus = Arc::clone(&consensus);
        let issuing = Arc::clone(&issuing);
        let credentials = credentials.clone();
        let permits = Arc::clone(&permits);
        async move {
            let (socket, credentials) = match (socket, credentials) {
                (Ok(socket), Some(credentials)) => (socket, credentials),
                (socket, _) => return Some(socket),
            };
            if !timeout(FIRST_BYTE_TIMEOUT, join::is_join(&socket)).await.ok()?.ok()? {
                return Some(Ok(socket));
            }
            let permit = permits.try_acquire_owned().ok()?;
            tokio::spawn(async move {
                let served = Box::pin(serve(&consensus, &issuing, socket, &credentials));
                if let Some(Err(error)) = consensus.closing.run_until_cancelled(served).await {
                    tracing::debug!(%error, "a join connection failed");
                }
                drop(permit);
            });
            None
        }
    };
    sockets.map(sort).buffer_unordered(UNSORTED_MAX).filter_map(ready)
}

async fn serve(
    consensus: &Arc<Consensus>,
    issuing: &Issuing,
    socket: TcpStream,
    credentials: &Credentials,
) -> io::Result<()> {
    let from = socket.peer_addr()?.ip();
    let answer = |request| service::join::answer(consensus, issuing, request, from);
    timeout(EXCHANGE_TIMEOUT, Box::pin(join::serve(socket, credentials, answer))).await?
}
