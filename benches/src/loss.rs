//! The cluster for the rebuild benchmark: five chunkservers and many small full segments, so that every
//! survivor both sends and receives.

use std::{
    net::SocketAddr,
    path::PathBuf,
    sync::atomic::{AtomicBool, Ordering},
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, anyhow};
use tidewater_launcher::{Cluster, ClusterSpec, Daemon, DeviceSpec, ExportSpec};
use tidewater_proto::rpc::{Durability, Segment};

use crate::{
    fio::{Call, Job},
    idle::settle,
    scrape,
    windows::Sample,
};

const VOLUME: &str = "rebuild";
/// Number of segments. Each server holds replicas of three fifths of them.
const SEGMENTS: u64 = 32;
/// Size of a segment. Every segment is fully written.
pub const SEGMENT_BYTES: u64 = 128 << 20;
const VOLUME_BYTES: u64 = SEGMENTS * SEGMENT_BYTES;
const REPLICAS: u32 = 3;
const CHUNKSERVERS: usize = 5;
/// Room for all replicas, including stale ones that a restarted server has yet to delete.
const DEVICE_BYTES: u64 = 16 << 30;
const JOURNAL_BYTES: u64 = 512 << 20;
/// Kept short, because the measurement starts only with the first rebuilt byte.
const REPAIR_DELAY: Duration = Duration::from_secs(1);
/// Time allowed for a rebuild to start.
const BEGIN_LIMIT: Duration = Duration::from_secs(30);
const END_LIMIT: Duration = Duration::from_mins(2);
/// Time allowed for destaging and for deleting stale replicas.
const SETTLE_LIMIT: Duration = Duration::from_secs(20);
/// Interval between samples while a load runs.
const SAMPLE_EVERY: Duration = Duration::from_millis(100);

/// The chunkserver to kill.
#[derive(Clone, Copy, Debug)]
pub struct Victim {
    /// The process.
    pub seat: Daemon,
    /// Number of replicas that the server holds.
    pub copies: usize,
}

/// The running cluster.
pub struct Scene {
    cluster: Cluster,
    gateway: Daemon,
    volume: u64,
    begun: Instant,
}

impl Scene {
    /// Starts the cluster under `directory` and fills the volume. `limit` overrides the rebuild rate per shard,
    /// in bytes/s.
    ///
    /// # Errors
    ///
    /// Fails if a process, the volume or fio fails.
    pub fn start(directory: Option<PathBuf>, limit: Option<u64>) -> anyhow::Result<Self> {
        let mut cluster = Cluster::start(ClusterSpec {
            chunkservers: CHUNKSERVERS,
            segment_bytes: SEGMENT_BYTES,
            journal_bytes: JOURNAL_BYTES,
            devices: vec![DeviceSpec { capacity_bytes: DEVICE_BYTES, ..DeviceSpec::default() }],
            repair_delay: REPAIR_DELAY,
            rebuild_bytes_per_second: limit,
            parent: directory,
            log_filter: "warn,openraft=error".to_owned(),
            ..ClusterSpec::default()
        })?;
        let volume = cluster.create_volume(VOLUME, VOLUME_BYTES, REPLICAS, Durability::Sync)?.id;
        let gateway = cluster.add_gateway(&[ExportSpec::exclusive(VOLUME)])?;
        let mut scene = Self { cluster, gateway, volume, begun: Instant::now() };
        // On a stalled machine, new servers can be marked dead, which blocks placement.
        scene.settle()?;
        scene.fio("rebuild.fio", "fill", "", None).context("filling the volume")?;
        scene.settle()?;
        Ok(scene)
    }

    /// The processes.
    pub fn cluster(&self) -> &Cluster {
        &self.cluster
    }

    /// The volume's segments.
    ///
    /// # Errors
    ///
    /// Fails if no meta node answers.
    pub fn segments(&self) -> anyhow::Result<Vec<Segment>> {
        Ok(self.cluster.segments(self.volume)?)
    }

    /// Runs one job of fio over the whole volume, whatever else the machine does.
    ///
    /// # Errors
    ///
    /// Fails if fio or a server fails.
    pub fn fio(
        &self,
        jobs: &str,
        job: &str,
        options: &str,
        seconds: Option<u64>,
    ) -> anyhow::Result<Job> {
        let uri = self.cluster.nbd_unix_uri(self.gateway, VOLUME);
        let uri = uri.context("the path of --dir is too long for a socket")?;
        let call = Call {
            label: "rebuild",
            jobs,
            only: vec![job],
            engine: format!("--ioengine=nbd --uri={uri} --size={VOLUME_BYTES} {options}"),
            repeat: 1,
            seconds,
            quiet_wait_seconds: 0,
            servers: self.cluster.pids(),
            watched: Vec::new(),
        };
        let ran = call.run(&self.cluster.directory().join("fio.json"))?;
        ran.into_iter().next().ok_or_else(|| anyhow!("{job} did not run"))
    }

