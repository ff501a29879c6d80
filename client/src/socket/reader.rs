//! Reads from a socket into a receive buffer, without copying.

use std::{
    future::{Future as _, poll_fn},
    io,
    pin::pin,
    task::{Context, Poll, ready},
};

use bytes::BytesMut;
use tokio::io::{AsyncRead, AsyncReadExt as _};

use super::{buffer_sizer::BufferSizer, lendable::Lendable};
use crate::offload::Offload;

/// The read half of a socket.
pub(crate) struct Reader<R> {
    /// A job borrows the receive buffer's spare capacity too, and returns it filled.
    half: Lendable<R, BytesMut>,
    sizer: BufferSizer,
    was_lent: bool,
}

impl<R: AsyncRead + Unpin + Send + 'static> Reader<R> {
    pub(crate) fn new(half: R) -> Self {
        Self { half: Lendable::new(half), sizer: BufferSizer::default(), was_lent: false }
    }

    /// Appends to `buffer`, whose last message lacks `missing` bytes. Returns the number of bytes, or 0 at the end of the
    /// stream. It may wait for all missing bytes.
    ///
    /// Cancel safe, if the next call has the same buffer and only this reader appends to it.
    pub(crate) async fn read(
        &mut self,
        buffer: &mut BytesMut,
        missing: usize,
        offload: &Offload,
    ) -> io::Result<usize> {
        poll_fn(|context| self.poll_read(context, buffer, missing, offload)).await
    }

    /// Whether an I/O thread did the last read, which may therefore be older than the reads of other sockets.
    pub(crate) fn was_lent(&self) -> bool {
        self.was_lent
    }

    fn poll_read(
        &mut self,
        context: &mut Context<'_>,
        buffer: &mut BytesMut,
        missing: usize,
        offload: &Offload,
    ) -> Poll<io::Result<usize>> {
        if let Some(half) = self.half.here() {
            self.sizer.make_room(buffer, missing);
            let threads = offload.threads();
            self.was_lent = threads.is_some();
            let Some(threads) = threads else { return pin!(half.read_buf(buffer)).poll(context) };
            let spare = buffer.split_off(buffer.len());
            self.half.lend(threads, |mut half| async move {
                let filled = fill(&mut half, spare, missing).await;
                (half, filled)
            });
        }
        let filled = ready!(self.half.poll_job(context))?;
        let bytes = filled.len();
        // The two are adjacent in one allocation, so this copies nothing.
        buffer.unsplit(filled);
        Poll::Ready(Ok(bytes))
    }
}

/// Reads until the message is complete, which saves a hand-off for each piece of a large one.
async fn fill(
    half: &mut (impl AsyncRead + Unpin),
    mut spare: BytesMut,
    missing: usize,
) -> io::Result<BytesMut> {
    while half.read_buf(&mut spare).await? > 0 && spare.len() < missing {}
    Ok(spare)
}
