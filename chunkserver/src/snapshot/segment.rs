//! Owns the parts of the state machine, routes requests and replies to them, and orders their work.
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

use tidewater_proto::{
    entry::Payload,
    geometry::Extent,
    ids::{Revision, SegmentId},
    inherited::BlockSet,
    peer::{Action, Refusal, Reply},
    record::{Durability, SegmentRecord},
    rpc,
    snapshot::SnapshotSet,
};

use super::{
    Area, Context, GateDecision, Probe, Step, Stored,
    blocks::{Blocks, IndexState},
    copies::{ChunkCopies, Job},
    cut::CutState,
    gate::{Gate, refuse},
    inherit::BlockInheritance,
    report::{Reporter, differs},
    table_store::{Edit, Loading, SaveError, TableStore},
    view::View,
    whole_chunks::ChunkInheritance,
};
use crate::replica::Time;

/// The snapshot state of a segment at its serving primary. A new term starts with a new state machine, because the
/// log may have lost or gained entries.
#[derive(Debug, Default)]
pub(crate) struct SegmentSnapshots {
    revision: Revision,
    durability: Durability,
    set: SnapshotSet,
    /// A snapshot was dropped or the table was loaded, so some versions may be unreferenced.
    needs_pruning: bool,
    area: Area,
    cut: CutState,
    copies: ChunkCopies,
    blocks: Blocks,
    inheritance: BlockInheritance,
    whole_chunks: ChunkInheritance,
    reporter: Reporter,
}

impl SegmentSnapshots {
    pub(crate) fn new(segment: SegmentId) -> Self {
        Self {
            needs_pruning: true,
            area: Area { store: TableStore::new(segment), ..Area::default() },
            reporter: Reporter::new(segment),
            ..Self::default()
        }
    }

    /// Takes the segment's newest record. Must precede any other call after the record changes.
    pub(crate) fn configure(&mut self, now: Time, record: &SegmentRecord) {
        if record.revision == self.revision {
            return;
        }
        self.revision = record.revision;
        self.durability = record.durability;
        self.reporter.reset();
        self.cut.configure(now, record.snapshots.cut);
        if record.snapshots != self.set {
            self.set = record.snapshots.clone();
            self.area.store.mark_behind();
        }
    }

    /// Runs timers and starts whatever work is due.
    pub(crate) fn advance(&mut self, now: Time, context: &mut Context<'_>) {
        self.cut.expire_hold(now);
        self.area.failures.expire_pause(now);
        self.area.store.load(&self.set, &self.area.failures, context);
        if self.area.store.loading() != Loading::Done {
            return;
        }
        self.whole_chunks.advance(&self.area, context);
        self.follow_record(context);
        self.cut.prepare(&mut self.area.store, context);
        if self.needs_pruning && self.area.store.is_synced() {
            self.needs_pruning = false;
            self.area.store.prune();
            self.area.allocator.collect_versions(self.area.store.table(), context.stored);
        }
        let is_quiet = self.copies.is_idle() && self.whole_chunks.is_idle();
        self.inheritance.advance(&self.area.store, is_quiet, context);
        if !self.area.failures.is_paused() {
            self.copies.advance(now, &mut self.area, context);
            self.blocks.advance(now, &mut self.area, context);
            // The table's save round and the garbage sweep start last, so that they include the edits and the garbage
            // of this call.
            if self.area.store.is_round_due() {
                self.area.store.start_round(context);
            }
            self.area.allocator.start_sweep(self.area.store.table(), context);
        }
        context.report = self.report(now, context);
    }

    fn follow_record(&mut self, context: &Context<'_>) {
        let store = &mut self.area.store;
        // Wait for an unfinished clear, because a cut's marker must come after all the log entries of that clear.
        if store.is_current() || store.has_round() || self.whole_chunks.has_clear() {
            return;
        }
        self.needs_pruning |= store.follow(&self.set, context);
        // A previous primary may have removed the deleted snapshot from the header without freeing its blocks.
        if self.needs_pruning && !self.set.deleted.is_empty() {
            self.blocks.schedule_pruning();
        }
        self.cut.mark(&self.set.live, store, context.stored);
    }

    fn report(&mut self, now: Time, context: &Context<'_>) -> Option<rpc::SnapshotReport> {
        let store = &self.area.store;
        if let Some(cut) = self.set.cut {
            self.reporter.cut(now, cut, self.cut.outcome(store)?)
        } else if self.is_settled() && differs(store.table(), &self.set) {
            // Meta forgets a deletion after this report, so the space must already be free.
            let report = self.reporter.table(now, self.revision, store.table())?;
            // A clone's segment saves its table with its first data, and until then looks like any other.
            let proves_origin = self.set.is_origin_unknown && !context.stored.chunks().is_empty();
            Some(rpc::SnapshotReport { proves_origin, ..report })
        } else {
            None
        }
    }

