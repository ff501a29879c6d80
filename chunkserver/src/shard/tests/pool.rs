//! Several shards' stores and admission control on one simulated device.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use bytes::Bytes;
use rand::{Rng as _, SeedableRng as _, rngs::StdRng};
use tidewater_proto::{
    entry::{Change, Entry, Payload},
    geometry::{BLOCK_BYTES, CHUNK_BYTES, Extent},
    ids::{Epoch, Position, ReplicaId, SegmentId, Sequence, ServerId, Token, VolumeId},
    peer::{Past, Room},
};

use crate::{
    shard::capacity::Space,
    store::{
        Backends, Completion, DeviceConfig, Execution, Freeze, Identity, LimitsConfig, Record,
        ShardStore, Store, StoreConfig, Tier,
        catalog::SimCatalog,
        disk::{Keep, SimClock, SimDisk},
        journal::Shape,
    },
};

const SLOTS: u64 = 128;
/// One replica can fill the device.
const SEGMENT_CHUNKS: u64 = SLOTS;
const REPLICA_OF: [ReplicaId; 4] = [ReplicaId(1), ReplicaId(2), ReplicaId(3), ReplicaId(4)];

struct Disks {
    power: Arc<SimClock>,
    journal: SimDisk,
    device: SimDisk,
    catalog: Arc<SimCatalog>,
}

impl Disks {
    fn new() -> Self {
        let power = SimClock::new(1);
        Self {
            journal: SimDisk::new(&power, "journal"),
            device: SimDisk::new(&power, "device"),
            catalog: Arc::new(SimCatalog::new(&power)),
            power,
        }
    }

    fn after_crash(&self, keep: Keep, seed: u64) -> Self {
        let power = SimClock::new(seed);
        Self {
            journal: self.journal.after_crash(keep, &power),
            device: self.device.after_crash(keep, &power),
            catalog: Arc::new(self.catalog.after_crash(keep, &power)),
            power,
        }
    }

    fn store(&self, shards: usize) -> Arc<Store> {
        let mut config = StoreConfig::new("simulated", shards);
        config.devices.push(DeviceConfig {
            name: "d1".to_owned(),
            path: "simulated".into(),
            tier: Tier::Nvme,
            capacity_bytes: SLOTS * CHUNK_BYTES,
            limits: LimitsConfig::default(),
        });
        let backends = Backends {
            journal: Arc::new(self.journal.clone()),
            devices: vec![Arc::new(self.device.clone())],
            catalog: self.catalog.clone(),
            crew: Execution::Inline,
            time: self.power.clone(),
            new_store: [1; 16],
            shape: Shape { files: 4, file_bytes: 4 << 20 },
        };
        let identity = Identity { cluster: "simulated".to_owned(), server: ServerId(1) };
        Store::open_on(config, &identity, backends).expect("opens")
    }
}

fn blocks(chunk: u64, first: u64, count: u64) -> Extent {
    let offset = chunk * CHUNK_BYTES + first * BLOCK_BYTES;
    Extent::new(offset, count * BLOCK_BYTES, SEGMENT_CHUNKS * CHUNK_BYTES).expect("valid")
}

fn write(extent: Extent, byte: u8) -> Change<Payload> {
    let data = Payload::new(extent, Bytes::from(vec![byte; extent.len() as usize]));
    Change::Write { extent, data }
}

fn discard(chunk: u64) -> Change<Payload> {
    Change::Zero { extent: blocks(chunk, 0, 256), discard: true }
}

/// A shard with one replica, which it leads alone.
struct Member {
    id: ReplicaId,
    segment: SegmentId,
    store: ShardStore,
    space: Space,
    last: Position,
    /// The expected contents: for each written chunk, the fill byte of each of its 256 blocks.
    content: BTreeMap<u64, [u8; 256]>,
    has_failed: bool,
}

impl Member {
    /// Opens all shards, and returns each with its recovered entries applied.
    fn open_all(disks: &Disks, shards: usize) -> Vec<Self> {
        let shared = disks.store(shards);
        let open = |shard: usize| {
            let (mut store, recovered) = ShardStore::open(&shared, shard).expect("opens");
            let mut segments = (0..).map(|index| SegmentId { volume: VolumeId(1), index });
            let segment = segments.find(|s| s.shard(shards) == shard).expect("endless");
            let id = REPLICA_OF[shard];
            let mut last = Position::default();
            store.create(id, segment).expect("created");
            for found in recovered {
                assert!(!found.damaged);
                last = found.entries.last().map_or(found.base, |entry| entry.position);
                for entry in &found.entries {
                    store.apply(id, entry);
                }
            }
            let space = Space::new(store.accounts.account());
            let content = BTreeMap::new();
            Self { id, segment, store, space, last, content, has_failed: false }
        };
        let mut members: Vec<_> = (0..shards).map(open).collect();
        members.iter_mut().for_each(Self::measure);
        members
    }

