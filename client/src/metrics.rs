//! Collects a process's statistics for `prometheus-client` to encode. All servers and the CSI driver use it.
//!
//! The output is the Prometheus text format 0.0.4. The `OpenMetrics` format omits `_total` from a counter's
//! `HELP` line, so text-format parsers such as `promtool` would see counters without help.
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

use std::{fmt, mem};

use prometheus_client::{
    collector::Collector,
    encoding::{
        DescriptorEncoder, EncodeCounterValue, EncodeGaugeValue, MetricEncoder, NoLabelSet,
        prometheus_text,
    },
    metrics::MetricType,
    registry::{Metric, Registry},
};

pub use prometheus_text::CONTENT_TYPE;

/// The metric families of one scrape.
#[derive(Debug, Default)]
pub struct Exposition {
    registry: Registry,
    families: Vec<Family>,
}

impl Exposition {
    /// Adds a counter, whose name must end in `_total`.
    pub fn counter(&mut self, name: &str, help: &str) -> &mut Family {
        debug_assert!(name.ends_with("_total"), "{name}");
        // The encoder appends the suffix itself.
        self.add(name.trim_end_matches("_total"), MetricType::Counter, help)
    }

    /// Adds a gauge.
    pub fn gauge(&mut self, name: &str, help: &str) -> &mut Family {
        debug_assert!(!name.ends_with("_total"), "{name}");
        self.add(name, MetricType::Gauge, help)
    }

    /// Adds a histogram, to be filled with [`Family::distribution`].
    pub fn histogram(&mut self, name: &str, help: &str) -> &mut Family {
        self.add(name, MetricType::Histogram, help)
    }

    /// Adds a metric that `prometheus-client` accumulates. It is omitted while it has no series.
    pub fn register(&mut self, name: &str, help: &str, metric: &(impl Metric + Clone)) {
        // The registry appends both suffixes itself.
        let name = name.trim_end_matches("_total");
        let help = help.trim_end_matches('.');
        self.registry.register(name, help, metric.clone());
    }

    /// Encodes the registered metrics and then the other families, each in the order they were added.
    pub fn finish(self) -> String {
        let mut registry = self.registry;
        for family in self.families {
            registry.register_collector(Box::new(family));
        }
        let mut text = String::new();
        prometheus_text::encode(&mut text, &registry).expect("writing to a String cannot fail");
        // `le` is part of a series' identity, so the 50 µs bucket keeps its published spelling.
        text.replace("le=\"5e-05\"", "le=\"0.00005\"")
    }

    fn add(&mut self, name: &str, kind: MetricType, help: &str) -> &mut Family {
        let name = name.to_owned();
        let help = help.to_owned();
        self.families.push(Family { name, help, kind, series: Vec::new() });
        self.families.last_mut().expect("just pushed")
    }
}

/// All series that share a metric name.
#[derive(Debug)]
pub struct Family {
    name: String,
    help: String,
    kind: MetricType,
    series: Vec<(Vec<(String, String)>, Value)>,
}

/// The value of one series.
#[derive(Debug)]
pub struct Value(Data);

#[derive(Debug)]
enum Data {
    Integer(u64),
    Float(f64),
    Histogram { sum: f64, count: u64, buckets: Vec<(f64, u64)> },
}

impl Value {
    /// A number that is printed with a fraction even if it is whole.
    pub(crate) fn float(value: f64) -> Self {
        Self(Data::Float(value))
    }
}

impl From<u64> for Value {
    fn from(value: u64) -> Self {
        // The encoder refuses larger integers in a gauge.
        if value < i64::MAX as u64 { Self(Data::Integer(value)) } else { Self::float(value as f64) }
    }
}

impl From<f64> for Value {
    fn from(value: f64) -> Self {
        // Print integers without ".0", for scripts that parse them as integers.
        let is_integer = value.fract() == 0.0 && (0.0..i64::MAX as f64).contains(&value);
        if is_integer { Self(Data::Integer(value as u64)) } else { Self::float(value) }
    }
}

impl Family {
    /// Adds a histogram series. `within` pairs ascending upper bounds with cumulative counts.
    pub fn distribution(
        &mut self,
        labels: &[(&str, &str)],
        within: impl IntoIterator<Item = (f64, u64)>,
        count: u64,
        sum: f64,
    ) {
        let mut below = 0;
        let buckets = within
            .into_iter()
            .map(|(bound, total)| (bound, total.saturating_sub(mem::replace(&mut below, total))))
            .collect();
        self.sample(labels, Value(Data::Histogram { sum, count, buckets }));
    }

