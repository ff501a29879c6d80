//! The cores and memory that this process may use.

use std::{
    fs,
    num::NonZeroUsize,
    path::{Path, PathBuf},
};

/// The machine, as far as it is available to this process.
#[derive(Clone, Copy, Debug)]
pub(super) struct Resources {
    /// Limited by the CPU affinity and the cgroup's CPU quota.
    pub(super) cores: NonZeroUsize,
    pub(super) physical_bytes: u64,
    /// The lowest memory limit of the process's cgroup and its ancestors, or `u64::MAX`.
    pub(super) limit_bytes: u64,
}

impl Resources {
    pub(super) fn detect() -> Self {
        let read = |path| fs::read_to_string(path).unwrap_or_default();
        let machine = rustix::system::sysinfo();
        Self {
            cores: std::thread::available_parallelism().unwrap_or(NonZeroUsize::MIN),
            physical_bytes: (u128::from(machine.totalram) * u128::from(machine.mem_unit)) as u64,
            limit_bytes: memory_limit(&read("/proc/self/cgroup"), &read("/proc/self/mountinfo")),
        }
    }
}

/// Reads the memory limit, given the contents of `/proc/self/cgroup` and `/proc/self/mountinfo`.
fn memory_limit(groups: &str, mounts: &str) -> u64 {
    let files = mounts.lines().filter_map(|mount| limit_files(groups, mount)).flatten();
    // Version 2 writes "max" where there is no limit.
    let limits = files.filter_map(|file| fs::read_to_string(file).ok()?.trim().parse::<u64>().ok());
    limits.min().unwrap_or(u64::MAX)
}

/// For a cgroup mount, the files that may limit this process's memory.
fn limit_files(groups: &str, mount: &str) -> Option<Vec<PathBuf>> {
    let (place, source) = mount.split_once(" - ")?;
    let (controller, names): (_, &[_]) = match source.split(' ').collect::<Vec<_>>()[..] {
        ["cgroup2", ..] => ("", &["memory.max", "memory.high"]),
        ["cgroup", _, options] if options.split(',').any(|option| option == "memory") => {
            ("memory", &["memory.limit_in_bytes"])
        }
        _ => return None,
    };
    let group = groups.lines().find_map(|line| {
        let (controllers, group) = line.split_once(':')?.1.split_once(':')?;
        controllers.split(',').any(|name| name == controller).then_some(group)
    })?;
    // In a container, the mount's root may be the container's own group.
    let [_, _, _, root, point, ..] = place.split(' ').collect::<Vec<_>>()[..] else { return None };
    let group = Path::new(group).strip_prefix(root).ok()?;
    let dirs = group.ancestors().map(|ancestor| Path::new(point).join(ancestor));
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
        memory_limit(groups, &mounts)
    }

    #[test]
    fn the_lowest_limit_of_a_group_and_its_ancestors_applies() {
        let (groups, source) = ("0::/slice/unit\n", "cgroup2 cgroup2 rw");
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
        assert_eq!(memory_limit("", ""), u64::MAX);
    }
}
