//! Thread failover: distributes a port's traffic over worker threads, and moves it away from one that fails.

mod pool;

use std::{
    io::{self, Read, Write},
    net::{Ipv4Addr, SocketAddr, TcpStream},
    sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError},
    time::{Duration, Instant},
};

use socket2::SockRef;
use tokio::{
    io::{Interest, unix::AsyncFd},
    net::{TcpListener, UdpSocket},
    runtime::Handle,
};

use self::pool::Pool;
use super::{Active, Backend, Protocol, active::Tenure};
use crate::relay::{self, BUFFER_BYTES};

/// Interval between checks for hung workers.
const WATCH: Duration = Duration::from_millis(50);
/// An operation this old means that the storage stalls. It is well below the time after which a worker hangs.
const STALLED_AFTER: Duration = Duration::from_millis(400);

/// The worker threads of one port. `S` is the state that the program keeps per connection.
///
/// A worker fails when it panics, or spends one second outside [`Worker::next`] without calling
/// [`Worker::beat`]. Time during which the storage stalls, or a volume's limits hold it back, does not count.
///
/// | traffic of a failed worker | outcome |
/// | --- | --- |
/// | queued and parked connections | continue on a sibling, with their state |
/// | connections that it holds | reset; the outcome of their requests is unknown |
/// | UDP flows | move to a sibling; the datagram that it holds is lost |
///
/// A hung thread is not stopped: it shares memory and volumes with its siblings, and may wake and write. It then
/// receives work again. If no worker is left for the program's `dead_after`, the instance fails.
pub struct Workers<S>(Arc<Shared<S>>);

impl<S> Clone for Workers<S> {
    fn clone(&self) -> Self {
        Self(Arc::clone(&self.0))
    }
}

struct Shared<S> {
    pool: Mutex<Pool<S>>,
    tenure: Tenure,
    volumes: Vec<Arc<crate::stats::VolumeStats>>,
    runtime: Handle,
}

/// An item of work, returned by [`Worker::next`].
#[non_exhaustive]
pub enum Work<S> {
    /// A new connection. The client may not have sent anything yet.
    Connected(Connection<S>),
    /// A parked connection that has data to read, or has ended.
    Readable(Connection<S>),
    /// A datagram.
    Datagram(Datagram),
}

/// A blocking TCP connection and its state. Dropping it closes the connection.
pub struct Connection<S> {
    /// The program's state for this connection, which moves with it between workers.
    pub state: S,
    stream: Arc<TcpStream>,
}

impl<S> Read for Connection<S> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        (&*self.stream).read(buffer)
    }
}

impl<S> Write for Connection<S> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        (&*self.stream).write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Sends a TCP reset and wakes any thread that is blocked on the socket, without closing its descriptor.
fn reset(stream: &TcpStream) {
    if let Err(error) = rustix::net::connect_unspec(stream) {
        tracing::debug!(%error, "cannot reset a connection");
    }
}

/// Resets a connection that a panic drops, so that the client does not see an orderly end.
impl<S> Drop for Connection<S> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            reset(&self.stream);
        }
    }
}

/// A received datagram.
pub struct Datagram {
    /// The datagram's contents.
    pub payload: Vec<u8>,
    flow: SocketAddr,
    socket: Arc<UdpSocket>,
}

impl Datagram {
    /// Sends a datagram to the client.
    ///
    /// # Errors
    ///
    /// Fails if the payload is too large or the socket's buffer is full.
    pub fn reply(&self, payload: &[u8]) -> io::Result<()> {
        SockRef::from(&*self.socket).send_to(payload, &self.flow.into()).map(drop)
    }
}

impl<S: Default + Send + 'static> Workers<S> {
    /// Serves the TCP port and the UDP port named `port`, whichever the program declares.
    ///
    /// # Errors
    ///
    /// Fails if the program has no such port, or a loopback socket cannot be bound.
    pub async fn start(active: &Active, port: &str) -> io::Result<Self> {
        let declares = |ports: &[String]| ports.iter().any(|known| known == port);
        let tcp = declares(&active.spec.tcp_ports);
        let udp = declares(&active.spec.udp_ports);
        if !tcp && !udp {
            return Err(io::Error::other(format!("the program has no port {port:?}")));
        }
        let tenure = active.tenure.clone();
        let runtime = Handle::current();
        let volumes = active.spec.volumes.iter().filter_map(|name| active.volume(name));
        let volumes = volumes.map(crate::Volume::shared_stats).collect();
        let shared = Arc::new(Shared { pool: Mutex::new(Pool::new()), tenure, volumes, runtime });
        let loopback = (Ipv4Addr::LOCALHOST, 0).into();
        let mut backends = Vec::new();
        if tcp {
            let listener = relay::listen(loopback)?;
            backends.push(active.add_backend(Protocol::Tcp, port, listener.local_addr()?));
            shared.spawn(Arc::clone(&shared).accept(listener));
        }
        if udp {
            let socket = UdpSocket::bind(loopback).await?;
            backends.push(active.add_backend(Protocol::Udp, port, socket.local_addr()?));
            shared.spawn(Arc::clone(&shared).receive(Arc::new(socket)));
        }
        let dead_after = Duration::from_millis(active.spec.dead_after_ms);
        shared.runtime.spawn(Arc::clone(&shared).watch(backends, dead_after));
        Ok(Self(shared))
    }

    /// Registers a worker, for use by one thread.
    pub fn register(&self) -> Worker<S> {
        let wake = Arc::new(Condvar::new());
        let id = self.0.pool().register(Arc::clone(&wake), Instant::now());
        Worker { shared: Arc::clone(&self.0), id, wake }
    }
}

