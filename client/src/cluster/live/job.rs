//! The job of a live restore: copies chunks in the [`Queue`]'s order, answers demands and reports to the leader.

use std::{cell::RefCell, collections::BTreeSet, ops::Range, pin::pin, time::Duration};

use bytes::{Bytes, BytesMut};
use futures::{
    FutureExt as _, StreamExt as _,
    future::FusedFuture as _,
    stream::{self, FuturesUnordered},
};
use tidewater_proto::{
    geometry::{BLOCK_BYTES, CHUNK_BYTES},
    rpc::{self, LiveJobState},
    units::counted,
};
use tokio::time::{Instant, sleep};

use super::{
    Ended, Event, LiveError, RETRY_PAUSE, Source, SourceError,
    queue::{Chunks, Fetch, Outcome, Queue},
};
use crate::{
    Volume,
    cluster::{Cluster, jobs::call, snapshot::PARALLEL},
    session::LocalVolume,
};

const REPORT_INTERVAL: Duration = Duration::from_secs(1);
const POLL_PAUSE: Duration = Duration::from_millis(200);
/// For this long after a demand, other copies leave room for the next one.
const IN_USE_TIME: Duration = Duration::from_secs(1);
/// The job reports a problem after this long without progress if it has met an error, and otherwise after `SLOW_LIMIT`.
const FAILING_LIMIT: Duration = Duration::from_secs(10);
const SLOW_LIMIT: Duration = Duration::from_secs(30);
/// The pause between passes over damaged chunks doubles up to this.
const DAMAGE_PAUSE_MAX: Duration = Duration::from_secs(16);
/// Damaged ranges that a report names.
const RANGES_NAMED: usize = 8;

/// Why the job's attachment is of no further use.
pub(super) enum Stop {
    Ended(Ended),
    /// The job may attach again, under the volume's present name.
    Expired {
        name: String,
    },
}

impl Stop {
    /// Returns `None` while the session runs the job.
    pub(super) fn of(status: rpc::LiveJobStatus) -> Option<Self> {
        Some(match status.state() {
            LiveJobState::Running => return None,
            LiveJobState::Expired => Self::Expired { name: status.name },
            LiveJobState::Finished => Self::Ended(Ended::Finished),
            LiveJobState::Paused => Self::Ended(Ended::Paused),
            LiveJobState::Replaced => Self::Ended(Ended::Replaced),
            LiveJobState::Deleted => Self::Ended(Ended::Deleted),
        })
    }
}

/// What the copies and the reports share.
struct Status {
    queue: Queue,
    has_surveyed: bool,
    advanced: Instant,
    /// The last error since the job advanced.
    failure: Option<String>,
    /// The damaged byte ranges at the end of the last pass.
    damaged: Vec<Range<u64>>,
}

pub(super) struct Job<'a, S> {
    cluster: &'a Cluster,
    row: &'a rpc::Volume,
    volume: &'a Volume,
    session: u64,
    source: &'a S,
    described: rpc::LiveSource,
    on: &'a dyn Fn(Event),
    status: RefCell<Status>,
}

impl Status {
    fn problem(&self) -> String {
        let idle = self.advanced.elapsed();
        if idle >= if self.failure.is_some() { FAILING_LIMIT } else { SLOW_LIMIT } {
            let cause = self.failure.as_deref().unwrap_or("the source or the cluster is slow");
            return format!("the job has copied nothing for {} s: {cause}", idle.as_secs());
        }
        if self.damaged.is_empty() {
            return String::new();
        }
        let named = self.damaged.iter().take(RANGES_NAMED);
        let named: Vec<_> =
            named.map(|range| format!("{}-{}", range.start, range.end - 1)).collect();
        format!(
            "the source is damaged in {}, starting with bytes {}; repair the source, or overwrite those bytes",
            counted(self.damaged.len(), "range"),
            named.join(", ")
        )
    }
}

impl<'a, S: Source> Job<'a, S> {
    pub(super) fn new(
        cluster: &'a Cluster,
        row: &'a rpc::Volume,
        volume: &'a Volume,
        session: u64,
        source: &'a S,
        on: &'a dyn Fn(Event),
    ) -> Self {
        let status = RefCell::new(Status {
            queue: Queue::default(),
            has_surveyed: false,
            advanced: Instant::now(),
            failure: None,
            damaged: Vec::new(),
        });
        Self { cluster, row, volume, session, source, described: source.describe(), on, status }
    }

    pub(super) async fn run(&self) -> Result<Stop, LiveError> {
        tokio::select! {
            stop = Box::pin(self.keep_reporting(false)) => return stop,
            copied = Box::pin(self.copy_all()) => copied?,
        }
        self.keep_reporting(true).await
    }

