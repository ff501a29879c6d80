#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! Estimates what client requests cost each server, and so the load that saturates it.
//!
//! An estimate starts from the server's devices. Under load it follows the measured ratio of requests to the
//! utilisation of the busiest device or of the shard threads, which accounts for caching and for CPU time.
//! Servers with the same devices share one estimate, unless a load has shown that they differ.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use tidewater_predict::{balancer::Cost, planner::UTILISATION_MAX};
use tidewater_proto::ids::ServerId;

use super::{
    device::{BUSY, Device, LASTING_INTERVALS},
    fit::Fit,
};
use crate::{state::rows::ServerRow, telemetry::ServerLoad};

/// Saturation counts once it has lasted for this many seconds and intervals, or for one long interval.
const SATURATED_SECONDS: f64 = 2.0;
/// Saturation at a lower request rate is put down to background work.
const SATURATING_REQUESTS_MIN: f64 = 20.0;
/// A lighter load says nothing: a secondary's few writes end in its journal, and scrubbing causes more.
const LOAD_MIN: f64 = 0.25;
/// From this request rate on, the requests explain a utilisation that the devices do not.
const REQUESTS_MIN: f64 = 200.0;
/// The weight of the devices' figures, in intervals at full load.
const PRIOR_WEIGHT: f64 = 0.1;
/// Earlier intervals lose this share of their weight per interval at full load.
const FORGETTING: f64 = 0.02;
/// Servers are twins if their devices are configured alike, and measure within this factor of each other.
const TWIN_FACTOR: f64 = 3.0;
/// Figures of twins that lie within this factor differ only by noise. A saturated server still exceeds its limit
/// if its costs are lowered by this factor.
const NOISE_FACTOR: f64 = 1.2;
/// The request sizes at which the costs of twins are compared.
const SMALL_BYTES: f32 = 4_096.0;
const LARGE_BYTES: f32 = 1_048_576.0;

/// The client requests that reach one server, per second.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Requests {
    pub(super) reads: f64,
    /// As a primary or a secondary.
    pub(super) writes: f64,
    pub(super) bytes: f64,
}

impl Requests {
    pub(super) fn utilisation(self, cost: Cost) -> f32 {
        cost.read * self.reads as f32
            + cost.write * self.writes as f32
            + cost.byte * self.bytes as f32
    }
}

/// What an estimate rests on.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Basis {
    /// The typical figures of the devices' tiers, those of a twin, or an extrapolation from a light load.
    #[default]
    Assumed,
    Configured,
    Measured,
    Saturated,
}

impl Basis {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Assumed => "assumed",
            Self::Configured => "configured",
            Self::Measured => "measured",
            Self::Saturated => "saturated",
        }
    }
}

/// What is known about one server.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Estimate {
    pub(crate) cost: Cost,
    /// The latency in seconds of a request that does not queue.
    pub(super) latency: f64,
    pub(crate) basis: Basis,
    /// The utilisation of the busiest device or of the shard threads in the last interval, if reported.
    pub(crate) utilisation: Option<f32>,
    pub(super) is_saturated: bool,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
struct Known {
    devices: BTreeMap<String, Device>,
    requests: Fit,
    was_saturated: bool,
    /// Whether client requests have caused a lasting utilisation of `LOAD_MIN`.
    was_loaded: bool,
    /// The consecutive intervals with such a utilisation.
    #[serde(skip)]
    loaded_intervals: u32,
    #[serde(skip)]
    saturated_seconds: f64,
    /// The costs that the devices alone suggest.
    #[serde(skip)]
    nominal: [f64; 3],
    /// The tiers and limits of the devices.
    #[serde(skip)]
    class: String,
    #[serde(skip)]
    estimate: Estimate,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Capacities(BTreeMap<u64, Known>);

/// One server's part in an interval.
pub(super) struct Observation<'a> {
    pub(super) row: &'a ServerRow,
    pub(super) load: Option<&'a ServerLoad>,
    /// `None` if the server was copying replicas, so that clients do not explain its utilisation.
    pub(super) requests: Option<Requests>,
}

fn cost([read, write, byte]: [f64; 3]) -> Cost {
    Cost { read: read as f32, write: write as f32, byte: byte as f32 }
}

fn is_noise(left: f64, right: f64) -> bool {
    left.max(right) <= NOISE_FACTOR * left.min(right)
}

/// Gives servers of one class their median figures, except where a load has shown a real difference.
fn level(class: &mut [&mut Estimate]) {
    let middle = class.len() / 2;
    class.sort_by(|a, b| b.latency.total_cmp(&a.latency));
    let latency = class[middle].latency;
    class.sort_by(|a, b| a.cost.of_read(SMALL_BYTES).total_cmp(&b.cost.of_read(SMALL_BYTES)));
    let median = class[middle].cost;
    let samples = |cost: Cost| {
        [cost.of_read(SMALL_BYTES), cost.of_write(SMALL_BYTES), cost.of_read(LARGE_BYTES)]
    };
    for estimate in class {
        if estimate.basis < Basis::Measured || is_noise(estimate.latency, latency) {
            estimate.latency = latency;
        }
        // Lower costs would hide an overload that is being measured.
        let is_overloaded = estimate.utilisation > Some(UTILISATION_MAX as f32);
        let mut pairs = samples(estimate.cost).into_iter().zip(samples(median));
        if !is_overloaded && pairs.all(|(own, median)| is_noise(own.into(), median.into())) {
            estimate.cost = median;
        }
    }
}

