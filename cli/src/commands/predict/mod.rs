//! `tidewater predict`, `tidewater decision` and `tidewater explain`.

mod decision;
mod explain;
mod locality;
mod models;
mod outlook;
mod replay;
mod replay_html;
mod replay_input;
mod report;
mod show;
mod space;
mod status;

use std::time::Duration;

use serde::Serialize;
use tidewater_proto::rpc;

pub(crate) use self::locality::LocalityView;
pub(super) use self::show::show_hold;
use crate::{
    commands::Context,
    failure::Failure,
    output::{Item, escaped, line, or_dash},
    units::Span,
};

/// The most rows of a table that accompanies a command's main result. JSON has all of them.
const ROWS_MAX: usize = 20;

#[derive(Debug, clap::Subcommand)]
pub(crate) enum Noun {
    /// Configure the planner, and inspect and evaluate its forecasts
    #[command(subcommand)]
    Predict(Verb),
    /// List, approve and veto the planner's decisions
    #[command(subcommand)]
    Decision(decision::Verb),
    /// Show why the planner acted as it did
    #[command(subcommand)]
    Explain(explain::Verb),
}

#[derive(Debug, clap::Subcommand)]
pub(crate) enum Verb {
    /// Change the planner's settings; the others keep their values
    Set(status::SetArgs),
    /// Show the settings, what the planner knows about each server and volume, and what it is waiting for
    Status,
    /// Sum up the last days: overloads prevented, bytes moved and the highest forecast load
    Report(report::Args),
    /// Chart a volume's load and its forecast, and explain its Data Affinity Score
    Show(show::Args),
    /// Show which model leads each series, and its error
    Models(models::Args),
    /// Compare the models over all series
    Accuracy(models::Args),
    /// Show how fast servers, tiers and the cluster fill, and when they will be full
    Space,
    /// Let the planner bring a volume's data near to the host that reads it, as it does by default
    Follow {
        /// Name of the volume
        volume: String,
        /// Instead of changing the setting, move all of the data now, whatever the planner's mode, cooldown and budget
        #[arg(long)]
        now: bool,
    },
    /// Keep a volume's data in place when its program moves; overload still moves it
    Unfollow {
        /// Name of the volume
        volume: String,
    },
    /// Train every model again, within the usual CPU limit
    Retrain,
    /// Evaluate the forecasters and the planner on a recorded trace, without a cluster
    Replay(replay::Args),
}

pub(crate) async fn run(context: &Context, noun: Noun) -> Result<(), Failure> {
    match noun {
        Noun::Predict(Verb::Set(args)) => status::set(context, &args).await,
        Noun::Predict(Verb::Status) => status::show(context).await,
        Noun::Predict(Verb::Report(args)) => report::run(context, &args).await,
        Noun::Predict(Verb::Show(args)) => show::run(context, args).await,
        Noun::Predict(Verb::Models(args)) => models::leaders(context, args).await,
        Noun::Predict(Verb::Accuracy(args)) => models::accuracy(context, args).await,
        Noun::Predict(Verb::Space) => space::run(context).await,
        Noun::Predict(Verb::Follow { volume, now: true }) => {
            locality::follow_now(context, volume).await
        }
        Noun::Predict(Verb::Follow { volume, now: false }) => {
            status::follow(context, volume, true).await
        }
        Noun::Predict(Verb::Unfollow { volume }) => status::follow(context, volume, false).await,
        Noun::Predict(Verb::Retrain) => status::retrain(context).await,
        Noun::Predict(Verb::Replay(args)) => replay::run(context.output, &args),
        Noun::Decision(verb) => decision::run(context, verb).await,
        Noun::Explain(verb) => explain::run(context, verb).await,
    }
}

fn span(ms: u64) -> String {
    Span(Duration::from_millis(ms)).to_string()
}

fn percent(fraction: f64) -> String {
    format!("{:.0}%", 100.0 * fraction)
}

/// The suffix of a figure that may rest on an assumption.
fn mark(is_assumed: bool) -> &'static str {
    if is_assumed { " (assumed)" } else { "" }
}

/// Prints a blank line and the first rows, if there are any. `rest` describes the rows that are left out.
async fn top_rows(context: &Context, rows: &[impl Item], rest: &str) -> Result<(), Failure> {
    if rows.is_empty() {
        return Ok(());
    }
    line("")?;
    context.list_with_hosts(&rows[..rows.len().min(ROWS_MAX)]).await?;
    match rows.len().saturating_sub(ROWS_MAX) {
        0 => Ok(()),
        more => line(&format!("and {more} more {rest}; -o json lists all")),
    }
}

/// A table cell. Control characters in a name are escaped, and an absent value is a dash.
fn cell(value: Option<impl ToString>) -> String {
    escaped(&or_dash(value))
}

/// The Data Affinity Score and its terms.
#[derive(Serialize)]
struct AffinityView {
    score: f32,
    heat: f32,
    fit: f32,
    persistence: f32,
    locality: f32,
    resources: f32,
}

impl From<Option<rpc::AffinityScore>> for AffinityView {
    fn from(affinity: Option<rpc::AffinityScore>) -> Self {
        let rpc::AffinityScore { score, heat, fit, persistence, locality, resources } =
            affinity.unwrap_or_default();
        Self { score, heat, fit, persistence, locality, resources }
    }
}

impl AffinityView {
    fn describe(&self) -> String {
        let Self { score, heat, fit, persistence, locality, resources } = self;
        format!(
            "{score:.0} (heat {heat:.2}, fit {fit:.2}, persistence {persistence:.2}, locality {locality:.2}, \
             resources {resources:.2})"
        )
    }
}

/// The forecast for the interval that ends at `time_ms`.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct BandView {
    time_ms: u64,
    p20: f32,
    p50: f32,
    p90: f32,
}

impl From<&rpc::ForecastPoint> for BandView {
    fn from(&rpc::ForecastPoint { time_ms, p20, p50, p90, .. }: &rpc::ForecastPoint) -> Self {
        Self { time_ms, p20, p50, p90 }
    }
}
