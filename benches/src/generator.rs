//! The load generator: workers that each keep one request in flight through the client library.

use std::{
    ops::Range,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use anyhow::Context as _;
use bytes::Bytes;
use hdrhistogram::Histogram;
use rand::{Rng, SeedableRng, rngs::StdRng};
use tidewater_client::{BlockDeviceExt as _, Volume};
use tidewater_proto::geometry::BLOCK_BYTES;
use tokio::{task::JoinSet, time::MissedTickBehavior};

/// Upper bound of the latency histogram, in microseconds.
const LATENCY_US_MAX: u64 = 60_000_000;
/// Significant digits of a latency.
const LATENCY_DIGITS: u8 = 3;

/// The requests of a load, described as in a fio job.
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

impl Mix {
    pub(crate) const fn random(
        name: &'static str,
        block_bytes: u32,
        depth: usize,
        read_ratio: f64,
    ) -> Self {
        Self { name, block_bytes, depth, read_ratio, sequential: false, hot: false }
    }

    /// Random requests of one block.
    pub(crate) const fn blocks(depth: usize, read_ratio: f64) -> Self {
        Self::random("random blocks", BLOCK_BYTES as u32, depth, read_ratio)
    }
}

/// A mix on one range of a volume. Clones share the position of a sequential mix.
#[derive(Clone)]
pub(crate) struct Generator {
    mix: Mix,
    range: Range<u64>,
    /// The least time between the starts of a worker's requests.
    pace: Option<Duration>,
    next_block: Arc<AtomicU64>,
}

impl Generator {
    pub(crate) fn new(mix: Mix, range: Range<u64>, pace: Option<Duration>) -> Self {
        Self { mix, range, pace, next_block: Arc::default() }
    }

    pub(crate) fn offset(&self, random: &mut StdRng) -> u64 {
        let block_bytes = u64::from(self.mix.block_bytes);
        let count = (self.range.end - self.range.start) / block_bytes;
        let block = if self.mix.sequential {
            self.next_block.fetch_add(1, Ordering::Relaxed) % count
        } else {
            random.random_range(0..count)
        };
        self.range.start + block * block_bytes
    }

    /// Runs one worker while `is_running` holds. `record` receives the start time of each completed request.
    pub(crate) async fn work(
        &self,
        volume: &Volume,
        seed: u64,
        is_running: impl Fn() -> bool,
        mut record: impl FnMut(Instant) -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        let mix = self.mix;
        let mut random = StdRng::seed_from_u64(seed);
        let mut data = vec![0; mix.block_bytes as usize];
        random.fill(&mut data[..]);
        let data = Bytes::from(data);
        let mut turns = self.pace.map(tokio::time::interval);
        if let Some(turns) = &mut turns {
            turns.set_missed_tick_behavior(MissedTickBehavior::Delay);
        }
        while is_running() {
            if let Some(turns) = &mut turns {
                turns.tick().await;
            }
            let offset = self.offset(&mut random);
            let is_read = random.random_bool(mix.read_ratio);
            let issued = Instant::now();
            let (kind, done) = if is_read {
                ("read", volume.read_at(offset, mix.block_bytes).await.map(drop))
            } else {
                ("write", volume.write_at(offset, data.clone()).await)
            };
            done.with_context(|| format!("cannot {kind} at offset {offset}"))?;
            record(issued)?;
        }
        Ok(())
    }
}

/// Writes the first `span_bytes` of a volume in order, so that reads find data.
pub(crate) async fn prefill(volume: &Volume, span_bytes: u64) -> anyhow::Result<()> {
    const MIB: usize = 1 << 20;
    for offset in (0..span_bytes).step_by(MIB) {
        volume.write_at(offset, vec![1; MIB]).await?;
    }
    Ok(())
}

pub(crate) fn histogram() -> Histogram<u64> {
    Histogram::new_with_max(LATENCY_US_MAX, LATENCY_DIGITS).expect("constants are valid")
}

/// Runs `mix` without pauses on the first `span_bytes` of a volume. Returns the latencies in microseconds.
pub(crate) async fn saturate(
    volume: &Volume,
    mix: Mix,
    span_bytes: u64,
    time: Duration,
    seed: u64,
) -> anyhow::Result<Histogram<u64>> {
    saturate_up_to(volume, mix, span_bytes, time, seed, u64::MAX).await
}

/// Like [`saturate`], but also stops after `requests`.
pub(crate) async fn saturate_up_to(
    volume: &Volume,
    mix: Mix,
    span_bytes: u64,
    time: Duration,
    seed: u64,
    requests: u64,
) -> anyhow::Result<Histogram<u64>> {
    let started = Arc::new(AtomicU64::new(0));
    let generator = Generator::new(mix, 0..span_bytes, None);
    let until = Instant::now() + time;
    let mut workers = JoinSet::new();
    for worker in 0..mix.depth as u64 {
        let generator = generator.clone();
        let volume = volume.clone();
        let started = started.clone();
        workers.spawn(async move {
            let mut latency_us = histogram();
            let record = |issued: Instant| {
                latency_us.saturating_record(issued.elapsed().as_micros() as u64);
                Ok(())
            };
            let is_running =
                || Instant::now() < until && started.fetch_add(1, Ordering::Relaxed) < requests;
            generator.work(&volume, seed ^ worker, is_running, record).await?;
            anyhow::Ok(latency_us)
        });
    }
    let mut latency_us = histogram();
    for worker in workers.join_all().await {
        latency_us.add(worker?)?;
    }
    Ok(latency_us)
}

/// The operations per second of [`saturate`]. Each call draws new offsets, so that it does not reread cached blocks.
pub(crate) async fn iops(
    volume: &Volume,
    mix: Mix,
    span_bytes: u64,
    time: Duration,
) -> anyhow::Result<f64> {
    let begun = Instant::now();
    let operations = saturate(volume, mix, span_bytes, time, rand::random()).await?.len();
    Ok(operations as f64 / begun.elapsed().as_secs_f64())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sequential_workers_share_one_position_within_the_range() {
        let mix = Mix { sequential: true, ..Mix::random("s", 1 << 20, 2, 1.0) };
        let generator = Generator::new(mix, 4 << 20..7 << 20, None);
        let mut random = StdRng::seed_from_u64(1);
        let workers = [generator.clone(), generator];
        let offsets = [0, 1, 1, 0].map(|worker| workers[worker].offset(&mut random) >> 20);
        assert_eq!(offsets, [4, 5, 6, 4]);
    }
}
