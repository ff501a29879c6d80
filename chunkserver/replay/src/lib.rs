//! Replays a block trace against the production policy, two reduced forms of it, and four reference policies.
//!
//! Every chunk starts on the slow tier, which is a hard disk with one arm. Requests are issued one at a time, each
//! no sooner after the last than in the trace. A promotion takes a slot at once, which evicts its victim, and serves
//! hits once the disk has read it and the promotion delay has passed. Promotions and evictions draw on one byte
//! budget. The first half of the requests warms the policies up, and the second half is scored. Writes count as
//! accesses, but cost the slow tier nothing, because a server acknowledges them from its journal.
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

mod baselines;
mod budget;
mod hybrid;
mod pieces;
mod production;
#[cfg(test)]
mod tests;
mod tier;

use std::{collections::BTreeSet, time::Duration};

use tidewater_chunkserver::{
    arm::{Arm, Speed},
    tiering::{Access, ChunkId, Rule, Streams},
};
use tidewater_proto::geometry::CHUNK_BYTES;

use baselines::{Oracle, Reactive, Static};
use hybrid::Hybrid;
use pieces::Pieces;
use production::Production;
use tier::{FastTier, Served};

/// Chunks per segment, as in a cluster with the default segment size.
const SEGMENT_CHUNKS: u64 = 1_024;
/// Interval at which a policy may start moves between requests, as in a shard.
const TICK: Duration = Duration::from_millis(25);
/// Moves may start for this long after a request. The rest of a longer gap is skipped.
const ACTIVE_AFTER_REQUEST: Duration = Duration::from_secs(1);
/// The least time from the end of one request to the start of the next.
const TURNAROUND: Duration = Duration::from_micros(200);
/// The only policy whose evictions always write to the slow tier.
const NO_KEPT_COPY: &str = "no-kept-copy";
/// Requests between two reports of progress.
const PROGRESS_REQUESTS: usize = 64;

/// One request of a trace.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Request {
    /// Microseconds since the first request.
    pub time_us: u64,
    /// Offset in the volume, below 4 EiB.
    pub offset: u64,
    /// Length, which is positive.
    pub bytes: u32,
    /// Any number that identifies the volume.
    pub volume: u32,
    /// Whether the request is a read.
    pub is_read: bool,
}

impl Request {
    fn time(&self) -> Duration {
        Duration::from_micros(self.time_us)
    }

    fn chunks(&self) -> impl Iterator<Item = ChunkId> + use<> {
        let volume = u64::from(self.volume);
        let end = self.offset + u64::from(self.bytes);
        (self.offset / CHUNK_BYTES..end.div_ceil(CHUNK_BYTES)).map(move |chunk| ChunkId {
            segment: (volume, (chunk / SEGMENT_CHUNKS) as u32),
            chunk: (chunk % SEGMENT_CHUNKS) as u16,
        })
    }

    /// The disk position and length of the request's part in each chunk.
    fn parts(&self) -> impl Iterator<Item = (u64, u64)> + use<> {
        self.accesses().flat_map(|access| access.chunks().map(move |id| access.part(id.chunk)))
    }

    /// The parts of the request in each segment.
    fn accesses(&self) -> impl Iterator<Item = Access> + use<> {
        const SEGMENT_BYTES: u64 = SEGMENT_CHUNKS * CHUNK_BYTES;
        let Self { offset, volume, is_read, .. } = *self;
        let end = offset + u64::from(self.bytes);
        (offset / SEGMENT_BYTES..end.div_ceil(SEGMENT_BYTES)).map(move |index| {
            let start = offset.max(index * SEGMENT_BYTES);
            let bytes = end.min((index + 1) * SEGMENT_BYTES) - start;
            Access {
                segment: (volume.into(), index as u32),
                offset: start % SEGMENT_BYTES,
                bytes,
                is_read,
            }
        })
    }
}

/// The conditions that all policies share.
#[derive(Clone, Copy, Debug)]
pub struct Setup {
    /// Size of the fast tier as a share of the chunks that the trace touches.
    pub fast_share: f64,
    /// The least time from the start of a promotion to its first hit.
    pub delay: Duration,
    /// The move budget.
    pub bytes_per_second: u64,
}

/// The result of one policy.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Score {
    /// `tidewater`, `static`, `lru`, `lfu`, `oracle`, `no-prediction`, which also has no pieces, or `no-kept-copy`, which lacks all three.
    pub name: &'static str,
    /// Share of the scored chunk accesses that the fast tier served.
    pub hit_ratio: f64,
    /// Bytes promoted and demoted during the whole trace.
    pub bytes_moved: u64,
    /// Share of the scored chunk reads that the slow tier served.
    pub slow_read_ratio: f64,
    /// The slow tier's time for the scored reads and for the moves meanwhile, relative to serving every read itself.
    pub slow_disk_time: f64,
    /// Promotions during the whole trace whose chunk was evicted before any access.
    pub wasted_promotions: u64,
    /// The mean time for which a scored read waited for the slow tier.
    pub mean_wait: Duration,
}

