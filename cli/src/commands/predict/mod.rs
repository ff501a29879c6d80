//! The `predict` commands.

mod replay;
mod replay_html;

use crate::{commands::Context, failure::Failure};

#[derive(Debug, clap::Subcommand)]
pub(crate) enum Noun {
    /// Inspect and evaluate load prediction
    #[command(subcommand)]
    Predict(Verb),
}

#[derive(Debug, clap::Subcommand)]
pub(crate) enum Verb {
    /// Evaluate the forecasters and the planner on a recorded trace, without a cluster
    Replay(replay::Args),
}

#[allow(clippy::unused_async)]
pub(crate) async fn run(context: &Context, noun: Noun) -> Result<(), Failure> {
    match noun {
        Noun::Predict(Verb::Replay(args)) => replay::run(context.output, &args),
    }
}