    /// Judges a request and starts the copies that it must wait for.
    pub(crate) fn judge(
        &mut self,
        action: &Action<Payload>,
        context: &mut Context<'_>,
    ) -> GateDecision {
        match (action, self.area.store.loading()) {
            (Action::Read { extent } | Action::Extents { extent }, _)
                if self.is_clearing(*extent) =>
            {
                GateDecision::Wait
            }
            // Only the state machine itself may write to the snapshot area.
            (Action::Copy { .. }, _) => refuse(Refusal::Invalid),
            (
                Action::Flush { .. } | Action::Extents { .. } | Action::Locate(_) | Action::Visits,
                _,
            ) => GateDecision::Pass,
            (Action::Read { .. }, _) if self.passes_reads() => GateDecision::Pass,
            (_, Loading::Corrupt { .. }) => refuse(Refusal::Corrupt),
            (_, Loading::Wanted | Loading::Running) => GateDecision::Wait,
            (Action::Read { extent }, _) => self.view().judge_clone_read(*extent, context.stored),
            (
                Action::Write { extent, .. }
                | Action::Compare { extent, .. }
                | Action::Zero { extent, .. },
                _,
            ) => self.gate().judge_change(action, *extent, context),
            (Action::CopyUp { extent, data }, _) => {
                self.gate().judge_copy_up(*extent, data, context)
            }
            (&Action::ReadSnapshot { snapshot, extent }, _) => {
                self.view().judge_snapshot_read(snapshot, extent, context.stored)
            }
            (&Action::MapSnapshot { snapshot, since, extent }, _) => {
                self.view().judge_map(snapshot, since, extent)
            }
        }
    }

    /// Converts a probe's reply into the reply for the client, or starts the next probe. [`GateDecision::Wait`] means
    /// that `action` must be judged again.
    pub(crate) fn probed(
        &mut self,
        action: &Action<Payload>,
        probe: Probe,
        reply: Reply,
        context: &mut Context<'_>,
    ) -> GateDecision {
        self.view().probed(action, probe, reply, context)
    }

    /// Returns the stored chunk that currently holds `chunk` for `snapshot` or the live volume, and the blocks that may
    /// be read from there. Returns `None` if a read would have to wait.
    pub(crate) fn stored_blocks(
        &mut self,
        snapshot: u64,
        chunk: u32,
        stored: &dyn Stored,
    ) -> Option<(u32, BlockSet)> {
        if self.area.store.loading() != Loading::Done || self.whole_chunks.has_clear() {
            return None;
        }
        self.view().stored_blocks(snapshot, chunk, stored)
    }

    /// Forgets the recorded refusals. Must be called after each pass over the waiting requests, so that later requests try again.
    pub(crate) fn end_pass(&mut self) {
        self.area.failures.end_pass();
        self.blocks.end_pass();
    }

