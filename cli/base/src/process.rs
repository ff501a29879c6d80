//! The runtime, the stop signals and the parent of a `tidewater` process.

use std::env;

use rustix::process::{Pid, Signal};
use tokio::{
    runtime::Runtime,
    signal::unix::{SignalKind, signal},
};

use crate::failure::Failure;

/// Hides openraft's warnings, which are routine during elections and peer failures.
pub const DEFAULT_LOG_FILTER: &str = "info,openraft=error";
/// Environment variable that passes the launcher's pid to its children; see [`follow_parent`].
pub const PARENT_VARIABLE: &str = "TIDEWATER_PARENT";

/// In a child of the launcher: asks the kernel for SIGKILL when the launcher ends, however it ends.
pub fn follow_parent() {
    let Some(parent) = env::var(PARENT_VARIABLE).ok().and_then(|text| text.parse::<i32>().ok())
    else {
        return;
    };
    let asked = rustix::process::set_parent_process_death_signal(Some(Signal::KILL));
    // The launcher may have ended before the request.
    let alive = rustix::process::getppid().map(Pid::as_raw_nonzero).map(std::num::NonZero::get);
    if asked.is_err() || alive != Some(parent) {
        eprintln!("exiting because the parent process has exited");
        std::process::exit(1);
    }
}

/// Creates a single-threaded runtime with I/O and timers.
pub fn runtime() -> Result<Runtime, Failure> {
    let built = tokio::runtime::Builder::new_current_thread().enable_all().build();
    Ok(built.map_err(anyhow::Error::from)?)
}

/// Resolves at SIGINT or SIGTERM.
///
/// # Errors
///
/// Fails if the signal handlers cannot be installed.
pub fn stop_signal() -> Result<impl Future<Output = ()> + Send, Failure> {
    let mut interrupt = signal(SignalKind::interrupt()).map_err(anyhow::Error::from)?;
    let mut terminate = signal(SignalKind::terminate()).map_err(anyhow::Error::from)?;
    Ok(async move {
        tokio::select! {
            _ = interrupt.recv() => {}
            _ = terminate.recv() => {}
        }
    })
}
