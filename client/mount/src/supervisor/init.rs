//! Process 1 of a supervised program's PID, mount and IPC namespaces.
//!
//! It mounts the volumes, runs the program and its check, and exchanges JSON lines with the agent over the
//! socket on its standard output. When it exits, the kernel kills every process and releases every mount in the
//! namespaces. It exits with the agent.
#![allow(unsafe_code, reason = "signals every process of the namespace")]

use std::{
    io::{self, BufRead as _, BufReader, Write as _},
    os::{
        fd::AsFd as _,
        unix::{net::UnixStream, process::CommandExt as _},
    },
    process::{Command, Stdio},
    time::{Duration, Instant},
};

use rustix::{
    mount::{MountFlags, MountPropagationFlags, UnmountFlags},
    process::{Pid, Signal, WaitOptions, WaitStatus},
};
use serde::{Deserialize, Serialize};

use crate::{
    control::retry_while_busy,
    error::{Context as _, Error, Result},
    sys::{set_io_flusher, unshare},
    target::{Target, unmount},
};

const TICK: Duration = Duration::from_millis(20);
/// Interval between checks until one has passed.
const STARTUP_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct InitPlan {
    pub(super) targets: Vec<Target>,
    /// The name of each target's volume.
    pub(super) volumes: Vec<String>,
    pub(super) command: Vec<String>,
    pub(super) stop_signal: i32,
    pub(super) check: Option<String>,
    pub(super) check_interval: Duration,
    pub(super) check_timeout: Duration,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Order {
    Start,
    Kill,
    /// Signals the program, waits for it, unmounts and exits.
    Stop,
}

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Event {
    Checked {
        passed: bool,
    },
    /// The program has ended, and every process that it started is gone.
    Exited(String),
    Unmounted,
    Failed(String),
}

pub(crate) fn run(plan: &InitPlan) -> Result<()> {
    // Anywhere else, `kill(-1)` would reach the whole machine.
    let is_isolated =
        rustix::process::getpid() == Pid::INIT && rustix::process::getppid().is_none();
    if !is_isolated {
        return Err(Error::Helper("this helper runs only in its own PID namespace".to_owned()));
    }
    rustix::process::set_parent_process_death_signal(Some(Signal::KILL))?;
    let agent = UnixStream::from(io::stdout().as_fd().try_clone_to_owned()?);
    agent.set_read_timeout(Some(TICK))?;
    let mut init = Init {
        plan,
        agent: &agent,
        program: None,
        check: None,
        next_check: Instant::now(),
        passed: false,
    };
    let last = init.serve().map_or_else(|e| Event::Failed(e.with_causes()), |()| Event::Unmounted);
    init.emit(&last)
}

struct Init<'a> {
    plan: &'a InitPlan,
    agent: &'a UnixStream,
    program: Option<Pid>,
    /// The running check and its deadline.
    check: Option<(Pid, Instant)>,
    next_check: Instant,
    passed: bool,
}

