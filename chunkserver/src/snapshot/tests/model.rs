//! Runs a state machine over a model replica that reorders, delays and refuses its requests and loses uncommitted entries.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    ops::Range,
};

use rand::{Rng as _, SeedableRng as _, rngs::StdRng, seq::IteratorRandom as _};
use tidewater_proto::{
    entry::{Change, Payload},
    geometry::{CHUNK_BYTES, Extent, SECTOR_BYTES},
    ids::{Position, SegmentId, VolumeId},
    inherited::{BlockSet, InheritedMap},
    peer::{Action, Refusal, Reply},
    record::{Durability, SegmentRecord},
    rpc,
    snapshot::{BLOCK_USAGE, Cut, INHERITED, LIVE, Origin, PARENT, Usage},
};

use crate::{
    replica::Time,
    snapshot::{
        BLOCKS, Context, GateDecision, PACK_CHUNKS, Probe, SegmentSnapshots, Step, Stored,
        TABLE_CHUNK, chunks_extent,
    },
};

pub(super) const CHUNKS: u32 = 3;
pub(super) const CHUNK: usize = CHUNK_BYTES as usize;
const SECTOR: usize = SECTOR_BYTES as usize;
/// The byte that fills a clone's parent, apart from its last chunk, which is a hole.
const PARENT_BYTE: u8 = 255;

/// Clients fill whole sectors with one byte, so one byte per sector describes the volume.
pub(super) type Contents = Vec<u8>;

fn sectors(extent: Extent) -> Range<usize> {
    extent.offset() as usize / SECTOR..extent.end() as usize / SECTOR
}

fn parent_byte(sector: usize) -> u8 {
    if sector * SECTOR / CHUNK + 1 < CHUNKS as usize { PARENT_BYTE } else { 0 }
}

fn payload(extent: Extent, data: Vec<u8>) -> Payload {
    Payload { data: data.into(), sums: vec![0; 8 * extent.blocks().len()].into() }
}

pub(super) fn write(extent: Extent, byte: u8) -> Action<Payload> {
    Action::Write { extent, data: payload(extent, vec![byte; extent.len() as usize]) }
}

pub(super) fn copy_up(extent: Extent) -> Action<Payload> {
    let data = vec![parent_byte(sectors(extent).start); extent.len() as usize];
    Action::CopyUp { extent, data: payload(extent, data) }
}

fn extent_of(action: &Action<Payload>) -> Option<Extent> {
    match action {
        Action::Read { extent }
        | Action::Write { extent, .. }
        | Action::Zero { extent, .. }
        | Action::Extents { extent }
        | Action::ReadSnapshot { extent, .. } => Some(*extent),
        _ => None,
    }
}

pub(super) fn change_of(action: Action<Payload>) -> Change<Payload> {
    match action {
        Action::Write { extent, data } => Change::Write { extent, data },
        Action::Zero { extent, discard } => Change::Zero { extent, discard },
        Action::Copy { from, to } => Change::copy(from, chunks_extent(to, 1)).unwrap(),
        other => panic!("{other:?} is no change"),
    }
}

/// A client's request.
#[derive(Clone, Debug)]
pub(super) struct Request {
    action: Action<Payload>,
    /// The length of the volume's history when the request was made.
    since: usize,
}

pub(super) enum Owner {
    Step(Step),
    /// The entry at which a client's change takes effect.
    Client(Request),
    Reader(Probe, Request),
}

#[derive(Default)]
pub(super) struct Replica {
    pub(super) chunks: BTreeMap<u32, Vec<u8>>,
    /// Uncommitted entries. An owner that already has its reply is `None`.
    pub(super) log: VecDeque<(Option<Owner>, Change<Payload>)>,
    committed: InheritedMap,
    tail: InheritedMap,
    pub(super) is_hard_disk: bool,
    /// The live chunks that count as erasure-coded, and so cannot be the source of a copy.
    pub(super) coded: BTreeSet<u32>,
    /// The number of committed copies without payload.
    pub(super) copies: usize,
}

