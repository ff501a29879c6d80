//! Copies bytes between two TCP connections.

use std::{
    future::poll_fn,
    io,
    pin::Pin,
    task::{Poll, ready},
    time::Duration,
};

use socket2::{SockRef, TcpKeepalive};
use tokio::{
    io::{AsyncRead as _, AsyncWriteExt as _, ReadBuf},
    net::{
        TcpStream,
        tcp::{ReadHalf, WriteHalf},
    },
};

use super::{lease::Lease, with_buffer};

/// Keepalives detect a vanished peer. An idle timeout would break connection pools instead.
const KEEPALIVE: TcpKeepalive = TcpKeepalive::new()
    .with_time(Duration::from_secs(30))
    .with_interval(Duration::from_secs(10))
    .with_retries(3);

/// Configures a relayed socket. Until [`splice`] completes, closing the socket resets it, even if the process
/// is killed, so that a peer cannot mistake a failure for the end of the stream.
pub(crate) fn prepare(stream: &TcpStream) -> io::Result<()> {
    let socket = SockRef::from(stream);
    socket.set_tcp_nodelay(true)?;
    socket.set_tcp_keepalive(&KEEPALIVE)?;
    socket.set_linger(Some(Duration::ZERO))
}

/// Copies in both directions until both have ended, preserving half-close. With a lease, bytes and the end of
/// a stream are held while the gate is shut.
pub(crate) async fn splice(
    a: &mut TcpStream,
    b: &mut TcpStream,
    lease: Option<&Lease>,
) -> io::Result<()> {
    let (from_a, to_a) = a.split();
    let (from_b, to_b) = b.split();
    tokio::try_join!(copy(from_a, to_b, lease), copy(from_b, to_a, lease))?;
    SockRef::from(&*a).set_linger(None)?;
    SockRef::from(&*b).set_linger(None)
}

async fn copy(
    mut from: ReadHalf<'_>,
    mut to: WriteHalf<'_>,
    lease: Option<&Lease>,
) -> io::Result<()> {
    loop {
        let unsent = poll_fn(|context| {
            with_buffer(|buffer| {
                let mut read = ReadBuf::new(buffer);
                ready!(Pin::new(&mut from).poll_read(context, &mut read))?;
                let bytes = read.filled();
                if bytes.is_empty() {
                    return Poll::Ready(io::Result::Ok(None));
                }
                // INV-GATE: the lease is checked after the read, so it covers the time the bytes were produced.
                let is_open = lease.is_none_or(Lease::is_open);
                let sent = match is_open.then(|| to.try_write(bytes)) {
                    Some(Err(error)) if error.kind() == io::ErrorKind::WouldBlock => 0,
                    Some(sent) => sent?,
                    None => 0,
                };
                Poll::Ready(Ok(Some(bytes[sent..].to_vec())))
            })
        })
        .await?;
        if unsent.as_ref().is_some_and(Vec::is_empty) {
            continue;
        }
        if let Some(lease) = lease {
            lease.opened().await;
        }
        match unsent {
            Some(bytes) => to.write_all(&bytes).await?,
            None => return to.shutdown().await,
        }
    }
}
