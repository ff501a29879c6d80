//! A paced load that checks every read.
//!
//! Most requests read the volume's table, which never changes. They are too long for the chunkserver's block cache,
//! so each one reaches the device. The others write and read back blocks of a log at the end of the volume.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::{Duration, Instant, SystemTime},
};

use anyhow::Context as _;
use bytes::Bytes;
use futures::future::try_join_all;
use rand::{Rng, RngCore, SeedableRng, rngs::StdRng};
use tidewater_base::failure::Failure;
use tidewater_client::{BlockDeviceExt as _, Open, Volume};
use tidewater_proto::numeric::{Rank, percentile};
use tokio::{runtime::Runtime, sync::mpsc, task::JoinHandle};

use super::{Program, Spec, VOLUME_BYTES};
use crate::{
    pattern::BLOCK_BYTES,
    verifier::{Block, Verifier},
};

const CHUNK: usize = 1 << 20;
const TABLE_BYTES: usize = VOLUME_BYTES as usize - CHUNK;
const READ_BYTES: usize = 32 << 10;
const DESTAGE_WAIT: Duration = Duration::from_secs(4);
const IO_LIMIT: Duration = Duration::from_mins(1);

/// How a program's requests are distributed over its volume.
#[derive(Clone, Copy, Debug)]
pub(super) struct Mix {
    /// The offset at which the hot end of the table starts.
    pub(super) hot_start: usize,
    /// The share of table reads that go to the hot end. The others go anywhere.
    pub(super) hot_share: f64,
    /// One request in this many writes to the log, and half as many read it.
    pub(super) write_every: u64,
    /// Requests in flight. A request that is due while all are in use is dropped.
    pub(super) slots: usize,
}

impl Mix {
    const EVEN: Self = Self { hot_start: 0, hot_share: 0.0, write_every: 10, slots: 64 };

    fn table_offset(self, random: &mut StdRng) -> usize {
        let start = if random.random_bool(self.hot_share) { self.hot_start } else { 0 };
        random.random_range(start / READ_BYTES..TABLE_BYTES / READ_BYTES) * READ_BYTES
    }
}

/// One answered request.
#[derive(Clone, Copy, Debug)]
pub struct Timing {
    /// The index of its program.
    pub program: usize,
    /// The step in which it was issued.
    pub step: usize,
    /// The time until its reply.
    pub latency: Duration,
}

/// The results so far.
#[derive(Clone, Debug, Default)]
pub struct Report {
    /// The answered requests.
    pub timings: Vec<Timing>,
    /// The bytes that were read and found correct.
    pub bytes_verified: u64,
    /// The first I/O error or wrong read.
    pub wrong: Option<String>,
}

impl Report {
    /// The p99 latency of the selected requests, if there are any.
    pub fn p99(&self, selected: impl Fn(&Timing) -> bool) -> Option<Duration> {
        let timings = self.timings.iter().filter(|timing| selected(timing));
        p99(timings.map(|timing| timing.latency).collect())
    }

    /// Each step and program index for which the p99 latency exceeded `slo`.
    pub fn misses(&self, slo: Duration) -> BTreeSet<(usize, usize)> {
        let mut latencies: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for timing in &self.timings {
            latencies.entry((timing.step, timing.program)).or_default().push(timing.latency);
        }
        latencies.into_iter().filter_map(|(key, all)| (p99(all)? > slo).then_some(key)).collect()
    }
}

fn p99(mut latencies: Vec<Duration>) -> Option<Duration> {
    percentile(&mut latencies, 99.0, Rank::Covering)
}

#[derive(Default)]
struct Shared {
    report: Mutex<Report>,
    verifier: Verifier,
}

impl Shared {
    fn report(&self) -> MutexGuard<'_, Report> {
        self.report.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The load of all programs. Dropping it stops the load without the final check.
pub struct Load {
    shared: Arc<Shared>,
    clients: Vec<Arc<Client>>,
    tasks: Vec<JoinHandle<()>>,
    step: Duration,
    begun: (Instant, SystemTime),
    runtime: Runtime,
}

/// One program's attachment and expected data.
struct Client {
    index: usize,
    program: Program,
    volume: Volume,
    table: Bytes,
    mix: Mix,
    seed: u64,
    shared: Arc<Shared>,
}

impl Load {
    /// Opens and fills each program's volume.
    ///
    /// # Errors
    ///
    /// Fails if a volume cannot be opened or filled.
    pub fn prepare(endpoints: &[String], spec: &Spec) -> Result<Self, Failure> {
        Self::with_mix(endpoints, spec, Mix::EVEN)
    }

    pub(super) fn with_mix(endpoints: &[String], spec: &Spec, mix: Mix) -> Result<Self, Failure> {
        let runtime =
            tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build();
        let runtime = runtime.context("cannot start the load")?;
        let cluster = tidewater_client::Cluster::builder().endpoints(endpoints).timeout(IO_LIMIT);
        let cluster = cluster.build()?;
        let shared = Arc::<Shared>::default();
        let open = async |(index, program): (usize, &Program)| {
            let seed = spec.seed.wrapping_add(index as u64);
            let mut data = vec![0; TABLE_BYTES];
            StdRng::seed_from_u64(seed).fill_bytes(&mut data);
            let table = Bytes::from(data);
            let volume = open_and_fill(&cluster, &program.name, &table).await;
            let volume = volume.with_context(|| format!("cannot fill volume {}", program.name))?;
            let program = program.clone();
            let shared = Arc::clone(&shared);
            anyhow::Ok(Arc::new(Client { index, program, volume, table, mix, seed, shared }))
        };
        let clients = runtime.block_on(try_join_all(spec.programs.iter().enumerate().map(open)))?;
        // New data is served from memory, which would hide the device limits. Idle servers destage after a zeroing.
        for client in &clients {
            let zeroed =
                runtime.block_on(client.volume.write_zeroes(TABLE_BYTES as u64..VOLUME_BYTES));
            zeroed.with_context(|| {
                format!("cannot clear the log of volume {}", client.program.name)
            })?;
        }
        std::thread::sleep(DESTAGE_WAIT);
        let begun = (Instant::now(), SystemTime::now());
        Ok(Self { shared, clients, tasks: Vec::new(), step: spec.step, begun, runtime })
    }

