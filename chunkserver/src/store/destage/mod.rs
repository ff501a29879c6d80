//! Destaging: writes applied changes to slots, then updates the catalog, then frees obsolete slots.
//!
//! Large writes are already in slots, and only their rows change. Of the others, longer runs and the blocks of
//! primaries are written in place, and scattered blocks go to [`mixed`] slots.
//!
//! Overwriting a full block in place is safe: its entry stays in the journal, under a durable commit point,
//! until the catalog has the new checksum, so recovery rewrites it. A partial block depends on the old
//! content, so it goes to a mixed slot or moves with its chunk to a fresh slot. The same applies to a block whose entry
//! recovery would not replay: a learner applies entries before they are durable, and a restart drops the entries applied
//! during a transfer.

mod best_effort;
mod block_repair;
mod chunk;
mod compaction;
mod device_failure;
mod eviction;
mod job;
mod mixed;
mod moves;
mod plan;
mod shortage;
mod writes;

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    sync::Arc,
};

use tidewater_proto::ids::{Position, ReplicaId, Sequence};

use super::{
    catalog::{
        Batch, CatalogError, Deferred,
        rows::{
            ChunkRow, Place, ReplicaRow, checks_key, chunks_prefix, fragment_key, heat_key,
            journal_row, parse_chunk_key, replica_key, write_ages_key,
        },
    },
    device::DeviceError,
    directory::Store,
    executor::Worker,
    overlay::Generation,
    read::reader::resolve,
};
pub(super) use best_effort::read_best_effort;
pub(crate) use block_repair::BlockRepair;
pub use block_repair::RepairOutcome;
use chunk::Pending;
use device_failure::Outage;
pub(crate) use device_failure::{Checkpoint, ChunkCounts};
pub(crate) use job::{Changed, End, Eviction, Fragmented, Job, Put, Report, Round};
pub use job::{Fault, Freeze};
pub(crate) use mixed::{Census, Mixed};
pub(crate) use moves::{Buffer, Move, Mover, Progress, Staged, Staging};
pub(crate) use plan::hdd_time;
use plan::{ChunkPlan, NVME, plan};
use shortage::Shortage;

/// Maximum slots that a round allocates or frees between catalog commits.
const CHUNKS_PER_COMMIT_MAX: u64 = 256;
/// A commit covers at most 1/N of the capacity per shard, because new slots are allocated before old ones are
/// freed.
const SPARE_SHARE: u64 = 32;
/// Maximum peer chunks that share one device sync.
const PUTS_MAX: usize = 8;
/// Maximum rows that consecutive `Write` jobs combine into one batch.
const WRITES_MAX: usize = 256;
/// Threads that read a round's rows. On a large server most look-ups wait for the disk.
const LOOKUP_THREADS: usize = 8;
const LOOKUPS_PER_THREAD_MIN: usize = 1_024;

/// Number of slots that a destage round may allocate before freeing any, given the capacity per shard.
/// This many are kept free for each shard.
pub fn spare_chunks(share: u64) -> u64 {
    (share / SPARE_SHARE).clamp(1, CHUNKS_PER_COMMIT_MAX)
}

/// A chunk already written to a reserved slot, with its previous row.
type Stored = (ReplicaId, u32, Option<ChunkRow>);

/// The worker that writes a shard's slots and catalog rows.
#[derive(Debug)]
pub(crate) struct Destager {
    store: Arc<Store>,
    deferred: Arc<Deferred>,
    shard: usize,
    jobs: VecDeque<Job>,
    mixed: Mixed,
    /// Compaction steps run so far for the next job.
    emptied: usize,
    /// The next job already ran out of space once and is being retried without mixed slots.
    is_cramped: bool,
    shortage: Shortage,
    outage: Outage,
    may_have_evicted_logs: bool,
    broken: bool,
}

impl Worker for Destager {
    type Job = Job;
    type Report = Report;

    fn is_background(&self) -> bool {
        true
    }

    fn joins(&self, next: &Job) -> bool {
        let (puts, more) = match (self.jobs.back(), next) {
            (Some(Job::PutChunks(puts)), Job::PutChunks(more)) => (puts, more),
            (Some(Job::Switch(_)), Job::Switch(_))
            | (Some(Job::Defragment(_)), Job::Defragment(_)) => return true,
            (Some(Job::Write(rows)), Job::Write(_)) => return rows.len() < WRITES_MAX,
            _ => return false,
        };
        // Background writes favour short bursts, so they are not batched. Nor are two images of one chunk:
        // the first must be in the catalog before the second replaces it.
        let replaces = |put: &Put| {
            more.iter().any(|next| (next.replica, next.chunk) == (put.replica, put.chunk))
        };
        puts.len() + more.len() <= PUTS_MAX
            && !puts.iter().chain(more).any(|put| put.aside)
            && !puts.iter().any(replaces)
    }

