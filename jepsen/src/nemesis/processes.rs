//! Kills, pauses and restarts cluster processes.

use std::{
    collections::BTreeSet,
    thread,
    time::{Duration, Instant},
};

use tidewater_launcher::{ClusterError, Daemon};

use super::injector::{InjectError, Injector};
use crate::{
    disk::Keep,
    history::{Op, StoreOf},
};

/// Time between freezing the disks and killing the processes, during which unsynced writes accumulate.
const POWER_FADES: Duration = Duration::from_millis(10);
/// Number of failed starts after which a server's disk is replaced.
const STARTS_MAX: u32 = 4;
/// How long to keep restarting processes that exit while waiting for them to come up.
const UP_LIMIT: Duration = Duration::from_mins(2);

/// Whether a process is stopped, as the kernel says.
pub(super) fn is_suspended(pid: u32) -> bool {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat"));
    stat.is_ok_and(|text| text.rsplit(") ").next().is_some_and(|rest| rest.starts_with('T')))
}

/// The finding recorded for a server that exits on every start. Missing peers never cause that, so it is a
/// bug unless a fault damaged the disk.
fn given_up(daemon: Daemon, damaged: &BTreeSet<Daemon>) -> StoreOf {
    StoreOf {
        server: daemon.to_string(),
        damaged: damaged.contains(&daemon),
        findings: 1,
        first: "the server does not start".to_owned(),
    }
}

impl Injector<'_, '_> {
    /// Kills the processes and returns how many were running.
    pub(super) fn kill(&mut self, daemons: &[Daemon]) -> Result<u64, InjectError> {
        // Skip processes that have already exited.
        let running = daemons.iter().filter(|daemon| self.cluster.is_running(**daemon));
        let running: Vec<_> = running.copied().collect();
        running.iter().try_for_each(|daemon| self.cluster.kill(*daemon))?;
        Ok(running.len() as u64)
    }

    /// Cuts the power. Returns the number of unsynced sectors and name changes at risk.
    pub(super) fn cut_power(&mut self, daemons: &[Daemon], keep: Keep) -> Result<u64, InjectError> {
        self.disks_of(daemons).for_each(|(_, disk)| disk.freeze());
        thread::sleep(POWER_FADES);
        self.cluster.begin_kill(daemons)?;
        // A process blocked on disk I/O cannot exit until it gets a reply.
        self.disks_of(daemons).for_each(|(_, disk)| disk.let_go());
        self.kill(daemons)?;
        let mut undecided = 0;
        for (_, disk) in self.disks_of(daemons) {
            let lost = disk.cut(keep)?;
            undecided += lost.sectors + lost.kept + lost.names;
        }
        Ok(undecided)
    }

    /// Starts a process again, without waiting for it.
    pub(super) fn launch(&mut self, daemon: Daemon) -> Result<(), InjectError> {
        self.kill(&[daemon])?;
        match self.users.gateways.iter().find(|gateway| gateway.daemon == daemon) {
            Some(gateway) => gateway.starts_anew(),
            None => *self.starts.entry(daemon).or_default() += 1,
        }
        Ok(self.cluster.launch(daemon)?)
    }

    /// Restarts processes that exited on their own, such as a server with a failed disk or a gateway that
    /// could not reach the cluster.
    pub(super) fn restart_exited(&mut self) -> Result<(), InjectError> {
        let daemons: Vec<_> =
            self.cluster.daemons().filter(|daemon| !self.harmed.contains(daemon)).collect();
        for daemon in daemons {
            if !self.cluster.has_ended(daemon) {
                continue;
            }
            if self.starts.get(&daemon).is_some_and(|starts| *starts >= STARTS_MAX) {
                // Record the failure before wiping the disk destroys the evidence.
                let store = given_up(daemon, &self.damaged);
                self.recorder.nemesis(Op::Store, store.to_string());
                self.replace(daemon)?;
            } else {
                self.launch(daemon)?;
            }
        }
        Ok(())
    }

    /// Starts everything that does not run, and waits until all take part.
    pub(super) fn start_all(&mut self) -> Result<(), InjectError> {
        let daemons: Vec<_> = self.cluster.daemons().collect();
        let down = daemons.iter().filter(|daemon| !self.cluster.is_running(**daemon));
        let down: Vec<_> = down.copied().collect();
        down.into_iter().try_for_each(|daemon| self.launch(daemon))?;
        self.await_up(&daemons)?;
        self.starts.clear();
        Ok(())
    }

    /// Waits until the processes are up, restarting any that exit and counting their starts.
    pub(super) fn await_up(&mut self, daemons: &[Daemon]) -> Result<(), InjectError> {
        let until = Instant::now() + UP_LIMIT;
        loop {
            self.restart_exited()?;
            match daemons.iter().try_for_each(|daemon| self.cluster.await_up(*daemon)) {
                Err(ClusterError::Ended { .. }) if Instant::now() < until => {}
                result => return Ok(result?),
            }
        }
    }

    /// Whether the process is suspended by SIGSTOP.
    pub(super) fn is_stopped(&self, daemon: Daemon) -> bool {
        self.cluster.pid(daemon).is_ok_and(is_suspended)
    }

    pub(super) fn resume(&mut self, daemon: Daemon) -> Result<(), InjectError> {
        let is_there = self.cluster.is_running(daemon) && !self.cluster.has_ended(daemon);
        if is_there { Ok(self.cluster.resume(daemon)?) } else { Ok(()) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        checker::{Rank, stored},
        history::Event,
    };

    #[test]
    fn a_failed_server_start_is_a_violation_unless_a_fault_damaged_its_disk() {
        let daemon = Daemon::Chunkserver(0);
        let judge = |damaged: BTreeSet<Daemon>| {
            let store = given_up(daemon, &damaged);
            stored(&[Event::nemesis(1, Op::Store, store.to_string())]).rank()
        };
        assert_eq!(judge([Daemon::Meta(0)].into()), Rank::Invalid);
        assert_eq!(judge([daemon].into()), Rank::Unknown, "there is nothing to say of it");
    }
}
