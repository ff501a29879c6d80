//! The storage engine of one shard, owned by the shard's thread.
//!
//! [`append`](ShardStore::append) queues a record for the journal. [`apply`](ShardStore::apply) adds a
//! committed entry to the in-memory overlay. [`freeze`](ShardStore::freeze) starts a background *destage
//! round*, which writes the overlay to slots and frees journal space.
//!
//! I/O results arrive through [`poll`](ShardStore::poll). Only `open`, `create`, `take_up` and very short
//! reads and journal writes block the calling thread.

mod abandoned;
mod accounts;
mod backpressure;
mod chunk_index;
mod completion;
mod destaged;
mod destaging;
mod direct;
mod fragments;
mod hold;
mod inspect;
mod integrity;
mod moves;
mod pacing;
mod read_path;
mod recovery;
mod removal;
mod replicas;
mod reservations;
mod retention;
mod sharing;
mod tails;
mod transfer;
mod write_totals;

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
};

use bytes::Bytes;
use tidewater_proto::{
    entry::{Change, Entry, Payload},
    feature_level::SEGMENT_PLANNING,
    geometry::{BadExtent, CHUNK_BYTES, Extent, SNAPSHOT_AREA},
    ids::{Epoch, Position, ReplicaId, SegmentId, Sequence, Token},
    peer::Past,
};
use tokio::io::{Interest, unix::AsyncFd};

use super::{
    catalog::{
        CatalogError, Deferred,
        rows::{
            ChunkRow, FORMAT_VERSION, FORMAT_VERSION_BASE, FORMAT_VERSION_INDEXED, ReplicaRow,
            replica_key,
        },
    },
    destage::{self, Census, Destager, Fault, Freeze},
    directory::Store,
    disk::DiskError,
    executor::{Inbox, WorkerPool},
    journal::{
        Record,
        writer::{self, Writer},
    },
    overlay::Generation,
    read::cache::Cache,
    read::fetcher::Fetcher,
    read::reader::{self, Reader},
};
pub(crate) use accounts::Budget;
use accounts::Drawing;
use backpressure::Admission;
use chunk_index::{ChunkIndex, Mapped};
pub use completion::{Completion, Failure, ReadError, Ready};
pub use moves::MOVES_MAX;
use moves::Tiers;
use pacing::Pacer;
use read_path::PendingRead;
pub(super) use recovery::{ReplayedLog, journal_from};
pub use removal::Salvage;
use replicas::Replicas;
use reservations::Reservations;
use retention::Retention;
use tails::Tails;
pub use transfer::ChunkImage;
use transfer::{PendingImages, Transfer};
use write_totals::WriteTotals;

/// Position of a journal record in append order.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Ticket(pub u64);

/// A replica's state as recovered from disk.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Recovered {
    /// Replica id.
    pub replica: ReplicaId,
    /// The replica's segment.
    pub segment: SegmentId,
    /// Highest epoch promised.
    pub epoch: Epoch,
    /// Fencing token promised with `epoch`.
    pub token: Token,
    /// Position up to which all entries have been destaged to slots.
    pub base: Position,
    /// Operations applied, as of `base`.
    pub applied: Past,
    /// Contiguous log entries after `base`. The caller applies those up to `commit`.
    pub entries: Vec<Entry<Payload>>,
    /// Highest commit point found, at least `base`; it may lie above the last entry.
    pub commit: Sequence,
    /// Sequence at which an unfinished transfer started. If set, `entries` ends there too.
    pub copying: Option<Sequence>,
    /// Inclusive ranges of chunks that may be missing even though they are unchanged since `copying`.
    pub lacks: Vec<(u32, u32)>,
    /// The replica is unusable: durable records may be missing, its catalog rows are corrupt, or a device
    /// holding its chunks has failed.
    pub damaged: bool,
    /// For a damaged replica, the sequence up to which its data survives. [`ShardStore::take_up`] resumes
    /// from there. If `None`, a damaged replica can only be deleted.
    pub left: Option<Sequence>,
}

