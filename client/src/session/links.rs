//! A session's pool of connections to chunkserver shards, opened on demand.

use std::{
    cell::{Cell, Ref, RefCell},
    collections::{BTreeMap, BTreeSet},
    io,
    net::SocketAddr,
    rc::Rc,
    time::Duration,
};

use tidewater_proto::{
    frame::Frame,
    header::{FEATURE_LOCATE, VERSION},
    ids::ServerId,
    link::LinkError,
    peer::HELD_NOTICE,
    probe::{self, PADDING_BYTES},
    rpc,
};
use tokio::{
    sync::Notify,
    task::{AbortHandle, spawn_local},
    time::timeout,
};

use super::{
    attempts::{Attempt, Attempts, LinkId},
    congestion::Congestion,
    dial::{Dial, FrameSink as _, FrameSource as _},
};

/// Timeout for connecting and completing the handshake.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(500);
/// The limit of a probe's first exchange, in steps of 100 ms.
const PROBE_STEPS: u32 = 10;

pub(crate) type ShardKey = (ServerId, usize);

#[derive(Debug, thiserror::Error)]
pub(super) enum ConnectError {
    #[error("connection timed out")]
    TimedOut(#[from] tokio::time::error::Elapsed),
    #[error(transparent)]
    Link(#[from] LinkError),
    #[error("the server closed the connection during the handshake")]
    NoWelcome,
    #[error("data is corrupted in transit")]
    Corrupting,
    #[error("the session's program changed during the handshake")]
    Renamed,
    #[error("the address belongs to server {found}, shard {shard}")]
    OtherShard { found: ServerId, shard: u32 },
    #[error("the server refused the connection: {reason}")]
    Refused { reason: String },
}

/// State of a pooled connection with sending half `S`.
enum LinkState<S> {
    Down,
    Connecting,
    Up(Up<S>),
}

struct Up<S> {
    id: LinkId,
    sender: S,
    /// The server is on this machine, and decodes `Locate` requests.
    locates: bool,
    receiving: AbortHandle,
    /// Number of frames received, used to detect dead and idle connections.
    received: Rc<Cell<u64>>,
    /// The frame count and tick at the first timeout since the last received frame.
    silent_since: Cell<Option<(u64, u64)>>,
    /// The frame count at the previous idle check.
    last_idle_check: Cell<Option<u64>>,
}

struct Link<S> {
    state: RefCell<LinkState<S>>,
    changed: Notify,
    /// The shard's congestion state, which is kept across reconnections.
    congestion: Rc<RefCell<Congestion>>,
}

pub(crate) struct Links<D: Dial> {
    dial: D,
    hello: rpc::Hello,
    /// The program and instance that replace those in `hello`.
    alias: RefCell<Option<(String, String)>>,
    attempts: Rc<Attempts>,
    table: RefCell<BTreeMap<ShardKey, Rc<Link<D::Sender>>>>,
    next_id: Cell<LinkId>,
    /// Notified when a connection is established.
    connected: Notify,
    has_ended: Cell<bool>,
    /// The shards whose paths may corrupt data, until the watchdog probes them.
    pub(super) doubted: RefCell<BTreeSet<ShardKey>>,
}

impl<D: Dial> Links<D> {
    pub(crate) fn new(
        dial: D,
        cluster: String,
        client: rpc::HelloClient,
        attempts: Rc<Attempts>,
    ) -> Self {
        let hello = rpc::Hello {
            version: VERSION.into(),
            cluster,
            who: Some(rpc::hello::Who::Client(client)),
            ..Default::default()
        };
        let (alias, table, connected, has_ended, doubted) = Default::default();
        let next_id = Cell::new(1);
        Self { dial, hello, alias, attempts, table, next_id, connected, has_ended, doubted }
    }

    /// Changes the program and instance to which servers attribute the requests. Servers read these names only in a
    /// handshake, so this closes the connections, and open requests are retried.
    pub(super) fn set_alias(&self, alias: Option<&(String, String)>) {
        if self.alias.replace(alias.cloned()).as_ref() != alias {
            self.close_all();
        }
    }

    /// Returns the established connection to a shard, if any.
    pub(crate) fn up(&self, key: ShardKey) -> Option<(LinkId, D::Sender)> {
        self.table.borrow().get(&key)?.up()
    }

    /// Whether a shard is connected, and may grant direct reads.
    pub(super) fn locates(&self, key: ShardKey) -> bool {
        self.table
            .borrow()
            .get(&key)
            .and_then(|link| link.established())
            .is_some_and(|up| up.locates)
    }

    /// Returns a connection to a shard, connecting if necessary. Returns `None` if connecting fails.
    pub(crate) async fn get(
        self: &Rc<Self>,
        key: ShardKey,
        address: SocketAddr,
    ) -> Option<(LinkId, D::Sender)> {
        let link = Rc::clone(self.table.borrow_mut().entry(key).or_insert_with(|| {
            let (changed, congestion) = Default::default();
            Rc::new(Link { state: RefCell::new(LinkState::Down), changed, congestion })
        }));
        if let Some(up) = link.up() {
            return Some(up);
        }
        let changed = link.changed.notified();
        if matches!(*link.state.borrow(), LinkState::Down) {
            self.start(&link, key, address);
        }
        changed.await;
        link.up()
    }

    fn start(self: &Rc<Self>, link: &Rc<Link<D::Sender>>, key: ShardKey, address: SocketAddr) {
        *link.state.borrow_mut() = LinkState::Connecting;
        let links = Rc::clone(self);
        let link = Rc::clone(link);
        spawn_local(async move {
            let connected = timeout(CONNECT_TIMEOUT, links.connect(key, address)).await;
            // Each waiting request holds the link, as do the table and this task.
            let is_awaited = Rc::strong_count(&link) > 2;
            match connected.map_err(ConnectError::from).flatten() {
                // No task would close the connection, and the thread may outlast the session.
                Ok(_) if links.has_ended.get() && !is_awaited => {
                    *link.state.borrow_mut() = LinkState::Down;
                }
                Ok((reader, sender, features)) => links.run(&link, key, reader, sender, features),
                Err(error) => {
                    tracing::debug!(server = %key.0, shard = key.1, %address, %error, "connect failed");
                    *link.state.borrow_mut() = LinkState::Down;
                }
            }
            link.changed.notify_waiters();
        });
    }

    /// Returns the halves of a new connection, and the server's feature bits.
    async fn connect(
        &self,
        (server, shard): ShardKey,
        address: SocketAddr,
    ) -> Result<(D::Reader, D::Sender, u64), ConnectError> {
        let (mut reader, sender) = self.dial.dial(address).await?;
        let mut hello = self.hello.clone();
        let alias = self.alias.borrow().clone();
        if let (Some(rpc::hello::Who::Client(client)), Some(alias)) = (&mut hello.who, &alias) {
            (client.program, client.instance) = alias.clone();
        }
        sender.send(&Frame::Hello(hello));
        let Some(Frame::Welcome(welcome)) = reader.next().await? else {
            return Err(ConnectError::NoWelcome);
        };
        if !welcome.refused.is_empty() {
            tracing::warn!(%server, reason = %welcome.refused, "server refused the connection");
            return Err(ConnectError::Refused { reason: welcome.refused });
        }
        check_origin(&welcome, (server, shard))?;
        if alias != *self.alias.borrow() {
            return Err(ConnectError::Renamed);
        }
        Ok((reader, sender, welcome.features))
    }

    /// Tests the path to a shard by sending a padded handshake on a separate connection.
    pub(super) async fn probe(
        &self,
        key: ShardKey,
        address: SocketAddr,
        is_thorough: bool,
    ) -> Result<(), ConnectError> {
        let exchange = async |padding_bytes: usize| -> Result<rpc::Welcome, LinkError> {
            let (mut reader, sender) = self.dial.dial(address).await?;
            // The server refuses a hello without an identity, so the probe cannot supersede the session's connection.
            let hello = rpc::Hello { who: None, ..self.hello.clone() };
            sender.send(&Frame::Hello(hello.padded(padding_bytes)));
            match reader.next().await? {
                Some(Frame::Welcome(welcome)) => Ok(welcome),
                _ => Err(LinkError::Io(io::ErrorKind::UnexpectedEof.into())),
            }
        };
        let first = probe::within(PROBE_STEPS, exchange(PADDING_BYTES)).await;
        if Box::pin(probe::finds_corruption(first.as_ref().err(), is_thorough, exchange)).await {
            return Err(ConnectError::Corrupting);
        }
        check_origin(&first?, key)
    }

    /// Returns a test of whether the present connection to a shard has delivered a frame since this call.
    pub(super) fn watch_replies(&self, key: ShardKey) -> impl Fn() -> bool + use<D> {
        let count = |link: &Rc<Link<_>>| {
            link.established().map(|up| (Rc::clone(&up.received), up.received.get()))
        };
        let count = self.table.borrow().get(&key).and_then(count);
        move || count.as_ref().is_some_and(|(now, before)| now.get() > *before)
    }

    /// Marks the connection established and spawns the task that dispatches its replies.
    fn run(
        self: &Rc<Self>,
        link: &Rc<Link<D::Sender>>,
        key: ShardKey,
        mut reader: D::Reader,
        sender: D::Sender,
        features: u64,
    ) {
        let id = self.next_id.replace(self.next_id.get() + 1);
        let received = Rc::new(Cell::new(0));
        let links = Rc::clone(self);
        let count = Rc::clone(&received);
        let congestion = Rc::clone(&link.congestion);
        let task = spawn_local(async move {
            let result = links.receive(&mut reader, &count, &congestion).await;
            tracing::debug!(server = %key.0, shard = key.1, ?result, "connection ended");
            // Either end closes the connection after a corrupt header or TLS record.
            if links.attempts.wait_for(id) {
                links.doubted.borrow_mut().insert(key);
            }
            links.close(id);
        });
        let receiving = task.abort_handle();
        let (silent_since, last_idle_check) = Default::default();
        let locates = sender.is_local() && features & FEATURE_LOCATE != 0;
        let up = Up { id, sender, locates, receiving, received, silent_since, last_idle_check };
        *link.state.borrow_mut() = LinkState::Up(up);
        self.connected.notify_waiters();
    }

    async fn receive(
        &self,
        reader: &mut D::Reader,
        received: &Cell<u64>,
        congestion: &RefCell<Congestion>,
    ) -> Result<(), LinkError> {
        while let Some(frame) = reader.next().await? {
            received.set(received.get() + 1);
            match frame {
                Frame::Reply { id: HELD_NOTICE, .. } => {
                    congestion.borrow_mut().held(self.attempts.now());
                }
                Frame::Reply { id, reply } => {
                    let waited = self.attempts.answer(id, reply);
                    congestion.borrow_mut().replied(waited, self.attempts.now());
                }
                _ => tracing::warn!("ignoring a non-reply frame from the server"),
            }
        }
        Ok(())
    }

    /// Closes a connection and fails its outstanding attempts.
    pub(crate) fn close(&self, id: LinkId) {
        if let Some(link) = self.with_id(id)
            && let LinkState::Up(up) = link.state.replace(LinkState::Down)
        {
            up.sender.end();
            self.attempts.lose(id);
            up.receiving.abort();
        }
    }

    fn with_id(&self, id: LinkId) -> Option<Rc<Link<D::Sender>>> {
        self.table.borrow().values().find(|link| link.up().is_some_and(|(up, _)| up == id)).cloned()
    }

    /// Records an attempt timeout. Closes the connection as dead if it has been silent for too long since an earlier
    /// timeout.
    pub(crate) fn suspect(&self, id: LinkId) {
        let (Some(link), now) = (self.with_id(id), self.attempts.now()) else { return };
        let limit_ticks = link.congestion.borrow().silence_max(now);
        if link.established().is_some_and(|up| up.is_silent(now, limit_ticks)) {
            link.congestion.borrow_mut().fell_silent();
            self.close(id);
        }
    }

    /// Whether `attempt` is probably in the queue of a busy shard, so that resending it would only add load.
    pub(super) fn is_queued(&self, attempt: &Attempt) -> bool {
        let (id, waited) = attempt.waited();
        let now = self.attempts.now();
        self.with_id(id).is_some_and(|link| link.congestion.borrow().expects_reply(waited, now))
    }

    /// Closes connections with no outstanding attempts and no replies since the previous call, because shards
    /// limit their connections.
    pub(crate) fn close_idle(&self) {
        self.close_if(|up| {
            let received = up.received.get();
            up.last_idle_check.replace(Some(received)) == Some(received)
                && !self.attempts.wait_for(up.id)
        });
    }

    pub(super) fn are_all_down(&self) -> bool {
        self.table.borrow().values().all(|link| matches!(*link.state.borrow(), LinkState::Down))
    }

    /// Returns once a connection is established.
    pub(super) async fn any_up(&self) {
        if self.table.borrow().values().all(|link| link.established().is_none()) {
            self.connected.notified().await;
        }
    }

    /// Closes the connections of a session that has ended, including those that are still connecting.
    pub(super) fn end(&self) {
        self.has_ended.set(true);
        self.close_all();
    }

    pub(crate) fn close_all(&self) {
        self.close_if(|_| true);
    }

    fn close_if(&self, is_due: impl Fn(&Up<D::Sender>) -> bool) {
        for link in self.table.borrow().values() {
            let due = link.established().filter(|up| is_due(up)).map(|up| up.id);
            if let Some(id) = due {
                self.close(id);
            }
        }
    }
}

fn check_origin(welcome: &rpc::Welcome, (server, shard): ShardKey) -> Result<(), ConnectError> {
    if welcome.is_from(server, shard) {
        return Ok(());
    }
    Err(ConnectError::OtherShard { found: ServerId(welcome.server), shard: welcome.shard })
}

impl<S> Up<S> {
    fn is_silent(&self, tick: u64, limit_ticks: u64) -> bool {
        let received = self.received.get();
        match self.silent_since.get() {
            Some((then, since)) if then == received => tick >= since + limit_ticks,
            Some(_) | None => {
                self.silent_since.set(Some((received, tick)));
                false
            }
        }
    }
}

impl<S: Clone> Link<S> {
    fn established(&self) -> Option<Ref<'_, Up<S>>> {
        let up = Ref::filter_map(self.state.borrow(), |state| match state {
            LinkState::Up(up) => Some(up),
            LinkState::Down | LinkState::Connecting => None,
        });
        up.ok()
    }

    fn up(&self) -> Option<(LinkId, S)> {
        self.established().map(|up| (up.id, up.sender.clone()))
    }
}
