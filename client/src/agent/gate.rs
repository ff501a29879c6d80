//! The gate: forwards redirectors' traffic to the program while its generation holds the lease (INV-GATE).

use std::{
    io,
    net::SocketAddr,
    sync::Arc,
    time::{Duration, Instant},
};

use socket2::SockRef;
use tidewater_proto::gate_lease::RENEW_MS;
use tokio::{
    io::{AsyncWriteExt as _, Interest},
    net::{TcpListener, TcpStream, UdpSocket},
    sync::{OwnedSemaphorePermit, Semaphore, watch},
    time::{interval, sleep, timeout},
};
use tokio_util::{sync::CancellationToken, task::AbortOnDropHandle};

use super::backend::{Backends, Protocol};
use crate::relay::{
    self, BUFFER_BYTES,
    flows::Flows,
    lease::Lease,
    pump,
    wire::{ACCEPTED, Header, Kind},
};

/// Connections that have yet to send their header.
const HANDSHAKES_MAX: usize = 1_024;
const REDIRECTORS_MAX: usize = 1_024;
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
const BACKEND_TIMEOUT: Duration = Duration::from_secs(1);

/// The gate's state for one promotion.
#[derive(Debug, Default)]
pub(super) struct Generation {
    pub(super) number: u64,
    pub(super) lease: Lease,
    pub(super) backends: Backends,
    pub(super) closed: CancellationToken,
}

impl Generation {
    /// Closes the gate permanently and resets its connections.
    pub(super) fn close(&self) {
        self.lease.close();
        self.closed.cancel();
    }
}

pub(super) struct Gate {
    program: String,
    pub(super) current: watch::Sender<Arc<Generation>>,
    connections: Semaphore,
    redirectors: Semaphore,
}

impl Gate {
    pub(super) fn new(program: String, max_connections: usize) -> Self {
        Self {
            program,
            current: watch::Sender::default(),
            connections: Semaphore::new(max_connections.min(Semaphore::MAX_PERMITS)),
            redirectors: Semaphore::new(REDIRECTORS_MAX),
        }
    }

    /// Returns the generation that a redirector named, if its gate is open (INV-FLOW).
    fn admit(&self, header: &Header) -> Option<Arc<Generation>> {
        let current = self.current.borrow();
        (current.number == header.generation && current.lease.is_open()).then(|| current.clone())
    }

    pub(super) async fn serve_tcp(self: Arc<Self>, listener: TcpListener, stop: CancellationToken) {
        let handshakes = Arc::new(Semaphore::new(HANDSHAKES_MAX));
        while let Ok(handshake) = Arc::clone(&handshakes).acquire_owned().await {
            let (stream, peer) = relay::accept(&listener).await;
            let gate = Arc::clone(&self);
            let stop = stop.clone();
            tokio::spawn(async move {
                if let Err(error) = gate.connection(stream, handshake, &stop).await {
                    tracing::debug!(%peer, %error, "gate connection ended");
                }
            });
        }
    }

    async fn connection(
        &self,
        mut stream: TcpStream,
        handshake: OwnedSemaphorePermit,
        stop: &CancellationToken,
    ) -> io::Result<()> {
        pump::prepare(&stream)?;
        let header = Box::pin(timeout(HANDSHAKE_TIMEOUT, Header::read(&mut stream))).await??;
        drop(handshake);
        if header.kind == Kind::Status && header.name == self.program {
            let _permit = self.redirectors.try_acquire().map_err(io::Error::other)?;
            return Box::pin(stop.run_until_cancelled(self.announce(stream)))
                .await
                .unwrap_or(Ok(()));
        }
        let generation = self.admit(&header).filter(|_| header.kind == Kind::Connect);
        let generation = generation.ok_or(io::ErrorKind::ConnectionRefused)?;
        let _permit = self.connections.try_acquire().map_err(io::Error::other)?;
        let (mut program, reset) = Box::pin(connect(&generation, &header)).await?;
        stream.write_all(&[ACCEPTED]).await?;
        tokio::select! {
            ended = pump::splice(&mut stream, &mut program, Some(&generation.lease)) => ended,
            () = generation.closed.cancelled() => Ok(()),
            () = reset.cancelled() => Ok(()),
        }
    }

