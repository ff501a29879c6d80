//! Answers the requests that only look at a segment: reads of snapshots and of clones, maps and the usage.
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

use std::{collections::BTreeSet, ops::Range};

use bytes::Bytes;
use tidewater_proto::{
    entry::Payload,
    geometry::{BLOCK_BYTES, Extent},
    inherited::BlockSet,
    peer::{Action, Refusal, Reply},
    snapshot::{BLOCK_USAGE, INHERITED, LIVE, PARENT, UNPLACED, USAGE},
};

use super::{
    BLOCKS, Context, GateDecision, Stored,
    blocks::Blocks,
    chunks_extent,
    copies::ChunkCopies,
    gate::{is_busy, refuse},
    index::{INDEX_CHUNKS, PACK_CHUNKS, Place},
    inherit::{inherited_blocks, inherits_any},
    table::{Source, TABLE_CHUNK},
    table_store::TableStore,
    whole_chunks::ChunkInheritance,
};

const BLOCK: usize = BLOCK_BYTES as usize;

/// The assumption under which a request to the replica was made. The segment may change while that request runs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Probe {
    /// The replica's answer is discarded. The request only waits until the replica has a lease and earlier writes are done.
    Barrier,
    /// Like `Barrier`, and the replica grants a lease on the inherited blocks.
    Lease,
    /// These blocks of a read of the live volume are inherited.
    Inherited(BlockSet),
    Snapshot(Box<Gather>),
}

/// A read of a snapshot, which takes one read of the replica for each place that its blocks come from.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Gather {
    /// The blocks that have already been read into `data`, numbered from the first block of the request.
    found: BlockSet,
    data: Vec<u8>,
    /// The blocks that are being read, numbered likewise.
    reading: Range<u32>,
    /// The block of the replica at which that read starts.
    reading_at: u32,
    /// The blocks of `reading` that belonged to the snapshot when the read started. The read may also span unwanted blocks,
    /// such as an inherited block that is copied up only later.
    wanted: BlockSet,
    generation: u64,
    /// Whether to read only wanted blocks. Set after a wider read has found corruption, which may be in the unwanted blocks.
    is_exact: bool,
}

fn barrier(probe: Probe, extent: Extent) -> GateDecision {
    GateDecision::Probe(probe, Action::Extents { extent })
}

fn is_in_pack(block: u32) -> bool {
    PACK_CHUNKS.contains(&(block / BLOCKS))
}

/// The reply to a read of `extent`, of which the given blocks are inherited.
fn read_reply(extent: Extent, inherited: BlockSet, own: impl FnOnce() -> Payload) -> GateDecision {
    GateDecision::Answer(if inherited.is_empty() {
        Reply::Data(own())
    } else if inherited.len() as usize == extent.blocks().len() {
        Reply::Inherited
    } else {
        Reply::PartlyInherited(Box::new((inherited, own())))
    })
}

/// The parts that are borrowed to answer one request. The table must be loaded.
pub(super) struct View<'a> {
    pub(super) store: &'a TableStore,
    pub(super) copies: &'a ChunkCopies,
    /// Mutable only so that a request can ask for the index to be loaded.
    pub(super) blocks: &'a mut Blocks,
    pub(super) whole_chunks: &'a ChunkInheritance,
}

