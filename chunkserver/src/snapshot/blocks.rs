//! Preserves single blocks, and frees them when their snapshots are deleted.
//!
//! A block that has been read waits in a queue for the next *round*, which sequences the data in packs and then the
//! records in the index. The write that needs the block follows them in the log, so no step waits for a commit. Rounds
//! never overlap, and the index is loaded, extended and rewritten between them. Emptying a sparse pack sends its blocks
//! through the same queue.
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    ops::Range,
    time::Duration,
};

use tidewater_proto::{
    entry::Payload,
    geometry::{BLOCK_BYTES, Extent},
    inherited::BlockSet,
    peer::{Action, Refusal, Reply},
    snapshot::UNPLACED,
};

use super::{
    BLOCKS, Context, Step,
    index::{INDEX_CHUNKS, Index, Place, Pruning, RECORDS_MAX, RECORDS_PER_BLOCK, Record},
    is_zero,
    packs::{Packs, References},
    table::{IndexHeader, Table},
};
use crate::replica::Time;

/// A write that continues this many preserved blocks is sequential, and preserves the remainder of its chunk.
const SEQUENTIAL_BLOCKS: u32 = 32;
/// The unit of preservation on a hard disk, where reading a scattered snapshot costs a seek for each unit.
const HARD_DISK_BLOCKS: u32 = 16;
/// No further read starts while this many blocks of a segment are being preserved (INV-BOUND).
const PENDING_MAX: u32 = 1_024;
/// The size of a new index. It then doubles, by at most one chunk at a time.
const INDEX_BLOCKS_MIN: u32 = 8;
/// Interval between reads of a damaged index. A replica with an intact one may return.
const REREAD: Duration = Duration::from_secs(1);

/// The purpose of a request of [`Blocks`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum BlockStep {
    /// Reads the part of the index that lies in one chunk.
    Load,
    /// Writes empty blocks at the end of the index.
    Extend,
    /// Reads live blocks for the snapshots in `(after, upto]`, before a write or a change that `zeroes` them.
    Read { first: u32, after: u64, upto: u64, zeroes: bool },
    /// Reads a sparse pack.
    Evacuate,
    /// Writes consecutive blocks of a pack.
    Pack,
    /// Writes consecutive blocks of the index.
    Index,
}

/// The parts of the state machine that describe the snapshot area.
pub(super) struct Area<'a> {
    pub(super) table: &'a mut Table,
    pub(super) garbage: &'a mut BTreeSet<u32>,
    pub(super) sweeping: &'a Range<u32>,
}

impl Area<'_> {
    /// Whether a write to the chunk cannot be undone by a sweep.
    fn is_usable(&self, chunk: u32) -> bool {
        !self.garbage.contains(&chunk) && !self.sweeping.contains(&chunk)
    }
}

/// A change to a chunk that the newest snapshot shares.
#[derive(Clone, Copy)]
pub(super) struct Overwrite {
    pub(super) chunk: u32,
    pub(super) blocks: BlockSet,
    /// The chunk's blocks that a clone inherits.
    pub(super) inherited: BlockSet,
    /// The change is a discard or another zeroing.
    pub(super) zeroes: bool,
    /// The previous chunk has been copied as a whole.
    pub(super) follows_copy: bool,
    pub(super) may_start: bool,
}

/// What an [`Overwrite`] needs before it may proceed.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Need {
    Nothing,
    Wait,
    /// A version of the entire chunk.
    Version,
    Refusal(Refusal),
}

/// The memory that a segment's block index has and needs.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct IndexState {
    /// The records in memory. Those that appends need are not counted, since they are never evicted.
    pub(crate) cached: usize,
    /// The number of index records to load once [`Context::granted_records`] allows it.
    pub(crate) wanted: usize,
    /// Reads of snapshots can use the index.
    pub(crate) is_readable: bool,
    /// The space of deleted snapshots has yet to be freed.
    pub(crate) is_freeing: bool,
}

/// A block that waits for a round, or takes part in one.
#[derive(Debug)]
struct Item {
    /// From the start of its round, an item with data names its new place here.
    record: Record,
    data: Option<Payload>,
    /// For a block of a sparse pack, the position of its record and its block in that pack.
    origin: Option<(u32, u32)>,
}

