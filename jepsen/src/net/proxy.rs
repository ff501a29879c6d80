//! TCP proxies in front of cluster processes, for machines without network namespaces. They can only delay,
//! throttle, stall and reset connections.
//!
//! A process listens at 127.0.0.1 and is reached at a loopback address of its own, on the same port.

use std::{
    collections::BTreeMap,
    io,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    sync::{
        Arc, Mutex,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use tidewater_launcher::{Daemon, Host, Relay};
use tokio::{
    io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _},
    net::{TcpListener, TcpStream},
    runtime::{Builder, Handle, Runtime},
    sync::{mpsc, watch},
    time::{Instant, sleep, sleep_until},
};

/// Size of one read from a socket.
const PIECE_BYTES: usize = 64 << 10;
/// Maximum number of queued buffers per direction of a connection.
const PIECES: usize = 64;
/// Unused time that a total rate credits to later buffers. It makes up for timers that fire late.
const BURST: Duration = Duration::from_millis(5);

/// The faults applied to a process's connections.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Passage {
    /// Added latency in each direction.
    pub delay: Duration,
    /// Rate limit for each direction of a connection.
    pub bytes_per_second: Option<u64>,
    /// Rate limit for each direction of all connections together.
    pub total_bytes_per_second: Option<u64>,
    /// Whether all traffic is stalled.
    pub is_shut: bool,
}

/// Fault state of one process's proxy.
#[derive(Debug)]
struct Proxy {
    passage: watch::Sender<Passage>,
    /// How often its connections were reset.
    resets: watch::Sender<u64>,
    /// Number of buffers delayed and connections reset.
    touched: AtomicU64,
    requests: Direction,
    replies: Direction,
}

/// One direction of all connections of a proxy.
#[derive(Debug, Default)]
struct Direction {
    /// When the total rate has paid for the buffers so far.
    free_at: Mutex<Option<Instant>>,
    forwarded_bytes: AtomicU64,
}

impl Direction {
    /// Queues a buffer that occupies the direction for `takes`, and returns when it has passed.
    fn reserve(&self, takes: Duration) -> Instant {
        let mut free_at = self.free_at.lock().expect("no panic while held");
        let earliest = Instant::now() - BURST;
        let starts_at = free_at.map_or(earliest, |at| at.max(earliest));
        *free_at.insert(starts_at + takes)
    }
}

/// A proxy in front of one server that is no part of a cluster. Dropping it closes its connections.
#[derive(Debug)]
pub struct Link {
    _runtime: Runtime,
    proxy: Arc<Proxy>,
    port: u16,
}

impl Link {
    /// Forwards a free port of 127.0.0.1 to `to`. Must not be called from async code.
    ///
    /// # Errors
    ///
    /// Fails if the runtime or the listener cannot be started.
    pub fn open(to: SocketAddr, passage: Passage) -> io::Result<Self> {
        let runtime = Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
        let listener = runtime.block_on(TcpListener::bind((Ipv4Addr::LOCALHOST, 0)))?;
        let port = listener.local_addr()?.port();
        let proxy = Arc::new(Proxy::new());
        proxy.passage.send_replace(passage);
        runtime.spawn(accept(listener, to, Arc::clone(&proxy)));
        Ok(Self { _runtime: runtime, proxy, port })
    }

    /// The port that clients connect to.
    pub fn port(&self) -> u16 {
        self.port
    }

    /// Changes the delay, the rates or the stall, also for open connections.
    pub fn set(&self, passage: Passage) {
        self.proxy.passage.send_replace(passage);
    }

    /// Resets every connection.
    pub fn reset(&self) {
        self.proxy.resets.send_modify(|resets| *resets += 1);
    }

    /// Bytes that were forwarded from the server to its clients.
    pub fn downloaded_bytes(&self) -> u64 {
        self.proxy.replies.forwarded_bytes.load(Ordering::Relaxed)
    }
}

/// Opens proxy listeners for the addresses that a cluster allocates.
#[derive(Debug)]
struct Opener {
    runtime: Handle,
    proxies: BTreeMap<IpAddr, Arc<Proxy>>,
}

/// A proxy for each process, until they are dropped.
#[derive(Debug)]
pub struct Proxies {
    /// Runs all proxy tasks. Dropping it closes the connections.
    _runtime: Runtime,
    daemons: BTreeMap<Daemon, IpAddr>,
    opener: Arc<Opener>,
}

impl Proxies {
    /// Proxies for the processes of a cluster that is yet to be started.
    ///
    /// # Errors
    ///
    /// Fails if the runtime cannot be started.
    pub fn new(daemons: impl IntoIterator<Item = Daemon>) -> io::Result<Self> {
        let runtime = Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
        let address = |at: u8| IpAddr::from(Ipv4Addr::new(127, 0, 1, at));
        let daemons: BTreeMap<_, _> =
            daemons.into_iter().zip(1..).map(|(daemon, at)| (daemon, address(at))).collect();
        let proxies = daemons.values().map(|address| (*address, Arc::new(Proxy::new()))).collect();
        let opener = Arc::new(Opener { runtime: runtime.handle().clone(), proxies });
        Ok(Self { _runtime: runtime, daemons, opener })
    }

    /// Where each process is reached and where it listens, for the cluster's specification.
    pub fn hosts(&self) -> BTreeMap<Daemon, Host> {
        let host = |(daemon, address): (&Daemon, &IpAddr)| {
            let listens = Some(Ipv4Addr::LOCALHOST.into());
            (*daemon, Host { address: *address, listens, namespace: None })
        };
        self.daemons.iter().map(host).collect()
    }

