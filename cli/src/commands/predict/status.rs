//! `predict set`, `predict status`, `predict follow` and `predict retrain`.

use clap::ValueEnum;
use serde::Serialize;
use tidewater_proto::{rpc, units::counted};

use super::{
    cell,
    outlook::{self, ServerView},
    show::ScoreView,
    span, top_rows,
};
use crate::{
    commands::{Context, segment::actor},
    failure::Failure,
    output::{Format, Item, Sizes, item},
    units::{ByteSize, Span},
};

#[derive(Debug, clap::Args)]
#[group(required = true, multiple = true)]
pub(crate) struct SetArgs {
    /// What happens to a recommended move
    #[arg(long, value_enum, ignore_case = true)]
    mode: Option<Mode>,
    /// Length of one step of the forecasts and the planner, 100ms to 1h (initially 5m)
    #[arg(long, value_name = "DURATION")]
    interval: Option<Span>,
    /// Minimum time after a migration before the planner copies a segment of that volume (initially 24 intervals)
    #[arg(long, value_name = "DURATION")]
    cooldown: Option<Span>,
    /// How long a migration keeps the source replicas after the switch (initially 2 intervals)
    #[arg(long, value_name = "DURATION")]
    probation: Option<Span>,
    /// Bytes that the planner may copy per day (initially 4TiB)
    #[arg(long, value_name = "SIZE")]
    budget: Option<ByteSize>,
    /// Ignore forecasts and move segments only on measured overload
    #[arg(long, value_name = "BOOL", num_args = 0..=1, default_missing_value = "true")]
    react_only: Option<bool>,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Mode {
    /// Move nothing; learning continues
    Off,
    /// Record decisions and move nothing
    Shadow,
    /// Wait for `decision approve`
    Approve,
    /// Hand over primaries and start migrations
    Auto,
}

pub(super) async fn set(context: &Context, args: &SetArgs) -> Result<(), Failure> {
    let ms = |span: Span| span.0.as_millis().try_into().unwrap_or(u64::MAX);
    let request = rpc::SetPredictSettingsRequest {
        mode: args.mode.and_then(|mode| Some(mode.to_possible_value()?.get_name().to_owned())),
        interval_ms: args.interval.map(ms),
        cooldown_ms: args.cooldown.map(ms),
        probation_ms: args.probation.map(ms),
        budget_bytes_per_day: args.budget.map(|size| size.0),
        react_only: args.react_only,
        actor: actor(),
    };
    context.output.one(&SettingsView::from(&context.cluster.set_predict_settings(request).await?))
}

pub(super) async fn retrain(context: &Context) -> Result<(), Failure> {
    context.cluster.retrain_models(rpc::RetrainModelsRequest { actor: actor() }).await?;
    context.output.done()
}

pub(super) async fn follow(
    context: &Context,
    volume: String,
    follows: bool,
) -> Result<(), Failure> {
    context
        .cluster
        .set_following(rpc::SetFollowingRequest { volume, follows, actor: actor() })
        .await?;
    context.output.done()
}

pub(super) async fn show(context: &Context) -> Result<(), Failure> {
    let status = context.cluster.get_predict_status(rpc::Empty {}).await?;
    let scores = context.cluster.list_scores(rpc::Empty {}).await?;
    let program = |rpc::ProgramScore { program, score }| ProgramView { program, score };
    let view = StatusView {
        settings: SettingsView::from(&status),
        upgraded: status.upgraded,
        budget_left_bytes: status.budget_left_bytes,
        copy_bytes_per_second: status.copy_bytes_per_second,
        pending_decisions: status.pending_decisions,
        steps: status.steps,
        series: status.series,
        series_refused: status.series_refused,
        memory_bytes: status.memory_bytes,
        training: TrainingView {
            backlog: status.training_backlog,
            fits: status.fits,
            lstm_updates: status.lstm_updates,
            drifts: status.drifts,
            requests: status.retrain_requests,
        },
        waiting_for: status.waiting_for,
        volumes_with_rhythm: status.volumes_with_rhythm,
        volumes_tracked: status.volumes,
        period_ms: status.period_ms,
        servers: outlook::busiest_first(status.servers),
        volumes: scores.volumes.into_iter().map(ScoreView::from).collect(),
        programs: scores.programs.into_iter().map(program).collect(),
    };
    context.output.one(&view)?;
    if context.output.format == Format::Table {
        top_rows(context, &view.servers, "servers with more headroom").await?;
        top_rows(context, &view.volumes, "with lower scores").await?;
        top_rows(context, &view.programs, "with lower scores").await?;
    }
    Ok(())
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct SettingsView {
    mode: String,
    interval_ms: u64,
    cooldown_ms: u64,
    probation_ms: u64,
    budget_bytes_per_day: u64,
    react_only: bool,
}

impl From<&rpc::PredictStatus> for SettingsView {
    fn from(status: &rpc::PredictStatus) -> Self {
        Self {
            mode: status.mode.clone(),
            interval_ms: status.interval_ms,
            cooldown_ms: status.cooldown_ms,
            probation_ms: status.probation_ms,
            budget_bytes_per_day: status.budget_bytes_per_day,
            react_only: status.react_only,
        }
    }
}

item! {
    "PredictSettings" for SettingsView, |self, sizes|
    name: self.mode;
    "MODE" => format!("{}{}", self.mode, if self.react_only { " (react only)" } else { "" }),
    "INTERVAL" => span(self.interval_ms),
    "COOLDOWN" => span(self.cooldown_ms),
    "PROBATION" => span(self.probation_ms),
    "BUDGET" => format!("{} per day", sizes.show(self.budget_bytes_per_day)),
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct StatusView {
    #[serde(flatten)]
    settings: SettingsView,
    upgraded: bool,
    budget_left_bytes: u64,
    copy_bytes_per_second: u64,
    pending_decisions: u32,
    steps: u64,
    series: u32,
    series_refused: u32,
    memory_bytes: u64,
    training: TrainingView,
    waiting_for: Vec<String>,
    volumes_with_rhythm: u32,
    volumes_tracked: u32,
    period_ms: Option<u64>,
    servers: Vec<ServerView>,
    volumes: Vec<ScoreView>,
    programs: Vec<ProgramView>,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct TrainingView {
    backlog: u32,
    fits: u64,
    lstm_updates: u64,
    drifts: u64,
    requests: u64,
}

impl Item for StatusView {
    const KIND: &'static str = "PredictStatus";
    const COLUMNS: &'static [&'static str] = &[
        "MODE",
        "INTERVAL",
        "COOLDOWN",
        "PROBATION",
        "BUDGET",
        "BUDGET LEFT",
        "COPY RATE",
        "PENDING",
        "SERIES",
        "TRAINING",
        "RHYTHMS",
        "PLANS FOR",
        "WAITING FOR",
    ];

    fn name(&self) -> String {
        self.settings.name()
    }

    fn cells(&self, sizes: Sizes) -> Vec<String> {
        let mut cells = self.settings.cells(sizes);
        if !self.upgraded {
            cells[0].push_str(" (inactive until `tidewater cluster upgrade finalize`)");
        }
        let TrainingView { backlog, fits, lstm_updates, drifts, .. } = self.training;
        let Self { series, series_refused, steps, .. } = self;
        let sentences = self.waiting_for.iter().map(|sentence| sentence.trim_end_matches('.'));
        let waiting_for = sentences.collect::<Vec<_>>().join("; ");
        let memory = sizes.show(self.memory_bytes);
        cells.extend([
            sizes.show(self.budget_left_bytes),
            format!("{}/s", sizes.show(self.copy_bytes_per_second)),
            self.pending_decisions.to_string(),
            format!("{series} in {memory} after {steps} intervals; {series_refused} over the memory limit"),
            format!("{fits} fits, {lstm_updates} LSTM updates, {drifts} drift alarms; {backlog} series waiting"),
            format!("found in {} of {}", self.volumes_with_rhythm, counted(self.volumes_tracked, "volume")),
            cell(self.period_ms.map(span)),
            if self.waiting_for.is_empty() { "nothing".to_owned() } else { cell(Some(waiting_for)) },
        ]);
        cells
    }
}

#[derive(Serialize)]
struct ProgramView {
    program: String,
    score: f32,
}

item! {
    "ProgramScore" for ProgramView, |self, _|
    name: self.program;
    "PROGRAM" => cell(Some(&self.program)),
    "AFFINITY" => format!("{:.0}", self.score),
}
