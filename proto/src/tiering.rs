//! Arithmetic on tiering reports, which chunkservers sum over shards and the meta leader sums over servers.

use std::{cmp::Reverse, collections::BTreeMap};

use crate::rpc::{HeatCell, Tier, TierCounters, VolumeHeat};

/// The tiers in the order of every list "by tier".
pub const TIERS: [Tier; 3] = [Tier::Nvme, Tier::Ssd, Tier::Hdd];
/// Names of the classes, in the order of every list "by class".
pub const CLASSES: [&str; 3] = ["hot", "warm", "cold"];
/// The most chunks that [`rank_by_visits`] keeps.
pub const RANKED_CHUNKS_MAX: usize = 65_536;
/// The default move budget of a shard.
pub const MOVE_BYTES_PER_SECOND: u64 = 128 << 20;

/// The position of `tier` in [`TIERS`].
pub fn tier_index(tier: Tier) -> Option<usize> {
    TIERS.iter().position(|&known| known == tier)
}

/// Adds a list by tier or by class. The sum always has three entries.
fn add_counts(sum: &mut Vec<u64>, counts: &[u64]) {
    sum.resize(3, 0);
    for (sum, count) in sum.iter_mut().zip(counts) {
        *sum = sum.saturating_add(*count);
    }
}

impl VolumeHeat {
    /// Adds the counts of `other`.
    pub fn add(&mut self, other: &Self) {
        add_counts(&mut self.tier_chunks, &other.tier_chunks);
        add_counts(&mut self.class_chunks, &other.class_chunks);
        self.accesses += other.accesses;
        self.reads += other.reads;
        self.sequential += other.sequential;
        self.demand += other.demand;
        self.misplaced_chunks = self.misplaced_chunks.saturating_add(other.misplaced_chunks);
        self.blocked_chunks = self.blocked_chunks.saturating_add(other.blocked_chunks);
        self.guessed_chunks = self.guessed_chunks.saturating_add(other.guessed_chunks);
        self.early_reads = self.early_reads.saturating_add(other.early_reads);
        self.wasted_chunks = self.wasted_chunks.saturating_add(other.wasted_chunks);
        self.saved_seconds += other.saved_seconds;
    }
}

impl TierCounters {
    /// Adds the counts of `other`.
    pub fn add(&mut self, other: &Self) {
        self.accesses = self.accesses.saturating_add(other.accesses);
        self.recent_accesses += other.recent_accesses;
        self.moves_in = self.moves_in.saturating_add(other.moves_in);
        self.moves_out = self.moves_out.saturating_add(other.moves_out);
    }
}

/// Sums the entries of each volume.
pub fn sum_volumes<'a>(all: impl Iterator<Item = &'a VolumeHeat>) -> BTreeMap<u64, VolumeHeat> {
    let mut sums = BTreeMap::new();
    for heat in all {
        let empty = || VolumeHeat { volume: heat.volume, ..VolumeHeat::default() };
        sums.entry(heat.volume).or_insert_with(empty).add(heat);
    }
    sums
}

/// Sums the cells of each index, in order.
pub fn sum_cells<'a>(all: impl Iterator<Item = &'a HeatCell>) -> Vec<HeatCell> {
    let mut sums = BTreeMap::<u32, HeatCell>::new();
    for cell in all {
        let sum = sums.entry(cell.index).or_default();
        sum.index = cell.index;
        sum.accesses += cell.accesses;
        add_counts(&mut sum.tier_chunks, &cell.tier_chunks);
        add_counts(&mut sum.class_chunks, &cell.class_chunks);
    }
    sums.into_values().collect()
}

/// Sorts pairs of a chunk number and its visits, most visited first and then by address, and keeps the first
/// [`RANKED_CHUNKS_MAX`].
pub fn rank_by_visits(chunks: &mut Vec<(u32, u16)>) {
    chunks.sort_unstable_by_key(|&(chunk, visits)| (Reverse(visits), chunk));
    chunks.truncate(RANKED_CHUNKS_MAX);
}

/// How many times an access to a volume counts when volumes compete for a tier. The weight is 1 at an affinity score of
/// 50 or without a score, and doubles every 25 points.
pub fn affinity_weight(score: Option<f32>) -> f32 {
    let score = score.filter(|score| score.is_finite()).unwrap_or(50.0);
    ((score.clamp(0.0, 100.0) - 50.0) / 25.0).exp2()
}
