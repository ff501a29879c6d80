//! Servers of one shard each, their disks, and the connections between them, all in memory.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, Ipv4Addr, SocketAddr},
    rc::Rc,
    sync::Arc,
    time::Duration,
};

use bytes::{Bytes, BytesMut};
use tidewater_proto::{
    aligned::AlignedBuf,
    entry::{Change, Payload},
    frame::{self, Frame},
    geometry::{BLOCK_BYTES, CHUNK_BYTES, Extent},
    ids::{
        Epoch, OpId, ReplicaId, Revision, RunId, SegmentId, ServerId, SessionId, Token, VolumeId,
    },
    peer::{Action, FromPrimary, PeerMessage, Reply, Request, Wire},
    record::{Durability, Member, SegmentRecord, ServerAddress, SetChange},
    rpc,
};
use tokio::sync::mpsc;

use crate::{
    SimClock,
    replica::Timing,
    shard::{
        Hearing, Lane, Outlet as _, PeerShard, REPORTS_MAX, RebuildRate, Shard, ShardCommand,
        ShardCounters, ShardParts, ShardReport, SimOutlet,
    },
    store::{
        Backends, DeviceConfig, Execution, Identity, LimitsConfig, ShardStore, Store, StoreConfig,
        catalog::{
            Catalog as _, Indexed, SimCatalog,
            rows::{Owner, ReplicaRow, chunk_key, replica_key},
        },
        device::Tier,
        disk::{self, Disk as _, Keep, Mode, SimDisk},
        journal::Shape,
    },
};

pub(super) const SEGMENT_BYTES: u64 = 64 * CHUNK_BYTES;
pub(super) const SEGMENT: SegmentId = SegmentId { volume: VolumeId(1), index: 0 };
pub(super) const CLUSTER: &str = "simulated";
const TICK: Duration = Duration::from_millis(25);
/// Placeholder: simulated connections do not use addresses.
const NOWHERE: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 1);

/// The state that survives a server's restart.
struct Disks {
    power: Arc<disk::SimClock>,
    journal: SimDisk,
    device: SimDisk,
    catalog: Arc<SimCatalog>,
    overlay_bytes: u64,
    capacity_bytes: u64,
}

struct Server {
    shard: Option<Shard>,
    reports: Option<mpsc::Receiver<ShardReport>>,
    disks: Disks,
    run: RunId,
}

/// Frames from one server to another.
struct Pipe {
    from: ServerId,
    to: ServerId,
    lane: Lane,
    outlet: SimOutlet,
    connection: u64,
}

pub(super) struct Net {
    time: Rc<SimClock>,
    servers: BTreeMap<ServerId, Server>,
    pipes: Vec<Pipe>,
    pub(super) record: SegmentRecord,
    pub(super) proposals: Vec<SetChange>,
    pub(super) coding: Vec<tidewater_proto::erasure::Report>,
    /// The snapshot reports of segments other than [`SEGMENT`].
    pub(super) snapshots: Vec<rpc::SnapshotReport>,
    /// Replicas reported as deleted.
    pub(super) deleted: Vec<(SegmentId, ReplicaId)>,
    client: SimOutlet,
    requests: u64,
    lowest_open: u64,
    /// Frames to and from this server are delayed.
    cut_off: Option<ServerId>,
    /// Prompt-lane frames from the first server to the second are delayed.
    held_up: Option<(ServerId, ServerId)>,
    /// The next payload sent to this server is corrupted in transit.
    damages: Option<ServerId>,
    /// Every frame delivered, as bytes.
    pub(super) history: Vec<u8>,
}

pub(super) fn extent(offset: u64, len: u64) -> Extent {
    Extent::new(offset, len, SEGMENT_BYTES).expect("valid")
}

pub(super) fn member(server: u64) -> Member {
    Member { replica: ReplicaId(server), server: ServerId(server), fresh: true }
}

/// Flips a bit in an entry's payload. Returns false if the frame has no such payload.
fn spoil(frame: &mut Frame) -> bool {
    let Frame::Peer(Wire { message, .. }) = frame else { return false };
    let PeerMessage::Primary(FromPrimary::Append { entry, .. }) = message else { return false };
    let Change::Write { data, .. } = &mut entry.change else { return false };
    data.data = damaged(&data.data);
    true
}

