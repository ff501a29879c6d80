//! Network probes of a program's ports.

use std::{io, net::SocketAddr, str::FromStr};

use tidewater_client::agent::Protocol;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{TcpStream, UdpSocket},
};

/// A PROXY protocol version 2 header for a connection that the proxy makes on its own behalf.
const PROXY_LOCAL: &[u8] = b"\r\n\r\n\0\r\nQUIT\n\x20\0\0\0";

/// Bytes written with the escapes `\r`, `\n`, `\\` and `\xNN`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Escaped(pub(super) Vec<u8>);

impl FromStr for Escaped {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let (mut bytes, mut rest) = (Vec::new(), text.as_bytes());
        let hex = |digit: &u8| char::from(*digit).to_digit(16).map(|digit| digit as u8);
        loop {
            let (byte, len) = match rest {
                [] => return Ok(Self(bytes)),
                [b'\\', b'r', ..] => (Some(b'\r'), 2),
                [b'\\', b'n', ..] => (Some(b'\n'), 2),
                [b'\\', b'\\', ..] => (Some(b'\\'), 2),
                [b'\\', b'x', high, low, ..] => {
                    (hex(high).zip(hex(low)).map(|(h, l)| h << 4 | l), 4)
                }
                [byte, ..] => (Some(*byte).filter(|&byte| byte != b'\\'), 1),
            };
            bytes.push(byte.ok_or(r"the escapes are \r, \n, \\ and \xNN")?);
            rest = &rest[len..];
        }
    }
}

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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_byte_can_be_escaped_and_bad_escapes_are_refused() {
        for byte in 0..=u8::MAX {
            let parsed = format!(r"é\x{byte:02x}\r\n\\").parse();
            assert_eq!(parsed, Ok(Escaped(vec![0xc3, 0xa9, byte, b'\r', b'\n', b'\\'])));
        }
        for bad in [r"\", r"\q", r"\x1", r"\xzz", r"\x+1"] {
            assert!(bad.parse::<Escaped>().is_err(), "{bad}");
        }
    }
}
