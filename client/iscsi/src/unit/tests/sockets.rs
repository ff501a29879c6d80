//! A portal and a unit on real sockets, with devices in memory.

use std::sync::{
    Arc, Mutex,
    atomic::{AtomicBool, Ordering::SeqCst},
};

use bytes::BytesMut;
use futures::{FutureExt as _, future::BoxFuture};
use tidewater_client::{
    BlockDevice, BlockDeviceExt as _, BlockError, DeviceInfo, Io, IoDone, Kind, MemDevice, Outcome,
    gateway::Export,
};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{TcpListener, TcpStream},
    sync::{mpsc, oneshot},
    task::{LocalSet, spawn_local},
    time::timeout,
};
use tokio_util::sync::CancellationToken;

use super::*;
use crate::{
    Directory, Listing, Refusal, Route, Unit, UnitConfig,
    scsi::Sense,
    transport::tests::{TO_FULL_FEATURE, login_request},
    unit::driver,
};

/// How long a test watches for something that must not happen.
const QUIET: Duration = Duration::from_millis(100);

/// Lets the test decide when, and with which failure, each write ends.
struct Gated {
    device: MemDevice,
    writes: mpsc::UnboundedSender<oneshot::Sender<Option<Kind>>>,
}

impl BlockDevice for Gated {
    fn info(&self) -> DeviceInfo {
        self.device.info()
    }

    fn submit(&self, io: Io) -> impl Future<Output = Result<IoDone, BlockError>> + Send + 'static {
        let (device, writes) = (self.device.clone(), self.writes.clone());
        async move {
            if let Io::Write { fua, .. } = io {
                assert!(fua, "a failover would lose the write");
                let (decide, decision) = oneshot::channel();
                writes.send(decide).expect("the test runs");
                if let Some(kind) = decision.await.expect("decided") {
                    return Err(BlockError {
                        kind,
                        outcome: Outcome::NotApplied,
                        offset: 0,
                        len: 0,
                        tries: 1,
                    });
                }
            }
            device.submit(io).await
        }
    }
}

/// Knows the target "here", and redirects all others.
struct Fixed {
    unit: Unit,
    /// How many more calls of `route` succeed.
    routes: Mutex<u32>,
}

impl Directory for Fixed {
    fn discover(&self, _: &Peer) -> Vec<Listing> {
        Vec::new()
    }

    fn settle<'a>(&'a self, _: &'a str, _: &'a Peer) -> BoxFuture<'a, ()> {
        async {}.boxed()
    }

    fn route(&self, target: &str, peer: &Peer) -> Route {
        let mut routes = self.routes.lock().expect("not poisoned");
        let Some(left) = routes.checked_sub(1) else { return Route::Refused(Refusal::Forbidden) };
        *routes = left;
        if target == "here" {
            Route::Here { unit: self.unit.clone(), credentials: None }
        } else {
            Route::Moved(peer.portal)
        }
    }

    fn admit<'a>(&'a self, _: &'a str, _: &'a Peer) -> BoxFuture<'a, Result<(), Refusal>> {
        async { Ok(()) }.boxed()
    }
}

struct Served {
    portal: SocketAddr,
    directory: Arc<Fixed>,
    device: MemDevice,
    writes: mpsc::UnboundedReceiver<oneshot::Sender<Option<Kind>>>,
    is_serving: Arc<AtomicBool>,
    lost: CancellationToken,
}

async fn serve(test: impl AsyncFnOnce(Served)) {
    let device = MemDevice::new(SIZE_BYTES);
    let (gate, writes) = mpsc::unbounded_channel();
    let state = Gated { device: MemDevice::new(RESERVATION_BYTES), writes: gate.clone() };
    let export = Export::new("", "", Gated { device: device.clone(), writes: gate });
    let is_serving = Arc::new(AtomicBool::new(true));
    let lease = Arc::clone(&is_serving);
    let lost = CancellationToken::new();
    let config = UnitConfig {
        target: "here".to_owned(),
        cluster_id: String::new(),
        volume_id: 1,
        size_bytes: SIZE_BYTES,
        is_serving: Box::new(move || lease.load(SeqCst)),
        lost: lost.clone(),
    };
    let (unit, target, controls) = Unit::load(config, &state).await.expect("loaded");
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("bound");
    let portal = listener.local_addr().expect("an address");
    let directory = Arc::new(Fixed { unit, routes: Mutex::new(u32::MAX) });
    let all = async {
        spawn_local(driver::run(target, controls, export, state));
        spawn_local(crate::serve(listener, Arc::clone(&directory) as _));
        test(Served { portal, directory, device, writes, is_serving, lost }).await;
    };
    timeout(Duration::from_mins(1), LocalSet::new().run_until(all)).await.expect("the test ends");
}

struct Client {
    stream: TcpStream,
    inbox: Inbox,
    digests: Digests,
}

impl Client {
    /// Returns the client and the response to its login, which asks for both digests.
    async fn connect(portal: SocketAddr, initiator: &str, target: &str) -> (Self, Option<Pdu>) {
        let stream = TcpStream::connect(portal).await.expect("connected");
        let mut client = Self { stream, inbox: Inbox::new(), digests: Digests::default() };
        let keys = format!(
            "InitiatorName={initiator} TargetName={target} HeaderDigest=CRC32C DataDigest=CRC32C"
        );
        let Pdu { header, data } = login_request(TO_FULL_FEATURE, 1, &keys);
        client.send(header, &data).await;
        let response = client.receive().await;
        client.digests = Digests { header: true, data: true };
        client.inbox.configure(client.digests, 8192);
        (client, response)
    }

