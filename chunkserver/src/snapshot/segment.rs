//! Keeps a segment's version table in step with its record, for one term of one primary.
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
    time::Duration,
};

use tidewater_proto::{
    entry::Payload,
    geometry::{BLOCK_BYTES, CHUNK_BYTES, Extent},
    ids::{Position, Revision, SegmentId},
    peer::{Action, Refusal, Reply},
    record::{Durability, SegmentRecord},
    rpc,
    snapshot::{Cut, Origin, SnapshotSet},
};

use super::{
    Context, Step,
    blocks::{Area, Blocks, IndexState},
    chunks_extent,
    index::INDEX_CHUNKS,
    replace::Clearing,
    table::{SNAPSHOTS_MAX, TABLE_CHUNK, Table},
};
use crate::replica::Time;

/// Pause after a request that failed for a transient reason.
const RETRY: Duration = Duration::from_millis(20);
/// Interval between reports of a cut, which may be lost.
const CUT_REPEAT: Duration = Duration::from_millis(200);
/// Interval between reports of a table that differs from the record, and between reads of a corrupt table.
const SLOW_REPEAT: Duration = Duration::from_secs(1);
/// Chunks freed by one entry.
const SWEEP_MAX: u32 = 256;
/// Stands in [`SegmentSnapshots::unsaved`] for the id of a cut being prepared, on which no write depends.
const PREPARATION: u32 = u32::MAX;
/// Stands there for the size of the block index, on which only its next records depend.
const INDEX: u32 = u32::MAX - 1;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Loading {
    #[default]
    Wanted,
    Running,
    /// No replica has an intact table. The read is repeated, because one may return.
    Corrupt {
        rereading: bool,
    },
    Done,
}

/// One round of table writes. Rounds never overlap, so an older block cannot overwrite a newer one.
#[derive(Debug, Default)]
pub(super) struct Save {
    pub(super) blocks: BTreeSet<usize>,
    /// The chunks that wait for this round.
    chunks: BTreeSet<u32>,
    /// The round drops the table instead of writing blocks.
    drops: bool,
    unanswered: usize,
    last: Position,
    failure: Option<Refusal>,
}

impl Save {
    pub(super) fn new(blocks: BTreeSet<usize>, chunks: BTreeSet<u32>) -> Self {
        Self { unanswered: blocks.len(), blocks, chunks, ..Self::default() }
    }
}

/// The request that writes one block of the table.
pub(super) fn table_write(block: usize, data: Vec<u8>) -> Action<Payload> {
    let offset = u64::from(TABLE_CHUNK) * CHUNK_BYTES + block as u64 * BLOCK_BYTES;
    let extent = Extent::stored(offset, BLOCK_BYTES).expect("a block of the table");
    Action::Write { extent, data: Payload::new(extent, data.into()) }
}

/// The snapshot state of a segment at its serving primary. A new term starts with a new state machine, because the
/// log may have lost or gained entries.
#[derive(Debug, Default)]
#[allow(clippy::struct_excessive_bools)] // independent conditions
pub(crate) struct SegmentSnapshots {
    segment: SegmentId,
    revision: Revision,
    durability: Durability,
    pub(super) set: SnapshotSet,
    pub(super) loading: Loading,
    pub(super) table: Table,
    /// The table's chunk exists in the log.
    pub(super) is_stored: bool,
    /// The table has not been compared with the current `set`.
    is_behind: bool,
    /// Writes are held for a cut until this time, or until the record ends the hold. The timer starts when this
    /// primary learns of the hold, so it starts afresh after a failover.
    hold: Option<Time>,
    /// A cut for whose marker there was no space.
    failed_cut: Option<u64>,
    /// Chunks with edits that no round has picked up. [`TABLE_CHUNK`] stands for the snapshot list and the
    /// origin, on which every write depends.
    pub(super) unsaved: BTreeSet<u32>,
    pub(super) save: Option<Save>,
    /// The position of the last completed round.
    pub(super) saved: Position,
    /// Chunks being copied or overwritten, each with the chunk of the snapshot area reserved for it, if any.
    pub(super) copying: BTreeMap<u32, Option<u32>>,
    /// Chunks that are being copied up into the inherited map, each with the number of unanswered steps.
    pub(super) filling: BTreeMap<u32, usize>,
    pub(super) clearing: Clearing,
    pub(super) blocks: Blocks,
    /// A request waits for the inherited map.
    pub(super) wants_map: bool,
    /// Chunks whose copy has just failed permanently. The writes that wait for them get the refusal.
    pub(super) refused: BTreeMap<u32, Refusal>,
    /// A snapshot was dropped or the table was loaded, so some versions may be unreferenced.
    needs_pruning: bool,
    /// Unreferenced chunks of the snapshot area.
    pub(super) garbage: BTreeSet<u32>,
    pub(super) sweeping: Range<u32>,
    /// No request starts before this time.
    pub(super) paused: Option<Time>,
    reported: Option<Time>,
}

