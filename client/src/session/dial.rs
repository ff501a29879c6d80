//! The data-plane transport traits, which let tests replace sockets with in-memory connections.

use std::net::SocketAddr;

use tidewater_proto::{frame::Frame, link::LinkError};

/// Connects to shards. A connection carries frames in order, each way, until one side ends it.
pub(crate) trait Dial: Clone + 'static {
    type Reader: FrameSource;
    type Sender: FrameSink;

    /// Connects to `address`. Must run in a `LocalSet`; the caller applies the timeout.
    fn dial(
        &self,
        address: SocketAddr,
    ) -> impl Future<Output = Result<(Self::Reader, Self::Sender), LinkError>>;
}

pub(crate) trait FrameSource: 'static {
    /// Reads the next frame. Returns `None` if the peer closed the connection between frames. A truncated or invalid
    /// frame is an error.
    fn next(&mut self) -> impl Future<Output = Result<Option<Frame>, LinkError>>;
}

/// The sending half of a connection. The connection closes when the last clone is dropped.
pub(crate) trait FrameSink: Clone + 'static {
    /// Queues a frame. If the connection is closed, the frame is dropped; the reader reports the failure.
    fn send(&self, frame: &Frame);

    /// Closes the connection, possibly discarding queued frames.
    fn end(&self);

    /// Whether the server runs on this machine.
    fn is_local(&self) -> bool {
        false
    }
}
