//! The clients' machines, which run production sessions in virtual time.
//!
//! The sessions use tokio's paused clock, which follows the simulation's in whole milliseconds. Whatever a session does
//! to the outside appears as an [`Output`]. Connections and calls have ids that are never reused, so a late input for
//! an earlier process has no effect.

use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet, VecDeque},
    future::poll_fn,
    io,
    net::SocketAddr,
    pin::pin,
    rc::Rc,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    task::{Context, Poll, Wake, Waker},
    time::Duration,
};

use futures::{FutureExt as _, StreamExt as _, future::LocalBoxFuture, task::AtomicWaker};
use futures_channel::{mpsc, oneshot};
use tidewater_client::{
    BlockError, MetaCode, MetaError, Open, OpenError,
    simulation::{self, Disks, Host, HostedSession, MetaReply, MetaRequest},
};
use tidewater_proto::{
    frame::Frame,
    header::FEATURE_LOCATE,
    ids::ServerId,
    meta_client::{CallTimeouts, News},
    peer::Reply,
    record::SegmentRecord,
    rpc,
};
use tokio::{
    runtime::{Builder, Runtime},
    task::LocalSet,
    time::{Instant, sleep_until, timeout_at},
};

use crate::{
    CLUSTER,
    direct::DiskRead,
    queue::{MS, Micros},
    server_at,
};

/// The longest wait for one attempt of a call. A real client learns of a lost leader from its connection.
const ATTEMPT_MAX: Duration = Duration::from_secs(3);

pub(crate) type Answer = Result<MetaReply, MetaError>;

/// A connection that a session has dialled.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Connection {
    id: u64,
    pub(crate) server: ServerId,
}

pub(crate) enum Output {
    /// Awaits [`Machines::accept`] or [`Machines::reset`].
    Dial(Connection),
    Frame(Connection, Frame),
    Closed(Connection),
    /// One attempt of a call, which awaits [`Machines::answer`].
    Call {
        ask: u64,
        request: MetaRequest,
        is_repeated: bool,
    },
    DiskRead(DiskRead),
    Attached(Result<Rc<HostedSession>, OpenError>),
    Done {
        run: u64,
        result: Result<Option<Reply>, BlockError>,
    },
}

/// The state that the sessions' tasks share with the simulation.
#[derive(Default)]
struct Ports {
    last_id: u64,
    /// Each with the number of its client.
    outputs: VecDeque<(u32, Output)>,
    dials: BTreeMap<Connection, oneshot::Sender<()>>,
    inboxes: BTreeMap<Connection, mpsc::UnboundedSender<Frame>>,
    calls: BTreeMap<u64, oneshot::Sender<Answer>>,
    watches: BTreeMap<u32, mpsc::UnboundedSender<rpc::WatchReply>>,
    /// Whether sessions may read the servers' disks.
    shares_disks: bool,
    /// The time that slow commits add to [`ATTEMPT_MAX`].
    commit_time: Duration,
    /// The time that the lease clock of each client's process has failed to count.
    lost_time: BTreeMap<u32, Duration>,
}

/// One client's access to the [`Ports`].
#[derive(Clone)]
pub(crate) struct Machine {
    client: u32,
    ports: Rc<RefCell<Ports>>,
}

impl Machine {
    pub(crate) fn emit(&self, output: Output) {
        self.ports.borrow_mut().outputs.push_back((self.client, output));
    }

    fn next_id(&self) -> u64 {
        let mut ports = self.ports.borrow_mut();
        ports.last_id += 1;
        ports.last_id
    }
}

/// Closes its connection when dropped.
struct Socket {
    machine: Machine,
    connection: Connection,
}

impl Socket {
    fn send(&self, frame: &Frame) {
        self.machine.emit(Output::Frame(self.connection, frame.clone()));
    }
}

impl Drop for Socket {
    fn drop(&mut self) {
        self.machine.ports.borrow_mut().close(self.connection);
        self.machine.emit(Output::Closed(self.connection));
    }
}

impl Ports {
    fn close(&mut self, connection: Connection) {
        self.dials.remove(&connection);
        self.inboxes.remove(&connection);
    }
}

