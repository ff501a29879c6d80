//! Reads blocks of one chunk from its slot, and compares them with the catalog's checksums.

use std::{collections::VecDeque, sync::Arc};

use bytes::Bytes;
use smallvec::{SmallVec, smallvec};
use tidewater_proto::{
    aligned::AlignedBuf,
    checksum,
    geometry::BLOCK_BYTES,
    ids::{ReplicaId, Sequence},
};

use crate::store::{
    catalog::{CatalogError, rows::ChunkRow},
    destage::{Fault, read_best_effort},
    device::{Device, DeviceError},
    directory::Store,
    executor::Worker,
    pieces::BlockSources,
    read::row::CachedRow,
};

const BLOCK: usize = BLOCK_BYTES as usize;
const SHORT_BLOCKS_MAX: usize = 4;

/// The checksums of consecutive blocks. A read of one block allocates no memory for them.
pub(crate) type Sums = SmallVec<[u64; 2]>;
/// The runs of one job. A small read has only one run, and so allocates no memory for the list.
pub(crate) type Runs = SmallVec<[Run; 1]>;

/// A request for blocks of one chunk.
#[derive(Clone, Debug)]
pub(crate) struct Job {
    /// Id of the read that this job belongs to.
    pub(crate) id: u64,
    pub(crate) replica: ReplicaId,
    pub(crate) chunk: u32,
    /// Set if the read is for a chunk copy that has not been destaged. This is the copy's target, and `chunk` is its source.
    pub(crate) target: Option<u32>,
    /// Ascending block numbers within the chunk. Without a `plan`, an empty list requests a latency probe of every device.
    pub(crate) blocks: SmallVec<[u16; 8]>,
    /// The chunk version required, if the caller will patch overlay sectors over the result.
    pub(crate) exactly: Option<Sequence>,
    /// Mark corrupt blocks as lost instead of failing the job.
    pub(crate) lossy: bool,
    /// Set if pieces supply the blocks.
    pub(crate) plan: Option<Box<BlockSources>>,
}

impl Job {
    /// A job without blocks.
    pub(crate) fn new(replica: ReplicaId, chunk: u32) -> Self {
        let blocks = SmallVec::new();
        Self {
            id: 0,
            replica,
            chunk,
            target: None,
            blocks,
            exactly: None,
            lossy: false,
            plan: None,
        }
    }

    /// Short reads are cached. They run on the shard's thread if no other read is in flight and the device responds quickly.
    pub(crate) fn is_short(&self) -> bool {
        self.blocks.len() <= SHORT_BLOCKS_MAX && !self.lossy
    }
}

/// Neighbouring blocks.
#[derive(Clone, Debug)]
pub(crate) struct Run {
    /// First block, numbered within the chunk.
    pub(crate) first: u16,
    pub(crate) data: Bytes,
    /// Checksum of each block; they match, unless the run is lost.
    pub(crate) sums: Sums,
    /// The stored data is corrupt. `data` is zeroed and `sums` holds the expected checksums.
    pub(crate) lost: bool,
}

/// The outcome of a read job.
#[derive(Debug)]
pub(crate) enum Found {
    /// All of the blocks.
    Blocks(Runs),
    /// The chunk's version differs from `Job::exactly`.
    Moved,
    /// Bytes that do not match this version's checksums.
    Mismatch,
    /// The device or the catalog failed.
    Failed(Fault),
}

/// A finished job and its outcome.
#[derive(Debug)]
pub(crate) struct Report {
    pub(crate) job: Job,
    pub(crate) found: Found,
    /// The catalog row used for the read.
    pub(crate) row: Option<Arc<CachedRow>>,
}

/// A worker that performs blocking reads, one job at a time.
#[derive(Debug)]
pub(crate) struct Reader {
    store: Arc<Store>,
    jobs: VecDeque<Job>,
    /// Whether reads run at background priority.
    aside: bool,
    /// Whether reads overtake the operations that wait for a rate limit.
    has_priority: bool,
}

impl Worker for Reader {
    type Job = Job;
    type Report = Report;

    fn is_background(&self) -> bool {
        self.aside
    }

    fn take(&mut self, job: Job) {
        self.jobs.push_back(job);
    }

    fn step(&mut self) -> Option<Report> {
        let job = self.jobs.pop_front()?;
        Some(self.report(job))
    }
}

impl Reader {
    pub(crate) fn new(store: Arc<Store>) -> Self {
        Self { store, jobs: VecDeque::new(), aside: false, has_priority: false }
    }

    /// Creates a low-priority reader for scrub and rebuild.
    pub(crate) fn aside(store: Arc<Store>) -> Self {
        Self { aside: true, ..Self::new(store) }
    }

    /// Creates a reader for the volumes that use less than their share.
    pub(crate) fn with_priority(store: Arc<Store>) -> Self {
        Self { has_priority: true, ..Self::new(store) }
    }

    /// Runs a job on the calling thread.
    pub(crate) fn report(&self, mut job: Job) -> Report {
        if let Some((runs, row)) = self.read_pieces(&mut job) {
            return Report { job, found: Found::Blocks(runs), row: Some(Arc::new(row)) };
        }
        if job.plan.is_some() {
            return Report { job, found: Found::Mismatch, row: None };
        }
        let began = self.store.time.now();
        let (found, row) = self.read(&job).unwrap_or_else(|fault| (Found::Failed(fault), None));
        let device = row.as_ref().and_then(|row| self.store.device(row.place?.device));
        if let Some(device) = device.filter(|_| job.is_short()) {
            device.condition.short_reads.record(began, self.store.time.now());
        }
        Report { job, found, row }
    }

