//! Loads the version table, and saves its edits in rounds.
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

use std::{collections::BTreeSet, time::Duration};

use tidewater_proto::{
    entry::Payload,
    geometry::Extent,
    ids::{Position, SegmentId},
    peer::{Action, Refusal, Reply},
    record::Durability,
    snapshot::{Origin, SnapshotSet},
};

use super::{
    BLOCKS, Context, Step, chunks_extent,
    failures::Failures,
    table::{IndexHeader, TABLE_CHUNK, Table},
};
use crate::replica::Time;

/// Interval between reads of a corrupt table.
const REREAD: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Loading {
    #[default]
    Wanted,
    Running,
    /// No replica has an intact table. The read is repeated, because a replica with an intact table may come back.
    Corrupt {
        rereading: bool,
    },
    Done,
}

/// The subject of an edit, which determines the requests that wait until the edit is saved.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Edit {
    /// The snapshot list or the origin, on which every write depends.
    Header,
    /// The id of a cut being prepared, on which no write depends.
    Preparation,
    /// The size of the block index, on which only its next records depend.
    Index,
    /// A version or the inheritance of this live chunk, on which changes to the chunk depend.
    Chunk(u32),
    /// A version of this live chunk, created by [`Step::Copy`]. Changes to the chunk must follow the edit in the log, but
    /// need not wait for its commit.
    Copy(u32),
}

/// The reason why a round has not saved its edits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SaveError {
    /// The next round repeats the edits.
    Transient,
    /// There is no space to create the table, and the edits are undone.
    NoSpace,
}

/// One round of table writes. Rounds never overlap, so an older block cannot overwrite a newer one.
#[derive(Debug, Default)]
struct Round {
    blocks: BTreeSet<usize>,
    edits: BTreeSet<Edit>,
    /// The round drops the table instead of writing blocks.
    drops: bool,
    /// The round ends when its writes are sequenced, and not when they are committed.
    ends_early: bool,
    unanswered: usize,
    last: Position,
    failure: Option<Refusal>,
}

/// The table in memory, and how far the stored table lags behind it.
#[derive(Debug, Default)]
pub(super) struct TableStore {
    segment: SegmentId,
    table: Table,
    loading: Loading,
    /// The table's chunk exists in the log.
    is_stored: bool,
    /// The table has not been compared with the segment's current record.
    is_behind: bool,
    /// The edits that no round has picked up.
    unsaved: BTreeSet<Edit>,
    round: Option<Round>,
    /// The position of the last round that is known to be committed.
    saved: Position,
}

fn block_write(block: usize, data: Vec<u8>) -> Action<Payload> {
    let first = TABLE_CHUNK * BLOCKS + block as u32;
    let extent = Extent::of_blocks(first..first + 1);
    Action::Write { extent, data: Payload::new(extent, data.into()) }
}

impl TableStore {
    pub(super) fn new(segment: SegmentId) -> Self {
        Self { segment, is_behind: true, ..Self::default() }
    }

    pub(super) fn table(&self) -> &Table {
        &self.table
    }

    pub(super) fn loading(&self) -> Loading {
        self.loading
    }

    pub(super) fn saved(&self) -> Position {
        self.saved
    }

    pub(super) fn is_stored(&self) -> bool {
        self.is_stored
    }

    pub(super) fn has_round(&self) -> bool {
        self.round.is_some()
    }

    pub(super) fn is_saving(&self, edit: Edit) -> bool {
        self.unsaved.contains(&edit)
            || self.round.as_ref().is_some_and(|round| round.edits.contains(&edit))
    }

    /// Whether the table in memory reflects the record's snapshot list and origin.
    pub(super) fn is_current(&self) -> bool {
        self.loading == Loading::Done && !self.is_behind
    }

    /// Whether the committed table reflects the record's snapshot list and origin.
    pub(super) fn is_synced(&self) -> bool {
        self.is_current() && !self.is_saving(Edit::Header)
    }

    /// Like [`is_synced`](Self::is_synced), and the size of the block index is committed too.
    pub(super) fn is_index_synced(&self) -> bool {
        self.is_synced() && !self.is_saving(Edit::Index)
    }

