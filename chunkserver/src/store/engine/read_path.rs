//! Assembles reads from the overlay, the block cache and the slots.
//!
//! A read sees everything applied before it was issued, and blocks from disk may be newer. However, overlay
//! sectors may only be patched over the block version they were written against; otherwise an older sector
//! could hide a newer one.

use std::{ops::Range, sync::Arc};

use bytes::{Bytes, BytesMut};
use tidewater_proto::{
    checksum,
    entry::Payload,
    geometry::{BLOCK_BYTES, CHUNK_BLOCKS, Extent},
    ids::{ReplicaId, Sequence},
};

use super::{Completion, Failure, ReadError, Round, ShardStore};
use crate::store::{
    catalog::rows::ChunkRow,
    destage::Fault,
    device::Device,
    overlay::{ChunkOverlay, Generation, Look, Sectors, look, patch},
    read::reader::{Found, Job, Report, Run},
};

const BLOCK: usize = BLOCK_BYTES as usize;
/// Attempts before a checksum mismatch counts as corruption. Destaging may have just moved the block.
const ATTEMPTS_MAX: u32 = 4;
/// Maximum blocks in a short read. Short reads are cached, and run on the shard's thread if no other is in
/// flight.
const SHORT_BLOCKS_MAX: usize = 4;

/// Journal records after a client read during which further reads are expected.
const READING_RECORDS: u64 = 256;

