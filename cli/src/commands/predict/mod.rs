//! Placeholder for the top-level predict commands.
#![allow(clippy::unused_async)]

use crate::{commands::Context, failure::Failure};

#[derive(Debug, clap::Subcommand)]
pub(crate) enum Noun {}

pub(crate) async fn run(_context: &Context, noun: Noun) -> Result<(), Failure> {
    match noun {}
}