    fn take(&mut self, job: Job) {
        let joins = self.joins(&job);
        match (self.jobs.back_mut(), job) {
            (Some(Job::PutChunks(puts)), Job::PutChunks(more)) if joins => puts.extend(more),
            (Some(Job::Switch(copies)), Job::Switch(more)) => copies.extend(more),
            (Some(Job::Defragment(reads)), Job::Defragment(more)) => reads.extend(more),
            (Some(Job::Write(rows)), Job::Write(more)) if joins => rows.extend(more),
            (_, Job::Resume) => {
                self.shortage.resume();
                self.outage.is_waiting = false;
            }
            (_, job) => self.jobs.push_back(job),
        }
    }

    fn step(&mut self) -> Option<Report> {
        if self.shortage.is_waiting() || self.outage.is_waiting {
            return None;
        }
        if self.broken {
            self.jobs.clear();
        }
        let job = self.jobs.pop_front()?;
        let interim = match self.make_room(&job).transpose() {
            Some(interim) => interim,
            None => {
                match self.run(&job).and_then(|done| self.remove_evicted_logs(&job).map(|()| done))
                {
                    Ok(report) => {
                        self.is_cramped = false;
                        self.shortage = Shortage::default();
                        return Some(report);
                    }
                    fault => fault,
                }
            }
        };
        let interim = match interim {
            Err(Fault::Device(DeviceError::NoSpace(none))) => self.make_any_room(none),
            other => other,
        };
        // The job is unfinished. It is retried after this report, unless the fault is fatal.
        let report = interim.or_else(|fault| self.recover_from(fault));
        match report {
            Ok(_) => self.jobs.push_front(job),
            Err(_) => self.broken = true,
        }
        Some(report.unwrap_or_else(Report::Failed))
    }
}

impl Destager {
    pub(crate) fn new(
        store: Arc<Store>,
        shard: usize,
        mixed: Mixed,
        deferred: Arc<Deferred>,
    ) -> Self {
        Self {
            store,
            deferred,
            shard,
            jobs: VecDeque::new(),
            mixed,
            emptied: 0,
            is_cramped: false,
            shortage: Shortage::default(),
            outage: Outage::default(),
            may_have_evicted_logs: true,
            broken: false,
        }
    }

    fn run(&mut self, job: &Job) -> Result<Report, Fault> {
        self.deferred.flush(&*self.store.catalog)?;
        match job {
            Job::Round(round) => self.round(round),
            Job::BeginCopy { replica, have, own, point } => {
                self.begin_copy(*replica, *have, own, point.as_ref())
            }
            Job::PutChunks(puts) => {
                let changed = self.put_chunks(puts)?;
                let done = puts.iter().map(|put| (put.replica, put.chunk, put.tag));
                Ok(Report::ChunksPut(done.collect(), changed))
            }
            Job::Describe { replica, row, tag } => {
                self.store.catalog.write(vec![(fragment_key(*replica), Some(row.clone()))])?;
                Ok(Report::ChunksPut(vec![(*replica, 0, *tag)], Vec::new()))
            }
            Job::Repair { repair, tag } => {
                let (outcome, changed) = self.repair(repair)?;
                Ok(Report::Repaired { tag: *tag, outcome, changed })
            }
            Job::Delete { replica } => {
                self.delete(*replica)?;
                Ok(Report::Deleted { replica: *replica })
            }
            Job::Switch(copies) => self.switch(copies),
            Job::Reclaim(step) => {
                self.store.in_service().for_each(|device| device.reclaim(*step));
                Ok(Report::Reclaimed)
            }
            Job::Write(rows) => {
                if !rows.is_empty() {
                    self.store.catalog.write(rows.clone())?;
                }
                Ok(Report::Written)
            }
            Job::Tidy => self.tidy(),
            Job::Defragment(reads) => self.defragment(reads),
            Job::Release { pass, from } => {
                self.store.catalog.write(vec![journal_row(self.shard, *from)])?;
                Ok(Report::Released(*pass))
            }
            Job::Resume => unreachable!("`take` does not queue this job"),
            Job::Abandon(replicas) => self.abandon(replicas),
            Job::Hold => self.hold_replicas(),
            Job::Rewind(replicas) => self.rewind(replicas),
            Job::Evict(eviction) => self.evict(eviction),
            Job::Reload(replica) => self.reload(*replica),
            Job::NoteLost { replica, promised, last } => {
                self.note_lost(*replica, *promised, *last)?;
                Ok(Report::Written)
            }
        }
    }

