//! The UDP side of a gate.

use std::{
    io,
    net::SocketAddr,
    sync::Arc,
    time::{Duration, Instant},
};

use socket2::SockRef;
use tokio::{io::Interest, net::UdpSocket, time::interval};
use tokio_util::{sync::CancellationToken, task::AbortOnDropHandle};

use super::gate::{Gate, Generation};
use crate::relay::{
    self, BUFFER_BYTES, cipher,
    flows::Flows,
    wire::{Header, Kind},
};

/// The redirector at the other end of a flow.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct Sender {
    address: SocketAddr,
    /// Selects the redirector's keys. `None` in plaintext.
    id: Option<u64>,
}

/// The gate's UDP socket.
struct Port {
    gate: Arc<Gate>,
    socket: UdpSocket,
}

pub(super) async fn serve(gate: Arc<Gate>, socket: UdpSocket, max_flows: usize) {
    let port = Arc::new(Port { gate, socket });
    let mut buffer = vec![0; BUFFER_BYTES];
    let mut flows = Flows::new(max_flows);
    let mut sweep = interval(Duration::from_secs(1));
    loop {
        let (len, address) = tokio::select! {
            received = port.socket.recv_from(&mut buffer) => match received {
                Ok(received) => received,
                Err(_) => continue,
            },
            _ = sweep.tick() => {
                flows.expire(Instant::now());
                continue;
            }
        };
        let sender = Sender { address, id: cipher::redirector_of(&buffer[..len]) };
        let opened = port.open(sender, &mut buffer[..len]);
        let Some((header, payload)) = opened.and_then(Header::decode) else { continue };
        let generation = port.gate.admit(&header).filter(|_| header.kind == Kind::Datagram);
        let Some(generation) = generation else { continue };
        let key = (sender, header.generation, header.flow);
        let now = Instant::now();
        if flows.touch(key, now).is_none_or(|flow: &Flow| flow.reset.is_cancelled()) {
            match Flow::bind(generation, &header, Arc::clone(&port), sender) {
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

impl Port {
    /// Returns the plaintext of a datagram that the gate accepts from `sender`.
    fn open<'a>(&self, sender: Sender, datagram: &'a mut [u8]) -> Option<&'a [u8]> {
        match sender.id {
            Some(id) => self.gate.ciphers.get(id)?.open(datagram),
            None if self.gate.security.requires_tls() => None,
            None => Some(datagram),
        }
    }

    /// Drops the reply if the redirector has lost its access since it created the flow.
    fn reply(&self, sender: Sender, reply: &[u8]) {
        let send = |datagram: &[u8]| drop(self.socket.try_send_to(datagram, sender.address));
        match sender.id {
            Some(id) => {
                if let Some(cipher) = self.gate.ciphers.get(id) {
                    send(&cipher.seal(reply));
                }
            }
            None if self.gate.security.requires_tls() => {}
            None => send(reply),
        }
    }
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
        port: Arc<Port>,
        sender: Sender,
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
                            port.reply(sender, &buffer[..header.len() + len]);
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