#[derive(Debug)]
enum Report {
    Journal(Result<writer::Written, DiskError>),
    Destage(destage::Report),
    Read(reader::Report),
}

impl From<Result<writer::Written, DiskError>> for Report {
    fn from(report: Result<writer::Written, DiskError>) -> Self {
        Self::Journal(report)
    }
}

impl From<destage::Report> for Report {
    fn from(report: destage::Report) -> Self {
        Self::Destage(report)
    }
}

impl From<reader::Report> for Report {
    fn from(report: reader::Report) -> Self {
        Self::Read(report)
    }
}

#[derive(Debug)]
struct Replica {
    segment: SegmentId,
    chunks: ChunkIndex,
    base: Position,
    /// Last entry applied.
    applied: Sequence,
    /// Entries up to this sequence no longer need to be retained in the journal.
    released: Sequence,
    /// The promise saved in the catalog. `promised` is the latest one appended to the journal.
    saved: (Epoch, Token),
    promised: (Epoch, Token),
    transfer: Transfer,
    /// Offset at which the last appended write ended.
    write_end: u64,
}

/// A destage round in progress.
#[derive(Debug)]
struct Round {
    frozen: Arc<Generation>,
    /// Per replica, the sequence up to which the journal can be released after the round.
    points: Vec<(ReplicaId, Sequence)>,
    /// Asks the destager to finish the round sooner, at the expense of journal latency.
    urgent: Arc<AtomicBool>,
    pacer: Pacer,
    /// Half of the overlay or of the journal was in use at the start, so the duration is comparable between servers.
    is_full: bool,
}

/// Storage of one shard.
#[derive(Debug)]
pub struct ShardStore {
    store: Arc<Store>,
    replicas: Replicas,
    /// Damaged replicas that remain on disk until they are deleted or reinstated.
    given_up: BTreeSet<ReplicaId>,
    /// Damaged replicas that can catch up, with their recovered entries. Bounded by the journal size.
    left: BTreeMap<ReplicaId, (Replica, Recovered)>,
    /// First journal batch of this run. Earlier batches are ignored for a reinstated replica.
    opened_at: u64,
    /// Number of slots still held by each removed replica.
    leaving: BTreeMap<ReplicaId, u64>,
    active: Generation,
    round: Option<Round>,
    arriving: PendingImages,
    retention: Retention,
    admission: Admission,
    reserved: Reservations,
    drawing: Drawing,
    totals: WriteTotals,

    reads: BTreeMap<u64, PendingRead>,
    next_read: u64,
    /// Clients count as reading until this journal record is appended.
    reading_until: Ticket,
    journal: WorkerPool<Writer>,
    destager: WorkerPool<Destager>,
    reader: WorkerPool<Reader>,
    /// Low-priority reader for scrub and rebuild.
    aside: WorkerPool<Reader>,
    /// Reads on the shard's thread when the chunk row is cached. `inline` does so when it is not.
    fetcher: Fetcher,
    inline: Reader,
    /// Cache of recently used chunk rows.
    rows: Cache<(ReplicaId, u32), Arc<ChunkRow>>,
    /// Cache of recently read blocks and checksums, by block number in the segment. Writes invalidate
    /// entries.
    blocks: Cache<(ReplicaId, u32), (Bytes, u64)>,
    /// The mixed slots at the destager's last report.
    mixed: Census,
    extent_slots_max: usize,
    /// Number of reads whose scattered blocks wait for the destager.
    defragmenting: usize,
    tidying: bool,
    reclaiming: bool,
    tiers: Tiers,
    deferred: Arc<Deferred>,
    /// Format version of the directory, including a queued upgrade.
    version: u32,
    #[cfg(test)]
    tidied: usize,
    inbox: Arc<Inbox<Report>>,
    failed_devices: usize,
    hold: hold::Hold,
    /// Includes every replica whose transfer is ending, so that a poll need not scan all replicas.
    ending: Vec<ReplicaId>,
    /// Set at the first fatal failure, after which nothing becomes durable.
    failed: bool,
}

