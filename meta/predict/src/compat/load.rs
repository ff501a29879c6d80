//! The forecast load of every server, and the overload that it implies.

use std::ops::RangeInclusive;

use super::{Cluster, Policy, Share, UTILISATION_MAX, Volume};
use crate::forecast::Quantiles;

/// The probability of overload at which a move is considered.
const RISK_MIN: f64 = 0.25;
/// An SLO that is met now is assumed to hold up to this multiple of the present load.
const PROVEN_GROWTH: f64 = 1.25;

/// Below this share of its own peak a volume does not flee the load of others, which may need the room more.
const ACTIVITY_MIN: f64 = 0.25;

/// The request rate that is tolerated on a server too slow for the SLO, so that quiet volumes can rest there.
const TRICKLE: f64 = 20.0;

pub(super) type Window = RangeInclusive<usize>;

/// A server's utilisation at one step. Volumes are assumed to err independently.
#[derive(Clone, Copy, Default)]
struct Load {
    median: f64,
    /// The squared distance from the median to the 90th percentile.
    spread: f64,
}

impl Load {
    /// Changes the utilisation that each request of `demand` causes from `old` to `new`.
    fn reweighted(self, demand: Quantiles, old: f64, new: f64) -> Self {
        let band = f64::from(demand.p90 - demand.p50);
        Self {
            median: (self.median + (new - old) * f64::from(demand.p50)).max(0.0),
            spread: (self.spread + (new * new - old * old) * band * band).max(0.0),
        }
    }

    fn p90(self) -> f64 {
        self.median + self.spread.sqrt()
    }

    /// Returns the probability of exceeding `limit`, from a log-logistic curve through both quantiles.
    fn risk(self, limit: f64) -> f64 {
        let median = self.median.max(0.01 * limit);
        let band = (self.p90() / median).max(1.02).ln();
        1.0 / (1.0 + (limit / median).powf(2.2 / band))
    }

    /// Adds the depth of an overload to its risk, so that partial relief counts too.
    fn cost(self, limit: f64) -> f64 {
        self.risk(limit) + 0.5 * (self.median / limit).max(1.0).ln()
    }
}

pub(super) struct Loads<'a> {
    pub(super) cluster: &'a Cluster,
    pub(super) policy: &'a Policy,
    /// Indexed by server, then by step.
    table: Vec<Vec<Load>>,
    /// Per server, the utilisation that its volumes' SLOs allow.
    limits: Vec<f64>,
    /// Per server, the highest 90th percentile of any step.
    peaks: Vec<f64>,
}

impl<'a> Loads<'a> {
    pub(super) fn new(cluster: &'a Cluster, policy: &'a Policy) -> Self {
        let servers = cluster.servers.len();
        let table = vec![vec![Load::default(); policy.horizon + 1]; servers];
        let (limits, peaks) = (vec![UTILISATION_MAX; servers], vec![0.0; servers]);
        let mut loads = Self { cluster, policy, table, limits, peaks };
        let mut path = Vec::new();
        for volume in &cluster.volumes {
            path.clear();
            path.extend((0..=policy.horizon).map(|step| loads.demand(volume, step)));
            for share in &volume.shares {
                let weight = loads.per_request(share.server, volume.weight(share));
                for (load, &demand) in loads.table[share.server].iter_mut().zip(&path) {
                    *load = load.reweighted(demand, 0.0, weight);
                }
                // An SLO that the server cannot meet anyway must not close it to other volumes.
                let limit = loads.limit(volume, share.server);
                if limit >= UTILISATION_MAX / 2.0 {
                    loads.limits[share.server] = loads.limits[share.server].min(limit);
                }
            }
        }
        loads.peaks = loads.table.iter().map(|row| highest(row.iter().map(|l| l.p90()))).collect();
        loads
    }

    pub(super) fn demand(&self, volume: &Volume, step: usize) -> Quantiles {
        // Beyond the end of any forecast lies the sustained level.
        volume.demand.at(if self.policy.react_only && step > 0 { usize::MAX } else { step })
    }

    fn per_request(&self, server: usize, weight: f64) -> f64 {
        weight / self.cluster.servers[server].capacity.max(1e-9)
    }

    /// Returns the utilisation at which `server` misses the volume's latency target, taking
    /// latency to grow as `1 / (1 - utilisation)`.
    fn limit(&self, volume: &Volume, server: usize) -> f64 {
        let target = volume.objective.and_then(|objective| objective.p99);
        let server = &self.cluster.servers[server];
        let limit = target.map(|p99| 1.0 - server.latency / p99);
        let floor = (TRICKLE / server.capacity.max(10.0 * TRICKLE)).max(1e-9);
        limit.filter(|limit| !limit.is_nan()).unwrap_or(1.0).clamp(floor, UTILISATION_MAX)
    }

