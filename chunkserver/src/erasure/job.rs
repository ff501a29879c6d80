//! The coding job of one segment, for one term of its primary.
//!
//! ```text
//! Wanted ─► record: Building ─► Writing ─► Built ─► record: Ready ─► Coding ─► Committing ─► (no build)
//!                                  └─► Failed ─► record: Draining ─► Unreferenced
//! ```
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

use std::{ops::Range, time::Duration};

use tidewater_proto::{
    erasure::{BASES_MAX, Base, BaseState, ChunkSet, FragmentHash, Order, Report, Usage},
    ids::{BaseId, Revision},
    numeric::Backoff,
};

use super::{View, selection::Selection};
use crate::replica::Time;

/// Interval between steps while `Code` entries are being appended and committed.
const POLL: Duration = Duration::from_millis(20);
/// Interval between steps during other work, and the first interval between repeats of a report.
const REPEAT: Duration = Duration::from_secs(1);
/// Repeats, and attempts after a failed build, back off to this interval.
const BACKOFF_MAX: Duration = Duration::from_secs(32);
const BACKOFF: Backoff<Duration> = Backoff::new(REPEAT, BACKOFF_MAX);
/// Unreadable chunks are left out of bases for this long.
const UNREADABLE_FOR: Duration = Duration::from_hours(1);
/// A drain tries its unreadable chunks again after this time.
const DRAIN_RETRY: Duration = Duration::from_secs(30);

/// An action for the driver.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Command {
    Report(Report),
    /// Start the base writer and note the cut, and then call [`Job::begun`]. If the writer is busy, step the job again when it is free.
    Begin {
        base: BaseId,
        chunks: ChunkSet,
    },
    /// Stop the base writer.
    Abort(BaseId),
    /// Offer the runs to the replica while the journal has room, and call [`Job::offered`] for each.
    Code {
        base: BaseId,
        runs: Vec<Range<u32>>,
    },
    /// Thaw these chunks within the background budget.
    Drain(ChunkSet),
}

#[derive(Debug)]
struct Build {
    base: BaseId,
    chunks: ChunkSet,
    /// The chunks that were read intact and have yet to be offered to the replica.
    uncoded: ChunkSet,
    /// The order to encode that the build fulfils.
    order: Option<u64>,
    phase: Phase,
}

#[derive(Debug, PartialEq, Eq)]
enum Phase {
    Writing,
    Built(Vec<FragmentHash>),
    Failed,
}

/// The reports that were last sent, which are repeated until the record changes.
#[derive(Debug, Default)]
struct Outbox {
    reports: Vec<Report>,
    revision: Revision,
    due: Time,
    interval: Duration,
}

/// Builds, recodes and drains the bases of one segment.
#[derive(Debug, Default)]
pub(crate) struct Job {
    build: Option<Box<Build>>,
    /// The newest base that this job has begun. A base is never begun twice.
    begun: Option<BaseId>,
    /// The last order to encode that the job has seen, and the last that it has finished.
    order: u64,
    encoded: u64,
    /// Chunks that a build or a drain could not read, with the time of the last failure.
    unreadable: Option<Box<(ChunkSet, Time)>>,
    /// No base is requested before this time.
    paused_until: Time,
    pause: Duration,
    outbox: Outbox,
    usage: Option<Usage>,
}

impl Job {
    /// Acts on the segment's state. Returns the time until the next step, unless only a new record, a commit or
    /// a chunk that cools can give the job more work.
    pub(crate) fn step(
        &mut self,
        now: Time,
        view: &View<'_>,
        out: &mut Vec<Command>,
    ) -> Option<Duration> {
        self.unreadable.take_if(|failed| now.since(failed.1) >= UNREADABLE_FOR);
        if let Some(Order::Encode { id }) = view.coding.order
            && std::mem::replace(&mut self.order, id) != id
        {
            self.unreadable = None;
        }
        let mut reports = Vec::new();
        let building = self.advance_build(now, view, &mut reports, out);
        let starting =
            if self.build.is_none() { self.start(now, view, &mut reports, out) } else { None };
        let draining = self.drain(now, view, &mut reports, out);
        let reporting = self.outbox.send(now, view.revision, reports, out);
        self.report_usage(view, out);
        [building, starting, draining, reporting].into_iter().flatten().min()
    }

