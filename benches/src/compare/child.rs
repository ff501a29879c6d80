//! Child processes that are killed on drop, and by the kernel if the benchmark is killed.
#![allow(unsafe_code, reason = "a hook runs between fork and exec")]

use std::{
    fs::{self, File},
    os::unix::process::CommandExt as _,
    path::{Path, PathBuf},
    process::{self, Command, ExitStatus, Stdio},
    time::Duration,
};

use anyhow::{Context, bail, ensure};
use rustix::process::{Pid, Signal, kill_process_group, set_parent_process_death_signal};
use tidewater_launcher::wait_until;

/// Number of log lines included in an error.
const TAIL_LINES: usize = 20;

/// A running process and its process group.
#[derive(Debug)]
pub(super) struct Child {
    process: process::Child,
    program: String,
    log: PathBuf,
}

impl Child {
    /// Starts `command` with its output in `log`. The calling thread must outlive the child, because the kernel
    /// ties the death signal to that thread.
    pub(super) fn start(command: &mut Command, log: &Path) -> anyhow::Result<Self> {
        let file = create(log)?;
        Self::spawn(command.stdout(file.try_clone()?).stderr(file), log)
    }

    fn spawn(command: &mut Command, log: &Path) -> anyhow::Result<Self> {
        let program = command.get_program().to_string_lossy().into_owned();
        // SAFETY: the closure makes one system call, and neither allocates nor takes a lock.
        unsafe {
            command.pre_exec(|| Ok(set_parent_process_death_signal(Some(Signal::KILL))?));
        }
        // With its own group, the child does not receive the terminal's Ctrl-C.
        let process = command.stdin(Stdio::null()).process_group(0).spawn();
        let process = process.with_context(|| format!("cannot start {program}"))?;
        Ok(Self { process, program, log: log.to_path_buf() })
    }

    pub(super) fn pid(&self) -> u32 {
        self.process.id()
    }

    /// Fails if the process has exited.
    pub(super) fn check_running(&mut self) -> anyhow::Result<()> {
        match self.process.try_wait()? {
            Some(status) => bail!(self.failure(status)),
            None => Ok(()),
        }
    }

    fn failure(&self, status: ExitStatus) -> String {
        let log = fs::read(&self.log).unwrap_or_default();
        let log = String::from_utf8_lossy(&log);
        let lines: Vec<_> = log.lines().collect();
        let tail = lines[lines.len().saturating_sub(TAIL_LINES)..].join("\n");
        format!("{} ended with {status}:\n{tail}", self.program)
    }
}

impl Drop for Child {
    fn drop(&mut self) {
        // Once the process is reaped, its id may belong to another.
        if matches!(self.process.try_wait(), Ok(None)) {
            let killed = kill_process_group(Pid::from_child(&self.process), Signal::KILL);
            if let Err(error) = killed.map_err(Into::into).and_then(|()| self.process.wait()) {
                eprintln!("cannot kill {}: {error}", self.program);
            }
        }
    }
}

fn create(path: &Path) -> anyhow::Result<File> {
    File::create(path).with_context(|| path.display().to_string())
}

/// Runs `command` for at most `limit` and returns its standard output, which passes through a file in `scratch`.
pub(super) fn output(
    command: &mut Command,
    scratch: &Path,
    limit: Duration,
) -> anyhow::Result<String> {
    let out = scratch.join("command.out");
    let log = scratch.join("command.log");
    let mut child = Child::spawn(command.stdout(create(&out)?).stderr(create(&log)?), &log)?;
    let what = format!("{} to exit", child.program);
    let status = wait_until(&what, limit, || {
        child.process.try_wait().transpose().ok_or_else(|| "still running".to_owned())
    })??;
    ensure!(status.success(), child.failure(status));
    Ok(fs::read_to_string(&out)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shell(script: &str, limit: Duration) -> anyhow::Result<String> {
        let scratch = tempfile::tempdir()?;
        output(Command::new("sh").args(["-c", script]), scratch.path(), limit)
    }

    #[test]
    fn a_command_returns_its_output_or_its_error_message() {
        let limit = Duration::from_mins(1);
        assert_eq!(shell("echo out; echo noise >&2", limit).expect("succeeds"), "out\n");
        let error = shell("echo broken >&2; exit 3", limit).expect_err("fails").to_string();
        assert!(error.contains("broken") && error.contains('3'), "{error}");
        assert!(shell("sleep 600", Duration::ZERO).is_err(), "times out");
    }

    #[test]
    fn dropping_a_child_kills_its_process() {
        let scratch = tempfile::tempdir().expect("a directory");
        let log = scratch.path().join("log");
        let mut child = Child::start(Command::new("sleep").arg("600"), &log).expect("starts");
        child.check_running().expect("runs");
        let entry = PathBuf::from(format!("/proc/{}", child.pid()));
        drop(child);
        assert!(!entry.exists());
    }
}
