#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! The names of the time series, and the conversion of a [`Frame`] to their samples.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use tidewater_proto::ids::{SegmentId, VolumeId};

use super::Labels;
use crate::{
    state::ClusterState,
    telemetry::{Estimates, Frame, InstanceLoad, Load, Rates, Resources},
};

const RATES: [&str; 5] =
    ["read_iops", "write_iops", "read_bytes_per_second", "write_bytes_per_second", "read_ratio"];
const LATENCIES: [&str; 2] = ["p50_seconds", "p99_seconds"];
const RESOURCES: [&str; 4] =
    ["cpu_cores", "memory_bytes", "received_bytes_per_second", "sent_bytes_per_second"];
const THROTTLED: [&str; 1] = ["throttled_ratio"];
const LOCAL: [&str; 1] = ["local_read_ratio"];
const AFFINITY: [&str; 1] = ["affinity_score"];
const JOURNAL: [&str; 1] = ["journal_p99_seconds"];
const UTILIZATION: [&str; 1] = ["utilization"];
const SEGMENT: [&str; 3] = ["iops", "read_ratio", "p99_seconds"];
const DEVICE: [&str; 6] =
    ["iops", "bytes_per_second", "utilization", "latency_seconds", "used_bytes", "capacity_bytes"];

/// A segment's access frequency is recorded as 0 for this long after its last request.
const SEGMENT_IDLE_MS: u64 = 3_600_000;
/// Maximum number of segments whose history is recorded at once (INV-BOUND). When there is room, the busiest are added first.
const SEGMENTS_MAX: usize = 10_000;

/// All metric names.
pub(super) fn metrics() -> Vec<String> {
    let families: [(&str, &[&[&str]]); 7] = [
        ("volume", &[&RATES, &LATENCIES, &THROTTLED, &LOCAL, &AFFINITY]),
        ("segment", &[&SEGMENT]),
        ("program", &[&RATES, &LATENCIES, &RESOURCES]),
        ("instance", &[&RATES, &RESOURCES]),
        ("server", &[&RATES, &LATENCIES, &JOURNAL, &UTILIZATION]),
        ("device", &[&DEVICE]),
        ("cluster", &[&RATES, &LATENCIES]),
    ];
    let names = |(object, fields): (&'static str, &[&[&'static str]])| {
        fields.concat().into_iter().map(move |field| format!("{object}_{field}"))
    };
    families.into_iter().flat_map(names).collect()
}

#[derive(Clone, Debug)]
pub(super) struct Sample {
    pub(super) metric: String,
    pub(super) labels: Arc<Labels>,
    pub(super) value: f64,
}

/// The part of the replicated state that sampling needs, copied so that the state's lock is held briefly.
#[derive(Debug, Default)]
pub(super) struct Names {
    pub(super) cluster: String,
    /// The planner's estimates, which may be one frame behind.
    pub(super) estimates: Estimates,
    /// Volumes that are attached or were recently active.
    volumes: BTreeMap<VolumeId, String>,
    /// Attached programs and their instances.
    programs: BTreeMap<String, BTreeSet<String>>,
}

/// Appends the samples of one object.
struct Object<'a> {
    samples: &'a mut Vec<Sample>,
    kind: &'static str,
    labels: Arc<Labels>,
}

impl<'a> Object<'a> {
    fn new(samples: &'a mut Vec<Sample>, kind: &'static str, labels: &[(&str, &str)]) -> Self {
        // The external databases treat an empty label as absent.
        let labels = labels.iter().filter(|(_, value)| !value.is_empty());
        let labels = labels.map(|&(name, value)| (name.to_owned(), value.to_owned())).collect();
        Self { samples, kind, labels: Arc::new(labels) }
    }

    fn put<const N: usize>(&mut self, fields: [&str; N], values: [Option<f64>; N]) -> &mut Self {
        for (field, value) in fields.into_iter().zip(values) {
            self.samples.extend(value.filter(|value| value.is_finite()).map(|value| Sample {
                metric: [self.kind, "_", field].concat(),
                labels: Arc::clone(&self.labels),
                value,
            }));
        }
        self
    }

    fn rates(&mut self, rates: Rates) -> &mut Self {
        let Rates { reads, writes, read_bytes, write_bytes } = rates;
        let values =
            [Some(reads), Some(writes), Some(read_bytes), Some(write_bytes), rates.read_ratio()];
        self.put(RATES, values)
    }

    fn load(&mut self, load: Load) -> &mut Self {
        let seconds = |micros| (load.rates.iops() > 0.0).then_some(micros as f64 / 1e6);
        self.rates(load.rates)
            .put(LATENCIES, [load.latency.p50_us, load.latency.p99_us].map(seconds))
    }

    fn resources(&mut self, resources: Option<Resources>) {
        if let Some(Resources { cpu, memory_bytes, received_bytes, sent_bytes }) = resources {
            self.put(RESOURCES, [cpu, memory_bytes, received_bytes, sent_bytes].map(Some));
        }
    }
}

