//! Finds out whether another process would see a mount that this process creates.

use std::{fs, io, os::fd::AsRawFd as _, path::Path};

use rustix::fs::{Mode, OFlags};

use crate::error::{Context as _, Result};

/// The fields of a mount table row that determine propagation.
struct Row<'a> {
    id: &'a str,
    is_root: bool,
    /// Such as `shared:7` and `master:2`.
    tags: Vec<&'a str>,
}

fn rows(table: &str) -> impl Iterator<Item = Row<'_>> {
    table.lines().filter_map(|line| {
        let mut fields = line.split(' ');
        let id = fields.next()?;
        let is_root = fields.nth(3)? == "/";
        Some(Row { id, is_root, tags: fields.skip(1).take_while(|tag| *tag != "-").collect() })
    })
}

impl Row<'_> {
    fn peer_group(&self) -> Option<&str> {
        self.tags.iter().find_map(|tag| tag.strip_prefix("shared:"))
    }

    fn propagates_to(&self, other: &Row<'_>) -> bool {
        let mut groups = other.tags.iter().filter_map(|tag| tag.split_once(':'));
        // The host may have a peer of a container's root, but only in the runtime's own directory.
        self.id == other.id
            || (!self.is_root || other.is_root)
                && groups.any(|(_, group)| Some(group) == self.peer_group())
    }
}

fn read_table(task: &Path) -> io::Result<String> {
    Ok(String::from_utf8_lossy(&fs::read(task.join("mountinfo"))?).into_owned())
}

/// The id of the mount in which the entry `path` is, or would be created.
fn parent_mount(path: &Path) -> io::Result<String> {
    let open = |path| rustix::fs::open(path, OFlags::PATH | OFlags::CLOEXEC, Mode::empty()).ok();
    let parent = path.ancestors().skip(1).find_map(open).ok_or(io::ErrorKind::NotFound)?;
    let info = fs::read_to_string(format!("/proc/self/fdinfo/{}", parent.as_raw_fd()))?;
    let id = info.lines().find_map(|line| line.strip_prefix("mnt_id:"));
    Ok(id.ok_or(io::ErrorKind::InvalidData)?.trim().to_owned())
}

/// Whether a mount at the absolute `path` would propagate to the process `observer`.
///
/// `None` stands for a process outside this PID namespace. Any shared mount but the container's root then suffices.
pub fn would_propagate(path: &Path, observer: Option<u32>) -> Result<bool> {
    let id = parent_mount(path).context(format!("find the mount of {}", path.display()))?;
    let table = read_table(Path::new("/proc/thread-self")).context("read the mount table")?;
    let Some(own) = rows(&table).find(|row| row.id == id) else { return Ok(false) };
    let Some(pid) = observer else { return Ok(!own.is_root && own.peer_group().is_some()) };
    // A mount namespace belongs to a thread.
    let tasks = fs::read_dir(format!("/proc/{pid}/task")).context(format!("find process {pid}"))?;
    let mut tables = tasks.flatten().filter_map(|task| read_table(&task.path()).ok());
    Ok(tables.any(|table| rows(&table).any(|row| own.propagates_to(&row))))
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
            let found: Vec<_> = rows(&table).collect();
            assert_eq!(found[0].propagates_to(&found[1]), expected, "{table}");
        }
    }
}
