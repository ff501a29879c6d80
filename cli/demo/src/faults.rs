//! Kills processes under load and waits for the cluster to recover.

use std::time::{Duration, Instant};

use tidewater_base::failure::{Code, Failure};
use tidewater_launcher::{Cluster, Daemon};

use super::{deadline::Deadline, load::Load, report::Screen};

/// Undisturbed time before the first fault and after each recovery.
const QUIET: Duration = Duration::from_secs(3);
/// The demo fails if I/O takes longer to resume after a kill. Three times the usual time on two cores.
pub(super) const RESUME_LIMIT: Duration = Duration::from_secs(5);
/// Timeout for I/O to resume. Exceeds [`RESUME_LIMIT`] so that a late recovery can still be measured.
const RESUME_TIMEOUT: Duration = Duration::from_secs(20);
/// Timeout for regaining full redundancy, sized for a busy machine.
const HEAL_LIMIT: Duration = Duration::from_secs(40);
/// Minimum remaining time needed to start another fault.
const FAULT_TIME: Duration = Duration::from_secs(25);
/// Operations that must complete before I/O counts as resumed: several for each worker.
const RESUMED_OPERATIONS: u64 = 200;

/// An injected fault and its recovery times.
#[derive(Clone, Debug)]
pub(super) struct Fault {
    pub(super) what: String,
    /// Longest I/O stall after the kill.
    pub(super) stall: Duration,
    /// Time from the restart until redundancy was restored or the meta node caught up.
    pub(super) healed: Duration,
}

/// Injects faults into a cluster under load, within a deadline.
pub(super) struct FaultInjector<'a> {
    pub(super) cluster: &'a mut Cluster,
    pub(super) volume: u64,
    pub(super) load: &'a Load,
    pub(super) screen: &'a Screen,
    pub(super) deadline: Deadline,
}

impl FaultInjector<'_> {
    /// Kills a primary, the meta leader, then more primaries until `at_least` has passed, waiting for
    /// recovery each time. Completed faults remain in `faults` on error.
    pub(super) fn run(
        &mut self,
        at_least: Duration,
        faults: &mut Vec<Fault>,
    ) -> Result<(), Failure> {
        let end = Instant::now() + at_least;
        self.quiet()?;
        faults.push(self.kill_primary()?);
        self.quiet()?;
        faults.push(self.kill_leader()?);
        self.quiet()?;
        while Instant::now() < end && self.deadline.left() > FAULT_TIME {
            faults.push(self.kill_primary()?);
            self.quiet()?;
        }
        Ok(())
    }

    /// Lets the load run.
    fn quiet(&mut self) -> Result<(), Failure> {
        let load = self.load;
        let end = Instant::now() + QUIET;
        self.cluster.await_condition("the load", QUIET * 2, |_| {
            let over = load.tally().wrong.is_some() || Instant::now() >= end;
            if over { Ok(()) } else { Err("running".to_owned()) }
        })?;
        check(load)
    }

    fn kill_primary(&mut self) -> Result<Fault, Failure> {
        let none = || Failure::new(Code::Unhealthy, "no segment has a primary");
        let victim = self.cluster.busiest(self.volume)?.ok_or_else(none)?;
        let killed = self.kill(victim)?;
        let restarted = self.restart(victim)?;
        self.cluster.await_full_redundancy(self.volume, self.deadline.within(HEAL_LIMIT))?;
        self.ended(victim, "chunkserver", killed, restarted)
    }

    fn kill_leader(&mut self) -> Result<Fault, Failure> {
        let victim = self.cluster.await_leader()?;
        let killed = self.kill(victim)?;
        let leader = self.cluster.await_leader()?;
        self.screen.print_line(&format!("leader     {}", leader.name()));
        let restarted = self.restart(victim)?;
        self.cluster.await_caught_up(victim, self.deadline.within(HEAL_LIMIT))?;
        self.ended(victim, "meta leader", killed, restarted)
    }

    /// Kills `victim` and waits until every worker makes progress again.
    fn kill(&mut self, victim: Daemon) -> Result<Instant, Failure> {
        self.screen.print_line(&format!("kill -9    {} {}", victim.role(), victim.name()));
        let load = self.load;
        let before = load.tally();
        let killed = Instant::now();
        self.cluster.kill(victim)?;
        let limit = self.deadline.within(RESUME_TIMEOUT);
        self.cluster.await_condition("I/O to resume", limit, |_| {
            let now = load.tally();
            let done = now.reads + now.writes - before.reads - before.writes;
            if now.wrong.is_some() || load.stalled() == 0 && done >= RESUMED_OPERATIONS {
                return Ok(());
            }
            Err(format!("{done} operations since the kill, {} workers stalled", load.stalled()))
        })?;
        check(load)?;
        Ok(killed)
    }

    fn restart(&mut self, victim: Daemon) -> Result<Instant, Failure> {
        self.screen.print_line(&format!("restart    {}", victim.name()));
        let restarted = Instant::now();
        self.cluster.restart(victim)?;
        Ok(restarted)
    }

    fn ended(
        &self,
        victim: Daemon,
        role: &str,
        killed: Instant,
        restarted: Instant,
    ) -> Result<Fault, Failure> {
        check(self.load)?;
        let name = victim.name();
        let fault = Fault {
            what: format!("{name} ({role})"),
            stall: self.load.stall(killed, RESUME_LIMIT),
            healed: restarted.elapsed(),
        };
        self.screen.print_line(&format!(
            "healed     {name}: I/O resumed after {:.0} ms, recovered {:.1} s after its restart",
            fault.stall.as_secs_f64() * 1e3,
            fault.healed.as_secs_f64()
        ));
        Ok(fault)
    }
}

fn check(load: &Load) -> Result<(), Failure> {
    load.tally().wrong.map_or(Ok(()), |wrong| {
        Err(Failure::new(Code::Unhealthy, format!("the workload failed: {wrong}")))
    })
}