/// The results of a replay.
#[derive(Clone, Debug, PartialEq)]
pub struct Outcome {
    /// Size of the chunks that the trace touches.
    pub data_bytes: u64,
    /// Size of the fast tier.
    pub fast_bytes: u64,
    /// One score per policy.
    pub scores: Vec<Score>,
}

/// A placement policy. Chunks are identified by their index in the sorted list of the trace's chunks.
trait Contender {
    /// Serves a request, whose time is the replay's and not the trace's.
    fn serve(&mut self, request: &Request, chunks: &[usize], tier: &mut FastTier<'_>) -> Served {
        tier.serve(request, chunks)
    }
    /// Sees a request, after the tier has served it.
    fn observe(&mut self, request: &Request, chunks: &[usize], tier: &mut FastTier<'_>);
    /// May start moves.
    fn act(&mut self, now: Duration, tier: &mut FastTier<'_>);
}

/// A trace with its chunks numbered.
struct Trace<'a> {
    requests: &'a [Request],
    setup: Setup,
    /// The chunks that requests or read-ahead reach, sorted.
    ids: Vec<ChunkId>,
    /// The index in `ids` of each chunk of each request.
    accesses: Vec<usize>,
    /// The number of chunks that requests reach.
    touched: usize,
    /// The number of chunks that fit the fast tier.
    capacity: usize,
}

impl<'a> Trace<'a> {
    fn new(requests: &'a [Request], setup: Setup) -> Self {
        // The lists have one entry per access, and spare capacity would double the memory of a large trace.
        let count = requests.iter().map(|request| request.chunks().count()).sum();
        let mut ids: Vec<ChunkId> = Vec::with_capacity(count);
        ids.extend(requests.iter().flat_map(Request::chunks));
        ids.sort_unstable();
        ids.dedup();
        ids.shrink_to_fit();
        let touched = ids.len();
        let capacity = ((touched as f64 * setup.fast_share).ceil() as usize).min(touched);
        add_read_ahead(&mut ids, requests, setup.delay, capacity);
        let index = |id: ChunkId| ids.partition_point(|other| *other < id);
        let mut accesses = Vec::with_capacity(count);
        accesses.extend(requests.iter().flat_map(Request::chunks).map(index));
        Self { requests, setup, ids, accesses, touched, capacity }
    }

    fn production(&self, no_prediction: bool) -> Production<'_> {
        let rule = Rule { no_prediction, ..Rule::default() };
        Production::new(&self.ids, self.capacity, self.setup.delay, rule)
    }

    fn hybrid(&self, no_prediction: bool) -> Hybrid<'_> {
        Hybrid::new(self.production(no_prediction), self.capacity)
    }

    fn score(
        &self,
        name: &'static str,
        contender: &mut dyn Contender,
        progress: &dyn Fn(f64),
    ) -> Score {
        let mut tier = FastTier::new(&self.ids, self.capacity, self.setup, name != NO_KEPT_COPY);
        run(name, self.requests, &self.accesses, contender, &mut tier, progress)
    }
}

/// Replays `requests`, which must be in time order.
pub fn replay(requests: &[Request], setup: Setup) -> Outcome {
    replay_with_progress(requests, setup, &|_| ())
}

/// Like [`replay`], and passes the fraction completed to `progress`.
pub fn replay_with_progress(requests: &[Request], setup: Setup, progress: &dyn Fn(f64)) -> Outcome {
    let trace = Trace::new(requests, setup);
    let chunks = trace.ids.len();
    // Each policy covers `share` of the progress.
    let mut done = 0.0;
    let mut score = |name, share: f64, contender: &mut dyn Contender| {
        let score = trace.score(name, contender, &|part| progress(done + share * part));
        done += share;
        score
    };
    // Separate statements free each policy's memory before the next one runs.
    let mut scores = vec![score("tidewater", 0.3, &mut trace.hybrid(false))];
    scores.push(score("static", 0.05, &mut Static));
    scores.push(score("lru", 0.05, &mut Reactive::lru(chunks)));
    scores.push(score("lfu", 0.05, &mut Reactive::lfu(chunks)));
    scores.push(score(
        "oracle",
        0.05,
        &mut Oracle::new(requests, &trace.accesses, chunks, setup.delay),
    ));
    scores.push(score("no-prediction", 0.25, &mut trace.production(true)));
    scores.push(score(NO_KEPT_COPY, 0.25, &mut trace.production(true)));
    let bytes = |chunks: usize| chunks as u64 * CHUNK_BYTES;
    Outcome { data_bytes: bytes(trace.touched), fast_bytes: bytes(trace.capacity), scores }
}

