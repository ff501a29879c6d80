//! The socket of an NBD client, and its upgrade to TLS.

use std::{io, os::fd::OwnedFd, time::Duration};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use tidewater_proto::tls::{self, Caller, Credentials, Mode, Stream, Transport};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    time::timeout,
};
use tokio_util::sync::CancellationToken;

use crate::{
    nbd::{
        handshake,
        starttls::{BeforeTls, OptionHeader, decide},
    },
    socket::{Movable, Socket, StreamReader, StreamWriter, split},
};

/// Time for a client to complete STARTTLS. It is short because unauthenticated clients occupy connection slots.
const UPGRADE_MAX: Duration = Duration::from_secs(10);

/// A client's connection, in plaintext or over TLS.
pub(super) struct ClientSocket {
    pub(super) reader: StreamReader,
    pub(super) writer: StreamWriter,
    /// For inspecting the connection below the TLS layer, and while an I/O thread has the reader.
    pub(super) duplicate: OwnedFd,
    pub(super) caller: Caller,
    /// Set if the greeting was sent to offer TLS: the client's flags, and in plaintext its first option's header.
    pub(super) early_input: Option<Vec<u8>>,
}

impl ClientSocket {
    /// Offers TLS if the process has credentials. Returns `None` if `stop` is cancelled meanwhile.
    pub(super) async fn new(
        socket: impl Socket,
        is_tcp: bool,
        stop: &CancellationToken,
    ) -> io::Result<Option<Self>> {
        let credentials = tls::current().map_err(io::Error::other)?;
        let duplicate = socket.as_fd().try_clone_to_owned()?;
        let socket = Movable::new(socket);
        let (stream, early_input) = if let Some(credentials) = credentials {
            // File permissions protect a Unix socket.
            let is_required = is_tcp && credentials.mode() == Mode::Require;
            let upgrade =
                timeout(UPGRADE_MAX, Box::pin(upgrade(socket, &credentials, is_required)));
            let Some(upgraded) = stop.run_until_cancelled(upgrade).await else { return Ok(None) };
            upgraded?.map(|(stream, input)| (stream, Some(input)))?
        } else {
            (Stream::trusted(socket), None)
        };
        let caller = stream.caller();
        let (reader, writer) = split(stream);
        Ok(Some(Self { reader, writer, duplicate, caller, early_input }))
    }

    /// Returns whether the client has closed its side, even if unread data remains.
    pub(super) fn has_left(&self) -> bool {
        let closed = PollFlags::RDHUP | PollFlags::HUP | PollFlags::ERR;
        let mut polled = [PollFd::new(&self.duplicate, PollFlags::RDHUP)];
        poll(&mut polled, Some(&Timespec::default())).is_ok()
            && polled[0].revents().intersects(closed)
    }
}

/// Reads exactly one option at a time, so that no plaintext can be taken for part of the TLS session.
async fn upgrade(
    mut socket: impl Transport,
    credentials: &Credentials,
    is_required: bool,
) -> io::Result<(Stream, Vec<u8>)> {
    socket.write_all(&handshake::greeting()).await?;
    let (mut flags, mut header) = ([0; 4], OptionHeader::default());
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
