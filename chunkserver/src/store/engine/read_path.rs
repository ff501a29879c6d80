//! Assembles reads from the overlay, the block cache and the slots.
//!
//! A read sees everything applied before it was issued, and blocks from disk may be newer. However, overlay
//! sectors may only be patched over the block version they were written against; otherwise an older sector
//! could hide a newer one.
//!
//! A copy that has not been destaged is read from its source's slot, at exactly the version that it copied. If that
//! fails, the read waits for the round that gives the copy a row of its own.

use tidewater_proto::{entry::Payload, geometry::Extent, ids::ReplicaId};

use super::{
    Completion, Contents, Destaging, Failure, Journal, Moves, ReadError, Reads,
    pending_read::{PendingRead, ReadMode},
};
use crate::store::{
    destage::Fault,
    overlay::{Look, look},
    read::reader::{Found, Job, Report, Run},
};

/// Attempts before a checksum mismatch counts as corruption. Destaging may have just moved the block.
const ATTEMPTS_MAX: u32 = 4;

/// Starts, retries and completes reads.
pub(crate) struct ReadHandler<'a> {
    pub(super) reads: &'a mut Reads,
    pub(super) contents: &'a Contents,
    pub(super) moves: &'a Moves,
    pub(super) journal: &'a Journal,
    pub(super) destaging: &'a mut Destaging,
}

