//! What the policy knows about one volume.

use std::time::Duration;

use super::{
    TIERS,
    heat::{AHEAD, Heat, PASSED, Ticks},
    payback::Payback,
    plain::Plain,
    table::Role,
};

/// Idle time after which a scan is taken to have left a chunk.
const SCANNED_SECONDS: f32 = 1.0;
/// Read-ahead credits a chunk with this many accesses, for this long plus three promotion delays.
const AWAITED_ACCESSES: f32 = 8.0;
const AWAITED_SECONDS: f32 = 5.0;
/// The weight of frequency in the ranking by recency.
const FREQUENCY_POWER: f32 = 0.15;
/// Added to ages in each ranking. With a large floor, age matters only for chunks that have long been idle.
const RECENCY_FLOOR_SECONDS: f32 = 1.0;
const FREQUENCY_FLOOR_SECONDS: f32 = 3_600.0;
/// Protection ends after this idle time.
const PROTECTED_SECONDS: f32 = 600.0;
/// A reused chunk with this many recent accesses is protected from read-ahead and first touches.
const PROTECTED_ACCESSES: f32 = 4.0;
/// Scales the priority of a chunk that a scan has read or written once.
const SCANNED_WEIGHT: f32 = 0.01;
/// The accesses of a chunk without readers count for less than this many reads, and for half as many once there are
/// [`UNREAD_HALF_ACCESSES`] of them.
const UNREAD_ACCESSES_MAX: f32 = 0.5;
const UNREAD_HALF_ACCESSES: f32 = 16.0;
/// The age that a working set is given before a peak.
const PREWARM_AGE_SECONDS: f32 = 10.0;
/// A chunk is clearly more frequent than another with this many times its accesses, plus this many standard
/// deviations.
const FREQUENCY_FACTOR: f32 = 1.1;
const FREQUENCY_NOISE: f32 = 1.5;

/// Whether `accesses`, each of which counts as `weight`, exceed `bar` by more than chance explains.
pub(super) fn is_clearly_more_frequent(accesses: f32, bar: f32, weight: f32) -> bool {
    accesses > FREQUENCY_FACTOR * bar + FREQUENCY_NOISE * weight * (1.0 + bar / weight).sqrt()
}

/// The operator's policy and the predictor's advice for a volume. The default is automatic placement.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Rule {
    /// The tier for all chunks.
    pub pin: Option<usize>,
    /// Chunks allowed on the fastest tier, per unit of [`Census::demand`].
    pub quota_ratio: Option<f64>,
    /// Idle time after which a chunk goes to the slowest tier.
    pub cold_after: Option<Duration>,
    /// The affinity score, from 0 to 100. A volume without one counts as 50.
    pub affinity: Option<f32>,
    /// Reads are expected soon, so the working set is promoted, also on a secondary.
    pub prewarm: bool,
    /// Chunks are not promoted on a guess.
    pub no_prediction: bool,
}

/// A summary of a volume's chunks on one shard.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Census {
    /// Chunks on each tier.
    pub tiers: [u64; TIERS],
    /// Hot, warm and cold chunks of primaries.
    pub classes: [u64; 3],
    /// Decayed accesses to primaries.
    pub accesses: f64,
    /// The reads among `accesses`.
    pub reads: f64,
    /// The sequential ones among `accesses`.
    pub sequential: f64,
    /// Chunks weighted by class, by which a quota is divided.
    pub demand: f64,
    /// Chunks that are not where the rule requires.
    pub misplaced: u64,
    /// Misplaced chunks whose tier is missing or full.
    pub blocked: u64,
}

/// How chunks are ordered for eviction.
#[derive(Clone, Copy, Debug)]
pub(super) struct Ranking {
    /// The plain policy that the shard follows instead of its own.
    pub(super) plain: Option<Plain>,
    /// Whether recency or frequency dominates.
    pub(super) by_recency: bool,
    /// The time that a promotion takes. Differences in age below it say little.
    pub(super) delay_seconds: f32,
}

#[derive(Debug)]
pub(super) struct Volume {
    pub(super) rule: Rule,
    pub(super) weight: f32,
    pub(super) payback: Payback,
    /// The result of the last survey, and the one being counted.
    pub(super) census: Census,
    pub(super) counting: Census,
    /// Chunks on the fastest tier, as if the moves in flight had finished.
    pub(super) fast_chunks: i64,
}

