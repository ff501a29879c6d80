//! A Unix stream socket that avoids spurious `EPOLLOUT` wake-ups.
//!
//! tokio registers every socket for both read and write readiness. Linux signals write readiness on a Unix socket
//! each time the peer consumes a message, so every message sent causes one useless wake-up. This socket is
//! registered for reading only, and watches for write readiness just while its send buffer is full. TCP sockets need
//! no such treatment, because Linux signals them only after a write has failed.
#![allow(unsafe_code, reason = "registers raw descriptors and reads into uninitialised buffers")]

use std::{
    io::{self, IoSlice, Write as _},
    net::Shutdown,
    os::{
        fd::{AsFd, BorrowedFd, OwnedFd},
        unix::net::UnixStream,
    },
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
    time::Duration,
};

use rustix::io::Errno;
use tokio::{
    io::{AsyncRead, AsyncWrite, Interest, ReadBuf, unix::AsyncFd},
    time::{Sleep, sleep},
};

/// Retry interval for a blocked write when `EPOLLOUT` cannot be registered, for example after `EMFILE`.
const RETRY_INTERVAL: Duration = Duration::from_millis(1);

/// A connected Unix stream socket.
#[derive(Debug)]
pub struct Stream {
    reader: Reader,
    writer: Writer,
}

/// The read half of a [`Stream`].
#[derive(Debug)]
pub struct Reader(AsyncFd<Arc<UnixStream>>);

/// The write half of a [`Stream`]. Dropping it shuts down the write direction.
#[derive(Debug)]
pub struct Writer {
    socket: Arc<UnixStream>,
    /// Present from the time a write would block until a write completes in full.
    watch: Option<Watch>,
    /// The last write would have blocked, and `watch` has not fired since.
    is_full: bool,
}

#[derive(Debug)]
enum Watch {
    /// A duplicate of the socket, because epoll accepts each descriptor only once.
    Writable(AsyncFd<OwnedFd>),
    Timer(Pin<Box<Sleep>>),
}

impl Stream {
    /// Takes over a tokio socket.
    ///
    /// # Errors
    ///
    /// Fails if the socket cannot be registered. Panics outside a runtime.
    pub fn new(stream: tokio::net::UnixStream) -> io::Result<Self> {
        let socket = Arc::new(stream.into_std()?);
        let reader = Reader::register(Arc::clone(&socket))?;
        Ok(Self { reader, writer: Writer { socket, watch: None, is_full: false } })
    }

    /// Splits the socket into halves that can be used concurrently.
    pub fn into_split(self) -> (Reader, Writer) {
        (self.reader, self.writer)
    }

    /// Reassembles the halves of one socket, and registers it with the current thread's runtime.
    ///
    /// # Errors
    ///
    /// Fails if the socket cannot be registered. Panics outside a runtime.
    pub fn rebind(reader: Reader, mut writer: Writer) -> io::Result<Self> {
        debug_assert!(Arc::ptr_eq(reader.0.get_ref(), &writer.socket));
        writer.watch = None;
        writer.is_full = false;
        Ok(Self { reader: Reader::register(reader.0.into_inner())?, writer })
    }
}

impl Reader {
    fn register(socket: Arc<UnixStream>) -> io::Result<Self> {
        // SAFETY: the `Arc` keeps the descriptor open and unchanged for as long as the `AsyncFd` exists.
        Ok(Self(unsafe { AsyncFd::register_with_interest(socket, Interest::READABLE) }?))
    }
}

impl Watch {
    fn new(socket: &UnixStream) -> Self {
        let registered = socket.as_fd().try_clone_to_owned().and_then(|duplicate| {
            // SAFETY: an owned descriptor stays open and unchanged for as long as the `AsyncFd` exists.
            Ok(unsafe { AsyncFd::register_with_interest(duplicate, Interest::WRITABLE) }?)
        });
        registered.map_or_else(|_| Self::timer(), Self::Writable)
    }

    fn timer() -> Self {
        Self::Timer(Box::pin(sleep(RETRY_INTERVAL)))
    }
}

impl Writer {
    /// Waits until the send buffer may have room.
    fn poll_room(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.watch.get_or_insert_with(|| Watch::new(&self.socket)) {
            // Clear before the write, so that an event that follows a failed write is not lost.
            Watch::Writable(socket) => ready!(socket.poll_write_ready(context))?.clear_ready(),
            Watch::Timer(timer) => {
                ready!(timer.as_mut().poll(context));
                self.watch = None;
            }
        }
        self.is_full = false;
        Poll::Ready(Ok(()))
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        // The peer may already have closed the connection.
        self.socket.shutdown(Shutdown::Write).ok();
    }
}

impl AsFd for Reader {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.get_ref().as_fd()
    }
}

impl AsFd for Stream {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.reader.as_fd()
    }
}

impl AsyncRead for Reader {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        loop {
            let mut readiness = ready!(self.0.poll_read_ready(context))?;
            // SAFETY: `read` only initialises bytes of the slice.
            let unfilled = unsafe { buffer.unfilled_mut() };
            match rustix::io::read(&*self, unfilled) {
                Ok((filled, rest)) => {
                    let count = filled.len();
                    // A short read has drained the socket. Clearing now saves a read that would fail.
                    if count > 0 && !rest.is_empty() {
                        readiness.clear_ready();
                    }
                    // SAFETY: `read` has initialised the first `count` unfilled bytes.
                    unsafe { buffer.assume_init(count) };
                    buffer.advance(count);
                    return Poll::Ready(Ok(()));
                }
                Err(Errno::AGAIN) => readiness.clear_ready(),
                Err(Errno::INTR) => {}
                Err(error) => return Poll::Ready(Err(error.into())),
            }
        }
    }
}