impl std::fmt::Debug for Inbox<Report> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Inbox")
    }
}

impl ShardStore {
    /// Queues a record for the next group commit. Call [`submit`](Self::submit) once per event-loop
    /// iteration.
    ///
    /// An entry that reuses a sequence replaces the earlier entry and all entries after it.
    pub fn append(&mut self, mut record: Record) -> Ticket {
        self.reserve(&mut record);
        self.totals.count(&record);
        let id = record.replica();
        if let Some(replica) = self.replicas.get_mut(&id) {
            match &record {
                Record::Entry { entry, .. } => {
                    self.retention.tails.push(id, entry.clone(), retention::record_bytes(&record));
                }
                Record::Promise { epoch, token, .. } => {
                    replica.promised = replica.promised.max((*epoch, *token));
                }
            }
        }
        self.retention.append(record)
    }

    /// Totals of the appends since the shard was opened.
    pub(crate) fn write_totals(&self) -> WriteTotals {
        self.totals
    }

    /// Whether records wait for the next [`submit`](Self::submit).
    pub fn has_queued(&self) -> bool {
        self.retention.has_queued()
    }

    /// Passes queued records to the journal writer and submits queued reads.
    pub fn submit(&mut self) {
        self.fetcher.submit(false);
        if self.retention.has_queued() {
            let records = self.retention.take_queued();
            if let Some(until) = self.pace(&records) {
                self.journal.give(writer::Job::Delay(until));
            }
            self.journal.give(writer::Job::Append(records));
            self.turn_journal();
        }
    }

    /// Starts the queued journal writes. The shard's thread writes small batches itself, except while clients are
    /// reading: their reads would wait for each sync.
    fn turn_journal(&mut self) {
        if self.retention.last() < self.reading_until {
            self.journal.hand_over(&self.inbox);
        } else {
            self.journal.turn(&self.inbox);
        }
    }

    /// Submits queued reads. Waits for a lone read, which is cheaper than a trip through the event loop.
    pub fn submit_read(&mut self) {
        self.fetcher.submit(true);
    }

    /// Measures journal latency with an empty batch and reports `Probed`. Returns false if the journal is
    /// busy or failed.
    pub fn probe_journal(&mut self) -> bool {
        let idle = !self.retention.has_queued()
            && self.retention.is_durable(self.retention.last())
            && !self.failed;
        if idle {
            self.release_journal();
            self.journal.give(writer::Job::Probe);
            // Start now, so that event-loop delay is not measured as journal latency.
            self.journal.turn(&self.inbox);
        }
        idle
    }

    /// Whether read latency reflects device health: no device is rate-limited or rotational.
    pub fn is_quick(&self) -> bool {
        self.store.is_quick()
    }

    /// The overlay generations, oldest first.
    fn layers(&self) -> impl Iterator<Item = &Generation> {
        self.round.as_ref().map(|round| &*round.frozen).into_iter().chain([&self.active])
    }

    /// Applies a committed entry; entries of a replica come in order. An entry that a chunk already
    /// has is skipped.
    pub fn apply(&mut self, replica: ReplicaId, entry: &Entry<Payload>) {
        let Some(state) = self.replicas.get_mut(&replica) else { return };
        let sequence = entry.position.sequence;
        self.retention.tails.applied(replica, sequence);
        state.applied = state.applied.max(sequence);
        forget_blocks(&mut self.blocks, replica, entry);
        let chunks = &state.chunks;
        self.active.apply(replica, entry, |chunk| {
            chunks.get(chunk).is_none_or(|mapped| mapped.changed < sequence)
        });
        self.note_stored(replica, entry);
        if let Change::Write { extent, .. } = entry.change
            && self.is_on_slow_device(replica, extent)
        {
            self.tiers.slow_writes += 1;
        }
    }

