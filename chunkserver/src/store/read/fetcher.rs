//! Reads chunks with cached rows through the shard thread's `io_uring`, avoiding a thread hand-off and a
//! system call per read.

use std::{collections::HashMap, io, ops::Range, os::fd::OwnedFd, sync::Arc};

use tidewater_proto::{aligned::AlignedBuf, geometry::BLOCK_BYTES, read_ring::ReadRing};

use crate::hash::IntegerHash;
use crate::store::{
    deadline::Begun,
    device::{Device, DeviceError, slot_offset},
    directory::Store,
    read::{
        reader::{Found, Job, Report, Runs, hole, runs, verified},
        row::CachedRow,
    },
};

const BLOCK: usize = BLOCK_BYTES as usize;
/// A read's tag is `job * TAGS_PER_JOB + index`. The index is [`SPAN`], or where the run starts in `Job::blocks`.
const TAGS_PER_JOB: u64 = 512;
/// The index in the tag of a single read that covers all runs in the chunk's own slot.
const SPAN: u64 = 256;
/// Reading through a gap of up to this many unwanted blocks is cheaper than issuing another disk operation.
const GAP_BLOCKS: usize = 4;

/// A shard's in-flight `io_uring` reads.
#[derive(Debug)]
pub(crate) struct Fetcher {
    store: Arc<Store>,
    ring: Ring,
    fetches: HashMap<u64, Fetch, IntegerHash>,
    /// Reads that have been reported as failed. Their device cannot return to service until the kernel completes them.
    abandoned: HashMap<u64, Abandoned, IntegerHash>,
    next: u64,
}

#[derive(Debug)]
struct Abandoned {
    device: u16,
    begun: Begun,
    waiting: usize,
}

#[derive(Debug)]
enum Ring {
    /// Not created yet: the ring must be created by the thread that uses it.
    Later(OwnedFd),
    Here(Box<ReadRing>),
    /// `io_uring` is unavailable or unsuitable for this store.
    Never,
}

/// An in-flight job and the runs read so far.
#[derive(Debug)]
struct Fetch {
    job: Job,
    row: Arc<CachedRow>,
    device: u16,
    begun: Begun,
    runs: Runs,
    waiting: usize,
    /// Set if any run failed or had a checksum mismatch.
    bad: Option<Found>,
}

impl Fetcher {
    pub(crate) fn new(store: Arc<Store>) -> Self {
        let ring = match ReadRing::event() {
            Ok(event) if store.is_fast() => Ring::Later(event),
            _ => Ring::Never,
        };
        Self { store, ring, fetches: HashMap::default(), abandoned: HashMap::default(), next: 0 }
    }

    /// A descriptor that becomes readable when reads complete, or `None` without `io_uring`.
    pub(crate) fn signal(&self) -> io::Result<Option<OwnedFd>> {
        match &self.ring {
            Ring::Later(event) => event.try_clone().map(Some),
            Ring::Here(ring) => ring.signal().try_clone_to_owned().map(Some),
            Ring::Never => Ok(None),
        }
    }

    fn ring(&mut self) -> Option<&mut ReadRing> {
        if let Ring::Later(event) = &self.ring {
            let created = event.try_clone().and_then(ReadRing::new);
            self.ring = match created {
                Ok(ring) => Ring::Here(Box::new(ring)),
                Err(error) => {
                    tracing::info!(%error, "io_uring is unavailable; using reader threads");
                    Ring::Never
                }
            };
        }
        match &mut self.ring {
            Ring::Here(ring) => Some(ring),
            Ring::Later(_) | Ring::Never => None,
        }
    }

    /// Whether the ring can read from the device.
    pub(crate) fn serves(&self, device: &Device) -> bool {
        !matches!(self.ring, Ring::Never) && device.direct().is_some()
    }

