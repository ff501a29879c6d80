#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! Estimates the request rate that saturates each server, and its latency without queueing.
//!
//! An estimate starts from the tiers and limits of a server's devices. Servers with the same starting value form a
//! class, and start from the last saturation measured in it: an idle server is no faster than its saturated twin.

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
/// Saturation at a lower request rate is put down to background work.
const SATURATING_REQUESTS_MIN: f64 = 20.0;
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
    sums: Sums,
    threads_saturated_steps: u32,
    devices: BTreeMap<String, DeviceState>,
}

/// Weighted sums of request rates and of the utilisation that they caused.
#[derive(Clone, Copy, Debug, Default)]
struct Sums {
    requests: f64,
    utilisation: f64,
}

impl Sums {
    fn decay(&mut self) {
        self.requests *= DECAY;
        self.utilisation *= DECAY;
    }

    fn capacity(self, assumed: f64) -> f64 {
        // The assumption weighs little once measurements exist, even if it is far too high.
        let prior = PRIOR_WEIGHT / (1.0 + 1e3 * self.utilisation * self.utilisation);
        (self.requests + prior * assumed) / (self.utilisation + prior)
    }
}

#[derive(Debug, Default)]
pub(super) struct Capacities {
    servers: BTreeMap<ServerId, Known>,
    /// The last saturation seen in each class.
    classes: BTreeMap<u64, Sums>,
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
        let sums = self.servers.values_mut().map(|known| &mut known.sums);
        sums.chain(self.classes.values_mut()).for_each(Sums::decay);
    }

    /// Learns from the `requests` per second that reached `server` in the last step. The caller skips servers that
    /// were copying replicas.
    pub(super) fn learn(&mut self, server: ServerId, requests: f64) {
        let capacity = self.capacity(server);
        let Some(known) = self.servers.get_mut(&server) else { return };
        let Some(utilisation) = known.utilisation.filter(|_| requests >= 1.0) else { return };
        if known.saturated && requests < SATURATING_REQUESTS_MIN {
            return;
        }
        if known.saturated {
            // Saturation is a direct measurement, and displaces what lighter or better cached loads suggested.
            for sums in [&mut known.sums, self.classes.entry(known.nominal).or_default()] {
                *sums = Sums { requests, utilisation: 1.0 };
            }
        } else if requests >= 0.5 * capacity {
            // A step says more about the capacity the closer it comes to it. A light one says nothing: a secondary's
            // few writes end in its journal, and would make its device seem arbitrarily fast.
            let weight = (requests / capacity).min(1.0).powi(2);
            known.sums.requests += weight * requests;
            known.sums.utilisation += weight * utilisation;
        }
    }

    pub(super) fn capacity(&self, server: ServerId) -> f64 {
        let Some(known) = self.servers.get(&server) else { return 1.0 };
        let class = self.classes.get(&known.nominal).copied().unwrap_or_default();
        known.sums.capacity(class.capacity(known.nominal as f64))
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

    /// The capacities of a server and of its idle twin, after phases of requests per second, device load and steps.
    fn learned(phases: &[(f64, DeviceLoad, usize)]) -> [u64; 2] {
        let (world, mut capacities) = (World::new(2), Capacities::default());
        let load = |device: &DeviceLoad| {
            let devices = vec![DeviceLoad { name: "d".to_owned(), ..device.clone() }];
            ServerLoad { devices, ..ServerLoad::default() }
        };
        for (requests, device, steps) in phases {
            let idle = DeviceLoad { iops_limit: device.iops_limit, ..DeviceLoad::default() };
            let loads = BTreeMap::from([(ServerId(1), load(device)), (ServerId(2), load(&idle))]);
            for _ in 0..*steps {
                capacities.observe(world.state.servers.iter().map(|(_, row)| row), &loads);
                capacities.learn(ServerId(1), *requests);
            }
        }
        [1, 2].map(|id| capacities.capacity(ServerId(id)).round() as u64)
    }

    #[test]
    fn capacity_follows_limits_caching_and_lasting_saturation() {
        let limited = |iops| DeviceLoad { iops, iops_limit: Some(100.0), ..DeviceLoad::default() };
        assert_eq!(learned(&[(0.0, limited(0.0), 9)]), [100, 100]);
        assert_eq!(learned(&[(50.0, limited(50.0), 9)]), [100, 100]);
        assert_eq!(learned(&[(12.0, limited(0.0), 200)]), [100, 100], "a secondary");
        let cached = (500.0, limited(10.0), 50);
        let [busy, twin] = learned(std::slice::from_ref(&cached));
        assert!(busy > 4_000 && twin == 100, "{busy}, {twin}");
        assert_eq!(learned(&[cached, (110.0, limited(100.0), 3)]), [110, 110]);

        let busy = |latency_us| DeviceLoad {
            iops: 900.0,
            utilization: 1.0,
            latency_us,
            ..DeviceLoad::default()
        };
        assert!(learned(&[(900.0, busy(1_000.0), 9)])[0] > 20_000, "busy without queueing");
        assert!(learned(&[(900.0, busy(20_000.0), 2)])[0] > 20_000, "a brief stall");
        assert_eq!(learned(&[(900.0, busy(20_000.0), 9)]), [900, 901]);
        assert!(learned(&[(2.0, busy(20_000.0), 9)])[1] > 20_000, "background work");
    }
}
