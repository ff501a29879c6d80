//! Drives the [coding job](crate::erasure::Job) of each primary, and keeps the write ages of every replica whose
//! record mentions erasure coding. Other replicas bypass this module.
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

use std::{
    collections::{BTreeMap, VecDeque},
    ops::Bound,
    time::Duration,
};

use tidewater_proto::{
    entry::{Change, Payload},
    erasure::{BaseState, ChunkSet, CodingReport, Report},
    feature_level::BASE,
    geometry::{CHUNK_BYTES, Extent},
    ids::{BaseId, Epoch, ReplicaId, SegmentId},
    peer::Refusal,
};

use super::{Consumer, schedule::Schedule};
use crate::{
    erasure::{Command, Job, View, WriteAges},
    replica::{CodingEvent, Event, Time},
    shard::{Purpose, ReadJob, Shard, ShardReport},
    store::chunk_extent,
};

/// Jobs that run in one turn of the event loop.
const RUNS_PER_TURN: usize = 8;
/// Reads of a chunk for the base writer before the chunk is left out.
const READ_ATTEMPTS: u8 = 3;
/// Interval between checks for the feature level, which a restarted shard learns from a heartbeat.
const LEVEL_WAIT: Duration = Duration::from_millis(250);
/// Usage reports that are repeated per tick, for a new meta leader, and the pause between two rounds.
const REPEATS_PER_TICK: usize = 2;
const REPEAT_PAUSE: Duration = Duration::from_secs(4);
/// Timers are capped, which keeps any cold-after within the clock's range.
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
    /// The build that has the shard's base writer.
    writing: Option<(ReplicaId, BaseId)>,
    /// The replicas that wait for the base writer, oldest first.
    queued: VecDeque<ReplicaId>,
    /// The last replica whose usage the current round has repeated.
    repeated: Option<ReplicaId>,
    repeat_due: Time,
}

impl Jobs {
    fn job(&mut self, replica: ReplicaId) -> Option<&mut Job> {
        self.tracked.get_mut(&replica)?.job.as_mut().map(|job| &mut job.1)
    }
}

impl Shard {
    /// Must follow every new record of a replica, its activation and its removal.
    pub(in crate::shard) fn wake_coding(&mut self, replica: ReplicaId) {
        let record = self.replicas.record_of(replica);
        if record.is_some_and(|record| !record.coding.is_empty())
            || self.erasure.jobs.tracked.contains_key(&replica)
        {
            let now = self.local.now();
            self.erasure.jobs.schedule.wake(replica, now);
            self.local.wake();
        }
    }

    /// Runs the job after the last thaw in progress, if that may have freed a draining base.
    pub(super) fn wake_drained(&mut self, replica: ReplicaId) {
        let record = self.replicas.record_of(replica);
        if record.is_some_and(|r| r.coding.bases.iter().any(|b| b.state == BaseState::Draining)) {
            self.wake_coding(replica);
        }
    }

    pub(super) fn advance_jobs(&mut self) {
        for _ in 0..RUNS_PER_TURN {
            let Some(replica) = self.erasure.jobs.schedule.pop(&*self.local.clock) else { break };
            self.run_job(replica);
            self.local.wake();
        }
        while let Some((replica, base)) = self.erasure.jobs.writing
            && let Some(chunk) = self.next_base_chunk(base)
        {
            let extent =
                chunk_extent(chunk, self.local.segment_bytes).expect("selected from the store");
            let purpose = Purpose::Coded(Consumer::Build { base, attempts: 1 });
            self.route_read(ReadJob::new(replica, extent, purpose));
        }
    }

    pub(in crate::shard) fn tick_coding(&mut self) {
        let (now, jobs) = (self.local.now(), &mut self.erasure.jobs);
        // No event announces that another shard has released the server's base writer.
        if let Some(&next) = jobs.queued.front().filter(|_| jobs.writing.is_none()) {
            jobs.schedule.wake(next, now);
        }
        self.repeat_usage(now);
    }