    /// The periodic work of `Shard::refresh_space`.
    fn measure(&mut self) {
        let budget = self.store.measure(0, 1);
        self.space.look(budget, SEGMENT_CHUNKS, BTreeSet::new());
        self.store.destaging.resume();
        if budget.has_surplus {
            self.freeze();
        }
    }

    fn freeze(&mut self) {
        let replica = self.id;
        let at = self.last;
        let point = Freeze { replica, at, applied: Past::default(), committed: at.sequence };
        self.store.freeze(vec![point]);
    }

    fn poll(&mut self) -> Vec<Completion> {
        let mut done = Vec::new();
        self.store.poll(&mut done);
        self.has_failed |= done.iter().any(|done| matches!(done, Completion::DeviceFailed(_)));
        done
    }

    fn destage(&mut self) {
        self.freeze();
        self.poll();
    }

    /// Claims the chunk of a write if it is new. Returns false if there is no room.
    fn admit(&mut self, change: &Change<Payload>) -> bool {
        let Change::Write { extent, .. } = change else { return true };
        let chunk = extent.chunks().start;
        if !self.store.contents.holds(self.id, chunk) {
            if self.space.room() == Room::NONE {
                return false;
            }
            self.space.claim(self.id, chunk);
        }
        true
    }

    fn entry(&self, change: Change<Payload>) -> Entry<Payload> {
        let position = Position { epoch: Epoch(1), sequence: Sequence(self.last.sequence.0 + 1) };
        Entry { position, token: Token(1), op: None, lowest_open: 0, change }
    }

    fn apply(&mut self, change: Change<Payload>) {
        record(&mut self.content, &change);
        let entry = self.entry(change);
        self.store.apply(self.id, &entry);
        self.last = entry.position;
    }

    /// Journals and applies a change. Returns false if it is refused, or if the power fails before it is durable.
    fn commit(&mut self, change: &Change<Payload>) -> bool {
        if !self.store.backpressure().room() || !self.admit(change) {
            return false;
        }
        let replica = self.id;
        let segment = self.segment;
        let commit = self.last.sequence;
        let entry = self.entry(change.clone());
        let ticket = self.store.append(Record::Entry {
            replica,
            segment,
            entry,
            commit,
            slot: None,
            block: 0,
        });
        let is_durable = |done: &Completion| matches!(done, Completion::Durable(t) if *t >= ticket);
        let is_durable = self.poll().iter().any(is_durable);
        if is_durable {
            self.apply(change.clone());
        }
        is_durable
    }

    /// Writes to new chunks until one is refused, and returns the number of chunks with data.
    fn fill(&mut self) -> u64 {
        for chunk in 0..SEGMENT_CHUNKS {
            if !self.content.contains_key(&chunk) && !self.commit(&write(blocks(chunk, 1, 1), 9)) {
                break;
            }
        }
        self.content.len() as u64
    }

    fn check(&mut self) {
        assert_eq!(self.store.contents.chunk_count(self.id), self.content.len() as u64);
        for (chunk, bytes) in self.content.clone() {
            let found = self.store.reader().read(self.id, blocks(chunk, 0, 256), false, 1);
            let found = found.or_else(|| {
                self.poll().into_iter().find_map(|done| match done {
                    Completion::Read { result, .. } => result.ok(),
                    _ => None,
                })
            });
            let data = found.expect("readable").data;
            for (block, byte) in data.chunks(BLOCK_BYTES as usize).zip(bytes) {
                assert!(block == [byte; BLOCK_BYTES as usize], "{}, chunk {chunk}", self.id);
            }
        }
    }
}

fn record(content: &mut BTreeMap<u64, [u8; 256]>, change: &Change<Payload>) {
    let extent = change.extent().expect("a write or a discard");
    let chunk = u64::from(extent.chunks().start);
    if let Change::Write { data, .. } = change {
        let bytes = content.entry(chunk).or_insert([0; 256]);
        extent.blocks().for_each(|block| bytes[block as usize % 256] = data.data[0]);
    } else {
        content.remove(&chunk);
    }
}

/// Runs all shards until nothing is left to destage.
fn settle(members: &mut [Member]) {
    for _ in 0..3 {
        for member in &mut *members {
            member.measure();
            member.destage();
        }
    }
    for member in members {
        member.measure();
        assert!(!member.has_failed && !member.store.destaging.is_running(), "{}", member.id);
    }
}

