#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! Learns what a device's operations cost, from its busy time.
//!
//! While operations do not overlap, the busy time per operation is the service time. Its inverse is the capacity of
//! a device that serves one operation at a time, which a slow device is taken to be until it shows otherwise.
//!
//! The service time of a nearly idle device is mostly noise: a few syncs, and waits for a CPU. It therefore counts
//! towards the capacity only under a lasting load. Until then, the device has the typical figures of its tier.

use serde::{Deserialize, Serialize};

use super::fit::Fit;
use crate::{state::rows::Tier, telemetry::DeviceLoad};

/// A device that is busy for this share of the time, at `QUEUEING` times its service time, is saturated.
pub(super) const BUSY: f64 = 0.95;
const QUEUEING: f64 = 4.0;
/// Below this mean number of operations in flight while busy, they count as not overlapping.
const OVERLAP: f64 = 1.3;
/// Overlapping operations run in parallel if their latency stays within this multiple of the service time.
const UNSLOWED: f64 = 1.15;
/// A device with a shorter service time is flash, and is assumed to finish this much work in parallel.
const FLASH_SECONDS: f64 = 0.001;
const PARALLEL_MAX: f64 = 16.0;
/// The number of reads that a shard runs at once on a slow device.
const READERS: f64 = 4.0;
/// An interval weighs as much as its operations, up to this many.
const OPERATIONS_MAX: f64 = 50.0;
/// The weight of the tier's typical figures, in operations.
const PRIOR_WEIGHT: f64 = 2.0;
/// The number of operations after which the service time is known.
const TIMED_WEIGHT: f64 = 20.0;
/// A load reveals a capacity only if it lasts for this many consecutive intervals.
pub(super) const LASTING_INTERVALS: u32 = 3;
/// A device with this service time behaves like a hard disk, whose capacity shows at a light load.
const SERIAL_SECONDS: f64 = 0.003;
/// The utilisation that reveals the capacity of such a device, and that of a faster one.
const SERIAL_LOAD_MIN: f64 = 0.08;
const PARALLEL_LOAD_MIN: f64 = 0.5;
/// A measurement is dropped once the device is this many times faster, because it was taken during a disturbance.
const RECOVERY_FACTOR: f64 = 2.0;
/// Earlier intervals lose this share of their weight per operation.
const FORGETTING: f64 = 2e-4;

/// The typical service time of a tier per operation and per byte, and the operations that it runs in parallel.
fn typical(tier: Tier) -> ([f64; 2], f64) {
    match tier {
        Tier::Nvme => ([0.000_1, 5e-10], 10.0),
        Tier::Ssd => ([0.000_3, 2e-9], 9.0),
        Tier::Hdd => ([0.005, 6e-9], 1.0),
    }
}

/// What has been measured of one device.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Device {
    service: Fit,
    /// The service time per operation and per byte under the last load that revealed the capacity.
    revealed: Option<[f64; 2]>,
    /// The consecutive intervals with such a load.
    #[serde(skip)]
    loaded_intervals: u32,
    /// The parallelism that overlapping operations have shown.
    parallel: f64,
    /// The newest configured limits: operations and bytes per second, and added seconds of latency.
    pub(super) limits: (Option<f64>, Option<f64>, f64),
}

/// A device's state in one interval.
#[derive(Clone, Copy, Debug)]
pub(super) struct Reading {
    pub(super) utilisation: f64,
    pub(super) is_saturated: bool,
}

impl Device {
    pub(super) fn is_measured(&self) -> bool {
        self.revealed.is_some()
    }

    fn is_timed(&self) -> bool {
        self.service.weight >= TIMED_WEIGHT
    }

    pub(super) fn is_limited(&self) -> bool {
        self.limits.0.or(self.limits.1).is_some()
    }

    /// The seconds that an operation takes if it does not queue, and the seconds per byte.
    fn service_time(&self, tier: Tier) -> [f64; 2] {
        let [operation, byte] = typical(tier).0;
        let [operation, byte, _] =
            self.service.solve([operation + self.limits.2, byte, 0.0], PRIOR_WEIGHT);
        [operation, byte]
    }

    pub(super) fn latency(&self, tier: Tier) -> f64 {
        self.service_time(tier)[0].max(self.limits.2)
    }

    /// The share of the device's capacity that one operation and one byte per second take.
    pub(super) fn cost(&self, tier: Tier) -> [f64; 2] {
        self.cost_at(tier, self.revealed)
    }