impl<S> Shared<S> {
    fn pool(&self) -> MutexGuard<'_, Pool<S>> {
        self.pool.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Runs a task until the generation ends.
    fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.runtime.spawn(self.tenure.generation.closed.clone().run_until_cancelled_owned(task));
    }
}

impl<S: Default + Send + 'static> Shared<S> {
    async fn accept(self: Arc<Self>, listener: TcpListener) {
        loop {
            let stream = relay::accept(&listener).await.0.into_std().and_then(|stream| {
                stream.set_nonblocking(false)?;
                stream.set_nodelay(true).map(|()| Arc::new(stream))
            });
            if let Ok(stream) = stream {
                let connection = Connection { state: S::default(), stream };
                self.pool().dispatch(Work::Connected(connection), None);
            }
        }
    }

    async fn receive(self: Arc<Self>, socket: Arc<UdpSocket>) {
        let mut buffer = vec![0; BUFFER_BYTES];
        loop {
            if let Ok((len, flow)) = socket.recv_from(&mut buffer).await {
                let payload = buffer[..len].to_vec();
                let socket = Arc::clone(&socket);
                self.pool().dispatch(Work::Datagram(Datagram { payload, flow, socket }), None);
            }
        }
    }

    async fn watch(self: Arc<Self>, backends: Vec<Arc<Backend>>, dead_after: Duration) {
        let closed = &self.tenure.generation.closed;
        let mut alive_at = Instant::now();
        while closed.run_until_cancelled(tokio::time::sleep(WATCH)).await.is_some() {
            let mut pool = self.pool();
            let now = Instant::now();
            let waits = self.volumes.iter().map(|stats| stats.in_flight.oldest_age(now));
            let is_stalled = waits.max().is_some_and(|wait| wait >= STALLED_AFTER);
            let is_throttled = self.volumes.iter().any(|stats| stats.is_held_by_limits());
            pool.inspect(now, is_stalled || is_throttled || self.tenure.is_storage_stalled());
            for backend in &backends {
                backend.set_available(pool.accepts());
            }
            if !pool.has_lost_all() {
                alive_at = now;
            } else if now - alive_at >= dead_after {
                self.tenure.fail("every worker has failed");
            }
        }
        self.pool().close();
    }
}

/// One thread's membership in [`Workers`]. Dropping it moves its traffic to the siblings.
pub struct Worker<S> {
    shared: Arc<Shared<S>>,
    id: u64,
    wake: Arc<Condvar>,
}

impl<S: Send + 'static> Worker<S> {
    /// Blocks until there is work, or returns `None` once the generation has ended.
    #[expect(clippy::should_implement_trait, reason = "a `for` loop would prevent calls to `park`")]
    pub fn next(&mut self) -> Option<Work<S>> {
        let mut pool = self.shared.pool();
        while !pool.is_closed() {
            if let Some(work) = pool.take(self.id, Instant::now()) {
                return Some(work);
            }
            pool = self.wake.wait(pool).unwrap_or_else(PoisonError::into_inner);
        }
        None
    }

    /// Reports that the thread is alive. Call this at least once a second during a long request.
    pub fn beat(&self) {
        self.shared.pool().beat(self.id, Instant::now());
    }

    /// Hands a connection back between requests. It returns as [`Work::Readable`], to this worker unless this
    /// worker has failed by then.
    #[allow(unsafe_code, reason = "registers a socket with the runtime")]
    pub fn park(&self, connection: Connection<S>) {
        self.shared.pool().let_go(self.id, &connection.stream);
        let shared = Arc::clone(&self.shared);
        let id = self.id;
        self.shared.spawn(async move {
            let stream = Arc::clone(&connection.stream);
            // SAFETY: the `Arc` keeps the same descriptor open for as long as it is registered.
            let watched = unsafe { AsyncFd::register_with_interest(stream, Interest::READABLE) };
            let Ok(watched) = watched else { return reset(&connection.stream) };
            drop(watched.readable().await);
            // Deregister before a worker can park the connection again.
            drop(watched);
            shared.pool().dispatch(Work::Readable(connection), Some(id));
        });
    }

    /// Stops giving this worker new connections and flows. It keeps those that it has.
    pub fn drain(&self) {
        self.shared.pool().drain(self.id);
    }
}

impl<S> Drop for Worker<S> {
    fn drop(&mut self) {
        self.shared.pool().remove(self.id);
    }
}