impl ReadHandler<'_> {
    /// Reads `extent`. Returns the data if no I/O is needed; otherwise a completion with `tag` follows.
    /// `aside` selects background priority.
    pub(crate) fn read(
        &mut self,
        replica: ReplicaId,
        extent: Extent,
        aside: bool,
        tag: u64,
    ) -> Option<Payload> {
        if !aside {
            self.reads.note_client_read(self.journal.last_ticket());
        }
        let mode = if aside { ReadMode::Background } else { ReadMode::Plain };
        self.begin_read(PendingRead::new(replica, extent, mode, tag))
    }

    /// Like [`read`](Self::read), but bypasses the block cache, where a hit would mask corruption on the device.
    pub(crate) fn read_uncached(
        &mut self,
        replica: ReplicaId,
        extent: Extent,
        aside: bool,
        tag: u64,
    ) -> Option<Payload> {
        let mode = if aside { ReadMode::Background } else { ReadMode::Plain };
        let reading = PendingRead::new(replica, extent, mode, tag);
        self.begin_read(PendingRead { uses_cache: false, ..reading })
    }

    /// Reads full blocks, marking corrupt ones as [lost](Payload::is_lost) instead of failing.
    pub(crate) fn read_lossy(
        &mut self,
        replica: ReplicaId,
        extent: Extent,
        tag: u64,
    ) -> Option<Payload> {
        self.begin_read(PendingRead::new(replica, extent, ReadMode::Lossy, tag))
    }

    fn begin_read(&mut self, mut reading: PendingRead) -> Option<Payload> {
        let jobs = self.reads.look_up(self.contents, &mut reading);
        if jobs.is_empty() {
            return Some(reading.assemble());
        }
        self.reads.issue(self.contents, self.moves, reading, jobs);
        None
    }

    /// Adds a finished job to its read. An error is fatal for the store.
    pub(super) fn read_done(
        &mut self,
        report: Report,
        out: &mut Vec<Completion>,
    ) -> Result<(), Failure> {
        let Some(report) = self.reads.settle_pieces(self.contents, report) else { return Ok(()) };
        let Report { job, found, row } = report;
        let changed = self.contents.changed(job.replica, job.chunk);
        let is_current = row.as_ref().is_some_and(|row| changed == Some(row.changed));
        let found = match found {
            // A block being destaged briefly differs from its row, so retry before reporting it lost.
            Found::Blocks(runs) if job.lossy && !(is_current && self.are_below(&job, &runs)) => {
                Found::Mismatch
            }
            found => found,
        };
        match (&found, row) {
            (Found::Blocks(runs), Some(row)) if is_current => {
                self.reads.keep(self.contents, &job, runs);
                let reading = self.reads.pending(job.id);
                if reading.is_some_and(|read| read.mode == ReadMode::Plain && read.uses_cache) {
                    self.destaging.defragment(&job, &row, runs);
                    self.reads.set_row(job.replica, job.chunk, Some(row));
                }
            }
            (Found::Mismatch, _) => self.reads.set_row(job.replica, job.chunk, None),
            _ => {}
        }
        let Some(reading) = self.reads.pending(job.id) else { return Ok(()) };
        reading.waiting -= 1;
        let mut outcome = Ok(());
        match found {
            Found::Blocks(runs) => reading.fill(job.target.unwrap_or(job.chunk), runs),
            Found::Moved | Found::Mismatch if job.target.is_some() => {
                reading.again = true;
                reading.awaits_copy = true;
            }
            Found::Moved => {
                reading.again = true;
                // The catalog has a newer row. Wait for the destager's report unless it has already arrived.
                reading.parked |= changed == job.exactly;
            }
            Found::Mismatch => {
                reading.again = true;
                reading.attempts += 1;
            }
            // Fail the store. The next start finds the catalog damage and abandons the affected replicas.
            Found::Failed(Fault::Catalog(error)) => {
                reading.failed = Some(ReadError::OutOfService);
                outcome = Err(Failure::Catalog(error));
            }
            Found::Failed(fault) => reading.failed = Some(ReadError::Failed(fault)),
        }
        // Never park on a failed store: no destager report would wake the read.
        let is_parked = reading.again
            && reading.parked
            && reading.failed.is_none()
            && !self.destaging.has_failed();
        if reading.waiting == 0 && !is_parked {
            self.conclude(job.id, out);
        }
        outcome
    }

    /// Whether the overlay replaces none of the corrupt blocks in `runs`.
    fn are_below(&self, job: &Job, runs: &[Run]) -> bool {
        let layers = self.contents.overlay().of_chunk(job.replica, job.chunk);
        let mut lost = runs.iter().filter(|run| run.lost);
        lost.all(|run| matches!(look(layers, run.first), Look::Below(_)))
    }

    /// Whether a read must wait until a copy is destaged. Damage waits too, because block repair needs the source and
    /// the target to have separate rows.
    fn needs_round(&self, reading: &PendingRead) -> bool {
        let is_blocked = match &reading.failed {
            Some(error) => error.is_of_these_bytes(),
            None => reading.awaits_copy || reading.again && reading.attempts >= ATTEMPTS_MAX,
        };
        is_blocked
            && !self.destaging.has_failed()
            && self.contents.is_readable(reading.replica)
            && self.contents.has_copy(reading.replica, reading.extent)
    }

    fn conclude(&mut self, id: u64, out: &mut Vec<Completion>) {
        let Some(mut reading) = self.reads.take_pending(id) else { return };
        if self.needs_round(&reading) {
            reading.failed = None;
            reading.attempts = 0;
            reading.again = true;
            reading.awaits_copy = true;
            return self.reads.await_round(reading);
        }
        let tag = reading.tag;
        let is_waiting = reading.parked || reading.awaits_copy;
        let result = match reading.failed.take() {
            Some(error) => Err(error),
            // The rows may have been deleted before the lookup, and missing rows would read as zeroes.
            None if !self.contents.is_readable(reading.replica) => Err(ReadError::Gone),
            None if !reading.again => Ok(reading.assemble()),
            None if reading.attempts >= ATTEMPTS_MAX => Err(ReadError::Corrupt),
            None if self.destaging.has_failed() && is_waiting => Err(ReadError::OutOfService),
            None => {
                reading.again = false;
                reading.parked = false;
                reading.awaits_copy = false;
                reading.blocks.clear();
                reading.together = None;
                let Some(payload) = self.begin_read(reading) else { return };
                Ok(payload)
            }
        };
        out.push(Completion::Read { tag, result });
    }

    /// Retries the reads that found a newer chunk version than the in-memory index had, and resumes those that waited for a
    /// promotion.
    pub(super) fn retry_parked(&mut self, out: &mut Vec<Completion>) {
        self.reads.resume_joined(self.contents, self.moves);
        for id in self.reads.parked() {
            self.conclude(id, out);
        }
    }
}