/// A read in flight.
#[derive(Debug)]
pub(super) struct PendingRead {
    replica: ReplicaId,
    extent: Extent,
    tag: u64,
    mode: ReadMode,
    uses_cache: bool,
    attempts: u32,
    /// All blocks of the extent, in order.
    blocks: Vec<Block>,
    /// Data and checksums of all blocks, if a single run supplied them. Avoids a copy.
    together: Option<(Bytes, Vec<u64>)>,
    waiting: usize,
    again: bool,
    /// The read will be retried after the destager's next report.
    parked: bool,
    failed: Option<ReadError>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ReadMode {
    Plain,
    /// Lower priority than client reads.
    Background,
    /// Low priority, and corrupt blocks are marked as lost instead of failing the read.
    Lossy,
}

#[derive(Debug)]
enum Block {
    Known(Bytes, Option<u64>),
    Zero,
    Below(Option<Sectors>),
}

impl ShardStore {
    /// Reads `extent`. Returns the data if no I/O is needed; otherwise a completion with `tag` follows.
    /// `aside` selects background priority.
    pub fn read(
        &mut self,
        replica: ReplicaId,
        extent: Extent,
        aside: bool,
        tag: u64,
    ) -> Option<Payload> {
        if !aside {
            self.reading_until.0 = self.retention.last().0 + READING_RECORDS;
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

    /// Records that a client is waiting for a device to read `extent`.
    pub(crate) fn note_client_read(&self, replica: ReplicaId, extent: Extent) {
        let id = self.device_id(replica, extent.chunks().start);
        if let Some(device) = id.and_then(|id| self.store.device(id)) {
            device.note_client_read(extent.len() as usize);
        }
    }

    /// Reads full blocks, marking corrupt ones as [lost](Payload::is_lost) instead of failing.
    pub fn read_lossy(&mut self, replica: ReplicaId, extent: Extent, tag: u64) -> Option<Payload> {
        self.begin_read(PendingRead::new(replica, extent, ReadMode::Lossy, tag))
    }

    /// Reads the first block of each device to measure latency. On success the completion carries
    /// [`ReadError::Gone`].
    pub fn probe_devices(&mut self, tag: u64) {
        let extent = Extent::new(0, BLOCK_BYTES, BLOCK_BYTES).expect("a block");
        let reading = PendingRead::new(ReplicaId::default(), extent, ReadMode::Background, tag);
        let nothing = Job {
            id: 0,
            replica: ReplicaId::default(),
            chunk: 0,
            blocks: Vec::new(),
            exactly: None,
            lossy: false,
        };
        self.issue(reading, vec![nothing]);
    }

    /// Total length of the reads in flight.
    pub fn bytes_being_read(&self) -> u64 {
        self.reads.values().map(|reading| reading.extent.len()).sum()
    }

    fn begin_read(&mut self, mut reading: PendingRead) -> Option<Payload> {
        let jobs = self.look_up(&mut reading);
        if jobs.is_empty() {
            return Some(reading.assemble());
        }
        self.issue(reading, jobs);
        None
    }

    fn issue(&mut self, mut reading: PendingRead, jobs: Vec<Job>) {
        self.next_read += 1;
        reading.waiting = jobs.len();
        let (alone, aside) = (self.reads.is_empty(), reading.mode != ReadMode::Plain);
        let uses_cache = reading.uses_cache;
        self.reads.insert(self.next_read, reading);
        for job in jobs {
            let job = Job { id: self.next_read, ..job };
            if aside {
                self.aside.give(job);
                continue;
            }
            let buffer =
                self.tiers.buffer(&self.store, job.replica, job.chunk).filter(|_| uses_cache);
            if let Some(buffer) = buffer
                && let Some(changed) = self.changed(job.replica, job.chunk)
                && let Some(runs) = buffer.read(changed, &job.blocks)
            {
                self.inbox.push(Report { job, found: Found::Blocks(runs), row: None }.into());
                continue;
            }
            let device = self.device_id(job.replica, job.chunk);
            if self.tiers.reads_have_priority
                && device.and_then(|id| self.store.device(id)).is_some_and(|d| !d.is_unlimited())
                && let Some(readers) = &mut self.tiers.priority_readers
            {
                readers.give(job);
                continue;
            }
            if let Some(readers) = device.and_then(|id| self.tiers.slow_readers.get_mut(&id)) {
                readers.give(job);
                continue;
            }
            let begun = match self.row(job.replica, job.chunk) {
                Some(row) => self.fetcher.begin(job, row),
                None => Err(job),
            };
            let Err(job) = begun else { continue };
            let is_quick =
                device.and_then(|id| self.store.device(id)).is_some_and(Device::is_quick);
            let is_short = job.blocks.len() <= SHORT_BLOCKS_MAX && is_quick;
            if alone && is_short && self.store.is_fast() {
                // Blocking briefly is cheaper than a thread hand-off.
                let report = self.inline.report(job);
                self.inbox.push(report.into());
            } else {
                self.reader.give(job);
            }
        }
    }

    /// Returns the cached row of a chunk if it is current.
    fn row(&mut self, replica: ReplicaId, chunk: u32) -> Option<Arc<ChunkRow>> {
        let mapped = self.replicas.get(&replica)?.chunks.get(chunk)?;
        let row = self.rows.get((replica, chunk))?;
        // A tier move changes the device but not the sequence.
        (row.changed == mapped.changed && row.place.map(|place| place.device) == mapped.device)
            .then(|| Arc::clone(row))
    }

    /// Resolves blocks from memory and returns read jobs for the rest.
    fn look_up(&mut self, reading: &mut PendingRead) -> Vec<Job> {
        let (replica, extent) = (reading.replica, reading.extent);
        let mut jobs = Vec::new();
        for chunk in extent.chunks() {
            let layers = layers(&self.active, self.round.as_ref(), (replica, chunk));
            let mapped = self.replicas.get(&replica).and_then(|state| state.chunks.get(chunk));
            let lossy = reading.mode == ReadMode::Lossy;
            let mut job = Job { id: 0, replica, chunk, blocks: Vec::new(), exactly: None, lossy };
            for block in blocks_in(extent, chunk) {
                let within = (block % CHUNK_BLOCKS as u32) as u16;
                let found = match look(layers, within) {
                    Look::Known(data, sum) => Block::Known(data, sum),
                    Look::Below(sectors) if mapped.is_some_and(|m| m.data) => {
                        if reading.uses_cache
                            && sectors.is_none()
                            && let Some((data, sum)) = self.blocks.get((replica, block))
                        {
                            Block::Known(data.clone(), Some(*sum))
                        } else {
                            job.blocks.push(within);
                            if sectors.is_some() {
                                job.exactly = mapped.map(|mapped| mapped.changed);
                            }
                            Block::Below(sectors)
                        }
                    }
                    Look::Zero | Look::Below(None) => Block::Zero,
                    Look::Below(Some(sectors)) => {
                        let mut data = vec![0; BLOCK];
                        patch(&mut data, &sectors);
                        Block::Known(data.into(), None)
                    }
                };
                reading.blocks.push(found);
            }
            if !job.blocks.is_empty() {
                jobs.push(job);
            }
        }
        jobs
    }

    pub(super) fn read_done(&mut self, report: Report, out: &mut Vec<Completion>) {
        let Report { job, found, row } = report;
        let changed = self.changed(job.replica, job.chunk);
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
                self.keep(&job, runs);
                let reading = self.reads.get(&job.id);
                if reading.is_some_and(|read| read.mode == ReadMode::Plain && read.uses_cache) {
                    self.defragment(&job, &row, runs);
                }
                self.rows.insert((job.replica, job.chunk), row);
            }
            (Found::Mismatch, _) => self.rows.remove((job.replica, job.chunk)),
            _ => {}
        }
        let Some(reading) = self.reads.get_mut(&job.id) else { return };
        reading.waiting -= 1;
        let mut failure = None;
        match found {
            Found::Blocks(runs) => reading.fill(job.chunk, runs),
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
                failure = Some(Failure::Catalog(error));
            }
            Found::Failed(fault) => reading.failed = Some(ReadError::Failed(fault)),
        }
        // Never park on a failed store: no destager report would wake the read.
        let is_parked = reading.again && reading.parked && reading.failed.is_none() && !self.failed;
        if reading.waiting == 0 && !is_parked {
            self.conclude(job.id, out);
        }
        if let Some(failure) = failure {
            self.fail(failure, out);
        }
    }