    /// The same for a `measured` service time, or else for the typical one.
    fn cost_at(&self, tier: Tier, measured: Option<[f64; 2]>) -> [f64; 2] {
        let (iops, bytes, added) = self.limits;
        let ([operation, byte], typical_parallel) = typical(tier);
        let [operation, byte] = measured.unwrap_or([operation + added, byte]);
        let assumed = if measured.is_some() { FLASH_SECONDS / operation } else { typical_parallel };
        let assumed = if added > 0.0 { READERS } else { assumed.clamp(1.0, PARALLEL_MAX) };
        let parallel = if measured.is_some() { assumed.max(self.parallel) } else { assumed };
        let share = |limit: Option<f64>| limit.map(|limit| 1.0 / limit.max(1.0));
        // Waits for a rate limit are not the device's own time, so a limit replaces the measurement.
        if self.is_limited() {
            let ([operation, byte], _) = typical(Tier::Nvme);
            let operation = share(iops).unwrap_or(operation / PARALLEL_MAX).max(added / READERS);
            return [operation, share(bytes).unwrap_or(byte)];
        }
        [operation / parallel, byte / parallel.min(READERS)]
    }

    /// Takes the telemetry of an interval of `seconds`, in which the server's median read took `read_seconds`.
    pub(super) fn observe(
        &mut self,
        tier: Tier,
        load: &DeviceLoad,
        seconds: f64,
        read_seconds: f64,
    ) -> Reading {
        self.limits = (load.iops_limit, load.bytes_limit, load.added_latency_us / 1e6);
        if load.iops <= 0.0 || load.utilization <= 0.0 {
            self.loaded_intervals = 0;
            return self.reading(tier, load, false);
        }
        let latency = load.latency_us / 1e6;
        let size = load.bytes / load.iops;
        let in_flight = load.iops * latency / load.utilization;
        let [operation, byte] = self.service_time(tier);
        // A shard limits its reads in flight, so the queue may form in front of the device.
        let slowdown = latency.max(read_seconds) / (operation + byte * size);
        if in_flight < OVERLAP && (load.utilization < BUSY || !self.is_limited()) {
            let weight = (load.iops * seconds).min(OPERATIONS_MAX);
            let busy = load.utilization / load.iops;
            self.service.add([1.0, size, 0.0], busy, weight, 1.0 - FORGETTING * weight);
        } else if in_flight >= OVERLAP && slowdown <= UNSLOWED && self.is_timed() {
            self.parallel = self.parallel.max(1.5 * in_flight).min(4.0 * PARALLEL_MAX);
        }
        self.measure_capacity(tier, load);
        let is_queueing = slowdown >= QUEUEING && (in_flight >= OVERLAP || self.is_timed());
        self.reading(tier, load, load.utilization >= BUSY && is_queueing)
    }

    /// Adopts the present service time if `load` reveals the capacity.
    fn measure_capacity(&mut self, tier: Tier, load: &DeviceLoad) {
        let total = |[operation, byte]: [f64; 2]| load.iops * operation + load.bytes * byte;
        let service = self.service_time(tier);
        let utilisation = total(self.cost_at(tier, Some(service))).min(load.utilization);
        let is_serial = total(service) / load.iops >= SERIAL_SECONDS;
        let is_loaded = utilisation >= if is_serial { SERIAL_LOAD_MIN } else { PARALLEL_LOAD_MIN };
        self.loaded_intervals = if is_loaded { self.loaded_intervals.saturating_add(1) } else { 0 };
        if self.loaded_intervals >= LASTING_INTERVALS && self.is_timed() {
            self.revealed = Some(service);
        }
        self.revealed.take_if(|revealed| total(*revealed) > RECOVERY_FACTOR * total(service));
    }

    fn reading(&self, tier: Tier, load: &DeviceLoad, is_queueing: bool) -> Reading {
        let [operation, byte] = self.cost(tier);
        let utilisation = if self.is_limited() {
            // A rate limit causes no busy time until it is reached.
            (load.iops * operation).max(load.bytes * byte)
        } else {
            let total = |[operation, byte]: [f64; 2]| load.iops * operation + load.bytes * byte;
            // Noise only lengthens the service time, so a shorter one than assumed counts at any load.
            let timed = self.cost_at(tier, self.is_timed().then(|| self.service_time(tier)));
            // Busy time overstates the utilisation of a device that serves operations in parallel.
            total([operation, byte]).min(total(timed)).min(load.utilization)
        };
        let is_saturated = is_queueing || self.is_limited() && utilisation >= BUSY;
        Reading { utilisation: if is_saturated { 1.0 } else { utilisation.min(1.0) }, is_saturated }
    }
}
