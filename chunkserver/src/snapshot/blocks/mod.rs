//! Preserves single blocks, and frees them when their snapshots are deleted.
//!
//! A block that has been read waits in a queue for the next *round*, which sequences the data in packs and then the
//! records in the index. The write that needs the block follows them in the log, so no step waits for a commit. Rounds
//! never overlap, and the index is loaded, extended and rewritten between them. Emptying a sparse pack sends its blocks
//! through the same queue.
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

mod compaction;
mod coverage;
mod index_store;
mod packer;

use tidewater_proto::{
    entry::Payload,
    geometry::{BLOCK_BYTES, Extent},
    inherited::BlockSet,
    peer::{Action, Refusal, Reply},
};

use self::{
    compaction::Compaction,
    coverage::Coverage,
    index_store::{IndexStore, Loaded, Pruned, capacity},
    packer::{Item, Packer},
};
use super::{
    Area, BLOCKS, Context, Step,
    allocator::{Allocator, References},
    index::{Index, Place, RECORDS_MAX, RECORDS_PER_BLOCK, Record},
    is_zero,
    table::{IndexHeader, Table},
};
use crate::replica::Time;

/// No further read starts while this many blocks of a segment are being preserved (INV-BOUND).
const PENDING_MAX: u32 = 1_024;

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

impl BlockStep {
    fn read(self, extent: Extent, context: &mut Context<'_>) {
        let step = Step::Blocks(self, extent.blocks().len() as u32);
        context.submit(step, Action::Read { extent });
    }

    fn write(self, extent: Extent, data: Payload, context: &mut Context<'_>) {
        let step = Step::Blocks(self, extent.blocks().len() as u32);
        context.submit(step, Action::Write { extent, data });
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
    /// The preceding chunk has been preserved as a version, which suggests a sequential writer.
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
    /// The number of evictable records in memory. The records that appends need are never evicted, and so are not counted.
    pub(crate) cached: usize,
    /// The number of index records to load once [`Context::granted_records`] allows it.
    pub(crate) wanted: usize,
    /// Reads of snapshots can use the index.
    pub(crate) is_readable: bool,
    /// The space of deleted snapshots has yet to be freed.
    pub(crate) is_freeing: bool,
}

/// The work that is due between rounds.
#[derive(Debug, Default)]
struct Upkeep {
    /// A request waits for the complete index.
    load: bool,
    /// The index may have records that no snapshot uses.
    prune: bool,
    /// Some chunks of the index and the packs may be unused.
    trim: bool,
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

/// The preserved blocks of a segment, during one term of its primary. Orders the work of its parts.
#[derive(Debug, Default)]
pub(super) struct Blocks {
    coverage: Coverage,
    packer: Packer,
    index: IndexStore,
    compaction: Compaction,
    upkeep: Upkeep,
}

impl Blocks {
    /// The index, if all of it is in memory.
    pub(super) fn complete(&self) -> Option<&Index> {
        self.index.complete()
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
        if self.index.is_unreadable() {
            return Err(Refusal::Corrupt);
        }
        self.upkeep.load = true;
        Ok(false)
    }

    pub(super) fn generation(&self) -> u64 {
        self.index.generation()
    }

    pub(super) fn state(&self, header: IndexHeader) -> IndexState {
        let cached = self.index.cached();
        let is_wanted = cached.is_none() && (self.upkeep.load || self.upkeep.prune);
        IndexState {
            cached: cached.unwrap_or(0),
            wanted: if is_wanted { capacity(header) } else { 0 },
            is_readable: self.complete().is_some() && !self.upkeep.prune,
            is_freeing: !self.is_pruned(),
        }
    }

    pub(super) fn is_pruning(&self) -> bool {
        self.index.is_pruning()
    }

    /// Drops the records that writes do not need, unless they are being rewritten or moved.
    pub(super) fn evict(&mut self, allocator: &mut Allocator) {
        if self.upkeep.prune || self.upkeep.trim || self.compaction.is_running() {
            return;
        }
        if self.index.evict() && !self.compaction.is_idle() {
            // The next pruning finds the sparse packs again.
            self.compaction.cancel(allocator);
            self.upkeep.prune = true;
        }
    }

    /// Drops the index in the middle of its pruning or writing. The stored index is valid after every write, so the work
    /// restarts from there, as it does after a failover.
    pub(super) fn abandon(&mut self, allocator: &mut Allocator) {
        self.evict(allocator);
        if self.compaction.is_running() || self.packer.is_writing() {
            return;
        }
        if self.index.abandon() {
            for item in self.packer.end_round() {
                self.end(&item, allocator);
            }
            self.forget_packs(allocator);
            self.upkeep.prune = true;
        }
    }

