//! Starts the processes of `tidewater up`, restarts those that exit and stops them in order.

use std::{
    collections::BTreeMap,
    os::unix::process::ExitStatusExt as _,
    path::{Path, PathBuf},
    thread,
    time::{Duration, Instant},
};

use rustix::process::Signal;
use tidewater_base::{failure::Failure, process::DEFAULT_LOG_FILTER};

use super::names::{config_path, name};
use crate::{ClusterError, Daemon, Process, binary, is_interrupted, wait_until};

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Minimum time between two starts of a process.
const RESTART_INTERVAL: Duration = Duration::from_secs(3);
/// Start-up timeout of each stage. Recovering a large data directory takes most of it.
const START_LIMIT: Duration = Duration::from_mins(5);
/// Longer than the gateway's own timeout for flushing and detaching.
const STOP_LIMIT: Duration = Duration::from_mins(1);
/// A larger log is emptied, after its contents are copied to a file that ends in `.1`.
const LOG_BYTES_MAX: u64 = 32 << 20;

pub(super) struct Supervisor {
    directory: PathBuf,
    /// Each process, or `None` after it has exited, with the time of its last start.
    processes: BTreeMap<Daemon, (Option<Process>, Instant)>,
}

impl Supervisor {
    pub(super) fn new(directory: &Path) -> Self {
        Self { directory: directory.to_path_buf(), processes: BTreeMap::new() }
    }

    fn log(&self, daemon: Daemon) -> PathBuf {
        self.directory.join(format!("{}.log", name(daemon)))
    }

    pub(super) fn start(&mut self, daemon: Daemon) -> Result<(), Failure> {
        self.processes.insert(daemon, (None, Instant::now()));
        let config = self.directory.join(config_path(daemon));
        let config = config.to_string_lossy();
        let mut args = vec![daemon.role(), "run", "--config", &config];
        if matches!(daemon, Daemon::Gateway(_)) {
            // Reclaims the attachments that a crash left behind. With the default instance id, it would also
            // fence other gateways on this machine.
            args.extend(["--take-over=own", "--instance=up"]);
        }
        let filter = std::env::var("RUST_LOG").unwrap_or_else(|_| DEFAULT_LOG_FILTER.to_owned());
        let process =
            Process::start(&binary()?, daemon, &args, &self.log(daemon), &filter, &[], None)?;
        self.processes.insert(daemon, (Some(process), Instant::now()));
        Ok(())
    }

    /// Stops one process for good.
    pub(super) fn remove(&mut self, daemon: Daemon) -> Result<(), Failure> {
        let Some((Some(mut process), _)) = self.processes.remove(&daemon) else { return Ok(()) };
        if process.check().is_ok() {
            process.signal(Signal::TERM)?;
            process.await_exit(STOP_LIMIT)?;
        }
        Ok(())
    }

    /// Waits for a condition, which is given the chunkservers that have exited. Fails early if more than
    /// `spare` of them have, or any other process.
    pub(super) fn wait<T>(
        &mut self,
        what: &str,
        spare: usize,
        mut look: impl FnMut(&[Daemon]) -> Result<T, String>,
    ) -> Result<T, Failure> {
        let waited = wait_until(what, START_LIMIT, || {
            let mut exited = Vec::new();
            for (&daemon, (process, _)) in &mut self.processes {
                let Some(Err(ended)) = process.as_mut().map(Process::check) else { continue };
                if exited.len() == spare || !matches!(daemon, Daemon::Chunkserver(_)) {
                    return Ok(Err(with_name(daemon, ended)));
                }
                exited.push(daemon);
            }
            look(&exited).map(Ok)
        });
        waited?
    }

    /// Restarts processes that exit, until SIGINT or SIGTERM arrives.
    pub(super) fn supervise(&mut self) {
        let daemons: Vec<_> = self.processes.keys().copied().collect();
        while !is_interrupted() {
            for &daemon in &daemons {
                if let Err(error) = self.tend(daemon) {
                    eprintln!("{error}");
                }
            }
            thread::sleep(POLL_INTERVAL);
        }
    }

    fn tend(&mut self, daemon: Daemon) -> Result<(), Failure> {
        let log = self.log(daemon);
        let (process, started) = self.processes.get_mut(&daemon).expect("started before");
        match process.as_mut().map(Process::check) {
            Some(Ok(())) => limit_log(&log),
            Some(Err(error)) => {
                *process = None;
                let name = name(daemon);
                let why = exit_reason(&error);
                eprintln!("{name} exited and will be restarted: {why}; see {}", log.display());
            }
            None if started.elapsed() >= RESTART_INTERVAL => self.start(daemon)?,
            None => {}
        }
        Ok(())
    }

    /// Stops the gateway first, so that it can flush and detach, and the meta node last. The chunkservers stop
    /// together, or each would leave its replica sets to the others.
    pub(super) fn stop(self) -> Result<(), Failure> {
        let running = self.processes.into_iter().filter_map(|(daemon, (process, _))| {
            let mut process = process?;
            process.check().is_ok().then_some((daemon, process))
        });
        let mut running: Vec<_> = running.collect();
        let mut result = Ok(());
        while let Some(role) = running.last().map(|(daemon, _)| daemon.role()) {
            let stage: Vec<_> =
                running.extract_if(.., |(daemon, _)| daemon.role() == role).collect();
            for (_, process) in &stage {
                result = result.and(process.signal(Signal::TERM));
            }
            for (_, process) in stage {
                result = result.and(process.await_exit(STOP_LIMIT));
            }
        }
        Ok(result?)
    }
}

/// Reports an exit under the name of the process's files.
fn with_name(daemon: Daemon, error: ClusterError) -> Failure {
    let mut failure = Failure::from(error);
    failure.message = failure.message.replacen(&daemon.to_string(), &name(daemon), 1);
    failure
}

/// The exit status, with the server's last error or panic unless it was stopped from outside.
fn exit_reason(error: &ClusterError) -> String {
    let ClusterError::Ended { status, log, .. } = error else { return error.to_string() };
    let has_failed = status.signal().map_or(!status.success(), |s| s == Signal::ABORT.as_raw());
    let lines: Vec<_> = log.lines().collect();
    let message = lines.iter().enumerate().rev().find_map(|(at, line)| {
        let panic = lines.get(at + 1).copied().filter(|_| line.contains("panicked at"));
        line.strip_prefix("error: ").or(panic).or_else(|| Some(line.split_once(" ERROR ")?.1))
    });
    match message.filter(|_| has_failed) {
        Some(message) => format!("{message} ({status})"),
        None => status.to_string(),
    }
}

/// Rotates by copying, because the server keeps the file open. Logging is best effort, so errors are ignored.
fn limit_log(log: &Path) {
    if log.metadata().is_ok_and(|metadata| metadata.len() > LOG_BYTES_MAX) {
        drop(std::fs::copy(log, log.with_extension("log.1")));
        drop(std::fs::write(log, ""));
    }
}
