//! The accept loop of the gRPC server. tonic applies no socket options to connections that it is handed, and
//! retries a failed `accept` without a pause.

use std::{io, time::Duration};

use futures::{Stream, stream};
use tokio::net::{TcpListener, TcpStream};

use super::file_reserve::FileReserve;

/// Pause after `accept` fails, for example because file descriptors ran out.
const PAUSE: Duration = Duration::from_millis(50);
/// Failures between log lines: about one line in 10 s.
const FAILURES_PER_LINE: u32 = 200;

/// Accepted connections, with Nagle's algorithm disabled. The stream never ends or fails.
pub(super) fn incoming(listener: TcpListener) -> impl Stream<Item = io::Result<TcpStream>> {
    stream::unfold((listener, FileReserve::new()), |(listener, reserve)| async move {
        let (socket, peer) = retry(|| reserve.accept(&listener)).await;
        if let Err(error) = socket.set_nodelay(true) {
            tracing::debug!(%peer, %error, "cannot set TCP_NODELAY");
        }
        Some((Ok(socket), (listener, reserve)))
    })
}

async fn retry<T, F: Future<Output = io::Result<T>>>(mut accept: impl FnMut() -> F) -> T {
    let mut failures = 0_u32;
    loop {
        match accept().await {
            Ok(accepted) => return accepted,
            Err(error) if failures.is_multiple_of(FAILURES_PER_LINE) => {
                tracing::warn!(%error, "cannot accept connections; retrying");
            }
            Err(_) => {}
        }
        failures = failures.wrapping_add(1);
        tokio::time::sleep(PAUSE).await;
    }
}

#[cfg(test)]
mod tests {
    use futures::StreamExt as _;

    use super::*;

    #[tokio::test]
    async fn accepted_connections_have_nodelay() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let _client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let accepted = Box::pin(incoming(listener)).next().await.unwrap().unwrap();
        assert!(accepted.nodelay().unwrap());
    }

    #[tokio::test(start_paused = true)]
    async fn accept_pauses_while_file_descriptors_are_exhausted() {
        let began = tokio::time::Instant::now();
        let mut failures = 0..20;
        let emfile = |_| Err(rustix::io::Errno::MFILE.into());
        retry(|| std::future::ready(failures.next().map_or(Ok(()), emfile))).await;
        assert_eq!(began.elapsed(), 20 * PAUSE);
    }
}