/// The bytes with one bit changed.
pub(super) fn damaged(data: &[u8]) -> Bytes {
    let mut bytes = data.to_vec();
    bytes[99] ^= 4;
    bytes.into()
}

impl Disks {
    fn new(capacity_bytes: u64) -> Self {
        let clock = disk::SimClock::new(1);
        Self {
            journal: SimDisk::new(&clock, "journal"),
            device: SimDisk::new(&clock, "device"),
            catalog: Arc::new(SimCatalog::new(&clock)),
            power: clock,
            overlay_bytes: 8 << 20,
            capacity_bytes,
        }
    }

    fn store(&self, server: ServerId) -> Arc<Store> {
        let mut config = StoreConfig::new("simulated", 1);
        config.overlay_bytes = self.overlay_bytes;
        config.devices.push(DeviceConfig {
            name: "d1".to_owned(),
            path: "simulated".into(),
            tier: Tier::Nvme,
            capacity_bytes: self.capacity_bytes,
            limits: LimitsConfig::default(),
        });
        let backends = Backends {
            journal: Arc::new(self.journal.clone()),
            devices: vec![Arc::new(self.device.clone())],
            catalog: self.catalog.clone(),
            crew: Execution::Inline,
            time: self.power.clone(),
            new_store: [server.0 as u8; 16],
            shape: Shape { files: 4, file_bytes: 16 << 20 },
        };
        let identity = Identity { cluster: CLUSTER.to_owned(), server };
        Store::open_on(config, &identity, backends).expect("opens")
    }
}

impl Net {
    /// Creates one server per device capacity. All but the last `spares` servers are members.
    pub(super) fn new(capacities: &[u64], spares: usize) -> Self {
        let members = capacities.len() - spares;
        let record = SegmentRecord {
            segment: SEGMENT,
            revision: Revision(1),
            epoch: Epoch(1),
            token: Token(1),
            primary: ReplicaId(1),
            primary_run: RunId(1_001),
            members: (1..=members as u64).map(member).collect(),
            learners: Vec::new(),
            aside: Vec::new(),
            recovery: tidewater_proto::recovery::Recovery::default(),
            former: Vec::new(),
            retired: Vec::new(),
            floor: 1,
            replicas: members as u8,
            durability: Durability::Sync,
            active: None,
            snapshots: tidewater_proto::snapshot::SnapshotSet::default(),
            coding: tidewater_proto::erasure::Coding::default(),
        };
        let mut net = Self {
            time: Rc::default(),
            servers: BTreeMap::new(),
            pipes: Vec::new(),
            record,
            proposals: Vec::new(),
            coding: Vec::new(),
            snapshots: Vec::new(),
            deleted: Vec::new(),
            client: SimOutlet::default(),
            requests: 0,
            lowest_open: 1,
            cut_off: None,
            held_up: None,
            damages: None,
            history: Vec::new(),
        };
        for (server, capacity) in (1..).map(ServerId).zip(capacities) {
            let disks = Disks::new(*capacity);
            let run = RunId(server.0 * 1_000);
            net.servers.insert(server, Server { shard: None, reports: None, disks, run });
        }
        for server in net.servers.keys().copied().collect::<Vec<_>>() {
            net.start(server);
        }
        net.announce_record();
        net.run_for(Duration::from_millis(500));
        net
    }

