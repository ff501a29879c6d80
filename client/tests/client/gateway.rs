//! The gateway over devices in memory, with a client that speaks raw NBD.

use std::{
    cell::Cell,
    collections::BTreeSet,
    future::Future,
    net::SocketAddr,
    rc::Rc,
    sync::{Arc, Mutex},
    time::Duration,
};

use tidewater_client::{
    BlockDevice, BlockDeviceExt as _, BlockError, DeviceInfo, Io, IoDone, Kind, LocalBlockDevice,
    MemDevice, Outcome,
    gateway::{Export, GatewayMetrics, Listeners, Server},
};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{TcpStream, UnixStream},
    sync::Semaphore,
    task::{LocalSet, spawn_local},
    time::{sleep, timeout},
};
use tokio_util::sync::CancellationToken;

use crate::raw::{Client, DEADLINE, READ, WRITE};

const DISCONNECT: u16 = 2;
const FLUSH: u16 = 3;
const CACHE: u16 = 5;
const CAN_MULTI_CONN: u16 = 1 << 8;

/// A device that blocks operations at offset [`GATED`] until given a permit, and records flushes.
#[derive(Clone)]
struct Gated {
    inner: MemDevice,
    gate: Arc<Semaphore>,
    waiting: Arc<Semaphore>,
    /// Contents of the first sector at the last flush.
    flushed: Arc<Mutex<Vec<u8>>>,
}

const GATED: u64 = 1 << 20;
/// The gateway's limit on in-flight requests per connection.
const REQUESTS_MAX: u64 = 512;

impl Gated {
    fn new() -> Self {
        Self {
            inner: MemDevice::new(64 << 20),
            gate: Arc::new(Semaphore::new(0)),
            waiting: Arc::new(Semaphore::new(0)),
            flushed: Arc::default(),
        }
    }
}

impl BlockDevice for Gated {
    fn info(&self) -> DeviceInfo {
        BlockDevice::info(&self.inner)
    }

    fn submit(&self, io: Io) -> impl Future<Output = Result<IoDone, BlockError>> + Send + 'static {
        let this = self.clone();
        async move {
            if io.range().is_some_and(|(offset, _)| offset == GATED) {
                this.waiting.add_permits(1);
                this.gate.acquire().await.expect("open").forget();
            }
            // A slow device: others run between the read and the write of a read-modify-write.
            tokio::task::yield_now().await;
            if io == Io::Flush {
                let first = this.inner.read_at(0, 512).await?;
                *this.flushed.lock().expect("no panic") = first.to_vec();
            }
            BlockDevice::submit(&this.inner, io).await
        }
    }
}

struct Gateway {
    address: SocketAddr,
    metrics: GatewayMetrics,
    stop: CancellationToken,
}

async fn start<D: BlockDevice>(device: D, max_connections: usize) -> Gateway {
    let exports = vec![Export::new("disk", "in memory", device)];
    start_with(exports, max_connections, GatewayMetrics::default()).await
}

/// Starts a gateway that shares `device` with other gateways.
async fn start_shared<D: BlockDevice>(device: D) -> Gateway {
    let exports = vec![Export::new("disk", "in memory", device).shared()];
    start_with(exports, 32, GatewayMetrics::default()).await
}

async fn start_with<D: LocalBlockDevice>(
    exports: Vec<Export<D>>,
    max_connections: usize,
    metrics: GatewayMetrics,
) -> Gateway {
    let server = Rc::new(Server::new(exports, max_connections, metrics.clone()));
    let any = "127.0.0.1:0".parse().expect("an address");
    let listeners = Listeners::bind(&[any], &[]).await.expect("a port");
    let address = listeners.addresses()[0];
    let stop = CancellationToken::new();
    let stopping = stop.clone();
    spawn_local(async move { server.serve(listeners, stopping).await });
    Gateway { address, metrics, stop }
}

/// Runs `test` against a gateway that exports a [`Gated`] device.
async fn with_gate(test: impl AsyncFnOnce(Gated, Gateway)) {
    let serve = async {
        let device = Gated::new();
        let gateway = start(device.clone(), 8).await;
        test(device, gateway).await;
    };
    LocalSet::new().run_until(serve).await;
}

async fn within(what: &str, work: impl Future<Output = ()>) {
    timeout(DEADLINE, work).await.unwrap_or_else(|_| panic!("{what}: not within {DEADLINE:?}"));
}

