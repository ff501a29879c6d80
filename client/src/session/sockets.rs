//! The production transport to the shards, over TCP or Unix sockets.

use std::{
    cell::{Cell, RefCell},
    future::poll_fn,
    io,
    net::SocketAddr,
    os::fd::AsFd as _,
    rc::Rc,
    sync::Arc,
    task::{Context, Poll, Waker, ready},
};

use tidewater_proto::{
    frame::{self, Frame},
    link::LinkError,
    socket::{ReadHalf, Socket, WriteHalf, widen},
    tls::{self, Mode, Stream, Transport},
    unix, users,
};
use tokio::task::spawn_local;
use tokio_util::task::AbortOnDropHandle;

use super::{
    dial::{Dial, FrameSink},
    idle::Counted,
    reader::FrameReader,
};
use crate::{
    offload::Offload,
    socket::{self, Movable, Outbox, StreamWriter},
};

type SocketReader = FrameReader<tokio::io::ReadHalf<Stream>>;

/// Opens connections that use the given I/O threads.
#[derive(Clone)]
pub(crate) struct Sockets(pub(super) Arc<Offload>);

/// The sending half of a socket, which owns its writer task.
#[derive(Clone)]
pub(crate) struct SocketSender {
    queue: Rc<Queue>,
    is_local: bool,
    _writer: Rc<AbortOnDropHandle<()>>,
}

/// Frames that are queued in one turn of the event loop share a write.
struct Queue {
    /// `None` once the connection has ended.
    outbox: RefCell<Option<Outbox>>,
    /// Set while the writer task has nothing to write.
    idle_writer: Cell<Option<Waker>>,
    _counted: Counted,
}

impl Dial for Sockets {
    type Reader = SocketReader;
    type Sender = SocketSender;

    async fn dial(&self, address: SocketAddr) -> Result<(SocketReader, SocketSender), LinkError> {
        Ok(self.frame(Socket::connect(address).await?).await?)
    }
}

impl Sockets {
    /// Starts TLS with this thread's credentials, if it has any, and then the writer task.
    pub(super) async fn frame(&self, socket: Socket) -> io::Result<(SocketReader, SocketSender)> {
        let counted = Counted::new();
        let is_local = matches!(socket, Socket::Near(_));
        let credentials = tls::current().map_err(io::Error::other)?;
        let credentials = credentials.filter(|tls| tls.mode() != Mode::Allow);
        if credentials.is_none() {
            users::check_server(socket.as_fd())?;
        }
        let stream = match socket {
            Socket::Near(socket) => {
                widen(&socket);
                secure(Movable::new(unix::Stream::new(socket)?), credentials).await?
            }
            // Splitting sets the socket's options.
            Socket::Tcp(_) => match socket.split()? {
                (ReadHalf::Tcp(read), WriteHalf::Tcp(write)) => {
                    let socket = read.reunite(write).map_err(io::Error::other)?;
                    secure(Movable::new(socket), credentials).await?
                }
                _ => unreachable!("a TCP socket has TCP halves"),
            },
        };
        let (reader, writer) = socket::split(stream);
        let outbox = Some(Outbox::default()).into();
        let queue = Rc::new(Queue { outbox, idle_writer: Cell::default(), _counted: counted });
        let task = spawn_local(Rc::clone(&queue).write(writer, Arc::clone(&self.0)));
        let sender =
            SocketSender { queue, is_local, _writer: Rc::new(AbortOnDropHandle::new(task)) };
        Ok((FrameReader::new(reader, Arc::clone(&self.0)), sender))
    }
}

async fn secure(
    socket: impl Transport,
    credentials: Option<tls::Credentials>,
) -> io::Result<Stream> {
    match credentials {
        Some(credentials) => credentials.connect(socket).await,
        None => Ok(Stream::trusted(socket)),
    }
}

impl Queue {
    async fn write(self: Rc<Self>, mut writer: StreamWriter, offload: Arc<Offload>) {
        if let Err(error) = poll_fn(|cx| self.poll_write(cx, &mut writer, &offload)).await {
            tracing::debug!(%error, "connection lost while writing");
        }
        self.outbox.take();
        // The server then closes its side, and the reader reports that.
        drop(writer.shutdown().await);
    }

    /// Writes until the connection ends or fails.
    fn poll_write(
        &self,
        context: &mut Context<'_>,
        writer: &mut StreamWriter,
        offload: &Offload,
    ) -> Poll<io::Result<()>> {
        let Some(outbox) = &mut *self.outbox.borrow_mut() else { return Poll::Ready(Ok(())) };
        while outbox.bytes() > 0 {
            ready!(outbox.poll_write(context, writer, offload))?;
        }
        self.idle_writer.set(Some(context.waker().clone()));
        Poll::Pending
    }

    fn wake_writer(&self) {
        if let Some(writer) = self.idle_writer.take() {
            writer.wake();
        }
    }
}

impl FrameSink for SocketSender {
    fn send(&self, frame: &Frame) {
        if let Some(outbox) = &mut *self.queue.outbox.borrow_mut()
            && let Some(payload) = outbox.put(|head| frame::encode(frame, head))
        {
            outbox.push(payload);
        }
        self.queue.wake_writer();
    }

    fn is_local(&self) -> bool {
        self.is_local
    }

    fn end(&self) {
        self.queue.outbox.take();
        self.queue.wake_writer();
    }
}
