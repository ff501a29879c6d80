//! `predict show`: a volume's load history and forecast.

use serde::Serialize;
use tidewater_base::chart;
use tidewater_proto::{rpc, units::counted};

use super::{AffinityView, BandView, ROWS_MAX, cell, span};
use crate::{
    commands::Context,
    failure::Failure,
    output::{Format, Item, Sizes, item, line, time},
};

const CHART_COLUMNS: usize = 96;
const CHART_ROWS: usize = 8;

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Volume name
    volume: String,
    /// Number of past intervals to show
    #[arg(long, value_name = "STEPS", default_value_t = 144, value_parser = clap::value_parser!(u32).range(1..))]
    history: u32,
}

pub(super) async fn run(context: &Context, args: Args) -> Result<(), Failure> {
    let request = rpc::GetForecastRequest { volume: args.volume, history_steps: args.history };
    let load = context.cluster.get_forecast(request).await?;
    let series = |series: &rpc::SeriesForecast| SeriesView {
        metric: series.metric.clone(),
        model: series.model.clone(),
        latest: series.latest,
        peak: series.peak,
        burst_probability: series.burst_probability,
    };
    let point = |&rpc::LoadPoint { time_ms, value }| PointView { time_ms, value };
    let view = ForecastView {
        summary: load.summary.clone().unwrap_or_default().into(),
        interval_ms: load.interval_ms,
        history: load.history.iter().map(point).collect(),
        forecast: load.forecast.iter().map(BandView::from).collect(),
        series: load.series.iter().map(series).collect(),
        decisions_changed: load.decisions_changed.clone(),
        tier_effect: load.tier_effect.clone(),
    };
    context.output.one(&view)?;
    if context.output.format != Format::Table {
        return Ok(());
    }
    if view.summary.is_scored {
        line(&format!("\nscore and placement: {}", placement_effect(&view.decisions_changed)))?;
        line(&format!("score and tiers: {}", cell(Some(&view.tier_effect))))?;
    }
    if load.history.is_empty() {
        return line(&format!(
            "\nthere is no forecast yet; it needs a whole interval of {} with load",
            span(load.interval_ms)
        ));
    }
    line("\nrequests per second: █ measured, ▓ forecast median, ░ 90th percentile")?;
    chart::draw(&load, CHART_COLUMNS, CHART_ROWS).iter().try_for_each(|row| line(row))?;
    line("")?;
    context.output.list(&view.series)
}

fn placement_effect(decisions: &[u64]) -> String {
    let newest = decisions.iter().rev().take(ROWS_MAX).map(u64::to_string).collect::<Vec<_>>();
    match decisions.len() {
        0 => "it has changed no decision about this volume".to_owned(),
        count => format!(
            "it has changed {}, newest first: {}",
            counted(count, "decision"),
            newest.join(", ")
        ),
    }
}

/// In table output, prints why the planner leaves the volume in place, if there is a reason.
pub(crate) async fn show_hold(context: &Context, volume: String) -> Result<(), Failure> {
    if context.output.format != Format::Table {
        return Ok(());
    }
    let request = rpc::GetForecastRequest { volume, history_steps: 1 };
    // A program's certificate may read its volume but not the forecasts, so a refusal is no error.
    let summary = context.cluster.get_forecast(request).await.ok().and_then(|load| load.summary);
    match summary.filter(|summary| !summary.hold.is_empty()) {
        Some(summary) => line(&format!("\nplanner: {}", cell(Some(summary.hold)))),
        None => Ok(()),
    }
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct ScoreView {
    volume: String,
    program: String,
    #[serde(skip)]
    is_scored: bool,
    score: f32,
    affinity: AffinityView,
    load: f32,
    peak_load: f32,
    next_peak_ms: Option<u64>,
    period_ms: Option<u64>,
    model: String,
    hold: String,
    strikes: u32,
}

impl From<rpc::VolumeScore> for ScoreView {
    fn from(score: rpc::VolumeScore) -> Self {
        let affinity = AffinityView::from(score.affinity);
        Self {
            volume: score.volume,
            program: score.program,
            is_scored: score.affinity.is_some(),
            score: affinity.score,
            affinity,
            load: score.load,
            peak_load: score.peak_load,
            next_peak_ms: score.next_peak_ms,
            period_ms: score.period_ms,
            model: score.model,
            hold: score.hold,
            strikes: score.strikes,
        }
    }
}

item! {
    "VolumeScore" for ScoreView, |self, _|
    name: self.volume;
    "VOLUME" => self.volume,
    "PROGRAM" => cell(Some(&self.program)),
    "AFFINITY" => cell(self.is_scored.then(|| format!("{:.0}", self.score))),
    "IOPS" => format!("{:.0}", self.load),
    "PEAK IOPS" => format!("{:.0}", self.peak_load),
    "NEXT PEAK" => cell(self.next_peak_ms.map(|ms| time(ms / 1_000 * 1_000))),
    "PERIOD" => cell(self.period_ms.map(span)),
    "MODEL" => self.model,
    "FAILED COPIES" => self.strikes,
    "NOT MOVED BECAUSE" => cell(Some(&self.hold)),
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct ForecastView {
    #[serde(flatten)]
    summary: ScoreView,
    interval_ms: u64,
    history: Vec<PointView>,
    forecast: Vec<BandView>,
    series: Vec<SeriesView>,
    decisions_changed: Vec<u64>,
    tier_effect: String,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct PointView {
    time_ms: u64,
    value: f32,
}

impl Item for ForecastView {
    const KIND: &'static str = "Forecast";
    const COLUMNS: &'static [&'static str] = ScoreView::COLUMNS;

    fn name(&self) -> String {
        self.summary.name()
    }

    fn cells(&self, sizes: Sizes) -> Vec<String> {
        let mut cells = self.summary.cells(sizes);
        if self.summary.is_scored {
            cells[2] = self.summary.affinity.describe();
        }
        cells
    }
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct SeriesView {
    metric: String,
    model: String,
    latest: f32,
    peak: f32,
    burst_probability: Option<f32>,
}

item! {
    "SeriesForecast" for SeriesView, |self, sizes|
    name: self.metric;
    let show = |value: f32| match self.metric.as_str() {
        "cpu" => format!("{value:.2} cores"),
        "memory" => sizes.show(value as u64),
        "network" => format!("{}/s", sizes.show(value as u64)),
        _ => format!("{value:.0}/s"),
    };
    let burst = self.burst_probability.map(|share| format!("{:.0}%", 100.0 * share));
    "SERIES" => self.metric,
    "MODEL" => self.model,
    "LATEST" => show(self.latest),
    "PEAK IN 12 INTERVALS" => show(self.peak),
    "BURST" => cell(burst),
}
