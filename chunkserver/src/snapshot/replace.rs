//! Copies up, overwrites and clears whole chunks that a clone inherits, in a segment that has no inherited map. Such
//! a segment is below feature level 4, or only clients of earlier releases have written to it.
//!
//! An overwrite or a clear takes effect in a single log entry, which carries the client's operation id. Any prefix of the
//! log therefore has the old contents and accepts a retry, or has the new contents and deduplicates it.
//!
//! | request | deciding entry | completed by |
//! | --- | --- | --- |
//! | overwrite | the write itself, because a stored chunk is never inherited | setting the chunk's bit |
//! | clear | a header with the chunks' bits set | zeroing the range that the header names, if any |
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

use std::ops::Range;

use tidewater_proto::{
    entry::Payload,
    geometry::Extent,
    peer::{Action, Reply},
};

use super::{
    Context, SegmentSnapshots, Step, Verdict, chunks_extent,
    gate::refuse,
    is_zero,
    segment::{Save, table_write},
    table::TABLE_CHUNK,
};
use crate::replica::Time;

/// The clear in progress. A segment runs one at a time, because the header names one range.
#[derive(Debug, Default)]
pub(super) struct Clearing {
    /// No request may use these chunks until the clear is complete.
    pub(super) chunks: Range<u32>,
    is_zeroing: bool,
    /// A clear waits for the current round of table writes, and may start the next.
    pub(super) is_next: bool,
}

impl SegmentSnapshots {
    /// Whether a request on `extent` must wait for a clear.
    pub(crate) fn is_clearing(&self, extent: Extent) -> bool {
        let cleared = &self.clearing.chunks;
        let asked = extent.chunks();
        cleared.start < asked.end && asked.start < cleared.end
    }

    /// Judges a write of `data`, or a zeroing, of whole chunks, some of them inherited.
    pub(super) fn judge_replacement(
        &mut self,
        extent: Extent,
        data: Option<&Payload>,
        context: &mut Context<'_>,
    ) -> Verdict {
        let chunks = extent.chunks();
        if !context.may_replace {
            return Verdict::Answer(Reply::Inherited);
        }
        if let Some(refusal) = self.refused.get(&TABLE_CHUNK) {
            return refuse(refusal.clone());
        }
        match self.preserve_shared(extent, true, context) {
            Verdict::Pass if context.has_room => {}
            Verdict::Pass => return Verdict::Wait,
            other => return other,
        }
        // A chunk of zeroes might be transferred as a hole, and so would not count as stored.
        match data.filter(|data| !is_zero(data)) {
            None => self.start_clear(chunks, context),
            Some(_) if !self.is_stored => {
                self.save_header();
                Verdict::Wait
            }
            Some(data) => {
                self.copying.insert(chunks.start, None);
                let write = Action::Write { extent, data: data.clone() };
                Verdict::Substitute(Step::Overwrite { chunk: chunks.start }, write)
            }
        }
    }

    /// Starts to copy up an inherited chunk. `data` is all of it, or any zeroes if it is a hole.
    pub(super) fn copy_up_chunk(&mut self, chunk: u32, data: &Payload, context: &mut Context<'_>) {
        if !self.is_stored {
            self.save_header();
        } else if is_zero(data) {
            // An inherited chunk is never stored, so it is already a hole.
            self.take_ownership(chunk);
        } else if self.may_copy(context) {
            self.copying.insert(chunk, None);
            let write = Action::Write { extent: chunks_extent(chunk, 1), data: data.clone() };
            context.submit(Step::CopyUp { chunk }, write);
        }
    }

    pub(super) fn chunk_copied_up(&mut self, now: Time, chunk: u32, reply: Reply) {
        if !matches!(reply, Reply::Done(_)) {
            return self.copy_failed(now, chunk, reply);
        }
        self.copying.remove(&chunk);
        self.take_ownership(chunk);
    }

    /// Starts a round of table writes whose header is the client's. The table changes only once the replica has
    /// accepted that header.
    fn start_clear(&mut self, chunks: Range<u32>, context: &mut Context<'_>) -> Verdict {
        if !self.clearing.chunks.is_empty() {
            return Verdict::Wait;
        }
        self.clearing.is_next = self.save.is_some();
        if self.clearing.is_next {
            return Verdict::Wait;
        }
        self.clearing.chunks = chunks.clone();
        self.table.touch_header();
        self.unsaved.insert(chunks.start);
        let save = Save::new(self.table.take_dirty(), std::mem::take(&mut self.unsaved));
        for &block in save.blocks.range(1..) {
            context.submit(Step::Save, table_write(block, self.table.encode_block(block)));
        }
        self.save = Some(save);
        Verdict::Substitute(Step::Clear, table_write(0, self.table.cleared_header(chunks)))
    }

    /// Completes the overwrites and the clear that a predecessor has committed.
    pub(super) fn resume_replacements(&mut self, context: &Context<'_>) {
        if context.stored.inherited().is_installed() {
            return;
        }
        self.clearing.chunks = self.table.zeroing();
        for chunk in context.stored.chunks() {
            if chunk < TABLE_CHUNK && self.table.inherits(chunk) {
                self.take_ownership(chunk);
            }
        }
    }

    pub(super) fn advance_clear(&mut self, context: &mut Context<'_>) {
        let Clearing { chunks, is_zeroing, .. } = &self.clearing;
        if chunks.is_empty() || *is_zeroing || self.is_saving(chunks.start) {
            return;
        }
        let due = self.table.zeroing();
        if due.is_empty() {
            self.clearing.chunks = 0..0;
        } else if self.paused.is_none() {
            self.clearing.is_zeroing = true;
            let extent = chunks_extent(due.start, due.len() as u32);
            context.submit(Step::Zero, Action::Zero { extent, discard: true });
        }
    }

    pub(super) fn zeroed(&mut self, now: Time, reply: &Reply) {
        self.clearing.is_zeroing = false;
        if matches!(reply, Reply::Done(_)) {
            // Later writes wait for this header, or a successor would zero them too.
            self.table.end_zeroing();
            self.unsaved.insert(self.clearing.chunks.start);
        } else {
            self.pause(now);
        }
    }

    pub(super) fn overwritten(&mut self, chunk: u32, reply: &Reply) {
        self.copying.remove(&chunk);
        if matches!(reply, Reply::Done(_)) {
            self.take_ownership(chunk);
        }
    }

    /// Sets the bit of a chunk. No change to the chunk passes until the bit is committed.
    fn take_ownership(&mut self, chunk: u32) {
        self.table.set_own(chunk);
        self.unsaved.insert(chunk);
    }
}
