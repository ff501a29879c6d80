//! Replays a block trace against the production policy, two reduced forms of it, and four reference policies.
//!
//! Every chunk starts on the slow tier. A promotion takes a slot at once, which evicts its victim, and serves hits
//! after the promotion delay. Promotions and evictions draw on one byte budget. The first half of the requests warms
//! the policies up, and the second half is scored. Writes count as accesses, but cost the slow tier nothing, because
//! a server acknowledges them from its journal.

mod baselines;
mod disk;
mod production;
mod tier;

use std::{collections::BTreeSet, time::Duration};

use super::{Access, CHUNK_BYTES, ChunkId, Rule, streams::Streams};
use baselines::{Oracle, Reactive, Static};
use disk::Disk;
use production::Production;
use tier::FastTier;

/// Chunks per segment, as in a cluster with the default segment size.
const SEGMENT_CHUNKS: u64 = 1_024;
/// Interval at which a policy may start moves between requests, as in a shard.
const TICK: Duration = Duration::from_millis(25);
/// Ticks that follow each request. Longer gaps are skipped.
const TICKS_AFTER_REQUEST: u32 = 40;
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
        let (volume, end) = (u64::from(self.volume), self.offset + u64::from(self.bytes));
        (self.offset / CHUNK_BYTES..end.div_ceil(CHUNK_BYTES)).map(move |chunk| ChunkId {
            segment: (volume, (chunk / SEGMENT_CHUNKS) as u32),
            chunk: (chunk % SEGMENT_CHUNKS) as u16,
        })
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
    /// Time from the start of a promotion to its first hit.
    pub delay: Duration,
    /// The move budget.
    pub bytes_per_second: u64,
}

/// The result of one policy.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Score {
    /// `tidewater`, `static`, `lru`, `lfu`, `oracle`, `no-prediction`, or `no-kept-copy`, which also does not predict.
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
    /// Sees a request, after the tier has served it.
    fn observe(&mut self, request: &Request, chunks: &[usize], tier: &mut FastTier);
    /// May start moves.
    fn act(&mut self, now: Duration, tier: &mut FastTier);
}

/// Replays `requests`, which must be in time order.
pub fn replay(requests: &[Request], setup: Setup) -> Outcome {
    replay_with_progress(requests, setup, &|_| ())
}

/// Like [`replay`], and passes the fraction completed to `progress`.
pub fn replay_with_progress(requests: &[Request], setup: Setup, progress: &dyn Fn(f64)) -> Outcome {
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
    // Each policy covers `share` of the progress.
    let mut done = 0.0;
    let mut score = |name, share: f64, contender: &mut dyn Contender| {
        let mut tier = FastTier::new(ids.len(), capacity, setup, name != NO_KEPT_COPY);
        let report = |part: f64| progress(done + share * part);
        let score = run(name, requests, &accesses, contender, &mut tier, &report);
        done += share;
        score
    };
    let production = |no_prediction| {
        Production::new(&ids, capacity, setup.delay, Rule { no_prediction, ..Rule::default() })
    };
    // Separate statements free each policy's memory before the next one runs.
    let mut scores = vec![score("tidewater", 0.3, &mut production(false))];
    scores.push(score("static", 0.05, &mut Static));
    scores.push(score("lru", 0.05, &mut Reactive::lru(ids.len())));
    scores.push(score("lfu", 0.05, &mut Reactive::lfu(ids.len())));
    scores.push(score(
        "oracle",
        0.05,
        &mut Oracle::new(requests, &accesses, ids.len(), setup.delay),
    ));
    scores.push(score("no-prediction", 0.25, &mut production(true)));
    scores.push(score(NO_KEPT_COPY, 0.25, &mut production(true)));
    let bytes = |chunks: usize| chunks as u64 * CHUNK_BYTES;
    Outcome { data_bytes: bytes(touched), fast_bytes: bytes(capacity), scores }
}

/// Adds the untouched chunks that read-ahead reaches to the sorted `ids`. A real volume has data there, so promoting
/// them must have its cost.
fn add_read_ahead(ids: &mut Vec<ChunkId>, requests: &[Request], delay: Duration, capacity: usize) {
    let (mut streams, mut untouched) = (Streams::default(), BTreeSet::new());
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
    tier: &mut FastTier,
    progress: &dyn Fn(f64),
) -> Score {
    let (mut hits, mut scored, mut slow_reads, mut reads, mut early_moves) = (0, 0, 0, 0, 0);
    let (mut slow_tier, mut untiered) = (Disk::default(), Disk::default());
    for (number, request) in requests.iter().enumerate() {
        if number.is_multiple_of(PROGRESS_REQUESTS) {
            progress(number as f64 / requests.len() as f64);
        }
        let (now, chunks);
        (now, (chunks, accesses)) = (request.time(), accesses.split_at(request.chunks().count()));
        let fast = chunks.iter().filter(|&&chunk| tier.access(chunk, request.is_read, now)).count();
        let is_scored = number >= requests.len() / 2;
        if is_scored {
            (hits, scored) = (hits + fast, scored + chunks.len());
        }
        if number == requests.len() / 2 {
            early_moves = tier.moves;
        }
        if is_scored && request.is_read {
            (slow_reads, reads) = (slow_reads + chunks.len() - fast, reads + chunks.len());
            untiered.read(request);
            if fast < chunks.len() {
                slow_tier.read(request);
            }
        }
        contender.observe(request, chunks, tier);
        contender.act(now, tier);
        let next = requests.get(number + 1).map_or(now, Request::time);
        let ticks = (1..=TICKS_AFTER_REQUEST).map(|tick| now + TICK * tick);
        ticks.take_while(|&at| at < next).for_each(|at| contender.act(at, tier));
    }
    slow_tier.move_chunks(tier.moves - early_moves);
    Score {
        name,
        hit_ratio: hits as f64 / scored.max(1) as f64,
        bytes_moved: tier.moves * CHUNK_BYTES,
        slow_read_ratio: slow_reads as f64 / reads.max(1) as f64,
        slow_disk_time: if reads > 0 { slow_tier.seconds / untiered.seconds } else { 0.0 },
        wasted_promotions: tier.wasted,
    }
}
