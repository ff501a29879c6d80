//! Decides when a client's change may reach the replica, and first preserves the overwritten data that a snapshot needs.
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

use tidewater_proto::{
    entry::Payload,
    geometry::Extent,
    inherited::BlockSet,
    peer::{Action, Refusal, Reply},
};

use super::{
    Area, BLOCKS, Context, Probe, Stored,
    blocks::{Blocks, Need, Overwrite},
    chunks_extent,
    copies::{ChunkCopies, Job},
    cut::CutState,
    inherit::{BlockInheritance, inherited_blocks, inherits_any},
    is_zero,
    table::{Source, Table},
    table_store::{Edit, TableStore},
    whole_chunks::ChunkInheritance,
};

/// Chunks of one segment that are copied at a time.
const COPIES_MAX: usize = 16;

/// What to do with a client request.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum GateDecision {
    /// Pass the request to the replica now. Any other call to the state machine invalidates this decision.
    Pass,
    /// Ask again after the state machine has made progress.
    Wait,
    Answer(Reply),
    /// Submit this action instead, and pass its reply to [`probed`](super::SegmentSnapshots::probed).
    Probe(Probe, Action<Payload>),
}

pub(super) fn refuse(refusal: Refusal) -> GateDecision {
    GateDecision::Answer(Reply::Refused(refusal))
}

/// Whether the entire live chunk is being copied, copied up or cleared, or has an unsaved edit in the version table.
pub(super) fn is_busy(
    chunk: u32,
    store: &TableStore,
    copies: &ChunkCopies,
    whole_chunks: &ChunkInheritance,
) -> bool {
    copies.contains(chunk)
        || store.is_saving(Edit::Copy(chunk))
        || store.is_saving(Edit::Chunk(chunk))
        || whole_chunks.is_busy(chunk)
}

/// The parts that are borrowed to judge one change. The table must be loaded.
pub(super) struct Gate<'a> {
    pub(super) area: &'a mut Area,
    pub(super) cut: &'a CutState,
    pub(super) copies: &'a mut ChunkCopies,
    pub(super) blocks: &'a mut Blocks,
    pub(super) inheritance: &'a mut BlockInheritance,
    pub(super) whole_chunks: &'a mut ChunkInheritance,
}

