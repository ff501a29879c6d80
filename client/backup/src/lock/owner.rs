//! Identifies the process that holds a lock, and tests whether it still runs.
//!
//! A wrong answer makes a command fail or wait. It never damages a backup.

use std::fs;

use rustix::{io::Errno, process};
use serde::{Deserialize, Serialize};

/// The content of a lock file.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Owner {
    pub(crate) host: String,
    /// The boot id and the pid namespace in which `pid` is valid, if known.
    pub(crate) scope: Option<String>,
    pub(crate) pid: i32,
    /// The process's start in clock ticks since the boot, which distinguishes it from a later one with the same pid.
    #[serde(default)]
    pub(crate) started: Option<u64>,
    /// A hash of the machine id, which stays the same across boots.
    #[serde(default)]
    pub(crate) machine: Option<String>,
    /// Whether the owner sends frequent heartbeats and announces its deletions. Earlier releases do neither.
    #[serde(default)]
    pub(crate) announces: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Liveness {
    Running,
    Exited,
    /// The host appears to have rebooted. A cloned machine looks the same.
    Rebooted,
    Unknown,
}

/// Whether a process is a zombie, and its start time.
fn stat(pid: &str) -> Option<(bool, u64)> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    let mut fields = stat.rsplit_once(')')?.1.split_whitespace();
    Some((fields.next()? == "Z", fields.nth(18)?.parse().ok()?))
}

impl Owner {
    pub(crate) fn current() -> Self {
        let boot = fs::read_to_string("/proc/sys/kernel/random/boot_id").ok();
        let scope = boot.zip(fs::read_link("/proc/self/ns/pid").ok());
        let machine = fs::read("/etc/machine-id").ok().filter(|id| id.len() >= 32);
        Self {
            host: rustix::system::uname().nodename().to_string_lossy().into_owned(),
            scope: scope.map(|(boot, pids)| format!("{} {}", boot.trim(), pids.display())),
            pid: std::process::id().cast_signed(),
            started: stat("self").map(|(_, started)| started),
            machine: machine.map(|id| blake3::hash(&id).to_hex()[..16].to_owned()),
            announces: true,
        }
    }

    fn boot(&self) -> Option<&str> {
        self.scope.as_deref()?.split(' ').next()
    }

    /// What the process `observer` can find out about this owner.
    pub(crate) fn liveness(&self, observer: &Self) -> Liveness {
        if self.scope.is_some() && self.scope == observer.scope {
            return self.local_liveness(observer);
        }
        let is_same_host = self.machine.is_some()
            && (&self.machine, &self.host) == (&observer.machine, &observer.host);
        match self.boot().zip(observer.boot()) {
            Some((then, now)) if is_same_host && then != now => Liveness::Rebooted,
            _ => Liveness::Unknown,
        }
    }

    fn local_liveness(&self, observer: &Self) -> Liveness {
        let Some(pid) = process::Pid::from_raw(self.pid.max(0)) else { return Liveness::Unknown };
        if process::test_kill_process(pid) == Err(Errno::SRCH) {
            return Liveness::Exited;
        }
        // /proc may belong to another pid namespace.
        let own = fs::read_link("/proc/self").ok();
        let is_own_proc = own.is_some_and(|own| own.to_str() == Some(&observer.pid.to_string()));
        match (stat(&self.pid.to_string()).filter(|_| is_own_proc), self.started) {
            (Some((true, _)), _) => Liveness::Exited,
            (Some((_, found)), Some(started)) if found == started => Liveness::Running,
            (Some(_), Some(_)) => Liveness::Exited,
            _ => Liveness::Unknown,
        }
    }
}
