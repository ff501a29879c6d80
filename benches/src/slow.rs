//! Makes a chunkserver ten times slower than its peers, and measures the time to exclude it and the client
//! latency afterwards.

use std::{
    path::Path,
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, anyhow};
use tidewater_jepsen::disk::{Access, Effect, FaultyDisk, Rule};
use tidewater_launcher::{Cluster, ClusterSpec, Daemon, ScratchDir};
use tidewater_proto::rpc::Durability;

use crate::{
    gaps::{Done, Spread},
    load::Load,
    report::Row,
    targets::at_most,
    windows::{Pair, ratio, ratio_in_words},
};

const VOLUME: &str = "slow";
const REPLICAS: u32 = 3;
/// Three replicas and two spares, so that a fast spare is always available.
const SERVERS: usize = 5;
const SEGMENT_BYTES: u64 = 64 << 20;
const SEGMENTS: u32 = 16;
/// Outlasts the benchmark, so that no rebuild of the slow server's replicas affects the measured client latency.
const REPAIR_DELAY: Duration = Duration::from_hours(1);
/// How long a server must be fast again before it gets replicas.
const HOLD: Duration = Duration::from_secs(2);
/// The added disk delay, as a multiple of the median client write latency.
const SLOWER: u32 = 10;
/// Minimum delay, because a server below `slow-floor` never counts as slow.
const DELAY_MIN: Duration = Duration::from_millis(6);
/// Length of each latency measurement.
const WINDOW: Duration = Duration::from_secs(5);
const LIMIT: Duration = Duration::from_mins(2);
const NOTICED_MS: f64 = 5_000.0;
const P99_MOST: f64 = 3.0;

/// A cluster with each chunkserver's data on a disk that can be made slow, under a small load.
struct Scene {
    load: Load,
    volume: u64,
    cluster: Cluster,
    disks: Vec<FaultyDisk>,
    _directory: ScratchDir,
}

/// Slows the server with the most primaries, repeating `times` times.
///
/// # Errors
///
/// Fails if disks cannot be mounted, a process or the load fails, or a slow server is never left out.
pub fn measure(parent: Option<&Path>, times: usize) -> anyhow::Result<Vec<Row>> {
    let mut scene = Scene::start(parent)?;
    let mut noticed = Vec::new();
    let mut pairs = Vec::new();
    for time in 1..=times {
        let (after, pair) = scene.slow_down()?;
        eprintln!(
            "slow server {time} of {times}: left out after {after:.1?}; {}",
            ratio_in_words(&[pair])
        );
        noticed.push(after.as_micros() as u64);
        pairs.push(pair);
    }
    scene.load.finish()?;
    let noticed = Spread::of(noticed);
    let longest_ms = noticed.longest() as f64 / 1e3;
    let left_out = "a chunkserver ten times slower than its peers leads and holds nothing after";
    Ok(vec![
        Row::new(left_out.to_owned(), noticed.to_string())
            .judged(format!("{NOTICED_MS:.0} ms"), at_most(longest_ms, NOTICED_MS)),
        Row::new("p99 of clients then, to that before".to_owned(), ratio_in_words(&pairs))
            .judged(P99_MOST.to_string(), at_most(ratio(&pairs), P99_MOST)),
    ])
}

impl Scene {
    fn start(parent: Option<&Path>) -> anyhow::Result<Self> {
        let directory = ScratchDir::create(parent)?;
        let disk = |number: usize| FaultyDisk::mount_below(directory.path(), number, number as u64);
        let disks: Vec<_> = (0..SERVERS).map(disk).collect::<Result<_, _>>().context("disks")?;
        let directories = disks.iter().map(|disk| disk.path().to_path_buf());
        let mut cluster = Cluster::start(ClusterSpec {
            chunkservers: SERVERS,
            segment_bytes: SEGMENT_BYTES,
            repair_delay: REPAIR_DELAY,
            slow_hold: Some(HOLD),
            parent: Some(directory.path().to_path_buf()),
            folders: (0..).map(Daemon::Chunkserver).zip(directories).collect(),
            log_filter: "warn,openraft=error".to_owned(),
            ..ClusterSpec::default()
        })?;
        let size_bytes = SEGMENT_BYTES * u64::from(SEGMENTS);
        let volume = cluster.create_volume(VOLUME, size_bytes, REPLICAS, Durability::Sync)?.id;
        let load = Load::start(cluster.endpoints(), VOLUME, SEGMENTS, SEGMENT_BYTES)?;
        cluster.await_full_redundancy(volume, LIMIT)?;
        Ok(Self { load, volume, cluster, disks, _directory: directory })
    }

    /// Collects the operations that complete in the next window.
    fn window(&self) -> anyhow::Result<Vec<Done>> {
        self.load.take()?;
        thread::sleep(WINDOW);
        self.load.take()
    }

    /// Slows one server. Returns the time to exclude it and the client p99 before and after.
    fn slow_down(&mut self) -> anyhow::Result<(Duration, Pair)> {
        let before = self.window()?;
        let daemon = self.cluster.busiest(self.volume)?.context("no segment has a primary")?;
        let Daemon::Chunkserver(number) = daemon else { return Err(anyhow!("{daemon} leads")) };
        let server = self.cluster.server(daemon)?.address.context("no address")?.server;
        let writes = Spread::of(before.iter().filter(|d| d.lane.writes).map(Done::took_us));
        let delay = (Duration::from_micros(writes.at(0.5)) * SLOWER).max(DELAY_MIN);
        let access = Access::Write;
        let effect = Effect::Delay(delay);
        let rule = self.disks[number].add(Rule { access, class: None, effect, one_in: 1 });
        let begun = Instant::now();
        let volume = self.volume;
        self.cluster.await_condition("the slow server to be left out", LIMIT, |cluster| {
            let segments = cluster.segments(volume).map_err(|error| error.to_string())?;
            let held = segments.iter().filter(|s| s.members.iter().any(|m| m.server == server));
            match held.count() {
                0 => Ok(()),
                held => Err(format!("it holds {held} segments")),
            }
        })?;
        let noticed = begun.elapsed();
        let then = self.window()?;
        self.disks[number].lift(rule);
        self.cluster.await_condition("the slow mark to clear", LIMIT, |cluster| {
            match cluster.server(daemon) {
                Ok(server) if !server.slow => Ok(()),
                other => Err(format!("{other:?}")),
            }
        })?;
        self.cluster.await_full_redundancy(self.volume, LIMIT)?;
        let p99 = |done: &[Done]| Spread::of(done.iter().map(Done::took_us)).at(0.99) as f64;
        Ok((noticed, Pair { without_us: p99(&before), with_us: p99(&then) }))
    }
}
