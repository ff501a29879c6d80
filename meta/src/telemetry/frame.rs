//! The cluster's load during one telemetry interval.

use std::{collections::BTreeMap, ops::AddAssign};

use tidewater_proto::ids::{SegmentId, ServerId, VolumeId};

use crate::health::readers::Readers;

/// The throttled ratio from which a volume's limit, and not its servers, explains its throughput.
const THROTTLED_MIN: f64 = 0.1;
const STEP_MS_MIN: u64 = 3_600_000;

/// One interval of telemetry. A volume, segment or program that is absent was idle. A server that is absent has
/// not reported recently, so a frame without servers is a gap.
#[derive(Clone, Debug, Default)]
pub(crate) struct Frame {
    /// Unix time at the end of the interval, a multiple of `interval_ms`.
    pub(crate) time_ms: u64,
    pub(crate) interval_ms: u64,
    /// All requests of the cluster.
    pub(crate) total: Load,
    pub(crate) volumes: BTreeMap<VolumeId, VolumeLoad>,
    pub(crate) segments: BTreeMap<SegmentId, Rates>,
    pub(crate) segment_latencies: BTreeMap<SegmentId, Latency>,
    pub(crate) programs: BTreeMap<String, ProgramLoad>,
    pub(crate) servers: BTreeMap<ServerId, ServerLoad>,
    /// The part of the time in which requests waited for a limit, wherever a session has one.
    pub(crate) throttled_volumes: BTreeMap<VolumeId, f64>,
    pub(crate) throttled_programs: BTreeMap<String, f64>,
}

impl Frame {
    /// Whether the wall clock has stepped, or this node has stalled, for over an hour since the frame at `previous_ms`.
    /// Forecasts must then be rebuilt from the history, which recovers them once a wrong clock is corrected.
    pub(crate) fn follows_step(&self, previous_ms: u64) -> bool {
        self.time_ms.abs_diff(previous_ms) > self.interval_ms + STEP_MS_MIN
    }

    /// The share of the volume's reads that its reader's nearest servers answered, if it has reads and a single reader.
    pub(crate) fn local_reads(&self, readers: &Readers, volume: VolumeId) -> Option<f64> {
        let at = &readers.get(volume)?.location;
        let load = self.volumes.get(&volume)?;
        let local = load.servers.iter().filter(|(server, _)| at.is_local(**server));
        let local = local.fold(0.0, |sum, (_, rates)| sum + rates.reads);
        let all = load.load.rates.reads;
        (all > 0.0 && at.has_local_servers()).then(|| (local / all).min(1.0))
    }

    /// Whether the volume's own limit holds it back. Faster servers would then not raise its throughput.
    pub(crate) fn is_throttled(&self, volume: VolumeId) -> bool {
        self.throttled_volumes.get(&volume).is_some_and(|&ratio| ratio >= THROTTLED_MIN)
    }
}

/// Answered client requests, per second.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(crate) struct Rates {
    pub(crate) reads: f64,
    pub(crate) writes: f64,
    pub(crate) read_bytes: f64,
    pub(crate) write_bytes: f64,
}

impl Rates {
    pub(crate) fn iops(&self) -> f64 {
        self.reads + self.writes
    }

    pub(crate) fn bytes(&self) -> f64 {
        self.read_bytes + self.write_bytes
    }

    /// Reads as a fraction of all requests, or `None` if there were none.
    pub(crate) fn read_ratio(&self) -> Option<f64> {
        (self.iops() > 0.0).then(|| self.reads / self.iops())
    }
}

impl AddAssign for Rates {
    fn add_assign(&mut self, other: Self) {
        self.reads += other.reads;
        self.writes += other.writes;
        self.read_bytes += other.read_bytes;
        self.write_bytes += other.write_bytes;
    }
}

/// Time from a request's arrival at the primary to its reply, in microseconds. All zero without requests.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Latency {
    pub(crate) p50_us: u64,
    pub(crate) p99_us: u64,
}

/// Rates and latencies of a set of requests.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(crate) struct Load {
    pub(crate) rates: Rates,
    /// Reads and writes together. An SLO applies to this latency.
    pub(crate) latency: Latency,
    pub(crate) read_latency: Latency,
    pub(crate) write_latency: Latency,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct VolumeLoad {
    pub(crate) load: Load,
    /// The part that each primary answered.
    pub(crate) servers: BTreeMap<ServerId, Rates>,
    /// The part that each program issued. Anonymous clients have the empty name.
    pub(crate) programs: BTreeMap<String, Rates>,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct ProgramLoad {
    pub(crate) load: Load,
    /// The sum over `instances`, or `None` if no instance is profiled.
    pub(crate) resources: Option<Resources>,
    pub(crate) instances: BTreeMap<String, InstanceLoad>,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct InstanceLoad {
    pub(crate) rates: Rates,
    pub(crate) resources: Option<Resources>,
}

/// Resource use of a program instance, including its child processes.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(crate) struct Resources {
    /// CPU seconds per second.
    pub(crate) cpu: f64,
    pub(crate) memory_bytes: f64,
    /// Network bytes per second.
    pub(crate) received_bytes: f64,
    pub(crate) sent_bytes: f64,
}

impl AddAssign for Resources {
    fn add_assign(&mut self, other: Self) {
        self.cpu += other.cpu;
        self.memory_bytes += other.memory_bytes;
        self.received_bytes += other.received_bytes;
        self.sent_bytes += other.sent_bytes;
    }
}

#[derive(Clone, Debug, Default)]
pub(crate) struct ServerLoad {
    /// Requests that the server answered as a primary.
    pub(crate) load: Load,
    /// Mean utilisation of the shard threads, from 0 to 1.
    pub(crate) thread_utilization: f64,
    /// Time to make a write durable locally, as a primary or a secondary.
    pub(crate) journal_latency: Latency,
    pub(crate) devices: Vec<DeviceLoad>,
}

/// All I/O of a device, including destaging and background work. Rates are per second.
#[derive(Clone, Debug, Default)]
pub(crate) struct DeviceLoad {
    pub(crate) name: String,
    pub(crate) capacity_bytes: u64,
    pub(crate) used_bytes: u64,
    pub(crate) iops: f64,
    pub(crate) bytes: f64,
    /// The fraction of the time with an operation in flight. The device saturates near `iops / utilization`.
    pub(crate) utilization: f64,
    /// Mean time per operation, including waits for rate limits. 0 without operations.
    pub(crate) latency_us: f64,
    /// Configured limits.
    pub(crate) iops_limit: Option<f64>,
    pub(crate) bytes_limit: Option<f64>,
    pub(crate) added_latency_us: f64,
}
