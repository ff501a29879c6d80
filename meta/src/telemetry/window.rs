#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! Sums reports over an interval and converts the sums to a [`Frame`].
//!
//! Each reporter's counts are divided by the time that its own reports cover. Rates are therefore correct without
//! synchronised clocks, and when a report is lost, late or repeated.

use std::collections::BTreeMap;

use tidewater_proto::{
    ids::{SegmentId, ServerId, VolumeId},
    numeric::Rank,
    rpc,
};

use super::{
    frame::{DeviceLoad, Frame, Latency, Load, Rates, Resources, ServerLoad},
    sessions::ThrottleWindow,
};

/// Pairs of client and segment kept per server and interval (INV-BOUND).
const FLOWS_MAX: usize = 65_536;

/// A program and one of its instances.
pub(super) type Instance = (String, String);

/// The sum of HDR histograms: the count of each bucket, by its midpoint in microseconds.
#[derive(Clone, Debug, Default)]
pub(super) struct Buckets(BTreeMap<u32, u64>);

impl Buckets {
    pub(super) fn add_reported(&mut self, buckets: Option<&rpc::LatencyBuckets>) {
        let pairs = buckets.into_iter().flat_map(|b| b.micros.iter().zip(&b.counts));
        for (&micros, &count) in pairs {
            *self.0.entry(micros).or_default() += u64::from(count);
        }
    }

    fn add(&mut self, other: &Self) {
        for (&micros, count) in &other.0 {
            *self.0.entry(micros).or_default() += count;
        }
    }

    fn count(&self) -> u64 {
        self.0.values().sum()
    }

    pub(super) fn percentile(&self, percent: u64) -> Option<u64> {
        let position = Rank::Covering.position(self.count() as usize, percent as f64)? as u64;
        let mut seen = 0;
        self.0.iter().find_map(|(&micros, count)| {
            seen += count;
            (seen > position).then_some(u64::from(micros))
        })
    }

    fn latency(&self) -> Latency {
        let at = |percent| self.percentile(percent).unwrap_or(0);
        Latency { p50_us: at(50), p99_us: at(99) }
    }
}

#[derive(Clone, Debug, Default)]
struct Flow {
    reads: Buckets,
    writes: Buckets,
    read_bytes: f64,
    write_bytes: f64,
}

/// The sum of one server's reports.
#[derive(Clone, Debug, Default)]
pub(super) struct ServerWindow {
    seconds: f64,
    flows: BTreeMap<Instance, BTreeMap<SegmentId, Flow>>,
    flow_count: usize,
    thread_busy_us: f64,
    journal: Buckets,
    /// Until the window closes, the rate fields hold totals, and `utilization` holds microseconds.
    devices: BTreeMap<String, DeviceLoad>,
}

impl ServerWindow {
    pub(super) fn add(&mut self, report: &rpc::ServerReport) {
        self.seconds += report.elapsed_us as f64 / 1e6;
        self.thread_busy_us += report.thread_busy_us as f64;
        self.journal.add_reported(report.journal.as_ref());
        for client in &report.clients {
            let instance = (client.program.clone(), client.instance.clone());
            if self.flow_count >= FLOWS_MAX && !self.flows.contains_key(&instance) {
                continue;
            }
            let flows = self.flows.entry(instance).or_default();
            for activity in &client.segments {
                let segment = SegmentId { volume: VolumeId(client.volume), index: activity.index };
                if !flows.contains_key(&segment) {
                    if self.flow_count >= FLOWS_MAX {
                        continue;
                    }
                    self.flow_count += 1;
                }
                let flow = flows.entry(segment).or_default();
                flow.reads.add_reported(activity.reads.as_ref());
                flow.writes.add_reported(activity.writes.as_ref());
                flow.read_bytes += activity.read_bytes as f64;
                flow.write_bytes += activity.write_bytes as f64;
            }
        }
        for activity in &report.devices {
            let Some(device) = &activity.device else { continue };
            let sum = self.devices.entry(device.name.clone()).or_default();
            *sum = DeviceLoad {
                name: device.name.clone(),
                capacity_bytes: device.capacity_bytes,
                used_bytes: device.used_bytes,
                iops: sum.iops + activity.operations as f64,
                bytes: sum.bytes + activity.bytes as f64,
                utilization: sum.utilization + activity.busy_us as f64,
                latency_us: sum.latency_us + activity.latency_us as f64,
                iops_limit: activity.iops_limit.map(|limit| limit as f64),
                bytes_limit: activity.bytes_limit.map(|limit| limit as f64),
                added_latency_us: activity.added_latency_us as f64,
            };
        }
    }

