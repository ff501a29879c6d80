//! Finds the cgroups of a pod, with either version of cgroups and either of the kubelet's cgroup drivers.

use std::{
    fs,
    path::{Path, PathBuf},
};

use tidewater_client::profile::Target;

/// Enough for `kubepods/burstable/podUID` below a custom root of two levels.
const DEPTH_MAX: usize = 5;

/// The cgroups of the pod with this UID, if the kubelet has created them.
pub(super) fn of_pod(root: &Path, uid: &str) -> Option<Target> {
    if root.join("cgroup.controllers").exists() {
        let cpu = search(root, uid)?;
        return Some(Target::Pod { memory: cpu.clone(), cpu });
    }
    let cpu = ["cpuacct", "cpu,cpuacct"].iter().find_map(|name| search(&root.join(name), uid))?;
    Some(Target::Pod { cpu, memory: search(&root.join("memory"), uid)? })
}

/// Searches level by level. The systemd driver's name is `kubepods-QOS-podUID.slice`, with `_` for each `-` in the UID.
fn search(root: &Path, uid: &str) -> Option<PathBuf> {
    let plain = format!("/pod{uid}");
    let slice = format!("-pod{}.slice", uid.replace('-', "_"));
    let is_pod = |path: &&PathBuf| {
        path.to_str().is_some_and(|path| path.ends_with(&plain) || path.ends_with(&slice))
    };
    let mut level = vec![root.to_path_buf()];
    for _ in 0..DEPTH_MAX {
        let children =
            level.iter().filter_map(|parent| fs::read_dir(parent).ok()).flatten().flatten();
        let directories =
            children.filter(|child| child.file_type().is_ok_and(|kind| kind.is_dir()));
        level = directories.map(|child| child.path()).collect();
        if let Some(found) = level.iter().find(is_pod) {
            return Some(found.clone());
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pod_is_found_in_each_layout() {
        let slice = "kubepods.slice/kubepods-burstable.slice/kubepods-burstable-poda_b.slice";
        for (cpu, memory) in [
            (slice, slice),
            ("kubepods/poda-b", "kubepods/poda-b"),
            ("cpu,cpuacct/kubepods/besteffort/poda-b", "memory/kubepods/besteffort/poda-b"),
        ] {
            let root = tempfile::tempdir().unwrap();
            let [cpu, memory] = [cpu, memory].map(|path| root.path().join(path));
            for directory in [&cpu, &memory] {
                fs::create_dir_all(directory.join("container")).unwrap();
            }
            if cpu == memory {
                fs::write(root.path().join("cgroup.controllers"), "").unwrap();
            }
            assert_eq!(of_pod(root.path(), "b"), None);
            assert_eq!(of_pod(root.path(), "a-b"), Some(Target::Pod { cpu, memory }));
        }
    }
}