#[tokio::test]
async fn a_slow_request_does_not_hold_up_the_next_one() {
    with_gate(async |device, gateway| {
        let mut client = Client::connect(gateway.address).await;
        assert_eq!(client.size_bytes, 64 << 20);
        client.send(READ, 1, GATED, 512, &[]).await;
        client.send(READ, 2, 0, 512, &[]).await;
        assert_eq!(client.reply(512).await.0, 2, "the later request is answered first");
        device.gate.add_permits(1);
        assert_eq!(client.reply(512).await.0, 1);
    })
    .await;
}

#[tokio::test]
async fn requests_in_flight_at_a_disconnect_complete_without_affecting_other_clients() {
    with_gate(async |device, gateway| {
        let mut leaver = Client::connect(gateway.address).await;
        let mut other = Client::connect(gateway.address).await;
        leaver.send(WRITE, 1, GATED, 512, &[7; 512]).await;
        device.waiting.acquire().await.expect("open").forget();
        drop(leaver);
        other.write(0, &[1; 512]).await;
        device.gate.add_permits(2);
        assert_eq!(other.read(GATED, 512).await, vec![7; 512]);
        drop(other);
        within("all requests end", gateway.metrics.idle()).await;
    })
    .await;
}

/// A write from a broken connection must not overwrite one sent after reconnecting.
#[tokio::test]
async fn in_flight_requests_of_a_lost_connection_precede_later_requests() {
    with_gate(async |device, gateway| {
        let mut lost = Client::connect(gateway.address).await;
        lost.send(WRITE, 1, GATED, 512, &[7; 512]).await;
        device.waiting.acquire().await.expect("open").forget();
        drop(lost);
        let mut client = Client::connect(gateway.address).await;
        client.send(WRITE, 2, GATED - 512, 1024, &[8; 1024]).await;
        client.read(0, 512).await;
        device.gate.add_permits(1);
        assert_eq!(client.reply(0).await.0, 2);
        assert_eq!(client.read(GATED - 512, 1024).await, vec![8; 1024]);
    })
    .await;
}

#[tokio::test]
async fn unread_requests_of_a_lost_connection_are_dropped() {
    with_gate(async |device, gateway| {
        let mut lost = Client::connect(gateway.address).await;
        for cookie in 0..REQUESTS_MAX {
            lost.send(READ, cookie, GATED, 512, &[]).await;
        }
        lost.send(WRITE, REQUESTS_MAX, 0, 512, &[7; 512]).await;
        device.waiting.acquire_many(REQUESTS_MAX as u32).await.expect("open").forget();
        drop(lost);
        let mut client = Client::connect(gateway.address).await;
        client.write(0, &[8; 512]).await;
        drop(client);
        device.gate.add_permits(REQUESTS_MAX as usize);
        within("all connections close", gateway.metrics.idle()).await;
        let mut client = Client::connect(gateway.address).await;
        assert_eq!(client.read(0, 512).await, vec![8; 512]);
    })
    .await;
}

/// Unsent data in the client's kernel delays the FIN, hiding the disconnect from the gateway.
#[tokio::test]
async fn requests_still_buffered_by_a_disconnected_client_are_never_executed() {
    with_gate(async |device, gateway| {
        let mut lost = Client::connect(gateway.address).await;
        for cookie in 0..REQUESTS_MAX {
            lost.send(READ, cookie, GATED, 512, &[]).await;
        }
        device.waiting.acquire_many(REQUESTS_MAX as u32).await.expect("open").forget();
        let old = vec![7; 64 << 10];
        let mut fits = true;
        while fits {
            let sent = lost.send(WRITE, REQUESTS_MAX, 0, 64 << 10, &old);
            fits = timeout(Duration::from_millis(200), sent).await.is_ok();
        }
        drop(lost);
        let mut client = Client::connect(gateway.address).await;
        client.write(0, &[8; 512]).await;
        // Exceed the stall after which the gateway suspects a reconnect.
        sleep(Duration::from_secs(1)).await;
        device.gate.add_permits(REQUESTS_MAX as usize);
        while gateway.metrics.connections() > 1 {
            sleep(Duration::from_millis(1)).await;
        }
        assert_eq!(client.read(0, 512).await, vec![8; 512]);
    })
    .await;
}

