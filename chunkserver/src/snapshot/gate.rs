//! Decides when a client request may reach the replica, and first preserves what it would take from a snapshot.
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

use tidewater_proto::{
    entry::Payload,
    geometry::Extent,
    inherited::BlockSet,
    peer::{Action, Refusal, Reply},
};

use super::{
    Context, Probe, SegmentSnapshots, Step, Stored,
    blocks::{Need, Overwrite},
    chunks_extent, is_zero,
    segment::Loading,
    table::Source,
};
use crate::replica::Time;

/// Chunks of one segment that are copied at a time.
const COPIES_MAX: usize = 16;

/// What to do with a client request.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    /// Give it to the replica now. The verdict is void after any other call to the state machine.
    Pass,
    /// Ask again after the state machine has made progress.
    Wait,
    Answer(Reply),
    /// Submit this action instead, and pass its reply to [`SegmentSnapshots::probed`].
    Probe(Probe, Action<Payload>),
    /// Give this action to the replica now, under the request's operation id and token. Its reply goes both to the
    /// client and to [`SegmentSnapshots::done`].
    Substitute(Step, Action<Payload>),
}

pub(super) fn refuse(refusal: Refusal) -> Verdict {
    Verdict::Answer(Reply::Refused(refusal))
}

impl SegmentSnapshots {
    /// Whether reads of the live volume need no verdict.
    pub(crate) fn passes_reads(&self) -> bool {
        match self.loading {
            Loading::Done => !self.table.origin().is_clone(),
            Loading::Corrupt { .. } => !self.set.origin.is_clone(),
            Loading::Wanted | Loading::Running => false,
        }
    }

    /// Judges a request and starts the copies that it must wait for.
    pub(crate) fn judge(&mut self, action: &Action<Payload>, context: &mut Context<'_>) -> Verdict {
        match (action, self.loading) {
            (Action::Read { extent } | Action::Extents { extent }, _)
                if self.is_clearing(*extent) =>
            {
                Verdict::Wait
            }
            (Action::Flush { .. } | Action::Extents { .. }, _) => Verdict::Pass,
            (Action::Read { .. }, _) if self.passes_reads() => Verdict::Pass,
            (_, Loading::Corrupt { .. }) => refuse(Refusal::Corrupt),
            (_, Loading::Wanted | Loading::Running) => Verdict::Wait,
            (Action::Read { extent }, _) => self.judge_clone_read(*extent, context.stored),
            (
                &(Action::Write { extent, .. }
                | Action::Compare { extent, .. }
                | Action::Zero { extent, .. }),
                _,
            ) => {
                if !self.is_synced() || self.holds_writes() {
                    Verdict::Wait
                } else if self.inherits_any(extent, context.stored) {
                    self.judge_inherited_change(action, extent, context)
                } else {
                    self.preserve_shared(extent, matches!(action, Action::Zero { .. }), context)
                }
            }
            (Action::CopyUp { extent, data }, _) => self.judge_copy_up(*extent, data, context),
            (&Action::ReadSnapshot { snapshot, extent }, _) => {
                self.judge_snapshot_read(snapshot, extent, context.stored)
            }
            (&Action::MapSnapshot { snapshot, since, extent }, _) => {
                self.judge_map(snapshot, since, extent, context)
            }
        }
    }

    /// Must follow each pass over the waiting requests, so that a refusal does not outlive them.
    pub(crate) fn end_pass(&mut self) {
        self.refused.clear();
        self.blocks.end_pass();
    }

    /// Passes a change once no snapshot needs the present contents of its blocks.
    pub(super) fn preserve_shared(
        &mut self,
        extent: Extent,
        zeroes: bool,
        context: &mut Context<'_>,
    ) -> Verdict {
        if let Some((_, refusal)) = self.refused.range(extent.chunks()).next() {
            return refuse(refusal.clone());
        }
        if !self.preserve_inherited(extent, context.stored) {
            return refuse(Refusal::NoSpace);
        }
        let mut verdict = Verdict::Pass;
        for chunk in extent.chunks() {
            let blocks = BlockSet::within(chunk, extent.blocks());
            if self.is_busy(chunk) || self.blocks.is_pending(chunk, blocks) {
                verdict = Verdict::Wait;
                continue;
            }
            if !self.table.is_shared(chunk) {
                continue;
            }
            let inherited = self.inherited(chunk, context.stored.inherited());
            if inherited.is_empty() && !context.stored.holds(chunk) {
                if !zeroes {
                    self.record_version(chunk, None);
                    verdict = Verdict::Wait;
                }
                continue;
            }
            let follows_copy = chunk.checked_sub(1).is_some_and(|before| self.is_copied(before));
            let may_start = self.may_start(context);
            let change = Overwrite { chunk, blocks, inherited, zeroes, follows_copy, may_start };
            match self.blocks.require(change, &self.table, context) {
                Need::Nothing => continue,
                Need::Wait => {}
                // A version cannot record which of its blocks are inherited, so the client copies them up.
                Need::Version if !inherited.is_empty() => return Verdict::Answer(Reply::Inherited),
                Need::Version => self.start_copy(chunk, context),
                Need::Refusal(refusal) => return refuse(refusal),
            }
            verdict = Verdict::Wait;
        }
        verdict
    }