    fn forget_packs(&mut self, allocator: &mut Allocator) {
        self.compaction.plan(References::default(), allocator);
    }

    /// Must follow the deletion of a snapshot.
    pub(super) fn schedule_pruning(&mut self) {
        self.upkeep.prune = true;
    }

    /// Whether all the space of deleted snapshots has been handed to the sweep.
    pub(super) fn is_pruned(&self) -> bool {
        !self.upkeep.prune && !self.upkeep.trim && self.compaction.is_idle()
    }

    pub(super) fn is_idle(&self) -> bool {
        self.is_pruned() && !self.upkeep.load && self.coverage.is_idle() && self.is_between_rounds()
    }

    fn is_between_rounds(&self) -> bool {
        self.index.is_idle() && !self.packer.has_round()
    }

    pub(super) fn is_pending(&self, chunk: u32, blocks: BlockSet) -> bool {
        !(self.coverage.pending(chunk) & blocks).is_empty()
    }

    /// Whether these blocks are already preserved for `snapshot`. For a zeroing, blocks known to be zero count too.
    pub(super) fn protects(
        &self,
        snapshot: u64,
        chunk: u32,
        blocks: BlockSet,
        zeroes: bool,
    ) -> bool {
        self.coverage.snapshot() == snapshot
            && self.coverage.unprotected(chunk, blocks, zeroes).is_empty()
    }

    pub(super) fn end_pass(&mut self) {
        self.coverage.end_pass();
    }

    /// Returns whether a write may proceed, and starts to preserve the blocks that it would overwrite. The caller must
    /// first wait until none of those blocks is being preserved.
    pub(super) fn require(
        &mut self,
        change: Overwrite,
        table: &Table,
        context: &mut Context<'_>,
    ) -> Need {
        let chunk = change.chunk;
        let header = table.index();
        if header.is_damaged() {
            return Need::Version;
        }
        let Some(upto) = table.newest() else { return Need::Nothing };
        if self.coverage.snapshot() != upto {
            let Some(preserved) = self.index.get().and_then(|index| index.preserved(upto)) else {
                self.upkeep.load = true;
                return Need::Wait;
            };
            self.coverage.reset(upto, preserved);
        }
        let unprotected = self.coverage.unprotected(chunk, change.blocks, change.zeroes);
        let missing = unprotected - self.coverage.pending(chunk);
        if missing.is_empty() {
            return Need::Nothing;
        }
        if let Some(refusal) = self.coverage.refusal(chunk, missing) {
            return Need::Refusal(refusal);
        }
        let Some(index) = self.index.get() else {
            self.upkeep.load = true;
            return Need::Wait;
        };
        // A zeroing preserves only its own blocks. Otherwise a repeated trim of free space would preserve the
        // neighbouring data for every snapshot.
        let wanted =
            if change.zeroes { missing } else { self.coverage.widen(change, missing, context) };
        let pending = self.coverage.pending_count();
        let records = index.len() + pending + wanted.len();
        if wanted == BlockSet::ALL && change.inherited.is_empty() || records > RECORDS_MAX {
            return Need::Version;
        }
        if change.may_start && pending < PENDING_MAX {
            self.start_reads(change, wanted, table.preserved_upto(chunk), context);
        }
        Need::Wait
    }

    /// Starts to preserve the `wanted` blocks for the snapshots above `after`.
    fn start_reads(
        &mut self,
        change: Overwrite,
        wanted: BlockSet,
        after: u64,
        context: &mut Context<'_>,
    ) {
        let upto = self.coverage.snapshot();
        let chunk_start = change.chunk * BLOCKS;
        self.coverage.start(change.chunk, wanted);
        // The parent keeps the contents of an inherited block, so a record is enough.
        for block in (wanted & change.inherited).runs().flatten() {
            let record = Record::new(chunk_start + block, after, upto).at(Place::Inherited);
            self.packer.push(Item { record, data: None, moved_from: None });
        }
        for run in (wanted - change.inherited).runs() {
            let first = chunk_start + run.start;
            let step = BlockStep::Read { first, after, upto, zeroes: change.zeroes };
            step.read(Extent::of_blocks(first..chunk_start + run.end), context);
        }
    }

