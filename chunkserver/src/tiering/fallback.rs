//! Bounds the loss against the [plain policies](Plain), by following one of them once it has waited clearly less.
//!
//! Each is simulated on a sample of the chunks. The shard's *regret* against a plain policy is the time by which its readers
//! have waited longer. All waiting is counted in misses of the sample.

use std::time::Duration;

use super::{
    ChunkId, Timing,
    plain::{Plain, PlainTier, Sampled},
};

/// Most slots of a simulated tier. A larger tier is scaled down together with the chunks.
const SLOTS_MAX: u64 = 2_048;
/// The regret from which the shard follows a policy.
const STAKE: f32 = 96.0;
/// Bounds the losses that earlier gains of the shard's own policy can cover. Real traces have bursts that cost 1,000 misses.
const CREDIT_MAX: f32 = 1_536.0;
/// A policy's waiting is multiplied by this factor, so that chance does not add up to a stake between equals.
const TOLERANCE: f32 = 1.01;
/// The waiting after which the shard tries its own policy again. It doubles after each failed trial.
const TRIAL_AFTER: f32 = 8_192.0;
const DOUBLINGS_MAX: u32 = 5;
/// A request that arrives this soon after the last wait has ended was held back by that wait.
const TURNAROUND: Duration = Duration::from_millis(1);

/// The comparison of one shard with the plain policies.
#[derive(Debug)]
pub(super) struct Fallback {
    /// The simulations and the regrets, in the order of [`Plain::ALL`].
    tiers: [PlainTier; 3],
    regrets: [f32; 3],
    followed: Option<Plain>,
    until_trial: f32,
    doublings: u32,
    /// One chunk in this many is in the sample.
    one_in: u64,
    /// The slots of each simulated tier.
    slots: usize,
    last_request: Duration,
    /// The pauses between requests since the last sampled one. `None` once the current request has been sampled.
    gap: Option<Duration>,
}

impl Default for Fallback {
    fn default() -> Self {
        Self {
            tiers: Plain::ALL.map(PlainTier::new),
            regrets: [0.0; 3],
            followed: None,
            until_trial: 0.0,
            doublings: 0,
            one_in: 1,
            slots: 0,
            last_request: Duration::ZERO,
            gap: None,
        }
    }
}

impl Fallback {
    /// The plain policy that replaces the shard's own.
    pub(super) fn followed(&self) -> Option<Plain> {
        self.followed
    }

    /// Sets the size of the fastest tier, and the slots of it that pins, other shards and the reserve leave `usable`.
    pub(super) fn set_slots(&mut self, capacity: u64, usable: u64) {
        let one_in = capacity.div_ceil(SLOTS_MAX).max(1);
        if one_in != self.one_in {
            *self = Self { one_in, ..Self::default() };
        }
        self.slots = (usable.min(capacity) / one_in) as usize;
    }

    /// Begins a request at `time`. The latest cold read has been `answered` at the other time.
    pub(super) fn begin_request(&mut self, time: Duration, answered: Duration) {
        let gap = self.gap.get_or_insert_default();
        if answered <= self.last_request || time > answered + TURNAROUND {
            *gap += time.saturating_sub(self.last_request);
        }
        self.last_request = time;
    }

    /// Records an access of the current request, which has added `waited` to the request's wait.
    pub(super) fn access(&mut self, access: Sampled, waited: Duration, timing: Timing) {
        let miss = timing.miss();
        if miss.is_zero() || self.slots == 0 || !is_sampled(access.id, self.one_in) {
            return;
        }
        if let Some(gap) = self.gap.take() {
            for tier in &mut self.tiers {
                // The sample has the disk for its share of the time.
                tier.begin_request(gap / self.one_in as u32, self.slots, timing);
            }
        }
        let waits =
            self.tiers.each_mut().map(|tier| tier.access(access, timing).div_duration_f32(miss));
        self.compare(waited.div_duration_f32(miss), waits);
    }

    fn compare(&mut self, waited: f32, plain_waits: [f32; 3]) {
        // A followed policy is judged by its simulation, because the real tier needs time to acquire its chunks.
        let (ours, least) = match self.followed {
            Some(policy) => (plain_waits[policy as usize], 0.0),
            None => (waited, -CREDIT_MAX),
        };
        let mut leader = Plain::Lru;
        for policy in Plain::ALL {
            let at = policy as usize;
            self.regrets[at] = (self.regrets[at] + ours - TOLERANCE * plain_waits[at]).max(least);
            if self.regrets[at] > self.regrets[leader as usize] {
                leader = policy;
            }
        }
        self.until_trial -= ours;
        let regret = self.regrets[leader as usize];
        if regret > STAKE {
            self.regrets = [0.0; 3];
            if self.followed.replace(leader).is_none() {
                self.until_trial = TRIAL_AFTER * (1 << self.doublings) as f32;
                self.doublings = DOUBLINGS_MAX.min(self.doublings + 1);
            }
        } else if self.followed.is_some() && self.until_trial < 0.0 {
            self.regrets = [0.0; 3];
            self.followed = None;
        } else if regret <= -CREDIT_MAX {
            self.doublings = 0;
        }
    }
}

/// Samples runs of eight chunks, because a large read seeks only once.
fn is_sampled(id: ChunkId, one_in: u64) -> bool {
    ((id.position() >> 23).wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32).is_multiple_of(one_in)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Plays `reads`, each of which waits `own` under the shard's own policy. Returns the mean wait.
    fn play(fallback: &mut Fallback, reads: u32, own: f32, plain: [f32; 3]) -> f32 {
        let mut total = 0.0;
        for _ in 0..reads {
            let waited = fallback.followed().map_or(own, |policy| plain[policy as usize]);
            fallback.compare(waited, plain);
            total += waited;
        }
        total / reads as f32
    }

    #[test]
    fn the_shard_follows_each_new_leader_and_returns_to_its_own_policy() {
        let mut fallback = Fallback::default();
        assert!(play(&mut fallback, 100_000, 9.0, [2.0, 1.0, 2.0]) < 1.02);
        assert!(play(&mut fallback, 100_000, 9.0, [1.0, 2.0, 2.0]) < 1.02);
        play(&mut fallback, 300_000, 0.5, [1.0; 3]);
        assert_eq!(fallback.followed(), None);
        // However long the own policy has led, its credit is bounded.
        assert!(play(&mut fallback, 100_000, 9.0, [2.0, 2.0, 1.0]) < 1.03);
    }
}