/// A write delayed in the network must not overwrite newer data from a later connection.
#[tokio::test]
async fn late_requests_on_an_abandoned_connection_are_dropped() {
    with_gate(async |_, gateway| {
        let mut lost = Client::connect(gateway.address).await;
        // Exceed the stall after which the gateway suspects a reconnect.
        sleep(Duration::from_millis(1_100)).await;
        let mut client = Client::connect(gateway.address).await;
        client.write(0, &[8; 512]).await;
        drop(client);
        while gateway.metrics.connections() > 1 {
            tokio::task::yield_now().await;
        }
        lost.send(WRITE, 1, 0, 512, &[7; 512]).await;
        sleep(Duration::from_millis(5)).await;
        drop(lost);
        while gateway.metrics.connections() > 0 {
            tokio::task::yield_now().await;
        }
        let mut client = Client::connect(gateway.address).await;
        assert_eq!(client.read(0, 512).await, vec![8; 512]);
    })
    .await;
}

/// Stale-request detection may delay a live client briefly, but not for its entire burst of writes.
#[tokio::test]
async fn a_write_burst_after_an_idle_period_is_not_delayed() {
    // Enough that a delay for each write would exceed the deadline several times over.
    const WRITES: u64 = 1_024;
    const BYTES: usize = 64 << 10;
    with_gate(async |_, gateway| {
        let mut client = Client::connect(gateway.address).await;
        sleep(Duration::from_millis(1_100)).await;
        let _newer = Client::connect(gateway.address).await;
        let data = vec![7; BYTES];
        within("the writes to be answered", async {
            for cookie in 0..WRITES {
                client.send(WRITE, cookie, 0, BYTES as u32, &data).await;
            }
            let mut left: BTreeSet<_> = (0..WRITES).collect();
            while !left.is_empty() {
                let (cookie, _) = client.reply(0).await;
                assert!(left.remove(&cookie), "{cookie} is answered twice");
            }
        })
        .await;
    })
    .await;
}

#[tokio::test]
async fn a_stopping_gateway_does_not_remove_its_successors_socket() {
    let dir = tempfile::tempdir().expect("a directory");
    let path = dir.path().join("nbd");
    let serve = async |device: &Gated| {
        let exports = vec![Export::new("disk", "", device.clone())];
        let metrics = GatewayMetrics::default();
        let stop = CancellationToken::new();
        let server = Rc::new(Server::new(exports, 8, metrics));
        let any = "127.0.0.1:0".parse().expect("an address");
        let listeners = Listeners::bind(&[any], std::slice::from_ref(&path)).await.expect("free");
        let address = listeners.addresses()[0];
        let stopping = stop.clone();
        (address, stop, spawn_local(async move { server.serve(listeners, stopping).await }))
    };
    let test = async {
        let device = Gated::new();
        let (address, stop, first) = serve(&device).await;
        let mut client = Client::connect(address).await;
        client.send(READ, 1, GATED, 512, &[]).await;
        device.waiting.acquire().await.expect("open").forget();
        stop.cancel();
        while UnixStream::connect(&path).await.is_ok() {
            tokio::task::yield_now().await;
        }
        let _second = serve(&device).await;
        device.gate.add_permits(1);
        first.await.expect("it ends");
        UnixStream::connect(&path).await.expect("the second is there");
    };
    LocalSet::new().run_until(test).await;
}

/// A disconnected client may already have written newer data on another connection.
#[tokio::test]
async fn requests_read_after_their_client_disconnected_are_dropped() {
    with_gate(async |_, gateway| {
        let _other = Client::connect(gateway.address).await;
        let mut lost = Client::connect(gateway.address).await;
        // The send does not yield, so the gateway first runs after the client has disconnected.
        lost.send(WRITE, 1, 0, 512, &[7; 512]).await;
        drop(lost);
        while gateway.metrics.connections() > 1 {
            tokio::task::yield_now().await;
        }
        let mut client = Client::connect(gateway.address).await;
        assert_eq!(client.read(0, 512).await, vec![0; 512]);
    })
    .await;
}

#[tokio::test]
async fn closed_connections_with_pending_requests_count_toward_the_connection_limit() {
    with_gate(async |device, gateway| {
        for _ in 0..8 {
            let mut client = Client::connect(gateway.address).await;
            client.send(READ, 1, GATED, 512, &[]).await;
            device.waiting.acquire().await.expect("open").forget();
        }
        let mut refused = TcpStream::connect(gateway.address).await.expect("connects");
        let option = [&1_u32.to_be_bytes(), &b"IHAVEOPT"[..], &99_u32.to_be_bytes(), &[0; 4]];
        refused.write_all(&option.concat()).await.expect("sent");
        let mut output = Vec::new();
        timeout(DEADLINE, refused.read_to_end(&mut output))
            .await
            .expect("in time")
            .expect("closed");
        assert!(output.ends_with(b"too many connections"), "{output:?}");
        device.gate.add_permits(8);
        within("all connections close", gateway.metrics.idle()).await;
        Client::connect(gateway.address).await;
    })
    .await;
}

