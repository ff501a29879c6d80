//! Runs the `tidewater` binary, and interrupts it on request.

use std::{
    collections::BTreeMap,
    fs::{self, File},
    path::{Path, PathBuf},
    process::{Command, Stdio},
    thread,
    time::{Duration, Instant},
};

use anyhow::Context as _;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use tidewater_launcher::{PARENT_VARIABLE, binary};

use super::{Fault, STUCK_AFTER};
use crate::{
    history::{Managed, Op},
    recorder::Recorder,
    workload::RunContext,
};

const POLL_INTERVAL: Duration = Duration::from_millis(2);
/// Exit code of a Rust panic.
const PANICKED: i32 = 101;
pub(super) const NOT_FOUND: i32 = 3;

/// A signal for a command that is still running.
#[derive(Clone, Copy, Debug)]
pub(super) struct Interruption {
    pub(super) signal: Signal,
    /// The delay, as a fraction of the time that the same command last took.
    pub(super) fraction: f64,
}

pub(super) struct Reply {
    /// `None` if a signal ended the command.
    pub(super) code: Option<i32>,
    pub(super) output: Value,
    /// The command line and its result.
    pub(super) text: String,
}

impl Reply {
    pub(super) fn is_ok(&self) -> bool {
        self.code == Some(0)
    }
}

pub(super) struct Cli<'a> {
    recorder: &'a Recorder,
    endpoints: String,
    /// Holds the command's output and the backup repository.
    directory: PathBuf,
    /// The latest duration of each command that succeeded, by its first two words.
    durations: BTreeMap<String, Duration>,
}

impl<'a> Cli<'a> {
    pub(super) fn new(context: &RunContext<'a>, directory: &Path) -> anyhow::Result<Self> {
        fs::create_dir_all(directory).with_context(|| directory.display().to_string())?;
        Ok(Self {
            recorder: context.recorder,
            endpoints: context.endpoints.join(","),
            directory: directory.to_path_buf(),
            durations: BTreeMap::new(),
        })
    }

    pub(super) fn note(&self, note: &Managed) {
        self.recorder.nemesis(Op::Manage, note.to_string());
    }

    /// Runs a command that changes the cluster, and records it.
    pub(super) fn run(&mut self, line: &str, cut: Option<Interruption>) -> Result<Reply, Fault> {
        let verb = line.split(' ').take(2).collect::<Vec<_>>().join(" ");
        // A command that has not succeeded yet is assumed to be as slow as the slowest.
        let usual = self.durations.get(&verb).or_else(|| self.durations.values().max());
        let signal = cut.zip(usual).map(|(cut, usual)| (cut.signal, usual.mul_f64(cut.fraction)));
        let began = Instant::now();
        let (reply, was_signalled) = self.execute(line, signal)?;
        if reply.is_ok() {
            self.durations.insert(verb, began.elapsed());
        }
        let note = if was_signalled { Managed::Interrupted } else { Managed::Ran };
        self.note(&note(reply.text.clone()));
        Ok(reply)
    }

    /// Runs a command that changes nothing.
    pub(super) fn query(&self, line: &str) -> Result<Reply, Fault> {
        Ok(self.execute(line, None)?.0)
    }

    /// The items that a list command prints.
    pub(super) fn list(&self, line: &str) -> Result<Vec<Value>, Fault> {
        let reply = self.query(line)?;
        reply.output["items"].as_array().cloned().ok_or(Fault::NotYet(reply.text))
    }

    /// The object that a show command prints, if it exists.
    pub(super) fn show(&self, line: &str) -> Result<Option<Value>, Fault> {
        let reply = self.query(line)?;
        match reply.code {
            Some(0) => Ok(Some(reply.output)),
            Some(NOT_FOUND) => Ok(None),
            _ => Err(Fault::NotYet(reply.text)),
        }
    }

    /// Returns the reply, and whether the signal was sent.
    fn execute(
        &self,
        line: &str,
        mut signal: Option<(Signal, Duration)>,
    ) -> Result<(Reply, bool), Fault> {
        let [output, errors] = ["stdout", "stderr"].map(|name| self.directory.join(name));
        let mut child = Command::new(binary().map_err(anyhow::Error::from)?)
            .args(line.split(' '))
            .args(["-o", "json", "--yes", "--endpoint", &self.endpoints])
            .env("TIDEWATER_BACKUP_REPO", self.directory.join("backups"))
            .env(PARENT_VARIABLE, std::process::id().to_string())
            .stdin(Stdio::null())
            .stdout(File::create(&output)?)
            .stderr(File::create(&errors)?)
            .spawn()?;
        let began = Instant::now();
        let mut sent = None;
        let status = loop {
            if let Some(status) = child.try_wait()? {
                break status;
            }
            if let Some((signal, delay)) = signal.take_if(|(_, delay)| began.elapsed() >= *delay) {
                kill_process(Pid::from_child(&child), signal).map_err(std::io::Error::from)?;
                sent = Some(format!(", signal {} after {delay:.0?}", signal.as_raw()));
            }
            if began.elapsed() > STUCK_AFTER {
                child.kill()?;
                child.wait()?;
                return Err(Fault::Violation(format!(
                    "`{line}` hangs{}",
                    sent.unwrap_or_default()
                )));
            }
            thread::sleep(POLL_INTERVAL);
        };
        let errors = String::from_utf8_lossy(&fs::read(errors)?).trim().to_owned();
        let text = format!("`{line}`{}: {status} {errors}", sent.as_deref().unwrap_or_default());
        if status.code() == Some(PANICKED) {
            return Err(Fault::Violation(text));
        }
        let output = serde_json::from_slice(&fs::read(output)?).unwrap_or_default();
        Ok((Reply { code: status.code(), output, text }, sent.is_some()))
    }
}
