//! Volumes that compete for one rate-limited device on two production shards, and the INV-FAIR checker.
//!
//! Virtual time is the device's: it advances while an operation waits for the rate limit, and a little for each turn
//! and each write.

use std::{collections::BTreeMap, rc::Rc, sync::Arc, time::Duration};

use tidewater_chunkserver::{
    Clock,
    replica::Time,
    shard::{Client, Shard, ShardCommand, ShardReport, SimOutlet, TICK},
    store::{
        HostTime as _, ShardStore, Store, StoreConfig, device::Tier, disk::SimClock, journal::Shape,
    },
};
use tidewater_proto::{
    entry::Payload,
    erasure::Coding,
    frame::Frame,
    geometry::{BLOCK_BYTES, CHUNK_BYTES, Extent},
    ids::{
        Epoch, OpId, ReplicaId, Revision, RunId, SegmentId, ServerId, SessionId, Token, VolumeId,
    },
    peer::{Action, Reply, Request},
    record::{Durability, Member, SegmentRecord},
    rpc,
    snapshot::SnapshotSet,
};

use crate::{
    Failure,
    random::Random,
    shards::{ServerProcess, create_store, device},
};

const SHARDS: usize = 2;
const SERVER: ServerId = ServerId(1);
const RUN: RunId = RunId(1);
const IOPS: u64 = 1_000;
/// A destage round starts at half of the overlay, so filling a volume leaves nothing in memory.
const FILL_BYTES: u64 = 128 << 10;
const OVERLAY_BYTES: u64 = 2 * FILL_BYTES;
/// Requests in flight of a saturating volume.
const DEPTH: usize = 48;
const TURN: Duration = Duration::from_micros(200);
/// Interval between the requests of a quiet volume.
const QUIET_PAUSE: Duration = Duration::from_millis(100);
/// The time that the journal takes for each write.
const WRITE: Duration = Duration::from_micros(500);
/// Requests per volume after a change of weights, during which volumes may spend their credit.
const SETTLING_READS: u64 = 100;
const SETTLING_WRITES: u64 = 1_200;
/// Requests over which shares are compared.
const MEASURED_REQUESTS: u64 = 600;
/// The longest time for which a volume with open requests may go without a reply.
const SILENCE_MAX: Duration = Duration::from_secs(5);
const SHARE_ERROR_MAX: f64 = 0.15;

#[derive(Clone)]
struct DeviceClock(Arc<SimClock>);

impl Clock for DeviceClock {
    fn now(&self) -> Time {
        Time::default().after(self.0.now())
    }
}

/// A volume of one segment, and its client.
struct Tenant {
    segment: SegmentId,
    shard: usize,
    client: Client,
    outlet: SimOutlet,
    weight: u32,
    writes: bool,
    is_quiet: bool,
    /// The send time of each open request.
    open: BTreeMap<u64, Duration>,
    last_number: u64,
    sent_at: Duration,
    answered_at: Duration,
    answered: u64,
}

impl Tenant {
    fn send(&mut self, shards: &mut [Shard], extent: Extent, writes: bool, now: Duration) {
        self.last_number += 1;
        let id = self.last_number;
        self.open.insert(id, now);
        self.sent_at = now;
        let data = || Payload::new(extent, vec![self.pattern(); extent.len() as usize].into());
        let request = Request {
            segment: self.segment,
            epoch: Epoch(1),
            token: Token(1),
            op: OpId { session: SessionId(self.segment.volume.0), number: id },
            lowest_open: self.open.keys().next().copied().unwrap_or(id),
            action: if writes {
                Action::Write { extent, data: data() }
            } else {
                Action::Read { extent }
            },
        };
        shards[self.shard].client_frame(&self.client, Frame::Request { id, request });
    }

    fn pattern(&self) -> u8 {
        self.segment.volume.0 as u8
    }

    fn receive(&mut self, now: Duration) -> Result<(), String> {
        let volume = self.segment.volume;
        while let Some(frame) = self.outlet.take() {
            let id = match frame {
                Frame::Reply { id, reply: Reply::Done(_) } => id,
                Frame::Reply { id, reply: Reply::Data(read) } if read.data[0] == self.pattern() => {
                    id
                }
                other => return Err(format!("{volume} received {other:?}")),
            };
            self.open.remove(&id).ok_or_else(|| format!("{volume} received reply {id} twice"))?;
            self.answered += 1;
            self.answered_at = now;
        }
        match self.open.values().next().map(|&sent| now.saturating_sub(sent.max(self.answered_at)))
        {
            Some(silence) if silence > SILENCE_MAX => {
                Err(format!("INV-FAIR: {volume} has had no reply for {silence:?}"))
            }
            _ => Ok(()),
        }
    }
}

