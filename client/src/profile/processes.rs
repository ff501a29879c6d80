//! Finds the processes of a target, and sums their CPU time.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs, io,
    path::Path,
    time::Duration,
};

use procfs::process::Stat;

/// One process at one time.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Entry {
    pub(super) parent: i32,
    /// Distinguishes the process from a later one with the same pid.
    pub(super) started: u64,
    /// CPU time of the process and of the children that it has reaped.
    pub(super) ticks: u64,
    pub(super) resident_bytes: u64,
    pub(super) is_zombie: bool,
}

/// Processes by pid.
pub(super) type Table = BTreeMap<i32, Entry>;

impl From<Stat> for Entry {
    fn from(stat: Stat) -> Self {
        let ticks = stat.utime + stat.stime + (stat.cutime + stat.cstime).max(0) as u64;
        Self {
            parent: stat.ppid,
            started: stat.starttime,
            ticks,
            resident_bytes: stat.rss * procfs::page_size(),
            is_zombie: stat.state == 'Z',
        }
    }
}

/// Lists all visible processes. One that exits meanwhile is left out.
pub(super) fn all() -> io::Result<Table> {
    let processes = procfs::process::all_processes().map_err(io::Error::other)?;
    let stats = processes.filter_map(|process| process.ok()?.stat().ok());
    Ok(stats.map(|stat| (stat.pid, stat.into())).collect())
}

fn survives(pid: i32, entry: &Entry, now: &Table) -> bool {
    now.get(&pid).is_some_and(|found| found.started == entry.started)
}

/// The surviving `members` and their descendants. A member that is orphaned, such as a daemon, stays a member.
pub(super) fn tree(members: &Table, all: &Table) -> Table {
    let children: BTreeSet<_> = all.iter().map(|(&pid, entry)| (entry.parent, pid)).collect();
    let survivors = members.iter().filter(|(pid, entry)| survives(**pid, entry, all));
    let mut open = survivors.map(|(&pid, _)| pid).collect::<Vec<_>>();
    let mut found = Table::new();
    while let Some(pid) = open.pop() {
        if found.insert(pid, all[&pid]).is_none() {
            open.extend(children.range((pid, 0)..=(pid, i32::MAX)).map(|&(_, child)| child));
        }
    }
    found
}

/// The processes in a cgroup and its descendants.
pub(super) fn cgroup(dir: &Path, all: &Table) -> io::Result<Table> {
    Ok(cgroup_pids(dir)?.into_iter().filter_map(|pid| Some((pid, *all.get(&pid)?))).collect())
}

pub(super) fn cgroup_pids(dir: &Path) -> io::Result<Vec<i32>> {
    let listed = fs::read_to_string(dir.join("cgroup.procs"))?;
    let mut found: Vec<_> = listed.lines().filter_map(|line| line.parse().ok()).collect();
    for child in fs::read_dir(dir)?.flatten() {
        if child.file_type().is_ok_and(|kind| kind.is_dir()) {
            // A child group may be removed at any time.
            found.extend(cgroup_pids(&child.path()).unwrap_or_default());
        }
    }
    Ok(found)
}

/// A cgroup's own CPU counter, in version 2 or version 1. It includes processes that ran between two samples.
pub(super) fn cgroup_cpu(dir: &Path) -> Option<Duration> {
    let read = |name| fs::read_to_string(dir.join(name)).ok();
    let unified = read("cpu.stat").and_then(|stat| {
        stat.lines().find_map(|line| line.strip_prefix("usage_usec ")?.parse().ok())
    });
    let legacy = || read("cpuacct.usage")?.trim().parse().ok().map(Duration::from_nanos);
    unified.map(Duration::from_micros).or_else(legacy)
}

/// Clock ticks that the members used between two samples.
pub(super) fn ticks_between(before: &Table, now: &Table) -> u64 {
    // An exited process's time reappears in the member that reaped it. Otherwise it has left the sum.
    let is_carried = |mut pid: i32| {
        for _ in 0..=before.len() {
            match before.get(&pid) {
                Some(entry) if survives(pid, entry, now) => return true,
                Some(entry) => pid = entry.parent,
                None => break,
            }
        }
        false
    };
    let counted: u64 =
        before.iter().filter(|(pid, _)| is_carried(**pid)).map(|(_, e)| e.ticks).sum();
    now.values().map(|entry| entry.ticks).sum::<u64>().saturating_sub(counted)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Builds a table from pid, parent, start time and ticks.
    fn table(rows: &[(i32, i32, u64, u64)]) -> Table {
        let row = |&(pid, parent, started, ticks): &(i32, i32, u64, u64)| {
            (pid, Entry { parent, started, ticks, ..Entry::default() })
        };
        rows.iter().map(row).collect()
    }

    #[test]
    fn a_tree_keeps_orphans_and_ignores_reused_pids() {
        let members = table(&[(10, 1, 5, 0), (11, 10, 6, 0)]);
        let all =
            table(&[(1, 0, 0, 0), (10, 1, 9, 0), (11, 1, 6, 0), (12, 11, 7, 0), (13, 10, 9, 0)]);
        assert_eq!(tree(&members, &all).into_keys().collect::<Vec<_>>(), [11, 12]);
    }

    #[test]
    fn exited_processes_are_counted_once() {
        let before = table(&[(10, 1, 0, 100), (11, 10, 0, 50), (12, 11, 0, 5), (20, 1, 0, 900)]);
        // Process 10 has reaped 11 and 12 and used 7 ticks, 13 is new, and init has reaped the orphan 20.
        let now = table(&[(10, 1, 0, 162), (13, 10, 1, 3)]);
        assert_eq!(ticks_between(&before, &now), 10);
    }
}
