//! Copies bytes between a TCP connection and a channel.

use std::{
    future::poll_fn,
    io,
    pin::Pin,
    task::{Poll, ready},
    time::Duration,
};

use socket2::{SockRef, TcpKeepalive};
use tokio::{
    io::{AsyncRead, AsyncWrite, AsyncWriteExt as _, ReadBuf},
    net::TcpStream,
};

use super::{lease::Lease, security::Channel, with_buffer};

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
/// a stream are held while the gate is shut. Fails when the channel loses its trust.
pub(crate) async fn splice(
    socket: &mut TcpStream,
    channel: &mut Channel,
    lease: Option<&Lease>,
) -> io::Result<()> {
    let (from_socket, to_socket) = socket.split();
    let (from_channel, to_channel) = tokio::io::split(&mut channel.stream);
    let copies = async {
        tokio::try_join!(copy(from_socket, to_channel, lease), copy(from_channel, to_socket, lease))
    };
    tokio::select! {
        copied = copies => copied?,
        error = channel.trust.lost() => return Err(error),
    };
    SockRef::from(&*socket).set_linger(None)?;
    SockRef::from(channel.socket()).set_linger(None)
}

async fn copy(
    mut from: impl AsyncRead + Unpin,
    mut to: impl AsyncWrite + Unpin,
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
                let sent = match is_open.then(|| Pin::new(&mut to).poll_write(context, bytes)) {
                    Some(Poll::Ready(sent)) => sent?,
                    Some(Poll::Pending) | None => 0,
                };
                Poll::Ready(Ok(Some(bytes[sent..].to_vec())))
            })
        })
        .await?;
        if let Some(lease) = lease
            && !unsent.as_ref().is_some_and(Vec::is_empty)
        {
            lease.opened().await;
        }
        let Some(unsent) = unsent else { return to.shutdown().await };
        to.write_all(&unsent).await?;
        to.flush().await?;
    }
}