struct Scene {
    random: Random,
    clock: Arc<SimClock>,
    shards: Vec<Shard>,
    process: ServerProcess,
    tenants: Vec<Tenant>,
    ticked_at: Duration,
}

fn open_store(clock: &Arc<SimClock>, fair_sharing: bool) -> Arc<Store> {
    let mut config = StoreConfig::new("simulated", SHARDS);
    config.overlay_bytes = OVERLAY_BYTES;
    config.cache_bytes = BLOCK_BYTES;
    config.fair_sharing = fair_sharing;
    let mut limited = device("d1", Tier::Ssd, 256 * CHUNK_BYTES);
    limited.limits.iops = Some(IOPS);
    config.devices.push(limited);
    create_store(SERVER, config, Shape { files: 8, file_bytes: 2 << 20 }, clock)
}

fn record(segment: SegmentId) -> SegmentRecord {
    let replica = ReplicaId(segment.volume.0);
    SegmentRecord {
        segment,
        revision: Revision(1),
        epoch: Epoch(1),
        token: Token(1),
        primary: replica,
        primary_run: RUN,
        members: vec![Member { replica, server: SERVER, fresh: true }],
        learners: Vec::new(),
        aside: Vec::new(),
        recovery: tidewater_proto::recovery::Recovery::default(),
        former: Vec::new(),
        retired: Vec::new(),
        floor: 1,
        replicas: 1,
        durability: Durability::Sync,
        active: None,
        snapshots: SnapshotSet::default(),
        coding: Coding::default(),
    }
}

impl Scene {
    fn new(seed: u64, fair_sharing: bool) -> Self {
        let clock = SimClock::new(seed);
        let store = open_store(&clock, fair_sharing);
        let process = ServerProcess::new(SERVER, RUN, CHUNK_BYTES);
        let shard = |index| {
            let opened = ShardStore::open(&store, index).expect("a new shard opens");
            process.start_shard(index, opened, DeviceClock(Arc::clone(&clock)))
        };
        let shards = (0..SHARDS).map(shard).collect();
        let random = Random::new(seed);
        let ticked_at = Duration::ZERO;
        Self { random, clock, shards, process, tenants: Vec::new(), ticked_at }
    }

    /// Creates a volume on a random shard, and fills it.
    fn add_tenant(&mut self, writes: bool, is_quiet: bool) -> Result<(), String> {
        let volume = self.tenants.len() as u64 + 1;
        let segment = SegmentId { volume: VolumeId(volume), index: 0 };
        let shard = self.random.within(0..SHARDS as u64) as usize;
        self.shards[shard].command(ShardCommand::Record(record(segment)));
        let hello = rpc::HelloClient { volume, session: volume, ..rpc::HelloClient::default() };
        let outlet = SimOutlet::default();
        self.tenants.push(Tenant {
            segment,
            shard,
            client: self.shards[shard].client_connected(&hello, Rc::new(outlet.clone())),
            outlet,
            weight: 100,
            writes,
            is_quiet,
            open: BTreeMap::new(),
            last_number: 0,
            sent_at: Duration::ZERO,
            answered_at: Duration::ZERO,
            answered: 0,
        });
        for offset in (0..CHUNK_BYTES).step_by(FILL_BYTES as usize) {
            let extent = Extent::new(offset, FILL_BYTES, CHUNK_BYTES).expect("within the segment");
            let tenant = self.tenants.last_mut().expect("pushed above");
            tenant.send(&mut self.shards, extent, true, self.clock.now());
            while self.tenants.iter().any(|tenant| !tenant.open.is_empty()) {
                self.turn()?;
            }
        }
        Ok(())
    }

    fn turn(&mut self) -> Result<(), String> {
        self.clock.sleep(TURN);
        if self.clock.now() >= self.ticked_at + TICK {
            self.ticked_at = self.clock.now();
            self.shards.iter_mut().for_each(Shard::tick);
        }
        for shard in &mut self.shards {
            shard.end_turn();
            shard.poll_store();
        }
        while let Some(report) = self.process.next_report() {
            if matches!(report, ShardReport::Failed) {
                return Err("the store failed".to_owned());
            }
        }
        for tenant in &mut self.tenants {
            let before = tenant.answered;
            tenant.receive(self.clock.now())?;
            if tenant.writes {
                self.clock.sleep(WRITE * (tenant.answered - before) as u32);
            }
        }
        Ok(())
    }

