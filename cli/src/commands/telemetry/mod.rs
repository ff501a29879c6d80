//! Commands that show load, profile programs and manage service level objectives.

mod agent;
mod metrics;
pub(crate) mod profile;
mod slo;
mod top;

use crate::{commands::Context, failure::Failure};

#[derive(Debug, clap::Subcommand)]
pub(crate) enum Noun {
    /// Manage service level objectives
    #[command(subcommand)]
    Slo(slo::Verb),
    /// Show the present load, busiest first
    Top(top::Args),
    /// Read the history of load and resource use
    #[command(subcommand)]
    Metrics(metrics::Verb),
    /// Report the CPU, memory and network use of a program instance
    Agent(agent::Agent),
}

pub(crate) async fn run(context: &Context, noun: Noun) -> Result<(), Failure> {
    match noun {
        Noun::Slo(verb) => slo::run(context, verb).await,
        Noun::Top(args) => top::run(context, args).await,
        Noun::Metrics(verb) => metrics::run(context, verb).await,
        Noun::Agent(args) => agent::run(context, args).await,
    }
}

/// Formats a table cell that may have no value.
fn cell<T>(value: Option<T>, show: impl FnOnce(T) -> String) -> String {
    value.map_or_else(|| "-".to_owned(), show)
}

fn seconds(micros: u64) -> f64 {
    micros as f64 / 1e6
}

fn milliseconds(seconds: f64) -> String {
    format!("{:.2}ms", seconds * 1e3)
}