impl Init<'_> {
    fn emit(&mut self, event: &Event) -> Result<()> {
        Ok(self.agent.write_all(
            (serde_json::to_string(event).map_err(io::Error::from)? + "\n").as_bytes(),
        )?)
    }

    fn serve(&mut self) -> Result<()> {
        set_io_flusher(false);
        unshare(libc::CLONE_NEWNS | libc::CLONE_NEWIPC).context("create namespaces")?;
        rustix::mount::mount_change(
            "/",
            MountPropagationFlags::DOWNSTREAM | MountPropagationFlags::REC,
        )?;
        let flags = MountFlags::NOSUID | MountFlags::NODEV | MountFlags::NOEXEC;
        rustix::mount::mount("proc", "/proc", "proc", flags, None).context("mount /proc")?;
        let mounts = self.plan.targets.iter().zip(&self.plan.volumes);
        for (target, volume) in mounts.clone() {
            target.mount(true).map_err(|error| Error::Helper(error.explain("mount", volume)))?;
        }

        let mut orders = BufReader::new(self.agent);
        let mut line = String::new();
        let mut stopping = false;
        while !stopping || self.program.is_some() {
            match orders.read_line(&mut line) {
                Ok(0) => return Err(Error::Helper("the agent has exited".to_owned())),
                Ok(_) => match serde_json::from_str(&std::mem::take(&mut line))
                    .map_err(io::Error::from)?
                {
                    Order::Start => {
                        self.program = Some(spawn(&self.plan.command)?);
                        self.next_check = Instant::now();
                        self.passed = false;
                    }
                    Order::Kill => self.signal(libc::SIGKILL),
                    Order::Stop => {
                        stopping = true;
                        self.signal(self.plan.stop_signal);
                    }
                },
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                Err(error) => return Err(error.into()),
            }
            self.reap()?;
            if !stopping {
                self.run_check()?;
            }
        }
        for (Target { source, usage }, volume) in mounts.rev() {
            let Some(directory) = &usage.directory else { continue };
            retry_while_busy(source, || unmount(directory, UnmountFlags::empty()))
                .map_err(|error| Error::Helper(error.explain("unmount", volume)))?;
        }
        Ok(())
    }

    fn signal(&self, signal: i32) {
        if let Some((program, signal)) = self.program.zip(Signal::from_named_raw(signal)) {
            // The program may have exited already.
            let _ = rustix::process::kill_process(program, signal);
        }
    }

    fn reap(&mut self) -> Result<()> {
        while let Ok(Some((pid, status))) = rustix::process::wait(WaitOptions::NOHANG) {
            if self.check.is_some_and(|(check, _)| check == pid) {
                let passed = status.exit_status() == Some(0);
                self.passed |= passed;
                let interval =
                    if self.passed { self.plan.check_interval } else { STARTUP_INTERVAL };
                self.check = None;
                self.next_check = Instant::now() + interval;
                self.emit(&Event::Checked { passed })?;
            } else if self.program == Some(pid) {
                // A restart must not overlap with a process of the previous run that can still write.
                // SAFETY: `kill` takes no pointers, and `run` has confined -1 to this namespace.
                unsafe { libc::kill(-1, libc::SIGKILL) };
                while rustix::process::wait(WaitOptions::empty()).err()
                    != Some(rustix::io::Errno::CHILD)
                {}
                self.program = None;
                self.check = None;
                self.emit(&Event::Exited(describe(status)))?;
            }
        }
        Ok(())
    }

    fn run_check(&mut self) -> Result<()> {
        let now = Instant::now();
        match (self.check, &self.plan.check) {
            (Some((check, deadline)), _) if now >= deadline => {
                let _ = rustix::process::kill_process_group(check, Signal::KILL);
            }
            (None, Some(script)) if self.program.is_some() && now >= self.next_check => {
                let mut shell = Command::new("/bin/sh");
                shell
                    .args(["-c", script])
                    .stdin(Stdio::null())
                    .stdout(Stdio::null())
                    .stderr(Stdio::null());
                let check = shell.process_group(0).spawn().map_err(Error::running("the check"))?;
                self.check = Some((Pid::from_child(&check), now + self.plan.check_timeout));
            }
            _ => {}
        }
        Ok(())
    }
}

/// Starts the program with both of its outputs on the agent's standard error.
fn spawn(command: &[String]) -> Result<Pid> {
    let (name, args) =
        command.split_first().ok_or_else(|| Error::Helper("no command".to_owned()))?;
    let mut command = Command::new(name);
    let child = command.args(args).stdin(Stdio::null()).stdout(io::stderr()).spawn();
    Ok(Pid::from_child(&child.map_err(Error::running(name))?))
}

fn describe(status: WaitStatus) -> String {
    match status.terminating_signal() {
        Some(signal) => format!("the program was killed by signal {signal}"),
        None => format!("the program exited with code {}", status.exit_status().unwrap_or(-1)),
    }
}
