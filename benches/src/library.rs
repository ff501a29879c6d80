//! The jobs of `jobs.fio` through the client library, as a program would use it: many requests in flight on
//! one volume.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use anyhow::anyhow;
use hdrhistogram::Histogram;
use rand::{Rng, SeedableRng, rngs::StdRng};
use tidewater_client::{BlockDeviceExt, Cluster, Open, Volume};

use crate::{
    machine::{Probe, Used, memory_mib},
    number::{median, shown},
    targets::{Unit, target},
};

/// Upper bound of the latency histogram, in microseconds.
const LATENCY_US_MAX: u64 = 60_000_000;
/// Significant digits of a latency.
const LATENCY_DIGITS: u8 = 3;

/// The library equivalent of the fio job with the same name.
#[derive(Clone, Copy, Debug)]
pub struct Mix {
    /// Its name in tables.
    pub name: &'static str,
    /// Size in bytes of each request.
    pub block_bytes: u32,
    /// Requests in flight.
    pub depth: usize,
    /// Share of reads.
    pub read_ratio: f64,
    /// Whether offsets are sequential rather than random.
    pub sequential: bool,
    /// Whether the job stays in a small region that is read twice beforehand to warm the caches.
    pub hot: bool,
}

const HOT_BYTES: u64 = 128 << 20;
/// Request size for warming the caches.
const WARM_BYTES: u32 = 1 << 20;

const fn random(name: &'static str, block_bytes: u32, depth: usize, read_ratio: f64) -> Mix {
    Mix { name, block_bytes, depth, read_ratio, sequential: false, hot: false }
}

const fn sequential(name: &'static str, block_bytes: u32, depth: usize, read_ratio: f64) -> Mix {
    Mix { sequential: true, ..random(name, block_bytes, depth, read_ratio) }
}

/// Every job of `jobs.fio`.
pub const MIXES: [Mix; 9] = [
    random("randwrite-4k-qd1", 4096, 1, 0.0),
    random("randwrite-4k-qd32", 4096, 32, 0.0),
    Mix { hot: true, ..random("randread-4k-qd1-hot", 4096, 1, 1.0) },
    random("randread-4k-qd1", 4096, 1, 1.0),
    random("randread-4k-qd32", 4096, 32, 1.0),
    random("mixed7030-4k-qd32", 4096, 32, 0.7),
    sequential("seqwrite-1m-qd8", 1 << 20, 8, 0.0),
    sequential("seqread-1m-qd8", 1 << 20, 8, 1.0),
    random("randwrite-128k-qd16", 128 << 10, 16, 0.0),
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
        format!(
            "| {} | {} | {}-{} | {} | {p50} | {p99} | {p999} | {:.3} | {:.2}, {:.1} % | {} | {} |",
            self.mix.name,
            shown(middle),
            shown(least),
            shown(most),
            shown(mbps),
            median(of(|run| 1e3 * run.used.cpu() / run.operations.max(1) as f64)),
            median(of(|run| run.used.others_cores)),
            of(|run| run.used.steal_percent).into_iter().fold(0.0, f64::max),
            shown(of(|run| run.memory_mib).into_iter().fold(0.0, f64::max)),
            limit.map_or_else(|| "-".to_owned(), |limit| shown(speed / limit)),
        )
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
    let volume = Arc::new(cluster.volume(place.volume).open(options).await?);
    let span_bytes = if mix.hot { HOT_BYTES } else { place.span_bytes };
    if mix.hot {
        for offset in (0..HOT_BYTES).chain(0..HOT_BYTES).step_by(WARM_BYTES as usize) {
            volume.read_at(offset, WARM_BYTES).await?;
        }
    }
    let probe = Probe::now(&place.servers)?;
    let until = Instant::now() + time;
    let next = Arc::new(AtomicU64::new(0));
    let workers: Vec<_> = (0..mix.depth as u64)
        .map(|id| {
            let blocks = Blocks {
                mix,
                count: span_bytes / u64::from(mix.block_bytes),
                next: Arc::clone(&next),
            };
            tokio::spawn(work(Arc::clone(&volume), blocks, until, id))
        })
        .collect();
    let mut latency_us = histogram();
    for worker in workers {
        latency_us.add(worker.await??)?;
    }
    let used = probe.used()?;
    let memory_mib = memory_mib(&place.servers)?;
    let volume = Arc::try_unwrap(volume).map_err(|_| anyhow!("a worker kept the volume"))?;
    volume.close().await?;
    Ok(Run { operations: latency_us.len(), latency_us, used, memory_mib })
}

fn histogram() -> Histogram<u64> {
    Histogram::new_with_max(LATENCY_US_MAX, LATENCY_DIGITS).expect("constants are valid")
}

/// Generates a job's request offsets.
struct Blocks {
    mix: Mix,
    count: u64,
    /// Next block of a sequential job, shared by its workers.
    next: Arc<AtomicU64>,
}

impl Blocks {
    fn offset(&self, random: &mut StdRng) -> u64 {
        let block = if self.mix.sequential {
            self.next.fetch_add(1, Ordering::Relaxed) % self.count
        } else {
            random.random_range(0..self.count)
        };
        block * u64::from(self.mix.block_bytes)
    }
}

async fn work(
    volume: Arc<Volume>,
    blocks: Blocks,
    until: Instant,
    id: u64,
) -> anyhow::Result<Histogram<u64>> {
    let (mix, mut random) = (blocks.mix, StdRng::seed_from_u64(id));
    let mut data = vec![0; mix.block_bytes as usize];
    random.fill(&mut data[..]);
    let data = bytes::Bytes::from(data);
    let mut latency_us = histogram();
    loop {
        let offset = blocks.offset(&mut random);
        let read = random.random_bool(mix.read_ratio);
        let begun = Instant::now();
        if begun >= until {
            return Ok(latency_us);
        }
        if read {
            volume.read_at(offset, mix.block_bytes).await?;
        } else {
            volume.write_at(offset, data.clone()).await?;
        }
        latency_us.saturating_record(begun.elapsed().as_micros() as u64);
    }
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

    #[test]
    fn workers_of_a_sequential_job_share_one_way_through_the_blocks() {
        let mix = sequential("s", 1 << 20, 2, 1.0);
        let next = Arc::default();
        let of = || Blocks { mix, count: 3, next: Arc::clone(&next) };
        let (mut random, workers) = (StdRng::seed_from_u64(1), [of(), of()]);
        let offsets = [0, 1, 1, 0].map(|worker| workers[worker].offset(&mut random) >> 20);
        assert_eq!(offsets, [0, 1, 2, 0]);
    }
}