    /// Returns the limit on `server` while it receives `weight` of the volume's requests.
    pub(super) fn limit_with(&self, volume: &Volume, server: usize, weight: f64) -> f64 {
        let own = if weight > 0.0 { self.limit(volume, server) } else { 1.0 };
        own.min(self.limits[server])
    }

    /// Returns the load of `server` if it received `weight` of the volume's requests.
    fn with(&self, volume: &Volume, server: usize, weight: f64, step: usize) -> Load {
        let old = self.per_request(server, weight_on(volume, &volume.shares, server));
        let new = self.per_request(server, weight);
        self.table[server][step].reweighted(self.demand(volume, step), old, new)
    }

    /// Returns the highest 90th percentile of that load in `window`.
    pub(super) fn utilisation(
        &self,
        volume: &Volume,
        server: usize,
        weight: f64,
        window: &Window,
    ) -> f64 {
        highest(window.clone().map(|step| self.with(volume, server, weight, step).p90()))
    }

    /// Returns the utilisation of the volume's busiest server in `window`.
    pub(super) fn source_utilisation(&self, volume: &Volume, window: &Window) -> f64 {
        let rows =
            serving(volume, &volume.shares).map(|server| &self.table[server][window.clone()]);
        highest(rows.flatten().map(|load| load.p90()))
    }

    /// Returns the first step of `window` at which one of the volume's servers may be overloaded.
    pub(super) fn first_overload(&self, volume: &Volume, window: &Window) -> Option<usize> {
        let met = volume.objective.is_some_and(|objective| objective.met);
        let first = |server: usize| {
            let row = &self.table[server];
            let proven = if met { row[0].median * PROVEN_GROWTH } else { 0.0 };
            let limit = self.limit(volume, server).max(proven);
            if self.peaks[server] < 0.95 * limit {
                return None;
            }
            let active = |step| self.demand(volume, step).p90 > 0.0;
            window.clone().find(|&step| active(step) && row[step].risk(limit) >= RISK_MIN)
        };
        serving(volume, &volume.shares).filter_map(first).min()
    }

    /// Returns the steps of overload in `window` that placement `to` avoids compared with `from`.
    pub(super) fn gain(
        &self,
        volume: &Volume,
        from: &[Share],
        to: &[Share],
        window: &Window,
    ) -> f64 {
        let peak = f64::from(volume.demand.peak()).max(1.0);
        let at = |step| {
            let cost = |shares, server| {
                let weight = weight_on(volume, shares, server);
                self.with(volume, server, weight, step)
                    .cost(self.limit_with(volume, server, weight))
            };
            let before = highest(serving(volume, from).map(|server| cost(from, server)));
            let left = highest(serving(volume, from).map(|server| cost(to, server)));
            let added = highest(serving(volume, to).map(|s| cost(to, s) - cost(from, s)));
            let relief = before - left - added;
            if volume.objective.is_none() {
                return relief;
            }
            // A volume with an SLO also gains by escaping an overload that others cause.
            let after = highest(serving(volume, to).map(|server| cost(to, server)));
            let activity = (f64::from(self.demand(volume, step).p50) / peak).min(1.0);
            if activity < ACTIVITY_MIN {
                return relief;
            }
            relief.max((before - after) * activity - added)
        };
        window.clone().map(at).sum()
    }

    /// Moves the volume's load from one placement to another.
    pub(super) fn shift(&mut self, volume: &Volume, from: &[Share], to: &[Share]) {
        for (shares, old, new) in [(from, 1.0, 0.0), (to, 0.0, 1.0)] {
            for share in shares {
                let weight = self.per_request(share.server, volume.weight(share));
                for step in 0..=self.policy.horizon {
                    let demand = self.demand(volume, step);
                    let load = &mut self.table[share.server][step];
                    *load = load.reweighted(demand, old * weight, new * weight);
                }
            }
        }
    }
}

fn weight_on(volume: &Volume, shares: &[Share], server: usize) -> f64 {
    shares.iter().find(|share| share.server == server).map_or(0.0, |share| volume.weight(share))
}

/// Returns the servers that receive enough of the volume's requests to affect its p99.
fn serving(volume: &Volume, shares: &[Share]) -> impl Iterator<Item = usize> {
    shares.iter().filter(|share| volume.weight(share) >= 0.005).map(|share| share.server)
}

pub(super) fn highest(values: impl Iterator<Item = f64>) -> f64 {
    values.fold(0.0, f64::max)
}
