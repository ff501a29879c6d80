//! Runs a keeper over a model replica that reorders and refuses its requests and loses uncommitted entries.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use rand::{Rng as _, SeedableRng as _, rngs::StdRng, seq::IteratorRandom as _};
use tidewater_proto::{
    geometry::BLOCK_BYTES,
    ids::{Position, SegmentId, VolumeId},
    peer::{Refusal, Reply},
    record::{Durability, SegmentRecord},
    snapshot::{Cut, LIVE, Origin, PARENT as PARENT_ID, USAGE, Usage},
};

use super::*;
use crate::replica::Time;

const CHUNKS: u32 = 3;
const CHUNK: usize = CHUNK_BYTES as usize;
const BLOCK: usize = BLOCK_BYTES as usize;
/// The first byte of every chunk of a clone's parent.
const PARENT: u8 = 255;

/// A client writes the first block of a chunk or all of it, so the first byte of each chunk describes the volume.
type Contents = Vec<u8>;

#[derive(Default)]
struct Disk(BTreeMap<u32, Vec<u8>>, Log);

#[derive(Default, PartialEq)]
enum Log {
    #[default]
    Committed,
    Open,
}

impl Stored for Disk {
    fn holds(&self, chunk: u32) -> bool {
        self.0.contains_key(&chunk)
    }

    fn chunks(&self) -> Vec<u32> {
        self.0.keys().copied().collect()
    }