    /// Starts a server from its existing disks.
    pub(super) fn start(&mut self, id: ServerId) {
        let addresses = self.servers.keys().map(|&server| ServerAddress {
            server,
            control: NOWHERE,
            shards: vec![NOWHERE],
        });
        let addresses = addresses.collect();
        let server = self.servers.get_mut(&id).expect("known");
        server.run.0 += 1;
        let store = server.disks.store(id);
        let (store, recovered) = ShardStore::open(&store, 0).expect("opens");
        let (to_server, reports) = mpsc::channel(REPORTS_MAX);
        let parts = ShardParts {
            index: 0,
            server: id,
            run: server.run,
            cluster: CLUSTER.to_owned(),
            segment_bytes: SEGMENT_BYTES,
            timing: Timing::default(),
            rebuild: RebuildRate::default(),
            scrub: 0,
            store,
            reports: to_server,
            hearing: Arc::new(Hearing::default()),
            latencies: Arc::default(),
            counters: Arc::new(ShardCounters::default()),
        };
        let mut shard = Shard::new(parts, Box::new(Rc::clone(&self.time)), recovered);
        shard.command(ShardCommand::Servers(addresses));
        server.shard = Some(shard);
        server.reports = Some(reports);
    }

    /// Sets the overlay limit for a server's next start.
    pub(super) fn limit_overlay(&mut self, id: ServerId, bytes: u64) {
        self.servers.get_mut(&id).expect("known").disks.overlay_bytes = bytes;
    }

    /// Stops a server abruptly.
    pub(super) fn stop(&mut self, id: ServerId) {
        self.servers.get_mut(&id).expect("known").shard = None;
        self.pipes.retain(|pipe| pipe.from != id && pipe.to != id);
        for server in self.servers.values_mut() {
            if let Some(shard) = &mut server.shard {
                shard.link_down(PeerShard { server: id, shard: 0 }, true);
            }
        }
    }

    /// Starts a destage round, and cuts the server's power midway. `operation` counts the round's writes and syncs from 1.
    /// Leaves the server stopped, with `keep` of its unsynced data.
    pub(super) fn cut_power_in_round(&mut self, id: ServerId, operation: u64, keep: Keep) {
        let power = &self.servers[&id].disks.power;
        power.crash_at(power.ops() + operation);
        let shard = self.shard(id.0);
        shard.freeze();
        shard.poll_store();
        assert!(shard.store.destaging.is_running(), "{id} ended its round before {operation}");
        self.stop(id);
        let disks = &mut self.servers.get_mut(&id).expect("known").disks;
        disks.power = disk::SimClock::new(1);
        disks.journal = disks.journal.after_crash(keep, &disks.power);
        disks.device = disks.device.after_crash(keep, &disks.power);
        disks.catalog = Arc::new(disks.catalog.after_crash(keep, &disks.power));
    }

    /// Permanently closes a bulk connection while a chunk image is in flight.
    pub(super) fn lose_image(&mut self, from: u64, to: u64) {
        let is_it = |pipe: &Pipe| (pipe.from.0, pipe.to.0, pipe.lane) == (from, to, Lane::Bulk);
        for _ in 0..400 {
            self.tick();
            while self.turn() {
                let pipe = self.pipes.iter().find(|pipe| is_it(pipe)).expect("connected");
                if pipe.outlet.queued_bytes() as u64 > CHUNK_BYTES {
                    self.pipes.retain(|pipe| !is_it(pipe));
                    let peer = PeerShard { server: ServerId(to), shard: 0 };
                    return self.shard(from).bulk_down(peer);
                }
            }
        }
        panic!("no image is sent");
    }

    /// Restores a bulk connection while a chunk image is delayed on the prompt connection.
    pub(super) fn pass_image(&mut self, from: u64, to: u64) {
        let from = ServerId(from);
        let to = ServerId(to);
        let is_it = |pipe: &Pipe| (pipe.from, pipe.to) == (from, to);
        for _ in 0..400 {
            self.tick();
            while self.turn() {
                let pipe = self.pipes.iter().find(|pipe| is_it(pipe)).expect("connected");
                if pipe.outlet.queued_bytes() as u64 > CHUNK_BYTES {
                    self.held_up = Some((from, to));
                    let peer = |server| PeerShard { server, shard: 0 };
                    let connection = self.shard(to.0).peer_connected(peer(from), Lane::Bulk);
                    let outlet = SimOutlet::default();
                    let lane = Lane::Bulk;
                    self.pipes.push(Pipe { from, to, lane, outlet: outlet.clone(), connection });
                    return self.shard(from.0).link_up(peer(to), lane, Rc::new(outlet));
                }
            }
        }
        panic!("no image is sent");
    }

