//! The load: workers that write and read through NBD, each on blocks of its own, and check every read
//! against what was acknowledged.

use std::{
    net::SocketAddr,
    sync::{
        Arc, Mutex,
        atomic::{AtomicU64, Ordering},
    },
    thread::{self, JoinHandle},
    time::{Duration, Instant},
};

use rand::{Rng, SeedableRng, rngs::StdRng};
use tidewater_base::failure::{Code, Failure};
use tidewater_launcher::nbd_client::NbdClient;

use super::{
    pattern::BLOCK_BYTES,
    verifier::{Block, Tally, Verifier},
};

/// Connections, one worker each, one request at a time.
const WORKERS: u64 = 8;
/// Blocks of each worker, spread evenly over the whole volume: every segment is written to.
const BLOCKS_PER_WORKER: u64 = 2_048;
/// Share of writes.
const WRITE_RATIO: f64 = 0.5;
/// I/O timeout: longer than any failover, shorter than the demo.
const IO_LIMIT: Duration = Duration::from_secs(30);
/// Slower operations are recorded in order to measure the stall caused by a fault.
const SLOW: Duration = Duration::from_millis(5);
/// Maximum slow operations recorded. A typical demo has a few thousand.
const SLOW_MAX: usize = 200_000;

/// An operation open for longer than this makes its worker count as stalled.
const STALL_MS: u64 = 100;
/// Sentinel for a worker with no operation in flight.
const IDLE: u64 = u64::MAX;

/// Start and end of an operation slower than [`SLOW`].
#[derive(Clone, Copy, Debug)]
pub(super) struct Slow {
    pub(super) begun: Instant,
    pub(super) ended: Instant,
}

/// Statistics and stop flag shared by all workers.
#[derive(Debug)]
struct Shared {
    verifier: Verifier,
    epoch: Instant,
    /// When each worker began its open operation, milliseconds since `epoch`; or `IDLE`.
    open_since_ms: Vec<AtomicU64>,
    /// Highest latency since the last call to [`Load::slowest`].
    slowest_us: AtomicU64,
    /// Rarely contended: locked only after a slow operation and for reports.
    slow: Mutex<Vec<Slow>>,
}

impl Shared {
    fn new() -> Self {
        Self {
            verifier: Verifier::default(),
            epoch: Instant::now(),
            open_since_ms: (0..WORKERS).map(|_| AtomicU64::new(IDLE)).collect(),
            slowest_us: AtomicU64::new(0),
            slow: Mutex::default(),
        }
    }
}

/// A running load.
#[derive(Debug)]
pub(super) struct Load {
    shared: Arc<Shared>,
    workers: Vec<JoinHandle<()>>,
}

impl Load {
    /// Connects and starts the workers.
    pub(super) fn start(
        server: SocketAddr,
        export: &str,
        size_bytes: u64,
        seed: u64,
    ) -> Result<Self, Failure> {
        let shared = Arc::new(Shared::new());
        let blocks = size_bytes / BLOCK_BYTES as u64;
        let stride = blocks / (WORKERS * BLOCKS_PER_WORKER);
        if stride == 0 {
            return Err(Failure::new(Code::Usage, "the volume is too small for the load")
                .hint("--size 64MiB is the minimum"));
        }
        let mut workers = Vec::new();
        for id in 0..WORKERS {
            let client =
                NbdClient::connect(server, export, IO_LIMIT).map_err(anyhow::Error::from)?;
            let block = |slot| Block::unwritten(seed, (slot * WORKERS + id) * stride);
            let worker = Worker {
                client,
                id,
                random: StdRng::seed_from_u64(seed ^ (id << 32)),
                blocks: (0..BLOCKS_PER_WORKER).map(block).collect(),
                shared: Arc::clone(&shared),
            };
            let named = thread::Builder::new().name(format!("load-{id}"));
            workers.push(named.spawn(move || worker.run()).map_err(anyhow::Error::from)?);
        }
        Ok(Self { shared, workers })
    }

    /// Counts so far.
    pub(super) fn tally(&self) -> Tally {
        self.shared.verifier.tally()
    }

