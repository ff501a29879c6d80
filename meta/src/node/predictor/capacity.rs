#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! Estimates the request rate that saturates each server, and its latency without queueing.
//!
//! An estimate starts from the tiers and limits of a server's devices. Servers with the same starting value form a
//! class, and what is measured on one of them applies to all: an idle server is no faster than its saturated twin.

use std::collections::BTreeMap;

use tidewater_proto::ids::ServerId;

use crate::{
    state::rows::{ServerRow, Tier},
    telemetry::{DeviceLoad, ServerLoad},
};

/// A device that is busy for this share of the time, at `QUEUEING` times its idle latency, is saturated.
const BUSY: f64 = 0.95;
const QUEUEING: f64 = 4.0;
/// Saturation counts once it has lasted for this many steps.
const SATURATED_STEPS: u32 = 3;
/// The weight of the starting value, in steps at full load.
const PRIOR_WEIGHT: f64 = 0.05;
const DECAY: f64 = 0.998;
/// The factor per step by which an idle latency may rise.
const LATENCY_RISE: f64 = 1.02;
/// The number of reads that a shard runs at once on a slow device.
const READERS: f64 = 4.0;
/// The request size assumed for a throughput limit, until requests are measured.
const REQUEST_BYTES: f64 = 16_384.0;

/// The typical request rate and latency of a tier.
fn typical(tier: Tier) -> (f64, f64) {
    match tier {
        Tier::Nvme => (100_000.0, 0.000_1),
        Tier::Ssd => (30_000.0, 0.000_3),
        Tier::Hdd => (200.0, 0.008),
    }
}

#[derive(Debug, Default)]
struct DeviceState {
    /// The lowest recent latency per operation.
    idle_latency: Option<f64>,
    saturated_steps: u32,
}

/// What is known about one server.
#[derive(Debug, Default)]
struct Known {
    /// The starting value of the capacity, which identifies the class.
    nominal: u64,
    latency: f64,
    /// The utilisation of the busiest device or of the shard threads in the last step, if reported.
    utilisation: Option<f64>,
    saturated: bool,
    threads_saturated_steps: u32,
    devices: BTreeMap<String, DeviceState>,
}

/// Weighted sums of request rates and of the utilisation that they caused.
#[derive(Debug, Default)]
struct Class {
    requests: f64,
    utilisation: f64,
}

#[derive(Debug, Default)]
pub(super) struct Capacities {
    servers: BTreeMap<ServerId, Known>,
    classes: BTreeMap<u64, Class>,
}

impl DeviceState {
    /// Returns the device's nominal request rate, its idle latency and its utilisation.
    fn observe(&mut self, tier: Tier, load: &DeviceLoad) -> (f64, f64, f64) {
        let (rate, typical_latency) = typical(tier);
        let (latency, added) = (load.latency_us / 1e6, load.added_latency_us / 1e6);
        let is_queueing =
            latency >= QUEUEING * self.idle_latency.unwrap_or(typical_latency + added);
        let by_bytes = load.bytes_limit.map(|bytes| bytes / REQUEST_BYTES);
        let limit = load.iops_limit.into_iter().chain(by_bytes).reduce(f64::min);
        let nominal = limit.unwrap_or(rate).min(READERS / added.max(1e-9));
        // Busy time overstates the utilisation of a device that serves requests in parallel, and a rate limit
        // causes no busy time until it is reached.
        let share =
            |used: f64, limit: Option<f64>| limit.map_or(0.0, |limit| used / limit.max(1.0));
        let utilisation = match limit {
            Some(_) => share(load.iops, load.iops_limit).max(share(load.bytes, load.bytes_limit)),
            None => (load.iops / nominal).min(load.utilization),
        };
        let is_saturated = utilisation >= BUSY || load.utilization >= BUSY && is_queueing;
        self.saturated_steps = if is_saturated { self.saturated_steps + 1 } else { 0 };
        if latency > 0.0 && !is_saturated {
            let risen = self.idle_latency.map_or(latency, |idle| idle * LATENCY_RISE);
            self.idle_latency = Some(risen.min(latency));
        }
        let idle_latency = self.idle_latency.unwrap_or(typical_latency).max(added);
        (nominal, idle_latency, utilisation)
    }
}

