//! The faults of sick hosts that take several steps: starvation, an election with slow syncs, and a second failure.

use std::time::Duration;

use tidewater_client::rpc;
use tidewater_launcher::{Daemon, wait_until};

use super::{
    Starvation,
    fault_kind::On,
    injector::{InjectError, Injector},
    plan::Fault,
};
use crate::replicas::{primary, segments};

/// A starved process runs for a twentieth of the time. Each stop is shorter than the time after which a server is dead.
const STOPPED: Duration = Duration::from_millis(760);
const RUNNING: Duration = Duration::from_millis(40);
/// How long a second failure waits for a recovery to begin. A set cannot recover without a meta leader.
pub(crate) const RECOVERY_LIMIT: Duration = Duration::from_secs(5);
/// How long the leader may take to answer `health`.
const HEALTH_LIMIT: Duration = Duration::from_secs(10);
/// In the description of a lasting fault's end, precedes the codes that `health` reported just before.
pub(crate) const FINDINGS: &str = "; health: ";

impl Injector<'_, '_> {
    /// Lists the codes of the present findings, for the description of a fault's end.
    pub(super) fn findings(&self) -> String {
        let report = wait_until("a health report", HEALTH_LIMIT, || {
            let asked = self.cluster.control().get_health(rpc::Empty {});
            self.cluster.block_on(asked).map_err(|error| error.to_string())
        });
        let groups = report.map(|report| report.groups).unwrap_or_default();
        let codes: Vec<_> = groups.into_iter().map(|group| group.code).collect();
        format!("{FINDINGS}{}", codes.join(" "))
    }

    /// Starves the target of `fault`, if it runs.
    pub(super) fn starve(
        &self,
        fault: &Fault,
        daemons: &[Daemon],
    ) -> Result<Option<Starvation>, InjectError> {
        let begin = |pid| Starvation::begin(pid, STOPPED, RUNNING);
        if fault.on == On::Client {
            return Ok(self.users.clients.one(fault.pick, |child| begin(child.id()))?);
        }
        Ok(Some(begin(self.cluster.pid(daemons[0])?)?))
    }

    /// Kills and starts the meta leader, if there is one, so that the meta nodes must elect another.
    pub(super) fn restart_leader(&mut self) -> Result<(), InjectError> {
        self.cluster.leader().map_or(Ok(()), |leader| self.launch(leader))
    }

    /// Kills all `chunkservers` but the first two, because a set recovers only if it has a spare. Once a set recovers, kills
    /// its survivor, and starts the others again. Returns the number of survivors killed.
    pub(super) fn fail_twice(&mut self, chunkservers: &[Daemon]) -> Result<u64, InjectError> {
        let away = &chunkservers[2..];
        self.cluster.begin_kill(away)?;
        self.kill(away)?;
        let is_recovering = |segment: &&rpc::Segment| {
            segment.recovery.as_ref().is_some_and(|recovery| recovery.holds_requests)
        };
        let survivor = wait_until("a recovery", RECOVERY_LIMIT, || {
            let segments = segments(self.cluster).map_err(|error| error.to_string())?;
            let server = segments.iter().find(is_recovering).and_then(primary);
            let daemon = self.cluster.daemon_of(server.ok_or("no set recovers")?);
            daemon.map_err(|error| error.to_string())?.ok_or_else(|| "unknown server".to_owned())
        });
        let killed = self.kill(survivor.ok().as_slice())?;
        away.iter().try_for_each(|daemon| self.launch(*daemon))?;
        Ok(killed)
    }

    pub(super) fn start_killed(&mut self, daemons: &[Daemon]) -> Result<(), InjectError> {
        let mut killed = daemons.to_vec();
        killed.retain(|daemon| !self.cluster.is_running(*daemon));
        killed.into_iter().try_for_each(|daemon| self.launch(daemon))
    }
}
