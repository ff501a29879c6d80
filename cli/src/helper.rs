//! Entry points of the processes that `tidewater` starts for itself. They are not part of the command line.

use std::{
    os::unix::process::CommandExt as _,
    process::{Command, ExitCode},
};

use tidewater_demo::counter;
use tidewater_launcher::PARENT_VARIABLE;

/// Starts this binary again, even if its file has been replaced.
pub(crate) fn command() -> Command {
    let mut command = Command::new("/proc/self/exe");
    command.arg0("tidewater").env_remove(PARENT_VARIABLE);
    command
}

/// Runs this process as a helper if its first argument names one. The second argument is its input.
pub(crate) fn run() -> Option<ExitCode> {
    let mut args = std::env::args_os().skip(1).map(|arg| arg.into_string().ok());
    let role = args.next()??;
    let plan = args.next()??;
    let done = if role == counter::ROLE {
        counter::run(&plan)
    } else {
        if role == tidewater_mount::SERVER_ROLE {
            crate::server::log::start_for_mount();
        }
        tidewater_mount::run_helper(&role, &plan)?.map_err(anyhow::Error::from)
    };
    let done = done.inspect_err(|error| eprintln!("{error:#}"));
    Some(if done.is_ok() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}
