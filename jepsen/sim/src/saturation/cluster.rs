//! Production shards and the production leader logic, on servers of unequal size behind links of finite bandwidth.

use std::{collections::BTreeMap, rc::Rc, sync::Arc};

use tidewater_chunkserver::{
    Clock as _,
    server::HEARTBEAT,
    shard::{Lane, PeerShard, Shard, ShardCommand, ShardReport, SimOutlet, TICK},
    store::{ShardStore, StoreConfig, device::Tier, disk::SimClock, journal::Shape},
};
use tidewater_meta::sim::{Command, Done, Registration, SimMeta, Waits};
use tidewater_proto::{
    geometry::CHUNK_BYTES,
    ids::{RunId, SegmentId, ServerId},
    record::SegmentRecord,
};

use crate::{
    CLUSTER, address_of,
    bandwidth::{PACKET_BYTES, Receipt},
    clock::DriftingClock,
    meta,
    queue::{MS, Micros, TrueTime},
    shards::{ServerProcess, create_store, device},
};

pub(super) const SEGMENT_BYTES: u64 = 16 * CHUNK_BYTES;
/// Time advances in steps of this length, which is also the links' latency.
pub(super) const STEP: Micros = MS;
const RUN: RunId = RunId(1);
const WAITS: Waits = Waits { repair_delay_ms: 3_000, ..meta::WAITS };
const JOURNAL: Shape = Shape { files: 4, file_bytes: 16 << 20 };

pub(super) struct Server {
    pub(super) shard: Shard,
    process: ServerProcess,
    /// Bytes per step, in each direction.
    pub(super) rate: usize,
    /// The bytes that the server may still send and receive in this step.
    egress: usize,
    pub(super) ingress: usize,
}

struct Connection {
    from: ServerId,
    to: ServerId,
    lane: Lane,
    number: u64,
    outlet: SimOutlet,
    receipt: Receipt,
}

pub(super) struct Cluster {
    time: TrueTime,
    clock: DriftingClock,
    pub(super) meta: SimMeta,
    /// No command commits.
    pub(super) is_meta_down: bool,
    /// The servers that have power.
    pub(super) servers: BTreeMap<ServerId, Server>,
    connections: Vec<Connection>,
    /// The records that the servers have received.
    pub(super) records: BTreeMap<SegmentId, Arc<SegmentRecord>>,
}

impl Cluster {
    /// Starts a server for each of the `rates`, in bytes per second. `disks` gives the number and size of its disks.
    pub(super) fn new(rates: &[u64], mut disks: impl FnMut() -> (u64, u64)) -> Self {
        let time = TrueTime::default();
        let clock = DriftingClock::new(Rc::clone(&time), 0, 0);
        let meta = SimMeta::new(CLUSTER, SEGMENT_BYTES, WAITS, 0);
        let (servers, connections, records) = Default::default();
        let mut cluster =
            Self { time, clock, meta, is_meta_down: false, servers, connections, records };
        for (id, rate) in (1..).map(ServerId).zip(rates) {
            let (disks, disk_bytes) = disks();
            cluster.add_server(id, (rate * STEP / 1_000_000) as usize, disks, disk_bytes);
        }
        for server in cluster.servers.values_mut() {
            server.shard.command(ShardCommand::Servers(cluster.meta.addresses()));
        }
        cluster
    }

    fn add_server(&mut self, id: ServerId, rate: usize, disks: u64, disk_bytes: u64) {
        let store = format!("store-{}", id.0);
        let capacity_bytes = disks * disk_bytes;
        let registration =
            Registration { server: None, store, run: RUN, address: address_of(id), capacity_bytes };
        self.meta.apply(0, &Command::register(&registration)).expect("a new server registers");
        self.meta.registered(id, RUN, 0);

        let mut config = StoreConfig::new("simulated", 1);
        config
            .devices
            .extend((0..disks).map(|index| device(&format!("d{index}"), Tier::Nvme, disk_bytes)));
        let store = create_store(id, config, JOURNAL, &SimClock::new(id.0));
        let opened = ShardStore::open(&store, 0).expect("a new shard opens");
        let process = ServerProcess::new(id, RUN, SEGMENT_BYTES);
        let shard = process.start_shard(0, opened, self.clock.clone());
        self.servers.insert(id, Server { shard, process, rate, egress: 0, ingress: 0 });
    }

    pub(super) fn now(&self) -> Micros {
        self.time.get()
    }

    /// Creates a volume with three replicas of one segment.
    pub(super) fn add_volume(&mut self) -> Result<SegmentId, String> {
        let name = format!("v{}", self.records.len());
        let now = self.now() / MS;
        let created = self.meta.apply(now, &Command::create_volume(&name, SEGMENT_BYTES, 3));
        let Ok(Done::Volume(volume)) = created else { return Err(format!("{name}: {created:?}")) };
        let segment = SegmentId { volume, index: 0 };
        let place = self.meta.place(segment, now).ok_or("no servers for a new segment")?;
        self.meta.apply(now, &place).map_err(|error| error.to_string())?;
        self.publish(segment)?;
        Ok(segment)
    }

    /// Commits a command, unless it is stale, and delivers the records that it changes.
    pub(super) fn commit(&mut self, command: &Command) -> Result<(), String> {
        if self.is_meta_down {
            return Ok(());
        }
        drop(self.meta.apply(self.now() / MS, command));
        let segments: Vec<_> = self.records.keys().copied().collect();
        let published = segments.into_iter().try_for_each(|segment| self.publish(segment));
        published.map_err(|violation| format!("{violation}, by {command:?}"))
    }