impl SegmentSnapshots {
    pub(crate) fn new(segment: SegmentId) -> Self {
        Self { segment, is_behind: true, needs_pruning: true, ..Self::default() }
    }

    /// Takes the segment's newest record. Must precede any other call after the record changes.
    pub(crate) fn configure(&mut self, now: Time, record: &SegmentRecord) {
        if record.revision == self.revision {
            return;
        }
        self.revision = record.revision;
        self.durability = record.durability;
        self.reported = None;
        if record.snapshots.cut != self.set.cut {
            let cut = record.snapshots.cut.filter(|cut| !cut.is_preparing());
            self.hold = cut.map(|cut| now.after(Duration::from_millis(cut.hold_ms.into())));
        }
        if record.snapshots != self.set {
            self.set = record.snapshots.clone();
            self.is_behind = true;
        }
    }

    /// Runs timers and starts whatever work is due.
    pub(crate) fn advance(&mut self, now: Time, context: &mut Context<'_>) {
        self.hold.take_if(|until| now >= *until);
        self.paused.take_if(|until| now >= *until);
        self.load(context);
        if self.loading != Loading::Done {
            return;
        }
        self.advance_clear(context);
        // A marker must follow every entry of a clear.
        if self.is_behind && self.save.is_none() && self.clearing.chunks.is_empty() {
            self.follow_record(context);
        }
        self.prepare(context);
        if self.needs_pruning && self.is_synced() {
            self.prune(context);
        }
        self.advance_map(context);
        if self.paused.is_none() {
            let is_saved = self.is_header_saved();
            self.with_blocks(|blocks, area| blocks.advance(now, is_saved, area, context));
            self.start_save(context);
            self.start_sweep(context);
        }
        self.report(now, context);
    }

    /// Handles the reply to a request from [`Context::requests`].
    pub(crate) fn done(&mut self, now: Time, step: Step, reply: Reply, context: &mut Context<'_>) {
        match step {
            Step::Load => {
                context.work += step.blocks();
                self.loaded(now, &reply, context);
            }
            Step::Save | Step::Flush => self.block_saved(now, step, reply, context),
            Step::Clear => {
                if matches!(reply, Reply::Done(_)) {
                    self.table.clear(self.clearing.chunks.clone());
                }
                self.block_saved(now, Step::Save, reply, context);
            }
            Step::Zero => self.zeroed(now, &reply),
            Step::Overwrite { chunk } => self.overwritten(chunk, &reply),
            Step::Sweep => {
                let swept = std::mem::replace(&mut self.sweeping, 0..0);
                if !matches!(reply, Reply::Done(_)) {
                    self.garbage.extend(swept);
                    self.pause(now);
                }
            }
            Step::Read { chunk, upto } => self.chunk_read(now, (chunk, upto), reply, context),
            Step::Preserve { chunk, upto, to } => {
                self.chunk_preserved(now, (chunk, upto), to, reply);
            }
            Step::Blocks(step, count) => {
                if !self.with_blocks(|b, area| b.done(now, (step, count), reply, area, context)) {
                    self.pause(now);
                }
            }
            Step::Fill { chunk, .. } => self.filled(now, chunk, reply),
            Step::CopyUp { chunk } => self.chunk_copied_up(now, chunk, reply),
        }
    }

