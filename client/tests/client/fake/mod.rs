//! An in-process fake cluster with one meta node, two chunkservers and scripted faults.

mod meta;
pub(crate) mod server;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use tidewater_client::{Cluster, Open, Volume};
use tidewater_proto::{
    ids::{Epoch, OpId, Position, SegmentId, Sequence, ServerId, SessionId, Token, VolumeId},
    record::Route,
    rpc,
};
use tokio::{
    sync::watch,
    task::{AbortHandle, JoinHandle},
};

pub(crate) const SEGMENT_BYTES: u64 = 4 << 20;
pub(crate) const SIZE: u64 = 16 << 20;
pub(crate) const SESSION: SessionId = SessionId(77);
pub(crate) const VOLUME: VolumeId = VolumeId(3);

/// A fault to inject into the next valid request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Fault {
    /// Applied, but the connection fails before the reply.
    LoseReply,
    /// Never answered and not applied.
    Ignore,
    /// Refused as busy.
    Busy,
    /// Read data is corrupted after its checksum is computed.
    Damage,
    /// A flush finds the write lost.
    LoseWrite,
}

pub(crate) struct Segment {
    pub(crate) epoch: Epoch,
    pub(crate) primary: ServerId,
    pub(crate) data: Vec<u8>,
    /// Epoch of each entry of its log.
    pub(crate) log: Vec<Epoch>,
    pub(crate) applied: BTreeMap<OpId, Position>,
}

pub(crate) struct World {
    pub(crate) segments: BTreeMap<u32, Segment>,
    pub(crate) addresses: BTreeMap<ServerId, SocketAddr>,
    pub(crate) token: Token,
    pub(crate) attached: bool,
    pub(crate) handover: rpc::HandoverStage,
    /// If set, attach fails as though the primaries never acknowledged the token, and stores its idempotency
    /// key here.
    pub(crate) unready: Option<String>,
    pub(crate) durability: rpc::Durability,
    pub(crate) size: u64,
    /// Duration of absence leases in milliseconds.
    pub(crate) absent_ms: u32,
    /// Milliseconds after which a placement is answered.
    pub(crate) placed_ms: u64,
    /// Faults for the next requests, in order.
    pub(crate) faults: Vec<Fault>,
    /// The server whose link corrupts every write and every padded handshake.
    pub(crate) corrupting: Option<ServerId>,
    /// The segments that the attach does not wait for.
    pub(crate) inactive: BTreeSet<u32>,
    pub(crate) meta_down: bool,
    pub(crate) meta_calls: u64,
    /// Operation numbers of the modifications received, including retries.
    pub(crate) arrived: Vec<u64>,
    /// The last `lowest_open` received for each segment.
    pub(crate) lowest_open: BTreeMap<u32, u64>,
    pub(crate) tasks: BTreeMap<ServerId, Vec<AbortHandle>>,
    pub(crate) dead: BTreeSet<ServerId>,
}

#[derive(Clone)]
pub(crate) struct Fake {
    world: Arc<Mutex<World>>,
    /// The revision, incremented to wake watches.
    news: watch::Sender<u64>,
    pub(crate) meta: String,
}

pub(crate) const A: ServerId = ServerId(1);
pub(crate) const B: ServerId = ServerId(2);

impl Fake {
    /// Creates the cluster state without any listeners.
    pub(crate) fn bare() -> Self {
        let world = Arc::new(Mutex::new(World {
            segments: BTreeMap::new(),
            addresses: BTreeMap::new(),
            token: Token(5),
            attached: true,
            handover: rpc::HandoverStage::None,
            unready: None,
            durability: rpc::Durability::Sync,
            size: SIZE,
            absent_ms: 0,
            placed_ms: 0,
            faults: Vec::new(),
            corrupting: None,
            inactive: BTreeSet::new(),
            meta_down: false,
            meta_calls: 0,
            arrived: Vec::new(),
            lowest_open: BTreeMap::new(),
            tasks: BTreeMap::new(),
            dead: BTreeSet::new(),
        }));
        Self { world, news: watch::Sender::new(1), meta: String::new() }
    }

    /// Starts the cluster on loopback ports.
    pub(crate) async fn start() -> Self {
        let mut fake = Self::bare();
        fake.meta = meta::start(fake.clone()).await;
        for id in [A, B] {
            server::start(fake.clone(), id).await;
        }
        fake
    }

    pub(crate) fn world(&self) -> MutexGuard<'_, World> {
        self.world.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Sends the current state to all watches.
    pub(crate) fn announce(&self) {
        self.news.send_modify(|revision| *revision += 1);
    }

    pub(crate) async fn open(&self, options: Open) -> Volume {
        let cluster = Cluster::connect([self.meta.clone()]).await.expect("a meta node");
        cluster.volume("vol").open(options).await.expect("opens")
    }

    /// Registers a task to abort when `server` is killed.
    pub(crate) fn runs(&self, server: ServerId, task: &JoinHandle<()>) {
        self.world().tasks.entry(server).or_default().push(task.abort_handle());
    }

    /// Simulates a crash by closing the server's listener and connections.
    pub(crate) fn kill(&self, server: ServerId) {
        let mut world = self.world();
        world.dead.insert(server);
        world.tasks.remove(&server).into_iter().flatten().for_each(|t| t.abort());
    }
}

impl World {
    pub(crate) fn place(&mut self, index: u32) {
        self.segments.entry(index).or_insert_with(|| Segment {
            epoch: Epoch(1),
            primary: A,
            data: vec![0; SEGMENT_BYTES as usize],
            log: Vec::new(),
            applied: BTreeMap::new(),
        });
    }

    pub(crate) fn route(&self, index: u32) -> Option<Route> {
        let segment = self.segments.get(&index)?;
        Some(Route {
            segment: SegmentId { volume: VOLUME, index },
            epoch: segment.epoch,
            primary: segment.primary,
            servers: vec![A, B],
        })
    }

    /// Moves every segment's primary to `to` in a new epoch.
    pub(crate) fn move_primaries(&mut self, to: ServerId) {
        for segment in self.segments.values_mut() {
            segment.epoch = segment.epoch.next();
            segment.primary = to;
        }
    }

    /// The last write is lost everywhere, and a new epoch begins without it.
    pub(crate) fn lose_last(&mut self, index: u32) {
        let segment = self.segments.get_mut(&index).expect("placed");
        segment.log.pop().expect("written");
        segment.epoch = segment.epoch.next();
    }

    pub(crate) fn position(segment: &Segment) -> Position {
        let epoch = segment.log.last().copied().unwrap_or_default();
        Position { epoch, sequence: Sequence(segment.log.len() as u64) }
    }
}
