//! The planner's view of the cluster. Rates are in requests per second, and times in seconds.

use crate::{
    RATE_MAX,
    affinity::Affinity,
    forecast::{Model, Quantiles, View},
};

/// After this many consecutive samples above its 90th percentile, a forecast is not believed.
const MISSES_MAX: usize = 3;

/// A chunkserver. Volumes and proposals refer to it by its index in [`Cluster::servers`].
#[derive(Clone, Debug, Default)]
pub struct Server {
    /// The name shown in explanations.
    pub name: String,
    /// Replicas never share a host number.
    pub host: u32,
    /// The region, zone and rack. Replicas share as few as possible.
    pub domains: [u32; 3],
    /// The request rate that saturates the server.
    pub capacity: f64,
    /// The latency of a request that does not queue.
    pub latency: f64,
    /// Space that is neither used nor reserved.
    pub free_bytes: u64,
    /// Whether the server may receive replicas and primaries.
    pub accepting: bool,
    /// Running migrations that involve the server.
    pub migrations: u32,
}

/// The part of a volume that one server holds. All fractions are from 0 to 1.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Share {
    /// The server's index.
    pub server: usize,
    /// The fraction of the volume's reads that the server answers.
    pub reads: f32,
    /// The fraction of the volume's writes that the server stores.
    pub writes: f32,
    /// The fraction of the volume's segments that the server holds.
    pub data: f32,
}

impl Share {
    /// Returns the placement of a whole volume on `servers`, with the first as primary.
    pub fn whole(servers: &[usize]) -> Vec<Self> {
        let share =
            |(slot, &server)| Self { server, reads: f32::from(slot == 0), writes: 1.0, data: 1.0 };
        servers.iter().enumerate().map(share).collect()
    }
}

/// Measured and forecast load.
#[derive(Clone, Debug, Default)]
pub struct Demand {
    /// The newest sample.
    pub latest: f32,
    /// The lowest of the last few samples. It stands in for a missing forecast.
    pub sustained: f32,
    /// The forecast for step 1 onwards.
    pub forecast: Vec<Quantiles>,
}

impl Demand {
    /// Reads a series. Wherever the gate abstains, or the load keeps exceeding its forecast, the
    /// level sustained over the last `sustain` samples takes the forecast's place.
    pub fn of(view: &View<'_>, horizon: usize, sustain: usize) -> Self {
        let lowest = |count| {
            let samples = view.history(count);
            let start = if samples.len() < count { 0.0 } else { RATE_MAX };
            samples.iter().fold(start, |low, sample| sample.unwrap_or(0.0).min(low))
        };
        let sustained = lowest(sustain);
        let at = |step| match view.leader(step) {
            Model::Last => Quantiles::point(sustained),
            _ if view.misses(step) >= MISSES_MAX => {
                let floor = lowest(MISSES_MAX);
                view.forecast(step).map(|value| value.max(floor))
            }
            _ => view.forecast(step),
        };
        Self { latest: lowest(1), sustained, forecast: (1..=horizon).map(at).collect() }
    }

    /// Returns the load at `step`, where 0 is now. The result is finite, ordered and not negative.
    pub fn at(&self, step: usize) -> Quantiles {
        let valid = |value: f32| (0.0..=RATE_MAX).contains(&value);
        let measured = |value| Quantiles::point(if valid(value) { value } else { 0.0 });
        let Some(index) = step.checked_sub(1) else { return measured(self.latest) };
        match self.forecast.get(index) {
            Some(&q) if valid(q.p20) && valid(q.p90) && q.p20 <= q.p50 && q.p50 <= q.p90 => q,
            _ => measured(self.sustained),
        }
    }

    /// Returns the highest median from now to the end of the forecast.
    pub fn peak(&self) -> f32 {
        (0..=self.forecast.len()).map(|step| self.at(step).p50).fold(0.0, f32::max)
    }

    /// Returns the sum of two loads, multiplied by `factor`.
    #[must_use]
    pub fn combined(&self, other: &Self, factor: f32) -> Self {
        let steps = 1..=self.forecast.len().max(other.forecast.len());
        Self {
            latest: (self.latest + other.latest) * factor,
            sustained: (self.sustained + other.sustained) * factor,
            forecast: steps.map(|i| self.at(i).plus(other.at(i)).map(|v| v * factor)).collect(),
        }
    }
}

/// A volume's service level objective.
#[derive(Clone, Copy, Debug, Default)]
pub struct Objective {
    /// The latency target.
    pub p99: Option<f64>,
    /// Whether the objective is met under the present load.
    pub met: bool,
}

/// A volume. Proposals refer to it by its index in [`Cluster::volumes`].
#[derive(Clone, Debug, Default)]
pub struct Volume {
    /// The name shown in explanations.
    pub name: String,
    /// The size of one replica of all its data.
    pub bytes: u64,
    /// The replication factor.
    pub replicas: usize,
    /// The present placement, or the target of a running migration.
    pub shares: Vec<Share>,
    /// Reads and writes together.
    pub demand: Demand,
    /// The fraction of the requests that are writes.
    pub write_fraction: f32,
    /// The terms of the affinity score.
    pub affinity: Affinity,
    /// The SLO, if one applies.
    pub objective: Option<Objective>,
    /// Round-trip times from the volume's program, by server index.
    pub round_trips: Vec<(usize, f64)>,
    /// Whether a migration, a repair or a pending decision rules out a move.
    pub busy: bool,
    /// Whole seconds since its last move ended or was vetoed.
    pub rested_seconds: Option<u64>,
    /// Consecutive moves that did not pay. Each doubles the cooldown.
    pub strikes: u32,
}

impl Volume {
    /// Returns the fraction of the volume's requests that reach the server of `share`.
    pub fn weight(&self, share: &Share) -> f64 {
        let weight = share.reads + self.write_fraction * (share.writes - share.reads);
        if weight > 0.0 { f64::from(weight.min(1.0)) } else { 0.0 }
    }

    /// Returns the bytes that `server` lacks for a complete replica.
    pub(super) fn missing_bytes(&self, server: usize) -> u64 {
        match self.shares.iter().find(|share| share.server == server) {
            Some(share) => (self.bytes as f64 * f64::from(1.0 - share.data)).ceil() as u64,
            None => self.bytes,
        }
    }
}

/// The input of one planning round.
#[derive(Clone, Debug, Default)]
pub struct Cluster {
    /// All servers.
    pub servers: Vec<Server>,
    /// All volumes.
    pub volumes: Vec<Volume>,
}

/// Settings and limits of one planning round. The limits are integers, so no model output affects them.
#[derive(Clone, Debug)]
pub struct Policy {
    /// The length of a step.
    pub step_seconds: f64,
    /// The number of steps to look ahead.
    pub horizon: usize,
    /// The number of steps over which a move must pay off.
    pub payback_steps: usize,
    /// Steps to leave between the end of a move and the peak.
    pub margin_steps: usize,
    /// The measured rate of copying and verifying.
    pub bytes_per_second: f64,
    /// The time between the switch and the end of a migration.
    pub probation_seconds: f64,
    /// The minimum time between moves of one volume.
    pub cooldown_seconds: u64,
    /// The bytes that this round may copy.
    pub budget_bytes: u64,
    /// The number of moves that this round may start.
    pub moves: usize,
    /// Ignores forecasts, for comparison.
    pub react_only: bool,
}