    fn is_current(&self) -> bool {
        self.1 == Log::Committed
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
    /// The entry at which a client's change takes effect, and the step that awaits its reply.
    Client(Action<Payload>, Option<Step>),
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
    prepares: bool,
    verified: usize,
    /// Inherited chunks that were overwritten or cleared without a copy-up.
    replaced: usize,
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
            prepares: seed & 4 == 4,
            verified: 0,
            replaced: 0,
        }
    }

    fn call<T>(&mut self, call: impl FnOnce(&mut Keeper, &mut Context<'_>) -> T) -> T {
        self.keeper.configure(self.now, &self.record);
        self.disk.1 = if self.log.is_empty() { Log::Committed } else { Log::Open };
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
            set.live.retain(|id| *id != report.cut);
            set.deleted.push(report.cut);
        } else if report.prepared {
            set.live.push(report.cut);
            set.cut = Some(Cut { id: report.cut, segments: 1, hold_ms: u32::MAX });
            self.record.revision.0 += 1;
            return;
        } else {
            let is_client = |owner: &Option<Owner>| matches!(owner, Some(Owner::Client(..)));
            assert!(!self.log.iter().any(|(owner, _)| is_client(owner)), "writes are held");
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
                Verdict::Pass if matches!(action, Action::Read { .. }) => {
                    let reply = self.read(&action);
                    self.answered(&action, &reply);
                }
                Verdict::Pass => {
                    self.log.push_back((Some(Owner::Client(action.clone(), None)), action));
                }
                Verdict::Substitute(step, io) => self.substitute(action, step, io),
                Verdict::Wait => self.waiting.push(action),
                Verdict::Answer(reply) => self.answered(&action, &reply),
                Verdict::Probe(probe, io) => {
                    self.unsequenced.push((Owner::Reader(probe, action), io));
                }
            }
        }
        self.keeper.end_pass();
    }

    fn substitute(&mut self, action: Action<Payload>, step: Step, io: Action<Payload>) {
        if self.is_faulty && self.random.random_ratio(1, 8) {
            self.waiting.push(action);
            return self.reply(Owner::Keeper(step), Reply::Refused(Refusal::Busy));
        }
        self.replaced += 1;
        let waits = self.record.durability == Durability::Sync;
        self.log.push_back((Some(Owner::Client(action, waits.then_some(step))), io));
        if !waits {
            self.reply(Owner::Keeper(step), Reply::Done(Position::default()));
        }
    }

    fn answered(&mut self, action: &Action<Payload>, reply: &Reply) {
        match (action, reply) {
            (Action::Read { .. }, Reply::Refused(Refusal::Busy)) => {}
            (Action::Read { extent }, _) => {
                let found = if let Reply::Data(found) = reply { found.data[0] } else { PARENT };
                let chunk = extent.chunks().start as usize;
                assert_eq!(found, self.live[chunk], "live chunk {chunk}: {reply:?}");
            }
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
            Owner::Keeper(step) | Owner::Client(_, Some(step)) => {
                self.call(|keeper, context| keeper.done(now, step, reply, context));
            }
            Owner::Reader(probe, action) => {
                match self.keeper.probed(&action, probe, reply, &self.disk) {
                    Some(reply) => self.answered(&action, &reply),
                    None => self.waiting.push(action),
                }
            }
            Owner::Client(_, None) => {}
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
        let reply = self.read(&io);
        self.reply(owner, reply);
    }

    /// A flush waits for the log, and a read for the entries that overlap it.
    fn read(&mut self, io: &Action<Payload>) -> Reply {
        let extent = extent_of(io);
        let blocks =
            |entry: &Action<_>| extent.is_none_or(|x| x.shares_block(extent_of(entry).unwrap()));
        while self.log.iter().any(|(_, entry)| blocks(entry)) {
            self.commit();
        }
        self.disk.run(io)
    }

    fn commit(&mut self) {
        let Some((owner, io)) = self.log.pop_front() else { return };
        let reply = self.disk.run(&io);
        if let Some(Owner::Client(change, _)) = &owner {
            let value = if let Action::Write { data, .. } = change { data.data[0] } else { 0 };
            for chunk in extent_of(change).unwrap().chunks() {
                self.live[chunk as usize] = value;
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
            match owner {
                Some(Owner::Client(_, step)) => *step = None,
                _ => *owner = None,
            }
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

    /// Begins a cut, in place of any that is in progress.
    fn begin_cut(&mut self) {
        self.record.revision.0 += 1;
        let (id, set) = (self.record.revision.0, &mut self.record.snapshots);
        if let Some(abandoned) = set.cut {
            set.live.retain(|id| *id != abandoned.id);
            set.deleted.push(abandoned.id);
        }
        set.live.extend((!self.prepares).then_some(id));
        set.cut = Some(Cut { id, segments: 1, hold_ms: if self.prepares { 0 } else { u32::MAX } });
    }

    fn step(&mut self, writes: bool) {
        self.now.0 += 5_000;
        let chunk = self.random.random_range(0..CHUNKS);
        let snapshot = self.snapshots.keys().copied().choose(&mut self.random);
        match (self.random.random_range(0..100), snapshot) {
            (0..12, _) if !writes => {}
            (0..3, _) => {
                let data = payload(vec![self.random.random_range(0..PARENT); CHUNK]);
                self.waiting.push(Action::Write { extent: chunks_extent(chunk, 1), data });
            }
            (3..9, _) => {
                let data = payload(vec![self.random.random_range(0..PARENT); BLOCK]);
                self.waiting.push(Action::Write { extent: first_block(chunk), data });
            }
            (9..12, _) => {
                let extent = chunks_extent(chunk, self.random.random_range(1..=CHUNKS - chunk));
                self.waiting.push(Action::Zero { extent, discard: true });
            }
            (12..27, Some(snapshot)) => {
                self.waiting.push(Action::ReadSnapshot { snapshot, extent: first_block(chunk) });
            }
            (27..31, _) if self.record.snapshots.cut.is_none() => self.begin_cut(),
            (27, _) if self.prepares => self.begin_cut(),
            (31..33, Some(snapshot)) => self.delete(snapshot),
            (33, _) => self.fail_over(),
            (34..40, _) => self.waiting.push(Action::Read { extent: first_block(chunk) }),
            (40..70, _) => self.sequence(),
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

    /// Answers a request that only consults the table.
    fn query(&mut self, action: &Action<Payload>) -> Reply {
        let verdict = self.call(|keeper, context| keeper.judge(action, context));
        let Verdict::Probe(probe, _) = verdict else { panic!("{verdict:?}") };
        self.keeper.probed(action, probe, Reply::Extents(Vec::new()), &self.disk).unwrap()
    }

    fn is_marked(&mut self, snapshot: u64, since: u64, chunk: u32) -> bool {
        let extent = chunks_extent(chunk, 1);
        let map = self.query(&Action::MapSnapshot { snapshot, since: Some(since), extent });
        map == Reply::Extents(vec![(CHUNK as u32, true)])
    }

    /// Checks the maps and the usage of a quiescent segment.
    fn check_queries(&mut self) {
        for (snapshot, contents) in self.snapshots.clone() {
            for (chunk, (old, new)) in (0..).zip(contents.into_iter().zip(self.live.clone())) {
                assert!(old == new || self.is_marked(LIVE, snapshot, chunk), "unseen change");
                assert!(old == PARENT || self.is_marked(snapshot, PARENT_ID, chunk));
            }
        }
        let reply = self.query(&Action::ReadSnapshot { snapshot: USAGE, extent: first_block(0) });
        let Reply::Data(block) = reply else { panic!("{reply:?}") };
        let usage = Usage::decode(&block.data).unwrap();
        assert_eq!(usage.live as usize, self.disk.0.range(..TABLE_CHUNK).count());
        assert_eq!(usage.held as usize, self.disk.0.range(TABLE_CHUNK + 1..).count());
        assert!(usage.exclusive.keys().eq(self.snapshots.keys()), "{usage:?}");
    }

    /// Checks all contents under a new primary, and that deleting the snapshots frees their space.
    fn finish(&mut self) {
        self.quiesce();
        self.fail_over();
        self.waiting.extend((0..CHUNKS).map(|chunk| Action::Read { extent: first_block(chunk) }));
        self.quiesce();
        for snapshot in self.snapshots.keys().copied().collect::<Vec<_>>() {
            self.check_queries();
            let reads = (0..CHUNKS).map(first_block);
            self.waiting.extend(reads.map(|extent| Action::ReadSnapshot { snapshot, extent }));
            self.quiesce();
            self.delete(snapshot);
            self.quiesce();
        }
        let area: Vec<_> = self.disk.0.range(TABLE_CHUNK..).map(|(chunk, _)| *chunk).collect();
        let is_inherited = self.live.iter().all(|value| *value == PARENT);
        let is_clone = self.record.snapshots.origin.is_clone();
        let is_unwritten = is_inherited && area.is_empty();
        assert_eq!(area, Vec::from_iter((is_clone && !is_unwritten).then_some(TABLE_CHUNK)));
    }
}

#[test]
fn snapshots_keep_their_contents_through_refusals_and_failovers_and_leak_nothing() {
    for seed in 0..24 {
        println!("seed {seed}");
        let mut model = Model::new(seed);
        (0..1_500).for_each(|_| model.step(true));
        model.finish();
        assert!(model.verified > 30, "only {} reads were verified", model.verified);
    }
}

/// A chunk is inherited only once, so this test needs many short runs.
#[test]
fn replacing_inherited_chunks_is_atomic_in_every_log_prefix() {
    let mut replaced = 0;
    for seed in (0..256).filter(|seed| seed & 2 == 2) {
        println!("seed {seed}");
        let mut model = Model::new(seed);
        // Half of the runs begin with snapshots that inherit every chunk.
        (0..seed / 8 % 2 * 100).for_each(|_| model.step(false));
        for _ in 0..150 {
            model.step(true);
            let is_clearing = !model.keeper.clearing.chunks.is_empty();
            if (is_clearing || !model.keeper.copying.is_empty()) && model.random.random_ratio(1, 12)
            {
                model.fail_over();
            }
        }
        model.finish();
        replaced += model.replaced;
    }
    assert!(replaced > 100, "only {replaced} requests replaced inherited chunks");
}

#[test]
fn clearing_a_segment_takes_at_most_three_entries() {
    for (is_written, expected) in [(false, 1), (true, 3)] {
        let mut model = Model::new(2);
        model.is_faulty = false;
        if is_written {
            let (extent, data) = (chunks_extent(1, 1), payload(vec![1; CHUNK]));
            model.waiting.push(Action::Write { extent, data });
        }
        model.quiesce();
        model.live.resize(TABLE_CHUNK as usize, PARENT);
        model.waiting.push(Action::Zero { extent: chunks_extent(0, TABLE_CHUNK), discard: true });
        let mut entries = 0;
        for _ in 0..20 {
            model.settle();
            model.sequence();
            entries += usize::from(!model.log.is_empty());
            model.commit();
        }
        assert_eq!((entries, model.disk.chunks()), (expected, vec![TABLE_CHUNK]));
        assert!(model.keeper.is_idle() && !model.keeper.table.inherits(TABLE_CHUNK - 1));
    }
}

#[test]
fn below_level_2_inherited_chunks_are_copied_up() {
    let mut model = Model::new(2);
    model.quiesce();
    let zero = Action::Zero { extent: chunks_extent(0, 1), discard: true };
    let mut context = Context { may_replace: false, ..Context::new(&model.disk, 1) };
    assert_eq!(model.keeper.judge(&zero, &mut context), Verdict::Answer(Reply::Inherited));
}

#[test]
fn a_prepared_cut_delays_no_write_and_needs_no_marker() {
    let mut model = Model::new(4);
    model.is_faulty = false;
    model.begin_cut();
    model.waiting.push(Action::Write { extent: first_block(0), data: payload(vec![7; BLOCK]) });
    model.settle();
    assert!(model.waiting.is_empty(), "the write waits for the table");
    model.sequence();
    model.commit();
    model.commit();
    // The first pass reports the preparation, and the second the hold.
    model.settle();
    model.settle();
    assert!(model.unsequenced.is_empty(), "the hold needs a write");
    assert_eq!(model.snapshots.values().collect::<Vec<_>>(), [&[7, 0, 0]]);
}

#[test]
fn a_snapshot_that_the_record_does_not_mention_is_kept_and_reported() {
    let mut model = Model::new(0);
    while model.snapshots.len() < 2 {
        model.step(true);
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
    assert_eq!(model.query(&map), Reply::Extents(vec![(1 << 20, true), (1 << 20, false)]));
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

#[test]
fn inherited_versions_and_the_zeroing_range_are_encoded() {
    let mut table = Table::default();
    table.assume_origin(Origin::Clone { volume: VolumeId(3), snapshot: 4 });
    table.set_own(1);
    table.add_snapshot(7, 1);
    assert!(table.preserve(2, Some(TABLE_CHUNK + 1)));
    let header = table.cleared_header(1..3);
    table.clear(1..3);
    table.take_dirty();
    let mut bytes: Vec<u8> = (0..256).flat_map(|block| table.encode_block(block)).collect();
    assert_eq!(bytes[..BLOCK], header);
    assert_eq!(bytes[BLOCK - 8..BLOCK], [1, 0, 0, 0, 3, 0, 0, 0]);
    assert_eq!(bytes[3 * BLOCK..][..4], [2, 0, 0, 128]);
    assert_eq!(Table::decode(&bytes), Some(table));
    bytes[BLOCK - 2] = 1;
    assert_eq!(Table::decode(&bytes), None);
}