impl Capacities {
    /// Takes one step of device telemetry for all registered servers.
    pub(super) fn observe<'a>(
        &mut self,
        rows: impl Iterator<Item = &'a ServerRow>,
        loads: &BTreeMap<ServerId, ServerLoad>,
    ) {
        let mut before = std::mem::take(&mut self.servers);
        for row in rows {
            let mut known = before.remove(&row.id).unwrap_or_default();
            let load = loads.get(&row.id);
            // A silent server keeps its last estimate.
            if load.is_some() || known.nominal == 0 {
                known.observe(row, load);
            }
            known.utilisation = known.utilisation.filter(|_| load.is_some());
            self.servers.insert(row.id, known);
        }
        self.classes.retain(|nominal, _| self.servers.values().any(|k| k.nominal == *nominal));
        for class in self.classes.values_mut() {
            class.requests *= DECAY;
            class.utilisation *= DECAY;
        }
    }

    /// Learns from the `requests` per second that reached `server` in the last step. The caller skips servers that
    /// were copying replicas.
    pub(super) fn learn(&mut self, server: ServerId, requests: f64) {
        let capacity = self.capacity(server);
        let Some(known) = self.servers.get(&server) else { return };
        let Some(utilisation) = known.utilisation.filter(|_| requests >= 1.0) else { return };
        // A step says more about the capacity the closer it comes to it.
        let weight = if known.saturated { 1.0 } else { (requests / capacity).min(1.0).powi(2) };
        let class = self.classes.entry(known.nominal).or_default();
        class.requests += weight * requests;
        class.utilisation += weight * utilisation;
    }

    pub(super) fn capacity(&self, server: ServerId) -> f64 {
        let nominal = self.servers.get(&server).map_or(1, |known| known.nominal);
        let (requests, utilisation) =
            self.classes.get(&nominal).map_or((0.0, 0.0), |c| (c.requests, c.utilisation));
        // The starting value weighs little once measurements exist, even if it is far too high.
        let prior = PRIOR_WEIGHT / (1.0 + 1e3 * utilisation * utilisation);
        (requests + prior * nominal as f64) / (utilisation + prior)
    }

    pub(super) fn latency(&self, server: ServerId) -> f64 {
        self.servers.get(&server).map_or(0.0, |known| known.latency)
    }

    pub(super) fn is_saturated(&self, server: ServerId) -> bool {
        self.servers.get(&server).is_some_and(|known| known.saturated)
    }
}

impl Known {
    fn observe(&mut self, row: &ServerRow, load: Option<&ServerLoad>) {
        let unreported = DeviceLoad::default();
        let (mut nominal, mut latency, mut utilisation) = (0.0, f64::MAX, 0.0_f64);
        let is_busy = load.is_some_and(|load| load.thread_utilization >= BUSY);
        self.threads_saturated_steps = if is_busy { self.threads_saturated_steps + 1 } else { 0 };
        self.saturated = self.threads_saturated_steps >= SATURATED_STEPS;
        for device in row.devices.iter().filter(|device| !device.failed) {
            let reported = load.and_then(|l| l.devices.iter().find(|d| d.name == device.name));
            let state = self.devices.entry(device.name.clone()).or_default();
            let (rate, idle, used) = state.observe(device.tier, reported.unwrap_or(&unreported));
            nominal += rate;
            latency = latency.min(idle);
            utilisation = utilisation.max(used);
            self.saturated |= state.saturated_steps >= SATURATED_STEPS;
        }
        self.nominal = (nominal as u64).max(1);
        self.latency = latency.min(60.0);
        self.utilisation = Some(if self.saturated { 1.0 } else { utilisation.min(1.0) });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::World;

    /// The capacity of the idle twin of a server that answers `requests` per second with this device load.
    fn learned(requests: f64, device: &DeviceLoad, steps: usize) -> f64 {
        let (world, mut capacities) = (World::new(2), Capacities::default());
        let load = |device: &DeviceLoad| {
            let devices = vec![DeviceLoad { name: "d".to_owned(), ..device.clone() }];
            ServerLoad { devices, ..ServerLoad::default() }
        };
        let idle = DeviceLoad { iops_limit: device.iops_limit, ..DeviceLoad::default() };
        let loads = BTreeMap::from([(ServerId(1), load(device)), (ServerId(2), load(&idle))]);
        for _ in 0..steps {
            capacities.observe(world.state.servers.iter().map(|(_, row)| row), &loads);
            capacities.learn(ServerId(1), requests);
        }
        capacities.capacity(ServerId(2))
    }

    #[test]
    fn capacity_follows_limits_caching_and_lasting_saturation() {
        let limited = |iops| DeviceLoad { iops, iops_limit: Some(100.0), ..DeviceLoad::default() };
        assert!((99.0..101.0).contains(&learned(0.0, &limited(0.0), 9)));
        assert!((99.0..101.0).contains(&learned(50.0, &limited(50.0), 9)));
        assert!(learned(500.0, &limited(10.0), 9) > 4_000.0, "most requests hit a cache");

        let busy = |latency_us| DeviceLoad {
            iops: 900.0,
            utilization: 1.0,
            latency_us,
            ..DeviceLoad::default()
        };
        assert!(learned(900.0, &busy(1_000.0), 9) > 20_000.0, "busy without queueing");
        assert!(learned(900.0, &busy(20_000.0), 2) > 20_000.0, "a brief stall");
        assert!((890.0..920.0).contains(&learned(900.0, &busy(20_000.0), 9)));
    }
}