    /// The relay through which the cluster opens its proxied addresses.
    pub fn relay(&self) -> Arc<dyn Relay> {
        Arc::clone(&self.opener) as Arc<dyn Relay>
    }

    fn proxy(&self, daemon: Daemon) -> Option<&Arc<Proxy>> {
        self.opener.proxies.get(self.daemons.get(&daemon)?)
    }

    /// Sets the faults for the connections of `daemon`.
    pub fn set(&self, daemon: Daemon, passage: Passage) {
        if let Some(proxy) = self.proxy(daemon) {
            proxy.passage.send_replace(passage);
        }
    }

    /// Resets every connection of `daemon`; it may have new ones at once.
    pub fn reset(&self, daemon: Daemon) {
        if let Some(proxy) = self.proxy(daemon) {
            proxy.resets.send_modify(|resets| *resets += 1);
        }
    }

    /// Reverts all proxy faults.
    pub fn heal(&self) {
        self.daemons.keys().for_each(|daemon| self.set(*daemon, Passage::default()));
    }

    /// Total number of buffers delayed and connections reset.
    pub fn touched(&self) -> u64 {
        self.opener.proxies.values().map(|proxy| proxy.touched.load(Ordering::Relaxed)).sum()
    }
}

impl Relay for Opener {
    fn open(&self, from: SocketAddr, to: SocketAddr) -> io::Result<()> {
        let proxy = self.proxies.get(&from.ip()).ok_or(io::ErrorKind::AddrNotAvailable)?;
        let listener = self.runtime.block_on(TcpListener::bind(from))?;
        self.runtime.spawn(accept(listener, to, Arc::clone(proxy)));
        Ok(())
    }
}

async fn accept(listener: TcpListener, to: SocketAddr, proxy: Arc<Proxy>) {
    loop {
        match listener.accept().await {
            Ok((near, _)) => drop(tokio::spawn(carry(near, to, Arc::clone(&proxy)))),
            // Possibly out of file descriptors. Wait for other connections to close.
            Err(_) => sleep(Duration::from_millis(10)).await,
        }
    }
}

/// Forwards one connection until it closes or is reset.
async fn carry(mut near: TcpStream, to: SocketAddr, proxy: Arc<Proxy>) {
    let mut resets = proxy.resets.subscribe();
    let connected = TcpStream::connect(to).await;
    if let Ok(mut far) = connected {
        for stream in [&near, &far] {
            // Nagle's algorithm would delay small messages.
            let _ = stream.set_nodelay(true);
        }
        let (near_in, near_out) = near.split();
        let (far_in, far_out) = far.split();
        let requests = pass(near_in, far_out, &proxy, &proxy.requests);
        let replies = pass(far_in, near_out, &proxy, &proxy.replies);
        let both = async { tokio::join!(requests, replies) };
        let was_reset = tokio::select! {
            _ = both => false,
            _ = resets.changed() => true,
        };
        if !was_reset {
            return;
        }
        proxy.touched.fetch_add(1, Ordering::Relaxed);
        // Ignore errors: the socket is closed either way.
        let _ = far.set_zero_linger();
    }
    // Reset the caller. If the target is down, this is the closest match to a refused connection.
    let _ = near.set_zero_linger();
}

/// One direction of a connection.
async fn pass(
    mut from: impl AsyncRead + Unpin,
    mut to: impl AsyncWrite + Unpin,
    proxy: &Proxy,
    direction: &Direction,
) {
    let (queue, mut pieces) = mpsc::channel::<(Instant, Vec<u8>)>(PIECES);
    let take = async move {
        loop {
            let mut piece = vec![0; PIECE_BYTES];
            let Ok(read @ 1..) = from.read(&mut piece).await else { return };
            piece.truncate(read);
            let due = Instant::now() + proxy.passage.borrow().delay;
            if queue.send((due, piece)).await.is_err() {
                return;
            }
        }
    };
    let give = async move {
        while let Some((due, piece)) = pieces.recv().await {
            proxy.hold(due, piece.len(), direction).await;
            direction.forwarded_bytes.fetch_add(piece.len() as u64, Ordering::Relaxed);
            if to.write_all(&piece).await.is_err() {
                return;
            }
        }
        // Half-close, so that the other direction continues.
        let _ = to.shutdown().await;
    };
    tokio::join!(take, give);
}

impl Proxy {
    fn new() -> Self {
        let passage = watch::Sender::new(Passage::default());
        let resets = watch::Sender::new(0);
        let (requests, replies) = Default::default();
        Self { passage, resets, touched: AtomicU64::new(0), requests, replies }
    }

    /// Waits out the delay, rate limit and stall for a buffer of `bytes`.
    async fn hold(&self, due: Instant, bytes: usize, direction: &Direction) {
        let mut passages = self.passage.subscribe();
        let passage = *passages.borrow_and_update();
        if passage == Passage::default() && due <= Instant::now() {
            return;
        }
        self.touched.fetch_add(1, Ordering::Relaxed);
        sleep_until(due).await;
        let takes = |rate: u64| Duration::from_secs_f64(bytes as f64 / rate.max(1) as f64);
        let alone = passage.bytes_per_second.map(|rate| Instant::now() + takes(rate));
        let shared = passage.total_bytes_per_second.map(|rate| direction.reserve(takes(rate)));
        if let Some(until) = alone.max(shared).filter(|until| *until > Instant::now()) {
            // Stop waiting early if the settings change.
            let _ = tokio::time::timeout_at(until, passages.wait_for(|now| *now != passage)).await;
        }
        // Cannot fail, because `self` owns the sender.
        let _ = passages.wait_for(|now| !now.is_shut).await;
    }
}