    fn gate(&mut self) -> Gate<'_> {
        Gate {
            area: &mut self.area,
            cut: &self.cut,
            copies: &mut self.copies,
            blocks: &mut self.blocks,
            inheritance: &mut self.inheritance,
            whole_chunks: &mut self.whole_chunks,
        }
    }

    fn view(&mut self) -> View<'_> {
        View {
            store: &self.area.store,
            copies: &self.copies,
            blocks: &mut self.blocks,
            whole_chunks: &self.whole_chunks,
        }
    }

    /// Handles the reply to a request from [`Context::requests`].
    pub(crate) fn done(&mut self, now: Time, step: Step, reply: Reply, context: &mut Context<'_>) {
        let area = &mut self.area;
        let is_done = matches!(reply, Reply::Done(_));
        match step {
            Step::Load => {
                context.work += step.blocks();
                area.store.loaded(now, &reply, &mut area.failures);
                if area.store.loading() == Loading::Done {
                    self.whole_chunks.resume(&mut area.store, context.stored);
                }
            }
            Step::Save | Step::Record | Step::Flush => {
                self.table_written(now, step, reply, context);
            }
            Step::Sweep => {
                area.allocator.end_sweep(is_done);
                if !is_done {
                    area.failures.pause(now);
                }
            }
            Step::Read { chunk, upto } => {
                self.copies.read(now, Job { chunk, upto }, reply, area, context);
            }
            Step::Preserve { chunk, upto, to } => {
                self.copies.written(now, Job { chunk, upto }, to, reply, area);
            }
            Step::Copy { chunk, upto, to } => {
                self.copies.copied(now, Job { chunk, upto }, to, reply, area, context.stored);
            }
            Step::Blocks(step, count) => self.blocks.done(now, step, count, reply, area, context),
            Step::Fill { chunk, .. } => {
                self.inheritance.filled(now, chunk, reply, &mut area.failures);
            }
            Step::CopyUp { chunk } => {
                self.whole_chunks.written(chunk, is_done, &mut area.store);
                if !is_done {
                    area.failures.fail_chunk(now, chunk, reply);
                }
            }
            Step::Zero => self.whole_chunks.zeroed(now, &reply, area),
        }
    }

    fn table_written(&mut self, now: Time, step: Step, reply: Reply, context: &mut Context<'_>) {
        match self.area.store.answered(step, reply, self.durability, context) {
            Ok(()) => {}
            Err(SaveError::Transient) => self.area.failures.pause(now),
            // There was no space for the table's first header. A cut or a change to a clone may be waiting for it, so fail both.
            Err(SaveError::NoSpace) => {
                self.cut.fail();
                self.area.failures.fail_table(Refusal::NoSpace);
            }
        }
    }

    /// Whether reads of the live volume may go straight to the replica, without a call to `judge`.
    pub(crate) fn passes_reads(&self) -> bool {
        match self.area.store.loading() {
            Loading::Done => !self.area.store.table().origin().is_clone(),
            Loading::Corrupt { .. } => !self.set.origin.is_clone(),
            Loading::Wanted | Loading::Running => false,
        }
    }

    /// Whether a request on `extent` must wait for a clear.
    pub(crate) fn is_clearing(&self, extent: Extent) -> bool {
        self.whole_chunks.is_clearing(extent)
    }

    pub(crate) fn index_state(&self) -> IndexState {
        self.blocks.state(self.area.store.table().index())
    }

    /// Whether the block index waits for [`Context::may_prune`].
    pub(crate) fn wants_to_prune(&self) -> bool {
        self.blocks.is_pruning()
            && self.area.store.is_index_synced()
            && !self.area.failures.is_paused()
    }

    /// Like [`evict_records`](Self::evict_records), but also gives up work on the index, which is then repeated.
    pub(crate) fn abandon_records(&mut self) {
        self.blocks.abandon(&mut self.area.allocator);
    }

    /// Drops the records of the block index, if possible. The next read of a snapshot loads them again.
    pub(crate) fn evict_records(&mut self) {
        self.blocks.evict(&mut self.area.allocator);
    }

    /// Whether a cut waits for [`Context::may_prepare`].
    pub(crate) fn wants_to_prepare(&self) -> bool {
        self.cut.unprepared(&self.area.store).is_some()
    }

    /// Whether the header that prepares a cut is not yet committed. Unlike `Cut::is_preparing`, this can still be
    /// true during the hold.
    pub(crate) fn is_preparing(&self) -> bool {
        self.area.store.is_saving(Edit::Preparation)
    }

    /// Whether [`advance`](Self::advance) has nothing to do until the next request or record.
    pub(crate) fn is_idle(&self) -> bool {
        self.is_settled()
            && self.cut.is_idle()
            && self.blocks.is_idle()
            && self.inheritance.is_idle()
            && !self.area.failures.is_paused()
            && !differs(self.area.store.table(), &self.set)
    }

    /// Whether an idle state machine can be dropped, because the segment has no snapshot state.
    pub(crate) fn is_unused(&self) -> bool {
        self.set.is_empty() && !self.area.store.is_stored()
    }

    /// Whether the table is saved, and the space of deleted snapshots is free.
    fn is_settled(&self) -> bool {
        self.area.store.is_idle()
            && self.area.allocator.is_idle()
            && !self.needs_pruning
            && self.blocks.is_pruned()
            && self.copies.is_idle()
            && self.whole_chunks.is_idle()
    }
}

#[cfg(test)]
impl SegmentSnapshots {
    pub(super) fn store(&mut self) -> &mut TableStore {
        &mut self.area.store
    }

    pub(super) fn copies(&self) -> &ChunkCopies {
        &self.copies
    }

    pub(super) fn is_changing_inheritance(&self) -> bool {
        !self.inheritance.is_idle() || !self.whole_chunks.is_idle()
    }
}