    /// Delays all frames to and from a server.
    pub(super) fn cut_off(&mut self, id: ServerId) {
        self.cut_off = Some(id);
    }

    /// Delays the prompt-lane frames from one server to another.
    pub(super) fn hold_up(&mut self, from: ServerId, to: ServerId) {
        self.held_up = Some((from, to));
    }

    /// Corrupts the next payload sent to a server.
    pub(super) fn damage(&mut self, id: ServerId) {
        self.damages = Some(id);
    }

    /// Resumes delivery of delayed frames.
    pub(super) fn reconnect(&mut self) {
        self.cut_off = None;
        self.held_up = None;
    }

    /// Corrupts one byte of a block in the server's first slot.
    pub(super) fn corrupt(&self, id: ServerId, block: Extent) {
        let behind_the_header = CHUNK_BYTES;
        self.device(id).flip("slots", behind_the_header + block.offset() + 99, 3);
    }

    /// Corrupts the first journal block that is filled with `byte`.
    pub(super) fn corrupt_journal(&self, id: ServerId, byte: u8) {
        let disk = &self.servers[&id].disks.journal;
        let name = "journal-0-0";
        let file = disk.open(name, Mode::Durable).expect("there");
        let mut block = AlignedBuf::zeroed(BLOCK_BYTES as usize);
        let is_full = |at: &u64| {
            file.read_at(*at, &mut block).expect("readable");
            block.iter().all(|b| *b == byte)
        };
        let blocks = (0..file.bytes().expect("known")).step_by(BLOCK_BYTES as usize);
        let at = { blocks }.find(is_full).expect("it was written");
        disk.flip(name, at + 99, 3);
    }

    /// The catalog loses the row of a chunk, and is salvaged.
    pub(super) fn lose_row(&self, id: ServerId, chunk: u32) {
        let catalog = Indexed(self.servers[&id].disks.catalog.clone());
        let replica = ReplicaId(id.0);
        let key = replica_key(replica);
        let row = catalog.get(&key).expect("readable").expect("there");
        let mut row = ReplicaRow::decode(&row).expect("valid");
        row.lose_rows(vec![(chunk, chunk)]);
        let chunk = chunk_key(replica, chunk, Owner::Volume);
        catalog.write(vec![(key, Some(row.encode())), (chunk, None)]).expect("written");
    }

    pub(super) fn catalog(&self, id: ServerId) -> &SimCatalog {
        &self.servers[&id].disks.catalog
    }

    pub(super) fn device(&self, id: ServerId) -> &SimDisk {
        &self.servers[&id].disks.device
    }

    /// Erases the storage of a stopped server.
    pub(super) fn forget(&mut self, id: ServerId) {
        let server = self.servers.get_mut(&id).expect("known");
        assert!(server.shard.is_none(), "the server is stopped");
        server.disks = Disks::new(server.disks.capacity_bytes);
    }

    pub(super) fn shard(&mut self, id: u64) -> &mut Shard {
        self.servers.get_mut(&ServerId(id)).and_then(|s| s.shard.as_mut()).expect("runs")
    }

    /// Simulates a Raft commit of a record change and delivers it to every server.
    pub(super) fn commit(&mut self, change: impl FnOnce(&mut SegmentRecord)) {
        self.record.revision.0 += 1;
        change(&mut self.record);
        let primary = self.record.member(self.record.primary).expect("a member").server;
        self.record.primary_run = self.servers[&primary].run;
        self.announce_record();
    }

    fn announce_record(&mut self) {
        for server in self.servers.values_mut() {
            if let Some(shard) = &mut server.shard {
                shard.command(ShardCommand::Record(self.record.clone()));
            }
        }
    }