    /// Runs the job's plan. Returns `None` if it has none, or if the plan fails.
    fn read_pieces(&self, job: &mut Job) -> Option<(Runs, CachedRow)> {
        let plan = job.plan.as_mut()?;
        let stored = resolve(&self.store, job.replica, job.chunk).ok()??;
        if job.exactly.is_some_and(|changed| changed != stored.changed) {
            return None;
        }
        let row = CachedRow::from(&stored);
        let read = if self.has_priority { Device::read_with_priority } else { Device::read };
        Some((plan.run(&self.store, &stored, &row, &job.blocks, read)?, row))
    }

    fn read(&self, job: &Job) -> Result<(Found, Option<Arc<CachedRow>>), Fault> {
        if job.blocks.is_empty() {
            self.store.in_service().try_for_each(Device::probe)?;
            return Ok((Found::Blocks(Runs::new()), None));
        }
        let stored = resolve(&self.store, job.replica, job.chunk)?;
        if job.exactly.is_some() && stored.as_ref().map(|row| row.changed) != job.exactly {
            return Ok((Found::Moved, None));
        }
        let stored = stored.unwrap_or_else(|| ChunkRow::hole(Sequence(0)));
        let row = Arc::new(CachedRow::from(&stored));
        let mut found = Runs::new();
        if job.lossy {
            for blocks in runs(&row, &job.blocks) {
                self.blocks_or_losses(&row, blocks, &mut found)?;
            }
            // If the row changed during the read, a mismatch may mean relocation rather than corruption.
            let is_same = resolve(&self.store, job.replica, job.chunk)? == Some(stored);
            return Ok(if is_same {
                (Found::Blocks(found), Some(row))
            } else {
                (Found::Mismatch, None)
            });
        }
        for blocks in runs(&row, &job.blocks) {
            let Some(run) = self.run(&row, blocks)? else { return Ok((Found::Mismatch, None)) };
            found.push(run);
        }
        Ok((Found::Blocks(found), Some(row)))
    }

    /// Reads one run of blocks. Returns `None` on a checksum mismatch.
    fn run(&self, row: &CachedRow, blocks: &[u16]) -> Result<Option<Run>, DeviceError> {
        let (Some(place), Some(spot)) = (row.place, row.spot(blocks[0])) else {
            return Ok(Some(hole(blocks)));
        };
        let mut data = AlignedBuf::stale(blocks.len() * BLOCK);
        let device = self.store.named_device(place.device)?;
        let offset = u64::from(spot.block) * BLOCK_BYTES;
        if self.aside {
            device.read_background(spot.slot, offset, &mut data)?;
        } else if self.has_priority {
            device.read_with_priority(spot.slot, offset, &mut data)?;
        } else {
            device.read(spot.slot, offset, &mut data)?;
        }
        Ok(verified(row, blocks, data.freeze()))
    }

    /// Reads one run and appends each block to `found`, marking corrupt blocks as lost.
    fn blocks_or_losses(
        &self,
        row: &CachedRow,
        blocks: &[u16],
        found: &mut Runs,
    ) -> Result<(), DeviceError> {
        let (Some(place), Some(spot)) = (row.place, row.spot(blocks[0])) else {
            found.push(hole(blocks));
            return Ok(());
        };
        let mut data = AlignedBuf::stale(blocks.len() * BLOCK);
        let device = self.store.named_device(place.device)?;
        read_best_effort(device, spot.slot, u64::from(spot.block) * BLOCK_BYTES, &mut data)?;
        let sums = blocks.iter().filter_map(|&block| row.sum(block));
        let mut lost = Vec::new();
        for (sum, block) in sums.clone().zip(data.chunks_exact_mut(BLOCK)) {
            lost.push(checksum::sum(block) != sum);
            if lost.last() == Some(&true) {
                block.fill(0);
            }
        }
        let data = data.freeze();
        for (i, ((&first, sum), lost)) in blocks.iter().zip(sums).zip(lost).enumerate() {
            let data = data.slice(i * BLOCK..(i + 1) * BLOCK);
            found.push(Run { first, data, sums: smallvec![sum], lost });
        }
        Ok(())
    }
}

/// Splits `blocks` into runs that are either all holes or contiguous on disk.
pub(crate) fn runs<'a>(row: &'a CachedRow, blocks: &'a [u16]) -> impl Iterator<Item = &'a [u16]> {
    blocks.chunk_by(|a, b| {
        let side_by_side = match (row.spot(*a), row.spot(*b)) {
            (Some(a), Some(b)) => a.slot == b.slot && a.block.checked_add(1) == Some(b.block),
            (None, None) => true,
            _ => false,
        };
        a + 1 == *b && side_by_side
    })
}

pub(crate) fn hole(blocks: &[u16]) -> Run {
    let data = AlignedBuf::zeroed(blocks.len() * BLOCK).freeze();
    let sums = smallvec![checksum::zero_block_sum(); blocks.len()];
    Run { first: blocks[0], data, sums, lost: false }
}

/// Returns the run if `data` matches the row's checksums (INV-SUM).
pub(crate) fn verified(row: &CachedRow, blocks: &[u16], data: Bytes) -> Option<Run> {
    let sums: Sums = blocks.iter().filter_map(|&b| row.sum(b)).collect();
    let matches = data.chunks_exact(BLOCK).zip(&sums).all(|(d, sum)| checksum::sum(d) == *sum);
    matches.then(|| Run { first: blocks[0], data, sums, lost: false })
}

/// The version of a chunk that a read of the volume sees.
pub(crate) fn resolve(
    store: &Store,
    replica: ReplicaId,
    chunk: u32,
) -> Result<Option<ChunkRow>, CatalogError> {
    store.chunk_rows.read(replica, chunk, None)
}
