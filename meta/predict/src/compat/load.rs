//! The forecast load of every server, and the overload that it implies.

use std::ops::RangeInclusive;

use super::{Cluster, Policy, Share, UTILISATION_MAX, Volume};
use crate::forecast::Quantiles;

/// An SLO that is met now is assumed to hold up to this multiple of the present load.
const PROVEN_GROWTH: f64 = 1.25;

/// The request rate that is tolerated on a server too slow for the SLO, so that quiet volumes can rest there.
const TRICKLE: f64 = 20.0;

pub(super) type Window = RangeInclusive<usize>;

pub(super) struct Loads<'a> {
    cluster: &'a Cluster,
    policy: &'a Policy,
    /// Requests per second, by server and then by step.
    rates: Vec<Vec<f64>>,
    /// Per server, the utilisation that its volumes' SLOs allow.
    limits: Vec<f64>,
}

impl<'a> Loads<'a> {
    pub(super) fn new(cluster: &'a Cluster, policy: &'a Policy) -> Self {
        let servers = cluster.servers.len();
        let rates = vec![vec![0.0; policy.horizon + 1]; servers];
        let mut loads = Self { cluster, policy, rates, limits: vec![UTILISATION_MAX; servers] };
        for volume in &cluster.volumes {
            loads.shift(volume, &[], &volume.shares);
            for share in &volume.shares {
                // An SLO that the server cannot meet anyway must not close it to other volumes.
                let limit = loads.limit(volume, share.server);
                if limit >= UTILISATION_MAX / 2.0 {
                    loads.limits[share.server] = limit;
                }
            }
        }
        loads
    }

    pub(super) fn demand(&self, volume: &Volume, step: usize) -> Quantiles {
        // Beyond the end of any forecast lies the sustained level.
        volume.demand.at(if self.policy.react_only && step > 0 { usize::MAX } else { step })
    }

    /// Returns the request rate to plan for, which is about the 75th percentile of the forecast.
    fn rate(&self, volume: &Volume, step: usize) -> f64 {
        let Quantiles { p50, p90, .. } = self.demand(volume, step);
        (f64::from(p50) * f64::from(p90)).sqrt()
    }

    /// Returns the utilisation at which a server misses the latency target of `volume` or of its own volumes, taking
    /// latency to grow as `1 / (1 - utilisation)`.
    pub(super) fn limit(&self, volume: &Volume, index: usize) -> f64 {
        let server = &self.cluster.servers[index];
        let target = volume.objective.and_then(|objective| objective.p99);
        let limit = target.map(|p99| 1.0 - server.latency / p99);
        let floor = (TRICKLE / server.capacity.max(10.0 * TRICKLE)).max(1e-9);
        limit.filter(|limit| !limit.is_nan()).unwrap_or(1.0).clamp(floor, self.limits[index])
    }

    /// Returns the utilisation of `server` if the volume were placed on `shares`.
    fn utilisation(&self, volume: &Volume, shares: &[Share], server: usize, step: usize) -> f64 {
        let added = weight_on(volume, shares, server) - weight_on(volume, &volume.shares, server);
        let rate = self.rates[server][step] + added * self.rate(volume, step);
        rate / self.cluster.servers[server].capacity.max(1e-9)
    }

    /// Returns the highest utilisation in `window` of a server that holds `share` of the volume.
    pub(super) fn peak(&self, volume: &Volume, share: Share, window: &Window) -> f64 {
        highest(window.clone().map(|step| self.utilisation(volume, &[share], share.server, step)))
    }

    /// Returns the utilisation of the volume's busiest server in `window`.
    pub(super) fn source_utilisation(&self, volume: &Volume, window: &Window) -> f64 {
        highest(serving(volume, &volume.shares).map(|share| self.peak(volume, share, window)))
    }

    /// Whether the volume sends requests to an overloaded server at `step`.
    pub(super) fn is_overloaded(&self, volume: &Volume, step: usize) -> bool {
        let is_met = volume.objective.is_some_and(|objective| objective.met);
        let exceeds_limit = |Share { server, .. }| {
            let at = |step| self.utilisation(volume, &volume.shares, server, step);
            let proven = if is_met { at(0) * PROVEN_GROWTH } else { 0.0 };
            at(step) > self.limit(volume, server).max(proven)
        };
        self.rate(volume, step) > 0.0 && serving(volume, &volume.shares).any(exceeds_limit)
    }

    /// Returns the seconds of overload in `step` that placement `to` avoids compared with `from`.
    pub(super) fn gain(&self, volume: &Volume, from: &[Share], to: &[Share], step: usize) -> f64 {
        let cost = |placement, servers| {
            let pressure = highest(serving(volume, servers).map(|Share { server, .. }| {
                self.utilisation(volume, placement, server, step) / self.limit(volume, server)
            }));
            // The depth of an overload counts, so that partial relief is a gain too.
            if pressure > 1.0 { 1.0 + 0.5 * pressure.ln() } else { 0.0 }
        };
        // A volume with an SLO also gains by escaping an overload that others cause.
        let left_behind = if volume.objective.is_some() { 0.0 } else { cost(to, from) };
        (cost(from, from) - cost(to, to).max(left_behind)) * self.policy.step_seconds
    }

    /// Moves the volume's load from one placement to another.
    pub(super) fn shift(&mut self, volume: &Volume, from: &[Share], to: &[Share]) {
        for step in 0..=self.policy.horizon {
            let rate = self.rate(volume, step);
            for (shares, change) in [(from, -rate), (to, rate)] {
                for share in shares {
                    self.rates[share.server][step] += change * volume.weight(share);
                }
            }
        }
    }
}

fn weight_on(volume: &Volume, shares: &[Share], server: usize) -> f64 {
    shares.iter().find(|share| share.server == server).map_or(0.0, |share| volume.weight(share))
}

/// Returns the shares that receive enough of the volume's requests to affect its p99.
fn serving(volume: &Volume, shares: &[Share]) -> impl Iterator<Item = Share> {
    shares.iter().filter(|share| volume.weight(share) >= 0.005).copied()
}

pub(super) fn highest(values: impl Iterator<Item = f64>) -> f64 {
    values.fold(0.0, f64::max)
}
