//! Upgrades NBD connections to TLS.

use std::io;

use tidewater_proto::tls::{Credentials, Stream, Transport};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use crate::nbd::{
    handshake,
    starttls::{BeforeTls, OptionHeader, decide},
};

/// Greets the client and offers TLS. Also returns the input that the session has yet to process: the client's flags,
/// and in plaintext its first option's header.
///
/// Reads exactly one option at a time, so that no plaintext can be taken for part of the TLS session.
pub(super) async fn upgrade(
    mut socket: impl Transport,
    credentials: &Credentials,
    is_required: bool,
) -> io::Result<(Stream, Vec<u8>)> {
    socket.write_all(&handshake::greeting()).await?;
    let mut flags = [0; 4];
    let mut header = OptionHeader::default();
    socket.read_exact(&mut flags).await?;
    loop {
        socket.read_exact(&mut header).await?;
        match decide(&header, is_required) {
            BeforeTls::Start(reply) => {
                socket.write_all(&reply).await?;
                return Ok((credentials.accept_tls(socket).await?, flags.to_vec()));
            }
            BeforeTls::Plaintext => {
                return Ok((Stream::trusted(socket), [&flags[..], &header].concat()));
            }
            BeforeTls::Refuse { data_bytes, reply } => {
                socket.read_exact(&mut vec![0; data_bytes]).await?;
                socket.write_all(&reply).await?;
            }
            BeforeTls::Close(reply) => {
                socket.write_all(&reply).await?;
                return Err(io::Error::other("the client did not start TLS"));
            }
        }
    }
}