    /// Opens the missing connections that shards have requested.
    fn connect(&mut self) {
        let mut wanted = Vec::new();
        let mut ups = Vec::new();
        for (&from, server) in &mut self.servers {
            let Some(shard) = &mut server.shard else { continue };
            shard.wanted_links();
            let fragments = self.record.coding.locations().map(|at| at.server);
            let others = self.record.copies().map(|m| m.server).chain(fragments);
            let others = others.filter(|to| *to != from);
            wanted.extend(others.map(|to| (from, to)));
        }
        for (from, to) in wanted {
            let exists = self.pipes.iter().any(|p| (p.from, p.to) == (from, to));
            let peer = |server| PeerShard { server, shard: 0 };
            let Some(far) = self.servers.get_mut(&to).and_then(|s| s.shard.as_mut()) else {
                continue;
            };
            if exists {
                continue;
            }
            for lane in [Lane::Prompt, Lane::Bulk] {
                let connection = far.peer_connected(peer(from), lane);
                let outlet = SimOutlet::default();
                ups.push((from, peer(to), lane, outlet.clone()));
                self.pipes.push(Pipe { from, to, lane, outlet, connection });
            }
        }
        for (from, to, lane, outlet) in ups {
            self.shard(from.0).link_up(to, lane, Rc::new(outlet));
        }
    }

    /// Delivers queued frames. Returns whether there were any.
    fn turn(&mut self) -> bool {
        self.connect();
        let mut frames = Vec::new();
        let is_held =
            |pipe: &Pipe| pipe.lane == Lane::Prompt && self.held_up == Some((pipe.from, pipe.to));
        let passes = |pipe: &&Pipe| {
            ![pipe.from, pipe.to].map(Some).contains(&self.cut_off) && !is_held(pipe)
        };
        for pipe in self.pipes.iter().filter(passes) {
            let peer = PeerShard { server: pipe.from, shard: 0 };
            while let Some(frame) = pipe.outlet.take() {
                frames.push((pipe.to, peer, pipe.connection, frame));
            }
        }
        let busy = !frames.is_empty();
        let mut ended = None;
        for (to, peer, connection, mut frame) in frames {
            if ended == Some((to, peer)) {
                continue;
            }
            let is_damaged = self.damages == Some(to) && spoil(&mut frame);
            let mut head = BytesMut::new();
            let payload = frame::encode(&frame, &mut head).unwrap_or_default();
            self.history.extend_from_slice(&head);
            self.history.extend_from_slice(&payload);
            let is_kept = self.shard(to.0).peer_frame(peer, connection, frame);
            assert_eq!(is_kept, !is_damaged, "a corrupt frame closes the connection");
            if is_damaged {
                self.damages = None;
                ended = Some((to, peer));
                self.pipes.retain(|pipe| (pipe.from, pipe.to) != (peer.server, to));
                self.shard(peer.server.0).link_down(PeerShard { server: to, shard: 0 }, false);
            }
        }
        for server in self.servers.values_mut() {
            if let Some(shard) = &mut server.shard {
                shard.poll_store();
                shard.end_turn();
            }
        }
        busy
    }

    /// Runs until no frames are in flight.
    pub(super) fn settle(&mut self) {
        let mut idle = 0;
        for _ in 0..100_000 {
            // A store completion may produce frames in the next iteration.
            idle = if self.turn() { 0 } else { idle + 1 };
            if idle == 3 {
                self.take_reports();
                return;
            }
        }
        panic!("the network never becomes idle");
    }

    fn take_reports(&mut self) {
        for server in self.servers.values_mut() {
            let Some(reports) = &mut server.reports else { continue };
            while let Ok(report) = reports.try_recv() {
                match report {
                    ShardReport::Propose { change, .. } => self.proposals.push(change),
                    ShardReport::Active { epoch, token, .. } => {
                        self.record.active = Some((epoch, token));
                    }
                    ShardReport::Deleted { segment, replica } => {
                        self.deleted.push((segment, replica));
                    }
                    ShardReport::Verified(_) => panic!("no verification was ordered"),
                    ShardReport::Snapshots(report) if report.volume != SEGMENT.volume.0 => {
                        self.snapshots.push(report);
                    }
                    ShardReport::Snapshots(_) => {
                        assert!(!self.record.snapshots.is_empty(), "no snapshot was taken");
                    }
                    ShardReport::Coding(report) => self.coding.push(report.kind),
                    ShardReport::Failed => panic!("a store failed"),
                }
            }
        }
    }

