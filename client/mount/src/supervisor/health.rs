//! Runs the program once, and judges its health from its check and probes.

use std::{
    cell::{Cell, RefCell},
    future::pending,
    net::SocketAddr,
    pin::pin,
    sync::Arc,
    time::{Duration, Instant},
};

use futures::future::join_all;
use tidewater_client::agent::{Active, Backend, Protocol};
use tokio::time::{sleep, timeout};

use super::{
    config::Config,
    init::{Event, Order},
    ownership::{NotOwned, Ownership},
    probe::probe,
    sandbox::Sandbox,
};
use crate::disk::Disk;

const TICK: Duration = Duration::from_millis(50);
/// An operation that takes this long means that the storage, not the program, is slow.
const STALL: Duration = Duration::from_millis(500);

/// One socket of the program. A port with several has one per worker.
pub(super) struct Socket<'a> {
    port: &'a str,
    protocol: Protocol,
    address: SocketAddr,
    request: Option<&'a [u8]>,
    backend: Arc<Backend>,
    answers: Cell<bool>,
    /// Set if the latest probe did not find the program at the address.
    not_owned: RefCell<Option<NotOwned>>,
}

impl Socket<'_> {
    fn is_sibling(&self, other: &Self) -> bool {
        (self.port, self.protocol) == (other.port, other.protocol)
    }

    fn problem(&self) -> String {
        match &*self.not_owned.borrow() {
            Some(why) => format!("port {} does not answer: {why}", self.port),
            None => format!("port {} does not answer", self.port),
        }
    }

    /// Records the result of a check of the address's owner, and returns whether the program has it.
    fn record_owner(&self, not_owned: Option<NotOwned>) -> bool {
        if let Some(why) = &not_owned
            && *self.not_owned.borrow() != not_owned
            && !matches!(why, NotOwned::Unbound(_))
        {
            tracing::warn!(port = self.port, "{why}");
            self.backend.set_available(false);
            // UDP flows, and connections since the previous probe, would otherwise stay with the other process.
            if matches!(why, NotOwned::Foreign(_)) {
                self.backend.reset();
            }
        }
        let is_owned = not_owned.is_none();
        self.not_owned.replace(not_owned);
        is_owned
    }
}

pub(super) struct Health<'a> {
    config: &'a Config,
    active: &'a Active,
    disks: Vec<Disk>,
    sockets: Vec<Socket<'a>>,
    stalled_at: Cell<Instant>,
    /// Whether this run of the program has been healthy.
    started: Cell<bool>,
    healthy_for: Cell<Duration>,
}

impl<'a> Health<'a> {
    pub(super) fn new(config: &'a Config, active: &'a Active, disks: Vec<Disk>) -> Self {
        let proxied = |port| config.proxy_protocol.contains(port);
        let tcp = config
            .tcp
            .iter()
            .map(|to| (to, if proxied(&to.0) { Protocol::TcpProxyV2 } else { Protocol::Tcp }));
        let udp = config.udp.iter().map(|to| (to, Protocol::Udp));
        let sockets = tcp.chain(udp).map(|((port, address), protocol)| {
            let probes =
                if protocol == Protocol::Udp { &config.udp_probes } else { &config.tcp_probes };
            Socket {
                port,
                protocol,
                address: *address,
                request: probes
                    .iter()
                    .find(|(probed, _)| probed == port)
                    .map(|(_, request)| &request[..]),
                backend: active.add_backend(protocol, port, *address),
                answers: Cell::new(false),
                not_owned: RefCell::default(),
            }
        });
        let sockets = sockets.collect();
        Self {
            config,
            active,
            disks,
            sockets,
            stalled_at: Cell::new(Instant::now()),
            started: Cell::new(false),
            healthy_for: Cell::default(),
        }
    }

    /// Holds new connections in their redirectors until the program is healthy again.
    pub(super) fn withdraw(&self) {
        self.started.set(false);
        for socket in &self.sockets {
            socket.answers.set(false);
            socket.backend.set_available(false);
        }
    }

