//! Guesses which chunks will be read next, and scores the guesses to decide which kinds are worth a promotion.
//!
//! A *cold read* is the first read of a chunk that is slow, or that is fast only because of a guess. Every guess is
//! scored, whether or not it is followed, so a volume starts and stops predicting without moving any data.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    time::Duration,
};

use super::{
    history::{CONTEXT, DEPTH, Guess, History},
    ledger::Ledger,
    table::{ChunkId, SegmentKey},
};

/// A guess wins if its chunk is read within this many cold reads of the volume.
const DEADLINE_READS: u64 = 32;
/// Cold reads from which the interval between a chunk's misses is estimated.
const RECENT_MAX: usize = 128;
/// A deadline is at most that interval divided by this number.
const CHANCE_DIVISOR: usize = 6;
/// Guesses that a shard scores at a time. The oldest is dropped unscored.
const OPEN_MAX: usize = 1_024;
/// A guess is charged for a cold read of its victim, until guesses have evicted this many other chunks.
const DISPLACED_MAX: usize = 32;
/// The share of its guesses that a kind must win to be followed, and the losses that each kind starts with.
const WIN_RATE_MIN: f32 = 0.6;
const PRIOR_LOSSES: f32 = 2.0;
/// Weight that a kind's score keeps at each scored guess.
const MEMORY: f32 = 0.99;
/// The coverage from which guesses [lead](Predictor::leads), and the weight of the newest cold read in it.
const LEADING_COVERAGE: f32 = 0.25;
const COVERAGE_WEIGHT: f32 = 1.0 / 64.0;
/// Log entries per stored chunk, which bounds the memory for sparse segments.
const ENTRIES_PER_CHUNK: usize = 4;
/// Distances are grouped as 0, 1, 2 to 3, and 4 to 7.
const DISTANCES: usize = DEPTH.ilog2() as usize + 1;
const KINDS: usize = (CONTEXT + 1) * DISTANCES;

fn kind(guess: Guess) -> usize {
    guess.matches * DISTANCES + (usize::BITS - guess.distance.leading_zeros()) as usize
}

/// What guesses have done for a volume since the shard started.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Benefit {
    /// Chunks promoted on a guess.
    pub(crate) promotions: u64,
    /// First reads of such chunks that the fast tier served.
    pub(crate) early_reads: u64,
    /// Such chunks that were evicted unread.
    pub(crate) wasted: u64,
    /// The time that the early reads would have waited, less the time that other reads waited behind guesses.
    pub(crate) saved: Duration,
}

/// The decayed outcomes of one kind of guess. Neither exceeds 100.
#[derive(Clone, Copy, Debug, Default)]
struct Score {
    wins: f32,
    guesses: f32,
}

#[derive(Debug)]
struct Record {
    scores: [Score; KINDS],
    cold_reads: u64,
    benefit: Benefit,
    /// Waiting that guesses have caused and that later savings must offset, because `saved` never decreases.
    debt: Duration,
    ledger: Ledger,
}

impl Default for Record {
    fn default() -> Self {
        Self {
            scores: [Score::default(); KINDS],
            cold_reads: 0,
            benefit: Benefit::default(),
            debt: Duration::ZERO,
            ledger: Ledger::default(),
        }
    }
}

impl Record {
    fn score(&mut self, kind: usize, won: bool) {
        let score = &mut self.scores[kind];
        score.wins = score.wins * MEMORY + f32::from(u8::from(won));
        score.guesses = score.guesses * MEMORY + 1.0;
    }

    fn trusts(&self, kind: usize, break_even: f32) -> bool {
        let Score { wins, guesses } = self.scores[kind];
        self.ledger.allows_guesses()
            && wins >= WIN_RATE_MIN.max(break_even) * (guesses + PRIOR_LOSSES)
    }
}

/// The conditions under which guesses are judged.
#[derive(Clone, Copy, Debug)]
pub struct Terms {
    /// The share of its guesses that a kind must win to save more waiting than it causes.
    pub(super) break_even: f32,
    /// The waiting that a correct guess saves besides that of the first read, in misses.
    pub(super) further_saving: f32,
    /// The number of chunks that fit the fastest tier.
    pub(super) capacity: u64,
}

impl Terms {
    /// The terms of a large tier, on which moves delay nobody.
    pub const FREE: Self = Self { break_even: 0.0, further_saving: 0.0, capacity: u64::MAX };
}

