//! A framed data-plane connection.
//!
//! The reader and writer run in one `LocalSet`, so requests are handled on the thread that reads them. Frames
//! queued during one event-loop turn are batched into a vectored write.

use std::{
    cell::RefCell,
    collections::VecDeque,
    future::poll_fn,
    io,
    pin::Pin,
    rc::Rc,
    task::{Context, Poll},
};

use bytes::{Buf, BufMut as _, Bytes, BytesMut};
use tokio::{
    io::{AsyncReadExt, AsyncWrite, AsyncWriteExt as _},
    sync::Notify,
};

use crate::{
    aligned::AlignedBuf,
    frame::{self, Frame, FrameError},
    header::{HEADER_BYTES, Header},
    ids::{ReplicaId, VolumeId},
    net::backlog::{Backlog, Flow},
    socket::{Socket, WriteHalf},
    transport::{self, Input, Output},
};

/// Read buffer size, large enough to receive many small frames per system call.
const READ_BYTES: usize = 128 << 10;
/// A payload of this size is cheaper to read with a system call of its own than to copy from the read buffer.
const LARGE_PAYLOAD_BYTES: usize = 32 << 10;
/// Read-ahead while payloads are large. It covers a header and the checksums of a full chunk.
const SHORT_READ_BYTES: usize = 4 << 10;
/// Maximum number of slices per vectored write. A frame with a payload uses two.
const SLICES: usize = 128;
/// A queue of up to this many slices uses a small array, which avoids initialising an array of [`SLICES`] entries.
const FEW_SLICES: usize = 8;
/// Allocation size for encoded headers and bodies. Many frames share one allocation.
const HEAD_BYTES: usize = 64 << 10;

/// A connection makes progress each time it delivers this many bytes. A connection that makes no progress for long
/// is faulty rather than saturated.
pub const PROGRESS_BYTES: usize = 64 << 10;

