//! The result of one store's turn on a job, and the charging of deferred work to it.
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

use super::{drain::Drain, gateway::GatewayUsage, usage::Usage};
use crate::fio::Job;

/// One run of a job on one store.
#[derive(Clone, Debug, Default)]
pub(super) struct Turn {
    /// Throughput and latency as fio reports them, excluding work that the store defers.
    pub(super) job: Job,
    /// Context switches of the servers while the job ran.
    pub(super) switches: f64,
    /// Present for a job that writes a set amount.
    pub(super) sustained: Option<Sustained>,
    /// Present if the job ran through a Tidewater gateway.
    pub(super) gateway: Option<GatewayUsage>,
}

/// The additional results of a job that writes a set amount.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Sustained {
    /// Bytes written, as a multiple of the store's write buffer.
    pub(super) multiple: f64,
    /// Whether the job hit its time limit before it had written enough to reach steady state.
    pub(super) is_cut_short: bool,
    /// See [`worst_windows`](super::smoothness::worst_windows).
    pub(super) worst_windows: [Option<f64>; 2],
    /// The work straight after the job.
    pub(super) drain: Usage,
    /// This turn's share of the work that the store did once it was idle.
    pub(super) idle: Usage,
    /// Whether the store was still working when the benchmark stopped waiting.
    pub(super) is_undrained: bool,
}

impl Turn {
    /// All work that the store did for this turn after the job had ended.
    pub(super) fn deferred(&self) -> Usage {
        let Sustained { mut drain, idle, .. } = self.sustained.unwrap_or_default();
        drain += idle;
        drain
    }

    /// The job's figures with deferred work included. Idle-time work costs CPU and disk bytes, but no throughput,
    /// because its duration reflects the store's pacing.
    pub(super) fn charged(&self) -> Job {
        let job = &self.job;
        let deferred = self.deferred();
        let seconds = job.requests / job.iops;
        let kept = self.sustained.map_or(1.0, |it| seconds / (seconds + it.drain.seconds));
        let more_kib = deferred.written_bytes / 1024.0 / job.writes.max(1.0);
        Job {
            iops: job.iops * kept,
            mbps: job.mbps * kept,
            cpu_servers: job.cpu_servers + 1e3 * deferred.cpu_seconds / job.requests.max(1.0),
            disk_kib_per_write: job.disk_kib_per_write.map(|kib| kib + more_kib),
            ..job.clone()
        }
    }

    pub(super) fn switches_per_request(&self) -> f64 {
        (self.switches + self.deferred().switches) / self.job.requests.max(1.0)
    }
}

/// Divides a store's idle-time work among the turns that caused it, in proportion to their writes.
pub(super) fn share_out(idle: Drain, turns: &mut [Turn]) {
    let writes: f64 = turns.iter().map(|turn| turn.job.writes).sum();
    for turn in turns {
        if let Some(sustained) = &mut turn.sustained {
            sustained.idle = idle.work.part(turn.job.writes / writes.max(1.0));
            sustained.is_undrained |= idle.is_unfinished;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn turn(writes: f64) -> Turn {
        let job = Job {
            iops: writes / 3.0,
            requests: writes,
            writes,
            cpu_servers: 0.125,
            disk_kib_per_write: Some(12.0),
            ..Job::default()
        };
        let drain =
            Usage { seconds: 1.0, cpu_seconds: 0.375, switches: 0.0, written_bytes: 3_072_000.0 };
        let sustained = Some(Sustained { drain, ..Sustained::default() });
        Turn { job, switches: 2.0 * writes, sustained, gateway: None }
    }

    #[test]
    fn deferred_work_is_charged_to_the_turns_that_caused_it() {
        let mut idle = Drain::default();
        idle.work =
            Usage { seconds: 40.0, cpu_seconds: 3.0, switches: 12e3, written_bytes: 49_152_000.0 };
        let mut turns = [turn(3_000.0), turn(9_000.0)];
        share_out(idle, &mut turns);
        let job = turns[0].charged();
        let figures = [job.iops, job.cpu_servers, turns[0].switches_per_request()];
        assert_eq!(figures.map(Some), [750.0, 0.5, 3.0].map(Some));
        assert_eq!(job.disk_kib_per_write, Some(12.0 + 1.0 + 4.0));
    }
}