/// A guess that has not been scored yet.
#[derive(Debug)]
struct Open {
    chunk: ChunkId,
    kind: usize,
    /// The volume's count of cold reads at which the guess has lost.
    deadline: u64,
}

/// The prediction state of one shard. A volume or segment takes memory only after its first cold read.
#[derive(Debug, Default)]
pub struct Predictor {
    histories: BTreeMap<SegmentKey, History>,
    volumes: BTreeMap<u64, Box<Record>>,
    open: VecDeque<Open>,
    /// Chunks that were promoted on a guess and have not been read since.
    unread: BTreeSet<ChunkId>,
    /// The victims of the latest guesses, each with the volume of its guess.
    displaced: VecDeque<(ChunkId, u64)>,
    /// The share of recent cold reads whose chunk a guess had promoted.
    coverage: f32,
    /// The latest cold reads of all volumes, without bursts.
    recent: VecDeque<ChunkId>,
    pub(super) miss_cost: Duration,
}

impl Predictor {
    /// Records a read of a chunk in a segment that stores `stored` chunks. Returns the chunks to promote or keep, the
    /// most urgent first. `is_slow` tells whether a chunk is below the fastest tier.
    pub fn read(
        &mut self,
        id: ChunkId,
        is_miss: bool,
        stored: usize,
        terms: Terms,
        is_slow: impl Fn(ChunkId) -> bool,
    ) -> Vec<ChunkId> {
        let was_guessed = self.unread.remove(&id);
        if !was_guessed && !is_miss {
            return Vec::new();
        }
        let saving = 1.0 + terms.further_saving;
        if let Some(at) = self.displaced.iter().position(|(victim, _)| *victim == id)
            && let Some((_, volume)) = self.displaced.remove(at)
        {
            self.volumes.entry(volume).and_modify(|record| record.ledger.add(-saving));
        }
        let record = self.volumes.entry(id.segment.0).or_default();
        if was_guessed {
            record.ledger.add(saving - f32::from(is_miss));
        }
        if is_miss {
            record.ledger.missed();
        } else {
            record.benefit.early_reads += 1;
            record.benefit.saved += self.miss_cost.saturating_sub(record.debt);
            record.debt = record.debt.saturating_sub(self.miss_cost);
        }
        let history = self.histories.entry(id.segment).or_default();
        let is_burst = history.is_recent(id.chunk);
        record.cold_reads += u64::from(!is_burst);
        self.open.retain(|open| {
            let is_due = open.chunk.segment.0 == id.segment.0 && open.deadline < record.cold_reads;
            if is_due || open.chunk == id {
                record.score(open.kind, !is_due);
            }
            !is_due && open.chunk != id
        });
        if is_burst {
            return Vec::new();
        }
        self.coverage += COVERAGE_WEIGHT * (f32::from(was_guessed) - self.coverage);
        let mut wanted = Vec::new();
        for guess in history.guesses(id.chunk) {
            let chunk = ChunkId { chunk: guess.chunk, ..id };
            let kind = kind(guess);
            let is_cold = is_slow(chunk);
            if is_cold && !self.open.iter().any(|open| (open.chunk, open.kind) == (chunk, kind)) {
                if self.open.len() == OPEN_MAX {
                    self.open.pop_front();
                }
                // A chunk that misses often would be read within the usual deadline by chance.
                let repeats = self.recent.iter().filter(|&&other| other == chunk).count();
                let by_chance = RECENT_MAX / (CHANCE_DIVISOR * repeats).max(1);
                // In a tiny tier, later guesses would evict the chunk before a late read.
                let reads = DEADLINE_READS.min(by_chance as u64).min(terms.capacity);
                let deadline = record.cold_reads + reads;
                self.open.push_back(Open { chunk, kind, deadline });
            }
            if !is_cold || record.trusts(kind, terms.break_even) {
                wanted.push(chunk);
            }
        }
        if self.recent.len() == RECENT_MAX {
            self.recent.pop_front();
        }
        self.recent.push_back(id);
        history.push(id.chunk, stored * ENTRIES_PER_CHUNK);
        wanted
    }

    /// Records that a guess for the volume has delayed a read.
    pub(super) fn delayed(&mut self, volume: u64, delay: Duration) {
        let Some(record) = self.volumes.get_mut(&volume) else { return };
        record.debt += delay;
        if !self.miss_cost.is_zero() {
            record.ledger.add(-delay.div_duration_f32(self.miss_cost));
        }
    }