#[tokio::test]
async fn a_flush_on_one_connection_covers_writes_completed_on_another() {
    with_gate(async |device, gateway| {
        let mut writer = Client::connect(gateway.address).await;
        let mut flusher = Client::connect(gateway.address).await;
        assert_ne!(flusher.flags & CAN_MULTI_CONN, 0, "multi-conn is advertised");
        writer.write(0, &[9; 512]).await;
        flusher.send(FLUSH, 3, 0, 0, &[]).await;
        flusher.reply(0).await;
        assert_eq!(*device.flushed.lock().expect("no panic"), vec![9; 512]);
    })
    .await;
}

/// Checks that concurrent single-byte writes to one sector all survive, amid full writes to the next sector.
async fn check_unaligned_writes(gateways: &[Gateway]) {
    let writers = (0..16_u8).zip(gateways.iter().cycle()).map(|(i, gateway)| async move {
        let mut client = Client::connect(gateway.address).await;
        for j in 0..32_u64 {
            if j % 2 == 0 {
                client.write(u64::from(i) * 32 + j, &[i + 1]).await;
            } else {
                client.write(512, &[i + 1; 512]).await;
            }
        }
    });
    futures::future::join_all(writers.collect::<Vec<_>>()).await;
    let mut client = Client::connect(gateways[0].address).await;
    let sector = client.read(0, 512).await;
    let expected: Vec<u8> =
        (0..512).map(|i| if i % 2 == 0 { (i / 32) as u8 + 1 } else { 0 }).collect();
    assert_eq!(sector, expected);
}

#[tokio::test]
async fn unaligned_writes_to_one_sector_are_all_kept() {
    LocalSet::new()
        .run_until(async { check_unaligned_writes(&[start(Gated::new(), 32).await]).await })
        .await;
}

#[tokio::test]
async fn unaligned_writes_through_two_gateways_are_all_kept() {
    LocalSet::new()
        .run_until(async {
            let device = Gated::new();
            let gateways = [start_shared(device.clone()).await, start_shared(device).await];
            check_unaligned_writes(&gateways).await;
            // Write two partial blocks with complete blocks between them.
            let mut client = Client::connect(gateways[0].address).await;
            client.write(4000, &[0xee; 10_000]).await;
            let back = client.read(3999, 10_002).await;
            assert_eq!((back[0], back[10_001]), (0, 0), "nothing beside it is changed");
            assert!(back[1..10_001].iter().all(|&byte| byte == 0xee));
        })
        .await;
}

/// A device on which every compare-and-write finds a mismatch.
struct Restless(MemDevice);

impl BlockDevice for Restless {
    fn info(&self) -> DeviceInfo {
        BlockDevice::info(&self.0)
    }

    fn submit(&self, io: Io) -> impl Future<Output = Result<IoDone, BlockError>> + Send + 'static {
        let inner = self.0.clone();
        async move {
            match io {
                Io::CompareWrite { .. } => Ok(IoDone::Differs),
                io => BlockDevice::submit(&inner, io).await,
            }
        }
    }
}

#[tokio::test]
async fn an_unaligned_write_to_a_block_that_others_keep_changing_fails_in_the_end() {
    LocalSet::new()
        .run_until(async {
            let gateway = start_shared(Restless(MemDevice::new(1 << 20))).await;
            let mut client = Client::connect(gateway.address).await;
            client.send(WRITE, 1, 5, 1, b"x").await;
            let mut reply = [0; 16];
            let read = client.socket.read_exact(&mut reply);
            timeout(DEADLINE, read).await.expect("in time").expect("a reply");
            assert_eq!(reply[4..8], [0, 0, 0, 5], "EIO");
            assert_eq!(client.read(5, 1).await[..], [0], "nothing was written");
        })
        .await;
}

