//! The shard's side of the destager: starts its jobs and tracks those in flight. `destaged` handles its reports.
//!
//! Besides destage rounds, the destager stores chunk images, repairs blocks, compacts mixed slots, which hold
//! scattered blocks of many chunks, and returns free space to the host.

use std::{
    collections::BTreeSet,
    io,
    ops::Range,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use tidewater_proto::{
    entry::Payload,
    erasure::FragmentDescription,
    geometry::{BLOCK_BYTES, CHUNK_BLOCKS, Extent},
    ids::{ReplicaId, SegmentId, Sequence},
};

use super::{
    Contents, Reads, Replica, Report,
    pacing::{Backlog, Pacer},
    retention::Retention,
    transfer::PendingImages,
};
use crate::store::{
    Device, Execution, Record, Store,
    catalog::{
        Batch, Catalog, CatalogError, Deferred,
        rows::{ReplicaRow, ScrubRow, heat_key, replica_key, scrub_key, write_ages_key},
    },
    destage::{
        self, BlockRepair, Census, Destager, End, Fragmented, Freeze, Job, Mixed, Put, Round,
    },
    device::Reclaim,
    executor::{Inbox, WorkerPool},
    extent_slots::{EXTENT_BLOCKS_MIN, ExtentSlots},
    overlay::Generation,
    read::{
        reader::{self, Run},
        row::CachedRow,
    },
};

const BLOCK: usize = BLOCK_BYTES as usize;
/// A read triggers defragmentation if it needed at least one extra disk operation per this many blocks, and two or more in all.
const BLOCKS_PER_FRAGMENT: usize = 64;
/// Maximum reads whose blocks wait for the destager. Each keeps up to 1 MiB of memory.
const DEFRAGMENTING_MAX: usize = 16;

/// A destage round in progress.
#[derive(Debug)]
struct RunningRound {
    /// Per replica, the sequence up to which the journal can be released after the round.
    points: Vec<(ReplicaId, Sequence)>,
    /// Asks the destager to finish the round sooner, at the expense of journal latency.
    urgent: Arc<AtomicBool>,
    pacer: Pacer,
    /// Half of the overlay or of the journal was in use at the start, so the duration is comparable between servers.
    is_full: bool,
    /// A device left service during the round, so its duration says nothing about the remaining devices.
    is_interrupted: bool,
}

/// The destager's queue, and the state of the jobs in it.
#[derive(Debug)]
pub(crate) struct Destaging {
    store: Arc<Store>,
    worker: WorkerPool<Destager>,
    inbox: Arc<Inbox<Report>>,
    round: Option<RunningRound>,
    /// The previous destage round, if it fell behind.
    backlog: Option<Backlog>,
    /// Duration of the last destage round that was [full](RunningRound::is_full).
    full_round: Option<Duration>,
    arriving: PendingImages,
    /// Includes every replica whose transfer is ending, so that a poll need not scan all replicas.
    ending: Vec<ReplicaId>,
    compaction: Compaction,
    deferred: Arc<Deferred>,
    /// The value of `Store::service_changes` at the last poll.
    service_changes: u64,
    /// The destager waits for other shards or the file system to provide slots.
    is_starved: bool,
    /// Set at the store's first fatal failure, after which nothing becomes durable.
    has_failed: bool,
}

/// The slots that need compaction, and the jobs in flight that free space.
#[derive(Debug, Default)]
struct Compaction {
    /// The mixed slots at the destager's last report.
    mixed: Census,
    extents: Arc<ExtentSlots>,
    /// Number of reads whose scattered blocks wait for the destager.
    defragmenting: usize,
    tidying: bool,
    reclaiming: bool,
    /// Number of chunks updated by `tidy` so far.
    #[cfg(test)]
    tidied: usize,
}

impl Destaging {
    pub(super) fn start(
        store: &Arc<Store>,
        shard: usize,
        (mut mixed, extents): (Mixed, Arc<ExtentSlots>),
        deferred: Arc<Deferred>,
        inbox: &Arc<Inbox<Report>>,
    ) -> io::Result<Self> {
        let compaction = Compaction { mixed: mixed.census(), extents, ..Compaction::default() };
        // The first destage round sets the real limit.
        mixed.limit(usize::MAX);
        let workers = vec![Destager::new(store.clone(), shard, mixed, deferred.clone())];
        Ok(Self {
            store: store.clone(),
            worker: WorkerPool::start(
                store.execution,
                &format!("destage-{shard}"),
                workers,
                inbox,
            )?,
            inbox: inbox.clone(),
            round: None,
            backlog: None,
            full_round: None,
            arriving: PendingImages::default(),
            ending: Vec::new(),
            compaction,
            deferred,
            service_changes: 0,
            is_starved: false,
            has_failed: false,
        })
    }

    pub(super) fn give(&mut self, job: Job) {
        self.worker.give(job);
    }

    pub(super) fn turn(&mut self) {
        self.worker.turn(&self.inbox);
    }

    /// Updates the state of the jobs in flight.
    pub(super) fn reported(&mut self, report: &destage::Report) {
        use destage::Report;
        let compaction = &mut self.compaction;
        #[cfg(test)]
        if let Report::Emptied { changed, tidied: true, .. } = report {
            compaction.tidied += changed.len();
        }
        match report {
            Report::Round { mixed, .. } | Report::Switched { mixed, .. } => {
                compaction.mixed = *mixed;
            }
            Report::Emptied { mixed, tidied, .. } => {
                compaction.mixed = *mixed;
                compaction.tidying &= !tidied;
            }
            Report::Defragmented { mixed, reads, .. } => {
                compaction.mixed = *mixed;
                compaction.defragmenting -= reads;
            }
            Report::Reclaimed => compaction.reclaiming = false,
            Report::Starved => self.is_starved = true,
            Report::ChunksPut(done, _) => {
                for &(replica, chunk, tag) in done {
                    self.arriving.remove(replica, chunk, tag);
                }
            }
            Report::CopyBegun { .. }
            | Report::Promoting { .. }
            | Report::Staged(_)
            | Report::NotMoved { .. }
            | Report::Repaired { .. }
            | Report::Deleted { .. }
            | Report::Released(_)
            | Report::Lost(_)
            | Report::Evicted { .. }
            | Report::Reloaded(..)
            | Report::Written
            | Report::Failed(_) => {}
        }
    }

    /// Whether a destage round is running.
    pub(crate) fn is_running(&self) -> bool {
        self.round.is_some()
    }

    pub(super) fn can_start_round(&self) -> bool {
        self.round.is_none() && !self.has_failed
    }

    /// Freezes the overlay and queues the round that writes it to slots.
    pub(super) fn start_round(
        &mut self,
        contents: &mut Contents,
        journal: &Retention,
        points: Vec<Freeze>,
        primaries: BTreeSet<ReplicaId>,
        mixed_max: usize,
    ) {
        let is_full = contents.is_half_full() || journal.is_filling();
        let (frozen, ends) = contents.freeze();
        let overlay = contents.overlay();
        let replicas = contents.replicas();
        self.ending.retain(|id| replicas.get(id).is_some_and(|r| r.transfer.is_ending()));
        let promises = replicas.promises_to_save();
        let mut done: Vec<_> = points.iter().map(|p| (p.replica, p.at.sequence)).collect();
        done.extend(ends.iter().map(|end| (end.replica, end.at.sequence)));
        let urgent = Arc::<AtomicBool>::default();
        let pacer = self.pacer_for(frozen.bytes(), overlay.disk_time.expected());
        self.round = Some(RunningRound {
            points: done,
            urgent: urgent.clone(),
            pacer,
            is_full,
            is_interrupted: false,
        });
        let round = Round { frozen, points, promises, ends, primaries, mixed_max, urgent };
        self.give(Job::Round(round));
    }

    /// Ends the running round, and takes the frozen generation out of the overlay.
    pub(super) fn finish_round(&mut self, contents: &mut Contents) -> Option<Arc<Generation>> {
        let round = self.round.take()?;
        let now = self.store.time.now();
        let frozen = contents.finish_round(&round.points, round.pacer.age(now))?;
        let is_behind = round.urgent.load(Relaxed) && !round.is_interrupted;
        if round.is_full && !round.is_interrupted {
            self.full_round = Some(round.pacer.age(now));
        }
        self.backlog = is_behind.then(|| round.pacer.finish(now, frozen.bytes()));
        Some(frozen)
    }

    pub(super) fn full_round(&self) -> Option<Duration> {
        self.full_round
    }

    /// Asks the destager to finish the running round sooner.
    pub(super) fn hurry(&self) {
        if let Some(round) = &self.round {
            round.urgent.store(true, Relaxed);
        }
    }

    pub(super) fn round_age(&self) -> Option<Duration> {
        let round = self.round.as_ref().filter(|round| !round.is_interrupted)?;
        Some(round.pacer.age(self.store.time.now()))
    }

    /// Whether the writers are so far ahead of the running round that [`pace`](Self::pace) cannot delay them enough.
    pub(super) fn is_overdrawn(&self) -> bool {
        self.round.as_ref().is_some_and(|round| round.pacer.is_overdrawn(self.store.time.now()))
    }

    /// Creates the pacer for a round that destages `bytes`. If `expected` is `None`, the round's duration is estimated from
    /// the previous round if that round fell behind recently, and otherwise from the devices' rate limits.
    fn pacer_for(&self, bytes: u64, expected: Option<Duration>) -> Pacer {
        let now = self.store.time.now();
        let backlog = self.backlog.filter(|backlog| backlog.is_recent(now));
        let by_limits =
            || self.store.in_service().map(|device| device.limits().time_for(bytes)).min();
        let expected = expected.or(backlog.map(|b| b.time_for(bytes))).or_else(by_limits);
        Pacer::new(now, expected.unwrap_or_default())
    }

    /// The period for which the journal should delay `records`, with only `room` bytes left. Returns `None` if volumes
    /// contend for a device: fair sharing then paces them, without delaying the volumes that do little I/O.
    pub(super) fn pace(&mut self, records: &[Record], room: u64) -> Option<Range<Duration>> {
        // An inline round ends before the next append.
        let round = self.round.as_mut().filter(|_| self.store.execution == Execution::Threads)?;
        if self.store.devices().iter().any(|d| d.scheduler().is_contended()) {
            return None;
        }
        let bytes = records.iter().map(Record::payload_bytes).sum();
        let now = self.store.time.now();
        Some(now..round.pacer.schedule(now, bytes, room)?)
    }

    pub(super) fn is_starved(&self) -> bool {
        self.is_starved
    }

    /// Lets a destager that has run out of slots try again.
    pub(crate) fn resume(&mut self) {
        if std::mem::take(&mut self.is_starved) {
            self.give(Job::Resume);
        }
    }
}

/// Catalog rows, chunk images and repairs.
impl Destaging {
    /// Creates an empty replica without blocking. Its catalog row becomes durable before any of its records or chunks.
    pub(crate) fn create_deferred(
        &mut self,
        contents: &mut Contents,
        replica: ReplicaId,
        segment: SegmentId,
    ) {
        if contents.replicas().contains_key(&replica) {
            return;
        }
        let row = ReplicaRow::empty(segment);
        let rows = vec![(replica_key(replica), Some(row.encode()))];
        self.defer(move |_| Ok(rows.clone()));
        contents.insert(replica, Replica::new(&row));
    }

    /// Queues a catalog update, which becomes durable before any later journal record or job.
    pub(super) fn defer(
        &mut self,
        update: impl Fn(&dyn Catalog) -> Result<Batch, CatalogError> + Send + Sync + 'static,
    ) {
        self.deferred.push(update);
        self.give(Job::Write(Vec::new()));
    }

    /// Blocks until the [deferred](Self::defer) updates are durable.
    pub(super) fn flush_deferred(&self) -> Result<(), CatalogError> {
        self.deferred.flush(&*self.store.catalog)
    }

    /// Saves an opaque heat summary in the background. It is deleted with the replica.
    pub(crate) fn save_heat(&mut self, contents: &Contents, replica: ReplicaId, heat: Vec<u8>) {
        if contents.replicas().contains_key(&replica) {
            self.give(Job::Write(vec![(heat_key(replica), Some(heat))]));
        }
    }

    /// Saves opaque write ages in the background. They are deleted with the replica.
    pub(crate) fn save_write_ages(
        &mut self,
        contents: &Contents,
        replica: ReplicaId,
        ages: Vec<u8>,
    ) {
        if contents.replicas().contains_key(&replica) {
            self.give(Job::Write(vec![(write_ages_key(replica), Some(ages))]));
        }
    }

    /// Saves or deletes the position of a shard's scrub, in the background.
    pub(crate) fn save_scrub(&mut self, shard: usize, row: Option<ScrubRow>) {
        self.give(Job::Write(vec![(scrub_key(shard), row.map(ScrubRow::encode))]));
    }

    /// Replaces a fragment's description. Reports `ChunkPut` when it is durable.
    pub(crate) fn describe_fragment(&mut self, description: &FragmentDescription, tag: u64) {
        let replica = description.id;
        let row = description.to_bytes();
        self.give(Job::Describe { replica, row, tag });
    }

    /// Queues a chunk image, which replaces the chunk in the index, the overlay and the caches.
    pub(super) fn put(&mut self, contents: &mut Contents, reads: &mut Reads, put: Put) {
        if contents.image_queued(&put) {
            self.arriving.insert(put.replica, put.chunk, put.tag);
            reads.forget_chunk(put.replica, put.chunk);
            self.give(Job::PutChunks(vec![put]));
        }
    }

    /// Whether an image of the chunk is queued. It supersedes the row that an earlier job has written, even if the image
    /// is older because the transfer restarted.
    pub(super) fn has_queued_image(&self, replica: ReplicaId, chunk: u32) -> bool {
        self.arriving.contains(replica, chunk)
    }

    /// Queues the completion of a transfer for the next destage round.
    pub(super) fn end_transfer(&mut self, contents: &mut Contents, end: End) {
        let replica = end.replica;
        if contents.request_transfer_end(end) {
            self.ending.push(replica);
        }
    }

    /// Whether the completion of a transfer is queued for the next destage round.
    pub(super) fn has_ending_transfer(&self, contents: &Contents) -> bool {
        let mut replicas = self.ending.iter().filter_map(|id| contents.replicas().get(id));
        replicas.any(|replica| replica.transfer.is_ending())
    }

    /// Repairs corrupt blocks from a peer's `image` and reports `Completion::Mended`. `extent` must consist of full
    /// blocks within one chunk, and the image must match its own checksums.
    ///
    /// A block of the image is used if it matches the stored checksum, or if `of`, the sequence of the image's last change,
    /// is also the local chunk's last change. That change may still be in the overlay, which takes precedence for reads.
    pub(crate) fn repair_blocks(
        &mut self,
        contents: &Contents,
        reads: &mut Reads,
        (replica, extent): (ReplicaId, Extent),
        image: Payload,
        of: Option<Sequence>,
        tag: u64,
    ) {
        let block = extent.blocks().start;
        let chunk = block / CHUNK_BLOCKS as u32;
        let first = (block % CHUNK_BLOCKS as u32) as u16;
        // The image may be newer than the stored row, which a copy that has not been destaged still needs.
        let is_copied = contents.has_copy(replica, extent);
        let same = of.is_some() && of == contents.last_change(replica, chunk) && !is_copied;
        if same {
            // In-flight reads could otherwise patch older overlay sectors over the newer, repaired block.
            reads.retry(replica, chunk);
        }
        let repair = BlockRepair { replica, chunk, first, image, same };
        self.give(Job::Repair { repair, tag });
        self.turn();
    }
}

/// Compaction.
impl Destaging {
    pub(super) fn mixed_slots(&self) -> u64 {
        self.compaction.mixed.slots as u64
    }

    /// Whether [`tidy`](Self::tidy) has work.
    pub(crate) fn is_scattered(&self) -> bool {
        self.compaction.mixed.loose > 0 || self.compaction.extents.has_waiting()
    }

    /// Moves the blocks of one mixed slot back to their chunks, unless a destage round or transfer is
    /// running.
    pub(crate) fn tidy(&mut self, contents: &Contents) {
        let is_free = !self.compaction.tidying && self.can_start_round();
        let is_receiving = || contents.replicas().receiving().any(|(_, r)| r.transfer.is_active());
        if self.is_scattered() && is_free && !is_receiving() {
            self.compaction.tidying = true;
            self.give(Job::Tidy);
        }
    }

    /// Moves the scattered blocks that a large client read has just fetched back to their chunk's own slot. Idle
    /// compaction never reaches a busy volume, and each such block would cost every later scan a disk operation.
    pub(super) fn defragment(&mut self, job: &reader::Job, row: &CachedRow, runs: &[Run]) {
        let device = row.place.and_then(|place| self.store.device(place.device));
        if job.blocks.len() < EXTENT_BLOCKS_MIN
            || self.compaction.defragmenting >= DEFRAGMENTING_MAX
            || self.has_failed
            || !device.is_some_and(Device::is_quick)
        {
            return;
        }
        let short = row.away_runs().filter(|run| run.len() < EXTENT_BLOCKS_MIN);
        let short: Vec<u16> = short.flatten().map(|&(block, _)| block.into()).collect();
        let scattered = runs.iter().filter(|run| short.binary_search(&run.first).is_ok());
        if scattered.clone().count() < (job.blocks.len() / BLOCKS_PER_FRAGMENT).max(2) {
            return;
        }
        let blocks = scattered.flat_map(|run| {
            let data = run.data.chunks(BLOCK).map(|block| run.data.slice_ref(block));
            (run.first..).map(|block| block as u8).zip(data)
        });
        let chunk = Fragmented { replica: job.replica, chunk: job.chunk, blocks: blocks.collect() };
        self.compaction.defragmenting += 1;
        self.give(Job::Defragment(vec![chunk]));
    }

    /// Returns some free space to the host in the background, and more of it if `idle`. Call this only once all
    /// shards are open: until then, a slot that a journal refers to may appear free.
    pub(crate) fn reclaim(&mut self, idle: bool) {
        let step = if idle { Reclaim::IDLE } else { Reclaim::BUSY };
        if !self.compaction.reclaiming
            && !self.has_failed
            && self.store.devices().iter().any(|device| device.can_reclaim(step))
        {
            self.compaction.reclaiming = true;
            self.give(Job::Reclaim(step));
        }
    }

    /// Number of chunks updated by `tidy` so far.
    #[cfg(test)]
    pub(crate) fn tidied(&self) -> usize {
        self.compaction.tidied
    }
}

/// Failures.
impl Destaging {
    /// Records a fatal failure of the store. Returns whether it is the first.
    pub(super) fn fail(&mut self) -> bool {
        !std::mem::replace(&mut self.has_failed, true)
    }

    pub(super) fn has_failed(&self) -> bool {
        self.has_failed
    }

    pub(super) fn lacks_a_device(&self) -> bool {
        !self.store.devices().iter().all(Device::is_in_service)
    }

    /// If any device has changed its state, asks the destager to hold the replicas on devices that are out of service, and
    /// returns true. Any shard may have caused the change. The store fails if all devices have failed.
    pub(super) fn look_at_devices(&mut self) -> bool {
        let changes = self.store.service_changes();
        let has_changed = changes != std::mem::replace(&mut self.service_changes, changes);
        if has_changed && !self.has_failed {
            self.give(Job::Hold);
            if let Some(round) = &mut self.round {
                round.is_interrupted = true;
            }
        }
        has_changed
    }
}
