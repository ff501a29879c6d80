//! The outgoing reply queue. Headers are coalesced, and payloads are sent without copying.

use std::{
    collections::VecDeque,
    io,
    io::IoSlice,
    pin::Pin,
    task::{Poll, ready},
};

use bytes::{Buf as _, Bytes, BytesMut};
use tokio::io::AsyncWrite;

/// Maximum number of slices per vectored write. A read reply uses two.
const SLICES: usize = 128;
/// Allocation size for reply headers. Many replies share one allocation.
const HEAD_BYTES: usize = 16 << 10;

/// Replies waiting to be written to one client.
#[derive(Default)]
pub(crate) struct Outbox {
    /// Encoded headers not yet moved to `slices`.
    head: BytesMut,
    slices: VecDeque<Bytes>,
    bytes: usize,
    /// Bytes that a TLS stream has taken but not yet flushed. They stay queued, so that the caller keeps polling.
    unflushed: usize,
}

impl Outbox {
    /// Appends what `put` writes.
    pub(crate) fn put(&mut self, put: impl FnOnce(&mut BytesMut)) {
        if self.head.capacity() == 0 {
            self.head.reserve(HEAD_BYTES);
        }
        let before = self.head.len();
        put(&mut self.head);
        self.bytes += self.head.len() - before;
    }

    /// Appends a payload.
    pub(crate) fn push(&mut self, data: Bytes) {
        self.cut();
        self.bytes += data.len();
        self.slices.push_back(data);
    }

    /// Bytes not yet taken by the socket.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    fn cut(&mut self) {
        if !self.head.is_empty() {
            self.slices.push_back(self.head.split().freeze());
        }
    }

    /// Writes as much as the socket accepts. Cancel safe: progress is recorded in the same poll as the write.
    ///
    /// # Errors
    ///
    /// Returns any socket error.
    pub(crate) async fn write_some(
        &mut self,
        socket: &mut (impl AsyncWrite + Unpin),
    ) -> io::Result<()> {
        self.cut();
        std::future::poll_fn(|cx| {
            if self.unflushed == 0 {
                let mut slices = [IoSlice::new(&[]); SLICES];
                let mut filled = 0;
                for (slot, bytes) in slices.iter_mut().zip(&self.slices) {
                    *slot = IoSlice::new(bytes);
                    filled += 1;
                }
                self.unflushed =
                    ready!(Pin::new(&mut *socket).poll_write_vectored(cx, &slices[..filled]))?;
                if self.unflushed == 0 {
                    return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
                }
            }
            ready!(Pin::new(&mut *socket).poll_flush(cx))?;
            let written = std::mem::take(&mut self.unflushed);
            self.advance(written);
            Poll::Ready(Ok(()))
        })
        .await
    }

    fn advance(&mut self, mut written: usize) {
        self.bytes -= written;
        while let Some(first) = self.slices.front_mut() {
            if written < first.len() {
                first.advance(written);
                return;
            }
            written -= first.len();
            self.slices.pop_front();
        }
    }
}
