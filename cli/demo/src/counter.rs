//! Runs the client library's `workers` example on a local cluster, for the demo, tests and benchmarks.

#[path = "../../../client/examples/workers/service.rs"]
mod service;

use std::{
    collections::BTreeMap,
    io::{self, BufRead as _, BufReader, Write as _},
    net::{SocketAddr, TcpStream, UdpSocket},
    time::Duration,
};

use anyhow::Context as _;
use tidewater_client::agent::AgentConfig;
use tidewater_launcher::{Cluster, Companion, Ports, wait_until};
use tidewater_proto::rpc;

/// Name of the program and of its volume.
pub const NAME: &str = "counter";
const LIMIT: Duration = Duration::from_mins(1);
/// The first argument that makes `tidewater` call [`run`].
pub const ROLE: &str = "__counter";

/// Runs one instance in this process.
pub fn run(instance: &str) -> anyhow::Result<()> {
    let endpoints = std::env::var("TIDEWATER_ENDPOINT")?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(async {
        let cluster =
            tidewater_client::Cluster::builder().endpoints(endpoints.split(',')).build()?;
        service::run(&cluster, AgentConfig::new(NAME, instance, ([127, 0, 0, 1], 0).into())).await
    })
}

/// The instances of the counter service and their redirector, each a process.
pub struct Counter {
    /// The redirector's TCP and UDP address.
    pub address: SocketAddr,
    /// The running instances by id. Removing one kills it.
    pub instances: BTreeMap<String, Companion>,
    _redirector: (Companion, Ports),
}

impl Counter {
    /// Defines the program, starts instances `a` and `b`, and waits until one serves.
    ///
    /// # Errors
    ///
    /// Fails if the cluster refuses or a process cannot be started.
    pub fn start(cluster: &Cluster) -> anyhow::Result<Self> {
        let replicas = cluster.spec().chunkservers.min(3) as u32;
        cluster.create_volume(NAME, 1 << 20, replicas, rpc::Durability::Sync)?;
        let spec = rpc::ProgramSpec {
            name: NAME.to_owned(),
            volumes: vec![NAME.to_owned()],
            tcp_ports: vec![service::PORT.to_owned()],
            udp_ports: vec![service::PORT.to_owned()],
            max_failovers: Some(100),
            ..Default::default()
        };
        cluster.block_on(cluster.control().apply_program(spec))?;
        let mut ports = Ports::claim()?;
        let address = ([127, 0, 0, 1], ports.take()?).into();
        let port = format!("{}={address}", service::PORT);
        let args = ["redirector", "run", NAME, "--tcp", &port, "--udp", &port];
        let redirector = Companion::start(cluster, "redirector", &args, None)?;
        let mut counter =
            Self { address, instances: BTreeMap::new(), _redirector: (redirector, ports) };
        for instance in ["a", "b"] {
            counter.start_instance(cluster, instance)?;
        }
        cluster.await_serving(NAME, 0, 1)?;
        wait_until("the redirector", LIMIT, || counter.ask("get").map_err(|e| e.to_string()))?;
        Ok(counter)
    }

    /// Starts an instance.
    ///
    /// # Errors
    ///
    /// Fails if the process cannot be started.
    pub fn start_instance(&mut self, cluster: &Cluster, instance: &str) -> io::Result<()> {
        let name = format!("instance-{instance}");
        let args = [ROLE, instance];
        self.instances.insert(instance.to_owned(), Companion::start(cluster, &name, &args, None)?);
        Ok(())
    }

    /// Opens a TCP connection through the redirector.
    ///
    /// # Errors
    ///
    /// Fails if the redirector does not accept.
    pub fn connect(&self) -> io::Result<Session> {
        let stream = TcpStream::connect(self.address)?;
        stream.set_read_timeout(Some(LIMIT))?;
        Ok(Session(BufReader::new(stream)))
    }

    /// Sends one request on a new connection.
    ///
    /// # Errors
    ///
    /// Fails if the connection is reset or the reply does not come.
    pub fn ask(&self, request: &str) -> io::Result<Reply> {
        self.connect()?.ask(request)
    }

    /// Sends `get` from `socket`, repeating it every 50 ms until a reply comes.
    ///
    /// # Errors
    ///
    /// Fails if no reply comes within a minute.
    pub fn ask_udp(&self, socket: &UdpSocket) -> anyhow::Result<Reply> {
        let mut buffer = [0; 64];
        // Discard late replies to earlier repetitions.
        socket.set_nonblocking(true)?;
        while socket.recv(&mut buffer).is_ok() {}
        socket.set_nonblocking(false)?;
        socket.set_read_timeout(Some(Duration::from_millis(50)))?;
        let len = wait_until("a UDP reply", LIMIT, || {
            let sent = socket.send_to(b"get", self.address);
            sent.and_then(|_| socket.recv(&mut buffer)).map_err(|error| error.to_string())
        })?;
        Reply::parse(str::from_utf8(&buffer[..len])?).context("malformed reply")
    }
}

/// The service's answer to a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Reply {
    /// The thread that answered.
    pub worker: u64,
    /// The number of requests on the connection so far.
    pub requests: u64,
    /// The counter.
    pub value: u64,
}

impl Reply {
    fn parse(line: &str) -> Option<Self> {
        let mut numbers = line.strip_suffix('\n')?.split(' ').map(|word| word.parse().ok());
        Some(Self { worker: numbers.next()??, requests: numbers.next()??, value: numbers.next()?? })
    }
}

/// A TCP connection to the service.
pub struct Session(BufReader<TcpStream>);

impl Session {
    /// Sends a request without waiting for the reply.
    ///
    /// # Errors
    ///
    /// Fails if the connection was reset.
    pub fn send(&mut self, request: &str) -> io::Result<()> {
        self.0.get_mut().write_all(format!("{request}\n").as_bytes())
    }

    /// Sends a request and returns the next reply.
    ///
    /// # Errors
    ///
    /// Fails if the connection is reset or the reply does not come.
    pub fn ask(&mut self, request: &str) -> io::Result<Reply> {
        self.send(request)?;
        let mut line = String::new();
        self.0.read_line(&mut line)?;
        Reply::parse(&line).ok_or(io::ErrorKind::UnexpectedEof.into())
    }
}