    /// Longest stall after `moment`, among operations in flight then or started within `after`.
    pub(super) fn stall(&self, moment: Instant, after: Duration) -> Duration {
        let slow = self.shared.slow.lock().expect("lock is not poisoned");
        let touched = slow.iter().filter(|s| s.ended > moment && s.begun < moment + after);
        touched.map(|s| s.ended - s.begun.max(moment)).max().unwrap_or(SLOW)
    }

    /// Number of workers whose current operation is older than [`STALL_MS`].
    pub(super) fn stalled(&self) -> usize {
        self.open_ms().filter(|&open| open > STALL_MS).count()
    }

    /// Time of the slowest operation since the last call; one that is open counts with its time so far.
    pub(super) fn slowest(&self) -> Duration {
        let ended = Duration::from_micros(self.shared.slowest_us.swap(0, Ordering::Relaxed));
        ended.max(Duration::from_millis(self.open_ms().max().unwrap_or(0)))
    }

    /// Age of each in-flight operation.
    fn open_ms(&self) -> impl Iterator<Item = u64> {
        let now = self.shared.epoch.elapsed().as_millis() as u64;
        let open = self.shared.open_since_ms.iter().map(|since| since.load(Ordering::Relaxed));
        open.filter(|&since| since != IDLE).map(move |since| now.saturating_sub(since))
    }

    /// Stops the workers; each reads all its blocks once more before it ends.
    pub(super) fn finish(self) -> Tally {
        let verifier = &self.shared.verifier;
        verifier.stop();
        for worker in self.workers {
            if worker.join().is_err() {
                verifier.fail("a worker panicked".to_owned());
            }
        }
        verifier.tally()
    }
}

struct Worker {
    client: NbdClient,
    id: u64,
    random: StdRng,
    /// Version of each block that was acknowledged; only this worker writes it.
    blocks: Vec<Block>,
    shared: Arc<Shared>,
}

impl Worker {
    fn run(mut self) {
        while !self.shared.verifier.is_stopping() {
            let slot = self.random.random_range(0..self.blocks.len());
            let begun = Instant::now();
            self.open(Some(begun));
            let done = if self.random.random_bool(WRITE_RATIO) {
                self.write(slot)
            } else {
                self.read(slot)
            };
            self.open(None);
            self.note_time(begun);
            if let Err(wrong) = done {
                self.shared.verifier.fail(wrong);
                return;
            }
        }
        for slot in 0..self.blocks.len() {
            // Skip the final verification once another worker has failed, or the user wants to stop.
            if self.shared.verifier.tally().wrong.is_some() || tidewater_launcher::is_interrupted()
            {
                return;
            }
            if let Err(wrong) = self.read(slot) {
                self.shared.verifier.fail(format!("final verification: {wrong}"));
                return;
            }
        }
        if let Err(error) = self.client.disconnect() {
            self.shared.verifier.fail(error.to_string());
        }
    }

    fn write(&mut self, slot: usize) -> Result<(), String> {
        let block = &mut self.blocks[slot];
        let reply = self.client.write(block.offset(), &block.next_version().content(), false);
        self.shared.verifier.check_write(block, reply)
    }

    fn read(&mut self, slot: usize) -> Result<(), String> {
        let block = self.blocks[slot];
        let mut data = [0; BLOCK_BYTES];
        let reply = self.client.read(block.offset(), &mut data).map(|()| &data);
        self.shared.verifier.check_read(block.offset(), &block.content(), reply)
    }

    fn open(&self, since: Option<Instant>) {
        let since = since.map_or(IDLE, |at| (at - self.shared.epoch).as_millis() as u64);
        self.shared.open_since_ms[self.id as usize].store(since, Ordering::Relaxed);
    }

    fn note_time(&self, begun: Instant) {
        let ended = Instant::now();
        let micros = (ended - begun).as_micros() as u64;
        self.shared.slowest_us.fetch_max(micros, Ordering::Relaxed);
        if ended - begun >= SLOW {
            let mut slow = self.shared.slow.lock().expect("lock is not poisoned");
            if slow.len() < SLOW_MAX {
                slow.push(Slow { begun, ended });
            }
        }
    }
}