    /// Reports until the leader says that this attachment no longer runs the job.
    async fn keep_reporting(&self, is_complete: bool) -> Result<Stop, LiveError> {
        loop {
            let report = self.report(is_complete);
            if let Some(done_bytes) = report.done_bytes {
                (self.on)(Event::Progress { done_bytes, total_bytes: self.described.data_bytes });
            }
            match call!(self.cluster, report_live_restore, report).await {
                Ok(status) => {
                    if let Some(stop) = Stop::of(status) {
                        return Ok(stop);
                    }
                }
                // The copies need no leader, except to place a segment.
                Err(error) if error.is_transient() => {}
                Err(error) => return Err(error.into()),
            }
            sleep(REPORT_INTERVAL).await;
        }
    }

    fn report(&self, is_complete: bool) -> rpc::LiveJobReport {
        let status = self.status.borrow();
        let done =
            || self.described.data_bytes.saturating_sub(status.queue.remaining() * CHUNK_BYTES);
        rpc::LiveJobReport {
            volume: self.row.id,
            session: self.session,
            done_bytes: status.has_surveyed.then(done),
            problem: status.problem(),
            is_complete,
        }
    }

    /// Returns once a survey has found that the volume lacks none of the source's data.
    async fn copy_all(&self) -> Result<(), LiveError> {
        let mut demands = pin!(stream::repeat(()).then(|()| self.take_demands()));
        let mut order = pin!(self.source.order().fuse());
        let mut survey = pin!(self.survey(Duration::ZERO).fuse());
        let mut copies = FuturesUnordered::new();
        let mut answers = FuturesUnordered::new();
        let mut demanded_at = None::<Instant>;
        let mut pause = Duration::ZERO;
        loop {
            let is_in_use = demanded_at.is_some_and(|at| at.elapsed() < IN_USE_TIME);
            while let Some(fetch) = self.with_queue(|queue| queue.start(is_in_use)) {
                copies.push(self.copy(fetch).map(move |outcome| (fetch.chunk, outcome)));
            }
            if survey.is_terminated() && self.with_queue(|queue| queue.is_pass_over()) {
                let has_damage = self.publish_damage();
                pause = if has_damage {
                    (2 * pause).clamp(RETRY_PAUSE, DAMAGE_PAUSE_MAX)
                } else {
                    Duration::ZERO
                };
                survey.set(self.survey(pause).fuse());
            }
            tokio::select! {
                Some(chunks) = demands.next() => {
                    for chunk in chunks {
                        demanded_at = Some(Instant::now());
                        self.with_queue(|queue| queue.demand(chunk));
                    }
                }
                Some((chunk, outcome)) = copies.next() => {
                    let outcome = outcome?;
                    if self.with_queue(|queue| queue.finish(chunk, outcome)) {
                        answers.push(self.answer(chunk, outcome == Outcome::Damaged));
                    }
                }
                Some(()) = answers.next() => {}
                chunks = &mut order => self.with_queue(|queue| queue.set_order(chunks)),
                lacking = &mut survey => {
                    let lacking = lacking?;
                    let mut status = self.status.borrow_mut();
                    status.has_surveyed = true;
                    if !status.queue.begin_pass(lacking) {
                        return Ok(());
                    }
                }
            }
        }
    }

    fn with_queue<T>(&self, change: impl FnOnce(&mut Queue) -> T) -> T {
        change(&mut self.status.borrow_mut().queue)
    }

    /// Reports the damaged ranges if they have changed since the previous pass. Returns whether any range is damaged.
    fn publish_damage(&self) -> bool {
        let bytes = |chunks: Range<u64>| {
            chunks.start * CHUNK_BYTES..self.source_end().min(chunks.end * CHUNK_BYTES)
        };
        let damaged: Vec<_> =
            self.with_queue(|queue| queue.damaged()).into_iter().map(bytes).collect();
        let known = std::mem::replace(&mut self.status.borrow_mut().damaged, damaged.clone());
        let has_damage = !damaged.is_empty();
        if has_damage && damaged != known {
            (self.on)(Event::Damaged(damaged));
        }
        has_damage
    }

    /// The end of the source's last block.
    fn source_end(&self) -> u64 {
        self.described.size_bytes.next_multiple_of(BLOCK_BYTES)
    }

    fn advance(&self) {
        let mut status = self.status.borrow_mut();
        status.advanced = Instant::now();
        status.failure = None;
    }

    /// Records an error that may pass, and pauses before the next attempt.
    async fn back_off(&self, failure: String) {
        let is_first = self.status.borrow_mut().failure.replace(failure.clone()).is_none();
        if is_first {
            (self.on)(Event::Retrying(failure));
        }
        sleep(RETRY_PAUSE).await;
    }

    async fn take_demands(&self) -> Vec<u64> {
        let request = rpc::AttachmentRequest { session: self.session };
        if let Ok(demands) = call!(self.cluster, take_demands, request).await {
            return demands.chunks;
        }
        // The reports detect whether the job has ended.
        sleep(POLL_PAUSE).await;
        Vec::new()
    }