#[derive(Debug, Default)]
enum Round {
    #[default]
    Idle,
    /// The index so far, and the number of its blocks that have been read.
    Loading(Index, u32),
    Pruning(Box<Pruning>, References),
    /// The size of the index afterwards, in blocks.
    Extending(u32),
    Packing {
        items: Vec<Item>,
        unanswered: usize,
        failure: Option<Refusal>,
    },
    /// The index in memory already has the items. Its `dirty` blocks are written in ascending order.
    Indexing {
        items: Vec<Item>,
        dirty: BTreeSet<u32>,
        is_writing: bool,
    },
}

/// The sparse pack that is being emptied.
#[derive(Debug)]
struct Evacuation {
    pack: u32,
    /// The positions of the records that have yet to move.
    positions: BTreeSet<u32>,
}

/// The work that is due between rounds.
#[derive(Debug, Default)]
struct Upkeep {
    /// A request waits for the complete index.
    load: bool,
    /// The index may have records that no snapshot resolves to.
    prune: bool,
    /// Some chunks of the index and the packs may be unused.
    trim: bool,
}

/// The preserved blocks of a segment, during one term of its primary.
#[derive(Debug, Default)]
pub(super) struct Blocks {
    /// `None` until a request needs the index, and while it is damaged or being pruned.
    index: Option<Index>,
    packs: Packs,
    /// A snapshot, and by chunk the blocks whose records cover it and are sequenced.
    preserved: (u64, BTreeMap<u32, BlockSet>),
    /// By chunk, blocks that were read as zeroes for that snapshot and got no record. Zeroing them takes nothing from a
    /// snapshot, and any other change preserves them first.
    known_zero: BTreeMap<u32, BlockSet>,
    /// By chunk, the blocks that are being preserved. No change to them may pass.
    pending: BTreeMap<u32, BlockSet>,
    queue: VecDeque<Item>,
    round: Round,
    upkeep: Upkeep,
    evacuation: Option<Evacuation>,
    /// The chunks that this term has written. The store may not list them yet.
    written: BTreeSet<u32>,
    /// Rises each time the index is pruned. A packed block moves at most once per generation, so a read of a pack is
    /// repeated if the generation changed while it ran.
    generation: u64,
    reread_at: Option<Time>,
    /// Blocks that could not be preserved. The changes that wait for them get the refusal.
    refused: Vec<(Range<u32>, Refusal)>,
}

fn capacity(header: IndexHeader) -> usize {
    (header.blocks * RECORDS_PER_BLOCK) as usize
}

fn index_extent(blocks: Range<u32>) -> Extent {
    let first = INDEX_CHUNKS.start * BLOCKS;
    Extent::of_blocks(first + blocks.start..first + blocks.end)
}

/// The block of a read at `offset` blocks from its start.
fn block_of(data: &Payload, offset: u32) -> Payload {
    let at = offset as usize;
    let bytes = BLOCK_BYTES as usize;
    Payload {
        data: data.data.slice(at * bytes..(at + 1) * bytes),
        sums: data.sums.slice(at * 8..(at + 1) * 8),
    }
}

fn refusal_of(reply: Reply) -> Option<Refusal> {
    match reply {
        Reply::Done(_) | Reply::Data(_) => None,
        Reply::Refused(refusal) => Some(refusal),
        _ => Some(Refusal::Failed),
    }
}

impl Blocks {
    /// The index, if all of it is in memory.
    pub(super) fn complete(&self) -> Option<&Index> {
        self.index.as_ref().filter(|index| index.is_complete())
    }

    /// Whether the records that cover `snapshot` are known. If they are not, they are loaded.
    ///
    /// # Errors
    ///
    /// Fails if the index is damaged, unless the snapshot is newer than the damage.
    pub(super) fn can_resolve(&mut self, snapshot: u64, table: &Table) -> Result<bool, Refusal> {
        if !table.index().may_cover(snapshot) || self.complete().is_some() {
            return Ok(true);
        }
        if self.reread_at.is_some() {
            return Err(Refusal::Corrupt);
        }
        self.upkeep.load = true;
        Ok(false)
    }

