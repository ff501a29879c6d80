//! Probes the paths to other chunkservers, as the meta leader orders (docs/internals/reachability.md).

use std::{
    cell::{Cell, RefCell},
    collections::BTreeSet,
    io,
    net::SocketAddr,
};

use futures::{StreamExt as _, future::join_all, stream::FuturesUnordered};
use tidewater_proto::{
    frame::Frame,
    header::VERSION,
    ids::ServerId,
    link::{self, LinkError},
    probe::{self, PADDING_BYTES, THOROUGH_FOR},
    record::ServerAddress,
    rpc::{self, PathFault},
    socket::Socket,
    tls, transport,
};
use tokio::{sync::Notify, time::Instant};

/// The limit of a probe's first exchange, in steps of 100 ms. It stays below TCP's first retransmission of a SYN, so that a
/// lossy path fails some of its probes.
const STEPS: u32 = 9;
/// Servers probed at a time (INV-BOUND). The leader repeats an order that gets no result.
const TARGETS_MAX: usize = 32;

/// The probes that are ordered, running or finished.
pub(super) struct Prober {
    cluster: String,
    ordered: RefCell<Vec<ServerAddress>>,
    wake: Notify,
    /// The servers whose probes are ordered or running.
    targets: RefCell<BTreeSet<ServerId>>,
    results: RefCell<Vec<rpc::ProbeResult>>,
    /// When a shard or a probe last saw corruption. The fault may be this host's, so all probes become thorough.
    corrupted_at: Cell<Option<Instant>>,
}

impl Prober {
    pub(super) fn new(cluster: String) -> Self {
        Self {
            cluster,
            ordered: RefCell::default(),
            wake: Notify::new(),
            targets: RefCell::default(),
            results: RefCell::default(),
            corrupted_at: Cell::default(),
        }
    }

    /// Starts a probe of each of `servers` that has an entry in `addresses`, unless one is running.
    pub(super) fn order(&self, servers: &[u64], addresses: &[rpc::ServerAddress]) {
        let mut targets = self.targets.borrow_mut();
        for server in servers {
            let address = addresses.iter().find(|address| address.server == *server);
            let Some(Ok(address)) = address.map(ServerAddress::try_from) else { continue };
            if targets.len() < TARGETS_MAX && targets.insert(address.server) {
                self.ordered.borrow_mut().push(address);
                self.wake.notify_one();
            }
        }
    }

    /// Adds the finished probes to the shards' `report`, and takes note of the corruption that the shards have seen.
    pub(super) fn complete(&self, report: &mut rpc::PathReport) {
        if report.damaged {
            self.corrupted_at.set(Some(Instant::now()));
        }
        report.results = self.results.take();
    }

    /// Runs the probes until dropped.
    pub(super) async fn run(&self) {
        let mut running = FuturesUnordered::new();
        loop {
            tokio::select! {
                () = self.wake.notified() => {
                    running.extend(self.ordered.take().into_iter().map(|target| self.probe(target)));
                }
                Some(()) = running.next() => {}
            }
        }
    }

    /// Probes every shard, because a firewall may block a single port.
    async fn probe(&self, target: ServerAddress) {
        let server = target.server;
        let shards = target.shards.iter().enumerate().map(|(shard, &address)| async move {
            let fault = self.probe_shard(server, shard, address).await;
            rpc::ProbeResult { server: server.0, fault: fault.into(), port: address.port().into() }
        });
        let results = join_all(shards).await;
        let failed = results.into_iter().find(|result| result.fault() != PathFault::None);
        let result = failed.unwrap_or(rpc::ProbeResult { server: server.0, ..Default::default() });
        self.targets.borrow_mut().remove(&server);
        self.results.borrow_mut().push(result);
    }