    /// Caches the blocks of a short read that have no overlay changes. The caller checks that the row is
    /// current.
    fn keep(&mut self, job: &Job, runs: &[Run]) {
        let is_short = job.blocks.len() <= SHORT_BLOCKS_MAX && !job.lossy;
        if !is_short || !self.is_readable(job.replica) {
            return;
        }
        let layers = layers(&self.active, self.round.as_ref(), (job.replica, job.chunk));
        for run in runs {
            for (i, sum) in (0..).zip(&run.sums) {
                let within = run.first + i;
                if !matches!(look(layers, within), Look::Below(None)) {
                    continue;
                }
                let data = run.data.slice(usize::from(i) * BLOCK..(usize::from(i) + 1) * BLOCK);
                let alone = runs.len() == 1 && run.sums.len() == 1;
                // Copy, because a slice would keep the entire read's buffer alive.
                let data = if alone { data } else { Bytes::copy_from_slice(&data) };
                let block = job.chunk * CHUNK_BLOCKS as u32 + u32::from(within);
                self.blocks.insert((job.replica, block), (data, *sum));
            }
        }
    }

    /// Whether the overlay replaces none of the corrupt blocks in `runs`.
    fn are_below(&self, job: &Job, runs: &[Run]) -> bool {
        let layers = layers(&self.active, self.round.as_ref(), (job.replica, job.chunk));
        let mut lost = runs.iter().filter(|run| run.lost);
        lost.all(|run| matches!(look(layers, run.first), Look::Below(_)))
    }

    fn changed(&self, replica: ReplicaId, chunk: u32) -> Option<Sequence> {
        self.replicas.get(&replica)?.chunks.get(chunk).map(|mapped| mapped.changed)
    }

    /// Whether the overlay and slots together hold the replica. At the start of a transfer its changes are in
    /// neither.
    fn is_readable(&self, replica: ReplicaId) -> bool {
        self.replicas.get(&replica).is_some_and(|state| !state.transfer.is_starting())
    }

    fn conclude(&mut self, id: u64, out: &mut Vec<Completion>) {
        let Some(mut reading) = self.reads.remove(&id) else { return };
        let tag = reading.tag;
        let result = match reading.failed.take() {
            Some(error) => Err(error),
            // The rows may have been deleted before the lookup, and missing rows would read as zeroes.
            None if !self.is_readable(reading.replica) => Err(ReadError::Gone),
            None if !reading.again => Ok(reading.assemble()),
            None if reading.attempts >= ATTEMPTS_MAX => Err(ReadError::Corrupt),
            None if self.failed && reading.parked => Err(ReadError::OutOfService),
            None => {
                (reading.again, reading.parked) = (false, false);
                reading.blocks.clear();
                reading.together = None;
                let jobs = self.look_up(&mut reading);
                if !jobs.is_empty() {
                    self.issue(reading, jobs);
                    return;
                }
                Ok(reading.assemble())
            }
        };
        out.push(Completion::Read { tag, result });
    }

    /// Completes background reads without running the destager.
    #[cfg(test)]
    pub(crate) fn finish_reads(&mut self) {
        self.aside.turn(&self.inbox);
        for report in self.inbox.drain() {
            let super::Report::Read(report) = report else {
                unreachable!("no other worker has run")
            };
            self.read_done(report, &mut Vec::new());
        }
    }

    /// Forces in-flight reads of a chunk to retry.
    pub(super) fn retry_reads(&mut self, replica: ReplicaId, chunk: u32) {
        let reads = self.reads.values_mut().filter(|reading| reading.replica == replica);
        for reading in reads.filter(|reading| reading.extent.chunks().contains(&chunk)) {
            reading.again = true;
        }
    }

    /// Retries the reads that found a newer chunk version than the in-memory index had.
    pub(super) fn retry_parked(&mut self, out: &mut Vec<Completion>) {
        let parked: Vec<u64> = self
            .reads
            .iter()
            .filter(|(_, r)| r.parked && r.waiting == 0)
            .map(|(&id, _)| id)
            .collect();
        for id in parked {
            self.conclude(id, out);
        }
    }
}