    async fn announce(&self, mut stream: TcpStream) -> io::Result<()> {
        let mut current = self.current.subscribe();
        loop {
            let generation = current.borrow_and_update().clone();
            let is_open = generation.lease.is_open();
            stream.write_u64(if is_open { generation.number } else { 0 }).await?;
            tokio::select! {
                () = sleep(Duration::from_millis(RENEW_MS)) => {}
                () = generation.lease.opened(), if !is_open => {}
                _ = current.changed() => {}
            }
        }
    }

    pub(super) async fn serve_udp(self: Arc<Self>, socket: UdpSocket, max_flows: usize) {
        let socket = Arc::new(socket);
        let mut buffer = vec![0; BUFFER_BYTES];
        let mut flows = Flows::new(max_flows);
        let mut sweep = interval(Duration::from_secs(1));
        loop {
            let (len, redirector) = tokio::select! {
                received = socket.recv_from(&mut buffer) => match received {
                    Ok(received) => received,
                    Err(_) => continue,
                },
                _ = sweep.tick() => {
                    flows.expire(Instant::now());
                    continue;
                }
            };
            let Some((header, payload)) = Header::decode(&buffer[..len]) else { continue };
            let generation = self.admit(&header).filter(|_| header.kind == Kind::Datagram);
            let Some(generation) = generation else { continue };
            let key = (redirector, header.generation, header.flow);
            let now = Instant::now();
            if flows.touch(key, now).is_none_or(|flow: &Flow| flow.reset.is_cancelled()) {
                match Flow::bind(generation, &header, Arc::clone(&socket), redirector) {
                    Ok(flow) => flows.insert(key, flow, now),
                    Err(error) => {
                        tracing::debug!(%error, "datagram dropped");
                        continue;
                    }
                }
            }
            // A direct send, because tokio treats a new socket as unwritable until its first poll.
            drop(flows.peek(&key).map(|flow| SockRef::from(&*flow.program).send(payload)));
        }
    }
}

/// Connects to the first backend that accepts. Nothing has been forwarded yet, so trying another is safe.
async fn connect(
    generation: &Generation,
    header: &Header,
) -> io::Result<(TcpStream, CancellationToken)> {
    for backend in generation.backends.choose(&header.name, false) {
        let reset = backend.traffic();
        if let Ok(Ok(mut stream)) =
            timeout(BACKEND_TIMEOUT, TcpStream::connect(backend.address)).await
        {
            pump::prepare(&stream)?;
            if backend.protocol == Protocol::TcpProxyV2 {
                stream.write_all(&header.proxy_v2()).await?;
            }
            return Ok((stream, reset));
        }
    }
    Err(io::Error::other(format!("no backend of port {:?} accepts", header.name)))
}

/// A UDP flow's socket to the program, and the task that returns its replies.
struct Flow {
    program: Arc<UdpSocket>,
    reset: CancellationToken,
    _replies: AbortOnDropHandle<Option<()>>,
}

impl Flow {
    fn bind(
        generation: Arc<Generation>,
        header: &Header,
        gate: Arc<UdpSocket>,
        redirector: SocketAddr,
    ) -> io::Result<Self> {
        let backends = generation.backends.choose(&header.name, true);
        let backend = backends.first().ok_or(io::ErrorKind::ConnectionRefused)?;
        let program = Arc::new(relay::connect_udp(backend.address)?);
        let reset = backend.traffic();
        let from = Arc::clone(&program);
        let header = header.encode();
        let replies = async move {
            loop {
                let reply = || {
                    relay::with_buffer(|buffer| {
                        buffer[..header.len()].copy_from_slice(&header);
                        let body = &mut buffer[header.len()..];
                        let (len, _) =
                            rustix::net::recv(&*from, body, rustix::net::RecvFlags::empty())?;
                        // INV-GATE: the lease is checked after the read.
                        if generation.lease.is_open() {
                            drop(gate.try_send_to(&buffer[..header.len() + len], redirector));
                        }
                        Ok(())
                    })
                };
                // An error reports an ICMP message about an earlier datagram, and the flow continues.
                drop(from.async_io(Interest::READABLE, reply).await);
            }
        };
        let replies = tokio::spawn(reset.clone().run_until_cancelled_owned(replies));
        Ok(Self { program, reset, _replies: AbortOnDropHandle::new(replies) })
    }
}