impl Gate<'_> {
    /// Judges a write, zeroing or compare-and-write.
    pub(super) fn judge_change(
        &mut self,
        action: &Action<Payload>,
        extent: Extent,
        context: &mut Context<'_>,
    ) -> GateDecision {
        if !self.area.store.is_synced() || self.cut.holds_writes() {
            GateDecision::Wait
        } else if inherits_any(self.table(), extent, context.stored) {
            self.judge_inherited_change(action, extent, context)
        } else {
            self.preserve_shared(extent, matches!(action, Action::Zero { .. }), context)
        }
    }

    fn judge_inherited_change(
        &mut self,
        action: &Action<Payload>,
        extent: Extent,
        context: &mut Context<'_>,
    ) -> GateDecision {
        let map = context.stored.inherited();
        if !map.is_installed() {
            return self.inheritance.await_map(self.area);
        }
        let compares = matches!(action, Action::Compare { .. });
        // Only the client can read the parent, which a comparison or a partly changed block needs.
        let is_inherited = |block: u32| map.blocks(block / BLOCKS).contains(block % BLOCKS);
        if compares || extent.edge_blocks().any(is_inherited) {
            return GateDecision::Answer(Reply::InheritedEdges);
        }
        self.preserve_shared(extent, matches!(action, Action::Zero { .. }), context)
    }

    /// A copy-up leaves the contents as they were, so no snapshot needs them preserved.
    pub(super) fn judge_copy_up(
        &mut self,
        extent: Extent,
        data: &Payload,
        context: &mut Context<'_>,
    ) -> GateDecision {
        let chunk = extent.chunks().start;
        let map = context.stored.inherited();
        let is_whole = extent == chunks_extent(chunk, 1);
        let is_range = extent.edge_blocks().count() == 0;
        if extent.chunks().len() > 1 || !is_range && !is_zero(data) {
            return refuse(Refusal::Invalid);
        }
        if !self.area.store.is_synced() || self.is_busy(chunk) || self.inheritance.is_filling(chunk)
        {
            return GateDecision::Wait;
        }
        // An extent that is not block-aligned means that the whole chunk is a hole in the parent.
        let range = if is_range { extent } else { chunks_extent(chunk, 1) };
        let due = self.inherited(chunk, context.stored) & BlockSet::within(chunk, range.blocks());
        if due.is_empty() {
            return GateDecision::Probe(Probe::Barrier, Action::Extents { extent: range });
        }
        let failures = &self.area.failures;
        if let Some(refusal) = failures.of_chunks(chunk..chunk + 1).or(failures.of_table()) {
            return refuse(refusal);
        }
        if !map.is_installed() {
            // Copy-ups of whole chunks must not starve a request that waits for the map.
            if self.inheritance.wants_map() || is_range && !is_whole {
                return self.inheritance.await_map(self.area);
            }
            let may_write = self.may_start(context) && self.is_below_copy_limit();
            self.whole_chunks.copy_up(chunk, data, may_write, &mut self.area.store, context);
        } else if self.may_start(context) {
            self.inheritance.copy_up(chunk, due, is_range.then_some((extent, data)), context);
        }
        GateDecision::Wait
    }

    /// Passes a change once no snapshot needs the present contents of its blocks.
    fn preserve_shared(
        &mut self,
        extent: Extent,
        zeroes: bool,
        context: &mut Context<'_>,
    ) -> GateDecision {
        if let Some(refusal) = self.area.failures.of_chunks(extent.chunks()) {
            return refuse(refusal);
        }
        if !self.preserve_inherited(extent, context.stored) {
            return refuse(Refusal::NoSpace);
        }
        let mut must_wait = false;
        for chunk in extent.chunks() {
            let blocks = BlockSet::within(chunk, extent.blocks());
            match self.preserve_chunk(chunk, blocks, zeroes, context) {
                GateDecision::Pass => self.assert_may_change(chunk, blocks, zeroes, context.stored),
                // The loop continues, so that the other chunks are preserved in parallel.
                GateDecision::Wait => must_wait = true,
                answer => return answer,
            }
        }
        if must_wait { GateDecision::Wait } else { GateDecision::Pass }
    }

    fn preserve_chunk(
        &mut self,
        chunk: u32,
        blocks: BlockSet,
        zeroes: bool,
        context: &mut Context<'_>,
    ) -> GateDecision {
        if self.is_busy(chunk) || self.blocks.is_pending(chunk, blocks) {
            return GateDecision::Wait;
        }
        if !self.table().is_shared(chunk) {
            return GateDecision::Pass;
        }
        let inherited = self.inherited(chunk, context.stored);
        if inherited.is_empty() && !context.stored.holds(chunk) {
            // Zeroing a hole changes nothing, and must work without free space.
            if zeroes {
                return GateDecision::Pass;
            }
            self.area.store.edit(Edit::Chunk(chunk)).preserve(chunk, None, false);
            return GateDecision::Wait;
        }
        let follows_copy = chunk.checked_sub(1).is_some_and(|before| self.is_copied(before));
        let may_start = self.may_start(context);
        let change = Overwrite { chunk, blocks, inherited, zeroes, follows_copy, may_start };
        match self.blocks.require(change, self.area.store.table(), context) {
            Need::Nothing => GateDecision::Pass,
            Need::Wait => GateDecision::Wait,
            // A version cannot record which of its blocks are inherited, so the client copies them up.
            Need::Version if !inherited.is_empty() => GateDecision::Answer(Reply::Inherited),
            Need::Version => {
                self.start_copy(chunk);
                GateDecision::Wait
            }
            Need::Refusal(refusal) => refuse(refusal),
        }
    }

    fn assert_may_change(&self, chunk: u32, blocks: BlockSet, zeroes: bool, stored: &dyn Stored) {
        assert!(!self.cut.holds_writes(), "INV-CUT: no change passes during a hold");
        assert!(self.area.store.is_synced(), "INV-CUT: no change overtakes a marker");
        let table = self.table();
        let is_preserved = !table.is_shared(chunk)
            || table.newest().is_some_and(|id| self.blocks.protects(id, chunk, blocks, zeroes))
            || zeroes && !stored.holds(chunk);
        assert!(
            is_preserved && !self.is_busy(chunk),
            "INV-PRESERVE: a change to chunk {chunk} follows the record of its old contents"
        );
    }

    /// Before `extent` is overwritten, records that the snapshots read its fully inherited chunks from the parent.
    /// Returns false if the table is full.
    fn preserve_inherited(&mut self, extent: Extent, stored: &dyn Stored) -> bool {
        let table = self.table();
        let is_due =
            |&chunk: &u32| self.inherited(chunk, stored) == BlockSet::ALL && table.is_shared(chunk);
        let due: Vec<u32> = extent.chunks().filter(is_due).collect();
        // These versions take a record but no data, so their chunks need no reservation.
        let free: Vec<u32> = self.area.allocator.free_versions(table).take(due.len()).collect();
        if free.len() < due.len() {
            return false;
        }
        for (chunk, to) in due.into_iter().zip(free) {
            self.area.store.edit(Edit::Chunk(chunk)).preserve(chunk, Some(to), true);
        }
        true
    }

    fn start_copy(&mut self, chunk: u32) {
        let upto = self.table().newest().expect("a snapshot shares the chunk");
        if self.is_below_copy_limit() {
            self.copies.queue(Job { chunk, upto });
        }
    }

    /// Whether the newest snapshot has a version of the chunk with data, or all of the chunk is being copied or written.
    fn is_copied(&self, chunk: u32) -> bool {
        let source = self.table().newest().map(|newest| self.table().source(newest, chunk));
        self.copies.contains(chunk)
            || self.whole_chunks.is_writing(chunk)
            || matches!(source, Some(Source::Chunk(at)) if at != chunk)
    }

    fn table(&self) -> &Table {
        self.area.store.table()
    }

    fn inherited(&self, chunk: u32, stored: &dyn Stored) -> BlockSet {
        inherited_blocks(self.table(), chunk, stored.inherited())
    }

    fn is_busy(&self, chunk: u32) -> bool {
        is_busy(chunk, &self.area.store, self.copies, self.whole_chunks)
    }

    fn may_start(&self, context: &Context<'_>) -> bool {
        context.budget > 0 && !self.area.failures.is_paused()
    }

    fn is_below_copy_limit(&self) -> bool {
        self.copies.len() + self.whole_chunks.writes() < COPIES_MAX
    }
}