impl AsyncWrite for Writer {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(context, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        loop {
            if this.is_full {
                ready!(this.poll_room(context))?;
            }
            match (&*this.socket).write_vectored(slices) {
                Ok(written) => {
                    this.watch
                        .take_if(|_| written == slices.iter().map(|s| s.len()).sum::<usize>());
                    return Poll::Ready(Ok(written));
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => this.is_full = true,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Poll::Ready(Err(error)),
            }
        }
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(self.socket.shutdown(Shutdown::Write))
    }
}

impl AsyncRead for Stream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.reader).poll_read(context, buffer)
    }
}

impl AsyncWrite for Stream {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(context, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.writer).poll_write_vectored(context, slices)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.writer).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use std::io::Read as _;

    use tokio::{
        io::{AsyncReadExt as _, AsyncWriteExt as _},
        runtime::Builder,
        time::timeout,
    };

    use super::*;

    const LIMIT: Duration = Duration::from_mins(1);

    fn pair() -> (Stream, Stream) {
        let (one, other) = tokio::net::UnixStream::pair().expect("a pair");
        (Stream::new(one).expect("registers"), Stream::new(other).expect("registers"))
    }

    /// Many times the send buffer.
    fn pattern() -> Vec<u8> {
        (0..4_u32 << 20).map(|n| (n % 251) as u8).collect()
    }

    async fn fill(writer: &mut Writer) {
        std::future::poll_fn(|context| {
            while Pin::new(&mut *writer).poll_write(context, &[0; 4096]).is_ready() {}
            Poll::Ready(())
        })
        .await;
    }

    #[tokio::test]
    async fn both_directions_carry_more_than_the_send_buffer_and_end_when_the_writer_is_dropped() {
        let exchange = async |stream: Stream| {
            let (mut reader, mut writer) = stream.into_split();
            let send = async move { writer.write_all(&pattern()).await.expect("written") };
            let mut received = Vec::new();
            tokio::join!(send, reader.read_to_end(&mut received)).1.expect("read");
            assert!(received == pattern());
        };
        let (one, other) = pair();
        let both = async { tokio::join!(exchange(one), exchange(other)) };
        timeout(LIMIT, both).await.expect("no wake-up is lost");
    }

    #[tokio::test]
    async fn a_blocked_write_fails_when_the_peer_closes() {
        let (mut one, other) = pair();
        fill(&mut one.writer).await;
        drop(other);
        timeout(LIMIT, one.write_all(b"more")).await.expect("wakes").expect_err("closed");
    }

    #[tokio::test]
    async fn a_blocked_write_continues_without_a_descriptor_to_watch() {
        let (mut one, mut other) = pair();
        fill(&mut one.writer).await;
        one.writer.watch = Some(Watch::timer());
        let send = async move { one.write_all(b"last").await.expect("written") };
        let mut received = Vec::new();
        let both = async { tokio::join!(send, other.read_to_end(&mut received)) };
        timeout(LIMIT, both).await.expect("wakes").1.expect("read");
        assert!(received.ends_with(b"last"));
    }

    #[test]
    fn a_read_by_the_peer_does_not_wake_the_runtime() {
        let runtime = Builder::new_current_thread().enable_all().build().expect("a runtime");
        let (ours, mut theirs) = UnixStream::pair().expect("a pair");
        ours.set_nonblocking(true).expect("set");
        let mut ours = runtime.block_on(async {
            let ours = tokio::net::UnixStream::from_std(ours).expect("registers");
            let mut ours = Stream::new(ours).expect("registers");
            // The socket must also be quiet after it has been full.
            fill(&mut ours.writer).await;
            theirs.set_nonblocking(true).expect("set");
            while theirs.read(&mut [0; 4096]).is_ok() {}
            theirs.set_nonblocking(false).expect("set");
            ours.write_all(b"x").await.expect("written");
            ours
        });
        let before = runtime.metrics().worker_park_count(0);
        let messages = 20;
        runtime.block_on(async {
            for _ in 1..messages {
                ours.write_all(b"x").await.expect("written");
            }
            let (done, is_done) = tokio::sync::oneshot::channel();
            std::thread::spawn(move || {
                for _ in 0..messages {
                    std::thread::sleep(Duration::from_millis(2));
                    theirs.read_exact(&mut [0]).expect("read");
                }
                drop(done.send(theirs));
            });
            is_done.await.expect("the peer has read everything");
        });
        let parks = runtime.metrics().worker_park_count(0) - before;
        assert!(parks < 5, "{parks} wake-ups");
    }

    #[test]
    fn a_full_socket_moves_to_another_runtime() {
        let runtime = || Builder::new_current_thread().enable_all().build().expect("a runtime");
        let (one, other) = runtime().block_on(async {
            let (mut one, other) = pair();
            fill(&mut one.writer).await;
            (one, other)
        });
        runtime().block_on(async {
            let [mut one, mut other] =
                [one, other].map(|s| Stream::rebind(s.reader, s.writer).expect("registers"));
            let send = async move { one.write_all(b"last").await.expect("written") };
            let mut received = Vec::new();
            let both = async { tokio::join!(send, other.read_to_end(&mut received)) };
            timeout(LIMIT, both).await.expect("wakes").1.expect("read");
            assert!(received.ends_with(b"last"));
        });
    }
}