    /// Starts the program and returns, once all its processes are gone, why it failed.
    pub(super) async fn run_once(&self, sandbox: &mut Sandbox) -> Result<String, String> {
        self.withdraw();
        self.healthy_for.take();
        sandbox.order(Order::Start).await;
        let init = sandbox.pid;
        let mut probes = pin!(async {
            join_all(self.sockets.iter().map(|socket| self.watch(socket, init))).await;
            pending::<()>().await;
        });
        let mut open = pin!(async {
            if self.active.ready().await.is_ok() {
                tracing::info!(generation = self.active.generation(), "serving");
            }
            pending::<()>().await;
        });
        let mut passes = self.config.check.is_none();
        let mut unhealthy_for = Duration::ZERO;
        let mut ticks = tokio::time::interval(TICK);
        // Counting ticks keeps a pause of the agent itself from being blamed on the program.
        ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let why = loop {
            let ticked = tokio::select! {
                () = &mut probes => false,
                () = &mut open, if self.started.get() => false,
                _ = ticks.tick() => true,
                event = sandbox.event() => match event? {
                    Event::Exited(why) => return Ok(why),
                    event => {
                        passes = event == Event::Checked { passed: true };
                        false
                    }
                },
            };
            let is_dead = |socket: &&Socket<'_>| !self.has_answering_sibling(socket);
            let problem = match self.sockets.iter().find(is_dead) {
                Some(socket) => socket.problem(),
                None if !passes => "the check fails".to_owned(),
                None => String::new(),
            };
            if self.active.is_storage_stalled()
                || self.disks.iter().any(|disk| disk.is_throttled() || disk.stall() > STALL)
            {
                self.stalled_at.set(Instant::now());
                // A check that began during the stall may still be running.
                if self.started.get() {
                    unhealthy_for = Duration::ZERO;
                }
            } else if ticked {
                unhealthy_for += TICK;
            }
            if problem.is_empty() {
                unhealthy_for = Duration::ZERO;
                self.started.set(true);
                self.healthy_for.update(|time| time + TICK * u32::from(ticked));
            }
            if self.started.get() {
                for socket in &self.sockets {
                    socket.backend.set_available(socket.answers.get());
                }
            }
            let limit = if self.started.get() {
                self.config.unhealthy_after
            } else {
                self.config.start_timeout
            };
            if unhealthy_for > limit {
                break problem;
            }
        };
        self.withdraw();
        sandbox.order(Order::Kill).await;
        while !matches!(sandbox.event().await?, Event::Exited(_)) {}
        Ok(why)
    }

    /// How long the latest run was healthy.
    pub(super) fn healthy_for(&self) -> Duration {
        self.healthy_for.get()
    }

    /// Resets the traffic of a run that has ended.
    pub(super) fn reset(&self) {
        self.withdraw();
        self.sockets.iter().for_each(|socket| socket.backend.reset());
    }

    fn has_answering_sibling(&self, socket: &Socket<'_>) -> bool {
        self.sockets.iter().any(|other| other.is_sibling(socket) && other.answers.get())
    }

    async fn watch(&self, socket: &Socket<'_>, init: u32) {
        let mut ownership = Ownership::new(init, socket.protocol, socket.address);
        loop {
            let began = Instant::now();
            let is_owned = socket.record_owner(ownership.check().await.err());
            let probed = probe(socket.protocol, socket.address, socket.request);
            let answers =
                is_owned && matches!(timeout(self.config.probe_timeout, probed).await, Ok(Ok(())));
            // A stall of the storage excuses a slow answer, but not a lost port.
            if answers || !is_owned || self.stalled_at.get() < began {
                let answered = socket.answers.replace(answers);
                // Without a sibling, the connections have nowhere better to go.
                if answered && !answers && self.has_answering_sibling(socket) {
                    tracing::warn!(address = %socket.address, "worker does not answer; moving its traffic");
                    socket.backend.set_available(false);
                    socket.backend.reset();
                }
            }
            sleep(if self.started.get() { self.config.check_interval } else { TICK }).await;
        }
    }
}
