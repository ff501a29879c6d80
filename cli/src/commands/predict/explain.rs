//! `tidewater explain`.

use serde::Serialize;
use tidewater_proto::{rpc, units::counted};

use super::{AffinityView, BandView, cell, decision, mark, percent, span, top_rows};
use crate::{
    commands::Context,
    failure::Failure,
    output::{Format, Item, Sizes, item, line, servers, time},
};

#[derive(Debug, clap::Subcommand)]
pub(crate) enum Verb {
    /// Show why a decision was made, why each other server lost, and whether the move helped
    Decision {
        /// Decision id
        id: u64,
    },
}

pub(super) async fn run(context: &Context, Verb::Decision { id }: Verb) -> Result<(), Failure> {
    let mut found = context.cluster.get_decision(decision::request(id)).await?;
    let explanation = found.explanation.take().unwrap_or_default();
    let assumed = explanation.assumed.clone().unwrap_or_default();
    let step = |point: &rpc::ForecastPoint| StepView { band: point.into(), actual: point.actual };
    let destination = |rpc::DestinationVerdict { server, utilisation, verdict, description }| {
        let is_assumed = assumed.capacities.iter().any(|id| server == format!("s{id}"));
        DestinationView { server, utilization: utilisation, verdict, description, is_assumed }
    };
    let moves = std::mem::take(&mut found.moves).into_iter();
    let moves =
        moves.map(|rpc::SegmentMove { index, source, target }| MoveView { index, source, target });
    let history = explanation.history.into_iter();
    let history = history.map(|rpc::DecisionStep { time_ms, text }| HistoryView { time_ms, text });
    let is_handover = found.action == "handover";
    let view = View {
        moves: moves.collect(),
        assumed: explanation.assumed.as_ref().map(assumed_inputs),
        decision: found.into(),
        why: explanation.why,
        outcome: explanation.outcome,
        score_effect: explanation.score_effect,
        history: history.collect(),
        assessed_segment: explanation.assessed_segment,
        affinity: explanation.affinity.into(),
        room_for: Some(explanation.room_for).filter(|name| !name.is_empty()),
        model: explanation.model,
        current_load: explanation.current_load,
        slo_p99_seconds: explanation.slo_p99_seconds,
        source_utilization: explanation.source_utilisation,
        expected_duration_ms: explanation.expected_duration_ms,
        forecast: explanation.forecast.iter().map(step).collect(),
        destinations: explanation.destinations.into_iter().map(destination).collect(),
        destinations_omitted: explanation.destinations_omitted,
    };
    context.one_with_hosts(&view).await?;
    if context.output.format != Format::Table {
        return Ok(());
    }
    line(&format!("\nwhy: {}", cell(Some(&view.why))))?;
    line(&format!("outcome: {}", cell(Some(&view.outcome))))?;
    line(&format!("affinity score: {}. {}", view.affinity.describe(), view.score_effect))?;
    line("")?;
    if !is_handover {
        let duration = span(view.expected_duration_ms);
        line(&format!(
            "expected duration of the move {duration}{}",
            mark(assumed.copy_rate || assumed.size)
        ))?;
    }
    line(&format!("load {:.0} requests/s, forecast by model {}", view.current_load, view.model))?;
    if let Some(seconds) = view.slo_p99_seconds {
        line(&format!("SLO p99 {} ms", (seconds * 1e6).round() / 1e3))?;
    }
    match view.assumed.as_deref() {
        None => line("assumed inputs: not recorded")?,
        Some([]) => line("assumed inputs: none")?,
        Some(inputs) => line(&format!("assumed inputs: {}", inputs.join("; ")))?,
    }
    top_rows(context, &view.history, "steps").await?;
    top_rows(context, &view.moves, "segments").await?;
    let segment = view.assessed_segment.map(|index| format!(" for segment {index}"));
    line(&format!("\nservers considered{}:", segment.unwrap_or_default()))?;
    context.list_with_hosts(&view.destinations).await?;
    if view.destinations_omitted > 0 {
        line(&format!("and {} that ranked lower", counted(view.destinations_omitted, "server")))?;
    }
    line("\nrequests per second of the volume, as forecast and as measured:")?;
    context.output.list(&view.forecast)
}

fn assumed_inputs(assumed: &rpc::AssumedInputs) -> Vec<String> {
    let capacities = format!("capacity of {}", servers(&assumed.capacities));
    let inputs = [
        (!assumed.capacities.is_empty(), capacities.as_str()),
        (assumed.round_trip_before, "round trip before"),
        (assumed.round_trip_after, "round trip after"),
        (assumed.copy_rate, "copy rate"),
        (assumed.size, "size"),
    ];
    inputs.iter().filter(|(is_assumed, _)| *is_assumed).map(|&(_, name)| name.to_owned()).collect()
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct View {
    #[serde(flatten)]
    decision: decision::View,
    why: String,
    outcome: String,
    score_effect: String,
    history: Vec<HistoryView>,
    affinity: AffinityView,
    room_for: Option<String>,
    model: String,
    current_load: f32,
    slo_p99_seconds: Option<f64>,
    source_utilization: f64,
    expected_duration_ms: u64,
    forecast: Vec<StepView>,
    assessed_segment: Option<u32>,
    destinations: Vec<DestinationView>,
    destinations_omitted: u32,
    moves: Vec<MoveView>,
    /// The inputs that were not measured. Null if an earlier release made the decision.
    assumed: Option<Vec<String>>,
}

impl Item for View {
    const KIND: &'static str = "DecisionExplanation";
    const COLUMNS: &'static [&'static str] = decision::View::COLUMNS;

    fn name(&self) -> String {
        self.decision.name()
    }

    fn cells(&self, sizes: Sizes) -> Vec<String> {
        self.decision.cells(sizes)
    }
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct HistoryView {
    time_ms: u64,
    text: String,
}

item! {
    "DecisionStep" for HistoryView, |self, _|
    name: time(self.time_ms);
    "TIME" => self.name(),
    "STEP" => cell(Some(&self.text)),
}

/// A segment's servers before and after, with the primary first.
#[derive(Serialize)]
struct MoveView {
    index: u32,
    source: Vec<u64>,
    target: Vec<u64>,
}

item! {
    "SegmentMove" for MoveView, |self, _|
    name: self.index;
    "SEGMENT" => self.index,
    "FROM (PRIMARY FIRST)" => servers(&self.source),
    "TO" => servers(&self.target),
}

#[derive(Serialize)]
struct StepView {
    #[serde(flatten)]
    band: BandView,
    actual: Option<f32>,
}

item! {
    "ForecastStep" for StepView, |self, _|
    name: time(self.band.time_ms);
    "INTERVAL ENDING" => self.name(),
    "P20" => format!("{:.0}", self.band.p20),
    "P50" => format!("{:.0}", self.band.p50),
    "P90" => format!("{:.0}", self.band.p90),
    "ACTUAL" => cell(self.actual.map(|rate| format!("{rate:.0}"))),
}

#[derive(Serialize)]
struct DestinationView {
    server: String,
    utilization: f64,
    verdict: String,
    description: String,
    #[serde(skip)]
    is_assumed: bool,
}

item! {
    "Destination" for DestinationView, |self, _|
    name: self.server;
    "SERVER" => self.server,
    "PEAK UTILIZATION" => percent(self.utilization) + mark(self.is_assumed),
    "VERDICT" => self.description,
}