    /// Creates an empty replica. Blocks until its catalog row is durable.
    pub fn create(&mut self, replica: ReplicaId, segment: SegmentId) -> Result<(), CatalogError> {
        if self.replicas.contains_key(&replica) {
            return Ok(());
        }
        let row = ReplicaRow::empty(segment);
        self.store.catalog.write(vec![(replica_key(replica), Some(row.encode()))])?;
        self.replicas.insert(replica, Replica::new(&row));
        Ok(())
    }

    /// Creates an empty replica without blocking. Its catalog row becomes durable before any of its records or chunks.
    pub fn create_deferred(&mut self, replica: ReplicaId, segment: SegmentId) {
        if self.replicas.contains_key(&replica) {
            return;
        }
        let row = ReplicaRow::empty(segment);
        self.deferred.push(replica_key(replica), row.encode());
        self.replicas.insert(replica, Replica::new(&row));
        self.destager.give(destage::Job::Write(Vec::new()));
    }

    /// Raises the directory's format version if the cluster's feature level allows it. Start-up then trusts the
    /// catalog's index, large writes use extent slots, and older binaries refuse the directory. The level also decides
    /// whether the shard may exceed an equal share of the devices.
    pub fn set_feature_level(&mut self, level: u32) {
        self.drawing.set_feature_level(level);
        let version = match level {
            0 => FORMAT_VERSION_BASE,
            SEGMENT_PLANNING.. => FORMAT_VERSION,
            _ => FORMAT_VERSION_INDEXED,
        };
        if self.version < version {
            self.version = version;
            self.destager.give(destage::Job::Upgrade(version));
        }
    }

    /// Splits `extent` into `(length in bytes, may hold data)` runs at chunk granularity.
    pub fn extents(&self, replica: ReplicaId, extent: Extent) -> Vec<(u32, bool)> {
        let mut runs: Vec<(u32, bool)> = Vec::new();
        for chunk in extent.chunks() {
            let start = (u64::from(chunk) * CHUNK_BYTES).max(extent.offset());
            let end = (u64::from(chunk + 1) * CHUNK_BYTES).min(extent.end());
            let data = self.holds(replica, chunk);
            match runs.last_mut() {
                Some((bytes, kind)) if *kind == data => *bytes += (end - start) as u32,
                _ => runs.push(((end - start) as u32, data)),
            }
        }
        runs
    }

    /// Whether it is time to [`freeze`](Self::freeze).
    pub fn freeze_wanted(&self) -> bool {
        let ending = || {
            self.ending
                .iter()
                .filter_map(|id| self.replicas.get(id))
                .any(|r| r.transfer.is_ending())
        };
        let full = self.active.bytes() >= self.store.config.overlay_bytes / 2
            || self.has_slow_backlog()
            || self.has_slots_to_adopt();
        let filling = || self.retention.is_filling() && self.can_free();
        let stranded = || self.failed_devices > 0 && self.has_stranded_slots();
        self.round.is_none() && !self.failed && (full || filling() || ending() || stranded())
    }

    /// Whether a destage round would free journal space. Prevents a loop of useless rounds.
    fn can_free(&self) -> bool {
        self.replicas.unsaved().next().is_some()
            || !self.retention.stragglers(&self.replicas).is_empty()
    }

    /// Includes every replica that may [have moved](Self::has_moved), in order.
    pub(crate) fn destageable(&self) -> impl Iterator<Item = ReplicaId> {
        self.replicas.destageable()
    }

    /// Whether `at` is past the replica's last destaged point.
    pub fn has_moved(&self, replica: ReplicaId, at: Position) -> bool {
        self.replicas.get(&replica).is_some_and(|state| at.sequence > state.released)
    }

    /// Starts a destage round for all applied changes, unless one is running. `points` must cover every
    /// replica that [has moved](Self::has_moved).
    ///
    /// A point beyond the applied sequence is ignored, because destaging it would lose the entries in
    /// between.
    pub fn freeze(&mut self, points: Vec<Freeze>) {
        self.freeze_with_primaries(points, BTreeSet::new());
    }