impl Capacities {
    /// Takes an interval of `seconds` for all registered servers.
    pub(super) fn observe<'a>(
        &mut self,
        servers: impl Iterator<Item = Observation<'a>>,
        seconds: f64,
    ) {
        let mut before = std::mem::take(&mut self.0);
        for server in servers {
            let mut known = before.remove(&server.row.id.0).unwrap_or_default();
            known.observe(&server, seconds);
            self.0.insert(server.row.id.0, known);
        }
        // An idle server is no faster than its best known twin.
        let mut ranked: Vec<_> = self.0.values().collect();
        ranked.sort_by_key(|known| (known.estimate.basis, known.requests.weight.to_bits()));
        let exemplars = ranked.into_iter().map(|known| {
            let costs = known.requests.solve(known.nominal, PRIOR_WEIGHT);
            (known.class.clone(), (known.nominal, costs))
        });
        let exemplars: BTreeMap<_, _> = exemplars.collect();
        let mut classes = BTreeMap::<&str, Vec<_>>::new();
        for known in self.0.values_mut() {
            let (nominal, costs) = exemplars[&known.class];
            let is_twin = known.estimate.basis == Basis::Assumed
                || (known.nominal[0] / nominal[0]).ln().abs() <= TWIN_FACTOR.ln();
            let slower = |i: usize| known.nominal[i].max(if is_twin { costs[i] } else { 0.0 });
            let prior = std::array::from_fn(slower);
            known.estimate.cost = cost(known.requests.solve(prior, PRIOR_WEIGHT));
            classes.entry(&known.class).or_default().push(&mut known.estimate);
        }
        for class in classes.values_mut() {
            level(class);
        }
    }

    pub(super) fn estimate(&self, server: ServerId) -> Estimate {
        self.0.get(&server.0).map(|known| known.estimate).unwrap_or_default()
    }
}

impl Known {
    fn observe(&mut self, server: &Observation<'_>, seconds: f64) {
        let mut utilisation = server.load.map_or(0.0, |load| load.thread_utilization);
        let mut is_saturated = utilisation >= BUSY;
        let mut rates = [0.0; 2];
        let mut latency = 60.0_f64;
        let mut basis = Basis::Assumed;
        let mut lowest_cost = f64::INFINITY;
        let read_seconds =
            server.load.map_or(0.0, |load| load.load.read_latency.p50_us as f64 / 1e6);
        self.class.clear();
        self.devices.retain(|name, _| server.row.devices.iter().any(|row| row.name == *name));
        for row in server.row.devices.iter().filter(|device| !device.failed) {
            let device = self.devices.entry(row.name.clone()).or_default();
            let mut loads = server.load.iter().flat_map(|load| &load.devices);
            if let Some(load) = loads.find(|load| load.name == row.name) {
                let reading = device.observe(row.tier, load, seconds, read_seconds);
                utilisation = utilisation.max(reading.utilisation);
                is_saturated |= reading.is_saturated;
            }
            let [operation, byte] = device.cost(row.tier);
            rates = [rates[0] + 1.0 / operation, rates[1] + 1.0 / byte];
            latency = latency.min(device.latency(row.tier));
            // The fastest device dominates the sum, so a measured disk beside idle flash proves little.
            if operation < lowest_cost {
                lowest_cost = operation;
                basis = match (device.is_limited(), device.is_measured()) {
                    (true, _) => Basis::Configured,
                    (false, true) => Basis::Measured,
                    (false, false) => Basis::Assumed,
                };
            }
            self.class.extend([format!("{:?} {:?};", row.tier, device.limits)]);
        }
        let [operation, byte] = rates.map(|rate: f64| 1.0 / rate.max(1.0));
        self.nominal = [operation, operation, byte];
        self.saturated_seconds = if is_saturated { self.saturated_seconds + seconds } else { 0.0 };
        let has_lasted = self.saturated_seconds > SATURATED_SECONDS;
        // A brief stall is no measurement of the capacity.
        if let Some(requests) = server.requests.filter(|_| server.load.is_some())
            && has_lasted == is_saturated
        {
            self.learn(requests, utilisation, has_lasted);
        }
        if self.was_saturated {
            basis = Basis::Saturated;
        } else if self.requests.weight > PRIOR_WEIGHT && basis != Basis::Measured {
            let [read, ..] = self.requests.solve(self.nominal, PRIOR_WEIGHT);
            if self.was_loaded {
                basis = Basis::Measured;
            } else if !is_noise(read, operation) {
                // The figure is an extrapolation, and no longer the configured limit.
                basis = Basis::Assumed;
            }
        }
        let utilisation = server.load.map(|_| utilisation as f32);
        self.estimate = Estimate { latency, basis, utilisation, is_saturated, ..self.estimate };
    }

    fn learn(&mut self, requests: Requests, utilisation: f64, is_saturated: bool) {
        let count = requests.reads + requests.writes;
        let rates = [requests.reads, requests.writes, requests.bytes];
        let expected = f64::from(requests.utilisation(self.estimate.cost));
        let is_loaded = utilisation >= LOAD_MIN && (expected >= LOAD_MIN || count >= REQUESTS_MIN);
        self.loaded_intervals = if is_loaded { self.loaded_intervals.saturating_add(1) } else { 0 };
        let is_lasting = self.loaded_intervals >= LASTING_INTERVALS;
        self.was_loaded |= is_lasting;
        if is_saturated && count >= SATURATING_REQUESTS_MIN {
            // Saturation is a direct measurement, and displaces what lighter or better cached loads suggested.
            let decay = if expected < 0.5 { 0.0 } else { 0.7 };
            self.requests.add(rates, 1.0, 2.0, decay);
            self.was_saturated = true;
        } else if expected >= LOAD_MIN || is_lasting {
            // An interval says more about the capacity the closer it comes to it.
            let weight = expected.max(utilisation).min(1.0).powi(2);
            self.requests.add(rates, utilisation, weight, 1.0 - FORGETTING * weight);
        }
    }
}

#[cfg(test)]
mod tests;