    async fn probe_shard(&self, server: ServerId, shard: usize, address: SocketAddr) -> PathFault {
        let is_connected = Cell::new(false);
        let exchange = async |padding_bytes: usize| -> Result<rpc::Welcome, LinkError> {
            let socket = Socket::connect(address).await?;
            is_connected.set(true);
            self.exchange(socket, padding_bytes).await
        };
        let outcome = probe::within(STEPS, exchange(PADDING_BYTES)).await;
        let is_thorough = self.corrupted_at.get().is_some_and(|at| at.elapsed() < THOROUGH_FOR);
        if Box::pin(probe::finds_corruption(outcome.as_ref().err(), is_thorough, exchange)).await {
            self.corrupted_at.set(Some(Instant::now()));
            return PathFault::Corrupt;
        }
        match outcome {
            Ok(welcome) if welcome.is_from(server, shard) => PathFault::None,
            Ok(_) => PathFault::OtherServer,
            Err(_) if is_connected.get() => PathFault::NoReply,
            Err(LinkError::Io(error)) if error.kind() == io::ErrorKind::ConnectionRefused => {
                PathFault::Refused
            }
            Err(_) => PathFault::NoConnection,
        }
    }

    /// Sends a padded `Hello` without an identity. The shard refuses it, and returns the padding.
    async fn exchange(
        &self,
        socket: Socket,
        padding_bytes: usize,
    ) -> Result<rpc::Welcome, LinkError> {
        let credentials = tls::current().map_err(io::Error::other)?;
        let (input, output) = transport::start(socket, credentials.as_ref()).await?;
        let (mut reader, sender, writer) = link::over(input, output);
        let hello = rpc::Hello {
            version: VERSION.into(),
            cluster: self.cluster.clone(),
            ..rpc::Hello::default()
        };
        sender.send(&Frame::Hello(hello.padded(padding_bytes)));
        let reply = tokio::select! {
            reply = reader.next() => reply,
            Err(error) = writer.run() => Err(error),
        };
        match reply? {
            Some(Frame::Welcome(welcome)) => Ok(welcome),
            _ => Err(LinkError::Io(io::ErrorKind::UnexpectedEof.into())),
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;

    use super::*;

    /// Answers one handshake as the first shard of `server`.
    async fn answer(listener: TcpListener, server: u64) {
        let (stream, _) = listener.accept().await.expect("a probe");
        let (mut reader, sender, writer) = link::split(Socket::Tcp(stream)).expect("a socket");
        let Ok(Some(Frame::Hello(hello))) = reader.next().await else { panic!("no handshake") };
        assert!(hello.who.is_none() && hello.padding.len() > 9_000, "a padded, anonymous hello");
        sender.send(&Frame::Welcome(rpc::Welcome { server, shard: 1, ..Default::default() }));
        sender.close();
        writer.run().await.expect("sent");
    }

    async fn listen() -> (TcpListener, SocketAddr) {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let address = listener.local_addr().expect("bound");
        (listener, address)
    }

    /// Probes server 2 at `shards`, and returns the fault and its port.
    async fn probe(shards: &[SocketAddr]) -> (PathFault, u32) {
        let prober = Prober::new("cluster".to_owned());
        let target =
            ServerAddress { server: ServerId(2), control: shards[0], shards: shards.to_vec() };
        prober.probe(target).await;
        let results = prober.results.take();
        (results[0].fault(), results[0].port)
    }

    #[tokio::test]
    async fn a_probe_reports_how_and_on_which_port_it_failed() {
        let (listener, address) = listen().await;
        let ((), found) = tokio::join!(answer(listener, 2), probe(std::slice::from_ref(&address)));
        assert_eq!(found, (PathFault::None, 0));

        let (listener, address) = listen().await;
        let ((), found) = tokio::join!(answer(listener, 3), probe(std::slice::from_ref(&address)));
        assert_eq!(found, (PathFault::OtherServer, address.port().into()));

        let (listener, first) = listen().await;
        let (_silent, second) = listen().await;
        let shards = [first, second];
        let ((), found) = tokio::join!(answer(listener, 2), probe(&shards));
        assert_eq!(found, (PathFault::NoReply, second.port().into()));

        // A socket that is bound but does not listen refuses connections, and keeps its port.
        let bound = tokio::net::TcpSocket::new_v4().expect("a socket");
        bound.bind(([127, 0, 0, 1], 0).into()).expect("a port");
        let address = bound.local_addr().expect("bound");
        assert_eq!(probe(&[address]).await, (PathFault::Refused, address.port().into()));
    }
}
