//! Samples a pod from the counters of its cgroups and its network namespace, without visiting each process.

use std::{
    fs, io,
    path::PathBuf,
    time::{Duration, Instant},
};

use super::{
    Usage,
    network::{Counters, namespace_of},
    processes::{self, Entry, Table},
};

/// The rows of `memory.stat` that count resident pages, in cgroup versions 2 and 1. Unmapped page cache is left out.
const RESIDENT_ROWS: [&str; 4] = ["anon", "file_mapped", "total_rss", "total_mapped_file"];

#[derive(Debug)]
pub(super) struct Pod {
    cpu: PathBuf,
    memory: PathBuf,
    used: Duration,
    /// One of the pod's processes and its network namespace, if that is not the host's.
    isolated: Option<(i32, u64)>,
    network: Counters,
    sampled: Instant,
}

fn table(pids: impl IntoIterator<Item = i32>) -> Table {
    pids.into_iter().map(|pid| (pid, Entry::default())).collect()
}

fn resident_bytes(stat: &str) -> u64 {
    let rows = stat.lines().filter_map(|line| line.split_once(' '));
    let resident = rows.filter(|(name, _)| RESIDENT_ROWS.contains(name));
    resident.filter_map(|(_, bytes)| bytes.parse::<u64>().ok()).sum()
}

impl Pod {
    pub(super) fn new(cpu: PathBuf, memory: PathBuf) -> io::Result<Self> {
        let network = Counters::default();
        let sampled = Instant::now();
        let mut pod = Self { cpu, memory, used: Duration::ZERO, isolated: None, network, sampled };
        if pod.sample().is_none() {
            let message = format!("{} is not a cgroup with a CPU counter", pod.cpu.display());
            return Err(io::Error::new(io::ErrorKind::NotFound, message));
        }
        Ok(pod)
    }

    /// Returns `None` once the cgroup has been removed.
    pub(super) fn sample(&mut self) -> Option<Usage> {
        let used = processes::cgroup_cpu(&self.cpu)?;
        let now = Instant::now();
        let stat = fs::read_to_string(self.memory.join("memory.stat")).unwrap_or_default();
        // A namespace that process 1 shares is the host's, and is measured by the members' sockets.
        let network = Counters::read(&self.network_users(), &table([1]));
        let bytes = network.since(&self.network);
        let usage = Usage {
            elapsed: now - self.sampled,
            cpu: used.saturating_sub(self.used),
            memory_bytes: resident_bytes(&stat),
            received_bytes: bytes.received,
            sent_bytes: bytes.sent,
        };
        self.used = used;
        self.network = network;
        self.sampled = now;
        Some(usage)
    }

    pub(super) fn is_isolated(&self) -> bool {
        self.isolated.is_some()
    }

    /// One process is enough to read the interfaces of the pod's own namespace.
    fn network_users(&mut self) -> Table {
        if let Some((pid, namespace)) = self.isolated
            && namespace_of(pid) == Some(namespace)
        {
            return table([pid]);
        }
        let pids = processes::cgroup_pids(&self.cpu).unwrap_or_default();
        let shared = [namespace_of(1), namespace_of("thread-self")];
        let mut namespaces = pids.iter().filter_map(|&pid| Some((pid, namespace_of(pid)?)));
        self.isolated = namespaces.find(|&(_, namespace)| !shared.contains(&Some(namespace)));
        self.isolated.map_or_else(|| table(pids), |(pid, _)| table([pid]))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_cgroup_versions_count_mapped_memory_but_not_the_page_cache() {
        assert_eq!(resident_bytes("anon 100\nfile 9000\nfile_mapped 20\nanon_thp 50\n"), 120);
        let legacy =
            "rss 1\nmapped_file 2\ntotal_cache 9000\ntotal_rss 100\ntotal_mapped_file 20\n";
        assert_eq!(resident_bytes(legacy), 120);
    }
}
