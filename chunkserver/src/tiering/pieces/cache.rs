//! The resident pieces. The least recently used is evicted first, but pieces that are often read age more slowly.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::RangeBounds,
};

use super::{PieceId, Run, counts::Counts};

/// Each doubling of a piece's count keeps it while this share of the cache is replaced.
const STAY_PER_DOUBLING: f32 = 0.25;
/// Reads of a piece count once, until one in this many pieces has been replaced.
const BURST_DIVISOR: usize = 8;
/// Below the rank of every other piece, because the first insertion advances the clock.
const TRANSIENT_RANK: u64 = 0;

#[derive(Debug)]
struct Resident {
    /// The lowest rank is evicted first.
    rank: u64,
    /// The clock at the latest read that counted, or `None` if the piece has not been read.
    counted_at: Option<u64>,
    is_loading: bool,
}

#[derive(Debug)]
pub(super) struct Cache {
    residents: BTreeMap<PieceId, Resident>,
    by_rank: BTreeSet<(u64, PieceId)>,
    counts: Counts,
    /// The number of pieces ever inserted.
    clock: u64,
    capacity: usize,
}

impl Cache {
    pub(super) fn new(capacity: usize) -> Self {
        Self {
            residents: BTreeMap::new(),
            by_rank: BTreeSet::new(),
            counts: Counts::new(capacity),
            clock: 0,
            capacity,
        }
    }

    pub(super) fn len(&self) -> usize {
        self.residents.len()
    }

    /// Whether the cache has little or none of its capacity left.
    pub(super) fn is_nearly_full(&self) -> bool {
        self.residents.len() >= self.capacity - self.capacity / 16
    }

    /// Whether the piece is resident, and has been read since its fill began.
    pub(super) fn is_read(&self, id: PieceId) -> bool {
        self.residents.get(&id).is_some_and(|resident| resident.counted_at.is_some())
    }

    pub(super) fn contains(&self, id: PieceId) -> bool {
        self.residents.contains_key(&id)
    }

    pub(super) fn is_loading(&self, id: PieceId) -> bool {
        self.residents.get(&id).is_some_and(|resident| resident.is_loading)
    }

    pub(super) fn is_unread(&self, id: PieceId) -> bool {
        self.residents.get(&id).is_some_and(|resident| resident.counted_at.is_none())
    }

    pub(super) fn count(&self, id: PieceId) -> u8 {
        self.counts.get(id)
    }

    pub(super) fn ids(&self, range: impl RangeBounds<PieceId>) -> Vec<PieceId> {
        self.residents.range(range).map(|(&id, _)| id).collect()
    }

    /// The part of `run` from its first absent piece to its last.
    pub(super) fn missing(&self, run: &Run) -> Option<Run> {
        let mut absent = run.ids().filter(|&id| !self.contains(id));
        let first = absent.next()?;
        let last = absent.next_back().unwrap_or(first);
        Some(Run { segment: run.segment, pieces: first.piece..last.piece + 1 })
    }

    /// Adds an absent piece, which serves no hits until it is [`loaded`](Self::loaded).
    pub(super) fn insert(&mut self, id: PieceId) {
        if !self.contains(id) {
            self.residents.insert(id, Resident { rank: 0, counted_at: None, is_loading: true });
            self.clock += 1;
            self.refresh(id);
        }
    }

    pub(super) fn loaded(&mut self, id: PieceId) {
        self.residents.entry(id).and_modify(|resident| resident.is_loading = false);
    }

    pub(super) fn read(&mut self, id: PieceId) {
        let burst = (self.residents.len() / BURST_DIVISOR) as u64;
        let Some(resident) = self.residents.get_mut(&id) else { return };
        if resident.counted_at.is_none_or(|at| self.clock > at + burst) {
            resident.counted_at = Some(self.clock);
            self.counts.add(id);
        } else if resident.rank == TRANSIENT_RANK {
            return;
        }
        self.refresh(id);
    }

    /// Ranks a piece as if it had just been used.
    pub(super) fn refresh(&mut self, id: PieceId) {
        let doublings = self.counts.get(id).max(1).ilog2();
        let stay = STAY_PER_DOUBLING * doublings as f32 * self.residents.len() as f32;
        self.set_rank(id, self.clock + stay as u64);
    }

    /// Lets the next insertion evict a piece, even if it is read again before then.
    pub(super) fn make_transient(&mut self, id: PieceId) {
        self.set_rank(id, TRANSIENT_RANK);
    }

    fn set_rank(&mut self, id: PieceId, rank: u64) {
        let Some(resident) = self.residents.get_mut(&id) else { return };
        self.by_rank.remove(&(resident.rank, id));
        resident.rank = rank;
        self.by_rank.insert((rank, id));
    }

    /// Returns whether the piece was resident.
    pub(super) fn remove(&mut self, id: PieceId) -> bool {
        self.residents.remove(&id).is_some_and(|resident| self.by_rank.remove(&(resident.rank, id)))
    }

    /// The next victim after the transient pieces.
    pub(super) fn oldest_retained(&self) -> Option<PieceId> {
        let lowest_id = PieceId { segment: (0, 0), piece: 0 };
        self.by_rank.range((TRANSIENT_RANK + 1, lowest_id)..).next().map(|&(_, id)| id)
    }

    /// The piece to evict, if the cache has more than `room` pieces.
    pub(super) fn victim(&self, room: usize) -> Option<PieceId> {
        let is_overfull = self.residents.len() > room;
        self.by_rank.first().filter(|_| is_overfull).map(|&(_, id)| id)
    }
}
