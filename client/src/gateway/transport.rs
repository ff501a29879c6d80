//! The socket of an NBD client.

use std::os::fd::OwnedFd;

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use tidewater_proto::tls::Stream;

use super::peer::Peer;
use crate::socket::{StreamReader, StreamWriter, split};

/// A client's connection, in plaintext or over TLS.
pub(super) struct ClientSocket {
    pub(super) reader: StreamReader,
    pub(super) writer: StreamWriter,
    /// For detecting a disconnect below the TLS layer, and while an I/O thread has the reader.
    duplicate: OwnedFd,
}

impl ClientSocket {
    pub(super) fn new(stream: Stream, duplicate: OwnedFd) -> Self {
        let (reader, writer) = split(stream);
        Self { reader, writer, duplicate }
    }

    /// Identifies the client, unless it has already gone.
    pub(super) async fn peer(&self) -> Option<Peer> {
        let socket = self.duplicate.try_clone().ok()?;
        tokio::task::spawn_blocking(move || Peer::of(&socket)).await.ok()?
    }

    /// Returns whether the client has closed its side, even if unread data remains.
    pub(super) fn has_left(&self) -> bool {
        let closed = PollFlags::RDHUP | PollFlags::HUP | PollFlags::ERR;
        let mut polled = [PollFd::new(&self.duplicate, PollFlags::RDHUP)];
        poll(&mut polled, Some(&Timespec::default())).is_ok()
            && polled[0].revents().intersects(closed)
    }
}