    pub(super) fn generation(&self) -> u64 {
        self.generation
    }

    pub(super) fn state(&self, header: IndexHeader) -> IndexState {
        let is_wanted = self.upkeep.load || self.upkeep.prune;
        let (cached, wanted) = match (&self.round, self.complete()) {
            (Round::Loading(index, _), _) => (index.cached(), 0),
            (Round::Pruning(pruning, _), _) => (pruning.cached(), 0),
            (_, Some(index)) if index.is_evictable() => (index.cached(), 0),
            (_, None) if is_wanted => (0, capacity(header)),
            _ => (0, 0),
        };
        let is_readable = self.complete().is_some() && !self.upkeep.prune;
        IndexState { cached, wanted, is_readable, is_freeing: !self.is_pruned() }
    }

    pub(super) fn is_pruning(&self) -> bool {
        matches!(self.round, Round::Pruning(..))
    }

    /// Drops the records that writes do not need, unless they are being rewritten or moved.
    pub(super) fn evict(&mut self) {
        let is_needed = self.upkeep.prune
            || self.upkeep.trim
            || self.evacuation.is_some()
            || matches!(self.round, Round::Indexing { .. });
        if let Some(index) = self.index.as_mut().filter(|index| !is_needed && index.is_evictable())
        {
            index.evict();
            // The next pruning finds the sparse packs again.
            while let Some((pack, _)) = self.packs.take_sparse() {
                self.packs.reopen(pack);
                self.upkeep.prune = true;
            }
        }
    }

    /// Drops the index in the middle of its pruning or writing. The stored index is valid after every write, so the work
    /// restarts from there, as it does after a failover.
    pub(super) fn abandon(&mut self) {
        self.evict();
        let has_records = self.is_pruning() || self.complete().is_some_and(Index::is_evictable);
        if !has_records || self.evacuation.is_some() {
            return;
        }
        match &mut self.round {
            Round::Loading(..) | Round::Extending(_) | Round::Packing { .. } => return,
            Round::Idle | Round::Pruning(..) => self.round = Round::Idle,
            // The round lasts until its write is answered, so that the next load sees that write.
            Round::Indexing { items, dirty, .. } => {
                dirty.clear();
                for item in std::mem::take(items) {
                    self.end(&item);
                }
            }
        }
        self.index = None;
        self.packs = Packs::default();
        self.upkeep.prune = true;
    }

    /// Must follow the deletion of a snapshot.
    pub(super) fn schedule_pruning(&mut self) {
        self.upkeep.prune = true;
    }

    /// Whether all the space of deleted snapshots has been handed to the sweep.
    pub(super) fn is_pruned(&self) -> bool {
        let is_compacting = self.evacuation.is_some() || self.packs.has_sparse();
        !self.upkeep.prune && !self.upkeep.trim && !is_compacting
    }

    pub(super) fn is_idle(&self) -> bool {
        let is_quiet = self.pending.is_empty() && matches!(self.round, Round::Idle);
        self.is_pruned() && !self.upkeep.load && is_quiet
    }

    pub(super) fn is_pending(&self, chunk: u32, blocks: BlockSet) -> bool {
        self.pending.get(&chunk).is_some_and(|pending| !(*pending & blocks).is_empty())
    }

    pub(super) fn end_pass(&mut self) {
        self.refused.clear();
    }

    /// The blocks of a chunk that are preserved for the newest snapshot, or will be.
    fn taken(&self, chunk: u32) -> BlockSet {
        let of = |sets: &BTreeMap<u32, BlockSet>| sets.get(&chunk).copied().unwrap_or_default();
        of(&self.preserved.1) | of(&self.pending)
    }

