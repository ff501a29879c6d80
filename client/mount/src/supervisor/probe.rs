//! Network probes of a program's ports.

use std::{io, net::SocketAddr};

use tidewater_client::agent::Protocol;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{TcpStream, UdpSocket},
};

/// A PROXY protocol version 2 header for a connection that the proxy makes on its own behalf.
const PROXY_LOCAL: &[u8] = b"\r\n\r\n\0\r\nQUIT\n\x20\0\0\0";

/// Sends `request` from a new socket and waits for any reply. Without a request, only connects.
///
/// A long-lived connection would not notice a listener that has stopped accepting.
pub(super) async fn probe(
    protocol: Protocol,
    address: SocketAddr,
    request: Option<&[u8]>,
) -> io::Result<()> {
    if protocol == Protocol::Udp {
        let Some(request) = request else { return Ok(()) };
        let socket = UdpSocket::bind((address.ip(), 0)).await?;
        socket.connect(address).await?;
        socket.send(request).await?;
        return socket.recv(&mut [0]).await.map(drop);
    }
    let mut stream = TcpStream::connect(address).await?;
    if protocol == Protocol::TcpProxyV2 {
        stream.write_all(PROXY_LOCAL).await?;
    }
    let Some(request) = request else { return Ok(()) };
    stream.write_all(request).await?;
    // Reading the whole of a short reply lets the connection close without a reset.
    match stream.read(&mut [0; 512]).await? {
        0 => Err(io::ErrorKind::UnexpectedEof.into()),
        _ => Ok(()),
    }
}