impl Default for Volume {
    fn default() -> Self {
        Self {
            rule: Rule::default(),
            weight: 1.0,
            payback: Payback::default(),
            census: Census::default(),
            counting: Census::default(),
            fast_chunks: 0,
        }
    }
}

impl Volume {
    pub(super) fn set_rule(&mut self, rule: Rule) {
        self.weight = tidewater_proto::tiering::affinity_weight(rule.affinity);
        self.rule = rule;
    }

    /// Further chunks that the quota allows on the fastest tier. Negative if it is exceeded.
    pub(super) fn quota_room(&self) -> Option<i64> {
        Some((self.rule.quota_ratio? * self.census.demand).round() as i64 - self.fast_chunks)
    }

    /// Whether heat alone places the chunks. Pieces would evade a pin, a quota or an expiry, which are defined on chunks.
    pub(super) fn is_automatic(&self) -> bool {
        self.rule.pin.is_none() && self.rule.quota_ratio.is_none() && self.rule.cold_after.is_none()
    }

    pub(super) fn is_expired(&self, heat: Heat, now: Ticks) -> bool {
        self.rule.cold_after.is_some_and(|after| heat.age_seconds(now) >= after.as_secs_f32())
    }

    /// Whether the chunk belongs to a working set that is about to be needed.
    pub(super) fn is_due(&self, heat: Heat, now: Ticks) -> bool {
        self.rule.prewarm && heat.is_reused(now)
    }

    /// Weighted accesses. Before a peak, the long memory of the visits counts too.
    pub(super) fn frequency(&self, heat: Heat, now: Ticks) -> f32 {
        let remembered = if self.is_due(heat, now) { heat.visits(now) } else { 0.0 };
        self.weight * heat.accesses(now).max(remembered)
    }

    /// Whether this server has recently served reads of the chunk, other than in a scan, or expects to.
    pub(super) fn is_needed(&self, heat: Heat, now: Ticks) -> bool {
        let is_recent = heat.age_seconds(now) < PROTECTED_SECONDS;
        heat.is_read() && (self.is_due(heat, now) || is_recent && !heat.is_scanned(now))
    }

    /// Whether a scan must leave the chunk in place.
    pub(super) fn protects(&self, heat: Heat, now: Ticks) -> bool {
        self.is_due(heat, now)
            || heat.accesses(now) >= PROTECTED_ACCESSES
                && heat.age_seconds(now) < PROTECTED_SECONDS
                && heat.is_reused(now)
    }

    /// The value of keeping a chunk on its tier. The lowest is evicted first.
    pub(super) fn priority(&self, heat: Heat, role: Role, now: Ticks, ranking: Ranking) -> f32 {
        if let Some(plain) = ranking.plain {
            let value = self.weight * plain.priority(heat, now);
            // Chunks that this server does not serve keep their order, below all others.
            let is_served = role == Role::Serving && heat.visits > 0;
            return if is_served { value } else { -1.0 / (1.0 + value) };
        }
        let age = heat.age_seconds(now);
        let age = if self.is_due(heat, now) { age.min(PREWARM_AGE_SECONDS) } else { age };
        let is_awaited = heat.is(AHEAD) && age < AWAITED_SECONDS + 3.0 * ranking.delay_seconds;
        let is_left = !is_awaited && (heat.is(PASSED) || age > SCANNED_SECONDS);
        let scale = if is_left && heat.is_scanned(now) { SCANNED_WEIGHT } else { 1.0 };
        let expected = if is_awaited { AWAITED_ACCESSES } else { 0.0 };
        let accesses = self.frequency(heat, now) / self.weight;
        // Writes, and reads that another server serves, rank below every chunk that is needed here.
        let (frequency, age) = if heat.is_read() || is_awaited {
            (accesses + expected, age)
        } else {
            (
                UNREAD_ACCESSES_MAX * accesses / (accesses + UNREAD_HALF_ACCESSES),
                age + PROTECTED_SECONDS,
            )
        };
        let value = if ranking.by_recency {
            frequency.powf(FREQUENCY_POWER) / (age + RECENCY_FLOOR_SECONDS + ranking.delay_seconds)
        } else {
            frequency / (age + FREQUENCY_FLOOR_SECONDS)
        };
        scale * self.weight * value
    }
}