    /// Returns whether a write may proceed, and starts to preserve the blocks that it would overwrite. The caller must
    /// first wait until none of those blocks is being preserved.
    pub(super) fn require(
        &mut self,
        change: Overwrite,
        table: &Table,
        context: &mut Context<'_>,
    ) -> Need {
        let Overwrite { chunk, inherited, zeroes, .. } = change;
        let header = table.index();
        if header.is_damaged() || header.blocks == 0 && !context.may_use_blocks {
            return Need::Version;
        }
        let Some(upto) = table.newest() else { return Need::Nothing };
        if self.preserved.0 != upto {
            let Some(preserved) = self.index.as_ref().and_then(|i| i.preserved(upto)) else {
                self.upkeep.load = true;
                return Need::Wait;
            };
            self.preserved = (upto, preserved);
            self.known_zero.clear();
        }
        let unchanged = self.known_zero.get(&chunk).copied().filter(|_| zeroes).unwrap_or_default();
        let missing = change.blocks - self.taken(chunk) - unchanged;
        if missing.is_empty() {
            return Need::Nothing;
        }
        let is_missing = |blocks| !(BlockSet::within(chunk, blocks) & missing).is_empty();
        if let Some((_, refusal)) = self.refused.iter().find(|(at, _)| is_missing(at.clone())) {
            return Need::Refusal(refusal.clone());
        }
        // A repeated trim of free space would otherwise preserve the data around it for every snapshot.
        let wanted =
            if zeroes { missing } else { self.widen(change, missing, context) - self.taken(chunk) };
        let pending: u32 = self.pending.values().map(|blocks| blocks.len()).sum();
        let Some(index) = &self.index else {
            self.upkeep.load = true;
            return Need::Wait;
        };
        let records = index.len() + pending + wanted.len();
        if wanted == BlockSet::ALL && inherited.is_empty() || records > RECORDS_MAX {
            return Need::Version;
        }
        if change.may_start && pending < PENDING_MAX {
            let chunk_start = chunk * BLOCKS;
            let after = table.preserved_upto(chunk);
            let all = self.pending.entry(chunk).or_default();
            *all = *all | wanted;
            for block in (wanted & inherited).runs().flatten() {
                let record = Record::new(chunk_start + block, after, upto).at(Place::Inherited);
                self.queue.push_back(Item { record, data: None, origin: None });
            }
            for run in (wanted - inherited).runs() {
                let first = chunk_start + run.start;
                let end = chunk_start + run.end;
                let read = Action::Read { extent: Extent::of_blocks(first..end) };
                context.submit_blocks(BlockStep::Read { first, after, upto, zeroes }, read);
            }
        }
        Need::Wait
    }

    /// Adds the blocks that are cheaper to preserve now than on their own.
    fn widen(&self, change: Overwrite, missing: BlockSet, context: &Context<'_>) -> BlockSet {
        let chunk = change.chunk;
        let mut wanted = missing;
        let first = chunk * BLOCKS + missing.runs().next().map_or(0, |run| run.start);
        if let Some(start) = first.checked_sub(SEQUENTIAL_BLOCKS) {
            let is_taken = |of| (BlockSet::within(of, start..first) - self.taken(of)).is_empty();
            if is_taken(chunk) && (change.follows_copy || is_taken(start / BLOCKS)) {
                wanted = BlockSet::within(chunk, first..u32::MAX);
            }
        }
        if context.stored.is_on_hard_disk(chunk) {
            for Range { start, end } in missing.runs() {
                let unit = start - start % HARD_DISK_BLOCKS..end.next_multiple_of(HARD_DISK_BLOCKS);
                wanted = wanted | BlockSet::within(0, unit);
            }
        }
        wanted
    }