    /// INV-LOAD: fails if a running server's replica is evicted, or its primary is demoted during activation.
    fn publish(&mut self, segment: SegmentId) -> Result<(), String> {
        let record = Arc::clone(self.meta.record(segment).expect("no volume is deleted"));
        if let Some(old) = self.records.insert(segment, Arc::clone(&record)) {
            if old.revision == record.revision {
                return Ok(());
            }
            let primary = old.primary_member().server;
            if old.primary != record.primary
                && !old.is_active()
                && self.servers.contains_key(&primary)
            {
                return Err(format!("INV-LOAD: {segment} lost its sound primary on {primary}"));
            }
            let members = old.members.iter().filter(|old| record.member(old.replica).is_none());
            let kept = || record.members.iter().chain(&record.learners);
            let learners =
                old.learners.iter().filter(|old| kept().all(|m| m.replica != old.replica));
            if let Some(gone) =
                members.chain(learners).find(|m| self.servers.contains_key(&m.server))
            {
                return Err(format!(
                    "INV-LOAD: {segment} lost its sound replica on {}",
                    gone.server
                ));
            }
        }
        for (&id, server) in &mut self.servers {
            if record.copies().any(|replica| replica.server == id) {
                server.shard.command(ShardCommand::Record(record.as_ref().clone()));
            }
        }
        Ok(())
    }

    /// Lets the shards and the leader work, and renews the links' allowances.
    pub(super) fn step(&mut self) -> Result<(), String> {
        self.time.set(self.now() + STEP);
        let now = self.now();
        let ms = self.now() / MS;
        let mut commands = Vec::new();
        let mut wanted = Vec::new();
        for (&id, server) in &mut self.servers {
            server.egress = server.rate;
            server.ingress = server.rate;
            if (now + id.0 * STEP).is_multiple_of(TICK.as_micros() as Micros) {
                server.shard.tick();
            }
            server.shard.end_turn();
            server.shard.poll_store();
            wanted.extend(server.shard.wanted_links().into_iter().map(|peer| (id, peer.server)));
            if now.is_multiple_of(HEARTBEAT.as_micros() as Micros) {
                let hears = server.process.heard_peers(self.clock.now());
                let latencies = server.process.take_latencies(self.clock.now());
                self.meta.heartbeat(id, (RUN, false), hears, latencies, ms);
                // Without this report, meta would mistake a saturated server for a slow one.
                self.meta.report_backpressure(id, server.process.latencies.take_backpressure(), ms);
                self.meta.report_activations(id, server.shard.activations(), ms);
            }
            while let Some(report) = server.process.next_report() {
                commands.extend(match report {
                    ShardReport::Propose { segment, epoch, change, .. } => {
                        self.meta.change_set(segment, epoch, change, id, ms)
                    }
                    ShardReport::Active { segment, epoch, token } => {
                        self.meta.report_active(id, segment, epoch, token)
                    }
                    ShardReport::Snapshots(report) => self.meta.report_snapshots(&report),
                    ShardReport::Failed => return Err(format!("the store of {id} failed")),
                    _ => None,
                });
            }
        }
        if now.is_multiple_of(100 * MS) {
            commands.extend(self.meta.plan(ms));
        }
        for (from, to) in wanted {
            self.connect(from, to);
        }
        commands.iter().try_for_each(|command| self.commit(command))
    }

    fn connect(&mut self, from: ServerId, to: ServerId) {
        for lane in [Lane::Prompt, Lane::Bulk] {
            let Some(far) = self.servers.get_mut(&to) else { return };
            let number = far.shard.peer_connected(PeerShard { server: from, shard: 0 }, lane);
            let outlet = SimOutlet::default();
            let receipt = Receipt::default();
            let near = self.servers.get_mut(&from).expect("it asked for the link");
            near.shard.link_up(PeerShard { server: to, shard: 0 }, lane, Rc::new(outlet.clone()));
            self.connections.push(Connection { from, to, lane, number, outlet, receipt });
        }
    }

    /// Stops a server without closing its connections.
    pub(super) fn cut_power(&mut self, id: ServerId) {
        self.servers.remove(&id);
        self.connections.retain(|connection| connection.from != id && connection.to != id);
    }

    pub(super) fn connections(&self) -> usize {
        self.connections.len()
    }

    /// Carries one packet of a connection between servers, if both ends have bandwidth left. Returns whether it did.
    ///
    /// Small frames share a packet, as in TCP. If each frame took a whole turn, a series of probes would get only a
    /// fraction of the connection's bandwidth, and the link would count as broken.
    pub(super) fn carry(&mut self, index: usize) -> bool {
        let mut room = PACKET_BYTES;
        while let sent @ 1.. = self.transmit(index, room) {
            room -= sent;
        }
        room < PACKET_BYTES
    }

    /// Sends up to `bytes_max` of the frame at the head of a connection's queue, and returns the bytes sent.
    fn transmit(&mut self, index: usize, bytes_max: usize) -> usize {
        let Connection { from, to, lane, number, outlet, receipt } = &mut self.connections[index];
        let allowed = bytes_max.min(self.servers[&*from].egress).min(self.servers[&*to].ingress);
        let (sent, frame) = outlet.transmit(allowed);
        if sent == 0 {
            return 0;
        }
        self.servers.get_mut(from).expect("connected").egress -= sent;
        let far = self.servers.get_mut(to).expect("connected");
        far.ingress -= sent;
        let peer = PeerShard { server: *from, shard: 0 };
        if let Some((received, is_first)) =
            receipt.add(sent, frame.is_some()).filter(|_| *lane == Lane::Prompt)
        {
            far.shard.peer_progress(peer, received, is_first);
        }
        if let Some(frame) = frame {
            assert!(far.shard.peer_frame(peer, *number, frame), "{to} closed a sound connection");
        }
        sent
    }
}
