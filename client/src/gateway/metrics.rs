//! Gateway counters and their Prometheus collector.

use std::{
    fmt,
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicU64, AtomicUsize, Ordering},
    },
};

use prometheus_client::{
    collector::Collector,
    encoding::{DescriptorEncoder, NoLabelSet, prometheus_text},
    metrics::MetricType,
    registry::Registry,
};
use tokio::sync::Notify;

use crate::stats::{OpSnapshot, VolumeStats};

/// Upper bounds of the latency buckets, microseconds.
const BUCKETS_US: [u64; 14] = [
    50, 100, 200, 500, 1_000, 2_000, 5_000, 10_000, 20_000, 50_000, 100_000, 500_000, 1_000_000,
    5_000_000,
];

/// Name, help text and accessor of a per-operation counter. The encoder appends `_total` to the name.
type Family = (&'static str, &'static str, fn(&OpSnapshot) -> u64);

/// The `volume` and `program` labels.
type Labels = [(&'static str, String); 2];

#[derive(Default)]
struct Counters {
    connections: AtomicUsize,
    accepted: AtomicU64,
    rejected: AtomicU64,
    /// Wakes [`GatewayMetrics::idle`] when a connection closes or an export's last request completes.
    finished: Notify,
    /// Read by the metrics endpoint, possibly on another thread; written only when the exports change.
    exports: Mutex<Vec<ExportEntry>>,
    volumes: Mutex<Vec<VolumeEntry>>,
}

/// Session and request counters of one export.
#[derive(Debug, Default)]
pub(crate) struct ExportCounters {
    sessions: AtomicUsize,
    in_flight: AtomicUsize,
    requests: AtomicU64,
    failed: AtomicU64,
}

impl ExportCounters {
    /// The number of requests that have finished.
    pub(crate) fn requests(&self) -> u64 {
        self.requests.load(Ordering::Relaxed)
    }

    /// Whether the export has neither clients nor requests in flight.
    pub(crate) fn is_idle(&self) -> bool {
        // A session counts its requests before it closes, so `sessions` must be read first.
        self.sessions.load(Ordering::Acquire) == 0 && self.in_flight.load(Ordering::Acquire) == 0
    }
}

#[derive(Clone)]
struct ExportEntry {
    labels: Labels,
    counters: Arc<ExportCounters>,
}

#[derive(Clone)]
struct VolumeEntry {
    labels: Labels,
    stats: Arc<VolumeStats>,
}

/// Thread-safe gateway counters. Clones share the same counters.
#[derive(Clone, Default)]
pub struct GatewayMetrics(Arc<Counters>);

/// Guard that counts a session as open until dropped.
#[derive(Debug)]
pub(crate) struct OpenSession(Arc<ExportCounters>);

impl OpenSession {
    pub(crate) fn new(export: &Arc<ExportCounters>) -> Self {
        export.sessions.fetch_add(1, Ordering::Relaxed);
        Self(Arc::clone(export))
    }
}

impl Drop for OpenSession {
    fn drop(&mut self) {
        self.0.sessions.fetch_sub(1, Ordering::Release);
    }
}

/// Guard that counts a connection as open until dropped.
pub(crate) struct OpenConnection(GatewayMetrics);

impl Drop for OpenConnection {
    fn drop(&mut self) {
        self.0.0.connections.fetch_sub(1, Ordering::Relaxed);
        self.0.0.finished.notify_waiters();
    }
}

impl GatewayMetrics {
    pub(crate) fn add_volume(&self, volume: &str, program: &str, stats: Arc<VolumeStats>) {
        let labels = labels(volume, program);
        let mut volumes = self.0.volumes.lock().unwrap_or_else(PoisonError::into_inner);
        volumes.push(VolumeEntry { labels, stats });
    }

    /// Includes an export's counters in the metrics.
    pub(crate) fn add_export(&self, volume: &str, program: &str, counters: Arc<ExportCounters>) {
        let entry = ExportEntry { labels: labels(volume, program), counters };
        self.0.exports.lock().unwrap_or_else(PoisonError::into_inner).push(entry);
    }

    /// Drops the series of a closed export.
    pub(crate) fn remove(&self, counters: &Arc<ExportCounters>, stats: &Arc<VolumeStats>) {
        let mut exports = self.0.exports.lock().unwrap_or_else(PoisonError::into_inner);
        exports.retain(|entry| !Arc::ptr_eq(&entry.counters, counters));
        let mut volumes = self.0.volumes.lock().unwrap_or_else(PoisonError::into_inner);
        volumes.retain(|entry| !Arc::ptr_eq(&entry.stats, stats));
    }

    fn exports(&self) -> Vec<ExportEntry> {
        self.0.exports.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    pub(crate) fn connection_opened(&self, limit: usize) -> Option<OpenConnection> {
        if self.0.connections.load(Ordering::Relaxed) >= limit {
            self.0.rejected.fetch_add(1, Ordering::Relaxed);
            return None;
        }
        self.0.connections.fetch_add(1, Ordering::Relaxed);
        self.0.accepted.fetch_add(1, Ordering::Relaxed);
        Some(OpenConnection(self.clone()))
    }

    pub(crate) fn request_started(export: &ExportCounters) {
        export.in_flight.fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn request_finished(&self, export: &ExportCounters, failed: bool) {
        export.requests.fetch_add(1, Ordering::Relaxed);
        export.failed.fetch_add(failed.into(), Ordering::Relaxed);
        if export.in_flight.fetch_sub(1, Ordering::Release) == 1 {
            self.0.finished.notify_waiters();
        }
    }

    /// Connections open now.
    pub fn connections(&self) -> usize {
        self.0.connections.load(Ordering::Relaxed)
    }

    /// Connections accepted so far.
    pub fn accepted(&self) -> u64 {
        self.0.accepted.load(Ordering::Relaxed)
    }

    /// Requests in flight, including those of disconnected clients.
    pub fn in_flight(&self) -> usize {
        self.exports().iter().map(|e| e.counters.in_flight.load(Ordering::Relaxed)).sum()
    }

    /// Waits until no connection is open and no request in flight.
    pub async fn idle(&self) {
        loop {
            let finished = self.0.finished.notified();
            if self.connections() == 0 && self.in_flight() == 0 {
                return;
            }
            finished.await;
        }
    }

    /// All counters in Prometheus' text format.
    pub fn prometheus_text(&self) -> String {
        let mut registry = Registry::default();
        registry.register_collector(Box::new(GatewayCollector(self.clone())));
        let mut text = String::new();
        prometheus_text::encode(&mut text, &registry).expect("writing to a String cannot fail");
        // `le` is part of a series' identity, so the 50 µs bucket keeps its published spelling.
        text.replace("le=\"5e-05\"", "le=\"0.00005\"")
    }
}

/// Reads the gateway's counters at scrape time.
struct GatewayCollector(GatewayMetrics);

impl fmt::Debug for GatewayCollector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("GatewayCollector").finish_non_exhaustive()
    }
}

impl Collector for GatewayCollector {
    fn encode(&self, mut out: DescriptorEncoder<'_>) -> fmt::Result {
        let Self(metrics) = self;
        let Counters { accepted, rejected, volumes, .. } = &*metrics.0;
        for (name, help, value) in [
            ("tidewater_gateway_accepted", "NBD connections accepted.", accepted),
            ("tidewater_gateway_rejected", "NBD connections rejected at the limit.", rejected),
        ] {
            out.encode_descriptor(name, help, None, MetricType::Counter)?
                .encode_counter::<NoLabelSet, _, u64>(&value.load(Ordering::Relaxed), None)?;
        }
        encode_exports(&mut out, &metrics.exports(), metrics.connections())?;
        let volumes = volumes.lock().unwrap_or_else(PoisonError::into_inner).clone();
        encode_volumes(&mut out, &volumes)
    }
}

fn encode_exports(
    out: &mut DescriptorEncoder<'_>,
    exports: &[ExportEntry],
    connections: usize,
) -> fmt::Result {
    let each = |value: fn(&ExportCounters) -> u64| {
        exports.iter().map(move |export| (&export.labels[..], value(&export.counters)))
    };
    let sessions = each(|c| c.sessions.load(Ordering::Relaxed) as u64);
    let negotiating = (connections as u64).saturating_sub(sessions.clone().map(|(_, n)| n).sum());
    let no_export = labels("", "");
    gauge(
        out,
        "tidewater_gateway_sessions",
        "Open NBD connections. Labels are empty until the client selects an export.",
        sessions.chain([(&no_export[..], negotiating)]),
    )?;
    let in_flight = each(|c| c.in_flight.load(Ordering::Relaxed) as u64);
    gauge(out, "tidewater_gateway_inflight_requests", "NBD requests in flight.", in_flight)?;
    let requests = each(|c| c.requests.load(Ordering::Relaxed));
    counter(out, "tidewater_gateway_requests", "NBD requests completed.", requests)?;
    let failed = each(|c| c.failed.load(Ordering::Relaxed));
    counter(out, "tidewater_gateway_failed", "NBD requests that failed.", failed)
}

fn encode_volumes(out: &mut DescriptorEncoder<'_>, volumes: &[VolumeEntry]) -> fmt::Result {
    let mut ops = Vec::new();
    for volume in volumes {
        for snapshot in volume.stats.snapshot() {
            let op = [("op", snapshot.op.name().to_owned())];
            ops.push(([&volume.labels[..], &op].concat(), snapshot));
        }
    }
    let families: [Family; 3] = [
        ("tidewater_volume_ops", "Volume operations that succeeded.", |s| s.count),
        ("tidewater_volume_bytes", "Bytes covered by successful operations.", |s| s.bytes),
        ("tidewater_volume_errors", "Volume operations that failed.", |s| s.errors),
    ];
    for (name, help, value) in families {
        counter(out, name, help, ops.iter().map(|(labels, s)| (&labels[..], value(s))))?;
    }
    let retries = volumes.iter().map(|v| (&v.labels[..], v.stats.retries()));
    counter(out, "tidewater_volume_retries", "Requests to chunkservers retried.", retries)?;
    let (name, help) =
        ("tidewater_volume_throttled_seconds", "Time in which requests waited for a limit.");
    let mut family = out.encode_descriptor(name, help, None, MetricType::Counter)?;
    for volume in volumes {
        let (labels, seconds) = (&volume.labels[..], volume.stats.throttled().as_secs_f64());
        family.encode_family(&labels)?.encode_counter::<NoLabelSet, _, u64>(&seconds, None)?;
    }

    let (name, help) = ("tidewater_io_duration_seconds", "Latency of volume operations.");
    let mut family = out.encode_descriptor(name, help, None, MetricType::Histogram)?;
    for (labels, snapshot) in ops {
        // The encoder takes per-bucket counts, not cumulative ones.
        let mut below = 0;
        let buckets = BUCKETS_US.map(|bound_us| {
            let cumulative = snapshot.latency_us.count_between(0, bound_us);
            (bound_us as f64 / 1e6, cumulative - std::mem::replace(&mut below, cumulative))
        });
        let sum = snapshot.micros as f64 / 1e6;
        family.encode_family(&([("role", "client")], labels))?.encode_histogram::<NoLabelSet>(
            sum,
            snapshot.count,
            &buckets,
            None,
        )?;
    }
    Ok(())
}

/// Labels and value of one series.
type Sample<'a> = (&'a [(&'static str, String)], u64);

/// Encodes a counter family, appending `_total` to `name`.
fn counter<'a>(
    out: &mut DescriptorEncoder<'_>,
    name: &str,
    help: &str,
    mut samples: impl Iterator<Item = Sample<'a>>,
) -> fmt::Result {
    let mut family = out.encode_descriptor(name, help, None, MetricType::Counter)?;
    samples.try_for_each(|(labels, value)| {
        family.encode_family(&labels)?.encode_counter::<NoLabelSet, _, u64>(&value, None)
    })
}

fn gauge<'a>(
    out: &mut DescriptorEncoder<'_>,
    name: &str,
    help: &str,
    mut samples: impl Iterator<Item = Sample<'a>>,
) -> fmt::Result {
    let mut family = out.encode_descriptor(name, help, None, MetricType::Gauge)?;
    samples.try_for_each(|(labels, value)| family.encode_family(&labels)?.encode_gauge(&value))
}

fn labels(volume: &str, program: &str) -> Labels {
    [("volume", volume.to_owned()), ("program", program.to_owned())]
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::stats::Op;

    #[test]
    fn text_holds_every_counter_of_a_volume() {
        let metrics = GatewayMetrics::default();
        let stats = Arc::new(VolumeStats::default());
        metrics.add_volume("a\"b", "db", Arc::clone(&stats));
        stats.record(Op::Write, 4096, Duration::from_micros(70), true);
        stats.record(Op::Write, 4096, Duration::from_micros(70), false);
        let text = metrics.prometheus_text();
        let labels = "volume=\"a\\\"b\",program=\"db\",op=\"write\"";
        for line in [
            format!("tidewater_volume_ops_total{{{labels}}} 1"),
            format!("tidewater_volume_bytes_total{{{labels}}} 4096"),
            format!("tidewater_volume_errors_total{{{labels}}} 1"),
            format!(
                "tidewater_io_duration_seconds_bucket{{role=\"client\",{labels},le=\"0.0001\"}} 1"
            ),
            format!("tidewater_io_duration_seconds_bucket{{role=\"client\",{labels},le=\"5\"}} 1"),
        ] {
            assert!(text.lines().any(|l| l == line), "{line}\nis not in\n{text}");
        }
    }
}