    /// Starts whatever is due. `is_saved` means that the table's header is committed.
    pub(super) fn advance(
        &mut self,
        now: Time,
        is_saved: bool,
        area: &mut Area<'_>,
        context: &mut Context<'_>,
    ) {
        self.reread_at.take_if(|at| now >= *at);
        self.write_index(area, context);
        let header = area.table.index();
        let may_start = |blocks: &Self, area: &Area<'_>| {
            is_saved && matches!(blocks.round, Round::Idle) && area.table.index() == header
        };
        // Loading and pruning change the positions that an evacuation relies on.
        if may_start(self, area) && self.evacuation.is_none() {
            self.maintain(area, context);
        }
        if is_saved && context.may_prune && area.table.index() == header {
            self.prune_slice(area, context);
        }
        // An evicted index may wait long for memory, and its packs are known, so writes continue until it is loaded.
        let is_evicted = self.index.as_ref().is_some_and(|index| !index.is_complete());
        if may_start(self, area) && (!self.upkeep.prune || is_evicted || self.evacuation.is_some())
        {
            self.start_round(area, context);
        }
    }

    fn maintain(&mut self, area: &mut Area<'_>, context: &mut Context<'_>) {
        let header = area.table.index();
        let is_needed = || area.table.snapshots().keys().any(|&id| header.may_cover(id));
        if header.blocks > 0 && !is_needed() || header.blocks == 0 && self.index.is_none() {
            self.clear(area);
        }
        if header.is_damaged() && self.index.is_none() {
            self.upkeep.prune = false;
        }
        if self.complete().is_some() {
            self.upkeep.load = false;
        } else if self.upkeep.load || self.upkeep.prune {
            if context.budget > 0 && context.granted_records >= capacity(header) {
                self.load(Index::with_capacity(capacity(header)), 0, header, context);
            }
            return;
        }
        if self.upkeep.prune {
            self.start_pruning(area);
        }
        if !matches!(self.round, Round::Idle) || area.table.index() != header {
            return;
        }
        if self.upkeep.trim {
            self.trim(area, context);
        }
        if context.budget > 0
            && !context.is_evicting
            && let Some((pack, positions)) = self.packs.take_sparse()
        {
            self.evacuation = Some(Evacuation { pack, positions: positions.into_iter().collect() });
            let extent = Extent::of_blocks(pack * BLOCKS..(pack + 1) * BLOCKS);
            context.submit_blocks(BlockStep::Evacuate, Action::Read { extent });
        }
    }

    /// Drops an index that no snapshot needs, without reading it.
    fn clear(&mut self, area: &mut Area<'_>) {
        area.table.set_index(IndexHeader::default());
        self.index = Some(Index::default());
        self.packs = Packs::default();
        (self.preserved, self.reread_at) = Default::default();
        self.upkeep = Upkeep { trim: true, ..Upkeep::default() };
    }

    fn load(&mut self, index: Index, first: u32, header: IndexHeader, context: &mut Context<'_>) {
        let extent = index_extent(first..header.blocks.min(first + BLOCKS));
        self.round = Round::Loading(index, first);
        context.submit_blocks(BlockStep::Load, Action::Read { extent });
    }

    fn start_pruning(&mut self, area: &Area<'_>) {
        let Some(index) = self.index.take() else { return };
        // No record covers a later snapshot, and a later deletion schedules another pruning.
        let snapshots = area.table.snapshots().keys().copied().collect();
        self.round =
            Round::Pruning(Box::new(Pruning::new(index, snapshots)), References::default());
        self.upkeep.prune = false;
        self.upkeep.trim = true;
    }

    /// Continues a pruning. After its last slice, starts to rewrite the index.
    fn prune_slice(&mut self, area: &mut Area<'_>, context: &mut Context<'_>) {
        let Round::Pruning(pruning, references) = &mut self.round else { return };
        context.work += pruning.advance(|position, block| references.insert(position, block));
        if !pruning.is_done() {
            return;
        }
        let Round::Pruning(pruning, references) = std::mem::take(&mut self.round) else { return };
        let (index, changed) = pruning.finish();
        if index.len() == 0 {
            return self.clear(area);
        }
        self.index = Some(index);
        self.packs = Packs::new(references);
        self.generation += 1;
        let dirty = changed.collect();
        self.round = Round::Indexing { items: Vec::new(), dirty, is_writing: false };
        self.write_index(area, context);
    }

    /// Shortens the index in the header and, once that is committed, hands the unused chunks to the sweep.
    fn trim(&mut self, area: &mut Area<'_>, context: &Context<'_>) {
        let Some(index) = &self.index else { return };
        let header = area.table.index();
        let needed = index.len().div_ceil(RECORDS_PER_BLOCK).next_multiple_of(BLOCKS);
        if needed < header.blocks {
            return area.table.set_index(IndexHeader { blocks: needed, ..header });
        }
        self.upkeep.trim = false;
        let first = INDEX_CHUNKS.start + header.blocks.div_ceil(BLOCKS);
        let is_unused = |chunk: &u32| *chunk >= first && !self.packs.contains(*chunk);
        area.garbage.extend(self.written.extract_if(.., is_unused));
        area.garbage.extend(context.stored.chunks().into_iter().filter(is_unused));
    }

    fn start_round(&mut self, area: &mut Area<'_>, context: &mut Context<'_>) {
        if self.queue.is_empty() {
            return;
        }
        let header = area.table.index();
        let snapshots = area.table.snapshots();
        let is_needed = |Item { record, origin, .. }: &Item| {
            origin.is_some() || snapshots.range(record.after + 1..=record.upto).next().is_some()
        };
        for item in std::mem::take(&mut self.queue) {
            if self.index.is_some() && is_needed(&item) {
                self.queue.push_back(item);
            } else {
                self.end(&item);
            }
        }
        let Some(index) = self.index.as_ref().filter(|_| !self.queue.is_empty()) else { return };
        let mut records = header.blocks * RECORDS_PER_BLOCK - index.len();
        // The blocks that fit into existing packs must not fail for lack of space for a new one.
        let mut blocks = Some(self.packs.gaps()).filter(|&gaps| gaps > 0).unwrap_or(BLOCKS);
        let mut items = Vec::new();
        while let Some(item) = self.queue.pop_front_if(|item| {
            (records > 0 || item.origin.is_some()) && (blocks > 0 || item.data.is_none())
        }) {
            records -= u32::from(item.origin.is_none());
            blocks -= u32::from(item.data.is_some());
            items.push(item);
        }
        if items.is_empty() {
            return self.extend(area, context);
        }
        self.write_packs(items, area, context);
    }

    /// Marks more blocks as part of the index. The header lists only marked blocks, so a lost one is noticed.
    fn extend(&mut self, area: &Area<'_>, context: &mut Context<'_>) {
        let first = area.table.index().blocks;
        let end = (2 * first).max(INDEX_BLOCKS_MIN).min((first / BLOCKS + 1) * BLOCKS);
        let extent = index_extent(first..end);
        if area.is_usable(extent.chunks().start) {
            self.written.insert(extent.chunks().start);
            self.round = Round::Extending(end);
            let data = Payload::new(extent, Index::default().encode(first..end).into());
            context.submit_blocks(BlockStep::Extend, Action::Write { extent, data });
        }
    }

    fn write_packs(
        &mut self,
        mut items: Vec<Item>,
        area: &mut Area<'_>,
        context: &mut Context<'_>,
    ) {
        let mut unplaced: VecDeque<_> = items.iter_mut().filter(|i| i.data.is_some()).collect();
        let mut unanswered = 0;
        let mut failure = None;
        while !unplaced.is_empty() {
            let run = self.packs.allocate(unplaced.len() as u32, |chunk| area.is_usable(chunk));
            let Some(run) = run else {
                failure = Some(Refusal::Busy);
                break;
            };
            let mut data = Vec::with_capacity(run.len() * BLOCK_BYTES as usize);
            let mut sums = Vec::new();
            for (block, item) in run.clone().zip(unplaced.drain(..run.len())) {
                item.record = item.record.at(Place::Stored(block));
                let payload = item.data.take().expect("checked above");
                data.extend_from_slice(&payload.data);
                sums.extend_from_slice(&payload.sums);
            }
            self.written.insert(run.start / BLOCKS);
            let data = Payload { data: data.into(), sums: sums.into() };
            let write = Action::Write { extent: Extent::of_blocks(run), data };
            context.submit_blocks(BlockStep::Pack, write);
            unanswered += 1;
        }
        self.end_packing(items, unanswered, failure, area, context);
    }

    /// Starts to write the round's index records once all its pack writes have been answered.
    fn end_packing(
        &mut self,
        items: Vec<Item>,
        unanswered: usize,
        failure: Option<Refusal>,
        area: &mut Area<'_>,
        context: &mut Context<'_>,
    ) {
        if unanswered > 0 {
            self.round = Round::Packing { items, unanswered, failure };
            return;
        }
        if let Some(refusal) = failure {
            for item in items {
                area.garbage.extend(item.record.packed().and_then(|b| self.packs.release(b)));
                self.refuse(&item, &refusal);
            }
            return;
        }
        let index = self.index.as_mut().expect("a round starts only with an index");
        let mut dirty = BTreeSet::new();
        for item in &items {
            let position = if let Some((position, _)) = item.origin {
                index.relocate(position, item.record.place());
                position
            } else {
                index.push(item.record)
            };
            dirty.insert(position / RECORDS_PER_BLOCK);
        }
        self.round = Round::Indexing { items, dirty, is_writing: false };
        self.write_index(area, context);
    }

    /// Writes the next dirty blocks of the index, or ends the round if there are none.
    fn write_index(&mut self, area: &mut Area<'_>, context: &mut Context<'_>) {
        let Round::Indexing { items, dirty, is_writing: is_writing @ false } = &mut self.round
        else {
            return;
        };
        if let (Some(&first), Some(index)) = (dirty.first(), &self.index) {
            let is_end = |block: &u32| block.is_multiple_of(BLOCKS) || !dirty.contains(block);
            let end = (first + 1..=first + BLOCKS).find(is_end).expect("a chunk ends");
            let extent = index_extent(first..end);
            let data = Payload::new(extent, index.encode(first..end).into());
            context.work += extent.blocks().len();
            *is_writing = true;
            return context.submit_blocks(BlockStep::Index, Action::Write { extent, data });
        }
        let items = std::mem::take(items);
        self.round = Round::Idle;
        // An evicted index is not charged, so it must not grow.
        if let Some(index) = self.index.as_mut().filter(|index| !index.is_complete()) {
            index.evict();
        }
        for item @ Item { record, origin, .. } in &items {
            if let Some((_, block)) = origin {
                area.garbage.extend(self.packs.release(*block));
            } else if record.covers(self.preserved.0) {
                let preserved = self.preserved.1.entry(record.block / BLOCKS).or_default();
                preserved.insert(record.block % BLOCKS);
            }
            self.end(item);
        }
    }

    /// Takes an item out of the work in progress, whether or not it has succeeded.
    fn end(&mut self, item: &Item) {
        let Some((position, _)) = item.origin else {
            return self.end_pending(item.record.block..item.record.block + 1);
        };
        let evacuation = self.evacuation.as_mut().expect("the item belongs to an evacuation");
        evacuation.positions.remove(&position);
        if evacuation.positions.is_empty() {
            self.end_evacuation();
        }
    }

    fn end_evacuation(&mut self) {
        if let Some(Evacuation { pack, .. }) = self.evacuation.take() {
            self.packs.reopen(pack);
        }
    }

    fn end_pending(&mut self, blocks: Range<u32>) {
        let chunk = blocks.start / BLOCKS;
        let pending = self.pending.entry(chunk).or_default();
        *pending = *pending - BlockSet::within(chunk, blocks);
        if pending.is_empty() {
            self.pending.remove(&chunk);
        }
    }

    fn refuse(&mut self, item: &Item, refusal: &Refusal) {
        if *refusal == Refusal::NoSpace && item.origin.is_none() {
            self.refused.push((item.record.block..item.record.block + 1, Refusal::NoSpace));
        }
        self.end(item);
    }

    /// Handles the reply to a step that covered `count` blocks. Returns false if the step failed for a transient
    /// reason, so that the state machine must pause.
    pub(super) fn done(
        &mut self,
        now: Time,
        (step, count): (BlockStep, u32),
        reply: Reply,
        area: &mut Area<'_>,
        context: &mut Context<'_>,
    ) -> bool {
        let data = if let Reply::Data(data) = &reply { Some(data.clone()) } else { None };
        let refusal = refusal_of(reply);
        let is_final = matches!(refusal, None | Some(Refusal::NoSpace | Refusal::Corrupt));
        match step {
            BlockStep::Read { first, after, upto, zeroes } => {
                if let Some(data) = data {
                    for offset in 0..count {
                        let record = Record::new(first + offset, after, upto);
                        self.block_read(record, block_of(&data, offset), zeroes);
                    }
                } else {
                    self.refused
                        .extend(refusal.filter(|_| is_final).map(|r| (first..first + count, r)));
                    self.end_pending(first..first + count);
                }
            }
            BlockStep::Evacuate => self.pack_read(data.as_ref()),
            BlockStep::Load if is_final => self.loaded(now, data.as_ref(), count, area, context),
            BlockStep::Load => self.round = Round::Idle,
            BlockStep::Extend => self.extended(refusal, area),
            BlockStep::Pack => {
                if let Round::Packing { items, unanswered, failure } =
                    std::mem::take(&mut self.round)
                {
                    self.end_packing(items, unanswered - 1, refusal.or(failure), area, context);
                }
            }
            BlockStep::Index => {
                if let Round::Indexing { dirty, is_writing, .. } = &mut self.round {
                    *is_writing = false;
                    if refusal.is_some() {
                        return false;
                    }
                    for _ in 0..count {
                        dirty.pop_first();
                    }
                    self.write_index(area, context);
                }
            }
        }
        is_final
    }

    /// Queues a live block for the next round, unless the change that waits for it leaves it as it is.
    fn block_read(&mut self, record: Record, data: Payload, zeroes: bool) {
        let data = Some(data).filter(|data| !is_zero(data));
        if data.is_some() || !zeroes {
            return self.queue.push_back(Item { record, data, origin: None });
        }
        if record.upto == self.preserved.0 {
            self.known_zero.entry(record.block / BLOCKS).or_default().insert(record.block % BLOCKS);
        }
        self.end_pending(record.block..record.block + 1);
    }

    /// Queues the blocks of a sparse pack. An unreadable pack stays as it is until the next deletion.
    fn pack_read(&mut self, pack: Option<&Payload>) {
        let (Some(pack), Some(evacuation), Some(index)) = (pack, &self.evacuation, &self.index)
        else {
            return self.end_evacuation();
        };
        for &position in &evacuation.positions {
            let record = index.get(position);
            let block = record.packed().expect("the record is in the pack");
            let record = record.at(Place::Hole);
            let data = Some(block_of(pack, block % BLOCKS));
            self.queue.push_back(Item { record, data, origin: Some((position, block)) });
        }
    }

    fn loaded(
        &mut self,
        now: Time,
        data: Option<&Payload>,
        count: u32,
        area: &mut Area<'_>,
        context: &mut Context<'_>,
    ) {
        let Round::Loading(mut index, first) = std::mem::take(&mut self.round) else { return };
        let header = area.table.index();
        context.work += count as usize;
        if data.and_then(|data| index.decode(first, &data.data)).is_none() {
            self.index = None;
            self.packs = Packs::default();
            (self.upkeep, self.preserved) = Default::default();
            self.reread_at = Some(now.after(REREAD));
            if !header.is_damaged() {
                // Later snapshots get only versions, and so stay readable.
                let damaged_upto = area.table.newest().unwrap_or(UNPLACED);
                area.table.set_index(IndexHeader { damaged_upto, ..header });
            }
        } else if first + count < header.blocks {
            self.load(index, first + count, header, context);
        } else {
            self.index = Some(index);
            self.upkeep.load = false;
            self.upkeep.prune = true;
            area.table.set_index(IndexHeader { damaged_upto: 0, ..header });
        }
    }

    fn extended(&mut self, refusal: Option<Refusal>, area: &mut Area<'_>) {
        let Round::Extending(blocks) = std::mem::take(&mut self.round) else { return };
        match refusal {
            // The table may be in the course of being dropped.
            None if area.table.snapshots().is_empty() => self.upkeep.trim = true,
            None => area.table.set_index(IndexHeader { blocks, ..area.table.index() }),
            Some(refusal) => {
                for item in std::mem::take(&mut self.queue) {
                    self.refuse(&item, &refusal);
                }
            }
        }
    }
}

impl Context<'_> {
    fn submit_blocks(&mut self, step: BlockStep, action: Action<Payload>) {
        let (Action::Read { extent } | Action::Write { extent, .. }) = &action else {
            unreachable!("blocks are only read and written")
        };
        self.submit(Step::Blocks(step, extent.blocks().len() as u32), action);
    }
}
