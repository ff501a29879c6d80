#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! Forecasts when servers, tiers and the cluster will be full.
//!
//! | module | job |
//! | --- | --- |
//! | `trend` | estimates growth from hourly samples |
//! | `segments` | follows the growth of segments and the movement of replicas |
//! | `tracker` | keeps the trends and builds each [`SpaceMap`] |
//!
//! Times are in hours, whose length is [`hour_ms`].

mod segments;
#[cfg(test)]
mod tests;
pub(crate) mod tracker;
pub(crate) mod trend;

use std::{
    collections::{BTreeMap, BTreeSet},
    iter::Sum,
    sync::Arc,
    time::Duration,
};

use tidewater_proto::{
    geometry::CHUNK_BYTES,
    ids::{SegmentId, ServerId},
};

use crate::state::rows::Tier;

/// Replicas leave a server that will be full within this many hours, if its peers last much longer.
pub(crate) const SERVER_HORIZON: f64 = 7.0 * 24.0;
/// A tier or a cluster that will be full within this many hours raises a warning.
pub(crate) const CLUSTER_HORIZON: f64 = 2.0 * SERVER_HORIZON;
/// Growth that would take longer to fill the space counts as none.
const HOURS_MAX: f64 = 10.0 * 365.0 * 24.0;
/// A server refuses new data with about this fraction of its capacity left.
const RESERVE_DIVISOR: u64 = 16;

/// An upper estimate of the free space at which a server refuses new data. Half of the usual reserve is for writes in
/// flight, but these need at least one chunk per replica.
pub(crate) fn reserve_bytes(capacity_bytes: u64, replicas: u32) -> u64 {
    let usual = capacity_bytes / RESERVE_DIVISOR;
    let chunks = u64::from(replicas).min(capacity_bytes / CHUNK_BYTES);
    usual.max(usual / 2 + chunks * CHUNK_BYTES)
}

/// The length of an hour of the forecast. Planner intervals under 10 s are for tests and demonstrations, and
/// compress time.
pub(crate) fn hour_ms(interval_ms: u64) -> u64 {
    if interval_ms < 10_000 { 5 * interval_ms } else { 3_600_000 }
}

/// The space of a server or of a group of servers.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(crate) struct Usage {
    pub(crate) used_bytes: u64,
    pub(crate) capacity_bytes: u64,
    /// The part of the capacity that new data cannot use.
    pub(crate) reserve_bytes: u64,
    /// Bytes per hour, or `None` if the evidence is too short.
    pub(crate) growth: Option<f64>,
    /// The hours of evidence.
    pub(crate) hours: usize,
}

impl Usage {
    /// Hours until new data is refused. Infinite if use is not known to grow.
    pub(crate) fn hours_left(self) -> f64 {
        let usable = self.capacity_bytes.saturating_sub(self.reserve_bytes);
        let free = usable.saturating_sub(self.used_bytes) as f64;
        let hours = self.growth.filter(|&growth| growth >= 1.0).map(|growth| free / growth);
        hours.filter(|&hours| hours < HOURS_MAX).unwrap_or(f64::INFINITY)
    }

    pub(crate) fn used_fraction(self) -> f64 {
        self.used_bytes as f64 / self.capacity_bytes.max(1) as f64
    }

    /// The usage after receiving a replica of `bytes` that grows by `growth` per hour.
    pub(crate) fn with(self, bytes: u64, growth: f64) -> Self {
        let growth = Some(self.growth.unwrap_or_default().max(0.0) + growth);
        Self { used_bytes: self.used_bytes.saturating_add(bytes), growth, ..self }
    }

    pub(crate) fn without(self, bytes: u64, growth: f64) -> Self {
        let growth = self.growth.map(|own| own - growth);
        Self { used_bytes: self.used_bytes.saturating_sub(bytes), growth, ..self }
    }
}

impl Sum for Usage {
    fn sum<I: Iterator<Item = Self>>(usages: I) -> Self {
        usages.fold(Self::default(), |sum, usage| Self {
            used_bytes: sum.used_bytes.saturating_add(usage.used_bytes),
            capacity_bytes: sum.capacity_bytes.saturating_add(usage.capacity_bytes),
            reserve_bytes: sum.reserve_bytes.saturating_add(usage.reserve_bytes),
            growth: [sum.growth, usage.growth].into_iter().flatten().reduce(|a, b| a + b),
            hours: sum.hours.max(usage.hours),
        })
    }
}

/// What a [`Usage`] describes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Scope {
    Server(ServerId),
    /// The servers whose fastest device is of this tier.
    Tier(Tier),
    Cluster,
}

impl Scope {
    /// The kind and the name, as users see them.
    pub(crate) fn labels(self) -> (&'static str, String) {
        match self {
            Self::Server(id) => ("server", id.to_string()),
            Self::Tier(Tier::Nvme) => ("tier", "nvme".to_owned()),
            Self::Tier(Tier::Ssd) => ("tier", "ssd".to_owned()),
            Self::Tier(Tier::Hdd) => ("tier", "hdd".to_owned()),
            Self::Cluster => ("cluster", "all".to_owned()),
        }
    }
}

/// One forecast of space. It is empty until telemetry arrives.
#[derive(Clone, Debug, Default)]
pub(crate) struct SpaceMap {
    /// Grows by one with each telemetry frame.
    pub(crate) generation: u64,
    pub(crate) hour_ms: u64,
    pub(crate) usages: BTreeMap<Scope, Usage>,
    /// The servers that should give up replicas, because they will be full soon and much sooner than their peers.
    pub(crate) filling: BTreeSet<ServerId>,
    /// Bytes per hour by which one replica of each growing segment grows.
    pub(crate) segment_growth: Arc<BTreeMap<SegmentId, f64>>,
}

impl SpaceMap {
    pub(crate) fn usage(&self, scope: Scope) -> Usage {
        self.usages.get(&scope).copied().unwrap_or_default()
    }

    pub(crate) fn growth_of(&self, segment: SegmentId) -> f64 {
        self.segment_growth.get(&segment).copied().unwrap_or_default()
    }

    pub(crate) fn time_to_full(&self, usage: Usage) -> Option<Duration> {
        Duration::try_from_secs_f64(usage.hours_left() * self.hour_ms as f64 / 1e3).ok()
    }

    /// The start of a warning about `usage`.
    pub(crate) fn describe(&self, usage: Usage) -> String {
        let seconds = self.time_to_full(usage).unwrap_or_default().as_secs();
        let time = match seconds {
            172_800.. => format!("{} days", seconds / 86_400),
            7_200.. => format!("{} hours", seconds / 3_600),
            120.. => format!("{} minutes", seconds / 60),
            _ => format!("{seconds} s"),
        };
        format!("is {:.0}% used and will be full in about {time}", 100.0 * usage.used_fraction())
    }
}
