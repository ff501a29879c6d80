//! Preserves whole chunks as versions.
//!
//! The primary reads the chunk, writes it to the snapshot area and then records it in the table.
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

use std::collections::BTreeSet;

use tidewater_proto::peer::{Action, Refusal, Reply};

use super::{Area, Context, Step, chunks_extent, is_zero, table_store::Edit};
use crate::replica::Time;

/// The live chunks that are being copied. No change to them may pass.
#[derive(Debug, Default)]
pub(super) struct ChunkCopies {
    running: BTreeSet<u32>,
}

impl ChunkCopies {
    pub(super) fn len(&self) -> usize {
        self.running.len()
    }

    pub(super) fn is_idle(&self) -> bool {
        self.running.is_empty()
    }

    pub(super) fn contains(&self, chunk: u32) -> bool {
        self.running.contains(&chunk)
    }

    /// Starts to read `chunk` for the snapshots up to `upto`.
    pub(super) fn start_read(&mut self, chunk: u32, upto: u64, context: &mut Context<'_>) {
        let is_new = self.running.insert(chunk);
        assert!(is_new, "INV-PRESERVE: chunk {chunk} has one copy at a time");
        let read = Action::Read { extent: chunks_extent(chunk, 1) };
        context.submit(Step::Read { chunk, upto }, read);
    }

    /// Handles the reply to [`Step::Read`].
    pub(super) fn read(
        &mut self,
        now: Time,
        chunk: u32,
        upto: u64,
        reply: Reply,
        area: &mut Area,
        context: &mut Context<'_>,
    ) {
        let Reply::Data(data) = reply else { return self.fail(now, chunk, reply, area) };
        if is_zero(&data) {
            return self.record(chunk, upto, None, area);
        }
        let Some(to) = area.allocator.reserve_version(area.store.table()) else {
            return self.fail(now, chunk, Reply::Refused(Refusal::NoSpace), area);
        };
        let extent = chunks_extent(to, 1);
        context.submit(Step::Preserve { chunk, upto, to }, Action::Write { extent, data });
    }

    /// Handles the reply to [`Step::Preserve`].
    pub(super) fn written(
        &mut self,
        now: Time,
        chunk: u32,
        upto: u64,
        to: u32,
        reply: Reply,
        area: &mut Area,
    ) {
        if matches!(reply, Reply::Done(_)) {
            self.record(chunk, upto, Some(to), area);
        } else {
            self.fail(now, chunk, reply, area);
        }
        area.allocator.release_version(to, area.store.table());
    }

    /// Lists a finished copy in the table, if a snapshot can still use it. `to` is `None` for a chunk of zeroes.
    fn record(&mut self, chunk: u32, upto: u64, to: Option<u32>, area: &mut Area) {
        self.end(chunk);
        let table = area.store.table();
        // A cut voids the copy. A write to preserved blocks may have been sequenced after the chunk was copied, and the
        // new snapshot would lack it.
        let is_void = table.newest() > Some(upto);
        if !is_void && table.is_shared(chunk) {
            area.store.edit(Edit::Chunk(chunk)).preserve(chunk, to, false);
        }
    }

    fn fail(&mut self, now: Time, chunk: u32, reply: Reply, area: &mut Area) {
        self.end(chunk);
        area.failures.fail_chunk(now, chunk, reply);
    }

    fn end(&mut self, chunk: u32) {
        let was_running = self.running.remove(&chunk);
        assert!(was_running, "INV-PRESERVE: changes to chunk {chunk} wait throughout its copy");
    }
}