    async fn answer(&self, chunk: u64, is_damaged: bool) {
        let answer = rpc::DemandAnswer { session: self.session, chunk, is_damaged };
        // Without an answer, the client repeats its request after a second.
        drop(call!(self.cluster, answer_demand, answer).await);
    }

    async fn copy(&self, Fetch { chunk, is_demanded }: Fetch) -> Result<Outcome, LiveError> {
        let copied =
            match self.source.read_chunk(chunk).await.map(|data| data.and_then(whole_chunk)) {
                Ok(None) if !is_demanded => Ok(Outcome::Skipped),
                Ok(data) => {
                    let send = move |local: LocalVolume| async move {
                        local.fill_chunk(chunk, data).await
                    };
                    let sent = self.volume.in_session(send).await;
                    sent.map(|()| Outcome::Copied).map_err(|error| error.to_string())
                }
                Err(SourceError::Damaged(_)) => self.copy_padding(chunk).await,
                Err(SourceError::Unavailable(failure)) => Err(failure),
                Err(SourceError::Changed(change)) => return Err(LiveError::SourceChanged(change)),
            };
        match copied {
            Ok(outcome) => {
                self.advance();
                Ok(outcome)
            }
            Err(failure) => {
                self.back_off(failure).await;
                Ok(Outcome::Failed)
            }
        }
    }

    /// Copies the zeroes that a damaged chunk has beyond the end of the source. No client may be able to overwrite those
    /// blocks, and the chunk would then stay inherited for ever.
    async fn copy_padding(&self, chunk: u64) -> Result<Outcome, String> {
        let start = self.source_end().max(chunk * CHUNK_BYTES);
        let end = (chunk + 1) * CHUNK_BYTES;
        if start < end {
            let zeroes = BytesMut::zeroed((end - start) as usize).freeze();
            let send =
                move |local: LocalVolume| async move { local.send_copy(start, zeroes).await };
            self.volume.in_session(send).await.map_err(|error| error.to_string())?;
        }
        Ok(if start == chunk * CHUNK_BYTES { Outcome::Copied } else { Outcome::Damaged })
    }

    /// After `pause`, finds the chunks that have data in the source and are still inherited, at least in part.
    async fn survey(&self, pause: Duration) -> Result<Chunks, LiveError> {
        sleep(pause).await;
        let segment_bytes = self.row.segment_bytes;
        let (ranges, _) = self.described.data_ranges.as_chunks::<2>();
        let touched = ranges
            .iter()
            .flat_map(|&[start, end]| start / segment_bytes..end.div_ceil(segment_bytes));
        let segments = stream::iter(touched.collect::<BTreeSet<_>>());
        let mut surveys =
            segments.map(|index| self.survey_segment(index)).buffer_unordered(PARALLEL);
        let mut lacking = Chunks::default();
        while let Some(chunks) = surveys.next().await {
            for chunk in chunks? {
                lacking.insert(chunk);
            }
        }
        Ok(lacking)
    }

    async fn survey_segment(&self, index: u64) -> Result<Vec<u64>, LiveError> {
        let count = self.row.segment_bytes / CHUNK_BYTES;
        let range = index * count..(index + 1) * count;
        loop {
            let ask =
                move |local: LocalVolume| async move { local.inherited_chunks(index as u32).await };
            let inherited = match self.volume.in_session(ask).await {
                Ok(inherited) => inherited,
                Err(error) => {
                    self.back_off(error.to_string()).await;
                    continue;
                }
            };
            let listed = if inherited.is_empty() {
                Ok(Vec::new())
            } else {
                self.source.data_chunks(range.clone()).await
            };
            let mut chunks = match listed {
                Ok(chunks) => chunks,
                // Without the list, any chunk may have data.
                Err(SourceError::Damaged(_)) => range.clone().collect(),
                Err(SourceError::Changed(change)) => return Err(LiveError::SourceChanged(change)),
                Err(SourceError::Unavailable(failure)) => {
                    self.back_off(failure).await;
                    continue;
                }
            };
            self.advance();
            chunks.retain(|chunk| inherited.contains_key(chunk));
            return Ok(chunks);
        }
    }
}

/// Pads a source's last chunk. Returns `None` for zeroes.
fn whole_chunk(data: Bytes) -> Option<Bytes> {
    const ZEROES: [u8; 4096] = [0; 4096];
    if data.chunks(ZEROES.len()).all(|block| ZEROES.starts_with(block)) {
        return None;
    }
    if data.len() as u64 == CHUNK_BYTES {
        return Some(data);
    }
    let mut padded = BytesMut::from(data);
    padded.resize(CHUNK_BYTES as usize, 0);
    Some(padded.freeze())
}
