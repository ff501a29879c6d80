//! Drives the [coding job](crate::erasure::Job) of each primary, and keeps the write ages of every replica whose
//! record mentions erasure coding. Other replicas bypass this module.
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

use std::{
    collections::{BTreeMap, VecDeque},
    ops::{Bound, Range},
    time::Duration,
};

use tidewater_proto::{
    entry::{Change, Payload},
    erasure::{BaseState, ChunkSet, CodingReport, Report},
    geometry::{CHUNK_BYTES, Extent},
    ids::{BaseId, Epoch, ReplicaId, SegmentId},
    peer::Refusal,
};

use super::{Consumer, Context, Erasure, Task, schedule::Schedule};
use crate::{
    clock::Clock,
    erasure::{Command, Job, View, WriteAges},
    replica::{CodingEvent, Event, Time},
    shard::{Purpose, ReadJob, ShardEvent, ShardReport},
    store::chunk_extent,
};

/// Attempts to read a chunk for a new base, after which the chunk is left out of the base.
const READ_ATTEMPTS: u8 = 3;
/// Usage reports are resent so that a new meta leader learns them: this many per tick, with a pause after each full round.
const REPEATS_PER_TICK: usize = 2;
const REPEAT_PAUSE: Duration = Duration::from_secs(4);
/// Longest sleep of a job, so that a large `cold-after` setting cannot overflow the clock.
const SLEEP_MAX: Duration = Duration::from_hours(24);

struct Tracked {
    ages: WriteAges,
    /// While the replica is the active primary: its job, with the first epoch of its term.
    job: Option<Box<(Epoch, Job)>>,
}

/// A shard's coding jobs.
#[derive(Default)]
pub(super) struct Jobs {
    tracked: BTreeMap<ReplicaId, Tracked>,
    pub(super) schedule: Schedule,
    /// The replica and base that currently use the shard's base writer.
    writing: Option<(ReplicaId, BaseId)>,
    /// The replicas that wait for the base writer, oldest first.
    queued: VecDeque<ReplicaId>,
    /// The last replica whose usage report was resent in the current round.
    repeated: Option<ReplicaId>,
    repeat_due: Time,
}

impl Jobs {
    /// Whether no job is due and no base is being written.
    pub(super) fn is_idle(&self, clock: &dyn Clock) -> bool {
        self.writing.is_none() && self.schedule.due(clock).is_none()
    }

    fn job(&mut self, replica: ReplicaId) -> Option<&mut Job> {
        self.tracked.get_mut(&replica)?.job.as_mut().map(|job| &mut job.1)
    }
}

impl Context<'_> {
    fn report_coding(&mut self, replica: ReplicaId, kind: Report) {
        if let Some(replica) = self.replicas.get(replica).filter(|r| r.serves().is_some()) {
            let report = CodingReport { segment: replica.segment(), kind };
            self.events.push(ShardEvent::Report(ShardReport::Coding(report)));
        }
    }
}

impl Erasure {
    /// Schedules a replica's coding job. Must be called after every new record, and after the replica's activation or removal.
    pub(in crate::shard) fn wake(&mut self, cx: &Context<'_>, replica: ReplicaId) {
        let record = cx.replicas.record_of(replica);
        if record.is_some_and(|record| !record.coding.is_empty())
            || self.jobs.tracked.contains_key(&replica)
        {
            self.jobs.schedule.wake(replica, cx.local.now());
            cx.local.wake();
        }
    }

    /// Schedules the job if the segment has a draining base, which the thaws that have just finished may have freed.
    pub(super) fn wake_drained(&mut self, cx: &Context<'_>, replica: ReplicaId) {
        let record = cx.replicas.record_of(replica);
        if record.is_some_and(|r| r.coding.bases.iter().any(|b| b.state == BaseState::Draining)) {
            self.wake(cx, replica);
        }
    }

    /// Runs the next due job if `runs` allows, or else reads the next chunk for the base writer.
    pub(super) fn advance_jobs(&mut self, cx: &mut Context<'_>, runs: usize) {
        if runs > 0
            && let Some(replica) = self.jobs.schedule.pop(&*cx.local.clock)
        {
            self.run_job(cx, replica);
            cx.local.wake();
            cx.queue(Task::Jobs(runs - 1));
        } else if let Some((replica, base)) = self.jobs.writing
            && let Some(chunk) = cx.fragments().next_base_chunk(base)
        {
            let extent = chunk_extent(chunk, cx.local.segment_bytes).expect("a stored chunk");
            let purpose = Purpose::Coded(Consumer::Build { base, attempts: 1 });
            cx.events.read(ReadJob::new(replica, extent, purpose));
            cx.queue(Task::Jobs(0));
        }
    }

