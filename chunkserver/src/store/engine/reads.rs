//! A shard's readers, caches and reads in flight. `read_path` takes a read through them.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap, VecDeque},
    io,
    ops::Range,
    os::fd::OwnedFd,
    sync::Arc,
};

use bytes::Bytes;
use smallvec::SmallVec;
use tidewater_proto::{
    entry::{Entry, Payload},
    geometry::{BLOCK_BYTES, CHUNK_BLOCKS, Extent},
    ids::ReplicaId,
};

use super::{
    Contents, Moves, Ticket,
    pending_read::{BLOCK, Block, PendingRead, ReadMode},
};
use crate::hash::IntegerHash;
use crate::store::{
    Device, Store,
    catalog::{Deferred, rows::ChunkRow},
    destage::Changed,
    executor::{Inbox, WorkerPool},
    overlay::{Look, look, patch},
    pieces::{Pieces, Route},
    read::{
        cache::Cache,
        fetcher::Fetcher,
        locator::{Located, Locator, Lookup},
        reader::{Found, Job, Reader, Report, Run, Runs},
        row::CachedRow,
    },
};
use crate::tiering::{Access, ChunkId, Run as PieceRun, SegmentKey};

/// A read of this many blocks of a chunk ignores the cache. A hit would save no disk operation, but would split the
/// read into runs that must be copied together.
const LONG_BLOCKS_MIN: usize = 32;

/// After a client read, further reads are expected until this many more journal records have been appended.
const READING_RECORDS: u64 = 256;

/// Cached blocks that are freed at a time. Freeing more would delay a client request that arrives meanwhile.
const SHRINK_BLOCKS: usize = 2_048;

/// The limit on unfinished look-ups that only measure the catalog's latency (INV-BOUND).
const PROBES_MAX: usize = 32;

/// The state of a shard's reads.
#[derive(Debug)]
pub(crate) struct Reads {
    pending: HashMap<u64, PendingRead, IntegerHash>,
    next_read: u64,
    /// Clients count as reading until this journal record is appended.
    reading_until: Ticket,
    reader: WorkerPool<Reader>,
    /// Low-priority reader for scrub and rebuild.
    aside: WorkerPool<Reader>,
    /// Reads through `io_uring`. If the only read in flight cannot use `io_uring`, `inline` may run it on the shard's thread.
    fetcher: Fetcher,
    inline: Reader,
    /// Looks up uncached rows on the shard's thread. While look-ups are slow, the `locators` threads run them instead.
    locator: Locator,
    /// `None` if no device can use the ring.
    locators: Option<WorkerPool<Locator>>,
    /// The jobs without blocks that the `locators` have not finished.
    probes: usize,
    deferred: Arc<Deferred>,
    /// Cache of recently used chunk rows.
    rows: Cache<(ReplicaId, u32), Arc<CachedRow>>,
    /// Cache of recently read blocks and checksums, by block number in the segment. Writes invalidate
    /// entries.
    blocks: Cache<(ReplicaId, u32), (Bytes, u64)>,
    /// On a server with several devices, each rotational or rate-limited device has its own readers, so that its queue does
    /// not delay the other devices.
    slow_readers: BTreeMap<u16, WorkerPool<Reader>>,
    /// Reads from rate-limited devices for the volumes that use less than their share. `None` without such a device.
    priority_readers: Option<WorkerPool<Reader>>,
    has_priority: bool,
    pub(crate) pieces: Pieces,
    /// Jobs that wait for the buffer of a promotion that is reading their chunk.
    joined: Vec<Job>,
    /// Whether a parked read needs a destage round, because it waits for a chunk copy to be destaged.
    wants_round: bool,
    inbox: Arc<Inbox<super::Report>>,
}