    /// Lends the snapshot area to the preserved blocks, and saves what they change in the header.
    fn with_blocks<T>(&mut self, call: impl FnOnce(&mut Blocks, &mut Area<'_>) -> T) -> T {
        let Self { blocks, table, garbage, sweeping, .. } = self;
        let before = table.index();
        let result = call(blocks, &mut Area { table, garbage, sweeping });
        if table.index() != before {
            if table.index().is_damaged() {
                tracing::error!(segment = %self.segment, "the block index of the snapshots is corrupt");
            }
            self.unsaved.insert(INDEX);
        }
        result
    }

    fn is_header_saved(&self) -> bool {
        self.is_synced() && !self.is_saving(INDEX)
    }

    pub(crate) fn index_state(&self) -> IndexState {
        self.blocks.state(self.table.index())
    }

    /// Whether the block index waits for [`Context::may_prune`].
    pub(crate) fn wants_to_prune(&self) -> bool {
        self.blocks.is_pruning() && self.is_header_saved() && self.paused.is_none()
    }

    /// Like [`evict_records`](Self::evict_records), but also gives up work on the index, which is then repeated.
    pub(crate) fn abandon_records(&mut self) {
        self.blocks.abandon();
    }

    /// Drops the records of the block index, if possible. The next read of a snapshot loads them again.
    pub(crate) fn evict_records(&mut self) {
        self.blocks.evict();
    }

    /// Whether [`advance`](Self::advance) has nothing to do until the next request or record.
    pub(crate) fn is_idle(&self) -> bool {
        let has_timer = self.hold.is_some() || self.paused.is_some();
        let is_preparing = self.set.cut.is_some_and(Cut::is_preparing);
        let is_working = !self.blocks.is_idle() || !self.filling.is_empty();
        self.is_settled() && !is_working && !has_timer && !is_preparing && !self.differs()
    }

    /// Whether a cut waits for [`Context::may_prepare`].
    pub(crate) fn wants_to_prepare(&self) -> bool {
        self.unprepared_cut().is_some()
    }

    /// Whether the header that prepares a cut is not yet committed. Unlike `Cut::is_preparing`, this can still be
    /// true during the hold.
    pub(crate) fn is_preparing(&self) -> bool {
        self.is_saving(PREPARATION)
    }

    /// Whether an idle state machine can be dropped, because the segment has no snapshot state.
    pub(crate) fn is_unused(&self) -> bool {
        self.set.is_empty() && !self.is_stored
    }

    /// Whether the committed table reflects the record's snapshot list and origin.
    pub(super) fn is_synced(&self) -> bool {
        self.loading == Loading::Done && !self.is_behind && !self.is_saving(TABLE_CHUNK)
    }

    pub(super) fn holds_writes(&self) -> bool {
        self.hold.is_some()
    }

    /// Whether an edit that concerns `chunk` is not yet committed.
    pub(super) fn is_saving(&self, chunk: u32) -> bool {
        self.unsaved.contains(&chunk)
            || self.save.as_ref().is_some_and(|save| save.chunks.contains(&chunk))
    }

    fn is_settled(&self) -> bool {
        self.is_synced()
            && !self.needs_pruning
            && self.blocks.is_pruned()
            && !self.table.is_dirty()
            && self.save.is_none()
            && self.copying.is_empty()
            && self.clearing.chunks.is_empty()
            && self.garbage.is_empty()
            && self.sweeping.is_empty()
    }

    pub(super) fn pause(&mut self, now: Time) {
        self.paused = Some(now.after(RETRY));
    }

    pub(super) fn save_header(&mut self) {
        self.table.touch_header();
        self.unsaved.insert(TABLE_CHUNK);
    }

    fn load(&mut self, context: &mut Context<'_>) {
        let next = match self.loading {
            Loading::Running | Loading::Corrupt { rereading: true } | Loading::Done => return,
            Loading::Wanted if !context.stored.holds(TABLE_CHUNK) => {
                // A clone saves its table before any data, so data without a table follows a flatten.
                if self.set.origin.is_clone() && context.stored.chunks().is_empty() {
                    self.table.assume_origin(self.set.origin);
                }
                self.loading = Loading::Done;
                return;
            }
            // Deleting every snapshot is the way out of a lost table.
            Loading::Corrupt { .. } if self.set.live.is_empty() && !self.set.origin.is_clone() => {
                self.loading = Loading::Done;
                self.is_stored = true;
                return self.save_header();
            }
            Loading::Wanted => Loading::Running,
            Loading::Corrupt { .. } => Loading::Corrupt { rereading: true },
        };
        if self.paused.is_none() && context.budget > 0 {
            self.loading = next;
            context.submit(Step::Load, Action::Read { extent: chunks_extent(TABLE_CHUNK, 1) });
        }
    }

    fn loaded(&mut self, now: Time, reply: &Reply, context: &Context<'_>) {
        let table = match reply {
            Reply::Data(payload) => Table::decode(&payload.data),
            Reply::Refused(Refusal::Corrupt) => None,
            _ => {
                self.loading = Loading::Wanted;
                return self.pause(now);
            }
        };
        if let Some(table) = table {
            self.table = table;
            self.loading = Loading::Done;
            self.is_stored = true;
            self.resume_replacements(context);
        } else {
            tracing::error!(segment = %self.segment, "the version table is corrupt");
            self.loading = Loading::Corrupt { rereading: false };
            self.paused = Some(now.after(SLOW_REPEAT));
        }
    }

    /// Applies the record to the table. A snapshot is added only during its cut, and removed only if the record
    /// says that it was deleted: after a metadata restore, the table knows better than the record.
    fn follow_record(&mut self, context: &Context<'_>) {
        self.is_behind = false;
        let mut changed = false;
        for &id in &self.set.deleted {
            changed |= self.table.remove_snapshot(id);
        }
        self.needs_pruning |= changed;
        // A predecessor may have removed the snapshot from the header, and nothing else.
        if self.needs_pruning && !self.set.deleted.is_empty() {
            self.blocks.schedule_pruning();
        }
        self.table.set_tentative(self.set.cut.filter(|cut| cut.is_preparing()).map(|cut| cut.id));
        if let Some(cut) = self.set.cut.filter(|cut| self.set.live.contains(&cut.id))
            && self.can_list(cut)
            && (!self.lists(cut) || self.is_preparing() || !context.stored.is_current())
        {
            // The header's entry is the marker. It commits after every write that the snapshot contains. A
            // prepared segment needs no marker if those writes are already committed.
            self.table.add_snapshot(cut.id, cut.segments);
            changed = true;
        }
        match (self.table.origin(), self.set.origin) {
            (Origin::Clone { .. }, Origin::Flattened) if self.is_stored => {
                self.table.assume_origin(Origin::Flattened);
                changed = true;
            }
            (Origin::Clone { .. }, Origin::Flattened) => self.table.assume_origin(Origin::Empty),
            (Origin::Empty, Origin::Clone { .. }) => self.table.assume_origin(Origin::Flattened),
            _ => {}
        }
        if changed {
            self.save_header();
        }
    }

    /// Whether the table lists the cut's snapshot, with its current number of segments.
    fn lists(&self, cut: Cut) -> bool {
        self.table.snapshots().get(&cut.id) == Some(&cut.segments)
    }

    fn can_list(&self, cut: Cut) -> bool {
        let listed = self.table.snapshots();
        self.failed_cut != Some(cut.id)
            && (listed.contains_key(&cut.id) || listed.len() < SNAPSHOTS_MAX)
    }

    fn unprepared_cut(&self) -> Option<Cut> {
        // A segment that was placed during the preparation has a count of 0, and joins when writes are held.
        let cut = self.set.cut.filter(|cut| cut.is_preparing() && cut.segments > 0)?;
        let is_current = self.loading == Loading::Done && !self.is_behind;
        (is_current && !self.lists(cut) && self.can_list(cut)).then_some(cut)
    }

    /// Adds a cut's snapshot to the table while writes continue. A table that is about to be written anyway does
    /// not wait for its turn, so that a restarted cut keeps the table that the abandoned one allocated.
    fn prepare(&mut self, context: &Context<'_>) {
        if let Some(cut) = self.unprepared_cut()
            && self.save.is_none()
            && (context.may_prepare || self.table.is_dirty())
        {
            self.table.add_snapshot(cut.id, cut.segments);
            self.unsaved.insert(PREPARATION);
        }
    }

    fn prune(&mut self, context: &Context<'_>) {
        self.needs_pruning = false;
        self.table.prune();
        let reserved = self.copying.values().flatten().copied();
        let used: BTreeSet<u32> = self.table.version_chunks().chain(reserved).collect();
        let stored = context.stored.chunks().into_iter();
        let versions = TABLE_CHUNK + 1..INDEX_CHUNKS.start;
        self.garbage
            .extend(stored.filter(|chunk| versions.contains(chunk) && !used.contains(chunk)));
    }

    fn start_save(&mut self, context: &mut Context<'_>) {
        if self.save.is_some() || !self.table.is_dirty() {
            return;
        }
        if std::mem::take(&mut self.clearing.is_next) {
            return;
        }
        let mut save = Save::new(self.table.take_dirty(), std::mem::take(&mut self.unsaved));
        if self.table.is_void() {
            save.drops = true;
            save.unanswered = 1;
            let extent = chunks_extent(TABLE_CHUNK, 1);
            context.submit(Step::Save, Action::Zero { extent, discard: true });
        } else {
            for &block in &save.blocks {
                context.submit(Step::Save, table_write(block, self.table.encode_block(block)));
            }
        }
        self.save = Some(save);
    }

    fn block_saved(&mut self, now: Time, step: Step, reply: Reply, context: &mut Context<'_>) {
        let Some(save) = &mut self.save else { return };
        match reply {
            Reply::Done(at) => save.last = save.last.max(at),
            Reply::Refused(refusal) => save.failure = Some(refusal),
            _ => save.failure = Some(Refusal::Failed),
        }
        save.unanswered -= 1;
        if save.unanswered > 0 {
            return;
        }
        if save.failure.is_none() && step == Step::Save && self.durability == Durability::Flush {
            save.unanswered = 1;
            return context.submit(Step::Flush, Action::Flush { acked: save.last });
        }
        let Some(Save { blocks, chunks, drops, last, failure, .. }) = self.save.take() else {
            return;
        };
        // A refused flush leaves the blocks in the log.
        self.is_stored |= step == Step::Flush;
        match failure {
            None => {
                self.is_stored = !drops;
                self.saved = last;
                if drops {
                    self.table = Table::default();
                    self.unsaved.clear();
                }
            }
            Some(Refusal::NoSpace) if !self.is_stored => self.abandon_table(),
            Some(_) => {
                self.table.touch(blocks);
                self.unsaved.extend(chunks);
                self.pause(now);
            }
        }
    }

    /// Gives up on a first header for which there is no space, and on the cut or copy-up that needed it.
    fn abandon_table(&mut self) {
        let origin = self.table.origin();
        self.table = Table::default();
        self.table.assume_origin(origin);
        self.unsaved.clear();
        self.failed_cut = self.set.cut.map(|cut| cut.id);
        self.hold = None;
        self.refused.insert(TABLE_CHUNK, Refusal::NoSpace);
    }

    fn start_sweep(&mut self, context: &mut Context<'_>) {
        if !self.sweeping.is_empty() {
            return;
        }
        let Some(first) = self.garbage.pop_first() else { return };
        let mut count = 1;
        while count < SWEEP_MAX && self.garbage.remove(&(first + count)) {
            count += 1;
        }
        self.sweeping = first..first + count;
        let extent = chunks_extent(first, count);
        context.submit(Step::Sweep, Action::Zero { extent, discard: true });
    }

    /// Whether the metadata cluster has something to learn from the table.
    fn differs(&self) -> bool {
        let origins = (self.table.origin(), self.set.origin);
        let is_other = matches!(
            origins,
            (Origin::Clone { .. }, Origin::Empty) | (Origin::Flattened, Origin::Clone { .. })
        );
        self.set.cut.is_none()
            && (is_other
                || !self.set.deleted.is_empty()
                || !self.table.snapshots().keys().eq(&self.set.live))
    }

    fn report(&mut self, now: Time, context: &mut Context<'_>) {
        let is_due = |repeat| self.reported.is_none_or(|at| now.since(at) >= repeat);
        let volume = self.segment.volume.0;
        let index = self.segment.index;
        let blank = rpc::SnapshotReport { volume, index, ..Default::default() };
        let report = if let Some(cut) = self.set.cut {
            let no_space = self.failed_cut == Some(cut.id);
            let prepared = cut.is_preparing();
            let is_marked = self.is_synced() && self.lists(cut) && !self.is_preparing();
            let repeat = if prepared { SLOW_REPEAT } else { CUT_REPEAT };
            ((no_space || is_marked) && is_due(repeat)).then_some(rpc::SnapshotReport {
                cut: cut.id,
                no_space,
                prepared,
                ..blank
            })
        } else if is_due(SLOW_REPEAT) && self.is_settled() && self.differs() {
            let listed = |(&id, &segments)| rpc::SnapshotCut { id, segments, hold_ms: 0 };
            let snapshots = self.table.snapshots().iter().map(listed).collect();
            let revision = self.revision.0;
            let origin = Some(self.table.origin().into());
            Some(rpc::SnapshotReport { revision, snapshots, origin, ..blank })
        } else {
            None
        };
        if report.is_some() {
            self.reported = Some(now);
            context.report = report;
        }
    }
}
