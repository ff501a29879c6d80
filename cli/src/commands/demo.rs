//! The arguments of `tidewater demo`.

use std::{any::Any, path::PathBuf};

use tidewater_demo::{Options, Scenario};

use crate::{
    console::Embedded,
    failure::Failure,
    output::line,
    units::{ByteSize, Span},
};

#[derive(Debug, clap::Args)]
pub(crate) struct DemoArgs {
    /// Print an NBD URI and serve until interrupted, without load or faults
    #[arg(long)]
    serve: bool,
    /// What to demonstrate [default: read prediction and then fleet; fleet with --trace; faults with --size or --seconds]
    #[arg(long, value_enum, conflicts_with = "serve")]
    scenario: Option<Scenario>,
    /// Take the load of the fleet or predict scenario from a series CSV, or the reads of the tiering scenario from a
    /// block trace, as read by `predict replay`
    #[arg(long, value_name = "FILE", conflicts_with_all = ["serve", "size", "seconds"])]
    trace: Option<PathBuf>,
    /// Size of the volume (default 1GiB, with --serve 8GiB)
    #[arg(long)]
    size: Option<ByteSize>,
    /// Parent directory for the data; must be on a disk (default TMPDIR)
    #[arg(long)]
    dir: Option<PathBuf>,
    /// Minimum duration of the workload, up to 60s; recovery may take longer [default: 30s]
    #[arg(long, conflicts_with = "serve")]
    seconds: Option<Span>,
    /// Random seed for the workload
    #[arg(long, conflicts_with = "serve")]
    seed: Option<u64>,
}

pub(crate) fn run(args: DemoArgs) -> Result<(), Failure> {
    let DemoArgs { serve, scenario, trace, size, dir, seconds, seed } = args;
    let options = Options { trace, size, dir, seconds, seed, start_console };
    if serve {
        tidewater_demo::serve(&options, line)
    } else {
        tidewater_demo::run(scenario, &options)
    }
}

fn start_console(endpoints: &[String]) -> Result<(String, Box<dyn Any>), Failure> {
    let console = Embedded::start(endpoints, ([127, 0, 0, 1], 0).into())?;
    Ok((console.url(), Box::new(console)))
}