    fn share(&self, busy_us: f64) -> f64 {
        (busy_us / 1e6 / self.seconds).min(1.0)
    }

    fn device_loads(&self) -> Vec<DeviceLoad> {
        let load = |sum: &DeviceLoad| DeviceLoad {
            iops: sum.iops / self.seconds,
            bytes: sum.bytes / self.seconds,
            utilization: self.share(sum.utilization),
            latency_us: if sum.iops > 0.0 { sum.latency_us / sum.iops } else { 0.0 },
            ..sum.clone()
        };
        self.devices.values().map(load).collect()
    }
}

/// The sum of one instance's reports.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct ResourceWindow {
    seconds: f64,
    /// Totals, except for memory, which is the newest reading.
    sum: Resources,
}

impl ResourceWindow {
    pub(super) fn add(&mut self, report: &rpc::ResourceReport) {
        self.seconds += report.elapsed_us as f64 / 1e6;
        self.sum.cpu += report.cpu_us as f64 / 1e6;
        self.sum.memory_bytes = report.memory_bytes as f64;
        self.sum.received_bytes += report.received_bytes as f64;
        self.sum.sent_bytes += report.sent_bytes as f64;
    }

    fn rates(self) -> Resources {
        Resources {
            cpu: self.sum.cpu / self.seconds,
            memory_bytes: self.sum.memory_bytes,
            received_bytes: self.sum.received_bytes / self.seconds,
            sent_bytes: self.sum.sent_bytes / self.seconds,
        }
    }
}

#[derive(Default)]
struct Total {
    rates: Rates,
    reads: Buckets,
    writes: Buckets,
}

impl Total {
    fn add(&mut self, flow: &Flow, rates: Rates) {
        self.rates += rates;
        self.reads.add(&flow.reads);
        self.writes.add(&flow.writes);
    }

    fn merge(&mut self, other: &Self) {
        self.rates += other.rates;
        self.reads.add(&other.reads);
        self.writes.add(&other.writes);
    }

    fn load(mut self) -> Load {
        let read_latency = self.reads.latency();
        let write_latency = self.writes.latency();
        self.reads.add(&self.writes);
        Load { rates: self.rates, latency: self.reads.latency(), read_latency, write_latency }
    }
}

/// The reports of one interval. Every report must cover a positive time.
#[derive(Debug, Default)]
pub(super) struct Window {
    pub(super) servers: BTreeMap<ServerId, ServerWindow>,
    pub(super) instances: BTreeMap<Instance, ResourceWindow>,
    pub(super) throttled: ThrottleWindow,
}

