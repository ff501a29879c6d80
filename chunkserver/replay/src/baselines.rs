//! The reference policies.

use std::{
    collections::{BTreeSet, VecDeque},
    time::Duration,
};

use super::{Contender, FastTier, Request};

/// Misses that may wait for the budget. The oldest is dropped.
const QUEUE_MAX: usize = 256;
/// How much earlier than necessary the oracle may start a promotion, to spread bursts over the budget.
const ORACLE_MARGIN: Duration = Duration::from_secs(2);

/// No tiering: chunks fill the fast tier in the order of their first access, and stay there.
pub(super) struct Static;

impl Contender for Static {
    fn observe(&mut self, request: &Request, chunks: &[usize], tier: &mut FastTier<'_>) {
        for &chunk in chunks {
            if tier.free > 0 && !tier.has_slot(chunk) {
                tier.place(chunk, request.time());
            }
        }
    }

    fn act(&mut self, _: Duration, _: &mut FastTier<'_>) {}
}

/// Promotes a chunk that missed if it outranks the lowest resident: by last access, or by access count first.
pub(super) struct Reactive {
    by_count: bool,
    ranks: Vec<(u64, u64)>,
    clock: u64,
    residents: BTreeSet<((u64, u64), usize)>,
    queue: VecDeque<usize>,
    queued: Vec<bool>,
}

impl Reactive {
    pub(super) fn lru(chunks: usize) -> Self {
        Self {
            by_count: false,
            ranks: vec![(0, 0); chunks],
            clock: 0,
            residents: BTreeSet::new(),
            queue: VecDeque::new(),
            queued: vec![false; chunks],
        }
    }

    pub(super) fn lfu(chunks: usize) -> Self {
        Self { by_count: true, ..Self::lru(chunks) }
    }
}

impl Contender for Reactive {
    fn observe(&mut self, _: &Request, chunks: &[usize], _: &mut FastTier<'_>) {
        for &chunk in chunks {
            self.clock += 1;
            let old = self.ranks[chunk];
            self.ranks[chunk] = (old.0 + u64::from(self.by_count), self.clock);
            if self.residents.remove(&(old, chunk)) {
                self.residents.insert((self.ranks[chunk], chunk));
            } else if !std::mem::replace(&mut self.queued[chunk], true) {
                self.queue.push_back(chunk);
            }
            if self.queue.len() > QUEUE_MAX
                && let Some(oldest) = self.queue.pop_front()
            {
                self.queued[oldest] = false;
            }
        }
    }

    fn act(&mut self, now: Duration, tier: &mut FastTier<'_>) {
        // The newest miss goes first, because it is the most likely to be accessed again.
        while tier.allows_move(now)
            && let Some(chunk) = self.queue.pop_back()
        {
            self.queued[chunk] = false;
            if tier.free == 0 {
                // A move cannot be cancelled, so a chunk in flight is not a victim.
                let victim = self.residents.iter().find(|(_, chunk)| tier.serves(*chunk, now));
                let Some(&victim) = victim.filter(|(rank, _)| *rank < self.ranks[chunk]) else {
                    continue;
                };
                self.residents.remove(&victim);
                tier.evict(victim.1, now);
            }
            tier.promote(chunk, now);
            self.residents.insert((self.ranks[chunk], chunk));
        }
    }
}

/// Knows the future. It promotes ahead of each access and evicts the chunk whose next access is farthest away.
/// Under a delay and a budget this is a reference, not a proven optimum.
pub(super) struct Oracle<'a> {
    accesses: &'a [usize],
    times: Vec<Duration>,
    /// For each access, the position of the next access to the same chunk.
    following: Vec<usize>,
    /// For each chunk, the position of its next access.
    next: Vec<usize>,
    residents: BTreeSet<(usize, usize)>,
    served: usize,
    planned: usize,
    /// How far the replay has fallen behind the trace's times.
    lag: Duration,
    delay: Duration,
}

impl<'a> Oracle<'a> {
    pub(super) fn new(
        requests: &[Request],
        accesses: &'a [usize],
        chunks: usize,
        delay: Duration,
    ) -> Self {
        let mut times = Vec::with_capacity(accesses.len());
        times.extend(requests.iter().flat_map(|r| r.chunks().map(|_| r.time())));
        let mut next = vec![usize::MAX; chunks];
        let mut following = vec![0; accesses.len()];
        for (position, &chunk) in accesses.iter().enumerate().rev() {
            following[position] = std::mem::replace(&mut next[chunk], position);
        }
        let residents = BTreeSet::new();
        Self {
            accesses,
            times,
            following,
            next,
            residents,
            served: 0,
            planned: 0,
            lag: Duration::ZERO,
            delay,
        }
    }
}

impl Contender for Oracle<'_> {
    fn observe(&mut self, request: &Request, chunks: &[usize], _: &mut FastTier<'_>) {
        if let Some(&recorded) = self.times.get(self.served) {
            self.lag = request.time().saturating_sub(recorded);
        }
        for &chunk in chunks {
            self.next[chunk] = self.following[self.served];
            if self.residents.remove(&(self.served, chunk)) {
                self.residents.insert((self.next[chunk], chunk));
            }
            self.served += 1;
        }
        self.planned = self.planned.max(self.served);
    }

    fn act(&mut self, now: Duration, tier: &mut FastTier<'_>) {
        let Some(&upcoming) = self.times.get(self.served) else { return };
        let horizon = upcoming + self.delay + ORACLE_MARGIN;
        while self.times.get(self.planned).is_some_and(|&time| time <= horizon) {
            let chunk = self.accesses[self.planned];
            if !tier.has_slot(chunk) && self.times[self.planned] + self.lag >= now + self.delay {
                if !tier.allows_move(now) {
                    return;
                }
                if tier.free == 0 {
                    let farthest = self.residents.last().filter(|(next, _)| *next > self.planned);
                    let Some(&victim) = farthest else { return };
                    self.residents.remove(&victim);
                    tier.evict(victim.1, now);
                }
                tier.promote(chunk, now);
                self.residents.insert((self.next[chunk], chunk));
            }
            self.planned += 1;
        }
    }
}