    pub(super) fn is_idle(&self) -> bool {
        self.is_synced() && !self.table.is_dirty() && self.round.is_none()
    }

    /// Starts to read the table, if that is due.
    pub(super) fn load(
        &mut self,
        set: &SnapshotSet,
        failures: &Failures,
        context: &mut Context<'_>,
    ) {
        let next = match self.loading {
            Loading::Running | Loading::Corrupt { rereading: true } | Loading::Done => return,
            Loading::Wanted if !context.stored.holds(TABLE_CHUNK) => {
                // A clone saves its table before it stores any data. `follow` decides about one that has data but no table.
                if set.origin.is_clone() && context.stored.chunks().is_empty() {
                    self.table.assume_origin(set.origin);
                }
                self.loading = Loading::Done;
                return;
            }
            // A corrupt table is replaced once all snapshots are deleted and the segment is not a clone.
            Loading::Corrupt { .. } if set.live.is_empty() && !set.origin.is_clone() => {
                self.loading = Loading::Done;
                self.is_stored = true;
                return self.save_header();
            }
            Loading::Wanted => Loading::Running,
            Loading::Corrupt { .. } => Loading::Corrupt { rereading: true },
        };
        if !failures.is_paused() && context.budget > 0 {
            self.loading = next;
            context.submit(Step::Load, Action::Read { extent: chunks_extent(TABLE_CHUNK, 1) });
        }
    }

    pub(super) fn loaded(&mut self, now: Time, reply: &Reply, failures: &mut Failures) {
        assert_ne!(self.loading, Loading::Done, "INV-TABLE: a load never undoes an edit");
        let table = match reply {
            Reply::Data(payload) => Table::decode(&payload.data),
            Reply::Refused(Refusal::Corrupt) => None,
            _ => {
                self.loading = Loading::Wanted;
                return failures.pause(now);
            }
        };
        if let Some(table) = table {
            self.table = table;
            self.loading = Loading::Done;
            self.is_stored = true;
        } else {
            tracing::error!(segment = %self.segment, "the version table is corrupt");
            self.loading = Loading::Corrupt { rereading: false };
            failures.pause_until(now.after(REREAD));
        }
    }

    /// Lends the table for an edit. The caller must change a block, or no round would ever save the edit.
    pub(super) fn edit(&mut self, edit: Edit) -> &mut Table {
        assert_eq!(self.loading, Loading::Done, "INV-TABLE: only a loaded table is edited");
        self.unsaved.insert(edit);
        &mut self.table
    }

    pub(super) fn save_header(&mut self) {
        self.edit(Edit::Header).touch_header();
    }

    pub(super) fn set_index(&mut self, header: IndexHeader) {
        if self.table.index() == header {
            return;
        }
        if header.is_damaged() {
            tracing::error!(segment = %self.segment, "the block index of the snapshots is corrupt");
        }
        self.edit(Edit::Index).set_index(header);
    }

    /// Call this after every change to the snapshots in the segment's record.
    pub(super) fn mark_behind(&mut self) {
        self.is_behind = true;
    }

    /// Applies the deletions and the origin from the segment's record, and returns whether a snapshot was removed. A
    /// snapshot that the record does not mention stays, because after a metadata restore the table is newer than the
    /// record.
    pub(super) fn follow(&mut self, set: &SnapshotSet, context: &Context<'_>) -> bool {
        assert!(self.round.is_none(), "INV-TABLE: the snapshot list changes between rounds");
        self.is_behind = false;
        let mut has_removed = false;
        for &id in &set.deleted {
            has_removed |= self.table.remove_snapshot(id);
        }
        if has_removed {
            self.save_header();
        }
        self.table.set_tentative(set.cut.filter(|cut| cut.is_preparing()).map(|cut| cut.id));
        match (self.table.origin(), set.origin) {
            (own, Origin::Flattened) if own.is_clone() && self.is_stored => {
                self.table.assume_origin(Origin::Flattened);
                self.save_header();
            }
            (own, Origin::Flattened) if own.is_clone() => self.table.assume_origin(Origin::Empty),
            // Rebuilt metadata learns of the parent only after this segment's table was loaded.
            (Origin::Empty, recorded)
                if recorded.is_clone() && context.stored.chunks().is_empty() =>
            {
                self.table.assume_origin(set.origin);
            }
            // A salvaged replica may have lost its table, and the data that it inherits must not read as zeroes. This
            // is also right if the record is older than a flatten, because a segment that never had a table has only
            // zeroes in the parent.
            (Origin::Empty, recorded) if recorded.is_clone() && !self.is_stored => {
                self.table.assume_origin(set.origin);
                for chunk in (0..TABLE_CHUNK).filter(|&chunk| context.stored.holds(chunk)) {
                    self.table.set_own(chunk);
                }
                self.save_header();
            }
            // The table was created after a flatten, which restored metadata does not know.
            (Origin::Empty, recorded) if recorded.is_clone() => {
                self.table.assume_origin(Origin::Flattened);
            }
            _ => {}
        }
        has_removed
    }

