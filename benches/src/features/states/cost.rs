//! The cost of a job or a command, from its start until the store is idle again.

use std::ops::Add;

use crate::{
    compare::{
        drain::{self, Until},
        usage::{Meter, Usage},
    },
    features::store::Store,
    fio::Job,
    machine::Probe,
};

#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(super) struct Cost {
    pub(super) seconds: f64,
    /// CPU time of the servers and the client.
    pub(super) cpu_seconds: f64,
    /// Bytes that all servers together wrote to disk.
    pub(super) disk_bytes: f64,
    /// Whether the store was still working when the benchmark stopped waiting.
    pub(super) is_unfinished: bool,
}

impl Cost {
    /// The cost of a job while it ran, without deferred work.
    pub(super) fn of_job(job: &Job, disk_bytes: f64) -> Self {
        Self {
            seconds: job.requests / job.iops,
            cpu_seconds: job.cpu() * job.requests / 1e3,
            disk_bytes,
            is_unfinished: false,
        }
    }
}

impl From<Usage> for Cost {
    fn from(usage: Usage) -> Self {
        Self {
            seconds: usage.seconds,
            cpu_seconds: usage.cpu_seconds,
            disk_bytes: usage.written_bytes,
            is_unfinished: false,
        }
    }
}

impl Add for Cost {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self {
            seconds: self.seconds + other.seconds,
            cpu_seconds: self.cpu_seconds + other.cpu_seconds,
            disk_bytes: self.disk_bytes + other.disk_bytes,
            is_unfinished: self.is_unfinished || other.is_unfinished,
        }
    }
}

/// Runs a management command, and waits for the work that it causes.
pub(super) fn command(store: &Store<'_>, words: &[&str], until: Until) -> anyhow::Result<Cost> {
    let probe = Probe::now(&[])?;
    let mut running = metered(store, || store.manage(words))?;
    // A store may move data in its command-line client.
    running.cpu_seconds += probe.exited_children_cpu_seconds()?;
    // The command may return before the servers have journaled its changes, so destaging must wait.
    let background = await_idle(store, until)?;
    Ok(running + background + deferred(store, Until::DRAINED)?)
}

/// Lets the store finish its deferred work, so that the next run does not pay for it.
pub(super) fn deferred(store: &Store<'_>, until: Until) -> anyhow::Result<Cost> {
    let destaging = metered(store, || store.destage())?;
    Ok(destaging + await_idle(store, until)?)
}

fn metered(store: &Store<'_>, action: impl FnOnce() -> anyhow::Result<()>) -> anyhow::Result<Cost> {
    let mut meter = Meter::start(&store.pids())?;
    action()?;
    Ok(meter.lap()?.into())
}

fn await_idle(store: &Store<'_>, until: Until) -> anyhow::Result<Cost> {
    let pids = store.pids();
    let mut entire_wait = Meter::start(&pids)?;
    let drain = drain::wait(&mut [Meter::start(&pids)?], until)?[0];
    Ok(Cost {
        seconds: drain.seconds_until_idle(),
        // Quiet windows add no CPU time, which is that of heartbeats. Their bytes count, so that slow work is not lost.
        cpu_seconds: drain.work.cpu_seconds,
        disk_bytes: entire_wait.lap()?.written_bytes,
        is_unfinished: drain.is_unfinished,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn job_is_charged_for_its_client_and_its_deferred_work() {
        let job =
            Job { iops: 500.0, requests: 2e3, cpu_servers: 1.0, cpu_fio: 0.5, ..Job::default() };
        let deferred =
            Cost { seconds: 1.0, cpu_seconds: 0.5, disk_bytes: 2.0, is_unfinished: true };
        let total = Cost { seconds: 5.0, cpu_seconds: 3.5, disk_bytes: 8.0, is_unfinished: true };
        assert_eq!(Cost::of_job(&job, 6.0) + deferred, total);
    }
}