    /// Starts whatever is due.
    pub(super) fn advance(&mut self, now: Time, area: &mut Area, context: &mut Context<'_>) {
        self.index.expire_damage(now);
        self.write_index(area, context);
        // Skip maintenance while a sparse pack is being emptied, because loading and pruning change the positions of its records.
        if self.may_start(area) && !self.compaction.is_running() {
            self.maintain(area, context);
        }
        if context.may_prune && area.store.is_index_synced() {
            self.prune_slice(area, context);
        }
        // An evicted index may wait long for memory before it can be pruned. The packs' usage is still known, so rounds continue.
        let is_evicted = self.index.get().is_some_and(|index| !index.is_complete());
        let awaits_pruning = self.upkeep.prune && !is_evicted && !self.compaction.is_running();
        if self.may_start(area) && !awaits_pruning {
            self.start_round(area, context);
        }
    }

    /// Whether new work may start. The header must be committed first, because the next primary reads the index according to it.
    fn may_start(&self, area: &Area) -> bool {
        self.is_between_rounds() && area.store.is_index_synced()
    }

    fn maintain(&mut self, area: &mut Area, context: &mut Context<'_>) {
        let table = area.store.table();
        let header = table.index();
        let is_needed = || table.snapshots().keys().any(|&id| header.may_cover(id));
        if header.blocks > 0 && !is_needed() || header.blocks == 0 && self.index.get().is_none() {
            self.clear(area);
        }
        // A deletion must finish even if the index cannot be read.
        if header.is_damaged() && self.index.get().is_none() {
            self.upkeep.prune = false;
        }
        if self.complete().is_some() {
            self.upkeep.load = false;
        } else if self.upkeep.load || self.upkeep.prune {
            if context.budget > 0 && context.granted_records >= capacity(header) {
                self.index.start_load(header, context);
            }
            return;
        }
        if self.upkeep.prune {
            self.index.start_pruning(&area.store);
            self.upkeep.prune = false;
            self.upkeep.trim = true;
        }
        if !self.may_start(area) {
            return;
        }
        if self.upkeep.trim {
            self.trim(area, context);
        }
        if context.budget > 0 && !context.is_evicting {
            self.compaction.start_next(context);
        }
    }

    /// Drops an index that no snapshot needs.
    fn clear(&mut self, area: &mut Area) {
        self.index.clear(&mut area.store);
        self.forget_packs(&mut area.allocator);
        self.coverage.forget();
        self.upkeep = Upkeep { trim: true, ..Upkeep::default() };
    }

    fn prune_slice(&mut self, area: &mut Area, context: &mut Context<'_>) {
        match self.index.prune_slice(context) {
            None => {}
            Some(Pruned::Empty) => self.clear(area),
            Some(Pruned::Remaining(references)) => {
                self.compaction.plan(references, &mut area.allocator);
                self.write_index(area, context);
            }
        }
    }

    /// Shortens the index in the header and, once that is committed, hands the unused chunks to the sweep.
    fn trim(&mut self, area: &mut Area, context: &Context<'_>) {
        let Some(index) = self.index.get() else { return };
        let header = area.store.table().index();
        let needed = index.len().div_ceil(RECORDS_PER_BLOCK).next_multiple_of(BLOCKS);
        if needed < header.blocks {
            return area.store.set_index(IndexHeader { blocks: needed, ..header });
        }
        self.upkeep.trim = false;
        area.allocator.collect_packs(area.store.table(), context.stored);
    }

    fn start_round(&mut self, area: &mut Area, context: &mut Context<'_>) {
        let table = area.store.table();
        // While a block waited, its snapshots may have been deleted, or the index may have been dropped.
        for item in self.packer.take_queue() {
            let mut seen_by = table.snapshots().range(item.record.after + 1..=item.record.upto);
            let is_needed = item.moved_from.is_some() || seen_by.next().is_some();
            if is_needed && self.index.get().is_some() {
                self.packer.push(item);
            } else {
                self.end(&item, &mut area.allocator);
            }
        }
        let Some(index) = self.index.get().filter(|_| self.packer.has_queued()) else { return };
        let free_records = table.index().blocks * RECORDS_PER_BLOCK - index.len();
        self.packer.start_round(free_records, &mut area.allocator, context);
        if self.packer.has_round() {
            self.record_packed(area, context);
        } else {
            self.index.extend(area, context);
        }
    }

    /// Starts to write the round's records once all its pack writes have been answered.
    fn record_packed(&mut self, area: &mut Area, context: &mut Context<'_>) {
        if self.packer.is_writing() {
            return;
        }
        match self.packer.packed() {
            Ok(items) => {
                self.index.insert(items, area.store.table().index());
                self.write_index(area, context);
            }
            Err(refusal) => {
                for item in self.packer.end_round() {
                    if let Some(block) = item.record.packed() {
                        area.allocator.release_block(block);
                    }
                    self.refuse(&item, &refusal, &mut area.allocator);
                }
            }
        }
    }