/// Separates the gains of the production policy: `chunks-only` predicts without pieces, and `pieces-no-prediction` does the
/// reverse. Passes the fraction completed to `progress`.
pub fn replay_parts(requests: &[Request], setup: Setup, progress: &dyn Fn(f64)) -> [Score; 2] {
    let trace = Trace::new(requests, setup);
    let first_half = |part: f64| progress(part / 2.0);
    let second_half = |part: f64| progress(0.5 + part / 2.0);
    let chunks = trace.score("chunks-only", &mut trace.production(false), &first_half);
    [chunks, trace.score("pieces-no-prediction", &mut trace.hybrid(true), &second_half)]
}

/// Scores a cache of 256 KiB pieces with `fast_bytes` of flash, which servers do not implement. Its ratios count
/// pieces, and neither the delay nor the budget of `setup` binds it.
pub fn replay_pieces(requests: &[Request], setup: Setup, fast_bytes: u64) -> Score {
    let mut tier = FastTier::new(&[], 0, setup, true);
    run("pieces", requests, &[], &mut Pieces::new(fast_bytes), &mut tier, &|_| ())
}

/// Adds the untouched chunks that read-ahead reaches to the sorted `ids`. A real volume has data there, so promoting
/// them must have its cost.
fn add_read_ahead(ids: &mut Vec<ChunkId>, requests: &[Request], delay: Duration, capacity: usize) {
    let mut streams = Streams::default();
    let mut untouched = BTreeSet::new();
    for request in requests {
        for access in request.accesses() {
            let ahead = streams.observe(request.time(), &access, delay, capacity as u64).ahead;
            let chunks = ahead.filter(|&chunk| chunk < SEGMENT_CHUNKS);
            let chunks =
                chunks.map(|chunk| ChunkId { segment: access.segment, chunk: chunk as u16 });
            untouched.extend(chunks.filter(|id| ids.binary_search(id).is_err()));
        }
    }
    ids.reserve_exact(untouched.len());
    ids.extend(untouched);
    ids.sort_unstable();
}

fn run(
    name: &'static str,
    requests: &[Request],
    mut accesses: &[usize],
    contender: &mut dyn Contender,
    tier: &mut FastTier<'_>,
    progress: &dyn Fn(f64),
) -> Score {
    let mut hits = 0;
    let mut parts = 0;
    let mut slow_parts = 0;
    let mut read_parts = 0;
    let mut reads = 0;
    let mut untiered = Arm::default();
    let mut waited = Duration::ZERO;
    let mut warming = Duration::ZERO;
    let mut time_us = requests.first().map_or(0, |first| first.time_us);
    for (number, recorded) in requests.iter().enumerate() {
        if number.is_multiple_of(PROGRESS_REQUESTS) {
            progress(number as f64 / requests.len() as f64);
        }
        if number == requests.len() / 2 {
            warming = tier.arm.busy;
        }
        let request = &Request { time_us, ..*recorded };
        let chunks = accesses.split_off(..request.chunks().count()).unwrap_or_default();
        let now = request.time();
        let served = contender.serve(request, chunks, tier);
        if number >= requests.len() / 2 {
            hits += served.fast;
            parts += served.parts;
            if request.is_read {
                slow_parts += served.parts - served.fast;
                read_parts += served.parts;
                reads += 1;
                waited += served.done.saturating_sub(now);
                for (at, bytes) in request.parts() {
                    untiered.serve(Speed::HDD, now, at, bytes);
                }
            }
        }
        contender.observe(request, chunks, tier);
        let gap_us = requests
            .get(number + 1)
            .map_or(0, |next| next.time_us.saturating_sub(recorded.time_us));
        time_us = time_us.saturating_add(gap_us).max((served.done + TURNAROUND).as_micros() as u64);
        let mut at = now;
        let until = Duration::from_micros(time_us).min(now + ACTIVE_AFTER_REQUEST);
        while at < until {
            contender.act(at, tier);
            at = tier.next_event(at).unwrap_or(at + TICK);
        }
    }
    let busy = tier.arm.busy.saturating_sub(warming);
    Score {
        name,
        hit_ratio: hits as f64 / parts.max(1) as f64,
        bytes_moved: tier.moved,
        slow_read_ratio: slow_parts as f64 / read_parts.max(1) as f64,
        slow_disk_time: if reads > 0 { busy.div_duration_f64(untiered.busy) } else { 0.0 },
        wasted_promotions: tier.wasted,
        mean_wait: waited / reads.max(1),
    }
}
