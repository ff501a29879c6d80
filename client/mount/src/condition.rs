//! Detects a mount that no longer accepts writes.

use std::path::Path;

use crate::{
    control::Mount,
    file_system::FileSystem,
    helper::Task,
    registry::file,
    target::{device_number, mounted},
};

/// The options with which the kernel marks a file system that has stopped accepting writes.
const FAILED_OPTIONS: [&str; 3] = ["ro", "emergency_ro", "shutdown"];

impl Mount {
    pub(crate) fn is_marked_failed(&self) -> bool {
        let row = self.directory.as_ref().and_then(|directory| mounted(directory).ok()?);
        let row = row.filter(|row| !self.read_only && self.is_on(Some(&device_number(row))));
        row.is_some_and(|row| {
            FAILED_OPTIONS.iter().any(|&name| row.super_options.contains_key(name))
        })
    }

    /// Whether the file system, which is mounted or bound at `path`, has become read-only or has shut down.
    pub fn has_failed(&self, path: &Path) -> bool {
        // XFS does not show a shutdown in the mount table.
        let probe = Task::Probe { target: self.record.target.clone(), path: path.to_path_buf() };
        self.is_marked_failed()
            || self.record.target.usage.kind == Some(FileSystem::Xfs)
                && probe.output().is_ok_and(|output| output == b"true")
    }

    /// Whether the cluster has refused a write for lack of space within the last minute.
    pub fn lacks_cluster_space(&self) -> bool {
        let failed = self.entry.path(file::WRITE_FAILED).metadata().and_then(|f| f.modified());
        let errno = self.entry.text(file::WRITE_ERRNO);
        // Clearing a failure empties its message, but leaves its error number.
        self.entry.text(file::WRITE_FAILED).is_some()
            && errno.is_some_and(|errno| errno.parse() == Ok(libc::ENOSPC))
            && failed.is_ok_and(|at| at.elapsed().is_ok_and(|age| age.as_secs() < 60))
    }

    /// Whether a [movable](crate::Request::is_movable) device has given up its volume.
    pub fn has_moved(&self) -> bool {
        self.record.is_movable && self.entry.lost().is_some()
    }
}