    /// Removes the versions that no snapshot sees. No request waits for this edit.
    pub(super) fn prune(&mut self) {
        assert!(self.is_synced(), "INV-AREA: a deletion commits before its versions are freed");
        self.table.prune();
    }

    pub(super) fn is_round_due(&self) -> bool {
        self.round.is_none() && self.table.is_dirty()
    }

    pub(super) fn start_round(&mut self, context: &mut Context<'_>) {
        let mut round = self.next_round();
        if self.table.is_void() {
            round.drops = true;
            round.unanswered = 1;
            let extent = chunks_extent(TABLE_CHUNK, 1);
            context.submit(Step::Save, Action::Zero { extent, discard: true });
        } else {
            // Other edits lead to reports, replies or sweeps, which rely on their commit.
            let is_copy = |edit: &Edit| matches!(edit, Edit::Copy(_));
            round.ends_early = !round.edits.is_empty() && round.edits.iter().all(is_copy);
            let step = if round.ends_early { Step::Record } else { Step::Save };
            for &block in &round.blocks {
                assert!(block > 0 || step == Step::Save, "INV-TABLE: a header awaits its commit");
                context.submit(step, block_write(block, self.table.encode_block(block)));
            }
        }
        self.round = Some(round);
    }

    fn next_round(&mut self) -> Round {
        assert!(self.round.is_none(), "INV-TABLE: rounds never overlap");
        let blocks = self.table.take_dirty();
        let edits = std::mem::take(&mut self.unsaved);
        Round { unanswered: blocks.len(), blocks, edits, ..Round::default() }
    }

    /// Handles the reply to a step of the round. Only the last reply of a round can yield an error.
    pub(super) fn answered(
        &mut self,
        step: Step,
        reply: Reply,
        durability: Durability,
        context: &mut Context<'_>,
    ) -> Result<(), SaveError> {
        let round = self.round.as_mut().expect("INV-TABLE: a round lasts until its last reply");
        match reply {
            Reply::Done(at) => round.last = round.last.max(at),
            Reply::Refused(refusal) => round.failure = Some(refusal),
            _ => round.failure = Some(Refusal::Failed),
        }
        round.unanswered -= 1;
        if round.unanswered > 0 {
            return Ok(());
        }
        // With this durability, the reply to a write does not imply its commit.
        if round.failure.is_none() && step == Step::Save && durability == Durability::Flush {
            round.unanswered = 1;
            context.submit(Step::Flush, Action::Flush { acked: round.last });
            return Ok(());
        }
        // Even if the flush was refused, the table's blocks are already in the log.
        self.is_stored |= step == Step::Flush;
        self.end_round()
    }

    fn end_round(&mut self) -> Result<(), SaveError> {
        let round = self.round.take().expect("a round is running");
        match round.failure {
            None if round.ends_early => Ok(()),
            None => {
                self.is_stored = !round.drops;
                self.saved = round.last;
                if round.drops {
                    self.reset(Origin::Empty);
                }
                Ok(())
            }
            Some(Refusal::NoSpace) if !self.is_stored => {
                self.reset(self.table.origin());
                Err(SaveError::NoSpace)
            }
            Some(_) => {
                self.table.touch(round.blocks);
                self.unsaved.extend(round.edits);
                Err(SaveError::Transient)
            }
        }
    }

    fn reset(&mut self, origin: Origin) {
        self.table.reset(origin);
        self.unsaved.clear();
    }
}
