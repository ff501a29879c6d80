//! `tidewater metrics`: the history of load measurements.

use std::collections::{BTreeMap, HashMap};

use clap::Subcommand;
use serde::Serialize;
use tidewater_proto::rpc;

use super::top::printable;
use crate::{
    commands::{Context, ServerArg},
    failure::{Code, Failure},
    output::{Format, Item, Sizes, time},
    units::Span,
};

#[derive(Debug, Subcommand)]
pub(crate) enum Verb {
    /// Print the mean of a metric per time step
    Query(Query),
}

#[derive(Debug, clap::Args)]
pub(crate) struct Query {
    /// Metric name; an unknown name lists the valid ones
    metric: String,
    /// Only series of this volume
    #[arg(long)]
    volume: Option<String>,
    /// Only series of this segment index
    #[arg(long)]
    segment: Option<u32>,
    /// Only series of this program
    #[arg(long)]
    program: Option<String>,
    /// Only series of this instance
    #[arg(long)]
    instance: Option<String>,
    /// Only series of this chunkserver, by id or host name
    #[arg(long)]
    server: Option<ServerArg>,
    /// Only series of this device
    #[arg(long)]
    device: Option<String>,
    /// Length of the time range
    #[arg(long, default_value = "1h", value_name = "DURATION")]
    since: Span,
    /// End of the time range, in RFC 3339 (default: now)
    #[arg(long, value_name = "TIME")]
    until: Option<jiff::Timestamp>,
    /// Time per point (default: at most 500 points)
    #[arg(long, value_name = "DURATION")]
    step: Option<Span>,
}

pub(super) async fn run(context: &Context, Verb::Query(query): Verb) -> Result<(), Failure> {
    let server = ServerArg::resolve_given(context, query.server.as_ref()).await?;
    let labels = [
        ("volume", query.volume),
        ("segment", query.segment.map(|index| index.to_string())),
        ("program", query.program),
        ("instance", query.instance),
        ("server", server.map(|id| format!("s{id}"))),
        ("device", query.device),
    ];
    let labels: HashMap<_, _> =
        labels.into_iter().filter_map(|(name, value)| Some((name.to_owned(), value?))).collect();
    let to_ms = match query.until.map(jiff::Timestamp::as_millisecond) {
        Some(..=0) => return Err(Failure::new(Code::Usage, "--until must be after 1970")),
        until => until.unwrap_or(0) as u64,
    };
    let request = rpc::MetricsQuery {
        metric: query.metric.clone(),
        labels,
        to_ms,
        range_ms: query.since.0.as_millis() as u64,
        step_ms: query.step.map_or(0, |step| step.0.as_millis().max(1) as u64),
    };
    let reply = context.cluster.query_metrics(request).await?;
    let view = |series: rpc::MetricSeries| {
        let points = series.times_ms.into_iter().zip(series.values);
        SeriesView {
            metric: query.metric.clone(),
            labels: series.labels.into_iter().collect(),
            step_seconds: reply.step_ms as f64 / 1e3,
            points: points.map(|(time_ms, value)| Point { time: time(time_ms), value }).collect(),
        }
    };
    let series: Vec<_> = reply.series.into_iter().map(view).collect();
    if context.output.format != Format::Table {
        return context.output.list(&series);
    }
    let rows = series.iter().flat_map(|series| {
        series.points.iter().map(|point| SeriesView {
            metric: series.metric.clone(),
            labels: series.labels.clone(),
            step_seconds: series.step_seconds,
            points: vec![point.clone()],
        })
    });
    context.output.list(&rows.collect::<Vec<_>>())
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct SeriesView {
    metric: String,
    labels: BTreeMap<String, String>,
    step_seconds: f64,
    points: Vec<Point>,
}

#[derive(Clone, Serialize)]
struct Point {
    /// The start of the step.
    time: String,
    value: f64,
}

/// A table has one row per point, so each of its items holds a single point.
impl Item for SeriesView {
    const KIND: &'static str = "Series";
    const COLUMNS: &'static [&'static str] = &["SERIES", "TIME", "VALUE"];

    fn name(&self) -> String {
        let labels: Vec<_> =
            self.labels.iter().map(|(name, value)| format!("{name}={value}")).collect();
        printable(&labels.join(","))
    }

    fn cells(&self, _: Sizes) -> Vec<String> {
        let cells =
            |point: &Point| [point.time.clone(), ((point.value * 1e6).round() / 1e6).to_string()];
        [self.name()].into_iter().chain(self.points.iter().flat_map(cells)).collect()
    }
}