    /// Before `extent` is overwritten, records that the snapshots read its fully inherited chunks from the parent.
    /// Returns false if the table is full.
    fn preserve_inherited(&mut self, extent: Extent, stored: &dyn Stored) -> bool {
        let is_due = |&chunk: &u32| {
            self.inherited(chunk, stored.inherited()) == BlockSet::ALL
                && self.table.is_shared(chunk)
        };
        let due: Vec<u32> = extent.chunks().filter(is_due).collect();
        let free: Vec<u32> = self.free_chunks().take(due.len()).collect();
        if free.len() < due.len() {
            return false;
        }
        for (chunk, to) in due.into_iter().zip(free) {
            self.table.preserve(chunk, Some(to), true);
            self.unsaved.insert(chunk);
        }
        true
    }

    /// Whether the newest snapshot has a version of the chunk with data, or is about to get one.
    fn is_copied(&self, chunk: u32) -> bool {
        let source = self.table.newest().map(|newest| self.table.source(newest, chunk));
        self.copying.contains_key(&chunk)
            || matches!(source, Some(Source::Chunk(at)) if at != chunk)
    }

    pub(super) fn is_busy(&self, chunk: u32) -> bool {
        self.copying.contains_key(&chunk)
            || self.is_saving(chunk)
            || self.clearing.chunks.contains(&chunk)
    }

    /// The chunks of the snapshot area that a new version may use.
    fn free_chunks(&self) -> impl Iterator<Item = u32> {
        let is_free = |to: &u32| {
            !self.sweeping.contains(to) && !self.copying.values().any(|taken| *taken == Some(*to))
        };
        self.table.unused_chunks().filter(is_free)
    }

    pub(super) fn may_start(&self, context: &Context<'_>) -> bool {
        context.budget > 0 && self.paused.is_none()
    }

    pub(super) fn may_copy(&self, context: &Context<'_>) -> bool {
        self.may_start(context) && self.copying.len() < COPIES_MAX
    }

    fn start_copy(&mut self, chunk: u32, context: &mut Context<'_>) {
        if let Some(upto) = self.table.newest().filter(|_| self.may_copy(context)) {
            self.copying.insert(chunk, None);
            let read = Action::Read { extent: chunks_extent(chunk, 1) };
            context.submit(Step::Read { chunk, upto }, read);
        }
    }

    pub(super) fn chunk_read(
        &mut self,
        now: Time,
        (chunk, upto): (u32, u64),
        reply: Reply,
        context: &mut Context<'_>,
    ) {
        let Reply::Data(data) = reply else { return self.copy_failed(now, chunk, reply) };
        if is_zero(&data) {
            return self.end_copy((chunk, upto), None);
        }
        let Some(to) = self.free_chunks().next() else {
            return self.copy_failed(now, chunk, Reply::Refused(Refusal::NoSpace));
        };
        self.garbage.remove(&to);
        self.copying.insert(chunk, Some(to));
        let extent = chunks_extent(to, 1);
        context.submit(Step::Preserve { chunk, upto, to }, Action::Write { extent, data });
    }

    pub(super) fn chunk_preserved(&mut self, now: Time, copy: (u32, u64), to: u32, reply: Reply) {
        if matches!(reply, Reply::Done(_)) {
            self.end_copy(copy, Some(to));
        } else {
            // The target may have been garbage before it was reserved.
            self.garbage.insert(to);
            self.copy_failed(now, copy.0, reply);
        }
    }

    /// A cut voids the copy. A write to preserved blocks may have been sequenced after the chunk was read, and the new
    /// snapshot would lack it.
    fn end_copy(&mut self, (chunk, upto): (u32, u64), to: Option<u32>) {
        self.copying.remove(&chunk);
        if self.table.newest() > Some(upto) {
            self.garbage.extend(to);
        } else {
            self.record_version(chunk, to);
        }
    }

    fn record_version(&mut self, chunk: u32, to: Option<u32>) {
        if self.table.preserve(chunk, to, false) {
            self.unsaved.insert(chunk);
        } else {
            self.garbage.extend(to);
        }
    }

    pub(super) fn copy_failed(&mut self, now: Time, chunk: u32, reply: Reply) {
        self.copying.remove(&chunk);
        self.fail(now, chunk, reply);
    }

    /// Passes a permanent refusal on to the requests that wait for `chunk`, and pauses after any other.
    pub(super) fn fail(&mut self, now: Time, chunk: u32, reply: Reply) {
        if let Reply::Refused(refusal @ (Refusal::NoSpace | Refusal::Corrupt)) = reply {
            self.refused.insert(chunk, refusal);
        } else {
            self.pause(now);
        }
    }
}
