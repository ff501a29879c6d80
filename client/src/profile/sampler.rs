//! Measures a target's use of resources between two points in time.

use std::{
    io,
    path::PathBuf,
    time::{Duration, Instant},
};

use procfs::process::Process;

use super::{
    Target,
    memory::Meter,
    network::Counters,
    pod::Pod,
    processes::{self, Entry, Table},
};

/// Resources used since the previous sample.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Usage {
    /// Time since the previous sample.
    pub elapsed: Duration,
    /// User and system time, including that of children that have exited.
    pub cpu: Duration,
    /// Resident memory at the time of the sample. Pages that processes share count once.
    pub memory_bytes: u64,
    /// Network bytes received.
    pub received_bytes: u64,
    /// Network bytes sent.
    pub sent_bytes: u64,
}

/// Samples a [`Target`] from `/proc`. Its calls block.
#[derive(Debug)]
pub struct Sampler(Source);

#[derive(Debug)]
enum Source {
    Processes(Processes),
    Pod(Pod),
    /// One process, with its CPU ticks at the previous sample.
    Single {
        process: Process,
        ticks: u64,
        sampled: Instant,
    },
}

/// Samples each process of a target.
#[derive(Debug)]
struct Processes {
    cgroup: Option<PathBuf>,
    members: Table,
    cgroup_cpu: Option<Duration>,
    memory: Meter,
    network: Counters,
    sampled: Instant,
}

impl Sampler {
    /// Takes the sample that the first call of [`sample`](Self::sample) is compared with.
    ///
    /// # Errors
    ///
    /// Fails with [`NotFound`](io::ErrorKind::NotFound) if the target does not exist.
    pub fn new(target: Target) -> io::Result<Self> {
        let missing = |message: String| io::Error::new(io::ErrorKind::NotFound, message);
        let root = |pid: u32| {
            let stat = i32::try_from(pid).ok().and_then(|pid| Process::new(pid).ok()?.stat().ok());
            let stat = stat.ok_or_else(|| missing(format!("there is no process {pid}")))?;
            io::Result::Ok((None, Table::from([(stat.pid, stat.into())])))
        };
        let (cgroup, members) = match target {
            Target::Current => root(std::process::id())?,
            Target::Pid(pid) => root(pid)?,
            Target::Pod { cpu, memory } => return Ok(Self(Source::Pod(Pod::new(cpu, memory)?))),
            Target::Cgroup(dir) if dir.join("cgroup.procs").is_file() => (Some(dir), Table::new()),
            Target::Cgroup(dir) => {
                return Err(missing(format!("{} is not a cgroup directory", dir.display())));
            }
        };
        let network = Counters::default();
        let sampled = Instant::now();
        let mut sampler =
            Processes { cgroup, members, cgroup_cpu: None, memory: Meter::new(), network, sampled };
        sampler.sample()?;
        Ok(Self(Source::Processes(sampler)))
    }

    /// Samples only the CPU time and resident memory of one process. That takes one read, which any user may do.
    pub(super) fn single(pid: i32) -> Option<Self> {
        let process = Process::new(pid).ok()?;
        let Entry { ticks, .. } = process.stat().ok()?.into();
        Some(Self(Source::Single { process, ticks, sampled: Instant::now() }))
    }

    /// Returns the use since the previous sample, or `None` once the processes have all exited or the cgroup has
    /// been removed.
    ///
    /// # Errors
    ///
    /// Fails if `/proc` or the cgroup is unreadable.
    pub fn sample(&mut self) -> io::Result<Option<Usage>> {
        match &mut self.0 {
            Source::Processes(processes) => processes.sample(),
            Source::Pod(pod) => Ok(pod.sample()),
            Source::Single { process, ticks, sampled } => {
                let Ok(entry) = process.stat().map(Entry::from) else { return Ok(None) };
                let used = entry.ticks.saturating_sub(std::mem::replace(ticks, entry.ticks));
                Ok(Some(Usage {
                    elapsed: std::mem::replace(sampled, Instant::now()).elapsed(),
                    cpu: Duration::from_micros(used * 1_000_000 / procfs::ticks_per_second()),
                    memory_bytes: entry.resident_bytes,
                    ..Usage::default()
                }))
            }
        }
    }

    /// Whether a sample only reads a few counters, which costs less than handing it to another thread.
    pub(super) fn is_quick(&self) -> bool {
        matches!(&self.0, Source::Pod(pod) if pod.is_isolated())
    }
}

impl Processes {
    fn sample(&mut self) -> io::Result<Option<Usage>> {
        let all = processes::all()?;
        let now = Instant::now();
        let members = match &self.cgroup {
            Some(dir) => match processes::cgroup(dir, &all) {
                Err(_) if !dir.exists() => return Ok(None),
                members => members?,
            },
            None => processes::tree(&self.members, &all),
        };
        if self.cgroup.is_none() && members.values().all(|entry| entry.is_zombie) {
            return Ok(None);
        }
        let cgroup_cpu = self.cgroup.as_deref().and_then(processes::cgroup_cpu);
        let cpu = if let (Some(before), Some(now)) = (self.cgroup_cpu, cgroup_cpu) {
            now.saturating_sub(before)
        } else {
            let ticks = processes::ticks_between(&self.members, &members);
            Duration::from_micros(ticks * 1_000_000 / procfs::ticks_per_second())
        };
        let network = Counters::read(&members, &all);
        let bytes = network.since(&self.network);
        let usage = Usage {
            elapsed: now - self.sampled,
            cpu,
            memory_bytes: self.memory.bytes(&members, now - self.sampled),
            received_bytes: bytes.received,
            sent_bytes: bytes.sent,
        };
        self.members = members;
        self.cgroup_cpu = cgroup_cpu;
        self.network = network;
        self.sampled = now;
        Ok(Some(usage))
    }
}