impl Stored for Replica {
    fn holds(&self, chunk: u32) -> bool {
        let writes = |(_, change): &(_, Change<Payload>)| {
            change.written().is_some_and(|extent| extent.chunks().contains(&chunk))
        };
        self.chunks.contains_key(&chunk) || self.log.iter().any(writes)
    }

    fn chunks(&self) -> Vec<u32> {
        self.chunks.keys().copied().collect()
    }

    fn is_current(&self) -> bool {
        self.log.is_empty()
    }

    fn inherited(&self) -> &InheritedMap {
        &self.tail
    }

    fn committed_inherited(&self) -> &InheritedMap {
        &self.committed
    }

    fn is_on_hard_disk(&self, _: u32) -> bool {
        self.is_hard_disk
    }
}

impl Replica {
    fn append(&mut self, owner: Option<Owner>, change: Change<Payload>) {
        self.tail.apply(&change);
        self.log.push_back((owner, change));
    }

    fn apply(&mut self, change: &Change<Payload>) {
        self.committed.apply(change);
        if let Change::Copy { from, to } = *change {
            assert!(self.committed.blocks(from).is_empty(), "chunk {from} is partly inherited");
            let data = self.chunks.get(&from).cloned().unwrap_or_else(|| vec![0; CHUNK]);
            self.chunks.insert(to, data);
            self.copies += 1;
            return;
        }
        let Some(extent) = change.extent() else { return };
        for chunk in extent.chunks() {
            let within = |at: u64| (at as usize).saturating_sub(chunk as usize * CHUNK).min(CHUNK);
            let range = within(extent.offset())..within(extent.end());
            if let Change::Write { data, .. } = change {
                let stored = self.chunks.entry(chunk).or_insert_with(|| vec![0; CHUNK]);
                stored[range].copy_from_slice(&data.data);
            } else if let Some(stored) = self.chunks.get_mut(&chunk) {
                stored[range].fill(0);
                if stored.iter().step_by(SECTOR).all(|&byte| byte == 0) {
                    self.chunks.remove(&chunk);
                }
            }
        }
    }

