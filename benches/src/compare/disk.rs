//! The most requests per second that a store with three replicas on this disk could serve without a cache.

use anyhow::Context as _;
use tidewater_launcher::ScratchDir;

use super::{
    Options, SERVERS,
    rows::{Kind, Row},
};
use crate::{
    fio::{Device, Job},
    number::median,
};

/// Longest run. A plain file defers no work, so a short run is enough.
const SECONDS_MAX: u64 = 2;

/// A filled file beside the stores' directories.
pub(super) struct Disk(Device);

impl Disk {
    pub(super) fn fill(options: &Options, scratch: &ScratchDir) -> anyhow::Result<Self> {
        let file = format!("--filename={}", scratch.path().join("disk").display());
        let device = Device {
            engine: vec!["--ioengine=libaio".to_owned(), file],
            variables: Vec::new(),
            bytes: options.prefill_bytes,
            servers: Vec::new(),
            scratch: scratch.path().to_path_buf(),
        };
        device.fill().context("cannot fill the file that measures the disk")?;
        Ok(Self(device))
    }

    /// Runs the job of `row` on the file. A job that writes runs once for each replica at the same time, durably.
    pub(super) fn limit(&self, row: Row, options: &Options) -> anyhow::Result<f64> {
        let writes = matches!(row.kind, Kind::LargeWrites { .. } | Kind::SmallWrites { .. });
        let more = if writes { format!("--sync=dsync --numjobs={SERVERS}") } else { String::new() };
        let run = |_| self.0.measure_with("disk", row.job, options.seconds.min(SECONDS_MAX), &more);
        let runs = (0..options.rounds).map(run).collect::<anyhow::Result<Vec<_>>>()?;
        Ok(median(runs.iter().map(replicated_iops)))
    }
}

fn replicated_iops(job: &Job) -> f64 {
    let write_share = job.writes / job.requests.max(1.0);
    job.iops / (1.0 + (SERVERS - 1) as f64 * write_share)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn write_counts_once_for_each_replica() {
        let job = |writes| Job { iops: 600.0, requests: 100.0, writes, ..Job::default() };
        assert_eq!([0.0, 50.0, 100.0].map(|it| replicated_iops(&job(it)) as u32), [600, 300, 200]);
    }
}
