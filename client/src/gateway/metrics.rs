//! Gateway counters and their Prometheus metrics.

use std::sync::{
    Arc, Mutex, MutexGuard, PoisonError,
    atomic::{AtomicU64, AtomicUsize, Ordering},
};

use tokio::sync::Notify;

use crate::{
    metrics::{Exposition, Family, Value},
    stats::{OpSnapshot, VolumeStats},
};

/// Upper bounds of the latency buckets, microseconds.
const BUCKETS_US: [u64; 14] = [
    50, 100, 200, 500, 1_000, 2_000, 5_000, 10_000, 20_000, 50_000, 100_000, 500_000, 1_000_000,
    5_000_000,
];

#[derive(Default)]
struct Counters {
    connections: AtomicUsize,
    accepted: AtomicU64,
    rejected: AtomicU64,
    key_failures: AtomicU64,
    /// Wakes [`GatewayMetrics::idle`] when a connection closes or an export's last request completes.
    finished: Notify,
    /// Read by the metrics endpoint, possibly on another thread; written only when the exports change.
    exports: Mutex<Vec<Entry>>,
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

    pub(crate) fn has_clients(&self) -> bool {
        self.sessions.load(Ordering::Acquire) > 0
    }

    /// Whether the export has neither clients nor requests in flight.
    pub(crate) fn is_idle(&self) -> bool {
        // A session counts its requests before it closes, so `sessions` must be read first.
        !self.has_clients() && self.in_flight.load(Ordering::Acquire) == 0
    }
}

/// An export's counters, and the labels of their series.
#[derive(Clone)]
struct Entry {
    volume: String,
    program: String,
    counters: Arc<ExportCounters>,
    /// Set if the export is a volume.
    stats: Option<Arc<VolumeStats>>,
}

type Labelled<'a, T> = ([(&'static str, &'a str); 2], &'a T);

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
        crate::changes::announce();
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
    pub(crate) fn add(
        &self,
        volume: &str,
        program: &str,
        counters: &Arc<ExportCounters>,
        stats: Option<&Arc<VolumeStats>>,
    ) {
        let counters = Arc::clone(counters);
        let stats = stats.cloned();
        self.exports().push(Entry {
            volume: volume.into(),
            program: program.into(),
            counters,
            stats,
        });
    }

    /// Drops the series of a closed export.
    pub(crate) fn remove(&self, counters: &Arc<ExportCounters>) {
        self.exports().retain(|entry| !Arc::ptr_eq(&entry.counters, counters));
    }

    fn exports(&self) -> MutexGuard<'_, Vec<Entry>> {
        self.0.exports.lock().unwrap_or_else(PoisonError::into_inner)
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

    pub(crate) fn key_failed(&self) {
        self.0.key_failures.fetch_add(1, Ordering::Relaxed);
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
        let mut out = Exposition::default();
        let help = "Connections accepted.";
        out.counter("tidewater_gateway_accepted_total", help).set(self.accepted());
        let help = "Connections rejected at the limit.";
        out.counter("tidewater_gateway_rejected_total", help)
            .set(self.0.rejected.load(Ordering::Relaxed));
        let help = "Attaches that failed because a volume's key is missing or wrong.";
        out.counter("tidewater_gateway_key_failures_total", help)
            .set(self.0.key_failures.load(Ordering::Relaxed));
        let entries = self.exports().clone();
        let mut exports = Vec::new();
        let mut volumes = Vec::new();
        for Entry { volume, program, counters, stats } in &entries {
            let labels = [("volume", volume.as_str()), ("program", program.as_str())];
            exports.push((labels, &**counters));
            volumes.extend(stats.as_deref().map(|stats| (labels, stats)));
        }
        add_exports(&mut out, &exports, self.connections());
        add_volumes(&mut out, &volumes);
        out.finish()
    }
}

/// Adds one sample for each entry.
fn sample<T, V: Into<Value>>(family: &mut Family, all: &[Labelled<T>], value: impl Fn(&T) -> V) {
    for (labels, counters) in all {
        family.sample(labels, value(counters));
    }
}

fn add_exports(out: &mut Exposition, exports: &[Labelled<ExportCounters>], connections: usize) {
    let help = "Open connections. Labels are empty until the client selects an export.";
    let family = out.gauge("tidewater_gateway_sessions", help);
    sample(family, exports, |c| c.sessions.load(Ordering::Relaxed) as u64);
    let sessions = exports.iter().map(|(_, c)| c.sessions.load(Ordering::Relaxed)).sum();
    family.sample(&[("volume", ""), ("program", "")], connections.saturating_sub(sessions) as u64);
    let family = out.gauge("tidewater_gateway_inflight_requests", "Requests in flight.");
    sample(family, exports, |c| c.in_flight.load(Ordering::Relaxed) as u64);
    let family = out.counter("tidewater_gateway_requests_total", "Requests completed.");
    sample(family, exports, ExportCounters::requests);
    let family = out.counter("tidewater_gateway_failed_total", "Requests that failed.");
    sample(family, exports, |c| c.failed.load(Ordering::Relaxed));
}

fn add_volumes(out: &mut Exposition, volumes: &[Labelled<VolumeStats>]) {
    let mut ops = Vec::new();
    for &([volume, program], stats) in volumes {
        for snapshot in stats.snapshot() {
            ops.push(([volume, program, ("op", snapshot.op.name())], snapshot));
        }
    }
    let mut by_op = |name, help, value: fn(&OpSnapshot) -> u64| {
        let family = out.counter(name, help);
        for (labels, snapshot) in &ops {
            family.sample(labels, value(snapshot));
        }
    };
    by_op("tidewater_volume_ops_total", "Volume operations that succeeded.", |s| s.count);
    by_op("tidewater_volume_bytes_total", "Bytes covered by successful operations.", |s| s.bytes);
    by_op("tidewater_volume_errors_total", "Volume operations that failed.", |s| s.errors);
    let family = out.counter("tidewater_volume_retries_total", "Requests to chunkservers retried.");
    sample(family, volumes, VolumeStats::retries);
    let help = "Time in which requests waited for a limit.";
    let family = out.counter("tidewater_volume_throttled_seconds_total", help);
    sample(family, volumes, |stats| Value::float(stats.throttled().as_secs_f64()));

    let family = out.histogram("tidewater_io_duration_seconds", "Latency of volume operations.");
    for ([volume, program, op], snapshot) in ops {
        let labels = [("role", "client"), volume, program, op];
        let bucket = |us| (us as f64 / 1e6, snapshot.latency_us.count_between(0, us));
        let sum = snapshot.micros as f64 / 1e6;
        family.distribution(&labels, BUCKETS_US.map(bucket), snapshot.count, sum);
    }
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
        metrics.add("a\"b", "db", &Arc::default(), Some(&stats));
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