    /// Starts reading at the locations in `row`, or returns the job if the ring cannot serve it.
    pub(crate) fn begin(&mut self, job: Job, row: Arc<CachedRow>) -> Result<(), Job> {
        let store = Arc::clone(&self.store);
        let Some(place) = row.place else { return Err(job) };
        let Some(device) = store.device(place.device) else { return Err(job) };
        let Some(file) = device.direct() else { return Err(job) };
        let tag = self.next * TAGS_PER_JOB;
        let Some(ring) = self.ring() else { return Err(job) };
        let span = span(&row, &job.blocks);
        let is_separate = |blocks: &[u16]| span.is_none() || !is_home(&row, blocks);
        let separate = || runs(&row, &job.blocks).filter(|blocks| is_separate(blocks)).count();
        if job.blocks.len() > ring.room() && separate() + usize::from(span.is_some()) > ring.room()
        {
            return Err(job);
        }
        let mut done = Runs::new();
        let mut waiting = 0;
        if let Some(span) = &span {
            let start = slot_offset(place.slot) + u64::from(span.start) * BLOCK_BYTES;
            ring.push(file, start, AlignedBuf::stale(span.len() * BLOCK), tag + SPAN);
            waiting += 1;
        }
        let mut next = 0;
        for blocks in runs(&row, &job.blocks) {
            let index = next;
            next += blocks.len() as u64;
            if !is_separate(blocks) {
                continue;
            }
            let Some(spot) = row.spot(blocks[0]) else {
                done.push(hole(blocks));
                continue;
            };
            let buf = AlignedBuf::stale(blocks.len() * BLOCK);
            let start = slot_offset(spot.slot);
            ring.push(file, start + u64::from(spot.block) * BLOCK_BYTES, buf, tag + index);
            waiting += 1;
        }
        if waiting == 0 {
            return Err(job);
        }
        let begun = device.read_begun(job.blocks.len() * BLOCK);
        let device = place.device;
        let runs = done;
        self.fetches.insert(self.next, Fetch { job, row, device, begun, runs, waiting, bad: None });
        self.next += 1;
        Ok(())
    }

    /// Submits queued reads. With `wait`, blocks briefly if the only read in flight is on flash, which is cheaper than
    /// polling later. The completion of that read does not trigger [`signal`](Self::signal).
    pub(crate) fn submit(&mut self, wait: bool) {
        let Ring::Here(ring) = &mut self.ring else { return };
        let is_quick =
            |fetch: &Fetch| self.store.device(fetch.device).is_some_and(Device::is_quick);
        if wait && ring.is_lone() && self.fetches.values().all(is_quick) {
            ring.finish_lone();
        } else {
            ring.submit();
        }
    }

    /// Fails the jobs on devices that are out of service, which may never complete them.
    pub(crate) fn abandon_failed(&mut self, mut out: impl FnMut(Report)) {
        let store = &self.store;
        for (id, fetch) in self.fetches.extract_if(|_, f| !store.is_in_service(f.device)) {
            let device = store.device(fetch.device).expect("the read started on this device");
            self.abandoned.insert(
                id,
                Abandoned { device: device.id, begun: fetch.begun, waiting: fetch.waiting },
            );
            let error = DeviceError::Failed { device: device.name().to_owned(), source: None };
            out(Fetch { bad: Some(Found::Failed(error.into())), ..fetch }.report());
        }
    }

    /// Passes the report of each completed job to `out`.
    pub(crate) fn take(&mut self, mut out: impl FnMut(Report)) {
        let Ring::Here(ring) = &mut self.ring else { return };
        while let Some((tag, read)) = ring.take() {
            let id = tag / TAGS_PER_JOB;
            let Some(fetch) = self.fetches.get_mut(&id) else {
                let Some(read) = self.abandoned.get_mut(&id) else { continue };
                read.waiting -= 1;
                if let Some(device) = self.store.device(read.device).filter(|_| read.waiting == 0) {
                    device.read_ended(read.begun);
                    self.abandoned.remove(&id);
                }
                continue;
            };
            let device = self.store.device(fetch.device).expect("the read started on this device");
            match tag % TAGS_PER_JOB {
                SPAN => fetch.fill_span(read.ok()),
                index => fetch.fill(index as usize, read.map_err(|e| device.unreadable(e))),
            }
            if fetch.waiting == 0
                && let Some(fetch) = self.fetches.remove(&id)
            {
                device.read_ended(fetch.begun);
                out(fetch.report());
            }
        }
    }
}

impl Fetch {
    fn fill(&mut self, index: usize, read: Result<AlignedBuf, DeviceError>) {
        self.waiting -= 1;
        let blocks = &self.job.blocks[index..];
        match read.map(|data| verified(&self.row, &blocks[..data.len() / BLOCK], data.freeze())) {
            Ok(Some(run)) => self.runs.push(run),
            Ok(None) => {
                self.bad.get_or_insert(Found::Mismatch);
            }
            Err(error) => self.bad = Some(Found::Failed(error.into())),
        }
    }

