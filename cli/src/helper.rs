//! Entry points of the processes that `tidewater` starts for itself. They are not part of the command line.

use std::process::ExitCode;

use crate::mount::target::Target;

/// Mounts one volume and exits.
pub(crate) const MOUNT: &str = "__mount";
/// The first process of a supervised program's namespaces.
pub(crate) const INIT: &str = "__init";
/// An instance of the counter service that the demo runs.
pub(crate) const COUNTER: &str = "__counter";

/// Runs this process as a helper if its first argument names one. The second argument is its input.
pub(crate) fn run() -> Option<ExitCode> {
    let mut args = std::env::args_os().skip(1).map(|arg| arg.into_string().ok());
    let (role, plan) = (args.next()??, args.next()??);
    let work: fn(&str) -> anyhow::Result<()> = match &*role {
        MOUNT => |plan| serde_json::from_str::<Target>(plan)?.mount(),
        INIT => |plan| crate::supervisor::init::run(&serde_json::from_str(plan)?),
        COUNTER => crate::demo::counter::run,
        _ => return None,
    };
    let done = work(&plan).inspect_err(|error| eprintln!("{error:#}"));
    Some(if done.is_ok() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}