    pub(in crate::shard) fn tick(&mut self, cx: &mut Context<'_>) {
        let now = cx.local.now();
        let jobs = &mut self.jobs;
        // No event announces that another shard has released the server's base writer.
        if let Some(&next) = jobs.queued.front().filter(|_| jobs.writing.is_none()) {
            jobs.schedule.wake(next, now);
        }
        // Usage reports are repeated at a fixed rate, however many segments there are.
        for _ in 0..REPEATS_PER_TICK {
            if now < jobs.repeat_due {
                return;
            }
            let after = jobs.repeated.map_or(Bound::Unbounded, Bound::Excluded);
            let mut later = jobs.tracked.range((after, Bound::Unbounded));
            let next = later.find_map(|(&id, t)| Some((id, t.job.as_ref()?.1.usage()?.clone())));
            jobs.repeated = next.as_ref().map(|(id, _)| *id);
            match next {
                Some((replica, usage)) => cx.report_coding(replica, Report::Usage(usage)),
                None => jobs.repeat_due = now.after(REPEAT_PAUSE),
            }
        }
    }

    /// Replaces or drops a replica's job if its term as primary has changed, and stops tracking a replica whose record
    /// no longer mentions coding. Returns whether the replica is still tracked.
    fn renew_job(&mut self, cx: &mut Context<'_>, now: Time, id: ReplicaId) -> bool {
        let is_tracked = cx.replicas.record_of(id).is_some_and(|record| !record.coding.is_empty());
        let jobs = &mut self.jobs;
        if is_tracked {
            let term = cx.replicas[id].term();
            let tracked = jobs.tracked.entry(id).or_insert_with(|| {
                let saved = cx.contents.take_write_ages(id).unwrap_or_default();
                Tracked { ages: WriteAges::load(&saved, now), job: None }
            });
            if tracked.job.as_ref().map(|job| job.0) != term {
                tracked.job = term.map(|term| Box::new((term, Job::default())));
            }
        } else {
            jobs.tracked.remove(&id);
        }
        if let Some((_, base)) = jobs.writing.filter(|(writer, _)| *writer == id)
            && jobs.job(id).and_then(|job| job.writing()) != Some(base)
        {
            self.release_writer(cx, base);
        }
        is_tracked
    }

    fn run_job(&mut self, cx: &mut Context<'_>, id: ReplicaId) {
        let now = cx.local.now();
        let mut commands = Vec::new();
        if self.renew_job(cx, now, id) {
            let next = self.step_job(cx, now, id, &mut commands);
            let until = next.map(|next| now.after(next.min(SLEEP_MAX)));
            self.jobs.schedule.sleep(id, until);
        }
        if !commands.iter().any(|command| matches!(command, Command::Begin { .. })) {
            self.jobs.queued.retain(|queued| *queued != id);
        }
        for command in commands {
            cx.queue(Task::Command(id, command));
        }
    }

    /// Updates the write ages, and steps the job if there is one. Returns the time until the next run.
    fn step_job(
        &mut self,
        cx: &mut Context<'_>,
        now: Time,
        id: ReplicaId,
        out: &mut Vec<Command>,
    ) -> Option<Duration> {
        let replica = cx.replicas.get(id)?;
        let record = cx.replicas.records.get(&replica.segment())?;
        let cold_after = record.coding.policy.and_then(|policy| policy.cold_after_ms);
        let cold_after = cold_after.map(Duration::from_millis);
        let Tracked { ages, job } = self.jobs.tracked.get_mut(&id)?;
        if let Some(cold_after) = cold_after {
            ages.observe(now, replica.commit_point(), cold_after);
            if let Some(saved) = ages.save(now, cold_after) {
                cx.destaging.save_write_ages(cx.contents, id, saved);
            }
        }
        let mut next = cold_after.and_then(|cold_after| ages.next_event(now, cold_after));
        let (Some(job), Some(epoch)) = (job, replica.serves()) else { return next };
        // A replica that has seen a newer epoch than its record must not report on that record.
        if epoch != record.epoch {
            return next;
        }
        let mut table = cx.contents.chunk_table(id);
        table.retain(|(chunk, _)| u64::from(*chunk) < cx.local.segment_bytes / CHUNK_BYTES);
        let stored = table.len();
        table.retain(|(chunk, _)| replica.inherited().blocks(*chunk).is_empty());
        let mut cold = ChunkSet::default();
        if let Some(cold_after) = cold_after
            && let Some(upto) = ages.cold_upto(now, cold_after)
        {
            let unwritten = table.iter().filter(|(_, changed)| *changed <= upto);
            let unwritten: ChunkSet = unwritten.map(|(chunk, _)| *chunk).collect();
            cold = unwritten.difference(&cx.tiering.read_hot(record.segment, now, cold_after));
            if cold != unwritten {
                // Some chunks are kept warm only by reads. No event signals that the reads have stopped, so check again later.
                let again = (cold_after / 4).max(Duration::from_secs(1));
                next = Some(next.map_or(again, |next| next.min(again)));
            }
        }
        let named = |change: &Change<Payload>| match change {
            Change::Code { base, .. } => Some(*base),
            Change::Activate
            | Change::Write { .. }
            | Change::Zero { .. }
            | Change::Inherit { .. }
            | Change::Copy { .. } => None,
        };
        let uncommitted: Vec<_> = replica.uncommitted().filter_map(|e| named(&e.change)).collect();
        let view = View {
            epoch,
            revision: record.revision,
            coding: &record.coding,
            coded: replica.coded(),
            uncommitted: &uncommitted,
            replicated: table.iter().map(|(chunk, _)| *chunk).collect(),
            partly_inherited: (stored - table.len()) as u32,
            cold,
        };
        next.into_iter().chain(job.1.step(now, &view, out)).min()
    }

