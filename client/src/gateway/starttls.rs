//! Upgrades NBD connections to TLS.

use std::{io, rc::Rc, time::Duration};

use tidewater_proto::tls::{Caller, Credentials, Stream, Transport};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    time::timeout,
};
use tokio_util::sync::CancellationToken;

use super::{
    connection::{self, Ended},
    server::Server,
    transport::ClientSocket,
};
use crate::{
    device::LocalBlockDevice,
    nbd::{
        handshake,
        starttls::{BeforeTls, OptionHeader, decide},
    },
    socket::{Movable, Socket},
};

/// Time for a client to complete STARTTLS. It is short because unauthenticated clients occupy connection slots.
const UPGRADE_MAX: Duration = Duration::from_secs(10);

/// How a listener uses TLS.
#[derive(Clone)]
pub(super) struct Offer {
    pub(super) credentials: Credentials,
    pub(super) is_required: bool,
}

/// The state of a handshake that began outside its session.
pub(super) struct Greeted {
    pub(super) caller: Caller,
    /// Input that the session has yet to process: the client's flags, and in plaintext its first option's header.
    pub(super) input: Vec<u8>,
}

/// Negotiates TLS, then serves the client.
pub(super) async fn serve<D: LocalBlockDevice>(
    socket: impl Socket,
    offer: Offer,
    server: Rc<Server<D>>,
    stop: CancellationToken,
) -> io::Result<Ended> {
    let duplicate = socket.as_fd().try_clone_to_owned()?;
    let socket = Movable::new(socket);
    let upgraded = stop.run_until_cancelled(timeout(UPGRADE_MAX, upgrade(socket, &offer))).await;
    let Some(upgraded) = upgraded else { return Ok(Ended::Stopping) };
    let (stream, input) = upgraded??;
    let greeted = Greeted { caller: stream.caller(), input };
    Ok(connection::serve(ClientSocket::new(stream, duplicate), server, stop, Some(greeted)).await)
}

/// Reads exactly one option at a time, so that no plaintext can be taken for part of the TLS session.
async fn upgrade(mut socket: impl Transport, offer: &Offer) -> io::Result<(Stream, Vec<u8>)> {
    socket.write_all(&handshake::greeting()).await?;
    let (mut flags, mut header) = ([0; 4], OptionHeader::default());
    socket.read_exact(&mut flags).await?;
    loop {
        socket.read_exact(&mut header).await?;
        match decide(&header, offer.is_required) {
            BeforeTls::Start(reply) => {
                socket.write_all(&reply).await?;
                return Ok((offer.credentials.accept_tls(socket).await?, flags.to_vec()));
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