    /// Repeats the usage reports at a fixed rate, however many segments there are.
    fn repeat_usage(&mut self, now: Time) {
        for _ in 0..REPEATS_PER_TICK {
            let jobs = &mut self.erasure.jobs;
            if now < jobs.repeat_due {
                return;
            }
            let after = jobs.repeated.map_or(Bound::Unbounded, Bound::Excluded);
            let mut rest = jobs.tracked.range((after, Bound::Unbounded));
            let next = rest.find_map(|(&id, t)| Some((id, t.job.as_ref()?.1.usage()?.clone())));
            jobs.repeated = next.as_ref().map(|(id, _)| *id);
            match next {
                Some((replica, usage)) => self.report_coding(replica, Report::Usage(usage)),
                None => jobs.repeat_due = now.after(REPEAT_PAUSE),
            }
        }
    }

    fn report_coding(&mut self, replica: ReplicaId, kind: Report) {
        if let Some(owned) =
            self.replicas.owned.get(&replica).filter(|o| o.replica.serves().is_some())
        {
            let segment = owned.replica.segment();
            self.report(ShardReport::Coding(CodingReport { segment, kind }));
        }
    }

    /// Drops a job whose term has ended, and everything about a replica that no longer needs one. Returns whether
    /// the replica is tracked.
    fn renew_job(&mut self, now: Time, id: ReplicaId) -> bool {
        let replica = self.replicas.owned.get(&id).map(|owned| &owned.replica);
        let record = replica.and_then(|replica| self.replicas.records.get(&replica.segment()));
        let is_tracked = record.is_some_and(|record| !record.coding.is_empty());
        let jobs = &mut self.erasure.jobs;
        if is_tracked {
            let term = replica.and_then(crate::replica::Replica::term);
            let tracked = jobs.tracked.entry(id).or_insert_with(|| {
                let saved = self.store.load_write_ages(id).unwrap_or_default();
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
            self.release_writer(now, base);
        }
        is_tracked
    }

    fn run_job(&mut self, id: ReplicaId) {
        let now = self.local.now();
        let mut commands = Vec::new();
        match (self.renew_job(now, id), self.local.feature_level) {
            (false, _) => {}
            (true, BASE) => self.erasure.jobs.schedule.wake(id, now.after(LEVEL_WAIT)),
            (true, _) => {
                let next = self.step_job(now, id, &mut commands);
                let until = next.map(|next| now.after(next.min(SLEEP_MAX)));
                self.erasure.jobs.schedule.sleep(id, until);
            }
        }
        if !commands.iter().any(|command| matches!(command, Command::Begin { .. })) {
            self.erasure.jobs.queued.retain(|queued| *queued != id);
        }
        for command in commands {
            self.do_command(now, id, command);
        }
    }

    /// Updates the write ages, and steps the job if there is one. Returns the time until the next run.
    fn step_job(&mut self, now: Time, id: ReplicaId, out: &mut Vec<Command>) -> Option<Duration> {
        let replica = self.replicas.get(id)?;
        let record = self.replicas.records.get(&replica.segment())?;
        let cold_after = record.coding.policy.and_then(|policy| policy.cold_after_ms);
        let cold_after = cold_after.map(Duration::from_millis);
        let Tracked { ages, job } = self.erasure.jobs.tracked.get_mut(&id)?;
        if let Some(cold_after) = cold_after {
            ages.observe(now, replica.commit_point(), cold_after);
            if let Some(saved) = ages.save(now, cold_after) {
                self.store.save_write_ages(id, saved);
            }
        }
        let mut next = cold_after.and_then(|cold_after| ages.next_event(now, cold_after));
        let (Some(job), Some(epoch)) = (job, replica.serves()) else { return next };
        // A replica that has seen a newer epoch than its record must not report on that record.
        if epoch != record.epoch {
            return next;
        }
        let mut table = self.store.chunk_table(id);
        table.retain(|(chunk, _)| u64::from(*chunk) < self.local.segment_bytes / CHUNK_BYTES);
        let mut cold = ChunkSet::default();
        if let Some(cold_after) = cold_after
            && let Some(upto) = ages.cold_upto(now, cold_after)
        {
            let unwritten = table.iter().filter(|(_, changed)| *changed <= upto);
            let unwritten: ChunkSet = unwritten.map(|(chunk, _)| *chunk).collect();
            cold = unwritten.difference(&self.tiering.read_hot(record.segment, now, cold_after));
            if cold != unwritten {
                // Reads wake no job, and neither does their absence.
                let again = (cold_after / 4).max(Duration::from_secs(1));
                next = Some(next.map_or(again, |next| next.min(again)));
            }
        }
        let named = |change: &Change<Payload>| match change {
            Change::Code { base, .. } => Some(*base),
            Change::Activate | Change::Write { .. } | Change::Zero { .. } => None,
        };
        let uncommitted: Vec<_> = replica.uncommitted().filter_map(|e| named(&e.change)).collect();
        let view = View {
            epoch,
            revision: record.revision,
            coding: &record.coding,
            coded: replica.coded(),
            uncommitted: &uncommitted,
            replicated: table.iter().map(|(chunk, _)| *chunk).collect(),
            cold,
        };
        next.into_iter().chain(job.1.step(now, &view, out)).min()
    }

    fn do_command(&mut self, now: Time, id: ReplicaId, command: Command) {
        match command {
            Command::Report(report) => self.report_coding(id, report),
            Command::Begin { base, chunks } => self.begin_build(id, base, chunks),
            Command::Abort(base) => self.release_writer(now, base),
            Command::Code { base, runs } => {
                for run in runs {
                    let Some(job) = self.erasure.jobs.job(id).filter(|_| self.store.room()) else {
                        return;
                    };
                    job.offered(run.clone());
                    self.step(id, Event::Coding(CodingEvent::Code { base, chunks: run }));
                }
            }
            Command::Drain(chunks) => self.erasure.thaws.drain(id, chunks),
        }
    }

    fn begin_build(&mut self, id: ReplicaId, base: BaseId, chunks: ChunkSet) {
        let segment = self.replicas[id].segment();
        let jobs = &mut self.erasure.jobs;
        if !jobs.queued.contains(&id) {
            jobs.queued.push_back(id);
        }
        let is_next = jobs.writing.is_none() && jobs.queued.front() == Some(&id);
        if !is_next || !self.begin_base(segment, base, chunks) {
            return;
        }
        self.erasure.jobs.queued.pop_front();
        self.step(id, Event::Coding(CodingEvent::Cut(base)));
        self.erasure.jobs.writing = Some((id, base));
        if let Some(job) = self.erasure.jobs.job(id) {
            job.begun(base, chunks);
        }
        // From now on the job must notice promptly if its term ends, because it holds the writer.
        self.wake_coding(id);
    }

    /// Stops the base writer if it is writing `base`, and passes it to the next build.
    fn release_writer(&mut self, now: Time, base: BaseId) {
        self.abort_base(base);
        let jobs = &mut self.erasure.jobs;
        if jobs.writing.take_if(|(_, writing)| *writing == base).is_some()
            && let Some(&next) = jobs.queued.front()
        {
            jobs.schedule.wake(next, now);
        }
    }

    pub(super) fn base_chunk_read(
        &mut self,
        replica: ReplicaId,
        base: BaseId,
        (extent, attempts): (Extent, u8),
        result: Result<Payload, Refusal>,
    ) {
        if self.erasure.jobs.writing != Some((replica, base)) {
            return;
        }
        let chunk = extent.chunks().start;
        match result {
            Ok(data) => {
                if let Some(job) = self.erasure.jobs.job(replica) {
                    job.fed(base, chunk);
                }
                self.feed_base(base, chunk, Some(data));
            }
            Err(Refusal::Busy) if attempts < READ_ATTEMPTS => {
                let purpose = Purpose::Coded(Consumer::Build { base, attempts: attempts + 1 });
                self.route_read(ReadJob::new(replica, extent, purpose));
            }
            Err(refusal) => {
                tracing::warn!(%replica, %base, chunk, %refusal, "leaving an unreadable chunk out of a base");
                self.note_unreadable(replica, chunk);
                self.feed_base(base, chunk, None);
            }
        }
        self.local.wake();
    }

    pub(super) fn note_unreadable(&mut self, replica: ReplicaId, chunk: u32) {
        let now = self.local.now();
        if let Some(job) = self.erasure.jobs.job(replica) {
            job.unreadable(now, chunk);
        }
    }

    pub(super) fn base_written(
        &mut self,
        segment: SegmentId,
        base: BaseId,
        hashes: Option<Vec<[u8; 32]>>,
    ) {
        let Some((replica, _)) = self.erasure.jobs.writing.filter(|(_, writing)| *writing == base)
        else {
            return tracing::debug!(%segment, %base, "an abandoned build has ended");
        };
        if let Some(job) = self.erasure.jobs.job(replica) {
            job.written(base, hashes);
        }
        self.release_writer(self.local.now(), base);
        self.wake_coding(replica);
    }
}
