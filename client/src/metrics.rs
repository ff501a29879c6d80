//! Collects a snapshot of a server's statistics for `prometheus-client` to encode.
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
    registry::Registry,
};

/// Type of a metric with one value per series.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    /// Never decreases. The name must end in `_total`.
    Counter,
    /// May increase or decrease.
    Gauge,
}

/// The metric families of one scrape.
#[derive(Debug, Default)]
pub(crate) struct Exposition {
    families: Vec<Family>,
}

impl Exposition {
    /// Adds a counter or gauge, to be filled with [`Family::sample`].
    pub(crate) fn family(&mut self, name: &str, kind: Kind, help: &str) -> &mut Family {
        debug_assert_eq!(kind == Kind::Counter, name.ends_with("_total"), "{name}");
        match kind {
            // The encoder appends the suffix itself.
            Kind::Counter => self.add(name.trim_end_matches("_total"), MetricType::Counter, help),
            Kind::Gauge => self.add(name, MetricType::Gauge, help),
        }
    }

    /// Adds a histogram, to be filled with [`Family::distribution`].
    pub(crate) fn histogram(&mut self, name: &str, help: &str) -> &mut Family {
        self.add(name, MetricType::Histogram, help)
    }

    /// Adds a metric with one sample and no labels.
    pub(crate) fn single(&mut self, name: &str, kind: Kind, help: &str, value: f64) {
        self.family(name, kind, help).sample(&[], value);
    }

    /// Encodes the families in the order they were added.
    pub(crate) fn finish(self) -> String {
        let mut registry = Registry::default();
        for family in self.families {
            registry.register_collector(Box::new(family));
        }
        let mut text = String::new();
        prometheus_text::encode(&mut text, &registry).expect("writing to a String cannot fail");
        // `le` is part of a series' identity, so the 50 µs bucket keeps its published spelling.
        text.replace("le=\"5e-05\"", "le=\"0.00005\"")
    }

    fn add(&mut self, name: &str, kind: MetricType, help: &str) -> &mut Family {
        let (name, help) = (name.to_owned(), help.to_owned());
        self.families.push(Family { name, help, kind, series: Vec::new() });
        self.families.last_mut().expect("just pushed")
    }
}

/// All series that share a metric name.
#[derive(Debug)]
pub(crate) struct Family {
    name: String,
    help: String,
    kind: MetricType,
    series: Vec<(Vec<(String, String)>, Value)>,
}

#[derive(Debug)]
enum Value {
    Scalar(f64),
    Histogram { sum: f64, count: u64, buckets: Vec<(f64, u64)> },
}

impl Family {
    /// Adds a histogram series. `within` pairs ascending upper bounds with cumulative counts.
    pub(crate) fn distribution(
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
        self.push(labels, Value::Histogram { sum, count, buckets });
    }

    /// Adds a sample. Label values may be any text; the encoder escapes them.
    pub(crate) fn sample(&mut self, labels: &[(&str, &str)], value: f64) -> &mut Self {
        self.push(labels, Value::Scalar(value));
        self
    }

    fn push(&mut self, labels: &[(&str, &str)], value: Value) {
        let labels = labels.iter().map(|&(name, text)| (name.to_owned(), text.to_owned()));
        self.series.push((labels.collect(), value));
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
            match value {
                // Print integers without ".0", for scripts that parse them as integers.
                Value::Scalar(v) if v.fract() == 0.0 && (0.0..i64::MAX as f64).contains(v) => {
                    self.encode_scalar(series, &(*v as u64))
                }
                Value::Scalar(v) => self.encode_scalar(series, v),
                Value::Histogram { sum, count, buckets } => {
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
            .family("tidewater_volume_ops_total", Kind::Counter, "Operations.")
            .sample(&[("volume", "a\"b\\c\nd"), ("op", "read")], 3.0)
            .sample(&[("volume", "x"), ("op", "write")], 12_345_678_901.0);
        metrics.single("tidewater_gateway_sessions", Kind::Gauge, "Sessions.", 0.5);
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
