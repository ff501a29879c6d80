//! Runs a keeper over a model replica that reorders and refuses its requests and loses uncommitted entries.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use rand::{Rng as _, SeedableRng as _, rngs::StdRng, seq::IteratorRandom as _};
use tidewater_proto::{
    geometry::BLOCK_BYTES,
    ids::{Position, SegmentId, VolumeId},
    peer::{Refusal, Reply},
    record::{Durability, SegmentRecord},
    snapshot::{Cut, Origin},
};

use super::*;
use crate::replica::Time;

const CHUNKS: u32 = 3;
const CHUNK: usize = CHUNK_BYTES as usize;
const BLOCK: usize = BLOCK_BYTES as usize;
/// The first byte of every chunk of a clone's parent.
const PARENT: u8 = 255;

/// A client writes only the first block of a chunk, so the first byte of each chunk describes the volume.
type Contents = Vec<u8>;

#[derive(Default)]
struct Disk(BTreeMap<u32, Vec<u8>>);

impl Stored for Disk {
    fn holds(&self, chunk: u32) -> bool {
        self.0.contains_key(&chunk)
    }

    fn chunks(&self) -> Vec<u32> {
        self.0.keys().copied().collect()
    }
}

fn payload(data: Vec<u8>) -> Payload {
    Payload { data: data.into(), sums: Bytes::new() }
}

fn first_block(chunk: u32) -> Extent {
    Extent::stored(u64::from(chunk) * CHUNK_BYTES, BLOCK_BYTES).unwrap()
}

fn extent_of(action: &Action<Payload>) -> Option<Extent> {
    match action {
        Action::Read { extent } | Action::Write { extent, .. } | Action::Zero { extent, .. } => {
            Some(*extent)
        }
        _ => None,
    }
}

impl Disk {
    fn run(&mut self, action: &Action<Payload>) -> Reply {
        let Some(extent) = extent_of(action) else { return Reply::Done(Position::default()) };
        let (chunk, at) = (extent.chunks().start, extent.offset() as usize % CHUNK);
        let range = at..at + extent.len() as usize;
        match action {
            Action::Read { .. } => {
                let stored = self.0.get(&chunk).map(|data| data[range.clone()].to_vec());
                return Reply::Data(payload(stored.unwrap_or_else(|| vec![0; range.len()])));
            }
            Action::Write { data, .. } => {
                let stored = self.0.entry(chunk).or_insert_with(|| vec![0; CHUNK]);
                stored[range].copy_from_slice(&data.data);
            }
            _ => self.0.retain(|chunk, _| !extent.chunks().contains(chunk)),
        }
        Reply::Done(Position::default())
    }
}

enum Owner {
    Keeper(Step),
    Client,
    Reader(Probe, Action<Payload>),
}

struct Model {
    random: StdRng,
    now: Time,
    record: SegmentRecord,
    keeper: Keeper,
    disk: Disk,
    /// Requests that have not been sequenced. They may overtake each other.
    unsequenced: Vec<(Owner, Action<Payload>)>,
    /// Uncommitted entries. With durability `flush`, their owners already have the reply.
    log: VecDeque<(Option<Owner>, Action<Payload>)>,
    waiting: Vec<Action<Payload>>,
    /// The volume as of the committed client writes.
    live: Contents,
    snapshots: BTreeMap<u64, Contents>,
    is_faulty: bool,
    verified: usize,
}

impl Model {
    fn new(seed: u64) -> Self {
        let segment = SegmentId { volume: VolumeId(2), index: 0 };
        let members = vec![rpc::Member::default()];
        let record = rpc::Segment { volume: 2, revision: 1, members, ..Default::default() };
        let mut record = SegmentRecord::try_from(&record).unwrap();
        if seed & 1 == 1 {
            record.durability = Durability::Flush;
        }
        if seed & 2 == 2 {
            record.snapshots.origin = Origin::Clone { volume: VolumeId(1), snapshot: 9 };
        }
        let initial = if record.snapshots.origin.is_clone() { PARENT } else { 0 };
        Self {
            random: StdRng::seed_from_u64(seed),
            now: Time(0),
            record,
            keeper: Keeper::new(segment),
            disk: Disk::default(),
            unsequenced: Vec::new(),
            log: VecDeque::new(),
            waiting: Vec::new(),
            live: vec![initial; CHUNKS as usize],
            snapshots: BTreeMap::new(),
            is_faulty: true,
            verified: 0,
        }
    }