    /// Records that the first read of a guessed chunk waits for the rest of its promotion, instead of missing.
    pub(super) fn overtaken(&mut self, volume: u64, wait: Duration) {
        if wait > self.miss_cost {
            self.delayed(volume, wait.saturating_sub(self.miss_cost));
        } else if let Some(record) = self.volumes.get_mut(&volume)
            && !self.miss_cost.is_zero()
        {
            record.ledger.add(1.0 - wait.div_duration_f32(self.miss_cost));
        }
    }

    /// Records that a guess for the volume evicts `victim`, which would otherwise have stayed.
    pub(super) fn displaces(&mut self, volume: u64, victim: ChunkId) {
        if self.displaced.len() == DISPLACED_MAX {
            self.displaced.pop_front();
        }
        self.displaced.push_back((victim, volume));
    }

    /// Records that a promotion on a guess has started.
    pub fn promoted(&mut self, id: ChunkId) {
        self.unread.insert(id);
        let record = self.volumes.entry(id.segment.0).or_default();
        record.benefit.promotions += 1;
        record.ledger.guessed();
    }

    /// Records that a chunk has left the fastest tier, or has failed to reach it.
    pub fn evicted(&mut self, id: ChunkId) {
        if self.unread.remove(&id) {
            self.volumes.entry(id.segment.0).or_default().benefit.wasted += 1;
        }
    }

    /// Whether guesses anticipate so many cold reads that they turn the fastest tier over.
    pub(super) fn leads(&self) -> bool {
        self.coverage > LEADING_COVERAGE
    }

    /// Whether the chunk was promoted on a guess, and has not been read since.
    pub fn is_unread(&self, id: ChunkId) -> bool {
        self.unread.contains(&id)
    }

    pub(super) fn has_history(&self, segment: SegmentKey) -> bool {
        self.histories.contains_key(&segment)
    }

    pub(super) fn benefit(&self, volume: u64) -> Benefit {
        self.volumes.get(&volume).map(|record| record.benefit).unwrap_or_default()
    }

    pub(super) fn remove_segment(&mut self, segment: SegmentKey) {
        self.histories.remove(&segment);
        self.open.retain(|open| open.chunk.segment != segment);
        let chunks = ChunkId { segment, chunk: 0 }..=ChunkId { segment, chunk: u16::MAX };
        self.unread.extract_if(chunks, |_| true).for_each(drop);
    }

    pub(super) fn remove_volume(&mut self, volume: u64) {
        self.volumes.remove(&volume);
    }

    /// Encodes a segment's history and its volume's scores, if it has had a cold read.
    pub(super) fn encode(&self, segment: SegmentKey) -> Option<Vec<u8>> {
        let history = self.histories.get(&segment)?;
        let record = self.volumes.get(&segment.0)?;
        let mut out = Vec::new();
        history.encode(&mut out);
        let halves = |count: f32| (count * 2.0).round() as u8;
        out.extend(record.scores.iter().flat_map(|s| [halves(s.wins), halves(s.guesses)]));
        Some(out)
    }

    /// Adopts whatever is newer or better founded in the encoding at the front of `bytes`. Returns the rest.
    pub(super) fn merge<'a>(&mut self, segment: SegmentKey, bytes: &'a [u8]) -> Option<&'a [u8]> {
        let (history, bytes) = History::decode(bytes)?;
        let (scores, rest) = bytes.split_at_checked(2 * KINDS)?;
        let own = self.histories.entry(segment).or_default();
        if history.is_newer_than(own) {
            *own = history;
        }
        let record = self.volumes.entry(segment.0).or_default();
        for (own, &[wins, guesses]) in record.scores.iter_mut().zip(scores.as_chunks().0) {
            let [wins, guesses] = [wins, guesses].map(|halves| f32::from(halves) / 2.0);
            // A shard that has seen no reads must follow the primary even once the counts have saturated.
            if record.cold_reads == 0 || guesses > own.guesses + 1.0 {
                *own = Score { wins, guesses };
            }
        }
        Some(rest)
    }

    /// Memory that grows with the stored data. B-tree nodes may be half empty.
    pub(super) fn memory_bytes(&self) -> usize {
        let logs: usize = self.histories.values().map(History::memory_bytes).sum();
        logs + 2 * self.histories.len() * size_of::<(SegmentKey, History)>()
            + 2 * self.unread.len() * size_of::<ChunkId>()
    }
}