    /// Adds the only sample of a metric without labels.
    pub fn set(&mut self, value: impl Into<Value>) {
        self.sample(&[], value);
    }

    /// Adds a sample. Label values may be any text; the encoder escapes them.
    pub fn sample(&mut self, labels: &[(&str, &str)], value: impl Into<Value>) -> &mut Self {
        let labels = labels.iter().map(|&(name, text)| (name.to_owned(), text.to_owned()));
        self.series.push((labels.collect(), value.into()));
        self
    }

    fn encode_scalar(
        &self,
        mut out: MetricEncoder<'_>,
        value: &(impl EncodeCounterValue + EncodeGaugeValue),
    ) -> fmt::Result {
        if matches!(self.kind, MetricType::Counter) {
            out.encode_counter::<NoLabelSet, _, u64>(value, None)
        } else {
            out.encode_gauge(value)
        }
    }
}

impl Collector for Family {
    fn encode(&self, mut out: DescriptorEncoder<'_>) -> fmt::Result {
        let mut family = out.encode_descriptor(&self.name, &self.help, None, self.kind)?;
        self.series.iter().try_for_each(|(labels, value)| {
            let mut series = family.encode_family(labels)?;
            match &value.0 {
                Data::Integer(value) => self.encode_scalar(series, value),
                Data::Float(value) => self.encode_scalar(series, value),
                Data::Histogram { sum, count, buckets } => {
                    series.encode_histogram::<NoLabelSet>(*sum, *count, buckets, None)
                }
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn labels_are_escaped_and_whole_numbers_stay_whole() {
        let mut metrics = Exposition::default();
        metrics
            .counter("tidewater_volume_ops_total", "Operations.")
            .sample(&[("volume", "a\"b\\c\nd"), ("op", "read")], 3.0)
            .sample(&[("volume", "x"), ("op", "write")], 12_345_678_901.0);
        metrics.gauge("tidewater_gateway_sessions", "Sessions.").set(0.5);
        assert_eq!(
            metrics.finish(),
            "# HELP tidewater_volume_ops_total Operations.\n\
             # TYPE tidewater_volume_ops_total counter\n\
             tidewater_volume_ops_total{volume=\"a\\\"b\\\\c\\nd\",op=\"read\"} 3\n\
             tidewater_volume_ops_total{volume=\"x\",op=\"write\"} 12345678901\n\
             # HELP tidewater_gateway_sessions Sessions.\n\
             # TYPE tidewater_gateway_sessions gauge\n\
             tidewater_gateway_sessions 0.5\n"
        );
    }

    #[test]
    fn registered_metrics_and_unusual_numbers_keep_their_spelling() {
        let mut metrics = Exposition::default();
        metrics.register(
            "a_total",
            "A.",
            &prometheus_client::metrics::counter::Counter::<u64>::default(),
        );
        metrics.gauge("b", "B.").set(Value::float(0.0));
        metrics.gauge("c", "C.").set(u64::MAX);
        let text = metrics.finish();
        for part in ["# HELP a_total A.\n", "\na_total 0\n", "\nb 0.0\n", "\nc 1"] {
            assert!(text.contains(part), "{part:?} is not in {text}");
        }
    }

    #[test]
    fn a_distribution_has_buckets_sum_and_count() {
        let mut metrics = Exposition::default();
        metrics.histogram("tidewater_x_seconds", "X.").distribution(
            &[("op", "read")],
            [(0.001, 2), (0.5, 3)],
            4,
            2.25,
        );
        assert_eq!(
            metrics.finish(),
            "# HELP tidewater_x_seconds X.\n\
             # TYPE tidewater_x_seconds histogram\n\
             tidewater_x_seconds_bucket{op=\"read\",le=\"0.001\"} 2\n\
             tidewater_x_seconds_bucket{op=\"read\",le=\"0.5\"} 3\n\
             tidewater_x_seconds_bucket{op=\"read\",le=\"+Inf\"} 4\n\
             tidewater_x_seconds_sum{op=\"read\"} 2.25\n\
             tidewater_x_seconds_count{op=\"read\"} 4\n"
        );
    }
}
