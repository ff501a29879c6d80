//! The queue of outgoing messages. Headers are coalesced, and payloads are sent without copying.

use std::{
    collections::VecDeque,
    future::poll_fn,
    io,
    pin::Pin,
    task::{Context, Poll, ready},
};

use bytes::{Buf as _, Bytes, BytesMut};
use tidewater_proto::link::poll_write_queue;
use tokio::io::{AsyncWrite, AsyncWriteExt as _};

use super::lendable::Lendable;
use crate::offload::Offload;

/// Allocation size for headers. Many messages share one allocation.
const HEAD_BYTES: usize = 16 << 10;
/// A job takes no further slice beyond this size, because its bytes count as queued until it has written them all.
const JOB_BYTES: usize = 2 << 20;

/// The write half of a socket. It must always be used with the same [`Outbox`].
pub(crate) struct Writer<W>(Lendable<W, usize>);

impl<W: AsyncWrite + Unpin + Send + 'static> Writer<W> {
    pub(crate) fn new(half: W) -> Self {
        Self(Lendable::new(half))
    }

    /// Closes the write direction, after any write that is under way on an I/O thread.
    pub(crate) async fn shutdown(&mut self) -> io::Result<()> {
        loop {
            match self.0.here() {
                Some(half) => return half.shutdown().await,
                None => poll_fn(|context| self.0.poll_job(context)).await?,
            };
        }
    }
}

/// Messages waiting to be written to one socket.
#[derive(Default)]
pub(crate) struct Outbox {
    /// Encoded headers not yet moved to `slices`.
    head: BytesMut,
    slices: VecDeque<Bytes>,
    /// Includes the slices that a job has taken.
    bytes: usize,
    /// Bytes that a TLS stream has taken but not yet flushed. They stay queued, so that the caller keeps polling.
    unflushed: usize,
}

impl Outbox {
    /// Appends what `put` writes.
    pub(crate) fn put<T>(&mut self, put: impl FnOnce(&mut BytesMut) -> T) -> T {
        if self.head.capacity() == 0 {
            self.head.reserve(HEAD_BYTES);
        }
        let before = self.head.len();
        let result = put(&mut self.head);
        self.bytes += self.head.len() - before;
        result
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

    /// Writes some of the queued bytes, of which there must be at least one. Cancel safe.
    ///
    /// # Errors
    ///
    /// Returns any socket error.
    pub(crate) async fn write_some<W: AsyncWrite + Unpin + Send + 'static>(
        &mut self,
        writer: &mut Writer<W>,
        offload: &Offload,
    ) -> io::Result<()> {
        poll_fn(|context| self.poll_write(context, writer, offload)).await
    }

    /// The polled form of [`Self::write_some`], between whose calls more messages can be queued.
    pub(crate) fn poll_write<W: AsyncWrite + Unpin + Send + 'static>(
        &mut self,
        context: &mut Context<'_>,
        Writer(writer): &mut Writer<W>,
        offload: &Offload,
    ) -> Poll<io::Result<()>> {
        if let Some(half) = writer.here() {
            self.cut();
            // A write that has begun on this thread must end here, or its bytes would be sent twice.
            let Some(threads) = offload.threads().filter(|_| self.unflushed == 0) else {
                return self.poll_write_to(context, half);
            };
            let batch = self.take_batch();
            writer.lend(threads, |mut half| async move {
                let written = batch.write_all(&mut half).await;
                (half, written)
            });
        }
        self.bytes -= ready!(writer.poll_job(context))?;
        Poll::Ready(Ok(()))
    }

    fn take_batch(&mut self) -> Self {
        let mut count = 0;
        let mut bytes = 0;
        while let Some(slice) = self.slices.get(count).filter(|_| bytes < JOB_BYTES) {
            count += 1;
            bytes += slice.len();
        }
        Self { slices: self.slices.drain(..count).collect(), bytes, ..Self::default() }
    }

    async fn write_all(mut self, half: &mut (impl AsyncWrite + Unpin)) -> io::Result<usize> {
        let bytes = self.bytes;
        while self.bytes > 0 {
            poll_fn(|context| self.poll_write_to(context, half)).await?;
        }
        Ok(bytes)
    }

    /// Writes as much as the socket accepts. Progress is recorded in the same poll, so cancellation cannot lose it.
    fn poll_write_to(
        &mut self,
        context: &mut Context<'_>,
        half: &mut (impl AsyncWrite + Unpin),
    ) -> Poll<io::Result<()>> {
        if self.unflushed == 0 {
            self.unflushed = ready!(poll_write_queue(context, half, &self.slices))?;
            if self.unflushed == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
        }
        ready!(Pin::new(half).poll_flush(context))?;
        let written = std::mem::take(&mut self.unflushed);
        self.advance(written);
        Poll::Ready(Ok(()))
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