    /// Extracts the wanted runs from a single read that spans them. A read error may come from an unwanted block between
    /// the runs, so it counts as a mismatch, and the retry reads each run separately.
    fn fill_span(&mut self, read: Option<AlignedBuf>) {
        self.waiting -= 1;
        let data = read.map(AlignedBuf::freeze);
        let mut start = None;
        for blocks in runs(&self.row, &self.job.blocks).filter(|run| is_home(&self.row, run)) {
            let at = usize::from(blocks[0] - *start.get_or_insert(blocks[0])) * BLOCK;
            let data = data.as_ref().map(|data| data.slice(at..at + blocks.len() * BLOCK));
            let Some(run) = data.and_then(|data| verified(&self.row, blocks, data)) else {
                self.bad.get_or_insert(Found::Mismatch);
                return;
            };
            self.runs.push(run);
        }
    }

    fn report(self) -> Report {
        let found = self.bad.unwrap_or(Found::Blocks(self.runs));
        Report { job: self.job, found, row: Some(self.row) }
    }
}

/// Whether a run lies in the chunk's own slot.
fn is_home(row: &CachedRow, run: &[u16]) -> bool {
    row.spot(run[0]).zip(row.place).is_some_and(|(spot, place)| spot.slot == place.slot)
}

/// The blocks to read in one operation instead of several runs of the chunk's own slot. Random writes leave
/// small gaps between those runs, because the new blocks are in the overlay or in mixed slots.
fn span(row: &CachedRow, blocks: &[u16]) -> Option<Range<u16>> {
    let mut home = runs(row, blocks).filter(|run| is_home(row, run));
    let first = home.next()?;
    let mut gaps = 0;
    let mut wanted = first.len();
    let mut end = first[0];
    for run in home {
        gaps += 1;
        wanted += run.len();
        end = run[0] + run.len() as u16;
    }
    let span = first[0]..end;
    (gaps > 0 && span.len() - wanted <= gaps * GAP_BLOCKS).then_some(span)
}

#[cfg(test)]
mod tests {
    use tidewater_proto::{
        checksum::zero_block_sum,
        ids::{ReplicaId, Sequence},
    };

    use super::*;
    use crate::store::catalog::rows::{ChunkRow, Place, Spot};

    /// A chunk of zeroes, all in its own slot.
    fn row() -> ChunkRow {
        let mut row = ChunkRow::hole(Sequence(1));
        row.place = Some(Place { device: 1, slot: 1 });
        row.sums.fill(Some(zero_block_sum()));
        row
    }

    #[test]
    fn only_the_wanted_blocks_of_a_span_must_match_their_checksums() {
        let found = |corrupt: Option<usize>| {
            let replica = ReplicaId(1);
            let blocks = vec![3, 5].into();
            let job = Job { id: 1, blocks, ..Job::new(replica, 0) };
            let row = Arc::new(CachedRow::from(&row()));
            let runs = Runs::new();
            let mut fetch =
                Fetch { job, row, device: 1, begun: Begun::default(), runs, waiting: 1, bad: None };
            fetch.fill_span(corrupt.map(|block| {
                let mut data = AlignedBuf::zeroed(3 * BLOCK);
                data[block * BLOCK] = 1;
                data
            }));
            fetch.report().found
        };
        assert!(matches!(found(Some(1)), Found::Blocks(runs) if runs.len() == 2));
        for failure in [Some(0), Some(2), None] {
            assert!(matches!(found(failure), Found::Mismatch), "{failure:?}");
        }
    }

    #[test]
    fn runs_with_small_gaps_are_read_in_one_operation() {
        let mut row = row();
        let all: Vec<u16> = (0..256).collect();
        let span = |row: &ChunkRow, blocks: &[u16]| span(&row.into(), blocks);
        assert_eq!(span(&row, &all), None, "a single run");
        assert_eq!(span(&row, &[3, 8]), Some(3..9));
        assert_eq!(span(&row, &[3, 9]), None, "the gap is too large");
        row.away = vec![(0, Spot { slot: 2, block: 0 }), (70, Spot { slot: 2, block: 1 })];
        row.sums[255] = None;
        assert_eq!(span(&row, &all), Some(1..255));
        assert_eq!(span(&row, &[0, 70]), None);
    }
}