    fn read(&self, extent: Extent) -> Reply {
        let at = extent.offset() as usize % CHUNK;
        let len = extent.len() as usize;
        let stored = self.chunks.get(&extent.chunks().start).map(|data| data[at..][..len].to_vec());
        Reply::Data(payload(extent, stored.unwrap_or_else(|| vec![0; len])))
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Space {
    Ample,
    /// Some requests are refused, and so are some new chunks.
    Faulty,
    /// Every new chunk is refused.
    Full,
}

#[allow(clippy::struct_excessive_bools)] // independent conditions
pub(super) struct Model {
    pub(super) random: StdRng,
    pub(super) now: Time,
    pub(super) record: SegmentRecord,
    pub(super) state: SegmentSnapshots,
    pub(super) replica: Replica,
    /// Requests that have not been sequenced. They may overtake each other.
    pub(super) unsequenced: Vec<(Owner, Action<Payload>)>,
    /// Reads that have completed, but whose replies have not arrived.
    pub(super) replies: Vec<(Owner, Reply)>,
    pub(super) waiting: Vec<Request>,
    /// The volume after each committed client write.
    pub(super) history: Vec<Contents>,
    pub(super) snapshots: BTreeMap<u64, Contents>,
    pub(super) space: Space,
    prepares: bool,
    /// The shard has a turn free for the preparation of a cut.
    pub(super) may_prepare: bool,
    pub(super) budget: usize,
    pub(super) verified: usize,
    /// Chunks that were copied up without the inherited map.
    pub(super) copied_up: usize,
    /// The refusals that clients have received, apart from `Busy`.
    pub(super) refusals: Vec<Refusal>,
}

impl Model {
    /// The low three bits of `seed` select durability `flush`, a clone, and prepared cuts.
    pub(super) fn new(seed: u64) -> Self {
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
        let initial = |sector| if seed & 2 == 2 { parent_byte(sector) } else { 0 };
        Self {
            random: StdRng::seed_from_u64(seed),
            now: Time(0),
            record,
            state: SegmentSnapshots::new(segment),
            replica: Replica::default(),
            unsequenced: Vec::new(),
            replies: Vec::new(),
            waiting: Vec::new(),
            history: vec![sectors(chunks_extent(0, CHUNKS)).map(initial).collect()],
            snapshots: BTreeMap::new(),
            space: Space::Faulty,
            prepares: seed & 4 == 4,
            may_prepare: true,
            budget: 512,
            verified: 0,
            copied_up: 0,
            refusals: Vec::new(),
        }
    }

    pub(super) fn without_faults(seed: u64) -> Self {
        Self { space: Space::Ample, ..Self::new(seed) }
    }

    pub(super) fn live(&self) -> &Contents {
        self.history.last().unwrap()
    }

    fn is_faulty(&mut self) -> bool {
        self.space == Space::Faulty && self.random.random_ratio(1, 8)
    }

    /// Queues a client's request.
    pub(super) fn ask(&mut self, action: Action<Payload>) {
        self.waiting.push(Request { action, since: self.history.len() });
    }

    /// Runs one request to its end.
    pub(super) fn run(&mut self, action: Action<Payload>) {
        self.ask(action);
        self.drain();
    }

    pub(super) fn call<T>(
        &mut self,
        call: impl FnOnce(&mut SegmentSnapshots, &mut Context<'_>) -> T,
    ) -> T {
        self.state.configure(self.now, &self.record);
        let mut context = Context::new(&self.replica, self.budget);
        context.may_prepare = self.may_prepare;
        if self.space == Space::Faulty {
            context.may_prepare &= self.random.random_ratio(1, 2);
            context.granted_records *= usize::from(self.random.random_ratio(1, 2));
            context.may_prune = self.random.random_ratio(1, 2);
            context.is_evicting = self.random.random_ratio(1, 2);
        }
        let result = call(&mut self.state, &mut context);
        let Context { requests, report, inherit, .. } = context;
        if let Some(chunks) = inherit {
            self.replica.append(None, Change::Inherit { chunks: Box::new(chunks) });
        }
        self.unsequenced.extend(requests.into_iter().map(|(step, io)| (Owner::Step(step), io)));
        if let Some(report) = report {
            self.reported(&report);
        }
        result
    }

    /// As the replica does when a record announces a snapshot.
    fn refuse_unsequenced(&mut self) {
        self.unsequenced.retain(|(owner, _)| !matches!(owner, Owner::Client(..)));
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
            return self.refuse_unsequenced();
        } else {
            let is_client = |owner: &Option<Owner>| matches!(owner, Some(Owner::Client(..)));
            assert!(!self.replica.log.iter().any(|(owner, _)| is_client(owner)), "writes are held");
            self.snapshots.insert(report.cut, self.history.last().unwrap().clone());
        }
        set.cut = None;
        self.record.revision.0 += 1;
    }

    pub(super) fn settle(&mut self) {
        let now = self.now;
        self.call(|state, context| state.advance(now, context));
        for request in std::mem::take(&mut self.waiting) {
            let verdict = self.call(|state, context| state.judge(&request.action, context));
            self.execute(request, verdict);
        }
        self.state.end_pass();
        // As in the shard, the work that the pass has queued starts at once.
        if !self.waiting.is_empty() {
            self.call(|state, context| state.advance(now, context));
        }
    }

    fn execute(&mut self, request: Request, verdict: GateDecision) {
        match verdict {
            GateDecision::Pass if matches!(request.action, Action::Read { .. }) => {
                let reply = self.read(&request.action);
                self.answered(&request, reply);
            }
            // A write may wait in the replica: for space, a thaw or a compare-and-write.
            GateDecision::Pass if self.is_faulty() || self.is_faulty() => {
                let action = request.action.clone();
                self.unsequenced.push((Owner::Client(request), action));
            }
            GateDecision::Pass => {
                let change = change_of(request.action.clone());
                self.replica.append(Some(Owner::Client(request)), change);
            }
            GateDecision::Wait => self.waiting.push(request),
            GateDecision::Answer(reply) => self.answered(&request, reply),
            GateDecision::Probe(probe, io) => {
                self.unsequenced.push((Owner::Reader(probe, request), io));
            }
        }
    }

    /// The sectors that a client has after reading the inherited ones from the parent.
    fn contents(extent: Extent, reply: Reply) -> Contents {
        let (inherited, own) = match reply {
            Reply::Data(own) => (BlockSet::NONE, Some(own)),
            Reply::PartlyInherited(partial) => (partial.0, Some(partial.1)),
            Reply::Inherited => (BlockSet::ALL, None),
            other => panic!("a read of {extent:?} returned {other:?}"),
        };
        let byte = |(at, sector): (usize, usize)| match &own {
            Some(own) if !inherited.contains(sector as u32 / 8 % BLOCKS) => own.data[at * SECTOR],
            _ => parent_byte(sector),
        };
        sectors(extent).enumerate().map(byte).collect()
    }

    fn answered(&mut self, request: &Request, reply: Reply) {
        let Some(extent) = extent_of(&request.action) else { return };
        match (&request.action, reply) {
            (Action::ReadSnapshot { snapshot, .. }, _)
                if !self.snapshots.contains_key(snapshot) => {}
            (_, Reply::Refused(Refusal::Busy)) => {}
            (_, Reply::Refused(refusal)) => {
                assert!(self.space != Space::Faulty || refusal == Refusal::NoSpace, "{request:?}");
                self.refusals.push(refusal);
            }
            (Action::Read { .. }, reply) => {
                let found = Self::contents(extent, reply);
                let states = &self.history[request.since - 1..];
                let is_found = |state: &Contents| state[sectors(extent)] == found;
                assert!(
                    states.iter().any(is_found),
                    "INV-LIN: {extent:?} never had these contents"
                );
            }
            (Action::ReadSnapshot { snapshot, .. }, reply) => {
                let found = Self::contents(extent, reply);
                let expected = &self.snapshots[snapshot];
                let wrong = sectors(extent).zip(found).find(|(at, byte)| expected[*at] != *byte);
                assert_eq!(wrong, None, "INV-SNAP: sector and byte of snapshot {snapshot}");
                self.verified += 1;
            }
            (_, Reply::Inherited) => {
                for chunk in extent.chunks() {
                    // One sector stands for a hole.
                    let len = if chunk + 1 < CHUNKS { CHUNK_BYTES } else { SECTOR_BYTES };
                    let extent = Extent::stored(u64::from(chunk) * CHUNK_BYTES, len).unwrap();
                    self.ask(copy_up(extent));
                }
                self.waiting.push(request.clone());
            }
            (_, Reply::InheritedEdges) => {
                for block in extent.edge_blocks() {
                    self.ask(copy_up(Extent::of_blocks(block..block + 1)));
                }
                self.waiting.push(request.clone());
            }
            (_, reply) => panic!("{request:?} was answered with {reply:?}"),
        }
    }

    fn reply(&mut self, owner: Owner, reply: Reply) {
        let now = self.now;
        match owner {
            Owner::Step(step) => {
                self.call(|state, context| state.done(now, step, reply, context));
            }
            Owner::Reader(probe, request) => {
                let verdict =
                    self.call(|state, cx| state.probed(&request.action, probe, reply, cx));
                self.execute(request, verdict);
            }
            Owner::Client(_) => {}
        }
    }

    /// Sequences, runs or refuses one request, or delivers one reply.
    pub(super) fn sequence(&mut self) {
        let count = self.unsequenced.len();
        let Some(at) = (0..count + self.replies.len()).choose(&mut self.random) else { return };
        if at >= count {
            let (owner, reply) = self.replies.swap_remove(at - count);
            return self.reply(owner, reply);
        }
        let (owner, io) = self.unsequenced.swap_remove(at);
        let allocates = match io {
            Action::Copy { from, .. } if self.replica.coded.contains(&from) => {
                return self.reply(owner, Reply::Differs);
            }
            Action::Copy { to, .. } => !self.replica.holds(to),
            Action::Write { extent, .. } => !self.replica.holds(extent.chunks().start),
            _ => false,
        };
        if self.is_faulty() || allocates && self.space == Space::Full {
            let refusal = if allocates { Refusal::NoSpace } else { Refusal::Busy };
            return self.reply(owner, Reply::Refused(refusal));
        }
        if !matches!(io, Action::Write { .. } | Action::Zero { .. } | Action::Copy { .. }) {
            let reply = self.read(&io);
            return self.replies.push((owner, reply));
        }
        let Owner::Step(step) = owner else {
            return self.replica.append(Some(owner), change_of(io));
        };
        if matches!(step, Step::Fill { .. }) && !self.replica.tail.covers(extent_of(&io).unwrap()) {
            return self.reply(owner, Reply::Differs);
        }
        self.copied_up += usize::from(matches!(step, Step::CopyUp { .. }));
        let is_early = step.ends_when_sequenced() && !self.is_faulty();
        if self.record.durability == Durability::Sync && !is_early {
            return self.replica.append(Some(owner), change_of(io));
        }
        self.replica.append(None, change_of(io));
        self.reply(owner, Reply::Done(Position::default()));
    }

    /// A flush waits for the log, and a read for the entries that overlap it.
    fn read(&mut self, io: &Action<Payload>) -> Reply {
        let extent = extent_of(io);
        let overlaps = |change: &Change<Payload>| {
            extent.is_none_or(|x| change.extent().is_some_and(|other| x.shares_block(other)))
        };
        while self.replica.log.iter().any(|(_, change)| overlaps(change)) {
            self.commit();
        }
        match io {
            Action::Read { extent } => self.replica.read(*extent),
            _ => Reply::Done(Position::default()),
        }
    }

    pub(super) fn commit(&mut self) {
        let Some((owner, change)) = self.replica.log.pop_front() else { return };
        self.replica.apply(&change);
        if let Some(Owner::Client(Request { action, .. })) = &owner {
            let byte = if let Action::Write { data, .. } = action { data.data[0] } else { 0 };
            let mut live = self.live().clone();
            let changed = sectors(extent_of(action).unwrap());
            let end = changed.end.min(live.len());
            live[changed.start..end].fill(byte);
            self.history.push(live);
        }
        if let Some(owner) = owner {
            self.reply(owner, Reply::Done(Position::default()));
        }
    }

    /// Starts a new term, in which a prefix of the uncommitted log survives.
    pub(super) fn fail_over(&mut self) {
        let surviving = self.random.random_range(0..=self.replica.log.len());
        self.fail_over_with(surviving);
    }

    pub(super) fn fail_over_with(&mut self, surviving: usize) {
        self.replica.log.truncate(surviving);
        for (owner, _) in &mut self.replica.log {
            owner.take_if(|owner| !matches!(owner, Owner::Client(_)));
        }
        while !self.replica.log.is_empty() {
            self.commit();
        }
        self.replica.tail = self.replica.committed.clone();
        self.unsequenced.clear();
        self.replies.clear();
        self.waiting.clear();
        self.state = SegmentSnapshots::new(self.record.segment);
    }

    pub(super) fn delete(&mut self, id: u64) {
        self.snapshots.remove(&id);
        self.record.snapshots.live.retain(|live| *live != id);
        self.record.snapshots.deleted.push(id);
        self.record.revision.0 += 1;
    }

    /// Begins a cut, in place of any that is in progress. Returns its id.
    pub(super) fn begin_cut(&mut self) -> u64 {
        self.record.revision.0 += 1;
        let id = self.record.revision.0;
        let set = &mut self.record.snapshots;
        if let Some(abandoned) = set.cut {
            set.live.retain(|id| *id != abandoned.id);
            set.deleted.push(abandoned.id);
        }
        set.cut = Some(Cut { id, segments: 1, hold_ms: if self.prepares { 0 } else { u32::MAX } });
        if !self.prepares {
            set.live.push(id);
            self.refuse_unsequenced();
        }
        id
    }

    pub(super) fn take_snapshot(&mut self) -> u64 {
        let id = self.begin_cut();
        self.quiesce();
        id
    }

    /// A range within one chunk. Most lie near its ends, so that they meet each other and continue across chunks.
    fn random_extent(&mut self) -> Extent {
        let chunk = self.random.random_range(0..CHUNKS);
        let (first, count) = match self.random.random_range(0..20) {
            0..2 => return chunks_extent(chunk, 1),
            2..6 => (self.random.random_range(0..BLOCKS), self.random.random_range(1..120)),
            _ => ((250 + self.random.random_range(0..12)) % BLOCKS, self.random.random_range(1..4)),
        };
        let extent =
            Extent::of_blocks(chunk * BLOCKS + first..chunk * BLOCKS + BLOCKS.min(first + count));
        let [head, tail] =
            [(); 2].map(|()| SECTOR_BYTES * u64::from(self.random.random_ratio(1, 6)));
        Extent::stored(extent.offset() + head, extent.len() - head - tail).unwrap()
    }

    pub(super) fn step(&mut self, writes: bool) {
        self.now.0 += 5_000;
        let extent = self.random_extent();
        let chunk = self.random.random_range(0..CHUNKS);
        let snapshot = self.snapshots.keys().copied().choose(&mut self.random);
        match (self.random.random_range(0..200), snapshot) {
            (0..22, _) if !writes => {}
            (0..17, _) => {
                let byte = self.random.random_range(0..PARENT_BYTE);
                self.ask(write(extent, byte));
            }
            (17..20, _) => self.ask(Action::Zero { extent, discard: true }),
            (20..22, _) => {
                let extent = chunks_extent(chunk, self.random.random_range(1..=CHUNKS - chunk));
                self.ask(Action::Zero { extent, discard: true });
            }
            (22..34, Some(snapshot)) => self.ask(Action::ReadSnapshot { snapshot, extent }),
            (34..38, _) if self.record.snapshots.cut.is_none() => drop(self.begin_cut()),
            (34, _) if self.prepares && self.random.random() => drop(self.begin_cut()),
            (38..40, Some(snapshot)) => self.delete(snapshot),
            (40, _) => self.fail_over(),
            (41, _) => self.state.evict_records(),
            (48..50, _) => self.state.abandon_records(),
            (42..48, _) => self.ask(Action::Read { extent }),
            (50, _) => self.replica.coded = BTreeSet::from([chunk]),
            (51, _) => self.replica.coded.clear(),
            (52..56, _) if self.record.snapshots.origin.is_clone() => {
                self.ask(copy_up(chunks_extent(chunk, 1)));
            }
            (52..160, _) => (0..3).for_each(|_| self.sequence()),
            _ => (0..2).for_each(|_| self.commit()),
        }
        self.settle();
    }

    /// Runs until nothing is left to do, without a change to the faults.
    pub(super) fn drain(&mut self) {
        for _ in 0..100_000 {
            self.now.0 += 50_000;
            self.sequence();
            self.commit();
            self.settle();
            let is_empty = self.waiting.is_empty()
                && self.unsequenced.is_empty()
                && self.replies.is_empty()
                && self.replica.log.is_empty();
            let set = &self.record.snapshots;
            if is_empty && self.state.is_idle() && set.cut.is_none() && set.deleted.is_empty() {
                return;
            }
        }
        panic!("no progress: {:?}, with {:?}", self.state, self.waiting);
    }

    pub(super) fn quiesce(&mut self) {
        self.space = Space::Ample;
        self.drain();
    }

    /// Answers a request that only consults the table and the index.
    pub(super) fn query(&mut self, action: &Action<Payload>) -> Reply {
        loop {
            let verdict = self.call(|state, context| match state.judge(action, context) {
                GateDecision::Probe(probe, _) => {
                    state.probed(action, probe, Reply::Differs, context)
                }
                verdict => verdict,
            });
            match verdict {
                GateDecision::Answer(reply) => return reply,
                GateDecision::Wait => self.drain(),
                other => panic!("{other:?}"),
            }
        }
    }

    /// Runs a `MapSnapshot` query, and returns for each sector whether the reply marks it as stored or changed.
    pub(super) fn map(&mut self, snapshot: u64, since: Option<u64>) -> Vec<bool> {
        let map = Action::MapSnapshot { snapshot, since, extent: chunks_extent(0, CHUNKS) };
        let Reply::Extents(runs) = self.query(&map) else { panic!("{map:?}") };
        let runs = runs.into_iter().map(|(bytes, marked)| vec![marked; bytes as usize / SECTOR]);
        runs.collect::<Vec<_>>().concat()
    }

    pub(super) fn usage(&mut self) -> Usage {
        let ask = Action::ReadSnapshot { snapshot: BLOCK_USAGE, extent: Extent::of_blocks(0..1) };
        let Reply::Data(block) = self.query(&ask) else { panic!("no usage") };
        Usage::decode(&block.data).unwrap()
    }

    pub(super) fn packs(&self) -> usize {
        self.replica.chunks.range(PACK_CHUNKS).count()
    }

    /// Checks the maps and the usage of a quiescent segment.
    fn check_queries(&mut self) {
        let live = self.live().clone();
        let is_clone = self.record.snapshots.origin.is_clone();
        for (snapshot, old) in self.snapshots.clone() {
            let changed = self.map(LIVE, Some(snapshot));
            let stored = self.map(snapshot, None);
            let own = self.map(snapshot, Some(PARENT));
            let inherited = self.map(snapshot, Some(INHERITED));
            for (sector, (&old, &new)) in old.iter().zip(&live).enumerate() {
                let is_parents = is_clone && old == parent_byte(sector);
                assert!(old == new || changed[sector], "an unseen change of sector {sector}");
                assert!(
                    old == 0 || stored[sector] || is_parents && !own[sector],
                    "sector {sector}"
                );
                assert!(is_parents || !inherited[sector], "sector {sector}");
            }
        }
        let usage = self.usage();
        let blocks = |chunks: usize| chunks as u32 * BLOCKS;
        assert_eq!(usage.live, blocks(self.replica.chunks.range(..TABLE_CHUNK).count()));
        assert_eq!(usage.held, blocks(self.replica.chunks.range(TABLE_CHUNK + 1..).count()));
        assert!(usage.exclusive.keys().eq(self.snapshots.keys()), "{usage:?}");
        assert!(usage.exclusive.values().sum::<u32>() <= usage.held, "{usage:?}");
    }

    /// Reads the live volume and every snapshot.
    pub(super) fn check_contents(&mut self) {
        for extent in (0..CHUNKS).map(|chunk| chunks_extent(chunk, 1)) {
            self.ask(Action::Read { extent });
            for snapshot in self.snapshots.keys().copied().collect::<Vec<_>>() {
                self.ask(Action::ReadSnapshot { snapshot, extent });
            }
        }
        self.drain();
    }

    /// Checks all contents under a new primary, and that deleting the snapshots frees their space.
    pub(super) fn finish(&mut self) {
        self.quiesce();
        self.fail_over();
        self.refusals.clear();
        self.check_contents();
        while let Some(snapshot) = self.snapshots.keys().copied().choose(&mut self.random) {
            self.check_queries();
            self.delete(snapshot);
            self.quiesce();
            if self.snapshots.len() % 4 == 1 {
                self.check_contents();
            }
        }
        assert_eq!(self.refusals, []);
        let area: Vec<_> =
            self.replica.chunks.range(TABLE_CHUNK..).map(|(chunk, _)| *chunk).collect();
        let is_unwritten = self.history.len() == 1 && area.is_empty();
        let is_clone = self.record.snapshots.origin.is_clone();
        assert_eq!(area, Vec::from_iter((is_clone && !is_unwritten).then_some(TABLE_CHUNK)));
    }
}