impl Reads {
    pub(super) fn start(
        contents: &Contents,
        shard: usize,
        deferred: Arc<Deferred>,
        inbox: &Arc<Inbox<super::Report>>,
    ) -> io::Result<Self> {
        let store = &contents.store;
        let threads = store.config.read_threads.max(1);
        let pool = |name: String, threads, new: fn(Arc<Store>) -> Reader| {
            let readers = (0..threads).map(|_| new(store.clone())).collect();
            WorkerPool::start(store.execution, &name, readers, inbox)
        };
        // Each slow device gets its own threads, so that its queue does not delay reads of the others.
        let own = |id| Ok((id, pool(format!("read-{shard}-{id}"), threads, Reader::new)?));
        let slow = store.devices().iter().filter(|d| !d.is_quick() && store.devices().len() > 1);
        let priority = || pool(format!("priority-{shard}"), threads, Reader::with_priority);
        let is_limited = !store.devices().iter().all(Device::is_unlimited);
        let locator = Locator::new(store.clone());
        let locators = || {
            let locators = (0..threads).map(|_| locator.sibling()).collect();
            WorkerPool::start(store.execution, &format!("locate-{shard}"), locators, inbox)
        };
        // With a slow tier, the block cache gets half of its memory, and the index of pieces gets the other half.
        let cache_bytes = store.config.cache_bytes / if store.has_slow_tier() { 2 } else { 1 };
        Ok(Self {
            locators: store.is_fast().then(locators).transpose()?,
            locator,
            probes: 0,
            deferred,
            pending: HashMap::default(),
            next_read: 0,
            reading_until: Ticket(0),
            inline: Reader::new(store.clone()),
            fetcher: Fetcher::new(store.clone()),
            rows: Cache::new(store.config.cached_rows()),
            blocks: Cache::new((cache_bytes / BLOCK_BYTES) as usize),
            reader: pool(format!("read-{shard}"), threads, Reader::new)?,
            aside: pool(format!("aside-{shard}"), 1, Reader::aside)?,
            slow_readers: slow.map(|device| own(device.id)).collect::<io::Result<_>>()?,
            priority_readers: is_limited.then(priority).transpose()?,
            has_priority: false,
            pieces: Pieces::start(store, shard, inbox)?,
            joined: Vec::new(),
            wants_round: false,
            inbox: inbox.clone(),
        })
    }

    /// Records a client's read, issued when `last` was the newest journal record.
    pub(crate) fn note_client_read(&mut self, last: Ticket) {
        self.reading_until = Ticket(last.0 + READING_RECORDS);
    }

    pub(super) fn reading_until(&self) -> Ticket {
        self.reading_until
    }

