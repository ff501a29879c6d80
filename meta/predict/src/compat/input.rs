//! The planner's view of the cluster. Rates are in requests per second, and times in seconds.

use super::{Demand, Objective};
use crate::affinity::Affinity;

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
