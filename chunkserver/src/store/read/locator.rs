//! Looks up the rows that are not cached, so that the data can be read through the ring.

use std::{
    collections::VecDeque,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use tidewater_proto::ids::{ReplicaId, Sequence};

use super::{reader::Job, row::CachedRow};
use crate::store::{
    catalog::rows::ChunkRow, directory::Store, executor::Worker, promptness::Promptness,
};

/// The longest mean duration of look-ups that memory serves. A thread hand-off costs about as much.
const IN_MEMORY: Duration = Duration::from_micros(20);
/// Caps a sample, so that one preemption does not dominate the mean.
const SAMPLE_MAX: Duration = Duration::from_micros(200);
/// Each sample has a weight of 1/N in the mean.
const SAMPLES: u64 = 32;

/// A read job that needs its chunk's row.
#[derive(Debug)]
pub(crate) struct Lookup {
    pub(crate) job: Job,
    /// The chunk's last change, if the shard's index is known not to be ahead of the catalog.
    pub(crate) changed: Option<Sequence>,
}

/// A finished [`Lookup`].
#[derive(Debug)]
pub(crate) struct Located {
    pub(crate) job: Job,
    /// `None` if the row is gone or unreadable. A reader thread then repeats the look-up and reports the outcome.
    pub(crate) row: Option<Arc<CachedRow>>,
}

/// The recent latency of a shard's look-ups. Concurrent updates may lose a sample.
#[derive(Debug, Default)]
struct Latency {
    promptness: Promptness,
    mean_ns: AtomicU64,
}

/// A worker that reads chunk rows.
#[derive(Debug)]
pub(crate) struct Locator {
    store: Arc<Store>,
    latency: Arc<Latency>,
    lookups: VecDeque<Lookup>,
}

impl Worker for Locator {
    type Job = Lookup;
    type Report = Located;

    fn take(&mut self, lookup: Lookup) {
        self.lookups.push_back(lookup);
    }

    fn step(&mut self) -> Option<Located> {
        let lookup = self.lookups.pop_front()?;
        Some(self.locate(lookup))
    }
}

impl Locator {
    pub(crate) fn new(store: Arc<Store>) -> Self {
        Self { store, latency: Arc::default(), lookups: VecDeque::new() }
    }

    /// Creates a locator for another thread, which shares the measured latency.
    pub(crate) fn sibling(&self) -> Self {
        Self { latency: Arc::clone(&self.latency), ..Self::new(Arc::clone(&self.store)) }
    }

    /// Whether the shard's thread should look a row up itself. It waits for a disk only if the read is `alone`.
    pub(crate) fn is_quick(&self, alone: bool) -> bool {
        let mean = Duration::from_nanos(self.latency.mean_ns.load(Relaxed));
        (alone || mean <= IN_MEMORY) && self.latency.promptness.is_prompt(self.store.time.now())
    }

    /// Records a stalled look-up, so that the next ones run on threads.
    #[cfg(test)]
    pub(crate) fn stall(&self, took: Duration) {
        let now = self.store.time.now();
        self.latency.promptness.record(now, now + took);
    }

    /// Runs a look-up on the calling thread.
    pub(crate) fn locate(&self, Lookup { job, changed }: Lookup) -> Located {
        let row = self.read(job.replica, job.chunk, changed);
        Located { job, row: row.map(|row| Arc::new((&row).into())) }
    }

    /// Reads a row, and measures the time that this takes. See [`Lookup::changed`].
    pub(crate) fn read(
        &self,
        replica: ReplicaId,
        chunk: u32,
        changed: Option<Sequence>,
    ) -> Option<ChunkRow> {
        let began = self.store.time.now();
        let row = self.store.chunk_rows.read(replica, chunk, changed);
        let ended = self.store.time.now();
        let Latency { promptness, mean_ns } = &*self.latency;
        promptness.record(began, ended);
        let sample = ended.saturating_sub(began).min(SAMPLE_MAX).as_nanos() as u64;
        mean_ns.store((mean_ns.load(Relaxed) * (SAMPLES - 1) + sample) / SAMPLES, Relaxed);
        row.ok().flatten()
    }
}
