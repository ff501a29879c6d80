//! The arguments of `tidewater demo`, and the commands that it suggests at the end.

use std::{any::Any, env, path::PathBuf};

use anyhow::Context as _;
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
    /// Round-trip time that the zones scenario adds between zones, from 500us to 20ms [default: 1ms]
    #[arg(long, value_name = "TIME", conflicts_with = "serve")]
    link_delay: Option<Span>,
}

pub(crate) fn run(args: DemoArgs) -> Result<(), Failure> {
    let DemoArgs { serve, scenario, trace, size, dir, seconds, seed, link_delay } = args;
    let options = Options { trace, size, dir, seconds, seed, start_console };
    if serve {
        return tidewater_demo::serve(&options, line);
    }
    // Resolve the path first: a rebuild during the demo would unlink the running executable.
    let tidewater = own_command()?;
    tidewater_demo::run_with_link_delay(scenario, &options, link_delay)?;
    line(&format!(
        r"
Next, start a cluster that keeps its data:

    {tidewater} up --dir tidewater-data

When it is ready, store data in a new volume from another terminal, and read it back:

    echo 'Hello, Tidewater' | {tidewater} volume import - hello --expect-size 17B --size 16MiB
    {tidewater} volume export hello - | tr -d '\0'
    {tidewater} volume list"
    ))
}

/// The shell word that runs this executable: `tidewater` if `PATH` resolves to it, or else its quoted path.
fn own_command() -> anyhow::Result<String> {
    const NAME: &str = "tidewater";
    let own = env::current_exe().context("cannot find the path of the running executable")?;
    let path = env::var_os("PATH").unwrap_or_default();
    let found = env::split_paths(&path).map(|entry| entry.join(NAME)).find(|file| file.is_file());
    // A relative entry of `PATH` may resolve differently in another terminal.
    let is_on_path = found.is_some_and(|file| {
        file.is_absolute() && file.canonicalize().is_ok_and(|real| real == own)
    });
    Ok(if is_on_path {
        NAME.to_owned()
    } else {
        tidewater_proto::shell::quoted(&own.to_string_lossy())
    })
}

fn start_console(endpoints: &[String]) -> Result<(String, Box<dyn Any>), Failure> {
    let console = Embedded::start(endpoints, ([127, 0, 0, 1], 0).into())?;
    Ok((console.url(), Box::new(console)))
}
