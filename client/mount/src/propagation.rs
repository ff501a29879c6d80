//! Finds out whether another process would see a mount that this process creates.

use std::{fs, io, os::fd::AsRawFd as _, path::Path};

use rustix::fs::{Mode, OFlags};
use tidewater_proto::mount_table::{
    self, MountInfo,
    MountOptFields::{Master, PropagateFrom, Shared},
};

use crate::error::{Context as _, Result};

fn is_root(mount: &MountInfo) -> bool {
    mount.mount_point == Path::new("/")
}

fn peer_group(mount: &MountInfo) -> Option<u32> {
    mount
        .opt_fields
        .iter()
        .find_map(|tag| if let Shared(group) = tag { Some(*group) } else { None })
}

/// Whether `mount` is a member or a slave of the peer group `group`.
fn receives_from(mount: &MountInfo, group: u32) -> bool {
    let mut tags = mount.opt_fields.iter();
    tags.any(|tag| matches!(tag, Shared(id) | Master(id) | PropagateFrom(id) if *id == group))
}

fn propagates(from: &MountInfo, to: &MountInfo) -> bool {
    // The host may have a peer of a container's root, but only in the runtime's own directory.
    from.mnt_id == to.mnt_id
        || (!is_root(from) || is_root(to))
            && peer_group(from).is_some_and(|group| receives_from(to, group))
}

/// The id of the mount in which the entry `path` is, or would be created.
fn parent_mount(path: &Path) -> io::Result<i32> {
    let open = |path| rustix::fs::open(path, OFlags::PATH | OFlags::CLOEXEC, Mode::empty()).ok();
    let parent = path.ancestors().skip(1).find_map(open).ok_or(io::ErrorKind::NotFound)?;
    let info = fs::read_to_string(format!("/proc/self/fdinfo/{}", parent.as_raw_fd()))?;
    let id = info.lines().find_map(|line| line.strip_prefix("mnt_id:"));
    Ok(id.and_then(|id| id.trim().parse().ok()).ok_or(io::ErrorKind::InvalidData)?)
}

/// Whether a mount at the absolute `path` would propagate to the process `observer`.
///
/// `None` stands for a process outside this PID namespace. Any shared mount but the container's root then suffices.
pub fn would_propagate(path: &Path, observer: Option<u32>) -> Result<bool> {
    let id = parent_mount(path).context(format!("find the mount of {}", path.display()))?;
    let table = mount_table::of_thread().context("read the mount table")?;
    let Some(own) = table.iter().find(|row| row.mnt_id == id) else { return Ok(false) };
    let Some(pid) = observer else { return Ok(!is_root(own) && peer_group(own).is_some()) };
    // A mount namespace belongs to a thread.
    let tasks = fs::read_dir(format!("/proc/{pid}/task")).context(format!("find process {pid}"))?;
    let mut tables = tasks.flatten().filter_map(|task| mount_table::of_task(&task.path()).ok());
    Ok(tables.any(|table| table.iter().any(|row| propagates(own, row))))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mount_propagates_to_itself_its_peers_and_their_slaves() {
        for (own, id, other, expected) in [
            ("/k rw", 1, "/k rw", true),
            ("/k rw", 2, "/k rw", false),
            ("/k rw shared:7", 2, "/ rw shared:7", true),
            ("/k rw shared:7", 2, "/ rw shared:9 master:7", true),
            ("/k rw shared:7", 2, "/ rw shared:77", false),
            ("/k rw shared:9 master:7", 2, "/ rw shared:7", false),
            ("/ rw shared:7", 2, "/run/rootfs rw shared:7", false),
        ] {
            let table = format!("1 0 8:1 / {own} - nfs a:7 rw\n{id} 0 8:1 / {other} - nfs a:7 rw");
            let found = mount_table::parse(table.as_bytes());
            assert_eq!(propagates(&found[0], &found[1]), expected, "{table}");
        }
    }
}
