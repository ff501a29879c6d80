//! The memory limits that apply to this process, and their use.

use std::{
    fs,
    path::{Path, PathBuf},
    sync::LazyLock,
};

use crate::mount_table::{self, MountInfo};

/// The cgroup mounts. They are read only once, because a host with many containers has thousands of other mounts.
static CGROUP_MOUNTS: LazyLock<Vec<MountInfo>> = LazyLock::new(|| {
    let mounts = mount_table::of_task(Path::new("/proc/self")).unwrap_or_default();
    mounts.into_iter().filter(|mount| mount.fs_type.starts_with("cgroup")).collect()
});

/// A cgroup's directory and its limit in bytes.
type Group = (PathBuf, u64);

fn read(path: impl AsRef<Path>) -> String {
    fs::read_to_string(path).unwrap_or_default()
}

/// The lowest memory limit of the process's cgroup and its ancestors, or `u64::MAX`.
pub fn memory_limit() -> u64 {
    lowest(&own_groups())
}

/// Returns the used and total bytes of whichever has the least free memory: the machine or one of the process's cgroups.
pub(super) fn scarcest() -> Option<(u64, u64)> {
    let machine = of_machine(&read("/proc/meminfo"))?;
    let groups = own_groups().into_iter().filter(|(_, limit)| *limit < machine.1);
    let groups = groups.map(|(dir, limit)| (unreclaimable(&read(dir.join("memory.stat"))), limit));
    groups.chain([machine]).min_by_key(|(used, limit)| limit.saturating_sub(*used))
}

fn field(text: &str, name: &str) -> Option<u64> {
    let value = text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '))?;
    value.split_whitespace().next()?.parse().ok()
}

fn of_machine(meminfo: &str) -> Option<(u64, u64)> {
    let total = field(meminfo, "MemTotal:")?;
    let available = field(meminfo, "MemAvailable:")?;
    Some((total.saturating_sub(available) << 10, total << 10))
}

/// The bytes in a `memory.stat` of either cgroup version that the kernel cannot free without swap.
fn unreclaimable(stat: &str) -> u64 {
    let names: &[_] = match field(stat, "anon") {
        Some(_) => &["anon", "shmem", "sock", "slab_unreclaimable", "kernel_stack", "pagetables"],
        None => &["total_rss", "total_shmem"],
    };
    names.iter().filter_map(|name| field(stat, name)).sum()
}

fn lowest(groups: &[Group]) -> u64 {
    groups.iter().map(|(_, limit)| *limit).min().unwrap_or(u64::MAX)
}

fn own_groups() -> Vec<Group> {
    limited_groups(&read("/proc/self/cgroup"), &CGROUP_MOUNTS)
}

/// Reads the memory limits, given the contents of `/proc/self/cgroup` and the mount table.
fn limited_groups(groups: &str, mounts: &[MountInfo]) -> Vec<Group> {
    let files = mounts.iter().filter_map(|mount| limit_files(groups, mount)).flatten();
    // Version 2 writes "max" where there is no limit.
    files
        .filter_map(|file| Some((file.parent()?.to_owned(), read(&file).trim().parse().ok()?)))
        .collect()
}

/// For a cgroup mount, the files that may limit this process's memory.
fn limit_files(groups: &str, mount: &MountInfo) -> Option<Vec<PathBuf>> {
    let (controller, names): (_, &[_]) = match mount.fs_type.as_str() {
        "cgroup2" => ("", &["memory.max", "memory.high"]),
        "cgroup" if mount.super_options.contains_key("memory") => {
            ("memory", &["memory.limit_in_bytes"])
        }
        _ => return None,
    };
    let group = groups.lines().find_map(|line| {
        let (controllers, group) = line.split_once(':')?.1.split_once(':')?;
        controllers.split(',').any(|name| name == controller).then_some(group)
    })?;
    // In a container, the mount's root may be the container's own group.
    let group = Path::new(group).strip_prefix(&mount.root).ok()?;
    let dirs = group.ancestors().map(|ancestor| mount.mount_point.join(ancestor));
    Some(dirs.flat_map(|dir| names.iter().map(move |name| dir.join(name))).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn limit(groups: &str, root: &str, source: &str, files: &[(&str, &str)]) -> u64 {
        let dir = tempfile::tempdir().expect("a directory");
        for (name, text) in files {
            let path = dir.path().join(name);
            fs::create_dir_all(path.parent().expect("has one")).expect("created");
            fs::write(path, text).expect("written");
        }
        let point = dir.path().display();
        let mounts = format!(
            "1 0 8:1 / / rw - ext4 /dev/a rw\n2 1 0:2 {root} {point} rw shared:9 - {source}\n"
        );
        lowest(&limited_groups(groups, &mount_table::parse(mounts.as_bytes())))
    }

    #[test]
    fn the_lowest_limit_of_a_group_and_its_ancestors_applies() {
        let groups = "0::/slice/unit\n";
        let source = "cgroup2 cgroup2 rw";
        let unit = ("slice/unit/memory.max", "max\n");
        let other = ("slice/other/memory.max", "1\n");
        assert_eq!(limit(groups, "/", source, &[unit, other]), u64::MAX);
        assert_eq!(limit(groups, "/", source, &[unit, ("slice/memory.max", "700\n")]), 700);
        let both = [("slice/unit/memory.high", "600\n"), ("slice/memory.max", "700\n")];
        assert_eq!(limit(groups, "/", source, &both), 600);
    }

    #[test]
    fn a_container_finds_its_version_1_limit_at_the_root_of_the_mount() {
        let groups = "5:cpu,cpuacct:/elsewhere\n4:memory:/docker/abc\n0::/\n";
        let files = [("memory.limit_in_bytes", "900\n")];
        assert_eq!(limit(groups, "/docker/abc", "cgroup cgroup rw,memory", &files), 900);
        assert_eq!(limit(groups, "/docker/abc", "cgroup cgroup rw,cpu", &files), u64::MAX);
        assert_eq!(lowest(&limited_groups("", &[])), u64::MAX);
    }

    #[test]
    fn memory_usage_excludes_the_page_cache() {
        assert_eq!(
            unreclaimable("anon 5\nfile 900\nshmem 2\nanon_thp 4\nslab_reclaimable 70\n"),
            7
        );
        let version_1 = "cache 900\nrss 1\nshmem 1\ntotal_cache 900\ntotal_rss 5\ntotal_shmem 2\n";
        assert_eq!(unreclaimable(version_1), 7);
        let machine = of_machine("MemTotal:  10 kB\nMemFree:  1 kB\nMemAvailable:  8 kB\n");
        assert_eq!(machine, Some((2 << 10, 10 << 10)));
    }
}