impl Host for Machine {
    fn dial(&self, address: SocketAddr) -> LocalBoxFuture<'_, io::Result<simulation::Connection>> {
        let connection = Connection { id: self.next_id(), server: server_at(address) };
        let socket = Socket { machine: self.clone(), connection };
        let (accept, accepted) = oneshot::channel();
        let (inbox, frames) = mpsc::unbounded();
        self.ports.borrow_mut().dials.insert(connection, accept);
        self.ports.borrow_mut().inboxes.insert(connection, inbox);
        self.emit(Output::Dial(connection));
        Box::pin(async move {
            accepted.await.map_err(|_| io::ErrorKind::ConnectionRefused)?;
            let send: Box<dyn Fn(&Frame)> = Box::new(move |frame| socket.send(frame));
            Ok((frames.boxed_local(), send))
        })
    }

    fn call(&self, request: MetaRequest, timeouts: CallTimeouts) -> LocalBoxFuture<'_, Answer> {
        Box::pin(async move {
            let began = Instant::now();
            let deadline = began + timeouts.total;
            while Instant::now() < deadline {
                let ask = self.next_id();
                let (sender, answer) = oneshot::channel();
                self.ports.borrow_mut().calls.insert(ask, sender);
                let is_repeated = Instant::now() > began;
                self.emit(Output::Call { ask, request: request.clone(), is_repeated });
                let longest = ATTEMPT_MAX + self.ports.borrow().commit_time;
                let attempt_ends = Instant::now() + timeouts.per_try.min(longest);
                if let Ok(Ok(answer)) = timeout_at(attempt_ends.min(deadline), answer).await {
                    return answer;
                }
                self.ports.borrow_mut().calls.remove(&ask);
            }
            Err(MetaError::new(MetaCode::TimedOut, "no reply"))
        })
    }

    fn watch(&self) -> News {
        let (sender, news) = mpsc::unbounded();
        self.ports.borrow_mut().watches.insert(self.client, sender);
        news.map(Ok).boxed_local()
    }

    fn disks(&self) -> Option<Rc<dyn Disks>> {
        self.ports.borrow().shares_disks.then(|| Rc::new(self.clone()) as Rc<dyn Disks>)
    }

    fn lost_time(&self) -> Duration {
        self.ports.borrow().lost_time.get(&self.client).copied().unwrap_or_default()
    }
}

/// Set when any session's task becomes runnable.
#[derive(Default)]
struct Runnable {
    is_set: AtomicBool,
    /// Wakes `advance_clock`, so that time stops advancing when a task can run.
    clock: AtomicWaker,
}

impl Wake for Runnable {
    fn wake(self: Arc<Self>) {
        self.is_set.store(true, Relaxed);
        self.clock.wake();
    }
}

pub(crate) struct Machines {
    /// The tasks of each client's process.
    processes: BTreeMap<u32, LocalSet>,
    /// The clients whose tasks do not run.
    paused: BTreeSet<u32>,
    ports: Rc<RefCell<Ports>>,
    runnable: Arc<Runnable>,
    runtime: Runtime,
    origin: Instant,
    now: Micros,
}

impl Machines {
    pub(crate) fn new() -> Self {
        let runtime = Builder::new_current_thread().enable_time().start_paused(true).build();
        let runtime = runtime.expect("a runtime without I/O needs no resources");
        Self {
            processes: BTreeMap::new(),
            paused: BTreeSet::new(),
            ports: Rc::default(),
            runnable: Arc::default(),
            origin: runtime.block_on(async { Instant::now() }),
            runtime,
            now: 0,
        }
    }

    /// The time on the sessions' clock.
    pub(crate) fn now(&self) -> Micros {
        self.now
    }

    /// Returns the next [`Output`] with its client, or `None` if no session produces one by the time `until`.
    pub(crate) fn next(&mut self, until: Micros) -> Option<(u32, Output)> {
        loop {
            if let Some(output) = self.ports.borrow_mut().outputs.pop_front() {
                return Some(output);
            }
            if self.runnable.is_set.swap(false, Relaxed) {
                self.poll_tasks();
            } else if self.now + MS <= until {
                self.advance_clock(until);
            } else {
                return None;
            }
        }
    }

    /// Polls outside `block_on`, which would advance the clock as soon as the tasks are idle.
    fn poll_tasks(&mut self) {
        let _entered = self.runtime.enter();
        let waker = Waker::from(Arc::clone(&self.runnable));
        let running = self.processes.iter_mut().filter(|(client, _)| !self.paused.contains(client));
        for (_, tasks) in running {
            let _ = tasks.poll_unpin(&mut Context::from_waker(&waker));
        }
    }