    /// Advances the clock without running any shard.
    pub(super) fn stall(&mut self, duration: Duration) {
        self.time.advance(duration);
    }

    pub(super) fn run_for(&mut self, duration: Duration) {
        for _ in 0..duration.as_millis() / TICK.as_millis() {
            self.tick();
            self.settle();
        }
    }

    fn tick(&mut self) {
        self.time.advance(TICK);
        for server in self.servers.values_mut() {
            if let Some(shard) = &mut server.shard {
                shard.tick();
            }
        }
    }

    pub(super) fn await_proposal(&mut self, wanted: SetChange) {
        for _ in 0..400 {
            if self.proposals.contains(&wanted) {
                return;
            }
            self.run_for(Duration::from_millis(50));
        }
        panic!("{wanted:?} is not proposed, but {:?}", self.proposals);
    }

    /// Sends a client request to the primary and waits for the reply.
    pub(super) fn ask(&mut self, action: Action<Payload>) -> Reply {
        let number = self.post(action);
        self.answer(number)
    }

    /// Submits a client request to the primary without delivering any frames.
    pub(super) fn post(&mut self, action: Action<Payload>) -> u64 {
        self.requests += 1;
        let number = self.requests;
        let request = Request {
            segment: SEGMENT,
            epoch: self.record.epoch,
            token: self.record.token,
            op: OpId { session: SessionId(1), number },
            lowest_open: self.lowest_open,
            action,
        };
        let primary = self.record.member(self.record.primary).expect("a member").server;
        let outlet = Rc::new(self.client.clone());
        let shard = self.shard(primary.0);
        let client = shard.client_connected(&rpc::HelloClient::default(), outlet);
        shard.client_frame(&client, Frame::Request { id: number, request });
        number
    }

    /// Delivers all frames and returns the ids of the answered requests.
    pub(super) fn answered(&mut self) -> BTreeSet<u64> {
        self.settle();
        let replies = std::iter::from_fn(|| self.client.take());
        let number = |frame| match frame {
            Frame::Reply { id, reply: Reply::Done(_) } => id,
            other => panic!("{other:?}"),
        };
        replies.map(number).collect()
    }

    /// Waits for the next answer, which must be that to `number`.
    pub(super) fn answer(&mut self, number: u64) -> Reply {
        for _ in 0..200 {
            self.settle();
            match self.client.take() {
                Some(Frame::Reply { id, reply }) if id == number => {
                    self.lowest_open = number + 1;
                    return reply;
                }
                Some(other) => panic!("another frame: {other:?}"),
                None => self.run_for(Duration::from_millis(25)),
            }
        }
        panic!("no answer to {number}");
    }

    pub(super) fn write(&mut self, extent: Extent, byte: u8) -> Reply {
        let bytes = vec![byte; extent.len() as usize];
        self.ask(Action::Write { extent, data: Payload::new(extent, bytes.into()) })
    }

    pub(super) fn read(&mut self, extent: Extent) -> Vec<u8> {
        match self.ask(Action::Read { extent }) {
            Reply::Data(payload) => payload.data.to_vec(),
            other => panic!("{other:?}"),
        }
    }

    /// Destages a server's applied entries to its slots.
    pub(super) fn destage(&mut self, id: u64) {
        self.shard(id).freeze();
        self.settle();
    }

    /// Reads a server's replica directly, regardless of its role.
    pub(super) fn content(&mut self, id: u64, extent: Extent) -> Vec<u8> {
        let shard = self.shard(id);
        let payload =
            shard.store.reader().read(ReplicaId(id), extent, false, 0).unwrap_or_else(|| {
                let mut out = Vec::new();
                shard.store.poll(&mut out);
                let read = out.into_iter().find_map(|completion| match completion {
                    crate::store::Completion::Read { tag: 0, result } => Some(result),
                    _ => None,
                });
                read.expect("reads are done at once").expect("readable")
            });
        payload.verify(extent).expect("sums match");
        payload.data.to_vec()
    }
}
