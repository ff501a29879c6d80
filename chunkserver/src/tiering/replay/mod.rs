//! Replays a block trace against the production policy and four reference policies.
//!
//! Every chunk starts on the slow tier. A promotion takes a slot at once, which evicts its victim, and serves hits
//! after the promotion delay. Promotions and evictions draw on one byte budget. The first half of the requests warms
//! the policies up, and the second half is scored.

mod baselines;
mod production;
mod tier;

use std::time::Duration;

use super::{CHUNK_BYTES, ChunkId};
use baselines::{Oracle, Reactive, Static};
use production::Production;
use tier::FastTier;

/// Chunks per segment, as in a cluster with the default segment size.
const SEGMENT_CHUNKS: u64 = 1_024;
/// Interval at which a policy may start moves between requests, as in a shard.
const TICK: Duration = Duration::from_millis(25);
/// Ticks that follow each request. Longer gaps are skipped.
const TICKS_AFTER_REQUEST: u32 = 40;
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
    /// `tidewater`, `static`, `lru`, `lfu` or `oracle`.
    pub name: &'static str,
    /// Share of the scored chunk accesses that the fast tier served.
    pub hit_ratio: f64,
    /// Bytes promoted and demoted during the whole trace.
    pub bytes_moved: u64,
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
    let index = |id: ChunkId| ids.partition_point(|other| *other < id);
    let mut accesses = Vec::with_capacity(count);
    accesses.extend(requests.iter().flat_map(Request::chunks).map(index));
    let capacity = ((ids.len() as f64 * setup.fast_share).ceil() as usize).min(ids.len());
    // Each policy covers `share` of the progress.
    let mut done = 0.0;
    let mut score = |name, share: f64, contender: &mut dyn Contender| {
        let mut tier = FastTier::new(ids.len(), capacity, setup);
        let report = |part: f64| progress(done + share * part);
        let hit_ratio = run(requests, &accesses, contender, &mut tier, &report);
        done += share;
        Score { name, hit_ratio, bytes_moved: tier.moves * CHUNK_BYTES }
    };
    // Separate statements free each policy's memory before the next one runs.
    let mut scores =
        vec![score("tidewater", 0.6, &mut Production::new(&ids, capacity, setup.delay))];
    scores.push(score("static", 0.1, &mut Static));
    scores.push(score("lru", 0.1, &mut Reactive::lru(ids.len())));
    scores.push(score("lfu", 0.1, &mut Reactive::lfu(ids.len())));
    scores.push(score(
        "oracle",
        0.1,
        &mut Oracle::new(requests, &accesses, ids.len(), setup.delay),
    ));
    let bytes = |chunks: usize| chunks as u64 * CHUNK_BYTES;
    Outcome { data_bytes: bytes(ids.len()), fast_bytes: bytes(capacity), scores }
}

/// Returns the hit ratio.
fn run(
    requests: &[Request],
    mut accesses: &[usize],
    contender: &mut dyn Contender,
    tier: &mut FastTier,
    progress: &dyn Fn(f64),
) -> f64 {
    let (mut hits, mut scored) = (0, 0);
    for (number, request) in requests.iter().enumerate() {
        if number.is_multiple_of(PROGRESS_REQUESTS) {
            progress(number as f64 / requests.len() as f64);
        }
        let (now, chunks);
        (now, (chunks, accesses)) = (request.time(), accesses.split_at(request.chunks().count()));
        if number >= requests.len() / 2 {
            hits += chunks.iter().filter(|&&chunk| tier.serves(chunk, now)).count();
            scored += chunks.len();
        }
        contender.observe(request, chunks, tier);
        contender.act(now, tier);
        let next = requests.get(number + 1).map_or(now, Request::time);
        let ticks = (1..=TICKS_AFTER_REQUEST).map(|tick| now + TICK * tick);
        ticks.take_while(|&at| at < next).for_each(|at| contender.act(at, tier));
    }
    hits as f64 / scored.max(1) as f64
}