    /// Like [`freeze`](Self::freeze), but writes the small changes of `primaries` in place. Only primaries serve reads,
    /// so only their chunks need to stay contiguous.
    pub(crate) fn freeze_with_primaries(
        &mut self,
        mut points: Vec<Freeze>,
        primaries: BTreeSet<ReplicaId>,
    ) {
        if self.round.is_some() || self.failed {
            return;
        }
        points.retain(|point| self.replicas.get(&point.replica).is_some_and(|r| r.moves(point)));
        let free = self.free_chunks();
        let mixed_max = self.mixed_max(free);
        self.limit_extent_slots(free);
        self.retention.carry_over(&self.replicas, &mut self.reserved);
        let mut frozen = std::mem::take(&mut self.active);
        self.tiers.slow_writes = 0;
        let mut ends = Vec::new();
        let receiving = self.replicas.receiving().filter(|(_, r)| r.transfer.is_active());
        for id in receiving.map(|(id, _)| id).collect::<Vec<_>>() {
            let Some(replica) = self.replicas.get_mut(&id) else { continue };
            if let Some(end) = replica.transfer.take_end(replica.applied) {
                ends.push(end);
            } else {
                frozen.split(id, &mut self.active, |chunk| !replica.transfer.is_complete(chunk));
            }
        }
        self.ending.retain(|id| self.replicas.get(id).is_some_and(|r| r.transfer.is_ending()));
        self.admission.incomplete_bytes = self.active.bytes();
        let promises = self.promises_to_save();
        let mut done: Vec<_> = points.iter().map(|p| (p.replica, p.at.sequence)).collect();
        done.extend(ends.iter().map(|end| (end.replica, end.at.sequence)));
        let frozen = Arc::new(frozen);
        let urgent = Arc::<AtomicBool>::default();
        let pacer = self.pacer_for(frozen.bytes());
        let is_full =
            frozen.bytes() >= self.store.config.overlay_bytes / 2 || self.retention.is_filling();
        self.round = Some(Round {
            frozen: frozen.clone(),
            points: done,
            urgent: urgent.clone(),
            pacer,
            is_full,
        });
        self.destager.give(destage::Job::Round {
            frozen,
            points,
            promises,
            ends,
            primaries,
            mixed_max,
            urgent,
        });
        self.submit();
    }

    /// Submits queued work and appends completions to `out`.
    pub fn poll(&mut self, out: &mut Vec<Completion>) {
        self.submit();
        self.look_at_devices();
        if let Some(round) = &self.round
            && self.admission.is_pressed(self.active.bytes(), &self.retention)
        {
            round.urgent.store(true, Relaxed);
        }
        loop {
            self.turn_journal();
            self.destager.turn(&self.inbox);
            self.reader.turn(&self.inbox);
            self.aside.turn(&self.inbox);
            self.tiers.turn(&self.inbox);
            let mut reports = self.inbox.drain();
            self.fetcher.take(|report| reports.push_back(report.into()));
            if reports.is_empty() {
                return;
            }
            for report in reports {
                match report {
                    Report::Journal(written) => self.written(written, out),
                    Report::Destage(report) => self.destaged(report, out),
                    Report::Read(report) => self.read_done(report, out),
                }
            }
        }
    }

    /// Returns a handle that wakes when [`poll`](Self::poll) has work. Panics outside a tokio runtime.
    ///
    /// # Errors
    ///
    /// Fails if no file descriptor is available.
    #[allow(unsafe_code, reason = "registers an eventfd with the runtime")]
    pub fn ready(&self) -> io::Result<Ready> {
        let fetched = self.fetcher.signal()?;
        let fetched =
            // SAFETY: an owned descriptor stays open and the same for as long as it is owned.
            fetched.map(|fd| unsafe { AsyncFd::register_with_interest(fd, Interest::READABLE) });
        let fetched = fetched.transpose()?;
        Ok(Ready { reports: self.inbox.notifier(), fetched })
    }