    /// The usage that was last reported.
    pub(crate) fn usage(&self) -> Option<&Usage> {
        self.usage.as_ref()
    }

    /// Whether an operator's order to encode is unfinished.
    pub(crate) fn is_ordered(&self) -> bool {
        self.order != self.encoded
    }

    /// The base whose fragments are being written.
    pub(crate) fn writing(&self) -> Option<BaseId> {
        self.build.as_ref().filter(|build| build.phase == Phase::Writing).map(|build| build.base)
    }

    /// The driver has executed [`Command::Begin`].
    pub(crate) fn begun(&mut self, base: BaseId, chunks: ChunkSet) {
        let order = Some(self.order).filter(|order| *order != self.encoded);
        let uncoded = ChunkSet::default();
        let phase = Phase::Writing;
        self.build = Some(Box::new(Build { base, chunks, uncoded, order, phase }));
        self.begun = Some(base);
    }

    /// The base writer has been given the chunk's data. Only such chunks are ever coded.
    pub(crate) fn fed(&mut self, base: BaseId, chunk: u32) {
        if let Some(build) = self.build.as_mut().filter(|build| build.base == base) {
            build.uncoded.insert(chunk);
        }
    }

    /// A build or a drain could not read the chunk.
    pub(crate) fn unreadable(&mut self, now: Time, chunk: u32) {
        let failed = self.unreadable.get_or_insert_default();
        failed.0.insert(chunk);
        failed.1 = now;
    }

    /// The base writer has finished, with the fragments' hashes, or has failed.
    pub(crate) fn written(&mut self, base: BaseId, hashes: Option<Vec<FragmentHash>>) {
        if self.writing() == Some(base)
            && let Some(build) = &mut self.build
        {
            build.phase = hashes.map_or(Phase::Failed, Phase::Built);
        }
    }

    /// The replica has been offered a run of [`Command::Code`].
    pub(crate) fn offered(&mut self, run: Range<u32>) {
        if let Some(build) = &mut self.build {
            build.uncoded = build.uncoded.difference(&run.collect());
        }
    }

    fn unreadable_chunks(&self) -> ChunkSet {
        self.unreadable.as_ref().map_or_else(ChunkSet::default, |failed| failed.0)
    }

    fn advance_build(
        &mut self,
        now: Time,
        view: &View<'_>,
        reports: &mut Vec<Report>,
        out: &mut Vec<Command>,
    ) -> Option<Duration> {
        let build = self.build.as_ref()?;
        let base = build.base;
        let epoch = view.epoch;
        let chunks = build.chunks;
        let listed = view.coding.base(base).filter(|listed| listed.epoch == epoch);
        match (listed.map(|listed| (listed.state, listed.chunks)), &build.phase) {
            (Some((BaseState::Building, _)), Phase::Writing) => {}
            (Some((BaseState::Building, _)), Phase::Built(hashes)) => {
                reports.push(Report::Built { base, epoch, chunks, hashes: hashes.clone() });
            }
            (Some((BaseState::Ready, listed)), Phase::Built(_)) if listed == chunks => {
                if !build.uncoded.is_empty() {
                    out.push(Command::Code { base, runs: build.uncoded.runs() });
                } else if !view.uncommitted.contains(&base) {
                    self.encoded = build.order.unwrap_or(self.encoded);
                    self.build = None;
                    self.pause = Duration::ZERO;
                    return None;
                }
                return Some(POLL);
            }
            _ => {
                out.push(Command::Abort(base));
                self.build = None;
                self.pause = BACKOFF.after(self.pause);
                self.paused_until = now.after(self.pause);
            }
        }
        Some(REPEAT)
    }