/// Why a link ended.
#[derive(Debug, thiserror::Error)]
pub enum LinkError {
    /// The socket failed.
    #[error("connection failed")]
    Io(#[from] io::Error),
    /// The peer sent an invalid frame.
    #[error("bad frame")]
    Frame(#[from] FrameError),
}

impl LinkError {
    /// Whether a checksum, or TLS at either end, has shown that bytes changed in transit.
    pub fn is_corruption(&self) -> bool {
        use rustls::{AlertDescription::BadRecordMac, Error};
        match self {
            Self::Frame(error) => matches!(error, FrameError::HeaderSum | FrameError::BodySum),
            Self::Io(error) => matches!(
                error.get_ref().and_then(|cause| cause.downcast_ref::<Error>()),
                Some(Error::DecryptError | Error::AlertReceived(BadRecordMac))
            ),
        }
    }
}

/// Splits a socket into a frame reader, a frame sender and a [`Writer`], which the caller must run.
///
/// # Errors
///
/// If the socket refuses `TCP_NODELAY`.
pub fn split(socket: Socket) -> Result<(FrameReader, FrameSender, Writer), LinkError> {
    let (input, output) = transport::plaintext(socket)?;
    Ok(over(input, output))
}

/// Like [`split`], for a connection that may use TLS.
pub fn over(input: Input, output: Output) -> (FrameReader, FrameSender, Writer) {
    let (sender, writer) = writer_over(output);
    let buffer = BytesMut::with_capacity(READ_BYTES);
    (FrameReader { socket: input, buffer, read_ahead: READ_BYTES }, sender, writer)
}

/// Creates only the sending side of a link, for callers that have their own reader.
pub fn writer(socket: WriteHalf) -> (FrameSender, Writer) {
    writer_over(socket.into())
}

/// Like [`writer`], for a connection that may use TLS.
pub fn writer_over(socket: Output) -> (FrameSender, Writer) {
    let queue = Rc::new(Queue::default());
    (FrameSender { queue: Rc::clone(&queue) }, Writer { socket, queue })
}

/// The receiving half of a link.
pub struct FrameReader {
    socket: Input,
    buffer: BytesMut,
    /// Bytes to request per read, which depends on the size of the last payload.
    read_ahead: usize,
}

impl FrameReader {
    /// Reads the next frame. Returns `None` if the peer closed the connection between frames.
    ///
    /// # Errors
    ///
    /// Fails on a socket error, or on a truncated or invalid frame.
    pub async fn next(&mut self) -> Result<Option<Frame>, LinkError> {
        self.next_with_progress(|_, _| {}).await
    }

    /// Like [`next`](Self::next), and calls `progress` when the header of an incomplete frame arrives, and before each
    /// read of its payload. Its arguments are the payload bytes so far, and whether this is the first call for the frame.
    ///
    /// # Errors
    ///
    /// Fails on a socket error, or on a truncated or invalid frame.
    pub async fn next_with_progress(
        &mut self,
        mut progress: impl FnMut(usize, bool),
    ) -> Result<Option<Frame>, LinkError> {
        if !self.fill(HEADER_BYTES).await? {
            return Ok(None);
        }
        let bytes: &[u8; HEADER_BYTES] =
            self.buffer[..HEADER_BYTES].try_into().expect("a header was read");
        let header = Header::parse(bytes)?;
        self.buffer.advance(HEADER_BYTES);
        let body_len = header.body_len.get() as usize;
        let payload_len = header.payload_len.get() as usize;
        if self.buffer.len() < body_len + payload_len {
            progress(0, true);
        }
        if !self.fill(body_len).await? {
            return Err(closed().into());
        }
        let body = Bytes::copy_from_slice(&self.buffer[..body_len]);
        self.buffer.advance(body_len);
        let payload = self.payload(payload_len, progress).await?;
        Ok(Some(frame::decode(&header, body, payload)?))
    }

    /// Reads until `want` bytes are buffered; false if the stream ended with nothing buffered.
    async fn fill(&mut self, want: usize) -> Result<bool, LinkError> {
        while self.buffer.len() < want {
            let most = self.read_ahead.max(want);
            self.buffer.reserve(most);
            match self.socket.read_buf(&mut (&mut self.buffer).limit(most)).await? {
                0 if self.buffer.is_empty() => return Ok(false),
                0 => return Err(closed().into()),
                _ => {}
            }
        }
        Ok(true)
    }

    /// Reads the payload into a buffer of its own, aligned for the journal.
    async fn payload(
        &mut self,
        len: usize,
        mut progress: impl FnMut(usize, bool),
    ) -> Result<Bytes, LinkError> {
        if len == 0 {
            return Ok(Bytes::new());
        }
        self.read_ahead = if len < LARGE_PAYLOAD_BYTES { READ_BYTES } else { SHORT_READ_BYTES };
        let mut payload = AlignedBuf::stale(len);
        let mut filled = self.buffer.len().min(len);
        payload[..filled].copy_from_slice(&self.buffer[..filled]);
        self.buffer.advance(filled);
        while filled < len {
            progress(filled, false);
            match self.socket.read(&mut payload[filled..]).await? {
                0 => return Err(closed().into()),
                n => filled += n,
            }
        }
        Ok(payload.freeze())
    }
}

fn closed() -> io::Error {
    io::ErrorKind::UnexpectedEof.into()
}

#[derive(Default)]
struct Queue {
    state: RefCell<QueueState>,
    wake: Notify,
}

#[derive(Default)]
struct QueueState {
    /// Encoded headers and bodies not yet moved to `slices`.
    head: BytesMut,
    slices: VecDeque<Bytes>,
    /// The size of `head` and `slices`.
    bytes: usize,
    /// The encoded header and body, and the payload, of each frame that is waiting for room in `slices`.
    backlog: Backlog<(Bytes, Option<Bytes>)>,
    sent_bytes: u64,
    closed: bool,
}

impl QueueState {
    fn cut(&mut self) {
        if !self.head.is_empty() {
            let head = self.head.split().freeze();
            self.slices.push_back(head);
        }
    }

    /// Moves the frames that are to be written next to `slices`.
    fn refill(&mut self) {
        self.cut();
        while let Some((bytes, (head, payload))) = self.backlog.pop(self.bytes) {
            self.bytes += bytes;
            self.slices.push_back(head);
            self.slices.extend(payload);
        }
    }
}

/// The sending half of a link. Clones share one queue.
#[derive(Clone)]
pub struct FrameSender {
    queue: Rc<Queue>,
}

impl FrameSender {
    /// Queues a frame. If the link is closed, the frame is dropped; the reader reports the failure.
    ///
    /// Between servers, a frame may overtake waiting data of another volume or kind.
    pub fn send(&self, frame: &Frame) {
        let mut state = self.queue.state.borrow_mut();
        if state.closed {
            return;
        }
        if state.head.capacity() == 0 {
            state.head.reserve(HEAD_BYTES);
        }
        if let Some(label) = state.backlog.label_for(frame, state.bytes) {
            state.cut();
            let payload = frame::encode(frame, &mut state.head);
            let head = state.head.split().freeze();
            let bytes = head.len() + payload.as_ref().map_or(0, Bytes::len);
            // The writer is busy or already notified, because earlier frames are queued.
            return state.backlog.push(label, bytes, (head, payload));
        }
        let before = state.head.len();
        let payload = frame::encode(frame, &mut state.head);
        state.bytes += state.head.len() - before;
        if let Some(payload) = payload {
            state.bytes += payload.len();
            state.cut();
            state.slices.push_back(payload);
        }
        self.queue.wake.notify_one();
    }

    /// Returns the number of queued bytes not yet written. Callers use it for backpressure.
    pub fn queued_bytes(&self) -> usize {
        let state = self.queue.state.borrow();
        state.bytes + state.backlog.bytes()
    }

    /// Returns the number of bytes written so far.
    pub fn sent_bytes(&self) -> u64 {
        self.queue.state.borrow().sent_bytes
    }

    /// Estimates the bytes that the link must carry before `volume` has no more waiting entries.
    pub fn bytes_ahead_of(&self, volume: VolumeId) -> usize {
        self.queue.state.borrow().backlog.bytes_ahead(volume)
    }

    /// Drops the log entries and probes for `replica` that are still queued in `flow`.
    pub fn discard_log(&self, flow: Flow, replica: ReplicaId) {
        self.queue.state.borrow_mut().backlog.discard_log(flow, replica);
    }

    /// Closes the link after the queued frames are written.
    pub fn close(&self) {
        self.queue.state.borrow_mut().closed = true;
        self.queue.wake.notify_one();
    }

    /// Whether the link has ended.
    pub fn is_closed(&self) -> bool {
        self.queue.state.borrow().closed
    }
}

/// The task that writes queued frames to the socket.
pub struct Writer {
    socket: Output,
    queue: Rc<Queue>,
}

impl Writer {
    /// Writes until the link is closed or the socket fails.
    ///
    /// # Errors
    ///
    /// The socket's error.
    pub async fn run(mut self) -> Result<(), LinkError> {
        let result = self.write_all().await;
        let mut state = self.queue.state.borrow_mut();
        *state = QueueState { closed: true, sent_bytes: state.sent_bytes, ..QueueState::default() };
        drop(state);
        result
    }

    async fn write_all(&mut self) -> Result<(), LinkError> {
        loop {
            self.queue.state.borrow_mut().refill();
            if self.queue.state.borrow().slices.is_empty() {
                if self.queue.state.borrow().closed {
                    self.socket.shutdown().await?;
                    return Ok(());
                }
                self.queue.wake.notified().await;
                continue;
            }
            let written = poll_fn(|context| {
                poll_write_queue(context, &mut self.socket, &self.queue.state.borrow().slices)
            })
            .await?;
            self.socket.flush().await?;
            self.advance(written);
        }
    }

    fn advance(&self, mut written: usize) {
        let mut state = self.queue.state.borrow_mut();
        state.bytes -= written;
        state.sent_bytes += written as u64;
        while let Some(first) = state.slices.front_mut() {
            if written < first.len() {
                first.advance(written);
                return;
            }
            written -= first.len();
            state.slices.pop_front();
        }
    }
}

/// Writes a prefix of `queue` with one vectored write, and returns its length in bytes.
pub fn poll_write_queue(
    context: &mut Context<'_>,
    socket: &mut (impl AsyncWrite + Unpin),
    queue: &VecDeque<Bytes>,
) -> Poll<io::Result<usize>> {
    let empty = io::IoSlice::new(&[]);
    let slices: &mut [_] =
        if queue.len() <= FEW_SLICES { &mut [empty; FEW_SLICES] } else { &mut [empty; SLICES] };
    for (slice, bytes) in slices.iter_mut().zip(queue) {
        *slice = io::IoSlice::new(bytes);
    }
    Pin::new(socket).poll_write_vectored(context, &slices[..queue.len().min(SLICES)])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_vectored_write_takes_a_prefix_of_a_queue_of_any_length() {
        for len in 1..=SLICES + 1 {
            let bytes: Vec<u8> = (0..len as u8).collect();
            let queue = bytes.chunks(1).map(Bytes::copy_from_slice).collect();
            let mut sent = Vec::<u8>::new();
            let written = poll_fn(|context| poll_write_queue(context, &mut sent, &queue)).await;
            assert_eq!(written.expect("a vector has room"), sent.len());
            assert_eq!(sent, bytes[..len.min(SLICES)]);
        }
    }
}