impl PendingRead {
    fn new(replica: ReplicaId, extent: Extent, mode: ReadMode, tag: u64) -> Self {
        Self {
            replica,
            extent,
            tag,
            mode,
            uses_cache: true,
            attempts: 0,
            blocks: Vec::new(),
            together: None,
            waiting: 0,
            again: false,
            parked: false,
            failed: None,
        }
    }

    fn fill(&mut self, chunk: u32, mut runs: Vec<Run>) {
        let below = |block: &Block| matches!(block, Block::Below(None));
        if let [run] = &mut runs[..]
            && run.sums.len() == self.blocks.len()
            && self.blocks.iter().all(below)
        {
            self.together = Some((run.data.clone(), std::mem::take(&mut run.sums)));
            return;
        }
        let start = self.extent.blocks().start;
        for run in runs {
            let first = chunk * CHUNK_BLOCKS as u32 + u32::from(run.first) - start;
            let blocks = self.blocks[first as usize..].iter_mut();
            for ((at, sum), block) in (0..).step_by(BLOCK).zip(run.sums).zip(blocks) {
                let data = run.data.slice(at..at + BLOCK);
                *block = match std::mem::replace(block, Block::Zero) {
                    // The merged block's true checksum is unknown. Use one that cannot match, marking it as
                    // lost.
                    Block::Below(Some(_)) if run.lost => {
                        Block::Known(data, Some(!checksum::zero_block_sum()))
                    }
                    Block::Below(Some(sectors)) => {
                        let mut merged = data.to_vec();
                        patch(&mut merged, &sectors);
                        Block::Known(merged.into(), None)
                    }
                    Block::Below(None) | Block::Known(..) | Block::Zero => {
                        Block::Known(data, Some(sum))
                    }
                };
            }
        }
    }

    /// Builds the result, reusing stored checksums for full blocks and computing the others.
    fn assemble(&self) -> Payload {
        if let Some((data, sums)) = &self.together {
            return self.cut(data, sums);
        }
        let mut data = BytesMut::with_capacity(self.extent.len() as usize);
        let mut sums = Vec::with_capacity(self.blocks.len() * 8);
        let mut only = None;
        for (piece, block) in self.extent.pieces().zip(&self.blocks) {
            let range = piece.within..piece.within + piece.data.len();
            let (bytes, sum) = match block {
                Block::Known(bytes, sum) => (bytes.slice(range), *sum),
                Block::Zero => {
                    (Bytes::from_static(&ZEROES[range]), Some(checksum::zero_block_sum()))
                }
                Block::Below(_) => unreachable!("every block has been read"),
            };
            let sum = sum.filter(|_| piece.is_whole()).unwrap_or_else(|| checksum::sum(&bytes));
            sums.extend(sum.to_le_bytes());
            if self.blocks.len() == 1 {
                only = Some(bytes);
            } else {
                data.extend_from_slice(&bytes);
            }
        }
        Payload { data: only.unwrap_or_else(|| data.freeze()), sums: sums.into() }
    }

    /// Slices the requested extent out of the blocks that contain it.
    fn cut(&self, blocks: &Bytes, sums: &[u64]) -> Payload {
        let start = (self.extent.offset() % BLOCK_BYTES) as usize;
        let data = blocks.slice(start..start + self.extent.len() as usize);
        let mut out = Vec::with_capacity(sums.len() * 8);
        for (piece, sum) in self.extent.pieces().zip(sums) {
            let sum =
                if piece.is_whole() { *sum } else { checksum::sum(&data[piece.data.clone()]) };
            out.extend(sum.to_le_bytes());
        }
        Payload { data, sums: out.into() }
    }
}

/// Returns a chunk's overlays, newest first.
fn layers<'a>(
    active: &'a Generation,
    round: Option<&'a Round>,
    (replica, chunk): (ReplicaId, u32),
) -> [Option<&'a ChunkOverlay>; 2] {
    [active.chunk(replica, chunk), round.and_then(|round| round.frozen.chunk(replica, chunk))]
}

/// Blocks of the extent that lie in the chunk.
fn blocks_in(extent: Extent, chunk: u32) -> Range<u32> {
    let first = chunk * CHUNK_BLOCKS as u32;
    let blocks = extent.blocks();
    first.max(blocks.start)..(first + CHUNK_BLOCKS as u32).min(blocks.end)
}

static ZEROES: [u8; BLOCK] = [0; BLOCK];
