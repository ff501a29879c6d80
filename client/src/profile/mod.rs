//! Samples the CPU, memory and network use of a program instance, and reports them to the cluster.
//!
//! # Examples
//!
//! Profile the current process for as long as `_profiler` lives:
//!
//! ```no_run
//! use tidewater_client::{Cluster, profile::Target};
//! # async fn example() -> Result<(), Box<dyn std::error::Error>> {
//! let cluster = Cluster::connect(["127.0.0.1:7400"]).await?;
//! let _profiler = cluster.profile("db", "1", Target::Current)?;
//! # Ok(())
//! # }
//! ```

mod memory;
mod network;
mod pod;
mod processes;
mod sampler;
mod sockets;

use std::{
    io,
    path::PathBuf,
    sync::LazyLock,
    time::{Duration, Instant},
};

use tidewater_proto::rpc;
use tokio_util::task::AbortOnDropHandle;

pub use self::sampler::{Sampler, Usage};
use crate::Cluster;

/// Bounds on the time between samples. The cluster chooses the period within them.
const PERIOD_MIN: Duration = Duration::from_millis(100);
const PERIOD_MAX: Duration = Duration::from_secs(2);
/// A slow sample lengthens the period to this many times its duration.
const PAUSE_FACTOR: u32 = 10;
const NAME_BYTES_MAX: usize = 255;

/// The processes that form a program instance.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Target {
    /// The calling process and its descendants.
    Current,
    /// A process and its descendants.
    Pid(u32),
    /// The processes in a cgroup directory and its subdirectories.
    Cgroup(PathBuf),
    /// A pod or container, whose processes share one network namespace. It is measured by the counters of its cgroups,
    /// which costs much less than [`Cgroup`](Self::Cgroup). With cgroup version 2, both directories are the same.
    Pod {
        /// The directory that has `cpu.stat` or `cpuacct.usage`.
        cpu: PathBuf,
        /// The directory that has `memory.stat`.
        memory: PathBuf,
    },
}

/// A background task that samples a [`Target`] and reports its use of resources. Dropping it stops the task.
#[derive(Debug)]
#[must_use = "profiling stops when the profiler is dropped"]
pub struct Profiler(AbortOnDropHandle<io::Result<()>>);

impl Profiler {
    /// Waits until the target's processes have all exited, or its cgroup has been removed.
    ///
    /// # Errors
    ///
    /// Fails if `/proc` or the cgroup became unreadable.
    pub async fn finished(self) -> io::Result<()> {
        self.0.await?
    }
}

impl Cluster {
    /// Starts profiling `target` as an instance of `program`, in a task on the current tokio runtime, which must
    /// keep running. The first report registers the instance. Reports are dropped while the cluster is
    /// unreachable.
    ///
    /// # Errors
    ///
    /// Fails with [`NotFound`](io::ErrorKind::NotFound) if the target does not exist, and with
    /// [`InvalidInput`](io::ErrorKind::InvalidInput) if a name is invalid.
    pub fn profile(
        &self,
        program: impl Into<String>,
        instance: impl Into<String>,
        target: Target,
    ) -> io::Result<Profiler> {
        let program = program.into();
        let instance = instance.into();
        let is_name = |name: &str| {
            (1..=NAME_BYTES_MAX).contains(&name.len()) && !name.contains(char::is_control)
        };
        if !is_name(&program) || !is_name(&instance) {
            let message = "program and instance names must be 1 to 255 bytes of printable text";
            return Err(io::Error::new(io::ErrorKind::InvalidInput, message));
        }
        let host = tidewater_proto::host_name::current();
        let names = rpc::ResourceReport { program, instance, host, ..Default::default() };
        let task = tokio::spawn(report(self.clone(), Sampler::new(target)?, names));
        Ok(Profiler(AbortOnDropHandle::new(task)))
    }

    /// Profiles a virtual machine's process, whose instance is this host and is registered by its attachments.
    pub(crate) fn profile_guest(&self, program: String, pid: i32) -> Option<Profiler> {
        let host = tidewater_proto::host_name::current();
        let names = rpc::ResourceReport {
            program,
            instance: host.clone(),
            host,
            only_if_registered: true,
            ..Default::default()
        };
        let task = tokio::spawn(report(self.clone(), Sampler::single(pid)?, names));
        Some(Profiler(AbortOnDropHandle::new(task)))
    }
}

/// Lets the profilers of a host's pods wake together, so that their reports share system calls.
fn until_multiple_of(period: Duration) -> Duration {
    static START: LazyLock<Instant> = LazyLock::new(Instant::now);
    let phase = START.elapsed().as_nanos() % period.as_nanos();
    period.saturating_sub(Duration::from_nanos(phase as u64))
}

async fn report(
    cluster: Cluster,
    mut sampler: Sampler,
    names: rpc::ResourceReport,
) -> io::Result<()> {
    let mut period = PERIOD_MIN;
    let mut is_failing = false;
    loop {
        tokio::time::sleep(if sampler.is_quick() { until_multiple_of(period) } else { period })
            .await;
        let began = Instant::now();
        let usage;
        (usage, sampler) = if sampler.is_quick() {
            (sampler.sample(), sampler)
        } else {
            tokio::task::spawn_blocking(move || (sampler.sample(), sampler)).await?
        };
        let least = PAUSE_FACTOR * began.elapsed();
        let Some(usage) = usage? else { return Ok(()) };
        let report = rpc::ResourceReport {
            elapsed_us: usage.elapsed.as_micros() as u64,
            cpu_us: usage.cpu.as_micros() as u64,
            memory_bytes: usage.memory_bytes,
            received_bytes: usage.received_bytes,
            sent_bytes: usage.sent_bytes,
            ..names.clone()
        };
        let reply = cluster.report_resources(report).await;
        if let (Err(error), false) = (&reply, is_failing) {
            tracing::warn!(%error, "cannot report resource use; sampling continues");
        }
        is_failing = reply.is_err();
        let ordered = reply.map_or(PERIOD_MAX, |reply| Duration::from_millis(reply.period_ms));
        period = ordered.max(least).clamp(PERIOD_MIN, PERIOD_MAX);
    }
}