impl Window {
    pub(super) fn close(self, time_ms: u64, interval_ms: u64) -> Frame {
        let mut frame = Frame { time_ms, interval_ms, ..Frame::default() };
        let mut volumes = BTreeMap::<VolumeId, Total>::new();
        let mut segments = BTreeMap::<SegmentId, Total>::new();
        let mut programs = BTreeMap::<&str, Total>::new();
        let mut cluster = Total::default();
        for (&server, window) in &self.servers {
            let mut total = Total::default();
            for ((program, instance), flows) in &window.flows {
                for (&segment, flow) in flows {
                    let rates = Rates {
                        reads: flow.reads.count() as f64 / window.seconds,
                        writes: flow.writes.count() as f64 / window.seconds,
                        read_bytes: flow.read_bytes / window.seconds,
                        write_bytes: flow.write_bytes / window.seconds,
                    };
                    total.add(flow, rates);
                    volumes.entry(segment.volume).or_default().add(flow, rates);
                    segments.entry(segment).or_default().add(flow, rates);
                    let volume = frame.volumes.entry(segment.volume).or_default();
                    *volume.servers.entry(server).or_default() += rates;
                    *volume.programs.entry(program.clone()).or_default() += rates;
                    if !program.is_empty() {
                        programs.entry(program).or_default().add(flow, rates);
                        let program = frame.programs.entry(program.clone()).or_default();
                        program.instances.entry(instance.clone()).or_default().rates += rates;
                    }
                }
            }
            cluster.merge(&total);
            let load = ServerLoad {
                load: total.load(),
                thread_utilization: window.share(window.thread_busy_us),
                journal_latency: window.journal.latency(),
                devices: window.device_loads(),
            };
            frame.servers.insert(server, load);
        }
        frame.total = cluster.load();
        for (volume, total) in volumes {
            frame.volumes.entry(volume).or_default().load = total.load();
        }
        for (segment, total) in segments {
            let load = total.load();
            frame.segments.insert(segment, load.rates);
            frame.segment_latencies.insert(segment, load.latency);
        }
        for (program, total) in programs {
            frame.programs.entry(program.to_owned()).or_default().load = total.load();
        }
        for ((program, instance), window) in self.instances {
            let program = frame.programs.entry(program).or_default();
            *program.resources.get_or_insert_default() += window.rates();
            program.instances.entry(instance).or_default().resources = Some(window.rates());
        }
        self.throttled.close(&mut frame);
        frame
    }
}

#[cfg(test)]
pub(super) mod tests {
    use proptest::prelude::*;

    use super::*;

    /// A report of `count` reads of 4 KiB by program `p` from segment 0 of volume 1.
    pub(in crate::telemetry) fn report(
        server: u64,
        elapsed_ms: u64,
        count: u32,
        micros: u32,
    ) -> rpc::ServerReport {
        let segments = vec![rpc::SegmentActivity {
            reads: Some(rpc::LatencyBuckets { micros: vec![micros], counts: vec![count] }),
            read_bytes: u64::from(count) * 4096,
            ..Default::default()
        }];
        let client =
            rpc::ClientActivity { volume: 1, program: "p".into(), instance: "i".into(), segments };
        let elapsed_us = elapsed_ms * 1_000;
        rpc::ServerReport { server, elapsed_us, clients: vec![client], ..Default::default() }
    }

    #[test]
    fn rates_use_each_servers_own_time_and_latencies_merge() {
        let mut window = Window::default();
        for report in [report(1, 500, 49, 100), report(1, 1_500, 49, 100), report(2, 250, 2, 900)] {
            window.servers.entry(ServerId(report.server)).or_default().add(&report);
        }
        let frame = window.close(0, 0);
        let volume = &frame.volumes[&VolumeId(1)];
        let rates = Rates { reads: 57.0, read_bytes: 57.0 * 4096.0, ..Rates::default() };
        assert_eq!(volume.load.rates, rates);
        assert_eq!(volume.load.latency, Latency { p50_us: 100, p99_us: 900 });
        assert_eq!(frame.total, volume.load);
        assert_eq!(frame.programs["p"].load, volume.load);
        assert_eq!(frame.programs["p"].instances["i"].rates, rates);
        assert_eq!(frame.servers[&ServerId(1)].load.latency.p99_us, 100);
    }

    proptest! {
        #[test]
        fn percentiles_match_the_sorted_samples(
            mut samples in prop::collection::vec(0_u32..50, 1..300),
            percent in 1_u64..=100,
        ) {
            let mut buckets = Buckets::default();
            let counts = vec![1; samples.len()];
            buckets.add_reported(Some(&rpc::LatencyBuckets { micros: samples.clone(), counts }));
            samples.sort_unstable();
            let rank = (samples.len() * percent as usize).div_ceil(100);
            prop_assert_eq!(buckets.percentile(percent), Some(samples[rank - 1].into()));
        }
    }
}