    pub(super) fn do_command(&mut self, cx: &mut Context<'_>, id: ReplicaId, command: Command) {
        match command {
            // The job repeats its request for a base, so dropping it only delays the build.
            Command::Report(Report::Wanted { .. })
                if cx.pace.is_deferring()
                    && !self.jobs.job(id).is_some_and(|job| job.is_ordered()) => {}
            Command::Report(report) => cx.report_coding(id, report),
            Command::Begin { base, chunks } => self.begin_build(cx, id, base, chunks),
            Command::Abort(base) => self.release_writer(cx, base),
            Command::Code { base, runs } => {
                for run in runs {
                    cx.queue(Task::Code(id, base, run));
                }
            }
            Command::Drain(chunks) => self.thaws.drain(id, chunks),
        }
    }

    /// Offers one run of chunks to the replica, if the journal still has room.
    pub(super) fn code(
        &mut self,
        cx: &mut Context<'_>,
        id: ReplicaId,
        base: BaseId,
        chunks: Range<u32>,
    ) {
        if let Some(job) = self.jobs.job(id).filter(|_| cx.backpressure().room()) {
            job.offered(chunks.clone());
            cx.events.step(id, Event::Coding(CodingEvent::Code { base, chunks }));
        }
    }

    fn begin_build(&mut self, cx: &mut Context<'_>, id: ReplicaId, base: BaseId, chunks: ChunkSet) {
        let segment = cx.replicas[id].segment();
        let jobs = &mut self.jobs;
        if !jobs.queued.contains(&id) {
            jobs.queued.push_back(id);
        }
        let is_next = jobs.writing.is_none() && jobs.queued.front() == Some(&id);
        if !is_next || !cx.fragments().begin_base((segment, base), chunks) {
            return;
        }
        self.jobs.queued.pop_front();
        cx.events.step(id, Event::Coding(CodingEvent::Cut(base)));
        self.jobs.writing = Some((id, base));
        if let Some(job) = self.jobs.job(id) {
            job.begun(base, chunks);
        }
        // From now on the job must notice promptly if its term ends, because it holds the writer.
        self.wake(cx, id);
    }

    /// Stops the base writer if it is writing `base`, and passes it to the next build.
    fn release_writer(&mut self, cx: &mut Context<'_>, base: BaseId) {
        cx.fragments().abort_base(base);
        let jobs = &mut self.jobs;
        if jobs.writing.take_if(|(_, writing)| *writing == base).is_some()
            && let Some(&next) = jobs.queued.front()
        {
            jobs.schedule.wake(next, cx.local.now());
        }
    }

    pub(super) fn base_chunk_read(
        &mut self,
        cx: &mut Context<'_>,
        (replica, base): (ReplicaId, BaseId),
        (extent, attempts): (Extent, u8),
        result: Result<Payload, Refusal>,
    ) {
        if self.jobs.writing != Some((replica, base)) {
            return;
        }
        let chunk = extent.chunks().start;
        match result {
            Ok(data) => {
                if let Some(job) = self.jobs.job(replica) {
                    job.fed(base, chunk);
                }
                cx.fragments().feed_base(base, chunk, Some(data));
            }
            Err(Refusal::Busy) if attempts < READ_ATTEMPTS => {
                let purpose = Purpose::Coded(Consumer::Build { base, attempts: attempts + 1 });
                cx.events.read(ReadJob::new(replica, extent, purpose));
            }
            Err(refusal) => {
                tracing::warn!(%replica, %base, chunk, %refusal, "cannot erasure-code a chunk, because it is unreadable");
                self.note_unreadable(cx, replica, chunk);
                cx.fragments().feed_base(base, chunk, None);
            }
        }
        cx.local.wake();
    }

    pub(super) fn note_unreadable(&mut self, cx: &Context<'_>, replica: ReplicaId, chunk: u32) {
        if let Some(job) = self.jobs.job(replica) {
            job.unreadable(cx.local.now(), chunk);
        }
    }

    pub(super) fn base_written(
        &mut self,
        cx: &mut Context<'_>,
        (segment, base): (SegmentId, BaseId),
        hashes: Option<Vec<[u8; 32]>>,
    ) {
        let Some((replica, _)) = self.jobs.writing.filter(|(_, writing)| *writing == base) else {
            return tracing::debug!(%segment, %base, "an abandoned build has ended");
        };
        if let Some(job) = self.jobs.job(replica) {
            job.written(base, hashes);
        }
        self.release_writer(cx, base);
        self.wake(cx, replica);
    }
}