#[tokio::test]
async fn the_longest_payload_passes_both_ways() {
    LocalSet::new()
        .run_until(async {
            let gateway = start(MemDevice::new(64 << 20), 8).await;
            let mut client = Client::connect(gateway.address).await;
            let data: Vec<u8> = (0..32 << 20).map(|i: u32| (i / 4096) as u8).collect();
            let other = gateway.address;
            let writer = async {
                client.write(512, &data).await;
                assert!(client.read(512, 32 << 20).await == data, "reads back whole");
            };
            within("32 MiB there and back", writer).await;
            assert!(TcpStream::connect(other).await.is_ok());
        })
        .await;
}

#[tokio::test]
async fn garbage_ends_its_connection_and_no_other() {
    LocalSet::new()
        .run_until(async {
            let gateway = start(MemDevice::new(1 << 20), 8).await;
            let mut good = Client::connect(gateway.address).await;
            let mut bad = Client::connect(gateway.address).await;
            bad.socket.write_all(&[0xff; 4096]).await.expect("writes");
            let mut rest = Vec::new();
            // Closed, or reset because some of the garbage was not read.
            let ended = timeout(DEADLINE, bad.socket.read_to_end(&mut rest)).await;
            assert!(ended.is_ok(), "the connection with garbage was not closed");
            good.write(0, &[1; 512]).await;
            assert_eq!(good.read(0, 512).await, vec![1; 512]);
        })
        .await;
}

#[tokio::test]
async fn sessions_and_requests_are_counted_by_volume_and_program() {
    LocalSet::new()
        .run_until(async {
            let device = Gated::new();
            let metrics = GatewayMetrics::default();
            let exports = vec![
                Export::new("disk", "", device.clone()).used_by("prod/db", "db"),
                Export::new("other", "", Gated::new()).used_by("v2", "web"),
            ];
            let gateway = start_with(exports, 8, metrics.clone()).await;
            let counted = |name: &str, value: u64| {
                let want = format!("tidewater_gateway_{name} {value}");
                let text = metrics.prometheus_text();
                assert!(text.lines().any(|l| l == want), "{want} is not in\n{text}");
            };
            let db = "volume=\"prod/db\",program=\"db\"";
            let web = "volume=\"v2\",program=\"web\"";
            let undecided = TcpStream::connect(gateway.address).await.expect("connects");
            let mut client = Client::connect(gateway.address).await;
            client.write(0, &[1; 512]).await;
            client.send(READ, 2, GATED, 512, &[]).await;
            device.waiting.acquire().await.expect("open").forget();
            counted(&format!("sessions{{{db}}}"), 1);
            counted(&format!("sessions{{{web}}}"), 0);
            counted("sessions{volume=\"\",program=\"\"}", 1);
            counted(&format!("inflight_requests{{{db}}}"), 1);
            counted(&format!("requests_total{{{db}}}"), 1);
            counted(&format!("requests_total{{{web}}}"), 0);
            counted("accepted_total", 2);
            assert_eq!((metrics.connections(), metrics.in_flight()), (2, 1));
            device.gate.add_permits(1);
            client.reply(512).await;
            counted(&format!("requests_total{{{db}}}"), 2);
            drop((client, undecided));
            within("all connections close", metrics.idle()).await;
            counted(&format!("sessions{{{db}}}"), 0);
            counted(&format!("failed_total{{{db}}}"), 0);
        })
        .await;
}

#[tokio::test]
async fn one_connection_too_many_gets_a_refusal() {
    LocalSet::new()
        .run_until(async {
            let gateway = start(MemDevice::new(1 << 20), 1).await;
            let first = Client::connect(gateway.address).await;
            let mut second = TcpStream::connect(gateway.address).await.expect("connects");
            // The flags, and an option that the server does not know, without data.
            let option = [&1_u32.to_be_bytes(), &b"IHAVEOPT"[..], &99_u32.to_be_bytes(), &[0; 4]];
            second.write_all(&option.concat()).await.expect("sent");
            let mut output = Vec::new();
            let read = timeout(DEADLINE, second.read_to_end(&mut output));
            read.await.expect("in time").expect("closed in order");
            assert!(output.ends_with(b"too many connections"), "{output:?}");
            drop(second);
            drop(first);
            within("the first has gone", gateway.metrics.idle()).await;
            Client::connect(gateway.address).await;
        })
        .await;
}

#[tokio::test]
async fn a_hint_to_cache_is_answered_and_changes_nothing() {
    LocalSet::new()
        .run_until(async {
            let gateway = start(MemDevice::new(1 << 20), 8).await;
            let mut client = Client::connect(gateway.address).await;
            client.write(0, &[3; 512]).await;
            client.send(CACHE, 9, 0, 1 << 20, &[]).await;
            assert_eq!(client.reply(0).await.0, 9);
            assert_eq!(client.read(0, 512).await, vec![3; 512]);
        })
        .await;
}

