//! A redirector and a gate on loopback, with the lease under the test's control.

use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
};

use super::{gate::Generation, *};
use crate::{
    redirector::{Redirector, RedirectorConfig, Route},
    relay::lease::now_ms,
};

const LIMIT: Duration = Duration::from_secs(30);
/// How long a test waits to conclude that something does not happen.
const QUIET: Duration = Duration::from_millis(300);

struct Path {
    gate: Arc<Gate>,
    address: SocketAddr,
    route: watch::Sender<Option<Route>>,
    redirector: Redirector,
    program: TcpListener,
    datagrams: UdpSocket,
}

impl Path {
    async fn new(max_connections: usize) -> Self {
        let any = ([127, 0, 0, 1], 0).into();
        let (listener, socket) = bind(any).await.expect("binds");
        let address = listener.local_addr().expect("bound");
        let gate = Arc::new(Gate::new(Security::new("p".to_owned(), None), 8));
        tokio::spawn(Arc::clone(&gate).serve_tcp(listener, CancellationToken::new()));
        tokio::spawn(datagrams::serve(Arc::clone(&gate), socket, 8));
        let ports = vec![("port".to_owned(), any)];
        let config = RedirectorConfig {
            tcp: ports.clone(),
            udp: ports,
            max_connections,
            ..RedirectorConfig::new("p")
        };
        let (route, routes) = watch::channel(None);
        let security = Arc::new(Security::new("p".to_owned(), None));
        let redirector = Redirector::listen(&config, &security, &routes).await.expect("listens");
        let (program, datagrams) = bind(any).await.expect("binds");
        Self { gate, address, route, redirector, program, datagrams }
    }

    /// Opens a generation whose lease was renewed at `sent_ms`.
    fn open(&self, number: u64, protocol: Protocol, sent_ms: u64) -> Arc<Generation> {
        let generation = Arc::new(Generation { number, ..Generation::default() });
        for protocol in [protocol, Protocol::Udp] {
            generation.backends.add(protocol, "port", self.program.local_addr().expect("bound"));
        }
        generation.lease.renew(sent_ms);
        generation.lease.open();
        self.gate.current.send_replace(Arc::clone(&generation));
        self.route.send_replace(Some(Route {
            generation: number,
            gate: self.address,
            cipher: None,
        }));
        generation
    }

    async fn connect(&self) -> TcpStream {
        TcpStream::connect(self.redirector.tcp_addresses()[0]).await.expect("connects")
    }

    async fn accept(&self) -> TcpStream {
        timeout(LIMIT, self.program.accept()).await.expect("in time").expect("accepts").0
    }
}

/// A renewal time that outlasts the test.
fn far() -> u64 {
    now_ms() + 3_600_000
}

async fn is_reset(stream: &mut TcpStream) -> bool {
    let read = timeout(LIMIT, stream.read_u8()).await.expect("in time");
    read.is_err_and(|error| error.kind() == io::ErrorKind::ConnectionReset)
}

#[tokio::test]
async fn an_expired_lease_holds_tcp_replies_and_drops_udp_replies() {
    let path = Path::new(8).await;
    let generation = path.open(1, Protocol::Tcp, far());
    let mut client = path.connect().await;
    let mut buffer = [0; 8];
    let mut program = path.accept().await;
    let udp = relay::connect_udp(path.redirector.udp_addresses()[0]).expect("connects");
    udp.send(b"ask").await.expect("sends");
    let (_, flow) = path.datagrams.recv_from(&mut buffer).await.expect("receives");
    generation.lease.backdate(now_ms() - tidewater_proto::gate_lease::LEASE_MS);
    program.write_u8(7).await.expect("writes");
    path.datagrams.send_to(b"stale", flow).await.expect("sends");
    assert!(timeout(QUIET, client.read_u8()).await.is_err(), "a reply passed without a lease");

    generation.lease.renew(far());
    assert_eq!(client.read_u8().await.expect("reads"), 7);
    path.datagrams.send_to(b"fresh", flow).await.expect("sends");
    let len = udp.recv(&mut buffer).await.expect("receives");
    assert_eq!(&buffer[..len], b"fresh");
    generation.close();
    assert!(is_reset(&mut client).await);
}

#[tokio::test]
async fn a_new_connection_waits_for_a_gate_and_an_old_one_is_reset_without_replay() {
    let path = Path::new(8).await;
    let mut old = path.connect().await;
    old.write_u8(1).await.expect("writes");
    assert!(timeout(QUIET, old.read_u8()).await.is_err(), "the connection waits");
    path.open(1, Protocol::Tcp, far());
    let mut program = path.accept().await;
    assert_eq!(program.read_u8().await.expect("reads"), 1);

    path.open(2, Protocol::Tcp, far());
    assert!(is_reset(&mut old).await);
    assert!(is_reset(&mut program).await);
    assert!(
        timeout(QUIET, path.program.accept()).await.is_err(),
        "INV-FLOW: the connection was replayed"
    );
}

#[tokio::test]
async fn a_large_stream_arrives_whole_after_a_half_close_with_the_clients_address() {
    let path = Path::new(8).await;
    path.open(1, Protocol::TcpProxyV2, far());
    let mut client = path.connect().await;
    client.shutdown().await.expect("shuts down");
    let mut program = path.accept().await;
    let mut header = Vec::new();
    program.read_to_end(&mut header).await.expect("reads");
    let ports =
        [client.local_addr(), client.peer_addr()].map(|a| a.expect("bound").port().to_be_bytes());
    let fixed = b"\r\n\r\n\0\r\nQUIT\n\x21\x11\0\x0c\x7f\0\0\x01\x7f\0\0\x01";
    assert_eq!(header, [&fixed[..], &ports.concat()].concat());

    let sent: Vec<_> = (0..16 << 20).map(|i: u32| (i % 251) as u8).collect();
    let send = async {
        program.write_all(&sent).await.expect("writes");
        drop(program);
    };
    let mut received = Vec::new();
    let receive = async {
        sleep(QUIET).await;
        client.read_to_end(&mut received).await.expect("ends in order");
    };
    tokio::join!(send, receive);
    assert!(received == sent, "{} of {} bytes", received.len(), sent.len());
}

#[tokio::test]
async fn connections_beyond_the_limit_are_reset() {
    let path = Path::new(1).await;
    path.open(1, Protocol::Tcp, far());
    let _first = (path.connect().await, path.accept().await);
    assert!(is_reset(&mut path.connect().await).await);
}