    /// Resolves blocks from memory and returns read jobs for the rest.
    pub(super) fn look_up(
        &mut self,
        contents: &Contents,
        reading: &mut PendingRead,
    ) -> SmallVec<[Job; 1]> {
        let replica = reading.replica;
        let extent = reading.extent;
        let mut jobs = SmallVec::new();
        reading.blocks.reserve(extent.blocks().len());
        for chunk in extent.chunks() {
            let (layers, stored) = contents.overlay().resolve(replica, chunk);
            let target = (stored != chunk).then_some(chunk);
            let mapped = contents.mapped(replica, stored);
            let lossy = reading.mode == ReadMode::Lossy;
            let mut job = Job { target, lossy, ..Job::new(replica, stored) };
            let blocks = blocks_in(extent, chunk);
            let uses_cache = reading.uses_cache && blocks.len() < LONG_BLOCKS_MIN;
            for block in blocks {
                let within = (block % CHUNK_BLOCKS as u32) as u16;
                // The overlay is newer than both the cache and the device, so it is consulted first.
                let found = match look(layers, within) {
                    Look::Known(data, sum) => Block::Known(data, sum),
                    Look::Below(sectors) if mapped.is_some_and(|m| m.data) => {
                        if uses_cache
                            && sectors.is_none()
                            && let Some((data, sum)) = self.blocks.get((replica, block))
                        {
                            Block::Known(data.clone(), Some(*sum))
                        } else {
                            job.blocks.push(within);
                            // Partial sectors will be laid over the stored block, which must therefore be of exactly this version.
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
            if target.is_some() {
                // A round replaces the source's row before it reports. No row that is newer than the copy may match.
                let copy = layers.into_iter().flatten().find(|over| over.source.is_some());
                job.exactly = mapped.zip(copy).map(|(row, copy)| row.changed.min(copy.changed));
            }
            if !job.blocks.is_empty() {
                jobs.push(job);
            }
        }
        jobs
    }

    /// Registers a read that waits for `jobs` reports, and returns its id.
    fn register(&mut self, mut reading: PendingRead, jobs: usize) -> u64 {
        self.next_read += 1;
        reading.waiting = jobs;
        self.pending.insert(self.next_read, reading);
        self.next_read
    }

    pub(super) fn pending(&mut self, id: u64) -> Option<&mut PendingRead> {
        self.pending.get_mut(&id)
    }

    pub(super) fn take_pending(&mut self, id: u64) -> Option<PendingRead> {
        self.pending.remove(&id)
    }

    /// Parks a read, and asks for the destage round that it needs.
    pub(super) fn await_round(&mut self, mut reading: PendingRead) {
        reading.parked = true;
        self.register(reading, 0);
        self.wants_round = true;
    }

    pub(super) fn wants_round(&self) -> bool {
        self.wants_round
    }

    /// The reads that wait only for the destager's next report, oldest first. The caller must retry or park each.
    pub(super) fn parked(&mut self) -> Vec<u64> {
        self.wants_round = false;
        let parked = self.pending.iter().filter(|(_, r)| r.parked && r.waiting == 0);
        let mut ids: Vec<_> = parked.map(|(&id, _)| id).collect();
        ids.sort_unstable();
        ids
    }

    /// Gives each job of a read to the reader that suits its priority and its device.
    pub(super) fn issue(
        &mut self,
        contents: &Contents,
        moves: &Moves,
        reading: PendingRead,
        jobs: SmallVec<[Job; 1]>,
    ) {
        let alone = self.pending.is_empty();
        let aside = reading.mode != ReadMode::Plain;
        let uses_cache = reading.uses_cache;
        let is_first = reading.attempts == 0;
        let id = self.register(reading, jobs.len());
        for job in jobs {
            let job = Job { id, ..job };
            if aside {
                self.aside.give(job);
                continue;
            }
            // A read of a copied chunk goes to a reader thread, because only readers check `job.exactly` against the catalog.
            if job.target.is_some() {
                self.give(contents.device_id(job.replica, job.chunk), job);
                continue;
            }
            // Try the cheapest source first. A chunk that is moving between tiers is already in memory.
            if uses_cache && let Some(runs) = read_buffer(contents, moves, &job) {
                self.inbox.push(Report { job, found: Found::Blocks(runs), row: None }.into());
                continue;
            }
            let job =
                if uses_cache && is_first { self.try_pieces(contents, job) } else { Some(job) };
            let Some(job) = job else { continue };
            let device = contents.device_id(job.replica, job.chunk);
            // On a throttled device, a priority read must not queue behind ordinary ones.
            if self.has_priority
                && device
                    .and_then(|id| contents.store.device(id))
                    .is_some_and(|d| !d.is_unlimited())
                && let Some(readers) = &mut self.priority_readers
            {
                readers.give(job);
                continue;
            }
            let is_slow = device.is_some_and(|id| contents.is_slow(id));
            // A promotion is already reading this chunk, so wait for its buffer. A second disk read would only queue behind it.
            if is_slow
                && uses_cache
                && job.plan.is_none()
                && moves.is_reading(job.replica, job.chunk)
            {
                self.joined.push(job);
                continue;
            }
            let row = (!is_slow).then(|| self.row(contents, job.replica, job.chunk)).flatten();
            let begun = match row {
                Some(row) => self.fetcher.begin(job, row),
                // A retry needs the catalog's newest row, and so does the check of `exactly`.
                None if is_first && !is_slow && job.exactly.is_none() => {
                    self.locate(contents, job, alone)
                }
                None => Err(job),
            };
            let Err(job) = begun else { continue };
            let store = &contents.store;
            let is_prompt = |device: &Device| {
                device.is_quick()
                    && !device.is_isolated()
                    && device.condition.short_reads.is_prompt(store.time.now())
            };
            if alone
                && job.is_short()
                && store.is_fast()
                && device.and_then(|id| store.device(id)).is_some_and(is_prompt)
            {
                // Blocking briefly is cheaper than a thread hand-off.
                let report = self.inline.report(job);
                self.inbox.push(report.into());
            } else {
                self.give(device, job);
            }
        }
    }

    /// Resumes the read jobs that were waiting for a promotion to read their chunk. Each job is served from the promotion's
    /// buffer, or from the device if the promotion failed or the chunk has changed since.
    pub(super) fn resume_joined(&mut self, contents: &Contents, moves: &Moves) {
        for job in std::mem::take(&mut self.joined) {
            if moves.is_reading(job.replica, job.chunk) {
                self.joined.push(job);
            } else if let Some(runs) = read_buffer(contents, moves, &job) {
                self.inbox.push(Report { job, found: Found::Blocks(runs), row: None }.into());
            } else {
                self.give(contents.device_id(job.replica, job.chunk), job);
            }
        }
    }

    fn give(&mut self, device: Option<u16>, job: Job) {
        let own = device.and_then(|id| self.slow_readers.get_mut(&id));
        own.unwrap_or(&mut self.reader).give(job);
    }

    /// Tries to serve a job from the pieces cached on flash. Returns the job if it needs the chunk's own device.
    fn try_pieces(&mut self, contents: &Contents, job: Job) -> Option<Job> {
        let Some(segment) = slow_segment(contents, job.replica, job.chunk) else {
            return Some(job);
        };
        // A priority read must not wait for a fill that queues behind ordinary reads.
        match self.pieces.route(segment, job, !self.has_priority) {
            Route::Device(job) => return Some(job),
            Route::Flash(job) => self.reader.give(job),
            Route::Waits => {}
        }
        None
    }

    /// Prefetches the pieces of a chunk that the tiering policy wants on flash.
    pub(crate) fn load_pieces(&mut self, contents: &Contents, replica: ReplicaId, chunk: u32) {
        let job = self.try_pieces(contents, Job::new(replica, chunk));
        if let Some(job) = job.filter(|job| job.plan.is_some()) {
            self.give(contents.device_id(replica, chunk), job);
        }
    }

    /// Finishes a job that may have used pieces. Returns `None` if the job was only a prefetch, or if the pieces could not
    /// serve it and it has been reissued to the chunk's own device. Otherwise returns the report.
    pub(super) fn settle_pieces(
        &mut self,
        contents: &Contents,
        mut report: Report,
    ) -> Option<Report> {
        let Some(plan) = report.job.plan.take() else { return Some(report) };
        let is_served = self.pieces.finish(&plan, matches!(report.found, Found::Blocks(_)));
        for job in self.pieces.take_waiting() {
            if let Some(job) = self.try_pieces(contents, job) {
                self.give(contents.device_id(job.replica, job.chunk), job);
            }
        }
        if report.job.blocks.is_empty() {
            return None;
        }
        if !is_served {
            self.give(contents.device_id(report.job.replica, report.job.chunk), report.job);
            return None;
        }
        Some(report)
    }

    /// Index of the device whose pieces would serve the start of a read, if any.
    pub(crate) fn piece_device(
        &self,
        contents: &Contents,
        replica: ReplicaId,
        extent: Extent,
    ) -> Option<usize> {
        let chunk = extent.chunks().start;
        let segment = slow_segment(contents, replica, chunk)?;
        let access =
            Access { segment, offset: extent.offset(), bytes: extent.len(), is_read: true };
        let run = PieceRun::of_access(&access, ChunkId { segment, chunk: chunk.try_into().ok()? });
        let id = self.pieces.device_of(&run)?;
        contents.devices().iter().position(|device| device.id == id)
    }

    /// Looks up an uncached chunk row in the catalog, so that the data can then be read with `io_uring`. Returns the job
    /// if `io_uring` cannot serve the read.
    fn locate(&mut self, contents: &Contents, job: Job, alone: bool) -> Result<(), Job> {
        let mapped = contents.mapped(job.replica, job.chunk);
        let device = mapped.and_then(|mapped| contents.store.device(mapped.device?));
        let is_served = device.is_some_and(|device| self.fetcher.serves(device));
        let Some(locators) = self.locators.as_mut().filter(|_| is_served) else { return Err(job) };
        // Trust the index's sequence only if no catalog update is deferred: reinstating a replica lowers it in the index first.
        let changed = mapped.map(|mapped| mapped.changed).filter(|_| self.deferred.is_empty());
        let lookup = Lookup { job, changed };
        if self.locator.is_quick(alone) {
            return self.fetch(self.locator.locate(lookup));
        }
        locators.give(lookup);
        Ok(())
    }

    fn fetch(&mut self, Located { job, row }: Located) -> Result<(), Job> {
        match row {
            Some(row) => self.fetcher.begin(job, row),
            None => Err(job),
        }
    }

    /// Continues a job whose row another thread has looked up. The caller must then submit the queued reads.
    pub(super) fn located(&mut self, contents: &Contents, located: Located) {
        if located.job.blocks.is_empty() {
            self.probes -= 1;
        } else if let Err(job) = self.fetch(located) {
            self.give(contents.device_id(job.replica, job.chunk), job);
        }
    }

    /// Returns the cached row of a chunk if it is current.
    fn row(
        &mut self,
        contents: &Contents,
        replica: ReplicaId,
        chunk: u32,
    ) -> Option<Arc<CachedRow>> {
        let mapped = contents.mapped(replica, chunk)?;
        let row = self.rows.get((replica, chunk))?;
        // A tier move changes the device but not the sequence.
        (row.changed == mapped.changed && row.place.map(|place| place.device) == mapped.device)
            .then(|| Arc::clone(row))
    }

    /// Reads a chunk's row from the catalog, unless that would block the shard's thread for long.
    pub(super) fn newest_row(&mut self, replica: ReplicaId, chunk: u32) -> Option<ChunkRow> {
        if self.locator.is_quick(true) {
            return self.locator.read(replica, chunk, None);
        }
        // Only further look-ups can show that the catalog is quick again, and reads make none while their rows are cached.
        if let Some(locators) = self.locators.as_mut().filter(|_| self.probes < PROBES_MAX) {
            self.probes += 1;
            locators.give(Lookup { job: Job::new(replica, chunk), changed: None });
        }
        None
    }

    /// Replaces or drops the cached row of a chunk.
    pub(super) fn set_row(&mut self, replica: ReplicaId, chunk: u32, row: Option<Arc<CachedRow>>) {
        match row {
            Some(row) => self.rows.insert((replica, chunk), row),
            None => _ = self.rows.remove((replica, chunk)),
        }
    }

    /// Updates a chunk's row only if it is already cached. Only clients' reads add rows to the cache: most writes are to
    /// secondaries, whose rows would displace those of the primaries.
    pub(super) fn update_row(&mut self, Changed { replica, chunk, row, .. }: &Changed) {
        if self.rows.remove((*replica, *chunk)) {
            self.set_row(*replica, *chunk, row.clone());
        }
    }

    pub(super) fn submit_without_waiting(&mut self) {
        self.fetcher.submit(false);
    }

    /// Submits queued reads. Waits for a lone read, which is cheaper than a trip through the event loop.
    /// The caller must poll the store next.
    pub(crate) fn submit(&mut self) {
        self.fetcher.submit(true);
    }

    /// Appends the reports of the finished `io_uring` reads.
    pub(super) fn take_fetched(&mut self, reports: &mut VecDeque<super::Report>) {
        self.fetcher.take(|report| reports.push_back(report.into()));
    }

    /// Fails the `io_uring` reads that wait for a failed device.
    pub(super) fn abandon_failed(&mut self) {
        self.fetcher.abandon_failed(|report| self.inbox.push(report.into()));
    }

    /// The eventfd that announces finished `io_uring` reads.
    pub(super) fn signal(&self) -> io::Result<Option<OwnedFd>> {
        self.fetcher.signal()
    }

    /// Runs the readers that have no thread of their own.
    pub(super) fn turn(&mut self) {
        self.reader.turn(&self.inbox);
        self.aside.turn(&self.inbox);
        for pool in self.priority_readers.iter_mut().chain(self.slow_readers.values_mut()) {
            pool.turn(&self.inbox);
        }
        self.pieces.turn(&self.inbox);
    }

    /// Caches the blocks of a short read that have no overlay changes. The caller checks that the row is
    /// current.
    pub(super) fn keep(&mut self, contents: &Contents, job: &Job, runs: &[Run]) {
        if !job.is_short() || !contents.is_readable(job.replica) {
            return;
        }
        // Caching a block costs little compared with reading it again from a slow device.
        if contents.store.is_quick() && !self.blocks.admits() {
            return;
        }
        let (layers, stored) = contents.overlay().resolve(job.replica, job.chunk);
        // A copy has replaced the chunk during the read.
        if stored != job.chunk {
            return;
        }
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

    /// Drops the cached blocks of `extent`, so that the next read goes to the device.
    pub(crate) fn evict(&mut self, replica: ReplicaId, extent: Extent) {
        for block in extent.blocks() {
            self.blocks.remove((replica, block));
        }
    }

    /// Frees some cached blocks. Chunk rows stay, because each one speeds up the reads of a whole chunk.
    pub(crate) fn shrink_cache(&mut self) {
        self.blocks.shrink(SHRINK_BLOCKS);
    }

    /// Invalidates the cached blocks that an entry changes.
    pub(super) fn forget_changed(&mut self, replica: ReplicaId, entry: &Entry<Payload>) {
        let Some(extent) = entry.change.extent() else { return };
        let changed = extent.blocks();
        if changed.len() > self.blocks.len() {
            self.blocks.retain(|(of, block)| *of != replica || !changed.contains(block));
        } else {
            self.evict(replica, extent);
        }
    }

    /// Invalidates the cached row and blocks of a chunk.
    pub(super) fn forget_chunk(&mut self, replica: ReplicaId, chunk: u32) {
        self.rows.remove((replica, chunk));
        for block in chunk * CHUNK_BLOCKS as u32..(chunk + 1) * CHUNK_BLOCKS as u32 {
            self.blocks.remove((replica, block));
        }
    }

    /// Invalidates the cached rows and blocks of these replicas.
    pub(super) fn forget_replicas(&mut self, replicas: &BTreeSet<ReplicaId>) {
        if !replicas.is_empty() {
            self.rows.retain(|(replica, _)| !replicas.contains(replica));
            self.blocks.retain(|(replica, _)| !replicas.contains(replica));
        }
    }

    /// Whether a read of the replica is in flight.
    pub(super) fn involves(&self, replica: ReplicaId) -> bool {
        self.pending.values().any(|reading| reading.replica == replica)
    }

    /// Forces in-flight reads of a chunk to retry.
    pub(super) fn retry(&mut self, replica: ReplicaId, chunk: u32) {
        let reads = self.pending.values_mut().filter(|reading| reading.replica == replica);
        for reading in reads.filter(|reading| reading.extent.chunks().contains(&chunk)) {
            reading.again = true;
        }
    }

    /// While set, new reads overtake the other operations that wait for a rate-limited device.
    pub(crate) fn prioritise(&mut self, has_priority: bool) {
        self.has_priority = has_priority;
    }

    /// Reads the first block of each device to measure latency. On success the completion carries
    /// [`ReadError::Gone`](super::ReadError::Gone).
    pub(crate) fn probe_devices(&mut self, tag: u64) {
        let extent = Extent::new(0, BLOCK_BYTES, BLOCK_BYTES).expect("a block");
        let reading = PendingRead::new(ReplicaId::default(), extent, ReadMode::Background, tag);
        let nothing = Job { id: self.register(reading, 1), ..Job::new(ReplicaId::default(), 0) };
        self.aside.give(nothing);
    }

    #[cfg(test)]
    pub(crate) fn cached_rows(&self) -> usize {
        self.rows.len()
    }

    #[cfg(test)]
    pub(crate) fn stall_lookups(&self, took: std::time::Duration) {
        self.locator.stall(took);
    }

    /// Total length of the reads in flight.
    pub(crate) fn bytes_being_read(&self) -> u64 {
        self.pending.values().map(|reading| reading.extent.len()).sum()
    }
}

/// A job's blocks from the buffer of its chunk's promotion, if that holds the current version.
fn read_buffer(contents: &Contents, moves: &Moves, job: &Job) -> Option<Runs> {
    let buffer = moves.buffer(job.replica, job.chunk)?;
    let changed = contents.changed(job.replica, job.chunk)?;
    // The chunk may have been destaged while the job waited. The read holds sub-block writes from the overlay, and applying
    // those to a newer version of the block could hide a later write.
    if job.exactly.is_some_and(|exactly| exactly != changed) {
        return None;
    }
    buffer.read(changed, &job.blocks)
}

/// The segment of a chunk that is on a slow device. Only such chunks have pieces.
fn slow_segment(contents: &Contents, replica: ReplicaId, chunk: u32) -> Option<SegmentKey> {
    // Most servers have one device, and skip the look-up of the chunk's device.
    if contents.devices().len() == 1 || !contents.is_slow(contents.device_id(replica, chunk)?) {
        return None;
    }
    let segment = contents.replicas().get(&replica)?.segment;
    Some((segment.volume.0, segment.index))
}

/// Blocks of the extent that lie in the chunk.
fn blocks_in(extent: Extent, chunk: u32) -> Range<u32> {
    let first = chunk * CHUNK_BLOCKS as u32;
    let blocks = extent.blocks();
    first.max(blocks.start)..(first + CHUNK_BLOCKS as u32).min(blocks.end)
}