    fn call<T>(&mut self, call: impl FnOnce(&mut Keeper, &mut Context<'_>) -> T) -> T {
        self.keeper.configure(self.now, &self.record);
        let mut context = Context::new(&self.disk, 2);
        let result = call(&mut self.keeper, &mut context);
        let Context { requests, report, .. } = context;
        self.unsequenced.extend(requests.into_iter().map(|(step, io)| (Owner::Keeper(step), io)));
        if let Some(report) = report {
            self.reported(&report);
        }
        result
    }

    fn reported(&mut self, report: &rpc::SnapshotReport) {
        let set = &mut self.record.snapshots;
        if report.cut == 0 {
            let listed: Vec<_> = report.snapshots.iter().map(|cut| cut.id).collect();
            assert_eq!(listed, set.live, "the table keeps exactly the live snapshots");
            assert!(!set.deleted.is_empty(), "nothing else differs: {report:?}");
            set.deleted.clear();
        } else if report.no_space {
            set.deleted.extend(set.live.pop());
        } else {
            let is_client = |io: &Action<_>| {
                extent_of(io).is_some_and(|x| x.len() == BLOCK_BYTES && x.chunks().start < CHUNKS)
            };
            assert!(!self.log.iter().any(|(_, io)| is_client(io)), "writes are held");
            self.snapshots.insert(report.cut, self.live.clone());
        }
        set.cut = None;
        self.record.revision.0 += 1;
    }

    fn settle(&mut self) {
        let now = self.now;
        self.call(|keeper, context| keeper.advance(now, context));
        for action in std::mem::take(&mut self.waiting) {
            match self.call(|keeper, context| keeper.judge(&action, context)) {
                Verdict::Pass => self.log.push_back((Some(Owner::Client), action)),
                Verdict::Wait => self.waiting.push(action),
                Verdict::Answer(reply) => self.answered(&action, &reply),
                Verdict::Probe(probe, io) => {
                    self.unsequenced.push((Owner::Reader(probe, action), io));
                }
            }
        }
        self.keeper.end_pass();
    }

    fn answered(&mut self, action: &Action<Payload>, reply: &Reply) {
        match (action, reply) {
            (Action::ReadSnapshot { snapshot, extent }, _) => {
                let Some(expected) = self.snapshots.get(snapshot) else { return };
                let found = match reply {
                    Reply::Data(found) => found.data[0],
                    Reply::Inherited => PARENT,
                    Reply::Refused(Refusal::Busy) => return,
                    other => panic!("snapshot {snapshot}: {other:?}"),
                };
                let chunk = extent.chunks().start as usize;
                assert_eq!(found, expected[chunk], "INV-SNAP: snapshot {snapshot}, chunk {chunk}");
                self.verified += 1;
            }
            (_, Reply::Inherited) => {
                for chunk in extent_of(action).unwrap().chunks() {
                    let mut data = vec![0; CHUNK];
                    data[0] = PARENT;
                    let (extent, data) = (chunks_extent(chunk, 1), payload(data));
                    self.waiting.push(Action::CopyUp { extent, data });
                }
            }
            _ => {}
        }
    }

    fn reply(&mut self, owner: Owner, reply: Reply) {
        let now = self.now;
        match owner {
            Owner::Keeper(step) => {
                self.call(|keeper, context| keeper.done(now, step, reply, context));
            }
            Owner::Reader(probe, action) => {
                match self.keeper.probed(&action, probe, reply, &self.disk) {
                    Some(reply) => self.answered(&action, &reply),
                    None => self.waiting.push(action),
                }
            }
            Owner::Client => {}
        }
    }

    /// Sequences, runs or refuses one request.
    fn sequence(&mut self) {
        let Some(at) = (0..self.unsequenced.len()).choose(&mut self.random) else { return };
        let (owner, io) = self.unsequenced.swap_remove(at);
        let extent = extent_of(&io);
        let is_write = matches!(io, Action::Write { .. });
        let allocates = is_write
            && extent.is_some_and(|x| !self.disk.holds(x.chunks().start))
            && !self
                .log
                .iter()
                .any(|(_, e)| extent_of(e).map(Extent::chunks) == extent.map(Extent::chunks));
        if self.is_faulty && self.random.random_ratio(1, 8) {
            let refusal = if allocates { Refusal::NoSpace } else { Refusal::Busy };
            return self.reply(owner, Reply::Refused(refusal));
        }
        if is_write || matches!(io, Action::Zero { .. }) {
            if self.record.durability == Durability::Sync {
                return self.log.push_back((Some(owner), io));
            }
            self.log.push_back((None, io));
            return self.reply(owner, Reply::Done(Position::default()));
        }
        // A flush waits for the log, and a read for the entries that overlap it.
        let blocks =
            |entry: &Action<_>| extent.is_none_or(|x| x.shares_block(extent_of(entry).unwrap()));
        while self.log.iter().any(|(_, entry)| blocks(entry)) {
            self.commit();
        }
        let reply = self.disk.run(&io);
        self.reply(owner, reply);
    }

    fn commit(&mut self) {
        let Some((owner, io)) = self.log.pop_front() else { return };
        let reply = self.disk.run(&io);
        if let Some(Owner::Client) = owner {
            for chunk in extent_of(&io).unwrap().chunks() {
                self.live[chunk as usize] = self.disk.0.get(&chunk).map_or(0, |data| data[0]);
            }
        }
        if let Some(owner) = owner {
            self.reply(owner, reply);
        }
    }

    /// Starts a new term, in which a prefix of the uncommitted log survives.
    fn fail_over(&mut self) {
        self.log.truncate(self.random.random_range(0..=self.log.len()));
        for (owner, _) in &mut self.log {
            owner.take_if(|owner| !matches!(owner, Owner::Client));
        }
        while !self.log.is_empty() {
            self.commit();
        }
        self.unsequenced.clear();
        self.waiting.clear();
        self.keeper = Keeper::new(self.record.segment);
    }

    fn delete(&mut self, id: u64) {
        self.snapshots.remove(&id);
        self.record.snapshots.live.retain(|live| *live != id);
        self.record.snapshots.deleted.push(id);
        self.record.revision.0 += 1;
    }

    fn step(&mut self) {
        self.now.0 += 5_000;
        let chunk = self.random.random_range(0..CHUNKS);
        let snapshot = self.snapshots.keys().copied().choose(&mut self.random);
        match (self.random.random_range(0..100), snapshot) {
            (0..10, _) => {
                let data = payload(vec![self.random.random_range(0..PARENT); BLOCK]);
                self.waiting.push(Action::Write { extent: first_block(chunk), data });
            }
            (10..12, _) => {
                let extent = chunks_extent(chunk, self.random.random_range(1..=CHUNKS - chunk));
                self.waiting.push(Action::Zero { extent, discard: true });
            }
            (12..27, Some(snapshot)) => {
                self.waiting.push(Action::ReadSnapshot { snapshot, extent: first_block(chunk) });
            }
            (27..31, _) if self.record.snapshots.cut.is_none() => {
                self.record.revision.0 += 1;
                let id = self.record.revision.0;
                self.record.snapshots.live.push(id);
                self.record.snapshots.cut = Some(Cut { id, segments: 1, hold_ms: u32::MAX });
            }
            (31..33, Some(snapshot)) => self.delete(snapshot),
            (33, _) => self.fail_over(),
            (34..67, _) => self.sequence(),
            _ => self.commit(),
        }
        self.settle();
    }

    fn quiesce(&mut self) {
        self.is_faulty = false;
        for _ in 0..10_000 {
            self.now.0 += 50_000;
            self.sequence();
            self.commit();
            self.settle();
            let is_empty =
                self.waiting.is_empty() && self.unsequenced.is_empty() && self.log.is_empty();
            let set = &self.record.snapshots;
            if is_empty && self.keeper.is_idle() && set.cut.is_none() && set.deleted.is_empty() {
                return;
            }
        }
        panic!("no progress: {:?}", self.keeper);
    }
}

#[test]
fn snapshots_keep_their_contents_through_refusals_and_failovers_and_leak_nothing() {
    for seed in 0..24 {
        println!("seed {seed}");
        let mut model = Model::new(seed);
        (0..1_500).for_each(|_| model.step());
        model.quiesce();
        model.fail_over();
        for snapshot in model.snapshots.keys().copied().collect::<Vec<_>>() {
            let reads = (0..CHUNKS).map(first_block);
            model.waiting.extend(reads.map(|extent| Action::ReadSnapshot { snapshot, extent }));
            model.quiesce();
            model.delete(snapshot);
        }
        model.quiesce();
        assert!(model.verified > 50, "only {} reads were verified", model.verified);
        let area: Vec<_> = model.disk.0.range(TABLE_CHUNK..).map(|(chunk, _)| *chunk).collect();
        let is_clone = model.record.snapshots.origin.is_clone();
        assert_eq!(area, Vec::from_iter(is_clone.then_some(TABLE_CHUNK)));
    }
}

#[test]
fn a_snapshot_that_the_record_does_not_mention_is_kept_and_reported() {
    let mut model = Model::new(0);
    while model.snapshots.len() < 2 {
        model.step();
    }
    model.quiesce();
    let known = std::mem::take(&mut model.record.snapshots).live;
    model.record.revision.0 += 1;
    model.fail_over();
    let report = (0..100).find_map(|_| {
        model.sequence();
        model.commit();
        model.keeper.configure(model.now, &model.record);
        let mut context = Context::new(&model.disk, 1);
        model.keeper.advance(model.now, &mut context);
        let requests = context.requests.into_iter();
        model.unsequenced.extend(requests.map(|(step, io)| (Owner::Keeper(step), io)));
        context.report
    });
    assert_eq!(report.unwrap().snapshots.iter().map(|cut| cut.id).collect::<Vec<_>>(), known);
}

#[test]
fn a_version_whose_copy_is_uncommitted_is_mapped_as_data() {
    let mut model = Model::new(1);
    model.settle();
    model.keeper.table.add_snapshot(7, 1);
    assert!(model.keeper.table.preserve(0, Some(TABLE_CHUNK + 1)));
    let map = Action::MapSnapshot { snapshot: 7, since: None, extent: chunks_extent(0, 2) };
    let verdict = model.call(|keeper, context| keeper.judge(&map, context));
    let Verdict::Probe(probe, _) = verdict else { panic!("{verdict:?}") };
    let reply = model.keeper.probed(&map, probe, Reply::Extents(Vec::new()), &model.disk);
    assert_eq!(reply, Some(Reply::Extents(vec![(1 << 20, true), (1 << 20, false)])));
}

#[test]
fn the_table_encoding_is_stable_and_rejects_garbage() {
    let mut table = Table::default();
    table.assume_origin(Origin::Clone { volume: VolumeId(3), snapshot: 4 });
    table.set_own(9);
    table.add_snapshot(7, 2);
    assert!(table.preserve(1, None) && table.preserve(9, Some(TABLE_CHUNK + 2)));
    assert_eq!(Vec::from_iter(table.take_dirty()), [0, 1, 3]);
    let mut bytes: Vec<u8> = (0..256).flat_map(|block| table.encode_block(block)).collect();
    let set: Vec<_> = bytes.iter().copied().enumerate().skip(8).filter(|(_, b)| *b != 0).collect();
    let header = [(8, 1), (12, 1), (16, 3), (24, 4), (33, 2), (160, 7), (168, 2)];
    let rest = [(BLOCK + 8, 7), (3 * BLOCK + 20, 9), (3 * BLOCK + 32, 7)];
    assert_eq!(set, [&header[..], &rest[..]].concat());
    assert_eq!(Table::decode(&bytes), Some(table));
    for (at, byte) in [(0, 0), (9, 2), (12, 3), (3 * BLOCK + 22, 1), (3 * BLOCK + 24, 7)] {
        let before = std::mem::replace(&mut bytes[at], byte);
        assert_eq!(Table::decode(&bytes), None, "byte {at}");
        bytes[at] = before;
    }
}
