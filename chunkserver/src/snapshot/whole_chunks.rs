//! Copies up whole chunks that a clone inherits, in a segment that has no inherited map. A segment gets that map only
//! when a client changes an inherited chunk or copies up part of one, so stored and new clones alike may lack it.
//!
//! Primaries up to release 0.4.0 also overwrite and clear whole chunks in such a segment. Each of those requests takes
//! effect in a single log entry, and a successor completes it, whatever its own release.
//!
//! | request | deciding entry | completed by |
//! | --- | --- | --- |
//! | overwrite | the write itself, because a stored chunk is never inherited | setting the chunk's bit |
//! | clear | a header with the chunks' bits set | zeroing the range that the header names, if any |
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

use std::{collections::BTreeSet, ops::Range};

use tidewater_proto::{
    entry::Payload,
    geometry::Extent,
    peer::{Action, Reply},
};

use super::{
    Area, Context, Step, Stored, chunks_extent, is_zero,
    table::TABLE_CHUNK,
    table_store::{Edit, TableStore},
};
use crate::replica::Time;

/// The requests in progress that end the inheritance of whole chunks.
#[derive(Debug, Default)]
pub(super) struct ChunkInheritance {
    /// The chunks that are being copied up.
    writing: BTreeSet<u32>,
    /// The chunks of a predecessor's unfinished clear. No request may use them.
    clearing: Range<u32>,
    is_zeroing: bool,
}

/// Sets the bit of a chunk. No change to the chunk passes until the bit is committed.
fn take_ownership(chunk: u32, store: &mut TableStore) {
    store.edit(Edit::Chunk(chunk)).set_own(chunk);
}

impl ChunkInheritance {
    pub(super) fn is_idle(&self) -> bool {
        self.writing.is_empty() && !self.has_clear()
    }

    pub(super) fn writes(&self) -> usize {
        self.writing.len()
    }

    pub(super) fn is_writing(&self, chunk: u32) -> bool {
        self.writing.contains(&chunk)
    }

    pub(super) fn is_busy(&self, chunk: u32) -> bool {
        self.is_writing(chunk) || self.clearing.contains(&chunk)
    }

    pub(super) fn has_clear(&self) -> bool {
        !self.clearing.is_empty()
    }

    pub(super) fn is_clearing(&self, extent: Extent) -> bool {
        let asked = extent.chunks();
        self.clearing.start < asked.end && asked.start < self.clearing.end
    }

    /// Starts to copy up an inherited chunk. `data` is all of it, or any zeroes if it is a hole.
    pub(super) fn copy_up(
        &mut self,
        chunk: u32,
        data: &Payload,
        may_write: bool,
        store: &mut TableStore,
        context: &mut Context<'_>,
    ) {
        assert!(store.table().inherits(chunk), "INV-INHERIT: a copy-up replaces no own chunk");
        if !store.is_stored() {
            store.save_header();
        } else if is_zero(data) {
            // An inherited chunk is never stored, so it is already a hole.
            take_ownership(chunk, store);
        } else if may_write {
            self.start_write(chunk, store);
            let write = Action::Write { extent: chunks_extent(chunk, 1), data: data.clone() };
            context.submit(Step::CopyUp { chunk }, write);
        }
    }

    fn start_write(&mut self, chunk: u32, store: &TableStore) {
        assert!(store.is_stored(), "INV-INHERIT: a clone stores its table before any data");
        assert!(!self.is_busy(chunk), "INV-INHERIT: one request at a time takes over a chunk");
        self.writing.insert(chunk);
    }

    pub(super) fn written(&mut self, chunk: u32, is_done: bool, store: &mut TableStore) {
        self.writing.remove(&chunk);
        if is_done {
            take_ownership(chunk, store);
        }
    }

    /// Completes the overwrites and the clear that a predecessor has committed.
    pub(super) fn resume(&mut self, store: &mut TableStore, stored: &dyn Stored) {
        if stored.inherited().is_installed() {
            return;
        }
        self.clearing = store.table().zeroing();
        for chunk in stored.chunks() {
            if chunk < TABLE_CHUNK && store.table().inherits(chunk) {
                take_ownership(chunk, store);
            }
        }
    }

    /// Once a clear's header is committed, zeroes the range that it names, or ends the clear.
    pub(super) fn advance(&mut self, area: &Area, context: &mut Context<'_>) {
        if !self.has_clear()
            || self.is_zeroing
            || area.store.is_saving(Edit::Chunk(self.clearing.start))
        {
            return;
        }
        let due = area.store.table().zeroing();
        if due.is_empty() {
            self.clearing = 0..0;
        } else if !area.failures.is_paused() {
            self.is_zeroing = true;
            let extent = chunks_extent(due.start, due.len() as u32);
            context.submit(Step::Zero, Action::Zero { extent, discard: true });
        }
    }

    pub(super) fn zeroed(&mut self, now: Time, reply: &Reply, area: &mut Area) {
        self.is_zeroing = false;
        if matches!(reply, Reply::Done(_)) {
            // Later writes wait for this header, or a successor would zero them too.
            area.store.edit(Edit::Chunk(self.clearing.start)).end_zeroing();
        } else {
            area.failures.pause(now);
        }
    }
}
