//! The gateway's part of a run, and the table of each store's rates and costs with their ranges.

use super::{turn::Turn, usage::disk_read_bytes};
use crate::{
    fio::Job,
    machine::{Probe, memory_mib},
    number::median_with_range,
    table::{
        self,
        Column::{Left, Right},
        row,
    },
};

/// The meaning of the columns.
pub(super) const NOTE: &str = "Medians and ranges of the rounds. *Read directly* is the bytes that the gateway \
    itself read from the disk, relative to the bytes that the job read.";

/// The resources that the gateway used during one run.
#[derive(Clone, Copy, Debug)]
pub(super) struct GatewayUsage {
    cpu_seconds: f64,
    /// Resident at the end of the run.
    memory_mib: f64,
    /// Counted by the kernel, because the chunkservers learn of direct reads only after a delay.
    disk_read_bytes: u64,
}

/// The gateway's counters at the start of a run.
pub(super) struct GatewayMeter {
    pid: u32,
    cpu: Probe,
    disk_read_bytes: u64,
}

impl GatewayMeter {
    pub(super) fn start(pid: u32) -> anyhow::Result<Self> {
        Ok(Self { pid, cpu: Probe::now(&[pid])?, disk_read_bytes: disk_read_bytes(pid)? })
    }

    pub(super) fn finish(self) -> anyhow::Result<GatewayUsage> {
        Ok(GatewayUsage {
            cpu_seconds: self.cpu.used()?.servers[&self.pid],
            memory_mib: memory_mib(&[self.pid])?,
            disk_read_bytes: disk_read_bytes(self.pid)?.saturating_sub(self.disk_read_bytes),
        })
    }
}

pub(super) fn header() -> String {
    table::header(&[
        Left("job"),
        Left("store"),
        Right("IOPS"),
        Right("CPU with client (us per request)"),
        Right("gateway's CPU (us per request)"),
        Right("gateway's memory (MiB)"),
        Right("read directly (%)"),
    ])
}

/// The row for the turns of one store.
pub(super) fn line(title: &str, store: &str, turns: &[Turn]) -> String {
    let gateways = || turns.iter().filter_map(|turn| Some((turn.gateway?, &turn.job)));
    row![
        title,
        store,
        median_with_range(turns.iter().map(|turn| turn.charged().iops)),
        median_with_range(turns.iter().map(|turn| turn.charged().cpu() * 1e3)),
        median_with_range(gateways().map(|(used, job)| used.cpu_seconds * 1e6 / job.requests)),
        median_with_range(gateways().map(|(used, _)| used.memory_mib)),
        median_with_range(gateways().filter_map(|(used, job)| direct_percent(used, job))),
    ]
}

/// `None` for a job without reads.
fn direct_percent(used: GatewayUsage, job: &Job) -> Option<f64> {
    let request_bytes = job.mbps * 1e6 / job.iops;
    let read_bytes = (job.requests - job.writes) * request_bytes;
    (read_bytes > 0.0).then(|| 100.0 * used.disk_read_bytes as f64 / read_bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn line_of(writes: f64, gateway: Option<GatewayUsage>) -> String {
        let job = Job {
            iops: 500.0,
            mbps: 2.048,
            requests: 1_000.0,
            writes,
            cpu_servers: 0.05,
            cpu_fio: 0.01,
            ..Job::default()
        };
        line("job", "store", &[Turn { job, gateway, ..Turn::default() }])
    }

    #[test]
    fn direct_share_counts_only_the_reads_of_a_job() {
        let used =
            GatewayUsage { cpu_seconds: 0.02, memory_mib: 30.0, disk_read_bytes: 350 * 4096 };
        assert_eq!(line_of(300.0, Some(used)), "| job | store | 500 | 60.0 | 20.0 | 30.0 | 50.0 |");
        assert_eq!(line_of(1_000.0, Some(used)), "| job | store | 500 | 60.0 | 20.0 | 30.0 | |");
    }

    #[test]
    fn store_without_a_gateway_has_only_totals() {
        assert_eq!(line_of(0.0, None), "| job | store | 500 | 60.0 | | | |");
    }
}
