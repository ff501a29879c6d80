//! `predict set`, `predict status` and `predict retrain`.

use clap::ValueEnum;
use serde::Serialize;
use tidewater_proto::rpc;

use super::{cell, show::ScoreView, span};
use crate::{
    commands::{Context, segment::actor},
    failure::Failure,
    output::{Format, Item, Sizes, line},
    units::{ByteSize, Span},
};

/// The number of volumes and programs in the table. JSON has all of them.
const ROWS_MAX: usize = 20;

#[derive(Debug, clap::Args)]
#[group(required = true, multiple = true)]
pub(crate) struct SetArgs {
    /// What happens to a recommended move
    #[arg(long, value_enum, ignore_case = true)]
    mode: Option<Mode>,
    /// Length of one step of the forecasts and the planner, 100ms to 1h (initially 5m)
    #[arg(long, value_name = "DURATION")]
    interval: Option<Span>,
    /// Minimum time between moves of one volume (initially 24 intervals)
    #[arg(long, value_name = "DURATION")]
    cooldown: Option<Span>,
    /// How long a move keeps the source replicas after the switch (initially 2 intervals)
    #[arg(long, value_name = "DURATION")]
    probation: Option<Span>,
    /// Bytes that the planner may copy per day (initially 4TiB)
    #[arg(long, value_name = "SIZE")]
    budget: Option<ByteSize>,
    /// Ignore forecasts and move only after sustained overload
    #[arg(long, value_name = "BOOL", num_args = 0..=1, default_missing_value = "true")]
    react_only: Option<bool>,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Mode {
    /// Do not plan; forecasts and scores continue
    Off,
    /// Record decisions and move nothing
    Shadow,
    /// Wait for `decision approve`
    Approve,
    /// Start the migration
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
        volumes: scores.volumes.into_iter().map(ScoreView::from).collect(),
        programs: scores.programs.into_iter().map(program).collect(),
    };
    context.output.one(&view)?;
    if context.output.format == Format::Table {
        top_rows(context, &view.volumes)?;
        top_rows(context, &view.programs)?;
    }
    Ok(())
}

fn top_rows(context: &Context, rows: &[impl Item]) -> Result<(), Failure> {
    if rows.is_empty() {
        return Ok(());
    }
    line("")?;
    context.output.list(&rows[..rows.len().min(ROWS_MAX)])?;
    match rows.len().saturating_sub(ROWS_MAX) {
        0 => Ok(()),
        more => line(&format!("and {more} more with lower scores; -o json lists all")),
    }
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

impl Item for SettingsView {
    const KIND: &'static str = "PredictSettings";
    const COLUMNS: &'static [&'static str] =
        &["MODE", "INTERVAL", "COOLDOWN", "PROBATION", "BUDGET"];

    fn name(&self) -> String {
        self.mode.clone()
    }

    fn cells(&self, sizes: Sizes) -> Vec<String> {
        vec![
            format!("{}{}", self.mode, if self.react_only { " (react only)" } else { "" }),
            span(self.interval_ms),
            span(self.cooldown_ms),
            span(self.probation_ms),
            format!("{} per day", sizes.show(self.budget_bytes_per_day)),
        ]
    }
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
        let memory = sizes.show(self.memory_bytes);
        cells.extend([
            sizes.show(self.budget_left_bytes),
            format!("{}/s", sizes.show(self.copy_bytes_per_second)),
            self.pending_decisions.to_string(),
            format!("{series} in {memory} after {steps} intervals; {series_refused} over the memory limit"),
            format!("{fits} fits, {lstm_updates} LSTM updates, {drifts} drift alarms; {backlog} series waiting"),
        ]);
        cells
    }
}

#[derive(Serialize)]
struct ProgramView {
    program: String,
    score: f32,
}

impl Item for ProgramView {
    const KIND: &'static str = "ProgramScore";
    const COLUMNS: &'static [&'static str] = &["PROGRAM", "SCORE"];

    fn name(&self) -> String {
        self.program.clone()
    }

    fn cells(&self, _: Sizes) -> Vec<String> {
        vec![cell(Some(&self.program)), format!("{:.0}", self.score)]
    }
}