    /// Syncs the fastest device to detect an injected failure, as another shard might.
    #[cfg(test)]
    pub(crate) fn fail_a_device(&self) -> bool {
        self.store.devices()[0].sync().is_err()
    }

    /// Polls only the journal, simulating a busy destager.
    #[cfg(test)]
    pub(crate) fn poll_journal(&mut self, out: &mut Vec<Completion>) {
        self.submit();
        self.journal.turn(&self.inbox);
        for report in self.inbox.drain() {
            let Report::Journal(written) = report else { unreachable!("no other worker has run") };
            self.written(written, out);
        }
    }

    /// Abandons the replicas on newly failed devices, whichever shard saw the failure. The store fails if no
    /// device remains.
    fn look_at_devices(&mut self) {
        let failed = self.store.devices().iter().filter(|d| d.has_failed()).count();
        if failed > self.failed_devices && !self.failed {
            self.destager.give(destage::Job::GiveUp);
        }
        self.failed_devices = failed;
    }

    fn written(&mut self, written: Result<writer::Written, DiskError>, out: &mut Vec<Completion>) {
        match written {
            Ok(written) => {
                let probe = written.records == 0;
                let durable = self.retention.written(written);
                self.free_slots();
                if self.retention.has_carried() {
                    self.release_journal();
                }
                out.push(if probe { Completion::Probed } else { Completion::Durable(durable) });
            }
            Err(error) => self.fail(Failure::Journal(error), out),
        }
    }

    fn fail(&mut self, failure: Failure, out: &mut Vec<Completion>) {
        if matches!(failure, Failure::Catalog(_) | Failure::Destage(Fault::Catalog(_)))
            && let Err(error) = self.store.catalog.set_suspect(true)
        {
            tracing::error!(?error, "cannot mark the catalog for a check at the next start");
        }
        self.tiers.abandon();
        if !self.failed {
            out.push(Completion::DeviceFailed(failure));
        }
        self.failed = true;
        self.retry_parked(out);
    }
}

/// Invalidates the cached blocks that an entry changes.
fn forget_blocks(
    blocks: &mut Cache<(ReplicaId, u32), (Bytes, u64)>,
    replica: ReplicaId,
    entry: &Entry<Payload>,
) {
    let Some(extent) = entry.change.extent() else { return };
    let changed = extent.blocks();
    if changed.len() > blocks.len() {
        blocks.retain(|(of, block)| *of != replica || !changed.contains(block));
    } else {
        for block in changed {
            blocks.remove((replica, block));
        }
    }
}

impl Replica {
    fn new(row: &ReplicaRow) -> Self {
        Self {
            segment: row.segment,
            chunks: ChunkIndex::default(),
            base: row.base,
            applied: row.base.sequence,
            released: row.base.sequence,
            saved: row.promised,
            promised: row.promised,
            transfer: Transfer::recovered(row.copying),
            write_end: 0,
        }
    }

    /// Whether destaging at `point` is valid and advances the replica.
    fn moves(&self, point: &Freeze) -> bool {
        let at = point.at.sequence;
        let sound = at <= self.applied || self.transfer.is_active();
        debug_assert!(sound, "{point:?} lies above {}", self.applied);
        if !sound {
            tracing::error!(replica = %point.replica, %at, applied = %self.applied, "ignoring a destage point beyond the applied sequence");
        }
        sound && at > self.released
    }
}

/// Returns a chunk's extent, clipped to a segment of `segment_bytes` unless it is in the snapshot area.
pub fn chunk_extent(chunk: u32, segment_bytes: u64) -> Result<Extent, BadExtent> {
    let start = u64::from(chunk) * CHUNK_BYTES;
    if SNAPSHOT_AREA.contains(&chunk) {
        return Extent::stored(start, CHUNK_BYTES);
    }
    Extent::new(start, CHUNK_BYTES.min(segment_bytes.saturating_sub(start)), segment_bytes)
}
