//! Keeps the registers on the devices, where clients can read them directly, and counts those reads.

use std::{
    net::SocketAddr,
    path::PathBuf,
    sync::atomic::{AtomicBool, Ordering},
    thread,
    time::Duration,
};

use rustix::process::{Signal, kill_process};
use tidewater_launcher::{Cluster, Daemon, scrape};

use crate::{
    history::{DirectReadsOf, Op},
    memory::processes,
    recorder::Recorder,
};

const INTERVAL: Duration = Duration::from_millis(300);
const METRIC: &str = "tidewater_direct_reads_total";

struct Chunkserver {
    name: String,
    metrics: SocketAddr,
    last_sample: u64,
}

pub(crate) struct DirectReads {
    directory: PathBuf,
    servers: Vec<Chunkserver>,
}

impl DirectReads {
    pub(crate) fn new(cluster: &Cluster) -> Self {
        let daemons = cluster.daemons().filter(|daemon| matches!(daemon, Daemon::Chunkserver(_)));
        let server = |daemon: Daemon| Chunkserver {
            name: daemon.to_string(),
            metrics: cluster.metrics_address(daemon),
            last_sample: 0,
        };
        Self {
            directory: cluster.directory().to_path_buf(),
            servers: daemons.map(server).collect(),
        }
    }

    /// Requests destage rounds and records the running total, until `stop` is set.
    pub(crate) fn run(mut self, recorder: &Recorder, stop: &AtomicBool) -> anyhow::Result<()> {
        let mut total = DirectReadsOf::default();
        while !stop.load(Ordering::Relaxed) {
            let before = total;
            for (name, pid) in processes(&self.directory)? {
                let Some(server) = self.servers.iter_mut().find(|server| server.name == name)
                else {
                    continue;
                };
                // The signal would kill a process that has yet to install its handler. Such a process has no metrics.
                let Some(added) = server.sample() else { continue };
                total.reads += added;
                // The nemesis may have killed the process meanwhile.
                kill_process(pid, Signal::USR1).ok();
            }
            if total != before {
                recorder.nemesis(Op::State, total.to_string());
            }
            thread::sleep(INTERVAL);
        }
        anyhow::ensure!(total.reads > 0, "no client read a replica directly");
        Ok(())
    }
}

impl Chunkserver {
    /// Returns the direct reads since the previous sample. A restart resets the counter.
    fn sample(&mut self) -> Option<u64> {
        let count = scrape::total(&scrape::metrics(self.metrics).ok()?, METRIC)? as u64;
        let previous = std::mem::replace(&mut self.last_sample, count);
        Some(count.checked_sub(previous).unwrap_or(count))
    }
}