    fn saturating(&self, writes: bool) -> impl Iterator<Item = &Tenant> {
        self.tenants.iter().filter(move |tenant| !tenant.is_quiet && tenant.writes == writes)
    }

    /// Runs until the saturating readers and the saturating writers have had these numbers of replies.
    fn run_load(&mut self, reads: u64, writes: u64) -> Result<(), String> {
        self.tenants.iter_mut().for_each(|tenant| tenant.answered = 0);
        let is_done = |scene: &Self, writes, replies| {
            let answered = scene.saturating(writes).map(|tenant| tenant.answered);
            answered.reduce(|a, b| a + b).is_none_or(|sum| sum >= replies)
        };
        while !is_done(self, false, reads) || !is_done(self, true, writes) {
            let now = self.clock.now();
            for tenant in &mut self.tenants {
                let is_due = tenant.open.is_empty() && now >= tenant.sent_at + QUIET_PAUSE;
                let count = if tenant.is_quiet { is_due.into() } else { DEPTH - tenant.open.len() };
                for _ in 0..count {
                    let offset = self.random.within(0..CHUNK_BYTES / BLOCK_BYTES) * BLOCK_BYTES;
                    let extent = Extent::new(offset, BLOCK_BYTES, CHUNK_BYTES).expect("a block");
                    tenant.send(&mut self.shards, extent, tenant.writes, now);
                }
            }
            self.turn()?;
        }
        Ok(())
    }

    fn change_weights(&mut self) {
        let mut volumes = Vec::new();
        for tenant in &mut self.tenants {
            tenant.weight = self.random.pick(&[100, 200, 400]).expect("three");
            let volume = tenant.segment.volume.0;
            let weight = tenant.weight;
            volumes.push(rpc::VolumeShare { volume, weight, ..rpc::VolumeShare::default() });
        }
        let shares = Arc::new(rpc::VolumeShares { version: 1, volumes });
        for shard in &mut self.shards {
            shard.command(ShardCommand::Shares(Arc::clone(&shares)));
        }
    }

    fn check_shares(&self, writes: bool) -> Result<(), String> {
        let weights: u32 = self.saturating(writes).map(|tenant| tenant.weight).sum();
        let replies: u64 = self.saturating(writes).map(|tenant| tenant.answered).sum();
        for Tenant { segment, weight, answered, .. } in self.saturating(writes) {
            let due = replies as f64 * f64::from(*weight) / f64::from(weights);
            if (*answered as f64) < due * (1.0 - SHARE_ERROR_MAX) {
                let volume = segment.volume;
                return Err(format!("INV-FAIR: {volume} had {answered} replies, not {due:.0}"));
            }
        }
        Ok(())
    }

    fn run(&mut self) -> Result<(), String> {
        // Readers only, writers only, or both.
        let mix = self.random.within(0..3);
        for index in 0..self.random.within(2..4) + mix / 2 {
            self.add_tenant(if mix == 2 { index % 2 == 0 } else { mix == 1 }, false)?;
        }
        self.add_tenant(false, true)?;
        self.add_tenant(true, true)?;
        for _ in 0..2 {
            self.change_weights();
            let writers = self.saturating(true).count() as u64;
            let readers = self.saturating(false).count() as u64;
            self.run_load(SETTLING_READS * readers, SETTLING_WRITES * writers)?;
            let began = self.clock.now();
            self.run_load(MEASURED_REQUESTS, MEASURED_REQUESTS)?;
            self.check_shares(false)?;
            // Reads block the simulated shards, so beside them a write window gains throughput until it admits every
            // write. Those writers are checked only for starvation.
            if readers == 0 {
                self.check_shares(true)?;
            }
            let took = self.clock.now().saturating_sub(began).as_secs_f64();
            let iops = self.saturating(false).map(|t| t.answered).sum::<u64>() as f64 / took;
            if writers == 0 && iops < 0.9 * IOPS as f64 {
                return Err(format!("INV-FAIR: readers got {iops:.0} of the device's {IOPS} IOPS"));
            }
        }
        Ok(())
    }
}

/// Runs saturating and quiet volumes with changing weights on one device. Without `fair_sharing`, the server answers
/// in arrival order, which the checks must notice.
///
/// # Errors
///
/// [`Failure`] if a volume starves, gets less than its share, or finds the device idle.
pub fn compete(seed: u64, fair_sharing: bool) -> Result<(), Failure> {
    let mut scene = Scene::new(seed, fair_sharing);
    scene.run().map_err(|what| Failure { at: scene.clock.now(), what })
}
