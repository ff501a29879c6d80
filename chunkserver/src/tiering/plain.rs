//! Plain LRU and LFU: their ranking of chunks, and a simulation of the waiting that each would cause.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    time::Duration,
};

use super::{
    CHUNK_BYTES, ChunkId, Timing,
    heat::{Heat, Ticks},
    volume::is_clearly_more_frequent,
};
use crate::arm::Arm;

/// Misses that may wait for their promotion. The oldest is dropped.
const QUEUE_MAX: usize = 64;
/// A move starts while the disk has at most this many others ahead of it, as in a shard with clients.
const MOVES_AHEAD: u32 = 2;
/// Less than one access, so that recency only breaks ties.
const TIE_BREAK: f32 = 0.5;

/// A policy without read-ahead, guesses or pieces, which promotes an accessed chunk if it outranks the lowest resident.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Plain {
    Lru,
    Lfu,
    /// Ranks by recent accesses, and moves a chunk only for a reader, and only if chance does not explain its lead.
    CautiousLfu,
}

impl Plain {
    pub(super) const ALL: [Self; 3] = [Self::Lru, Self::Lfu, Self::CautiousLfu];

    /// The value of keeping a chunk on the fastest tier.
    pub(super) fn priority(self, heat: Heat, now: Ticks) -> f32 {
        let age = heat.age_seconds(now);
        match self {
            _ if heat.visits == 0 => 0.0,
            Self::Lru => 1.0 / (1.0 + age),
            Self::Lfu => f32::from(heat.total(now)) + TIE_BREAK / (1.0 + age.ln_1p()),
            Self::CautiousLfu => heat.accesses(now),
        }
    }

    /// Whether an access makes a slow chunk a candidate for promotion.
    pub(super) fn wants(self, heat: Heat, is_read: bool, now: Ticks) -> bool {
        self != Self::CautiousLfu || is_read && heat.is_frequent(now)
    }

    /// Whether a candidate evicts a resident, given their priorities. Ages are coarse, so a tie goes to the candidate.
    pub(super) fn displaces(self, candidate: f32, resident: f32) -> bool {
        match self {
            Self::Lru | Self::Lfu => candidate >= resident,
            Self::CautiousLfu => is_clearly_more_frequent(candidate, resident.max(0.0), 1.0),
        }
    }

    /// Orders chunks as `priority` does, but stays valid as time passes. The latest access breaks a tie.
    fn rank(self, heat: Heat) -> u64 {
        match self {
            Self::Lru => 0,
            Self::Lfu => heat.total_rank(),
            Self::CautiousLfu => heat.access_rank(),
        }
    }
}

/// An access to a chunk in the sample.
#[derive(Clone, Copy, Debug)]
pub(super) struct Sampled {
    pub(super) id: ChunkId,
    pub(super) heat: Heat,
    /// The disk position and length of a read, or `None` for a write.
    pub(super) read: Option<(u64, u64)>,
}

/// The result of [`Plain::rank`], and the number of the latest access.
type Rank = (u64, u64);

#[derive(Debug)]
struct Resident {
    heat: Heat,
    rank: Rank,
    /// The time from which the chunk serves hits.
    ready: Duration,
    /// Whether its eviction must write to the disk.
    is_dirty: bool,
}

/// A fast tier and a disk under a plain policy. They have their own clock, because a reader that waits longer also
/// sends its next request later.
#[derive(Debug)]
pub(super) struct PlainTier {
    policy: Plain,
    residents: BTreeMap<ChunkId, Resident>,
    by_rank: BTreeSet<(Rank, ChunkId)>,
    queue: VecDeque<(Rank, ChunkId, Heat)>,
    accesses: u64,
    arm: Arm,
    /// The start and the end of the latest request.
    now: Duration,
    answered: Duration,
}

impl PlainTier {
    pub(super) fn new(policy: Plain) -> Self {
        Self {
            policy,
            residents: BTreeMap::new(),
            by_rank: BTreeSet::new(),
            queue: VecDeque::new(),
            accesses: 0,
            arm: Arm::default(),
            now: Duration::ZERO,
            answered: Duration::ZERO,
        }
    }

    /// Begins a request `gap` after the previous one began, or when that has ended. Promotes misses into `slots` until then.
    pub(super) fn begin_request(&mut self, gap: Duration, slots: usize, timing: Timing) {
        let next = self.answered.max(self.now + gap);
        while self.arm.free_at <= next + MOVES_AHEAD * timing.speed.random(CHUNK_BYTES)
            && let Some((rank, id, heat)) = self.queue.pop_back()
        {
            if self.make_room(rank, heat, slots, timing) {
                let ready = self.copy(id, timing);
                self.residents.insert(id, Resident { heat, rank, ready, is_dirty: false });
                self.by_rank.insert((rank, id));
            }
        }
        self.now = next;
        self.answered = next;
    }

    /// Evicts residents below `rank` until a slot is free, and returns whether one is.
    fn make_room(&mut self, rank: Rank, heat: Heat, slots: usize, timing: Timing) -> bool {
        while self.residents.len() >= slots {
            let Some(&(lowest, victim)) = self.by_rank.first() else { return false };
            let [new, old] = [heat, self.residents[&victim].heat]
                .map(|own| self.policy.priority(own, heat.last));
            if lowest > rank || !self.policy.displaces(new, old) {
                return false;
            }
            self.by_rank.remove(&(lowest, victim));
            if self.residents.remove(&victim).is_some_and(|resident| resident.is_dirty) {
                self.copy(victim, timing);
            }
        }
        true
    }

    fn copy(&mut self, id: ChunkId, timing: Timing) -> Duration {
        self.arm.serve(timing.speed, self.now, id.position(), CHUNK_BYTES) + timing.latency
    }

    /// Records an access of the current request, and returns the time that it adds to the request's wait.
    pub(super) fn access(
        &mut self,
        Sampled { id, heat, read }: Sampled,
        timing: Timing,
    ) -> Duration {
        self.accesses += 1;
        let rank = (self.policy.rank(heat), self.accesses);
        if let Some(resident) = self.residents.get_mut(&id) {
            self.by_rank.remove(&(resident.rank, id));
            self.by_rank.insert((rank, id));
            resident.rank = rank;
            resident.heat = heat;
            resident.is_dirty |= read.is_none();
            if resident.ready <= self.now {
                return Duration::ZERO;
            }
        } else if self.policy.wants(heat, read.is_some(), heat.last) {
            self.queue.retain(|&(_, queued, _)| queued != id);
            if self.queue.len() == QUEUE_MAX {
                self.queue.pop_front();
            }
            self.queue.push_back((rank, id, heat));
        }
        let Some((at, bytes)) = read else { return Duration::ZERO };
        let done = self.arm.serve(timing.speed, self.now, at, bytes) + timing.latency;
        done.saturating_sub(std::mem::replace(&mut self.answered, done))
    }
}