    async fn open(portal: SocketAddr, initiator: &str) -> Self {
        let (mut client, _) = Self::connect(portal, initiator, "here").await;
        client.send(command(0, SIMPLE, 0, &[0]), &[]).await;
        assert_eq!(client.receive().await.expect("a response").data[2..], Sense::POWER_ON.encode());
        client
    }

    /// Sends an immediate request, which needs no number.
    async fn send(&mut self, mut header: Header, data: &[u8]) {
        header.0[0] |= IMMEDIATE;
        self.stream.write_all(&encode(header, data, self.digests)).await.expect("sent");
    }

    /// Returns the next PDU other than a NOP, or `None` if the connection has closed.
    async fn receive(&mut self) -> Option<Pdu> {
        loop {
            match self.inbox.next(|_| BytesMut::new()).expect("valid") {
                Some(pdu) if pdu.header.opcode() != opcode::NOP_IN => return Some(pdu),
                Some(_) => {}
                None => drop(
                    self.stream
                        .read_buf(&mut self.inbox.space())
                        .await
                        .ok()
                        .filter(|&bytes| bytes > 0)?,
                ),
            }
        }
    }
}

impl Served {
    /// Sends a write, and waits until it has reached the device.
    async fn start_write(&mut self, client: &mut Client) -> oneshot::Sender<Option<Kind>> {
        client.send(write(1, 0, 1), &[7; 512]).await;
        self.writes.recv().await.expect("a write")
    }
}

#[tokio::test]
async fn a_status_is_held_while_the_lease_is_closed_and_dropped_when_it_is_lost() {
    serve(async |served| {
        let mut client = Client::open(served.portal, "a").await;
        served.is_serving.store(false, SeqCst);
        client.send(command(1, SIMPLE, 0, &[0]), &[]).await;
        assert!(timeout(QUIET, client.receive()).await.is_err());
        served.is_serving.store(true, SeqCst);
        assert_eq!(client.receive().await.expect("the status").header.0[3], GOOD);
        served.is_serving.store(false, SeqCst);
        client.send(command(2, SIMPLE, 0, &[0]), &[]).await;
        served.lost.cancel();
        assert!(client.receive().await.is_none());
    })
    .await;
}

#[tokio::test]
async fn a_full_cluster_is_reported_and_fencing_is_not() {
    serve(async |mut served| {
        let mut client = Client::open(served.portal, "a").await;
        served.start_write(&mut client).await.send(Some(Kind::NoSpace)).expect("waits");
        assert_eq!(
            client.receive().await.expect("a status").data[2..],
            Sense::SPACE_ALLOCATION_FAILED.encode()
        );
        served.start_write(&mut client).await.send(Some(Kind::Fenced)).expect("waits");
        assert!(client.receive().await.is_none());
        assert!(Client::connect(served.portal, "a", "here").await.1.is_none());
    })
    .await;
}

#[tokio::test]
async fn evicting_and_stopping_wait_for_started_writes() {
    serve(async |mut served| {
        let unit = served.directory.unit.clone();
        for (name, mut ending) in [("a", unit.evict("A").boxed()), ("b", unit.stop().boxed())] {
            served.device.write_at(0, vec![0; 512]).await.expect("cleared");
            let mut client = Client::open(served.portal, name).await;
            let write = served.start_write(&mut client).await;
            assert!(timeout(QUIET, &mut ending).await.is_err());
            assert!(client.receive().await.is_none());
            write.send(None).expect("waits");
            ending.await;
            assert_eq!(served.device.read_at(0, 512).await.expect("read"), vec![7; 512]);
        }
    })
    .await;
}

#[tokio::test]
async fn a_login_that_is_denied_on_its_way_to_the_unit_gets_no_session() {
    serve(async |served| {
        let mut statuses = Vec::new();
        for routes in 0..4 {
            *served.directory.routes.lock().expect("not poisoned") = routes;
            let (_, response) = Client::connect(served.portal, "a", "here").await;
            statuses.push(response.map(|pdu| pdu.header.get(field::LOGIN_STATUS) >> 16));
        }
        assert_eq!(statuses, [Some(0x0202), Some(0x0202), None, Some(0)]);
    })
    .await;
}

#[tokio::test]
async fn a_redirection_or_a_bad_pdu_ends_only_its_own_connection() {
    serve(async |served| {
        let mut bystander = Client::open(served.portal, "a").await;
        let (mut moved, response) = Client::connect(served.portal, "b", "elsewhere").await;
        assert_eq!(
            response.expect("redirected").data,
            format!("TargetAddress={},1\0", served.portal)
        );
        assert!(moved.receive().await.is_none());
        let mut broken = Client::open(served.portal, "b").await;
        broken.stream.write_all(&[0xff; 64]).await.expect("sent");
        assert!(broken.receive().await.is_none());
        bystander.send(read(1, 0, 1), &[]).await;
        assert_eq!(bystander.receive().await.expect("data").data, vec![0; 512]);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_connection_that_never_logs_in_is_closed() {
    serve(async |served| {
        let mut stream = TcpStream::connect(served.portal).await.expect("connected");
        // The clock advances in small steps, so that the socket's events arrive in between.
        while timeout(QUIET, stream.read_u8()).await.is_err() {}
    })
    .await;
}