impl View<'_> {
    pub(super) fn probed(
        &mut self,
        action: &Action<Payload>,
        probe: Probe,
        reply: Reply,
        context: &mut Context<'_>,
    ) -> GateDecision {
        // A map of a snapshot and the usage may visit every record.
        if probe == Probe::Barrier && !matches!(action, Action::CopyUp { .. }) {
            context.work += self.store.table().index().blocks as usize;
        }
        let stored = context.stored;
        match (action, probe, reply) {
            (&Action::ReadSnapshot { snapshot, extent }, Probe::Snapshot(gather), reply) => {
                self.gathered((snapshot, extent), *gather, reply, stored)
            }
            (_, _, Reply::Refused(refusal)) => refuse(refusal),
            (&Action::Read { extent }, Probe::Inherited(assumed), reply) => match reply {
                _ if self.inherited_part(extent, stored) != assumed => GateDecision::Wait,
                Reply::Data(own) => read_reply(extent, assumed, || own),
                _ => GateDecision::Answer(Reply::Inherited),
            },
            (&Action::ReadSnapshot { snapshot, extent }, ..) => {
                self.check_usage(extent).unwrap_or_else(|| self.usage(snapshot, extent, stored))
            }
            (&Action::MapSnapshot { snapshot, since, extent }, ..) => {
                let verdict = self.check_map(snapshot, since, extent);
                verdict.unwrap_or_else(|| {
                    GateDecision::Answer(self.map(snapshot, since, extent, context))
                })
            }
            // All that remains is a copy-up, whose entries are now committed.
            _ => GateDecision::Answer(Reply::Done(self.store.saved())),
        }
    }

    fn has(&self, snapshot: u64) -> bool {
        self.store.table().snapshots().contains_key(&snapshot)
    }

    /// Returns a refusal or `Wait` for a request for `snapshot`, or `None` if the snapshot's blocks can be resolved now.
    fn check_snapshot(&mut self, snapshot: u64) -> Option<GateDecision> {
        if !self.has(snapshot) {
            return Some(refuse(Refusal::Invalid));
        }
        match self.blocks.can_resolve(snapshot, self.store.table()) {
            Ok(is_ready) => (!is_ready).then_some(GateDecision::Wait),
            Err(refusal) => Some(refuse(refusal)),
        }
    }

    /// Finds where `snapshot` stores consecutive `blocks` of one chunk, which are numbered within the segment. `inherited`
    /// lists the blocks that the live chunk still inherits.
    fn places(&self, snapshot: u64, blocks: Range<u32>, inherited: BlockSet) -> Vec<Place> {
        let chunk = blocks.start / BLOCKS;
        let first = blocks.start;
        let source = match snapshot {
            UNPLACED if self.store.table().origin().is_clone() => Source::Inherited,
            UNPLACED => Source::Hole,
            _ => self.store.table().source(snapshot, chunk),
        };
        let place = |block: u32| match source {
            _ if inherited.contains(block % BLOCKS) => Place::Inherited,
            Source::Chunk(at) => Place::Stored(at * BLOCKS + block % BLOCKS),
            Source::Hole => Place::Hole,
            Source::Inherited => Place::Inherited,
        };
        let mut places: Vec<Place> = blocks.clone().map(place).collect();
        let index = self.blocks.complete().filter(|_| snapshot > UNPLACED);
        for record in index.into_iter().flat_map(|index| index.of_chunk(chunk).rev()) {
            if record.covers(snapshot) && blocks.contains(&record.block) {
                places[(record.block - first) as usize] = record.place();
            }
        }
        places
    }

    /// Returns the chunk that stores the snapshot's version of `chunk`, and the blocks stored there. Blocks in packs are
    /// left out, because they are scattered over other chunks.
    pub(super) fn stored_blocks(
        &mut self,
        snapshot: u64,
        chunk: u32,
        stored: &dyn Stored,
    ) -> Option<(u32, BlockSet)> {
        let inherited = inherited_blocks(self.store.table(), chunk, stored.inherited());
        if snapshot == LIVE {
            return Some((chunk, BlockSet::ALL - inherited));
        }
        if self.check_snapshot(snapshot).is_some() {
            return None;
        }
        let Source::Chunk(at) = self.store.table().source(snapshot, chunk) else { return None };
        let places = self.places(snapshot, chunk * BLOCKS..(chunk + 1) * BLOCKS, inherited);
        let is_there = |&block: &u32| places[block as usize] == Place::Stored(at * BLOCKS + block);
        Some((at, (0..BLOCKS).filter(is_there).collect()))
    }

    fn inherited_part(&self, extent: Extent, stored: &dyn Stored) -> BlockSet {
        let chunk = extent.chunks().start;
        inherited_blocks(self.store.table(), chunk, stored.inherited())
            & BlockSet::within(chunk, extent.blocks())
    }

    pub(super) fn judge_clone_read(&self, extent: Extent, stored: &dyn Stored) -> GateDecision {
        if !inherits_any(self.store.table(), extent, stored) {
            return GateDecision::Pass;
        }
        if extent.chunks().len() > 1 {
            return refuse(Refusal::Invalid);
        }
        // Ask the replica even if all blocks are inherited: only a primary with a lease knows that no newer primary has
        // written them.
        let inherited = self.inherited_part(extent, stored);
        if inherited.len() as usize == extent.blocks().len() {
            barrier(Probe::Inherited(inherited), extent)
        } else {
            GateDecision::Probe(Probe::Inherited(inherited), Action::Read { extent })
        }
    }

    pub(super) fn judge_snapshot_read(
        &mut self,
        snapshot: u64,
        extent: Extent,
        stored: &dyn Stored,
    ) -> GateDecision {
        if let USAGE | BLOCK_USAGE = snapshot {
            return self
                .check_usage(extent)
                .unwrap_or_else(|| barrier(Probe::Barrier, chunks_extent(0, TABLE_CHUNK)));
        }
        if extent.chunks().len() > 1 {
            return refuse(Refusal::Invalid);
        }
        self.check_snapshot(snapshot).unwrap_or_else(|| {
            let places =
                self.places(snapshot, extent.blocks(), self.inherited_part(extent, stored));
            self.gather(extent, &places, Gather::default())
        })
    }

    /// Reads the next blocks that are missing, or answers if there are none.
    fn gather(&self, extent: Extent, places: &[Place], mut gather: Gather) -> GateDecision {
        let count = places.len() as u32;
        let missing = |i: u32| match places[i as usize] {
            Place::Stored(block) if !gather.found.contains(i) => Some(block),
            Place::Stored(_) | Place::Hole | Place::Inherited => None,
        };
        if let Some((first, at)) = (0..count).find_map(|i| Some((i, missing(i)?))) {
            let follows = |i: &u32| missing(*i) == Some(at + i - first);
            let last = if gather.is_exact || is_in_pack(at) {
                let is_in_chunk = |i: &u32| (at + i - first) / BLOCKS == at / BLOCKS;
                (first..count).take_while(|i| follows(i) && is_in_chunk(i)).last()
            } else {
                (first..count).rfind(follows)
            };
            let end = last.unwrap_or(first) + 1;
            gather.wanted = (first..end).filter(follows).collect();
            gather.reading = first..end;
            gather.reading_at = at;
            gather.generation = self.blocks.generation();
            let read = Action::Read { extent: Extent::of_blocks(at..at + end - first) };
            return GateDecision::Probe(Probe::Snapshot(Box::new(gather)), read);
        }
        let is_inherited =
            |i: &u32| places[*i as usize] == Place::Inherited && !gather.found.contains(*i);
        let first = extent.blocks().start % BLOCKS;
        let inherited = (0..count).filter(is_inherited).map(|i| first + i).collect();
        read_reply(extent, inherited, || {
            gather.data.resize(places.len() * BLOCK, 0);
            let start = (extent.offset() % BLOCK_BYTES) as usize;
            Payload::new(
                extent,
                Bytes::from(gather.data).slice(start..start + extent.len() as usize),
            )
        })
    }

    /// Handles a finished read, and keeps only the blocks that the snapshot still stores at the location that was read. The
    /// read may have seen a later write, but such a write first moves the snapshot's blocks elsewhere.
    fn gathered(
        &mut self,
        (snapshot, extent): (u64, Extent),
        mut gather: Gather,
        reply: Reply,
        stored: &dyn Stored,
    ) -> GateDecision {
        if let Some(verdict) = self.check_snapshot(snapshot) {
            return verdict;
        }
        let places = self.places(snapshot, extent.blocks(), self.inherited_part(extent, stored));
        let read = gather.reading.clone();
        let at = gather.reading_at;
        let is_current = !is_in_pack(at) || gather.generation == self.blocks.generation();
        let is_valid = |i: &u32| places[*i as usize] == Place::Stored(at + i - read.start);
        let valid: BlockSet = read.clone().filter(|i| is_current && is_valid(i)).collect();
        let valid = valid & gather.wanted;
        let data = match reply {
            Reply::Data(data) => data,
            Reply::Refused(Refusal::Corrupt) if valid.len() < read.len() as u32 => {
                return self.gather(extent, &places, Gather { is_exact: true, ..gather });
            }
            reply => return GateDecision::Answer(reply),
        };
        let block = |i: u32| &data.data[(i - read.start) as usize * BLOCK..][..BLOCK];
        // Packs never store all-zero blocks, so reading zeroes means that the replica has lost the pack.
        if is_in_pack(at) && valid.runs().flatten().any(|i| block(i) == [0; BLOCK]) {
            return refuse(Refusal::Corrupt);
        }
        if u64::from(valid.len()) * BLOCK_BYTES == extent.len() && extent.edge_blocks().count() == 0
        {
            return GateDecision::Answer(Reply::Data(data));
        }
        gather.data.resize(places.len() * BLOCK, 0);
        for i in valid.runs().flatten() {
            gather.data[i as usize * BLOCK..][..BLOCK].copy_from_slice(block(i));
        }
        gather.found = gather.found | valid;
        self.gather(extent, &places, gather)
    }

    /// Returns a refusal or `Wait` for a usage request, or `None` if the usage can be computed now.
    fn check_usage(&mut self, extent: Extent) -> Option<GateDecision> {
        if (extent.offset(), extent.len()) != (0, BLOCK_BYTES) {
            return Some(refuse(Refusal::Invalid));
        }
        let oldest = self.store.table().snapshots().keys().next().copied().unwrap_or(UNPLACED);
        // A damaged index leaves only the exclusive blocks unknown.
        let is_loading = self.blocks.can_resolve(oldest, self.store.table()) == Ok(false);
        (is_loading || !self.store.is_synced() || self.whole_chunks.has_clear())
            .then_some(GateDecision::Wait)
    }

    /// The usage in blocks, or for [`USAGE`] rounded up to chunks.
    fn usage(&self, kind: u64, extent: Extent, stored: &dyn Stored) -> GateDecision {
        let mut usage = self.store.table().usage();
        let chunks = BTreeSet::from_iter(stored.chunks());
        usage.live = chunks.range(..TABLE_CHUNK).count() as u32 * BLOCKS;
        usage.held += chunks.range(INDEX_CHUNKS.start..).count() as u32 * BLOCKS;
        if let Some(index) = self.blocks.complete() {
            let ids: Vec<u64> = usage.exclusive.keys().copied().collect();
            index.for_each_seen(&ids, |position, seen_by| {
                if let ([id], Some(_)) = (seen_by, index.get(position).packed()) {
                    usage.exclusive.entry(*id).and_modify(|blocks| *blocks += 1);
                }
            });
        }
        if kind == USAGE {
            for count in usage.exclusive.values_mut().chain([&mut usage.live, &mut usage.held]) {
                *count = count.div_ceil(BLOCKS);
            }
        }
        GateDecision::Answer(Reply::Data(Payload::new(extent, usage.encode().into())))
    }

    pub(super) fn judge_map(
        &mut self,
        snapshot: u64,
        since: Option<u64>,
        extent: Extent,
    ) -> GateDecision {
        let leases = (snapshot, since) == (LIVE, Some(INHERITED));
        self.check_map(snapshot, since, extent)
            .unwrap_or_else(|| barrier(if leases { Probe::Lease } else { Probe::Barrier }, extent))
    }

    /// Returns a refusal or `Wait` for a map request, or `None` if the map can be computed now.
    fn check_map(
        &mut self,
        snapshot: u64,
        since: Option<u64>,
        extent: Extent,
    ) -> Option<GateDecision> {
        if self.whole_chunks.is_clearing(extent) {
            return Some(GateDecision::Wait);
        }
        let since = since.filter(|&id| id != PARENT && id != INHERITED);
        let mut ids = since.into_iter().chain([snapshot]).filter(|&id| id > UNPLACED);
        ids.find_map(|id| self.check_snapshot(id))
    }

    fn map(&self, snapshot: u64, since: Option<u64>, extent: Extent, cx: &Context<'_>) -> Reply {
        let mut runs: Vec<(u32, bool)> = Vec::new();
        let mut push = |end: u32, marked: bool, at: &mut u64| {
            let end = (u64::from(end) * BLOCK_BYTES).clamp(*at, extent.end());
            let bytes = (end - std::mem::replace(at, end)) as u32;
            match runs.last_mut() {
                Some((run, kind)) if *kind == marked => *run += bytes,
                _ if bytes > 0 => runs.push((bytes, marked)),
                _ => {}
            }
        };
        let mut at = extent.offset();
        for chunk in extent.chunks() {
            for run in self.marked(snapshot, since, chunk, cx).runs() {
                push(chunk * BLOCKS + run.start, false, &mut at);
                push(chunk * BLOCKS + run.end, true, &mut at);
            }
        }
        push(extent.blocks().end, false, &mut at);
        Reply::Extents(runs)
    }

    /// The blocks of one chunk that a map marks.
    fn marked(&self, snapshot: u64, since: Option<u64>, chunk: u32, cx: &Context<'_>) -> BlockSet {
        // A flatten must not skip a block whose copy-up a failover can still undo.
        let map = if since == Some(PARENT) {
            cx.stored.committed_inherited()
        } else {
            cx.stored.inherited()
        };
        let inherited = inherited_blocks(self.store.table(), chunk, map);
        let has_records =
            self.blocks.complete().is_some_and(|i| i.of_chunk(chunk).next().is_some());
        // If all blocks of the chunk have the same source, resolving the first block is enough.
        let count = if has_records || inherited.is_partial() { BLOCKS } else { 1 };
        let is_hole = !cx.stored.holds(chunk);
        let places = |id: u64| {
            let places = self.places(id, chunk * BLOCKS..chunk * BLOCKS + count, inherited);
            places.into_iter().map(move |place| match place {
                Place::Stored(block) if is_hole && block / BLOCKS == chunk => Place::Hole,
                place => place,
            })
        };
        let all_if = |is_marked: bool| if is_marked { BlockSet::ALL } else { BlockSet::NONE };
        let select = |marks: &mut dyn Iterator<Item = bool>| {
            let blocks: BlockSet = (0..).zip(marks).filter(|m| m.1).map(|m| m.0).collect();
            if count == BLOCKS { blocks } else { all_if(!blocks.is_empty()) }
        };
        // The version table learns of a chunk's new contents only after they are written.
        let is_changing = self.store.table().origin().is_clone()
            && !map.is_installed()
            && is_busy(chunk, self.store, self.copies, self.whole_chunks);
        match since {
            None => all_if(places(snapshot).any(|place| matches!(place, Place::Stored(_)))),
            Some(PARENT | INHERITED) if is_changing => BlockSet::NONE,
            Some(PARENT) => all_if(places(snapshot).all(|place| place != Place::Inherited)),
            Some(INHERITED) => select(&mut places(snapshot).map(|place| place == Place::Inherited)),
            Some(since) => select(&mut places(since).zip(places(snapshot)).map(|(a, b)| a != b)),
        }
    }
}