    /// Runs `work`, commits it and returns the changed chunks.
    fn fill(
        &mut self,
        work: impl FnOnce(&Self, &mut Pending<'_>) -> Result<(), Fault>,
    ) -> Result<Vec<Changed>, Fault> {
        let mut mixed = std::mem::take(&mut self.mixed);
        let done = Pending::fill(&self.store, &mut mixed, |pending| {
            pending.is_cramped = self.is_cramped;
            work(self, pending)
        });
        self.mixed = mixed;
        done
    }

    fn begin_copy(
        &mut self,
        replica: ReplicaId,
        have: Sequence,
        own: &Generation,
        point: Option<&Freeze>,
    ) -> Result<Report, Fault> {
        let committed = point.map_or(have, |point| point.committed);
        self.note_commits(std::iter::once((replica, committed)))?;
        let mut checkpoint = None;
        let changed = self.fill(|this, pending| {
            this.destage(own, pending, &[])?;
            if let Some(mut row) = this.replica(replica)? {
                row.copying = Some(have);
                if let Some(point) = point
                    && point.at.sequence >= row.base.sequence
                {
                    checkpoint = Some(point.at);
                    (row.base, row.applied) = (point.at, point.applied.clone());
                }
                pending.batch.push((replica_key(replica), Some(row.encode())));
            }
            Ok(())
        })?;
        Ok(Report::CopyBegun { replica, changed, checkpoint })
    }

    /// The row of a replica, unless it is deleted, lost or held.
    fn replica(&self, replica: ReplicaId) -> Result<Option<ReplicaRow>, Fault> {
        let Some(row) = self.store.catalog.get(&replica_key(replica))? else { return Ok(None) };
        let row = ReplicaRow::decode(&row).map_err(CatalogError::from)?;
        Ok((!row.lost && !self.outage.held.contains(&replica)).then_some(row))
    }

    /// Persists a round's commit points. They go to the catalog because the journal may be full until the
    /// round ends.
    fn note_commits(
        &self,
        commits: impl Iterator<Item = (ReplicaId, Sequence)>,
    ) -> Result<(), Fault> {
        let mut batch = Batch::new();
        for (replica, commit) in commits {
            let Some(mut row) = self.replica(replica)? else { continue };
            if row.commit < commit {
                row.commit = commit;
                batch.push((replica_key(replica), Some(row.encode())));
            }
        }
        if batch.is_empty() { Ok(()) } else { Ok(self.store.catalog.write(batch)?) }
    }

    fn round(&mut self, round: &Round) -> Result<Report, Fault> {
        let Round { frozen, points, promises, ends, primaries, urgent, .. } = round;
        self.note_commits(points.iter().map(|point| (point.replica, point.committed)))?;
        let mut moved = Vec::new();
        let changed = self.fill(|this, pending| {
            pending.writes.urgent = Arc::clone(urgent);
            pending.primaries.clone_from(primaries);
            let stored = this.destage(frozen, pending, points)?;
            for end in ends {
                this.drop_chunks(end, pending)?;
            }
            for (replica, chunk, row) in &stored {
                let over = frozen.chunk(*replica, *chunk).expect("listed from this generation");
                pending.adopt(*replica, *chunk, row.as_ref(), over);
            }
            moved = this.points(&mut pending.batch, round)?;
            Ok(())
        })?;
        let ended = ends.iter().map(|end| (end.replica, end.tag)).collect();
        let promises = promises.clone();
        let mixed = self.mixed.census();
        Ok(Report::Round { changed, points: moved, promises, ended, mixed })
    }

    /// Writes the changed chunks, except those already in reserved slots, which are returned. Their rows must
    /// be committed with the checkpoint that covers their entries, because until then recovery reads those slots.
    fn destage(
        &self,
        from: &Generation,
        pending: &mut Pending<'_>,
        points: &[Freeze],
    ) -> Result<Vec<Stored>, Fault> {
        let mut stored = Vec::new();
        let mut all = self.by_replica(from)?;
        let mut copies = Vec::new();
        for (replica, _, chunks) in &mut all {
            let is_target = |(chunk, _): &mut (u32, Option<ChunkRow>)| {
                from.chunk(*replica, *chunk).is_some_and(|over| over.source.is_some())
            };
            for (chunk, row) in chunks.extract_if(.., is_target) {
                copies.extend(pending.plan_copy(from, (*replica, chunk), row)?);
            }
        }
        if self.is_cramped {
            let sources: BTreeSet<_> = copies.iter().map(|copy| copy.source).collect();
            for (replica, _, chunks) in &mut all {
                let over =
                    |chunk| from.chunk(*replica, chunk).expect("listed from this generation");
                let is_gone = |(chunk, row): &mut (u32, Option<ChunkRow>)| {
                    row.is_some()
                        && !sources.contains(&(*replica, *chunk))
                        && plan(row.as_ref(), over(*chunk), NVME) == ChunkPlan::Remove
                };
                for (chunk, row) in chunks.extract_if(.., is_gone) {
                    pending.destage(*replica, chunk, row, over(chunk), false)?;
                }
            }
            pending.commit()?;
        }
        pending.copy_locally(&copies)?;
        let points: BTreeMap<_, _> = points.iter().map(|point| (point.replica, point)).collect();
        let mut queued = BTreeMap::<_, usize>::new();
        let mut written = Vec::new();
        for (replica, state, chunks) in all {
            let is_filled = state.copying.is_some();
            let point = points.get(&replica).filter(|_| !is_filled);
            for (chunk, row) in chunks {
                let over = from.chunk(replica, chunk).expect("listed from this generation");
                if over.stored.is_some_and(|place| self.store.is_in_service(place.device))
                    && point.is_some_and(|point| over.changed <= point.at.sequence)
                {
                    stored.push((replica, chunk, row));
                    continue;
                }
                let current = row.as_ref().and_then(|row| Some(row.place?.device));
                let device = self.store.candidates(replica, current).next().map(|d| d.id);
                let turn = *queued.entry(device).and_modify(|turn| *turn += 1).or_default();
                let is_replayed = !is_filled && over.changed <= state.commit;
                written.push((turn, replica, chunk, row, over, is_replayed));
            }
        }
        // The devices of a tier take turns, so that each batch of gathered writes keeps all of them busy.
        if self.store.has_siblings() {
            written.sort_by_key(|(turn, ..)| *turn);
        }
        for (_, replica, chunk, row, over, is_replayed) in written {
            pending.destage(replica, chunk, row, over, is_replayed)?;
        }
        Ok(stored)
    }

    /// The changed chunks of the replicas that still exist, with their rows; chunks of one device
    /// in the order of their slots.
    #[allow(clippy::type_complexity)] // read once, just above
    fn by_replica(
        &self,
        frozen: &Generation,
    ) -> Result<Vec<(ReplicaId, ReplicaRow, Vec<(u32, Option<ChunkRow>)>)>, Fault> {
        let mut all: Vec<(ReplicaId, Vec<(u32, Option<ChunkRow>)>)> = Vec::new();
        let ids: Vec<_> = frozen.iter().map(|(replica, chunk, _)| (replica, chunk)).collect();
        let shares: Vec<_> =
            ids.chunks(ids.len().div_ceil(LOOKUP_THREADS).max(LOOKUPS_PER_THREAD_MIN)).collect();
        let store = &*self.store;
        let look_up = |ids: &&[(ReplicaId, u32)]| {
            let rows = ids.iter().map(|&(replica, chunk)| resolve(store, replica, chunk));
            rows.collect::<Result<Vec<_>, _>>()
        };
        for (ids, rows) in shares.iter().zip(store.execution.concurrently(&shares, look_up)) {
            for (&(replica, chunk), row) in ids.iter().zip(rows?) {
                if all.last().is_none_or(|(last, _)| *last != replica) {
                    all.push((replica, Vec::new()));
                }
                all.last_mut().expect("just pushed").1.push((chunk, row));
            }
        }
        let mut exist = Vec::with_capacity(all.len());
        for (replica, mut chunks) in all {
            if let Some(row) = self.replica(replica)? {
                chunks.sort_by_key(|(chunk, row)| (row.as_ref().and_then(|r| r.place), *chunk));
                exist.push((replica, row, chunks));
            }
        }
        Ok(exist)
    }

    fn chunk(&self, replica: ReplicaId, chunk: u32) -> Result<Option<ChunkRow>, Fault> {
        Ok(resolve(&self.store, replica, chunk)?)
    }

    /// At the end of a transfer, removes the chunks that the primary lacks and the placeholder rows of holes.
    fn drop_chunks(&self, end: &End, pending: &mut Pending<'_>) -> Result<(), Fault> {
        if self.replica(end.replica)?.is_none() {
            return Ok(());
        }
        // Commit first so that the scan sees this round's rows.
        pending.commit()?;
        let mut gone = Vec::new();
        self.store.catalog.scan(&chunks_prefix(end.replica), &mut |key, row| {
            let (_, chunk, _) = parse_chunk_key(key)?;
            let row = ChunkRow::decode(row)?;
            let kept = end.keep.as_ref().is_none_or(|keep| keep.contains(&chunk));
            if row.place.is_none() || !kept && row.changed <= end.at.sequence {
                gone.push((chunk, row));
            }
            Ok(())
        })?;
        for (chunk, row) in gone {
            pending.remove(end.replica, chunk, &row, end.at.sequence.max(row.changed));
        }
        Ok(())
    }

    fn points(
        &self,
        batch: &mut Batch,
        Round { points, promises, ends, .. }: &Round,
    ) -> Result<Vec<(ReplicaId, Position)>, Fault> {
        let points: BTreeMap<_, _> = points.iter().map(|p| (p.replica, p)).collect();
        let ended: BTreeMap<_, _> = ends.iter().map(|end| (end.replica, end)).collect();
        let mut names: BTreeSet<_> = points.keys().chain(promises.keys()).copied().collect();
        names.extend(ended.keys());
        let mut moved = Vec::new();
        for replica in names {
            let Some(mut row) = self.replica(replica)? else { continue };
            if let Some(promise) = promises.get(&replica) {
                row.promised = row.promised.max(*promise);
            }
            let mut point = points.get(&replica).map(|p| (p.at, &p.applied));
            if let Some(end) = ended.get(&replica) {
                row.copying = None;
                row.lacks = Vec::new();
                if point.is_none_or(|(at, _)| at.sequence <= end.at.sequence) {
                    point = Some((end.at, &end.applied));
                }
            }
            // The checkpoint cannot advance during a transfer, because later data is incomplete.
            if row.copying.is_none()
                && let Some((at, applied)) = point
                && at.sequence >= row.base.sequence
            {
                (row.base, row.applied) = (at, applied.clone());
                moved.push((replica, at));
            }
            batch.push((replica_key(replica), Some(row.encode())));
        }
        Ok(moved)
    }

    fn put_chunks(&mut self, puts: &[Put]) -> Result<Vec<Changed>, Fault> {
        self.fill(|this, pending| {
            pending.writes.aside = puts.iter().any(|put| put.aside);
            for put in puts {
                if this.replica(put.replica)?.is_some() {
                    let old = this.chunk(put.replica, put.chunk)?;
                    pending.put(put, old.as_ref())?;
                    if let Some(checks) = &put.checks {
                        let key = checks_key(put.replica, put.chunk);
                        pending.batch.push((key, Some(checks.to_vec())));
                    }
                }
            }
            Ok(())
        })
    }

    fn delete(&mut self, replica: ReplicaId) -> Result<(), Fault> {
        let mut batch = vec![(replica_key(replica), None), (heat_key(replica), None)];
        batch.push((write_ages_key(replica), None));
        let mut slots: Vec<Place> = Vec::new();
        let mut left: Vec<(Place, u8, u32)> = Vec::new();
        self.store.catalog.scan(&chunks_prefix(replica), &mut |key, row| {
            batch.push((key.to_vec(), None));
            // A malformed row has no slot.
            if let (Ok((_, chunk, _)), Ok(row)) = (parse_chunk_key(key), ChunkRow::decode(row)) {
                slots.extend(row.place);
                left.extend(mixed::places(&row).map(|(place, block)| (place, block, chunk)));
            }
            Ok(())
        })?;
        self.store.catalog.scan(&fragment_key(replica), &mut |key, _| {
            batch.push((key.to_vec(), None));
            Ok(())
        })?;
        self.store.catalog.write(batch)?;
        for place in slots {
            self.store.release(place);
        }
        for &(place, _, chunk) in &left {
            self.mixed.leave(place, replica, chunk);
        }
        let vacated: Vec<_> = left.iter().map(|&(place, block, _)| (place, block)).collect();
        self.mixed.extents().vacate(&vacated);
        self.mixed.release(&self.store);
        Ok(())
    }
}