fn random_change(random: &mut StdRng) -> Change<Payload> {
    let chunk = random.random_range(0..SEGMENT_CHUNKS);
    let byte = random.random_range(1..=255);
    match random.random_range(0..20) {
        0..3 => discard(chunk),
        3 => write(blocks(chunk, 0, 256), byte),
        _ => write(blocks(chunk, random.random_range(0..256), 1), byte),
    }
}

/// Cuts the power, and recovers. `open` is the change that one shard had not acknowledged, which may have survived.
fn recover(
    disks: &mut Disks,
    members: &mut Vec<Member>,
    open: Option<&(usize, Change<Payload>)>,
    seed: u64,
) {
    *disks = disks.after_crash(if seed.is_multiple_of(2) { Keep::None } else { Keep::All }, seed);
    let before = std::mem::take(members);
    *members = Member::open_all(disks, before.len());
    for (shard, (member, before)) in members.iter_mut().zip(before).enumerate() {
        member.content = before.content;
        if member.last.sequence != before.last.sequence {
            let (writer, change) = open.expect("only an open change may differ");
            assert_eq!((shard, member.last.sequence), (*writer, before.last.sequence.next()));
            record(&mut member.content, change);
        }
    }
}

/// INV-BOUND: however stale the shards' measurements are, every admitted write is destaged, and survives a power loss.
#[test]
fn shards_never_promise_more_than_the_pool_holds() {
    for seed in 0..6 {
        eprintln!("seed {seed}");
        let mut random = StdRng::seed_from_u64(seed);
        let mut disks = Disks::new();
        let shards = 2 + seed as usize % 3;
        let mut members = Member::open_all(&disks, shards);
        for life in 0..3 {
            let crash_at = disks.power.ops() + random.random_range(300..1_500);
            disks.power.crash_at(crash_at);
            let mut open = None;
            while disks.power.ops() < crash_at {
                let shard = random.random_range(0..shards).min(random.random_range(0..shards));
                let member = &mut members[shard];
                open = None;
                match random.random_range(0..40) {
                    0 | 1 => member.measure(),
                    2 => member.destage(),
                    _ => {
                        let change = random_change(&mut random);
                        open = (!member.commit(&change)).then_some((shard, change));
                    }
                }
                assert!(!member.has_failed || disks.power.ops() >= crash_at);
                assert!(members.iter().map(|m| m.content.len() as u64).sum::<u64>() < SLOTS);
            }
            recover(&mut disks, &mut members, open.as_ref(), seed + life);
        }
        settle(&mut members);
        members[shards - 1].fill();
        settle(&mut members);
        let stored: u64 = members.iter().map(|member| member.content.len() as u64).sum();
        assert_eq!(u64::from(members[0].store.contents.devices()[0].used_slots()), stored);
        assert!(stored >= SLOTS * 7 / 8, "refused with {stored} chunks");
        members.iter_mut().for_each(Member::check);
    }
}

#[test]
fn one_shard_fills_the_device_and_another_reuses_the_space() {
    let mut members = Member::open_all(&Disks::new(), 4);
    settle(&mut members);
    let most = members[0].fill();
    assert!(most >= SLOTS * 7 / 8, "{most}");
    assert_eq!(members[1].fill(), 0, "the promises of the first shard count at once");
    (0..most).for_each(|chunk| assert!(members[0].commit(&discard(chunk))));
    settle(&mut members);
    assert_eq!(members[1].fill(), most);
}

#[test]
fn a_round_waits_for_the_mixed_slots_of_another_shard() {
    let mut members = Member::open_all(&Disks::new(), 2);
    let [idle, busy] = &mut members[..] else { unreachable!("two shards") };
    (0..42).for_each(|chunk| idle.apply(write(blocks(chunk, 0, 1), 1)));
    idle.destage();
    for (chunk, block) in (0..42).flat_map(|chunk| (0..86).map(move |n| (chunk, 3 * n))) {
        idle.apply(write(blocks(chunk, block, 1), 2));
    }
    idle.destage();
    idle.measure();
    assert_eq!(idle.store.contents.devices()[0].used_slots(), 42);
    let available = u64::from(idle.store.contents.devices()[0].room().0);

    busy.measure();
    assert!(busy.fill() > available, "mixed slots count as free");
    for _ in 0..3 {
        busy.measure();
        busy.destage();
        assert!(busy.store.destaging.is_running() && !busy.has_failed);
    }
    settle(&mut members);
    members.iter_mut().for_each(Member::check);
}