#[tokio::test]
async fn a_disconnect_request_waits_for_requests_in_flight() {
    with_gate(async |device, gateway| {
        let mut client = Client::connect(gateway.address).await;
        client.send(WRITE, 4, GATED, 512, &[8; 512]).await;
        client.send(WRITE, 5, GATED, 512, &[9; 512]).await;
        client.send(DISCONNECT, 6, 0, 0, &[]).await;
        device.waiting.acquire().await.expect("open").forget();
        device.gate.add_permits(2);
        let mut answered = [client.reply(0).await.0, client.reply(0).await.0];
        answered.sort_unstable();
        assert_eq!(answered, [4, 5]);
        let rest = timeout(DEADLINE, client.socket.read(&mut [0; 1])).await.expect("in time");
        assert_eq!(rest.expect("closed in order"), 0, "DISC has no reply");
        within("the connection ends", gateway.metrics.idle()).await;
    })
    .await;
}

#[tokio::test]
async fn a_client_that_half_closes_after_a_disconnect_request_still_gets_replies() {
    with_gate(async |device, gateway| {
        let mut client = Client::connect(gateway.address).await;
        for cookie in 0..REQUESTS_MAX {
            client.send(READ, cookie, GATED, 512, &[]).await;
        }
        client.send(READ, REQUESTS_MAX, 0, 512, &[]).await;
        client.send(DISCONNECT, 0, 0, 0, &[]).await;
        device.waiting.acquire_many(REQUESTS_MAX as u32).await.expect("open").forget();
        client.socket.shutdown().await.expect("half closed");
        device.gate.add_permits(REQUESTS_MAX as usize);
        for _ in 0..=REQUESTS_MAX {
            client.reply(512).await;
        }
        within("the connection ends", gateway.metrics.idle()).await;
    })
    .await;
}

#[tokio::test]
async fn a_stopping_gateway_completes_requests_in_flight() {
    with_gate(async |device, gateway| {
        let mut client = Client::connect(gateway.address).await;
        client.send(READ, 5, GATED, 512, &[]).await;
        device.waiting.acquire().await.expect("open").forget();
        gateway.stop.cancel();
        device.gate.add_permits(1);
        assert_eq!(client.reply(512).await.0, 5);
        within("the gateway is idle", gateway.metrics.idle()).await;
    })
    .await;
}

/// A device whose next flush fails with `Lost` when `lost` is set. `loss_untold` sets it again.
#[derive(Clone)]
struct Losing {
    inner: MemDevice,
    lost: Rc<Cell<bool>>,
}

impl LocalBlockDevice for Losing {
    fn info(&self) -> DeviceInfo {
        BlockDevice::info(&self.inner)
    }

    fn submit(&self, io: Io) -> impl Future<Output = Result<IoDone, BlockError>> + 'static {
        let error =
            BlockError { kind: Kind::Lost, outcome: Outcome::Unknown, offset: 0, len: 0, tries: 1 };
        let lost = io == Io::Flush && self.lost.take();
        let done = BlockDevice::submit(&self.inner, io);
        async move { if lost { Err(error) } else { done.await } }
    }

    fn loss_untold(&self) {
        self.lost.set(true);
    }
}

#[tokio::test]
async fn a_lost_write_is_reported_again_only_if_the_error_reply_may_be_undelivered() {
    let test = async {
        let device = Losing { inner: MemDevice::new(1 << 20), lost: Rc::new(Cell::new(true)) };
        let exports = vec![Export::new("disk", "", device.clone())];
        let gateway = start_with(exports, 8, GatewayMetrics::default()).await;
        for (flushes_after, is_reported_again) in [(0, true), (1, false)] {
            device.lost.set(true);
            let mut client = Client::connect(gateway.address).await;
            let mut answer = [0; 16];
            for flush in 0..=flushes_after {
                client.send(FLUSH, flush, 0, 0, &[]).await;
                client.socket.read_exact(&mut answer).await.expect("answered");
                assert_eq!(answer[4..8] == [0; 4], flush > 0, "only the first fails");
            }
            drop(client);
            within("the connection closes", gateway.metrics.idle()).await;
            assert_eq!(device.lost.get(), is_reported_again, "{flushes_after} flushes after it");
        }
    };
    LocalSet::new().run_until(test).await;
}
