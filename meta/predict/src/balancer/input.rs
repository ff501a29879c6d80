//! The planner's view of the cluster. Rates are per second, and a utilisation of 1 is saturation.

use std::{
    ops::{Deref, DerefMut},
    sync::Arc,
};

use serde::{Deserialize, Serialize};

use super::Load;
use crate::{affinity::Affinity, planner::Objective};

/// The largest replica set.
pub const REPLICAS_MAX: usize = 5;

/// The seconds of a server's time that client requests take.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Cost {
    /// Per read that the server answers as the primary.
    pub read: f32,
    /// Per write that the server stores, as any member.
    pub write: f32,
    /// Per byte of either.
    pub byte: f32,
}

impl Cost {
    /// Returns the cost of one read of `bytes`.
    pub fn of_read(self, bytes: f32) -> f32 {
        self.read + self.byte * bytes
    }

    /// Returns the cost of one write of `bytes`.
    pub fn of_write(self, bytes: f32) -> f32 {
        self.write + self.byte * bytes
    }
}

/// A chunkserver. Segments refer to it by its index in [`Cluster::servers`].
#[derive(Clone, Debug, Default)]
pub struct Server {
    /// The name shown in explanations.
    pub name: String,
    /// Replicas never share a host number.
    pub host: u32,
    /// The region, zone and rack. No move makes replicas share more of them.
    pub domains: [u32; 3],
    /// The tier of its fastest device. A higher number is slower.
    pub tier: u8,
    /// What requests cost.
    pub cost: Cost,
    /// The latency in seconds of a request that does not queue.
    pub latency: f64,
    /// The utilisation that running copies cause at present.
    pub background: f32,
    /// The highest utilisation that the server has sustained while its volumes met their SLOs.
    pub proven: f32,
    /// Space that is neither used nor reserved.
    pub free_bytes: u64,
    /// The free space that can be filled before the rebalancer would move replicas away again.
    pub spare_bytes: u64,
    /// Whether the server may receive replicas and primaries.
    pub accepting: bool,
    /// Running migrations that involve the server.
    pub migrations: u32,
}

/// The servers of a segment, with the primary first.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Members {
    servers: [u32; REPLICAS_MAX],
    count: u8,
}

impl FromIterator<u32> for Members {
    /// Takes the first [`REPLICAS_MAX`] servers.
    fn from_iter<T: IntoIterator<Item = u32>>(servers: T) -> Self {
        let mut members = Self::default();
        for (place, server) in members.servers.iter_mut().zip(servers) {
            *place = server;
            members.count += 1;
        }
        members
    }
}

impl Deref for Members {
    type Target = [u32];

    fn deref(&self) -> &[u32] {
        &self.servers[..self.count.into()]
    }
}

impl DerefMut for Members {
    fn deref_mut(&mut self) -> &mut [u32] {
        &mut self.servers[..self.count.into()]
    }
}

/// A placed segment.
#[derive(Clone, Copy, Debug, Default)]
pub struct Segment {
    /// The position in the volume.
    pub index: u32,
    /// The present servers, or the target of a running migration. Never empty.
    pub members: Members,
    /// The size of one replica.
    pub bytes: u64,
    /// The segment's share of the volume's reads, from 0 to 1.
    pub reads: f32,
    /// The segment's share of the volume's writes, from 0 to 1.
    pub writes: f32,
    /// The segment must stay as it is, for example because it is migrating, is degraded or was handed over moments ago.
    pub fixed: bool,
}

/// Which moves a volume is open to.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum Freedom {
    /// Handovers and copies.
    #[default]
    Free,
    /// Only handovers, because an operator placed the volume.
    Pinned,
    /// Only handovers, because the volume was migrated recently.
    Cooling,
    /// Only handovers, because a migration of the volume is running.
    Migrating,
    /// None, because a decision about the volume was vetoed recently.
    Vetoed,
    /// None, because a decision about the volume awaits approval.
    Pending,
}

/// A volume. Proposals refer to it by its index in [`Cluster::volumes`].
#[derive(Clone, Debug, Default)]
pub struct Volume {
    /// The name shown in explanations.
    pub name: String,
    /// The request rates in each slot of the timeline.
    pub load: Load,
    /// The mean size of a read.
    pub read_bytes: f32,
    /// The mean size of a write.
    pub write_bytes: f32,
    /// The placed segments.
    pub segments: Vec<Segment>,
    /// The terms of the affinity score.
    pub affinity: Affinity,
    /// The SLO, if one applies.
    pub objective: Option<Objective>,
    /// The round-trip time in microseconds from the volume's reader to each server. Empty unless the volume has exactly
    /// one reader.
    pub distances: Arc<[u32]>,
    /// Which moves are allowed.
    pub freedom: Freedom,
}

/// The input of one planning round.
#[derive(Clone, Debug, Default)]
pub struct Cluster {
    /// All servers.
    pub servers: Vec<Server>,
    /// The volumes. An idle one matters only where it may have to make room.
    pub volumes: Vec<Volume>,
}

/// The limits of one planning round. No model output affects them.
#[derive(Clone, Debug)]
pub struct RoundLimits {
    /// The measured rate of copying and verifying.
    pub bytes_per_second: f64,
    /// The time between the switch and the end of a migration.
    pub probation_seconds: f64,
    /// The bytes that this round may copy.
    pub budget_bytes: u64,
    /// The number of migrations that this round may start.
    pub migrations: usize,
    /// The number of primaries that this round may hand over.
    pub handovers: usize,
}

/// The settings and limits of a new cluster, which the meta node and the replay share.
pub mod defaults {
    /// The bytes that the planner may copy per day.
    pub const BUDGET_BYTES: u64 = 4 << 40;
    /// The steps after a migration before the planner copies a segment of that volume.
    pub const COOLDOWN_STEPS: u64 = 24;
    /// The steps for which a migration keeps its sources after the switch.
    pub const PROBATION_STEPS: u64 = 2;
    /// The copy rate before any is measured.
    pub const COPY_BYTES_PER_SECOND: f64 = 50.0 * 1_048_576.0;
    /// The planner starts no migration while this many run.
    pub const MIGRATIONS: usize = 16;
    /// The most handovers in one round.
    pub const HANDOVERS: usize = 512;
}
