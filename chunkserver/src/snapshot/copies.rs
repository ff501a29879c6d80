//! Preserves whole chunks as versions.
//!
//! One entry without payload makes each replica copy the chunk. The table's record and the client's change follow as soon
//! as their predecessor is sequenced, because a replica moves no data only if it destages the copy together with the
//! overwrite. If the replica refuses that entry, the primary reads the chunk, writes it, and waits for the record to commit.
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

use std::collections::BTreeSet;

use tidewater_proto::peer::{Action, Refusal, Reply};

use super::{Area, Context, Step, Stored, chunks_extent, is_zero, table::Table, table_store::Edit};
use crate::replica::Time;

/// The copy of a live chunk for the snapshots up to `upto`.
#[derive(Clone, Copy, Debug)]
pub(super) struct Job {
    pub(super) chunk: u32,
    pub(super) upto: u64,
}

impl Job {
    fn is_useful(self, table: &Table) -> bool {
        // A cut voids the copy. A write to preserved blocks may have been sequenced after the chunk was copied, and the
        // new snapshot would lack it.
        let is_void = table.newest() > Some(self.upto);
        !is_void && table.is_shared(self.chunk)
    }

    fn submit_read(self, context: &mut Context<'_>) {
        let read = Action::Read { extent: chunks_extent(self.chunk, 1) };
        context.submit(Step::Read { chunk: self.chunk, upto: self.upto }, read);
    }
}

#[derive(Clone, Copy, Debug)]
enum Method {
    CopyEntry,
    ReadAndWrite,
}

#[derive(Debug, Default)]
pub(super) struct ChunkCopies {
    /// The live chunks that are being copied. Client changes to these chunks must wait.
    running: BTreeSet<u32>,
    /// The jobs that wait for [`advance`](Self::advance).
    queued: Vec<(Job, Method)>,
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

    /// Queues a copy without payload. It starts after the pass over the waiting requests, because the shard needs all
    /// of them to decide whether the copy may use the metadata reserve.
    pub(super) fn queue(&mut self, job: Job) {
        self.begin(job.chunk);
        self.queued.push((job, Method::CopyEntry));
    }

    pub(super) fn advance(&mut self, now: Time, area: &mut Area, context: &mut Context<'_>) {
        for (job, method) in std::mem::take(&mut self.queued) {
            match method {
                _ if !job.is_useful(area.store.table()) => self.end(job.chunk),
                Method::CopyEntry => self.submit_copy(now, job, area, context),
                Method::ReadAndWrite if context.budget > 0 => job.submit_read(context),
                Method::ReadAndWrite => self.queued.push((job, method)),
            }
        }
    }

    fn submit_copy(&mut self, now: Time, job: Job, area: &mut Area, context: &mut Context<'_>) {
        let Some(to) = area.allocator.reserve_version(area.store.table()) else {
            return self.fail(now, job.chunk, Reply::Refused(Refusal::NoSpace), area);
        };
        let step = Step::Copy { chunk: job.chunk, upto: job.upto, to };
        context.submit(step, Action::Copy { from: job.chunk, to });
    }

    /// Handles the reply to [`Step::Copy`].
    pub(super) fn copied(
        &mut self,
        now: Time,
        job: Job,
        to: u32,
        reply: Reply,
        area: &mut Area,
        stored: &dyn Stored,
    ) {
        match reply {
            Reply::Done(_) => {
                self.record(job, Some(to), Edit::Copy(job.chunk), area);
                return area.allocator.release_version(to, area.store.table());
            }
            // Fall back to reading and writing. `Differs` means that some replica may lack the chunk, because it is coded or a
            // transfer is running. After `NoSpace`, the read may show that the chunk is all zeroes, and so needs no space.
            Reply::Differs | Reply::Refused(Refusal::NoSpace) => {
                self.queued.push((job, Method::ReadAndWrite));
            }
            _ => self.fail(now, job.chunk, reply, area),
        }
        area.allocator.cancel_version(to, area.store.table(), stored);
    }

    /// Handles the reply to [`Step::Read`].
    pub(super) fn read(
        &mut self,
        now: Time,
        job: Job,
        reply: Reply,
        area: &mut Area,
        context: &mut Context<'_>,
    ) {
        let Reply::Data(data) = reply else { return self.fail(now, job.chunk, reply, area) };
        if is_zero(&data) {
            return self.record(job, None, Edit::Chunk(job.chunk), area);
        }
        let Some(to) = area.allocator.reserve_version(area.store.table()) else {
            return self.fail(now, job.chunk, Reply::Refused(Refusal::NoSpace), area);
        };
        let step = Step::Preserve { chunk: job.chunk, upto: job.upto, to };
        context.submit(step, Action::Write { extent: chunks_extent(to, 1), data });
    }

    /// Handles the reply to [`Step::Preserve`].
    pub(super) fn written(&mut self, now: Time, job: Job, to: u32, reply: Reply, area: &mut Area) {
        if matches!(reply, Reply::Done(_)) {
            self.record(job, Some(to), Edit::Chunk(job.chunk), area);
        } else {
            self.fail(now, job.chunk, reply, area);
        }
        area.allocator.release_version(to, area.store.table());
    }

    /// Lists a sequenced copy in the table, if a snapshot can still use it. `to` is `None` for a chunk of zeroes.
    fn record(&mut self, job: Job, to: Option<u32>, edit: Edit, area: &mut Area) {
        self.end(job.chunk);
        if job.is_useful(area.store.table()) {
            area.store.edit(edit).preserve(job.chunk, to, false);
        }
    }

    fn fail(&mut self, now: Time, chunk: u32, reply: Reply, area: &mut Area) {
        self.end(chunk);
        area.failures.fail_chunk(now, chunk, reply);
    }

    fn begin(&mut self, chunk: u32) {
        let is_new = self.running.insert(chunk);
        assert!(is_new, "INV-PRESERVE: chunk {chunk} has one copy at a time");
    }

    fn end(&mut self, chunk: u32) {
        let was_running = self.running.remove(&chunk);
        assert!(was_running, "INV-PRESERVE: changes to chunk {chunk} wait throughout its copy");
    }
}
