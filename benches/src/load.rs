//! A small steady load through the client library: a writer and a reader on each segment, one
//! operation each at a time, with a pause between. Every completion is kept with its times.

use std::{
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering},
    },
    thread::{self, JoinHandle},
    time::{Duration, Instant},
};

use anyhow::{Context, anyhow, ensure};
use tidewater_client::{BlockDeviceExt as _, Cluster, Open, Volume};
use tidewater_proto::geometry::BLOCK_BYTES;

use crate::{
    gaps::{Done, Lane},
    generator::{Generator, Mix},
};

/// Interval between a lane's operations. Keeps the load below one core.
const PACE: Duration = Duration::from_millis(10);
/// Longer than any failover: an operation that fails ends the load.
const IO_TIMEOUT: Duration = Duration::from_mins(1);
/// Maximum number of uncollected completions, enough for several minutes.
const KEPT_MAX: usize = 1 << 20;

struct Shared {
    begun: Instant,
    stop: AtomicBool,
    /// Completions not yet collected by `Load::take`.
    done: Mutex<Vec<Done>>,
}

impl Shared {
    fn now_us(&self) -> u64 {
        self.begun.elapsed().as_micros() as u64
    }

    fn keep(&self, done: Done) -> anyhow::Result<()> {
        let mut kept = self.done.lock().expect("no panic while held");
        ensure!(kept.len() < KEPT_MAX, "{KEPT_MAX} completions were never collected");
        kept.push(done);
        Ok(())
    }
}

/// A running load.
pub struct Load {
    shared: Arc<Shared>,
    thread: JoinHandle<anyhow::Result<()>>,
}

impl Load {
    /// Opens the volume, writes once to each segment, and starts the load thread.
    ///
    /// # Errors
    ///
    /// Fails if the volume cannot be opened or written.
    pub fn start(
        endpoints: &[String],
        volume: &str,
        segments: u32,
        segment_bytes: u64,
    ) -> anyhow::Result<Self> {
        let shared = Arc::new(Shared {
            begun: Instant::now(),
            stop: AtomicBool::new(false),
            done: Mutex::default(),
        });
        let endpoints = endpoints.to_vec();
        let volume = volume.to_owned();
        let theirs = Arc::clone(&shared);
        let (ready, started) = std::sync::mpsc::sync_channel(1);
        let work = move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
            runtime.block_on(async {
                let volume = open(&endpoints, &volume, segments, segment_bytes).await?;
                ready.send(()).context("the thread that started the load has exited")?;
                go(volume, theirs, segments, segment_bytes).await
            })
        };
        let thread = thread::Builder::new().name("load".to_owned()).spawn(work)?;
        if started.recv().is_err() {
            return Err(ended(thread));
        }
        Ok(Self { shared, thread })
    }

    /// Microseconds since the load began.
    pub fn now_us(&self) -> u64 {
        self.shared.now_us()
    }

    /// Takes the operations completed since the last call, in no particular order.
    ///
    /// # Errors
    ///
    /// Fails if the load has ended.
    pub fn take(&self) -> anyhow::Result<Vec<Done>> {
        ensure!(!self.thread.is_finished(), "an operation of the load failed");
        Ok(std::mem::take(&mut *self.shared.done.lock().expect("no panic while held")))
    }

    /// Stops the load and detaches the volume.
    ///
    /// # Errors
    ///
    /// The operation that failed.
    pub fn finish(self) -> anyhow::Result<()> {
        self.shared.stop.store(true, Ordering::Relaxed);
        self.thread.join().map_err(|_| anyhow!("the load panicked"))?
    }
}

fn ended(thread: JoinHandle<anyhow::Result<()>>) -> anyhow::Error {
    match thread.join() {
        Ok(Err(error)) => error.context("the load did not start"),
        Ok(Ok(())) | Err(_) => anyhow!("the load did not start"),
    }
}

async fn open(
    endpoints: &[String],
    volume: &str,
    segments: u32,
    segment_bytes: u64,
) -> anyhow::Result<Volume> {
    let cluster = Cluster::connect(endpoints).await?;
    let options = Open::exclusive().take_over().io_timeout(IO_TIMEOUT);
    let volume = cluster.volume(volume).open(options).await?;
    for segment in 0..u64::from(segments) {
        volume.write_at(segment * segment_bytes, vec![1; BLOCK_BYTES as usize]).await?;
    }
    Ok(volume)
}

async fn go(
    volume: Volume,
    shared: Arc<Shared>,
    segments: u32,
    segment_bytes: u64,
) -> anyhow::Result<()> {
    let lanes =
        (0..segments).flat_map(|segment| [true, false].map(|writes| Lane { segment, writes }));
    let mut running = tokio::task::JoinSet::new();
    for lane in lanes {
        running.spawn(work(volume.clone(), Arc::clone(&shared), lane, segment_bytes));
    }
    while let Some(ended) = running.join_next().await {
        ended??;
    }
    volume.close().await?;
    Ok(())
}

async fn work(
    volume: Volume,
    shared: Arc<Shared>,
    lane: Lane,
    segment_bytes: u64,
) -> anyhow::Result<()> {
    let seed = u64::from(lane.segment) << 1 | u64::from(lane.writes);
    let start = u64::from(lane.segment) * segment_bytes;
    let mix = Mix::blocks(1, if lane.writes { 0.0 } else { 1.0 });
    let generator = Generator::new(mix, start..start + segment_bytes, Some(PACE));
    let record = |issued: Instant| {
        let issued_us = (issued - shared.begun).as_micros() as u64;
        shared.keep(Done { lane, issued_us, ended_us: shared.now_us() })
    };
    generator.work(&volume, seed, || !shared.stop.load(Ordering::Relaxed), record).await
}
