//! The jobs of `jobs.fio` through the client library, as a program would use it: many requests in flight on
//! one volume.

use std::time::Duration;

use hdrhistogram::Histogram;
use tidewater_client::{BlockDeviceExt, Cluster, Open};

use crate::{
    generator::{histogram, saturate},
    machine::{Probe, Used, memory_mib},
    number::{median, shown},
    table::row,
    targets::{Unit, target},
};

pub use crate::generator::Mix;

const HOT_BYTES: u64 = 128 << 20;
/// Request size for warming the caches.
const WARM_BYTES: u32 = 1 << 20;

pub(crate) const fn sequential(
    name: &'static str,
    block_bytes: u32,
    depth: usize,
    read_ratio: f64,
) -> Mix {
    Mix { sequential: true, ..Mix::random(name, block_bytes, depth, read_ratio) }
}

/// Every job of `jobs.fio`.
pub const MIXES: [Mix; 9] = [
    Mix::random("randwrite-4k-qd1", 4096, 1, 0.0),
    Mix::random("randwrite-4k-qd32", 4096, 32, 0.0),
    Mix { hot: true, ..Mix::random("randread-4k-qd1-hot", 4096, 1, 1.0) },
    Mix::random("randread-4k-qd1", 4096, 1, 1.0),
    Mix::random("randread-4k-qd32", 4096, 32, 1.0),
    Mix::random("mixed7030-4k-qd32", 4096, 32, 0.7),
    sequential("seqwrite-1m-qd8", 1 << 20, 8, 0.0),
    sequential("seqread-1m-qd8", 1 << 20, 8, 1.0),
    Mix::random("randwrite-128k-qd16", 128 << 10, 16, 0.0),
];

/// Results of one run of a job.
#[derive(Debug)]
struct Run {
    operations: u64,
    /// Latency of each, microseconds.
    latency_us: Histogram<u64>,
    used: Used,
    /// Total server memory at the end of the run.
    memory_mib: f64,
}

impl Run {
    fn iops(&self) -> f64 {
        self.operations as f64 / self.used.time.as_secs_f64()
    }
}

/// Results of all runs of a job.
#[derive(Debug)]
pub struct Figures {
    mix: Mix,
    runs: Vec<Run>,
}

impl Figures {
    /// The job's name.
    pub fn name(&self) -> &'static str {
        self.mix.name
    }

    /// The median operations per second of the runs.
    pub fn iops(&self) -> f64 {
        median(self.runs.iter().map(Run::iops))
    }

    /// One line of a Markdown table: the medians of the runs, and percentiles over all operations. `limit` is the disk's, in
    /// the unit of the job's target.
    pub fn row(&self, limit: Option<f64>) -> String {
        let of = |value: fn(&Run) -> f64| self.runs.iter().map(value).collect::<Vec<_>>();
        let iops = of(Run::iops);
        let middle = median(iops.iter().copied());
        let (least, most) =
            iops.iter().fold((f64::INFINITY, 0.0_f64), |(a, b), &v| (a.min(v), b.max(v)));
        let mut all = histogram();
        for run in &self.runs {
            all.add(&run.latency_us).expect("one range");
        }
        let [p50, p99, p999] =
            [0.5, 0.99, 0.999].map(|share| shown(all.value_at_quantile(share) as f64));
        let mbps = middle * f64::from(self.mix.block_bytes) / 1e6;
        let speed = match target(self.mix.name).map(|target| target.unit) {
            Some(Unit::MegabytesPerSecond) => mbps,
            Some(Unit::Iops) | None => middle,
        };
        row![
            self.mix.name,
            shown(middle),
            format!("{}-{}", shown(least), shown(most)),
            shown(mbps),
            p50,
            p99,
            p999,
            format!("{:.3}", median(of(|run| 1e3 * run.used.cpu() / run.operations.max(1) as f64))),
            format!(
                "{:.2}, {:.1} %",
                median(of(|run| run.used.others_cores)),
                of(|run| run.used.steal_percent).into_iter().fold(0.0, f64::max)
            ),
            shown(of(|run| run.memory_mib).into_iter().fold(0.0, f64::max)),
            limit.map_or_else(|| "-".to_owned(), |limit| shown(speed / limit))
        ]
    }
}

/// The cluster and volume that a job runs against.
#[derive(Clone, Debug)]
pub struct Place {
    /// Meta nodes.
    pub endpoints: Vec<String>,
    /// The volume.
    pub volume: &'static str,
    /// The job accesses only this many bytes at the start of the volume.
    pub span_bytes: u64,
    /// Processes whose CPU counts.
    pub servers: Vec<u32>,
}

/// Runs `mix` `repeat` times for `time`.
///
/// # Errors
///
/// The first request that fails.
pub async fn measure(
    place: &Place,
    mix: Mix,
    repeat: u32,
    time: Duration,
) -> anyhow::Result<Figures> {
    let mut runs = Vec::new();
    for _ in 0..repeat {
        let run = run(place, mix, time).await?;
        eprintln!("library {}: {} IOPS", mix.name, shown(run.iops()));
        runs.push(run);
    }
    Ok(Figures { mix, runs })
}

async fn run(place: &Place, mix: Mix, time: Duration) -> anyhow::Result<Run> {
    let cluster = Cluster::connect(&place.endpoints).await?;
    let options = Open::exclusive().take_over();
    let volume = cluster.volume(place.volume).open(options).await?;
    let span_bytes = if mix.hot { HOT_BYTES } else { place.span_bytes };
    if mix.hot {
        for offset in (0..HOT_BYTES).chain(0..HOT_BYTES).step_by(WARM_BYTES as usize) {
            volume.read_at(offset, WARM_BYTES).await?;
        }
    }
    let probe = Probe::now(&place.servers)?;
    let latency_us = saturate(&volume, mix, span_bytes, time, 0).await?;
    let used = probe.used()?;
    let memory_mib = memory_mib(&place.servers)?;
    volume.close().await?;
    Ok(Run { operations: latency_us.len(), latency_us, used, memory_mib })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::targets::{SUSTAINED, TARGETS};

    #[test]
    fn the_library_does_every_job_that_is_done_over_nbd() {
        let mixes: Vec<_> = MIXES.iter().map(|mix| mix.name).collect();
        let jobs = TARGETS.iter().map(|target| target.job).filter(|job| *job != SUSTAINED);
        assert_eq!(mixes, jobs.collect::<Vec<_>>());
    }
}