    /// Begins the base that the record lists as building, or requests one.
    fn start(
        &mut self,
        now: Time,
        view: &View<'_>,
        reports: &mut Vec<Report>,
        out: &mut Vec<Command>,
    ) -> Option<Duration> {
        let is_ordered =
            matches!(view.coding.order, Some(Order::Encode { id }) if id != self.encoded);
        let unreadable = self.unreadable_chunks();
        let selection = Selection::new(view, is_ordered, &unreadable);
        let chunks = selection.chunks();
        if let Some(&Base { id: base, epoch, .. }) = view.coding.building() {
            if epoch != view.epoch || self.begun >= Some(base) || chunks.is_empty() {
                reports.push(Report::Failed { base });
                return None;
            }
            out.push(Command::Begin { base, chunks });
            return Some(BACKOFF_MAX);
        }
        // An order covers the chunks that a drain is about to thaw.
        if is_ordered && !view.referring_to(BaseState::Draining).difference(&unreadable).is_empty()
        {
            return None;
        }
        if !selection.is_worthwhile(view) {
            if is_ordered {
                self.encoded = self.order;
            }
            return self.unreadable.as_ref().map(|_| UNREADABLE_FOR);
        }
        if now < self.paused_until {
            return Some(self.paused_until.since(now));
        }
        if view.coding.bases.len() < BASES_MAX {
            reports.push(Report::Wanted { revision: view.revision, chunks: chunks.len() });
        }
        None
    }

    /// Thaws the chunks of draining bases, and reports the bases that are no longer needed.
    fn drain(
        &self,
        now: Time,
        view: &View<'_>,
        reports: &mut Vec<Report>,
        out: &mut Vec<Command>,
    ) -> Option<Duration> {
        let mut next = None;
        for base in view.coding.bases.iter().filter(|base| base.state == BaseState::Draining) {
            // The replica has the same record, so it sequences no further `Code` for the base.
            if view.coded.references(base.id) == 0 && !view.uncommitted.contains(&base.id) {
                reports.push(Report::Unreferenced { base: base.id, epoch: view.epoch });
            } else {
                next = Some(REPEAT);
            }
        }
        let mut chunks = view.referring_to(BaseState::Draining);
        if let Some(build) = &self.build {
            chunks = chunks.difference(&build.chunks);
        }
        if let Some(failed) = self.unreadable.as_ref().filter(|f| now.since(f.1) < DRAIN_RETRY) {
            chunks = chunks.difference(&failed.0);
        }
        if !chunks.is_empty() {
            out.push(Command::Drain(chunks));
        }
        next
    }

    fn report_usage(&mut self, view: &View<'_>, out: &mut Vec<Command>) {
        let usage = Usage {
            epoch: view.epoch,
            revision: view.revision,
            references: view.coded.bases().map(|(base, chunks)| (base, chunks.len())).collect(),
            replicated: view.replicated.len() + view.partly_inherited,
            busy: self.build.is_some()
                || view.coding.building().is_some()
                || !view.uncommitted.is_empty(),
            encoded: self.encoded,
        };
        if self.usage.as_ref() != Some(&usage) {
            out.push(Command::Report(Report::Usage(usage.clone())));
            self.usage = Some(usage);
        }
    }
}

impl Outbox {
    /// Sends new reports at once, and unchanged ones with back-off. Returns the time until the next repeat.
    fn send(
        &mut self,
        now: Time,
        revision: Revision,
        reports: Vec<Report>,
        out: &mut Vec<Command>,
    ) -> Option<Duration> {
        if (revision, &reports) != (self.revision, &self.reports) {
            *self = Self { reports, revision, due: now, interval: Duration::ZERO };
        }
        if self.reports.is_empty() {
            return None;
        }
        if now >= self.due {
            out.extend(self.reports.iter().cloned().map(Command::Report));
            self.interval = BACKOFF.after(self.interval);
            self.due = now.after(self.interval);
        }
        Some(self.due.since(now))
    }
}