    /// Starts step 0.
    pub fn begin(&mut self) {
        self.begun = (Instant::now(), SystemTime::now());
        for client in &self.clients {
            self.tasks.push(self.runtime.spawn(Arc::clone(client).run(self.begun.0, self.step)));
        }
    }

    /// The current step.
    pub fn step(&self) -> usize {
        self.begun.0.elapsed().div_duration_f64(self.step) as usize
    }

    /// The position of a Unix time in steps.
    pub fn step_at(&self, unix_ms: u64) -> f64 {
        let begun = self.begun.1.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
        (unix_ms as f64 / 1e3 - begun.as_secs_f64()) / self.step.as_secs_f64()
    }

    /// Calls `read` with the results so far.
    pub fn with_report<T>(&self, read: impl FnOnce(&Report) -> T) -> T {
        let tally = self.shared.verifier.tally();
        let mut report = self.shared.report();
        report.bytes_verified = tally.bytes_verified;
        report.wrong = tally.wrong;
        read(&report)
    }

    /// Stops the load and checks every byte that was written.
    pub fn finish(&mut self) -> Report {
        self.shared.verifier.stop();
        for task in self.tasks.drain(..) {
            if let Err(error) = self.runtime.block_on(task) {
                self.shared.verifier.fail(error.to_string());
            }
        }
        self.with_report(Report::clone)
    }
}

async fn open_and_fill(
    cluster: &tidewater_client::Cluster,
    name: &str,
    table: &Bytes,
) -> anyhow::Result<Volume> {
    let options = Open::exclusive().program(name, "1").io_timeout(IO_LIMIT);
    let volume = cluster.volume(name).open(options).await?;
    for at in (0..TABLE_BYTES).step_by(CHUNK) {
        volume.write_at(at as u64, table.slice(at..at + CHUNK)).await?;
    }
    Ok(volume)
}

impl Client {
    async fn run(self: Arc<Self>, begun: Instant, step_length: Duration) {
        // Each request in flight holds a slot, which is one block of the log.
        let (release, mut free) = mpsc::channel(self.mix.slots);
        for block in 0..self.mix.slots {
            let slot = Block::unwritten(self.seed, (TABLE_BYTES / BLOCK_BYTES + block) as u64);
            release.try_send(slot).expect("the channel has room for all");
        }
        let mut random = StdRng::seed_from_u64(!self.seed);
        let mut due = Duration::ZERO;
        for number in 0_u64.. {
            tokio::time::sleep_until((begun + due).into()).await;
            if self.shared.verifier.is_stopping() {
                break;
            }
            let step = (due.as_nanos() / step_length.as_nanos()) as usize;
            let pause = Duration::from_secs_f64(1.0 / self.program.rate(step).max(1.0));
            due = (due + pause).min(step_length * (step as u32 + 1));
            let Ok(mut slot) = free.try_recv() else { continue };
            let at = self.mix.table_offset(&mut random);
            let every = self.mix.write_every;
            let client = Arc::clone(&self);
            let release = release.clone();
            tokio::spawn(async move {
                let issued = Instant::now();
                let result = match number % (2 * every) {
                    turn if turn % every == 0 => client.write_log(&mut slot).await,
                    turn if turn == every / 2 => client.check(slot.offset(), &slot.content()).await,
                    _ => client.check(at as u64, &client.table[at..at + READ_BYTES]).await,
                };
                let timing = Timing { program: client.index, step, latency: issued.elapsed() };
                client.shared.report().timings.push(timing);
                client.note(result);
                release.send(slot).await.ok();
            });
        }
        drop(release);
        self.note(self.check_all(free).await);
    }

    async fn check_all(&self, mut free: mpsc::Receiver<Block>) -> Result<(), String> {
        while let Some(slot) = free.recv().await {
            self.check(slot.offset(), &slot.content()).await?;
        }
        for (number, expected) in self.table.chunks(CHUNK).enumerate() {
            self.check((number * CHUNK) as u64, expected).await?;
        }
        Ok(())
    }

    fn note(&self, result: Result<(), String>) {
        if let Err(wrong) = result {
            let wrong = format!("volume {}: {wrong}", self.program.name);
            self.shared.verifier.fail(wrong);
        }
    }

    async fn write_log(&self, block: &mut Block) -> Result<(), String> {
        let reply = self.volume.write_at(block.offset(), block.next_version().content()).await;
        self.shared.verifier.check_write(block, reply)
    }

    async fn check(&self, offset: u64, expected: &[u8]) -> Result<(), String> {
        let reply = self.volume.read_at(offset, expected.len() as u32).await;
        self.shared.verifier.check_read(offset, expected, reply)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn misses_are_counted_per_step_and_program() {
        let timing =
            |(program, step, ms)| Timing { program, step, latency: Duration::from_millis(ms) };
        let mut timings =
            [(0, 0, 9), (1, 0, 11), (1, 0, 12), (0, 1, 11), (0, 2, 11)].map(timing).to_vec();
        timings.extend([timing((0, 2, 1)); 99]);
        let report = Report { timings, ..Report::default() };
        assert_eq!(report.misses(Duration::from_millis(10)), [(0, 1), (1, 0)].into());
    }
}
