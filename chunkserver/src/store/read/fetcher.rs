//! Reads chunks with cached rows through the shard thread's `io_uring`, avoiding a thread hand-off and a
//! system call per read.

use std::{collections::BTreeMap, io, os::fd::OwnedFd, sync::Arc};

use tidewater_proto::{aligned::AlignedBuf, geometry::BLOCK_BYTES};

use crate::store::{
    catalog::rows::ChunkRow,
    device::{Device, DeviceError, slot_offset},
    directory::Store,
    disk::ReadRing,
    read::reader::{Found, Job, Report, Run, hole, runs, verified},
};

const BLOCK: usize = BLOCK_BYTES as usize;
/// Maximum runs per job. A read's tag is `job * RUNS_MAX + run`.
const RUNS_MAX: u64 = 256;

/// A shard's in-flight `io_uring` reads.
#[derive(Debug)]
pub(crate) struct Fetcher {
    store: Arc<Store>,
    ring: Ring,
    fetches: BTreeMap<u64, Fetch>,
    next: u64,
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
    row: Arc<ChunkRow>,
    device: u16,
    runs: Vec<Run>,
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
        Self { store, ring, fetches: BTreeMap::new(), next: 0 }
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
            let made = event.try_clone().and_then(ReadRing::new);
            self.ring = match made {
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

    /// Starts reading at the locations in `row`, or returns the job if the ring cannot serve it.
    pub(crate) fn begin(&mut self, job: Job, row: Arc<ChunkRow>) -> Result<(), Job> {
        let store = Arc::clone(&self.store);
        let Some(place) = row.place else { return Err(job) };
        let Some(device) = store.device(place.device) else { return Err(job) };
        let Some(file) = device.direct() else { return Err(job) };
        let tag = self.next * RUNS_MAX;
        let Some(ring) = self.ring() else { return Err(job) };
        if runs(&row, &job.blocks).count() > ring.room() {
            return Err(job);
        }
        let (mut done, mut waiting) = (Vec::new(), 0);
        for (index, blocks) in (0..).zip(runs(&row, &job.blocks)) {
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
        device.read_begun(job.blocks.len() * BLOCK);
        let (device, runs) = (place.device, done);
        self.fetches.insert(self.next, Fetch { job, row, device, runs, waiting, bad: None });
        self.next += 1;
        Ok(())
    }

    /// Submits queued reads. With `wait`, blocks for a lone read on flash, which is cheaper than polling
    /// later.
    pub(crate) fn submit(&mut self, wait: bool) {
        if let Ring::Here(ring) = &mut self.ring {
            let is_quick =
                |fetch: &Fetch| self.store.device(fetch.device).is_some_and(Device::is_quick);
            let is_short = ring.in_flight() == 1 && self.fetches.values().all(is_quick);
            ring.submit(wait && is_short);
        }
    }

    /// Passes the report of each completed job to `out`.
    pub(crate) fn take(&mut self, mut out: impl FnMut(Report)) {
        let Ring::Here(ring) = &mut self.ring else { return };
        while let Some((tag, read)) = ring.take() {
            let id = tag / RUNS_MAX;
            let Some(fetch) = self.fetches.get_mut(&id) else { continue };
            let device = self.store.device(fetch.device).expect("the read started on this device");
            fetch.fill((tag % RUNS_MAX) as usize, read.map_err(|e| device.unreadable(e)));
            if fetch.waiting == 0
                && let Some(fetch) = self.fetches.remove(&id)
            {
                device.read_ended();
                out(fetch.report());
            }
        }
    }
}

impl Fetch {
    fn fill(&mut self, index: usize, read: Result<AlignedBuf, DeviceError>) {
        self.waiting -= 1;
        let blocks = runs(&self.row, &self.job.blocks).nth(index).expect("the read was submitted");
        match read.map(|data| verified(&self.row, blocks, data)) {
            Ok(Some(run)) => self.runs.push(run),
            Ok(None) => {
                self.bad.get_or_insert(Found::Mismatch);
            }
            Err(error) => self.bad = Some(Found::Failed(error.into())),
        }
    }

    fn report(self) -> Report {
        let found = self.bad.unwrap_or(Found::Blocks(self.runs));
        Report { job: self.job, found, row: Some(self.row) }
    }
}
