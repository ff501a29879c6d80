//! The parts of a path's probe that chunkservers and clients share (docs/internals/reachability.md).
//!
//! An *exchange* opens a connection to a shard and sends an anonymous, padded `Hello`. The shard returns the padding in its
//! refusal, and the frames' checksums or TLS cover the padding in both directions.

use std::{io, pin::pin, time::Duration};

use tokio::time::timeout;

use crate::{link::LinkError, rpc};

/// Larger than a jumbo frame, so that the exchange fails on a link that drops large packets.
pub const PADDING_BYTES: usize = 9 << 10;
/// The padding of a thorough probe. Both directions together carry as much as the largest request, so corruption that keeps
/// a request from arriving also fails the probe.
pub const THOROUGH_BYTES: usize = 512 << 10;
/// How long a chunkserver's probes stay thorough after it has seen corruption.
pub const THOROUGH_FOR: Duration = Duration::from_secs(30);

const STEP: Duration = Duration::from_millis(100);
/// The limit of each exchange after the first, which keeps a probe within the leader's timeout.
const FOLLOW_UP_STEPS: u32 = 4;

/// Fails `exchange` after `steps` waits of 100 ms. Unlike a single deadline, this tolerates a stall of this process.
///
/// # Errors
///
/// The error of the exchange, or a timeout.
pub async fn within<T>(
    steps: u32,
    exchange: impl Future<Output = Result<T, LinkError>>,
) -> Result<T, LinkError> {
    let mut exchange = pin!(exchange);
    for _ in 0..steps {
        if let Ok(result) = timeout(STEP, &mut exchange).await {
            return result;
        }
    }
    Err(LinkError::Io(io::ErrorKind::TimedOut.into()))
}

/// Decides whether a path corrupts data, given the error of a probe's first exchange. `exchange` runs another one with the
/// given number of padding bytes. A timeout is never evidence, because a slow link cannot carry a thorough probe in time.
pub async fn finds_corruption(
    first: Option<&LinkError>,
    is_thorough: bool,
    exchange: impl AsyncFn(usize) -> Result<rpc::Welcome, LinkError>,
) -> bool {
    let mut large = None;
    if first.is_none() && is_thorough {
        large = within(FOLLOW_UP_STEPS, exchange(THOROUGH_BYTES)).await.err();
    }
    match first.or(large.as_ref()) {
        Some(error) if error.is_corruption() => true,
        // A shard closes the connection after a corrupt frame. Any other reason would also apply to a small handshake.
        Some(error) if is_broken_off(error) => within(FOLLOW_UP_STEPS, exchange(0)).await.is_ok(),
        Some(_) | None => false,
    }
}

fn is_broken_off(error: &LinkError) -> bool {
    use io::ErrorKind::{BrokenPipe, ConnectionReset, InvalidData, UnexpectedEof};
    match error {
        LinkError::Frame(_) => true,
        LinkError::Io(error) => {
            matches!(error.kind(), BrokenPipe | ConnectionReset | InvalidData | UnexpectedEof)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::frame::FrameError;

    /// Probes a path on which exchanges with at least `failing_bytes` of padding end with `error`.
    async fn probe(failing_bytes: usize, error: fn() -> LinkError, is_thorough: bool) -> bool {
        let exchange = async |bytes: usize| {
            if bytes >= failing_bytes { Err(error()) } else { Ok(rpc::Welcome::default()) }
        };
        let first = exchange(PADDING_BYTES).await.err();
        finds_corruption(first.as_ref(), is_thorough, exchange).await
    }

    fn tls(error: rustls::Error) -> LinkError {
        io::Error::new(io::ErrorKind::InvalidData, error).into()
    }

    #[tokio::test]
    async fn corruption_is_found_in_both_directions_with_and_without_tls() {
        let errors: [fn() -> LinkError; 4] = [
            || FrameError::BodySum.into(),
            || LinkError::Io(io::ErrorKind::UnexpectedEof.into()),
            || tls(rustls::Error::DecryptError),
            || tls(rustls::Error::AlertReceived(rustls::AlertDescription::BadRecordMac)),
        ];
        for error in errors {
            assert!(probe(PADDING_BYTES, error, false).await, "{:?}", error());
            assert!(probe(THOROUGH_BYTES, error, true).await, "{:?}", error());
            assert!(!probe(THOROUGH_BYTES, error, false).await, "{:?}", error());
        }
    }

    #[tokio::test]
    async fn a_slow_link_or_a_server_that_refuses_every_connection_is_not_corruption() {
        assert!(!probe(1, || LinkError::Io(io::ErrorKind::TimedOut.into()), true).await);
        assert!(!probe(0, || LinkError::Io(io::ErrorKind::ConnectionReset.into()), true).await);
        let revoked = || tls(rustls::CertificateError::Revoked.into());
        assert!(!probe(0, revoked, true).await);
    }
}
