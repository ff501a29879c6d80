//! The resources that a store's processes use, read from `/proc`.

use std::{collections::BTreeMap, fs, ops::AddAssign};

use anyhow::Context;

use crate::machine::Probe;

/// Resources used during an interval.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(crate) struct Usage {
    pub(crate) seconds: f64,
    pub(crate) cpu_seconds: f64,
    /// Voluntary and involuntary context switches.
    pub(crate) switches: f64,
    /// Bytes that the processes sent to the disk or left dirty in the page cache.
    pub(crate) written_bytes: f64,
}

impl Usage {
    /// The part `share` of each figure.
    pub(crate) fn part(self, share: f64) -> Self {
        Self {
            seconds: self.seconds * share,
            cpu_seconds: self.cpu_seconds * share,
            switches: self.switches * share,
            written_bytes: self.written_bytes * share,
        }
    }
}

impl AddAssign for Usage {
    fn add_assign(&mut self, other: Self) {
        self.seconds += other.seconds;
        self.cpu_seconds += other.cpu_seconds;
        self.switches += other.switches;
        self.written_bytes += other.written_bytes;
    }
}

/// The counters of some processes at the start of an interval.
pub(crate) struct Meter {
    pids: Vec<u32>,
    cpu: Probe,
    /// By thread id. The kernel keeps no total per process.
    switches: BTreeMap<String, u64>,
    written_bytes: u64,
}

impl Meter {
    pub(crate) fn start(pids: &[u32]) -> anyhow::Result<Self> {
        let mut switches = BTreeMap::new();
        let mut written_bytes = 0;
        for pid in pids {
            written_bytes += io_counter(*pid, "\nwrite_bytes:")?;
            for thread in fs::read_dir(format!("/proc/{pid}/task"))?.flatten() {
                // A thread may exit at any time.
                let Ok(status) = fs::read_to_string(thread.path().join("status")) else { continue };
                let kinds = ["\nvoluntary_ctxt_switches:", "\nnonvoluntary_ctxt_switches:"];
                let count: u64 = kinds.iter().filter_map(|kind| field(&status, kind)).sum();
                switches.insert(thread.file_name().to_string_lossy().into_owned(), count);
            }
        }
        Ok(Self { pids: pids.to_vec(), cpu: Probe::now(pids)?, switches, written_bytes })
    }

    /// Ends the interval and starts the next. The switches of threads that exited during the interval are lost.
    pub(crate) fn lap(&mut self) -> anyhow::Result<Usage> {
        let next = Self::start(&self.pids)?;
        let used = self.cpu.used()?;
        let before = |thread| self.switches.get(thread).copied().unwrap_or(0);
        let switches = next.switches.iter().map(|(thread, now)| now.saturating_sub(before(thread)));
        let usage = Usage {
            seconds: used.time.as_secs_f64(),
            cpu_seconds: used.servers.values().sum(),
            switches: switches.sum::<u64>() as f64,
            written_bytes: next.written_bytes.saturating_sub(self.written_bytes) as f64,
        };
        *self = next;
        Ok(usage)
    }
}

/// The bytes that a process has read from disks since it started.
pub(super) fn disk_read_bytes(pid: u32) -> anyhow::Result<u64> {
    io_counter(pid, "\nread_bytes:")
}

fn io_counter(pid: u32, label: &str) -> anyhow::Result<u64> {
    let path = format!("/proc/{pid}/io");
    let io = fs::read_to_string(&path).with_context(|| format!("cannot read {path}"))?;
    Ok(field(&io, label).unwrap_or(0))
}

/// The number that follows `label`.
fn field(text: &str, label: &str) -> Option<u64> {
    text.rsplit_once(label)?.1.split_whitespace().next()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn field_is_not_confused_with_a_longer_name() {
        let io = "read_bytes: 1\nwrite_bytes: 4096\ncancelled_write_bytes: 7\n";
        assert_eq!(field(io, "\nwrite_bytes:"), Some(4096));
        assert_eq!(field(io, "\nbytes:"), None);
    }
}
