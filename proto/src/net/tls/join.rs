//! Connections of machines that have a join token, but no certificate yet.
//!
//! They use a meta node's port, but never reach its gRPC server. The machine sends a preamble, and the node answers
//! with its CA certificates, of which the machine trusts those that its token pins. TLS 1.3 follows, in which only the
//! server presents a certificate, and then one request and one reply. Each message is a protobuf after its length as a
//! big-endian u32.

use std::{io, net::Ipv4Addr, sync::Arc};

use rustls::{
    CertificateError, ClientConfig, Error, ServerConfig, pki_types::ServerName, version::TLS13,
};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
};
use tokio_rustls::{TlsAcceptor, TlsConnector};

use super::{
    Credentials, Transport,
    certificate::Certificate,
    revocations::Revocations,
    verifier::{Verifier, provider},
};
use crate::rpc;

/// Neither TLS nor HTTP/2 starts with its first byte.
const PREAMBLE: [u8; 8] = *b"JOIN/1\r\n";
/// The largest sealed TLS directory, as text.
pub const SEALED_BYTES_MAX: usize = 2 << 20;
const REQUEST_BYTES_MAX: usize = 4 << 10;
const REPLY_BYTES_MAX: usize = SEALED_BYTES_MAX + (64 << 10);

/// Returns whether the connection is a `tidewater join` request. Peeks at its first byte without consuming it.
pub async fn is_join(socket: &TcpStream) -> io::Result<bool> {
    let mut first = [0];
    Ok(socket.peek(&mut first).await? == 1 && first[0] == PREAMBLE[0])
}

/// Answers the one request of a connection. The caller applies the timeout.
pub async fn serve<F: Future<Output = rpc::JoinReply>>(
    mut socket: TcpStream,
    credentials: &Credentials,
    answer: impl FnOnce(rpc::JoinRequest) -> F,
) -> io::Result<()> {
    let mut preamble = [0; PREAMBLE.len()];
    socket.read_exact(&mut preamble).await?;
    if preamble != PREAMBLE {
        return Err(io::Error::other("unknown join protocol"));
    }
    let material = credentials.material();
    let certificates =
        material.verifier.roots.iter().map(|root| root.der.to_vec().into()).collect();
    send(&mut socket, &rpc::JoinAuthorities { certificates }).await?;
    let mut config = ServerConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&TLS13])
        .map_err(io::Error::other)?
        .with_no_client_auth()
        .with_cert_resolver(Arc::clone(&material.server.cert_resolver));
    config.send_tls13_tickets = 0;
    let mut stream = Box::pin(TlsAcceptor::from(Arc::new(config)).accept(socket)).await?;
    let request = receive(&mut stream, REQUEST_BYTES_MAX).await?;
    let reply = answer(request).await;
    send(&mut stream, &reply).await?;
    stream.shutdown().await
}

/// Sends `request` once the peer has proved that it is a server of a CA whose DER certificate `is_pinned` accepts. The
/// caller applies the timeout.
///
/// # Errors
///
/// Wraps a [`rustls::Error`] if the peer is not such a server.
pub async fn exchange(
    mut socket: TcpStream,
    is_pinned: impl Fn(&[u8]) -> bool,
    request: &rpc::JoinRequest,
) -> io::Result<rpc::JoinReply> {
    socket.write_all(&PREAMBLE).await?;
    let offered: rpc::JoinAuthorities = receive(&mut socket, REPLY_BYTES_MAX).await?;
    let pinned = offered.certificates.iter().filter(|der| is_pinned(der));
    let roots: Vec<_> = pinned.filter_map(|der| Certificate::parse(der)).collect();
    if roots.is_empty() {
        return Err(io::Error::other(Error::from(CertificateError::UnknownIssuer)));
    }
    let verifier = Verifier::new(roots, Revocations::default()).map_err(io::Error::other)?;
    let config = ClientConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&TLS13])
        .map_err(io::Error::other)?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(verifier))
        .with_no_client_auth();
    // The verifier ignores the name, and an address sends no SNI.
    let name = ServerName::from(Ipv4Addr::UNSPECIFIED);
    let mut stream = Box::pin(TlsConnector::from(Arc::new(config)).connect(name, socket)).await?;
    send(&mut stream, request).await?;
    receive(&mut stream, REPLY_BYTES_MAX).await
}

async fn send(stream: &mut impl Transport, message: &impl prost::Message) -> io::Result<()> {
    let mut bytes = (message.encoded_len() as u32).to_be_bytes().to_vec();
    bytes.extend(message.encode_to_vec());
    stream.write_all(&bytes).await?;
    stream.flush().await
}

async fn receive<M: prost::Message + Default>(
    stream: &mut impl Transport,
    limit: usize,
) -> io::Result<M> {
    let length = stream.read_u32().await? as usize;
    if length > limit {
        return Err(io::Error::other(format!("a message of {length} bytes is too long")));
    }
    let mut bytes = vec![0; length];
    stream.read_exact(&mut bytes).await?;
    M::decode(bytes.as_slice()).map_err(io::Error::other)
}