    /// Advances the clock to the first timer that wakes a task, or else to the last millisecond before `until`.
    fn advance_clock(&mut self, until: Micros) {
        let elapsed = self.runtime.block_on(async {
            let mut end = pin!(sleep_until(self.origin + Duration::from_millis(until / MS)));
            let stopped = poll_fn(|context| {
                self.runnable.clock.register(context.waker());
                if self.runnable.is_set.load(Relaxed) {
                    return Poll::Ready(());
                }
                end.poll_unpin(context)
            });
            stopped.await;
            self.origin.elapsed()
        });
        self.now = elapsed.as_micros() as Micros;
    }

    fn machine(&self, client: u32) -> Machine {
        Machine { client, ports: Rc::clone(&self.ports) }
    }

    /// Runs `task` in the process of `client`, and emits its result.
    pub(crate) fn spawn(&mut self, client: u32, task: LocalBoxFuture<'static, Output>) {
        let machine = self.machine(client);
        let tasks = self.processes.entry(client).or_default();
        tasks.spawn_local(async move { machine.emit(task.await) });
        self.runnable.is_set.store(true, Relaxed);
    }

    /// Starts an attach, which ends with [`Output::Attached`].
    pub(crate) fn attach(&mut self, client: u32, volume: &str, options: Open, seed: u64) {
        let host = Rc::new(self.machine(client));
        let opened = HostedSession::open(host, CLUSTER, volume.to_owned(), options, seed);
        self.spawn(
            client,
            opened.map(|opened| Output::Attached(opened.map(Rc::new))).boxed_local(),
        );
    }

    /// Ends the process of `client`, without a detach.
    pub(crate) fn kill(&mut self, client: u32) {
        self.processes.remove(&client);
        self.ports.borrow_mut().lost_time.remove(&client);
        self.ports.borrow_mut().outputs.retain(|(from, _)| *from != client);
    }

    /// Stops the tasks of `client`, while its clocks continue. Returns false if it is already paused.
    pub(crate) fn pause(&mut self, client: u32) -> bool {
        self.paused.insert(client)
    }

    pub(crate) fn resume(&mut self, client: u32) {
        self.paused.remove(&client);
        self.runnable.is_set.store(true, Relaxed);
    }

    /// Sets the client's lease clock back. `by` is rounded down to whole milliseconds, so that subtracting a pause never
    /// makes the clock run backwards.
    pub(crate) fn set_back_lease_clock(&self, client: u32, by: Micros) {
        *self.ports.borrow_mut().lost_time.entry(client).or_default() +=
            Duration::from_millis(by / MS);
    }

    /// Lets each attempt of a call wait for a commit of this duration too.
    pub(crate) fn set_commit_time(&self, time: Micros) {
        self.ports.borrow_mut().commit_time = Duration::from_micros(time);
    }

    /// Lets later sessions read the servers' disks.
    pub(crate) fn share_disks(&self) {
        self.ports.borrow_mut().shares_disks = true;
    }

    /// Completes TCP's handshake.
    pub(crate) fn accept(&self, connection: Connection) {
        if let Some(dial) = self.ports.borrow_mut().dials.remove(&connection) {
            let _ = dial.send(());
        }
    }

    /// Refuses or ends a connection.
    pub(crate) fn reset(&self, connection: Connection) {
        self.ports.borrow_mut().close(connection);
    }

    pub(crate) fn is_open(&self, connection: Connection) -> bool {
        self.ports.borrow().inboxes.contains_key(&connection)
    }

    /// Answers the `Hello` of a connection.
    pub(crate) fn welcome(&self, connection: Connection) {
        let welcome = rpc::Welcome {
            server: connection.server.0,
            features: FEATURE_LOCATE,
            ..Default::default()
        };
        self.deliver(connection, Frame::Welcome(welcome));
    }

    pub(crate) fn deliver(&self, connection: Connection, frame: Frame) {
        if let Some(inbox) = self.ports.borrow().inboxes.get(&connection) {
            drop(inbox.unbounded_send(frame));
        }
    }

    pub(crate) fn answer(&self, ask: u64, answer: Answer) {
        if let Some(call) = self.ports.borrow_mut().calls.remove(&ask) {
            drop(call.send(answer));
        }
    }

    /// Sends a record to the watch of `client`, if it has one.
    pub(crate) fn announce(&self, client: u32, record: &SegmentRecord) {
        if let Some(watch) = self.ports.borrow().watches.get(&client) {
            let news = rpc::WatchReply { segments: vec![record.into()], ..Default::default() };
            drop(watch.unbounded_send(news));
        }
    }
}