    /// Runs a fio job while sampling the server counters.
    ///
    /// # Errors
    ///
    /// As [`Scene::fio`].
    pub fn fio_sampled(
        &self,
        job: &str,
        options: &str,
        seconds: u64,
    ) -> anyhow::Result<(Job, Vec<Sample>)> {
        let servers = self.servers();
        let ended = AtomicBool::new(false);
        thread::scope(|scope| {
            let sampler = scope.spawn(|| {
                let mut samples = Vec::new();
                while !ended.load(Ordering::Relaxed) {
                    samples.push(sample(&servers, self.begun)?);
                    thread::sleep(SAMPLE_EVERY);
                }
                anyhow::Ok(samples)
            });
            let ran = self.fio("jobs.fio", job, options, Some(seconds));
            ended.store(true, Ordering::Relaxed);
            let samples = sampler.join().map_err(|_| anyhow!("the sampler panicked"))?;
            Ok((ran?, samples?))
        })
    }

    fn servers(&self) -> Vec<(Daemon, SocketAddr)> {
        let daemons = (0..CHUNKSERVERS).map(Daemon::Chunkserver);
        let running = daemons.filter(|daemon| self.cluster.is_running(*daemon));
        running.map(|daemon| (daemon, self.cluster.metrics_address(daemon))).collect()
    }

    /// Samples the counters of all running chunkservers.
    ///
    /// # Errors
    ///
    /// Fails if a chunkserver's metrics cannot be scraped.
    pub fn sample(&self) -> anyhow::Result<Sample> {
        sample(&self.servers(), self.begun)
    }

    /// Waits until earlier work has settled, for a while.
    ///
    /// # Errors
    ///
    /// Fails if a process has ended.
    pub fn settle(&mut self) -> anyhow::Result<()> {
        if !settle(&mut self.cluster, SETTLE_LIMIT)? {
            eprintln!("rebuild: processes are still at work after {SETTLE_LIMIT:?}");
        }
        Ok(())
    }

    // ---------- the loss ----------

    /// The chunkserver with the most replicas.
    ///
    /// # Errors
    ///
    /// Fails if no meta node answers.
    pub fn victim(&self) -> anyhow::Result<Victim> {
        let segments = self.segments()?;
        let copies = |server| {
            let members = segments.iter().flat_map(|segment| &segment.members);
            members.filter(|member| member.server == server).count()
        };
        let known = (0..CHUNKSERVERS).map(|i| {
            let daemon = Daemon::Chunkserver(i);
            let server = self.cluster.server_run(daemon)?.server;
            anyhow::Ok(Victim { seat: daemon, copies: copies(server) })
        });
        let known = known.collect::<Result<Vec<_>, _>>()?;
        known.into_iter().max_by_key(|v| v.copies).ok_or_else(|| anyhow!("no chunkserver"))
    }

    /// Kills a chunkserver and returns the last sample before anything was sent to a learner.
    ///
    /// # Errors
    ///
    /// Fails if no rebuild begins.
    pub fn lose(&mut self, victim: Victim) -> anyhow::Result<Sample> {
        self.cluster.kill(victim.seat)?;
        let servers = self.servers();
        let begun = self.begun;
        let mut last = sample(&servers, begun)?;
        Ok(self.cluster.await_condition("a rebuild to begin", BEGIN_LIMIT, |_| {
            let now = sample(&servers, begun).map_err(|e| e.to_string())?;
            if now.sent_since(&last).values().any(|bytes| *bytes > 0.0) {
                return Ok(last.clone());
            }
            last = now;
            Err("nothing was sent to a learner".to_owned())
        })?)
    }

    /// Whether some segment lacks a replica.
    ///
    /// # Errors
    ///
    /// Fails if no meta node answers.
    pub fn lacks_copies(&self) -> anyhow::Result<bool> {
        Ok(self.segments()?.iter().any(|s| s.members.len() < s.replicas as usize))
    }

    /// Waits until every segment has all its replicas, and returns a sample of then.
    ///
    /// # Errors
    ///
    /// Fails if that takes too long, or a process ends.
    pub fn await_whole(&mut self) -> anyhow::Result<Sample> {
        self.cluster.await_full_redundancy(self.volume, END_LIMIT)?;
        self.sample()
    }

    /// Starts a lost chunkserver again, as a spare: none of its replicas is wanted any more.
    ///
    /// # Errors
    ///
    /// Fails if the server does not start.
    pub fn bring_back(&mut self, victim: Victim) -> anyhow::Result<()> {
        self.cluster.restart(victim.seat)?;
        self.settle()
    }
}

fn sample(servers: &[(Daemon, SocketAddr)], begun: Instant) -> anyhow::Result<Sample> {
    let mut sample = Sample { at_seconds: begun.elapsed().as_secs_f64(), ..Sample::default() };
    for &(daemon, address) in servers {
        let text = scrape::metrics(address)?;
        let total = |metric| {
            scrape::total(&text, metric).with_context(|| format!("{daemon} serves no {metric}"))
        };
        sample.sent.insert(daemon, total("tidewater_rebuild_bytes_total")?);
        sample.served += total("tidewater_shard_ops_total")?;
    }
    Ok(sample)
}