/// Converts frames to samples. An idle object gets zeroes while it is attached, and a gap otherwise.
#[derive(Debug, Default)]
pub(super) struct Sampler {
    /// The time of each recorded segment's last request.
    segments: BTreeMap<SegmentId, u64>,
}

impl Sampler {
    pub(super) fn names(&self, state: &ClusterState, frame: &Frame) -> Names {
        let cluster = state.cluster().map(|row| row.uuid.clone()).unwrap_or_default();
        let mut names = Names { cluster, ..Names::default() };
        let mut volumes: BTreeSet<_> = self.segments.keys().map(|segment| segment.volume).collect();
        volumes.extend(frame.volumes.keys());
        for (_, attachment) in state.attachments.iter().filter(|(_, a)| !a.is_probe()) {
            volumes.insert(attachment.volume);
            let holder = &attachment.holder;
            if !holder.program.is_empty() {
                let instances = names.programs.entry(holder.program.clone()).or_default();
                instances.insert(holder.instance.clone());
            }
        }
        let name = |id| Some((id, state.volumes.get(&id)?.name.clone()));
        names.volumes = volumes.into_iter().filter_map(name).collect();
        names
    }

    /// Returns the samples, with those of segments last.
    pub(super) fn samples(&mut self, frame: &Frame, names: &Names) -> Vec<Sample> {
        let mut samples = Vec::new();
        let out = &mut samples;
        Object::new(out, "cluster", &[]).load(frame.total);
        for (id, server) in &frame.servers {
            let utilisation = names.estimates.utilisations.get(id).copied().map(f64::from);
            let id = id.to_string();
            let journal = Some(server.journal_latency.p99_us as f64 / 1e6).filter(|&p99| p99 > 0.0);
            Object::new(out, "server", &[("server", &id)])
                .load(server.load)
                .put(JOURNAL, [journal])
                .put(UTILIZATION, [utilisation]);
            for device in &server.devices {
                let [used, capacity] = [device.used_bytes, device.capacity_bytes].map(|b| b as f64);
                let latency = (device.iops > 0.0).then_some(device.latency_us / 1e6);
                let iops = device.iops;
                let bytes = device.bytes;
                let busy = device.utilization;
                let values =
                    [Some(iops), Some(bytes), Some(busy), latency, Some(used), Some(capacity)];
                Object::new(out, "device", &[("server", &id), ("device", &device.name)])
                    .put(DEVICE, values);
            }
        }
        for name in names.programs.keys().chain(frame.programs.keys()).collect::<BTreeSet<_>>() {
            let mut program = frame.programs.get(name).cloned().unwrap_or_default();
            Object::new(out, "program", &[("program", name)])
                .load(program.load)
                .resources(program.resources);
            for id in names.programs.get(name).into_iter().flatten() {
                program.instances.entry(id.clone()).or_default();
            }
            for (id, InstanceLoad { rates, resources }) in program.instances {
                Object::new(out, "instance", &[("program", name), ("instance", &id)])
                    .rates(rates)
                    .resources(resources);
            }
        }
        for (id, name) in &names.volumes {
            let load = frame.volumes.get(id).map(|volume| volume.load).unwrap_or_default();
            Object::new(out, "volume", &[("volume", name), ("volume_id", &id.0.to_string())])
                .load(load)
                .put(THROTTLED, [frame.throttled_volumes.get(id).copied()])
                .put(LOCAL, [names.estimates.local_reads.get(id).copied()])
                .put(AFFINITY, [names.estimates.scores.get(id).copied()]);
        }
        self.track_segments(frame);
        for segment in self.segments.keys() {
            let Some(name) = names.volumes.get(&segment.volume) else { continue };
            let rates = frame.segments.get(segment).copied().unwrap_or_default();
            let p99 = frame.segment_latencies.get(segment).map(|l| l.p99_us as f64 / 1e6);
            let id = segment.volume.0.to_string();
            let index = segment.index.to_string();
            Object::new(
                out,
                "segment",
                &[("volume", name), ("volume_id", &id), ("segment", &index)],
            )
            .put(SEGMENT, [Some(rates.iops()), rates.read_ratio(), p99]);
        }
        samples
    }

    fn track_segments(&mut self, frame: &Frame) {
        self.segments.retain(|_, active| frame.time_ms.abs_diff(*active) < SEGMENT_IDLE_MS);
        let mut active: Vec<_> = frame.segments.iter().collect();
        active.sort_by(|a, b| b.1.iops().total_cmp(&a.1.iops()));
        for (&segment, _) in active {
            if self.segments.len() < SEGMENTS_MAX || self.segments.contains_key(&segment) {
                self.segments.insert(segment, frame.time_ms);
            }
        }
    }
}
