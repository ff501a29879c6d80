//! Prometheus: remote write 1.0 for samples, and the range query API for reading them back.

use prost::Message;
use serde::Deserialize;

use super::{
    Labels, Query, Series,
    external::{CLUSTER_LABEL, Http, HttpError, PREFIX},
    samples::Sample,
};

#[derive(Message)]
struct WriteRequest {
    #[prost(message, repeated, tag = "1")]
    series: Vec<TimeSeries>,
}

#[derive(Message)]
struct TimeSeries {
    /// Sorted by name.
    #[prost(message, repeated, tag = "1")]
    labels: Vec<Label>,
    #[prost(message, repeated, tag = "2")]
    points: Vec<Point>,
}

#[derive(Message)]
struct Label {
    #[prost(string, tag = "1")]
    name: String,
    #[prost(string, tag = "2")]
    value: String,
}

#[derive(Message)]
struct Point {
    #[prost(double, tag = "1")]
    value: f64,
    #[prost(uint64, tag = "2")]
    time_ms: u64,
}

pub(super) fn encode(cluster: &str, time_ms: u64, samples: &[Sample]) -> Vec<u8> {
    let series = |sample: &Sample| {
        let mut labels = Labels::clone(&sample.labels);
        labels.insert("__name__".to_owned(), format!("{PREFIX}{}", sample.metric));
        labels.insert(CLUSTER_LABEL.to_owned(), cluster.to_owned());
        let labels = labels.into_iter().map(|(name, value)| Label { name, value }).collect();
        TimeSeries { labels, points: vec![Point { value: sample.value, time_ms }] }
    };
    let request = WriteRequest { series: samples.iter().map(series).collect() };
    snap::raw::Encoder::new()
        .compress_vec(&request.encode_to_vec())
        .expect("a batch is below 4 GiB")
}

pub(super) fn write(http: &Http, body: &[u8]) -> Result<(), HttpError> {
    let request = http
        .post("/api/v1/write")?
        .header("content-type", "application/x-protobuf")
        .header("content-encoding", "snappy")
        .header("x-prometheus-remote-write-version", "0.1.0");
    Http::body(request.body(body.to_vec())).map(drop)
}

#[derive(Deserialize)]
struct Reply {
    data: Matrix,
}

#[derive(Deserialize)]
struct Matrix {
    result: Vec<Row>,
}

#[derive(Deserialize)]
struct Row {
    metric: Labels,
    /// Unix seconds and the value as text.
    #[serde(default)]
    values: Vec<(f64, String)>,
}

pub(super) fn query(http: &Http, cluster: &str, query: &Query) -> Result<Vec<Series>, HttpError> {
    let labels = query.labels.iter().map(|(name, value)| (name.as_str(), value.as_str()));
    // A JSON string is also a valid PromQL string.
    let matcher =
        |(name, value): (&str, &str)| format!("{name}={}", serde_json::Value::from(value));
    let matchers: Vec<_> = labels.chain([(CLUSTER_LABEL, cluster)]).map(matcher).collect();
    // Prometheus looks back from the evaluation time, so each step is evaluated at its last millisecond.
    // A range excludes its start in version 3, where this is exact. Version 2 adds the millisecond before the step.
    let back = query.step_ms - 1;
    let range = query.step_ms;
    let metric = &query.metric;
    let matchers = matchers.join(",");
    let seconds = |ms: u64| format!("{}.{:03}", ms / 1_000, ms % 1_000);
    let form = [
        ("query", format!("avg_over_time({PREFIX}{metric}{{{matchers}}}[{range}ms])")),
        ("start", seconds(query.from_ms + back)),
        ("end", seconds(query.to_ms - 1 + back)),
        ("step", format!("{}ms", query.step_ms)),
    ];
    let reply: Reply = Http::json(http.post("/api/v1/query_range")?.form(&form))?;
    let series = |Row { metric: mut labels, values }| {
        labels.remove(CLUSTER_LABEL);
        let point = |(seconds, value): (f64, String)| {
            Some((((seconds * 1e3).round() as u64).checked_sub(back)?, value.parse().ok()?))
        };
        Series { labels, points: values.into_iter().filter_map(point).collect() }
    };
    Ok(reply.data.result.into_iter().map(series).collect())
}
