//! Finds out whether recency or frequency predicts the current load better, by simulating a small LRU tier and a
//! small LFU tier on a sample of the chunks.

use std::{collections::BTreeMap, time::Duration};

use super::{table::ChunkId, volume::is_clearly_more_frequent};

/// Most slots of a simulated tier. A larger tier is scaled down together with the chunks.
pub(super) const SLOTS_MAX: u64 = 256;
/// The recorded frequencies of idle residents decay as the heat records do.
const HALF_LIFE: Duration = Duration::from_hours(1);
/// Weight that the score keeps at each sampled access.
const SCORE_MEMORY: f32 = 1.0 - 1.0 / 1024.0;
/// Standard deviations by which LRU must lead for recency to take over, and to stay.
const LEAD: f32 = 4.0;
const KEEP: f32 = 2.0;

/// For each resident, its frequency, its last access, and the time from which it serves hits.
#[derive(Debug, Default)]
struct Shadow(BTreeMap<ChunkId, (f32, u64, Duration)>);

impl Shadow {
    /// Returns whether the access misses, and whether it starts a promotion. `displaces` receives the victim's
    /// frequency, or 0 for a free slot.
    fn access(
        &mut self,
        id: ChunkId,
        new: (f32, u64, Duration),
        now: Duration,
        slots: u64,
        displaces: impl Fn(f32) -> bool,
    ) -> (bool, bool) {
        if let Some(resident) = self.0.get_mut(&id) {
            resident.0 = new.0;
            resident.1 = new.1;
            return (resident.2 > now, false);
        }
        if !displaces(0.0) {
            return (true, false);
        }
        if self.0.len() as u64 >= slots {
            let ready = self.0.iter().filter(|(_, resident)| resident.2 <= now);
            let lowest = ready.min_by_key(|(_, resident)| (resident.0.to_bits(), resident.1));
            let Some((&victim, _)) = lowest.filter(|(_, resident)| displaces(resident.0)) else {
                return (true, false);
            };
            self.0.remove(&victim);
        }
        self.0.insert(id, new);
        (true, true)
    }
}

#[derive(Debug, Default)]
pub(super) struct Shadows {
    lru: Shadow,
    lfu: Shadow,
    capacity: u64,
    clock: u64,
    halve_at: Duration,
    /// The decayed waiting time, in misses, that each policy has saved over the other.
    lru_only: f32,
    lfu_only: f32,
    pub(super) recency_leads: bool,
    /// Whether promoting on every miss would clearly cause more waiting than it saves.
    pub(super) frequency_leads: bool,
}

impl Shadows {
    /// Feeds an access to a chunk with this `frequency`, for a fast tier of `capacity` chunks. A promotion
    /// causes as much waiting as `move_cost` misses. If the chunk is in the sample, returns the waiting under LFU, in misses.
    pub(super) fn access(
        &mut self,
        id: ChunkId,
        frequency: f32,
        now: Duration,
        delay: Duration,
        capacity: u64,
        move_cost: f32,
    ) -> Option<f32> {
        if capacity != self.capacity {
            *self = Self { capacity, ..Self::default() };
        }
        let one_in = capacity.div_ceil(SLOTS_MAX).max(1);
        let key = id.segment.0 << 40 ^ u64::from(id.segment.1) << 16 ^ u64::from(id.chunk);
        if !(key.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32).is_multiple_of(one_in) {
            return None;
        }
        if now >= self.halve_at {
            self.halve_at = now + HALF_LIFE;
            self.lfu.0.values_mut().for_each(|resident| resident.0 /= 2.0);
        }
        self.clock += 1;
        let slots = capacity / one_in;
        let ready = now + delay;
        let by_lru = self.lru.access(id, (0.0, self.clock, ready), now, slots, |_| true);
        let by_lfu = self.lfu.access(id, (frequency, self.clock, ready), now, slots, |bar| {
            is_clearly_more_frequent(frequency, bar, 1.0)
        });
        let cost = |(misses, moves): (bool, bool)| f32::from(misses) + f32::from(moves) * move_cost;
        let saved = cost(by_lfu) - cost(by_lru);
        self.lru_only = self.lru_only * SCORE_MEMORY + saved.max(0.0);
        self.lfu_only = self.lfu_only * SCORE_MEMORY + (-saved).max(0.0);
        self.frequency_leads =
            self.lfu_only > self.lru_only + KEEP * (self.lru_only + self.lfu_only).sqrt();
        let lead = if self.recency_leads { KEEP } else { LEAD };
        self.recency_leads =
            self.lru_only > self.lfu_only + lead * (self.lru_only + self.lfu_only).sqrt();
        Some(cost(by_lfu))
    }
}