    /// Continues to write the index, and ends the round once its records are sequenced.
    fn write_index(&mut self, area: &mut Area, context: &mut Context<'_>) {
        if !self.index.write_next(context) {
            return;
        }
        for item in self.packer.end_round() {
            match item.moved_from {
                Some(old) => area.allocator.release_block(old.block),
                None => self.coverage.mark_preserved(item.record),
            }
            self.end(&item, &mut area.allocator);
        }
    }

    /// Takes an item out of the work in progress, whether or not it has succeeded.
    fn end(&mut self, item: &Item, allocator: &mut Allocator) {
        match item.moved_from {
            Some(old) => self.compaction.end_move(old.position, allocator),
            None => self.coverage.end(item.record.block..item.record.block + 1),
        }
    }

    fn refuse(&mut self, item: &Item, refusal: &Refusal, allocator: &mut Allocator) {
        if *refusal == Refusal::NoSpace && item.moved_from.is_none() {
            self.coverage.refuse(item.record.block..item.record.block + 1, Refusal::NoSpace);
        }
        self.end(item, allocator);
    }

    /// Handles the reply to a step that covered `count` blocks.
    pub(super) fn done(
        &mut self,
        now: Time,
        step: BlockStep,
        count: u32,
        reply: Reply,
        area: &mut Area,
        context: &mut Context<'_>,
    ) {
        let data = if let Reply::Data(data) = &reply { Some(data.clone()) } else { None };
        let refusal = refusal_of(reply);
        let is_transient = !matches!(refusal, None | Some(Refusal::NoSpace | Refusal::Corrupt));
        if is_transient {
            area.failures.pause(now);
        }
        match step {
            BlockStep::Read { first, after, upto, zeroes } => {
                let Some(data) = data else {
                    if let Some(refusal) = refusal.filter(|_| !is_transient) {
                        self.coverage.refuse(first..first + count, refusal);
                    }
                    return self.coverage.end(first..first + count);
                };
                for offset in 0..count {
                    let record = Record::new(first + offset, after, upto);
                    self.block_read(record, block_of(&data, offset), zeroes);
                }
            }
            BlockStep::Evacuate => match data.zip(self.index.get()) {
                Some((pack, index)) => self.compaction.queue_blocks(&pack, index, &mut self.packer),
                // An unreadable pack stays as it is until the next deletion.
                None => self.compaction.end_evacuation(&mut area.allocator),
            },
            BlockStep::Load if is_transient => self.index.cancel_load(),
            BlockStep::Load => self.loaded(now, data.as_ref(), count, area, context),
            BlockStep::Extend => self.extended(refusal, area),
            BlockStep::Pack => {
                self.packer.written(refusal);
                self.record_packed(area, context);
            }
            // The index in memory already has the records, so the write is repeated after any refusal.
            BlockStep::Index if refusal.is_some() => {
                self.index.written(0);
                area.failures.pause(now);
            }
            BlockStep::Index => {
                self.index.written(count);
                self.write_index(area, context);
            }
        }
    }

    /// Queues a live block that has been read for the next round, unless it is already zero and the waiting change zeroes it.
    fn block_read(&mut self, record: Record, data: Payload, zeroes: bool) {
        let data = Some(data).filter(|data| !is_zero(data));
        if data.is_some() || !zeroes {
            return self.packer.push(Item { record, data, moved_from: None });
        }
        self.coverage.mark_zero(record);
        self.coverage.end(record.block..record.block + 1);
    }

    fn loaded(
        &mut self,
        now: Time,
        data: Option<&Payload>,
        count: u32,
        area: &mut Area,
        context: &mut Context<'_>,
    ) {
        match self.index.loaded(now, data, count, &mut area.store, context) {
            Loaded::Partly => {}
            Loaded::Completely => {
                self.upkeep.load = false;
                // Only a pruning finds out which blocks of the packs are in use.
                self.upkeep.prune = true;
            }
            Loaded::Damaged => {
                self.forget_packs(&mut area.allocator);
                self.coverage.forget();
                self.upkeep = Upkeep::default();
            }
        }
    }

    fn extended(&mut self, refusal: Option<Refusal>, area: &mut Area) {
        let blocks = self.index.end_extension();
        let table = area.store.table();
        match refusal {
            // The last snapshot is gone, so the table may be in the middle of being dropped. Leave its header unchanged.
            None if table.snapshots().is_empty() => self.upkeep.trim = true,
            None => area.store.set_index(IndexHeader { blocks, ..table.index() }),
            Some(refusal) => {
                for item in self.packer.take_queue() {
                    self.refuse(&item, &refusal, &mut area.allocator);
                }
            }
        }
    }
}
